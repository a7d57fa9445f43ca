//! Encodes the metadata that members publish, for log entries and snapshots.
//!
//! The encoding is a JSON object that maps each node ID to an object of strings, for example
//! `{"1":{"name":"infra1"}}`.

use std::collections::BTreeMap;

use raftwright_core::NodeId;

use crate::MemberData;

/// The metadata key for a member's human-readable name. A member's metadata is replicated if it
/// contains this key.
pub const MEMBER_NAME: &str = "name";

/// The metadata key for a checksum of etcd's `--initial-cluster-token`. A new server with another
/// token is meant for another cluster, even if it has the address of a member.
pub const MEMBER_CLUSTER_TOKEN: &str = "cluster_token";

/// The metadata of several members, by node ID.
pub type DataByMember = BTreeMap<NodeId, MemberData>;

/// Encodes the payload of a `Kind::MEMBER_DATA` entry. An empty map is encoded as zero bytes.
#[must_use]
pub fn encode_member_data(members: &DataByMember) -> Vec<u8> {
    if members.is_empty() {
        return Vec::new();
    }
    serde_json::json!(members).to_string().into_bytes()
}

/// Decodes the output of [`encode_member_data`]. Returns `None` if the bytes are malformed.
#[must_use]
pub fn decode_member_data(bytes: &[u8]) -> Option<DataByMember> {
    if bytes.is_empty() {
        return Some(DataByMember::new());
    }
    let members: BTreeMap<u64, MemberData> = serde_json::from_slice(bytes).ok()?;
    Some(members.into_iter().map(|(id, data)| (NodeId(id), data)).collect())
}
