//! Wraps the built-in state machine, so that the checkers can see every command that it applies.
//!
//! The checkers must verify that all members apply the same commands in the same order, even
//! members that skipped some commands by installing a snapshot. [`ObservedStore`] therefore keeps a
//! *trail* with a checksum of each applied command, and includes the trail in its snapshots. For
//! example, a follower that restores a snapshot at index 100 and applies entries 101 to 105 has a
//! trail of all commands up to 105. That trail can be compared with the trail of any other member.
//!
//! A server replaces its state machine when it restores a snapshot. [`StoreObserver`] gives the
//! checkers access to the current one.
//!
//! The wrapper also adds two things for testing: an *alarm*, which is a timer on the replicated
//! cluster time, and a [`Flaw`], which simulates silently diverged state.

use std::cell::RefCell;
use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use raftwright_core::{LogId, Term};
use raftwright_log::Disk;
use raftwright_protocol::stats::Usage;
use raftwright_replica::state_machine::{CodecError, Digest, LiveState, ValueSnapshot};
use raftwright_replica::{
    Admission, CommandFacts, Entry, Extensions, FileNeeds, FileStats, Hosted, Index, LeaseTable,
    ListedFile, NotAdmitted, Permissions, Queries, Raw, Sender, Show, Snapshot, StateFiles,
    StateMachine, StateView, StoreHooks, StoredCheckpoint,
};
use raftwright_store::{
    Attribution, Author, COMPACT_FORMAT, Cause, Keys, LEASE_FORMAT, Limits, Messages, PastView,
    Query, Range, Retention, Storage, Store, StoreAnswer, StoreRejection, TIMER_FORMAT,
};

use super::database::Database;
use crate::faults::RunSettings;
use crate::lock;

/// A command that a state machine applied, with its log position and its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppliedCommand {
    /// Position in the log.
    pub at: LogId,
    /// The text if the command appends a message, and otherwise the whole encoded command.
    pub command: Bytes,
    /// The state machine's response.
    pub response: Bytes,
    /// The cluster time (the replicated clock in log entries) of the command, in milliseconds.
    pub time_ms: u64,
    /// Checksum of the cluster times at which the alarm fired before this command.
    pub wakes: u32,
    /// What the store knew about its newest revision after the command.
    pub attribution: Option<Attribution>,
    /// The date and the sender that the store was given, unless the entry is too old to record them.
    pub sent: Option<Attribution>,
}

/// The command version in which the simulated application added leases, history compaction and
/// reverts. The real store has always had the first two. The simulator pretends otherwise to test upgrades.
pub(crate) const COMMANDS_VERSION: u32 = 1;

/// A pseudo-command that is recorded when leases expire at a log entry that has no command.
pub(crate) const LEASES_ENDED: Bytes = Bytes::from_static(&[LEASE_FORMAT, u8::MAX]);

/// Summary of an applied command. Snapshots contain the summaries of all commands that they cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommandSummary {
    /// Position in the log.
    pub at: LogId,
    /// Checksum of the command, its response, its cluster time, and the earlier alarm times.
    pub checksum: u32,
}

/// Contents of a state machine, for comparison.
#[derive(Clone, Debug)]
pub(crate) struct StoreContents {
    /// Summaries of all commands that the state reflects, oldest first.
    pub trail: Arc<Vec<CommandSummary>>,
    /// The whole message log.
    pub messages: Messages,
    /// The key-value store. `None` if it was not read because it is stored in files.
    pub map: Option<MapContents>,
}

/// Everything that can be read from the key-value store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MapContents {
    /// The responses to three queries: all keys at the current revision, all keys at the start of
    /// the retained history, and all changes in that history.
    answers: [StoreAnswer; 3],
    /// Checksum of the bytes that members hash to compare their states. `None` if reading them
    /// failed.
    hash: Option<u32>,
}

impl MapContents {
    fn of(store: &Store) -> Self {
        let (keys, oldest) = (Keys::prefix(""), store.oldest_revision());
        let range = |revision| Query::Range(Range { revision, ..Range::of(keys.clone()) });
        let events = Query::Events { keys: keys.clone(), after: oldest, skip: 0 };
        let answers = [range(0), range(oldest + 1), events].map(|query| store.ask(&query));
        let mut hashed = Vec::new();
        let hash = store.snapshot().and_then(|state| state.hash(&mut hashed));
        Self { answers, hash: hash.ok().map(|()| crc32c::crc32c(&hashed)) }
    }

