//! The adapter between an application's [`StateMachine`] and the replica that drives it.
//!
//! The replica works with encoded bytes and is not generic over the state machine's type.
//! [`Hosted`] bridges the gap: it decodes commands, encodes responses, and implements the
//! type-erased [`DynStateMachine`].
//!
//! The application reads the same state from its own threads through a [`StateView`]. Unless the
//! state is in a database, restoring a snapshot creates a new state machine instance, so the view
//! has to follow the replacement:
//!
//! 1. The view points to instance A, and the replica applies commands to A.
//! 2. A snapshot arrives from the leader. [`DynStateMachine::fresh`] creates an empty instance B,
//!    and the snapshot is restored into B on another thread. The application still reads A.
//! 3. [`DynStateMachine::make_current`] points the view to B. Reads that have already started
//!    finish on A.

use std::any::Any;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raftwright_core::{Index, Term};
use raftwright_log::{ListedFile, StateFiles};
use raftwright_protocol::report::files::FileStats;
use raftwright_protocol::stats::Usage;
use raftwright_protocol::users::Permissions;

use super::codec::encode_response;
use super::snapshot_check::{Constructor, Factory, FailedSnapshot, SnapshotCheck, as_codec_error};
use super::state_lock::StateLock;
use super::{
    Answering, Codec, CodecError, DiskStateMachine, Entry, FileNeeds, LeaseTable, NotAdmitted,
    Persistence, Snapshot, StateMachine, StoredCheckpoint,
};
use crate::users::Users;

/// The reason why a committed command could not be applied. The member must stop, because skipping
/// the command would make its state diverge.
#[derive(Debug)]
pub enum NotApplied {
    /// This version of the state machine cannot decode the command.
    Unknown(CodecError),
    /// The state machine returned this error.
    Failed(io::Error),
}

/// The type-erased form of a state machine, which the replica uses. Commands, queries and responses
/// are encoded bytes. See [`StateMachine`] and its extension traits for the contract of each
/// method.
pub trait DynStateMachine: Send {
    /// Returns the name of the state machine.
    fn name(&self) -> &'static str;

