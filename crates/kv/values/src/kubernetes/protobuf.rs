//! Decodes the protobuf encoding of an object into the fields that kubectl shows.
//!
//! A field that the schema lacks, or whose value does not match its type, is shown under its number,
//! so that objects of a newer Kubernetes lose nothing.

use std::borrow::Cow;

use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::Timestamp;

use super::schema::{self, Field, Shape, Type};
use super::wire::Wire::{self, Bytes, Fixed, Varint};
use super::wire::split;
use crate::json;
use crate::readable::as_text;
use crate::tree::{DEPTH_MAX, Fields, NODES_MAX, Node};

/// Decodes a `runtime.Unknown`, which contains the kind and the encoded object.
pub(super) fn decode(envelope: &[u8]) -> Option<Node<'_>> {
    let envelope = split(envelope)?;
    let [(1, Bytes(type_meta)), (2, Bytes(raw)), ref rest @ ..] = envelope[..] else { return None };
    let [(1, Bytes(api_version)), (2, Bytes(kind))] = split(type_meta)?[..] else { return None };
    let (api_version, kind) = (as_text(api_version)?, as_text(kind)?);

    let mut decoder = Decoder { nodes_left: NODES_MAX };
    let mut fields = vec![
        ("apiVersion".into(), Node::String(api_version.into())),
        ("kind".into(), Node::String(kind.into())),
    ];
    fields.extend(decoder.message(raw, schema::fields_of_kind(api_version, kind), 0)?);
    // The content encoding and the content type are normally empty.
    for &(number, value) in rest.iter().filter(|field| field.1 != Bytes(b"")) {
        fields.push((format!("envelope.{number}").into(), decoder.unknown(value, 1)));
    }
    sort(&mut fields);
    (decoder.nodes_left > 0).then_some(Node::Map(fields))
}

struct Decoder {
    /// Once this reaches zero, decoding stops and the result is discarded.
    nodes_left: usize,
}

impl Decoder {
    /// Returns `None` if the message is malformed or exceeds the limits of a tree. It fails before
    /// it decodes any field, so a caller that tries another type does not repeat work.
    fn message<'a>(
        &mut self,
        bytes: &'a [u8],
        known: &[Field],
        depth: usize,
    ) -> Option<Fields<'a>> {
        if depth > DEPTH_MAX || self.nodes_left == 0 {
            return None;
        }
        let values = split(bytes)?;
        self.nodes_left = self.nodes_left.saturating_sub(values.len());
        let mut fields = Vec::new();
        for group in values.chunk_by(|a, b| a.0 == b.0) {
            let field = known.iter().find(|field| field.number == group[0].0);
            let mut unknown = Vec::new();
            let mut items = Vec::new();
            let mut entries = Vec::new();
            for &(_, value) in group {
                let decoded = match field {
                    Some(field) if field.value_type == Type::Hidden => Some(()),
                    Some(field) if field.shape == Shape::Map => {
                        self.entry(value, field.value_type, depth + 2).map(|it| entries.push(it))
                    }
                    Some(field) => {
                        self.value(value, field.value_type, depth + 2).map(|it| items.push(it))
                    }
                    None => None,
                };
                if decoded.is_none() {
                    unknown.push(self.unknown(value, depth + 2));
                }
            }
            if let Some(field) = field {
                add_field(&mut fields, field, items, entries);
            }
            if unknown.len() > 1 {
                unknown = vec![Node::List(unknown)];
            }
            fields.extend(unknown.pop().map(|node| (group[0].0.to_string().into(), node)));
        }
        sort(&mut fields);
        Some(fields)
    }

    /// Decodes a value. Returns `None` if it does not match the type.
    fn value<'a>(&mut self, value: Wire<'a>, value_type: Type, depth: usize) -> Option<Node<'a>> {
        let bytes = match (value, value_type) {
            (Varint(0), Type::Bool) => return Some(Node::Literal("false".into())),
            (Varint(1), Type::Bool) => return Some(Node::Literal("true".into())),
            (Varint(number), Type::Int) => return Some(Node::number(number.cast_signed())),
            (Bytes(bytes), _) => bytes,
            _ => return None,
        };
        match value_type {
            Type::Bool | Type::Int | Type::Hidden => None,
            Type::String => string(bytes),
            Type::Bytes => Some(base64(bytes)),
            Type::Message(message) => {
                let known = schema::fields(message);
                let mut fields = self.message(bytes, known, depth)?;
                match (known, &fields[..]) {
                    ([Field { shape: Shape::Slice, name, .. }], [only]) if only.0 == *name => {
                        fields.pop().map(|field| field.1)
                    }
                    _ => Some(Node::Map(fields)),
                }
            }
            Type::Time | Type::MicroTime | Type::Json if bytes.is_empty() => {
                Some(Node::Literal("null".into()))
            }
            Type::Time | Type::MicroTime => time(bytes, value_type),
            Type::Quantity => match split(bytes)?[..] {
                [(1, Bytes(text))] => string(text),
                _ => None,
            },
            Type::IntOrString => match split(bytes)?[..] {
                [(1, Varint(0)), (2, Varint(number)), (3, Bytes(b""))] => {
                    Some(Node::number(number.cast_signed()))
                }
                [(1, Varint(1)), (2, Varint(0)), (3, Bytes(text))] => string(text),
                _ => None,
            },
            Type::Json => match split(bytes)?[..] {
                [(1, Bytes(text))] => json::decode(text, depth, &mut self.nodes_left),
                _ => None,
            },
        }
    }

    /// Decodes an entry of a map.
    fn entry<'a>(&mut self, entry: Wire<'a>, value_type: Type, depth: usize) -> Option<Entry<'a>> {
        let Bytes(entry) = entry else { return None };
        let (key, value) = match split(entry)?[..] {
            [(1, Bytes(key)), (2, value)] => (key, value),
            [(1, Bytes(key))] => (key, Bytes(b"")),
            _ => return None,
        };
        Some((str::from_utf8(key).ok()?.into(), self.value(value, value_type, depth)?))
    }

    /// Decodes a value of an unknown type: as text if possible, or else as a message.
    fn unknown<'a>(&mut self, value: Wire<'a>, depth: usize) -> Node<'a> {
        let bytes = match value {
            Varint(number) => return Node::number(number.cast_signed()),
            Fixed(number) => return Node::Literal(format!("{number:#x}").into()),
            Bytes(bytes) => bytes,
        };
        let text = as_text(bytes).map(|text| Node::String(text.into()));
        // A message whose first field is a string starts with a newline.
        if (text.is_none() || bytes.starts_with(b"\n"))
            && let Some(fields) = self.message(bytes, &[], depth)
        {
            return Node::Map(fields);
        }
        text.unwrap_or_else(|| base64(bytes))
    }
}

