//! Reads request bodies and splits them into gRPC messages. All bytes that are read are charged to
//! the connection's memory budget.

use std::error::Error;
use std::io::Read;
use std::iter::successors;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use futures_util::{StreamExt, TryStreamExt};
use http_body_util::{BodyExt, Limited};
use raftwright::budget::{Charge, OverBudget};
use tokio::time::timeout;

use crate::services::request_limits::{COPIES, RequestLimits};
use crate::services::{Etcd, REQUEST_TIMEOUT};
use crate::status::{Code, Status};

/// Maximum size of one request on a stream, in bytes. This is enough for two keys and a few small
/// fields.
const STREAMED_BYTES_MAX: usize = 64 * 1024;

/// Size of the header that precedes each gRPC message: a compression flag (1 byte) and the length
/// (4 bytes).
const HEAD_BYTES: usize = 5;

/// The work metered for each decompressed byte, as a multiple of the work to copy a byte.
const GZIP_WORK: usize = 4;

/// How long to wait for the rest of a request that is being rejected. A limit is needed because the
/// body of a streaming call never finishes.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads the body of a request and charges its memory to the connection.
pub(super) struct BodyReader {
    body: BodyDataStream,
    /// Bytes that have arrived but have not been consumed yet.
    rest: Bytes,
    /// The memory charged for the most recently returned bytes.
    charge: Charge,
    limits: RequestLimits,
}

/// A gRPC message as it arrived, possibly still compressed.
struct RawMessage {
    bytes: Bytes,
    /// The length after decompression, or `None` if the message is not compressed.
    plain_length: Option<usize>,
}

/// Reads and discards the body of a request that is about to be rejected, up to a size limit and a
/// timeout. Some HTTP/2 clients fail if the response arrives before they have sent the whole
/// request.
pub(super) async fn discard(body: Body) {
    let chunks = Limited::new(body, RequestLimits::DEFAULT.message_bytes()).into_data_stream();
    // Ignore the result, because the request is rejected either way.
    let _request = timeout(REFUSAL_TIMEOUT, chunks.try_for_each(async |_| Ok(()))).await;
}

impl BodyReader {
    pub(super) fn new(etcd: &Etcd, body: Body) -> Self {
        let charge = etcd.caller.account.empty_charge();
        Self {
            body: body.into_data_stream(),
            rest: Bytes::new(),
            charge,
            limits: etcd.options.limits,
        }
    }

    /// Waits until `rest` is not empty. Returns `false` at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.rest.is_empty() {
            // Even when empty, the old slice keeps its whole buffer alive, so release it before
            // waiting.
            self.rest = Bytes::new();
            let Some(next) = self.body.next().await else { return Ok(false) };
            self.rest = next.map_err(|error| {
                // Each layer of the body wraps the error once more.
                let mut causes = successors(error.source(), |&cause| cause.source());
                let over = causes.find_map(|cause| cause.downcast_ref::<OverBudget>());
                over.map_or_else(Status::incomplete, |over| Status::from(*over))
            })?;
        }
        Ok(true)
    }

    /// Reads `count` bytes, or fewer if the body finishes first. The bytes are copied only if they
    /// arrive in several pieces.
    pub(super) async fn take(&mut self, count: usize) -> Result<Bytes, Status> {
        if count == 0 || self.fill().await? && self.rest.len() >= count {
            self.charge.resize(COPIES * count)?;
            return Ok(self.rest.split_to(count));
        }

        let mut bytes = BytesMut::new();
        while bytes.len() < count && self.fill().await? {
            let piece = self.rest.split_to(self.rest.len().min(count - bytes.len()));
            // The buffer grows by doubling, so its capacity is at most twice its length, which this
            // charge covers.
            self.charge.resize(COPIES * (bytes.len() + piece.len()))?;
            bytes.put(piece);
        }
        Ok(bytes.freeze())
    }

    /// Reads and decompresses the message of a call that has a single request.
    pub(super) async fn only_message(&mut self, etcd: &Etcd) -> Result<Bytes, Status> {
        let read = async {
            let message = self.next_frame().await?.ok_or_else(Status::incomplete)?;
            etcd.throttle(GZIP_WORK * message.plain_length.unwrap_or(0)).await;
            decompress(message)
        };
        let message = timeout(REQUEST_TIMEOUT, read).await.map_err(|_| Status::incomplete())??;
        etcd.counters.count_received(message.len());
        Ok(message)
    }

    /// Reads and decompresses the next message of a client stream. Returns `None` at the end of the
    /// stream.
    pub(super) async fn next_in_stream(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(message) = self.next_frame().await? else { return Ok(None) };
        if message.plain_length.unwrap_or(message.bytes.len()) > STREAMED_BYTES_MAX {
            return Err(Status::too_large("a request on a stream exceeds the limit of 64 KiB"));
        }
        decompress(message).map(Some)
    }

    /// Reads the next message without decompressing it. Returns `None` at the end of the body.
    async fn next_frame(&mut self) -> Result<Option<RawMessage>, Status> {
        self.charge.set(0);
        let mut head = self.take(HEAD_BYTES).await?;
        if head.len() < HEAD_BYTES {
            return Ok(None);
        }
        let is_compressed = head.get_u8() != 0;
        let length = head.get_u32() as usize;
        self.limits.check_message(length)?;

        let message = self.take(length).await?;
        if message.len() < length {
            return Err(Status::incomplete());
        }

        // Check and charge the decompressed size before anything is decompressed.
        let plain_length = if is_compressed { Some(gzip_length(&message)?) } else { None };
        self.limits.check_message(plain_length.unwrap_or(0))?;
        self.charge.grow(COPIES * plain_length.unwrap_or(0))?;
        Ok(Some(RawMessage { bytes: message, plain_length }))
    }
}

/// Returns the decompressed length that a gzip message declares in its last four bytes. Fails if
/// the message does not start with gzip's magic number.
fn gzip_length(message: &[u8]) -> Result<usize, Status> {
    let Some(length) = message.last_chunk().filter(|_| message.starts_with(&[0x1f, 0x8b])) else {
        let text = "unsupported compression; use gzip or no compression";
        return Err(Status::refusal(Code::Unimplemented, text));
    };
    Ok(u32::from_le_bytes(*length) as usize)
}

fn decompress(message: RawMessage) -> Result<Bytes, Status> {
    let Some(length) = message.plain_length else { return Ok(message.bytes) };
    let mut plain = Vec::with_capacity(length);
    // The declared length comes from the client and may be false. Reading one extra byte detects
    // that without decompressing the whole message.
    let read = GzDecoder::new(&*message.bytes).take(length as u64 + 1).read_to_end(&mut plain);
    if read.map_err(Status::malformed)? != length {
        return Err(Status::malformed("the gzip data does not match its declared length"));
    }
    Ok(plain.into())
}
