//! Checks the guarantees of the continuous backup.
//!
//! - `backup verified` (`verified.rs`): the verified point that the cluster has committed can be
//!   restored.
//! - `backup restores` (`restores.rs`): every restore returns the right state or a justified error.
//! - `backup keeps`: no restore point is deleted before its retention period has passed.
//! - `backup settings`: the configuration changes only as the members' settings allow, and every
//!   object has the target and the key of the configuration.
//! - `backup trusts`: the cluster deletes no foreign object, and leaves a backup only for a reason.
//!
//! The checkers follow the backup entries in the committed log, and every write to the bucket.

mod restores;
mod verified;

use std::collections::BTreeMap;

use raftwright_core::{Index, LogId};
use raftwright_protocol::backup::{
    BackupChange, BackupConfig, BackupStart, BackupState, LocalBackup,
};
use raftwright_protocol::payload::Payload;

use super::commits::is_quorum;
use super::{CheckResult, Checkers, NamedCheckResult};
use crate::backup::{Bucket, Effect, Write, folder_of};
pub(crate) use verified::Claim;

#[derive(Debug, Default)]
pub(crate) struct BackupChecker {
    /// The replicated state after the entry `scanned`. Only the backup entries are applied to it.
    pub(crate) state: BackupState,
    scanned: Index,
    /// Index of the last committed command that is not a keep-alive.
    pub(crate) last_write: Index,
    /// Whether any committed configuration had a key, since the last one without a key.
    was_encrypted: bool,
    /// All settings with which each host was ever started.
    settings: BTreeMap<usize, Vec<LocalBackup>>,
    /// The backups that the cluster has started, by the full names of their folders.
    folders: BTreeMap<String, Folder>,
    /// The verified points that were proposed, and are not known to be committed.
    pub(crate) claims: Vec<Claim>,
    /// The proposal of the committed verified point.
    claim: Option<Claim>,
    /// The highest cluster time that an uploader has seen.
    time_ms: u64,
    /// Whether a restore by date has no reason to doubt the clocks.
    pub(crate) has_right_clocks: bool,
    /// Set for a copy of the cluster, whose history has already been checked.
    pub(crate) skips_restores: bool,
    /// How often the run reached each backup-related situation. These are not
    /// [probes](crate::Probe), because runs without a backup must be able to reach every probe.
    pub(crate) reached: BTreeMap<&'static str, u64>,
}

/// One backup that the cluster has started.
#[derive(Clone, Debug, Default)]
struct Folder {
    id: String,
    /// The configuration, with the shortest retention period that the backup has had.
    config: BackupConfig,
    /// The oldest and the newest restore point after the last checked write.
    restorable: Option<(Index, Index)>,
    /// The restore points up to this index have been checked.
    checked_through: u64,
}

impl Folder {
    fn name(&self) -> String {
        format!("{}/{}", self.config.target, self.id)
    }
}

impl BackupChecker {
    pub(crate) fn count(&mut self, situation: &'static str) {
        *self.reached.entry(situation).or_default() += 1;
    }

    pub(crate) fn note_time(&mut self, time_ms: u64) {
        self.time_ms = self.time_ms.max(time_ms);
    }

    pub(crate) fn note_settings(&mut self, host: usize, local: &LocalBackup) {
        self.settings.entry(host).or_default().push(local.clone());
    }

    /// Returns the full name of the folder that the cluster is writing to.
    pub(crate) fn current_folder(&self) -> Option<String> {
        Some(format!("{}/{:016x}", self.state.config.as_ref()?.target, self.state.id()?))
    }

    fn current(&self) -> Option<Folder> {
        self.folders.get(&self.current_folder()?).cloned()
    }

    /// Returns `true` if the cluster has left its last backup to a copy, and it still has a
    /// checkpoint.
    pub(crate) fn has_left_a_copy(&self, bucket: &Bucket) -> bool {
        let left = self.state.current.as_ref().and_then(|it| it.abandoned.as_ref());
        left.filter(|left| left.has_other_changes).is_some_and(|left| {
            let checkpoints = format!("/{:016x}/checkpoints/0", left.id);
            bucket.objects().keys().any(|name| name.contains(&checkpoints))
        })
    }
}

impl Checkers {
    /// Checks the backup entries that were committed since the last call.
    pub(crate) fn check_backup_entries(&mut self, bucket: &Bucket) {
        let (claim, mut has_new_claim) = (self.backups.state.verified, false);
        while let Ok(entry) = self.committed_entry(self.backups.scanned.next()) {
            let at = LogId { term: entry.term, index: entry.index };
            let payload = Payload::decode(entry.kind, &entry.payload);
            self.backups.scanned = at.index;
            match payload {
                Ok(Payload::Command { .. }) => self.backups.last_write = at.index,
                Ok(Payload::Backup { change, time_ms })
                    if !self.backups.state.reflects(&change) =>
                {
                    let result = self.check_backup_entry(bucket, at, &change);
                    self.record_named_result(result);
                    self.backups.state.apply(*change, at, time_ms, Index(0));
                    has_new_claim = self.backups.state.verified != claim;
                }
                _ => {}
            }
        }
        if has_new_claim {
            self.check_verified_point(bucket);
        }
    }

