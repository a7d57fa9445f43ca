//! A simple tokenizer for Rust that skips comments and strings.
//!
//! All functions preserve the line breaks of their input, so that line numbers stay correct.

/// A token of Rust code.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Token<'a> {
    /// Line number, starting at 1.
    pub(crate) line: usize,
    /// A word, such as an identifier, or any other single character.
    pub(crate) text: &'a str,
}

/// Replaces comments, strings and character literals with spaces.
pub(crate) fn code_of(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = bytes.to_vec();
    let mut at = 0;
    while at < bytes.len() {
        let end = match bytes[at] {
            b'/' if bytes[at..].starts_with(b"//") => line_end(bytes, at),
            b'/' if bytes[at..].starts_with(b"/*") => comment_end(bytes, at),
            b'"' => string_end(bytes, at),
            b'r' if !is_word_before(bytes, at) => raw_string_end(bytes, at).unwrap_or(at),
            b'\'' => char_end(bytes, at).unwrap_or(at),
            _ => at,
        };
        for byte in &mut out[at..end] {
            if *byte != b'\n' {
                *byte = b' ';
            }
        }
        at = end.max(at + 1);
    }
    String::from_utf8_lossy(&out).into_owned()
}

/// Splits code into production code and test code (the items under `#[cfg(test)]`). In each of the
/// two results, the other part is replaced with spaces.
pub(crate) fn split_tests(code: &str) -> (String, String) {
    const ATTRIBUTE: &str = "#[cfg(test)]";
    let mut shipped = code.as_bytes().to_vec();
    let mut tests = blank(code);
    let mut from = 0;
    while let Some(found) = code[from..].find(ATTRIBUTE) {
        let start = from + found;
        let end = item_end(code.as_bytes(), start + ATTRIBUTE.len());
        tests[start..end].copy_from_slice(&code.as_bytes()[start..end]);
        for byte in &mut shipped[start..end] {
            if *byte != b'\n' {
                *byte = b' ';
            }
        }
        from = end;
    }
    (String::from_utf8_lossy(&shipped).into_owned(), String::from_utf8_lossy(&tests).into_owned())
}

/// Returns the names of test modules that are in their own files.
pub(crate) fn test_modules(code: &str) -> Vec<String> {
    let (_, tests) = split_tests(code);
    let tokens = tokens(&tests);
    tokens
        .windows(3)
        .filter(|w| w[0].text == "mod" && w[2].text == ";")
        .map(|w| w[1].text.to_owned())
        .collect()
}

/// Splits code into tokens. The caller must first remove comments and strings with [`code_of`].
pub(crate) fn tokens(code: &str) -> Vec<Token<'_>> {
    let mut out = Vec::new();
    for (number, line) in code.lines().enumerate() {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next() {
            let length = if is_word(first) {
                rest.find(|c| !is_word(c)).unwrap_or(rest.len())
            } else {
                first.len_utf8()
            };
            out.push(Token { line: number + 1, text: &rest[..length] });
            rest = rest[length..].trim_start();
        }
    }
    out
}

/// Returns the end of the item that begins at `start`: its `;` or its last closing brace.
fn item_end(code: &[u8], start: usize) -> usize {
    let mut braces = 0_usize;
    let mut brackets = 0_usize;
    for (at, byte) in code.iter().enumerate().skip(start) {
        match byte {
            b'[' | b'(' => brackets += 1,
            b']' | b')' => brackets = brackets.saturating_sub(1),
            b'{' => braces += 1,
            b'}' => {
                braces = braces.saturating_sub(1);
                if braces == 0 {
                    return at + 1;
                }
            }
            b';' if braces == 0 && brackets == 0 => return at + 1,
            _ => {}
        }
    }
    code.len()
}

fn blank(code: &str) -> Vec<u8> {
    code.bytes().map(|byte| if byte == b'\n' { b'\n' } else { b' ' }).collect()
}

fn line_end(bytes: &[u8], start: usize) -> usize {
    bytes[start..].iter().position(|b| *b == b'\n').map_or(bytes.len(), |n| start + n)
}

fn comment_end(bytes: &[u8], start: usize) -> usize {
    let mut depth = 0_usize;
    let mut at = start;
    while at < bytes.len() {
        if bytes[at..].starts_with(b"/*") {
            depth += 1;
            at += 2;
        } else if bytes[at..].starts_with(b"*/") {
            depth -= 1;
            at += 2;
            if depth == 0 {
                return at;
            }
        } else {
            at += 1;
        }
    }
    bytes.len()
}

fn string_end(bytes: &[u8], start: usize) -> usize {
    let mut at = start + 1;
    while at < bytes.len() {
        match bytes[at] {
            b'\\' => at += 2,
            b'"' => return at + 1,
            _ => at += 1,
        }
    }
    bytes.len()
}

/// Returns the end of the raw string whose `r` is at `start`; `None` if it is not a raw string.
fn raw_string_end(bytes: &[u8], start: usize) -> Option<usize> {
    let hashes = bytes[start + 1..].iter().take_while(|b| **b == b'#').count();
    let open = start + 1 + hashes;
    if bytes.get(open) != Some(&b'"') {
        return None;
    }
    let mut close = vec![b'"'];
    close.resize(hashes + 1, b'#');
    let body = &bytes[open + 1..];
    let length = body.windows(close.len()).position(|w| w == close);
    Some(length.map_or(bytes.len(), |n| open + 1 + n + close.len()))
}

/// Returns the end of the character literal that begins at `start`; `None` for a lifetime.
fn char_end(bytes: &[u8], start: usize) -> Option<usize> {
    let body = std::str::from_utf8(&bytes[start + 1..]).ok()?;
    let first = body.chars().next()?;
    if first == '\\' {
        let close = body[2.min(body.len())..].find('\'')?;
        return Some(start + 1 + 2 + close + 1);
    }
    let after = start + 1 + first.len_utf8();
    (bytes.get(after) == Some(&b'\'')).then_some(after + 1)
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns `true` if the byte at `at` is in the middle of a word. The `b` of `br"` and the `c` of
/// `cr"` do not count as words.
fn is_word_before(bytes: &[u8], at: usize) -> bool {
    let word = |n: usize| bytes[n].is_ascii_alphanumeric() || bytes[n] == b'_';
    match at {
        0 => false,
        1 => word(0) && !matches!(bytes[0], b'b' | b'c'),
        _ => word(at - 1) && (word(at - 2) || !matches!(bytes[at - 1], b'b' | b'c')),
    }
}
