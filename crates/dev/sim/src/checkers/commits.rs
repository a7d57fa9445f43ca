//! Checks that entries are committed safely and stay committed.
//!
//! - All members commit the same entry at an index, and that entry never changes. This is State
//!   Machine Safety, checked at commit time instead of apply time.
//! - When the first member commits an entry, the entry is already on the disks of a quorum.
//! - Leader Completeness: "if a log entry is committed in a given term, then that entry will be
//!   present in the logs of the leaders for all higher-numbered terms" (paper, figure 3;
//!   `LeaderCompleteness` in the TLA+ specification).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftwright_core::{Index, Membership, NodeId, Raft, Term};

use super::disks::{DiskLog, DiskModels, position_of};
use super::{CheckResult, Checkers, EntryDigest, NamedCheckResult};

/// Checks that an entry is committed only once it is durable on a quorum, and is never replaced.
#[derive(Debug, Default)]
pub(super) struct CommitChecker {
    /// Digests of all committed entries, starting at index 1.
    pub(super) committed: Vec<EntryDigest>,
    /// For each committed entry, the current term of the first member that committed it.
    committed_in: Vec<Term>,
    /// The configuration whose quorum committed the newest entry.
    membership: Option<Arc<Membership>>,
    /// Each host's commit index and configuration after its last step.
    after_last_step: BTreeMap<usize, (Index, Arc<Membership>)>,
    /// The latest non-joint configuration seen on a leader, and that leader's commit index.
    final_membership: Option<(Index, Arc<Membership>)>,
}

impl CommitChecker {
    /// Returns the term of the committed entry at an index, or zero for index 0.
    pub(super) fn term_at(&self, index: Index) -> Term {
        let digest = index.0.checked_sub(1).and_then(|at| self.committed.get(at as usize));
        digest.map_or(Term(0), |digest| digest.term)
    }

    /// Forgets a member's commit index at startup, because a restart may lower it.
    pub(super) fn member_started(&mut self, host: usize) {
        self.after_last_step.remove(&host);
    }

    /// Checks that a new leader has all entries that were committed in earlier terms. Entries
    /// before the start of its log are in a snapshot, so they are looked up in the model of its
    /// disk.
    pub(super) fn check_leader_completeness(
        &self,
        host: usize,
        term: Term,
        raft: &Raft,
        disks: &DiskModels,
    ) -> CheckResult {
        let before = self.committed_in.partition_point(|earlier| *earlier < term);
        let submitted = disks.model_of(host).map(|model| &model.submitted[..]).unwrap_or_default();
        for (i, digest) in self.committed.iter().take(before).enumerate() {
            let index = Index(i as u64 + 1);
            let held = if index < raft.log_start().index {
                submitted.get(i) == Some(digest)
            } else {
                raft.term_at(index) == Ok(digest.term)
            };
            if !held {
                return Err(format!(
                    "host {host} became leader of term {term} without committed entry {index}"
                ));
            }
        }
        Ok(())
    }

