//! Reports which points of a backup can be restored.
//!
//! The report is based on object listings, the manifests, and the last log object of each
//! restorable range. Chunks are not downloaded, so a corrupt chunk goes unnoticed.

use std::ops::RangeInclusive;
use std::pin::pin;

use futures_util::StreamExt;
use raftwright_core::{Index, LogId};

use crate::folder::Folder;
use crate::names::{EntryRange, end_of_chain, is_backup_id};
use crate::objects::Manifest;
use crate::{Error, Point, Target, or_unusable};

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
    /// Whether the backup is in an older format that this version cannot read.
    pub is_too_old: bool,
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
/// Fails if the backup target cannot be read, or if a newer version has written the backup.
pub async fn list(target: &impl Target, id: &str) -> Result<BackupSummary, Error> {
    let folder = Folder { target, id };
    let numbers = folder.checkpoints().await?;
    let chunks = folder.chunks().await?;
    let log = folder.log_after(Index(0)).await?;

    let mut summary = BackupSummary { id: id.into(), ..BackupSummary::default() };
    let mut manifests = pin!(folder.manifests(numbers.into_iter()));
    // Each restorable range consists of its first point, the point of its last checkpoint, and the
    // index of its last log entry.
    let mut ranges: Vec<(Point, Point, Index)> = Vec::new();
    while let Some((_, manifest)) = manifests.next().await {
        // After an upgrade, the old backup remains next to the new one. Returning an error for the
        // old backup would keep the caller from listing the new one.
        if let Err(fault @ Error::TooOld(_)) = manifest {
            summary.is_too_old = true;
            summary.add_fault(fault);
            return Ok(summary);
        }
        let complete = |it: Manifest| folder.check_complete(&it, &chunks).map(|()| it);
        let manifest = match or_unusable(manifest)?.and_then(complete) {
            Ok(manifest) => manifest,
            Err(fault) => {
                summary.add_fault(fault);
                continue;
            }
        };
        let Manifest { date_ms, revision, .. } = manifest;
        let point = Point { at: manifest.at(), date_ms, revision };
        match ranges.last_mut() {
            Some((_, last, end)) if point.at.index <= *end => *last = point,
            _ => ranges.push((point, point, end_of_chain(point.at.index, &log))),
        }
        summary.cluster = manifest.cluster.into();
        summary.bytes = manifest.bytes();
        summary.members = manifest.members;
    }

    // Log objects beyond the last range are unreachable because of a gap.
    if let Some(&(_, _, end)) = ranges.last()
        && let Some(newest) = log.last()
        && end < newest.last
    {
        summary.add_fault(folder.gap(end, &log, newest.last));
    }

    // A range ends at its last log entry, or at its last checkpoint if no readable entry follows.
    for (first, checkpoint, end) in ranges {
        let last_object = log.iter().find(|range| range.last == end && end > checkpoint.at.index);
        let mut last = checkpoint;
        if let Some(range) = last_object {
            match or_unusable(last_point(&folder, *range).await)? {
                Ok(point) => last = point,
                Err(fault) => summary.add_fault(fault),
            }
        }
        summary.ranges.push(first..=last);
    }
    Ok(summary)
}

/// Returns the point at the last entry of a log object.
async fn last_point(folder: &Folder<'_, impl Target>, range: EntryRange) -> Result<Point, Error> {
    let (header, entries) = folder.entries(range).await?;
    let term = entries.last().map(|entry| entry.term).unwrap_or_default();
    let revision = header.revision.unwrap_or(0);
    Ok(Point { at: LogId { term, index: range.last }, date_ms: header.date_ms, revision })
}

impl BackupSummary {
    fn add_fault(&mut self, fault: Error) {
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
