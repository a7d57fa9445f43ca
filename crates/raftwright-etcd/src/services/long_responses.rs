//! Responses that take many chunks. They refer to records of the store, which cost nothing while its history has them.
//! After that they are charged in full, or they expire. They also expire if their client stops reading.
//!
//! Records in files are read batch by batch. Their view keeps old files and memtables, so its client must keep a pace.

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
use crate::services::view::{VIEW_BYTES, mode_for, time_for};
use crate::status::{Code, Status};
use crate::unread::Unread;

/// Time after which a response expires if its client reads nothing.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(60);

/// Number of chunks of a response that may be on their way to the socket.
const CHUNKS_UNDER_WAY: usize = 3;

/// Memory for a reference to the records of an item, in a list that grows by doubling.
const ITEM_BYTES: usize = 32;

/// All long responses of a server.
#[derive(Debug, Default)]
pub(crate) struct LongResponses(Mutex<Vec<Weak<Mutex<Option<Unsent>>>>>);

#[derive(Debug)]
struct Unsent {
    message: Message,
    charge: Charge,
    last_read: Instant,
    /// Start of the response, and its length then.
    began: Instant,
    full_len: usize,
}

impl LongResponses {
    /// Ends the responses that have expired. `oldest` is the oldest revision in the store's history.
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

    /// Returns `true` if the response keeps a view, and its client reads too slowly for that.
    fn is_late(&self) -> bool {
        let sent = self.full_len - self.message.len();
        self.message.unread_len() > 0 && self.began.elapsed() > STALL_MAX + time_for(sent)
    }

    /// Charges the full size of the response once its records are compacted. Returns `false` if that fails, or if
    /// the client has stopped reading.
    fn try_keep_alive(&mut self, oldest: u64) -> bool {
        let is_compacted = self.message.shared_at.take_if(|revision| *revision < oldest).is_some();
        if self.last_read.elapsed() > STALL_MAX || self.is_late() {
            return false;
        }
        // From now on, only the response may keep its records alive.
        !is_compacted || self.charge.grow(self.message.len()).is_ok()
    }
}

/// Returns the next chunk of a response, or `None` if that has expired, and `true` if it is the last.
fn take_chunk(response: &Mutex<Option<Unsent>>) -> (Option<Chunk>, bool) {
    let mut response = locked(response);
    let Some(unsent) = &mut *response else { return (None, true) };
    unsent.last_read = Instant::now();
    let mut chunk = unsent.message.next_chunk();
    // The last chunk takes the charge along, so that it lasts until that chunk is sent.
    chunk.charge = response.take_if(|unsent| unsent.message.len() == 0).map(|unsent| unsent.charge);
    (Some(chunk), response.is_none())
}

async fn read_batch(etcd: &Etcd, unread: Unread, mode: ReadMode) -> Result<Batch, ReadError> {
    let Unread { view, range, .. } = unread;
    etcd.read_view_in(mode, &view, move |map, mode| map.read(&range, mode)).await
}

/// Reads the records for the next chunk of a response, if they are in files.
async fn read_next_records(
    etcd: &Etcd,
    response: &Mutex<Option<Unsent>>,
    mode: ReadMode,
) -> Result<(), ReadError> {
    let unread = locked(response).as_ref().and_then(|it| it.message.next_unread().cloned());
    let Some(unread) = unread else { return Ok(()) };
    let batch = read_batch(etcd, unread, mode).await?;
    locked(response).as_mut().map_or(Ok(()), |unsent| unsent.message.add_batch(batch))
}

/// Returns a message that has all its records in memory. The caller must have charged them.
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
                // A client would take `Unavailable` for a call that had no effect.
                Kind::Write => Status::refusal(Code::Internal, "applied, but this member cannot read the response from its disk; do not send the request again"),
                Kind::Read | Kind::Stream => error.into(),
            })?;
        }
        let chunk = message.next_chunk();
        etcd.throttle(chunk.remaining()).await;
        bytes.put(chunk);
    }
    Ok(bytes.into())
}

/// Returns the chunks of a response. Those of a read or of a long response are throttled.
pub(crate) fn chunks(
    etcd: Arc<Etcd>,
    message: Message,
) -> Result<impl Stream<Item = io::Result<Chunk>> + Send, Status> {
    let under_way = CHUNKS_UNDER_WAY * message.chunk_bytes_max();
    let chunk_bytes = message.chunk_bytes_max().min(message.len());
    // Records that the store still has cost only the chunks into which they are copied.
    let charged_bytes_max = if message.shared_at.is_some() { under_way } else { usize::MAX };
    let unread_len = message.unread_len();
    let read_len = message.len() - unread_len;
    let mut bytes = read_len.min(charged_bytes_max) + message.read_items() * ITEM_BYTES;
    if unread_len > 0 {
        // The next batch is read when the last one is under way.
        bytes += VIEW_BYTES + unread_len.min(BATCH_BYTES as usize + under_way);
    }
    let charge = etcd.charge_response(&message, bytes)?;

    let is_long = message.len() > under_way || unread_len > 0;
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
            // The response has begun, so only a reset can tell the client that it is incomplete.
            return Some((Err(io::Error::other(error)), None));
        }
        let (chunk, is_last) = take_chunk(&response);
        let chunk = chunk.ok_or_else(|| io::ErrorKind::TimedOut.into());
        Some((chunk, (!is_last).then_some((etcd, response))))
    });
    // A chunk is empty where a batch has no records. Proxies take empty frames for an attack.
    Ok(chunks.try_filter(|chunk| ready(chunk.has_remaining())))
}

#[cfg(test)]
mod tests {
    use raftwright::budget::Budget;
    use raftwright_store::{Keys, Range, Record, RecordMeta, Store};

    use super::*;
    use crate::message::Records;
    use crate::unread::{Listed, Source};

    /// Returns the bytes that a response at revision 5 is charged after a check, unless it has expired.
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
    fn a_response_with_a_view_expires_if_its_client_crawls() {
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
    fn a_response_is_charged_or_expires_when_the_history_has_lost_its_records() {
        assert_eq!(charged(600, Duration::ZERO, 5), Some(0));
        assert_eq!(charged(400, Duration::ZERO, 6), Some(400));
        assert_eq!(charged(600, Duration::ZERO, 6), None);
        assert_eq!(charged(1, STALL_MAX + Duration::from_secs(1), 5), None);
    }
}
