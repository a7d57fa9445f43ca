//! Detects diverged logs by comparing digests.
//!
//! Raft assumes that two entries with the same index and term are identical. Undetected data loss
//! can break that assumption. Each member therefore keeps a *digest*, a running hash of all entries
//! that it has applied, and the leader sends its digest with `AppendEntries`.
//!
//! For example, the leader sends its digest for index 120 to a follower that has applied up to 100.
//! The follower keeps the value, and compares it with its own digest after it applies entry 120. If
//! the two differ, the logs have diverged and the follower stops serving.
//!
//! A second digest covers the responses to all commands. If only that one differs, either member may be wrong,
//! so the follower asks for a comparison of all members (`repair/suspicion.rs`).

use raftwright_core::{Index, Term, Time};
use raftwright_log::Entry;
use raftwright_protocol::wire::LogDigest;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::replica::Replica;

/// An inconsistency between this member and the rest of the cluster, with the log index at which it
/// was detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Divergence {
    /// This member's log differs from the leader's at a committed index. The member stops serving.
    Log(Index),
    /// This member's state differs from that of a majority of the voters. The member stops serving
    /// until it is resynced.
    State(Index),
    /// An operator has chosen another member's state. The member stops serving until it has copied that
    /// state, but keeps voting, because the chosen member may have no quorum without it.
    Overruled(Index),
    /// This member's state differs from another member's, but neither state has a majority. The
    /// cluster refuses writes.
    Undecided(Index),
}

impl Divergence {
    /// Returns the log index at which the inconsistency was detected.
    #[must_use]
    pub const fn index(self) -> Index {
        let (Self::Log(at) | Self::State(at) | Self::Overruled(at) | Self::Undecided(at)) = self;
        at
    }
}

/// What the leader has said about entries that this member has yet to apply.
#[derive(Debug, Default)]
pub(crate) struct LeaderProgress {
    /// A commit index of the leader and when it arrived, kept until this member has applied it.
    commit: (Index, Time),
    /// The leader's digest, kept until this member has applied the log up to its index.
    digest: Option<LogDigest>,
}

impl LeaderProgress {
    pub(crate) fn note_commit(&mut self, now: Time, commit: Index, applied: Index) {
        if !(applied.next()..=commit).contains(&self.commit.0) {
            self.commit = (commit, now);
        }
    }

    /// Returns for how many milliseconds this follower has lacked an entry that it knows is committed.
    pub(crate) fn lag_ms(&self, now: Time, applied: Index) -> Option<u64> {
        (applied < self.commit.0).then(|| now - self.commit.1)
    }

    pub(crate) const fn forget_digest(&mut self) {
        self.digest = None;
    }
}

/// Returns the digest of the log after `entry`, given the digest of all entries before it.
pub(crate) fn extend(digest: u64, entry: &Entry) -> u64 {
    let Entry { index, term, kind, flags, payload } = entry;
    let numbers = [digest, index.0, term.0, u64::from(kind.0) << 8 | u64::from(*flags)];
    let head: [u8; 32] = std::array::from_fn(|at| numbers[at / 8].to_le_bytes()[at % 8]);
    xxh3_64_with_seed(payload, xxh3_64_with_seed(&head, 0))
}

impl Replica {
    /// Returns the digest of the applied log and the cluster time, to be sent to other members.
    /// Returns `None` if this member has stopped serving.
    #[must_use]
    pub fn digest(&self) -> Option<LogDigest> {
        let digest = LogDigest { time: self.clock.settled_cluster_time(), ..self.machine.digest() };
        self.condition.may_vote().then_some(digest)
    }

    /// Handles a digest from the leader of `term`. The digest is compared with this member's own
    /// once this member has applied the same entries.
    pub fn receive_digest(&mut self, now: Time, term: Term, digest: LogDigest) {
        self.begin_call(now);
        if !self.condition.may_vote() {
            return;
        }
        self.clock.observe_leader(term, digest.time);
        // Do not replace a digest that still awaits comparison. Otherwise a lagging member would
        // never reach the index of the stored digest, and would never compare any.
        let has_pending = self
            .leader_progress
            .digest
            .is_some_and(|stored| stored.through > self.machine.applied());
        if digest.through >= self.machine.applied() && !has_pending {
            self.leader_progress.digest = Some(digest);
            self.compare_digests(self.machine.digest());
        }
    }

    /// Compares this member's digest with the leader's digest for the same index, if there is one.
    pub(crate) fn compare_digests(&mut self, own: LogDigest) {
        let at = own.through;
        let Some(leaders) = self.leader_progress.digest.take_if(|it| it.through == at) else {
            return;
        };
        if leaders.value != own.value {
            return self.stop_serving(Divergence::Log(at));
        }
        if self.verifier.suspicion.note_responses(leaders.responses != own.responses) {
            self.ready.warning = Some(format!(
                "up to index {at}, this member has computed other responses than the leader; look for a \
                 change of `apply` that does not check `entry.version`, and for anything in it that depends \
                 on a clock, on chance or on the order of a hash map. If a release is being rolled out, roll it back"
            ));
        }
    }
}
