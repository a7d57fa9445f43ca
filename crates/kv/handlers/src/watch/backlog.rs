//! Reads the events of a watcher from the store, because the feed does not have them.
//!
//! Every batch is charged to the connection before it is read, and comes from a new view. A watcher
//! therefore keeps no files alive while it waits for its client.
//!
//! A revision that does not fit into a batch is read twice. The first time, the sizes of the
//! previous values come from the index, which yields the length that gRPC needs before the first
//! byte of a response. The second time, the events are sent in pieces, as fast as the client reads.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use raftwright::internal::budget::Charge;
use raftwright_store::watcher::{
    ChangeBatch, ChangeLimits, ChangeReader, EventBatch, WatchFilter, compacted_revision,
};
use raftwright_store::{KeyChange, Keys, ReadView, Store};

use crate::backend::Backend;
use crate::read::lazy_message::events_len;
use crate::read::view::read_view;
use crate::status::Status;
use crate::watch::REVISION_WORK;
use crate::watch::feed::{EVENT_BYTES, Marks, WatcherId, piece_bytes};

/// A plan may always take this many bytes, which the charge for its watcher includes.
const PLAN_BYTES_MIN: usize = 512;

/// The state of a watcher that reads from the store.
pub(super) struct Backlog<B: Backend> {
    /// The stream checks the permissions, because its user may change.
    etcd: Arc<B>,
    id: WatcherId,
    /// The transport needs this many bytes of memory for each byte of events.
    copies: usize,
    reader: ChangeReader,
    plan_charge: Charge,
    /// `false` for a single key, which the index always finds quickly.
    may_share: bool,
    /// `true` if the watcher has waited for the shared pass, and has not read anything since.
    has_waited: bool,
    _counted: Arc<()>,
}

/// What a watcher does next.
pub(super) enum Next {
    /// Send these events. The charge covers them unless they are shared with other watchers.
    Events(EventBatch, Option<Charge>),
    /// Send the next revision in pieces. Its events have this encoded length in bytes.
    Large(usize),
    /// Wait for the shared pass.
    Parked,
}

/// The reason why a watcher cannot continue.
pub(super) enum Stop {
    /// The events have been compacted. Contains the compacted revision.
    Compacted(u64),
    Failed(Status),
}

impl<B: Backend> Backlog<B> {
    pub(crate) fn new(
        etcd: &Arc<B>,
        id: WatcherId,
        selection: &WatchFilter,
        copies: usize,
    ) -> Self {
        let may_share = !matches!(selection.keys, Keys::One(_));
        etcd.shared().shared_pass.candidates.fetch_add(may_share.into(), Ordering::Relaxed);
        Self {
            etcd: Arc::clone(etcd),
            id,
            copies,
            reader: ChangeReader::new(selection, 0),
            plan_charge: etcd.shared().shared_pass.account.charge(0),
            may_share,
            has_waited: false,
            _counted: Arc::clone(&etcd.shared().slow_watchers),
        }
    }

    /// Returns what follows the revision `after`, in a batch of about `batch_bytes`. The caller checks
    /// the user's permission.
    pub(super) async fn next(
        &mut self,
        selection: &WatchFilter,
        after: u64,
        batch_bytes: usize,
        marks: &Arc<Marks>,
    ) -> Result<Next, Stop> {
        let batch_bytes = batch_bytes.max(EVENT_BYTES);
        self.reader.seek(after);
        // A watcher waits only once per batch. If the pass could not serve it, it reads by itself.
        let waits = !std::mem::take(&mut self.has_waited);
        if self.may_share && self.reader.is_scanning() {
            match self.etcd.shared().shared_pass.read(
                (self.id, marks),
                selection,
                after,
                batch_bytes,
                waits,
            ) {
                Some(batch) => return Ok(Next::Events(batch, None)),
                None if waits => {
                    self.has_waited = true;
                    return Ok(Next::Parked);
                }
                None => {}
            }
        }

        for bytes_max in [batch_bytes.min(self.piece_bytes()), self.piece_bytes()] {
            let (batch, charge) = self.read(ChangeLimits::of_bytes(bytes_max)).await?;
            if batch.is_whole() {
                return Ok(Next::Events((batch.changes, self.reader.after()), Some(charge)));
            }
            self.reader.seek(after);
            if bytes_max == self.piece_bytes() {
                break;
            }
        }

        let mut len = 0;
        let limits = ChangeLimits { omits_previous_values: true, ..self.piece_limits(after + 1) };
        while self.reader.after() == after {
            self.etcd.shared().feed().note_piece(after + 1);
            let (batch, _charge) = self.read(limits).await?;
            len += events_len(&batch.changes, &batch.omitted_lengths);
        }
        self.reader.seek(after);
        Ok(if len == 0 { Next::Events((Vec::new(), after + 1), None) } else { Next::Large(len) })
    }