    /// Returns `true` if all reads succeeded.
    pub(crate) fn is_whole(&self) -> bool {
        self.hash.is_some()
            && !self.answers.contains(&StoreAnswer::Rejected(StoreRejection::Unreadable))
    }
}

/// What a server's state machine has done since the last call of [`StoreObserver::take_activity`].
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineActivity {
    /// `false` until the checkers have seen this state machine, which may have replaced another.
    pub is_known: bool,
    /// The restored state, if the state machine restored a snapshot.
    pub restored: Option<StoreContents>,
    /// The commands that were applied, after the restore if there was one.
    pub seen: Vec<AppliedCommand>,
}

/// The store of a server at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreState<'a> {
    pub(crate) store: &'a Store,
    /// Revision of the snapshot that the store was restored from, or 0 if there was none.
    pub(crate) restored_revision: u64,
}

/// Gives the checkers access to a server's current state machine.
#[derive(Clone, Debug)]
pub(crate) struct StoreObserver {
    view: StateView<ObservedStore>,
    /// The state that `view` last returned. A member that has stopped serving blocks access through
    /// `view`, but the checkers still need its state.
    last: RefCell<Arc<Mutex<ObservedState>>>,
}

/// A marker that simulates silently diverged state. It changes the state's snapshots, and therefore
/// its hash, but does not change any response to a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Flaw(pub(crate) u32);

impl Flaw {
    /// The state is correct.
    pub(crate) const NONE: Self = Self(0);
}

/// The configuration of a simulated store: size limits, history retention and file storage.
#[derive(Clone, Debug)]
pub(crate) struct StoreLimits {
    /// `true` to simulate an older binary, which supports only version 0 of the commands and fails
    /// on newer ones.
    pub(crate) is_older_program: bool,
    /// The size limits. They are shared, so that they can be changed while stores are running.
    pub(crate) size_limits: Arc<Mutex<Limits>>,
    /// How much history a leader keeps.
    pub(crate) history: Retention,
    /// File sizes and cache of the key-value store. If `None`, the store uses no files, and each
    /// snapshot contains all of its data.
    pub(crate) storage: Option<Arc<Storage>>,
}

impl Default for StoreLimits {
    fn default() -> Self {
        let (size_limits, history) = (Arc::default(), Retention::DEFAULT);
        Self { is_older_program: false, size_limits, history, storage: None }
    }
}

impl StoreLimits {
    /// Returns the limits for a run in which leaders keep `history`.
    pub(crate) fn new(settings: &RunSettings, history: Retention) -> Self {
        let text_bytes_max = settings.text_bytes_max.unwrap_or(Limits::default().text_bytes_max);
        let size_limits = Arc::new(Mutex::new(Limits { text_bytes_max, ..Limits::default() }));
        Self { is_older_program: false, size_limits, history, storage: None }
    }

    /// Restores the default size limits, including for stores that are already running.
    pub(crate) fn lift_size_limits(&self) {
        *lock(&self.size_limits) = Limits::default();
    }
}

/// The built-in state machine, which also reports each command that it applies to the checkers.
#[derive(Debug)]
pub(crate) struct ObservedStore {
    state: Arc<Mutex<ObservedState>>,
    limits: StoreLimits,
    /// `None` unless the store runs as a `DiskStateMachine`.
    pub(super) database: Option<Database>,
}

#[derive(Debug, Default)]
struct ObservedState {
    store: Store,
    /// Summaries of all commands since the beginning of the log.
    trail: Arc<Vec<CommandSummary>>,
    /// The cluster time at which the alarm is due, or 0 if no alarm is set.
    alarm: u64,
    /// Checksum of the cluster times at which the alarm has fired.
    wakes: u32,
    /// Revision of the snapshot that the store was restored from, or 0 if there was none.
    restored_revision: u64,
    flaw: Flaw,
    activity: MachineActivity,
}

impl ObservedState {
    fn contents(&self, reads_map: bool) -> StoreContents {
        StoreContents {
            trail: Arc::clone(&self.trail),
            messages: self.store.messages().clone(),
            map: reads_map.then(|| MapContents::of(&self.store)),
        }
    }

