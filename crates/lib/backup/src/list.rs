//! Reports which points of a backup can be restored.
//!
//! The report is based on object listings, the manifests, and the last log object of each
//! restorable range. Chunks are not downloaded, so a corrupt chunk goes unnoticed.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use raftwright_core::{Index, LogId};
use raftwright_protocol::payload::time_of;

use crate::dates::has_wrong_dates;
use crate::names::{ChunkId, EntryRange, end_of_chain, is_backup_id};
use crate::objects::Manifest;
use crate::survey::Survey;
use crate::{Error, Point, Standing, Target, or_unusable};

/// A summary of one backup in a backup target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupSummary {
    /// ID of the backup, which is also the name of its folder in the backup target.
    pub id: String,
    /// ID of the cluster that wrote the backup, or 0 if no manifest is readable.
    pub cluster: u128,
    /// Addresses of the cluster's members at the time of the newest checkpoint.
    pub members: Vec<String>,
    /// Size of the newest checkpoint in bytes, before compression.
    pub bytes: u64,
    /// The ranges of points that can be restored, oldest first. Consecutive ranges are separated by
    /// a gap in the log.
    pub ranges: Vec<RangeInclusive<Point>>,
    /// One message for each missing or unreadable object that can be detected without a restore.
    pub faults: Vec<String>,
    /// Whether the backup needs different encryption settings: another key, or no key.
    pub has_other_key: bool,
    /// Whether the dates of the checkpoints show that a leader's clock was wrong.
    pub has_wrong_dates: bool,
    /// Whether the backup is current. Only [`list_all`](crate::list_all) can tell that a backup is
    /// superseded.
    pub standing: Standing,
    /// ID of an [unfinished](Standing::Unfinished) backup that has later changes than this current
    /// backup, and may belong to the same cluster. Only [`list_all`](crate::list_all) sets it.
    pub possible_successor: Option<String>,
    /// Addresses of the cluster's members at the times of the earlier checkpoints.
    pub(crate) past_members: Vec<String>,
    /// ID of the backup that this backup replaces, and the end of that backup at the time.
    pub(crate) replaces: Option<(String, u64)>,
    /// For an unfinished backup with log objects, the date of the last one, or `u64::MAX` if that
    /// object is unreadable.
    pub(crate) unfinished_date_ms: Option<u64>,
}

/// Returns the IDs of all backups in a backup target, in sorted order.
///
/// # Errors
/// Fails if the backup target cannot be listed.
pub async fn backup_ids(target: &impl Target) -> Result<Vec<String>, Error> {
    let mut ids = target.folders().await?;
    ids.retain(|name| is_backup_id(name));
    ids.sort_unstable();
    Ok(ids)
}

/// Returns a summary of the backup with this ID.
///
/// # Errors
/// Fails if the backup target cannot be read, or if the backup has an unknown format.
pub async fn list(target: &impl Target, id: &str) -> Result<BackupSummary, Error> {
    let mut summary = BackupSummary { id: id.into(), ..BackupSummary::default() };
    let mut survey = Survey::of(target, id).await?;
    let chunks = survey.folder.chunks().await?;
    if let Some((_, newest)) = survey.checkpoints.last() {
        summary.cluster = newest.cluster.into();
        summary.bytes = newest.bytes();
        summary.members.clone_from(&newest.members);
        summary.past_members.clone_from(&newest.past_members);
        summary.replaces = newest.replaces.map(|it| (format!("{:016x}", it.id), it.end));
        summary.has_wrong_dates = has_wrong_dates(&survey);
        summary.find_ranges(&mut survey, &chunks).await?;
    } else if survey.fork.is_none() && !has_had_checkpoint(&survey, &chunks) {
        summary.standing = Standing::Unfinished;
        if let Some(&last) = survey.log.last() {
            let object = or_unusable(survey.folder.entries(last).await)?;
            summary.unfinished_date_ms = Some(object.map_or(u64::MAX, |(it, _)| it.date_ms));
        }
    }

    // What precedes the two newest checkpoints is no fault of the newest point. An object that has
    // vanished since the listing has probably expired.
    let spare = survey.checkpoints.iter().rev().nth(1);
    let manifests =
        survey.bad_checkpoints.iter().filter(|it| spare.is_none_or(|spare| it.0 > spare.0));
    let log = survey
        .bad_log
        .iter()
        .filter(|it| spare.is_none_or(|spare| it.0.last > spare.1.last_index()));
    let faults = manifests.map(|(_, fault)| fault).chain(log.map(|(_, fault)| fault));
    for fault in faults.filter(|fault| !matches!(fault, Error::Missing(_))) {
        summary.add_fault(fault);
    }
    summary.faults.extend(survey.fork.map(|fork| fork.to_string()));
    // If any manifest is readable, the key is right, and an object with another key is a stray.
    summary.has_other_key &= survey.checkpoints.is_empty();
    Ok(summary)
}

