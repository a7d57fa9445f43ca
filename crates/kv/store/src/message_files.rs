//! Stores the older part of the message log in immutable files, so that each checkpoint does not
//! have to write all messages again.
//!
//! A checkpoint is a snapshot that lists immutable files instead of containing their data. One is
//! taken whenever a memtable fills up, so checkpoints must be cheap. However, the message log can
//! grow to gigabytes, all of which stay in memory. A checkpoint therefore contains only the newest
//! messages, and lists the files that contain the rest. Once the newest messages exceed a quarter
//! of the memtable size (which comes to 8 MiB by default), the next checkpoint moves them into a
//! new file.
//!
//! ```text
//! checkpoint   listed files              messages in the checkpoint itself
//! 1            none                      0..500
//! 2            0..9000                   none: they had exceeded 8 MiB
//! 3            0..9000                   9000..9400
//! 4            0..9000, 9000..18500      none
//! ```
//!
//! A file contains consecutive messages, each prefixed with its length and followed by its
//! checksum, both as a `u32`. With these checksums, a repair can use the intact messages of a
//! corrupt file. The file's label in the checkpoint is the position of its first message in the
//! message log, as a `u64`.
//!
//! Each member splits the messages into files at different positions. A file's [`Span`] states
//! which messages it covers. This allows a lagging member, or the continuous backup, to keep its
//! own files and fetch only the missing messages.

use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use raftwright_replica::{ListedFile, Span, StateFile, StateFileWriter, StateFiles, Writing};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::StorageOptions;
use crate::messages::Messages;
use crate::snapshot_codec::{SnapshotReader, corruption_error, write_piece};

/// The [sequence number](Span::sequence) that identifies message files. The key-value store uses
/// lower sequence numbers, so its files sort before the message files.
const SEQUENCE: u64 = u64::MAX;

/// Size of the read and write buffers in bytes.
const BUFFER_BYTES: usize = 256 * 1024;

/// The files that contain the first [`Self::count`] messages. Clones share the files.
#[derive(Clone, Debug, Default)]
pub(crate) struct MessageFiles {
    files: Vec<Arc<MessageFile>>,
    /// [`Messages::stored_bytes`] of the messages in these files.
    bytes: u64,
}

#[derive(Debug)]
struct MessageFile {
    /// Positions in the message log of the messages that this file covers.
    positions: Range<u64>,
    /// Empty until a checkpoint has written the file. If the disk is full, the next checkpoint
    /// tries again.
    written: OnceLock<ListedFile>,
}

/// Returns `true` if a file that a checkpoint lists is a message file.
#[must_use]
pub fn has_messages(listed: &ListedFile) -> bool {
    listed.span.is_some_and(|span| span.sequence == SEQUENCE)
}

impl MessageFile {
    fn is_corrupt(&self) -> bool {
        self.written.get().is_some_and(|listed| listed.file.is_corrupt())
    }
}

impl MessageFiles {
    /// Returns the number of messages in the files.
    pub(crate) fn count(&self) -> u64 {
        self.files.last().map_or(0, |last| last.positions.end)
    }

    /// Returns `true` if a file is known to be corrupt. The next checkpoint replaces such a file.
    pub(crate) fn has_corrupt_file(&self) -> bool {
        self.files.iter().any(|file| file.is_corrupt())
    }

