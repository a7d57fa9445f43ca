//! Sends large responses in chunks, and limits the memory that a slow client can hold.
//!
//! A response is charged for the records that it has in memory. Its [unread](crate::unread) records
//! are read one batch at a time while the client consumes the response, so they need only a buffer.
//! For example, a list of 100 MiB with values of 1 KiB can be sent with a buffer of 260 KiB: one
//! batch, and three chunks on their way to the socket.
//!
//! A response expires if its client reads nothing for [`STALL_MAX`].

use std::future::ready;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Buf;
use futures_util::{Stream, TryStreamExt, stream};
use raftwright::budget::Charge;
use raftwright_store::{BATCH_BYTES, RECORD_BYTES, ReadMode, ReadView, Record};
use tokio::time::Instant;

use crate::locked;
use crate::message::{CHUNK_BYTES, Chunk, Kind, Message};
use crate::services::Etcd;
use crate::services::view::{ITEM_BYTES, mode_for, work_of};
use crate::status::{Code, Status};
use crate::unread::Unread;

/// A response expires if its client reads nothing for this long.
pub const STALL_MAX: Duration = Duration::from_secs(60);

/// Maximum number of chunks per response that have been encoded but not yet written to the socket.
const CHUNKS_IN_FLIGHT: usize = 3;

/// Tracks all long responses that a server is currently sending.
#[derive(Debug, Default)]
pub(crate) struct LongResponses {
    all: Mutex<Vec<Weak<Mutex<Option<Unsent>>>>>,
    progress: AtomicU64,
}

/// The part of a response that has not been sent yet.
#[derive(Debug)]
struct Unsent {
    message: Message,
    charge: Charge,
    last_read: Instant,
}

/// How the unread records of a response are read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batches {
    bytes_max: usize,
    mode: ReadMode,
}

impl LongResponses {
    /// Drops the responses whose clients have stalled, and stops tracking those that have finished.
    pub(crate) fn expire(&self, now: Instant) {
        locked(&self.all).retain(|response| {
            let Some(response) = response.upgrade() else { return false };
            locked(&response).take_if(|unsent| now - unsent.last_read > STALL_MAX).is_none()
        });
    }

    /// Returns a number that changes whenever a large read makes progress.
    pub(crate) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    pub(crate) fn note_progress(&self) {
        self.progress.fetch_add(1, Ordering::Relaxed);
    }
}

impl Batches {
    /// Returns batches of about `bytes`, or larger ones if a record of `message` needs that.
    fn of(message: &Message, bytes: usize) -> Self {
        let largest = message.chunk_bytes_max() - CHUNK_BYTES + RECORD_BYTES;
        Self { bytes_max: bytes.max(largest), mode: mode_for(message.unread_len()) }
    }

    /// Returns batches that can hold all of `unread`.
    pub(crate) const fn for_all(unread: &Unread) -> Self {
        Self { bytes_max: unread.len + unread.count * RECORD_BYTES, mode: mode_for(unread.len) }
    }

    /// Reads the first records of `unread`. There may be none yet, for example during a sort.
    pub(crate) async fn read(self, etcd: &Etcd, unread: Unread) -> Result<Vec<Record>, Status> {
        let Unread { pending, count, .. } = unread;
        let view = pending.source.view()?;
        let read = move |view: &ReadView, mode| {
            locked(&pending.cursor).read(count, self.bytes_max, view, mode)
        };
        let batch = etcd.read_view_in(self.mode, &view, read).await?;
        drop(view);
        etcd.throttle(work_of(&batch)).await;
        Ok(batch.records)
    }

