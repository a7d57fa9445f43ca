//! Snapshot of the store. All numbers are little-endian, and a *piece* is a length, u32, followed by that many bytes.
//!
//! ```text
//! format u8 | number of messages in files u64 | number of further messages u64 | those as pieces | the map |
//! its marked revision u64 | alarms | fences | the standby as a piece | number of staged pieces u64 | those pieces
//! ```
//!
//! A whole snapshot has everything. In a checkpoint, the map has only numbers and leases, because its records are in the listed
//! files. So are the older messages, and the older staged pieces.

use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_server::{ListedFile, Snapshot, StateFiles};

use crate::Store;
use crate::alarms::Alarms;
use crate::command::codec::Reader;
use crate::lsm::{Spool, Storage};
use crate::message_files::{MessageFiles, has_messages};
use crate::messages::Messages;
use crate::mvcc::{CheckpointFiles, MapView, MvccMap};
use crate::snapshot_codec::{SnapshotReader, damage_error, write_piece};
use crate::standby::Standby;

/// First byte of a whole snapshot, and of a checkpoint.
const FORMAT: u8 = 4;
const CHECKPOINT_FORMAT: u8 = 5;

/// Buffer size in bytes for reading a snapshot.
const BUFFER_BYTES: usize = 64 * 1024;

/// State of text log and map at one point of the log, from which a snapshot is written.
#[derive(Debug)]
pub(crate) struct StoreSnapshot {
    pub(crate) messages: Messages,
    /// Empty if the snapshot contains all messages.
    pub(crate) message_files: MessageFiles,
    pub(crate) map: MapView,
    /// `None` if the snapshot contains the whole map.
    pub(crate) files: Option<CheckpointFiles>,
    pub(crate) alarms: Alarms,
    pub(crate) fences: Alarms,
    pub(crate) standby: Option<Standby>,
    pub(crate) staged: Spool,
}

impl Snapshot for StoreSnapshot {
    fn files(&self, dir: &StateFiles) -> io::Result<Vec<ListedFile>> {
        let Some(files) = &self.files else { return Ok(Vec::new()) };
        let mut list = files.write(dir)?;
        list.extend(self.staged.list());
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
    /// Writes the snapshot in a format, with the map as `write_map` writes it.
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
        to.write_all(&self.map.marked_compacted.to_le_bytes())?;
        self.alarms.write(to)?;
        self.fences.write(to)?;

        let mut standby = Vec::new();
        if let Some(state) = &self.standby {
            state.encode(&mut standby);
        }
        write_piece(to, &standby)?;
        if format == CHECKPOINT_FORMAT {
            to.write_all(&(self.staged.recent().len() as u64).to_le_bytes())?;
            return self.staged.recent().iter().try_for_each(|piece| write_piece(to, piece));
        }
        to.write_all(&self.staged.count().to_le_bytes())?;
        self.staged.visit(|piece| write_piece(to, piece))
    }
}

/// Reads a snapshot into a store with the default limits.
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
            "the store's snapshot has format {format}; this version reads {FORMAT} and {CHECKPOINT_FORMAT}"
        );
        return Err(io::Error::new(io::ErrorKind::Unsupported, what));
    }
    if format == FORMAT && !files.is_empty() {
        return Err(damage_error("it has the whole map, and files too"));
    }

    let (of_messages, files) = files.into_iter().partition(has_messages);
    let (message_files, mut messages) = MessageFiles::read(of_messages)?;
    if from.u64()? != messages.count() {
        return Err(damage_error("its files have another number of messages than it states"));
    }
    for _ in 0..from.u64()? {
        messages.push(&Bytes::copy_from_slice(from.piece()?));
    }

    let (mut staged, files) = Spool::open(files, storage)?;
    let mut map = match format {
        CHECKPOINT_FORMAT => MvccMap::read_checkpoint(from, files, storage)?,
        _ => MvccMap::read(from)?,
    };
    map.marked_compacted = from.u64()?;
    let alarms = Alarms::read(from)?;
    let fences = Alarms::read(from)?;
    let standby = read_standby(from.piece()?)?;
    for _ in 0..from.u64()? {
        staged.push(Bytes::copy_from_slice(from.piece()?));
    }
    from.end()?;
    Ok(Store {
        messages,
        message_files,
        map,
        alarms,
        fences,
        standby,
        staged,
        storage: Arc::clone(storage),
        ..Store::default()
    })
}

fn read_standby(bytes: &[u8]) -> io::Result<Option<Standby>> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let malformed = |_| damage_error("the state of the standby is malformed");
    let mut reader = Reader::new(Bytes::copy_from_slice(bytes));
    let standby = Standby::decode(&mut reader).map_err(malformed)?;
    reader.end().map_err(malformed)?;
    Ok(Some(standby))
}
