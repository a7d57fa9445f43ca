//! A socket wrapper that batches the I/O of an HTTP/2 connection into rounds.
//!
//! The `h2` library flushes after almost every response, which would cost one system call each.
//! This wrapper ignores those flushes, buffers all output of a round, and writes it when the round
//! finishes.
//!
//! It also applies backpressure. Each round reads a limited number of bytes, and nothing is read
//! while the client is not reading its responses.
//!
//! A connection with much input is *busy*, and must wait for a turn before it reads more. Only a few
//! busy connections are runnable at once, so a lease renewal on another connection waits for a few
//! rounds even if thousands of connections flood the thread.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use raftwright::internal::budget::{Account, Charge};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use super::pings::Pings;
use super::server_name::NameCorrection;
use super::stream::Stream;

/// A round stops reading once it has read this many bytes. The busy connections of a thread share this
/// amount, down to the minimum, so that none waits for a full round of each of the others.
pub(super) const ROUND_BYTES: usize = 128 * 1024;
const ROUND_BYTES_MIN: usize = 512;

/// The limit while requests are likely to be rejected. A full round could hold 9,000 tiny requests, which
/// take memory until then.
const SHORT_ROUND_BYTES: usize = 2 * 1024;

/// The size of the output buffer, and the smaller size that is used if there is no spare
/// memory.
const OUTPUT_BYTES: usize = 256 * 1024;
const SMALL_OUTPUT_BYTES: usize = 16 * 1024;

thread_local! {
    /// A reusable output buffer, which is lent to the connection whose round is running. Idle
    /// connections hold no buffer.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    /// The turns of the busy connections. Each of them holds a clone, so the reference count tells
    /// their number.
    static TURNS: Arc<Semaphore> = Arc::new(Semaphore::new(8));
}

/// A shared handle to the socket. `h2` owns one clone, and the connection's loop owns another.
#[derive(Clone)]
pub(super) struct Socket(Arc<Mutex<State>>);

struct State {
    stream: Box<dyn Stream>,
    names: NameCorrection,
    pings: Pings,
    /// How many bytes this round has read.
    read: usize,
    /// How many bytes of output this round has produced.
    produced: usize,
    /// Set while the connection is busy.
    turn: Option<MaybeDone<BoxFuture<'static, Result<OwnedSemaphorePermit, AcquireError>>>>,
    /// Set if this round has left input unread.
    is_held_back: bool,
    output: Vec<u8>,
    /// How many bytes of `output` have been written to the stream.
    written: usize,
    /// Set while the stream has not accepted all output, because the client is not reading.
    is_blocked: bool,
    charge: Charge,
}

fn round_bytes(account: &Account) -> usize {
    let is_short = !account.is_authenticated() || account.budget().is_nearly_full();
    let share = ROUND_BYTES / TURNS.with(Arc::strong_count);
    share.clamp(ROUND_BYTES_MIN, if is_short { SHORT_ROUND_BYTES } else { ROUND_BYTES })
}

