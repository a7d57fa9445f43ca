//! [`Hosted`] wraps a [`StateMachine`] for the replica: it decodes commands, and shares the state with the program.

use std::any::Any;
use std::io::{self, Read};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_log::{ListedFile, StateFiles};
use raftwright_protocol::stats::Usage;
use raftwright_protocol::users::Permissions;

use super::codec::encode_response;
use super::snapshot_check::{self, FailedSnapshot, SnapshotCheck, as_codec_error};
use super::state_lock::StateLock;
use super::{
    Answering, Codec, CodecError, DiskStateMachine, Entry, FileNeeds, NotAdmitted, Persistence,
    Snapshot, StateMachine,
};
use crate::users::Users;

/// Reason why a committed command was not applied. This member must not skip it.
#[derive(Debug)]
pub enum NotApplied {
    /// The bytes are not a command of this version of the state machine.
    Unknown(CodecError),
    /// The state machine returned this error.
    Failed(io::Error),
}

/// A type-erased state machine, as the replica uses it. See [`StateMachine`] for the meaning of each function.
pub trait DynStateMachine: Send {
    /// Returns the name of the state machine.
    fn name(&self) -> &'static str;

    /// Wakes the state machine if it is due, then applies a committed command. Returns the encoded
    /// response.
    ///
    /// # Errors
    /// The reason why this member must stop.
    fn apply(&mut self, entry: Entry<'_>) -> Result<Bytes, NotApplied>;

    /// Returns the cluster time at which the state machine is due to be woken.
    fn next_wake(&self) -> Option<u64>;

    /// Wakes the state machine if it is due.
    ///
    /// # Errors
    /// Any error of the state machine.
    fn wake(&mut self, entry: Entry<'_, ()>) -> io::Result<()>;

    /// Returns the command that the leader proposes by itself, unless it needs a newer version of the commands than
    /// `version`.
    ///
    /// # Errors
    /// The command cannot be encoded, or not be decoded again.
    fn leader_proposal(&self, time_ms: u64, version: u32) -> Result<Option<Bytes>, CodecError>;

    /// Does a slice of [`Maintenance::reclaim`](super::Maintenance::reclaim). Returns `true` if more work is left.
    fn reclaim(&mut self) -> bool;

    /// Returns the revision of the state.
    fn revision(&self) -> u64;

    /// Bumps the revision of a restored state. From then on, the program may read it.
    fn bump_revision(&mut self, date_ms: u64);

    /// Calls `edit` with the state, outside of any command. This is only for the first state of a new cluster.
    fn edit(&mut self, edit: &mut dyn FnMut(&mut dyn Any));

    /// Captures the current state.
    ///
    /// # Errors
    /// Any error of the state machine.
    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>>;

    /// Captures the current state for a snapshot file.
    ///
    /// # Errors
    /// Any error of the state machine.
    fn checkpoint(&self) -> io::Result<Box<dyn Snapshot>>;

    /// Returns the check that a snapshot must pass before it is stored. A state in a database or in files has none,
    /// because there is no room for a second copy of it.
    fn snapshot_check(&self) -> Option<SnapshotCheck>;

    /// Lets the state machine create files in this place.
    fn use_files(&mut self, files: StateFiles);

    /// Returns what the state machine's files need from the server.
    fn file_needs(&self) -> FileNeeds;

    /// Returns `true` if a command may add data.
    fn adds_data(&self, command: &Bytes) -> bool;

    /// Replaces the state by that of a snapshot, which lists these files.
    ///
    /// # Errors
    /// Any error of the state machine or of `from`.
    fn restore(&mut self, from: &mut dyn Read, files: Vec<ListedFile>) -> io::Result<()>;

    /// Checks that the command is valid, and may be appended to the log now. The cluster has agreed on
    /// `version` of the commands.
    ///
    /// # Errors
    /// The reason why it is not admitted.
    fn admits(&self, command: &Bytes, version: u32, ahead: u64) -> Result<(), NotAdmitted>;

    /// Returns `true` if the time to apply the command depends on the state.
    fn may_be_costly(&self, command: &Bytes) -> bool;

    /// Returns the units of work of a command; `None` while the state is being changed.
    fn cost(&self, command: &Bytes) -> Option<u32>;

    /// Returns `true` if a user with these permissions may apply the command.
    fn permits(&self, permissions: &Permissions, command: &Bytes) -> bool;

    /// Returns `true` if [`Self::permits`] and the present state both allow the command.
    fn permits_now(&self, permissions: &Permissions, command: &Bytes) -> bool;

    /// Returns `true` if a user with these permissions may ask the query.
    fn permits_query(&self, permissions: &Permissions, query: &[u8]) -> bool;

    /// Answers a query, or returns the work that does.
    fn begin_query(&self, query: &[u8]) -> Answering<Bytes>;

    /// Returns the version of the state after the entry at `applied`.
    fn version(&self, applied: Index) -> u64;

    /// Returns `true` if the answer to `query` may have changed after the version `since`.
    fn has_changes(&self, query: &Bytes, since: u64) -> bool;

    /// Returns the usage of each part of the state that has a limit.
    fn usage(&self) -> Vec<Usage>;

    /// Returns `true` if the state refuses commands for lack of room; `None` while it is being changed.
    fn is_full(&self) -> Option<bool>;

    /// Returns how the state is kept on disk.
    fn persistence(&self) -> Persistence;

    /// Returns the commit record of the last commit; `None` if there is no database.
    ///
    /// # Errors
    /// Any error of the state machine.
    fn committed(&self) -> io::Result<Option<Bytes>>;

    /// Commits the database, if there is one.
    ///
    /// # Errors
    /// Any error of the state machine.
    fn commit(&self, record: &[u8]) -> io::Result<()>;

    /// Returns another handle of the same state machine.
    fn share(&self) -> Box<dyn DynStateMachine>;

    /// Returns a state machine into which a snapshot can be restored: an empty one, or the same one if it has a database.
    fn fresh(&self) -> Box<dyn DynStateMachine>;

    /// Makes this the state machine that the program reads, with these users. The current one changes over time,
    /// because each snapshot is restored into a new state machine. If `is_hidden`, the program cannot read the state
    /// before [`Self::bump_revision`] or the next call.
    fn make_current(&self, users: &Arc<Users>, is_hidden: bool);

    /// Publishes changed users to the program, if this is still the current state machine.
    fn set_users(&self, users: &Arc<Users>);
}

/// A [`StateMachine`] that a server runs, behind a lock that lets the program read it.
#[derive(derive_more::Debug)]
#[debug("Hosted")]
pub struct Hosted<M> {
    state: Arc<StateLock<M>>,
    view: StateView<M>,
    home: Arc<Home<M>>,
}

type Create<M> = Arc<dyn Fn() -> M + Send + Sync>;

/// A [`Persistence`], with the functions that only this kind of state machine has.
enum Home<M> {
    Snapshot(Create<M>),
    Files(Create<M>),
    Database {
        committed: fn(&M) -> io::Result<Option<Bytes>>,
        commit: fn(&mut M, &[u8]) -> io::Result<()>,
    },
}

/// Access to the state machine that a server currently uses, and to the users.
#[derive(derive_more::Debug)]
#[debug("StateView")]
pub struct StateView<M>(Arc<Mutex<Current<M>>>);

/// The state and the users that the program currently reads.
struct Current<M> {
    /// `None` after [`StateView::close`].
    state: Option<Arc<StateLock<M>>>,
    users: Arc<Users>,
}

impl<M: StateMachine> Hosted<M> {
    /// Creates a state machine with `create`, which must return an empty one each time. It is also
    /// called for each snapshot that is taken or restored.
    #[must_use]
    pub fn new(create: impl Fn() -> M + Send + Sync + 'static) -> Self {
        if M::EXTENSIONS.checkpoint.is_none() {
            return Self::without_files(create);
        }
        Self::at_home(create(), Home::Files(Arc::new(create)))
    }

    /// Like [`Self::new`], but each snapshot has the whole state, even if the state machine has a
    /// [`FileStorage`](super::FileStorage).
    #[must_use]
    pub fn without_files(create: impl Fn() -> M + Send + Sync + 'static) -> Self {
        Self::at_home(create(), Home::Snapshot(Arc::new(create)))
    }

    /// Takes a state machine that keeps its state in a database.
    #[must_use]
    pub fn on_disk(machine: M) -> Self
    where
        M: DiskStateMachine,
    {
        Self::at_home(machine, Home::Database { committed: M::committed, commit: M::commit })
    }

    fn at_home(machine: M, home: Home<M>) -> Self {
        let state = Arc::new(StateLock::new(machine));
        let current = Current { state: Some(Arc::clone(&state)), users: Arc::default() };
        let view = StateView(Arc::new(Mutex::new(current)));
        Self { state, view, home: Arc::new(home) }
    }

    /// Returns this state machine with a state that was built elsewhere, as the beginning of a new cluster.
    #[must_use]
    pub fn with_state(self, state: M) -> Self {
        *self.state.write() = state;
        self
    }

    /// Hides this empty state from the program, until the server has loaded its data directory.
    pub fn hide_until_loaded(&self) {
        self.state.set_hidden(true);
    }

    /// Returns access to the state that the server currently uses.
    #[must_use]
    pub fn view(&self) -> StateView<M> {
        self.view.clone()
    }
}

impl<M> Hosted<M> {
    /// Returns a state machine of the same kind and the same server, with this state.
    fn beside(&self, state: Arc<StateLock<M>>) -> Self {
        let view = self.view.clone();
        let home = Arc::clone(&self.home);
        Self { state, view, home }
    }
}

impl<M> StateView<M> {
    /// Calls `read` with the current state, without waiting.
    ///
    /// # Errors
    /// Returns `read`, uncalled, if the state is being changed, has failed, or is not ready to be read.
    pub fn try_read<T, F: FnOnce(&M) -> T>(&self, read: F) -> Result<T, F> {
        let Some(current) = lock(&self.0).state.clone() else { return Err(read) };
        let Some(state) = current.try_read_unless_hidden() else { return Err(read) };
        Ok(read(&state))
    }

    /// Releases the state of a server that has ended, in all clones of this view.
    pub fn close(&self) {
        // The binding makes the state drop after the mutex is unlocked.
        let _state = lock(&self.0).state.take();
    }

    /// Returns the users. They are never older than data that was read before this call.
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

/// Locks the mutex, even if it is poisoned: a panic cannot leave its contents partly changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Wakes the state machine if it asked for that by this time.
fn wake_if_due<M: StateMachine>(state: &mut M, entry: Entry<'_, ()>) -> io::Result<()> {
    match state.next_wake() {
        Some(wake) if wake <= entry.time_ms => state.wake(entry),
        _ => Ok(()),
    }
}

#[deny(
    clippy::missing_trait_methods,
    reason = "a default would run in place of the wrapped method"
)]
impl<M: StateMachine> DynStateMachine for Hosted<M> {
    fn name(&self) -> &'static str {
        M::NAME
    }

