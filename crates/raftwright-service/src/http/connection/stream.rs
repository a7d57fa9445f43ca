//! The byte stream that an HTTP connection runs on.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use raftwright::budget::Charge;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{InspectReader, InspectWriter};

use super::HEADER_BYTES_MAX;

/// A TCP or Unix stream, with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Charges an HTTP/1.1 connection for its read buffer, which grows by doubling until it holds the
/// headers of a request, and never shrinks.
pub(super) fn charge_reads(stream: impl Stream, mut charge: Charge) -> impl Stream {
    // The bytes that have arrived since the last response.
    let request_bytes = Arc::new(AtomicUsize::new(0));
    let on_write = {
        let request_bytes = Arc::clone(&request_bytes);
        move |_: &[u8]| request_bytes.store(0, Relaxed)
    };
    let on_read = move |read: &[u8]| {
        let bytes = request_bytes.fetch_add(read.len(), Relaxed) + read.len();
        charge.set(charge.bytes().max(2 * bytes.min(HEADER_BYTES_MAX)));
    };
    InspectWriter::new(InspectReader::new(stream, on_read), on_write)
}
