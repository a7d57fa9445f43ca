//! Decides which of the backups in a target is meant.
//!
//! A target can hold the backups of several clusters, and several backups of one cluster. Dates do
//! not say which one is right: the backup that ends last may belong to a restore drill, or to a
//! server that started empty. The choice therefore rests only on what the backups say about each
//! other. A manifest names the backup that its own backup *replaces*, and a backup that nothing has
//! replaced is *current*. Unless exactly one backup is current, the user has to choose.
//!
//! # Example
//!
//! ```text
//! ID  replaces  members  standing
//! a   -         x,y,z    superseded by b
//! b   a         x,y,z    current     the cluster was restored from a
//! c   b         lab      current     a drill on another machine, so b may still be in use
//! ```

use crate::folder::Folder;
use crate::{BackupSummary, Error, Target, Until, backup_ids, list};

/// The role of a backup among the backups in its target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// No other backup has replaced this backup.
    #[default]
    Current,
    /// The backup with this ID has replaced this backup, which has not grown since.
    SupersededBy(String),
    /// The first checkpoint of this backup is not complete, so nothing can be restored from it.
    Unfinished,
}

/// The reason why [`choose_backup`] has not chosen a backup.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChoiceError {
    /// The target contains no backup, or only unfinished backups.
    #[error("no backup has a checkpoint")]
    NoBackup,
    /// Each of these backups could be the right one.
    #[error("{} backups could be the right one:{}", .0.len(), describe_candidates(.0))]
    Ambiguous(Vec<BackupSummary>),
}

fn describe_candidates(candidates: &[BackupSummary]) -> String {
    let mut texts = Vec::new();
    for BackupSummary { id, cluster, members, bytes, ranges, has_other_key, .. } in candidates {
        texts.push(match ranges.last().map(|range| range.end()) {
            Some(last) => format!(
                " {id} (cluster {cluster:032x}, members {}, up to entry {} and revision {}, \
                 {bytes} bytes)",
                members.join(",").escape_debug(),
                last.at.index,
                last.revision
            ),
            None if *has_other_key => format!(" {id} (needs another key)"),
            None => format!(" {id} (no usable checkpoint)"),
        });
    }
    texts.join(";")
}

/// Returns a summary of every backup in a target, with its [`Standing`], ordered by ID.
///
/// # Errors
/// Fails if the backup target cannot be read, or if a backup has an unknown format.
pub async fn list_all(target: &impl Target) -> Result<Vec<BackupSummary>, Error> {
    let mut all = Vec::new();
    for id in backup_ids(target).await? {
        all.push(list(target, &id).await?);
    }

    for new in 0..all.len() {
        let Some((id, end)) = all[new].replaces.clone() else { continue };
        let Some(old) = all.iter().position(|it| it.id == id) else { continue };
        // The old backup may have shrunk, because its objects expire. If it has grown, a cluster is
        // still writing it.
        if all[new].takes_place_of(&all[old]) && (Folder { target, id: &id }).end().await?.0 <= end
        {
            all[old].standing = Standing::SupersededBy(all[new].id.clone());
        }
    }

    // Only a manifest can name a predecessor, so an unfinished backup may be the successor of any
    // backup, unless that backup has changed later.
    let unfinished = all.iter().filter(|it| it.standing == Standing::Unfinished);
    let last = unfinished.filter_map(|it| Some((it.unfinished_date_ms?, it.id.clone()))).max();
    if let Some((date_ms, id)) = last {
        for summary in all.iter_mut().filter(|it| it.standing == Standing::Current) {
            if summary.ranges.last().is_none_or(|range| range.end().date_ms < date_ms) {
                summary.possible_successor = Some(id.clone());
            }
        }
    }
    Ok(all)
}

/// Chooses the backup from which to restore the point `until`. `all` comes from [`list_all`].
///
/// The choice is the only current backup. If `until` is a date or a revision from before that
/// backup, and a backup that it has superseded contains the point, that older backup is chosen.
///
/// Tell the user about the [possible successor](BackupSummary::possible_successor) of the result.
///
/// # Errors
/// Fails if there is no current backup, or more than one.
pub fn choose_backup(all: &[BackupSummary], until: Until) -> Result<&BackupSummary, ChoiceError> {
    let mut candidates = Vec::from_iter(all.iter().filter(|it| it.standing == Standing::Current));
    let [current] = candidates[..] else {
        if candidates.is_empty() {
            // Backups can supersede each other in a circle only if a manifest is forged.
            candidates.extend(all.iter().filter(|it| it.standing != Standing::Unfinished));
        }
        if candidates.is_empty() {
            return Err(ChoiceError::NoBackup);
        }
        return Err(ChoiceError::Ambiguous(candidates.into_iter().cloned().collect()));
    };

    // Each backup has one successor, and the current backup has none, so this loop ends.
    let mut backup = current;
    while backup.starts_after(until) {
        let superseded = Standing::SupersededBy(backup.id.clone());
        match all.iter().find(|it| it.standing == superseded) {
            Some(older) if older.reaches(until) => backup = older,
            _ => return Ok(current),
        }
    }
    Ok(backup)
}

impl BackupSummary {
    /// Returns `false` if this backup's cluster was restored from `old` on other machines. That is
    /// also what a drill looks like, and the cluster of `old` may merely be idle.
    fn takes_place_of(&self, old: &Self) -> bool {
        // The members are unknown if `old` has another key, which is the case after a key change.
        old.members.is_empty() || self.cluster == old.cluster || self.has_had_member_of(old)
    }

    fn has_had_member_of(&self, old: &Self) -> bool {
        self.past_members.iter().chain(&self.members).any(|member| old.members.contains(member))
    }

    fn starts_after(&self, until: Until) -> bool {
        self.ranges.first().map(|range| range.start()).is_some_and(|first| match until {
            Until::Date(date_ms) => date_ms < first.date_ms,
            Until::Revision(revision) => revision < first.revision,
            // A restored cluster reuses indexes, so an index does not identify a backup.
            Until::Newest | Until::Index(_) => false,
        })
    }

    fn reaches(&self, until: Until) -> bool {
        self.ranges.last().map(|range| range.end()).is_some_and(|last| match until {
            Until::Date(date_ms) => date_ms <= last.date_ms,
            Until::Revision(revision) => revision <= last.revision,
            Until::Newest | Until::Index(_) => false,
        })
    }
}
