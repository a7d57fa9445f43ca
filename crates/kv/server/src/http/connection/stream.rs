//! The byte stream that an HTTP connection runs on.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use raftwright::internal::budget::{Account, Charge};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{InspectReader, InspectWriter};

use super::HEADER_BYTES_MAX;

/// The memory of a TLS handshake before any input, and with the longest message that `rustls` buffers.
const HANDSHAKE_BYTES_MIN: usize = 8 * 1024;
const HANDSHAKE_BYTES_MAX: usize = 64 * 1024;

/// A TCP or Unix stream, with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Charges a TLS handshake for the bytes that it has received and for their decoded form, until the
/// returned charge is dropped.
pub(super) fn charge_handshake<S: Stream>(
    stream: S,
    account: &Arc<Account>,
) -> (impl Stream + use<S>, Arc<Mutex<Charge>>) {
    let charge = Arc::new(Mutex::new(account.charge(HANDSHAKE_BYTES_MIN)));
    let handshake = Arc::downgrade(&charge);
    let on_read = move |read: &[u8]| {
        let Some(charge) = handshake.upgrade() else { return };
        let charge = &mut *charge.lock().unwrap_or_else(PoisonError::into_inner);
        charge.set(HANDSHAKE_BYTES_MAX.min(charge.bytes() + 2 * read.len()));
    };
    (InspectReader::new(stream, on_read), charge)
}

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
