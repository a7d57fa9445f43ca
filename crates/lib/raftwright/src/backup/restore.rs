//! Creates a new cluster from the data of an old cluster, or from the state of another system.
//!
//! [`Builder::restore`] reads and validates the source, and returns a [`Restore`].
//! [`Restore::create`] then writes the data directory.

use std::io::{self, Read};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, process};

use bytes::Bytes;
use raftwright_core::{Index, LogId, Membership};
use raftwright_log::{
    DataDir, Disk, InspectError, LockHolder, NodeState, RealDisk, SnapshotReader, Snapshots,
    layout, member_dir, snapshots_of,
};
use raftwright_replica::replica::Machine;
use raftwright_replica::storage::recovery::{FirstState, InitialMembers, Origin};
use raftwright_replica::storage::snapshots::restore_from_reader;
use raftwright_replica::{DynStateMachine, Hosted};

use super::mark::{Preview, mark_restore};
use super::new_dir::{parent_of, replace_member_dir, stage_member};
use super::owner::AsOwner;
use super::save::file_name;
use super::source::SourceKind;
use super::survivor::OldDir;
use super::{NewCluster, Salvaged, Source, Survivor, date_ms, random_token};
use crate::internal::ImportedState;
use crate::join::file_failure;
use crate::runtime::stopping;
use crate::{
    Address, AddressList, Builder, DiskStateMachine, Entry, Failure, FailureClass, Raw, Secret,
    Snapshot, State, StateMachine,
};

/// A state that has been read and validated, and is ready to become a member of a new cluster. If you
/// drop it without calling [`Self::create`], the data directory stays as it was.
#[derive(Debug)]
#[must_use = "nothing is restored before `create`"]
pub struct Restore {
    /// The cluster that [`Self::create`] will create.
    pub new: NewCluster,
    /// The ID of the cluster that wrote the backup or the snapshot file, or 0 if it is not known.
    pub old_cluster: u128,
    /// Details of what was restored from a [continuous backup](Source::backup). `None` for other
    /// sources.
    #[cfg(feature = "backup")]
    pub report: Option<super::RestoreReport>,
    /// What a [survivor](Source::survivor) knows about its old cluster. `None` for other sources.
    pub survivor: Option<Survivor>,
    /// What a [salvage](Source::salvage) found. `None` for other sources.
    pub salvaged: Option<Salvaged>,
    /// Whether a server must ignore `--force-new-cluster` until it has run once without that flag.
    /// This is public only for the etcd-compatible server.
    #[doc(hidden)]
    pub uses_up_force_flag: bool,
    initial_members: InitialMembers,
    machine: Machine,
    /// The snapshot file to copy the state from, if the state was not loaded into `machine`.
    unloaded: Option<SnapshotReader>,
    /// The file in which to create a new secret. The restore has to create it, because a member
    /// that already has data never creates a secret at startup.
    secret_file: Option<PathBuf>,
    /// The survivor's directory, which will be replaced. The safety checks use this field because
    /// callers can modify the public `survivor` field.
    pub(super) old_dir: Option<OldDir>,
    /// The locked files of a node that has never joined a cluster, which will be replaced.
    unused_dir: Option<DataDir>,
    /// The objects that were downloaded from a continuous backup. They are deleted with this value.
    #[cfg(feature = "backup")]
    pub(super) downloads: Option<Arc<super::continuous::downloads::Downloads>>,
    /// Dropped last, because it may remove the data directory.
    preview: Preview,
}

impl Builder {
    /// Makes the cluster that [`Self::restore`] creates replace the cluster that wrote the source, and
    /// the clusters with the IDs in `others`, such as those that wrote later backups.
    ///
    /// A member of a replaced cluster stops serving, until it is restarted, when it dials a peer's
    /// address and reaches the new cluster. By default, the clusters ignore each other and only report
    /// the conflict. A [survivor](Source::survivor) always replaces its cluster.
    #[must_use]
    pub fn replace_old_cluster(mut self, others: impl IntoIterator<Item = u128>) -> Self {
        self.replaces = Some(others.into_iter().collect());
        self
    }