    /// Plans the files for the next checkpoint, without doing any I/O. The newest messages are
    /// assigned to a new file if they are large enough.
    pub(crate) fn plan(&mut self, messages: &Messages, options: &StorageOptions) {
        // The messages of a corrupt file are still intact in memory. Rewrite the file, because the
        // next startup would fail to read it.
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

    /// Writes the planned files that do not exist yet, and returns the list of all message files.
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

/// Writes the messages at `positions` to a new file.
fn write_file(
    messages: &Messages,
    positions: Range<u64>,
    dir: &StateFiles,
) -> io::Result<ListedFile> {
    let Range { start, end } = positions;
    assert!(start < end && end <= messages.count(), "a file must cover existing messages");
    let mut writer = MessageFileWriter::new(dir, start)?;
    for message in messages.iter_from(start).take((end - start) as usize) {
        writer.push(message)?;
    }
    writer.finish()
}

fn checksum_of(position: u64, message: &[u8]) -> [u8; 4] {
    (xxh3_64_with_seed(message, position) as u32).to_le_bytes()
}

/// Writes consecutive messages to a new file.
pub(crate) struct MessageFileWriter {
    file: StateFileWriter,
    buffer: Vec<u8>,
    /// Positions of the messages so far.
    pub(crate) positions: Range<u64>,
}

impl MessageFileWriter {
    pub(crate) fn new(dir: &StateFiles, start: u64) -> io::Result<Self> {
        let file = dir.create(Writing::Background)?;
        Ok(Self { file, buffer: Vec::new(), positions: start..start })
    }

    pub(crate) fn push(&mut self, message: &[u8]) -> io::Result<()> {
        write_piece(&mut self.buffer, message)?;
        self.buffer.extend(checksum_of(self.positions.end, message));
        self.positions.end += 1;
        if self.buffer.len() >= BUFFER_BYTES {
            self.file.append(&self.buffer)?;
            self.buffer.clear();
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<ListedFile> {
        let Range { start, end } = self.positions;
        self.file.append(&self.buffer)?;
        Ok(ListedFile {
            file: self.file.finish()?,
            span: Some(Span { sequence: SEQUENCE, start: start.into(), end: end.into() }),
            label: Bytes::copy_from_slice(&start.to_le_bytes()),
        })
    }
}

/// A message as it was read from a file that may be corrupt.
pub(crate) struct StoredMessage {
    position: u64,
    text: Bytes,
    checksum: [u8; 4],
}

impl StoredMessage {
    pub(crate) fn is_intact(&self) -> bool {
        self.checksum == checksum_of(self.position, &self.text)
    }

    /// Returns `true` if the stored checksum or the stored text shows that `copy` is this message.
    pub(crate) fn confirms(&self, copy: &[u8]) -> bool {
        // An empty text proves nothing, because that is how a zeroed sector reads.
        self.checksum == checksum_of(self.position, copy)
            || !copy.is_empty() && self.text[..] == *copy
    }
}

/// Returns a file's messages from the position `start` on, whether they are intact or not.
pub(crate) fn stored_messages(
    listed: &ListedFile,
    start: u64,
) -> impl Iterator<Item = StoredMessage> {
    let positions = match (listed.span, <[u8; 8]>::try_from(&listed.label[..])) {
        (Some(span), Ok(label)) if u64::from_le_bytes(label) <= start => {
            u64::from_le_bytes(label)..span.end as u64
        }
        _ => Range::default(),
    };
    let mut pieces = SnapshotReader::new(BufReader::new(UnverifiedReader(&listed.file, 0)));
    let messages = positions.map_while(move |position| {
        // After a read error or a corrupt length, the remaining messages cannot be found.
        let Ok(text) = pieces.piece().map(Bytes::copy_from_slice) else { return None };
        let Ok(checksum) = pieces.array() else { return None };
        Some(StoredMessage { position, text, checksum })
    });
    messages.skip_while(move |message| message.position < start)
}

/// Returns a file's messages from the position `start` on, up to the first that is not intact.
pub(crate) fn intact_messages(listed: &ListedFile, start: u64) -> impl Iterator<Item = Bytes> {
    stored_messages(listed, start).take_while(StoredMessage::is_intact).map(|message| message.text)
}

/// Reads a file from the given offset on, without verifying the checksum of the whole file.
struct UnverifiedReader<'a>(&'a StateFile, u64);

impl Read for UnverifiedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self(file, offset) = self;
        let length = (file.bytes() - *offset).min(buffer.len() as u64) as usize;
        buffer[..length].copy_from_slice(&file.read(*offset, length)?);
        *offset += length as u64;
        Ok(length)
    }
}

/// Appends the messages in a file's span to `messages`.
///
/// The file may contain messages outside its span. This happens when a member reuses its own file
/// for a snapshot from another member, and narrows the span to fit.
fn read_file(listed: &ListedFile, messages: &mut Messages) -> io::Result<()> {
    let (Some(span), Ok(label)) = (listed.span, listed.label[..].try_into()) else {
        return Err(corruption_error("the label of a message file is malformed"));
    };
    let first = u64::from_le_bytes(label);
    if span.start != messages.count().into() || first > messages.count() {
        return Err(corruption_error("the message files have a gap or overlap"));
    }

    let mut input = BufReader::with_capacity(BUFFER_BYTES, listed.file.reader());
    let mut pieces = SnapshotReader::new(&mut input);
    for position in first.into()..span.end {
        // The checksum of the whole file covers the messages, so their own checksums are skipped.
        let message = pieces.piece().map(Bytes::copy_from_slice);
        match message.and_then(|message| pieces.array::<4>().map(|_| message)) {
            Ok(_) if position < span.start => {}
            Ok(message) => messages.push(&message),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                let what = format!("the file ends before message {position}");
                return Err(listed.file.report_corruption(listed.file.bytes(), &what));
            }
            Err(error) => return Err(error),
        }
    }
    // Read the rest of the file, because the reader verifies the checksum only at the end.
    io::copy(&mut input, &mut io::sink())?;
    Ok(())
}
