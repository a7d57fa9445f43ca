//! Simulates the continuous backup of a cluster.
//!
//! Each member runs the production uploader, and all members share one faulty backup target.
//! `checkers/backups.rs` restores the uploaded data and compares it with the cluster's state.

mod target;
mod timers;
mod uploader;

use std::cell::RefCell;
use std::rc::Rc;

use raftwright_backup::Settings;
use raftwright_core::{Index, Time};

use crate::cluster::Cluster;
use crate::world::random::{pick, random_stream};
pub(crate) use target::{Bucket, Effect};
pub(crate) use uploader::Uploader;

/// How long the backup may take to catch up after the faults have ended, in upload intervals. The
/// limit is generous, because a checkpoint with tiny chunks needs many requests.
const CATCH_UP_INTERVALS: u64 = 400;

/// The backup settings and the backup target of a run.
#[derive(Clone, Debug)]
pub(crate) struct Backup {
    pub(crate) settings: Settings,
    pub(crate) bucket: Rc<RefCell<Bucket>>,
}

impl Backup {
    /// Draws the backup settings for a run whose election timeout is `t` milliseconds. The
    /// intervals and sizes are tiny, so that a run uploads many checkpoints.
    pub(crate) fn draw(seed: u64, t: u64) -> Self {
        let random = &mut random_stream(seed, "backup", 0);
        let checkpoint_ms = pick(random, [t, 2 * t, 5 * t]);
        let settings = Settings {
            retention_ms: pick(random, [1, 2 * t, 8 * t]),
            key: String::new(),
            interval_ms: pick(random, [t / 4, t]),
            audit_ms: pick(random, [t / 2, checkpoint_ms]),
            checkpoint_ms,
            checkpoint_bytes: pick(random, [4000, 1 << 20]),
            chunk_bytes: pick(random, [256, 1024, 8192]),
        };
        let bucket = Bucket::new(random_stream(seed, "target", 0), t);
        Self { settings, bucket: Rc::new(RefCell::new(bucket)) }
    }
}

impl Cluster {
    /// Checks the backup after the faults have ended. It must catch up with the log, upload nothing
    /// while the cluster is idle, and be restorable at every restore point.
    pub(crate) fn check_backup(&mut self) {
        let Some(Backup { settings, bucket }) = self.world.backup.clone() else { return };
        let give_up = self.world.time() + CATCH_UP_INTERVALS * settings.interval_ms;
        // Let the backup settle. The uploader's periodic audit has to detect objects that were
        // deleted from the target, and the latest changes need a checkpoint. The log entry that
        // hashes the state after a checkpoint can cause one more checkpoint.
        let settle_ms = 3 * (settings.checkpoint_ms + settings.audit_ms);
        self.run_until(self.world.time() + settle_ms);
        let last_change = self.world.checkers.last_change();
        self.await_backup(last_change, give_up + settle_ms);

        self.run_until(self.world.time() + settle_ms);
        self.await_backup(last_change, give_up + 2 * settle_ms);
        // From here on, an idle cluster must not create any more objects.
        let settled = bucket.borrow().created;
        self.run_until(self.world.time() + settle_ms);
        let is_idle = self.world.checkers.last_change() == last_change;
        if is_idle && bucket.borrow().created > settled {
            self.world
                .checkers
                .fail("backup rests", "the cluster is idle but still uploads objects".into());
        }
        self.world.checkers.check_whole_backup(&bucket.borrow(), last_change);
    }

    /// Runs the cluster until a leader reports that the backup is restorable up to `index` and that
    /// no checkpoint upload is in progress. Reports a violation if this does not happen by
    /// `give_up`.
    fn await_backup(&mut self, index: Index, give_up: Time) {
        loop {
            let mut reports = self.hosts.iter().filter_map(|host| host.backup_progress());
            let is_done =
                reports.any(|it| it.index >= index && it.is_restorable() && it.uploading.is_none());
            if is_done || !self.run_briefly() {
                return;
            }
            if self.world.time() > give_up {
                let reports =
                    Vec::from_iter(self.hosts.iter().filter_map(|it| it.backup_progress()));
                let what = format!("the backup did not catch up to entry {index}: {reports:?}");
                return self.world.checkers.fail("backup liveness", what);
            }
        }
    }
}