    /// Reads and validates `source`, in preparation for making this node a member of a new cluster
    /// with that state.
    ///
    /// Call [`Restore::create`] on the result to write the data directory, and then start the node
    /// as usual.
    ///
    /// To restore a cluster with several members, restore the same file or backup on every member,
    /// with the same [`Self::cluster`] list and the same [token](Source::token). Members that
    /// differ in source, list or token reject each other. If no list is set, this node becomes the
    /// only member.
    ///
    /// Call this only when an operator requests it, because it does not check that the old cluster
    /// is gone. If a single member has lost its data and the cluster still works, use
    /// [`Admin::replace_member`](crate::Admin::replace_member) instead.
    ///
    /// # Errors
    /// No data is changed if this call fails. But no node starts in an empty data directory afterward,
    /// until a restore succeeds or you delete the file `RESTORING` there. Otherwise a failed restore
    /// would lead to an empty cluster.
    ///
    /// It fails if the source is missing, corrupt, in an unknown format or from a different state
    /// machine, and in these cases:
    ///
    /// - [`FailureClass::Usage`]: the member list does not include this node, or it has several
    ///   members and no token is set.
    /// - [`FailureClass::Identity`]: `member/` has files other than those of a node that has never
    ///   joined a cluster, or the survivor was removed from its cluster.
    /// - [`FailureClass::Locked`]: a node is still running in the source or the data directory.
    /// - [`FailureClass::Rejected`]: the continuous backup does not contain the requested point.
    /// - [`FailureClass::OtherSecret`]: the continuous backup requires a different key.
    pub fn restore<S: State>(&self, source: Source<'_>) -> Result<Restore, Failure> {
        self.restore_hosted(source, Hosted::new(S::default))
    }

    pub(crate) fn restore_hosted<M: StateMachine>(
        &self,
        source: Source<'_>,
        state: Hosted<M>,
    ) -> Result<Restore, Failure> {
        match source.kind {
            SourceKind::File(file) => Ok(self.read_file(file, source.token, state)?.0),
            #[cfg(feature = "backup")]
            SourceKind::Backup(backup, until) => self.read_backup(backup, until, source, state),
            SourceKind::Survivor => self.read_survivor(state, source.progress),
            SourceKind::Salvage(dir) => self.read_salvage(dir, source, state),
        }
    }

    /// Like [`Self::restore`], for a node that you start with [`Self::start_on_disk`].
    ///
    /// The documentation of each [`Source`] describes its effect on the database. This call
    /// consumes `machine`, so reopen the database before you start the node.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::restore`]. Also fails with
    /// [`FailureClass::OtherDatabase`] if the database is not new or, for a survivor, does not
    /// belong to the data directory.
    pub fn restore_on_disk<M: DiskStateMachine>(
        &self,
        source: Source<'_>,
        machine: M,
    ) -> Result<Restore, Failure> {
        match source.kind {
            SourceKind::File(file) => {
                check_new_database(&machine)?;
                let skipper = Hosted::new(|| Skipper::<M>(PhantomData));
                let (restore, reader) = self.read_file(file, source.token, skipper)?;
                Ok(Restore { unloaded: Some(reader), ..restore })
            }
            #[cfg(feature = "backup")]
            SourceKind::Backup(backup, until) => {
                check_new_database(&machine)?;
                self.read_backup(backup, until, source, Hosted::on_disk(machine))
            }
            SourceKind::Survivor => self.read_survivor(Hosted::on_disk(machine), source.progress),
            SourceKind::Salvage(_) => Err(Failure::usage(
                "a state machine with its own database cannot be salvaged; repair the database \
                 with its own tools, or restore a backup",
            )),
        }
    }

    /// Like [`Builder::restore`], but takes the initial state from another system.
    ///
    /// `token` has the same meaning as in [`Source::token`].
    ///
    /// # Errors
    /// Returns the errors of [`Builder::restore`] before it calls `load`, and then any error from
    /// `load`.
    #[doc(hidden)]
    pub fn import<M: StateMachine + Default, E: From<Failure>>(
        &self,
        token: &str,
        load: impl FnOnce() -> Result<ImportedState<M>, E>,
    ) -> Result<Restore, E> {
        let finish = self.begin_restore(token)?;
        let ImportedState { state, users, hash: mark, cluster, saved_at } = load()?;
        let mut machine =
            self.offline_machine(Hosted::new(M::default).with_state(state), Membership::default());
        machine.assume_date(saved_at.map_or(0, date_ms));
        let bump = machine.bump_of_new_cluster(self.bump);
        let origin = Origin { cluster, at: LogId::new(1, 1), mark, bump };
        Ok(finish(machine.with_users(users), origin)?)
    }