    fn next_wake(&self) -> Option<u64> {
        self.state.read().next_wake()
    }

    fn wake(&mut self, entry: Entry<'_, ()>) -> io::Result<()> {
        self.state.change(|state| wake_if_due(state, entry))
    }

    fn apply(&mut self, entry: Entry<'_>) -> Result<Bytes, NotApplied> {
        let Entry { id, time_ms, date_ms, command, output } = entry;
        let command = M::Command::decode(&command).map_err(NotApplied::Unknown)?;
        let response = self.state.change(|state| {
            wake_if_due(state, Entry { id, time_ms, date_ms, command: (), output: &mut *output })?;
            state.apply(Entry { id, time_ms, date_ms, command, output })
        });
        Ok(encode_response(&response.map_err(NotApplied::Failed)?))
    }

    fn leader_proposal(&self, time_ms: u64, version: u32) -> Result<Option<Bytes>, CodecError> {
        let Some(state) = self.state.try_read() else { return Ok(None) };
        match (M::EXTENSIONS.leader_proposal)(&state, time_ms) {
            Some(command) if M::needed_version(&command) <= version => {
                // This command bypasses `admits`, and one that cannot be decoded would stop every member.
                let bytes = command.encode()?;
                M::Command::decode(&bytes)?;
                Ok(Some(bytes))
            }
            _ => Ok(None),
        }
    }

