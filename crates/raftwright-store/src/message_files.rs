//! The older messages in state files, so that a checkpoint does not write them again.
//!
//! All messages stay in memory, and there may be gigabytes of them. Checkpoints come whenever a memtable is full, so they must
//! be cheap. A checkpoint therefore contains only the newest messages, and lists files that have the others. When the newest
//! messages reach a quarter of a memtable, by default 8 MiB, the next checkpoint moves them into a new file.
//!
//! A file has messages without gaps, each preceded by its length, u32. Its label is the position of its first message in the
//! log, u64. Members cut their files at different positions. Each file has a [`Span`], so that a member that catches up, and
//! the continuous backup, can keep their own files and fetch only the messages that they lack.

use std::io::{self, BufReader};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use raftwright_server::{ListedFile, Span, StateFiles, Writing};

use crate::StorageOptions;
use crate::messages::Messages;
use crate::snapshot_codec::{SnapshotReader, damage_error, write_piece};

/// The [sequence](Span::sequence) of the messages. Those of the map are log indexes, and so are lower.
const SEQUENCE: u64 = u64::MAX;

/// Bytes that are read or written at once.
const BUFFER_BYTES: usize = 256 * 1024;

/// The files that have the first [`Self::count`] messages. A clone shares them.
#[derive(Clone, Debug, Default)]
pub(crate) struct MessageFiles {
    files: Vec<Arc<MessageFile>>,
    /// [`Messages::stored_bytes`] of the messages in these files.
    bytes: u64,
}

#[derive(Debug)]
struct MessageFile {
    positions: Range<u64>,
    /// Empty until a checkpoint has written the file. If the disk has no room, the next checkpoint tries again.
    written: OnceLock<ListedFile>,
}

/// Returns `true` if a file in the list of a checkpoint has messages.
#[must_use]
pub fn has_messages(listed: &ListedFile) -> bool {
    listed.span.is_some_and(|span| span.sequence == SEQUENCE)
}

impl MessageFile {
    fn is_corrupt(&self) -> bool {
        self.written.get().is_some_and(|listed| listed.file.is_damaged())
    }
}

impl MessageFiles {
    /// Returns the number of messages in the files.
    pub(crate) fn count(&self) -> u64 {
        self.files.last().map_or(0, |last| last.positions.end)
    }

    /// Returns `true` if a file is known to be corrupt, so that a checkpoint should replace it.
    pub(crate) fn has_corrupt_file(&self) -> bool {
        self.files.iter().any(|file| file.is_corrupt())
    }

    /// Assigns the newest messages to a new file, if there are enough of them. It does no I/O.
    pub(crate) fn plan(&mut self, messages: &Messages, options: &StorageOptions) {
        // The messages of a corrupt file are still intact in memory, but the next start would fail on the file.
        for file in &mut self.files {
            if file.is_corrupt() {
                let positions = file.positions.clone();
                *file = Arc::new(MessageFile { positions, written: OnceLock::new() });
            }
        }

        if messages.stored_bytes() - self.bytes > options.memtable_bytes / 4 {
            let positions = self.count()..messages.count();
            self.files.push(Arc::new(MessageFile { positions, written: OnceLock::new() }));
            self.bytes = messages.stored_bytes();
        }
    }

    /// Writes the files that are only planned, and returns the list of all.
    pub(crate) fn write(
        &self,
        messages: &Messages,
        dir: &StateFiles,
    ) -> io::Result<Vec<ListedFile>> {
        let mut list = Vec::with_capacity(self.files.len());
        for file in &self.files {
            let listed = match file.written.get() {
                Some(listed) => listed,
                None => {
                    let listed = write_file(messages, file.positions.clone(), dir)?;
                    file.written.get_or_init(|| listed)
                }
            };
            list.push(listed.clone());
        }
        Ok(list)
    }

    /// Loads and verifies the files that a checkpoint lists.
    pub(crate) fn read(list: Vec<ListedFile>) -> io::Result<(Self, Messages)> {
        let mut messages = Messages::default();
        let mut files = Vec::new();
        for listed in list {
            let start = messages.count();
            read_file(&listed, &mut messages)?;
            let positions = start..messages.count();
            files.push(Arc::new(MessageFile { positions, written: OnceLock::from(listed) }));
        }
        Ok((Self { files, bytes: messages.stored_bytes() }, messages))
    }
}

fn write_file(
    messages: &Messages,
    positions: Range<u64>,
    dir: &StateFiles,
) -> io::Result<ListedFile> {
    let Range { start, end } = positions;
    assert!(start < end && end <= messages.count(), "a file is planned for messages that exist");
    let mut writer = dir.create(Writing::Background)?;
    let mut buffer = Vec::new();
    for message in messages.iter_from(start).take((end - start) as usize) {
        write_piece(&mut buffer, message)?;
        if buffer.len() >= BUFFER_BYTES {
            writer.append(&buffer)?;
            buffer.clear();
        }
    }
    writer.append(&buffer)?;
    Ok(ListedFile {
        file: writer.finish()?,
        span: Some(Span { sequence: SEQUENCE, start: start.into(), end: end.into() }),
        label: Bytes::copy_from_slice(&start.to_le_bytes()),
    })
}

/// Appends the messages within the span of a file. The file may have more, if its span was cut to fit another member's list.
fn read_file(listed: &ListedFile, messages: &mut Messages) -> io::Result<()> {
    let (Some(span), Ok(label)) = (listed.span, listed.label[..].try_into()) else {
        return Err(damage_error("the label of a message file is malformed"));
    };
    let first = u64::from_le_bytes(label);
    if span.start != messages.count().into() || first > messages.count() {
        return Err(damage_error("the message files do not continue each other"));
    }

    let mut input = BufReader::with_capacity(BUFFER_BYTES, listed.file.reader());
    let mut pieces = SnapshotReader::new(&mut input);
    for position in first.into()..span.end {
        match pieces.piece() {
            Ok(_) if position < span.start => {}
            Ok(message) => messages.push(&Bytes::copy_from_slice(message)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                let what = format!("the file ends before message {position}");
                return Err(listed.file.report_damage(listed.file.bytes(), &what));
            }
            Err(error) => return Err(error),
        }
    }
    // The checksum is compared at the end of the file.
    io::copy(&mut input, &mut io::sink()).map(drop)
}
