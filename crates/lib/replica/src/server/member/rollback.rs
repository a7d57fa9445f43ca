//! What a member does when it learns that its own data directory was rolled back to an older copy.
//!
//! The member has forgotten votes and entries, and a peer that has seen a later startup rejects it (see
//! `bind.rs`). That is not enough if other members were rolled back with it, because they accept each
//! other. So the member takes no part in elections for as long as any peer rejects it.
//!
//! Nothing of this is recorded. If all machines are reverted one after another, the rejections end with
//! the last one, and the cluster continues from the copies.

use raftwright_core::{Message, NodeId, Time};
use raftwright_protocol::hello::{Hello, contains_start};
use raftwright_protocol::report::signals::Dispute;

use super::{End, Member};
use crate::server::Dismissal;
use crate::server::dials::evidence_lifetime;

impl Member {
    /// Records that `peer`, which has answered at its recorded address, has found a rollback.
    pub(super) fn note_own_rollback(&mut self, now: Time, peer: NodeId) {
        self.disputes.insert(peer, Dispute::RolledBack);
        self.rollback_expires = now + evidence_lifetime(self.settings.election_timeout);
    }

    /// Forgets the dispute with `peer` after a dial that has not confirmed it. A rollback is
    /// remembered for a few seconds, so that neither a lost dial nor the peer's restart allows an
    /// election.
    pub(super) fn end_dispute(&mut self, now: Time, peer: NodeId) {
        if self.disputes.get(&peer) != Some(&Dispute::RolledBack) || self.rollback_expires <= now {
            self.disputes.remove(&peer);
        }
    }

    /// Returns `true` if `message` belongs to an election that this member must stay out of. The core
    /// needs no support for that, because Raft tolerates the loss of any message.
    pub(super) fn must_withhold(&self, message: &Message) -> bool {
        use Message::{PreVote, PreVoteResponse, RequestVote, RequestVoteResponse};
        let is_rejected = |(id, dispute): (&NodeId, &Dispute)| {
            *dispute == Dispute::RolledBack && self.members().members.contains_key(id)
        };
        matches!(message, PreVote(_) | PreVoteResponse(_) | RequestVote(_) | RequestVoteResponse(_))
            && self.disputes.iter().any(is_rejected)
    }

    /// Returns `true` if the sender of `hello` has seen a startup that this directory does not know.
    pub(super) fn has_forgotten(&self, hello: &Hello) -> bool {
        let own = &self.dials.own;
        match hello.to.start {
            None => false,
            Some(seen) if seen.epoch < own.epoch => {
                contains_start(&self.starts, seen) == Some(false)
            }
            Some(seen) => (seen.epoch, seen.nonce) != (own.epoch, own.nonce),
        }
    }

    /// Returns `true` if the hello of `peer` proves that this member leads on an older copy of
    /// its directory. Rejections cannot stop such a member, because its old configuration needs no votes
    /// from the peers that know better.
    pub(super) fn is_outgrown(&self, peer: NodeId, hello: &Hello) -> bool {
        // A server is admitted only after its addition is committed, so the only voter must know of it.
        // But a server that has yet to receive the log may dial the initial address, even if a clone
        // added it.
        if self.members().is_quorum(|id| id == self.me.id)
            && self.members().added_at(peer) > self.dials.own.recorded_at
            && hello.from.recorded_at > self.dials.own.recorded_at
        {
            return true;
        }
        // The peer is dialing, so its quorum does not include this member.
        self.replica.raft().is_leader() && hello.from.has_quorum && self.has_forgotten(hello)
    }

    /// Stops serving, because `hello` shows that this member [is outgrown](Self::is_outgrown).
    pub(super) fn end_as_outgrown(&mut self, hello: &Hello) {
        self.end_with(End::Dismissed(Dismissal::Outgrown { by: hello.from.address.clone() }));
    }
}
