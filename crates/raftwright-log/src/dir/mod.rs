//! The data directory: its owner, the lock against other processes, and its files.

pub(crate) mod damaged;
pub(crate) mod forced;
pub mod layout;
pub(crate) mod node_file;
pub(crate) mod shown;

use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use raftwright_core::Index;

use crate::dir::node_file::{NodeFile, NodeFileError, NodeState, can_be_address};
use crate::dir::shown::{SHOWN_NAME, SHOWN_TEMPORARY_NAME, Shown, ShownMark};
use crate::disk::{Disk, DiskFile, read_file, write_file};
use crate::error::{OpenError, OtherStateMachine, damage_error, io_error, is_full};
use crate::format::segment::{WAL_DIR, segment_number};
use crate::nonces::NonceGenerator;
use crate::recover::starts::{STARTS_NAME, STARTS_TEMPORARY_NAME};
use crate::recover::{Log, LogOwner, any_segment_used, open_log};
use crate::snapshot::{SNAPSHOT_DIR, Snapshots};
use crate::write::spares::Options;

const NODE_NAME: &str = "NODE";
/// Private key of the server.
const KEY_NAME: &str = "KEY";
const NODE_TEMPORARY_NAME: &str = "NODE.tmp";
/// Empty file that keeps a server from starting.
const FENCED_NAME: &str = "FENCED";
/// File that keeps a member from serving, and from changing its log.
const DIVERGED_NAME: &str = "DIVERGED";
const LOCK_NAME: &str = "LOCK";
/// Size of LOCK in bytes. It is fixed, so that a shorter text leaves nothing of a longer one.
const LOCK_BYTES: usize = 512;
/// Size limit of NODE in bytes.
const NODE_BYTES_MAX: u64 = 1024 * 1024;
/// Size limit of KEY in bytes.
const KEY_BYTES_MAX: u64 = 4096;
/// Exists at the top of a file system; it does not mean that others use the directory.
const LOST_AND_FOUND: &str = "lost+found";

/// Process that holds the lock on a data directory. A second process that tries to open the
/// directory gets this in its error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockHolder {
    /// Process id.
    pub pid: u32,
    /// Address that the process serves.
    pub address: String,
}

/// Identity of a data directory that is created.
#[derive(Clone, PartialEq, Eq)]
pub struct NewIdentity {
    /// Number that identifies the directory.
    pub incarnation: u128,
    /// Private key to store in the directory, if it gets one.
    pub private_key: Option<Vec<u8>>,
    /// Name of the caller's state machine. `None` for a caller that only uses the log.
    pub state_machine: Option<&'static str>,
}

/// An open data directory. No other process can open it until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    disk: Arc<dyn Disk>,
    node: NodeFile,
    snapshots: OnceLock<Snapshots>,
    /// The lock file; the lock is held while it is open.
    _lock: Arc<dyn DiskFile>,
}

impl fmt::Debug for NewIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let incarnation = format_args!("{:032x}", self.incarnation);
        f.debug_struct("NewIdentity").field("incarnation", &incarnation).finish_non_exhaustive()
    }
}

impl DataDir {
    /// Locks a data directory and reads the server's identity from the file NODE. An empty
    /// directory gets the state *new*. A directory with foreign files is refused and left
    /// unchanged. This is for callers that only use the log: any state machine is accepted.
    pub fn open(disk: Arc<dyn Disk>, holder: LockHolder) -> Result<Self, OpenError> {
        Self::open_seeded(disk, holder, None)
    }

    /// Opens a data directory like `open`, but derives the random id of a new directory from the
    /// seed.
    pub fn open_seeded(
        disk: Arc<dyn Disk>,
        holder: LockHolder,
        seed: Option<u64>,
    ) -> Result<Self, OpenError> {
        let incarnation = NonceGenerator::new(seed).next_u128();
        Self::open_with(
            disk,
            holder,
            NewIdentity { incarnation, private_key: None, state_machine: None },
        )
    }

