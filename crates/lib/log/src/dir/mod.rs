//! Opens a data directory: locks it against other processes, reads or creates its identity, and
//! gives access to the log, the snapshots and the other files.
//!
//! Each directory has an *incarnation*, a 128-bit number that is assigned when the directory is
//! created and never changes. It is stored in the file `NODE`.

pub(crate) mod corrupt;
pub(crate) mod end;
mod feed;
pub mod layout;
pub(crate) mod node_file;
mod previous_release;
pub(crate) mod shown;

use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use raftwright_core::Index;

use crate::dir::node_file::{ForceMark, NodeFile, NodeFileError, NodeState, can_be_address};
use crate::dir::shown::{SHOWN_NAME, SHOWN_TEMPORARY_NAME, Shown, ShownMark};
use crate::disk::{Disk, DiskFile, read_file, write_file};
use crate::error::{OpenError, OtherStateMachine, corruption_error, io_error, is_full};
use crate::format::segment::{WAL_DIR, segment_number};
use crate::nonces::NonceGenerator;
use crate::recover::starts::{STARTS_NAME, STARTS_TEMPORARY_NAME};
use crate::recover::{Log, LogOwner, any_segment_used, open_log};
use crate::snapshot::{SNAPSHOT_DIR, Snapshots};
use crate::write::spares::Options;

const NODE_NAME: &str = "NODE";
/// File with the server's private key.
const KEY_NAME: &str = "KEY";
const KEY_TEMPORARY_NAME: &str = "KEY.tmp";
const NODE_TEMPORARY_NAME: &str = "NODE.tmp";
/// Marker file for a diverged log. While it exists, the member does not serve or change its log.
const DIVERGED_NAME: &str = "DIVERGED";
const LOCK_NAME: &str = "LOCK";
/// Size of `LOCK` in bytes. The size is fixed so that a shorter text completely overwrites a longer
/// one.
const LOCK_BYTES: usize = 512;
/// Maximum size of `NODE` in bytes.
const NODE_BYTES_MAX: u64 = 1024 * 1024;
/// Maximum size of `KEY` in bytes.
const KEY_BYTES_MAX: u64 = 4096;
/// Ignored when checking for foreign files, because the root of a file system often contains it.
const LOST_AND_FOUND: &str = "lost+found";

/// Describes the process that locks a data directory. If a second process tries to open the
/// directory, its error message includes this information.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockHolder {
    /// Process ID.
    pub pid: u32,
    /// Address that the process serves.
    pub address: String,
}

/// The identity to give to a data directory if it turns out to be new.
#[derive(Clone, PartialEq, Eq)]
pub struct NewIdentity {
    /// Number that identifies the directory for its whole life.
    pub incarnation: u128,
    /// Private key to store in the directory, if any.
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
    /// Locks a data directory and reads the server's identity from the file `NODE`.
    ///
    /// An empty directory is initialized to [`NodeState::New`]. A directory with foreign files is
    /// rejected and left unchanged. This function is for callers that use only the log, so it
    /// accepts a directory of any state machine.
    pub fn open(disk: Arc<dyn Disk>, holder: LockHolder) -> Result<Self, OpenError> {
        Self::open_seeded(disk, holder, None)
    }

    /// Opens a data directory like [`Self::open`], but derives the incarnation of a new directory
    /// from `seed`.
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

    /// Opens a data directory like [`Self::open`], but uses `new` as the identity of a new
    /// directory. If `new` names a state machine, a directory of a different state machine is
    /// rejected and left unchanged.
    pub fn open_with(
        disk: Arc<dyn Disk>,
        holder: LockHolder,
        new: NewIdentity,
    ) -> Result<Self, OpenError> {
        if has_node(&*disk)? {
            // Check before locking, because taking the lock writes to the directory.
            reject_other_state_machine(&*disk, &read_node(&*disk)?, &new)?;
        } else {
            reject_foreign_files(&*disk)?;
        }

        disk.make_private();
        let lock = lock(&*disk, &holder)?;

        // Read `NODE` again, because another process may have changed it before we got the lock.
        let node = if has_node(&*disk)? {
            let node = read_node(&*disk)?;
            reject_other_state_machine(&*disk, &node, &new)?;
            reject_older_node(&*disk, &node)?;
            // An earlier process may have renamed `NODE` into place and crashed before the rename
            // was durable.
            disk.sync_dir(".").map_err(io_error(&*disk, ".", "sync"))?;
            node
        } else {
            let NewIdentity { incarnation, private_key, state_machine } = new;
            if let Some(key) = private_key {
                // The key's directory entry becomes durable below, when `write_node` syncs the
                // directory.
                write_file(&*disk, KEY_NAME, &key).map_err(io_error(&*disk, KEY_NAME, "write"))?;
            }
            let node =
                NodeFile::new(state_machine.map(str::to_owned), NodeState::New { incarnation });
            ShownMark::create(&*disk, 0).map_err(io_error(&*disk, SHOWN_NAME, "create"))?;
            write_node(&*disk, &node).map_err(io_error(&*disk, NODE_NAME, "write"))?;
            node
        };
        Ok(Self { disk, node, snapshots: OnceLock::new(), _lock: lock })
    }

