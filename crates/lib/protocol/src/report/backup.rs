//! The status of the continuous backup, which is part of a server's status report, and the problems
//! that it reveals.

use serde::{Deserialize, Serialize};

use super::problem::{MemberProblem, ProblemKind};
use crate::backup::{BackupConfig, BackupState, LocalBackup, VerifiedPoint};

/// Backup lag above which a problem is reported, in milliseconds. The limit is at least
/// [`LAG_HIGH_INTERVALS`] upload intervals.
const LAG_HIGH_MS: u64 = 30_000;
const LAG_HIGH_INTERVALS: u64 = 2;

/// The status of the continuous backup on one server.
///
/// The fields up to `age_ms` come from the replicated state, so every member reports them. The
/// fields from `lag_ms` on come from the uploader, which only the leader runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BackupStatus {
    /// The cluster's configuration, or `None` if the cluster has no backup.
    pub config: Option<BackupConfig>,
    /// ID of the backup, which is also the name of its directory in the target. Empty until the
    /// backup has started.
    pub id: String,
    /// The newest point for which everything that a restore needs was read back from the target.
    pub verified: Option<VerifiedPoint>,
    /// The age of the verified point: for how many milliseconds the oldest change that the point
    /// lacks has been waiting. Zero if the point lacks no change.
    pub age_ms: u64,
    /// The settings that this server was started with.
    pub local: LocalBackup,
    /// Whether this server is the leader, and so responsible for the backup.
    pub is_leader: bool,
    /// Why this server could not write the backup as the leader. Empty if there is no known reason.
    pub takeover_error: String,
    /// Why the leader does not adopt the members' settings. Empty on other servers.
    #[serde(rename = "refusal")]
    pub rejection: String,
    /// How far the backup lags behind, in milliseconds. A restore would contain all changes that
    /// are older than this.
    ///
    /// While no checkpoint is known to exist in the target, the lag is measured from this leader's
    /// election. `None` if this server is not writing the backup.
    pub lag_ms: Option<u64>,
    /// Index of the last entry that a restore would contain. Zero if there is none, or if it is
    /// unknown.
    pub index: u64,
    /// Time of the newest checkpoint, in milliseconds since the Unix epoch. Zero if there is none,
    /// or if it is unknown.
    pub checkpoint_date_ms: u64,
    /// If the newest changes cannot be restored until the next checkpoint is complete, the reason
    /// why. Otherwise empty.
    pub awaits_checkpoint: String,
    /// Progress of the current checkpoint upload, as uploaded bytes and total bytes.
    pub uploading: Option<(u64, u64)>,
    /// The error from the last attempt. Empty if the last attempt succeeded.
    pub error: String,
    /// Number of times that entries were removed from the log before they had been uploaded.
    pub gaps: u64,
    /// Number of bytes uploaded, after compression.
    pub uploaded_bytes: u64,
    /// Number of uploads, downloads, listings and deletions. A listing or a deletion may need
    /// several S3 requests.
    pub calls: u64,
    /// What the uploader is replacing because it was missing or corrupt. Usually empty.
    pub repairing: String,
    /// Number of missing or corrupt objects that the uploader has found.
    pub bad_objects: u64,
    /// Something that needs attention although the backup works, such as an object that another
    /// cluster wrote. Usually empty.
    pub warning: String,
    /// Whether the target forbids deletions.
    pub is_append_only: bool,
}

impl BackupStatus {
    /// Returns the status that follows from the replicated state at the cluster time `time_ms`, on a
    /// server with the settings `local`.
    #[doc(hidden)]
    #[must_use]
    pub fn new(state: &BackupState, local: &LocalBackup, time_ms: u64) -> Self {
        Self {
            config: state.config.clone(),
            id: state.id().map(|id| format!("{id:016x}")).unwrap_or_default(),
            verified: state.verified,
            age_ms: state.unverified_since_ms.map_or(0, |since| time_ms.saturating_sub(since)),
            local: local.clone(),
            ..Self::default()
        }
    }

    /// Adds the fields that the uploader has reported in `upload`.
    pub(super) fn with_upload(self, upload: Self) -> Self {
        let Self {
            config, id, verified, age_ms, local, is_leader, takeover_error, rejection, ..
        } = self;
        Self { config, id, verified, age_ms, local, is_leader, takeover_error, rejection, ..upload }
    }

