//! The names and types of the fields of all built-in kinds, which protobuf does not store.
//!
//! `generate_schema.py` derives `schema.txt` from the API definitions of the Kubernetes project,
//! which are licensed under Apache 2.0. Run the script again after each Kubernetes release. The file
//! lists each message, followed by one line per field with its number, name, type and shape:
//!
//! ```text
//! apps/v1.DeploymentSpec
//!  2 selector meta/v1.LabelSelector
//!  4 strategy .DeploymentStrategy
//!  5 minReadySeconds int omitzero
//! ```
//!
//! A type that starts with a dot has the same API version as the message.

use std::collections::HashMap;
use std::sync::LazyLock;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| Schema::parse(include_str!("schema.txt")));

/// A field of a message.
pub(super) struct Field {
    pub(super) number: u32,
    pub(super) name: &'static str,
    pub(super) value_type: Type,
    pub(super) shape: Shape,
}

/// The type of a field, or of its items if it is a list or map.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Type {
    Bool,
    Int,
    String,
    Bytes,
    Time,
    MicroTime,
    Quantity,
    IntOrString,
    /// A `RawExtension`, which wraps JSON.
    Json,
    /// An entry of `managedFields`.
    Hidden,
    /// A message, whose fields [`fields`] returns.
    Message(usize),
}

/// How a field appears in the JSON form of its message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Single,
    /// Protobuf always has the field, but JSON omits it if it is zero or empty.
    OmitZero,
    /// The fields of this message appear directly in the parent.
    Inline,
    List,
    /// A list that is the only field of its message, and that replaces the message.
    Slice,
    /// A map with string keys.
    Map,
}

/// Returns the fields of a [`Type::Message`].
pub(super) fn fields(message: usize) -> &'static [Field] {
    &SCHEMA.messages[message]
}

/// Returns the fields of a kind. Of an unknown kind, only the metadata is known, because it is
/// field 1 by convention.
pub(super) fn fields_of_kind(api_version: &str, kind: &str) -> &'static [Field] {
    match SCHEMA.indexes.get(&(api_version, kind)) {
        Some(&message) => fields(message),
        None => &fields_of_kind("v1", "Namespace")[..1],
    }
}

struct Schema {
    /// The positions in `messages` by API version and name.
    indexes: HashMap<(&'static str, &'static str), usize>,
    messages: Vec<Vec<Field>>,
}

impl Schema {
    fn parse(text: &'static str) -> Self {
        let lines = || text.lines().filter(|line| !line.starts_with('#'));
        let names = lines().filter(|line| !line.starts_with(' ')).map(split_name);
        let mut schema = Self { indexes: names.zip(0..).collect(), messages: Vec::new() };
        let mut api_version = "";
        for line in lines() {
            if line.starts_with(' ') {
                let field = schema.parse_field(line, api_version);
                schema.messages.last_mut().expect("a field follows its message").push(field);
            } else {
                api_version = split_name(line).0;
                schema.messages.push(Vec::new());
            }
        }
        schema
    }

    fn parse_field(&self, line: &'static str, api_version: &'static str) -> Field {
        let mut words = line.split_ascii_whitespace();
        let mut next = || words.next().unwrap_or_default();
        let number = next().parse().expect("a field starts with its number");
        let name = next();
        let value_type = match next() {
            "bool" => Type::Bool,
            "int" => Type::Int,
            "string" => Type::String,
            "bytes" => Type::Bytes,
            "time" => Type::Time,
            "microtime" => Type::MicroTime,
            "quantity" => Type::Quantity,
            "intorstring" => Type::IntOrString,
            "json" => Type::Json,
            "hidden" => Type::Hidden,
            message => match split_name(message) {
                ("", name) => Type::Message(self.indexes[&(api_version, name)]),
                qualified => Type::Message(self.indexes[&qualified]),
            },
        };
        let shape = match next() {
            "" => Shape::Single,
            "omitzero" => Shape::OmitZero,
            "inline" => Shape::Inline,
            "list" => Shape::List,
            "slice" => Shape::Slice,
            "map" => Shape::Map,
            other => panic!("schema.txt has the unknown shape `{other}`"),
        };
        Field { number, name, value_type, shape }
    }
}

fn split_name(message: &str) -> (&str, &str) {
    message.rsplit_once('.').expect("the name of a message follows its API version")
}
