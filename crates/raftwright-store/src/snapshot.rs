//! Snapshot of the store: each sealed segment of text is a part, and a last part has the rest.
//!
//! | part | bytes |
//! |---|---|
//! | a segment | `1 u8`, format u8, number of the segment u64, number of messages u64, the messages |
//! | the rest | `2 u8`, format u8, number of sealed segments u64, number of messages u64, the messages, the map, its marked revision u64, the [`Alarms`], the fences, the [`Standby`] as a piece, the number of staged pieces u64, those |
//!
//! Each message is preceded by its length, u32. All numbers are little-endian. A sealed segment is
//! identified by its number, counted from 0.
//!
//! In a checkpoint the rest has format 3, and its map has only numbers and leases: the records are in the files. So are
//! the older ones of the staged pieces.

use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_server::{ListedFile, Part, Snapshot, StateFiles};

use crate::Store;
use crate::alarms::Alarms;
use crate::command::codec::Reader;
use crate::lsm::{Spool, Storage};
use crate::mvcc::{CheckpointFiles, MapView, MvccMap};
use crate::snapshot_codec::{SnapshotReader, damage_error, write_piece};
use crate::standby::Standby;
use crate::text_log::{Messages, Segment};

/// Format version of both kinds of parts.
const FORMAT: u8 = 2;
/// Format version of the rest in a checkpoint.
const CHECKPOINT_FORMAT: u8 = 3;

const SEGMENT: u8 = 1;
const REST: u8 = 2;

/// Buffer size in bytes for reading a snapshot.
const BUFFER_BYTES: usize = 64 * 1024;

/// State of text log and map at one point of the log, from which a snapshot is written.
#[derive(Debug)]
pub(crate) struct StoreSnapshot {
    pub(crate) messages: Messages,
    pub(crate) map: MapView,
    /// `None` if the snapshot contains the whole map.
    pub(crate) files: Option<CheckpointFiles>,
    pub(crate) alarms: Alarms,
    pub(crate) fences: Alarms,
    pub(crate) standby: Option<Standby>,
    pub(crate) staged: Spool,
}

impl Snapshot for StoreSnapshot {
    fn parts(&self) -> Vec<Part> {
        let (sealed, _) = self.messages.segments();
        (0..sealed.len() as u64).map(Part::Sealed).chain([Part::Changing]).collect()
    }

    fn files(&self, dir: &StateFiles) -> io::Result<Vec<ListedFile>> {
        let Some(files) = &self.files else { return Ok(Vec::new()) };
        Ok(files.write(dir)?.into_iter().chain(self.staged.list()).collect())
    }

    fn write(&self, part: usize, to: &mut dyn Write) -> io::Result<()> {
        let (sealed, _) = self.messages.segments();
        match (sealed.get(part), &self.files) {
            (Some(segment), _) => write_messages([SEGMENT, FORMAT], part, segment, to),
            _ if part > sealed.len() => Ok(()),
            (None, None) => self.write_rest(FORMAT, to, |to| self.map.write(to)),
            (None, Some(files)) => {
                self.write_rest(CHECKPOINT_FORMAT, to, |to| self.map.write_checkpoint(files, to))
            }
        }
    }

    fn hash(&self, hasher: &mut dyn Write) -> io::Result<()> {
        (0..self.messages.segments().0.len()).try_for_each(|part| self.write(part, hasher))?;
        self.write_rest(FORMAT, hasher, |to| self.map.hash(to))
    }
}

impl StoreSnapshot {
    /// Writes the last part, with the map as `write_map` writes it.
    fn write_rest(
        &self,
        format: u8,
        to: &mut dyn Write,
        write_map: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let (sealed, open) = self.messages.segments();
        write_messages([REST, format], sealed.len(), open, to)?;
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

fn write_messages(
    kind_and_format: [u8; 2],
    number: usize,
    segment: &Segment,
    to: &mut dyn Write,
) -> io::Result<()> {
    to.write_all(&kind_and_format)?;
    to.write_all(&(number as u64).to_le_bytes())?;
    to.write_all(&segment.count().to_le_bytes())?;
    segment.iter().try_for_each(|message| write_piece(to, message))
}

/// Reads a snapshot into a store with the default limits.
pub(crate) fn read_snapshot(
    from: &mut dyn Read,
    files: Vec<ListedFile>,
    storage: &Arc<Storage>,
) -> io::Result<Store> {
    let input = BufReader::with_capacity(BUFFER_BYTES, from);
    let from = &mut SnapshotReader::new(input);

    let (messages, format) = read_messages(from)?;
    let has_files = !files.is_empty();
    let (mut staged, files) = Spool::open(files, storage)?;
    let mut map = match format {
        CHECKPOINT_FORMAT => MvccMap::read_checkpoint(from, files, storage)?,
        _ if has_files => return Err(damage_error("it has the whole map, and files too")),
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
        map,
        alarms,
        fences,
        standby,
        staged,
        storage: Arc::clone(storage),
        ..Store::default()
    })
}

/// Reads the sealed segments, and the messages with which the last part begins. Returns the format of that part, too.
fn read_messages(from: &mut SnapshotReader<impl Read>) -> io::Result<(Messages, u8)> {
    let mut messages = Messages::default();
    loop {
        let sealed_before = messages.segments().0.len();
        let [kind, format] = read_part_header(from, sealed_before)?;
        for _ in 0..from.u64()? {
            messages.push(&Bytes::copy_from_slice(from.piece()?));
        }

        // All members seal at the same size, so the pushes must seal exactly where the writer did.
        let (sealed, open) = messages.segments();
        if kind == REST {
            if sealed.len() != sealed_before {
                return Err(damage_error("the rest of the text log is more than a segment"));
            }
            return Ok((messages, format));
        }
        if sealed.len() != sealed_before + 1 || open.count() != 0 {
            return Err(damage_error("a segment of the text log is not whole"));
        }
    }
}

/// Checks the format and the number of the next part. Returns its kind and its format.
fn read_part_header(from: &mut SnapshotReader<impl Read>, number: usize) -> io::Result<[u8; 2]> {
    let [kind, format] = from.array()?;
    if format != FORMAT && [kind, format] != [REST, CHECKPOINT_FORMAT] {
        let what = format!(
            "the store's snapshot has format {format}; this version reads {FORMAT} and {CHECKPOINT_FORMAT}"
        );
        return Err(io::Error::new(io::ErrorKind::Unsupported, what));
    }
    if !matches!(kind, SEGMENT | REST) || from.u64()? != number as u64 {
        return Err(damage_error("a part is missing or at a wrong place"));
    }
    Ok([kind, format])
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