type Entry<'a> = (Cow<'a, str>, Node<'a>);

/// Adds the values of a known field as the JSON encoding would.
fn add_field<'a>(
    fields: &mut Fields<'a>,
    field: &Field,
    items: Vec<Node<'a>>,
    entries: Fields<'a>,
) {
    if !entries.is_empty() {
        fields.push((field.name.into(), Node::Map(entries)));
    }
    if matches!(field.shape, Shape::List | Shape::Slice) && !items.is_empty() {
        return fields.push((field.name.into(), Node::List(items)));
    }
    for item in items {
        match (field.shape, item) {
            (Shape::Inline, Node::Map(inlined)) => fields.extend(inlined),
            (Shape::OmitZero, Node::String(text)) if text.is_empty() => {}
            (Shape::OmitZero, Node::Literal(text)) if text == "0" || text == "false" => {}
            (_, Node::Literal(text)) if text == "null" => {}
            (_, item) => fields.push((field.name.into(), item)),
        }
    }
}

fn time(bytes: &[u8], value_type: Type) -> Option<Node<'static>> {
    let (seconds, nanoseconds) = match split(bytes)?[..] {
        [(1, Varint(seconds))] => (seconds, 0),
        [(1, Varint(seconds)), (2, Varint(nanoseconds))] => (seconds, nanoseconds),
        _ => return None,
    };
    let time = Timestamp::new(seconds.cast_signed(), nanoseconds.try_into().ok()?).ok()?;
    let has_microseconds = value_type == Type::MicroTime && nanoseconds % 1000 == 0;
    let text = if has_microseconds { format!("{time:.6}") } else { time.to_string() };
    Some(Node::String(text.into()))
}

fn string(bytes: &[u8]) -> Option<Node<'_>> {
    Some(Node::String(str::from_utf8(bytes).ok()?.into()))
}

fn base64(bytes: &[u8]) -> Node<'static> {
    Node::String(BASE64_STANDARD.encode(bytes).into())
}

/// Sorts fields by name, as kubectl does. Numbered fields come last, in numerical order.
fn sort(fields: &mut Fields<'_>) {
    let number = |name: &str| name.parse::<u32>().ok();
    fields.sort_by(|a, b| (number(&a.0), &a.0).cmp(&(number(&b.0), &b.0)));
}