    /// Returns the next events of the `revision` that [`Self::next`] has reported as large. The
    /// result is empty only at the end of that revision.
    pub(super) async fn next_piece(
        &mut self,
        revision: u64,
    ) -> Result<(Vec<KeyChange>, Charge), Stop> {
        loop {
            self.etcd.shared().feed().note_piece(revision);
            let (batch, charge) = self.read(self.piece_limits(revision)).await?;
            if !batch.changes.is_empty() || self.reader.after() >= revision {
                return Ok((batch.changes, charge));
            }
        }
    }

    fn piece_bytes(&self) -> usize {
        piece_bytes(self.etcd.caller().budget().bytes_max())
    }

    fn piece_limits(&self, revision: u64) -> ChangeLimits {
        ChangeLimits { last_revision: revision, ..ChangeLimits::of_bytes(self.piece_bytes()) }
    }

    /// Charges the memory for a batch, reads the batch, and advances the reader.
    async fn read(&mut self, mut limits: ChangeLimits) -> Result<(ChangeBatch, Charge), Stop> {
        let etcd = Arc::clone(&self.etcd);
        limits.first_bytes_max = 0;
        limits.sharers = if self.may_share { etcd.shared().shared_pass.sharers() } else { 1 };
        loop {
            let mut charge = etcd.caller().admit(self.copies * limits.bytes_max).await;
            limits.plan_bytes_max = self.charge_new_plan();

            let batch = self.read_store(limits).await?;
            self.reader = batch.rest.clone();
            self.plan_charge.set(self.reader.plan_bytes());
            charge.set(self.copies * batch.changes.iter().map(KeyChange::bytes).sum::<usize>());
            // As for events from the feed, their size does not count. Otherwise, a watcher that is behind
            // could not catch up with the writers.
            etcd.caller().throttle(batch.visited * REVISION_WORK).await;
            if batch.needed_bytes == 0 {
                return Ok((batch, charge));
            }
            limits.bytes_max = batch.needed_bytes;
        }
    }

    /// Reserves memory for a new plan, and returns that amount. The plans and the shared pass together
    /// get an eighth of the budget. A smaller plan only means more searches.
    fn charge_new_plan(&mut self) -> usize {
        let used = self.etcd.shared().shared_pass.account.bytes();
        let free = (self.etcd.caller().budget().bytes_max() / 8).saturating_sub(used);
        let bytes = (free / 2).min(self.piece_bytes()).max(PLAN_BYTES_MIN);
        self.plan_charge.grow(bytes);
        bytes
    }

    async fn read_store(&self, limits: ChangeLimits) -> Result<ChangeBatch, Stop> {
        let open = |store: &Store| {
            let view = store.changes_view(self.reader.after());
            view.map_err(|_compacted| Stop::Compacted(compacted_revision(store)))
        };
        let opened = self.etcd.read_own(open).await;
        let view = opened.map_err(|error| Stop::Failed(error.into()))??;
        let reader = self.reader.clone();
        let read = move |map: &ReadView, mode| reader.read(map, limits, mode);
        read_view(&*self.etcd, &Arc::new(view), read)
            .await
            .map_err(|error| Stop::Failed(error.into()))
    }
}

impl<B: Backend> Drop for Backlog<B> {
    fn drop(&mut self) {
        self.etcd
            .shared()
            .shared_pass
            .candidates
            .fetch_sub(self.may_share.into(), Ordering::Relaxed);
        self.etcd.shared().shared_pass.leave(self.id);
    }
}
