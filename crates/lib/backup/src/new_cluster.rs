//! Decides whether a new cluster may start empty, given the backups that its target contains.
//!
//! Nothing in a backup says whether it belongs to the new cluster, because unrelated clusters can
//! have the same addresses. The operator therefore has to name each backup that is to be ignored. A
//! setting that is left in place cannot ignore a backup that is written later.

use std::str::FromStr;

use crate::names::is_backup_id;
use crate::{BackupSummary, Standing, Until, choose_backup};

/// What a new cluster does if its backup target already contains a backup.
///
/// It is parsed from `wait` or `start-empty:ID,ID`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum IfBackupExists {
    /// Do not create the cluster, and report what the operator can do.
    #[default]
    Wait,
    /// Start without data beside the backups with these IDs. Any other backup makes the cluster
    /// wait, unless it is superseded.
    StartEmpty(Vec<String>),
}

impl FromStr for IfBackupExists {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "wait" {
            return Ok(Self::Wait);
        }
        let Some(ids) = text.strip_prefix("start-empty:") else {
            let what = "expected wait, or start-empty:ID,ID with the IDs from raft backup ls; to \
                        restore a backup, remove this setting and run raft backup restore";
            return Err(what.into());
        };
        if let Some(id) = ids.split(',').find(|id| !is_backup_id(id)) {
            return Err(format!("{id:?} is not a backup ID; raft backup ls lists the IDs"));
        }
        Ok(Self::StartEmpty(ids.split(',').map(str::to_owned).collect()))
    }
}

/// Checks that a new cluster may start without data. `all` comes from
/// [`list_all`](crate::list_all), and `how_to_restore` returns the instructions for a backup ID.
///
/// # Errors
/// Names the backups that keep the cluster from starting, and the operator's choices.
pub fn check_empty_start(
    all: &[BackupSummary],
    setting: &IfBackupExists,
    how_to_restore: impl Fn(&str) -> String,
) -> Result<(), String> {
    let mut found =
        Vec::from_iter(all.iter().filter(|it| !matches!(it.standing, Standing::SupersededBy(_))));
    if found.is_empty() {
        // Forged manifests could supersede each other in a circle.
        found.extend(all);
    }
    let ignored = match setting {
        IfBackupExists::Wait => &[][..],
        IfBackupExists::StartEmpty(ids) => ids,
    };
    if found.iter().all(|it| ignored.contains(&it.id)) {
        return Ok(());
    }

    let noun = if found.len() == 1 { "the backup" } else { "several backups:" };
    let backups = Vec::from_iter(found.iter().map(|it| describe_backup(it))).join(", ");
    let ids = Vec::from_iter(found.iter().map(|it| &*it.id)).join(",");
    let restore = match choose_backup(all, Until::Newest) {
        Ok(only) if !only.ranges.is_empty() => {
            format!("To restore the backup, {}", how_to_restore(&only.id))
        }
        _ if all.iter().any(|it| !it.ranges.is_empty()) => format!(
            "To restore a backup, choose its ID with raft backup ls, {}",
            how_to_restore("ID")
        ),
        _ => "To restore a backup, check the backup key, and see raft backup ls".into(),
    };
    Err(format!(
        "{noun} {backups}. If this server should have data, check that its volume is mounted. A \
         backup may also belong to a cluster that is still running; in that case, do not restore it \
         here, and give this cluster its own backup target. To \
         start without data, set --if-backup-exists (RAFT_IF_BACKUP_EXISTS) to start-empty:{ids} \
         on all members. {restore}"
    ))
}

fn describe_backup(backup: &BackupSummary) -> String {
    let details = match backup.ranges.last() {
        Some(range) => {
            let members = backup.members.join(",");
            format!("members {}, up to entry {}", members.escape_debug(), range.end().at.index)
        }
        None if backup.has_other_key => "needs another key".into(),
        None => "no usable checkpoint".into(),
    };
    format!("{} ({details})", backup.id)
}

#[cfg(test)]
mod tests {
    use raftwright_core::LogId;

    use super::*;
    use crate::Point;

    fn id(letter: char) -> String {
        letter.to_string().repeat(16)
    }

    fn backup(letter: char) -> BackupSummary {
        let point = Point { at: LogId::new(1, 1), date_ms: 1, revision: 0 };
        BackupSummary { id: id(letter), ranges: vec![point..=point], ..BackupSummary::default() }
    }

    fn check(all: &[BackupSummary], ignored: &str) -> Result<(), String> {
        let setting = match ignored {
            "" => IfBackupExists::Wait,
            _ => IfBackupExists::StartEmpty(ignored.chars().map(id).collect()),
        };
        check_empty_start(all, &setting, |id| format!("use {id}"))
    }

    #[test]
    fn start_empty_must_list_every_existing_backup() {
        assert_eq!(check(&[], ""), Ok(()));
        let locked = BackupSummary { id: id('b'), has_other_key: true, ..Default::default() };
        let unfinished = BackupSummary { standing: Standing::Unfinished, ..backup('b') };
        for other in [backup('b'), locked, unfinished] {
            assert!(check(std::slice::from_ref(&other), "").is_err());
            let all = [backup('a'), other];
            assert!(check(&all, "a").is_err(), "the setting was left in place");
            assert_eq!(check(&all, "ab"), Ok(()));
        }
    }

    #[test]
    fn the_advice_chooses_a_backup_only_if_it_has_superseded_the_others() {
        assert!(check(&[backup('a'), backup('b')], "").unwrap_err().ends_with("use ID"));
        let old = BackupSummary { standing: Standing::SupersededBy(id('b')), ..backup('a') };
        let all = [old, backup('b')];
        assert!(check(&all, "").unwrap_err().ends_with(&format!("use {}", id('b'))));
        assert_eq!(check(&all, "b"), Ok(()));
    }

    #[test]
    fn a_mistyped_setting_is_rejected() {
        for text in ["", "restore", "start-empty", "start-empty:7", &format!("wait:{}", id('a'))] {
            assert!(text.parse::<IfBackupExists>().is_err(), "{text}");
        }
    }
}