    fn record<C>(&mut self, entry: &Entry<C>, command: Bytes, response: Bytes) {
        let (at, time_ms, wakes) = (entry.id, entry.time_ms, self.wakes);
        let sent =
            (entry.version > 0).then_some(Attribution { date_ms: entry.date_ms, author: None });
        let seen =
            AppliedCommand { at, command, response, time_ms, wakes, attribution: None, sent };
        Arc::make_mut(&mut self.trail).push(CommandSummary::of(&seen));
        self.activity.seen.push(seen);
    }
}

impl CommandSummary {
    /// Returns the summary of a command.
    pub(crate) fn of(seen: &AppliedCommand) -> Self {
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&seen.command), &seen.response);
        let times = [seen.time_ms, u64::from(seen.wakes)].map(u64::to_le_bytes).concat();
        let checksum = crc32c::crc32c_append(checksum, &times);
        Self { at: seen.at, checksum }
    }
}

impl Default for StoreObserver {
    fn default() -> Self {
        ObservedStore::hosted(StoreLimits::default()).1
    }
}

impl StoreObserver {
    fn new(view: StateView<ObservedStore>) -> Self {
        Self { view, last: RefCell::default() }
    }

    fn read<T>(&self, read: impl FnOnce(&mut ObservedState) -> T) -> T {
        if let Ok(state) = self.view.try_read(|store, _| Arc::clone(&store.state)) {
            self.last.replace(state);
        }
        read(&mut lock(&self.last.borrow()))
    }

    /// Returns `true` if the embedding application may read the state, which it may not once the
    /// member has stopped serving.
    pub(crate) fn is_readable(&self) -> bool {
        self.view.try_read(|_, _| ()).is_ok()
    }

    /// Returns the handle through which an application reads the state.
    pub(crate) fn view(&self) -> StateView<ObservedStore> {
        self.view.clone()
    }

    /// Returns the flaw that was injected into the state, or [`Flaw::NONE`].
    pub(crate) fn flaw(&self) -> Flaw {
        self.read(|state| state.flaw)
    }

    /// Changes the state without a log entry, as faulty memory would.
    pub(crate) fn set_flaw(&self, flaw: Flaw) {
        self.read(|state| state.flaw = flaw);
    }

    /// Returns what the state machine has restored and applied since the last call.
    pub(crate) fn take_activity(&self) -> MachineActivity {
        let none = MachineActivity { is_known: true, ..MachineActivity::default() };
        self.read(|state| std::mem::replace(&mut state.activity, none))
    }

    /// Calls `read` on the store, as an embedding application would. Does nothing if the
    /// application is not allowed to read the state.
    pub(crate) fn read_store(&self, read: impl FnOnce(StoreState<'_>)) {
        if !self.is_readable() {
            return;
        }
        self.read(|state| {
            read(StoreState { store: &state.store, restored_revision: state.restored_revision });
        });
    }

    /// Returns a view of the store's past, and the index of the last command in it.
    pub(crate) fn past(&self) -> (PastView, Index) {
        let last = |state: &ObservedState| state.trail.last().map_or(Index(0), |it| it.at.index);
        self.read(|state| (state.store.past_view(), last(state)))
    }

    /// Returns the full contents of the state machine. This reads the store's files, as a client's
    /// query would.
    pub(crate) fn contents(&self) -> StoreContents {
        self.read(|state| state.contents(true))
    }
}

impl ObservedStore {
    /// Creates an empty store for a server, and an observer of it.
    pub(crate) fn hosted(limits: StoreLimits) -> (Hosted<Self>, StoreObserver) {
        let has_files = limits.storage.is_some();
        let create = move || Self::new(limits.clone());
        let hosted = if has_files { Hosted::new(create) } else { Hosted::without_files(create) };
        let observer = StoreObserver::new(hosted.view());
        (hosted, observer)
    }

    /// Opens a store that keeps its state in a database on `disk`, and creates an observer of it.
    pub(super) fn on_disk(
        limits: StoreLimits,
        disk: Arc<dyn Disk>,
    ) -> io::Result<(Hosted<Self>, StoreObserver)> {
        let mut store = Self::new(limits);
        store.open_database(disk)?;
        let hosted = Hosted::on_disk(store);
        let observer = StoreObserver::new(hosted.view());
        Ok((hosted, observer))
    }

