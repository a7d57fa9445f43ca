//! Indents and decodes JSON without changing it.
//!
//! `serde_json::Value` would round numbers, sort names and drop repeated ones, which could hide a
//! change. So `serde_json` only validates a document, and this module works on its tokens.

use std::borrow::Cow;
use std::iter::{self, Peekable};

use serde::de::IgnoredAny;

use crate::tree::{DEPTH_MAX, Node};

/// Returns `true` if the text is a JSON object or array.
pub(crate) fn is_document(text: &str) -> bool {
    text.trim_ascii_start().starts_with(['{', '[']) && is_valid(text)
}

/// Indents valid JSON. Returns `None` if the result would be larger than `size_max`.
pub(crate) fn indent(text: &str, size_max: usize) -> Option<String> {
    let mut indented = String::new();
    let mut depth = 0;
    let mut previous = "";
    for token in tokens(text) {
        let (follows_opening, is_closing) =
            (matches!(previous, "{" | "["), matches!(token, "}" | "]"));
        depth = depth + usize::from(follows_opening) - usize::from(is_closing);
        // An empty object or array stays on one line.
        if previous == "," || follows_opening != is_closing {
            indented.push('\n');
            indented.extend(iter::repeat_n("  ", depth));
        }
        indented += if token == ":" { ": " } else { token };
        if indented.len() > size_max {
            return None;
        }
        previous = token;
    }
    Some(indented)
}

/// Decodes JSON that is nested at `depth`, and subtracts its values from `nodes_left`. Returns
/// `None` if the JSON is invalid or exceeds the limits of a tree.
pub(crate) fn decode<'a>(json: &'a [u8], depth: usize, nodes_left: &mut usize) -> Option<Node<'a>> {
    let text = str::from_utf8(json).ok().filter(|text| is_valid(text))?;
    decode_value(
        &mut tokens(text).filter(|it| !matches!(*it, "," | ":")).peekable(),
        depth,
        nodes_left,
    )
}

fn is_valid(text: &str) -> bool {
    // Skipping a value does not recurse.
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

fn decode_value<'a>(
    tokens: &mut Peekable<impl Iterator<Item = &'a str>>,
    depth: usize,
    nodes_left: &mut usize,
) -> Option<Node<'a>> {
    *nodes_left = nodes_left.checked_sub(1)?;
    match tokens.next()? {
        _ if depth > DEPTH_MAX => None,
        "{" => {
            let mut fields = Vec::new();
            while tokens.next_if_eq(&"}").is_none() {
                let name = unquote(tokens.next()?)?;
                fields.push((name, decode_value(tokens, depth + 1, nodes_left)?));
            }
            Some(Node::Map(fields))
        }
        "[" => {
            let mut items = Vec::new();
            while tokens.next_if_eq(&"]").is_none() {
                items.push(decode_value(tokens, depth + 1, nodes_left)?);
            }
            Some(Node::List(items))
        }
        token if token.starts_with('"') => unquote(token).map(Node::String),
        token => Some(Node::Literal(token.into())),
    }
}

fn unquote(token: &str) -> Option<Cow<'_, str>> {
    if token.contains('\\') {
        return serde_json::from_str(token).ok().map(Cow::Owned);
    }
    Some(token.strip_prefix('"')?.strip_suffix('"')?.into())
}

/// Splits valid JSON into punctuation, strings and literals.
fn tokens(mut text: &str) -> impl Iterator<Item = &str> {
    iter::from_fn(move || {
        text = text.trim_ascii_start();
        let bytes = text.as_bytes();
        let length = match bytes.first()? {
            b'{' | b'}' | b'[' | b']' | b',' | b':' => 1,
            b'"' => {
                let mut at = 1;
                while *bytes.get(at)? != b'"' {
                    at += if bytes[at] == b'\\' { 2 } else { 1 };
                }
                at + 1
            }
            _ => text.find([',', '}', ']', ' ', '\t', '\r', '\n']).unwrap_or(text.len()),
        };
        let token;
        (token, text) = text.split_at_checked(length)?;
        Some(token)
    })
}
