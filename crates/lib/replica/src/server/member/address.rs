//! Follows this member's own address in the configuration.
//!
//! A member starts at any address, because it cannot tell which names lead to it. Its peers accept it
//! only if they reach it at the recorded one (see `bind.rs`), and only an operator changes that.

use raftwright_core::Index;
use raftwright_log::NodeState;

use super::{Action, Member};
use crate::notice::Notice;
use crate::server::is_same_address;

impl Member {
    /// Announces the recorded address in later handshakes, and warns if the server runs elsewhere.
    pub(super) fn follow_recorded_address(&mut self) {
        let Some((at, membership)) = self.replica.raft().membership_at(Index::MAX) else { return };
        let Some(own) = membership.members.get(&self.me.id) else { return };
        let recorded = own.address.clone();
        self.dials.own.address.clone_from(&recorded);
        self.dials.own.recorded_at = at;

        // With a bind address, the recorded address may well lead here. If not, the peers say so.
        if self.settings.bind.is_none()
            && let Some(address) = self.unexpected_address()
        {
            let text = format!(
                "the cluster expects this member at {recorded}, and other members accept it only \
                 there; start it there with this data directory, or change its address"
            );
            let notice = Notice::OtherAddress { text, member: self.me.id, address };
            self.actions.push(Action::Log(notice));
        }
        if !is_same_address(&recorded, &self.me.address) {
            // A start with etcd's flags, and tools that do not read the log, use the address in `NODE`.
            self.me.address = recorded;
            self.actions.push(Action::Store(NodeState::Member(self.me.clone())));
        }
    }

    /// Returns the address of this server if the configuration lists another one for it. Existing
    /// connections hide such a mistake until they break. An address at which a peer has reached this
    /// server is only another name for it.
    pub(super) fn unexpected_address(&self) -> Option<String> {
        let expected = &self.members().members.get(&self.me.id)?.address;
        // A bind address may have any name, and without peers nobody tries the recorded one.
        let is_untested = self.settings.bind.is_some() && self.members().members.len() == 1;
        let own = self.settings.address.to_string();
        let is_right = is_untested
            || is_same_address(&own, expected)
            || self.reached_at.as_ref().is_some_and(|it| is_same_address(it, expected));
        (!is_right).then_some(own)
    }
}
