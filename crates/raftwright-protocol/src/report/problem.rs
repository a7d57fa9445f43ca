//! Problems of a member. `raft status`, `raft why`, `/readyz` and `/metrics` show these, and do not
//! look for others.

use serde::{Deserialize, Serialize};

use super::backup::BackupStatus;
use crate::stats::{DISK_FREE_LOW, Usage};
use crate::status::{AddressClaim, NodeStatus};

/// Number of committed but unapplied entries above which a problem is reported.
const LAG_HIGH: u64 = 10_000;

/// Seconds before the end of a certificate from which on a problem is reported: 30 days.
const CERTIFICATE_SECONDS_LOW: i64 = 30 * 86_400;

/// A problem of a member. Programs decide by its kind. The server writes the texts, so that a client
/// also shows problems that it does not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[non_exhaustive]
#[display("{summary}{}{details}", if details.is_empty() { "" } else { ": " })]
pub struct MemberProblem {
    /// Kind of the problem.
    pub kind: ProblemKind,
    /// A few words for people, such as `slow disk`.
    pub summary: String,
    /// The numbers behind it, for people; may be empty.
    pub details: String,
}

/// Kind of a [`MemberProblem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ProblemKind {
    /// Another cluster has a member at the address of a member of this one.
    TwoClusters,
    /// The member knows no leader.
    NoLeader,
    /// It does not serve, because its log differs from the leader's, or its state from that of a majority.
    Diverged,
    /// Its state differs from that of another member, and no state has a majority.
    StateDiffers,
    /// It does not serve, because its log or its snapshots are damaged.
    Damaged,
    /// Its last write is damaged, and it may have acknowledged entries in it.
    LostEntries,
    /// The disk does not finish a write to the log.
    DiskHangs,
    /// Syncs take a tenth of the election timeout.
    SlowDisk,
    /// The disk is nearly full.
    DiskNearlyFull,
    /// A part of the state machine is near its limit.
    StateNearlyFull,
    /// The history is compacted early, for lack of room.
    HistoryShortened,
    /// A certificate of the server has expired, or will soon.
    Certificate,
    /// Many committed entries are not applied.
    NotApplied,
    /// The leader cannot write the backup, or that lacks older changes than it should.
    Backup,
    /// The state machine cannot take a snapshot that it can restore. The log of a state in memory then keeps growing.
    SnapshotFailed,
    /// A kind that only a newer version knows.
    #[serde(other)]
    Other,
}

impl MemberProblem {
    /// Creates a problem.
    #[must_use]
    pub fn new(kind: ProblemKind, summary: &str, details: &str) -> Self {
        Self { kind, summary: summary.into(), details: details.into() }
    }
}

/// Finds the problems of a member from its status. The election timeout is in milliseconds.
pub(super) fn find_problems(status: &NodeStatus, election_timeout: u64) -> Vec<MemberProblem> {
    let mut problems = Vec::new();
    let mut add = |kind, summary: &str, details: &str| {
        problems.push(MemberProblem::new(kind, summary, details));
    };
    if let Some(AddressClaim { address, cluster, by, .. }) = status.claims.first() {
        let own = status.cluster.unwrap_or_default();
        let details = format!(
            "its cluster ({own:032x}) and the cluster of {by} ({cluster:032x}) both have a member at \
             {address}"
        );
        add(ProblemKind::TwoClusters, "two clusters", &details);
    }
    if let Some((kind, summary, details)) = describe_damage(status) {
        add(kind, summary, &details);
    }
    if status.leader.is_none() && !status.is_out_of_service() {
        add(ProblemKind::NoLeader, "no leader", "");
    }
    if let Some((kind, summary, details)) = describe_divergence(status) {
        add(kind, summary, &details);
    }
    let stats = &status.stats;
    if stats.log_write_ms > election_timeout {
        let seconds = stats.log_write_ms / 1000;
        let tenths = stats.log_write_ms % 1000 / 100;
        let details = format!("a write to the log has been under way for {seconds}.{tenths} s");
        add(ProblemKind::DiskHangs, "disk hangs", &details);
    }
    // A tenth of the election timeout, in microseconds.
    if stats.sync_p99_us > election_timeout * 100 {
        let details = format!("1 of 100 syncs takes {} ms", stats.sync_p99_us / 1000);
        add(ProblemKind::SlowDisk, "slow disk", &details);
    }
    if let Some(free) = stats.disk_free
        && free < DISK_FREE_LOW
    {
        let details = format!("{} MiB left", free >> 20);
        add(ProblemKind::DiskNearlyFull, "disk nearly full", &details);
    }
    for Usage { what, bytes, bytes_max, evicts } in
        stats.usage.iter().filter(|usage| usage.is_high())
    {
        let details = format!("it has {bytes} bytes of at most {bytes_max}");
        if !evicts {
            add(ProblemKind::StateNearlyFull, &format!("{what} nearly full"), &details);
        } else if *bytes > 0 {
            let cause = "its limit leaves it no more room, so its oldest part is removed";
            let details = format!("{details}: {cause}; to keep that, raise the quota");
            add(ProblemKind::HistoryShortened, &format!("{what} shortened"), &details);
        }
    }
    match stats.certificate_seconds {
        Some(left) if left < 0 => {
            let details = "clients or members that check it cannot connect";
            add(ProblemKind::Certificate, "certificate expired", details);
        }
        Some(left) if left < CERTIFICATE_SECONDS_LOW => {
            let details = format!("in {} days", left / 86_400);
            add(ProblemKind::Certificate, "certificate expires soon", &details);
        }
        _ => {}
    }
    let lag = status.commit_index.0.saturating_sub(status.applied_index.0);
    if lag > LAG_HIGH && status.diverged_at.is_none() {
        add(ProblemKind::NotApplied, &format!("{lag} committed entries are not applied"), "");
    }
    if let Some(error) = &stats.snapshot_error {
        add(ProblemKind::SnapshotFailed, "snapshot failed", error);
    }
    if let Some((summary, details)) = stats.backup.as_ref().and_then(BackupStatus::problem) {
        add(ProblemKind::Backup, &summary, &details);
    }
    problems
}

/// Returns the kind, summary and details of the problem of a member with damaged files.
fn describe_damage(status: &NodeStatus) -> Option<(ProblemKind, &'static str, String)> {
    if let Some(damage) = &status.damage {
        let details =
            format!("{damage}; it neither serves nor votes until a leader has repaired it");
        return Some((ProblemKind::Damaged, "damaged", details));
    }
    let lost = status.lost_entries?;
    let details =
        format!("it may have acknowledged {lost}, and votes only for a log that reaches so far");
    Some((ProblemKind::LostEntries, "last write damaged", details))
}

/// Returns the kind, summary and details of the problem of a member that differs from others.
fn describe_divergence(status: &NodeStatus) -> Option<(ProblemKind, &'static str, String)> {
    Some(match (status.diverged_at, status.state_differs_at) {
        (None, None) => return None,
        (Some(at), None) => {
            let details = format!(
                "its log differs from the leader's at index {at}, so it neither serves nor votes; keep its \
                 directory, which may have the only copy of acknowledged writes"
            );
            (ProblemKind::Diverged, "another history", details)
        }
        (Some(at), Some(_)) => {
            let details =
                format!("a majority has another one at index {at}, so it neither serves nor votes");
            (ProblemKind::Diverged, "wrong state", format!("{details}; a resync mends it"))
        }
        (None, Some(at)) => {
            let details = format!("no state at index {at} has a majority");
            (ProblemKind::StateDiffers, "states differ", details)
        }
    })
}
