//! Converts between protobuf and JSON, using the message descriptors that are generated from
//! `proto/`.
//!
//! A response can be as large as the store, and decoding it takes many times its size. The
//! [`Transcoder`] therefore converts a large message while its bytes arrive, a few fields at a time.
//! For example, a transaction's response with one large range is written in these steps:
//!
//! ```text
//! input                             output
//! header, succeeded                 {"header":{...},"succeeded":true
//! start of a large `responses`      ,"responses":[
//! start of a large range response   {"response_range":
//! header, count                     {"header":{...},"count":"900"
//! the first 300 records             ,"kvs":[{...},{...}
//! the next 300 records, twice       ,{...},{...}
//! end of the three messages         ]}}]}
//! ```

use std::sync::LazyLock;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor,
    SerializeOptions,
};
use raftwright_handlers::status::{Code, Status};
use serde_json::Value;

use crate::method::Method;
use crate::services::request_limits::RequestLimits;

/// Maximum number of bytes that are decoded at once, unless a single record is larger.
const STEP_BYTES: usize = 16 * 1024;

static MESSAGES: LazyLock<Option<DescriptorPool>> =
    LazyLock::new(|| DescriptorPool::decode(crate::messages::DESCRIPTORS).ok());

/// Converts one protobuf message to JSON. The elements of each list must be adjacent in the input.
pub(super) struct Transcoder {
    input: BytesMut,
    /// The messages that are being converted, outermost first.
    open: Vec<Object>,
}

struct Object {
    kind: MessageDescriptor,
    /// Number of its bytes that have not been converted, excluding those of an open inner message.
    left: usize,
    /// The last field that was written. If it is a list, its closing bracket is still missing.
    last_field: Option<FieldDescriptor>,
}

/// The key and the length at the start of an encoded field.
struct FieldHead {
    number: u32,
    head_len: usize,
    /// Number of bytes that follow the head. It is 0 for an integer, which counts as its head.
    len: usize,
}

/// Returns the descriptors of a method's request and response messages.
pub(super) fn types_of(method: Method) -> Result<(MessageDescriptor, MessageDescriptor), Status> {
    let service = method.row().service.name();
    let name = method.row().name;
    let service = MESSAGES
        .as_ref()
        .and_then(|pool| pool.get_service_by_name(&format!("etcdserverpb.{service}")));
    let method = service.and_then(|service| service.methods().find(|method| method.name() == name));
    let method = method.ok_or_else(Status::unknown_method)?;
    Ok((method.input(), method.output()))
}

/// Converts a JSON request to protobuf. An empty body is treated as `{}`, and unknown fields are
/// ignored.
pub(super) fn from_json(
    json: &[u8],
    kind: MessageDescriptor,
    limits: RequestLimits,
) -> Result<Bytes, Status> {
    let json = if json.trim_ascii().is_empty() { b"{}" } else { json };
    let mut from = serde_json::Deserializer::from_slice(json);
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let message = DynamicMessage::deserialize_with_options(kind.clone(), &mut from, &options);
    let message = message.or_else(|error| {
        let mut value = serde_json::from_slice(json)?;
        remove_line_breaks(&mut value, &Kind::Message(kind.clone()));
        DynamicMessage::deserialize_with_options(kind, value, &options).map_err(|_| error)
    });
    let message = message.map_err(|error| {
        // serde quotes what it has found. That may be a password, and this text reaches the logs.
        let text = error.to_string();
        let text = match text.rsplit_once(", expected ") {
            Some((_, wanted)) => format!("expected {wanted}"),
            None if error.is_data() => {
                format!("invalid value at line {} column {}", error.line(), error.column())
            }
            None => text,
        };
        Status::rejection(Code::InvalidArgument, format_args!("{text}; correct the JSON"))
    })?;
    limits.check_message(message.encoded_len())?;
    Ok(message.encode_to_vec().into())
}

/// Removes the line breaks from all base64 in `value`. Many encoders add them, and Go ignores them.
fn remove_line_breaks(value: &mut Value, kind: &Kind) {
    match (value, kind) {
        (Value::String(text), Kind::Bytes) => text.retain(|c| c != '\n' && c != '\r'),
        (Value::Array(items), _) => items.iter_mut().for_each(|it| remove_line_breaks(it, kind)),
        (Value::Object(fields), Kind::Message(message)) => {
            for (name, value) in fields {
                let field = message.get_field_by_name(name);
                if let Some(field) = field.or_else(|| message.get_field_by_json_name(name)) {
                    remove_line_breaks(value, &field.kind());
                }
            }
        }
        _ => {}
    }
}

/// Appends the JSON for a whole message, with its fields ordered by field number.
fn write_json(message: Bytes, kind: MessageDescriptor, json: &mut Vec<u8>) -> Result<(), Status> {
    json.reserve(message.len() * 3 / 2 + 64);
    let message = DynamicMessage::decode(kind, message).map_err(failed)?;
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(true)
        .skip_default_fields(true);
    message.serialize_with_options(&mut serde_json::Serializer::new(json), &options).map_err(failed)
}

fn failed(error: impl std::fmt::Display) -> Status {
    Status::rejection(Code::Internal, format_args!("cannot convert the response to JSON: {error}"))
}

impl FieldHead {
    /// Returns `None` if `bytes` end within the head.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        // This server has encoded the bytes, so they can only be incomplete.
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        // The same applies here. etcd's messages contain no fields of a fixed width.
        let value = decode_varint(&mut rest).ok()?;
        let len = if wire_type == WireType::LengthDelimited { value as usize } else { 0 };
        Some(Self { number, head_len: bytes.len() - rest.len(), len })
    }
}

