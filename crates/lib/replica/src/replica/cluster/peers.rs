//! Tracks which peers are connected, and which format versions they support.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{Direction, Input, Member, NodeId, Raft, Time};
use raftwright_protocol::Reason;
use raftwright_protocol::format::describe;

use crate::replica::Replica;

/// The connection state and supported format versions of this member's peers.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    /// Peers to which this member has an outbound connection.
    pub(crate) linked: BTreeSet<NodeId>,
    /// Newest format version that each peer supports, as of its last connection.
    pub(crate) formats: BTreeMap<NodeId, u32>,
    /// Last number returned by [`Self::next_number`].
    last_number: u64,
}

impl Peers {
    pub(crate) fn is_linked(&self, peer: NodeId) -> bool {
        self.linked.contains(&peer)
    }

    /// Returns `true` if `peer` is known to support this format version.
    pub(crate) fn understands(&self, peer: NodeId, format: u32) -> bool {
        self.formats.get(&peer).is_some_and(|newest| *newest >= format)
    }

    /// Checks that all other members are connected and support the format version `newest`.
    pub(crate) fn check_upgrade(&self, raft: &Raft, newest: u32) -> Result<(), Reason> {
        let mut behind = Vec::new();
        for (id, Member { address, .. }) in &raft.membership().members {
            match self.formats.get(id).filter(|_| self.is_linked(*id)) {
                _ if *id == raft.id() => {}
                None => behind.push(format!("{address} is not connected")),
                Some(format) if *format < newest => {
                    behind.push(format!("{address} supports at most {}", describe(*format)))
                }
                Some(_) => {}
            }
        }
        if behind.is_empty() {
            return Ok(());
        }
        Err(Reason::Invalid(format!(
            "cannot upgrade to {} until every member supports it: {}",
            describe(newest),
            behind.join(", ")
        )))
    }

    /// Returns the initial format version of a new cluster: the newest version that this member and
    /// all peers seen so far support. `own` is the newest version that this binary supports.
    pub(crate) fn first_format(&self, own: u32) -> u32 {
        self.formats.values().copied().fold(own, u32::min)
    }

    /// Returns a new number for a request that this member sends, such as a forwarded request.
    pub(crate) const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

impl Replica {
    /// Handles a connection to or from `peer` being established (`up` is `true`) or closed.
    pub fn handle_link(&mut self, now: Time, peer: NodeId, direction: Direction, up: bool) {
        self.begin_call(now);
        self.step_core(now, Input::Link { peer, direction, up });
        self.backup_duty.note_link(peer, direction, up);
        if !up {
            self.forwards.fail_forwards_to(peer, direction, &mut self.ready);
        }
        if direction == Direction::Outbound {
            self.signals.note_link(now, peer, up);
            if up {
                self.peers.linked.insert(peer);
                self.file_repair.note_new_peer(now);
                self.verifier.doubts.note_new_peer();
            } else {
                self.peers.linked.remove(&peer);
                self.leadership.forget_report(peer);
                self.verifier.note_answer(peer, Err("the connection was lost".into()));
            }
        }
    }

    /// Records the newest format version that both `peer` and this binary support, as negotiated on
    /// a new connection.
    pub fn set_peer_format(&mut self, peer: NodeId, format: u32) {
        self.peers.formats.insert(peer, format);
    }
}
