//! Simulated clients of etcd's Watch API.
//!
//! A watcher reads one member's state machine directly. It uses the same code,
//! [`raftwright_store::watcher`], that `raftwright-etcd-api` runs inside a real server. The checkers
//! verify the events that it receives. A typical watcher does the following:
//!
//! 1. Like a Kubernetes client, it lists its keys in pages, all at one revision, for example 40.
//! 2. It creates a watch from revision 41.
//! 3. It receives events from the member's *feed*, which is a cache of recent changes that the
//!    member's watchers share. If it falls behind the feed, it reads the store's history instead,
//!    by itself or through blocks that it shares with the other watchers. A large revision takes
//!    several rounds, during which the store keeps changing.
//! 4. If the member crashes or has no leader, the watcher moves to another member. Having seen
//!    revision 45, it resumes from 46.
//!
//! Watchers send no messages, schedule no events and have their own random stream, so they normally
//! do not affect the run. The exception is a run whose stores use files, where watchers read from
//! the disk and delay value-log GC.

use std::collections::BTreeMap;

use raftwright_core::{Random, Time};
use raftwright_store::watcher::{
    Block, ChangeBatch, ChangeLimits, ChangeReader, EventBatch, KeySet, PastChanges, RecentChanges,
    WatchCursor, WatchFilter, allows_progress, compacted_revision,
};
use raftwright_store::{
    KeyChange, Keys, Query, Range, ReadError, ReadMode, Store, StoreAnswer, StoreRejection,
};

use crate::checkers::{Checkers, WatchEvent, WatchHistory};
use crate::client::workload::random_keys;
use crate::host::Host;
use crate::host::observed_store::StoreState;
use crate::probes::Probe;
use crate::world::World;
use crate::world::random::{pick, random_stream};

/// Number of watchers in a run that has some.
const WATCHERS: usize = 4;

/// One in this many runs has no watchers.
const NO_WATCHERS_ONE_IN: u64 = 3;

/// Number of keys per page when a watcher lists its keys.
const PAGE_KEYS: u64 = 2;

/// All watchers of a run, and the feeds of the members that they are connected to.
#[derive(Debug)]
pub(crate) struct Watchers {
    random: Random,
    /// The true time at which the watchers next run.
    due: Time,
    /// The limits of one watch response, and of one read from the store.
    limits: ChangeLimits,
    /// Size limit of each feed, in bytes.
    recent_bytes_max: usize,
    feeds: BTreeMap<MemberStart, Feed>,
    watchers: Vec<Watcher>,
}

/// The changes that the watchers of one member share.
#[derive(Debug)]
struct Feed {
    recent: RecentChanges,
    past: PastChanges,
    /// The keys of these watchers, and the keys of those that want previous records. Both may be
    /// out of date.
    keys: (KeySet, KeySet),
}

/// Identifies a running member by its host index and its start number, which changes with every
/// restart.
type MemberStart = (usize, u64);

#[derive(Debug)]
struct Watcher {
    selection: WatchFilter,
    /// The watcher acts in one of this many rounds. A high value simulates a slow client.
    acts_one_in: u64,
    member: Option<MemberStart>,
    state: WatcherState,
}

#[derive(Debug)]
enum WatcherState {
    /// The client is listing its keys, and reads this page next.
    Listing(Range),
    /// The client is about to create a watch from this revision. As in etcd, 0 means the changes
    /// after the current revision.
    Starting(u64),
    Watching(Watch),
}

/// An active watch on one member.
#[derive(Debug)]
struct Watch {
    cursor: WatchCursor,
    /// If set, the watch may have unread changes after this revision.
    mark: Option<u64>,
    reader: ChangeReader,
    /// The events so far of a revision that `reader` is in the middle of.
    incomplete: Option<Vec<KeyChange>>,
    history: WatchHistory,
}

