//! **Verdicts**: a comparison of the members' states outvotes exactly those that differ from a majority of the voters.
//! **Outvoted stops**: from the entry with that result on, such a member sends no message of consensus, answers no read
//! and writes no snapshot, also after a restart, until a leader's snapshot replaces its state.
//!
//! The simulator knows which states it has made wrong, so no hash decides what is expected.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raftwright_core::{Index, LogId, NodeId, Raft};
use raftwright_log::{Entry, Kind};
use raftwright_protocol::Answer;
use raftwright_protocol::payload::Payload;
use raftwright_protocol::verification::{Verdict, Verification, VerifiedMember};
use raftwright_server::replica::{Divergence, Ready, Replica};

use super::{CheckResult, Checkers, NamedCheckResult, is_quorum};
use crate::host::observed_store::{Flaw, StoreObserver};
use crate::probes::Probe;

/// The comparisons of states, and the members that they have stopped.
#[derive(Debug, Default)]
pub(super) struct VerificationChecker {
    /// Flaw of the state that has each hash.
    flaws: BTreeMap<String, Flaw>,
    /// Flaws of the states that each host has captured for a hash, and that were not hashed yet.
    captured: BTreeMap<usize, VecDeque<Flaw>>,
    /// Hash of the right state at each entry.
    right_hashes: BTreeMap<LogId, u64>,
    /// Results that leaders have appended to their logs.
    results: BTreeMap<LogId, Verification>,
    /// Applied index of each host after its last step.
    applied: BTreeMap<usize, Index>,
    /// Members that must not serve, with the entry that says so.
    outvoted: BTreeMap<NodeId, LogId>,
    /// Entries at which a snapshot of a wrong state was taken.
    pub(super) wrong_snapshots: BTreeSet<LogId>,
}

impl Checkers {
    /// Checks an entry that a member gives to its log, if it is a new result of a comparison.
    pub(super) fn check_verdicts(&mut self, entry: &Entry, raft: &Raft) {
        let at = LogId { term: entry.term, index: entry.index };
        if entry.kind != Kind::VERIFICATION || self.verification.results.contains_key(&at) {
            return;
        }
        let Ok(Payload::Verification(result)) = Payload::decode(entry.kind, &entry.payload) else {
            return self.fail("verdicts", format!("entry {at} cannot be decoded"));
        };
        for member in &result.members {
            self.record_named_result(self.verification.check_verdict(&result, member, raft));
        }
        self.verification.results.insert(at, *result);
    }

    /// Records the start of a member with the state at `base`. It knows only the results that were on its disk.
    pub(super) fn restart_verification(&mut self, host: usize, id: NodeId, base: Index) {
        self.verification.applied.insert(host, base);
        self.verification.captured.remove(&host);
        let Some(at) = self.verification.outvoted.remove(&id) else { return };
        // It has written no snapshot since, so a later state is that of a leader.
        if base < at.index && self.disks.is_durable(host, at) {
            self.verification.outvoted.insert(id, at);
            self.probe(Probe::OutvotedRestarts);
        }
    }

    /// Checks the hash of the oldest state that a member has captured.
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

    /// Checks a member that wants to use its own files in place of those of a leader's snapshot.
    pub(crate) fn check_may_keep_files(&mut self, host: usize) {
        let id = self.disks.id_of(host);
        if let Some(at) = self.verification.outvoted.get(&id) {
            self.fail(
                "outvoted stops",
                format!("{id} keeps its files, although entry {at} outvotes it"),
            );
        }
    }

    /// Checks the part of a step that concerns the comparison of states.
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
        if let Some(frozen) = ready.frozen.as_ref().filter(|_| store.flaw() != Flaw::NONE) {
            self.verification.wrong_snapshots.insert(frozen.at());
        }
        // Lies contradict committed entries, too.
        let is_lie =
            self.byzantine.is_some() && matches!(ready.divergence, Some(Divergence::Log(_)));
        // `state_files.rs` checks a stop for damage.
        let is_damage = matches!(ready.divergence, Some(Divergence::Damage(_)));
        if let Some(divergence) = ready.divergence.filter(|_| !is_lie && !is_damage) {
            self.record_result("digests", self.verification.check_divergence(id, divergence));
        }
        if let Some(installed) = ready.installed {
            self.verification.applied.insert(host, installed.at.index);
            let was_outvoted = self.verification.outvoted.remove(&id).is_some();
            self.probe_if(was_outvoted, Probe::OutvotedResynced);
        }
        if let Some(at) = self.verification.outvoted.get(&id).copied() {
            if let Some(what) = sign_of_service(ready, store) {
                self.fail(
                    "outvoted stops",
                    format!("{id} {what}, although entry {at} outvotes it"),
                );
            }
        } else if let Some((at, compared)) = self.verification.newly_outvoted(host, replica) {
            self.verification.outvoted.insert(id, at);
            self.printed_lines.withhold_lines(host, compared.previous(), replica.applied_index());
            self.probe(Probe::Outvoted);
            self.probe_if(replica.raft().is_leader(), Probe::LeaderOutvoted);
        }
    }
}

