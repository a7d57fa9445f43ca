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
//! 2. A snapshot arrives from the leader. [`MachineType::create`] creates an empty instance B,
//!    and the snapshot is restored into B on another thread. The application still reads A.
//! 3. [`DynStateMachine::publish`] points the view to B. Reads that have already started
//!    finish on A.

use std::any::Any;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raftwright_core::{Index, Term};
use raftwright_log::{ListedFile, StateFiles};
use raftwright_protocol::MemberProblem;
use raftwright_protocol::report::files::FileStats;
use raftwright_protocol::stats::Usage;
use raftwright_protocol::users::Permissions;

use super::codec::{encode_response, response_digest};
use super::digest::{Digest, mix};
use super::feed::RecentCommands;
use super::state_lock::{LiveState, StateLock};
use super::{
    Answering, AppliedCommand, ApplyContext, Codec, CodecError, CommandFacts, DiskStateMachine,
    DynStateMachine, Entry, Gap, MachineStatus, MachineType, NotAdmitted, NotApplied, Persistence,
    Sender, Snapshot, StateMachine, StoredCheckpoint,
};
use crate::users::Users;

/// A [`StateMachine`] that a server runs. The state is behind a read-write lock so that the
/// application can read it concurrently.
#[derive(derive_more::Debug)]
#[debug("Hosted")]
pub struct Hosted<M> {
    state: Arc<StateLock<M>>,
    common: Arc<Common<M>>,
}

/// What all instances of one server's state machine have in common.
struct Common<M> {
    view: StateView<M>,
    backend: Backend<M>,
}

/// The state machine's kind of [`Persistence`], together with what is specific to that kind.
enum Backend<M> {
    Snapshot(Constructor<M>),
    Files(Constructor<M>),
    Database {
        state: Arc<StateLock<M>>,
        committed: fn(&M) -> io::Result<Option<Bytes>>,
        commit: fn(&mut M, &[u8]) -> io::Result<()>,
        /// Whether this process has read a commit record back after writing it.
        is_checked: AtomicBool,
    },
}

/// A function that creates an empty state machine.
type Constructor<M> = Box<dyn Fn() -> M + Send + Sync>;

/// A handle through which the application reads the server's current state machine, its recent
/// commands, and the cluster's users.
#[derive(derive_more::Debug)]
#[debug("StateView")]
pub struct StateView<M>(Arc<Published<M>>);

struct Published<M> {
    current: Mutex<Current<M>>,
    recent: Mutex<RecentCommands>,
}

/// The state machine instance and the users that the application currently reads.
struct Current<M> {
    /// `None` after [`StateView::close`].
    state: Option<Arc<StateLock<M>>>,
    users: Arc<Users>,
}

/// A placeholder for a snapshot that the state machine could not encode. It returns the error when
/// it is written or hashed. The server therefore needs only one error path, whether a state machine
/// encodes its state in `snapshot` or later in `write`.
struct FailedSnapshot(CodecError);

impl Snapshot for FailedSnapshot {
    fn write(&self, _to: &mut dyn Write) -> io::Result<()> {
        Err(self.0.clone().into())
    }
}

impl<M: StateMachine> Hosted<M> {
    /// Creates a hosted state machine. The server calls `create` again whenever it restores a
    /// snapshot. Each call must return an empty state machine that shares no state with the others.
    #[must_use]
    pub fn new(create: impl Fn() -> M + Send + Sync + 'static) -> Self {
        if !M::EXTENSIONS.has_files {
            return Self::without_files(create);
        }
        Self::with_backend(Arc::new(StateLock::new(create())), Backend::Files(Box::new(create)))
    }

    /// Like [`Self::new`], but every snapshot contains the complete state, even if the state
    /// machine [has files](super::StoreHooks::HAS_FILES).
    #[must_use]
    pub fn without_files(create: impl Fn() -> M + Send + Sync + 'static) -> Self {
        Self::with_backend(Arc::new(StateLock::new(create())), Backend::Snapshot(Box::new(create)))
    }

    /// Creates a hosted state machine that keeps its state in its own database.
    #[must_use]
    pub fn on_disk(machine: M) -> Self
    where
        M: DiskStateMachine,
    {
        let state = Arc::new(StateLock::new(machine));
        let backend = Backend::Database {
            state: Arc::clone(&state),
            committed: M::committed,
            commit: M::commit,
            is_checked: AtomicBool::new(false),
        };
        Self::with_backend(state, backend)
    }

