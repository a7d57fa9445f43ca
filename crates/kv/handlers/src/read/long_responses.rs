//! Sends large responses in chunks, as fast as their clients read.
//!
//! A response is charged for the records that it has in memory. Its [unread](crate::read::unread) records
//! are read one batch at a time while the client consumes the response, so they need only a buffer.
//! For example, a list of 100 MiB with values of 1 KiB can be sent with a buffer of 260 KiB: one
//! batch, and three chunks on their way to the socket.

use std::future::ready;
use std::io;
use std::sync::Arc;

use bytes::Buf;
use futures_util::{Stream, TryStreamExt, stream};
use raftwright::internal::budget::Charge;
use raftwright_store::{BATCH_BYTES, RECORD_BYTES, ReadMode, ReadView, Record};

use crate::backend::Backend;
use crate::caller::{ITEM_BYTES, memory_bytes};
use crate::locked;
use crate::read::lazy_message::{BodyChunk, CHUNK_BYTES, LazyMessage};
use crate::read::unread::Unread;
use crate::read::view::{mode_for, read_view_in, work_of};
use crate::status::{Code, Status};

/// Maximum number of chunks per response that have been encoded but not yet written to the socket.
const CHUNKS_IN_FLIGHT: usize = 3;

/// How the unread records of a response are read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batches {
    bytes_max: usize,
    mode: ReadMode,
}

impl Batches {
    /// Returns batches of about `bytes`, or larger ones if a record of `message` needs that.
    fn of(message: &LazyMessage, bytes: usize) -> Self {
        let largest = message.chunk_bytes_max() - CHUNK_BYTES + RECORD_BYTES;
        Self { bytes_max: bytes.max(largest), mode: mode_for(message.unread_len()) }
    }

    /// Returns batches that can hold all of `unread`.
    pub(crate) const fn for_all(unread: &Unread) -> Self {
        Self { bytes_max: unread.len + unread.count * RECORD_BYTES, mode: mode_for(unread.len) }
    }

    /// Reads the first records of `unread`. There may be none yet, for example during a sort.
    pub(crate) async fn read(
        self,
        etcd: &impl Backend,
        unread: Unread,
    ) -> Result<Vec<Record>, Status> {
        let Unread { pending, count, .. } = unread;
        let view = pending.source.view()?;
        let read = move |view: &ReadView, mode| {
            locked(&pending.cursor).read(count, self.bytes_max, view, mode)
        };
        let batch = read_view_in(etcd, self.mode, &view, read).await?;
        drop(view);
        etcd.caller().throttle(work_of(&batch)).await;
        Ok(batch.records)
    }

    /// Loads the next batch of `message`, if its next chunk needs one.
    async fn load(self, etcd: &impl Backend, message: &mut LazyMessage) -> Result<(), Status> {
        let Some(unread) = message.next_unread().cloned() else { return Ok(()) };
        let batch = self.read(etcd, unread).await;
        let added = batch.and_then(|batch| Ok(message.add_batch(batch)?));
        if added.is_err() && !message.is_read {
            // Do not return `Unavailable`, which a client would take to mean that the write had no
            // effect.
            let text = "applied, but this member cannot read the response from its disk; do not \
                        send the request again";
            return Err(Status::rejection(Code::Internal, text));
        }
        added
    }
}

/// Returns a stream's response, which has no unread records, as chunks. Its length does not throttle it,
/// because events must leave as fast as the writes arrive.
pub fn chunks(
    etcd: Arc<impl Backend>,
    message: LazyMessage,
) -> impl Stream<Item = io::Result<BodyChunk>> {
    let charge = etcd.caller().charge_response(&message);
    send(etcd, message, charge, None, false)
}

/// Like [`chunks`], but the response may have unread records. It then waits for the memory of its
/// buffer.
pub async fn read_chunks(
    etcd: Arc<impl Backend>,
    mut message: LazyMessage,
) -> Result<impl Stream<Item = io::Result<BodyChunk>>, Status> {
    if message.unread_len() == 0 {
        let charge = etcd.caller().charge_response(&message);
        let is_long = message.len() > CHUNKS_IN_FLIGHT * message.chunk_bytes_max();
        return Ok(send(etcd, message, charge, None, is_long));
    }
    let waiting = etcd.caller().charge(memory_bytes(&message));

    let batches =
        Batches::of(&message, etcd.caller().spare_bytes().clamp(CHUNK_BYTES, BATCH_BYTES as usize));
    // The next batch is read while the last chunks of the previous batch are still in flight.
    let buffer_bytes = batches.bytes_max + CHUNKS_IN_FLIGHT * message.chunk_bytes_max();
    let unread_bytes = message.unread_len() + (message.items() - message.read_items()) * ITEM_BYTES;
    let mut charge =
        etcd.caller().admit(buffer_bytes.min(unread_bytes) + message.working_bytes()).await;
    drop(waiting);
    charge.grow(memory_bytes(&message));

    // An error can be sent as a status only before the response has started.
    Box::pin(batches.load(&*etcd, &mut message)).await?;
    if message.unread_len() == 0 {
        // The values are known now, and other responses may share them.
        drop(charge);
        charge = etcd.caller().charge_response(&message);
    }
    Ok(send(etcd, message, charge, Some(batches), true))
}

/// Returns a response as a stream of chunks. The stream is throttled if the response `is_long` or
/// answers a read.
fn send(
    etcd: Arc<impl Backend>,
    message: LazyMessage,
    charge: Charge,
    batches: Option<Batches>,
    is_long: bool,
) -> impl Stream<Item = io::Result<BodyChunk>> {
    let chunk_bytes = message.chunk_bytes_max().min(message.len());
    let chunks = stream::unfold(Some((etcd, message, charge)), move |state| async move {
        let (etcd, mut message, charge) = state?;
        if message.is_read || is_long {
            etcd.caller().throttle(chunk_bytes).await;
        }
        if let Some(batches) = batches
            && let Err(status) = Box::pin(batches.load(&*etcd, &mut message)).await
        {
            // The response has already started, so the only way to tell the client that it is
            // incomplete is to reset the stream.
            return Some((Err(io::Error::other(status.text)), None));
        }
        let chunk = message.next_chunk();
        if message.len() == 0 {
            // The memory of the whole response is released when its last chunk has been sent.
            return Some((Ok(chunk.with_charge(charge)), None));
        }
        Some((Ok(chunk.with_charge(etcd.caller().charge(0))), Some((etcd, message, charge))))
    });
    // A batch without records produces an empty chunk. Skip those chunks, because proxies treat
    // empty frames as an attack.
    chunks.try_filter(|chunk| ready(chunk.has_remaining()))
}
