//! Derives a member's problems, such as a slow disk or a missing leader, from its status.
//!
//! This is the first stage of the [diagnosis](super::health). A problem that is added here appears
//! in `raft status`, `raft why`, the console, `/readyz`, `/metrics` and the alerts.

use serde::{Deserialize, Serialize};

use super::backup::BackupStatus;
use super::files::FilesStatus;
use super::host::WINDOW_MS;
pub use super::kinds::ProblemKind;
use super::signals::Dispute;
use crate::stats::{DISK_FREE_LOW, SlowSyncs, Stats, Usage};
use crate::status::{AddressClaim, NodeStatus};

/// A problem is reported if a certificate expires in less than this many seconds (30 days).
const CERTIFICATE_SECONDS_LOW: i64 = 30 * 86_400;

/// A disk is filling up if it is more than half full, and fewer than this many bytes are free.
const DISK_FREE_WARNING: u64 = 2_000_000_000;

/// Commits have stalled if none has happened for this many milliseconds while entries were pending.
/// Followers confirm reads without their disks, so a successful read does not reveal that.
const COMMIT_WAIT_MS_MAX: u64 = 5_000;

/// Rejections are a problem once they have continued for this many milliseconds. A shorter burst is
/// backpressure, or the mistake of one client.
const REJECTING_MS_MAX: u64 = 4 * 60_000;

/// What an operator should do about [`ProblemKind::FilesLost`].
pub const LOST_FILES_ADVICE: &str = "the process may hold the only copy of its data, so before you \
    stop it, save its state with raft backup snapshot, which writes \
    rescued.snap into its data directory. Then put the original files back and restart the server, \
    or replace the member";

/// What an operator should do about a corrupt file of the state machine that is not being repaired.
pub const CANNOT_REPAIR_ADVICE: &str = "if no other member has an intact copy, restore a backup, or \
    stop the server and save its intact data with raft backup salvage. While the member still accepts \
    writes, you can instead overwrite or delete the unreadable keys and compact the history";

/// A problem that a member has detected.
///
/// Code should match on `kind` rather than on the text. The server generates the text, so that a
/// client can also display kinds of problems that it does not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[non_exhaustive]
#[display("{summary}{}{details}", if details.is_empty() { "" } else { ": " })]
pub struct MemberProblem {
    /// Kind of the problem.
    pub kind: ProblemKind,
    /// A short human-readable label, such as `slow disk`.
    pub summary: String,
    /// A human-readable explanation with the relevant values. May be empty.
    pub details: String,
    /// When the fault was present. Only the member's own process knows this.
    #[serde(skip)]
    #[doc(hidden)]
    pub period: Period,
}

/// When the fault behind a problem was present, in milliseconds before the report. A problem outlasts its
/// fault if it is measured over a window. The default says only that the fault is present now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    /// The age of its first evidence.
    pub began_ms: u64,
    /// The age of its latest evidence, at most.
    pub ended_ms: u64,
}

impl MemberProblem {
    /// Creates a problem.
    #[must_use]
    pub fn new(kind: ProblemKind, summary: &str, details: &str) -> Self {
        Self { kind, summary: summary.into(), details: details.into(), period: Period::default() }
    }

    /// Sets the [period](Period) of the fault.
    #[doc(hidden)]
    #[must_use]
    pub fn during(self, began_ms: u64, ended_ms: u64) -> Self {
        Self { period: Period { began_ms, ended_ms }, ..self }
    }
}

