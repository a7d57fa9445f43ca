//! Says what a backup can restore, from its listings and its manifests. It does not read the chunks.

use std::ops::RangeInclusive;
use std::pin::pin;

use futures_util::StreamExt;
use raftwright_core::{Index, LogId};

use crate::folder::Folder;
use crate::names::{EntryRange, end_of_chain, is_backup_id};
use crate::objects::Manifest;
use crate::{Error, Point, Target, or_unusable};

/// One backup in a target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupSummary {
    /// Id of the backup, which is its folder in the target.
    pub id: String,
    /// Id of the cluster that has written it; 0 if no manifest can be read.
    pub cluster: u128,
    /// Addresses of that cluster's members at the newest checkpoint.
    pub members: Vec<String>,
    /// Size of the newest checkpoint in bytes, before compression.
    pub bytes: u64,
    /// The points that can be restored, the oldest first. There is a gap between two ranges.
    pub ranges: Vec<RangeInclusive<Point>>,
    /// Objects that are missing or cannot be read, as far as that shows without a restore.
    pub faults: Vec<String>,
    /// The backup needs another key, or none.
    pub has_other_key: bool,
    /// The backup has an older format, which this version cannot read.
    pub is_too_old: bool,
}

/// Returns the ids of the backups in a target, sorted.
///
/// # Errors
/// The target cannot be listed.
pub async fn backup_ids(target: &impl Target) -> Result<Vec<String>, Error> {
    let mut ids = target.folders().await?;
    ids.retain(|name| is_backup_id(name));
    ids.sort_unstable();
    Ok(ids)
}

/// Describes one backup.
///
/// # Errors
/// The target cannot be read, or a newer version has written it.
pub async fn list(target: &impl Target, id: &str) -> Result<BackupSummary, Error> {
    let folder = Folder { target, id };
    let numbers = folder.checkpoints().await?;
    let chunks = folder.chunks().await?;
    let log = folder.log_after(Index(0)).await?;

    let mut summary = BackupSummary { id: id.into(), ..BackupSummary::default() };
    let mut manifests = pin!(folder.manifests(numbers.into_iter()));
    // The first point of each range, the point of its last checkpoint, and its last entry.
    let mut ranges: Vec<(Point, Point, Index)> = Vec::new();
    while let Some((_, manifest)) = manifests.next().await {
        // A target keeps the old backup beside the new one, and that must not hide the new one.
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
        match ranges.last_mut().filter(|(.., end)| point.at.index <= *end) {
            Some((_, last, _)) => *last = point,
            None => ranges.push((point, point, end_of_chain(point.at.index, &log))),
        }
        summary.cluster = manifest.cluster.into();
        summary.bytes = manifest.bytes();
        summary.members = manifest.members;
    }

    let end = ranges.last().map(|(.., end)| *end);
    if let Some((end, last)) = end.zip(log.last()).filter(|(end, last)| *end < last.last) {
        summary.add_fault(folder.gap(end, &log, last.last));
    }
    for (first, checkpoint, end) in ranges {
        let last = log.iter().find(|range| range.last == end && end > checkpoint.at.index);
        let last = match last {
            Some(range) => or_unusable(last_point(&folder, *range).await)?,
            None => Ok(checkpoint),
        };
        let last = last.map_err(|fault| summary.add_fault(fault)).unwrap_or(checkpoint);
        summary.ranges.push(first..=last);
    }
    Ok(summary)
}

/// Returns the point at the end of an object with entries.
async fn last_point(folder: &Folder<'_, impl Target>, range: EntryRange) -> Result<Point, Error> {
    let (header, entries) = folder.entries(range).await?;
    let term = entries.last().map(|entry| entry.term).unwrap_or_default();
    let revision = header.revision.unwrap_or(0);
    Ok(Point { at: LogId { term, index: range.last }, date_ms: header.date_ms, revision })
}

impl BackupSummary {
    fn add_fault(&mut self, fault: Error) {
        let is_of_key = matches!(fault, Error::OtherKey { .. });
        let text = fault.to_string();
        // Checkpoints share chunks, and all objects of a backup have the same key.
        let is_known = self.faults.contains(&text) || is_of_key && self.has_other_key;
        if !is_known {
            self.faults.push(text);
        }
        self.has_other_key |= is_of_key;
    }
}
