//! Reads request bodies and splits them into gRPC messages or JSON objects. All bytes that are read
//! are charged to the connection's memory budget.

use std::error::Error;
use std::io::Read;
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use futures_util::{StreamExt, TryStreamExt};
use http_body_util::{BodyExt, Limited};
use raftwright::budget::{Charge, OverBudget};
use tokio::time::timeout;

use crate::services::charges::Reservation;
use crate::services::long_responses::STALL_MAX;
use crate::services::request_limits::{COPIES, RequestLimits};
use crate::services::{Etcd, REQUEST_TIMEOUT};
use crate::status::{Code, Status};

/// A request above this many bytes waits for its turn before it is received. The client meanwhile
/// sends only as much of it as flow control allows.
const SMALL_BYTES_MAX: usize = 64 * 1024;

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
    reservation: Option<Reservation>,
    etcd: Arc<Etcd>,
}

/// Finds the end of a JSON object whose bytes arrive in pieces.
#[derive(Default)]
struct JsonScanner {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

/// Reads and discards the body of a request that is about to be rejected, up to a size limit and a
/// timeout. Some HTTP/2 clients fail if the response arrives before they have sent the whole
/// request.
pub(super) async fn discard(body: Body) {
    let chunks = Limited::new(body, RequestLimits::DEFAULT.message_bytes()).into_data_stream();
    // Ignore the result, because the request is rejected either way.
    let _request = timeout(REFUSAL_TIMEOUT, chunks.try_for_each(async |_| Ok(()))).await;
}

impl JsonScanner {
    /// Scans the next bytes of a value. Returns how many of them belong to it, if it ends there.
    /// Anything other than an object or array ends early, and is rejected when it is parsed.
    fn find_end(&mut self, bytes: &[u8]) -> Option<usize> {
        for (at, byte) in bytes.iter().enumerate() {
            match (self.is_in_string, byte) {
                _ if self.is_escaped => self.is_escaped = false,
                (true, b'\\') => self.is_escaped = true,
                (_, b'"') => self.is_in_string = !self.is_in_string,
                (false, b'{' | b'[') => self.depth += 1,
                (false, b'}' | b']') => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            if self.depth == 0 {
                return Some(at + 1);
            }
        }
        None
    }
}

impl BodyReader {
    pub(super) fn new(etcd: &Arc<Etcd>, body: Body) -> Self {
        Self {
            body: body.into_data_stream(),
            rest: Bytes::new(),
            charge: etcd.caller.account.empty_charge(),
            reservation: None,
            etcd: Arc::clone(etcd),
        }
    }

    /// Waits until there is memory for a request of `length` bytes. If there is still none after
    /// [`STALL_MAX`], receiving the request fails.
    async fn wait_for_memory(&mut self, length: usize) -> Result<(), OverBudget> {
        if COPIES * length > self.etcd.caller.account.budget().bytes_max() / 2 {
            // This fails, with an error that names the setting.
            return self.charge.resize(COPIES * length);
        }
        let fits = length <= SMALL_BYTES_MAX && self.charge.resize(COPIES * length).is_ok();
        if !fits && self.etcd.caller.account.is_authenticated() {
            let reserve = timeout(STALL_MAX, self.etcd.reserve_request(COPIES * length));
            // Without a reservation, `charge_for` reports the lack of memory.
            self.reservation = Box::pin(reserve).await.ok();
        }
        Ok(())
    }

    /// Lets the next large request in, and moves this one to the connection's own share. A call that
    /// may wait indefinitely must do this.
    pub(super) fn end_turn(&mut self) -> Result<(), OverBudget> {
        let reserved = self.reservation.take().map_or(0, |it| it.charge.bytes());
        self.charge.grow(reserved / COPIES)
    }

