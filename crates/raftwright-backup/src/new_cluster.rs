//! Decides how a new cluster starts, given the backups that its target already contains.
//!
//! A backup is the cluster's *own* if it shares a member's address with the cluster. Only an own
//! backup is ever restored. An own backup is ignored only if the setting names its ID, so a setting
//! that is left in place cannot ignore a backup that is written later.
//!
//! | the target contains | `wait` | `restore` | `start-empty` |
//! |---|---|---|---|
//! | nothing | empty | empty | empty |
//! | only backups of other clusters | wait | wait | empty |
//! | one current own backup | wait | restore | wait, unless it is named |
//! | several | wait | wait, unless all are named | wait, unless all are named |
//!
//! A backup whose members cannot be read, for example because it has another key, may be an own
//! backup. It is never restored, but counts as one of several.

use std::cmp::Reverse;
use std::str::FromStr;

use crate::names::is_backup_id;
use crate::{BackupSummary, Standing};

/// The setting, as an operator finds it in the documentation.
const SETTING: &str = "--if-backup-exists (RAFT_IF_BACKUP_EXISTS)";

/// What a new cluster does if its backup target already contains a backup.
///
/// It is parsed from `wait`, `restore`, `restore:ID,ID`, `start-empty` or `start-empty:ID,ID`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum IfBackupExists {
    /// Do not create the cluster, and report what the operator can do.
    #[default]
    Wait,
    /// Restore the latest state of the backup that has the same members. If there are several, the
    /// IDs must name them all. The first is restored, or the backup that has since replaced it.
    Restore(Vec<String>),
    /// Start without data beside the backups of other clusters, and beside the backups with these
    /// IDs. Any other backup with the same members makes the cluster wait.
    StartEmpty(Vec<String>),
}

/// The decision of [`plan_first_start`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FirstStart<'a> {
    /// The cluster may start without data.
    Empty,
    /// The cluster starts from the end of this backup.
    Restore(&'a BackupSummary),
    /// The operator has to decide. The string explains the choices.
    Wait(String),
}

impl FromStr for IfBackupExists {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (word, ids) = match text.split_once(':') {
            Some((word, ids)) => (word, Vec::from_iter(ids.split(',').map(str::to_owned))),
            None => (text, Vec::new()),
        };
        if let Some(id) = ids.iter().find(|id| !is_backup_id(id)) {
            return Err(format!("{id:?} is not a backup ID; raft backup ls lists the IDs"));
        }
        match (word, ids.len()) {
            ("wait", 0) => Ok(Self::Wait),
            ("restore", _) => Ok(Self::Restore(ids)),
            ("start-empty", _) => Ok(Self::StartEmpty(ids)),
            _ => Err("expected wait, restore, restore:ID, start-empty or start-empty:ID".into()),
        }
    }
}

/// Decides how a new cluster starts. `all` comes from [`list_all`](crate::list_all), and
/// `is_initial_member` tests an address.
pub fn plan_first_start<'a>(
    all: &'a [BackupSummary],
    setting: &IfBackupExists,
    is_initial_member: impl Fn(&str) -> bool,
) -> FirstStart<'a> {
    if all.is_empty() {
        return FirstStart::Empty;
    }
    let is_own = |backup: &BackupSummary| backup.members.iter().any(|it| is_initial_member(it));
    let may_be_own = |backup: &&BackupSummary| {
        let is_current =
            backup.standing != Standing::Unfinished && successor(all, backup).is_none();
        is_current && (backup.members.is_empty() || is_own(backup))
    };
    let mut candidates = Vec::from_iter(all.iter().filter(may_be_own));
    // The advice lists them in this order, so that following it literally restores the newest.
    candidates.sort_by_key(|it| Reverse(it.ranges.last().map(|range| range.end().date_ms)));

    match (setting, &candidates[..]) {
        (IfBackupExists::StartEmpty(ids), _)
            if candidates.iter().all(|it| ids.contains(&it.id)) =>
        {
            FirstStart::Empty
        }
        (IfBackupExists::Restore(ids), [only]) if ids.is_empty() && is_own(only) => {
            FirstStart::Restore(only)
        }
        (IfBackupExists::Restore(ids), _) if !ids.is_empty() => {
            let choices = describe_choices(all, &candidates);
            let Some(backup) = newest_successor(all, &ids[0]).filter(|it| is_own(it)) else {
                return FirstStart::Wait(format!(
                    "no readable backup with the ID {} and this cluster's members, and {choices}",
                    ids[0]
                ));
            };
            if candidates.iter().all(|it| it.id == backup.id || ids[1..].contains(&it.id)) {
                FirstStart::Restore(backup)
            } else {
                FirstStart::Wait(choices)
            }
        }
        _ => FirstStart::Wait(describe_choices(all, &candidates)),
    }
}

