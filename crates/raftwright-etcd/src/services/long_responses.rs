//! Sends large responses in chunks, and limits the memory that a slow client can pin.
//!
//! A response refers to the store's records instead of copying them. Those records need no extra
//! memory while the store's history still contains them. After the history is compacted, the
//! response alone keeps them alive, so they are charged to the connection. For example, with an
//! in-memory store:
//!
//! 1. A client reads 100 MiB at revision 50. Its connection is charged for three chunks of about 64
//!    KiB, plus 32 bytes per record.
//! 2. The history is compacted beyond revision 50 while 60 MiB are still unsent.
//! 3. The connection is now charged for those 60 MiB. If they exceed its budget, the response
//!    expires, and the call fails.
//!
//! A response also expires if its client reads nothing for [`STALL_MAX`].
//!
//! Records on disk are read one batch at a time while the client consumes the response. The read
//! view that this requires pins old files and memtables, so the client also has to keep up a
//! minimum rate. It gets [`STALL_MAX`], plus 1 s for every 128 KiB that it has received.

use std::future::ready;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::{Buf, BufMut};
use futures_util::{Stream, TryStreamExt, stream};
use raftwright::budget::Charge;
use raftwright_store::{BATCH_BYTES, Batch, ReadError, ReadMode};
use tokio::time::Instant;

use crate::locked;
use crate::message::{Chunk, Kind, Message};
use crate::services::Etcd;
use crate::services::view::{VIEW_BYTES, extra_time_for, mode_for};
use crate::status::{Code, Status};
use crate::unread::Unread;

/// A response expires if its client reads nothing for this long.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(60);

/// Maximum number of chunks per response that have been encoded but not yet written to the socket.
const CHUNKS_IN_FLIGHT: usize = 3;

/// Bytes of memory per record or event for the references that a response holds, allowing for the
/// spare capacity of a `Vec`.
const ITEM_BYTES: usize = 32;

/// Tracks all long responses that a server is currently sending.
#[derive(Debug, Default)]
pub(crate) struct LongResponses(Mutex<Vec<Weak<Mutex<Option<Unsent>>>>>);

/// The part of a response that has not been sent yet.
#[derive(Debug)]
struct Unsent {
    message: Message,
    charge: Charge,
    last_read: Instant,
    /// When the response was started, and its original length in bytes.
    began: Instant,
    full_len: usize,
}

impl LongResponses {
    /// Drops the responses that have expired, and stops tracking those that have finished. `oldest`
    /// is the oldest revision in the store's history.
    pub(crate) fn expire(&self, oldest: u64) {
        locked(&self.0).retain(|response| {
            let Some(response) = response.upgrade() else { return false };
            locked(&response).take_if(|unsent| !unsent.try_keep_alive(oldest)).is_none()
        });
    }
}

impl Unsent {
    fn new(message: Message, charge: Charge) -> Self {
        let now = Instant::now();
        Self { full_len: message.len(), message, charge, last_read: now, began: now }
    }

    /// Returns `true` if the response pins a read view and its client is reading below the minimum
    /// rate.
    fn is_too_slow(&self) -> bool {
        let sent = self.full_len - self.message.len();
        self.message.unread_len() > 0 && self.began.elapsed() > STALL_MAX + extra_time_for(sent)
    }

    /// Returns `false` if the response has to expire.
    ///
    /// If the history that shared the response's records has been compacted, this charges the
    /// unsent bytes to the connection. The response expires if that charge fails, or if the client
    /// has stalled or is too slow.
    fn try_keep_alive(&mut self, oldest: u64) -> bool {
        let is_compacted = self.message.shared_at.take_if(|revision| *revision < oldest).is_some();
        if self.last_read.elapsed() > STALL_MAX || self.is_too_slow() {
            return false;
        }
        // After a compaction, this response may hold the only reference to its records.
        !is_compacted || self.charge.grow(self.message.len()).is_ok()
    }
}

/// Returns the next chunk of a response, and whether the response is finished. The chunk is `None`
/// if the response has expired.
fn take_chunk(response: &Mutex<Option<Unsent>>) -> (Option<Chunk>, bool) {
    let mut response = locked(response);
    let Some(unsent) = &mut *response else { return (None, true) };
    unsent.last_read = Instant::now();
    let mut chunk = unsent.message.next_chunk();
    // Move the memory charge into the last chunk, so that it is released only after that chunk has
    // been sent.
    chunk.charge = response.take_if(|unsent| unsent.message.len() == 0).map(|unsent| unsent.charge);
    (Some(chunk), response.is_none())
}

async fn read_batch(etcd: &Etcd, unread: Unread, mode: ReadMode) -> Result<Batch, ReadError> {
    let Unread { view, range, .. } = unread;
    etcd.read_view_in(mode, &view, move |map, mode| map.read(&range, mode)).await
}

/// Loads the next batch of records from disk, if the next chunk needs them.
async fn read_next_records(
    etcd: &Etcd,
    response: &Mutex<Option<Unsent>>,
    mode: ReadMode,
) -> Result<(), ReadError> {
    let unread = locked(response).as_ref().and_then(|it| it.message.next_unread().cloned());
    let Some(unread) = unread else { return Ok(()) };
    let batch = read_batch(etcd, unread, mode).await?;
    match &mut *locked(response) {
        Some(unsent) => unsent.message.add_batch(batch),
        // The response expired during the read.
        None => Ok(()),
    }
}

