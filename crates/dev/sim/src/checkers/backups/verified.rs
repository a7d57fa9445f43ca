//! Checks that the verified point can be restored, when it is committed and after each deletion.
//!
//! The only excuse is a tampering that the leader could not know when it proposed the point: the
//! object was harmed after an uploader had read it, or it was planted, and the leader's uploader has
//! not seen it since. The checker does not guess whether such a tampering is the cause of a failure.
//! It undoes exactly those tamperings, and the restore must then succeed.
//!
//! If the point has a spare, the restore must also succeed without any one chunk or manifest.

use std::collections::BTreeSet;

use raftwright_backup::Until;
use raftwright_core::{Term, Time};
use raftwright_protocol::backup::VerifiedPoint;

use super::Folder;
use crate::backup::{Bucket, Tampering, View};
use crate::checkers::{CheckResult, Checkers};

/// A verified point that a leader has proposed.
#[derive(Clone, Debug)]
pub(crate) struct Claim {
    pub(crate) term: Term,
    pub(crate) point: VerifiedPoint,
    /// The numbers of the tamperings that the leader's uploader knew at that time.
    pub(crate) known: BTreeSet<u64>,
}

impl Checkers {
    /// Checks the verified point, if the cluster has one.
    pub(super) fn check_verified_point(&mut self, bucket: &Bucket) {
        let backups = &self.backups;
        let point = backups.state.verified.filter(|_| !backups.skips_restores);
        let (Some(point), Some(folder)) = (point, backups.current()) else { return };
        let known = backups.claim.as_ref().map(|claim| claim.known.clone()).unwrap_or_default();
        let is_excused = |it: &Tampering| it.may_surprise() && !known.contains(&it.number);
        let (target, key) = (&folder.config.target, &folder.config.key);

        let view = View::undoing(bucket, target, key, is_excused);
        let mut result = self.check_point_and_spare(&view, &folder, point);
        if result.is_ok() && bucket.has_copy_in(&folder.name()) {
            let is_undone = |it: &Tampering| is_excused(it) || it.original.is_none();
            let view = View::undoing(bucket, target, key, is_undone);
            let own = self.restore_exactly(&view, &folder, point);
            result = own.map_err(|what| format!("without the objects of the copy, {what}"));
        }
        self.backups.count(if point.has_spare {
            "point with a spare"
        } else {
            "point without a spare"
        });
        let tampered = || Vec::from_iter(bucket.tampered.iter().filter(|(_, it)| !is_excused(it)));
        let explain = |what| {
            let names = Vec::from_iter(tampered().into_iter().map(|(name, _)| name));
            format!("{what}; the leader should have known about {names:?}")
        };
        self.record_result("backup verified", result.map_err(explain));
    }

    /// Checks without any excuse that the verified point and its spare can be restored from the
    /// objects that were created at the time `since` or later.
    pub(crate) fn check_intact_backup(&mut self, bucket: &Bucket, since: Time) -> CheckResult {
        let current = self.backups.state.verified.zip(self.backups.current());
        let (point, folder) = current.ok_or("there is no verified point")?;
        let view = View::new(bucket, &folder.config.target, &folder.config.key);
        self.check_point_and_spare(&view.without(|_, at| at < since), &folder, point)
    }

    fn check_point_and_spare(
        &mut self,
        view: &View<'_>,
        folder: &Folder,
        point: VerifiedPoint,
    ) -> CheckResult {
        self.restore_exactly(view, folder, point)?;
        if !point.has_spare {
            return Ok(());
        }
        let mut used = view.reads.take();
        used.retain(|name| name.contains("/chunks/"));
        used.insert(format!("{}/checkpoints/{:010}", folder.id, point.checkpoint));
        // Usually the restore can do without all of them at once, which saves many restores.
        let spare = view.without(|name, _| used.contains(name));
        if self.restore_exactly(&spare, folder, point).is_ok() {
            return Ok(());
        }
        for lost in used {
            let result = self.restore_exactly(&view.without(|name, _| name == lost), folder, point);
            result.map_err(|what| format!("without {lost}, {what}"))?;
        }
        Ok(())
    }

    fn restore_exactly(
        &mut self,
        view: &View<'_>,
        folder: &Folder,
        point: VerifiedPoint,
    ) -> CheckResult {
        let restored = self.restore_and_compare(view, &folder.id, Until::Index(point.index))?;
        let report = restored.map_err(|error| format!("{point:?} cannot be restored: {error}"))?;
        if report.point.at.index.0 != point.index {
            return Err(format!("a restore of {point:?} stopped at {:?}", report.point));
        }
        Ok(())
    }
}
