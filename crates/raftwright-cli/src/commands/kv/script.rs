//! Parser for the transaction scripts of `raft txn`. Run `raft txn -h` for the syntax.

use bytes::Bytes;
use raftwright_store::{Compare, CompareOp, Keys, Op, Range, Test, Txn};

/// Parses a transaction script.
///
/// # Errors
/// Returns a message with the line number for a syntax error. A script without any operation is
/// also an error.
pub(super) fn parse_transaction(text: &[u8]) -> Result<Txn, String> {
    let mut txn = Txn::default();
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
        parse_line(line, &mut txn).map_err(|why| format!("line {number}: {why}"))?;
    }
    let is_empty = txn.success.is_empty() && txn.failure.is_empty();
    if is_empty { Err("the transaction has no operation".into()) } else { Ok(txn) }
}

fn parse_line(line: &[u8], txn: &mut Txn) -> Result<(), String> {
    let words = split_words(line)?;
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    match words.as_slice() {
        [] => {}
        [b"if", rest @ ..] => txn.compares.push(parse_comparison(rest)?),
        [b"then", rest @ ..] => txn.success.push(parse_operation(rest)?),
        [b"else", rest @ ..] => txn.failure.push(parse_operation(rest)?),
        _ => return Err("a line must begin with if, then or else".into()),
    }
    Ok(())
}

fn parse_comparison(words: &[&[u8]]) -> Result<Compare, String> {
    let (key, test) = match words {
        [key, b"exists"] => (key, Test::Exists(true)),
        [key, b"absent"] => (key, Test::Exists(false)),
        [b"version", key, is, n] => (key, Test::Version(parse_operator(is)?, parse_number(n)?)),
        [b"create_revision", key, is, n] => {
            (key, Test::Created(parse_operator(is)?, parse_number(n)?))
        }
        [b"mod_revision", key, is, n] => {
            (key, Test::Modified(parse_operator(is)?, parse_number(n)?))
        }
        [key, is, value] => (key, Test::Value(parse_operator(is)?, copy_word(value))),
        _ => {
            return Err("expected KEY = VALUE, KEY exists, KEY absent or version KEY > N".into());
        }
    };
    Ok(Compare { key: copy_word(key), test })
}

fn parse_operation(words: &[&[u8]]) -> Result<Op, String> {
    match words {
        [b"put", key, value] => Ok(Op::Put(copy_word(key), copy_word(value))),
        [b"del", key] => Ok(Op::Delete(Keys::One(copy_word(key)))),
        [b"del", key, b"--prefix"] => Ok(Op::Delete(Keys::prefix(copy_word(key)))),
        [b"get", key] => Ok(Op::Get(Range::of(Keys::One(copy_word(key))))),
        [b"get", key, b"--prefix"] => Ok(Op::Get(Range::of(Keys::prefix(copy_word(key))))),
        _ => Err("expected put KEY VALUE, del KEY [--prefix] or get KEY [--prefix]".into()),
    }
}

fn parse_operator(word: &[u8]) -> Result<CompareOp, String> {
    match word {
        b"=" => Ok(CompareOp::Equal),
        b"!=" => Ok(CompareOp::NotEqual),
        b"<" => Ok(CompareOp::Less),
        b">" => Ok(CompareOp::Greater),
        _ => Err(format!("'{}' is not one of = != < >", String::from_utf8_lossy(word))),
    }
}

fn parse_number(word: &[u8]) -> Result<u64, String> {
    let text = String::from_utf8_lossy(word);
    text.parse().map_err(|_| format!("'{text}' is not a number"))
}

fn copy_word(word: &[u8]) -> Bytes {
    Bytes::copy_from_slice(word)
}

/// Splits a line into words, resolving quotes and escapes and dropping a trailing comment.
fn split_words(line: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    let mut words = Vec::new();
    let mut word: Option<Vec<u8>> = None;
    let mut rest = line.iter().copied();
    while let Some(byte) = rest.next() {
        match byte {
            b' ' | b'\t' | b'\r' => words.extend(word.take()),
            b'#' if word.is_none() => break,
            b'\'' | b'"' => read_quoted_word(byte, &mut rest, word.get_or_insert_default())?,
            _ => word.get_or_insert_default().push(byte),
        }
    }
    words.extend(word);
    Ok(words)
}