impl Watchers {
    /// Creates the watchers of a run. Some runs use tiny size limits, so that watchers fall behind
    /// the feed and receive their events in many batches.
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = random_stream(seed, "watchers", 0);
        let count = if random.below(NO_WATCHERS_ONE_IN) == 0 { 0 } else { WATCHERS };
        let batch_bytes = pick(&mut random, [1, 150, 64 * 1024]);
        let limits = ChangeLimits {
            plan_bytes_max: pick(&mut random, [0, 200, 1 << 20]),
            // Without sharers, a scan never counts as cheaper than a search.
            sharers: pick(&mut random, [0, 0, 1, WATCHERS]),
            ..ChangeLimits::of_bytes(batch_bytes)
        };
        Self {
            due: Time(0),
            limits,
            recent_bytes_max: pick(&mut random, [1000, 4000, 1 << 20]),
            feeds: BTreeMap::new(),
            watchers: (0..count).map(|_| Watcher::new(&mut random, 1)).collect(),
            random,
        }
    }

    /// Runs one round if it is due. In a round, each watcher may update its member's feed and take
    /// one step.
    pub(crate) fn take_turn(&mut self, world: &mut World, hosts: &[Host]) {
        if world.time() < self.due || world.checkers.violation().is_some() {
            return;
        }
        self.due = world.time() + self.random.below(world.settings.t / 5);
        let checkers = &mut world.checkers;
        for index in 0..self.watchers.len() {
            self.choose_member(index, checkers, hosts);
            let Watcher { member, acts_one_in, .. } = self.watchers[index];
            let Some(member) = member else { continue };
            if hosts[member.0].paused_until > world.clock.now() {
                continue;
            }
            hosts[member.0].read_store(|state| {
                if self.random.below(2) == 0 {
                    self.read_changes(member, checkers, state);
                }
                if self.random.below(acts_one_in) == 0 {
                    self.act(index, member, checkers, state);
                }
            });
        }
        // Drop the feeds that no watcher uses, and release the history that they were holding.
        self.feeds.retain(|member, _| {
            let is_used = self.watchers.iter().any(|one| one.member == Some(*member));
            let host = &hosts[member.0];
            if is_used || !world.settings.has_files || host.member_start() != Some(*member) {
                return is_used;
            }
            // A blocked store is not accessible, and its hold outlasts the repair.
            let mut is_holding = true;
            host.read_store(|state| {
                state.store.release_changes(u64::MAX);
                is_holding = false;
            });
            is_holding
        });
    }

    /// Moves all watchers to `host` at the end of the run, and checks that each one receives all
    /// its remaining events. The member on `host` must have applied all entries.
    pub(crate) fn finish(&mut self, checkers: &mut Checkers, host: &Host) {
        let Some(member) = host.member_start() else { return };
        host.read_store(|state| {
            for index in 0..self.watchers.len() {
                if self.watchers[index].member != Some(member) {
                    self.watchers[index].move_to(Some(member));
                }
                self.read_changes(member, checkers, state);
                while checkers.violation().is_none() {
                    if state.is_corruption(&StoreRejection::Unreadable) {
                        return;
                    } else if !self.watchers[index].has_work() {
                        break;
                    }
                    self.act(index, member, checkers, state);
                }
                if let WatcherState::Watching(watch) = &mut self.watchers[index].state {
                    checkers.check_watch_response(&mut watch.history, &[], checkers.map_revision());
                }
            }
        });
    }

    /// Moves a watcher to a random member if its current member has stopped. At random, a watcher
    /// also leaves a member that has no leader, loses its connection, or is replaced by a new
    /// watcher.
    fn choose_member(&mut self, index: usize, checkers: &mut Checkers, hosts: &[Host]) {
        let (watcher, random) = (&mut self.watchers[index], &mut self.random);
        if random.below(64) == 0 {
            *watcher = Watcher::new(random, checkers.map_revision());
        }
        if let Some(member) = watcher.member {
            let host = &hosts[member.0];
            let has_leader = host.raft().is_some_and(|raft| raft.leader().is_some());
            let roll = random.below(32);
            let probe = if host.member_start() != Some(member) {
                Probe::WatcherLostMember
            } else if roll < 4 && !has_leader {
                Probe::WatcherWithoutLeader
            } else if roll == 4 {
                Probe::WatcherReconnects
            } else {
                return;
            };
            if matches!(watcher.state, WatcherState::Watching(_)) {
                checkers.probe(probe);
            }
        }
        watcher.move_to(hosts[random.below(hosts.len() as u64) as usize].member_start());
    }

    /// Reads a member's new changes into its feed, and marks the affected watches as having unread
    /// changes.
    fn read_changes(
        &mut self,
        member: MemberStart,
        checkers: &mut Checkers,
        state: StoreState<'_>,
    ) {
        let StoreState { store, restored_revision, .. } = state;
        let feed = self.feeds.entry(member).or_insert_with(|| {
            let mut recent = RecentChanges::new(self.recent_bytes_max);
            recent.restart(store.revision());
            Feed { recent, past: PastChanges::new(self.recent_bytes_max), keys: Default::default() }
        });
        let connected = self.watchers.iter().filter(|one| one.member == Some(member));
        let selections = connected.map(|one| &one.selection);
        let previous =
            KeySet::of(selections.clone().filter(|it| it.has_previous).map(|it| &it.keys));
        feed.keys = (KeySet::of(selections.map(|it| &it.keys)), previous.clone());
        let feed = &mut feed.recent;
        // The watchers have already had a chance to read the changes that are in the feed, so the
        // store only needs to hold the later ones.
        store.release_changes(feed.through());
        store.hold_changes(feed.through());
        while feed.through() < store.revision() {
            let after = feed.through();
            checkers.probe_if(after < restored_revision, Probe::FeedAfterSnapshot);
            let reader = ChangeReader::scanning(KeySet::of([&Keys::ALL]), previous.clone(), after);
            let changes = read_store(store, &reader, ChangeLimits::of_bytes(self.recent_bytes_max));
            if changes.as_ref().is_err_and(|rejection| state.is_corruption(rejection)) {
                return;
            }
            for watcher in self.watchers.iter_mut().filter(|one| one.member == Some(member)) {
                let WatcherState::Watching(watch) = &mut watcher.state else { continue };
                let Some(batch) = changes.as_ref().ok().filter(|batch| batch.is_whole()) else {
                    watch.mark_unread(after);
                    continue;
                };
                let mut records = batch.changes.iter().map(|change| &change.record);
                if let Some(first) = records.find(|one| watcher.selection.keys.contains(one.key()))
                {
                    watch.mark_unread(first.mod_revision() - 1);
                }
            }
            match changes {
                Ok(batch) if batch.is_whole() => feed.push(batch.changes, batch.rest.after()),
                Ok(_too_large) => feed.restart(after + 1),
                Err(_) => {
                    checkers.check_missed_changes(after, restored_revision);
                    feed.restart(store.oldest_revision());
                }
            }
        }
    }

    /// Runs one step of a watcher: reads a page, creates the watch, or receives the next response.
    fn act(
        &mut self,
        index: usize,
        member: MemberStart,
        checkers: &mut Checkers,
        state: StoreState<'_>,
    ) {
        let Some(feed) = self.feeds.get_mut(&member) else { return };
        let watcher = &mut self.watchers[index];
        let (selection, random) = (&mut watcher.selection, &mut self.random);
        watcher.state = match &mut watcher.state {
            WatcherState::Listing(page) => read_page(page, &selection.keys, checkers, state),
            WatcherState::Starting(start) => {
                let newest = state.store.revision();
                checkers.probe_if(*start > newest + 1, Probe::WatchFromFuture);
                selection.compacted = compacted_revision(state.store).min(newest);
                let cursor = WatchCursor::new(*start, newest);
                let history = WatchHistory::new(selection.clone(), *start, newest);
                let reader = ChangeReader::new(selection, cursor.after());
                let mark = Some(cursor.after());
                WatcherState::Watching(Watch { cursor, mark, reader, incomplete: None, history })
            }
            WatcherState::Watching(watch) => {
                if random.below(4) == 0 {
                    return watch.send_progress(&feed.recent, checkers);
                }
                match watch.send_changes(selection, feed, self.limits, checkers, state) {
                    Ok(()) => return,
                    Err(compacted) if random.below(2) == 0 => WatcherState::Starting(compacted),
                    Err(_) => WatcherState::Listing(first_page(&selection.keys)),
                }
            }
        };
    }
}