    /// Loads the next batch of `message`, if its next chunk needs one.
    async fn load(self, etcd: &Etcd, message: &mut Message) -> Result<(), Status> {
        let Some(unread) = message.next_unread().cloned() else { return Ok(()) };
        let batch = self.read(etcd, unread).await;
        let added = batch.and_then(|batch| Ok(message.add_batch(batch)?));
        added.map_err(|status| match message.kind {
            // Do not return `Unavailable`, which a client would take to mean that the write had no
            // effect.
            Kind::Write => Status::refusal(
                Code::Internal,
                "applied, but this member cannot read the response from its disk; do not send the \
                 request again",
            ),
            Kind::Read | Kind::Stream => status,
        })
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

/// Like [`Batches::load`], but the response can expire meanwhile.
async fn read_next_records(
    etcd: &Etcd,
    response: &Mutex<Option<Unsent>>,
    batches: Batches,
) -> Result<(), Status> {
    let unread = locked(response).as_ref().and_then(|it| it.message.next_unread().cloned());
    let Some(unread) = unread else { return Ok(()) };
    let batch = batches.read(etcd, unread).await?;
    match &mut *locked(response) {
        Some(unsent) => Ok(unsent.message.add_batch(batch)?),
        None => Ok(()),
    }
}

/// Returns the memory in bytes of the part of `message` that has been read.
const fn read_bytes(message: &Message) -> usize {
    message.len() - message.unread_len() + message.read_items() * ITEM_BYTES
}

/// Charges the memory for a response that has no unread records, and returns the response as a
/// stream of chunks.
pub(crate) fn chunks(
    etcd: Arc<Etcd>,
    message: Message,
) -> Result<impl Stream<Item = io::Result<Chunk>> + Send, Status> {
    let charge = etcd.charge_response(&message, read_bytes(&message))?;
    Ok(send(etcd, message, charge, None))
}

/// Like [`chunks`], but the response may have unread records. It then waits for the memory of its
/// buffer.
pub(crate) async fn read_chunks(
    etcd: Arc<Etcd>,
    mut message: Message,
) -> Result<impl Stream<Item = io::Result<Chunk>> + Send, Status> {
    if message.unread_len() == 0 {
        let charge = etcd.charge_response(&message, read_bytes(&message))?;
        return Ok(send(etcd, message, charge, None));
    }

    // The view that read these records has checked that there is room for them.
    let mut charge = etcd.caller.account.empty_charge();
    charge.set(read_bytes(&message));
    let batches =
        Batches::of(&message, etcd.spare_bytes().clamp(CHUNK_BYTES, BATCH_BYTES as usize));
    // The next batch is read while the last chunks of the previous batch are still in flight.
    let buffer_bytes = batches.bytes_max + CHUNKS_IN_FLIGHT * message.chunk_bytes_max();
    let unread_bytes = message.unread_len() + (message.items() - message.read_items()) * ITEM_BYTES;
    let bytes = buffer_bytes.min(unread_bytes) + message.working_bytes();
    let buffer = etcd.reserve_response(message.kind, bytes).await?;
    charge.set(charge.bytes() + bytes);
    drop(buffer);

    // An error can be sent as a status only before the response has started.
    Box::pin(batches.load(&etcd, &mut message)).await?;
    Ok(send(etcd, message, charge, Some(batches)))
}

/// Returns a response as a stream of chunks. The stream is throttled if the response is long or
/// answers a read.
fn send(
    etcd: Arc<Etcd>,
    message: Message,
    charge: Charge,
    batches: Option<Batches>,
) -> impl Stream<Item = io::Result<Chunk>> + Send {
    let chunk_bytes = message.chunk_bytes_max().min(message.len());
    let is_long = message.len() > CHUNKS_IN_FLIGHT * message.chunk_bytes_max() || batches.is_some();
    let is_read = message.kind == Kind::Read;
    let unsent = Unsent { message, charge, last_read: Instant::now() };
    let response = Arc::new(Mutex::new(Some(unsent)));
    if is_long {
        locked(&etcd.long_responses.all).push(Arc::downgrade(&response));
    }

    let chunks = stream::unfold(Some((etcd, response)), move |state| async move {
        let (etcd, response) = state?;
        if is_long {
            etcd.long_responses.note_progress();
        }
        if is_read || is_long {
            etcd.throttle(chunk_bytes).await;
        }
        if let Some(batches) = batches
            && let Err(status) = Box::pin(read_next_records(&etcd, &response, batches)).await
        {
            // The response has already started, so the only way to tell the client that it is
            // incomplete is to reset the stream.
            return Some((Err(io::Error::other(status.text)), None));
        }
        let (chunk, is_last) = take_chunk(&response);
        let chunk = chunk.ok_or_else(|| io::ErrorKind::TimedOut.into());
        Some((chunk, (!is_last).then_some((etcd, response))))
    });
    // A batch without records produces an empty chunk. Skip those chunks, because proxies treat
    // empty frames as an attack.
    chunks.try_filter(|chunk| ready(chunk.has_remaining()))
}

#[cfg(test)]
mod tests {
    use raftwright::budget::Budget;

    use super::*;

    #[test]
    fn a_response_expires_if_its_client_stalls() {
        let (budget, all) = (Budget::new(1000, 1024), LongResponses::default());
        let charge = budget.account().charge(100).expect("room");
        let last_read = Instant::now();
        let unsent = Unsent { message: Message::from(vec![0; 100]), charge, last_read };
        let response = Arc::new(Mutex::new(Some(unsent)));
        locked(&all.all).push(Arc::downgrade(&response));
        all.expire(last_read + STALL_MAX);
        assert_eq!(budget.bytes(), 100);
        all.expire(last_read + 2 * STALL_MAX);
        assert!(budget.bytes() == 0 && take_chunk(&response).0.is_none());
    }
}
