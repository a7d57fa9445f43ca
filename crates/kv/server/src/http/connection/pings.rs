//! Answers a client's `PING` late, so that the client opens its flow-control window.
//!
//! gRPC clients send a `PING` when data arrives, count the bytes until its answer, and set their window to
//! twice that amount. They do so only while the measured bandwidth is the highest so far. On a fast
//! network, one answer that takes 0.2 ms sets a record that a busy client never reaches again. Its window
//! then stays small, and its watchers fall further and further behind.
//!
//! With a late answer, the client measures what the connection really carries. It also sends one `PING` for
//! many responses, instead of one for each.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// The answer goes out with the first output after this time, and by itself after twice this time.
const DELAY: Duration = Duration::from_millis(50);

/// The answer also goes out after this many bytes, so that a long response soon gets a large window.
const OUTPUT_BYTES: usize = 1 << 20;

/// The header of a `PING` frame, and that of its answer.
const PING: [u8; 9] = [0, 0, 8, 6, 0, 0, 0, 0, 0];
const ANSWER: [u8; 9] = [0, 0, 8, 6, 1, 0, 0, 0, 0];

/// `h2` ignores a frame of this type, which is not assigned.
const UNKNOWN_TYPE: u8 = 0xbb;

/// The `PING` of a connection that has not been answered yet, if any.
#[derive(Default)]
pub(super) struct Pings(Option<Unanswered>);

struct Unanswered {
    payload: [u8; 8],
    /// The output since it arrived, in bytes.
    output_bytes: usize,
    /// Set if the input ends within a frame that may be another `PING`, which `h2` would answer first.
    is_urgent: bool,
    overdue: Pin<Box<Sleep>>,
}

impl Pings {
    /// If `input` starts with a whole `PING` frame, hides that frame from `h2`. If an earlier one is still
    /// unanswered, `h2` sees that one instead, so that the answers stay in order.
    pub(super) fn intercept(&mut self, input: &mut [u8]) {
        let (head, rest) = input.split_at_mut(PING.len().min(input.len()));
        if !PING.starts_with(head) {
            return;
        }
        match (&mut self.0, rest.first_chunk_mut()) {
            (Some(earlier), Some(payload)) => std::mem::swap(&mut earlier.payload, payload),
            (Some(earlier), None) => earlier.is_urgent = true,
            (None, Some(&mut payload)) => {
                head[3] = UNKNOWN_TYPE;
                let overdue = Box::pin(sleep_until(Instant::now() + 2 * DELAY));
                self.0 = Some(Unanswered { payload, output_bytes: 0, is_urgent: false, overdue });
            }
            (None, None) => {}
        }
    }

    /// Returns `true` if no more input may be read before the answer has been taken.
    pub(super) fn is_urgent(&self) -> bool {
        self.0.as_ref().is_some_and(|ping| ping.is_urgent)
    }

    /// Returns the answer even if it is not due, because the connection ends.
    pub(super) fn take_last_answer(&mut self) -> Option<Vec<u8>> {
        Some([&ANSWER[..], &self.0.take()?.payload].concat())
    }

    /// Returns the frame to send after a round that has produced `output_bytes`, if an answer is due.
    /// Otherwise, the task is woken when it is.
    pub(super) fn take_answer(
        &mut self,
        output_bytes: usize,
        context: &mut Context<'_>,
    ) -> Option<Vec<u8>> {
        let ping = self.0.as_mut()?;
        ping.output_bytes += output_bytes;
        let is_due = ping.is_urgent
            || ping.output_bytes >= OUTPUT_BYTES
            || output_bytes > 0 && Instant::now() + DELAY >= ping.overdue.deadline()
            || ping.overdue.as_mut().poll(context).is_ready();
        if is_due { self.take_last_answer() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::time::advance;

    use super::*;

    fn frame(head: [u8; 9], payload: u8) -> Vec<u8> {
        [&head[..], &[payload; 8]].concat()
    }

    fn intercepted(pings: &mut Pings, mut input: Vec<u8>) -> Vec<u8> {
        pings.intercept(&mut input);
        input
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_waits_for_much_output_or_for_its_time() {
        let context = &mut Context::from_waker(Waker::noop());
        for (delay, output_bytes) in [(DELAY / 2, OUTPUT_BYTES), (DELAY, 1), (3 * DELAY, 0)] {
            let mut pings = Pings::default();
            assert_eq!(intercepted(&mut pings, frame(PING, 7))[3], UNKNOWN_TYPE);
            assert_eq!(pings.take_answer(100, context), None);
            advance(delay).await;
            assert_eq!(pings.take_answer(output_bytes, context), Some(frame(ANSWER, 7)));
            assert_eq!(pings.take_answer(OUTPUT_BYTES, context), None);
        }
    }

    #[tokio::test]
    async fn a_second_ping_releases_the_first_and_other_frames_pass() {
        let mut pings = Pings::default();
        for other in [frame(ANSWER, 1), frame(PING, 1)[..16].to_vec()] {
            assert_eq!(intercepted(&mut pings, other.clone()), other);
        }
        intercepted(&mut pings, frame(PING, 1));
        assert_eq!(intercepted(&mut pings, frame(PING, 2)), frame(PING, 1));
        let context = &mut Context::from_waker(Waker::noop());
        assert_eq!(pings.take_answer(OUTPUT_BYTES, context), Some(frame(ANSWER, 2)));
    }
}
