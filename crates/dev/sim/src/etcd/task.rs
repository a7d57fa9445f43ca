//! Runs futures one step at a time, on a clock that only the simulator advances.
//!
//! The handlers use tokio's timers and locks, but no tokio task. The simulator polls each future
//! itself, in a fixed order, so that tokio's scheduler cannot affect a run.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use raftwright_core::Time;
use tokio::runtime::{Builder, Runtime};

/// A future that is polled only after it has been woken. Dropping it cancels the work.
#[derive(derive_more::Debug)]
#[debug("Task")]
pub(super) struct Task<T> {
    future: Pin<Box<dyn Future<Output = T>>>,
    is_woken: Arc<Flag>,
}

struct Flag(AtomicBool);

/// A paused tokio clock, which follows the true time of the simulation.
#[derive(Debug)]
pub(super) struct Timers {
    pub(super) runtime: Runtime,
    now: Time,
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl<T> Task<T> {
    pub(super) fn new(future: impl Future<Output = T> + 'static) -> Self {
        Self { future: Box::pin(future), is_woken: Arc::new(Flag(true.into())) }
    }

    /// Runs the future until it next waits, and returns its output if it has completed. A future that
    /// yields continues only at the next call, so the cluster can change in between.
    pub(super) fn step(&mut self) -> Option<T> {
        if !self.is_woken.0.swap(false, Ordering::Relaxed) {
            return None;
        }
        let waker = Waker::from(Arc::clone(&self.is_woken));
        match self.future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }
}

impl Timers {
    pub(super) fn new() -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        Self { runtime: runtime.expect("a runtime without I/O needs no resources"), now: Time(0) }
    }

    /// Sets the clock, and wakes the futures whose timers have expired.
    pub(super) fn advance_to(&mut self, now: Time) {
        if now > self.now {
            self.runtime.block_on(tokio::time::advance(Duration::from_millis(now - self.now)));
            self.now = now;
        }
    }
}
