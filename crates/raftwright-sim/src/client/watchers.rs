//! Simulated watchers of etcd's API. A watcher reads the state machine of one member, as `raftwright-etcd` does in
//! the process of a server, with the same code from [`raftwright_store::watcher`]. It resumes at another member
//! if that one dies or has no leader. Like Kubernetes, it may first list its keys in pages at one revision.
//!
//! Watchers send no messages, schedule no events and have their own random numbers, so they do not change a
//! run, unless its stores use files: there they read the disk, and hold back the cleaning.

use std::collections::BTreeMap;

use raftwright_core::{Random, Time};
use raftwright_store::watcher::{
    Cursor, RecentChanges, Selection, allows_progress, compacted_revision,
};
use raftwright_store::{Answer, KeyChange, Keys, Query, Range, Refusal};

use crate::checkers::{Checkers, WatchEvent, WatchHistory};
use crate::client::workload::random_keys;
use crate::host::Host;
use crate::host::observed_store::StoreState;
use crate::probes::Probe;
use crate::world::World;
use crate::world::random::{pick, random_stream};

/// Number of watchers in a run that has some.
const WATCHERS: usize = 4;

/// One run in this many has no watchers.
const NO_WATCHERS_ONE_IN: u64 = 3;

/// Number of keys in a page of a list.
const PAGE_KEYS: u64 = 2;

/// All watchers of a run, and the feeds of their members.
#[derive(Debug)]
pub(crate) struct Watchers {
    random: Random,
    /// Time of the next turn.
    due: Time,
    batch_bytes: usize,
    recent_bytes_max: usize,
    feeds: BTreeMap<MemberStart, RecentChanges>,
    watchers: Vec<Watcher>,
}

/// Index of a host, and the start of its server.
type MemberStart = (usize, u64);

#[derive(Debug)]
struct Watcher {
    selection: Selection,
    /// The watcher acts in one turn of this many.
    acts_one_in: u64,
    member: Option<MemberStart>,
    state: WatcherState,
}

#[derive(Debug)]
enum WatcherState {
    /// The client reads this page of its keys next.
    Listing(Range),
    /// The client creates a watch from this revision on; 0 for the changes after the newest one.
    Starting(u64),
    Watching(Watch),
}

/// A watch at one member.
#[derive(Debug)]
struct Watch {
    cursor: Cursor,
    /// Revision after which there are unread changes, if there are any.
    mark: Option<u64>,
    history: WatchHistory,
}

