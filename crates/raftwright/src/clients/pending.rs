//! Handle of a client's operation until it ends.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, ready};
use std::thread::{self, Thread};

use raftwright_protocol::Outcome;
use raftwright_protocol::client_core::{ClientError, OpId, Success};
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::unconstrained;

use crate::batch::Call;

/// A client's operation under way. Await it as a future, or block on it with [`Pending::wait`].
#[derive(derive_more::Debug)]
#[must_use = "the result says if the operation succeeded"]
#[debug("Pending")]
pub struct Pending<T> {
    pub(super) result: oneshot::Receiver<Result<Success, ClientError>>,
    pub(super) take: fn(Success) -> Result<T, ClientError>,
    /// The operation, and the queue for its cancellation, if dropping this value cancels it.
    pub(super) cancel: Option<(OpId, mpsc::UnboundedSender<Call>)>,
}

impl<T> Pending<T> {
    /// Returns an operation that has failed before it began.
    pub(crate) fn failed(error: ClientError) -> Self {
        let (done, result) = oneshot::channel();
        // The receiver is still here.
        let _sent = done.send(Err(error));
        Self { result, take: |_| Err(unexpected_answer()), cancel: None }
    }

    /// Blocks this thread until the client's operation ends.
    ///
    /// # Errors
    /// The error says what may be concluded about the operation, and why.
    pub fn wait(self) -> Result<T, ClientError> {
        block_on(self)
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T, ClientError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(Pin::new(&mut self.result).poll(context));
        self.cancel = None;
        let success = result.map_err(|_| ended_error("the node or client has ended"))??;
        Poll::Ready((self.take)(success))
    }
}

impl<T> Drop for Pending<T> {
    fn drop(&mut self) {
        if let Some((id, batches)) = self.cancel.take() {
            // The thread may have ended.
            let _sent = batches.send(Call::Cancel(id));
        }
    }
}

/// Blocks this thread until the future is ready. For programs without a runtime: inside of one, it blocks
/// a worker thread.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let waker = Arc::new(Unpark(thread::current())).into();
    // A task of tokio that has used up its budget is woken only by its runtime, which this call blocks.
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

/// A read of a node's state. Await it as a future, or block on it with [`Reading::wait`]. It begins only then.
#[derive(derive_more::Debug)]
#[must_use = "nothing is read until this is awaited"]
#[debug("Reading")]
pub struct Reading<T>(pub(crate) Pin<Box<dyn Future<Output = Result<T, ClientError>> + Send>>);

impl<T> Reading<T> {
    /// Blocks this thread until the state is read.
    ///
    /// # Errors
    /// Those of [`Node::read`](crate::Node::read).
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

/// Returns the error of an operation whose node or client has ended.
pub(crate) fn ended_error(what: &str) -> ClientError {
    ClientError::new(Outcome::Unknown, None, what)
}

/// Returns the error of an operation whose answer is of the wrong kind.
pub(crate) fn unexpected_answer() -> ClientError {
    ClientError::new(Outcome::Unknown, None, "the server answered something else than was asked")
}
