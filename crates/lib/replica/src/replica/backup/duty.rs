//! Keeps the continuous backup with a member that can write it.
//!
//! Each member regularly runs a *takeover check*, which tests its access to the cluster's backup.
//! It reports the result and its own backup settings to all other members, so that a new leader
//! already has all reports. From the reports, the leader decides:
//!
//! - whether to commit another configuration (see `backup/adoption.rs`),
//! - whether it may upload. If its check fails where another voter's passes, it probably sees the
//!   wrong bucket or an unshared directory, and must not start a second copy there.
//! - whether it alone cannot upload. `cluster/leadership.rs` then finds a voter that can.
//!
//! # Example
//!
//! ```text
//!  0 s  n2's check passes.
//! 10 s  The check of the leader n1 begins to fail.
//! 15 s  n1 stays the leader, because the target may have been down for everybody since 0 s.
//! 60 s  n2's check passes again. n1 waits, because the target may have come back just now.
//! 65 s  n1's check is still failing. The fault is n1's, and n1 transfers leadership to n2.
//! ```

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{Direction, NodeId, Raft, Term, Time};
use raftwright_protocol::backup::{
    BackupChange, BackupConfig, BackupReport, BackupState, CheckResult, LocalBackup,
};
use raftwright_protocol::fill;
use raftwright_protocol::report::backup::BackupStatus;

use crate::replica::Replica;
use crate::replica::backup::adoption::{Adoption, Voter, decide};
use crate::replica::cluster::peers::Peers;
use crate::replica::context::{Context, context};

/// Interval in milliseconds at which the leader revises its decisions if no report arrives.
const ROUND_MS: u64 = 100;

/// How long a leader waits for missing reports, and for its own check to pass, in milliseconds.
const STARTUP_GRACE_MS: u64 = 5000;

/// The backup settings and takeover checks of all members, and the leader's conclusions from them.
#[derive(Debug, Default)]
pub(crate) struct BackupDuty {
    own: Candidate,
    /// Why this member's latest check failed.
    error: String,
    /// The cluster's configuration, to which `own.check` refers.
    config: Option<BackupConfig>,
    /// Whether the backup had a verified point when `own.check` was last revised.
    has_point: bool,
    /// The latest report of each peer that is connected to this member.
    peers: BTreeMap<NodeId, Candidate>,
    /// The connected peers that have yet to be sent this member's latest report.
    uninformed: BTreeSet<NodeId>,
    /// `None` unless this member is the leader.
    leading: Option<Leading>,
    next_round_at: Time,
}

/// One member's ability to write the backup.
#[derive(Debug, Default)]
struct Candidate {
    local: LocalBackup,
    check: Check,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Check {
    #[default]
    Pending,
    /// The latest check passed at this time.
    Passed(Time),
    /// The checks have been failing since this time.
    Failing(Time),
}

/// The leader's state for one term and one backup target.
#[derive(Debug, Default)]
struct Leading {
    term: Term,
    since: Time,
    /// Whether this member's check was passing at any time after `since`.
    has_passed: bool,
    may_upload: bool,
    /// Since when this member's check has been failing although a later check of a voter passed.
    fails_alone_since: Option<Time>,
    /// Since when and why the members' settings are not being adopted.
    rejection: Option<(Time, String)>,
    /// The time of the previous round.
    last_round: Time,
}

impl Candidate {
    /// Returns the time of the member's latest check, if the member can upload to `config`.
    fn passed_at(&self, config: &BackupConfig) -> Option<Time> {
        let Check::Passed(at) = self.check else { return None };
        self.local.obstacle(config).is_none().then_some(at)
    }

    fn awaits_check(&self, config: &BackupConfig) -> bool {
        self.check == Check::Pending && self.local.obstacle(config).is_none()
    }
}

impl BackupDuty {
    /// Records that a connection to or from `peer` was established or closed. A report is valid only
    /// for the connection that it was sent on, because the peer may restart with other settings.
    pub(crate) fn note_link(&mut self, peer: NodeId, direction: Direction, up: bool) {
        if direction == Direction::Inbound {
            self.peers.remove(&peer);
        } else if up {
            self.uninformed.insert(peer);
        } else {
            self.uninformed.remove(&peer);
        }
    }

    /// Returns `true` if this member has decided, as the leader of `term`, that it may upload.
    pub(crate) fn may_upload(&self, term: Term) -> bool {
        self.leading.as_ref().is_some_and(|leading| leading.term == term && leading.may_upload)
    }

    /// Returns `true` if this leader has been unable to upload for so long that the fault may be its own.
    pub(crate) fn fails_alone(&self, now: Time) -> bool {
        let (Some(leading), Some(_)) = (&self.leading, &self.config) else { return false };
        let since =
            if leading.has_passed { leading.fails_alone_since } else { Some(leading.since) };
        since.is_some_and(|since| now - since >= STARTUP_GRACE_MS)
    }