    /// Applies a committed command and returns the encoded response. If the state machine's timer
    /// is due, calls [`StateMachine::wake`] first.
    ///
    /// # Errors
    /// Fails if the command cannot be decoded or the state machine returns an error. The member
    /// must then stop.
    fn apply(&mut self, entry: Entry<'_>) -> Result<Bytes, NotApplied>;

    /// Returns the cluster time at which the state machine's timer is due, in milliseconds.
    fn next_wake(&self) -> Option<u64>;

    /// Calls [`StateMachine::wake`] if the state machine's timer is due at the entry's cluster
    /// time.
    ///
    /// # Errors
    /// Returns any error from the state machine.
    fn wake(&mut self, entry: Entry<'_, ()>) -> io::Result<()>;

    /// Returns the encoded maintenance command that the leader should propose, if any. A command is
    /// skipped if it needs a newer commands version than `version`, the version that the cluster
    /// has agreed on.
    ///
    /// # Errors
    /// Fails if the command cannot be encoded, or if its encoding cannot be decoded again.
    fn leader_proposal(
        &self,
        term: Term,
        time_ms: u64,
        version: u32,
    ) -> Result<Option<Bytes>, CodecError>;

    /// See [`Maintenance::lease_table`](super::Maintenance::lease_table).
    fn lease_table(&self) -> Option<Arc<dyn LeaseTable>>;

    /// Runs [`Maintenance::reclaim`](super::Maintenance::reclaim) once. Returns `true` if more work
    /// remains.
    fn reclaim(&mut self) -> bool;

    /// Returns `true` if the command only postpones an expiry.
    fn is_keep_alive(&self, command: &Bytes) -> bool;

    /// Returns the revision of the state.
    fn revision(&self) -> u64;

    /// Raises the revision of a state that was restored from a backup or recovered, and then lets
    /// the application read the state.
    fn bump_revision(&mut self, amount: u64);

    /// Calls `edit` to modify the state directly, bypassing the log. Use this only to build the
    /// initial state of a new cluster.
    fn edit(&mut self, edit: &mut dyn FnMut(&mut dyn Any));

    /// Captures the complete current state.
    ///
    /// # Errors
    /// Returns any error from the state machine.
    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>>;

    /// Captures the current state for a snapshot file. With file storage, the result lists the
    /// state's files instead of containing their data.
    ///
    /// # Errors
    /// Returns any error from the state machine.
    fn checkpoint(&self) -> io::Result<Box<dyn Snapshot>>;

    /// Returns the check that the snapshot of the current state must pass before it is stored. Returns
    /// `None` for a state in files or in a database; see [`StateMachine::snapshot`].
    fn snapshot_check(&self) -> Option<SnapshotCheck>;

    /// Checks that no instance has been found to share its state with another.
    ///
    /// # Errors
    /// Returns the explanation for the application's author.
    fn ensure_not_shared(&self) -> Result<(), CodecError>;

    /// Gives the state machine the directory in which to create its files.
    fn use_files(&mut self, files: StateFiles);

    /// Reports whether the state machine needs a checkpoint, disk space or background work.
    fn file_needs(&self) -> FileNeeds;

    /// See [`FileStorage::file_stats`](super::FileStorage::file_stats). Returns `None` if the state
    /// is locked.
    fn file_stats(&self) -> Option<FileStats>;

    /// Calls [`FileStorage::prefetch`](super::FileStorage::prefetch) for each command.
    fn prefetch(&self, commands: &mut dyn Iterator<Item = Bytes>);

    /// Returns `true` if the command may add data.
    fn adds_data(&self, command: &Bytes) -> bool;

    /// Returns how many bytes of existing data the command may write again. Returns 0 while the
    /// state is being modified, when [`Self::admits`] rejects the command anyway.
    fn copied_bytes(&self, command: &Bytes) -> u64;

    /// Replaces the state with that of a snapshot. `files` contains the files that the snapshot
    /// lists.
    ///
    /// # Errors
    /// Returns any error from the state machine or from reading `from`.
    fn restore(&mut self, from: &mut dyn Read, files: Vec<ListedFile>) -> io::Result<()>;

    /// Opens a checkpoint for the repair of corrupt files, without loading its state.
    ///
    /// # Errors
    /// Returns any error from the state machine or from reading `from`.
    fn open_checkpoint(
        &self,
        from: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<Box<dyn StoredCheckpoint>>;

    /// Checks that the command is valid and may be appended to the log now. `version` is the
    /// commands version that the cluster has agreed on, and `ahead` is the size in bytes of the
    /// entries that are accepted but not yet applied.
    ///
    /// # Errors
    /// Returns the reason for rejecting the command.
    fn admits(&self, command: &Bytes, version: u32, ahead: u64) -> Result<(), NotAdmitted>;

    /// Returns `true` if the command could be slow to apply, depending on the state.
    fn may_be_costly(&self, command: &Bytes) -> bool;

    /// Estimates the cost of a command in units of work. Returns `None` while the state is being
    /// modified.
    fn cost(&self, command: &Bytes) -> Option<u32>;

    /// Returns `true` if a user with these permissions may propose the command.
    fn permits_proposal(&self, permissions: &Permissions, command: &Bytes) -> bool;

    /// Returns `true` if a user with these permissions may apply the command to the current state.
    fn permits_now(&self, permissions: &Permissions, command: &Bytes) -> bool;

    /// Returns `true` if a user with these permissions may run the query.
    fn permits_query(&self, permissions: &Permissions, query: &[u8]) -> bool;

    /// Starts a query. Returns either the encoded response or a closure that computes it.
    fn begin_query(&self, query: &[u8]) -> Answering<Bytes>;

    /// Returns the version of the state, given that `applied` is the index of the last applied
    /// entry.
    fn version(&self, applied: Index) -> u64;

    /// Returns `true` if the result of `query` may have changed after version `since`.
    fn has_changes(&self, query: &Bytes, since: u64) -> bool;

    /// Returns the usage of each part of the state that has a limit.
    fn usage(&self) -> Vec<Usage>;

    /// Returns whether commands are being rejected for lack of space, or `None` while the state is
    /// being modified.
    fn is_full(&self) -> Option<bool>;

    /// Returns how the state is stored on disk.
    fn persistence(&self) -> Persistence;

    /// Returns the commit record that the database stored with its last commit. Returns `None` if
    /// the state machine has no database or the database is new.
    ///
    /// # Errors
    /// Returns any error from the state machine.
    fn committed(&self) -> io::Result<Option<Bytes>>;

    /// Commits the database together with `record`. Does nothing if the state machine has no
    /// database.
    ///
    /// # Errors
    /// Returns any error from the state machine.
    fn commit(&self, record: &[u8]) -> io::Result<()>;

    /// Returns another handle to the same state machine instance.
    fn share(&self) -> Box<dyn DynStateMachine>;

    /// Returns a state machine into which a snapshot can be restored. This is a new, empty
    /// instance, except that a state machine with a database returns a handle to itself.
    fn fresh(&self) -> Box<dyn DynStateMachine>;

    /// Makes this instance the one that the application reads, and publishes `users` with it. This
    /// is needed because each snapshot is restored into a new instance.
    ///
    /// If `is_hidden` is `true`, the application cannot read the state until
    /// [`Self::bump_revision`] or the next call of this method makes it visible.
    fn make_current(&self, users: &Arc<Users>, is_hidden: bool);

    /// Publishes updated users to the application, unless another instance has replaced this one.
    fn set_users(&self, users: &Arc<Users>);
}

/// A [`StateMachine`] that a server runs. The state is behind a read-write lock so that the
/// application can read it concurrently.
#[derive(derive_more::Debug)]
#[debug("Hosted")]
pub struct Hosted<M> {
    state: Arc<StateLock<M>>,
    view: StateView<M>,
    backend: Arc<Backend<M>>,
    /// How often this instance has been changed. See [`Self::detect_sharing_around`].
    changes: u64,
}

/// The state machine's kind of [`Persistence`], together with the functions that are specific to
/// that kind.
enum Backend<M> {
    Snapshot(Arc<Factory<M>>),
    Files(Constructor<M>),
    Database {
        committed: fn(&M) -> io::Result<Option<Bytes>>,
        commit: fn(&mut M, &[u8]) -> io::Result<()>,
        /// Whether this process has read a commit record back after writing it.
        is_checked: AtomicBool,
    },
}

/// A handle through which the application reads the server's current state machine and the
/// cluster's users.
#[derive(derive_more::Debug)]
#[debug("StateView")]
pub struct StateView<M>(Arc<Mutex<Current<M>>>);

/// The state machine instance and the users that the application currently reads.
struct Current<M> {
    /// `None` after [`StateView::close`].
    state: Option<Arc<StateLock<M>>>,
    users: Arc<Users>,
}

impl<M: StateMachine> Hosted<M> {
    /// Creates a hosted state machine from a factory function. `create` must return an empty state
    /// machine on every call. The server calls it again whenever it restores a snapshot or verifies
    /// a new snapshot, and once to check that the instances do not share their state.
    #[must_use]
    pub fn new(create: impl Fn() -> M + Send + Sync + 'static) -> Self {
        if M::EXTENSIONS.checkpoint.is_none() {
            return Self::without_files(create);
        }
        Self::with_backend(create(), Backend::Files(Box::new(create)))
    }

    /// Like [`Self::new`], but every snapshot contains the complete state, even if the state
    /// machine implements [`FileStorage`](super::FileStorage).
    #[must_use]
    pub fn without_files(create: impl Fn() -> M + Send + Sync + 'static) -> Self {
        let (factory, first) = Factory::new(Box::new(create));
        Self::with_backend(first, Backend::Snapshot(factory))
    }

    /// Creates a hosted state machine that keeps its state in its own database.
    #[must_use]
    pub fn on_disk(machine: M) -> Self
    where
        M: DiskStateMachine,
    {
        Self::with_backend(
            machine,
            Backend::Database {
                committed: M::committed,
                commit: M::commit,
                is_checked: AtomicBool::new(false),
            },
        )
    }

    fn with_backend(machine: M, backend: Backend<M>) -> Self {
        let state = Arc::new(StateLock::new(machine));
        let current = Current { state: Some(Arc::clone(&state)), users: Arc::default() };
        let view = StateView(Arc::new(Mutex::new(current)));
        Self { state, view, backend: Arc::new(backend), changes: 0 }
    }

    /// Replaces the state with one that was built elsewhere. Use this for the initial state of a
    /// new cluster.
    #[must_use]
    pub fn with_state(self, state: M) -> Self {
        *self.state.write() = state;
        self
    }

    /// Prevents the application from reading the state until the server has loaded it from the data
    /// directory. Otherwise a read could see the initial empty state.
    pub fn hide_until_loaded(&self) {
        self.state.set_hidden(true);
    }

    /// Returns a handle for reading the server's current state.
    #[must_use]
    pub fn view(&self) -> StateView<M> {
        self.view.clone()
    }

    /// Runs `change`, unless this instance is new and shares its state with an older one. This
    /// protects everything that starts from [`DynStateMachine::fresh`], such as installing a
    /// snapshot or replaying the log.
    ///
    /// Sharing is visible only while the state is not empty. To report it long before the first
    /// snapshot at a negligible cost, this also looks for it after change 1, 2, 4, 8 and so on.
    fn detect_sharing_around<T>(
        &mut self,
        change: impl FnOnce(&StateLock<M>) -> io::Result<T>,
    ) -> io::Result<T> {
        // A database has a single instance, and only the built-in store keeps its state in files.
        let Backend::Snapshot(factory) = &*self.backend else { return change(&self.state) };
        if self.changes == 0 {
            factory.detect_sharing();
            factory.ensure_not_shared()?;
        }
        let result = change(&self.state)?;
        self.changes += 1;
        // A snapshot check in progress holds the factory. Its restore could erase the evidence.
        let is_checking = Arc::strong_count(factory) > 1;
        if is_checking || self.changes.is_power_of_two() {
            factory.detect_sharing();
        }
        Ok(result)
    }
}

impl<M> Hosted<M> {
    /// Wraps `state` in another `Hosted` that shares this one's view and backend.
    fn sibling(&self, state: Arc<StateLock<M>>, changes: u64) -> Self {
        let view = self.view.clone();
        let backend = Arc::clone(&self.backend);
        Self { state, view, backend, changes }
    }
}

impl<M> StateView<M> {
    /// Calls `read` with the current state. Never waits for the state's lock.
    ///
    /// # Errors
    /// Returns `read` without calling it if the state is being modified, has failed, or is not
    /// ready to be read.
    pub fn try_read<T, F: FnOnce(&M) -> T>(&self, read: F) -> Result<T, F> {
        let Some(current) = lock(&self.0).state.clone() else { return Err(read) };
        let Some(state) = current.try_read_unless_hidden() else { return Err(read) };
        Ok(read(&state))
    }

    /// Releases the state after the server has stopped. This affects all clones of the view.
    pub fn close(&self) {
        // Binding the state to a variable delays dropping it until the mutex has been unlocked.
        let _state = lock(&self.0).state.take();
    }

    /// Returns the users and their permissions. They are at least as recent as any state that was
    /// read before this call.
    #[must_use]
    pub fn users(&self) -> Arc<Users> {
        Arc::clone(&lock(&self.0).users)
    }
}

impl<M> Clone for StateView<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// Locks the mutex and ignores poisoning. This is safe because a panic cannot leave the contents
/// partially updated.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Calls [`StateMachine::wake`] if the state machine's timer is due at the entry's cluster time.
fn wake_if_due<M: StateMachine>(state: &mut M, entry: Entry<'_, ()>) -> io::Result<()> {
    match state.next_wake() {
        Some(wake) if wake <= entry.time_ms => state.wake(entry),
        _ => Ok(()),
    }
}

#[deny(
    clippy::missing_trait_methods,
    reason = "a default implementation would run instead of the wrapped method"
)]
impl<M: StateMachine> DynStateMachine for Hosted<M> {
    fn name(&self) -> &'static str {
        M::NAME
    }

