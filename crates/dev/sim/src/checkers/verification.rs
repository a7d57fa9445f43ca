//! Checks the comparison of state hashes, by which the cluster detects a member with incorrect
//! state.
//!
//! The leader collects the members' state hashes and appends the result to the log, with a verdict
//! for each member. The verdict `HashMismatch` means that a majority of the voters agrees on a
//! different hash. This module has these checkers:
//!
//! - `verdicts`: a member gets the verdict `HashMismatch` if, and only if, a majority of the voters
//!   shares a state that differs from the member's.
//! - `outvoted stops`: once such a member has applied the result, it sends no Raft messages, serves
//!   no reads and writes no snapshots. This holds across restarts, until a snapshot from the leader
//!   replaces its state. A member that an operator has overruled still votes.
//! - `copies`: an incorrect state never outvotes a voter with the help of its own copies.
//! - `alarm`: from a result without a majority until one with a majority, members accept no writes.
//! - `differing state kept`: a member saves its state before a snapshot replaces it.
//! - `digests`: no mismatch is reported unless the simulator has caused one.
//!
//! The simulator tags every state that it makes incorrect with a [`Flaw`]. The expected verdicts
//! are computed from these tags, so they do not depend on the hashes being correct. For example, if
//! n1 and n2 have no flaw and n3 has one, the verdicts must be `Agrees`, `Agrees` and
//! `HashMismatch`. If n2 also has a flaw, but a different one, all three verdicts must be
//! `Differs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raftwright_core::{Index, LogId, NodeId, Raft};
use raftwright_log::{Entry, Kind};
use raftwright_protocol::Answer;
use raftwright_protocol::payload::Payload;
use raftwright_protocol::verification::{Verdict, Verification, VerifiedMember};
use raftwright_replica::replica::{Divergence, Ready, Replica};

use super::disks::position_of;
use super::{CheckResult, Checkers, NamedCheckResult, is_quorum};
use crate::host::observed_store::{Flaw, StoreObserver};
use crate::probes::Probe;

/// Tracks the comparisons of state hashes, and the members that must stop serving as a result.
#[derive(Debug, Default)]
pub(super) struct VerificationChecker {
    /// For each hash, the flaw of the state that produced it.
    flaws: BTreeMap<String, Flaw>,
    /// For each host, the flaws of the states that it has captured for hashing but not hashed yet.
    captured: BTreeMap<usize, VecDeque<Flaw>>,
    /// The hash of the correct state at each entry.
    correct_hashes: BTreeMap<LogId, u64>,
    /// The comparison results that leaders have appended to their logs.
    results: BTreeMap<LogId, Verification>,
    /// Applied index of each host after its last step.
    applied: BTreeMap<usize, Index>,
    /// Members that must not serve, each with the log entry that contains its `HashMismatch`
    /// verdict.
    mismatched: BTreeMap<NodeId, LogId>,
    /// The hosts that have saved their differing state since their last verdict.
    set_aside: BTreeSet<usize>,
    /// The incorrect states that a comparison has found in the majority.
    confirmed: BTreeSet<Flaw>,
    /// Entries at which a snapshot of an incorrect state was taken.
    pub(super) wrong_snapshots: BTreeSet<LogId>,
}

impl Checkers {
    /// Checks the verdicts in an entry that a member submits to its log, if the entry is a new
    /// comparison result.
    pub(super) fn check_verdicts(&mut self, entry: &Entry, raft: &Raft) {
        let at = LogId { term: entry.term, index: entry.index };
        self.check_bump(entry, raft);
        if entry.kind != Kind::VERIFICATION || self.verification.results.contains_key(&at) {
            return;
        }
        let Ok(Payload::Verification(result)) = Payload::decode(entry.kind, &entry.payload) else {
            return self.fail("verdicts", format!("entry {at} cannot be decoded"));
        };
        for member in &result.members {
            self.record_named_result(self.verification.check_verdict(&result, member, raft));
        }
        self.check_copies(&result, raft);
        self.verification.results.insert(at, *result);
    }

