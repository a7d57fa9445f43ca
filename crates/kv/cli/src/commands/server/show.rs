//! Prints the state machine's output lines, such as `Logs [...]`, to standard output.
//!
//! One line can be as long as the entire message log, so it is streamed in pieces and never held in
//! memory in full.

use std::io::{self, BufWriter, Write};

use base64::prelude::BASE64_STANDARD;
use base64::write::EncoderWriter;
use jiff::{Timestamp, ZonedDateTime};
use raftwright::internal::Line;
use raftwright_replica::Show;

use crate::output::Printer;
use crate::output::escaping::{EscapingWriter, incomplete_character_length};
use crate::output::text::format_timestamp;

/// The size of the output buffer in bytes.
const PIECE_BYTES: usize = 64 * 1024;

/// Prints one output line with a timestamp, and flushes standard output.
pub(super) fn show_line(line: &Line, output: &Printer) -> io::Result<()> {
    let now = ZonedDateTime::now();
    let mut to = BufWriter::with_capacity(PIECE_BYTES, io::stdout().lock());
    if output.format.is_json() {
        write_json(line, now.timestamp(), &mut to)?;
    } else {
        write!(to, "{} ", format_timestamp(&now))?;
        let mut visible = EscapingWriter::stdout(&mut to);
        write_text(&line.show, &mut visible)?;
        visible.end()?;
        writeln!(to)?;
    }
    to.flush()?;
    to.get_mut().flush()
}

/// Returns the text of an output line for the log, where it is cut off after [`PIECE_BYTES`].
pub(super) fn text_for_log(line: &Line) -> String {
    let mut to = io::Cursor::new(vec![0; PIECE_BYTES].into_boxed_slice());
    // Writing fails when the buffer is full.
    let ending = if write_text(&line.show, &mut to).is_ok() { "" } else { "..." };
    String::from_utf8_lossy(&to.get_ref()[..to.position() as usize]).into_owned() + ending
}

fn write_text(show: &Show, to: &mut dyn Write) -> io::Result<()> {
    match show {
        Show::Text(text) => to.write_all(text),
        Show::View(view) => view.render(to),
    }
}

/// Writes an output line as a JSON object. The line appears twice: as text in `line`, with invalid
/// UTF-8 replaced, and as exact bytes in `line_base64`.
fn write_json(line: &Line, time: Timestamp, to: &mut dyn Write) -> io::Result<()> {
    write!(to, "{{\"index\":{},\"line\":\"", line.index.0)?;
    let mut string = BufWriter::with_capacity(PIECE_BYTES, JsonString { to, begun: Vec::new() });
    write_text(&line.show, &mut string)?;
    let to = string.into_inner()?.end()?;
    write!(to, "\",\"line_base64\":\"")?;
    let mut exact = EncoderWriter::new(&mut *to, &BASE64_STANDARD);
    write_text(&line.show, &mut exact)?;
    exact.finish()?;
    drop(exact);
    writeln!(to, "\",\"time\":\"{time}\",\"v\":1}}")
}

/// A writer that escapes a byte stream as the contents of a JSON string.
struct JsonString<'a> {
    to: &'a mut dyn Write,
    /// The first bytes of a UTF-8 character that is split across two writes.
    begun: Vec<u8>,
}

impl<'a> JsonString<'a> {
    /// Finishes the string and returns the underlying writer. An incomplete character at the end is
    /// written as the replacement character.
    fn end(self) -> io::Result<&'a mut dyn Write> {
        if !self.begun.is_empty() {
            write!(self.to, "{}", char::REPLACEMENT_CHARACTER)?;
        }
        Ok(self.to)
    }
}

impl Write for JsonString<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PIECE_BYTES);
        self.begun.extend_from_slice(&bytes[..taken]);
        let whole = self.begun.len() - incomplete_character_length(&self.begun);
        let quoted = serde_json::to_string(&String::from_utf8_lossy(&self.begun[..whole]))?;
        self.to.write_all(&quoted.as_bytes()[1..quoted.len() - 1])?;
        self.begun.drain(..whole);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftwright_protocol::Index;
    use raftwright_replica::Render;
    use serde_json::{Value, json};

    use super::*;
    use crate::output;

    /// A line that consists of the given pieces, repeated the given number of times.
    struct Pieces(Vec<&'static [u8]>, usize);

    impl Render for Pieces {
        fn render(&self, to: &mut dyn Write) -> io::Result<()> {
            (0..self.1).try_for_each(|_| self.0.iter().try_for_each(|piece| to.write_all(piece)))
        }
    }

    fn line_of_pieces(pieces: Pieces) -> Line {
        Line { index: Index(7), show: Show::View(Arc::new(pieces)) }
    }

    /// Returns the expected JSON, built in memory without streaming.
    fn expected_json(bytes: &[u8]) -> String {
        let mut object = json!({ "v": 1, "index": 7, "time": Timestamp::UNIX_EPOCH.to_string() });
        output::insert_text_and_base64("line", bytes, &mut object);
        object.to_string() + "\n"
    }

    #[test]
    fn streaming_gives_the_same_json_wherever_a_line_is_split() {
        let pieces: [&[u8]; 12] = [
            b"a",
            b"\"",
            b"\\",
            b"\n\x01\x7f",
            b"\xc3",
            b"\xa9",
            b"\xe2\x82",
            b"\xac",
            b"\xf0\x9f",
            b"\x98\x80",
            b"\xff",
            b"",
        ];
        for one in pieces {
            for two in pieces {
                for three in pieces {
                    let bytes = [one, two, three].concat();
                    let mut string = Vec::new();
                    let mut to = JsonString { to: &mut string, begun: Vec::new() };
                    for piece in [one, two, three] {
                        to.write_all(piece).expect("room");
                    }
                    to.end().expect("room");
                    let string = String::from_utf8(string).expect("text");
                    let lossy = Value::from(String::from_utf8_lossy(&bytes)).to_string();
                    assert_eq!(format!("\"{string}\""), lossy, "{bytes:?}");
                    let mut whole = Vec::new();
                    let line = line_of_pieces(Pieces(vec![one, two, three], 1));
                    write_json(&line, Timestamp::UNIX_EPOCH, &mut whole).expect("room");
                    assert_eq!(String::from_utf8_lossy(&whole), expected_json(&bytes));
                }
            }
        }
    }

    #[test]
    fn a_long_line_is_written_with_bounded_memory() {
        let message: &[u8] = "I like \u{1f37a}. ".as_bytes();
        let long = line_of_pieces(Pieces(vec![message], 1 << 17));
        let used = allocation_counter::measure(|| {
            write_json(&long, Timestamp::UNIX_EPOCH, &mut io::sink()).expect("room");
        });
        assert!(used.bytes_max < 8 * PIECE_BYTES as u64, "{used:?}");
    }
}
