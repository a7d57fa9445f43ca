//! The message log: all messages in order, shared with views and snapshots.
//!
//! Short messages are packed into chunks of about 64 KiB; a long one is a chunk of its own. Full
//! chunks never change, so a [`View`] shares them. A view also shares the chunk that is being
//! filled: the next push copies that one chunk if a view still holds it, and nothing else. Besides
//! its text, a message takes 4 bytes for the position of its end.

use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_server::Render;

use crate::MESSAGE_BYTES;

/// A chunk with this many bytes of text, or this many messages, is full. A message with at least
/// this many bytes gets a chunk of its own.
const CHUNK_BYTES_MAX: usize = 64 * 1024;
const CHUNK_MESSAGES_MAX: usize = 8 * 1024;

/// A message of at least this length shares the buffer that it arrived in. A shorter one is copied,
/// because that buffer may be much larger.
const SHARED_BYTES_MIN: usize = 256 * 1024;

/// The message log: an append-only list of messages.
#[derive(Clone, Debug, Default)]
pub struct Messages {
    full: Arc<Vec<MessageChunk>>,
    filling: Arc<PackedMessages>,
    count: u64,
    bytes: u64,
}

/// Messages at one point of the log.
///
/// Rendered as `Logs [first second third]`: one space between the messages, line feed and carriage
/// return as `\n` and `\r` so that it stays one line, all other bytes as they are. Backslashes are
/// left alone, because a message without line ends must look exactly as it was sent.
///
/// If that is longer than wanted, the messages in the middle are only counted:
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

/// Short messages one after the other in one buffer.
#[derive(Clone, Debug, Default)]
struct PackedMessages {
    text: Vec<u8>,
    /// End of each message in `text`.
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

    /// Adds the messages collected so far to the full chunks, and begins an empty chunk.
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

    /// Returns the bytes of all messages together.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns a view of the present messages, which later pushes do not change. Copies no message.
    /// The view shows at most about `bytes_max` bytes of them.
    #[must_use]
    pub fn view(&self, bytes_max: u64) -> View {
        View { messages: self.clone(), bytes_max }
    }

    /// Returns all messages, first to last.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.iter_from(0)
    }

    /// Returns all messages but the first `skip`. Full chunks are skipped as a whole.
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

    /// Returns the bytes that the messages take in memory, and also in a file.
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
    /// Appends a message. Text and message must be shorter than `CHUNK_BYTES_MAX`, so that ends fit
    /// in a `u32`.
    fn push(&mut self, message: &[u8]) {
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
    /// Writes as many of the first and of the last messages as fit into one half of the limit each.
    fn render_ends(&self, to: &mut dyn Write) -> io::Result<()> {
        let count = self.messages.count();
        let room = self.bytes_max / 2;
        let first = count_fitting(self.messages.iter(), room);
        // Each message takes at least one byte, so no more than `room` messages can fit.
        let last: Vec<&[u8]> = self.messages.iter_from(count.saturating_sub(room)).collect();
        let last = &last[last.len() - count_fitting(last.iter().rev().copied(), room)..];
        let left_out = count - (first + last.len()) as u64;
        write_joined(self.messages.iter().take(first), to)?;
        let before = if first > 0 { " " } else { "" };
        let after = if last.is_empty() { "" } else { " " };
        write!(to, "{before}... {left_out} more ...{after}")?;
        write_joined(last.iter().copied(), to)
    }
}

/// Returns the number of leading messages that fit into `room` bytes together, each with a space.
fn count_fitting<'a>(messages: impl Iterator<Item = &'a [u8]>, mut room: u64) -> usize {
    let mut count = 0;
    for message in messages {
        let Some(left) = room.checked_sub(message.len() as u64 + 1) else { break };
        room = left;
        count += 1;
    }
    count
}

/// Writes messages with one space between them.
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

/// Writes a message with its line ends replaced by `\n` and `\r`.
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
    fn chunks_are_filled_and_long_messages_have_their_own() {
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
