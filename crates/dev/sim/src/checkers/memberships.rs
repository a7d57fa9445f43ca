//! Checks the safety rules for membership changes (thesis, chapter 4).
//!
//! - "A server always uses the latest configuration in its log, regardless of whether the entry is
//!   committed".
//! - Only one configuration entry is uncommitted at a time.
//! - A leader appends a configuration only after it has committed an entry of its own term.
//! - Every quorum of a configuration overlaps with every quorum of the next configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftwright_core::{Index, LogId, Membership, NodeId, Raft};
use raftwright_log::{Kind, Write};
use raftwright_protocol::wire::decode_membership;

use super::CheckResult;
use super::commits::is_quorum;
use super::log_matching::decode_slices;

/// Checks that configurations change one at a time, and that each member uses the newest
/// configuration in its log.
#[derive(Debug, Default)]
pub(super) struct ConfigurationChecker {
    /// The configurations in each host's log, oldest first. The bootstrap configuration is at index
    /// 0.
    logs: BTreeMap<usize, Vec<(Index, Arc<Membership>)>>,
    /// Configuration entries that have already been checked.
    checked: BTreeSet<LogId>,
    /// For each host, the newest configuration in its log and the configuration that it was using
    /// after its last step.
    used: BTreeMap<usize, (Arc<Membership>, Arc<Membership>)>,
}

impl ConfigurationChecker {
    /// Records the configurations that a member found in its log at startup.
    pub(super) fn member_started(&mut self, host: usize, found: Vec<(Index, Arc<Membership>)>) {
        self.logs.insert(host, found);
        self.used.remove(&host);
    }

    /// Checks the configurations in a write that a member submitted to its log. `raft` is the
    /// member's state after the step that submitted the write.
    pub(super) fn check_submitted_write(
        &mut self,
        host: usize,
        write: &Write,
        raft: &Raft,
    ) -> CheckResult {
        let log = self.logs.entry(host).or_default();
        if let Some(from) = write.truncate_from {
            log.retain(|(index, _)| *index < from);
        }
        for entry in decode_slices(&write.entries)? {
            if entry.kind != Kind::MEMBERSHIP {
                continue;
            }
            let new = decode_membership(&entry.payload).map_err(|error| error.to_string())?;
            let at = LogId { term: entry.term, index: entry.index };
            // A leader submits an entry in the same step that creates it, so the first time an
            // entry is seen here, `raft` is the leader that created it.
            if self.checked.insert(at) {
                check_new_configuration(at, log.last(), &new, raft)?;
            }
            log.push((entry.index, Arc::new(new)));
        }
        Ok(())
    }

    /// Checks that the member uses the newest configuration in its log.
    pub(super) fn check_used_configuration(&mut self, host: usize, raft: &Raft) -> CheckResult {
        let Some((index, newest)) = self.newest_configuration(host) else { return Ok(()) };
        let used = raft.membership();
        let known = self.used.get(&host);
        if known.is_some_and(|(log, known)| Arc::ptr_eq(log, newest) && Arc::ptr_eq(known, used)) {
            return Ok(());
        }
        if **newest != **used {
            return Err(format!(
                "host {host} uses {used}, but its newest configuration is {newest} at {index}"
            ));
        }
        let looked_at = (Arc::clone(newest), Arc::clone(used));
        self.used.insert(host, looked_at);
        Ok(())
    }

    /// Returns the configuration that a member used after its last step.
    pub(super) fn used_configuration(&self, host: usize) -> Option<&Membership> {
        self.used.get(&host).map(|(_, used)| &**used)
    }

    /// Returns `true` if the newest configuration in a member's log is committed and the member is
    /// not a voter in it.
    pub(super) fn is_left_out(&self, host: usize, id: NodeId, commit: Index) -> bool {
        self.newest_configuration(host)
            .is_some_and(|(at, newest)| *at <= commit && !newest.is_voter(id))
    }

    /// Returns the newest configuration in a member's log, and its index.
    fn newest_configuration(&self, host: usize) -> Option<&(Index, Arc<Membership>)> {
        self.logs.get(&host)?.last()
    }
}

/// Checks that a new configuration does not start while another change is in progress, and that its
/// quorums overlap with those of the previous configuration.
fn check_new_configuration(
    at: LogId,
    before: Option<&(Index, Arc<Membership>)>,
    new: &Membership,
    raft: &Raft,
) -> CheckResult {
    let commit = raft.commit_index();
    if raft.term_at(commit).ok() < Some(at.term) {
        return Err(format!(
            "configuration {at} was appended before any entry of its term was committed"
        ));
    }
    let Some((index, old)) = before else { return Ok(()) };
    if *index > commit {
        return Err(format!(
            "configuration {at} was appended before the one at {index} was committed"
        ));
    }
    if have_disjoint_quorums(old, new) {
        return Err(format!(
            "entry {at} changes {old} to {new}, but their quorums may be disjoint"
        ));
    }
    Ok(())
}

/// Returns `true` if a quorum of one configuration and a quorum of the other can be disjoint.
///
/// There are only a few voters, so this tries every way to split them into two groups.
fn have_disjoint_quorums(one: &Membership, other: &Membership) -> bool {
    let is_voter = |id: &&NodeId| one.is_voter(**id) || other.is_voter(**id);
    let all: BTreeSet<_> =
        one.members.keys().chain(other.members.keys()).filter(is_voter).collect();
    let all: Vec<NodeId> = all.into_iter().copied().collect();
    (0_u32..1 << all.len().min(16)).any(|division| {
        let within =
            |id: NodeId| all.binary_search(&id).is_ok_and(|place| division >> place & 1 == 1);
        is_quorum(one, within) && is_quorum(other, |id| !within(id))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(voters: &[u64], old: Option<&[u64]>) -> Membership {
        let ids = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect();
        let every = voters.iter().chain(old.into_iter().flatten());
        let member = raftwright_core::Member { address: String::new(), incarnation: 0 };
        Membership {
            members: every.map(|id| (NodeId(*id), member.clone())).collect(),
            voters: ids(voters),
            old_voters: old.map(ids),
            ..Membership::default()
        }
    }

    #[test]
    fn majorities_can_be_disjoint_if_two_voters_are_added_at_once() {
        let three = members(&[1, 2, 3], None);
        assert!(!have_disjoint_quorums(&three, &members(&[1, 2, 3, 4], None)));
        assert!(have_disjoint_quorums(&three, &members(&[1, 2, 3, 4, 5], None)));
        assert!(!have_disjoint_quorums(&three, &members(&[1, 2, 3, 4, 5], Some(&[1, 2, 3]))));
        assert!(have_disjoint_quorums(&three, &members(&[4, 5], None)));
    }
}
