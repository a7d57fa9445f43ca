//! One pass over the history for all lagging watchers of wide ranges, like etcd's group of unsynced
//! watchers.
//!
//! Such a watcher does not scan the history itself. It waits here, and the pass reads the next
//! block of changes once, for the keys of all these watchers. The pass always continues with the
//! watcher that is furthest behind, so it collects the others on its way:
//!
//! ```text
//! block read    A starts after 100     B starts after 250
//! 101 to 200    reads the block        waits
//! 201 to 300    reads the block        reads 251 to 300
//! 301 to 400    reads the block        reads the block
//! ```
//!
//! B waits only while A makes progress. If the client of A is slow, the pass continues for B, and
//! later reads the same blocks again for A.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftwright::internal::budget::{Account, Charge};
use raftwright_store::watcher::{
    Block, ChangeReader, EventBatch, KeySet, PastChanges, WatchFilter,
};
use raftwright_store::{ReadView, Store};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::backend::Backend;
use crate::locked;
use crate::read::view::read_view;
use crate::watch::feed::{Marks, WatcherId, buffer_bytes, shared_limits};

/// How long the pass waits for a watcher that has stopped reading. The watcher that has waited
/// longest also gets a block at this interval, however many others are behind it.
const READER_TIMEOUT: Duration = Duration::from_millis(20);

/// The pass stops reading a watcher's keys if it has been idle for this many times
/// [`READER_TIMEOUT`].
const STALLED_AFTER: u32 = 50;

/// The lagging watchers, and the blocks that were read for them.
#[derive(Debug)]
pub(crate) struct SharedPass {
    state: Mutex<State>,
    /// Notified when a watcher starts to wait, or leaves.
    changed: Notify,
    /// Number of lagging watchers of ranges, including those that use the index so far.
    pub(super) candidates: AtomicUsize,
    /// Pays for the blocks, and for the plans of all lagging watchers.
    pub account: Arc<Account>,
}

#[derive(Debug)]
struct State {
    members: BTreeMap<WatcherId, Member>,
    blocks: PastChanges,
    charge: Charge,
    reader_timeout: Duration,
    /// When the pass last served the watcher that had waited longest.
    last_turn: Instant,
}

#[derive(Debug)]
struct Member {
    selection: WatchFilter,
    marks: Arc<Marks>,
    /// The watcher needs the changes after this revision.
    after: u64,
    is_waiting: bool,
    /// When the watcher last read events, started to wait, or was woken.
    since: Instant,
}

/// What the pass does next.
enum Turn {
    /// Read the block after this revision.
    Read(u64),
    /// Wait until this time for the watchers that are further behind.
    WaitUntil(Instant),
    Idle,
}

impl SharedPass {
    pub(crate) fn new(account: Arc<Account>) -> Self {
        let state = State {
            members: BTreeMap::new(),
            blocks: PastChanges::new(buffer_bytes(account.budget().bytes_max())),
            charge: account.charge(0),
            reader_timeout: READER_TIMEOUT,
            last_turn: Instant::now(),
        };
        Self { state: state.into(), changed: Notify::new(), candidates: 0.into(), account }
    }

    #[cfg(test)]
    pub(super) fn set_reader_timeout(&self, reader_timeout: Duration) {
        locked(&self.state).reader_timeout = reader_timeout;
    }

    /// Returns the number of watchers that a scan might serve.
    pub(super) fn sharers(&self) -> usize {
        self.candidates.load(Ordering::Relaxed)
    }

    /// Returns a watcher's first events after the revision `after`, if a block has them. If none
    /// has and `waits` is set, [parks](Marks::park) the watcher until the pass has tried to read
    /// them.
    pub(super) fn read(
        &self,
        (id, marks): (WatcherId, &Arc<Marks>),
        selection: &WatchFilter,
        after: u64,
        batch_bytes: usize,
        waits: bool,
    ) -> Option<EventBatch> {
        let state = &mut *locked(&self.state);
        let batch = state.blocks.read(selection, after, batch_bytes);
        let is_waiting = waits && batch.is_none();
        let member = Member {
            selection: selection.clone(),
            marks: Arc::clone(marks),
            after: batch.as_ref().map_or(after, |(_, through)| *through),
            is_waiting,
            since: Instant::now(),
        };
        state.members.insert(id, member);
        if is_waiting {
            marks.park(id.watch_id, after);
            self.changed.notify_one();
        }
        batch
    }