impl Object {
    /// Writes what precedes the next value of `field`.
    fn begin_value(&mut self, field: FieldDescriptor, json: &mut Vec<u8>) {
        match &self.last_field {
            Some(last) if *last == field => return json.push(b','),
            Some(last) if last.is_list() => json.extend(b"],"),
            Some(_) => json.push(b','),
            None => json.push(b'{'),
        }
        let bracket = if field.is_list() { "[" } else { "" };
        json.extend(format!("\"{}\":{bracket}", field.name()).bytes());
        self.last_field = Some(field);
    }

    fn ending(&self) -> &'static str {
        match &self.last_field {
            Some(last) if last.is_list() => "]}",
            Some(_) => "}",
            None => "{}",
        }
    }
}

impl Transcoder {
    /// Starts converting a message of `len` encoded bytes.
    pub(super) fn new(kind: MessageDescriptor, len: usize) -> Self {
        Self { input: BytesMut::new(), open: vec![Object { kind, left: len, last_field: None }] }
    }

    /// Adds the next bytes of the message.
    pub(super) fn push(&mut self, bytes: impl Buf) {
        self.input.reserve(bytes.remaining());
        self.input.put(bytes);
    }

    pub(super) const fn is_finished(&self) -> bool {
        self.open.is_empty()
    }

    /// Converts a few fields and appends them to `json`. Returns `false` if this needs more input,
    /// or if the message is finished.
    pub(super) fn step(&mut self, json: &mut Vec<u8>) -> Result<bool, Status> {
        let Some(object) = self.open.last_mut() else { return Ok(false) };
        if object.left == 0 {
            json.extend(object.ending().bytes());
            self.open.pop();
            return Ok(true);
        }
        // A small message is converted as a whole, which also gives it etcd's order of fields.
        if object.last_field.is_none() && object.left <= STEP_BYTES {
            if self.input.len() < object.left {
                return Ok(false);
            }
            write_json(self.input.split_to(object.left).freeze(), object.kind.clone(), json)?;
            self.open.pop();
            return Ok(true);
        }

        let available = &self.input[..self.input.len().min(object.left)];
        let Some(first) = FieldHead::parse(available) else { return Ok(false) };
        let field = object.kind.get_field(first.number).ok_or_else(|| failed("unknown field"))?;
        if let Kind::Message(kind) = field.kind()
            && first.len > STEP_BYTES
            && !matches!(kind.name(), "KeyValue" | "Event")
        {
            object.begin_value(field, json);
            object.left -= first.head_len + first.len;
            self.input.advance(first.head_len);
            self.open.push(Object { kind, left: first.len, last_field: None });
            return Ok(true);
        }

        // Take the next values of this field. By themselves they are a valid message, such as
        // `{"kvs":[...]}`.
        let mut len = 0;
        while let Some(next) = FieldHead::parse(&available[len..])
            && let end = len + next.head_len + next.len
            && next.number == first.number
            && end <= available.len()
            && (len == 0 || end <= STEP_BYTES)
        {
            len = end;
        }
        if len == 0 {
            return Ok(false);
        }
        object.left -= len;
        let mut alone = Vec::new();
        write_json(self.input.split_to(len).freeze(), object.kind.clone(), &mut alone)?;
        let brackets = usize::from(field.is_list());
        let start = "{\"\":".len() + field.name().len() + brackets;
        // A field with its default value is omitted, and leaves only `{}`.
        if let Some(values) = alone.get(start..alone.len() - 1 - brackets) {
            object.begin_value(field, json);
            json.extend_from_slice(values);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::response_op::Response;
    use crate::messages::{
        Event, KeyValue, RangeResponse, ResponseHeader, ResponseOp, TxnResponse, WatchResponse,
    };

    fn check(method: Method, message: &impl prost::Message) {
        let (bytes, (_, kind)) = (message.encode_to_vec(), types_of(method).unwrap());
        let mut whole = Vec::new();
        write_json(bytes.clone().into(), kind.clone(), &mut whole).unwrap();
        for piece_len in [7, 1000, usize::MAX] {
            let mut transcoder = Transcoder::new(kind.clone(), bytes.len());
            let mut json = Vec::new();
            for piece in bytes.chunks(piece_len) {
                transcoder.push(piece);
                while transcoder.step(&mut json).unwrap() {}
                assert!(transcoder.input.len() < 3 * STEP_BYTES, "the input piles up");
            }
            assert!(transcoder.is_finished() && json == whole, "pieces of {piece_len} bytes");
        }
    }

    #[test]
    fn converting_in_pieces_gives_the_same_json() {
        let header = Some(ResponseHeader::default());
        let record = |bytes| KeyValue {
            key: "k".into(),
            value: vec![b'v'; bytes].into(),
            lease: 7,
            ..KeyValue::default()
        };
        for (count, bytes) in [(0, 0), (1, 10), (1, 2 * STEP_BYTES), (600, 100)] {
            let kvs = vec![record(bytes); count];
            let event = |kv: &KeyValue| Event { kv: Some(kv.clone()), ..Event::default() };
            let events = kvs.iter().map(event).collect();
            check(Method::Watch, &WatchResponse { header, events, ..Default::default() });

            let range = RangeResponse { header, kvs, more: true, count: count as i64 };
            check(Method::Range, &range);
            let op = |response| ResponseOp { response: Some(response) };
            let txn = |responses| TxnResponse { header, succeeded: true, responses };
            let range = op(Response::ResponseRange(range));
            let inner = op(Response::ResponseTxn(txn(vec![range.clone()])));
            check(Method::Txn, &txn(vec![range.clone(), ResponseOp::default(), inner, range]));
        }
    }
}
