//! Replaces the corrupt files of a checkpoint, and serves the requests of other members that do the
//! same.
//!
//! Members have the same records and messages, but split them into files differently. A repair
//! therefore requests data by its revision or position, and writes a new file. `lsm/repair/` does
//! this for the key-value store, and this module for the message files.

use std::io::{self, BufReader, Read};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use raftwright_replica::{
    ListedFile, RepairFuture, RepairPeers, RepairedFiles, StateFiles, StoredCheckpoint,
};

use crate::command::codec::put_piece;
use crate::lsm::{Fetch, Storage, TreeCheckpoint};
use crate::message_files::{MessageFileWriter, has_messages, intact_messages, stored_messages};
use crate::mvcc::open_for_repair;
use crate::snapshot::CHECKPOINT_FORMAT;
use crate::snapshot_codec::{SnapshotReader, corruption_error};

/// Approximate size limit of a request or a response, in bytes. It is small enough to cross a link
/// of 1 Mbit/s well within the time that a member waits for a response.
pub(crate) const BATCH_BYTES: usize = 128 << 10;

/// First byte of a request for messages, which is followed by the position of the first message as
/// a `u64`. The other values of that byte belong to [`Fetch`].
const MESSAGES: u8 = 0;

/// A checkpoint of the store, opened without loading it.
pub(crate) struct Checkpoint {
    tree: TreeCheckpoint,
    message_files: Vec<ListedFile>,
    /// Number of messages in `message_files`.
    messages_in_files: u64,
    /// The messages after those in the files.
    newest_messages: Vec<Bytes>,
}

/// Returns `true` if an item of `item_bytes` may be added to a batch of `batch_bytes`. A large item
/// gets a batch of its own, because a frame has no room for anything else.
pub(crate) const fn has_room(batch_bytes: usize, item_bytes: usize) -> bool {
    batch_bytes == 0 || batch_bytes + item_bytes <= BATCH_BYTES
}

/// Removes what [`put_piece`] has written from the front of `from`, if it is complete.
pub(crate) fn take_piece(from: &mut Bytes) -> Option<Bytes> {
    let length = from.try_get_u32_le().ok()? as usize;
    (length <= from.len()).then(|| from.split_to(length))
}

/// Returns the error for data of which no intact copy was found.
pub(crate) fn no_copy(what: &str) -> io::Error {
    io::Error::other(format!("no reachable member has an intact copy of {what}"))
}

/// Returns the error for data on which the peers disagree.
pub(crate) fn conflict(what: &str) -> io::Error {
    io::Error::other(format!("the other members disagree on {what}, so one has a wrong state"))
}

/// Returns as many of the first messages as fit in one response.
fn first_batch(messages: impl Iterator<Item = Bytes>) -> Vec<Bytes> {
    let mut bytes = 0;
    let fits = |message: &Bytes| {
        let is_in_batch = has_room(bytes, message.len());
        bytes += message.len() + 4;
        is_in_batch
    };
    messages.take_while(fits).collect()
}

/// Fetches at least one message from the position `start` on, for the corrupt file `old`.
///
/// A peer's state may be wrong without anyone knowing. Its messages are therefore used only if the
/// old file confirms them, or else if all peers that have them agree.
async fn fetch_messages(
    old: &ListedFile,
    start: u64,
    peers: &RepairPeers,
) -> io::Result<Vec<Bytes>> {
    let mut batches = Vec::new();
    for peer in 0..peers.count() {
        let request = [&[MESSAGES][..], &start.to_le_bytes()].concat();
        let Some(mut response) = peers.ask(peer, request.into()).await else { continue };
        let mut batch: Vec<Bytes> = std::iter::from_fn(|| take_piece(&mut response)).collect();
        let confirmed = stored_messages(old, start)
            .zip(&batch)
            .take_while(|(own, copy)| own.confirms(copy))
            .count();
        if confirmed > 0 {
            batch.truncate(confirmed);
            return Ok(batch);
        }
        if !batch.is_empty() {
            batches.push(batch);
        }
    }

    let Some(mut agreed) = batches.pop() else { return Err(no_copy(&format!("message {start}"))) };
    for batch in batches {
        let equal = agreed.iter().zip(&batch).take_while(|(one, other)| one == other).count();
        agreed.truncate(equal);
    }
    if agreed.is_empty() {
        return Err(conflict(&format!("message {start}")));
    }
    // Return to this member's own messages as soon as possible.
    let own = stored_messages(old, start).take(agreed.len()).skip(1).position(|it| it.is_intact());
    if let Some(skipped) = own {
        agreed.truncate(1 + skipped);
    }
    Ok(agreed)
}