    /// Opens a data directory like `open`, but gets the identity of a new directory from the caller.
    /// If the caller names a state machine, the directory of any other is refused and left unchanged.
    pub fn open_with(
        disk: Arc<dyn Disk>,
        holder: LockHolder,
        new: NewIdentity,
    ) -> Result<Self, OpenError> {
        if has_node(&*disk)? {
            // Taking the lock writes into the directory, so the check comes first.
            refuse_other_state_machine(&*disk, &read_node(&*disk)?, &new)?;
        } else {
            refuse_foreign_files(&*disk)?;
        }
        disk.make_private();
        let lock = lock(&*disk, &holder)?;
        let node = if has_node(&*disk)? {
            let node = read_node(&*disk)?;
            refuse_other_state_machine(&*disk, &node, &new)?;
            refuse_older_node(&*disk, &node)?;
            // An earlier start may have renamed NODE into place and stopped before that was
            // durable.
            disk.sync_dir(".").map_err(io_error(&*disk, ".", "sync"))?;
            node
        } else {
            let NewIdentity { incarnation, private_key, state_machine } = new;
            if let Some(key) = private_key {
                // It is durable once NODE is written, which syncs the directory.
                write_file(&*disk, KEY_NAME, &key).map_err(io_error(&*disk, KEY_NAME, "write"))?;
            }
            let state_machine = state_machine.map(str::to_owned);
            let state = NodeState::New { incarnation };
            let node = NodeFile { state_machine, has_database: false, state, epoch: 0 };
            ShownMark::create(&*disk, 0).map_err(io_error(&*disk, SHOWN_NAME, "make"))?;
            write_node(&*disk, &node).map_err(io_error(&*disk, NODE_NAME, "write"))?;
            node
        };
        Ok(Self { disk, node, snapshots: OnceLock::new(), _lock: lock })
    }

    /// Returns the state of the data directory: new, or the identity of a present or removed
    /// member.
    #[must_use]
    pub fn identity(&self) -> &NodeState {
        &self.node.state
    }

