//! Records the cluster's [keyring](raftwright_protocol::keyring), and applies it to the connections.

use std::collections::BTreeMap;

use raftwright_core::NodeId;
use raftwright_protocol::MemberData;
use raftwright_protocol::credential::gets_key_later;
use raftwright_protocol::format::has_format_5;
use raftwright_protocol::keyring::{KEYRING, Keyring};

use super::Member;

/// What a member knows about the keys of restored members.
#[derive(Debug, Default)]
pub(super) struct Keys {
    /// The key that each restored member last proved at its address, by incarnation.
    proved: BTreeMap<u128, u128>,
    /// The record that the present keyring was decoded from.
    recorded: Option<MemberData>,
}

impl Keys {
    pub(super) fn note_proof(&mut self, incarnation: u128, key: Option<u128>) {
        if gets_key_later(incarnation) {
            self.proved.extend(key.map(|key| (incarnation, key)));
        }
    }
}

impl Member {
    /// Applies the recorded keyring to later handshakes.
    pub(super) fn follow_keyring(&mut self) {
        let recorded = self.replica.summary().member_data().get(&KEYRING);
        if recorded != self.keys.recorded.as_ref() {
            self.keys.recorded = recorded.cloned();
            self.dials.keyring = recorded.map(Keyring::decode).unwrap_or_default();
            self.dials.own.badge = self.settings.key.and_then(|key| self.dials.keyring.badge(key));
        }
    }

    /// Returns the record of what this leader must add to the keyring, if anything.
    ///
    /// Only a connected member's key is added, because version 0.7.0 has another key at each startup.
    pub(super) fn keyring_additions(&self) -> Option<MemberData> {
        if !self.replica.raft().is_leader() || !has_format_5(self.replica.summary().format()) {
            return None;
        }
        let known = &self.dials.keyring;
        let key_of = |id: NodeId, incarnation| {
            if id == self.me.id {
                return self.settings.key;
            }
            self.connections.outbound(id).and(self.keys.proved.get(&incarnation).copied())
        };
        let restored = self.members().members.iter().filter(|(_, member)| {
            gets_key_later(member.incarnation) && !known.keys.contains_key(&member.incarnation)
        });
        let keys =
            restored.filter_map(|(id, it)| Some((it.incarnation, key_of(*id, it.incarnation)?)));
        let pass = self.settings.pass.filter(|_| known.pass.is_none()).map(|pass| pass.0);
        let added = Keyring { keys: keys.collect(), pass };
        (added != Keyring::default()).then(|| added.encode())
    }
}
