//! Works out the members of an etcd cluster from a member list and the later membership changes.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

use prost::Message;
use serde::Deserialize;

use crate::messages::wal_conf_change::Type;
use crate::messages::{WalConfChange, WalEntry};

/// The type of an entry that changes one member. etcd uses no other kind of membership change.
const ENTRY_CONF_CHANGE: u32 = 1;

/// A member of an etcd cluster, in the JSON form that all of etcd's files use.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct StoredMember {
    /// The member ID.
    pub id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    /// Whether the member is a learner (a non-voting member).
    #[serde(rename = "isLearner")]
    pub is_learner: bool,
    /// In a membership change, whether it promotes a learner instead of adding a member.
    #[serde(rename = "isPromote")]
    is_promotion: bool,
}

impl StoredMember {
    /// Returns the URLs at which the other members reach this member.
    #[must_use]
    pub fn peer_urls(&self) -> &[String] {
        self.peer_urls.as_deref().unwrap_or_default()
    }
}

/// A member list, by member ID.
#[derive(Debug, Default)]
pub(super) struct Members(pub(super) BTreeMap<u64, StoredMember>);

impl Members {
    pub(super) fn of(members: Vec<StoredMember>) -> Self {
        Self(members.into_iter().map(|member| (member.id, member)).collect())
    }

    /// Applies a membership change. etcd validates a change only when it applies it, so the log also
    /// contains changes without effect.
    ///
    /// `is_accepted_learner` says whether etcd has accepted a learner. That depends on its flag
    /// `--max-learners`, so the log alone does not tell.
    pub(super) fn apply(
        &mut self,
        entry: &WalEntry,
        is_accepted_learner: impl Fn(u64) -> bool,
    ) -> io::Result<()> {
        let change = WalConfChange::decode(entry.data.clone())?;
        let kind = Type::try_from(change.r#type).ok().filter(|_| entry.r#type == ENTRY_CONF_CHANGE);
        let unknown = || io::Error::new(ErrorKind::Unsupported, "its membership change is unknown");
        let (kind, id) = (kind.ok_or_else(unknown)?, change.node_id);
        if kind == Type::RemoveNode {
            self.0.remove(&id);
            return Ok(());
        }

        let new: StoredMember = serde_json::from_slice(&change.context)?;
        let others = self.0.values().filter(|member| member.id != id);
        let mut taken_urls = others.flat_map(StoredMember::peer_urls);
        let has_taken_url = taken_urls.any(|url| new.peer_urls().contains(url));
        match self.0.get_mut(&id) {
            Some(known) if new.is_promotion => known.is_learner = false,
            Some(known) if kind == Type::UpdateNode && !has_taken_url => {
                known.peer_urls = new.peer_urls;
            }
            None if kind != Type::UpdateNode && !new.is_promotion && !has_taken_url => {
                if !new.is_learner || is_accepted_learner(id) {
                    self.0.insert(id, StoredMember { id, ..new });
                }
            }
            Some(_) | None => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_that_etcd_rejects_have_no_effect() {
        let mut members = Members::default();
        let mut after = |kind: Type, node_id, context: &str| {
            let context = context.to_owned().into();
            let data = WalConfChange { r#type: kind.into(), node_id, context }.encode_to_vec();
            let entry =
                WalEntry { r#type: ENTRY_CONF_CHANGE, data: data.into(), term: 2, index: 9 };
            members.apply(&entry, |id| id != 4).unwrap();
            let describe = |it: &StoredMember| {
                format!(
                    "{}{}{}",
                    it.id,
                    it.peer_urls().concat(),
                    if it.is_learner { "?" } else { "" }
                )
            };
            members.0.values().map(describe).collect::<Vec<_>>().join(" ")
        };
        let learner = |url| format!(r#"{{"peerURLs":["{url}"],"isLearner":true}}"#);
        let promotion = r#"{"peerURLs":null,"isPromote":true}"#;
        assert_eq!(after(Type::AddNode, 1, r#"{"peerURLs":["a"]}"#), "1a");
        assert_eq!(after(Type::AddNode, 2, r#"{"peerURLs":["a"]}"#), "1a");
        assert_eq!(after(Type::AddLearnerNode, 3, &learner("b")), "1a 3b?");
        assert_eq!(after(Type::AddLearnerNode, 4, &learner("c")), "1a 3b?");
        assert_eq!(after(Type::AddNode, 4, promotion), "1a 3b?");
        assert_eq!(after(Type::AddNode, 3, promotion), "1a 3b");
        assert_eq!(after(Type::UpdateNode, 3, r#"{"peerURLs":["a"]}"#), "1a 3b");
        assert_eq!(after(Type::UpdateNode, 3, r#"{"peerURLs":["d"]}"#), "1a 3d");
        assert_eq!(after(Type::RemoveNode, 1, ""), "3d");
    }
}