    /// Checks that an incorrect state outvotes no voter, unless it has won a comparison before. The
    /// simulator never makes the same mistake twice, so all but one holder of such a state have copied it.
    fn check_copies(&mut self, result: &Verification, raft: &Raft) {
        let flaw_of = |member: &VerifiedMember| {
            self.verification
                .flaws
                .get(&member.state.as_ref()?.hash)
                .filter(|it| **it != Flaw::NONE)
                .copied()
        };
        let voters = raft.membership();
        let has_quorum =
            |flaw| is_quorum(voters, |id| result.member(id).and_then(flaw_of) == Some(flaw));
        let winner = result
            .members
            .iter()
            .filter(|it| it.verdict != Verdict::HashMismatch)
            .filter_map(flaw_of)
            .find(|flaw| result.chosen.is_some() || has_quorum(*flaw));
        let Some(winner) = winner else { return };
        if result.is_inconclusive {
            return self.probe_if(result.has(Verdict::Differs), Probe::CopyOfWrongState);
        }
        let is_new = self.verification.confirmed.insert(winner) && result.chosen.is_none();
        let is_unchanged = raft.membership_at(result.index).is_some_and(|(_, it)| it == voters);
        let outvotes =
            |it: &VerifiedMember| it.verdict == Verdict::HashMismatch && voters.is_voter(it.id);
        if is_new && is_unchanged && result.members.iter().any(outvotes) {
            self.fail(
                "copies",
                format!("the copies of a wrong state have outvoted a voter: {result}"),
            );
        }
    }

    /// Checks that a member that serves knows of a dispute if, and only if, its applied entries leave one.
    fn check_alarm(&mut self, replica: &Replica) {
        let results = &self.verification.results;
        if !results.values().any(|it| it.has(Verdict::Differs)) || replica.is_machine_busy() {
            return;
        }
        let is_applied = |at: &LogId| {
            let committed = self.commits.committed.get(position_of(at.index));
            // A commit in this very step is not recorded yet.
            let term = committed.map(|it| it.term).or(replica.raft().term_at(at.index).ok());
            at.index <= replica.applied_index() && term == Some(at.term)
        };
        let applied = results.iter().filter(|(at, _)| is_applied(at)).map(|(_, result)| result);
        let last = applied.rev().find(|it| it.has(Verdict::Differs) || !it.is_inconclusive);
        let is_disputed = last.is_some_and(|it| it.has(Verdict::Differs));
        let status = replica.status();
        if status.diverged_at.is_none()
            && (status.state_differs_at.is_some() != is_disputed
                || is_disputed && replica.accepts_writes())
        {
            let (id, knows) = (replica.raft().id(), status.state_differs_at);
            self.fail(
                "alarm",
                format!("{id} reports the dispute {knows:?} or accepts writes, after {last:?}"),
            );
        }
    }

    /// Records that a member has saved a state that differs from another member's.
    pub(crate) fn state_set_aside(&mut self, host: usize) {
        self.verification.set_aside.insert(host);
    }

    /// Records that a member starts with its state at index `base`. After a restart, the member
    /// knows only the comparison results that were on its disk.
    pub(super) fn restart_verification(&mut self, host: usize, id: NodeId, base: Index) {
        self.verification.applied.insert(host, base);
        self.verification.captured.remove(&host);
        let Some(at) = self.verification.mismatched.remove(&id) else { return };
        // The member has written no snapshot since its verdict, so a state at or after that entry
        // must have come from a leader.
        if base < at.index && self.disks.is_durable(host, at) {
            self.verification.mismatched.insert(id, at);
            self.probe(Probe::MismatchedMemberRestarts);
        }
    }

    /// Checks a hash that a member has computed. The hash belongs to the oldest state that the
    /// member has captured and not hashed yet.
    pub(crate) fn check_hash(&mut self, host: usize, at: LogId, hash: &Result<u64, String>) {
        let flaw = self.verification.captured.entry(host).or_default().pop_front();
        let checked = match (hash, flaw) {
            (Ok(hash), Some(flaw)) => self.verification.check_hash(at, *hash, flaw),
            (Err(error), _) if !self.may_be_unreadable(host) && !error.contains("is gone") => {
                Err(("verdicts", error.clone()))
            }
            _ => Ok(()),
        };
        self.record_named_result(checked);
    }

