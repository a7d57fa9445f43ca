//! JSON of those fields of reports whose derived form does not fit.

use raftwright_core::{Index, LogId, NodeId, Term};
use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The last entry of a log, as two keys.
#[derive(Serialize, Deserialize)]
#[serde(remote = "LogId")]
pub(super) struct LastEntry {
    #[serde(rename = "last_index")]
    index: Index,
    #[serde(rename = "last_term")]
    term: Term,
}

/// The last entry of a snapshot, as two keys.
#[derive(Serialize, Deserialize)]
#[serde(remote = "LogId")]
pub(super) struct SnapshotEntry {
    #[serde(rename = "snapshot_index")]
    index: Index,
    #[serde(rename = "snapshot_term")]
    term: Term,
}

/// Id and address of a leader, as two keys.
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

/// Writes the id of a cluster in hexadecimal digits, because JavaScript has no numbers of 128 bits.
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
    let digits = Option::<String>::deserialize(from)?;
    digits.map(|digits| u128::from_str_radix(&digits, 16).map_err(Error::custom)).transpose()
}

/// Reads a list, and leaves out the items that this version does not understand.
pub(super) fn known_items<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Item<T> {
        Known(Box<T>),
        Unknown(IgnoredAny),
    }
    let known = |item| if let Item::Known(item) = item { Some(*item) } else { None };
    Ok(Vec::deserialize(from)?.into_iter().filter_map(known).collect())
}