/// Returns the backup that has taken the place of `old`.
///
/// The last upload of a lost leader can arrive after its successor has started. `old` has then grown
/// and is not superseded, but unlike a backup that is still in use, it has no later change.
fn successor<'a>(all: &'a [BackupSummary], old: &BackupSummary) -> Option<&'a BackupSummary> {
    if let Standing::SupersededBy(id) = &old.standing {
        return all.iter().find(|new| new.id == *id);
    }
    let end_ms = old.ranges.last()?.end().date_ms;
    all.iter().find(|new| {
        new.replaces_backup(&old.id)
            && new.has_had_member_of(old)
            && new.ranges.first().is_some_and(|range| end_ms < range.start().date_ms)
    })
}

/// Returns the backup `id`, or the last of its successors. The backup `id` may have been deleted.
fn newest_successor<'a>(all: &'a [BackupSummary], id: &str) -> Option<&'a BackupSummary> {
    let named = all.iter().find(|it| it.id == id);
    let mut backup = named.or_else(|| all.iter().find(|it| it.replaces_backup(id)))?;
    // Forged manifests could form a circle.
    for _ in all {
        match successor(all, backup) {
            Some(newer) => backup = newer,
            None => return Some(backup),
        }
    }
    None
}

/// Names the backups that keep the cluster from starting, and the settings that resolve this.
fn describe_choices(all: &[BackupSummary], candidates: &[&BackupSummary]) -> String {
    let list = |backups: &[&BackupSummary]| {
        Vec::from_iter(backups.iter().map(|it| describe_backup(it))).join(", ")
    };
    let ids = Vec::from_iter(candidates.iter().map(|it| &*it.id)).join(",");
    let start_empty = format!("to start-empty:{ids} to start without data");
    match candidates {
        [] => format!(
            "no usable backup of this cluster's members, but {}; to start without data, set \
             {SETTING} to start-empty on all members, or use raft backup restore",
            list(&Vec::from_iter(all))
        ),
        [only] if only.members.is_empty() => format!(
            "the backup {}; correct the backup key, or set {SETTING} on all members {start_empty}",
            list(candidates)
        ),
        [_] => format!(
            "the backup {}; set {SETTING} on all members to restore, or {start_empty}",
            list(candidates)
        ),
        _ => format!(
            "several backups that could be this cluster's, the most recently changed first: {}; \
             compare them with raft backup ls, and set {SETTING} on all members to restore:{ids} \
             with the backup to restore first, or {start_empty}",
            list(candidates)
        ),
    }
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

impl BackupSummary {
    fn replaces_backup(&self, id: &str) -> bool {
        self.replaces.as_ref().is_some_and(|(old, _)| old == id)
    }
}

#[cfg(test)]
mod tests {
    use raftwright_core::LogId;

    use super::*;
    use crate::Point;

    fn id(letter: char) -> String {
        letter.to_string().repeat(16)
    }

    /// Returns a backup that covers the dates `from` to `to`.
    fn backup(letter: char, members: &str, [from, to]: [u64; 2]) -> BackupSummary {
        let point = |date_ms| Point { at: LogId::new(date_ms, 1), date_ms, revision: 0 };
        let members = members.split(',').map(str::to_owned).collect();
        let ranges = vec![point(from)..=point(to)];
        BackupSummary { id: id(letter), members, ranges, ..BackupSummary::default() }
    }

    /// Returns the first letter of the restored backup, `empty` or `wait`, for the members x and y.
    fn plan(all: &[BackupSummary], word: &str, letters: &str) -> String {
        let ids = Vec::from_iter(letters.chars().map(id)).join(",");
        let setting = format!("{word}:{ids}").trim_end_matches(':').parse().unwrap();
        match plan_first_start(all, &setting, |address| ["x", "y"].contains(&address)) {
            FirstStart::Empty => "empty".into(),
            FirstStart::Restore(backup) => backup.id[..1].into(),
            FirstStart::Wait(_) => "wait".into(),
        }
    }

    fn plans(all: &[BackupSummary]) -> [String; 3] {
        ["wait", "restore", "start-empty"].map(|word| plan(all, word, ""))
    }

    #[test]
    fn only_the_single_own_backup_is_restored() {
        let [own, other] = [backup('a', "x,y,z", [1, 2]), backup('b', "p,q", [1, 9])];
        assert_eq!(plans(&[]), ["empty"; 3]);
        assert_eq!(plans(std::slice::from_ref(&other)), ["wait", "wait", "empty"]);
        let both = [own.clone(), other];
        assert_eq!(plans(&both), ["wait", "a", "wait"]);
        assert_eq!(plan(&both, "restore", "b"), "wait");

        let locked = BackupSummary { id: id('c'), has_other_key: true, ..Default::default() };
        assert_eq!(plans(std::slice::from_ref(&locked)), ["wait"; 3]);
        for rival in [locked, backup('c', "x", [3, 4])] {
            let several = [own.clone(), rival];
            assert_eq!(plans(&several), ["wait"; 3]);
            assert_eq!(plan(&several, "restore", "a"), "wait", "it was left in place");
            assert_eq!(plan(&several, "restore", "ac"), "a");
            assert_eq!(plan(&several, "start-empty", "a"), "wait", "it was left in place");
            assert_eq!(plan(&several, "start-empty", "ac"), "empty");
        }
    }

    #[test]
    fn a_replaced_backup_is_not_restored_again() {
        let new = BackupSummary { replaces: Some((id('a'), 5)), ..backup('b', "x,y", [10, 20]) };
        let standing = Standing::SupersededBy(id('b'));
        let superseded = BackupSummary { standing, ..backup('a', "x,y", [1, 5]) };
        let with_late_upload = backup('a', "x,y", [1, 6]);
        for old in [vec![superseded], vec![with_late_upload], vec![]] {
            let all = [old, vec![new.clone()]].concat();
            assert_eq!([plan(&all, "restore", ""), plan(&all, "restore", "a")], ["b", "b"]);
        }
        let past_members = vec!["x".into()];
        let moved = BackupSummary { past_members, members: vec!["p".into()], ..new.clone() };
        assert_eq!(plan(&[backup('a', "x,y", [1, 5]), moved], "restore", ""), "wait");
        let still_in_use = backup('a', "x,y", [1, 11]);
        assert_eq!(plan(&[still_in_use, new], "restore", ""), "wait");
    }

    #[test]
    fn the_advice_names_the_newest_backup_first() {
        let all = [backup('a', "x", [1, 2]), backup('b', "x", [5, 6]), backup('c', "x", [3, 4])];
        let plan = plan_first_start(&all, &IfBackupExists::Wait, |_| true);
        let advice = format!("restore:{}", ['b', 'c', 'a'].map(id).join(","));
        assert!(matches!(&plan, FirstStart::Wait(text) if text.contains(&advice)), "{plan:?}");
    }

    #[test]
    fn a_mistyped_setting_is_rejected() {
        for text in ["", "yes", "restore:", "start-empty:7", &format!("wait:{}", id('a'))] {
            assert!(text.parse::<IfBackupExists>().is_err(), "{text}");
        }
    }
}
