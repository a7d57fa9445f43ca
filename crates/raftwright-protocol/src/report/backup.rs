//! The status of the continuous backup, which is part of a server's status report.

use serde::{Deserialize, Serialize};

/// Backup lag above which a problem is reported, in milliseconds.
const LAG_HIGH_MS: u64 = 30_000;

/// The status of the continuous backup on one server. Only the leader writes the backup, so other
/// servers report just the settings and the counters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BackupStatus {
    /// The backup target: a directory, or `s3://BUCKET/PREFIX`.
    pub target: String,
    /// Whether the backup's objects are encrypted.
    pub is_encrypted: bool,
    /// ID of the backup, which is also the name of its directory in the target.
    pub id: String,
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
}

impl BackupStatus {
    /// Returns the summary and details of a problem if the backup is failing or lags too far
    /// behind.
    #[must_use]
    pub fn problem(&self) -> Option<(String, String)> {
        let lag_ms = self.lag_ms?;
        let behind = format!("{} s behind", lag_ms / 1000);
        if !self.error.is_empty() {
            return Some((format!("backup failing, {behind}"), self.error.clone()));
        }
        let details = match (&*self.awaits_checkpoint, self.uploading) {
            ("", _) => {
                format!("uploads to {} cannot keep up with the rate of changes", self.target)
            }
            (why, None) => format!("{why}; the server is preparing a checkpoint"),
            (why, Some((done, total))) => {
                format!(
                    "{why}; uploading a checkpoint ({} of {} MiB done)",
                    done >> 20,
                    total >> 20
                )
            }
        };
        (lag_ms > LAG_HIGH_MS).then(|| (format!("backup {behind}"), details))
    }
}