    fn with_backend(state: Arc<StateLock<M>>, backend: Backend<M>) -> Self {
        let current = Current { state: Some(Arc::clone(&state)), users: Arc::default() };
        let view =
            StateView(Arc::new(Published { current: current.into(), recent: Mutex::default() }));
        Self { state, common: Arc::new(Common { view, backend }) }
    }

    /// Replaces the state with one that was built elsewhere. Use this for the initial state of a
    /// new cluster.
    #[must_use]
    pub fn with_state(self, state: M) -> Self {
        *self.state.write() = state;
        self
    }

    /// Keeps about `bytes` of applied commands for [`StateView::commands_after`]. The default is none.
    #[must_use]
    pub fn with_feed(self, bytes: usize) -> Self {
        lock(&self.common.view.0.recent).bytes_max = bytes;
        self
    }

    /// Returns a handle for reading the server's current state.
    #[must_use]
    pub fn view(&self) -> StateView<M> {
        self.common.view.clone()
    }
}

impl<M> StateView<M> {
    /// Calls `read` with the current state and the index of its last command. Never waits for the
    /// state's lock.
    ///
    /// # Errors
    /// Returns `read` without calling it if the state is being modified, has failed, or is not
    /// ready to be read.
    pub fn try_read<T, F: FnOnce(&M, Index) -> T>(&self, read: F) -> Result<T, F> {
        let Some(current) = lock(&self.0.current).state.clone() else { return Err(read) };
        let Some(state) = current.try_read_unless_hidden() else { return Err(read) };
        Ok(read(&state, Index(current.last_command.load(Ordering::Relaxed))))
    }

    /// Returns some of the commands that were applied directly after the index `after`, or none if
    /// there are none yet.
    ///
    /// # Errors
    /// Fails if this member does not have the next command.
    pub fn commands_after(&self, after: Index) -> Result<Vec<AppliedCommand>, Gap> {
        self.recent().after(after)
    }

    pub(super) fn recent(&self) -> MutexGuard<'_, RecentCommands> {
        lock(&self.0.recent)
    }

    /// Releases the state after the server has stopped. This affects all clones of the view.
    pub fn close(&self) {
        // Binding the state to a variable delays dropping it until the mutex has been unlocked.
        let _state = lock(&self.0.current).state.take();
    }

    /// Returns the users and their permissions. They are at least as recent as any state that was
    /// read before this call.
    #[must_use]
    pub fn users(&self) -> Arc<Users> {
        Arc::clone(&lock(&self.0.current).users)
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
fn wake_if_due<M: StateMachine>(state: &mut M, entry: Entry<()>) -> io::Result<()> {
    match state.next_wake() {
        Some(wake) if wake <= entry.time_ms => state.wake(entry),
        _ => Ok(()),
    }
}

fn decode_command<M: StateMachine>(command: &Bytes) -> Result<M::Command, CodecError> {
    M::Codec::decode(command)
}

impl<M: StateMachine> MachineType for Common<M> {
    fn name(&self) -> &'static str {
        M::NAME
    }

    fn version(&self) -> u32 {
        M::VERSION
    }

    fn oldest_version(&self) -> u32 {
        M::OLDEST_VERSION
    }

    fn persistence(&self) -> Persistence {
        match self.backend {
            Backend::Snapshot(_) => Persistence::Snapshot,
            Backend::Files(_) => Persistence::Files,
            Backend::Database { .. } => Persistence::Database,
        }
    }

    fn create(self: Arc<Self>) -> Box<dyn DynStateMachine> {
        let state = match &self.backend {
            Backend::Snapshot(create) | Backend::Files(create) => {
                Arc::new(StateLock::new(create()))
            }
            Backend::Database { state, .. } => Arc::clone(state),
        };
        Box::new(Hosted { state, common: self })
    }

    fn hide(&self) {
        if let Some(state) = &lock(&self.view.0.current).state {
            state.set_hidden(true);
        }
    }

    fn forget_commands(&self) {
        self.view.recent().clear();
    }

    fn needed_version(&self, command: &Bytes) -> u32 {
        decode_command::<M>(command).map_or(0, |command| M::needed_version(&command))
    }

    fn inspect(&self, command: &Bytes, permissions: Option<&Permissions>) -> CommandFacts {
        (M::EXTENSIONS.inspect)(command, permissions)
    }

    fn permits_query(&self, permissions: &Permissions, query: &[u8]) -> bool {
        (M::EXTENSIONS.permits_query)(permissions, query)
    }

    fn is_keep_alive(&self, command: &Bytes) -> bool {
        (M::EXTENSIONS.is_keep_alive)(command)
    }
}

