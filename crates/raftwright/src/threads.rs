//! Small tools for the threads of nodes and clients.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Runtime};

/// Locks a mutex, even after a panic: no thread leaves a value of this crate half changed.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A thread whose end a drop waits for. Fields are dropped in order, so the one that ends the thread comes before it.
#[derive(Debug)]
pub(crate) struct JoinOnDrop(pub(crate) Option<JoinHandle<()>>);

impl Drop for JoinOnDrop {
    fn drop(&mut self) {
        // A panic was reported by the thread itself.
        let _ended = self.0.take().map(JoinHandle::join);
    }
}

/// A runtime whose drop does not wait for blocking work, such as the lookup of a host name. So async code may drop it.
#[derive(Debug)]
pub(crate) struct DetachedRuntime(pub(crate) Option<Runtime>);

impl DetachedRuntime {
    /// Creates a runtime with sockets and timers, for one thread.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(Some(Builder::new_current_thread().enable_io().enable_time().build()?)))
    }

    pub(crate) const fn get(&self) -> &Runtime {
        self.0.as_ref().expect("only the drop takes the runtime")
    }
}

impl Drop for DetachedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
