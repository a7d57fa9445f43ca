//! Reads request bodies and splits them into gRPC messages or JSON objects. All bytes that are read
//! are charged to the connection's account.

use std::future::poll_fn;
use std::io::Read;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use futures_util::{StreamExt, TryStreamExt};
use http_body_util::{BodyExt, Limited};
use raftwright::internal::budget::{Budget, Charge};
use raftwright_handlers::REQUEST_TIMEOUT;
use raftwright_handlers::status::{Code, Status};
use tokio::time::{Instant, timeout};

use crate::services::connection::Connection;
use crate::services::request_limits::RequestLimits;

/// Size of the header that precedes each gRPC message: a compression flag (1 byte) and the length
/// (4 bytes).
const HEAD_BYTES: usize = 5;

/// The smallest flow-control window of a request, in bytes.
const WINDOW_MIN: usize = 64 * 1024;

/// How long the memory for the whole of an admitted request stays reserved. A slower upload then holds
/// only what it has sent, so that other calls do not wait at its speed.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The work metered for each decompressed byte, as a multiple of the work to copy a byte.
const GZIP_WORK: usize = 4;

/// How long to wait for the rest of a request that is being rejected. A limit is needed because the
/// body of a streaming call never finishes.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads the body of a request and charges its memory to the connection.
pub(super) struct BodyReader {
    body: BodyDataStream,
    /// Bytes that have arrived but have not been consumed yet.
    rest: Bytes,
    /// The memory charged for the most recently returned bytes.
    charge: Charge,
    /// `true` if the request has waited for its turn, and `charge` covers all of it.
    is_admitted: bool,
    connection: Arc<Connection>,
}

