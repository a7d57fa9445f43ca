//! The byte stream that an HTTP connection runs on.

use std::io::{IoSlice, Result};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use raftwright::budget::{Account, Charge};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::HEADER_BYTES_MAX;

/// A TCP or Unix stream, with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Charges an HTTP/1.1 connection for its read buffer, which grows by doubling until it holds the
/// headers of a request, and never shrinks.
pub(super) struct ChargedReads<S> {
    stream: S,
    /// Bytes that have arrived since the last response.
    request_bytes: usize,
    charge: Charge,
}

impl<S> ChargedReads<S> {
    pub(super) fn new(stream: S, account: &Arc<Account>) -> Self {
        Self { stream, request_bytes: 0, charge: account.charge(0) }
    }
}

impl<S: Stream> AsyncRead for ChargedReads<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        let Self { stream, request_bytes, charge } = &mut *self;
        let before = buffer.filled().len();
        ready!(Pin::new(stream).poll_read(context, buffer))?;
        *request_bytes = HEADER_BYTES_MAX.min(*request_bytes + buffer.filled().len() - before);
        charge.set(charge.bytes().max(2 * *request_bytes));
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncWrite for ChargedReads<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        self.request_bytes = 0;
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