impl Watcher {
    /// Creates a watcher with random keys and options that starts near the revision `newest`,
    /// or at any older one, like a client that was disconnected for a long time.
    fn new(random: &mut Random, newest: u64) -> Self {
        let keys = if random.below(2) == 0 { Keys::prefix("") } else { random_keys(random) };
        let state = match random.below(5) {
            0 => WatcherState::Listing(first_page(&keys)),
            1 => WatcherState::Starting(0),
            2 => WatcherState::Starting(1 + random.below(newest)),
            _ => WatcherState::Starting((newest + 5).saturating_sub(random.below(12)).max(1)),
        };
        let (has_puts, has_deletions) =
            pick(random, [(true, true), (true, true), (true, false), (false, true)]);
        let has_previous = random.below(2) == 0;
        let selection = WatchFilter { keys, has_puts, has_deletions, has_previous, compacted: 0 };
        Self { selection, acts_one_in: pick(random, [1, 2, 12]), member: None, state }
    }

    /// Connects to another member. An active watch resumes after the last revision that the client
    /// has seen.
    fn move_to(&mut self, member: Option<MemberStart>) {
        self.member = member;
        if let WatcherState::Watching(watch) = &self.state {
            self.state = WatcherState::Starting(watch.history.known_revision() + 1);
        }
    }

