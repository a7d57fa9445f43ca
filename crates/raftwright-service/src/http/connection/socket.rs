//! The socket of an HTTP/2 connection, which works in rounds.
//!
//! `h2` flushes after nearly every response. Here all output of a round is collected, and leaves in one write. A round
//! reads only so much, and nothing while the client does not read, or is held back.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use raftwright::budget::Charge;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::server_name::NameCorrection;
use super::stream::Stream;

/// Bytes after which a round reads no more.
const ROUND_BYTES: usize = 128 * 1024;

/// Bytes of output that are collected, and the same for a connection that has no room for them in the budget.
const OUTPUT_BYTES: usize = 256 * 1024;
const SMALL_OUTPUT_BYTES: usize = 4 * 1024;

thread_local! {
    /// Buffer for the output of whichever connection has its round. Idle connections have none.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The socket. `h2` has one clone, and the loop of the connection another.
#[derive(Clone)]
pub(super) struct Socket(Arc<Mutex<State>>);

struct State {
    stream: Box<dyn Stream>,
    names: NameCorrection,
    /// Bytes that this round may still read.
    quota: usize,
    may_read: bool,
    output: Vec<u8>,
    /// Bytes of `output` that the stream has taken.
    written: usize,
    /// The stream did not take all output.
    is_blocked: bool,
    charge: Charge,
}

impl Socket {
    pub(super) fn new(stream: Box<dyn Stream>, charge: Charge) -> Self {
        let names = NameCorrection::new();
        let output = Vec::new();
        let state = State {
            stream,
            names,
            quota: ROUND_BYTES,
            may_read: true,
            output,
            written: 0,
            is_blocked: false,
            charge,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps this round from reading.
    pub(super) fn skip_reading(&self) {
        self.state().may_read = false;
    }

    /// Writes the output of this round, and begins the next.
    pub(super) fn end_round(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state();
        let was_held_back = state.quota == 0 || state.is_blocked;
        state.quota = ROUND_BYTES;
        state.may_read = true;
        ready!(state.poll_send(context))?;
        if was_held_back {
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
        while let Some(rest @ [_, ..]) = self.output.get(self.written..) {
            match ready!(Pin::new(&mut self.stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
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
        self.charge.set(0);
        Poll::Ready(Ok(()))
    }

    fn take_buffer(&mut self) {
        if self.charge.resize(OUTPUT_BYTES).is_ok() {
            self.output = SPARE.take();
            self.output.reserve_exact(OUTPUT_BYTES);
        } else {
            self.output.reserve_exact(SMALL_OUTPUT_BYTES);
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let state = &mut *self.state();
        if !state.may_read {
            return Poll::Pending;
        }
        // The end of the round wakes the task in both cases.
        if state.quota == 0 || state.is_blocked {
            state.quota = 0;
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut state.stream).poll_read(context, buffer))?;
        let read = buffer.filled_mut().get_mut(before..).unwrap_or_default();
        state.quota = state.quota.saturating_sub(read.len());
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

    /// Does nothing: the end of the round flushes.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state();
        ready!(state.poll_send(context))?;
        Pin::new(&mut state.stream).poll_shutdown(context)
    }
}