/// Returns the problems that a member's status reveals. `election_timeout` is in milliseconds.
pub(super) fn find_problems(status: &NodeStatus, election_timeout: u64) -> Vec<MemberProblem> {
    let of_identity = [
        status.dismissal.as_deref().cloned(),
        find_other_cluster(status),
        find_rollback(status),
        find_wrong_address(status),
    ];
    let mut problems: Vec<MemberProblem> = of_identity.into_iter().flatten().collect();
    problems.extend(describe_corruption(status));
    problems.extend(describe_corrupt_file(status));
    if status.leader.is_none() && !status.is_out_of_service() {
        let details = describe_isolation(status);
        problems.push(MemberProblem::new(ProblemKind::NoLeader, "no leader", &details));
    }
    problems.extend(describe_divergence(status));

    let stats = &status.stats;
    if stats.log_write_ms > election_timeout {
        let time = format_seconds(stats.log_write_ms);
        let details = format!("a write to the log has been in progress for {time}");
        let problem = MemberProblem::new(ProblemKind::DiskHangs, "disk hangs", &details);
        problems.push(problem.during(stats.log_write_ms, 0));
    }
    problems.extend(find_slow_disk(stats, election_timeout));
    problems.extend(describe_disk_space(status));
    let mut add = |kind, summary: &str, details: &str, (began_ms, ended_ms)| {
        problems.push(MemberProblem::new(kind, summary, details).during(began_ms, ended_ms));
    };

    // Parts of the state machine that are close to their limits.
    for Usage { what, bytes, bytes_max, evicts } in
        stats.usage.iter().filter(|usage| usage.is_high())
    {
        let details = format!("using {bytes} of {bytes_max} bytes");
        if !evicts {
            add(ProblemKind::StateNearlyFull, &format!("{what} nearly full"), &details, (0, 0));
        } else if *bytes > 0 {
            let cause = "the oldest part is compacted whenever a write needs its space";
            let details = format!("{details}; {cause}; to keep more, raise the quota");
            add(ProblemKind::HistoryShortened, &format!("{what} shortened"), &details, (0, 0));
        }
    }

    if let Some(why) = &status.signals.rejected_writes {
        add(ProblemKind::WritesRejected, "writes rejected", why, (0, WINDOW_MS));
    }

    // A member that is out of service or waits for its disk already reports the cause.
    let is_explained = status.is_out_of_service() || stats.log_write_ms > election_timeout;
    if status.signals.apply_wait_ms > status.signals.delay_ms_max() && !is_explained {
        let details = format!(
            "it has not applied entry {}, which was committed at least {} ago",
            status.applied_index.next(),
            format_seconds(status.signals.apply_wait_ms)
        );
        add(ProblemKind::NotApplied, "slow to apply", &details, (status.signals.apply_wait_ms, 0));
    }
    if let Some(error) = &stats.snapshot_error {
        add(ProblemKind::SnapshotFailed, "snapshot failed", error, (0, 0));
    }
    problems.extend(stats.backup.iter().flat_map(BackupStatus::problems));
    problems.extend(find_certificate_problems(stats));
    problems.extend(find_lack_of_progress(status));
    problems.extend(stats.files.as_ref().and_then(FilesStatus::problem));
    problems.extend(super::host::find_problems(&stats.host));
    problems
}

/// Reports a disk whose recent syncs were slow. The percentiles cover a minute, and so outlast the fault.
fn find_slow_disk(stats: &Stats, election_timeout: u64) -> Option<MemberProblem> {
    let SlowSyncs { count, total_ms, period } = stats.slow_syncs;
    // Multiplying milliseconds by 100 gives a tenth of the election timeout in microseconds.
    let details = if period.ended_ms > WINDOW_MS {
        return None;
    } else if stats.sync_p99_us > election_timeout * 100 {
        format!("the 99th percentile of fsync latency is {} ms", stats.sync_p99_us / 1000)
    } else if stats.sync_p50_us > election_timeout * 500 {
        // A disk that is this slow completes too few fsyncs to have a 99th percentile.
        format!("the median fsync latency is {} ms", stats.sync_p50_us / 1000)
    } else if count >= 3 && total_ms / count > election_timeout / 2 {
        format!("{count} recent fsyncs took {} ms on average", total_ms / count)
    } else {
        return None;
    };
    Some(MemberProblem {
        period,
        ..MemberProblem::new(ProblemKind::SlowDisk, "slow disk", &details)
    })
}

/// Addresses get reused, so a shared address means split brain only between related clusters.
fn find_other_cluster(status: &NodeStatus) -> Option<MemberProblem> {
    let (claim, kind, summary) = match status.claims.iter().find(|it| it.is_related) {
        Some(claim) => (claim, ProblemKind::TwoClusters, "two clusters"),
        None => (status.claims.first()?, ProblemKind::OtherCluster, "shared address"),
    };
    let AddressClaim { address, cluster, by, .. } = claim;
    let own = status.cluster.unwrap_or_default();
    let details = format!(
        "this member's cluster ({own:032x}) and the cluster of {by} ({cluster:032x}) both have a \
         member at {address}"
    );
    Some(MemberProblem::new(kind, summary, &details))
}