    fn next_wake(&self) -> Option<u64> {
        self.state.read().next_wake()
    }

    fn wake(&mut self, entry: Entry<'_, ()>) -> io::Result<()> {
        self.detect_sharing_around(|lock| lock.change(|state| wake_if_due(state, entry)))
    }

    fn apply(&mut self, entry: Entry<'_>) -> Result<Bytes, NotApplied> {
        let Entry { id, time_ms, date_ms, command, output } = entry;
        let command = M::Command::decode(&command).map_err(NotApplied::Unknown)?;
        let apply = |state: &mut M| {
            wake_if_due(state, Entry { id, time_ms, date_ms, command: (), output: &mut *output })?;
            state.apply(Entry { id, time_ms, date_ms, command, output })
        };
        let response = self.detect_sharing_around(|lock| lock.change(apply));
        Ok(encode_response(&response.map_err(NotApplied::Failed)?))
    }

    fn leader_proposal(
        &self,
        term: Term,
        time_ms: u64,
        version: u32,
    ) -> Result<Option<Bytes>, CodecError> {
        let Some(state) = self.state.try_read() else { return Ok(None) };
        match (M::EXTENSIONS.leader_proposal)(&state, term, time_ms, version) {
            Some(command) if M::needed_version(&command) <= version => {
                // A command that cannot be decoded would stop every member. `admits` catches that
                // for client commands, but this command bypasses `admits`, so check it here.
                let bytes = command.encode()?;
                M::Command::decode(&bytes)?;
                Ok(Some(bytes))
            }
            _ => Ok(None),
        }
    }