    fn new(limits: StoreLimits) -> Self {
        let mut store = Store::new(Limits { history: limits.history, ..Limits::default() });
        if let Some(storage) = &limits.storage {
            store = store.with_storage(storage);
        }
        let state = ObservedState { store, ..ObservedState::default() };
        Self { state: Arc::new(Mutex::new(state)), limits, database: None }
    }

    /// Calls `read` on the wrapped store.
    pub(crate) fn with_store<T>(&self, read: impl FnOnce(&Store) -> T) -> T {
        read(&lock(&self.state).store)
    }

    /// Wraps a snapshot of the store, so that it includes the trail, the alarm and the flaw.
    fn wrap(state: &ObservedState, store: Box<dyn Snapshot>) -> Box<dyn Snapshot> {
        let (trail, times) = (Arc::clone(&state.trail), (state.alarm, state.wakes));
        Box::new(ObservedSnapshot { trail, times, flaw: state.flaw, store })
    }

    /// Locks the state, and applies the current size limits to the store.
    fn with_present_limits(&self) -> MutexGuard<'_, ObservedState> {
        let limits = Limits { history: self.limits.history, ..*lock(&self.limits.size_limits) };
        let mut state = lock(&self.state);
        state.store.set_limits(limits);
        state
    }
}

/// Returns the text of a command that appends a message. Returns any other command unchanged.
pub(crate) fn message_text(command: &Bytes) -> Bytes {
    match raftwright_store::Command::decode(command) {
        Ok(raftwright_store::Command::Message(text)) => text,
        _ => command.clone(),
    }
}

#[deny(
    clippy::missing_trait_methods,
    reason = "a default would run in place of the wrapped method"
)]
impl StateMachine for ObservedStore {
    const NAME: &str = "observed-store";
    const VERSION: u32 = COMMANDS_VERSION;
    const EXTENSIONS: Extensions<Self> =
        Extensions::NONE.with_admission().with_queries().with_store_hooks();
    type Codec = Raw;
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry) -> io::Result<Bytes> {
        self.apply_from(entry, Sender::default())
    }

    fn next_wake(&self) -> Option<u64> {
        let state = lock(&self.state);
        let alarm = Some(state.alarm).filter(|alarm| *alarm > 0);
        alarm.into_iter().chain(state.store.next_wake()).min()
    }

    fn wake(&mut self, entry: Entry<()>) -> io::Result<()> {
        let (time_ms, state) = (entry.time_ms, &mut *lock(&self.state));
        if (1..=time_ms).contains(&state.alarm) {
            state.alarm = 0;
            state.wakes = crc32c::crc32c_append(state.wakes, &time_ms.to_le_bytes());
        }
        let leases = state.store.lease_ids().len();
        state.store.wake(entry.clone())?;
        if state.store.lease_ids().len() < leases {
            state.record(&entry, LEASES_ENDED, Bytes::new());
        }
        Ok(())
    }

    fn needed_version(command: &Bytes) -> u32 {
        if matches!(command.first(), Some(&(LEASE_FORMAT | TIMER_FORMAT | COMPACT_FORMAT)))
            || Store::needed_version(command) > 0
        {
            COMMANDS_VERSION
        } else {
            0
        }
    }

    fn bump_counters(&mut self, amount: u64) {
        lock(&self.state).store.bump_counters(amount);
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        let state = lock(&self.state);
        Ok(Self::wrap(&state, state.store.snapshot()?))
    }

    fn snapshot_beside(&self, _: LiveState<Self>) -> io::Result<Box<dyn Snapshot>> {
        self.snapshot()
    }

    fn digest(&self) -> Result<Option<Digest>, CodecError> {
        Ok(None)
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.restore_checkpoint(from, Vec::new())
    }
}

#[deny(clippy::missing_trait_methods, reason = "as above")]
impl StoreHooks for ObservedStore {
    const HAS_FILES: bool = true;

    fn problem(&self) -> Option<raftwright_protocol::MemberProblem> {
        lock(&self.state).store.problem()
    }

