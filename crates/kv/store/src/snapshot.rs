//! The snapshot format of the store.
//!
//! There are two variants. A *full snapshot* is self-contained. A *checkpoint* refers to immutable
//! files, which contain the records of the key-value store and the older messages. The checkpoint
//! itself contains only the remaining state, such as counters and leases.
//!
//! All integers are little-endian. A *piece* is a `u32` length followed by that many bytes.
//!
//! ```text
//! u8       format: 4 for a full snapshot, 6 for a checkpoint
//! u64      number of messages in files
//! u64      number of remaining messages
//! pieces   the remaining messages
//! ...      the key-value store (see mvcc/)
//! ...      NOSPACE alarms (see alarms.rs)
//! ...      fences, which are CORRUPT alarms
//! piece    the promotion record, which is usually empty (see former_standby.rs)
//! u64      number of leases that the leader times (see mvcc/leases.rs), plus 2^63 if there are authors,
//!          plus 2^62 if there are reverts
//! u64s     if there are any such leases: the term of that leader, and their IDs
//! ...      if there are authors: their blocks (see authors.rs)
//! ...      if there are reverts: those (see reverts.rs)
//! ```

use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_replica::{ListedFile, Snapshot, StateFiles, Term};

use crate::alarms::Alarms;
use crate::authors::Authors;
use crate::lsm::Storage;
use crate::message_files::{MessageFiles, has_messages};
use crate::messages::Messages;
use crate::mvcc::{CheckpointFiles, MapView, MvccMap};
use crate::reverts::Reverts;
use crate::snapshot_codec::{SnapshotReader, corruption_error, write_piece};
use crate::{Store, former_standby};

/// First byte of a full snapshot.
const FORMAT: u8 = 4;
/// First byte of a checkpoint.
pub(crate) const CHECKPOINT_FORMAT: u8 = 6;

/// The bit that announces the authors. Snapshots of commands version 0 lack it.
const HAS_AUTHORS: u64 = 1 << 63;
/// The bit that announces the reverts. Snapshots before commands version 2 lack it.
const HAS_REVERTS: u64 = 1 << 62;

/// Buffer size in bytes for reading a snapshot.
const BUFFER_BYTES: usize = 64 * 1024;

/// The state of the store at one log index, from which a snapshot is written.
#[derive(Debug)]
pub(crate) struct StoreSnapshot {
    pub(crate) messages: Messages,
    /// Empty for a full snapshot.
    pub(crate) message_files: MessageFiles,
    pub(crate) map: MapView,
    /// The files of the key-value store, or `None` for a full snapshot.
    pub(crate) files: Option<CheckpointFiles>,
    pub(crate) alarms: Alarms,
    pub(crate) fences: Alarms,
    pub(crate) promotion_record: Bytes,
    pub(crate) authors: Authors,
    pub(crate) reverts: Reverts,
    pub(crate) timed_leases: (Term, Vec<u64>),
}

impl Snapshot for StoreSnapshot {
    fn files(&self, dir: &StateFiles) -> io::Result<Vec<ListedFile>> {
        let Some(files) = &self.files else { return Ok(Vec::new()) };
        let mut list = files.write(dir)?;
        list.extend(self.message_files.write(&self.messages, dir)?);
        Ok(list)
    }

    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        match &self.files {
            None => self.encode(FORMAT, to, |to| self.map.write(to)),
            Some(files) => {
                self.encode(CHECKPOINT_FORMAT, to, |to| self.map.write_checkpoint(files, to))
            }
        }
    }

    fn hash(&self, hasher: &mut dyn Write) -> io::Result<()> {
        self.encode(FORMAT, hasher, |to| self.map.hash(to))
    }
}