impl Watchers {
    /// Creates the watchers of a run. Small limits make them fall behind the feed, and get many batches.
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = random_stream(seed, "watchers", 0);
        let count = if random.below(NO_WATCHERS_ONE_IN) == 0 { 0 } else { WATCHERS };
        let batch_bytes = pick(&mut random, [1, 150, 64 * 1024]);
        Self {
            due: Time(0),
            batch_bytes,
            recent_bytes_max: pick(&mut random, [1000, 4000, 1 << 20]),
            feeds: BTreeMap::new(),
            watchers: (0..count).map(|_| Watcher::new(&mut random, 1)).collect(),
            random,
        }
    }

    /// Lets feeds and watchers act, if it is time for that.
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
        self.feeds.retain(|member, _| {
            let is_used = self.watchers.iter().any(|one| one.member == Some(*member));
            let host = &hosts[member.0];
            if !is_used && world.settings.has_files && host.member_start() == Some(*member) {
                host.read_store(|state| state.store.release_changes(u64::MAX));
            }
            is_used
        });
    }

    /// Checks that each watch gets its remaining events from a member that has applied all entries.
    pub(crate) fn finish(&mut self, checkers: &mut Checkers, host: &Host) {
        let Some(member) = host.member_start() else { return };
        host.read_store(|state| {
            for index in 0..self.watchers.len() {
                if self.watchers[index].member != Some(member) {
                    self.watchers[index].move_to(Some(member));
                }
                self.read_changes(member, checkers, state);
                while checkers.violation().is_none() {
                    if state.is_damage(&Refusal::Unreadable) {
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

    /// Moves a watcher to a random member if its own has ended. It may also leave one that has no leader, or
    /// lose its connection. Now and then a new watcher takes its place.
    fn choose_member(&mut self, index: usize, checkers: &mut Checkers, hosts: &[Host]) {
        let (watcher, random) = (&mut self.watchers[index], &mut self.random);
        if random.below(64) == 0 {
            *watcher = Watcher::new(random, checkers.map_revision());
        }
        if let Some(member) = watcher.member {
            let host = &hosts[member.0];
            let has_leader = host.raft().is_some_and(|raft| raft.leader().is_some());
            let probe = match random.below(32) {
                _ if host.member_start() != Some(member) => Probe::WatcherLostMember,
                0..4 if !has_leader => Probe::WatcherWithoutLeader,
                4 => Probe::WatcherReconnects,
                _ => return,
            };
            if matches!(watcher.state, WatcherState::Watching(_)) {
                checkers.probe(probe);
            }
        }
        watcher.move_to(hosts[random.below(hosts.len() as u64) as usize].member_start());
    }

    /// Reads the new changes of a member into its feed, and marks their watchers.
    fn read_changes(
        &mut self,
        member: MemberStart,
        checkers: &mut Checkers,
        state: StoreState<'_>,
    ) {
        let StoreState { store, restored_revision, .. } = state;
        let feed = self.feeds.entry(member).or_insert_with(|| {
            let mut feed = RecentChanges::new(self.recent_bytes_max);
            feed.restart(store.revision());
            feed
        });
        // The watchers have had their turn for the changes that the feed read before.
        store.release_changes(feed.through());
        store.hold_changes(feed.through());
        while feed.through() < store.revision() {
            let after = feed.through();
            checkers.probe_if(after < restored_revision, Probe::FeedAfterSnapshot);
            let changes = store.changes(&Keys::prefix(""), after, u64::MAX);
            if changes.as_ref().is_err_and(|refusal| state.is_damage(refusal)) {
                return;
            }
            for watcher in self.watchers.iter_mut().filter(|one| one.member == Some(member)) {
                let WatcherState::Watching(watch) = &mut watcher.state else { continue };
                let Ok((changes, _)) = &changes else {
                    watch.mark_unread(after);
                    continue;
                };
                let mut records = changes.iter().map(|change| &change.record);
                if let Some(first) = records.find(|one| watcher.selection.keys.contains(one.key()))
                {
                    watch.mark_unread(first.mod_revision() - 1);
                }
            }
            match changes {
                Ok((changes, through)) => feed.push(changes, through),
                Err(_) => {
                    checkers.check_missed_changes(after, restored_revision);
                    feed.restart(store.oldest_revision());
                }
            }
        }
    }

    /// Lets a watcher read a page, create its watch, or get the next response.
    fn act(
        &mut self,
        index: usize,
        member: MemberStart,
        checkers: &mut Checkers,
        state: StoreState<'_>,
    ) {
        let (Some(feed), watcher) = (self.feeds.get(&member), &mut self.watchers[index]) else {
            return;
        };
        let (selection, random) = (&mut watcher.selection, &mut self.random);
        watcher.state = match &mut watcher.state {
            WatcherState::Listing(page) => read_page(page, &selection.keys, checkers, state),
            WatcherState::Starting(start) => {
                let newest = state.store.revision();
                checkers.probe_if(*start > newest + 1, Probe::WatchFromFuture);
                selection.compacted = compacted_revision(state.store).min(newest);
                let cursor = Cursor::new(*start, newest);
                let history = WatchHistory::new(selection.clone(), *start, newest);
                WatcherState::Watching(Watch { cursor, mark: Some(cursor.after()), history })
            }
            WatcherState::Watching(watch) => {
                if random.below(4) == 0 {
                    return watch.send_progress(feed, checkers);
                }
                match watch.send_changes(selection, feed, self.batch_bytes, checkers, state) {
                    Ok(()) => return,
                    Err(compacted) if random.below(2) == 0 => WatcherState::Starting(compacted),
                    Err(_) => WatcherState::Listing(first_page(&selection.keys)),
                }
            }
        };
    }
}

impl Watcher {
    /// Creates a watcher that begins near the revision `newest`.
    fn new(random: &mut Random, newest: u64) -> Self {
        let keys = if random.below(2) == 0 { Keys::prefix("") } else { random_keys(random) };
        let state = match random.below(4) {
            0 => WatcherState::Listing(first_page(&keys)),
            1 => WatcherState::Starting(0),
            _ => WatcherState::Starting((newest + 5).saturating_sub(random.below(12)).max(1)),
        };
        let (has_puts, has_deletions) =
            pick(random, [(true, true), (true, true), (true, false), (false, true)]);
        let has_previous = random.below(2) == 0;
        let selection = Selection { keys, has_puts, has_deletions, has_previous, compacted: 0 };
        Self { selection, acts_one_in: pick(random, [1, 2, 12]), member: None, state }
    }

    /// Connects to another member. A watch resumes after the last revision that the client knows.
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

    /// Sends the next batch of events. The error is the compacted revision, if the history begins too late.
    fn send_changes(
        &mut self,
        selection: &Selection,
        feed: &RecentChanges,
        batch_bytes: usize,
        checkers: &mut Checkers,
        state: StoreState<'_>,
    ) -> Result<(), u64> {
        let StoreState { store, applied, restored_revision, .. } = state;
        let Some(mark) = self.mark.take() else { return Ok(()) };
        self.cursor.advance(mark);
        let after = self.cursor.after();
        let (events, through) = match feed.read(selection, after, batch_bytes) {
            Some(batch) => batch,
            None => {
                let read = store.changes(&selection.keys, after, batch_bytes as u64);
                if read.as_ref().is_err_and(|refusal| state.is_damage(refusal)) {
                    self.mark_unread(mark);
                    return Ok(());
                }
                let Ok((changes, through)) = read else {
                    let compacted = compacted_revision(store);
                    checkers.check_watch_compacted(&self.history, compacted, applied);
                    return Err(compacted);
                };
                if let Some(first) = changes.first() {
                    let is_restored = first.record.mod_revision() <= restored_revision;
                    let probe =
                        if is_restored { Probe::WatchReadsSnapshot } else { Probe::WatchBehind };
                    checkers.probe(probe);
                }
                selection.events(&changes, through, batch_bytes)
            }
        };
        self.cursor.advance(through);
        if through < feed.through() {
            self.mark_unread(through);
        }
        if !events.is_empty() {
            let event = |KeyChange { record, before }| WatchEvent { record, previous: before };
            let events: Vec<WatchEvent> = events.into_iter().map(event).collect();
            checkers.check_watch_response(&mut self.history, &events, through);
        }
        Ok(())
    }

    /// Tells the client the revision up to which it has all changes, if that is allowed now.
    fn send_progress(&mut self, feed: &RecentChanges, checkers: &mut Checkers) {
        if allows_progress(feed.through(), self.cursor.after(), self.mark.is_some()) {
            checkers.check_watch_progress(&mut self.history, feed.through());
        }
    }
}

fn first_page(keys: &Keys) -> Range {
    Range { limit: PAGE_KEYS, ..Range::of(keys.clone()) }
}

/// Reads a page of a list. All pages have the revision of the first one, and the watch begins after it.
fn read_page(
    page: &Range,
    keys: &Keys,
    checkers: &mut Checkers,
    state: StoreState<'_>,
) -> WatcherState {
    let query = Query::Range(page.clone());
    let answer = state.store.ask(&query);
    if matches!(&answer, Answer::Refused(refusal) if state.is_damage(refusal)) {
        return WatcherState::Listing(page.clone());
    }
    checkers.check_answer(&query, state.applied, Ok(&answer));
    match answer {
        Answer::Range { revision, found } => {
            let listed = if page.revision == 0 { revision } else { page.revision };
            checkers.probe_if(listed < revision, Probe::ListAtOlderRevision);
            match (Range { limit: 0, ..page.clone() }).rest(revision, &found) {
                Some(rest) => WatcherState::Listing(Range { limit: PAGE_KEYS, ..rest }),
                None => WatcherState::Starting(listed + 1),
            }
        }
        // This member is behind the one that answered the first page.
        Answer::Refused(Refusal::Future { .. }) => WatcherState::Listing(page.clone()),
        _ => {
            checkers.probe(Probe::ListCompacted);
            WatcherState::Listing(first_page(keys))
        }
    }
}
