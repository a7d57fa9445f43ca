//! A minimal timer service for the simulated backup uploader. It keeps the uploader's clock and
//! wakes sleeping tasks when the simulator advances that clock.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};

#[derive(Debug, Default)]
pub(super) struct Timers {
    now_ms: Cell<u64>,
    /// The sleeping tasks, each with its deadline in milliseconds.
    waiting: RefCell<Vec<(u64, Waker)>>,
}

impl Timers {
    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms.get()
    }

    /// Sets the clock to `now_ms` and wakes the tasks whose deadline has passed.
    pub(super) fn advance_to(&self, now_ms: u64) {
        self.now_ms.set(now_ms);
        let mut waiting = self.waiting.borrow_mut();
        for (_, task) in waiting.extract_if(.., |(end_ms, _)| *end_ms <= now_ms) {
            task.wake();
        }
    }

    /// Returns the milliseconds until the earliest deadline, or `None` if no task is sleeping.
    pub(super) fn next_in_ms(&self) -> Option<u64> {
        self.waiting.borrow().iter().map(|(end_ms, _)| end_ms - self.now_ms()).min()
    }

    /// Sleeps for `ms` milliseconds, but for at least one.
    pub(super) async fn sleep(&self, ms: u64) {
        let end_ms = self.now_ms() + ms.max(1);
        let mut is_waiting = false;
        poll_fn(|context| {
            if self.now_ms() >= end_ms {
                return Poll::Ready(());
            }
            if !is_waiting {
                is_waiting = true;
                self.waiting.borrow_mut().push((end_ms, context.waker().clone()));
            }
            Poll::Pending
        })
        .await;
    }
}