    /// Reads and validates a snapshot file. Also returns the reader, from which the caller can copy
    /// the state later.
    fn read_file(
        &self,
        file: &Path,
        token: &str,
        state: impl DynStateMachine + 'static,
    ) -> Result<(Restore, SnapshotReader), Failure> {
        let finish = self.begin_restore(token)?;
        let reader = open_saved(file)?;
        let mut machine = self.offline_machine(state, Membership::default());
        restore_from_reader(&reader, &mut machine)?;
        // Without a date, the bump is only its fixed part.
        machine.assume_date(file.metadata().and_then(|it| it.modified()).map_or(0, date_ms));
        let origin = Origin::of(&reader, machine.bump_of_new_cluster(self.bump));
        Ok((finish(machine, origin)?, reader))
    }

    /// Validates the settings and the data directory before the state is read, because reading it
    /// can take a long time.
    ///
    /// Returns a function that builds the [`Restore`] once the state is available.
    pub(super) fn begin_restore(
        &self,
        token: &str,
    ) -> Result<impl FnOnce(Machine, Origin) -> Result<Restore, Failure>, Failure> {
        let mark = mark_restore(&self.dir)?;
        let usage = |what: &str| Failure::usage(what);
        let not_listed =
            move || usage("the initial members must include this node's listen address");
        let own = self.own_address()?;
        let all = if self.cluster.is_empty() { vec![own.clone()] } else { self.cluster.clone() };
        let all = AddressList::new(all).map_err(|error| usage(&error.to_string()))?.into_vec();
        let own = all.iter().find(|one| one.is_same_address(own)).ok_or_else(not_listed)?;

        // The token distinguishes this restore from other restores of the same state. A single
        // member can pick a random token, but several members have to agree on one.
        let token = match (all.len(), token) {
            (1, _) => random_token(),
            (_, "") => {
                return Err(usage(
                    "restoring several members requires a token; choose a word that no earlier \
                     restore has used, and pass it to all members",
                ));
            }
            _ => token.to_owned(),
        };

        // If the path cannot be examined, creating the secret fails and reports why.
        let is_needed =
            |file: &PathBuf| all.len() == 1 && self.security.secret.is_empty() && !file.exists();
        let secret_file = self.security.secret_file.clone().filter(is_needed);
        let dir = self.canonical_dir();
        stopping::wait_for(&self.dir);
        let unused_dir = check_unused(&dir, own)?;

        let own = own.to_string();
        let all: Vec<_> = all.iter().map(Address::to_string).collect();
        let replaces = self.replaces.clone();
        Ok(move |machine: Machine, origin: Origin| {
            // A new cluster starts with the newest format. Members that different releases have restored
            // would apply commands differently, so they must not get the same cluster ID.
            let token = format!("{token}/{}", machine.newest_format());
            let mut initial_members =
                InitialMembers::of(&own, &all, &token, &origin).ok_or_else(not_listed)?;
            if let Some(others) = replaces {
                if origin.cluster == 0 {
                    return Err(usage(
                        "cannot replace the old cluster, because the source does not name it; stop \
                         its members yourself, and restore without that option",
                    ));
                }
                initial_members = initial_members.replacing(&others);
            }
            let new = NewCluster::from_members(&initial_members, origin.at, dir);
            let restore = Restore::new(new, initial_members, machine);
            let preview = Preview(mark);
            Ok(Restore { old_cluster: origin.cluster, secret_file, unused_dir, preview, ..restore })
        })
    }
}

impl Restore {
    pub(super) const fn new(
        new: NewCluster,
        initial_members: InitialMembers,
        machine: Machine,
    ) -> Self {
        Self {
            new,
            old_cluster: 0,
            #[cfg(feature = "backup")]
            report: None,
            survivor: None,
            salvaged: None,
            uses_up_force_flag: false,
            initial_members,
            machine,
            unloaded: None,
            secret_file: None,
            old_dir: None,
            unused_dir: None,
            #[cfg(feature = "backup")]
            downloads: None,
            preview: Preview(None),
        }
    }