    /// Returns why the leader is not writing the backup, if this server is that leader.
    #[must_use]
    pub fn failure(&self) -> Option<&str> {
        let takeover_error = self.is_leader.then_some(&self.takeover_error);
        let mut errors = [Some(&self.error), takeover_error].into_iter().flatten();
        errors.find(|error| !error.is_empty()).map(String::as_str)
    }

    /// Returns the age of the verified point above which a problem is reported, in milliseconds. It
    /// allows for a change to be uploaded late, and then to be read back.
    #[must_use]
    pub fn age_limit_ms(&self) -> u64 {
        self.lag_limit_ms().saturating_mul(2)
    }

    fn lag_limit_ms(&self) -> u64 {
        let interval_ms = self.config.as_ref().map_or(0, |config| config.interval_ms);
        LAG_HIGH_MS.max(interval_ms.saturating_mul(LAG_HIGH_INTERVALS))
    }

    /// Returns the problems of the backup. Those of the whole cluster are reported only by the
    /// leader, so that they appear once.
    pub(super) fn problems(&self) -> Vec<MemberProblem> {
        let unless_empty = |kind, summary, details: &str| {
            (!details.is_empty()).then(|| MemberProblem::new(kind, summary, details))
        };
        let rejected =
            if self.config.is_some() { "backup change refused" } else { "backup not started" };
        let takeover_error = if self.is_leader { "" } else { &self.takeover_error };
        let problems = [
            self.upload_problem(),
            self.verification_problem(),
            unless_empty(ProblemKind::BackupRejected, rejected, &self.rejection),
            unless_empty(ProblemKind::BackupRepair, "backup under repair", &self.repairing),
            unless_empty(ProblemKind::BackupWarning, "backup needs attention", &self.warning),
            unless_empty(ProblemKind::BackupTakeover, "cannot take over backup", takeover_error),
            self.settings_problem(),
        ];
        problems.into_iter().flatten().collect()
    }

    /// Returns a problem if the backup is failing or lags too far behind.
    fn upload_problem(&self) -> Option<MemberProblem> {
        let behind = self.lag_ms.map(|lag_ms| format!("{} s behind", lag_ms / 1000));
        let (summary, details) = match (self.failure(), behind) {
            (Some(error), Some(behind)) => (format!("backup failing, {behind}"), error.into()),
            (Some(error), None) => {
                ("backup failing".into(), format!("the leader cannot upload: {error}"))
            }
            (None, Some(behind)) if self.lag_ms > Some(self.lag_limit_ms()) => {
                let slow = "the uploads cannot keep up with the rate of changes";
                (format!("backup {behind}"), self.describe_checkpoint().unwrap_or(slow.into()))
            }
            (None, _) => return None,
        };
        Some(MemberProblem::new(ProblemKind::Backup, &summary, &details))
    }

    /// Describes the checkpoint that the backup is waiting for, if any.
    fn describe_checkpoint(&self) -> Option<String> {
        let why = Some(&self.awaits_checkpoint).filter(|why| !why.is_empty())?;
        Some(match self.uploading {
            None => format!("{why}; the server is preparing a checkpoint"),
            Some((done, total)) => {
                let (done, total) = (done >> 20, total >> 20);
                format!("{why}; uploading a checkpoint ({done} of {total} MiB done)")
            }
        })
    }

    /// Returns a problem if there is no verified point, or if it is too old.
    fn verification_problem(&self) -> Option<MemberProblem> {
        if !self.is_leader || self.age_ms <= self.age_limit_ms() {
            return None;
        }
        let seconds = self.age_ms / 1000;
        let lacks = match self.verified {
            None => format!("no point has been known to be restorable for {seconds} s"),
            Some(point) => format!(
                "the newest verified point, entry {}, lacks the changes of the last {seconds} s",
                point.index
            ),
        };
        let is_working = self.failure().is_none();
        let (summary, details) = match self.describe_checkpoint().filter(|_| is_working) {
            Some(progress) if self.verified.is_none() && self.uploading.is_some() => {
                ("backup still uploading", format!("{lacks}; {progress}"))
            }
            Some(progress) => ("backup not verified", format!("{lacks}; {progress}")),
            None => ("backup not verified", lacks),
        };
        Some(MemberProblem::new(ProblemKind::BackupUnverified, summary, &details))
    }