    fn lease_table(&self) -> Option<Arc<dyn LeaseTable>> {
        (M::EXTENSIONS.lease_table)(&self.state.read())
    }

    fn reclaim(&mut self) -> bool {
        // This runs after every job, even a job that only starts a read, so it must not wait for
        // readers. If the lock is taken, report that work remains so that the caller tries again.
        let Some(mut state) = self.state.try_write() else { return true };
        M::EXTENSIONS.reclaim(&mut state)
    }

    fn is_keep_alive(&self, command: &Bytes) -> bool {
        (M::EXTENSIONS.is_keep_alive)(command)
    }

    fn revision(&self) -> u64 {
        self.state.read().revision()
    }

    fn bump_revision(&mut self, amount: u64) {
        self.state.write().bump_revision(amount);
        self.state.set_hidden(false);
    }

    fn edit(&mut self, edit: &mut dyn FnMut(&mut dyn Any)) {
        let state: &mut M = &mut self.state.write();
        edit(state);
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        let error = match self.state.read().snapshot() {
            Ok(snapshot) => return Ok(snapshot),
            Err(error) => error,
        };
        // An encoding error leaves the state intact, so only the snapshot fails and the member
        // keeps running. Other errors from a database or from files may mean that the state is
        // corrupt, so they stop the member.
        let is_intact = match self.persistence() {
            Persistence::Snapshot => true,
            Persistence::Database => CodecError::inside(&error).is_some(),
            Persistence::Files => false,
        };
        if is_intact { Ok(Box::new(FailedSnapshot(as_codec_error(error)))) } else { Err(error) }
    }