    /// Returns `true` if the source has an older version than this release. The new cluster gets the
    /// version of this release, as after [`finish_upgrade`](crate::Admin::finish_upgrade), so the previous
    /// release cannot run it.
    #[must_use]
    pub fn finishes_upgrade(&self) -> bool {
        // An imported state has applied no entries, and has no version.
        self.machine.applied() > Index(0) && self.machine.format() < self.machine.newest_format()
    }

    /// Runs an encoded [query](crate::state_machine::Queries::query) against the restored state.
    ///
    /// The result is empty if a [`DiskStateMachine`] is restored from a file, because its state is
    /// not loaded in that case.
    #[must_use]
    pub fn query(&self, query: &[u8]) -> Bytes {
        self.machine.query(query)
    }

    /// Modifies the restored state before the new cluster starts with it, for example to undo a
    /// mistake.
    ///
    /// All members must make exactly the same change. Include a description of the change in the
    /// [token](Source::token), so that members with different changes reject each other.
    ///
    /// Returns `None` if the state is not of type `M`, or if a [`DiskStateMachine`] is restored
    /// from a file.
    pub fn edit<M: StateMachine, T>(&mut self, edit: impl FnOnce(&mut M) -> T) -> Option<T> {
        self.machine.edit(edit)
    }

    /// Records that data was lost from the state, for example in a salvage. The new cluster's
    /// continuous backup then does not supersede the old one, which may still have that data.
    pub fn note_data_loss(&mut self) {
        self.machine.mark_as_survivor(LogId::default());
    }

    /// Confirms that [`Self::create`] may replace the data directory of a
    /// [survivor](Source::survivor).
    ///
    /// `old_id` is the ID of the lost cluster, as 32 hexadecimal digits. Have the operator supply
    /// it. The recovered cluster has a different ID, so a recovery setting that is accidentally
    /// left in place cannot split that cluster at a later startup.
    ///
    /// Show the [warnings](Survivor::warnings) only if the operator has not supplied an ID yet.
    /// After a recovery, the warnings contain the ID of the healthy new cluster, which the operator
    /// might then confirm by mistake.
    ///
    /// # Errors
    /// Fails with [`FailureClass::Rejected`] if the ID does not match or the source is not a
    /// survivor. Nothing is changed in that case.
    pub fn confirm(mut self, old_id: &str) -> Result<Self, Failure> {
        match &mut self.old_dir {
            Some(old) if old_id == format!("{:032x}", old.cluster) => old.is_confirmed = true,
            _ => {
                let what = format!(
                    "{} does not belong to the cluster {old_id:?}; nothing was changed. If this \
                     member has already been recovered, start it as usual",
                    self.new.dir.display()
                );
                return Err(Failure::new(FailureClass::Rejected, what));
            }
        }
        Ok(self)
    }

    /// Writes the data directory of the new member. For a survivor, this replaces the existing
    /// files.
    ///
    /// When a single-member cluster is restored from a file or a continuous backup, this also
    /// creates the [`Builder::secret_file`] if it is missing.
    ///
    /// # Errors
    /// Fails with [`FailureClass::Rejected`] if the source is a survivor and the restore was not
    /// [confirmed](Self::confirm). Also fails if the directory cannot be written, or if a member's
    /// files have appeared in it since the source was read.
    ///
    /// After a failure, the new files are either absent or complete, and a survivor's old files
    /// still exist.
    pub fn create(mut self) -> Result<NewCluster, Failure> {
        // From here on, the mark stays until the directory has its data.
        self.preview.0 = None;
        #[cfg(feature = "backup")]
        if let Some(downloads) = &self.downloads {
            downloads.make_room_for_member();
        }
        let Self { new, initial_members, machine, unloaded, secret_file, old_dir, .. } = self;
        if old_dir.as_ref().is_some_and(|old| !old.is_confirmed) {
            let what = format!(
                "{}: the recovery is not confirmed, so nothing was changed; call Restore::confirm \
                 with the ID of the lost cluster",
                new.dir.display()
            );
            return Err(Failure::new(FailureClass::Rejected, what));
        }

        // Open the snapshot before switching to the directory's owner, who may not have permission
        // to read it.
        let mut contents = unloaded.as_ref().map(SnapshotReader::contents).transpose()?;
        let state = match &mut contents {
            Some(from) => FirstState::Copy(from),
            None => FirstState::Snapshot,
        };
        let term = old_dir.as_ref().map_or(new.at.term, |old| old.term);
        let is_forced = self.uses_up_force_flag;
        let staging = stage_member(&new, &initial_members, &machine, term, state, is_forced)?;
        if let Some(file) = secret_file {
            let failed = |error| file_failure("create", &file, error);
            let _as_owner = AsOwner::of(&new.dir, None).map_err(failed)?;
            Secret::create_file(&file).map_err(failed)?;
        }
        if old_dir.is_some() {
            let old_files = Some(replace_member_dir(&staging, &new.dir)?);
            return Ok(NewCluster { old_files, ..new });
        }
        if self.unused_dir.is_some() {
            replace_member_dir(&staging, &new.dir)?;
        } else {
            // This fails unless `member/` is absent or empty.
            layout::rename_durably(staging.path(), &new.dir, layout::MEMBER_DIR)
                .map_err(|error| Failure::of_directory("create", &new.dir, error))?;
        }
        layout::remove_restore_mark(&new.dir);
        Ok(new)
    }
}