    const fn has_work(&self) -> bool {
        !matches!(self.state, WatcherState::Watching(Watch { mark: None, .. }))
    }
}

impl Watch {
    fn mark_unread(&mut self, after: u64) {
        self.mark = Some(self.mark.map_or(after, |mark| mark.min(after)));
    }

    /// Sends the next batch of events. If the events have been compacted, returns the compacted
    /// revision as the error.
    fn send_changes(
        &mut self,
        selection: &WatchFilter,
        feed: &mut Feed,
        limits: ChangeLimits,
        checkers: &mut Checkers,
        state: StoreState<'_>,
    ) -> Result<(), u64> {
        let StoreState { store, applied, restored_revision, .. } = state;
        let Some(mark) = self.mark.take() else { return Ok(()) };
        self.cursor.advance(mark);
        let after = self.cursor.after();
        let recent = feed.recent.read(selection, after, limits.bytes_max);
        let (events, through) = match recent.filter(|_| self.incomplete.is_none()) {
            Some(batch) => batch,
            None => {
                let batch = match self.read_history(selection, feed, limits, checkers, store) {
                    Ok(batch) => batch,
                    Err(rejection) if state.is_corruption(&rejection) => None,
                    Err(_) => {
                        let compacted = compacted_revision(store);
                        checkers.check_watch_compacted(&self.history, compacted, applied);
                        return Err(compacted);
                    }
                };
                let Some(batch) = batch else {
                    self.mark_unread(mark);
                    return Ok(());
                };
                if let Some(first) = batch.0.first() {
                    let is_restored = first.record.mod_revision() <= restored_revision;
                    let probe =
                        if is_restored { Probe::WatchReadsSnapshot } else { Probe::WatchBehind };
                    checkers.probe(probe);
                }
                batch
            }
        };
        self.cursor.advance(through);
        if through < feed.recent.through() {
            self.mark_unread(through);
        }
        if !events.is_empty() {
            let event = |KeyChange { record, before }| WatchEvent { record, previous: before };
            let events: Vec<WatchEvent> = events.into_iter().map(event).collect();
            checkers.check_watch_response(&mut self.history, &events, through);
        }
        Ok(())
    }

