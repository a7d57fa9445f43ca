//! Replaces the corrupt files of a checkpoint's LSM tree.
//!
//! The value log and the index describe the same records, so each can check the other:
//!
//! - The index says which records a corrupt *value-log file* must contain, and has their checksums.
//!   A copy from any source is therefore safe to use (`value_log.rs`).
//! - A corrupt *index file* is replaced by building the whole index again from the value log. The
//!   result must match the totals in the checkpoint (`index.rs`).
//!
//! This file contains the requests that a repair sends to other members, and their responses.

mod index;
mod value_log;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use raftwright_replica::{ListedFile, RepairPeers, StateFiles};

use self::value_log::{ENTRIES_PER_STEP, search};
use super::value_log::{ValueLogCursor, key_of};
use super::{FileSet, ReadMode, Revision, Storage};
use crate::Record;
use crate::command::codec::put_piece;
use crate::repair::{BATCH_BYTES, has_room, take_piece};

/// The LSM tree of a checkpoint. Any of its files may be corrupt.
pub(crate) struct TreeCheckpoint {
    pub(crate) set: FileSet,
    pub(crate) storage: Arc<Storage>,
    /// Identifies the history that the revisions belong to.
    pub(crate) sequence: u64,
    /// The files contain all changes after this revision.
    pub(crate) oldest: u64,
    /// The files contain the keys as of this revision, which is `oldest` or the next one.
    pub(crate) base: u64,
    /// The newest revision.
    pub(crate) revision: u64,
    pub(crate) totals: Totals,
}

/// The number of keys in a store, and the sizes of its keys and its history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) keys: i64,
    pub(crate) bytes: u64,
    pub(crate) history_bytes: u64,
}

/// A request to another member. It describes the sender's checkpoint, and lists some changes.
///
/// ```text
/// kind u8 | sequence u64 | oldest u64 | revision u64 | for each change: revision u128 | key piece
/// ```
pub(crate) struct Fetch {
    kind: FetchKind,
    sequence: u64,
    oldest: u64,
    revision: u64,
    changes: Vec<(Revision, Bytes)>,
}

#[derive(Clone, Copy)]
enum FetchKind {
    /// Requests the records of the changes. In place of its key, each change has the size and the
    /// checksum of its record, as two `u32`. The response has one piece for each, which is empty if
    /// there is no copy. The copies are not verified.
    Records = 1,
    /// Requests all records from the first change on, as far as the sender's checkpoint may need
    /// them. The response is the revision at which the batch ends, followed by the revision and the
    /// piece of each record.
    Scan = 2,
    /// Asks whether the key of each change was deleted later, but no later than the sender's
    /// revision. The response has one byte for each: [`KEY_DELETED`], [`KEY_LIVE`] or
    /// [`KEY_UNKNOWN`].
    Deleted = 3,
}

/// The responder cannot tell whether the key was deleted.
const KEY_UNKNOWN: u8 = 0;
/// The key was deleted after the change.
const KEY_DELETED: u8 = 1;
/// The change is still the newest version of its key at the sender's revision.
const KEY_LIVE: u8 = 2;

/// Consecutive records of the value log, and the revision at which the next batch starts.
type Batch = (Vec<(Revision, Record)>, Revision);

fn take_revision(from: &mut Bytes) -> Option<Revision> {
    Some(Revision::from_number(from.try_get_u128_le().ok()?))
}

impl Fetch {
    /// Decodes a request. Returns `None` if it is malformed.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut from = Bytes::copy_from_slice(bytes);
        let kind = from.try_get_u8().ok()?;
        let kinds = [FetchKind::Records, FetchKind::Scan, FetchKind::Deleted];
        let mut fetch = Self {
            kind: kinds.into_iter().find(|it| *it as u8 == kind)?,
            sequence: from.try_get_u64_le().ok()?,
            oldest: from.try_get_u64_le().ok()?,
            revision: from.try_get_u64_le().ok()?,
            changes: Vec::new(),
        };
        while !from.is_empty() {
            if fetch.changes.len() as u64 == ENTRIES_PER_STEP {
                return None;
            }
            fetch.changes.push((take_revision(&mut from)?, take_piece(&mut from)?));
        }
        Some(fetch)
    }
}

impl TreeCheckpoint {
    /// Returns the file list to store in the checkpoint.
    pub(crate) fn list(&self) -> Vec<ListedFile> {
        self.set.list(self.sequence)
    }

    /// Replaces as many corrupt files as possible. Returns the first error.
    pub(crate) async fn repair(&mut self, dir: &StateFiles, peers: &RepairPeers) -> io::Result<()> {
        // The index comes first, because the repair of the value log depends on it.
        let mut result = Ok(());
        if self.set.index.files().any(|it| it.table.file.is_corrupt()) {
            result = self.rebuild_index(dir, peers).await;
        }
        // Go backward, because a file without live records is removed from the list.
        for at in (0..self.set.log_files.len()).rev() {
            if self.set.log_files[at].table.file.is_corrupt() {
                result = result.and(self.rewrite_log_file(at, dir, peers).await);
            }
        }
        result
    }

    /// Encodes a [`Fetch`].
    fn request<'a>(
        &self,
        kind: FetchKind,
        changes: impl IntoIterator<Item = (Revision, &'a [u8])>,
    ) -> Bytes {
        let mut to = vec![kind as u8];
        for number in [self.sequence, self.oldest, self.revision] {
            to.put_u64_le(number);
        }
        for (rev, key) in changes {
            to.put_u128_le(rev.to_number());
            put_piece(&mut to, key);
        }
        to.into()
    }

