//! The futures that operations return, and [`block_on`] to wait for them without an async runtime.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, ready};
use std::thread::{self, Thread};

use raftwright_protocol::Outcome;
use raftwright_protocol::client_core::{ClientError, OpId, Success};
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::unconstrained;

use crate::batch::BatchedCall;
use crate::client::Served;

/// An operation in progress. Use `.await` to get its result, or block on it with [`Pending::wait`].
///
/// The operation has already been submitted, so it runs even if this future is never polled.
#[derive(derive_more::Debug)]
#[must_use = "the result says if the operation succeeded"]
#[debug("Pending")]
pub struct Pending<T> {
    pub(super) result: oneshot::Receiver<Result<Success, ClientError>>,
    pub(super) take: fn(Success) -> Result<T, ClientError>,
    /// If dropping this value cancels the operation, the operation's ID and the queue to send the
    /// cancellation to.
    pub(super) cancel: Option<(OpId, mpsc::UnboundedSender<BatchedCall>)>,
}

impl<T> Pending<T> {
    /// Returns an operation that has already failed without being submitted.
    pub(crate) fn failed(error: ClientError) -> Self {
        let (done, result) = oneshot::channel();
        // This cannot fail, because the receiver is still alive.
        let _sent = done.send(Err(error));
        Self { result, take: |_| Err(unexpected_answer()), cancel: None }
    }

    /// Blocks the current thread until the operation completes.
    ///
    /// # Errors
    /// The error gives the reason for the failure, and [`ClientError::outcome`] tells you whether
    /// the operation may have taken effect.
    pub fn wait(self) -> Result<T, ClientError> {
        block_on(self)
    }

    /// Waits for the result, and also returns the servers that handled the operation.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::wait`].
    pub async fn with_servers(mut self) -> Result<(T, Served), ClientError> {
        let success = poll_fn(|context| self.poll_success(context)).await?;
        let Success { contacted, forwarded_to, .. } = &success;
        let served = Served { contacted: contacted.clone(), forwarded_to: forwarded_to.clone() };
        Ok(((self.take)(success)?, served))
    }

    fn poll_success(&mut self, context: &mut Context<'_>) -> Poll<Result<Success, ClientError>> {
        let result = ready!(Pin::new(&mut self.result).poll(context));
        self.cancel = None;
        Poll::Ready(result.map_err(|_| ended_error("the node or client has stopped"))?)
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T, ClientError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(ready!(self.poll_success(context)).and_then(self.take))
    }
}

impl<T> Drop for Pending<T> {
    fn drop(&mut self) {
        if let Some((id, batches)) = self.cancel.take() {
            // The batching task may have exited.
            let _sent = batches.send(BatchedCall::Cancel(id));
        }
    }
}

/// Blocks the current thread until `future` completes.
///
/// This is meant for applications without an async runtime. Inside a runtime, it blocks a worker
/// thread.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let waker = Arc::new(Unpark(thread::current())).into();
    // Opt out of tokio's cooperative scheduling. A task that has used up its budget is woken only
    // by its runtime, and this call may be blocking that runtime.
    let mut future = pin!(unconstrained(future));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

/// Wakes a thread that waits in [`block_on`].
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// A read of a node's state. Use `.await` to get its result, or block on it with [`Reading::wait`].
///
/// Unlike a [`Pending`] operation, the read does not start until you await it or wait for it.
#[derive(derive_more::Debug)]
#[must_use = "nothing is read until this is awaited"]
#[debug("Reading")]
pub struct Reading<T>(pub(crate) Pin<Box<dyn Future<Output = Result<T, ClientError>> + Send>>);

impl<T> Reading<T> {
    /// Blocks the current thread until the read completes.
    ///
    /// # Errors
    /// Returns the errors described for [`Node::read`](crate::Node::read).
    pub fn wait(self) -> Result<T, ClientError> {
        block_on(self)
    }
}

impl<T> Future for Reading<T> {
    type Output = Result<T, ClientError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(context)
    }
}

/// Creates the error for an operation whose node or client stopped before the result was known.
pub(crate) fn ended_error(what: &str) -> ClientError {
    ClientError::new(Outcome::Unknown, None, what)
}

/// Creates the error for a response whose type does not match the request.
pub(crate) fn unexpected_answer() -> ClientError {
    ClientError::new(Outcome::Unknown, None, "the server's response does not match the request")
}