/// Loads all records of `message` that are still on disk, and returns a message that is entirely in
/// memory. The caller must already have charged that memory.
pub(crate) async fn read_whole(etcd: &Etcd, mut message: Message) -> Result<Message, Status> {
    if message.unread_len() == 0 {
        return Ok(message);
    }
    let mode = mode_for(message.unread_len());
    let mut bytes = Vec::with_capacity(message.len());
    while message.len() > 0 {
        if let Some(unread) = message.next_unread().cloned() {
            let added =
                read_batch(etcd, unread, mode).await.and_then(|batch| message.add_batch(batch));
            added.map_err(|error| match message.kind {
                // Do not return `Unavailable`, which a client would take to mean that the write had
                // no effect.
                Kind::Write => Status::refusal(
                    Code::Internal,
                    "applied, but this member cannot read the response from its disk; do not send \
                     the request again",
                ),
                Kind::Read | Kind::Stream => error.into(),
            })?;
        }
        let chunk = message.next_chunk();
        etcd.throttle(chunk.remaining()).await;
        bytes.put(chunk);
    }
    Ok(bytes.into())
}

/// Charges the memory for a response, and returns the response as a stream of chunks. The stream is
/// throttled if the response is long or answers a read.
pub(crate) fn chunks(
    etcd: Arc<Etcd>,
    message: Message,
) -> Result<impl Stream<Item = io::Result<Chunk>> + Send, Status> {
    let in_flight_bytes = CHUNKS_IN_FLIGHT * message.chunk_bytes_max();
    let chunk_bytes = message.chunk_bytes_max().min(message.len());
    // Records that the store still holds need memory only for the chunks into which they are
    // copied.
    let charged_bytes_max = if message.shared_at.is_some() { in_flight_bytes } else { usize::MAX };
    let unread_len = message.unread_len();
    let read_len = message.len() - unread_len;
    let mut bytes = read_len.min(charged_bytes_max) + message.read_items() * ITEM_BYTES;
    if unread_len > 0 {
        // The next batch is read from disk while the last chunks of the previous batch are still in
        // flight.
        bytes += VIEW_BYTES + unread_len.min(BATCH_BYTES as usize + in_flight_bytes);
    }
    let charge = etcd.charge_response(&message, bytes)?;

    let is_long = message.len() > in_flight_bytes || unread_len > 0;
    let is_read = message.kind == Kind::Read;
    let response = Arc::new(Mutex::new(Some(Unsent::new(message, charge))));
    if is_long {
        locked(&etcd.long_responses.0).push(Arc::downgrade(&response));
    }

    let chunks = stream::unfold(Some((etcd, response)), move |state| async move {
        let (etcd, response) = state?;
        if is_read || is_long {
            etcd.throttle(chunk_bytes).await;
        }
        if unread_len > 0
            && let Err(error) =
                Box::pin(read_next_records(&etcd, &response, mode_for(unread_len))).await
        {
            // The response has already started, so the only way to tell the client that it is
            // incomplete is to reset the stream.
            return Some((Err(io::Error::other(error)), None));
        }
        let (chunk, is_last) = take_chunk(&response);
        let chunk = chunk.ok_or_else(|| io::ErrorKind::TimedOut.into());
        Some((chunk, (!is_last).then_some((etcd, response))))
    });
    // A batch without records produces an empty chunk. Skip those chunks, because proxies treat
    // empty frames as an attack.
    Ok(chunks.try_filter(|chunk| ready(chunk.has_remaining())))
}

#[cfg(test)]
mod tests {
    use raftwright::budget::Budget;
    use raftwright_store::{Keys, Range, Record, RecordMeta, Store};

    use super::*;
    use crate::message::Records;
    use crate::unread::{Listed, Source};

    /// Creates a response of `bytes` at revision 5 whose client has been idle for `silence`, and
    /// runs the expiry check. Returns the number of bytes charged afterward, or `None` if the
    /// response expired.
    fn charged(bytes: usize, silence: Duration, oldest: u64) -> Option<usize> {
        let budget = Budget::new(1000, 1024);
        let all = LongResponses::default();
        let mut message = Message::from(vec![0; bytes]);
        message.shared_at = Some(5);
        let charge = budget.account().empty_charge();
        let last_read = Instant::now() - silence;
        let response =
            Arc::new(Mutex::new(Some(Unsent { last_read, ..Unsent::new(message, charge) })));
        locked(&all.0).push(Arc::downgrade(&response));
        all.expire(oldest);
        let bytes = budget.bytes();
        take_chunk(&response).0.map(|_| bytes)
    }

    #[test]
    fn a_response_that_pins_a_view_expires_if_its_client_is_too_slow() {
        let is_kept = |seconds: u64, sent: usize| {
            let view = Arc::new(Store::default().newest_view());
            let source = &Source { view, range: Range::of(Keys::prefix("")) };
            let head = Record::checked(b"a", b"", RecordMeta::created_at(2)).expect("a record");
            let mut records = Records::new(Vec::new(), true);
            records.push(Listed::Unread { head, value_len: 1, source });
            let charge = Budget::new(1000, 1024).account().empty_charge();
            let mut unsent = Unsent::new(Message::default().with_records(2, records), charge);
            unsent.began -= Duration::from_secs(seconds);
            unsent.full_len += sent;
            unsent.try_keep_alive(1)
        };
        assert!(is_kept(50, 0) && is_kept(70, 10 << 20));
        assert!(!is_kept(70, 0) && !is_kept(70, 1 << 20));
    }

    #[test]
    fn a_response_is_charged_or_expires_when_its_revision_is_compacted() {
        assert_eq!(charged(600, Duration::ZERO, 5), Some(0));
        assert_eq!(charged(400, Duration::ZERO, 6), Some(400));
        assert_eq!(charged(600, Duration::ZERO, 6), None);
        assert_eq!(charged(1, STALL_MAX + Duration::from_secs(1), 5), None);
    }
}