fn find_rollback(status: &NodeStatus) -> Option<MemberProblem> {
    let peer = status
        .members
        .iter()
        .find(|it| status.dispute_with(it.id) == Some(&Dispute::RolledBack))?;
    Some(rolled_back(&peer.address))
}

/// Returns the problem of a member whose rollback the peer at the address `by` has noticed.
pub(super) fn rolled_back(by: &str) -> MemberProblem {
    let details = format!("{by} rejects it, because its data directory is an older copy");
    MemberProblem::new(ProblemKind::RolledBack, "rolled back", &details)
}

fn find_wrong_address(status: &NodeStatus) -> Option<MemberProblem> {
    if let Some(actual) = &status.signals.other_address {
        let details = format!("the cluster expects it at this address, but it runs at {actual}");
        return Some(MemberProblem::new(ProblemKind::WrongAddress, "wrong address", &details));
    }
    status.members.iter().find_map(|peer| {
        let Dispute::NotAtAddress(found) = status.dispute_with(peer.id)? else { return None };
        let details = format!("{} rejects this process after dialing {found}", peer.address);
        Some(MemberProblem::new(ProblemKind::WrongAddress, "not at its address", &details))
    })
}

fn find_certificate_problems(stats: &Stats) -> Vec<MemberProblem> {
    let mut problems = Vec::new();
    let mut add = |kind, summary, details: &str| {
        problems.push(MemberProblem::new(kind, summary, details));
    };
    let which = stats.expiring_certificate.as_ref().map(|it| format!(" ({it})"));
    let which = which.unwrap_or_default();
    match stats.certificate_seconds {
        Some(left) if left < 0 => {
            let details =
                format!("clients and members that verify the certificate cannot connect{which}");
            add(ProblemKind::CertificateExpired, "certificate expired", &details);
        }
        Some(left) if left < CERTIFICATE_SECONDS_LOW => {
            let details = format!("in {} days{which}", left / 86_400);
            add(ProblemKind::Certificate, "certificate expires soon", &details);
        }
        _ => {}
    }
    if let Some(error) = &stats.certificate_error {
        add(ProblemKind::CertificateUnusable, "certificate unusable", error);
    }
    problems
}

/// Returns the problems of a member that has a leader, but whose clients still get nowhere.
fn find_lack_of_progress(status: &NodeStatus) -> Vec<MemberProblem> {
    let signals = &status.signals;
    let mut problems = Vec::new();
    if status.leader.is_none() || status.is_out_of_service() {
        return problems;
    }
    if signals.commit_wait_ms > COMMIT_WAIT_MS_MAX.max(signals.delay_ms_max()) {
        let details = format!(
            "entry {} has been waiting for a majority for {}",
            status.commit_index.next(),
            format_seconds(signals.commit_wait_ms)
        );
        let problem = MemberProblem::new(ProblemKind::CommitsStalled, "no commits", &details);
        problems.push(problem.during(signals.commit_wait_ms, 0));
    }
    if signals.rejecting_ms >= REJECTING_MS_MAX {
        let minutes = signals.rejecting_ms / 60_000;
        let details = format!("it has kept rejecting client requests for {minutes} minutes");
        let kind = ProblemKind::RequestsRejected;
        problems.push(MemberProblem::new(kind, "requests rejected", &details));
    }
    problems
}

/// Returns the problem if the disk is running out of space.
fn describe_disk_space(status: &NodeStatus) -> Option<MemberProblem> {
    let Stats { disk_free, disk_size, .. } = *status.stats;
    let left = |free: u64| format!("{} MiB left", free >> 20);
    if let Some(free) = disk_free.filter(|free| *free < DISK_FREE_LOW) {
        return Some(MemberProblem::new(
            ProblemKind::DiskNearlyFull,
            "disk nearly full",
            &left(free),
        ));
    }
    if let Some(error) = &status.signals.file_error {
        return Some(MemberProblem::new(
            ProblemKind::CannotCreateFiles,
            "cannot create files",
            error,
        ));
    }
    let free = disk_free?;
    let is_filling = free < DISK_FREE_WARNING && disk_size.is_none_or(|size| free < size / 2);
    is_filling.then(|| MemberProblem::new(ProblemKind::DiskFilling, "disk filling", &left(free)))
}

