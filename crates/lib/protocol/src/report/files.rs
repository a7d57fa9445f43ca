//! The state of the files of a state machine that keeps its data in an LSM tree or a similar store.

use serde::{Deserialize, Serialize};

use super::problem::{MemberProblem, ProblemKind};

/// Backpressure is reported once it has been strong for this many milliseconds. A burst of writes
/// causes shorter backpressure in a healthy store.
const BACKPRESSURE_MS_MAX: u64 = 60_000;

/// What a state machine reports about its files. Whatever does not apply to it is zero, and the
/// counters start at zero when the server starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileStats {
    /// Number of value-log files.
    pub value_log_files: u64,
    /// Number of index files.
    pub index_files: u64,
    /// Size of the value-log files in bytes.
    pub value_log_bytes: u64,
    /// Size of the index files in bytes.
    pub index_bytes: u64,
    /// Size in bytes of the records that no read can see anymore.
    pub dead_bytes: u64,
    /// Bytes that the LSM compactions and value-log GCs that are due have to process.
    pub debt_bytes: u64,
    /// How much background work the applying thread does per byte that it writes, in percent. It is
    /// zero unless the background thread is behind or the disk is nearly full.
    pub backpressure_percent: u64,
    /// Number of steps of background work that the applying thread had to run or wait for.
    pub backpressure_steps: u64,
    /// Bytes that background work has written.
    pub rewritten_bytes: u64,
    /// Size of the cache's contents in bytes.
    pub cache_bytes: u64,
    /// Number of lookups that the cache has served.
    pub cache_hits: u64,
    /// Number of pages that were read from files, except by scans of the whole store.
    pub cache_misses: u64,
    /// The oldest revision to which this member can undo changes.
    pub undo_revision: u64,
    /// For how many milliseconds this member can at least undo changes.
    pub undo_ms: u64,
    /// Size in bytes of the files that are kept only to undo changes.
    pub undo_bytes: u64,
}

/// A state machine's [`FileStats`], and what its server has observed about the files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FilesStatus {
    /// What the state machine reports.
    #[serde(flatten)]
    pub stats: FileStats,
    /// How long the backpressure has been strong, in milliseconds. Zero if it is not.
    pub backpressure_ms: u64,
    /// Bytes that the scrub, the background scan for corruption, has verified since startup.
    pub scrubbed_bytes: u64,
    /// Milliseconds since the scrub last finished a pass over all files. `None` before the first
    /// pass has finished.
    pub scrub_age_ms: Option<u64>,
}

impl FilesStatus {
    /// Returns the problem if the backpressure has been strong for a long time.
    pub(super) fn problem(&self) -> Option<MemberProblem> {
        if self.backpressure_ms < BACKPRESSURE_MS_MAX {
            return None;
        }
        let details = format!(
            "writes have been slowed down for {} s, because LSM compaction and value-log GC are {} \
             MiB behind",
            self.backpressure_ms / 1000,
            self.stats.debt_bytes.div_ceil(1 << 20)
        );
        Some(MemberProblem::new(ProblemKind::Backpressure, "write backpressure", &details))
    }
}
