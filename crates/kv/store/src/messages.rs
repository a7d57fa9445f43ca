//! The in-memory message log. Views and snapshots share its messages instead of copying them.
//!
//! Short messages are packed into chunks of about 64 KiB, and each long message is a chunk of its
//! own. Full chunks are immutable, so a [`View`] can share them. A view also shares the chunk that
//! is currently being filled. That chunk is copy-on-write: if a view still refers to it, the next
//! push copies this one chunk.
//!
//! In addition to its text, each message uses 4 bytes to store its end offset.

use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_replica::Render;

use crate::MESSAGE_BYTES;

/// A chunk is full when it contains this many bytes of text. A message of at least this size gets a
/// chunk of its own.
const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// A chunk is also full when it contains this many messages.
const CHUNK_MESSAGES_MAX: usize = 8 * 1024;

/// A message of at least this size keeps a reference to the buffer in which it arrived. A shorter
/// message is copied, because a reference could keep a much larger buffer alive.
const SHARED_BYTES_MIN: usize = 256 * 1024;

/// The message log: an append-only list of messages.
#[derive(Clone, Debug, Default)]
pub struct Messages {
    /// The immutable chunks, oldest first.
    full: Arc<Vec<MessageChunk>>,
    /// The chunk to which short messages are appended.
    filling: Arc<PackedMessages>,
    count: u64,
    bytes: u64,
}

/// An immutable view of the message log at one point in time.
///
/// A view renders as `Logs [first second third]`, with one space between messages. Line feeds and
/// carriage returns are escaped as `\n` and `\r` to keep the output on one line. All other bytes,
/// including backslashes, are written unchanged, because a message without line breaks must appear
/// exactly as it was sent.
///
/// If the line would exceed the size limit, the messages in the middle are replaced by their count:
/// `Logs [first second ... 1000 more ... last]`.
#[derive(Clone, Debug)]
pub struct View {
    messages: Messages,
    bytes_max: u64,
}

/// Short messages that share one buffer, or one long message.
#[derive(Clone, Debug)]
enum MessageChunk {
    Short(Arc<PackedMessages>),
    Long(Bytes),
}

/// Short messages, concatenated in one buffer.
#[derive(Clone, Debug, Default)]
struct PackedMessages {
    text: Vec<u8>,
    /// End offset of each message in `text`.
    ends: Vec<u32>,
}

impl Messages {
    /// Appends one message.
    pub fn push(&mut self, message: &Bytes) {
        self.count += 1;
        self.bytes += message.len() as u64;
        if message.len() >= CHUNK_BYTES_MAX {
            self.close_chunk();
            let shared = message.len() >= SHARED_BYTES_MIN;
            let message = if shared { message.clone() } else { Bytes::copy_from_slice(message) };
            Arc::make_mut(&mut self.full).push(MessageChunk::Long(message));
            return;
        }
        let filling = Arc::make_mut(&mut self.filling);
        filling.push(message);
        if filling.text.len() >= CHUNK_BYTES_MAX || filling.ends.len() >= CHUNK_MESSAGES_MAX {
            self.close_chunk();
        }
    }

    /// Moves the chunk that is being filled to the full chunks, and starts an empty chunk.
    fn close_chunk(&mut self) {
        let mut filled = std::mem::take(&mut self.filling);
        if !filled.ends.is_empty() {
            let packed = Arc::make_mut(&mut filled);
            packed.text.shrink_to_fit();
            packed.ends.shrink_to_fit();
            Arc::make_mut(&mut self.full).push(MessageChunk::Short(filled));
        }
    }

    /// Returns the number of messages.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Returns the total size of all messages in bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns a view of the current messages, without copying any. Later pushes do not affect the
    /// view. The view renders at most about `bytes_max` bytes.
    #[must_use]
    pub fn view(&self, bytes_max: u64) -> View {
        View { messages: self.clone(), bytes_max }
    }

    /// Iterates over all messages, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.iter_from(0)
    }

    /// Iterates over all messages except the first `skip`. Whole chunks are skipped without
    /// visiting their messages.
    pub(crate) fn iter_from(&self, mut skip: u64) -> impl Iterator<Item = &[u8]> {
        let mut full = self.full.as_slice();
        while let [first, rest @ ..] = full
            && first.count() <= skip
        {
            skip -= first.count();
            full = rest;
        }
        let rest = full.iter().flat_map(MessageChunk::iter).chain(self.filling.iter());
        rest.skip(usize::try_from(skip).unwrap_or(usize::MAX))
    }

    /// Returns the size of the messages including their overhead, which is the same in memory and
    /// in a file.
    pub(crate) const fn stored_bytes(&self) -> u64 {
        self.bytes + self.count * MESSAGE_BYTES
    }
}