impl<M: StateMachine> DynStateMachine for Hosted<M> {
    fn machine_type(&self) -> Arc<dyn MachineType> {
        Arc::clone(&self.common) as Arc<dyn MachineType>
    }

    fn admit(&self, bytes: &Bytes, version: u32, ahead: u64) -> Result<u64, NotAdmitted> {
        let command = decode_command::<M>(bytes).map_err(|error| {
            NotAdmitted::Invalid(format!("invalid command for this state machine: {error}"))
        })?;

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
        (M::EXTENSIONS.admit)(&state, &command, ahead)
    }

    fn cost(&self, command: &Bytes) -> Option<u32> {
        self.state.try_read().map(|state| (M::EXTENSIONS.cost)(&state, command))
    }

    fn leader_proposal(
        &self,
        term: Term,
        time_ms: u64,
        version: u32,
    ) -> Result<Option<(Bytes, Option<String>)>, CodecError> {
        let Some(state) = self.state.try_read() else { return Ok(None) };
        match (M::EXTENSIONS.leader_proposal)(&state, term, time_ms) {
            Some(command) if M::needed_version(&command) <= version => {
                // A command that cannot be decoded would stop every member. `admit` catches that
                // for client commands, but this command bypasses `admit`, so check it here.
                let bytes = M::Codec::encode(&command)?;
                decode_command::<M>(&bytes)?;
                Ok(Some((bytes, (M::EXTENSIONS.proposal_warning)(&state, &command))))
            }
            _ => Ok(None),
        }
    }

    fn prefetch(&self, commands: &mut dyn Iterator<Item = Bytes>) {
        let state = self.state.read();
        for command in commands {
            (M::EXTENSIONS.prefetch)(&state, &command);
        }
    }

    fn apply(&mut self, entry: &Entry, context: ApplyContext<'_>) -> Result<Bytes, NotApplied> {
        let ApplyContext { user, address, certificate, users, previous, responses, output } =
            context;
        let command = decode_command::<M>(&entry.command).map_err(NotApplied::Unknown)?;
        let permits =
            |granted: &Permissions| (M::EXTENSIONS.permits)(&self.state.read(), granted, &command);
        users.check(user, permits).map_err(NotApplied::Denied)?;

        let apply = |state: &mut M| {
            wake_if_due(state, entry.with(()))?;
            let response = match M::EXTENSIONS.apply_from {
                None => state.apply(entry.with(command))?,
                Some(apply_from) => {
                    let user = &users.author(user, certificate);
                    apply_from(state, entry.with(command), Sender { user, address })?
                }
            };
            self.state.last_command.store(entry.id.index.0, Ordering::Relaxed);
            output.show(|| (M::EXTENSIONS.output)(state, &entry.command));
            Ok(response)
        };
        let value = self.state.change(apply).map_err(NotApplied::Failed)?;
        let response = encode_response::<M::Codec, _>(&value);
        if let Some(digest) = responses.filter(|_| M::COMPARES_RESPONSES) {
            *digest = mix(*digest, response_digest::<M::Codec, _>(&value, &response));
        }
        lock(&self.common.view.0.recent).push(previous, entry, &response);
        Ok(response)
    }

    fn wake(&mut self, entry: Entry<()>) -> io::Result<()> {
        self.state.change(|state| wake_if_due(state, entry))
    }

    fn revision_and_wake(&self) -> (u64, Option<u64>) {
        let state = self.state.read();
        ((M::EXTENSIONS.revision)(&state), state.next_wake())
    }

