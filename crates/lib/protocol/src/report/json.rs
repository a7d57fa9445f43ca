//! Serde helpers for report fields whose JSON differs from the derived form.

use raftwright_core::{Index, LogId, NodeId, Term};
use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Serializes the last log entry as the keys `last_index` and `last_term`.
#[derive(Serialize, Deserialize)]
#[serde(remote = "LogId")]
pub(super) struct LastEntry {
    #[serde(rename = "last_index")]
    index: Index,
    #[serde(rename = "last_term")]
    term: Term,
}

/// Serializes a snapshot's last entry as the keys `snapshot_index` and `snapshot_term`.
#[derive(Serialize, Deserialize)]
#[serde(remote = "LogId")]
pub(super) struct SnapshotEntry {
    #[serde(rename = "snapshot_index")]
    index: Index,
    #[serde(rename = "snapshot_term")]
    term: Term,
}

/// Serializes the leader as the keys `leader` and `leader_address`.
#[derive(Serialize, Deserialize)]
pub(super) struct Leader {
    leader: Option<NodeId>,
    leader_address: Option<String>,
}

impl Leader {
    pub(super) fn write<S: Serializer>(
        known: &Option<(NodeId, String)>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let (leader, leader_address) = known.clone().unzip();
        Self { leader, leader_address }.serialize(to)
    }

    pub(super) fn read<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<(NodeId, String)>, D::Error> {
        Self::deserialize(from).map(|keys| keys.leader.zip(keys.leader_address))
    }
}

/// Serializes a cluster ID as a hexadecimal string, because JavaScript numbers cannot represent 128
/// bits.
pub(super) fn write_cluster<S: Serializer>(
    id: &(impl Copy + Into<Option<u128>>),
    to: S,
) -> Result<S::Ok, S::Error> {
    (*id).into().map(|id| format!("{id:032x}")).serialize(to)
}

pub(super) fn read_cluster<'de, D: Deserializer<'de>>(from: D) -> Result<u128, D::Error> {
    read_optional_cluster(from)?.ok_or_else(|| Error::missing_field("cluster"))
}

pub(super) fn read_optional_cluster<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<u128>, D::Error> {
    let Some(digits) = Option::<String>::deserialize(from)? else {
        return Ok(None);
    };
    u128::from_str_radix(&digits, 16).map(Some).map_err(Error::custom)
}

/// Deserializes a list, skipping any items that this version does not understand.
pub(super) fn known_items<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Item<T> {
        Known(Box<T>),
        Unknown(IgnoredAny),
    }

    let mut known = Vec::new();
    for item in Vec::<Item<T>>::deserialize(from)? {
        if let Item::Known(value) = item {
            known.push(*value);
        }
    }
    Ok(known)
}