impl StoreSnapshot {
    /// Writes the snapshot in the given format. `write_map` writes the section for the key-value
    /// store.
    fn encode(
        &self,
        format: u8,
        to: &mut dyn Write,
        write_map: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        to.write_all(&[format])?;
        let in_files = if format == CHECKPOINT_FORMAT { self.message_files.count() } else { 0 };
        to.write_all(&in_files.to_le_bytes())?;
        to.write_all(&(self.messages.count() - in_files).to_le_bytes())?;
        for message in self.messages.iter_from(in_files) {
            write_piece(to, message)?;
        }

        write_map(to)?;
        self.alarms.write(to)?;
        self.fences.write(to)?;
        write_piece(to, &self.promotion_record)?;
        let (term, ids) = &self.timed_leases;
        let flag = if self.authors.is_empty() { 0 } else { HAS_AUTHORS };
        let flag = flag | if self.reverts.0.is_empty() { 0 } else { HAS_REVERTS };
        to.write_all(&(ids.len() as u64 | flag).to_le_bytes())?;
        if !ids.is_empty() {
            to.write_all(&term.0.to_le_bytes())?;
        }
        ids.iter().try_for_each(|id| to.write_all(&id.to_le_bytes()))?;
        if !self.authors.is_empty() {
            self.authors.write(to)?;
        }
        if self.reverts.0.is_empty() { Ok(()) } else { self.reverts.write(to) }
    }
}

/// Reads a full snapshot or a checkpoint into a new store with the default limits. `files` are the
/// files that a checkpoint lists.
pub(crate) fn read_snapshot(
    from: &mut dyn Read,
    files: Vec<ListedFile>,
    storage: &Arc<Storage>,
) -> io::Result<Store> {
    let input = BufReader::with_capacity(BUFFER_BYTES, from);
    let from = &mut SnapshotReader::new(input);

    let [format] = from.array()?;
    if format != FORMAT && format != CHECKPOINT_FORMAT {
        let what = format!(
            "the store's snapshot has format {format}; this version reads {FORMAT} and \
             {CHECKPOINT_FORMAT}"
        );
        return Err(io::Error::new(io::ErrorKind::Unsupported, what));
    }
    if format == FORMAT && !files.is_empty() {
        return Err(corruption_error("a full snapshot must not list any files"));
    }

    let (files_with_messages, map_files) = files.into_iter().partition(has_messages);
    let (message_files, mut messages) = MessageFiles::read(files_with_messages)?;
    let expected = from.u64()?;
    if expected != messages.count() {
        let what = format!("expected {expected} messages in files, but found {}", messages.count());
        return Err(corruption_error(&what));
    }
    for _ in 0..from.u64()? {
        messages.push(&Bytes::copy_from_slice(from.piece()?));
    }

    Ok(Store { messages, message_files, ..read_after_messages(from, format, map_files, storage)? })
}

/// Reads the part of a snapshot that follows the messages.
pub(crate) fn read_after_messages(
    from: &mut SnapshotReader<impl Read>,
    format: u8,
    map_files: Vec<ListedFile>,
    storage: &Arc<Storage>,
) -> io::Result<Store> {
    former_standby::check_files(&map_files)?;
    let map = match format {
        CHECKPOINT_FORMAT => MvccMap::read_checkpoint(from, map_files, storage)?,
        _ => MvccMap::read(from)?,
    };
    let alarms = Alarms::read(from)?;
    let fences = Alarms::read(from)?;
    let promotion_record = Bytes::copy_from_slice(from.piece()?);
    former_standby::check_record(&promotion_record)?;
    let count_and_flag = from.u64()?;
    let timed_count = count_and_flag & !(HAS_AUTHORS | HAS_REVERTS);
    if timed_count > 0 {
        map.leases.write().take_over(Term(from.u64()?), 0);
    }
    for _ in 0..timed_count {
        if !map.leases.write().start_timer(from.u64()?) {
            return Err(corruption_error("a timer has no lease of its own"));
        }
    }
    let has_authors = count_and_flag & HAS_AUTHORS != 0;
    let authors = if has_authors { Authors::read(from, map.revision)? } else { Authors::default() };
    let has_reverts = count_and_flag & HAS_REVERTS != 0;
    let reverts = if has_reverts { Reverts::read(from)? } else { Reverts::default() };
    from.end()?;
    Ok(Store {
        map,
        alarms,
        fences,
        promotion_record,
        authors,
        reverts,
        storage: Arc::clone(storage),
        ..Store::default()
    })
}