/// Appends quoted text to `word`, up to the closing quote. The opening quote has already been
/// consumed.
fn read_quoted_word(
    quote: u8,
    rest: &mut impl Iterator<Item = u8>,
    word: &mut Vec<u8>,
) -> Result<(), String> {
    loop {
        match rest.next() {
            None => return Err("missing closing quote".into()),
            Some(byte) if byte == quote => return Ok(()),
            Some(b'\\') if quote == b'"' => word.push(read_escape(rest)?),
            Some(byte) => word.push(byte),
        }
    }
}

fn read_escape(rest: &mut impl Iterator<Item = u8>) -> Result<u8, String> {
    let digit = |byte: Option<u8>| byte.and_then(|byte| char::from(byte).to_digit(16));
    match rest.next() {
        Some(b'n') => Ok(b'\n'),
        Some(b'r') => Ok(b'\r'),
        Some(b't') => Ok(b'\t'),
        Some(byte @ (b'\\' | b'"')) => Ok(byte),
        Some(b'x') => match (digit(rest.next()), digit(rest.next())) {
            (Some(high), Some(low)) => Ok((high * 16 + low) as u8),
            _ => Err("\\x needs two hexadecimal digits, as in \\x0a".into()),
        },
        _ => Err("unknown escape: use \\n, \\r, \\t, \\\\, \\\" or \\xNN".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_conditions_and_operations_are_parsed() {
        let text = b"# a story\nif beer = 'very cold' # really\r\n\tif wine absent\nif beer exists\n\
            if version beer > 2\nif create_revision beer < 9\nif mod_revision beer != 7\n\n\
            then put beer \"a\\n\\\"\\x00\\\\\"\nthen put x ''\nthen del wine/ --prefix\nthen get beer\n\
            else del a#b\nelse get '' --prefix\n";
        let txn = parse_transaction(text).expect("a transaction");
        let beer = || Bytes::from_static(b"beer");
        let compare = |key: &'static [u8], test| Compare { key: Bytes::from_static(key), test };
        assert_eq!(
            txn.compares,
            [
                compare(b"beer", Test::Value(CompareOp::Equal, Bytes::from_static(b"very cold"))),
                compare(b"wine", Test::Exists(false)),
                compare(b"beer", Test::Exists(true)),
                compare(b"beer", Test::Version(CompareOp::Greater, 2)),
                compare(b"beer", Test::Created(CompareOp::Less, 9)),
                compare(b"beer", Test::Modified(CompareOp::NotEqual, 7)),
            ]
        );
        assert_eq!(
            txn.success,
            [
                Op::Put(beer(), Bytes::from_static(b"a\n\"\0\\")),
                Op::Put(Bytes::from_static(b"x"), Bytes::new()),
                Op::Delete(Keys::prefix("wine/")),
                Op::Get(Range::of(Keys::One(beer()))),
            ]
        );
        assert_eq!(
            txn.failure,
            [
                Op::Delete(Keys::One(Bytes::from_static(b"a#b"))),
                Op::Get(Range::of(Keys::From(Bytes::new()))),
            ]
        );
    }

    #[test]
    fn syntax_errors_include_the_line_number() {
        let cases = [
            ("", "the transaction has no operation"),
            ("if a = b", "the transaction has no operation"),
            ("\nput a b", "line 2: a line must begin with if, then or else"),
            ("then put a", "line 1: expected put KEY VALUE"),
            ("then del a prefix", "line 1: expected put KEY VALUE"),
            ("if a == b", "line 1: '==' is not one of"),
            ("if version a > many", "line 1: 'many' is not a number"),
            ("if a", "line 1: expected KEY = VALUE"),
            ("then put a 'b", "line 1: missing closing quote"),
            ("then put a \"\\q\"", "line 1: unknown escape"),
            ("then put a \"\\x0\"", "line 1: \\x needs two"),
        ];
        for (text, start) in cases {
            let error = parse_transaction(text.as_bytes()).expect_err(text);
            assert!(error.starts_with(start), "{text}: {error}");
        }
    }
}