    fn check_backup_entry(
        &mut self,
        bucket: &Bucket,
        at: LogId,
        change: &BackupChange,
    ) -> NamedCheckResult {
        let text = format!("backup: entry {at} is {change:?}");
        self.observer.record_event(|| crate::trace::TraceEvent::Note(text));
        match change {
            BackupChange::Configure(config) => self
                .check_configuration(at.index, config.as_ref())
                .map_err(|what| ("backup settings", what)),
            BackupChange::Start(start) => {
                self.check_start(bucket, start).map_err(|what| ("backup trusts", what))
            }
            BackupChange::AddWriter { .. } | BackupChange::Verify { point: None, .. } => Ok(()),
            BackupChange::Verify { point: Some(point), .. } => {
                let claims = &mut self.backups.claims;
                claims.retain(|claim| claim.term >= at.term);
                let found = claims.iter().position(|it| (it.term, it.point) == (at.term, *point));
                self.backups.claim = found.map(|position| claims.remove(position));
                Ok(())
            }
        }
    }

    /// Checks that enough voters have been started with a new configuration.
    fn check_configuration(&mut self, index: Index, config: Option<&BackupConfig>) -> CheckResult {
        let memberships = self.committed_configurations(index)?;
        let (_, membership) = memberships.last().ok_or("the membership is unknown")?;
        let must_confirm = self.backups.was_encrypted && config.is_some_and(|it| it.key.is_empty());
        let asks_for_it = |local: &LocalBackup| match local {
            LocalBackup::On { config: own, is_plain_text_wanted } => {
                Some(own) == config && (*is_plain_text_wanted || !must_confirm)
            }
            LocalBackup::Off => config.is_none(),
            LocalBackup::Unset => false,
        };
        let agrees = |id| {
            let settings = self.host_of(id).and_then(|host| self.backups.settings.get(&host));
            settings.is_some_and(|settings| settings.iter().any(asks_for_it))
        };
        let is_first = self.backups.state.config.is_none();
        let is_agreed = if is_first && !must_confirm {
            is_quorum(membership, agrees)
        } else {
            membership.voters.iter().all(|id| agrees(*id))
        };
        if !is_agreed {
            return Err(format!("entry {index} adopts {config:?}, which too few voters asked for"));
        }

        let backups = &mut self.backups;
        backups.count(if is_first { "backup configured" } else { "backup reconfigured" });
        let Some(config) = config else { return Ok(()) };
        backups.was_encrypted = !config.key.is_empty();
        let current = backups.current_folder().and_then(|name| backups.folders.get_mut(&name));
        if let Some(folder) = current.filter(|folder| folder.config.has_same_place(config)) {
            folder.config.retention_ms = folder.config.retention_ms.min(config.retention_ms);
        }
        Ok(())
    }

    /// Checks that the cluster starts another backup only because of an object that really is
    /// foreign or corrupt.
    fn check_start(&mut self, bucket: &Bucket, start: &BackupStart) -> CheckResult {
        let backups = &mut self.backups;
        let config = backups.state.config.clone().unwrap_or_default();
        let folder = Folder { id: format!("{:016x}", start.id), config, ..Folder::default() };
        backups.folders.insert(folder.name(), folder.clone());
        let Some(old) = backups.current_folder() else { return Ok(()) };
        let left = start.abandoned.as_ref().ok_or(format!("{old} was left without a reason"))?;
        let name = format!("{}/{}", folder.config.target, left.object);
        if !bucket.ever_tampered.contains(&name) {
            return Err(format!("{old} was left because of {name}, which is the cluster's own"));
        }
        if left.has_other_changes && (start.replaces.is_some() || !bucket.has_copy_in(&old)) {
            return Err(format!("{old} was left to a copy, but the next backup is {start:?}"));
        }
        backups.count(if left.has_other_changes {
            "copy noticed"
        } else {
            "foreign object noticed"
        });
        Ok(())
    }

    /// Checks the backup after an object was created in the bucket or deleted from it.
    pub(crate) fn check_backup_write(&mut self, bucket: &Bucket, write: &Write) {
        if write.is_by_copy || self.backups.skips_restores {
            return;
        }
        let result = self.check_own_write(bucket, write);
        self.record_named_result(result);
    }

    fn check_own_write(&mut self, bucket: &Bucket, write: &Write) -> NamedCheckResult {
        // A planted manifest under a name that the cluster has used looks like a corrupt one.
        let mut removed = write.removed_foreign.iter();
        if let Some(name) = removed.find(|name| !bucket.attempted.contains(*name)) {
            return Err(("backup trusts", format!("the foreign object {name} was deleted")));
        }
        let (name, created) = match &write.effect {
            Effect::Create(name, object) => (name, Some(object)),
            Effect::Remove(names) => match names.first() {
                Some(name) => (name, None),
                None => return Ok(()),
            },
        };
        let folder = self.backups.folders.get(folder_of(name)).cloned();
        let Some(mut folder) =
            folder.filter(|it| created.is_none_or(|new| new.key == it.config.key))
        else {
            let what = format!("{name} does not have the target and the key of any backup");
            return Err(("backup settings", what));
        };

        let result = if created.is_none() {
            self.backups.count("objects of the backup expire");
            self.check_removal(bucket, &mut folder)
        } else if name.contains("/checkpoints/") || name.contains("/log/") {
            self.check_upload(bucket, &mut folder, name.contains("/checkpoints/"))
        } else {
            Ok(())
        };
        self.backups.folders.insert(folder.name(), folder);
        result
    }
}