    /// Charges the memory for `length` bytes of a request, unless it has been reserved.
    fn charge_for(&mut self, length: usize) -> Result<(), OverBudget> {
        let reserved = self.reservation.as_ref().map_or(0, |it| it.charge.bytes());
        self.charge.resize((COPIES * length).saturating_sub(reserved))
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
    async fn take(&mut self, count: usize) -> Result<Bytes, Status> {
        if count == 0 || self.fill().await? && self.rest.len() >= count {
            self.charge_for(count)?;
            return Ok(self.rest.split_to(count));
        }

        let mut bytes = BytesMut::new();
        while bytes.len() < count && self.fill().await? {
            let piece = self.rest.split_to(self.rest.len().min(count - bytes.len()));
            // The buffer grows by doubling, so its capacity is at most twice its length, which this
            // charge covers.
            self.charge_for(bytes.len() + piece.len())?;
            bytes.put(piece);
        }
        Ok(bytes.freeze())
    }

    /// Reads and decompresses the message of a gRPC call that has a single request.
    pub(super) async fn only_message(&mut self) -> Result<Bytes, Status> {
        let (is_compressed, length) =
            in_time(self.next_head()).await?.ok_or_else(Status::incomplete)?;
        self.wait_for_memory(length).await?;
        in_time(self.message(is_compressed, length)).await
    }

    /// Reads and decompresses the next message of a gRPC stream. Returns `None` at its end.
    pub(super) async fn next_in_stream(&mut self) -> Result<Option<Bytes>, Status> {
        self.charge.set(0);
        let Some((is_compressed, length)) = self.next_head().await? else { return Ok(None) };
        self.message(is_compressed, length).await.map(Some)
    }

    /// Reads whether the next message is compressed, and its length. Returns `None` at the end of
    /// the body.
    async fn next_head(&mut self) -> Result<Option<(bool, usize)>, Status> {
        let mut head = self.take(HEAD_BYTES).await?;
        if head.len() < HEAD_BYTES {
            return Ok(None);
        }
        let (is_compressed, length) = (head.get_u8() != 0, head.get_u32() as usize);
        self.etcd.options.limits.check_message(length)?;
        Ok(Some((is_compressed, length)))
    }

    async fn message(&mut self, is_compressed: bool, length: usize) -> Result<Bytes, Status> {
        let message = self.take(length).await?;
        if message.len() < length {
            return Err(Status::incomplete());
        }
        if !is_compressed {
            return Ok(message);
        }
        // Check and charge the decompressed size before anything is decompressed.
        let plain_length = gzip_length(&message)?;
        self.etcd.options.limits.check_message(plain_length)?;
        self.charge.grow(COPIES * plain_length)?;
        self.etcd.throttle(GZIP_WORK * plain_length).await;
        decompress(&message, plain_length)
    }

    /// Reads the whole body of a JSON request. `length` is its declared length, if it has one.
    pub(super) async fn whole_json(&mut self, length: Option<usize>) -> Result<Bytes, Status> {
        let limits = self.etcd.options.limits;
        self.wait_for_memory(length.unwrap_or(0).min(limits.json_bytes())).await?;
        let json = in_time(self.take(limits.json_bytes() + 1)).await?;
        limits.check_json_length(json.len())?;
        Ok(json)
    }

    /// Reads the next object of a body that is a sequence of JSON objects. Returns `None` at its
    /// end.
    pub(super) async fn next_json(&mut self) -> Result<Option<Bytes>, Status> {
        self.charge.set(0);
        let mut json = BytesMut::new();
        let mut scanner = JsonScanner::default();
        while self.fill().await? {
            if json.is_empty() {
                self.rest.advance(self.rest.len() - self.rest.trim_ascii_start().len());
            }
            let end = scanner.find_end(&self.rest);
            let piece = self.rest.split_to(end.unwrap_or(self.rest.len()));
            self.etcd.options.limits.check_json_length(json.len() + piece.len())?;
            self.charge_for(json.len() + piece.len())?;
            json.put(piece);
            if end.is_some() {
                break;
            }
        }
        Ok((!json.is_empty()).then(|| json.freeze()))
    }
}

/// Limits the time that a client may take to send a part of its request.
async fn in_time<T>(read: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(REQUEST_TIMEOUT, read).await.map_err(|_| Status::incomplete())?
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

fn decompress(message: &[u8], length: usize) -> Result<Bytes, Status> {
    let mut plain = Vec::with_capacity(length);
    // The declared length comes from the client and may be false. Reading one extra byte detects
    // that without decompressing the whole message.
    let read = GzDecoder::new(message).take(length as u64 + 1).read_to_end(&mut plain);
    if read.map_err(Status::malformed)? != length {
        return Err(Status::malformed("the gzip data does not match its declared length"));
    }
    Ok(plain.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_json_object_ends_at_the_same_byte_wherever_it_is_split() {
        let object = br#"{"a":[{"}":"\"}]\\"}],"b":"{"}"#;
        let body = [object, &b"{}"[..]].concat();
        for at in 0..object.len() {
            let mut scanner = JsonScanner::default();
            assert_eq!(scanner.find_end(&body[..at]), None);
            assert_eq!(scanner.find_end(&body[at..]), Some(object.len() - at));
        }
    }
}