    /// Returns a problem if this server has a backup target, but not the cluster's configuration, or
    /// if it asks to turn the backup off.
    fn settings_problem(&self) -> Option<MemberProblem> {
        let cluster = self.config.as_ref()?;
        let differences = match &self.local {
            LocalBackup::Unset => return None,
            LocalBackup::Off => vec![format!("--backup off instead of {}", cluster.target)],
            LocalBackup::On { config, .. } => {
                let pairs = describe_settings(config).into_iter().zip(describe_settings(cluster));
                let differing = pairs.filter(|(own, other)| own != other);
                differing
                    .map(|((name, own), (_, other))| format!("{name} {own} instead of {other}"))
                    .collect()
            }
        };
        let details = format!(
            "it has {}; a change takes effect when all voters have it",
            differences.join(", and ")
        );
        let kind = ProblemKind::BackupSettings;
        (!differences.is_empty())
            .then(|| MemberProblem::new(kind, "backup settings differ", &details))
    }
}

/// Returns the name and the value of each setting.
fn describe_settings(config: &BackupConfig) -> [(&'static str, String); 4] {
    let BackupConfig { target, key, retention_ms, interval_ms } = config;
    let duration = |ms: u64| {
        let units = [(3_600_000, "h"), (60_000, "m"), (1000, "s")].into_iter();
        let mut whole = units.filter(|(unit_ms, _)| ms.is_multiple_of(*unit_ms));
        let (unit_ms, unit) = whole.next().unwrap_or((1, "ms"));
        format!("{}{unit}", ms / unit_ms)
    };
    [
        ("the target", target.clone()),
        ("the key", if key.is_empty() { "(none)".into() } else { key.clone() }),
        ("the retention", duration(*retention_ms)),
        ("the interval", duration(*interval_ms)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(interval_ms: u64) -> BackupConfig {
        BackupConfig { target: "/a".into(), key: "0b".into(), retention_ms: 7_200_000, interval_ms }
    }

    /// Returns the problems of a leader whose backup is healthy except for `change`.
    fn problems(change: impl FnOnce(&mut BackupStatus)) -> Vec<String> {
        let mut status = BackupStatus {
            config: Some(config(1000)),
            local: LocalBackup::On { config: config(1000), is_plain_text_wanted: false },
            verified: Some(VerifiedPoint { index: 7, ..VerifiedPoint::default() }),
            is_leader: true,
            lag_ms: Some(0),
            ..BackupStatus::default()
        };
        change(&mut status);
        status.problems().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn differing_settings_are_named() {
        let config = BackupConfig { key: String::new(), ..config(500) };
        let local = LocalBackup::On { config, is_plain_text_wanted: false };
        let expected = "backup settings differ: it has the key (none) instead of 0b, and the \
                        interval 500ms instead of 1s; a change takes effect when all voters have it";
        assert_eq!(problems(|status| status.local = local), [expected]);
    }

    #[test]
    fn the_limits_grow_with_the_interval() {
        let late = |interval_ms| {
            problems(|status| {
                (status.config, status.local) = (Some(config(interval_ms)), LocalBackup::Unset);
                (status.lag_ms, status.age_ms) = (Some(61_000), 61_000);
            })
        };
        assert!(late(1000)[0].starts_with("backup 61 s behind"));
        assert!(late(1000)[1].contains("entry 7, lacks the changes of the last 61 s"));
        assert!(late(60_000).is_empty());
    }

    #[test]
    fn a_long_first_upload_shows_its_progress() {
        let found = problems(|status| {
            (status.verified, status.age_ms) = (None, 90_000);
            (status.awaits_checkpoint, status.uploading) = ("new".into(), Some((1 << 20, 9 << 20)));
        });
        assert!(found[0].starts_with("backup still uploading"), "{found:?}");
        assert!(found[0].ends_with("(1 of 9 MiB done)"), "{found:?}");
    }

    #[test]
    fn a_failed_check_is_a_failing_backup_only_on_the_leader() {
        let failed = |is_leader| {
            problems(|status| {
                (status.is_leader, status.lag_ms) = (is_leader, None);
                status.takeover_error = "why".into();
            })
        };
        assert_eq!(failed(true), ["backup failing: the leader cannot upload: why"]);
        assert_eq!(failed(false), ["cannot take over backup: why"]);
    }
}
