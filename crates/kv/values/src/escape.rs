//! Escapes the characters that a terminal would interpret, or that a reader could not see.

/// Escapes text, but keeps its newlines. Backslashes are not doubled, so that JSON and scripts look
/// as they were written.
pub(crate) fn escape_text(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    let mut copied = 0;
    for (at, found) in text.match_indices(|it| it != '\n' && is_invisible(it)) {
        escaped += &text[copied..at];
        escaped.extend(found.escape_default());
        copied = at + found.len();
    }
    escaped + &text[copied..]
}

/// Escapes bytes as a single line of ASCII. Different bytes always give different text.
pub(crate) fn escape_bytes(bytes: &[u8]) -> String {
    let mut escaped = String::with_capacity(bytes.len());
    for &byte in bytes {
        match byte {
            b'"' | b'\'' => escaped.push(char::from(byte)),
            0 => escaped += "\\0",
            _ => escaped.extend(byte.escape_ascii().map(char::from)),
        }
    }
    escaped
}

/// Returns `true` for control characters, for whitespace other than a space, and for characters
/// that have no width or change the direction of the text.
pub(crate) fn is_invisible(character: char) -> bool {
    match character {
        ' '..='~' => false,
        '\u{ad}'
        | '\u{61c}'
        | '\u{200b}'..='\u{200f}'
        | '\u{202a}'..='\u{202e}'
        | '\u{2060}'..='\u{206f}'
        | '\u{feff}'
        | '\u{e0000}'..='\u{e007f}' => true,
        _ => character.is_control() || character.is_whitespace(),
    }
}