/// Returns the problem if the member's files are corrupt or lost.
fn describe_corruption(status: &NodeStatus) -> Option<MemberProblem> {
    if let Some(lost) = &status.lost_files {
        let details = format!("{lost}; the member has stopped serving and voting");
        return Some(MemberProblem::new(ProblemKind::FilesLost, "files lost", &details));
    }
    if let Some(corruption) = &status.corruption {
        let details = format!(
            "{corruption}; the member will not serve requests or vote until a leader repairs it"
        );
        return Some(MemberProblem::new(ProblemKind::Corrupt, "corrupt", &details));
    }
    let lost = status.lost_entries?;
    let details = format!(
        "the member may have acknowledged {lost}, and only votes for candidates whose log reaches \
         at least that far"
    );
    Some(MemberProblem::new(ProblemKind::LostEntries, "last write corrupt", &details))
}

/// Returns the problem if a file of the state machine is corrupt.
fn describe_corrupt_file(status: &NodeStatus) -> Option<MemberProblem> {
    let file = status.signals.corrupt_file.as_deref();
    if status.signals.awaits_repair {
        let file = file.unwrap_or("a file of the state machine is corrupt");
        let details = format!("{file}; the member has stopped serving until it has an intact copy");
        return Some(MemberProblem::new(ProblemKind::Corrupt, "corrupt file", &details));
    }
    let details = format!("{}; reads of this data fail on this member", file?);
    Some(MemberProblem::new(ProblemKind::CorruptFile, "corrupt file", &details))
}

/// Names the voters to which a member without a leader has no connection. Returns an empty string
/// if it has a connection to all of them.
fn describe_isolation(status: &NodeStatus) -> String {
    let is_cut_off =
        |id| status.signals.contacts.iter().any(|it| Some(it.id) == id && !it.connected);
    let voters = || status.members.iter().filter(|member| member.voter);
    let missed: Vec<&str> =
        voters().filter(|it| is_cut_off(it.id)).map(|it| &*it.address).collect();
    if missed.is_empty() {
        return String::new();
    }
    let (count, names) = (voters().count(), crate::join_words(&missed));
    format!("{} of {count} voters are needed, and it cannot reach {names}", count / 2 + 1)
}

/// Formats milliseconds as in `4.2 s`.
pub(super) fn format_seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1000, ms % 1000 / 100)
}

/// Returns the problem if the member's log or state differs from
/// that of other members.
fn describe_divergence(status: &NodeStatus) -> Option<MemberProblem> {
    Some(match (status.diverged_at, status.state_differs_at) {
        (None, None) => return None,
        (Some(at), None) => {
            let details = format!(
                "the member has stopped serving and voting because its log differs from the \
                 leader's at index {at}; keep its data directory, which may hold the only copy of \
                 acknowledged writes"
            );
            MemberProblem::new(ProblemKind::Diverged, "diverged log", &details)
        }
        (Some(at), Some(_)) => {
            let details = format!(
                "the member has stopped serving because its state differs from the majority's, or \
                 from the chosen one, at index {at}"
            );
            MemberProblem::new(
                ProblemKind::Diverged,
                "state hash mismatch",
                &format!("{details}; resync the member"),
            )
        }
        (None, Some(at)) => {
            let details = format!(
                "the members have different state hashes at index {at}, and no hash has a majority, so \
                 the cluster refuses writes"
            );
            MemberProblem::new(ProblemKind::StateDiffers, "states differ", &details)
        }
    })
}

#[cfg(test)]
mod tests {
    use raftwright_core::NodeId;

    use super::*;
    use crate::health::{Severity, diagnose_alone};
    use crate::stats::complete_status;
    use crate::{KnownMember, MembershipState};