    /// Returns `true` if there is no backup, or if the check of `peer` has passed since this leader's
    /// began to fail.
    pub(crate) fn could_upload(&self, peer: NodeId) -> bool {
        let Some(config) = &self.config else { return true };
        let failed_at = match (&self.leading, self.own.check) {
            (Some(Leading { has_passed: true, .. }), Check::Failing(since)) => Some(since),
            _ => None,
        };
        self.peers.get(&peer).and_then(|peer| peer.passed_at(config)) > failed_at
    }

    /// Returns `true` if any member is known to have backup settings. Otherwise no reports are sent.
    fn is_wanted(&self) -> bool {
        self.own.local != LocalBackup::Unset || !self.peers.is_empty()
    }

    /// Returns `true` if all voters were explicitly told not to encrypt.
    pub(crate) fn is_plain_text_wanted(&self, raft: &Raft) -> bool {
        raft.membership().voters.iter().all(|id| {
            let local = self.candidate(*id, raft).map(|candidate| &candidate.local);
            matches!(local, Some(LocalBackup::On { is_plain_text_wanted: true, .. }))
        })
    }

    fn note_check(&mut self, now: Time, result: Result<(), String>, peers: &Peers) {
        self.own.check = match (&result, self.own.check) {
            (Ok(()), _) => Check::Passed(now),
            (Err(_), Check::Failing(since)) => Check::Failing(since),
            (Err(_), _) => Check::Failing(now),
        };
        self.error = result.err().unwrap_or_default();
        self.uninformed.clone_from(&peers.linked);
        self.next_round_at = now;
    }

    fn note_report(&mut self, now: Time, from: NodeId, report: BackupReport) {
        let check = match report.check {
            CheckResult::Pending => Check::Pending,
            CheckResult::Passed { age_ms } => Check::Passed(Time(now.0.saturating_sub(age_ms))),
            CheckResult::Failed => Check::Failing(now),
        };
        self.peers.insert(from, Candidate { local: report.local, check });
        self.next_round_at = now;
    }

    fn take_report(&mut self, now: Time) -> Option<(NodeId, BackupReport)> {
        if !self.is_wanted() {
            return None;
        }
        let peer = self.uninformed.pop_first()?;
        let check = match self.own.check {
            Check::Pending => CheckResult::Pending,
            Check::Passed(at) => CheckResult::Passed { age_ms: now - at },
            Check::Failing(_) => CheckResult::Failed,
        };
        Some((peer, BackupReport { local: self.own.local.clone(), check }))
    }

    /// Returns the part of the backup's status that does not come from the uploader.
    pub(crate) fn status(
        &self,
        state: &BackupState,
        leads: bool,
        time_ms: u64,
    ) -> Option<BackupStatus> {
        let leading = self.leading.as_ref().filter(|_| leads);
        // A rolling restart passes through settings that cannot be adopted, but only briefly.
        let rejection = leading.and_then(|leading| {
            let (since, why) = leading.rejection.as_ref()?;
            (leading.last_round - *since >= STARTUP_GRACE_MS).then(|| why.clone())
        });
        if state.config.is_none() && self.own.local.config().is_none() && rejection.is_none() {
            return None;
        }
        let obstacle = state.config.as_ref().map(|config| match self.own.local.obstacle(config) {
            Some(obstacle) => obstacle.to_owned(),
            None => self.error.clone(),
        });
        Some(fill!(BackupStatus {
            is_leader: leading.is_some(),
            takeover_error: obstacle.unwrap_or_default(),
            rejection: rejection.unwrap_or_default(),
            ..BackupStatus::new(state, &self.own.local, time_ms)
        }))
    }

    /// Revises the leader's decisions, if that is due. Returns the change to propose, if any. `leads` is
    /// `true` if this member is a leader that knows the current state of the backup.
    fn revise(&mut self, leads: bool, cx: &mut Context<'_>) -> Option<BackupChange> {
        self.follow_config(&cx.machine.backup, cx.peers);
        let (term, is_leading) = (cx.raft.term(), leads && self.is_wanted());
        self.leading.take_if(|leading| !is_leading || leading.term != term);
        if !is_leading || (self.leading.is_some() && cx.now < self.next_round_at) {
            return None;
        }
        self.next_round_at = cx.now + ROUND_MS;
        let new = || Leading { term, since: cx.now, ..Leading::default() };
        let mut leading = self.leading.take().unwrap_or_else(new);

        let is_early = cx.now - leading.since < STARTUP_GRACE_MS;
        let rejected_since = leading.rejection.take().map_or(cx.now, |(since, _)| since);
        let mut change = None;
        match decide(&cx.machine.backup, cx.raft.membership(), &self.voters(cx), is_early) {
            Adoption::Adopt(config) => change = Some(BackupChange::Configure(config)),
            Adoption::Keep => {}
            Adoption::Reject(why) => leading.rejection = Some((rejected_since, why)),
        }
        leading.may_upload = false;
        if change.is_none() {
            self.assign_upload(&mut leading, cx);
        }
        leading.last_round = cx.now;
        self.leading = Some(leading);
        change
    }

