//! Formats a tree in the style of `kubectl get -o yaml`.

use std::borrow::Cow;
use std::iter;

use crate::escape::is_invisible;
use crate::tree::Node;

/// Formats a tree, without a final newline. Returns `None` if the text would be larger than about
/// `size_max`.
pub(crate) fn format(root: &Node<'_>, size_max: usize) -> Option<String> {
    let mut writer = Writer { text: String::new(), size_max };
    writer.write(root, 0)?;
    Some(writer.text)
}

/// Returns a value as one line, or `None` for a list or map that is not empty.
pub(crate) fn scalar<'a>(node: &'a Node<'_>) -> Option<Cow<'a, str>> {
    match node {
        Node::Literal(text) => Some(Cow::Borrowed(text)),
        Node::String(text) => Some(quote(text)),
        Node::List(items) => items.is_empty().then_some("[]".into()),
        Node::Map(fields) => fields.is_empty().then_some("{}".into()),
    }
}

/// Quotes a string if it could be mistaken for another type or for syntax.
pub(crate) fn quote(text: &str) -> Cow<'_, str> {
    const KEYWORDS: [&str; 10] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n", "~"];
    let is_time = text.ends_with('Z') && text.as_bytes().get(10) == Some(&b'T');
    let needs_quotes = matches!(text, "" | "-")
        || is_time
        || text.starts_with(|it| " !\"#%&'*,:>?@[]`{|}".contains(it))
        || text.starts_with("- ")
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #")
        || text.contains(is_invisible)
        || text.parse::<f64>().is_ok()
        || KEYWORDS.iter().any(|keyword| text.eq_ignore_ascii_case(keyword));
    if needs_quotes { serde_json::Value::from(text).to_string().into() } else { text.into() }
}

struct Writer {
    text: String,
    size_max: usize,
}

impl Writer {
    /// Writes a value. It starts on the current line, and further lines are indented to `depth`.
    fn write(&mut self, node: &Node<'_>, depth: usize) -> Option<()> {
        match node {
            Node::Map(fields) if !fields.is_empty() => {
                for (index, (name, value)) in fields.iter().enumerate() {
                    if index > 0 {
                        self.start_line(depth)?;
                    }
                    self.write_field(name, value, depth)?;
                }
            }
            Node::List(items) if !items.is_empty() => {
                for (index, item) in items.iter().enumerate() {
                    if index > 0 {
                        self.start_line(depth)?;
                    }
                    self.text += "- ";
                    self.write(item, depth + 1)?;
                }
            }
            Node::String(text) if text.contains('\n') => {
                self.text += if text.ends_with('\n') { "|" } else { "|-" };
                for line in text.split_terminator('\n') {
                    self.start_line(if line.is_empty() { 0 } else { depth })?;
                    self.text += line;
                }
            }
            _ => self.text += &scalar(node)?,
        }
        Some(())
    }

    fn write_field(&mut self, name: &str, value: &Node<'_>, depth: usize) -> Option<()> {
        self.text += &quote(name);
        self.text.push(':');
        let mut depth_of_value = depth + 1;
        match value {
            Node::Map(fields) if !fields.is_empty() => self.start_line(depth_of_value)?,
            Node::List(items) if !items.is_empty() => {
                // The dashes of a list are not indented.
                depth_of_value = depth;
                self.start_line(depth)?;
            }
            _ => self.text.push(' '),
        }
        self.write(value, depth_of_value)
    }

    fn start_line(&mut self, depth: usize) -> Option<()> {
        self.text.push('\n');
        self.text.extend(iter::repeat_n("  ", depth));
        (self.text.len() <= self.size_max).then_some(())
    }
}
