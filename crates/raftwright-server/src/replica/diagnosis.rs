//! Refusals of this replica, and the full diagnosis that it gives on request.
//!
//! Client requests are refused in many places. The refusals are recorded in one place, where the
//! replies leave the replica.

use raftwright_core::{NodeId, PeerStatus, RepeatedRefusal, SameKind, Time};
use raftwright_protocol::diagnosis::{
    Asked, ChangeView, PastRefusal, PeerView, RefusedItem, StateAtRefusal,
};
use raftwright_protocol::{Answer, Sections, ServerReport};

use super::disk_space::byte_count;
use super::members::describe_change;
use super::{Chunk, Replica};

/// Refusal by the replica itself, which the core has no record of.
#[derive(Clone, Debug)]
pub(super) struct ReplicaRefusal {
    thing: RefusedItem,
    knew: StateAtRefusal,
}

impl SameKind for ReplicaRefusal {
    /// Returns `true` if both refusals have the same cause, so that they are counted as one.
    fn is_same_kind(&self, other: &Self) -> bool {
        self.thing.is_same_kind(&other.thing)
    }
}

impl Replica {
    /// Records the refusals among the replies since the last call, for diagnosis. They concern
    /// requests of the kind `asked`.
    pub(super) fn note_refusals(&mut self, now: Time, asked: Asked) {
        for at in self.noted..self.ready.replies.len() {
            // The leader itself records that it refused a forwarded request.
            let (_, reply) = &self.ready.replies[at];
            if reply.forwarded_to.is_none()
                && let Answer::Refused(refusal) = &reply.answer
            {
                let refusal = refusal.clone();
                self.note_refusal(now, RefusedItem::Client { asked, refusal });
            }
        }
        self.noted = self.ready.replies.len();
    }

    /// Returns `true` if there is disk space for a leader's entries. If not, the refusal is
    /// recorded; the caller drops the message without a response.
    pub(super) fn check_space(&mut self, now: Time, from: NodeId, received: &Chunk) -> bool {
        let (bytes, free) = (byte_count(&received.bytes), self.space.own_free());
        let takes = self.space.has_space_for_entries(bytes);
        if !takes {
            self.note_refusal(now, RefusedItem::Entries { from, bytes, free });
        }
        takes
    }

    /// Records that a connection was refused whose server claims to be the member `from`.
    pub(crate) fn note_refused_connection(&mut self, now: Time, from: NodeId, why: String) {
        self.note_refusal(now, RefusedItem::Hello { from, why });
    }

    /// Records a refusal by this member, for diagnosis.
    fn note_refusal(&mut self, now: Time, thing: RefusedItem) {
        let knew = StateAtRefusal {
            term: self.raft.term(),
            last_log_id: self.raft.last_log_id(),
            leader: self.raft.leader(),
        };
        self.refusals.note(now, ReplicaRefusal { thing, knew });
    }

    /// Returns the report of this member. The server and the runtime add what only they know.
    pub(super) fn report(&self, now: Time, sections: Sections) -> ServerReport {
        let tail = self.last_entries(sections.tail);
        let report = ServerReport { tail, ..ServerReport::of(self.status(), sections) };
        if !sections.diagnosis {
            return report;
        }
        let core = self.raft.status();
        let ago = |then: Time| now - then;
        let peer = |peer: &PeerStatus| PeerView {
            id: peer.id,
            match_index: peer.match_index,
            next_index: peer.next_index,
            installing: peer.installing,
            connected: peer.connected,
            answered_ms: peer.answered.map(ago),
        };
        ServerReport {
            refused: self.past_refusals(now),
            peers: core.peers.iter().map(peer).collect(),
            reaches: self.peers.linked().collect(),
            change: self.change_view(core.catching_up.map(|(_, since)| ago(since))),
            write_out_ms: core.write_out_since.map(ago),
            ..report
        }
    }

    /// Returns the refusals of the core and of the replica, by the time of their last occurrence.
    fn past_refusals(&self, now: Time) -> Vec<PastRefusal> {
        let past =
            |what: RefusedItem, knew: StateAtRefusal, count: u64, first: Time, last: Time| {
                PastRefusal { what, knew, count, first_ms: now - first, last_ms: now - last }
            };
        let core =
            self.raft.refusals().iter().map(|kept: &RepeatedRefusal<raftwright_core::Refused>| {
                let refused = kept.what;
                let knew = StateAtRefusal {
                    term: refused.term,
                    last_log_id: refused.last_log_id,
                    leader: refused.leader,
                };
                let thing = RefusedItem::Peer { from: refused.from, request: refused.what };
                past(thing, knew, kept.count, kept.first, kept.last)
            });
        let own = self.refusals.iter().map(|kept| {
            let ReplicaRefusal { thing, knew } = kept.what.clone();
            past(thing, knew, kept.count, kept.first, kept.last)
        });
        let mut all: Vec<PastRefusal> = core.chain(own).collect();
        all.sort_by_key(|refusal| std::cmp::Reverse(refusal.last_ms));
        all
    }

    /// Returns the state of the membership change in progress, for diagnosis.
    fn change_view(&self, stuck_ms: Option<u64>) -> Option<ChangeView> {
        let membership = self.membership();
        let pending = membership.pending_change.as_ref()?;
        let (what, about) = describe_change(pending.kind);
        let index = self.raft.status().membership_index;
        let joint = membership.old_voters.is_some();
        Some(ChangeView { what, about, index, joint, stuck_ms })
    }
}