    /// Replaces the server's identity in the file NODE atomically. The change is durable when this
    /// returns.
    pub fn set_identity(&mut self, state: NodeState) -> io::Result<()> {
        if state.incarnation() != self.node.state.incarnation() {
            let what = "a directory keeps its incarnation";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        let node = NodeFile { state, ..self.node.clone() };
        write_node(&*self.disk, &node)?;
        self.node = node;
        Ok(())
    }

    /// Returns `true` if the state machine has a database.
    #[must_use]
    pub const fn has_database(&self) -> bool {
        self.node.has_database
    }

    /// Says if the state machine has a database. The log may then begin after an entry that no snapshot covers, and
    /// the caller must check that the database does. The next write of the file NODE records this for tools.
    pub const fn set_has_database(&mut self, has_database: bool) {
        self.node.has_database = has_database;
    }

    /// Durably records that this member must not serve again.
    pub fn fence(&self) -> io::Result<()> {
        self.disk.create(FENCED_NAME)?;
        self.disk.sync_dir(".")
    }

    /// Returns the path of the file that [`Self::fence`] has created, if it exists.
    pub fn fence_file(&self) -> io::Result<Option<std::path::PathBuf>> {
        let is_fenced = self.disk.list(".")?.iter().any(|name| name == FENCED_NAME);
        Ok(is_fenced.then(|| self.disk.path(FENCED_NAME)))
    }

    /// Durably records that a leader has contradicted the committed entry at this index.
    pub fn record_divergence(&self, at: Index) -> io::Result<()> {
        if self.diverged_at()?.is_none() {
            match write_file(&*self.disk, DIVERGED_NAME, format!("{at}\n").as_bytes()) {
                // The name is what counts.
                Err(error) if is_full(&error) && self.diverged_at()?.is_some() => {}
                written => written?,
            }
        }
        self.disk.sync_dir(".")
    }

    /// Returns the index that [`Self::record_divergence`] has stored; zero if it cannot be read.
    pub fn diverged_at(&self) -> io::Result<Option<Index>> {
        let text = match read_file(&*self.disk, DIVERGED_NAME, NODE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let index = String::from_utf8_lossy(&text).trim().parse().unwrap_or(0);
        Ok(Some(Index(index).min(Index::MAX)))
    }

    /// Reads the private key of the server; returns `None` if the directory has none.
    pub fn private_key(&self) -> io::Result<Option<Vec<u8>>> {
        match read_file(&*self.disk, KEY_NAME, KEY_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    /// Opens the file SHOWN, which stores the index up to which the state machine's lines were
    /// printed. Also returns the value that was read from it.
    pub fn open_shown_mark(&self) -> io::Result<(ShownMark, Shown)> {
        ShownMark::open(&*self.disk, self.node.state.cluster().unwrap_or(0))
    }

    /// Returns the snapshots of a present or former member; `None` if the directory is still new.
    pub fn snapshots(&self) -> Option<Snapshots> {
        let cluster = self.node.state.cluster()?;
        let make = || Snapshots::new(Arc::clone(&self.disk), cluster);
        Some(self.snapshots.get_or_init(make).clone())
    }

    /// Opens the log of a member: recovers it and begins a new segment. When this returns, the
    /// start is counted and durable.
    pub fn open_log(&mut self, options: Options) -> Result<Log, OpenError> {
        let snapshots = self.snapshots();
        let (NodeState::Member(identity), Some(snapshots)) = (&self.node.state, snapshots) else {
            return Err(OpenError::NotMember { dir: self.disk.path(".") });
        };
        snapshots.seed_names(options.seed);
        let owner = LogOwner {
            cluster: identity.cluster,
            incarnation: identity.incarnation,
            epoch: self.node.epoch,
            has_database: self.node.has_database,
        };
        damaged::refuse_interrupted_repair(&*self.disk, identity.id)?;
        let diverged_at =
            self.diverged_at().map_err(io_error(&*self.disk, DIVERGED_NAME, "read"))?;
        let mut log = open_log(Arc::clone(&self.disk), owner, options, snapshots)?;
        log.recovered.diverged_at = diverged_at;
        // Counted only now, so that NODE never counts a start that no segment records.
        let epoch = log.recovered.boot.epoch;
        let node = NodeFile { epoch, ..self.node.clone() };
        match write_node(&*self.disk, &node) {
            Ok(()) => self.node = node,
            // The count only serves to detect a lost segment; on a full disk it may lag behind.
            Err(error) if is_full(&error) => {
                let path = self.disk.path(NODE_NAME);
                let note = format!("{}: start {epoch} not counted: {error}", path.display());
                log.recovered.notes.push(note);
                log.recovered.is_start_uncounted = true;
            }
            Err(error) => return Err(io_error(&*self.disk, NODE_NAME, "write")(error)),
        }
        Ok(log)
    }

    /// Returns the [`Disk`] through which the files of this data directory are read and written.
    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }
}

fn has_node(disk: &dyn Disk) -> Result<bool, OpenError> {
    let names = disk.list(".").map_err(io_error(disk, ".", "list"))?;
    Ok(names.iter().any(|name| name == NODE_NAME))
}

/// Returns an error if a data directory without the file NODE contains more than the files that
/// an interrupted first start can leave.
fn refuse_foreign_files(disk: &dyn Disk) -> Result<(), OpenError> {
    let list = |dir| disk.list(dir);
    let ours = [
        LOCK_NAME,
        KEY_NAME,
        SHOWN_NAME,
        SHOWN_TEMPORARY_NAME,
        NODE_TEMPORARY_NAME,
        STARTS_NAME,
        STARTS_TEMPORARY_NAME,
    ];
    let mut found = Vec::new();
    for name in list(".").map_err(io_error(disk, ".", "list"))? {
        if ours.contains(&&*name) || name == LOST_AND_FOUND {
            continue;
        }
        let empty = match &*name {
            WAL_DIR => list(WAL_DIR).is_ok_and(|names| {
                names.iter().all(|name| is_segment_file(name) || name == LOST_AND_FOUND)
            }),
            // Snapshots beside a log are ours: in that case only NODE is missing.
            SNAPSHOT_DIR => {
                list(SNAPSHOT_DIR).is_ok_and(|names| names.is_empty())
                    || any_segment_used(disk).is_ok_and(|segment| segment.is_some())
            }
            _ => false,
        };
        if !empty {
            found.push(name);
        }
    }
    if !found.is_empty() {
        if found.len() > 3 {
            found.truncate(3);
            found.push("…".into());
        }
        return Err(OpenError::ForeignFiles { dir: disk.path("."), found });
    }
    refuse_used_log(disk, "missing")
}

/// Returns an error if the caller names a state machine, and the file NODE does not name the same.
fn refuse_other_state_machine(
    disk: &dyn Disk,
    node: &NodeFile,
    caller: &NewIdentity,
) -> Result<(), OpenError> {
    let Some(expected) = caller.state_machine else { return Ok(()) };
    Ok(OtherStateMachine::check(disk.path("."), node.state_machine.as_deref(), expected)?)
}

/// Returns an error if the file NODE has the state *new* although the log was already used:
/// NODE is then an older copy.
fn refuse_older_node(disk: &dyn Disk, node: &NodeFile) -> Result<(), OpenError> {
    let NodeState::New { .. } = node.state else { return Ok(()) };
    refuse_used_log(disk, "says \"state new\"")
}

/// Returns an error if the log was used, which contradicts this finding about the file NODE.
fn refuse_used_log(disk: &dyn Disk, finding: &str) -> Result<(), OpenError> {
    let Some(segment) = any_segment_used(disk)? else { return Ok(()) };
    let what = format!("{finding}, although {} holds a log", segment.display());
    Err(damage_error(disk, NODE_NAME, what))
}

fn lock(disk: &dyn Disk, holder: &LockHolder) -> Result<Arc<dyn DiskFile>, OpenError> {
    let error = io_error(disk, LOCK_NAME, "lock");
    let file = match disk.open(LOCK_NAME) {
        Err(missing) if missing.kind() == io::ErrorKind::NotFound => match disk.create(LOCK_NAME) {
            Err(race) if race.kind() == io::ErrorKind::AlreadyExists => disk.open(LOCK_NAME),
            created => created,
        },
        opened => opened,
    }
    .map_err(error)?;
    if !file.try_lock().map_err(error)? {
        return Err(locked_error(disk, &*file));
    }
    let text = format!("pid {}\naddress {}\n", holder.pid, holder.address.replace('\n', " "));
    let mut padded = text.into_bytes();
    padded.resize(LOCK_BYTES, b' ');
    file.write_at(&[&padded], 0).map_err(error)?;
    Ok(file)
}

fn locked_error(disk: &dyn Disk, file: &dyn DiskFile) -> OpenError {
    let mut text = [0; LOCK_BYTES];
    let read = file.read_at(&mut text, 0).unwrap_or(0);
    let text = String::from_utf8_lossy(&text[..read]);
    let value = |key| text.lines().find_map(|line| line.strip_prefix(key));
    let pid = value("pid ").and_then(|pid| pid.trim().parse().ok());
    // Any program may have written the file: text that is no address is not shown.
    let address = value("address ").map(str::trim).filter(|text| can_be_address(text));
    let address = address.map(str::to_owned);
    OpenError::Locked { path: disk.path(LOCK_NAME), pid, address }
}

fn read_node(disk: &dyn Disk) -> Result<NodeFile, OpenError> {
    let text =
        read_file(disk, NODE_NAME, NODE_BYTES_MAX).map_err(io_error(disk, NODE_NAME, "read"))?;
    NodeFile::decode(&text).map_err(|error| match error {
        NodeFileError::Damaged(what) => damage_error(disk, NODE_NAME, what),
        NodeFileError::TooOld => OpenError::TooOld { file: disk.path(NODE_NAME) },
        NodeFileError::TooNew(version) => OpenError::TooNew { file: disk.path(NODE_NAME), version },
    })
}

/// Reads the file NODE of a data directory without changing anything; returns `None` if neither it
/// nor a used log exists.
pub(crate) fn read_node_file(disk: &dyn Disk) -> Result<Option<NodeFile>, OpenError> {
    if has_node(disk)? {
        let node = read_node(disk)?;
        refuse_older_node(disk, &node)?;
        return Ok(Some(node));
    }
    refuse_used_log(disk, "missing").map(|()| None)
}

/// Returns `true` if this is the name of a segment file of the log, finished or temporary.
fn is_segment_file(name: &str) -> bool {
    let made = name.strip_suffix(".tmp").map(|stem| format!("{stem}.seg"));
    segment_number(made.as_deref().unwrap_or(name)).is_some()
}

/// Replaces the file NODE atomically: writes it under a temporary name, syncs it, and renames it.
fn write_node(disk: &dyn Disk, node: &NodeFile) -> io::Result<()> {
    write_file(disk, NODE_TEMPORARY_NAME, node.encode()?.as_bytes())?;
    disk.rename(NODE_TEMPORARY_NAME, NODE_NAME)?;
    disk.sync_dir(".")
}