    fn refresh(&mut self, applied: Index) -> MachineStatus {
        // This runs after every job, even a job that only starts a read, so it must not wait for
        // readers. If the lock is taken, report that work remains so that the caller tries again.
        let has_maintenance_work = match self.state.try_write() {
            Some(mut state) => (M::EXTENSIONS.reclaim)(&mut state),
            None => true,
        };
        let state = self.state.read();
        MachineStatus {
            has_maintenance_work,
            version: (M::EXTENSIONS.version)(&state, applied),
            leases: (M::EXTENSIONS.lease_table)(&state),
            file_needs: (M::EXTENSIONS.file_needs)(&state),
        }
    }

    fn is_full(&self) -> Option<bool> {
        self.state.try_read().map(|state| (M::EXTENSIONS.is_full)(&state))
    }

    fn statistics(&self) -> Option<(Vec<Usage>, Option<MemberProblem>, FileStats)> {
        let state = self.state.try_read()?;
        Some((
            (M::EXTENSIONS.usage)(&state),
            (M::EXTENSIONS.problem)(&state),
            (M::EXTENSIONS.file_stats)(&state),
        ))
    }

    fn begin_query(&self, query: &[u8]) -> Answering<Bytes> {
        (M::EXTENSIONS.query)(&self.state.read(), &Bytes::copy_from_slice(query))
            .unwrap_or(Answering::Done(Bytes::new()))
    }

    fn has_changes(&self, query: &Bytes, since: u64) -> bool {
        let Some(state) = self.state.try_read() else { return true };
        (M::EXTENSIONS.has_changes)(&state, query, since)
    }

    fn publish(&self, users: &Arc<Users>, last_command: Index, is_hidden: bool) {
        let Published { current, recent } = &*self.common.view.0;
        lock(recent).skip_to(last_command);
        let mut current = lock(current);
        self.state.last_command.store(last_command.0, Ordering::Relaxed);
        self.state.set_hidden(is_hidden);
        *current = Current { state: Some(Arc::clone(&self.state)), users: Arc::clone(users) };
    }

    fn set_users(&self, users: &Arc<Users>) {
        let mut current = lock(&self.common.view.0.current);
        // A snapshot may have replaced this instance while it was applying entries.
        if current.state.as_ref().is_some_and(|state| Arc::ptr_eq(state, &self.state)) {
            current.users = Arc::clone(users);
        }
    }

    fn use_files(&mut self, files: StateFiles) {
        (M::EXTENSIONS.use_files)(&mut self.state.write(), files);
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        let error = match self.state.read().snapshot_beside(LiveState::of(&self.state)) {
            Ok(snapshot) => return Ok(snapshot),
            Err(error) => error,
        };
        // An encoding error leaves the state intact, so only the snapshot fails and the member
        // keeps running. Other errors may mean that the state is corrupt, so they stop the member.
        match CodecError::inside(&error) {
            Some(error) => Ok(Box::new(FailedSnapshot(error.clone()))),
            None => Err(error),
        }
    }

    fn digest(&self) -> Result<Option<Digest>, CodecError> {
        self.state.read().digest()
    }

    fn checkpoint(&self) -> io::Result<Box<dyn Snapshot>> {
        match self.common.backend {
            Backend::Files(_) => self.state.change(M::EXTENSIONS.checkpoint),
            _ => self.snapshot(),
        }
    }

    fn restore(&mut self, from: &mut dyn Read, files: Vec<ListedFile>) -> io::Result<()> {
        (M::EXTENSIONS.restore)(&mut self.state.write(), from, files)
    }

    fn open_checkpoint(
        &self,
        from: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<Box<dyn StoredCheckpoint>> {
        (M::EXTENSIONS.open_checkpoint)(&self.state.read(), from, files)
    }

    fn committed(&self) -> io::Result<Option<Bytes>> {
        let Backend::Database { committed, .. } = &self.common.backend else { return Ok(None) };
        committed(&self.state.read())
    }

    fn commit(&self, record: &[u8]) -> io::Result<()> {
        let Backend::Database { commit, is_checked, .. } = &self.common.backend else {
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

    fn bump_counters(&mut self, amount: u64) {
        self.state.write().bump_counters(amount);
        self.state.set_hidden(false);
    }

    fn skip_revisions(&mut self, amount: u64) {
        (M::EXTENSIONS.skip_revisions)(&mut self.state.write(), amount);
    }

    fn edit(&mut self, edit: &mut dyn FnMut(&mut dyn Any)) {
        let state: &mut M = &mut self.state.write();
        edit(state);
    }
}