    fn apply_from(&mut self, entry: Entry, sender: Sender<'_>) -> io::Result<Bytes> {
        if self.limits.is_older_program && Self::needed_version(&entry.command) > 0 {
            return Err(io::Error::other("a new command is in the log before the upgrade"));
        }
        let (at, time_ms, command) = (entry.id, entry.time_ms, message_text(&entry.command));
        let state = &mut *lock(&self.state);
        if state.trail.last().is_some_and(|last| last.at == at) {
            // Leases expired at this same entry, which recorded `LEASES_ENDED`. Replace that
            // record, because the command's record has the same cluster time.
            Arc::make_mut(&mut state.trail).pop();
            state.activity.seen.pop();
        }
        let response = state.store.apply_from(entry.clone(), sender)?;
        state.record(&entry, command, response.clone());
        // Set an alarm now and then, to test that all members wake at the same cluster time.
        if at.index.0.is_multiple_of(8) && time_ms > 0 && state.alarm == 0 {
            state.alarm = time_ms + ALARM_AFTER;
        }

        // Ask the store, so that the checkers compare what `raft history` would show.
        let query =
            Query::Attributions { revisions: vec![state.store.revision()], with_authors: true };
        let attribution = match state.store.ask(&query) {
            StoreAnswer::Attributions(mut found) => found.remove(0),
            _ => None,
        };
        let seen = state.activity.seen.last_mut().expect("a command has just been applied");
        seen.attribution = attribution;
        if let Some(sent) = &mut seen.sent {
            let Sender { user, address } = sender;
            sent.author = Some(Author { cause: Cause::Write, user: user.into(), address });
        }
        Ok(response)
    }

    fn permits(&self, permissions: &Permissions, command: &Bytes) -> bool {
        lock(&self.state).store.permits(permissions, command)
    }

    fn permits_query(permissions: &Permissions, query: &[u8]) -> bool {
        Store::permits_query(permissions, query)
    }

    /// The checkers of the history expect revisions without gaps, so they check only the log entry.
    fn skip_revisions(&mut self, _amount: u64) {}

    fn revision(&self) -> u64 {
        lock(&self.state).store.revision()
    }

    fn output(&self, command: &Bytes) -> Option<Show> {
        lock(&self.state).store.output(command)
    }

    fn leader_proposal(&self, term: Term, time_ms: u64) -> Option<Bytes> {
        lock(&self.state).store.leader_proposal(term, time_ms)
    }

    fn proposal_warning(&self, command: &Bytes) -> Option<String> {
        lock(&self.state).store.proposal_warning(command)
    }

    fn lease_table(&self) -> Option<Arc<dyn LeaseTable>> {
        lock(&self.state).store.lease_table()
    }

    fn reclaim(&mut self) -> bool {
        lock(&self.state).store.reclaim()
    }

    fn is_keep_alive(command: &Bytes) -> bool {
        Store::is_keep_alive(command)
    }

    fn use_files(&mut self, files: StateFiles) {
        lock(&self.state).store.use_files(files);
    }

    fn checkpoint(&mut self) -> io::Result<Box<dyn Snapshot>> {
        let mut state = lock(&self.state);
        let store = state.store.checkpoint()?;
        Ok(Self::wrap(&state, store))
    }

    fn file_needs(&self) -> FileNeeds {
        lock(&self.state).store.file_needs()
    }

    fn file_stats(&self) -> FileStats {
        lock(&self.state).store.file_stats()
    }

    fn prefetch(&self, command: &Bytes) {
        lock(&self.state).store.prefetch(command);
    }

    fn inspect(command: &Bytes, permissions: Option<&Permissions>) -> CommandFacts {
        Store::inspect(command, permissions)
    }

    fn admit(&self, command: &Bytes, ahead: u64) -> Result<u64, NotAdmitted> {
        self.with_present_limits().store.admit(command, ahead)
    }