    /// Returns the state of the data directory: new, or the identity of a current or removed
    /// member.
    #[must_use]
    pub fn identity(&self) -> &NodeState {
        &self.node.state
    }

    /// Atomically replaces the server's identity in the file `NODE`. The change is durable when
    /// this returns.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidInput`] if `state` has a different incarnation, and any I/O error.
    pub fn set_identity(&mut self, state: NodeState) -> io::Result<()> {
        if state.incarnation() != self.node.state.incarnation() {
            let what = "the incarnation of a data directory cannot be changed";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        self.replace_node(NodeFile { state, ..self.node.clone() })
    }

    fn replace_node(&mut self, node: NodeFile) -> io::Result<()> {
        write_node(&*self.disk, &node)?;
        self.node = node;
        Ok(())
    }

    /// Durably converts the directory to the format that version 0.7.0 cannot read. Call it once the
    /// cluster has format version 5.
    pub fn finish_upgrade(&mut self) -> io::Result<()> {
        if !self.node.is_upgraded {
            let force_mark = self.force_mark()?;
            self.replace_node(NodeFile { is_upgraded: true, force_mark, ..self.node.clone() })?;
        }
        previous_release::remove_markers(&*self.disk)
    }

    /// Returns what has become of `--force-new-cluster`, if anything.
    pub fn force_mark(&self) -> io::Result<Option<ForceMark>> {
        if !self.node.is_upgraded {
            return previous_release::read_force_mark(&*self.disk);
        }
        Ok(self.node.force_mark)
    }

    /// Durably sets or removes the mark.
    pub fn set_force_mark(&mut self, force_mark: Option<ForceMark>) -> io::Result<()> {
        if !self.node.is_upgraded {
            return previous_release::write_force_mark(&*self.disk, force_mark);
        }
        if force_mark == self.node.force_mark {
            return Ok(());
        }
        self.replace_node(NodeFile { force_mark, ..self.node.clone() })
    }

    /// Returns `true` if the state machine keeps its state in a database of its own.
    #[must_use]
    pub const fn has_database(&self) -> bool {
        self.node.has_database
    }

    /// Sets whether the state machine keeps its state in a database of its own.
    ///
    /// If it does, the log may be compacted without a snapshot, and the caller must check that the
    /// database contains the compacted entries. The flag is stored with the next write of `NODE`,
    /// so that offline tools can read it.
    pub const fn set_has_database(&mut self, has_database: bool) {
        self.node.has_database = has_database;
    }

    /// Durably records that a leader has contradicted this member's committed entry at index `at`.
    /// If a divergence is already recorded, its index is kept.
    pub fn record_divergence(&self, at: Index) -> io::Result<()> {
        if self.diverged_at()?.is_none() {
            match write_file(&*self.disk, DIVERGED_NAME, format!("{at}\n").as_bytes()) {
                // The disk is too full for the index, but the file exists, which is all that
                // matters.
                Err(error) if is_full(&error) && self.diverged_at()?.is_some() => {}
                written => written?,
            }
        }
        self.disk.sync_dir(".")
    }

    /// Returns the index that [`Self::record_divergence`] has stored, or `None` if no divergence is
    /// recorded. Returns index 0 if the file exists but does not contain a number.
    pub fn diverged_at(&self) -> io::Result<Option<Index>> {
        read_marker(&*self.disk, DIVERGED_NAME)
    }

    /// Reads the private key of the server; returns `None` if the directory has none.
    pub fn private_key(&self) -> io::Result<Option<Vec<u8>>> {
        match read_file(&*self.disk, KEY_NAME, KEY_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    /// Reads the private key of the server. If the directory has none, durably stores `new` as its key.
    pub fn private_key_or(&self, new: Vec<u8>) -> io::Result<Vec<u8>> {
        let stored = self.private_key()?;
        if stored.is_none() {
            write_file(&*self.disk, KEY_TEMPORARY_NAME, &new)?;
            self.disk.rename(KEY_TEMPORARY_NAME, KEY_NAME)?;
        }
        // An earlier process may have crashed before the name was durable.
        self.disk.sync_dir(".")?;
        Ok(stored.unwrap_or(new))
    }

    /// Opens the file `SHOWN`, which stores the log index up to which the state machine's output
    /// was printed. Also returns the value that was read from the file.
    pub fn open_shown_mark(&self) -> io::Result<(ShownMark, Shown)> {
        ShownMark::open(&*self.disk, self.node.state.cluster().unwrap_or(0))
    }

    /// Returns the snapshots of a current or removed member, or `None` if the directory is still
    /// new.
    pub fn snapshots(&self) -> Option<Snapshots> {
        let cluster = self.node.state.cluster()?;
        let make = || Snapshots::new(Arc::clone(&self.disk), cluster);
        Some(self.snapshots.get_or_init(make).clone())
    }

    /// Opens a member's log: recovers it from disk and starts a new segment. When this returns, the
    /// new boot epoch (the number of this startup) is durable.
    pub fn open_log(&mut self, options: Options) -> Result<Log, OpenError> {
        let snapshots = self.snapshots();
        let (NodeState::Member(identity), Some(snapshots)) = (&self.node.state, snapshots) else {
            return Err(OpenError::NotMember { dir: self.disk.path(".") });
        };
        snapshots.seed_names(options.seed);
        let owner = LogOwner {
            cluster: identity.cluster,
            id: identity.id,
            incarnation: identity.incarnation,
            epoch: self.node.epoch,
            has_database: self.node.has_database,
        };
        corrupt::reject_interrupted_repair(&*self.disk, identity.id)?;
        let diverged_at =
            self.diverged_at().map_err(io_error(&*self.disk, DIVERGED_NAME, "read"))?;
        let former_difference = previous_release::read_difference(&*self.disk)
            .map_err(io_error(&*self.disk, ".", "read the file DIFFERS"))?;
        let mut log = open_log(Arc::clone(&self.disk), owner, options, snapshots)?;
        log.recovered.diverged_at = diverged_at;
        log.recovered.former_difference = former_difference.filter(|_| !self.node.is_upgraded);
        log.recovered.is_upgraded = self.node.is_upgraded;

        // Update `NODE` last, so that its epoch is never ahead of the epoch in the segments.
        let epoch = log.recovered.boot.epoch;
        let node = NodeFile { epoch, ..self.node.clone() };
        match write_node(&*self.disk, &node) {
            Ok(()) => self.node = node,
            // The epoch in `NODE` is only used to detect a lost segment, so it may lag behind if
            // the disk is full.
            Err(error) if is_full(&error) => {
                let path = self.disk.path(NODE_NAME);
                let note = format!("{}: cannot record boot epoch {epoch}: {error}", path.display());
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

/// Returns the log index in a marker file, or `None` if there is no such file.
fn read_marker(disk: &dyn Disk, name: &str) -> io::Result<Option<Index>> {
    let text = match read_file(disk, name, NODE_BYTES_MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    // The existence of the file is what matters. The index only appears in messages.
    let index = String::from_utf8_lossy(&text).trim().parse().unwrap_or(0);
    Ok(Some(Index(index).min(Index::MAX)))
}

fn has_node(disk: &dyn Disk) -> Result<bool, OpenError> {
    let names = disk.list(".").map_err(io_error(disk, ".", "list"))?;
    Ok(names.iter().any(|name| name == NODE_NAME))
}

/// Checks a data directory that has no `NODE` file. Returns an error if it contains anything other
/// than the files that an interrupted first startup can leave behind.
fn reject_foreign_files(disk: &dyn Disk) -> Result<(), OpenError> {
    let list = |dir| disk.list(dir);
    let ours = [
        LOCK_NAME,
        KEY_NAME,
        end::END_NAME,
        feed::FEED_NAME,
        SHOWN_NAME,
        SHOWN_TEMPORARY_NAME,
        NODE_TEMPORARY_NAME,
        STARTS_NAME,
        STARTS_TEMPORARY_NAME,
        // The server's notes for `raft why`.
        "incidents.json",
        "incidents.tmp",
    ];
    let mut found = Vec::new();
    for name in list(".").map_err(io_error(disk, ".", "list"))? {
        if ours.contains(&&*name) || name == LOST_AND_FOUND {
            continue;
        }
        let is_ours = match &*name {
            // Whatever cannot be listed, such as a regular file of this name, is rejected as
            // foreign.
            WAL_DIR => list(WAL_DIR).is_ok_and(|names| {
                names.iter().all(|name| is_segment_file(name) || name == LOST_AND_FOUND)
            }),
            // Snapshots next to a used log are not foreign. The missing `NODE` file is then
            // reported as corruption below.
            SNAPSHOT_DIR => {
                list(SNAPSHOT_DIR).is_ok_and(|names| names.is_empty())
                    || any_segment_used(disk).is_ok_and(|segment| segment.is_some())
            }
            _ => false,
        };
        if !is_ours {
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
    reject_used_log(disk, "the file is missing")
}

/// Returns an error if the caller names a state machine and `NODE` does not name the same one.
fn reject_other_state_machine(
    disk: &dyn Disk,
    node: &NodeFile,
    caller: &NewIdentity,
) -> Result<(), OpenError> {
    let Some(expected) = caller.state_machine else { return Ok(()) };
    Ok(OtherStateMachine::check(disk.path("."), node.state_machine.as_deref(), expected)?)
}

/// Returns an error if `NODE` says that the directory is new although the log has been used. In
/// that case, `NODE` was replaced by an outdated copy.
fn reject_older_node(disk: &dyn Disk, node: &NodeFile) -> Result<(), OpenError> {
    let NodeState::New { .. } = node.state else { return Ok(()) };
    reject_used_log(disk, "the file says \"state new\"")
}

/// Returns a corruption error for `NODE` if the log has been used. `finding` says what is wrong
/// with `NODE` in that case.
fn reject_used_log(disk: &dyn Disk, finding: &str) -> Result<(), OpenError> {
    let Some(segment) = any_segment_used(disk)? else { return Ok(()) };
    let what = format!("{finding}, although {} contains a log", segment.display());
    Err(corruption_error(disk, NODE_NAME, what))
}

/// Takes the lock on the directory, and writes `holder` into the lock file.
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
    // The contents only add details to the error that is returned.
    let read = file.read_at(&mut text, 0).unwrap_or(0);
    let text = String::from_utf8_lossy(&text[..read]);
    let value = |key| text.lines().find_map(|line| line.strip_prefix(key));
    let pid = value("pid ").and_then(|pid| pid.trim().parse().ok());
    // Any process could have written the file, so print the address only if it is well-formed.
    let address = value("address ").map(str::trim).filter(|text| can_be_address(text));
    let address = address.map(str::to_owned);
    OpenError::Locked { path: disk.path(LOCK_NAME), pid, address }
}

fn read_node(disk: &dyn Disk) -> Result<NodeFile, OpenError> {
    let text =
        read_file(disk, NODE_NAME, NODE_BYTES_MAX).map_err(io_error(disk, NODE_NAME, "read"))?;
    NodeFile::decode(&text).map_err(|error| match error {
        NodeFileError::Corrupt(what) => corruption_error(disk, NODE_NAME, what),
        NodeFileError::UnknownFormat(version) => {
            OpenError::UnknownFormat { file: disk.path(NODE_NAME), version }
        }
    })
}

/// Reads the file `NODE` without changing anything. Returns `None` if there is no such file and the
/// log has never been used.
pub(crate) fn read_node_file(disk: &dyn Disk) -> Result<Option<NodeFile>, OpenError> {
    if has_node(disk)? {
        let node = read_node(disk)?;
        reject_older_node(disk, &node)?;
        return Ok(Some(node));
    }
    reject_used_log(disk, "the file is missing")?;
    Ok(None)
}

/// Returns `true` if `name` is that of a segment file, or of the temporary file for a new segment.
fn is_segment_file(name: &str) -> bool {
    match name.strip_suffix(".tmp") {
        Some(stem) => segment_number(&format!("{stem}.seg")).is_some(),
        None => segment_number(name).is_some(),
    }
}

/// Atomically replaces the file `NODE`: writes a temporary file, syncs it, and renames it.
fn write_node(disk: &dyn Disk, node: &NodeFile) -> io::Result<()> {
    write_file(disk, NODE_TEMPORARY_NAME, node.encode()?.as_bytes())?;
    disk.rename(NODE_TEMPORARY_NAME, NODE_NAME)?;
    disk.sync_dir(".")
}