impl Socket {
    pub(super) fn new(stream: Box<dyn Stream>, account: &Arc<Account>) -> Self {
        Self(Arc::new(Mutex::new(State {
            stream,
            names: NameCorrection::new(),
            pings: Pings::default(),
            read: 0,
            produced: 0,
            turn: None,
            is_held_back: false,
            output: Vec::new(),
            written: 0,
            is_blocked: false,
            charge: account.charge(0),
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how many bytes of output the current round has produced.
    pub(super) fn produced(&self) -> usize {
        self.state().produced
    }

    /// Writes the output of the current round and starts the next round.
    pub(super) fn end_round(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state();
        let produced = std::mem::take(&mut state.produced);
        // Only a blocked stream makes `h2` stop within a frame. This task runs again once it is unblocked.
        if !state.is_blocked
            && let Some(answer) = state.pings.take_answer(produced, context)
        {
            state.output.reserve_exact(answer.len());
            state.output.extend(answer);
        }
        let was_held_back = std::mem::take(&mut state.is_held_back) || state.is_blocked;
        let has_read_much = std::mem::take(&mut state.read) > SHORT_ROUND_BYTES;
        // A turn ends with its round, and a client that does not read loses its place in the queue.
        let place = state.turn.take().filter(|turn| matches!(turn, MaybeDone::Future(_)));
        ready!(state.poll_send(context))?;
        if was_held_back || has_read_much || place.is_some() {
            let enqueue = || maybe_done(TURNS.with(Arc::clone).acquire_owned().boxed());
            ready!(state.turn.insert(place.unwrap_or_else(enqueue)).poll_unpin(context));
            context.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    /// Gives up the connection's turn, because it will run no more rounds.
    pub(super) fn leave_queue(&self) {
        self.state().turn = None;
    }
}

impl State {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.output.is_empty() {
            return Poll::Ready(Ok(()));
        }
        self.is_blocked = true;
        self.charge.await_client(true);
        while let Some(rest @ [_, ..]) = self.output.get(self.written..) {
            match ready!(Pin::new(&mut self.stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => {
                    self.written += count;
                    self.charge.count_transferred(count);
                }
            }
        }
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        let mut buffer = std::mem::take(&mut self.output);
        if buffer.capacity() >= OUTPUT_BYTES {
            buffer.clear();
            SPARE.set(buffer);
        }
        self.written = 0;
        self.is_blocked = false;
        self.charge.await_client(false);
        self.charge.set(0);
        Poll::Ready(Ok(()))
    }

    fn take_buffer(&mut self) {
        if self.charge.account().budget().spare_bytes() >= OUTPUT_BYTES {
            self.output = SPARE.take();
            self.output.reserve_exact(OUTPUT_BYTES);
        } else {
            self.output.reserve_exact(SMALL_OUTPUT_BYTES);
        }
        self.charge.set(self.output.capacity());
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let state = &mut *self.state();
        // No waker needs to be registered, because `end_round` wakes the task in all these cases.
        let quota = round_bytes(state.charge.account()).saturating_sub(state.read);
        let awaits_turn = matches!(state.turn, Some(MaybeDone::Future(_)));
        state.is_held_back |= state.pings.is_urgent();
        if quota == 0 || awaits_turn || state.is_blocked || state.is_held_back {
            state.is_held_back = true;
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let stream = Pin::new(&mut state.stream);
        if quota < buffer.remaining() {
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(quota));
            ready!(stream.poll_read(context, &mut part))?;
            let count = part.filled().len();
            buffer.advance(count);
        } else {
            ready!(stream.poll_read(context, buffer))?;
        }
        let read = buffer.filled_mut().get_mut(before..).unwrap_or_default();
        state.read += read.len();
        state.names.correct(read, |frame| state.pings.intercept(frame));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let state = &mut *self.state();
        if state.output.len() == state.output.capacity() {
            ready!(state.poll_send(context))?;
            state.take_buffer();
        }
        let count = bytes.len().min(state.output.capacity() - state.output.len());
        state.output.extend_from_slice(&bytes[..count]);
        state.produced += count;
        Poll::Ready(Ok(count))
    }

    /// Does nothing. The output is flushed by [`Socket::end_round`].
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = &mut *self.state();
        if !state.is_blocked {
            state.output.extend(state.pings.take_last_answer().unwrap_or_default());
        }
        ready!(state.poll_send(context))?;
        Pin::new(&mut state.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use raftwright::internal::budget::Budget;
    use tokio::io::{AsyncReadExt, join, repeat, sink};
    use tokio::task::unconstrained;

    use super::*;

    /// Runs a round that reads as much as it may, and returns the number of bytes.
    fn read_round(socket: &mut Socket) -> usize {
        let mut bytes = 0;
        while let Some(count) = socket.read(&mut [0; 4096]).now_or_never() {
            bytes += count.unwrap();
        }
        poll_fn(|context| socket.end_round(context)).now_or_never();
        bytes
    }

    #[tokio::test]
    async fn busy_connections_take_turns_and_others_do_not_wait_for_them() {
        let account = Budget::new(1 << 30, usize::MAX).account();
        let flood = || Socket::new(Box::new(join(repeat(0), sink())), &account);
        let test = async {
            let mut sockets: Vec<_> = (0..300).map(|_| flood()).collect();
            assert!(sockets.iter_mut().all(|socket| read_round(socket) > 0));
            assert_eq!(read_round(&mut sockets[8]), 0, "the first eight have the turns");
            assert_eq!(read_round(&mut flood()), ROUND_BYTES_MIN);

            assert_eq!(read_round(&mut sockets[0]), ROUND_BYTES_MIN);
            // The turn is noticed at the end of a round.
            assert_eq!([0, 1].map(|_| read_round(&mut sockets[8])), [0, ROUND_BYTES_MIN]);

            sockets.iter().for_each(Socket::leave_queue);
            assert_eq!(read_round(&mut flood()), ROUND_BYTES);
        };
        unconstrained(test).await;
    }
}
