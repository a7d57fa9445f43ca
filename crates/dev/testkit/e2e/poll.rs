//! Paces the loops that poll a server for a condition.

use std::thread;
use std::time::{Duration, Instant};

/// Pauses between two polls, and returns `false` once the deadline has passed. Without the pause,
/// each waiting test would keep a core busy, and slow down the servers that it is waiting for.
#[must_use]
pub fn may_poll_again(deadline: Instant) -> bool {
    thread::sleep(Duration::from_millis(100));
    Instant::now() < deadline
}