impl MessageChunk {
    fn count(&self) -> u64 {
        match self {
            Self::Short(packed) => packed.ends.len() as u64,
            Self::Long(_) => 1,
        }
    }

    fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let (short, long) = match self {
            Self::Short(packed) => (Some(packed.iter()), None),
            Self::Long(message) => (None, Some(&message[..])),
        };
        short.into_iter().flatten().chain(long)
    }
}

impl PackedMessages {
    /// Appends a message. Both `text` and the message must be shorter than `CHUNK_BYTES_MAX`, so
    /// that the end offset fits in a `u32`.
    fn push(&mut self, message: &[u8]) {
        assert!(self.text.len() < CHUNK_BYTES_MAX, "a full chunk must be closed first");
        assert!(message.len() < CHUNK_BYTES_MAX, "a long message needs its own chunk");
        self.text.extend_from_slice(message);
        self.ends.push(self.text.len() as u32);
    }

    fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        starts.zip(&self.ends).map(|(start, &end)| &self.text[start as usize..end as usize])
    }
}

impl Render for View {
    fn render(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(b"Logs [")?;
        if self.messages.bytes() + self.messages.count() <= self.bytes_max {
            write_joined(self.messages.iter(), to)?;
        } else {
            self.render_ends(to)?;
        }
        to.write_all(b"]")
    }
}

impl View {
    /// Writes the first and the last messages, using up to half of the size limit for each group.
    fn render_ends(&self, to: &mut dyn Write) -> io::Result<()> {
        let count = self.messages.count();
        let room = self.bytes_max / 2;
        let first_count = count_fitting(self.messages.iter(), room);
        // Each message uses at least one byte, so at most `room` messages can fit.
        let tail: Vec<&[u8]> = self.messages.iter_from(count.saturating_sub(room)).collect();
        let last_count = count_fitting(tail.iter().rev().copied(), room);
        assert!(
            ((first_count + last_count) as u64) < count,
            "a shortened view must omit a message"
        );
        let last = &tail[tail.len() - last_count..];
        let left_out = count - (first_count + last_count) as u64;

        write_joined(self.messages.iter().take(first_count), to)?;
        let before = if first_count > 0 { " " } else { "" };
        let after = if last.is_empty() { "" } else { " " };
        write!(to, "{before}... {left_out} more ...{after}")?;
        write_joined(last.iter().copied(), to)
    }
}

/// Returns how many of the leading messages fit into `room` bytes, counting one space per message.
fn count_fitting<'a>(messages: impl Iterator<Item = &'a [u8]>, mut room: u64) -> usize {
    let mut count = 0;
    for message in messages {
        let Some(left) = room.checked_sub(message.len() as u64 + 1) else { break };
        room = left;
        count += 1;
    }
    count
}

/// Writes messages separated by spaces.
fn write_joined<'a>(
    messages: impl Iterator<Item = &'a [u8]>,
    to: &mut dyn Write,
) -> io::Result<()> {
    for (position, message) in messages.enumerate() {
        if position > 0 {
            to.write_all(b" ")?;
        }
        write_on_one_line(message, to)?;
    }
    Ok(())
}

/// Writes a message with its line breaks escaped as `\n` and `\r`.
fn write_on_one_line(message: &[u8], to: &mut dyn Write) -> io::Result<()> {
    let mut rest = message;
    while let Some(at) = rest.iter().position(|byte| matches!(byte, b'\n' | b'\r')) {
        to.write_all(&rest[..at])?;
        to.write_all(if rest[at] == b'\n' { b"\\n" } else { b"\\r" })?;
        rest = &rest[at + 1..];
    }
    to.write_all(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_messages_share_chunks_and_long_messages_get_their_own() {
        let mut messages = Messages::default();
        for _ in 0..CHUNK_MESSAGES_MAX + 1 {
            messages.push(&Bytes::from_static(b"m"));
        }
        assert_eq!((messages.full.len(), messages.filling.ends.len()), (1, 1));
        messages.push(&Bytes::from(vec![0; CHUNK_BYTES_MAX]));
        assert_eq!((messages.full.len(), messages.filling.ends.len()), (3, 0));
        messages.push(&Bytes::from(vec![0; CHUNK_BYTES_MAX]));
        assert_eq!(messages.full.len(), 4);
    }

    #[test]
    fn a_view_shares_the_chunks() {
        let mut messages = Messages::default();
        for _ in 0..3 * CHUNK_MESSAGES_MAX {
            messages.push(&Bytes::from_static(b"m"));
        }
        let view = messages.view(u64::MAX);
        assert!(Arc::ptr_eq(&view.messages.full, &messages.full));
        assert!(Arc::ptr_eq(&view.messages.filling, &messages.filling));
    }
}
