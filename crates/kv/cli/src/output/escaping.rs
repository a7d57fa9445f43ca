//! Prints untrusted bytes, such as stored values, safely. On a terminal, control characters are
//! escaped so that a value cannot send commands to the terminal. A file or a pipe receives the
//! bytes unchanged.

use std::io::{self, IsTerminal, Write};

/// A writer that escapes control characters and invalid UTF-8 if standard output is a terminal, and
/// passes everything through otherwise.
pub(crate) struct EscapingWriter<'a> {
    to: &'a mut dyn Write,
    is_terminal: bool,
    /// The first bytes of a UTF-8 character that is split across two writes.
    begun: Vec<u8>,
}

impl<'a> EscapingWriter<'a> {
    /// Creates an escaping writer for standard output.
    pub(crate) fn stdout(to: &'a mut dyn Write) -> Self {
        Self { to, is_terminal: io::stdout().is_terminal(), begun: Vec::new() }
    }

    /// Finishes the output. If it ends in an incomplete UTF-8 character, those bytes are written as
    /// escapes.
    pub(crate) fn end(mut self) -> io::Result<()> {
        for byte in std::mem::take(&mut self.begun) {
            write!(self.to, "\\x{byte:02x}")?;
        }
        Ok(())
    }
}

impl Write for EscapingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.to.write(bytes);
        }
        self.begun.extend_from_slice(bytes);
        let whole = self.begun.len() - incomplete_character_length(&self.begun);
        for chunk in self.begun[..whole].utf8_chunks() {
            for part in chunk.valid().split_inclusive(is_control) {
                let mut chars = part.chars();
                match chars.next_back().filter(|last| is_control(*last)) {
                    Some(control) => {
                        write!(self.to, "{}{}", chars.as_str(), control.escape_default())?;
                    }
                    None => self.to.write_all(part.as_bytes())?,
                }
            }
            for byte in chunk.invalid() {
                write!(self.to, "\\x{byte:02x}")?;
            }
        }
        self.begun.drain(..whole);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

fn is_control(character: char) -> bool {
    character.is_control() && !matches!(character, '\n' | '\t')
}

/// Returns the length of the incomplete UTF-8 character at the end of `bytes`, or 0 if there is
/// none.
pub(crate) fn incomplete_character_length(bytes: &[u8]) -> usize {
    let is_incomplete = |count: &usize| {
        let last = bytes.len().checked_sub(*count).map(|from| str::from_utf8(&bytes[from..]));
        // `error_len` is `None` if the input is valid but ends in the middle of a character.
        matches!(last, Some(Err(error)) if error.valid_up_to() == 0 && error.error_len().is_none())
    };
    (1..4).find(is_incomplete).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn escape_pieces(is_terminal: bool, pieces: &[&[u8]]) -> Vec<u8> {
        let mut to = Vec::new();
        let mut visible = EscapingWriter { to: &mut to, is_terminal, begun: Vec::new() };
        pieces.iter().try_for_each(|piece| visible.write_all(piece)).expect("room");
        visible.end().expect("room");
        to
    }

    #[test]
    fn control_characters_are_escaped_only_on_a_terminal() {
        let value: &[&[u8]] =
            &[b"h\xc3", b"\xa9\t\x1b]0;title\x07\n\xff\xc2", b"\x9b2J", b"\xe2\x82"];
        let shown = "h\u{e9}\t\\u{1b}]0;title\\u{7}\n\\xff\\u{9b}2J\\xe2\\x82";
        assert_eq!(String::from_utf8(escape_pieces(true, value)).expect("text"), shown);
        assert_eq!(escape_pieces(false, value), value.concat());
    }
}
