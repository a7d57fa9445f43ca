//! Slows down a connection whose calls are canceled or rejected.
//!
//! Such calls never reach the server's fair queue, but reading them still costs CPU time, and a
//! client could send them endlessly. Each one therefore adds a penalty, and the server stops
//! reading from the connection until the penalty has elapsed.
//!
//! For example, a burst of 100 canceled calls adds 100 × 0.5 ms = 50 ms. The first 20 ms are free,
//! so the connection pauses for 30 ms.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// The penalty for a call that the client canceled, and for a call that was rejected for lack of
/// resources. The second is higher because a rejected request may have been megabytes in size.
pub(super) const CANCELLED: Duration = Duration::from_micros(500);
pub(super) const REFUSED: Duration = Duration::from_millis(10);

/// How much penalty may accumulate before a pause starts, so that a few such calls cause no delay.
const GRACE: Duration = Duration::from_millis(20);

/// The maximum pause. It is short because lease renewals and pings on the same connection are
/// delayed too.
const PAUSE_MAX: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Throttle(Option<Pin<Box<Sleep>>>);

impl Throttle {
    /// Extends the time during which the connection is not read by `pause`.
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

    /// Returns `true` if the connection is paused. In that case, the task is woken when the pause
    /// is over.
    pub(super) fn is_paused(&mut self, context: &mut Context<'_>) -> bool {
        self.0.as_mut().is_some_and(|timer| {
            timer.deadline() > Instant::now() && timer.as_mut().poll(context).is_pending()
        })
    }
}