    fn snapshot_check(&self) -> Option<SnapshotCheck> {
        match &*self.backend {
            Backend::Snapshot(factory) => Some(factory.snapshot_check()),
            Backend::Files(_) | Backend::Database { .. } => None,
        }
    }

    fn ensure_not_shared(&self) -> Result<(), CodecError> {
        let Backend::Snapshot(factory) = &*self.backend else { return Ok(()) };
        factory.ensure_not_shared()
    }

    fn checkpoint(&self) -> io::Result<Box<dyn Snapshot>> {
        match (self.persistence(), M::EXTENSIONS.checkpoint) {
            (Persistence::Files, Some(checkpoint)) => self.state.change(checkpoint),
            _ => self.snapshot(),
        }
    }

    fn use_files(&mut self, files: StateFiles) {
        (M::EXTENSIONS.use_files)(&mut self.state.write(), files);
    }

    fn file_needs(&self) -> FileNeeds {
        (M::EXTENSIONS.file_needs)(&self.state.read())
    }

    fn file_stats(&self) -> Option<FileStats> {
        self.state.try_read().map(|state| (M::EXTENSIONS.file_stats)(&state))
    }

    fn prefetch(&self, commands: &mut dyn Iterator<Item = Bytes>) {
        let state = self.state.read();
        for command in commands {
            (M::EXTENSIONS.prefetch)(&state, &command);
        }
    }

    fn adds_data(&self, command: &Bytes) -> bool {
        let Ok(command) = M::Command::decode(command) else { return true };
        (M::EXTENSIONS.adds_data)(&command)
    }

    fn copied_bytes(&self, command: &Bytes) -> u64 {
        self.state.try_read().map_or(0, |state| (M::EXTENSIONS.copied_bytes)(&state, command))
    }

    fn restore(&mut self, from: &mut dyn Read, files: Vec<ListedFile>) -> io::Result<()> {
        self.detect_sharing_around(|lock| (M::EXTENSIONS.restore)(&mut lock.write(), from, files))
    }

