//! Decides whether this member's state is fit for local reads.
//!
//! A local read may be stale, but it must not come from a state that is empty or that a restart has moved
//! back. A member therefore refuses it until it has applied the configuration that added it, after it has
//! applied its removal, and while it replays its log.
//!
//! The log does not say exactly how far the member had applied it, because the commit index reaches the
//! disk up to a second later. For example:
//!
//! 1. A member applies entry 401 and crashes. Its snapshot is at entry 300, and its log says that entry
//!    400 is committed.
//! 2. After the restart, it replays the entries through 400, and still refuses local reads.
//! 3. A leader tells it that entry 401 is committed, or replaces that entry. The replay is complete.
//! 4. Local reads must work without a quorum. If no leader does either within two election timeouts of the
//!    start, the member serves the state at entry 400.

use raftwright_core::{LogId, Time};
use raftwright_protocol::{Consistency, Reason};

use crate::replica::Replica;
use crate::state_machine::Persistence;

/// How long local reads wait for a leader to decide on the end of the log, in election timeouts.
const LEADER_TIMEOUTS: u64 = 2;

/// How far a member must apply its log after a start, before it serves local reads.
#[derive(Debug)]
pub(crate) struct ReplayEnd {
    /// The last entry of the log at the start.
    last: LogId,
    /// From this time on, the entries that are known to be committed suffice.
    until: Time,
}

impl ReplayEnd {
    pub(crate) fn new(last: LogId, election_timeout: u64, now: Time) -> Self {
        Self { last, until: now + LEADER_TIMEOUTS * election_timeout }
    }
}

impl Replica {
    /// Checks that this member's state is fit for a read with `consistency`.
    pub(crate) fn check_read(&self, now: Time, consistency: Consistency) -> Result<(), Reason> {
        // A linearizable read waits for the leader's commit index. The built-in store follows etcd, whose
        // serializable reads return whatever state the member has.
        if consistency == Consistency::Linearizable || self.persistence() == Persistence::Files {
            return Ok(());
        }
        let (id, (at, membership)) = (self.raft.id(), self.machine.final_membership());
        if !membership.members.contains_key(&id) {
            let is_removed = membership.has_removed(id, at);
            return Err(if is_removed { Reason::Removed { at } } else { Reason::NotReady });
        }
        if self.is_replayed(now) {
            return Ok(());
        }
        let (applied, last) = (self.machine.applied(), self.replay_end.last.index);
        let what = format!(
            "it is replaying its log after a start, and has applied {applied} of {last} entries; \
             retry, or read from another member"
        );
        Err(Reason::Busy { what })
    }

    fn is_replayed(&self, now: Time) -> bool {
        let (ReplayEnd { last, until }, applied) = (&self.replay_end, self.machine.applied());
        applied >= last.index
            // A later leader has replaced the rest of the log.
            || self.raft.term_at(applied).is_ok_and(|term| term > last.term)
            || now >= *until && applied >= self.raft.commit_index()
    }
}
