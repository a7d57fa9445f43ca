//! State Machine Safety, one step earlier: the committed entry at an index is the same for all
//! members and for ever, and is on the disks of a quorum when the first member commits it. Leader
//! Completeness: "if a log entry is committed in a given term, then that entry will be present in
//! the logs of the leaders for all higher-numbered terms" (paper, figure 3; `LeaderCompleteness`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftwright_core::{Index, Membership, NodeId, Raft, Term};

use super::disks::{DiskLog, DiskModels, position_of};
use super::{CheckResult, Checkers, EntryDigest, NamedCheckResult};

/// Checks that an entry is committed only on the disks of a quorum, and never replaced.
#[derive(Debug, Default)]
pub(super) struct CommitChecker {
    /// Digests of all committed entries, from index 1 on.
    pub(super) committed: Vec<EntryDigest>,
    /// Term of the member that committed each entry first.
    committed_in: Vec<Term>,
    /// Configuration by which the newest committed entry was counted.
    membership: Option<Arc<Membership>>,
    /// Commit index and configuration of each member after its last step.
    told: BTreeMap<usize, (Index, Arc<Membership>)>,
    /// Last configuration of a leader that was not joint, and the leader's commit index then.
    final_membership: Option<(Index, Arc<Membership>)>,
}

impl CommitChecker {
    /// Returns the term of the committed entry at an index; zero for index 0.
    pub(super) fn term_at(&self, index: Index) -> Term {
        let digest = index.0.checked_sub(1).and_then(|at| self.committed.get(at as usize));
        digest.map_or(Term(0), |digest| digest.term)
    }

    /// Forgets the commit index of a member that starts again, because it may start lower.
    pub(super) fn member_started(&mut self, host: usize) {
        self.told.remove(&host);
    }

    /// Checks that a new leader has all entries that were committed in earlier terms. Those before
    /// the beginning of its log are in a snapshot.
    pub(super) fn check_leader_completeness(
        &self,
        host: usize,
        term: Term,
        raft: &Raft,
        disks: &DiskModels,
    ) -> CheckResult {
        let before = self.committed_in.partition_point(|earlier| *earlier < term);
        let handed = disks.model_of(host).map(|model| &model.handed[..]).unwrap_or_default();
        for (i, digest) in self.committed.iter().take(before).enumerate() {
            let index = Index(i as u64 + 1);
            let held = if index < raft.log_start().index {
                handed.get(i) == Some(digest)
            } else {
                raft.term_at(index) == Ok(digest.term)
            };
            if !held {
                return Err(format!("host {host} leads term {term} without entry {index}"));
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
        // Stored even if nothing is committed yet, because the first commit may come together with
        // the next configuration.
        let first = || (Index(0), Arc::clone(&now));
        let (told, before) = self.told.entry(host).or_insert_with(first).clone();
        let commit = raft.commit_index();
        if commit == told && Arc::ptr_eq(&before, &now) {
            return Ok(());
        }
        self.told.insert(host, (commit, Arc::clone(&now)));
        let Some(model) = disks.model_of(host) else { return Ok(()) };
        let is_new = commit.0 > self.committed.len() as u64;
        if is_new && raft.is_leader() && raft.term_at(commit) != Ok(raft.hard_state().term) {
            // "Only log entries from the leader's current term are committed by counting
            // replicas" (paper, section 5.4.2).
            let what = format!("host {host} commits {commit}, the newest, from an older term");
            return Err(("commit by counting", what));
        }
        for index in (told.0 + 1..=commit.0).map(Index) {
            let Some(digest) = model.handed.get(position_of(index)).copied() else {
                let what = format!("host {host} commits {index}, which its log does not have");
                return Err(("commit on a quorum", what));
            };
            if let Some(known) = self.committed.get(position_of(index)) {
                if *known != digest {
                    let what = format!("host {host} commits another entry {index} than others");
                    return Err(("state machine safety", what));
                }
                continue;
            }
            let holds = |id: NodeId| disks.has_confirmed(id, index, digest);
            // A step may commit entries first and change the configuration then.
            let counted = [&now, &before].into_iter().find(|counted| is_quorum(counted, holds));
            let Some(counted) = counted else {
                let what = format!("host {host} commits {index} without a quorum's disks");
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
    /// Checks that the cluster has decided to remove a member that stops because it was removed.
    pub(crate) fn check_removed_member(&mut self, host: usize, id: NodeId) {
        let Some((at, membership)) = &self.commits.final_membership else { return };
        if membership.members.contains_key(&id) && at.0 == self.committed_count() as u64 {
            self.fail("removal", format!("host {host} leaves as {id}, which is a member"));
        }
    }

    /// Returns `true` if these entries are committed, and on the disks of a quorum that contains
    /// none of the hosts in `without`.
    pub(crate) fn are_on_quorum_without(
        &self,
        first: Index,
        last: Index,
        without: &BTreeSet<usize>,
    ) -> bool {
        let Some(membership) = &self.commits.membership else { return false };
        // A host that may have forgotten entries does not count.
        let counts = |host| !without.contains(&host) && !self.may_forget_newest_commit(host);
        (first.0..=last.0).map(Index).all(|index| {
            let Some(digest) = self.commits.committed.get(position_of(index)) else { return false };
            let holds = |id| self.disks.durable_entry(id, index) == Some(*digest);
            is_quorum(membership, |id| self.host_of(id).is_some_and(counts) && holds(id))
        })
    }

    /// Checks that all committed entries are on the disks of a quorum, as if all machines lost
    /// their power now. A damaged disk counts with the entries that it confirmed: its server must vote as if it
    /// had them, or not at all, which the check of Leader Completeness shows.
    pub(super) fn check_commits_on_disks(&self, logs: &BTreeMap<usize, DiskLog>) -> CheckResult {
        let Some(membership) = &self.commits.membership else { return Ok(()) };
        for (index, digest) in (1..).map(Index).zip(&self.commits.committed) {
            let holds = |id, host| {
                let held = logs.get(&host).and_then(|log| log.entries.get(position_of(index)));
                held == Some(digest)
                    || self.damage.is_damaged(host) && self.disks.has_confirmed(id, index, *digest)
            };
            if !is_quorum(membership, |id| self.host_of(id).is_some_and(|host| holds(id, host))) {
                return Err(format!(
                    "entry {index} is committed and not on the disks of a quorum of {membership}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns `true` if `holds` is true for a quorum: a majority of the voters, or of both halves in a
/// joint configuration. Does not use the consensus core's own count.
pub fn is_quorum(membership: &Membership, holds: impl Fn(NodeId) -> bool) -> bool {
    let halves = [Some(&membership.voters), membership.old_voters.as_ref()];
    halves.into_iter().flatten().all(|half| {
        let holders = half.iter().filter(|id| holds(**id)).count();
        let others = half.len() - holders;
        holders > others
    })
}
