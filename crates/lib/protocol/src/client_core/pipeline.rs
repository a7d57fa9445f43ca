//! Pipelined writes: many are in flight at once, and they are applied in the order of submission.
//!
//! Sending them in order is not enough. A new leader may lack write 1 when write 2 arrives, and a busy
//! leader may reject write 1 and admit write 2. Each request therefore names its predecessor, and the
//! leader admits it only behind that write. For example:
//!
//! ```text
//! client -> A   write 1; write 2 follows 1; write 3 follows 2
//! A -> client   busy;    1 is not in the log; 2 is not in the log
//!               Write 3's backoff ends first, but it waits for write 2, which waits for write 1.
//! client -> A   write 1; write 2 follows 1; write 3 follows 2
//! ```
//!
//! If a write fails for good, no later write of its pipeline is sent again. The applied writes are
//! therefore always a prefix of the pipeline.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{ClientCore, ClientError, Op, OpId, Output};

/// A sequence of writes that must be applied in order. Clones refer to the same pipeline.
///
/// Submit all its writes to the same [`ClientCore`] while any is unfinished, with rising [`OpId`]s.
#[derive(Clone, Debug)]
pub struct Pipeline(Arc<AtomicU64>);

/// A write's place in its [`Pipeline`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PipelinePlace {
    /// The pipeline.
    pub pipeline: Pipeline,
    /// The pipeline's previous write, if there is one.
    pub previous: Option<OpId>,
}

/// What a write has to wait for before it is sent.
pub(super) enum Turn {
    /// The write may be sent, behind the write with this sequence number if there is one.
    Now(Option<u64>),
    /// The previous write has to be sent first.
    Later,
    /// An earlier write has failed.
    Never,
}

impl Pipeline {
    /// Records that a write has failed, so that no later one is applied.
    pub fn break_at(&self, id: OpId) {
        self.0.fetch_min(id.0, Ordering::Relaxed);
    }

    fn is_broken_before(&self, id: OpId) -> bool {
        self.0.load(Ordering::Relaxed) < id.0
    }
}

impl Default for Pipeline {
    fn default() -> Self {
        Self(Arc::new(u64::MAX.into()))
    }
}

impl PartialEq for Pipeline {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Pipeline {}

impl ClientCore {
    /// Returns whether the write `id` may be sent in `session` now.
    pub(super) fn turn_of(&self, id: OpId, session: u64) -> Turn {
        let Some(Op::PipelinedWrite(place, _)) = self.ops.get(&id).map(|it| &it.op) else {
            return Turn::Now(None);
        };
        if place.pipeline.is_broken_before(id) {
            return Turn::Never;
        }
        // If the previous write has finished, it has succeeded.
        let Some(previous) = place.previous.and_then(|id| self.ops.get(&id)) else {
            return Turn::Now(None);
        };
        match previous.slot {
            Some((its_session, sequence))
                if its_session == session && previous.request.is_some() =>
            {
                Turn::Now(Some(sequence))
            }
            _ => Turn::Later,
        }
    }

    /// Gives the next write of the pipeline its turn, because its predecessor was sent or has finished.
    /// Its own backoff does not matter, because it was rejected together with its predecessor.
    pub(super) fn wake_successor(&mut self, successor: Option<OpId>) {
        if let Some(id) = successor
            && self.ops.get(&id).is_some_and(|op| op.slot.is_some() && op.request.is_none())
        {
            self.ready.push_back(id);
        }
    }

    /// Fails a write because an earlier one of its pipeline has failed.
    pub(super) fn fail_after_predecessor(&mut self, id: OpId, out: &mut Vec<Output>) {
        let Some(op) = self.ops.get(&id) else { return };
        let outcome = op.timeout_error(&self.contacts).outcome;
        let error = ClientError::new(outcome, None, "an earlier write of the pipeline failed");
        self.finish_operation(id, Err(error), out);
    }

    /// Queues a write for a sequence number in the next session.
    pub(super) fn renumber(&mut self, id: OpId) {
        debug_assert!(self.ops.get(&id).is_some_and(|op| !op.unknown), "it may have been applied");
        self.free_write_slot(id);
        // Keep the order of submission. If later writes filled the window, they would wait forever.
        let at = self.fresh.iter().position(|other| *other > id).unwrap_or(self.fresh.len());
        self.fresh.insert(at, id);
        self.wake_successor(self.ops.get(&id).and_then(|op| op.successor));
    }
}