    /// Checks a member that wants to reuse its own files instead of downloading those of the
    /// leader's snapshot. It must not do so after a state hash mismatch.
    pub(crate) fn check_may_keep_files(&mut self, host: usize) {
        let id = self.disks.id_of(host);
        if let Some(at) = self.verification.mismatched.get(&id) {
            self.fail(
                "outvoted stops",
                format!("{id} reused its files despite its state hash mismatch in entry {at}"),
            );
        }
    }

    /// Checks the mismatches that a member reports in this step, and that the member does not serve
    /// after an `HashMismatch` verdict.
    pub(crate) fn check_verification(
        &mut self,
        host: usize,
        replica: &Replica,
        ready: &Ready,
        store: &StoreObserver,
    ) {
        let id = replica.raft().id();
        if ready.to_hash.is_some() {
            self.verification.captured.entry(host).or_default().push_back(store.flaw());
        }
        if let Some(frozen) = &ready.frozen
            && store.flaw() != Flaw::NONE
        {
            self.verification.wrong_snapshots.insert(frozen.at());
        }
        // Invalid messages can contradict committed entries too, so a diverged log is expected in
        // runs that have them.
        let is_lie =
            self.byzantine.is_some() && matches!(ready.divergence, Some(Divergence::Log(_)));
        if let Some(divergence) = ready.divergence
            && !is_lie
        {
            self.record_result("digests", self.verification.check_divergence(id, divergence));
        }
        if let Some(installed) = ready.installed {
            self.verification.applied.insert(host, installed.at.index);
            let had_mismatch = self.verification.mismatched.remove(&id).is_some();
            self.probe_if(had_mismatch, Probe::MismatchedMemberResynced);
            // A state whose files are unreadable cannot be saved.
            let is_saved =
                self.verification.set_aside.remove(&host) || self.may_be_unreadable(host);
            if had_mismatch && !is_saved {
                self.fail(
                    "differing state kept",
                    format!("{id} replaced its state without saving it"),
                );
            }
        }
        if let Some(at) = self.verification.mismatched.get(&id).copied() {
            let may_vote = self.verification.results[&at].chosen.is_some();
            if let Some(what) = sign_of_service(ready, store, may_vote) {
                self.fail(
                    "outvoted stops",
                    format!("{id} {what} despite its state hash mismatch in entry {at}"),
                );
            }
        } else if let Some((at, compared)) = self.verification.new_hash_mismatch(host, replica) {
            self.verification.mismatched.insert(id, at);
            self.printed_lines.withhold_lines(host, compared.previous(), replica.applied_index());
            self.probe(Probe::HashMismatch);
            self.probe_if(replica.raft().is_leader(), Probe::LeaderHashMismatch);
        } else {
            self.check_alarm(replica);
        }
    }
}

impl VerificationChecker {
    /// Returns `true` if an incorrect state was ever hashed or written to a snapshot.
    pub(super) fn had_wrong_state(&self) -> bool {
        !self.wrong_snapshots.is_empty() || self.flaws.values().any(|flaw| *flaw != Flaw::NONE)
    }

    fn check_hash(&mut self, at: LogId, hash: u64, flaw: Flaw) -> NamedCheckResult {
        if *self.flaws.entry(format!("{hash:016x}")).or_insert(flaw) != flaw {
            return Err(("verdicts", format!("different states at {at} have the same hash")));
        }
        if flaw == Flaw::NONE && *self.correct_hashes.entry(at).or_insert(hash) != hash {
            return Err(("digests", format!("equal states at {at} have different hashes")));
        }
        Ok(())
    }