    /// Reads the next events from a shared block or from the store. Returns `None` if their
    /// revision is not complete yet.
    fn read_history(
        &mut self,
        selection: &WatchFilter,
        feed: &mut Feed,
        limits: ChangeLimits,
        checkers: &mut Checkers,
        store: &Store,
    ) -> Result<Option<EventBatch>, StoreRejection> {
        let after = self.cursor.after();
        if self.incomplete.is_none() {
            self.reader.seek(after);
        }
        if self.incomplete.is_none() && self.reader.is_scanning() {
            if feed.past.read(selection, after, limits.bytes_max).is_none() {
                let (keys, previous) = feed.keys.clone();
                let reader = ChangeReader::scanning(keys, previous, after);
                let batch =
                    read_store(store, &reader, ChangeLimits::of_bytes(4 * limits.bytes_max))?;
                if let Some(block) = Block::new(reader, batch) {
                    feed.past.push(block);
                }
            }
            if let Some(batch) = feed.past.read(selection, after, limits.bytes_max) {
                checkers.probe(Probe::WatchSharesPass);
                return Ok(Some(batch));
            }
        }

        let batch = read_store(store, &self.reader, limits)?;
        let is_whole = batch.is_whole();
        checkers.probe_if(!is_whole, Probe::WatchInPieces);
        self.reader = batch.rest;
        self.incomplete.get_or_insert_default().extend(batch.changes);
        Ok(self.incomplete.take_if(|_| is_whole).map(|events| (events, self.reader.after())))
    }

    /// Sends a progress notification, if one is allowed now. It tells the client the revision up to
    /// which it has received all changes.
    fn send_progress(&mut self, feed: &RecentChanges, checkers: &mut Checkers) {
        if allows_progress(feed.through(), self.cursor.after(), self.mark.is_some()) {
            checkers.check_watch_progress(&mut self.history, feed.through());
        }
    }
}

/// Reads a batch as a server does: from memory if possible, and otherwise from the files.
fn read_store(
    store: &Store,
    reader: &ChangeReader,
    limits: ChangeLimits,
) -> Result<ChangeBatch, StoreRejection> {
    let view = store.changes_view(reader.after())?;
    match reader.read(&view, limits, ReadMode::Fast) {
        Err(ReadError::WouldBlock) => Ok(reader.read(&view, limits, ReadMode::Blocking)?),
        result => Ok(result?),
    }
}

fn first_page(keys: &Keys) -> Range {
    Range { limit: PAGE_KEYS, ..Range::of(keys.clone()) }
}

/// Reads one page of a list, and returns the watcher's next state. All pages are read at the
/// revision of the first page, and the watch starts after that revision.
fn read_page(
    page: &Range,
    keys: &Keys,
    checkers: &mut Checkers,
    state: StoreState<'_>,
) -> WatcherState {
    let query = Query::Range(page.clone());
    let answer = state.store.ask(&query);
    if matches!(&answer, StoreAnswer::Rejected(rejection) if state.is_corruption(rejection)) {
        return WatcherState::Listing(page.clone());
    }
    checkers.check_answer(&query, state.applied, Ok(&answer));
    match answer {
        StoreAnswer::Range { revision, found } => {
            let listed = if page.revision == 0 { revision } else { page.revision };
            checkers.probe_if(listed < revision, Probe::ListAtOlderRevision);
            match (Range { limit: 0, ..page.clone() }).rest(revision, &found) {
                Some(rest) => WatcherState::Listing(Range { limit: PAGE_KEYS, ..rest }),
                None => WatcherState::Starting(listed + 1),
            }
        }
        // This member lags behind the member that served the first page. Retry later.
        StoreAnswer::Rejected(StoreRejection::Future { .. }) => WatcherState::Listing(page.clone()),
        _ => {
            checkers.probe(Probe::ListCompacted);
            WatcherState::Listing(first_page(keys))
        }
    }
}