/// Opens a saved snapshot.
///
/// # Errors
/// Fails if the file is missing, or is not a snapshot in a known format.
pub fn open_saved(file: &Path) -> Result<SnapshotReader, Failure> {
    let name = file_name(file)?;
    let disk = file.metadata().and_then(|_| RealDisk::open_read_only(parent_of(file)));
    let disk = disk.map_err(|error| {
        Failure::new(
            FailureClass::NotFound,
            format!("{}: no snapshot there: {error}", file.display()),
        )
        .with_source(error)
    })?;
    Ok(Snapshots::open_saved(Arc::new(disk), name)?)
}

/// Fails if the database already contains data.
fn check_new_database(machine: &impl DiskStateMachine) -> Result<(), Failure> {
    let unreadable = |error: io::Error| {
        Failure::new(FailureClass::StateMachine, format!("cannot read the database: {error}"))
            .with_source(error)
    };
    if machine.committed().map_err(unreadable)?.is_some() {
        let what =
            "the database is not empty, but a restore needs a new database; nothing was changed";
        return Err(Failure::new(FailureClass::OtherDatabase, what));
    }
    Ok(())
}

/// Fails if the directory already contains a member's files. If it has the files of a node that has
/// never joined a cluster, returns the lock on them.
fn check_unused(dir: &Path, address: &Address) -> Result<Option<DataDir>, Failure> {
    layout::settle(dir)?;
    layout::discard_abandoned_files(dir);
    let files = member_dir(dir);
    match fs::read_dir(&files).map(|mut names| names.next()) {
        Ok(Some(_)) => {
            if files != dir
                && let Some(locked) = lock_if_new(&files, address)?
            {
                return Ok(Some(locked));
            }
            let what = format!("{}: not empty; nothing was changed", files.display());
            Err(Failure::new(FailureClass::Identity, what))
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::of_directory("create", dir, error))
        }
        _ => Ok(None),
    }
}

/// Locks `files` if their node has never joined a cluster, for example because it has waited beside
/// a backup. Such a node has no log and has cast no vote.
fn lock_if_new(files: &Path, address: &Address) -> Result<Option<DataDir>, Failure> {
    let failed = |error| Failure::of_directory("open", files, error);
    // Taking the lock modifies the directory, so check it read-only first.
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open_read_only(files).map_err(failed)?);
    if !matches!(snapshots_of(&disk), Err(InspectError::New { .. })) {
        return Ok(None);
    }
    let disk = RealDisk::open(files).and_then(RealDisk::keeping_owner).map_err(failed)?;
    let holder = LockHolder { pid: process::id(), address: address.to_string() };
    let locked = DataDir::open(Arc::new(disk), holder)?;
    // The node may have joined a cluster since the check.
    Ok(matches!(locked.identity(), NodeState::New { .. }).then_some(locked))
}

/// A stand-in for `M` that discards the snapshot data. It is used to validate a snapshot without
/// loading its state.
struct Skipper<M>(PhantomData<fn() -> M>);

impl<M: StateMachine> StateMachine for Skipper<M> {
    const NAME: &'static str = M::NAME;
    const VERSION: u32 = M::VERSION;
    type Codec = Raw;
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: Entry<()>) -> io::Result<()> {
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        io::copy(from, &mut io::sink()).map(drop)
    }
}
