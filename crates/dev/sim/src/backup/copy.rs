//! Lets a copy of the cluster write to the cluster's backup.
//!
//! A run depends only on its plan, so a second run of the same plan is an exact copy of the cluster
//! at any moment. The copy is restarted, and then commits its own entries and uploads them with the
//! production code. Its writes are replayed in the original's bucket in one of two ways:
//!
//! - At their own times, as if the disks had been cloned for a staging cluster.
//! - All at once, after which the original is restarted. The original then looks like a cluster
//!   whose machines were all reset to an earlier state.
//!
//! The copy does not see the original's later objects, so it is more harmful than a real one, which
//! would soon move to another folder.

use std::rc::Rc;

use raftwright_core::Time;

use super::bucket::{Effect, folder_of};
use crate::cluster::Cluster;
use crate::faults::RunSettings;
use crate::world::random::random_stream;

/// One run in this many has a copy, provided that its backup has a verified point in time.
const COPY_ONE_IN: u64 = 4;

impl Cluster {
    /// In some runs, runs a part of the fault phase and then starts a copy of the cluster.
    pub(crate) fn copy_cluster_sometimes(&mut self) {
        let random = &mut random_stream(self.world.plan.seed, "copy", 0);
        let is_busy = self.world.backup.as_ref().is_some_and(|backup| backup.operator.is_busy);
        if self.world.backup.is_none() || random.below(COPY_ONE_IN) > 0 {
            return;
        }
        let (t, end) = (self.world.settings.t, Time(self.world.settings.fault_phase));
        self.run_until(Time(random.below(end.0)));
        while self.world.checkers.backups.state.verified.is_none() {
            if self.world.time() >= end || !self.run_briefly() {
                return;
            }
        }
        let Some(folder) = self.world.checkers.backups.current_folder() else { return };
        let effects = self.run_copy(t + random.below(5 * t));

        let (now, is_reset) = (self.world.time(), is_busy && random.below(2) == 0);
        let Some(backup) = &self.world.backup else { return };
        for (at, mut effect) in effects {
            // A copy that has moved to another folder is just another cluster.
            match &mut effect {
                Effect::Create(name, _) if folder_of(name) != folder => continue,
                Effect::Create(..) => {}
                Effect::Remove(names) => names.retain(|name| folder_of(name) == folder),
            }
            backup.store.borrow_mut().bucket.send(if is_reset { now } else { at }, effect, true);
        }
        self.world.count_backup_fault(if is_reset { "cluster reset" } else { "cluster copied" });
        if is_reset {
            self.blackout();
        }
    }

    /// Runs a copy of the cluster for `length` milliseconds, and returns its writes.
    fn run_copy(&mut self, length: u64) -> Vec<(Time, Effect)> {
        let (plan, now) = (&self.world.plan, self.world.time());
        let mut copy = Self::new(plan, RunSettings::draw(plan), false);
        copy.world.checkers.backups.skips_restores = true;
        copy.run_until(now);
        copy.blackout();
        let Some(backup) = &mut copy.world.backup else { return Vec::new() };
        backup.salt = 1;
        let store = Rc::clone(&backup.store);
        copy.end_all_faults();
        store.borrow_mut().bucket.start_recording();
        copy.run_until(now + length);

        if let Some(violation) = copy.world.checkers.violation() {
            self.world.checkers.fail(violation.checker, format!("in a copy: {}", violation.what));
        }
        store.borrow_mut().bucket.recording.take().unwrap_or_default()
    }
}
