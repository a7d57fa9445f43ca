//! Simulates the continuous backup of a cluster.
//!
//! Each member runs the production uploader (`uploader.rs`) against one faulty object store
//! (`target.rs`, `bucket.rs`). The members can have different settings (`operator.rs`) and wrong
//! wall clocks (`clocks.rs`), and a copy of the cluster can write to the same backup (`copy.rs`).
//!
//! `checkers/backups/` restores the uploaded data and compares it with the cluster's state.
//! `final_tests.rs` checks the backup after the faults have ended.

mod bucket;
mod clocks;
mod copy;
mod final_tests;
mod operator;
mod target;
mod timers;
mod uploader;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use raftwright_backup::{Error, Progress, Settings};
use raftwright_core::{Random, Time};
use raftwright_protocol::backup::BackupConfig;
use raftwright_protocol::fill;
use raftwright_protocol::report::backup::BackupStatus;

use crate::faults::{FaultKind, RunSettings};
use crate::schedule::Schedule;
use crate::world::World;
use crate::world::clock::ScheduledEvent;
use crate::world::random::{pick, random_stream};
pub(crate) use bucket::{Bucket, Effect, Tampering, View, Write, folder_of};
use clocks::WallClocks;
pub(crate) use clocks::{SKEW_MS, true_date};
use operator::{Operator, Setup};
use target::Store;
pub(crate) use uploader::Uploader;

/// The backup settings and the object store of a run.
#[derive(Debug)]
pub(crate) struct Backup {
    /// The configuration that the operator intends at the start of the run.
    first_config: BackupConfig,
    /// The uploader's settings. The retention and the interval come from the configuration instead.
    sizes: Settings,
    store: Rc<RefCell<Store>>,
    operator: Operator,
    pub(crate) clocks: WallClocks,
    random: Random,
    /// Gives the uploaders of a copy of the cluster other random numbers than the original's.
    salt: u64,
}

impl Backup {
    /// Draws the backup settings of a run. The intervals and sizes are tiny, so that a run uploads
    /// many checkpoints.
    pub(crate) fn draw(seed: u64, run: &RunSettings) -> Self {
        let (mut random, t) = (random_stream(seed, "backup", 0), run.t);
        let mut sizes = Settings {
            retention_ms: pick(&mut random, [1, 2 * t, 8 * t]),
            interval_ms: pick(&mut random, [t / 4, t]),
            audit_ms: pick(&mut random, [t / 2, t, 2 * t]),
            checkpoint_ms: pick(&mut random, [t, 2 * t, 5 * t]),
            checkpoint_bytes: pick(&mut random, [4000, 1 << 20]),
            chunk_bytes: pick(&mut random, [256, 1024, 8192]),
        };
        let forbids_deletions = random.below(8) == 0;
        if forbids_deletions {
            // All chunks are then replaced once per period, and the test waits for three periods.
            (sizes.checkpoint_ms, sizes.audit_ms) = (2 * t, t / 2);
        }
        let first_config = BackupConfig {
            target: "/a".into(),
            key: pick(&mut random, ["", "k1", "k1"]).into(),
            retention_ms: sizes.retention_ms,
            interval_ms: sizes.interval_ms,
        };

        // These schedules forbid the elections that restarts and mistakes cause.
        let checks_timing = matches!(
            run.schedule,
            Schedule::SlowNotDown | Schedule::SlowLeaderDisk | Schedule::FullWindow
        );
        let is_busy = !checks_timing && random.below(2) == 0;
        let mut mistakes = BTreeMap::new();
        for host in 0..run.initial_members + run.joiners {
            if is_busy && random.below(5) == 0 {
                mistakes.insert(host, Setup::draw_other(&first_config, &mut random));
            }
        }
        let intended = Setup::of(first_config.clone());
        let store = Store::new(random_stream(seed, "target", 0), t, forbids_deletions);
        Self {
            first_config,
            sizes,
            store: Rc::new(RefCell::new(store)),
            operator: Operator { intended, mistakes, running: BTreeMap::new(), is_busy },
            clocks: WallClocks::draw(&mut random, t),
            random,
            salt: 0,
        }
    }
}

impl World {
    /// Prepares the checkers and the operator, if the run has a backup.
    pub(crate) fn start_backup(&mut self) {
        let Some(backup) = &self.backup else { return };
        // Monotonic clocks that drift or jump make the cluster time contradict the wall clocks too.
        self.checkers.backups.has_right_clocks = backup.clocks.are_right()
            && self.settings.skew == 0
            && !self.settings.faults.contains(&FaultKind::ClockJump);
        if backup.operator.is_busy {
            self.clock.schedule_after(2 * self.settings.t, ScheduledEvent::OperateBackup);
        }
    }

    /// Checks the backup entries that were committed since the last call. Then applies the writes
    /// that have reached the object store, and checks the backup after each one.
    fn advance_target(&mut self) {
        let Some(store) = self.backup.as_ref().map(|it| Rc::clone(&it.store)) else { return };
        let store = &mut *store.borrow_mut();
        store.has_faults = !self.faults_ended;
        for fault in store.faults.drain(..) {
            self.count_backup_fault(fault);
        }
        self.checkers.check_backup_entries(&store.bucket);
        while let Some(write) = store.bucket.advance(self.clock.now()) {
            let who = if write.is_by_copy { "a copy of the cluster" } else { "the cluster" };
            self.trace(format_args!("backup: {who} {}", write.effect));
            self.checkers.check_backup_write(&store.bucket, &write);
        }
    }

    fn count_backup_fault(&mut self, fault: &'static str) {
        self.trace(format_args!("backup fault: {fault}"));
        *self.injected_faults.kinds.entry(fault).or_default() += 1;
    }
}

/// Returns the part of a member's status that comes from its uploader, at its time `now`.
pub(crate) fn upload_status(progress: &Progress, now: Time) -> BackupStatus {
    fill!(BackupStatus {
        lag_ms: Some((i128::from(now.0) - progress.complete_at_ms).try_into().unwrap_or(0)),
        error: progress.error().map(Error::to_string).unwrap_or_default(),
        awaits_checkpoint: progress.awaits_checkpoint.clone().unwrap_or_default(),
        repairing: progress.repairing.clone().unwrap_or_default(),
        warning: progress.warning.clone().unwrap_or_default(),
    })
}
