//! A socket wrapper that batches the I/O of an HTTP/2 connection into rounds.
//!
//! The `h2` library flushes after almost every response, which would cost one system call each.
//! This wrapper ignores those flushes, buffers all output of a round, and writes it when the round
//! finishes.
//!
//! It also applies backpressure. Each round reads a limited number of bytes, and nothing is read
//! while the client is not reading its responses.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use raftwright::budget::{Account, Charge};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::server_name::NameCorrection;
use super::stream::Stream;

/// A round stops reading once it has read this many bytes. The busy connections of a thread share this
/// amount, down to the minimum, so that another connection does not wait for a full round of each.
const ROUND_BYTES: usize = 128 * 1024;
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
    /// Each busy connection holds a clone, so the reference count tells their number.
    static BUSY: Arc<()> = Arc::default();
}

/// A shared handle to the socket. `h2` owns one clone, and the connection's loop owns another.
#[derive(Clone)]
pub(super) struct Socket(Arc<Mutex<State>>);

struct State {
    stream: Box<dyn Stream>,
    names: NameCorrection,
    /// How many bytes this round has read.
    read: usize,
    /// Set if the last round has left input unread, or was longer than a short round.
    busy: Option<Arc<()>>,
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
    let share = ROUND_BYTES / BUSY.with(Arc::strong_count);
    share.clamp(ROUND_BYTES_MIN, if is_short { SHORT_ROUND_BYTES } else { ROUND_BYTES })
}

impl Socket {
    pub(super) fn new(stream: Box<dyn Stream>, account: &Arc<Account>) -> Self {
        Self(Arc::new(Mutex::new(State {
            stream,
            names: NameCorrection::new(),
            read: 0,
            busy: None,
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

    /// Writes the output of the current round and starts the next round.
    pub(super) fn end_round(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state();
        let was_held_back = std::mem::take(&mut state.is_held_back) || state.is_blocked;
        let is_busy = std::mem::take(&mut state.read) > SHORT_ROUND_BYTES || was_held_back;
        state.busy = None;
        ready!(state.poll_send(context))?;
        state.busy = is_busy.then(|| BUSY.with(Arc::clone));
        if is_busy {
            // More input may be waiting. If not, the next round ends the busy state.
            context.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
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
        // No waker needs to be registered, because `end_round` wakes the task in both cases.
        let quota = round_bytes(state.charge.account()).saturating_sub(state.read);
        if quota == 0 || state.is_blocked || state.is_held_back {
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
        state.names.correct(read);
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
        Poll::Ready(Ok(count))
    }

    /// Does nothing. The output is flushed by [`Socket::end_round`].
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state();
        ready!(state.poll_send(context))?;
        Pin::new(&mut state.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt;
    use raftwright::budget::Budget;
    use tokio::io::{AsyncReadExt, join, repeat, sink};
    use tokio::task::unconstrained;

    use super::*;

    /// Runs a round that reads as much as it may, and returns the number of bytes.
    async fn read_round(socket: &mut Socket) -> usize {
        let mut bytes = 0;
        while let Some(count) = unconstrained(socket.read(&mut [0; 4096])).now_or_never() {
            bytes += count.unwrap();
        }
        poll_fn(|context| socket.end_round(context)).await.unwrap();
        bytes
    }

    #[tokio::test]
    async fn rounds_are_short_only_while_many_connections_are_busy() {
        let account = Budget::new(1 << 30, usize::MAX).account();
        let flood = || Socket::new(Box::new(join(repeat(0), sink())), &account);
        let mut sockets: Vec<_> = (0..300).map(|_| flood()).collect();
        for socket in &mut sockets {
            read_round(socket).await;
        }
        assert_eq!(read_round(&mut flood()).await, ROUND_BYTES_MIN);

        // The connections stay open, but have rounds without input.
        for socket in &sockets {
            poll_fn(|context| socket.end_round(context)).await.unwrap();
        }
        assert_eq!(read_round(&mut flood()).await, ROUND_BYTES);
    }
}
