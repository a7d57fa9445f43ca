//! Derives the configuration and the limits of the simulated servers from a run's settings. Many
//! runs use very small limits, so that a short run reaches them.

use raftwright_core::{Config, NodeId, Random};
use raftwright_log::Options;
use raftwright_replica::replica::{Limits, SnapshotLimits};
use raftwright_replica::sessions::{self, Sessions};
use raftwright_store::StorageOptions;

use super::{RunSettings, SEGMENT_BYTES_MIN};
use crate::world::random::pick;

impl RunSettings {
    /// Returns the configuration of the Raft core for a member of this simulation run.
    pub(crate) fn core_config(&self, id: NodeId) -> Config {
        let config = Config {
            election_timeout: self.t,
            heartbeat_interval: self.heartbeat,
            join_timeout: 8 * self.t,
            ..Config::new(id)
        };
        if !self.tight {
            return config;
        }
        let (append_bytes_max, tail_bytes_max, inflight_appends_max) = self.window;
        let inflight_bytes_max = 2 * append_bytes_max.max(300);
        Config {
            append_bytes_max,
            inflight_bytes_max,
            inflight_appends_max,
            tail_bytes_max,
            ..config
        }
    }

    /// Returns the limits of the replicas in this simulation run.
    pub(crate) fn replica_limits(&self) -> Limits {
        let mut snapshots = self.snapshots.unwrap_or(SnapshotLimits::every(u64::MAX));
        snapshots.interval_ms = if self.snapshots.is_some() { 10 * self.t } else { u64::MAX };
        // Without a database, this only limits how long a shutdown waits for its snapshot.
        let commit_interval = self.commit_interval.unwrap_or(self.t / 10);
        let verify_interval = self.verify_interval;
        let mut usual = Limits { snapshots, commit_interval, verify_interval, ..Limits::default() };
        usual.compares_copies = self.compares_copies;
        if self.few_sessions {
            usual.key_table_bytes_max = 2048;
        }
        if !self.tight {
            return usual;
        }
        Limits {
            uncommitted_bytes_max: 4096,
            unapplied_entries_max: 64,
            apply_bytes_max: 400,
            reserved_log_bytes: 16 * 1024,
            entry_room_min: 1024,
            ..usual
        }
    }

    /// Returns the options for the servers' logs. Segments are small, so that a run uses many of
    /// them.
    pub(crate) const fn log_options(&self, seed: u64) -> Options {
        let (bytes, max) = (SEGMENT_BYTES_MIN, self.segment_bytes_max);
        Options { segment_bytes_start: bytes, segment_bytes_max: max, spares: 2, seed: Some(seed) }
    }

    /// Draws the store's size options for one startup of a server, or returns `None` if this run's
    /// stores use no files.
    ///
    /// The sizes are so small that a few commands fill a page, a memtable or a value-log file.
    pub(crate) fn draw_storage(
        &self,
        may_compress: bool,
        random: &mut Random,
    ) -> Option<StorageOptions> {
        self.has_files.then(|| StorageOptions {
            cache_bytes: pick(random, [0, 0, 2000, 1 << 20]),
            memtable_bytes: pick(random, [150, 300, 800, 3000]),
            page_bytes: pick(random, [1, 100, 1000]),
            compresses: random.below(2) == 0 && may_compress,
        })
    }

    /// Returns an empty table of client sessions. All replicas use the same limits.
    pub(crate) fn empty_session_table(&self) -> Sessions {
        if !self.few_sessions {
            return Sessions::default();
        }
        let few = sessions::Limits { sessions_max: 3, answer_bytes_max: 600 };
        Sessions::with_limits(few, few)
    }
}
