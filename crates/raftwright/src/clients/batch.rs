//! The way of an operation from its caller to the event loop, and of its result back.
//!
//! Each crossing may wake a thread. So a thread with many callers collects their operations, and gets their results
//! together.

use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftwright_protocol::client_core::{ClientError, OpId, Success};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::clients::driver::Submission;

/// Maximum number of operations in one batch.
const BATCH_MAX: usize = 4096;

type Outcome = Result<Success, ClientError>;

/// A change of the operations of a thread.
#[derive(Debug)]
pub(crate) enum Call {
    Submit(Submission),
    /// The caller has gone.
    Cancel(OpId),
}

/// Results that wait for one thread.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    results: Mutex<Vec<(oneshot::Sender<Outcome>, Outcome)>>,
    filled: Notify,
}

/// Receiver of the result of an operation.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) done: oneshot::Sender<Outcome>,
    /// Inbox of the caller's thread, if it has one.
    pub(crate) inbox: Option<Arc<Inbox>>,
}

impl Inbox {
    fn results(&self) -> MutexGuard<'_, Vec<(oneshot::Sender<Outcome>, Outcome)>> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Gives results to their callers. Wakes each thread with an inbox once, after the last result.
pub(crate) fn deliver(results: impl Iterator<Item = (Caller, Outcome)>) {
    let mut filled = Vec::new();
    for (Caller { done, inbox }, result) in results {
        let Some(inbox) = inbox else {
            // The caller may have stopped waiting.
            let _told = done.send(result);
            continue;
        };
        let mut results = inbox.results();
        let was_empty = results.is_empty();
        results.push((done, result));
        drop(results);
        filled.extend(was_empty.then_some(inbox));
    }
    filled.iter().for_each(|inbox| inbox.filled.notify_one());
}

/// Passes the calls of this thread to `send` in batches, and the results to their callers. A runtime with one thread
/// runs this after all tasks that were ready before. It ends with the last handle that can make a call.
pub(crate) async fn carry(
    mut calls: mpsc::UnboundedReceiver<Call>,
    send: impl Fn(Vec<Call>, Arc<Inbox>),
) {
    let (inbox, mut batch, mut results) = (Arc::<Inbox>::default(), Vec::new(), Vec::new());
    loop {
        tokio::select! {
            count = calls.recv_many(&mut batch, BATCH_MAX) => match count {
                0 => return,
                _ => send(mem::take(&mut batch), Arc::clone(&inbox)),
            },
            () = inbox.filled.notified() => {
                mem::swap(&mut *inbox.results(), &mut results);
                // The caller may have stopped waiting.
                results.drain(..).for_each(|(done, result)| drop(done.send(result)));
            }
        }
    }
}