    fn open_checkpoint(
        &self,
        from: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<Box<dyn StoredCheckpoint>> {
        read_own(from)?;
        lock(&self.state).store.open_checkpoint(from, files)
    }

    fn restore_checkpoint(
        &mut self,
        from: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<()> {
        let (trail, (alarm, wakes), flaw) = read_own(from)?;
        let state = &mut *lock(&self.state);
        state.store.restore_checkpoint(from, files)?;
        state.restored_revision = state.store.revision();
        state.trail = Arc::new(trail);
        state.flaw = flaw;
        // Do not read the store's files here. That would consume injected read faults, fill the
        // cache and detect corruption on the server's behalf. The checkers read a copy of the files
        // instead.
        let restored = state.contents(state.store.file_stats().index_files == 0);
        state.activity =
            MachineActivity { is_known: true, restored: Some(restored), seen: Vec::new() };
        (state.alarm, state.wakes) = (alarm, wakes);
        Ok(())
    }
}

#[deny(clippy::missing_trait_methods, reason = "as above")]
impl Admission for ObservedStore {
    fn admits(&self, command: &Bytes, ahead: u64) -> Result<(), NotAdmitted> {
        self.with_present_limits().store.admits(command, ahead)
    }

    fn is_full(&self) -> bool {
        self.with_present_limits().store.is_full()
    }

    fn usage(&self) -> Vec<Usage> {
        self.with_present_limits().store.usage()
    }

    fn may_be_costly(command: &Bytes) -> bool {
        Store::may_be_costly(command)
    }

    fn cost(&self, command: &Bytes) -> u32 {
        lock(&self.state).store.cost(command)
    }
}

#[deny(clippy::missing_trait_methods, reason = "as above")]
impl Queries for ObservedStore {
    type Query = Bytes;
    type Answer = Bytes;

    fn query(&self, query: &Bytes) -> Bytes {
        lock(&self.state).store.query(query)
    }

    fn begin_query(&self, query: &Bytes) -> raftwright_replica::Answering<Bytes> {
        lock(&self.state).store.begin_query(query)
    }

    fn version(&self, applied: Index) -> u64 {
        Queries::version(&lock(&self.state).store, applied)
    }

    fn has_changes(&self, query: &Bytes, since: u64) -> bool {
        lock(&self.state).store.has_changes(query, since)
    }
}

/// Reads what [`ObservedSnapshot::write_own`] has written: the trail, the alarm times and the flaw.
fn read_own(from: &mut dyn Read) -> io::Result<(Vec<CommandSummary>, (u64, u32), Flaw)> {
    let alarm = u64::from_le_bytes(read_array(from)?);
    let wakes = u32::from_le_bytes(read_array(from)?);
    let count = u32::from_le_bytes(read_array(from)?);
    let flaw = Flaw(u32::from_le_bytes(read_array(from)?));
    let mut trail = Vec::new();
    for _ in 0..count {
        let at = LogId::new(
            u64::from_le_bytes(read_array(from)?),
            u64::from_le_bytes(read_array(from)?),
        );
        trail.push(CommandSummary { at, checksum: u32::from_le_bytes(read_array(from)?) });
    }
    Ok((trail, (alarm, wakes), flaw))
}

/// Reads a fixed number of bytes.
fn read_array<const N: usize>(from: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// The delay from a command to the alarm that it sets, in milliseconds of cluster time.
const ALARM_AFTER: u64 = 700;

/// A snapshot of an [`ObservedStore`]. It contains, in order: the alarm times, the number of
/// commands, the flaw, the command summaries, and the snapshot of the wrapped store.
#[derive(Debug)]
struct ObservedSnapshot {
    trail: Arc<Vec<CommandSummary>>,
    /// The cluster time of the next alarm, and the checksum of the earlier alarm times.
    times: (u64, u32),
    flaw: Flaw,
    store: Box<dyn Snapshot>,
}

impl ObservedSnapshot {
    /// Writes the wrapper's own data, which precedes the snapshot of the store.
    fn write_own(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&self.times.0.to_le_bytes())?;
        to.write_all(&self.times.1.to_le_bytes())?;
        to.write_all(&(self.trail.len() as u32).to_le_bytes())?;
        to.write_all(&self.flaw.0.to_le_bytes())?;
        for CommandSummary { at, checksum } in self.trail.iter() {
            to.write_all(&at.index.0.to_le_bytes())?;
            to.write_all(&at.term.0.to_le_bytes())?;
            to.write_all(&checksum.to_le_bytes())?;
        }
        Ok(())
    }
}

#[deny(
    clippy::missing_trait_methods,
    reason = "a default would run in place of the wrapped method"
)]
impl Snapshot for ObservedSnapshot {
    fn as_value(&self) -> Option<&dyn ValueSnapshot> {
        None
    }

    fn hash(&self, hasher: &mut dyn Write) -> io::Result<()> {
        self.write_own(hasher)?;
        self.store.hash(hasher)
    }

    fn files(&self, place: &StateFiles) -> io::Result<Vec<ListedFile>> {
        self.store.files(place)
    }

    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        self.write_own(to)?;
        self.store.write(to)
    }
}