    fn open_checkpoint(
        &self,
        from: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<Box<dyn StoredCheckpoint>> {
        (M::EXTENSIONS.open_checkpoint)(&self.state.read(), from, files)
    }

    fn admits(&self, command: &Bytes, version: u32, ahead: u64) -> Result<(), NotAdmitted> {
        let command = M::Command::decode(command).map_err(|error| {
            NotAdmitted::Invalid(format!("invalid command for this state machine: {error}"))
        })?;

        self.ensure_not_shared().map_err(|error| NotAdmitted::Invalid(error.to_string()))?;

        let needed = M::needed_version(&command);
        if needed > version {
            return Err(NotAdmitted::Invalid(format!(
                "the command needs version {needed}, but members may still run version {version}; \
                 finish the upgrade of the cluster first"
            )));
        }

        let Some(state) = self.state.try_read() else {
            return Err(NotAdmitted::Undecided("the leader's state machine is busy".into()));
        };
        (M::EXTENSIONS.admits)(&state, &command, ahead)
    }

    fn may_be_costly(&self, command: &Bytes) -> bool {
        (M::EXTENSIONS.may_be_costly)(command)
    }

    fn cost(&self, command: &Bytes) -> Option<u32> {
        self.state.try_read().map(|state| (M::EXTENSIONS.cost)(&state, command))
    }

    fn permits_proposal(&self, permissions: &Permissions, command: &Bytes) -> bool {
        let Ok(command) = M::Command::decode(command) else { return false };
        (M::EXTENSIONS.permits_proposal)(permissions, &command)
    }

    fn permits_now(&self, permissions: &Permissions, command: &Bytes) -> bool {
        let Ok(command) = M::Command::decode(command) else { return false };
        (M::EXTENSIONS.permits)(permissions, &command)
            && (M::EXTENSIONS.permits_now)(&self.state.read(), permissions, &command)
    }

    fn permits_query(&self, permissions: &Permissions, query: &[u8]) -> bool {
        (M::EXTENSIONS.permits_query)(permissions, query)
    }

    fn begin_query(&self, query: &[u8]) -> Answering<Bytes> {
        (M::EXTENSIONS.query)(&self.state.read(), &Bytes::copy_from_slice(query))
            .unwrap_or(Answering::Done(Bytes::new()))
    }

    fn version(&self, applied: Index) -> u64 {
        (M::EXTENSIONS.version)(&self.state.read(), applied)
    }

    fn has_changes(&self, query: &Bytes, since: u64) -> bool {
        let Some(state) = self.state.try_read() else { return true };
        (M::EXTENSIONS.has_changes)(&state, query, since)
    }

    fn usage(&self) -> Vec<Usage> {
        let Some(state) = self.state.try_read() else { return Vec::new() };
        (M::EXTENSIONS.usage)(&state)
    }

    fn is_full(&self) -> Option<bool> {
        self.state.try_read().map(|state| (M::EXTENSIONS.is_full)(&state))
    }

    fn persistence(&self) -> Persistence {
        match *self.backend {
            Backend::Snapshot(_) => Persistence::Snapshot,
            Backend::Files(_) => Persistence::Files,
            Backend::Database { .. } => Persistence::Database,
        }
    }

    fn committed(&self) -> io::Result<Option<Bytes>> {
        let Backend::Database { committed, .. } = &*self.backend else { return Ok(None) };
        committed(&self.state.read())
    }

    fn commit(&self, record: &[u8]) -> io::Result<()> {
        let Backend::Database { commit, is_checked, .. } = &*self.backend else {
            return Ok(());
        };
        self.state.change(|state| commit(state, record))?;

        // The log is compacted up to this commit, and a restart finds its place by the record.
        if !is_checked.swap(true, Ordering::Relaxed) && self.committed()?.as_deref() != Some(record)
        {
            return Err(io::Error::other(
                "`committed` does not return the record that was passed to `commit`, so the member \
                 could not restart from its database; the log was not compacted",
            ));
        }
        Ok(())
    }

    fn share(&self) -> Box<dyn DynStateMachine> {
        Box::new(self.sibling(Arc::clone(&self.state), self.changes))
    }

    fn fresh(&self) -> Box<dyn DynStateMachine> {
        let state = match &*self.backend {
            Backend::Database { .. } => return self.share(),
            Backend::Files(create) => Arc::new(StateLock::new(create())),
            Backend::Snapshot(factory) => match factory.create() {
                Ok(state) => Arc::new(StateLock::new(state)),
                // A new instance would be the same state. Its first change fails with this error.
                Err(_) => Arc::clone(&self.state),
            },
        };
        Box::new(self.sibling(state, 0))
    }

    fn make_current(&self, users: &Arc<Users>, is_hidden: bool) {
        let mut current = lock(&self.view.0);
        self.state.set_hidden(is_hidden);
        *current = Current { state: Some(Arc::clone(&self.state)), users: Arc::clone(users) };
    }

    fn set_users(&self, users: &Arc<Users>) {
        let mut current = lock(&self.view.0);
        // A snapshot may have replaced this instance while it was applying entries.
        if current.state.as_ref().is_some_and(|state| Arc::ptr_eq(state, &self.state)) {
            current.users = Arc::clone(users);
        }
    }
}
