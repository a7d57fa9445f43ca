//! What the Kubernetes API server stores: the layout of its keys, and the encoding of its objects.
//!
//! In all functions, `prefix` is the API server's `--etcd-prefix` with a trailing slash, which is
//! usually `/registry/`.

mod keys;
mod object;
mod order;
mod protobuf;
mod schema;
mod wire;

pub use keys::{is_in_namespace, namespace_key};
pub use object::Object;
pub use order::restore_order;

use crate::escape::escape_bytes;
use crate::json;
use crate::tree::{NODES_MAX, Node};

/// Decodes an object without its `managedFields`. Built-in kinds are usually stored as protobuf,
/// and custom resources as JSON.
pub(crate) fn decode(value: &[u8]) -> Option<Node<'_>> {
    match value.strip_prefix(b"k8s\0") {
        Some(envelope) => protobuf::decode(envelope),
        None => decode_json(value),
    }
}

/// Returns the provider and key of a value that is encrypted at rest, such as `aescbc:v1:key1`.
pub(crate) fn encryption_provider(value: &[u8]) -> Option<String> {
    const LENGTH_MAX: usize = 200;
    let header = value.strip_prefix(b"k8s:enc:")?;
    let parts = header[..header.len().min(LENGTH_MAX)].split(|byte| *byte == b':');
    Some(parts.take(3).map(escape_bytes).collect::<Vec<_>>().join(":"))
}

fn decode_json(value: &[u8]) -> Option<Node<'_>> {
    // Most JSON values are not Kubernetes objects, and searching is much cheaper than decoding.
    let text = str::from_utf8(value).ok()?;
    if !text.trim_ascii_start().starts_with('{') || !text.contains("\"apiVersion\"") {
        return None;
    }
    let mut nodes_left = NODES_MAX;
    let mut object = json::decode(value, 0, &mut nodes_left)?;
    object.string("apiVersion")?;
    object.string("kind")?;
    if let Node::Map(fields) = &mut object
        && let Some((_, Node::Map(metadata))) = fields.iter_mut().find(|it| it.0 == "metadata")
    {
        metadata.retain(|field| field.0 != "managedFields");
    }
    Some(object)
}