    /// Forgets a watcher that has caught up or is gone.
    pub(super) fn leave(&self, id: WatcherId) {
        let mut state = locked(&self.state);
        if state.members.remove(&id).is_none() {
            return;
        }
        if state.members.is_empty() {
            state.blocks.clear();
            state.charge.set(0);
        }
        self.changed.notify_one();
    }
}

impl State {
    fn next_turn(&mut self, now: Instant) -> Turn {
        let waiting = self.members.values().filter(|member| member.is_waiting);
        let Some(longest) = waiting.clone().min_by_key(|member| member.since) else {
            return Turn::Idle;
        };
        let due = self.last_turn.max(longest.since) + self.reader_timeout;
        if now >= due {
            self.last_turn = now;
            return Turn::Read(longest.after);
        }
        let lowest = waiting.map(|member| member.after).fold(u64::MAX, u64::min);
        let is_coming =
            |member: &Member| member.after < lowest && now < member.since + self.reader_timeout;
        if self.members.values().any(is_coming) { Turn::WaitUntil(due) } else { Turn::Read(lowest) }
    }

    /// Returns a reader of the changes after `after`, for all watchers that have not stalled.
    fn reader(&self, after: u64, now: Instant) -> ChangeReader {
        let is_active = |member: &&Member| {
            member.is_waiting || now < member.since + STALLED_AFTER * self.reader_timeout
        };
        let active = self.members.values().filter(is_active).map(|member| &member.selection);
        let keys = KeySet::of(active.clone().map(|it| &it.keys));
        let previous = KeySet::of(active.filter(|it| it.has_previous).map(|it| &it.keys));
        ChangeReader::scanning(keys, previous, after)
    }

    /// Stores the block after the revision `after`, if it could be read, and wakes the watchers
    /// that have waited for it.
    fn finish_turn(&mut self, after: u64, block: Option<Block>, now: Instant) {
        let mut end = after + 1;
        if let Some(block) = block.filter(|_| !self.members.is_empty()) {
            end = block.through();
            self.blocks.push(block);
            self.charge.set(self.blocks.bytes());
        }
        for (id, member) in &mut self.members {
            if member.is_waiting && (after..end).contains(&member.after) {
                member.is_waiting = false;
                member.since = now;
                member.marks.unpark(id.watch_id);
            }
        }
    }
}

/// Reads blocks for the waiting watchers, without end.
pub(crate) async fn run_shared_pass(etcd: &impl Backend) {
    let SharedPass { state, changed, .. } = &etcd.shared().shared_pass;
    loop {
        let turn = locked(state).next_turn(Instant::now());
        match turn {
            Turn::Idle => changed.notified().await,
            Turn::WaitUntil(due) => {
                // The next turn is chosen in the same way, whichever comes first.
                let _has_changed = timeout_at(due, changed.notified()).await;
            }
            Turn::Read(after) => {
                let reader = locked(state).reader(after, Instant::now());
                let block = read_block(etcd, reader).await;
                locked(state).finish_turn(after, block, Instant::now());
            }
        }
    }
}

/// Reads a block.
///
/// Returns `None` if the first revision is too large, compacted or unreadable. Each watcher
/// then reads that revision itself, and reports any error to its client.
async fn read_block(etcd: &impl Backend, reader: ChangeReader) -> Option<Block> {
    let account = &etcd.shared().shared_pass.account;
    let limits = shared_limits(account.budget().bytes_max());
    // Only one block is read at a time, so it need not wait for room.
    let _guard = account.charge(limits.first_bytes_max);

    let open = |store: &Store| store.changes_view(reader.after());
    let Ok(Ok(view)) = etcd.read_own(open).await else { return None };
    let read =
        move |map: &ReadView, mode| Ok(Block::new(reader.clone(), reader.read(map, limits, mode)?));
    // The watchers meet the same error in their own reads.
    read_view(etcd, &Arc::new(view), read).await.ok()?
}
