//! Recognizes the format of a value, and converts the value to text.

use std::borrow::Cow;

use crate::escape::{escape_bytes, escape_text};
use crate::{json, kubernetes, yaml};

/// The format of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// UTF-8 without control characters, except whitespace.
    Text,
    /// A JSON object or array, which is shown indented.
    Json,
    /// A Kubernetes object in protobuf or JSON, which is shown as YAML. If the object is encrypted
    /// at rest, the text only says so.
    Kubernetes,
    /// Any other value, which is shown as one line with escape sequences.
    Binary,
}

/// A value as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Readable {
    /// The recognized format.
    pub format: Format,
    /// The value, in which all control characters other than `\n` are escaped. Only a
    /// [`Format::Text`] value can end with a newline.
    pub text: String,
}

/// Converts a value to text that is safe to print.
pub fn readable(value: &[u8]) -> Readable {
    match to_text(value) {
        Some((format, text)) => Readable { format, text: escape_text(&text) },
        None => Readable { format: Format::Binary, text: escape_bytes(value) },
    }
}

/// Converts a value to text that is not escaped yet. Returns `None` for a binary value.
pub(crate) fn to_text(value: &[u8]) -> Option<(Format, Cow<'_, str>)> {
    // Indentation multiplies the size of a deeply nested value.
    let size_max = 8 * value.len() + 64 * 1024;
    if let Some(provider) = kubernetes::encryption_provider(value) {
        let text = format!("(encrypted at rest with {provider}, {} bytes)", value.len());
        return Some((Format::Kubernetes, text.into()));
    }
    if let Some(object) = kubernetes::decode(value)
        && let Some(text) = yaml::format(&object, size_max)
    {
        return Some((Format::Kubernetes, text.into()));
    }
    let text = as_text(value)?;
    if json::is_document(text) {
        let indented = json::indent(text, size_max);
        return Some((Format::Json, indented.map_or(text.into(), Cow::Owned)));
    }
    Some((Format::Text, text.into()))
}

/// Returns the value as a string, unless it is binary.
pub(crate) fn as_text(value: &[u8]) -> Option<&str> {
    let is_binary = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    if value.iter().any(is_binary) { None } else { str::from_utf8(value).ok() }
}