/// Returns `true` if a backup without a readable manifest has had a checkpoint. A manifest is
/// written after its chunks, and before the chunks of the next checkpoint.
fn has_had_checkpoint(survey: &Survey<'_, impl Target>, chunks: &BTreeSet<ChunkId>) -> bool {
    chunks.iter().any(|id| id.checkpoint.0 > 1 || !survey.bad_checkpoints.is_empty())
}

impl BackupSummary {
    async fn find_ranges(
        &mut self,
        survey: &mut Survey<'_, impl Target>,
        chunks: &BTreeSet<ChunkId>,
    ) -> Result<(), Error> {
        // Each restorable range consists of its first point, the point of its last checkpoint, and
        // the index of its last log entry.
        let mut ranges: Vec<(Point, Point, Index)> = Vec::new();
        for (at, (_, manifest)) in survey.checkpoints.iter().enumerate() {
            if let Err(fault) = survey.folder.check_complete(manifest, chunks) {
                // The cluster keeps only its two newest checkpoints intact. A lifecycle rule removes
                // the chunks of an older checkpoint before its manifest.
                if at + 2 >= survey.checkpoints.len() {
                    self.add_fault(&fault);
                }
                continue;
            }
            let Manifest { date_ms, revision, .. } = *manifest;
            let point = Point { at: manifest.at(), date_ms, revision };
            match ranges.last_mut() {
                Some((_, last, end)) if point.at.index <= *end => *last = point,
                _ => {
                    let end = end_of_chain(point.at.index, &survey.log).min(survey.end);
                    ranges.push((point, point, end));
                }
            }
        }

        // Entries beyond the last range are unreachable because of a gap.
        if let Some(&(_, _, end)) = ranges.last().filter(|(_, _, end)| *end < survey.end) {
            for fault in survey.explain_gap(end) {
                self.add_fault(&fault);
            }
        }

        // A range ends at its last log entry, or at its last checkpoint if no readable entry follows.
        for (first, checkpoint, end) in ranges {
            let has_end = |it: &&EntryRange| (it.first..=it.last).contains(&end);
            let last_object = survey.log.iter().find(has_end).filter(|_| end > checkpoint.at.index);
            let mut last = checkpoint;
            if let Some(&range) = last_object
                && let Some((header, entries)) = survey.read(range).await?
            {
                let entries = &entries[..=(end.0 - range.first.0) as usize];
                let time = entries.iter().rev().find_map(|it| time_of(it.kind, &it.payload));
                last = Point {
                    at: LogId { term: entries[entries.len() - 1].term, index: end },
                    date_ms: time.map_or(header.date_ms, |time| time.date_ms),
                    revision: header.revision.filter(|_| end == range.last).unwrap_or(0),
                };
            }
            self.ranges.push(first..=last);
        }
        Ok(())
    }

    fn add_fault(&mut self, fault: &Error) {
        let is_key_error = matches!(fault, Error::OtherKey { .. });
        let text = fault.to_string();
        // Avoid duplicates: checkpoints share chunks, and a wrong key affects every object of the
        // backup.
        let is_known = self.faults.contains(&text) || (is_key_error && self.has_other_key);
        if !is_known {
            self.faults.push(text);
        }
        self.has_other_key |= is_key_error;
    }
}
