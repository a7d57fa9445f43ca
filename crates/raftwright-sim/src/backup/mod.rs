//! The continuous backup in a simulated cluster. Each member runs the production uploader against one faulty target, and
//! `checkers/backups.rs` restores what it writes.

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

/// Intervals of the uploader within which a backup must be complete once the faults have ended. A checkpoint of tiny
/// chunks takes many calls.
const CATCH_UP_INTERVALS: u64 = 400;

/// The backup of a run.
#[derive(Clone, Debug)]
pub(crate) struct Backup {
    pub(crate) settings: Settings,
    pub(crate) bucket: Rc<RefCell<Bucket>>,
}

impl Backup {
    /// Draws the settings of a run with this election timeout. They are tiny, so that a run has many checkpoints.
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
    /// Checks a backup after the end of the faults: it catches up, it rests while the cluster does, and all its points can
    /// be restored.
    pub(crate) fn check_backup(&mut self) {
        let Some(Backup { settings, bucket }) = self.world.backup.clone() else { return };
        let give_up = self.world.time() + CATCH_UP_INTERVALS * settings.interval_ms;
        // An audit finds what was removed, and the last changes get their checkpoint. So may a hash that follows it.
        let settle_ms = 3 * (settings.checkpoint_ms + settings.audit_ms);
        self.run_until(self.world.time() + settle_ms);
        let last_change = self.world.checkers.last_change();
        self.await_backup(last_change, give_up + settle_ms);

        self.run_until(self.world.time() + settle_ms);
        self.await_backup(last_change, give_up + 2 * settle_ms);
        let settled = bucket.borrow().created;
        self.run_until(self.world.time() + settle_ms);
        let is_idle = self.world.checkers.last_change() == last_change;
        if is_idle && bucket.borrow().created > settled {
            self.world.checkers.fail("backup rests", "an idle cluster uploads objects".into());
        }
        self.world.checkers.check_whole_backup(&bucket.borrow(), last_change);
    }

    /// Runs until a leader reports that a restore would have this entry, and that it uploads no checkpoint.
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
                let what = format!("the backup does not reach entry {index}: {reports:?}");
                return self.world.checkers.fail("backup liveness", what);
            }
        }
    }
}