    /// Checks the entries that a member committed in its last step.
    pub(super) fn check_new_commits(
        &mut self,
        host: usize,
        raft: &Raft,
        disks: &DiskModels,
    ) -> NamedCheckResult {
        let now = Arc::clone(raft.membership());
        // Record the configuration even if nothing is committed yet, because the first commit may
        // happen in the same step as a configuration change.
        let first = || (Index(0), Arc::clone(&now));
        let (old_commit, before) = self.after_last_step.entry(host).or_insert_with(first).clone();
        let commit = raft.commit_index();
        if commit == old_commit && Arc::ptr_eq(&before, &now) {
            return Ok(());
        }
        self.after_last_step.insert(host, (commit, Arc::clone(&now)));
        let Some(model) = disks.model_of(host) else { return Ok(()) };
        let is_new = commit.0 > self.committed.len() as u64;
        if is_new && raft.is_leader() && raft.term_at(commit) != Ok(raft.hard_state().term) {
            // "Only log entries from the leader's current term are committed by counting
            // replicas" (paper, section 5.4.2).
            let what = format!(
                "host {host} advanced its commit index to {commit}, which is not from its own term"
            );
            return Err(("commit by counting", what));
        }
        for index in (old_commit.0 + 1..=commit.0).map(Index) {
            let Some(digest) = model.submitted.get(position_of(index)).copied() else {
                let what = format!("host {host} committed entry {index}, which is not in its log");
                return Err(("commit on a quorum", what));
            };
            if let Some(known) = self.committed.get(position_of(index)) {
                if *known != digest {
                    let what =
                        format!("host {host} committed a conflicting entry at index {index}");
                    return Err(("state machine safety", what));
                }
                continue;
            }
            let holds = |id: NodeId| disks.has_confirmed(id, index, digest);
            // A step may commit entries and then change the configuration, so a quorum of either
            // configuration is acceptable.
            let counted = [&now, &before].into_iter().find(|counted| is_quorum(counted, holds));
            let Some(counted) = counted else {
                let what = format!(
                    "host {host} committed entry {index} before it was durable on a quorum"
                );
                return Err(("commit on a quorum", what));
            };
            self.membership = Some(Arc::clone(counted));
            self.committed.push(digest);
            self.committed_in.push(raft.hard_state().term);
        }
        if !now.is_joint()
            && raft.is_leader()
            && self.final_membership.as_ref().is_none_or(|(at, _)| commit > *at)
        {
            self.final_membership = Some((commit, now));
        }
        Ok(())
    }
}

impl Checkers {
    /// Checks that a member that stops because it was removed is really no longer in the
    /// configuration.
    pub(crate) fn check_removed_member(&mut self, host: usize, id: NodeId) {
        let Some((at, membership)) = &self.commits.final_membership else { return };
        if membership.members.contains_key(&id) && at.0 == self.committed_count() as u64 {
            self.fail(
                "removal",
                format!("host {host} stopped as removed, but {id} is still a member"),
            );
        }
    }

    /// Returns `true` if the entries from `first` to `last` are committed, and are on the disks of
    /// a quorum that excludes the hosts in `without`.
    pub(crate) fn are_on_quorum_without(
        &self,
        first: Index,
        last: Index,
        without: &BTreeSet<usize>,
    ) -> bool {
        let Some(membership) = &self.commits.membership else { return false };
        // A host that may have lost entries to disk corruption does not count.
        let counts = |host| !without.contains(&host) && !self.may_forget_newest_commit(host);
        (first.0..=last.0).map(Index).all(|index| {
            let Some(digest) = self.commits.committed.get(position_of(index)) else { return false };
            let holds = |id| self.disks.durable_entry(id, index) == Some(*digest);
            is_quorum(membership, |id| self.host_of(id).is_some_and(counts) && holds(id))
        })
    }

    /// Checks that all committed entries would be on the disks of a quorum if all machines lost
    /// power now.
    ///
    /// A corrupt disk counts as holding the entries that it reported as durable. Its server must
    /// either vote as if it still had those entries or not vote at all, which the Leader
    /// Completeness check verifies.
    pub(super) fn check_commits_on_disks(&self, logs: &BTreeMap<usize, DiskLog>) -> CheckResult {
        let Some(membership) = &self.commits.membership else { return Ok(()) };
        for (index, digest) in (1..).map(Index).zip(&self.commits.committed) {
            let holds = |id, host| {
                let held = logs.get(&host).and_then(|log| log.entries.get(position_of(index)));
                held == Some(digest)
                    || self.corruption.is_corrupt(host)
                        && self.disks.has_confirmed(id, index, *digest)
            };
            if !is_quorum(membership, |id| self.host_of(id).is_some_and(|host| holds(id, host))) {
                return Err(format!(
                    "entry {index} is committed, but not on the disks of a quorum of {membership}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns `true` if `holds` is true for a quorum: a majority of the voters or, in a joint
/// configuration, a majority of both the old and the new voters.
///
/// This is independent of the quorum calculation in the consensus core, so that it can check it.
pub fn is_quorum(membership: &Membership, holds: impl Fn(NodeId) -> bool) -> bool {
    let halves = [Some(&membership.voters), membership.old_voters.as_ref()];
    halves.into_iter().flatten().all(|half| {
        let holders = half.iter().filter(|id| holds(**id)).count();
        let others = half.len() - holders;
        holders > others
    })
}
