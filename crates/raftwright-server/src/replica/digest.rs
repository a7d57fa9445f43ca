//! Digests of the applied log. A leader sends its digest with `AppendEntries`. A member with
//! another digest at the same index has a different history, and stops serving.

use raftwright_core::{Index, Term, Time};
use raftwright_log::Entry;
use raftwright_protocol::wire::LogDigest;
use raftwright_protocol::{Outcome, Reason};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Replica;

/// A difference between this member and other members, with the index at which it was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Divergence {
    /// This member's log differs from the leader's at a committed index. The member stops serving.
    Log(Index),
    /// This member's state differs from that of a majority of the voters. The member stops serving until it is
    /// resynced.
    State(Index),
    /// This member's state differs from another member's, and no state has a majority. The member keeps serving.
    Undecided(Index),
    /// A file of this member's state is damaged. The member stops serving, and asks for a resync.
    Damage(Index),
}

/// Returns the digest of a log after this entry is appended. Replicas compare digests to detect
/// that their logs differ.
pub(super) fn extend(digest: u64, entry: &Entry) -> u64 {
    let Entry { index, term, kind, flags, payload } = entry;
    let numbers = [digest, index.0, term.0, u64::from(kind.0) << 8 | u64::from(*flags)];
    let head: [u8; 32] = std::array::from_fn(|at| numbers[at / 8].to_le_bytes()[at % 8]);
    xxh3_64_with_seed(payload, xxh3_64_with_seed(&head, 0))
}

impl Replica {
    /// Returns the digest of the applied log, for comparison by other members, and the cluster time.
    #[must_use]
    pub fn digest(&self) -> Option<LogDigest> {
        let digest = LogDigest { time: self.clock.settled_cluster_time(), ..self.machine.digest() };
        self.diverged_at.is_none().then_some(digest)
    }

    /// Receives the digest from the leader of a term. It is compared with this member's digest once the
    /// same entries are applied here.
    pub fn receive_digest(&mut self, now: Time, term: Term, digest: LogDigest) {
        self.begin_call(now);
        if self.diverged_at.is_some() {
            return;
        }
        self.clock.observe_leader(term, digest.time);
        // A digest that is not compared yet is kept. If each one replaced the last, a lagging member would compare
        // none.
        let waits = self.expected.is_some_and(|before| before.through > self.machine.applied());
        if digest.through >= self.machine.applied() && !waits {
            self.expected = Some(digest);
            let own = self.machine.digest();
            self.compare_digests(own.through, own.value);
        }
    }

    /// Compares the digest of this member's log up to `index` with the leader's, if that is known. If
    /// they differ, this member stops serving.
    pub(super) fn compare_digests(&mut self, index: Index, own: u64) {
        let Some(expected) = self.expected.take_if(|expected| expected.through == index) else {
            return;
        };
        if expected.value != own {
            self.stop_serving(Divergence::Log(index));
        }
    }

    /// Stops applying entries and answering clients. From now on this member neither sends nor receives Raft
    /// messages, as if it were partitioned. So it can safely resume later from a leader's snapshot.
    pub(super) fn stop_serving(&mut self, divergence: Divergence) {
        let (Divergence::Log(at)
        | Divergence::State(at)
        | Divergence::Undecided(at)
        | Divergence::Damage(at)) = divergence;
        self.diverged_at = Some(at);
        self.expected = None;
        self.verifier.differs_at = match divergence {
            Divergence::Log(_) => None,
            Divergence::State(_) | Divergence::Undecided(_) => Some(at),
            Divergence::Damage(_) => self.verifier.differs_at,
        };
        // Hides the state from the program's direct reads, too.
        self.machine.apply.make_current(&self.machine.users, true);
        // This member will not learn the outcome of these requests.
        self.fail_pending_requests();
        self.forwards.handle_leader_change(None, &mut self.ready);
        self.queries.refuse_all(&Reason::Diverged { at }, &mut self.ready);
        self.refuse_snapshot_requests(&Reason::Diverged { at });
        if let Some((_, origin)) = self.verifier.hash_request.take() {
            self.ready.refuse(origin, Outcome::NotApplied, Reason::Diverged { at });
        }
        self.ready.divergence = Some(divergence);
    }

    /// Ends [`Self::stop_serving`] for a state that is as it was. To the others, a partition has healed.
    pub(super) fn resume_serving(&mut self) {
        self.diverged_at = None;
        self.machine.make_current();
    }
}
