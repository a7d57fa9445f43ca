//! The clock of a simulated uploader, and the tasks that wait for it.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};

#[derive(Debug, Default)]
pub(super) struct Timers {
    now_ms: Cell<u64>,
    waiting: RefCell<Vec<(u64, Waker)>>,
}

impl Timers {
    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms.get()
    }

    /// Wakes the tasks whose time has come.
    pub(super) fn advance_to(&self, now_ms: u64) {
        self.now_ms.set(now_ms);
        let mut waiting = self.waiting.borrow_mut();
        waiting.extract_if(.., |(end_ms, _)| *end_ms <= now_ms).for_each(|(_, task)| task.wake());
    }

    /// Returns the milliseconds until the next task is due.
    pub(super) fn next_in_ms(&self) -> Option<u64> {
        self.waiting.borrow().iter().map(|(end_ms, _)| end_ms - self.now_ms()).min()
    }

    /// Waits for at least one millisecond.
    pub(super) async fn sleep(&self, ms: u64) {
        let end_ms = self.now_ms() + ms.max(1);
        let mut is_waiting = false;
        poll_fn(|context| {
            if self.now_ms() >= end_ms {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut is_waiting, true) {
                self.waiting.borrow_mut().push((end_ms, context.waker().clone()));
            }
            Poll::Pending
        })
        .await;
    }
}