    /// Checks one member's verdict against the flaws of the members that run the same version.
    fn check_verdict(
        &self,
        result: &Verification,
        member: &VerifiedMember,
        raft: &Raft,
    ) -> NamedCheckResult {
        let Some(own) = &member.state else { return Ok(()) };
        let mut rivals: BTreeMap<Option<&Flaw>, BTreeSet<NodeId>> = BTreeMap::new();
        for other in &result.members {
            if let Some(state) = other.state.as_ref().filter(|state| state.program == own.program) {
                rivals.entry(self.flaws.get(&state.hash)).or_default().insert(other.id);
            }
        }
        let allies = rivals.remove(&self.flaws.get(&own.hash)).unwrap_or_default();
        if rivals.is_empty() {
            return match member.verdict {
                Verdict::Agrees | Verdict::NotCompared => Ok(()),
                _ => Err((
                    "digests",
                    format!(
                        "{} has a mismatch verdict, but all states are equal: {result}",
                        member.id
                    ),
                )),
            };
        }
        if let Some(chosen) = result.chosen {
            let is_right = member.verdict
                == if allies.contains(&chosen) { Verdict::Agrees } else { Verdict::HashMismatch };
            let is_other_version =
                !allies.contains(&chosen) && !rivals.values().any(|ids| ids.contains(&chosen));
            if is_right || is_other_version {
                return Ok(());
            }
        }
        let has_copy =
            result.members.iter().filter_map(|it| it.state.as_ref()).any(|it| it.is_copy);
        // The leader may have counted votes in any configuration since the compared index.
        let indexes = (result.index.0..=raft.last_log_id().index.0).map(Index);
        for (_, voters) in indexes.filter_map(|index| raft.membership_at(index)) {
            let is_majority = |ids: &BTreeSet<NodeId>| is_quorum(voters, |id| ids.contains(&id));
            let expected = if rivals.values().any(is_majority) {
                Verdict::HashMismatch
            } else if is_majority(&allies) {
                Verdict::Agrees
            } else {
                Verdict::Differs
            };
            // A quorum is not enough if it needs copies, or if it has only half of a joint configuration.
            let may_lack_votes = has_copy || voters.is_joint();
            if expected == member.verdict || may_lack_votes && member.verdict == Verdict::Differs {
                return Ok(());
            }
        }
        let what = format!(
            "wrong verdict for {}: the state of {allies:?} differs from that of {rivals:?}, but \
             the result is: {result}",
            member.id
        );
        Err(("verdicts", what))
    }

    /// Checks that a comparison result justifies the divergence that a member reports.
    fn check_divergence(&self, id: NodeId, divergence: Divergence) -> CheckResult {
        let is_cause = |result: &Verification| match verdict_for(result, id) {
            Some(Verdict::HashMismatch) if result.chosen.is_some() => {
                divergence == Divergence::Overruled(result.index)
            }
            Some(Verdict::HashMismatch) => divergence == Divergence::State(result.index),
            _ => result.has(Verdict::Differs) && divergence == Divergence::Undecided(result.index),
        };
        if !self.results.values().any(is_cause) {
            return Err(format!("{id} reported a divergence without a cause: {divergence:?}"));
        }
        Ok(())
    }

    /// Checks whether this step applied an `HashMismatch` verdict for the member. If so, returns
    /// the entry with the verdict and the index at which the states were compared.
    fn new_hash_mismatch(&mut self, host: usize, replica: &Replica) -> Option<(LogId, Index)> {
        let raft = replica.raft();
        let before = self.applied.insert(host, replica.applied_index()).unwrap_or_default();
        let (at, result) = self.results.iter().find(|(at, result)| {
            (before.next()..=replica.applied_index()).contains(&at.index)
                && raft.term_at(at.index) == Ok(at.term)
                && verdict_for(result, raft.id()) == Some(Verdict::HashMismatch)
        })?;
        Some((*at, result.index))
    }
}

/// Returns a member's verdict. An operator's choice also overrules the members that did not answer.
fn verdict_for(result: &Verification, id: NodeId) -> Option<Verdict> {
    let verdict = result.member(id)?.verdict;
    let is_overruled = result.chosen.is_some() && verdict == Verdict::NoAnswer;
    Some(if is_overruled { Verdict::HashMismatch } else { verdict })
}

/// Returns a description of an action in this step that a stopped member must not take, if there is
/// one.
fn sign_of_service(ready: &Ready, store: &StoreObserver, may_vote: bool) -> Option<&'static str> {
    let reads = ready.replies.iter().any(|(_, reply)| matches!(reply.answer, Answer::Read(_)));
    let signs = [
        (!may_vote && !ready.messages.is_empty(), "sent a Raft message"),
        (reads, "served a read"),
        (store.is_readable(), "let the application read its state"),
        (ready.frozen.is_some(), "took a snapshot"),
        (!ready.snapshot_receivers.is_empty(), "sent a snapshot"),
    ];
    signs.into_iter().find_map(|(holds, what)| holds.then_some(what))
}