    /// Responds to another member's request.
    pub(crate) fn respond(&self, fetch: Fetch) -> io::Result<Bytes> {
        let unavailable = || Err(io::Error::other("the checkpoint does not cover these revisions"));
        if fetch.sequence != self.sequence {
            return unavailable();
        }
        let mut to = Vec::new();
        match fetch.kind {
            FetchKind::Records => {
                for copy in self.copies(&fetch.changes) {
                    let copy = copy.unwrap_or_default();
                    // The sender has sized its batch without the framing, hence the margin.
                    if !to.is_empty() && to.len() + copy.len() > 2 * BATCH_BYTES {
                        break;
                    }
                    put_piece(&mut to, &copy);
                }
            }
            FetchKind::Scan => {
                let Some(&(start, _)) = fetch.changes.first() else { return unavailable() };
                // Value-log GC may have dropped records that are dead at this checkpoint's oldest
                // revision, but still live at the sender's.
                let is_complete = self.oldest <= fetch.oldest || self.oldest < start.main;
                if !is_complete || start >= self.set.point.end {
                    return unavailable();
                }
                let (records, end) = self.scan(start)?;
                to.put_u128_le(end.to_number());
                for (rev, record) in records {
                    to.put_u128_le(rev.to_number());
                    put_piece(&mut to, record.as_bytes());
                }
            }
            FetchKind::Deleted => {
                let revision = self.revision.min(fetch.revision);
                if revision < self.base {
                    return unavailable();
                }
                for (rev, key) in fetch.changes {
                    to.put_u8(match self.set.index.get(&key, revision, ReadMode::Blocking) {
                        Ok(Some(entry)) if !entry.is_tombstone() => {
                            let is_live = entry.rev == rev && revision == fetch.revision;
                            if is_live { KEY_LIVE } else { KEY_UNKNOWN }
                        }
                        Ok(_) if rev.main <= revision => KEY_DELETED,
                        // This checkpoint is too old, or its index is unreadable.
                        Ok(_) | Err(_) => KEY_UNKNOWN,
                    });
                }
            }
        }
        Ok(to.into())
    }

    /// Returns this member's copy of each record, if it has one. `changes` must be ascending, and
    /// are as for [`FetchKind::Records`]. A copy may come from a corrupt page, so it must be checked
    /// against an index entry.
    fn copies(&self, changes: &[(Revision, Bytes)]) -> impl Iterator<Item = Option<Bytes>> {
        let mut current: Option<(usize, ValueLogCursor)> = None;
        let mut searched = BTreeMap::new();
        changes.iter().map(move |&(rev, _)| {
            let at = self.set.log_file_at(rev);
            let log_file = self.set.log_files.get(at)?;
            let mut cursor = match current.take() {
                Some((position, cursor)) if position == at => cursor,
                _ => ValueLogCursor::new(std::slice::from_ref(log_file), ReadMode::Streaming),
            };
            let Ok(found) = cursor.seek(rev) else {
                // The file is already marked as corrupt, so the errors need no report.
                return log_file.table.unverified_value(key_of(rev)).unwrap_or_else(|_| {
                    searched.entry(at).or_insert_with(|| search(log_file, changes)).remove(&rev)
                });
            };
            let found = found.filter(|(_, entry)| entry.key.rev == rev);
            let copy = found.map(|(_, entry)| Bytes::copy_from_slice(entry.value));
            current = Some((at, cursor));
            copy
        })
    }

    /// Reads a batch of records from `start` on. The batch ends early before a corrupt page, and
    /// the read fails only if that page is the first.
    fn scan(&self, start: Revision) -> io::Result<Batch> {
        let log_files = &self.set.log_files[self.set.log_file_at(start)..];
        let mut cursor = ValueLogCursor::new(log_files, ReadMode::Streaming);
        let (mut records, mut next, mut bytes) = (Vec::new(), start, 0);
        while bytes < BATCH_BYTES {
            let (log_file, entry) = match cursor.seek(next) {
                Ok(Some(found)) => found,
                Ok(None) => return Ok((records, self.set.point.end)),
                Err(error) if records.is_empty() => return Err(error),
                Err(_) => break,
            };
            if !has_room(bytes, entry.value.len()) {
                break;
            }
            let rev = entry.key.rev;
            if rev.next() == rev {
                return Err(log_file.missing(rev));
            }
            records.push((rev, log_file.verified(Record::from_bytes(entry.value), rev, None)?));
            bytes += entry.value.len();
            next = rev.next();
        }
        Ok((records, next))
    }
}

/// Decodes the response to a [`FetchKind::Scan`] from `start`. Returns `None` if it is malformed.
fn decode_batch(mut from: Bytes, start: Revision) -> Option<Batch> {
    let end = take_revision(&mut from)?;
    let (mut records, mut next) = (Vec::new(), start);
    while !from.is_empty() {
        let rev = take_revision(&mut from)?;
        let record = Record::from_bytes(&take_piece(&mut from)?)?;
        if !(next..end).contains(&rev) || record.mod_revision() != rev.main || rev.next() == rev {
            return None;
        }
        next = rev.next();
        records.push((rev, record));
    }
    (start < end).then_some((records, end))
}
