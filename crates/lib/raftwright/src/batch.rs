//! Carries operations from their callers to the node's event loop, and carries the results back.
//!
//! Every message between a caller and the event loop may have to wake a thread. To amortize that
//! cost, a thread that runs many tasks can submit their operations in batches and receive the
//! results in batches (see `Node::batched`).
//!
//! Batching also merges read barriers. A read barrier is a read request without a query, which
//! completes when the local state is recent enough to be read. For example, if the tasks of one
//! client submit `read, read, read, write, read`, the event loop receives one batch of three
//! operations, in which the first three reads share a single barrier.

use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use raftwright_protocol::Request;
use raftwright_protocol::client_core::{ClientError, Op, OpId, Success};
use raftwright_replica::server::Operation;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::threads::lock;

/// Maximum number of operations in one batch.
const BATCH_MAX: usize = 4096;

/// Maximum number of additional reads that can share the barrier of another read.
const SHARERS_MAX: usize = 31;

/// The description of an operation that has failed because its node is gone.
pub(crate) const STOPPED: &str = "the node has stopped";

type Outcome = Result<Success, ClientError>;

/// A client operation and the channel for its result.
#[derive(Debug)]
pub(crate) struct Submission {
    /// The operation. The driver of a remote client uses only its `id` and `op` fields.
    pub(crate) operation: Operation,
    pub(crate) done: oneshot::Sender<Outcome>,
}

impl Submission {
    /// Tells the caller that the node has stopped before it saw the operation.
    pub(crate) fn fail_unsent(self) {
        let error = ClientError::new(raftwright_protocol::Outcome::NotSent, None, STOPPED);
        // The caller may have stopped waiting.
        let _sent = self.done.send(Err(error));
    }
}

/// One element of a batch: a new operation, or the cancellation of an earlier one.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all calls are submissions")]
pub(crate) enum BatchedCall {
    /// A new operation, and the result channels of any other callers that share it.
    Submit(Submission, Vec<oneshot::Sender<Outcome>>),
    /// The caller dropped its `Pending`, so the operation should be canceled.
    Cancel(OpId),
}

/// The results that one batching thread has not collected yet.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    results: Mutex<Vec<(Caller, Outcome)>>,
    filled: Notify,
}

/// Where to deliver the result of an operation.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) done: oneshot::Sender<Outcome>,
    /// Other callers on the same thread that share the operation.
    pub(crate) sharers: Vec<oneshot::Sender<Outcome>>,
    /// The inbox of the caller's thread, if that thread uses batching.
    pub(crate) inbox: Option<Arc<Inbox>>,
}

/// Returns a new operation ID that is unique within this process.
pub(crate) fn next_id() -> OpId {
    static LAST: AtomicU64 = AtomicU64::new(0);
    OpId(LAST.fetch_add(1, Ordering::Relaxed) + 1)
}

/// Delivers results to their callers. Each batching thread is woken only once, after all results
/// are in its inbox.
pub(crate) fn deliver(results: impl Iterator<Item = (Caller, Outcome)>) {
    let mut to_wake = Vec::new();
    for (mut caller, result) in results {
        let Some(inbox) = caller.inbox.take() else {
            // The caller may have stopped waiting.
            let _sent = caller.done.send(result);
            continue;
        };
        let mut results = lock(&inbox.results);
        let was_empty = results.is_empty();
        results.push((caller, result));
        drop(results);
        // If the inbox was not empty, a wake-up for its thread is already pending.
        if was_empty {
            to_wake.push(inbox);
        }
    }
    for inbox in to_wake {
        inbox.filled.notify_one();
    }
}

/// Collects this thread's calls and passes them to `send` in batches, and distributes the results
/// to their callers.
///
/// A single-threaded runtime polls this task after all tasks that were ready before it, so their
/// calls end up in one batch. The function returns when the last handle that can make a call is
/// dropped.
pub(crate) async fn forward_batches(
    mut calls: mpsc::UnboundedReceiver<BatchedCall>,
    send: impl Fn(Vec<BatchedCall>, Arc<Inbox>),
) {
    let inbox = Arc::<Inbox>::default();
    let mut batch = Vec::new();
    let mut results = Vec::new();
    loop {
        tokio::select! {
            count = calls.recv_many(&mut batch, BATCH_MAX) => match count {
                0 => return,
                _ => send(share_barriers(batch.drain(..)), Arc::clone(&inbox)),
            },
            () = inbox.filled.notified() => {
                mem::swap(&mut *lock(&inbox.results), &mut results);
                for (Caller { done, sharers, .. }, result) in results.drain(..) {
                    // A caller may have stopped waiting.
                    for sharer in sharers {
                        let _sent = sharer.send(result.clone());
                    }
                    let _sent = done.send(result);
                }
            }
        }
    }
}

/// Merges consecutive identical read barriers into one operation.
///
/// This preserves linearizability because all of the reads began before the batch is sent. The read
/// index that the first barrier obtains is therefore recent enough for every one of them.
fn share_barriers(calls: impl Iterator<Item = BatchedCall>) -> Vec<BatchedCall> {
    let mut batch = Vec::new();
    for call in calls {
        match (batch.last_mut(), call) {
            (Some(BatchedCall::Submit(first, sharers)), BatchedCall::Submit(next, _))
                if sharers.len() < SHARERS_MAX && may_share(&first.operation, &next.operation) =>
            {
                if sharers.is_empty() {
                    // Use a new ID, so that the first caller cannot cancel the barrier for the
                    // other callers.
                    first.operation.id = next_id();
                }
                first.operation.sharers += 1;
                sharers.push(next.done);
            }
            (_, call) => batch.push(call),
        }
    }
    batch
}

/// Returns `true` if both operations are the same barrier, from the same client and user, with the
/// same timeout.
fn may_share(first: &Operation, next: &Operation) -> bool {
    let sharing_key = |it: &Operation| (it.client, it.user, it.timeout, it.applies_locally);
    matches!(first.op, Op::Send(Request::Barrier(_)))
        && sharing_key(first) == sharing_key(next)
        && first.op == next.op
}

#[cfg(test)]
mod tests {
    use raftwright_protocol::{Consistency, UserId};
    use raftwright_replica::server::LocalClient;

    use super::*;

    fn read(change: fn(&mut Operation)) -> BatchedCall {
        let op = Op::Send(Request::Barrier(Consistency::Linearizable));
        let mut operation = Operation {
            id: next_id(),
            op,
            client: LocalClient::Requests(2),
            user: UserId::ROOT,
            timeout: 5000,
            address: None,
            certificate: None,
            wants_token: true,
            applies_locally: false,
            sharers: 0,
            relayed_for: None,
        };
        change(&mut operation);
        BatchedCall::Submit(Submission { operation, done: oneshot::channel().0 }, Vec::new())
    }

    #[test]
    fn only_reads_of_one_client_and_user_share_a_barrier() {
        assert_eq!(share_barriers((0..33).map(|_| read(|_| {}))).len(), 2);
        let changes: [fn(&mut Operation); 3] = [
            |it| it.client = LocalClient::Requests(3),
            |it| it.user = UserId::ANONYMOUS,
            |it| it.timeout = 1,
        ];
        for change in changes {
            assert_eq!(share_barriers([read(|_| {}), read(change)].into_iter()).len(), 2);
        }
    }
}