/// Finds the end of a JSON object whose bytes arrive in pieces.
#[derive(Default)]
struct JsonScanner {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

/// Returns the HTTP/2 flow-control window of a request, in bytes.
///
/// A waiting request holds up to one window, so the budget has room for several hundred. On a member
/// with 1 GiB, the window is about 700 KiB, and a request of 1 MiB takes two round trips.
#[must_use]
pub fn request_window(budget: &Budget) -> usize {
    (budget.bytes_max() / 640).clamp(WINDOW_MIN, 2 << 20)
}

/// Reads and discards the body of a request that is about to be rejected, up to a size limit and a
/// timeout. Some HTTP/2 clients fail if the response arrives before they have sent the whole
/// request.
pub(super) async fn discard(body: Body) {
    let chunks = Limited::new(body, RequestLimits::DEFAULT.message_bytes()).into_data_stream();
    // Ignore the result, because the request is rejected either way.
    let _request = timeout(REJECTION_TIMEOUT, chunks.try_for_each(async |_| Ok(()))).await;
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
    pub(super) fn new(connection: &Arc<Connection>, body: Body) -> Self {
        Self {
            body: body.into_data_stream(),
            rest: Bytes::new(),
            charge: connection.caller.charge(0),
            is_admitted: false,
            connection: Arc::clone(connection),
        }
    }

    /// Waits until there is memory for a request of `length` bytes. The client meanwhile fills its
    /// window, and the request is rejected if there is no memory even for that.
    async fn wait_for_turn(&mut self, length: usize) -> Result<(), Status> {
        self.charge.await_client(false);
        let account = &self.connection.caller.account;
        let mut admit = Box::pin(account.admit(length));
        // Each piece that arrives wakes this call.
        let admitted = poll_fn(|context| {
            account.check_room(0)?;
            admit.as_mut().poll(context).map(Ok::<_, Status>)
        });
        self.charge = admitted.await?;
        self.charge.await_client(true);
        self.is_admitted = true;
        Ok(())
    }

    /// Runs the `call` for the request that has been read, and then releases the request's memory.
    ///
    /// Other large requests wait for that memory. A call such as `Lock` may never finish, so they
    /// stop waiting for it after [`REQUEST_TIMEOUT`].
    pub(super) async fn run<F: Future>(mut self, mut call: Pin<&mut F>) -> F::Output {
        if self.is_admitted {
            if let Ok(result) = Box::pin(timeout(REQUEST_TIMEOUT, call.as_mut())).await {
                return result;
            }
            self.charge = self.connection.caller.charge(self.charge.bytes());
        }
        call.await
    }

    /// Waits until `rest` is not empty. Returns `false` at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.rest.is_empty() {
            // Even when empty, the old slice keeps its whole buffer alive, so release it before
            // waiting.
            self.rest = Bytes::new();
            let Some(next) = self.body.next().await else { return Ok(false) };
            self.rest = next.map_err(|_disconnected| Status::incomplete())?;
            self.charge.count_transferred(self.rest.len());
        }
        Ok(true)
    }

    /// Reads `count` bytes, or fewer if the body finishes first. The bytes are copied only if they
    /// arrive in several pieces.
    ///
    /// A request that is larger than `window` may have to wait for its turn. Waiting would save no
    /// memory for a smaller one, because its client can send all of it anyway.
    async fn take(&mut self, count: usize, window: usize) -> Result<Bytes, Status> {
        if count == 0 || self.fill().await? && self.rest.len() >= count {
            self.charge.raise_to(count)?;
            return Ok(self.rest.split_to(count));
        }
        let mut may_wait = count > window && self.connection.caller.account.is_authenticated();
        let (mut bytes, mut admitted_at) = (Vec::new(), None);
        self.charge.await_client(true);
        while bytes.len() < count && self.fill().await? {
            // A client must send a part of its request first, or announcing requests would be
            // enough to make others wait.
            if may_wait
                && bytes.len() > window / 8
                && self.connection.caller.account.may_wait(count)
            {
                self.wait_for_turn(count).await?;
                (may_wait, admitted_at) = (false, Some(Instant::now()));
            }
            if admitted_at.take_if(|at| at.elapsed() >= RESERVATION_TIMEOUT).is_some() {
                (self.charge, self.is_admitted) =
                    (self.connection.caller.charge(bytes.capacity()), false);
                self.charge.await_client(true);
            }
            let piece = self.rest.split_to(self.rest.len().min(count - bytes.len()));
            if bytes.len() + piece.len() > bytes.capacity() {
                let capacity = count.min(2 * bytes.len() + piece.len());
                self.charge.raise_to(capacity)?;
                bytes.reserve_exact(capacity - bytes.len());
            }
            bytes.put(piece);
        }
        self.charge.await_client(false);
        Ok(bytes.into())
    }

    /// Reads and decompresses the message of a gRPC call that has a single request.
    pub(super) async fn only_message(&mut self) -> Result<Bytes, Status> {
        let window = request_window(self.connection.caller.budget());
        let (message, plain_length) = self.message(window).await?.ok_or_else(Status::incomplete)?;
        let Some(plain_length) = plain_length else { return Ok(message) };
        self.connection.caller.throttle(GZIP_WORK * plain_length).await;
        decompress(&message, plain_length)
    }

    /// Reads and decompresses the next message of a gRPC stream. Returns `None` at its end.
    pub(super) async fn next_in_stream(&mut self) -> Result<Option<Bytes>, Status> {
        self.charge.set(0);
        // The stream has been admitted already, so its messages never wait.
        let Some((message, plain_length)) = self.message(usize::MAX).await? else {
            return Ok(None);
        };
        let Some(plain_length) = plain_length else { return Ok(Some(message)) };
        self.connection.caller.add_work(GZIP_WORK * plain_length).await;
        decompress(&message, plain_length).map(Some)
    }

    /// Reads the next message. If it is compressed, also returns its decompressed length.
    async fn message(&mut self, window: usize) -> Result<Option<(Bytes, Option<usize>)>, Status> {
        let mut head = self.take(HEAD_BYTES, window).await?;
        if head.len() < HEAD_BYTES {
            return Ok(None);
        }
        let (is_compressed, length) = (head.get_u8() != 0, head.get_u32() as usize);
        self.connection.etcd.options.limits.check_message(length)?;
        let message = self.take(length, window).await?;
        if message.len() < length {
            return Err(Status::incomplete());
        }
        if !is_compressed {
            return Ok(Some((message, None)));
        }
        // Check and charge the decompressed size before anything is decompressed.
        let plain_length = gzip_length(&message)?;
        self.connection.etcd.options.limits.check_message(plain_length)?;
        self.charge.raise_to(length + plain_length)?;
        Ok(Some((message, Some(plain_length))))
    }

    /// Reads the whole body of a JSON request. `length` is its declared length, if it has one.
    pub(super) async fn whole_json(&mut self, length: Option<usize>) -> Result<Bytes, Status> {
        let limits = self.connection.etcd.options.limits;
        // Asking for one more byte finds the end of the body.
        let count = length.unwrap_or(usize::MAX).min(limits.json_bytes()) + 1;
        // Most JSON clients use HTTP/1.1, where the rest of a waiting request stays in the socket.
        // Without a length, there is nothing to reserve.
        let json = self.take(count, length.map_or(usize::MAX, |_| WINDOW_MIN)).await?;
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
            self.connection.etcd.options.limits.check_json_length(json.len() + piece.len())?;
            json.put(piece);
            self.charge.raise_to(json.capacity())?;
            self.charge.await_client(end.is_none() && !json.is_empty());
            if end.is_some() {
                break;
            }
        }
        Ok((!json.is_empty()).then(|| json.freeze()))
    }
}

/// Returns the decompressed length that a gzip message declares in its last four bytes. Fails if
/// the message does not start with gzip's magic number.
fn gzip_length(message: &[u8]) -> Result<usize, Status> {
    let Some(length) = message.last_chunk().filter(|_| message.starts_with(&[0x1f, 0x8b])) else {
        let text = "unsupported compression; use gzip or no compression";
        return Err(Status::rejection(Code::Unimplemented, text));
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