    /// Returns the findings about a member that is healthy except for `change`.
    fn findings(change: impl FnOnce(&mut NodeStatus)) -> Vec<(ProblemKind, Severity)> {
        let (id, address) = (Some(NodeId(1)), ":9990".to_owned());
        let mut status = NodeStatus {
            id,
            cluster: Some(1),
            membership_state: MembershipState::Member,
            leader: Some((NodeId(1), address.clone())),
            members: vec![KnownMember { id, address, voter: true, ..KnownMember::default() }],
            ..NodeStatus::default()
        };
        change(&mut status);
        let stats = (*status.stats).clone();
        complete_status(&mut status, stats, 1000);
        diagnose_alone(&status).iter().map(|it| (it.kind, it.severity)).collect()
    }

    #[test]
    fn a_filling_disk_is_reported_early_but_a_small_empty_one_is_not() {
        let with = |free_mb: u64, size_mb: u64| {
            findings(|status| {
                status.stats.disk_free = Some(free_mb * 1_000_000);
                status.stats.disk_size = Some(size_mb * 1_000_000);
            })
        };
        assert_eq!([with(2_000, 100_000), with(900, 1_000)], [[], []]);
        let warning = [(ProblemKind::DiskFilling, Severity::Warning)];
        assert_eq!([with(1_999, 100_000), with(499, 1_000)], [warning, warning]);
        assert_eq!(with(200, 1_000), [(ProblemKind::DiskNearlyFull, Severity::Critical)]);
    }

    #[test]
    fn a_store_is_reported_at_four_fifths_of_its_quota() {
        let usage = |bytes| Usage { what: "map".into(), bytes, bytes_max: 100, evicts: false };
        let with = |bytes| findings(|status| status.stats.usage = vec![usage(bytes)]);
        assert_eq!(with(79), []);
        assert_eq!(with(80), [(ProblemKind::StateNearlyFull, Severity::Warning)]);
    }

    #[test]
    fn only_sustained_rejections_and_stalls_are_problems() {
        let rejecting = |ms| findings(|status| status.signals.rejecting_ms = ms);
        let waiting = |ms| findings(|status| status.signals.commit_wait_ms = ms);
        assert_eq!([rejecting(200_000), waiting(5_000)], [[], []]);
        assert_eq!(rejecting(240_000), [(ProblemKind::RequestsRejected, Severity::Warning)]);
        assert_eq!(waiting(5_001), [(ProblemKind::CommitsStalled, Severity::Critical)]);
    }

    #[test]
    fn a_slow_disk_is_reported_after_three_syncs_and_ends_with_them() {
        let with = |count, ended_ms, sync_p99_us| {
            findings(|status| {
                let period = Period { began_ms: 30_000, ended_ms };
                status.stats.slow_syncs = SlowSyncs { count, total_ms: count * 600, period };
                status.stats.sync_p99_us = sync_p99_us;
            })
        };
        assert_eq!(with(3, 0, 0), [(ProblemKind::SlowDisk, Severity::Warning)]);
        assert_eq!([with(2, 0, 0), with(30, WINDOW_MS + 1, 600_000)], [[], []]);
    }

    #[test]
    fn a_certificate_becomes_critical_when_it_expires() {
        let with = |left| findings(|status| status.stats.certificate_seconds = Some(left));
        assert_eq!(with(1), [(ProblemKind::Certificate, Severity::Warning)]);
        assert_eq!(with(-1), [(ProblemKind::CertificateExpired, Severity::Critical)]);
        let unusable = findings(|status| status.stats.certificate_error = Some("why".into()));
        assert_eq!(unusable, [(ProblemKind::CertificateUnusable, Severity::Warning)]);
    }

    #[test]
    fn connections_become_critical_when_a_client_is_rejected() {
        let with = |used, rejects| {
            findings(|status| {
                status.stats.host.connections =
                    Some(crate::report::host::Resource { used, max: 100 });
                status.stats.host.rejects_connections = rejects;
            })
        };
        assert_eq!(with(79, false), []);
        assert_eq!(with(80, false), [(ProblemKind::ManyConnections, Severity::Warning)]);
        assert_eq!(with(5, true), [(ProblemKind::ConnectionLimit, Severity::Critical)]);
    }
}