    /// Forgets the result of this member's check if the cluster now has another target or key.
    fn follow_config(&mut self, state: &BackupState, peers: &Peers) {
        let config = &state.config;
        // Only a check that looks for a verified checkpoint shows that the member sees the same
        // storage as the others. A member that is replaying its log may have passed without one.
        let had_point = std::mem::replace(&mut self.has_point, state.verified.is_some());
        if self.has_point && !had_point && matches!(self.own.check, Check::Passed(_)) {
            self.own.check = Check::Pending;
            self.uninformed.clone_from(&peers.linked);
        }
        if self.config == *config {
            return;
        }
        let both = self.config.as_ref().zip(config.as_ref());
        if !both.is_some_and(|(old, new)| old.has_same_place(new)) {
            self.own.check = Check::Pending;
            self.error.clear();
            self.leading = None;
            self.uninformed.clone_from(&peers.linked);
        }
        self.config.clone_from(config);
    }

    fn candidate(&self, id: NodeId, raft: &Raft) -> Option<&Candidate> {
        if id == raft.id() { Some(&self.own) } else { self.peers.get(&id) }
    }

    /// Returns the voters, including the old voters of a joint configuration.
    fn voters(&self, cx: &Context<'_>) -> Vec<Voter<'_>> {
        let membership = cx.raft.membership();
        let voter = |id: NodeId| Voter {
            id,
            is_connected: cx.peers.is_linked(id),
            local: self.candidate(id, cx.raft).map(|candidate| &candidate.local),
        };
        let ids = membership.members.keys().copied();
        ids.filter(|id| membership.is_voter(*id)).map(voter).collect()
    }

    /// Decides whether this leader may upload.
    fn assign_upload(&self, leading: &mut Leading, cx: &Context<'_>) {
        let own = &self.own;
        let Some(config) = &self.config else { return };
        let voters = || cx.raft.membership().voters.iter().map(|id| self.candidate(*id, cx.raft));
        let is_early = cx.now - leading.since < STARTUP_GRACE_MS;
        leading.has_passed |= own.passed_at(config).is_some();
        let newest_pass = voters().flatten().filter_map(|voter| voter.passed_at(config)).max();
        let fails_alone = matches!(own.check, Check::Failing(since) if newest_pass > Some(since));
        leading.fails_alone_since =
            fails_alone.then(|| leading.fails_alone_since.unwrap_or(cx.now));

        // If no voter's check passes, the fault is with the target, which only an upload can repair.
        let is_anybody_better = newest_pass.is_some();
        let awaits_checks = is_early
            && cx.machine.backup.current.is_some()
            && voters().any(|voter| voter.is_none_or(|voter| voter.awaits_check(config)));
        // All voters may have been restarted with this leader's target. They may even be a copy of
        // the cluster, which must not write to the target of the original.
        let awaits_settings = is_early
            && own.local.config().is_some_and(|local| !local.has_same_place(config))
            && voters().any(|voter| voter.is_none());
        leading.may_upload = own.local.obstacle(config).is_none()
            && !awaits_settings
            && (leading.has_passed || !(is_anybody_better || awaits_checks));
    }
}

impl Replica {
    /// Sets the backup settings that this member was started with.
    pub fn set_local_backup(&mut self, local: LocalBackup) {
        self.backup_duty.own.local = local;
    }

    /// Records the result of a takeover check of the cluster's current backup target.
    pub fn set_backup_check(&mut self, now: Time, result: Result<(), String>) {
        self.begin_call(now);
        self.backup_duty.follow_config(&self.machine.backup, &self.peers);
        self.backup_duty.note_check(now, result, &self.peers);
    }

    /// Handles a report that the member `from` has sent.
    pub fn receive_backup_report(&mut self, now: Time, from: NodeId, report: BackupReport) {
        self.begin_call(now);
        self.backup_duty.note_report(now, from, report);
    }

    /// Returns a peer and the report to send to it. Call this after each step until it returns
    /// `None`.
    pub fn take_backup_report(&mut self, now: Time) -> Option<(NodeId, BackupReport)> {
        self.backup_duty.take_report(now)
    }

    /// Revises the leader's decisions about the backup, if that is due.
    pub(crate) fn continue_backup_duty(&mut self, now: Time) {
        let leads = self.leads_backup();
        if let Some(change) = self.backup_duty.revise(leads, context!(self, now)) {
            self.propose_backup_change(now, &change);
        }
    }
}
