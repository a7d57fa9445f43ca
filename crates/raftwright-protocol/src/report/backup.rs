//! The state of the continuous backup, as a server reports it.

use serde::{Deserialize, Serialize};

/// Milliseconds by which a backup may be behind before that is a problem.
const LAG_HIGH_MS: u64 = 30_000;

/// State of the continuous backup at one server. Only the leader writes it; at the others, it has only the settings and
/// the counters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BackupStatus {
    /// The directory, or `s3://BUCKET/PREFIX`.
    pub target: String,
    /// The objects are encrypted.
    pub is_encrypted: bool,
    /// Id of the backup, which is its folder in the target.
    pub id: String,
    /// A restore would have all changes that are older than this many milliseconds. While no checkpoint of the target is
    /// known, it counts from the election of this leader. `None` unless this server writes the backup.
    pub lag_ms: Option<u64>,
    /// Last entry that a restore would have; 0 if that is unknown, or if there is none.
    pub index: u64,
    /// Date of the newest checkpoint in milliseconds since 1970; 0 if that is unknown, or if there is none.
    pub checkpoint_date_ms: u64,
    /// Reason why the newest changes cannot be restored before the next checkpoint is complete; empty if they can.
    pub awaits_checkpoint: String,
    /// Bytes of the checkpoint that is being uploaded: those that are done, and all.
    pub uploading: Option<(u64, u64)>,
    /// The error of the last attempt; empty if that has succeeded.
    pub error: String,
    /// Times that entries left the log before they were uploaded.
    pub gaps: u64,
    /// Bytes that were uploaded, after compression.
    pub uploaded_bytes: u64,
    /// Uploads, downloads, listings and removals. One of the last two may take several requests of S3.
    pub calls: u64,
}

impl BackupStatus {
    /// Returns the summary and the details of its problem, if it has one.
    #[must_use]
    pub fn problem(&self) -> Option<(String, String)> {
        let lag_ms = self.lag_ms?;
        let behind = format!("{} s behind", lag_ms / 1000);
        if !self.error.is_empty() {
            return Some((format!("backup fails, {behind}"), self.error.clone()));
        }
        let details = match (&*self.awaits_checkpoint, self.uploading) {
            ("", _) => format!("{} takes the changes more slowly than they come", self.target),
            (why, None) => format!("{why}; the server prepares a checkpoint"),
            (why, Some((done, total))) => {
                format!("{why}; {} of {} MiB of a checkpoint are uploaded", done >> 20, total >> 20)
            }
        };
        (lag_ms > LAG_HIGH_MS).then(|| (format!("backup {behind}"), details))
    }
}