impl VerificationChecker {
    /// Returns `true` if a wrong state was hashed, or written to a snapshot.
    pub(super) fn had_wrong_state(&self) -> bool {
        !self.wrong_snapshots.is_empty() || self.flaws.values().any(|flaw| *flaw != Flaw::NONE)
    }

    fn check_hash(&mut self, at: LogId, hash: u64, flaw: Flaw) -> NamedCheckResult {
        if *self.flaws.entry(format!("{hash:016x}")).or_insert(flaw) != flaw {
            return Err(("verdicts", format!("different states at {at} have the same hash")));
        }
        if flaw == Flaw::NONE && *self.right_hashes.entry(at).or_insert(hash) != hash {
            return Err(("digests", format!("equal states at {at} have different hashes")));
        }
        Ok(())
    }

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
                _ => {
                    Err(("digests", format!("{} is accused without a fault: {result}", member.id)))
                }
            };
        }
        // The leader has counted in one of the configurations since the compared state.
        let indexes = (result.index.0..=raft.last_log_id().index.0).map(Index);
        let mut expected =
            indexes.filter_map(|index| raft.membership_at(index)).map(|(_, voters)| {
                let is_majority =
                    |ids: &BTreeSet<NodeId>| is_quorum(voters, |id| ids.contains(&id));
                match rivals.values().any(is_majority) {
                    true => Verdict::Outvoted,
                    false if is_majority(&allies) => Verdict::Agrees,
                    false => Verdict::Differs,
                }
            });
        match expected.any(|verdict| verdict == member.verdict) {
            true => Ok(()),
            false => Err(("verdicts", format!("{allies:?} differ from {rivals:?}, but: {result}"))),
        }
    }

    /// Checks that a member reports only a difference that a comparison has found.
    fn check_divergence(&self, id: NodeId, divergence: Divergence) -> CheckResult {
        let is_cause = |result: &Verification| match verdict_for(result, id) {
            Some(Verdict::Outvoted) => divergence == Divergence::State(result.index),
            Some(Verdict::Differs) => divergence == Divergence::Undecided(result.index),
            _ => false,
        };
        match self.results.values().any(is_cause) {
            true => Ok(()),
            false => Err(format!("{id} is accused: {divergence:?}")),
        }
    }

    /// Returns the entry that outvotes a member, and the index that was compared, if this step has applied one.
    fn newly_outvoted(&mut self, host: usize, replica: &Replica) -> Option<(LogId, Index)> {
        let raft = replica.raft();
        let before = self.applied.insert(host, replica.applied_index()).unwrap_or_default();
        let (at, result) = self.results.iter().find(|(at, result)| {
            (before.next()..=replica.applied_index()).contains(&at.index)
                && raft.term_at(at.index) == Ok(at.term)
                && verdict_for(result, raft.id()) == Some(Verdict::Outvoted)
        })?;
        Some((*at, result.index))
    }
}

fn verdict_for(result: &Verification, id: NodeId) -> Option<Verdict> {
    result.members.iter().find(|member| member.id == id).map(|member| member.verdict)
}

/// Returns something that a step does, and that a stopped member must not do.
fn sign_of_service(ready: &Ready, store: &StoreObserver) -> Option<&'static str> {
    let reads = ready.replies.iter().any(|(_, reply)| matches!(reply.answer, Answer::Read(_)));
    let signs = [
        (!ready.messages.is_empty(), "takes part in consensus"),
        (reads, "answers a read"),
        (store.is_readable(), "lets its program read"),
        (ready.frozen.is_some(), "takes a snapshot"),
        (!ready.snapshot_receivers.is_empty(), "sends a snapshot"),
    ];
    signs.into_iter().find_map(|(holds, what)| holds.then_some(what))
}
