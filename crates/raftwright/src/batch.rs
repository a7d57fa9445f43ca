//! The way of an operation from its caller to the event loop, and of its result back.
//!
//! Each message between a caller and the event loop may wake a thread. So a thread with many
//! callers sends their operations in batches, and gets their results in batches. Consecutive equal
//! read barriers of one client are merged into one.

use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use raftwright_protocol::Request;
use raftwright_protocol::client_core::{ClientError, Op, OpId, Success};
use raftwright_server::server::Operation;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::threads::lock;

/// Maximum number of operations in one batch.
const BATCH_MAX: usize = 4096;

/// Maximum number of reads that join another one.
const SHARERS_MAX: usize = 31;

type Outcome = Result<Success, ClientError>;

/// An operation of a client, and the channel for its result.
#[derive(Debug)]
pub(crate) struct Submission {
    /// A client with a socket uses only its number and what is to be done.
    pub(crate) operation: Operation,
    pub(crate) done: oneshot::Sender<Outcome>,
}

/// A result, with its caller and those who share it.
#[derive(Debug)]
struct Delivery {
    done: oneshot::Sender<Outcome>,
    sharers: Vec<oneshot::Sender<Outcome>>,
    result: Outcome,
}

/// A change of the operations of a thread.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all calls are submissions")]
pub(crate) enum Call {
    /// An operation, and the other callers who get its result.
    Submit(Submission, Vec<oneshot::Sender<Outcome>>),
    /// The caller has gone.
    Cancel(OpId),
}

/// Results that wait for one thread.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    results: Mutex<Vec<Delivery>>,
    filled: Notify,
}

/// Receiver of the result of an operation.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) done: oneshot::Sender<Outcome>,
    /// Callers of the same thread who share the operation.
    pub(crate) sharers: Vec<oneshot::Sender<Outcome>>,
    /// Inbox of the caller's thread, if it has one.
    pub(crate) inbox: Option<Arc<Inbox>>,
}

/// Returns a number that no other operation of this process has.
pub(crate) fn next_id() -> OpId {
    static LAST: AtomicU64 = AtomicU64::new(0);
    OpId(LAST.fetch_add(1, Ordering::Relaxed) + 1)
}

/// Gives results to their callers. Wakes each thread with an inbox once, after the last result.
pub(crate) fn deliver(results: impl Iterator<Item = (Caller, Outcome)>) {
    let mut filled = Vec::new();
    for (Caller { done, sharers, inbox }, result) in results {
        let Some(inbox) = inbox else {
            // The caller may have stopped waiting.
            let _sent = done.send(result);
            continue;
        };
        let mut results = lock(&inbox.results);
        let was_empty = results.is_empty();
        results.push(Delivery { done, sharers, result });
        drop(results);
        // The first result in an inbox wakes its thread for all.
        if was_empty {
            filled.push(inbox);
        }
    }
    for inbox in filled {
        inbox.filled.notify_one();
    }
}

/// Passes the calls of this thread to `send` in batches, and the results to their callers. A runtime with one thread
/// runs this after all tasks that were ready before. It ends with the last handle that can make a call.
pub(crate) async fn forward_batches(
    mut calls: mpsc::UnboundedReceiver<Call>,
    send: impl Fn(Vec<Call>, Arc<Inbox>),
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
                for Delivery { done, sharers, result } in results.drain(..) {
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

/// Joins equal barriers that follow each other. All were asked for before the batch is sent, so the read index that
/// the first gets is new enough for each.
fn share_barriers(calls: impl Iterator<Item = Call>) -> Vec<Call> {
    let mut batch = Vec::new();
    for call in calls {
        match (batch.last_mut(), call) {
            (Some(Call::Submit(first, sharers)), Call::Submit(next, _))
                if sharers.len() < SHARERS_MAX && may_share(&first.operation, &next.operation) =>
            {
                if sharers.is_empty() {
                    // Use a new id, so that a cancellation by the first caller does not affect the
                    // others.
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

fn may_share(first: &Operation, next: &Operation) -> bool {
    let sharing_key = |of: &Operation| (of.client, of.user, of.timeout);
    matches!(first.op, Op::Send(Request::Read { wait: None, .. }))
        && first.relayed_for.or(next.relayed_for).is_none()
        && sharing_key(first) == sharing_key(next)
        && first.op == next.op
}

#[cfg(test)]
mod tests {
    use raftwright_protocol::{Consistency, UserId};

    use super::*;

    fn read(change: fn(&mut Operation)) -> Call {
        let query = bytes::Bytes::new();
        let consistency = Consistency::Linearizable;
        let op = Op::Send(Request::Read { query, consistency, wait: None });
        let mut operation = Operation {
            id: next_id(),
            op,
            client: 2,
            user: UserId::ROOT,
            timeout: 5000,
            wants_token: true,
            sharers: 0,
            relayed_for: None,
        };
        change(&mut operation);
        Call::Submit(Submission { operation, done: oneshot::channel().0 }, Vec::new())
    }

    #[test]
    fn only_reads_of_one_client_and_user_share_a_barrier() {
        assert_eq!(share_barriers((0..33).map(|_| read(|_| {}))).len(), 2);
        let changes: [fn(&mut Operation); 3] =
            [|it| it.client = 3, |it| it.user = UserId::ANONYMOUS, |it| it.timeout = 1];
        for change in changes {
            assert_eq!(share_barriers([read(|_| {}), read(change)].into_iter()).len(), 2);
        }
    }
}
