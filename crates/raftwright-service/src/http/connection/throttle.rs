//! Slows down a connection whose calls are cancelled or refused.
//!
//! Such calls take no turn in the server, but reading them takes time. A client could send them without end.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// Time for which a connection is not read after a call that its client cancelled, and after one that was refused
/// for lack of room. The latter may have had megabytes.
pub(super) const CANCELLED: Duration = Duration::from_micros(500);
pub(super) const REFUSED: Duration = Duration::from_millis(10);

/// Time that adds up before a pause begins. So a few such calls delay nothing.
const GRACE: Duration = Duration::from_millis(20);

/// Longest pause. Renewals of leases and pings on the same connection wait for it.
const PAUSE_MAX: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Throttle(Option<Pin<Box<Sleep>>>);

impl Throttle {
    /// Adds to the time for which the connection is not read.
    pub(super) fn add(&mut self, pause: Duration) {
        if pause.is_zero() {
            return;
        }
        let now = Instant::now();
        let earliest = now.checked_sub(GRACE).unwrap_or(now);
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep_until(earliest)));
        let end = (timer.deadline().max(earliest) + pause).min(now + PAUSE_MAX);
        timer.as_mut().reset(end);
    }

    /// Returns `true` during a pause, and then wakes the task at its end.
    pub(super) fn is_paused(&mut self, context: &mut Context<'_>) -> bool {
        self.0.as_mut().is_some_and(|timer| {
            timer.deadline() > Instant::now() && timer.as_mut().poll(context).is_pending()
        })
    }
}