impl Checkpoint {
    /// Reads the beginning of a checkpoint, in the format of `snapshot.rs`.
    pub(crate) fn open(
        from: &mut dyn Read,
        files: Vec<ListedFile>,
        storage: &Arc<Storage>,
    ) -> io::Result<Self> {
        let from = &mut SnapshotReader::new(BufReader::new(from));
        if from.array()? != [CHECKPOINT_FORMAT] {
            return Err(io::Error::other("the newest snapshot is not a checkpoint"));
        }
        let messages_in_files = from.u64()?;
        let mut newest_messages = Vec::new();
        for _ in 0..from.u64()? {
            newest_messages.push(Bytes::copy_from_slice(from.piece()?));
        }
        let (message_files, tree_files) = files.into_iter().partition(has_messages);
        let tree = open_for_repair(from, tree_files, storage)?;
        Ok(Self { tree, message_files, messages_in_files, newest_messages })
    }

    /// Returns a batch of consecutive intact messages that begins at `start`. It may be empty.
    fn messages_from(&self, start: u64) -> Vec<Bytes> {
        let Some(skipped) = start.checked_sub(self.messages_in_files) else {
            let has_start = |it: &&ListedFile| {
                it.span.is_some_and(|it| (it.start..it.end).contains(&start.into()))
            };
            return match self.message_files.iter().find(has_start) {
                Some(listed) => first_batch(intact_messages(listed, start)),
                None => Vec::new(),
            };
        };
        first_batch(self.newest_messages.iter().skip(skipped as usize).cloned())
    }

    /// Writes a new file with the messages of the corrupt file `old`.
    async fn repair_messages(
        &self,
        old: &ListedFile,
        dir: &StateFiles,
        peers: &RepairPeers,
    ) -> io::Result<ListedFile> {
        let span = old.span.ok_or_else(|| corruption_error("a message file has no span"))?;
        let end = span.end as u64;
        let mut writer = MessageFileWriter::new(dir, span.start as u64)?;
        while writer.positions.end < end {
            let next = writer.positions.end;
            let mut messages = self.messages_from(next);
            if messages.is_empty() {
                messages = fetch_messages(old, next, peers).await?;
            }
            for message in messages.iter().take((end - next) as usize) {
                writer.push(message)?;
            }
            peers.pause().await;
        }
        writer.finish()
    }

    async fn repair_files(mut self, dir: StateFiles, peers: RepairPeers) -> RepairedFiles {
        let mut error = self.tree.repair(&dir, &peers).await.err();
        let mut files = self.tree.list();
        for old in &self.message_files {
            let new = if old.file.is_corrupt() {
                self.repair_messages(old, &dir, &peers).await
            } else {
                Ok(old.clone())
            };
            files.push(new.unwrap_or_else(|why| {
                error.get_or_insert(why);
                old.clone()
            }));
        }
        RepairedFiles { files, error }
    }
}

impl StoredCheckpoint for Checkpoint {
    fn respond(&self, request: &[u8]) -> io::Result<Bytes> {
        let malformed = || io::Error::new(io::ErrorKind::InvalidInput, "the request is malformed");
        let [MESSAGES, start @ ..] = request else {
            return self.tree.respond(Fetch::decode(request).ok_or_else(malformed)?);
        };
        let start = u64::from_le_bytes(start.try_into().map_err(|_| malformed())?);
        let mut response = Vec::new();
        for message in self.messages_from(start) {
            put_piece(&mut response, &message);
        }
        Ok(response.into())
    }

    fn repair(self: Box<Self>, dir: StateFiles, peers: RepairPeers) -> RepairFuture {
        Box::pin(self.repair_files(dir, peers))
    }
}