    fn reclaim(&mut self) -> bool {
        // This runs after every job, even a job that only lets a read begin. So it must not wait for other readers.
        self.state.try_write().is_none_or(|mut state| M::EXTENSIONS.reclaim(&mut state))
    }

    fn revision(&self) -> u64 {
        self.state.read().revision()
    }

    fn bump_revision(&mut self, date_ms: u64) {
        self.state.write().bump_revision(date_ms);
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
        // A state that cannot be encoded is still intact. Other errors of a database or of files may mean that it is not.
        let is_intact = match self.persistence() {
            Persistence::Snapshot => true,
            Persistence::Database => CodecError::inside(&error).is_some(),
            Persistence::Files => false,
        };
        if is_intact { Ok(Box::new(FailedSnapshot(as_codec_error(error)))) } else { Err(error) }
    }

    fn snapshot_check(&self) -> Option<SnapshotCheck> {
        match &*self.home {
            Home::Snapshot(create) => {
                let create = Arc::clone(create);
                Some(Box::new(move |snapshot| snapshot_check::check(snapshot, &*create)))
            }
            Home::Files(_) | Home::Database { .. } => None,
        }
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

    fn adds_data(&self, command: &Bytes) -> bool {
        M::Command::decode(command).ok().is_none_or(|command| (M::EXTENSIONS.adds_data)(&command))
    }

    fn restore(&mut self, from: &mut dyn Read, files: Vec<ListedFile>) -> io::Result<()> {
        (M::EXTENSIONS.restore)(&mut self.state.write(), from, files)
    }

    fn admits(&self, command: &Bytes, version: u32, ahead: u64) -> Result<(), NotAdmitted> {
        let command = M::Command::decode(command).map_err(|error| {
            NotAdmitted::Invalid(format!("not a command of this state machine: {error}"))
        })?;
        if M::needed_version(&command) > version {
            let what =
                "members may still run an older version: finish the upgrade of the cluster first";
            return Err(NotAdmitted::Invalid(what.into()));
        }
        let Some(state) = self.state.try_read() else {
            return Err(NotAdmitted::Undecided(
                "the state machine of the leader is at work".into(),
            ));
        };
        (M::EXTENSIONS.admits)(&state, &command, ahead)
    }

    fn may_be_costly(&self, command: &Bytes) -> bool {
        (M::EXTENSIONS.may_be_costly)(command)
    }

    fn cost(&self, command: &Bytes) -> Option<u32> {
        self.state.try_read().map(|state| (M::EXTENSIONS.cost)(&state, command))
    }

    fn permits(&self, permissions: &Permissions, command: &Bytes) -> bool {
        let command = M::Command::decode(command);
        command.is_ok_and(|command| (M::EXTENSIONS.permits)(permissions, &command))
    }

    fn permits_now(&self, permissions: &Permissions, command: &Bytes) -> bool {
        M::Command::decode(command).is_ok_and(|command| {
            (M::EXTENSIONS.permits)(permissions, &command)
                && (M::EXTENSIONS.permits_now)(&self.state.read(), permissions, &command)
        })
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
        self.state.try_read().is_none_or(|state| (M::EXTENSIONS.has_changes)(&state, query, since))
    }

    fn usage(&self) -> Vec<Usage> {
        self.state.try_read().map_or_else(Vec::new, |state| (M::EXTENSIONS.usage)(&state))
    }

    fn is_full(&self) -> Option<bool> {
        self.state.try_read().map(|state| (M::EXTENSIONS.is_full)(&state))
    }

    fn persistence(&self) -> Persistence {
        match *self.home {
            Home::Snapshot(_) => Persistence::Snapshot,
            Home::Files(_) => Persistence::Files,
            Home::Database { .. } => Persistence::Database,
        }
    }

    fn committed(&self) -> io::Result<Option<Bytes>> {
        let Home::Database { committed, .. } = &*self.home else { return Ok(None) };
        committed(&self.state.read())
    }

    fn commit(&self, record: &[u8]) -> io::Result<()> {
        let Home::Database { commit, .. } = &*self.home else { return Ok(()) };
        self.state.change(|state| commit(state, record))
    }

    fn share(&self) -> Box<dyn DynStateMachine> {
        Box::new(self.beside(Arc::clone(&self.state)))
    }

    fn fresh(&self) -> Box<dyn DynStateMachine> {
        let (Home::Snapshot(create) | Home::Files(create)) = &*self.home else {
            return self.share();
        };
        Box::new(self.beside(Arc::new(StateLock::new(create()))))
    }

    fn make_current(&self, users: &Arc<Users>, is_hidden: bool) {
        let mut current = lock(&self.view.0);
        self.state.set_hidden(is_hidden);
        *current = Current { state: Some(Arc::clone(&self.state)), users: Arc::clone(users) };
    }

    fn set_users(&self, users: &Arc<Users>) {
        let mut current = lock(&self.view.0);
        // A snapshot may have replaced this state machine during its job.
        if current.state.as_ref().is_some_and(|state| Arc::ptr_eq(state, &self.state)) {
            current.users = Arc::clone(users);
        }
    }
}
