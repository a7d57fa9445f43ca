//! Serves the writes without a session, which renew leases or ask for their remaining time.
//!
//! The leader answers them from the state machine's [`LeaseTable`](crate::LeaseTable). That table
//! lacks the entries that are committed but not applied yet, although a client may have seen them
//! on a follower. Only a few responses depend on those entries:
//!
//! ```text
//! request                                     waits for
//! renew a lease that exists                   a quorum's confirmation of the leader
//! renew a lease that an entry revokes         also the committed entries
//! renew an unknown lease, or ask for a TTL    also the committed entries
//! renew a lease that the leader does not time its own entry
//! ```

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_protocol::{Answer, Outcome, Reason, Request};

use crate::replica::{Origin, Ready, Replica};
use crate::{LeaseRequest, LeaseResponse};

/// What a leader must remember in order to answer from memory.
#[derive(Debug, Default)]
pub(crate) struct Renewals {
    /// For each lease that an entry of this leader revokes, an index at or after that entry. The
    /// lease is forgotten some time after that index is applied.
    revoked_at: BTreeMap<u64, Index>,
    /// In the order of their arrival.
    waiting: VecDeque<WaitingWrite>,
}

/// A write without a session whose response depends on entries that are not applied yet.
#[derive(Debug)]
struct WaitingWrite {
    /// The index that must be applied first.
    committed: Index,
    /// The cluster time at which the write arrived.
    arrival: u64,
    origin: Origin,
    command: Bytes,
}

impl Renewals {
    /// Returns the index that the first waiting write needs.
    pub(crate) fn awaited(&self) -> Option<Index> {
        self.waiting.front().map(|write| write.committed)
    }

    /// Returns the cluster time at which the first waiting write arrived. It may renew a lease whose
    /// grant was not applied then, so the leader must not propose a later expiry.
    pub(crate) fn first_arrival(&self) -> Option<u64> {
        self.waiting.front().map(|write| write.arrival)
    }

    /// Fails the waiting writes when this member loses leadership.
    pub(crate) fn fail_waiting(&mut self, ready: &mut Ready) {
        for WaitingWrite { origin, .. } in self.waiting.drain(..) {
            ready.reject(origin, Outcome::Unknown, Reason::LeaderLost);
        }
    }
}

impl Replica {
    /// Answers a renewal that depends on no unapplied entry, even while the state machine is busy.
    /// Returns `false` for any other request.
    pub(crate) fn renew_at_once(&mut self, origin: Origin, request: &Request) -> bool {
        let Request::Write { command, .. } = request else { return false };
        if !request.is_without_session() || !self.condition.may_apply() {
            return false;
        }
        let Some(LeaseResponse { response, renewed: Some(leases) }) =
            self.ask_lease_table(origin, command, self.clock.cluster_time())
        else {
            return false;
        };
        let applied = self.machine.applied();
        let is_revoked = |lease| self.renewals.revoked_at.get(lease) > Some(&applied);
        if leases.iter().any(is_revoked) {
            return false;
        }
        self.reply_from_memory(origin, response);
        true
    }

    /// Serves any other write without a session. Its response must reflect the entries up to
    /// `committed`. If they are not applied yet, the first attempt only keeps the lease from
    /// expiring in the meantime.
    pub(crate) fn serve_without_session(
        &mut self,
        origin: Origin,
        command: Bytes,
        committed: Index,
    ) {
        let arrival = self.arrival_time();
        match self.ask_lease_table(origin, &command, arrival) {
            None => self.queue_command(origin, None, command),
            Some(_) if self.machine.applied() < committed => {
                self.renewals.waiting.push_back(WaitingWrite {
                    committed,
                    arrival,
                    origin,
                    command,
                });
            }
            Some(LeaseResponse { response, .. }) => self.reply_from_memory(origin, response),
        }
    }

    /// Repeats those first attempts whose entries have been applied.
    pub(crate) fn continue_renewals(&mut self) {
        let Some(applied) = self.idle_machine().map(|it| it.applied()) else { return };
        while let Some(WaitingWrite { committed, origin, command, .. }) =
            self.renewals.waiting.pop_front_if(|write| write.committed <= applied)
        {
            self.serve_without_session(origin, command, committed);
        }
    }

    /// Remembers the leases that the batch of queued requests revokes. Call this just before the
    /// batch is proposed.
    pub(crate) fn note_revocations(&mut self) {
        let Some(table) = &self.machine.leases else { return };
        let last =
            Index(self.raft.last_log_id().index.0 + self.proposals.batch_sizes().count() as u64);
        let mut revoked =
            self.proposals.batch_commands().filter_map(|it| table.revoked_by(it)).peekable();
        if revoked.peek().is_some() {
            let applied = self.machine.applied();
            self.renewals.revoked_at.retain(|_, index| *index > applied);
            self.renewals.revoked_at.extend(revoked.map(|lease| (lease, last)));
        }
    }

    fn ask_lease_table(
        &self,
        origin: Origin,
        command: &Bytes,
        time_ms: u64,
    ) -> Option<LeaseResponse> {
        // A new leader knows all revocations only once it has applied the entries of earlier terms.
        if !self.is_current() || self.machine.users.check(origin.user, |_| true).is_err() {
            return None;
        }
        self.machine.leases.as_ref()?.respond(LeaseRequest {
            command,
            permissions: self.machine.users.limited_permissions(origin.user),
            term: self.raft.term(),
            time_ms,
            revision: self.machine.revision,
        })
    }

    fn reply_from_memory(&mut self, origin: Origin, response: Bytes) {
        assert!(self.raft.is_leader(), "only the leader knows the latest renewals");
        let at = LogId { term: self.raft.term(), index: self.machine.applied() };
        self.queries.reply_when_confirmed(origin, Answer::Written { at, response });
    }
}
