//! Works out which history the objects of one backup describe, before anything is restored.
//!
//! A reader has no running cluster to tell it which objects are the cluster's own, so it has to
//! deal with two kinds of foreign objects.
//!
//! **Objects of a copy.** If a copy of the cluster writes to the same backup, the backup has two
//! histories after some index. This *fork* shows in one of three ways:
//!
//! - Two objects contain different entries at the same index.
//! - Two writers were added at the same index.
//! - A writer has uploaded an index at or after the one that added a later writer.
//!
//! The survey keeps only what precedes the fork.
//!
//! **Garbage.** Anyone can create a name, so only a readable object counts as evidence of a fork or
//! of the backup's end. The exception is an unreadable object that looks like the next upload,
//! because it is probably a corrupt part of the backup.
//!
//! # Example
//!
//! ```text
//! entries  writer  readable
//!   1-50     5.a     yes
//!  51-64     5.a     yes      5.a has uploaded index 53, at which 53.b was added: a fork
//!  51-90    53.b     yes      the histories share the entries up to 50
//! 900-999    5.c     no       garbage, which is neither a fork nor the end of the backup
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

use futures_util::StreamExt;
use raftwright_core::Index;
use raftwright_log::Entry;
use raftwright_protocol::backup::Writer;

use crate::folder::Folder;
use crate::names::{CheckpointNumber, EntryRange};
use crate::objects::{LogHeader, Manifest};
use crate::{Error, Target, or_unusable};

/// More entries than fit into a log object.
const TOO_MANY_ENTRIES: u64 = 1 << 24;

/// The place at which a backup splits into the histories of two copies of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "two copies of a cluster have written to this backup: after entry {common}, the objects {} and \
     {} belong to different histories",
    objects[0],
    objects[1]
)]
#[non_exhaustive]
pub struct Fork {
    /// The last index that is known to belong to both histories.
    pub common: Index,
    /// The name of one object of each history.
    pub objects: [String; 2],
}

/// The checkpoints and log objects of a backup that belong to a single history.
pub(crate) struct Survey<'a, T> {
    pub(crate) folder: Folder<'a, T>,
    /// The readable manifests, oldest first.
    pub(crate) checkpoints: Vec<(CheckpointNumber, Manifest)>,
    /// The other manifests, oldest first.
    pub(crate) bad_checkpoints: Vec<(CheckpointNumber, Error)>,
    /// The log objects that are not known to be unusable, in sorted order.
    pub(crate) log: Vec<EntryRange>,
    /// The log objects that have turned out to be unusable so far.
    pub(crate) bad_log: BTreeMap<EntryRange, Error>,
    /// The highest index that the history is known to have contained.
    pub(crate) end: Index,
    pub(crate) fork: Option<Fork>,
}

/// The part of the log that the objects of one writer cover.
struct Extent {
    /// The first index in its log objects, or the index that added the writer if that is lower.
    first: Index,
    last: Index,
    /// The name of the object that contains `last`.
    last_object: String,
}

impl<'a, T: Target> Survey<'a, T> {
    /// Lists the backup, and reads its manifests. Of the log, it reads only the last object, and
    /// the objects that overlap or could show a fork.
    pub(crate) async fn of(target: &'a T, id: &'a str) -> Result<Self, Error> {
        let folder = Folder { target, id };
        let (mut checkpoints, mut bad_checkpoints) = (Vec::new(), Vec::new());
        {
            let mut manifests = pin!(folder.manifests(folder.checkpoints().await?.into_iter()));
            while let Some((number, manifest)) = manifests.next().await {
                match or_unusable(manifest)? {
                    Ok(manifest) => checkpoints.push((number, manifest)),
                    Err(fault) => bad_checkpoints.push((number, fault)),
                }
            }
        }
        let log = folder.log_after(Index(0)).await?;
        let (bad_log, end) = (BTreeMap::new(), Index(0));
        let mut survey =
            Self { folder, checkpoints, bad_checkpoints, log, bad_log, end, fork: None };
        // With a wrong key, for example, the search for a readable object would read them all.
        if survey.checkpoints.is_empty() {
            return Ok(survey);
        }

        survey.end = survey.find_end().await?;
        let difference = survey.find_different_entries().await?;
        survey.fork = survey.find_rival_writers(difference).await?;
        if let Some(Fork { common, .. }) = survey.fork {
            survey.checkpoints.retain(|(_, manifest)| manifest.last_index() <= common);
            survey.log.retain(|range| range.first <= common);
            survey.end = survey.end.min(common);
        }
        Ok(survey)
    }

    /// Reads a log object. Returns `None` if it is unusable.
    pub(crate) async fn read(
        &mut self,
        range: EntryRange,
    ) -> Result<Option<(LogHeader, Vec<Entry>)>, Error> {
        let object = or_unusable(self.folder.entries(range).await)?;
        // The fault is kept in `bad_log`.
        Ok(object.map_err(|fault| self.reject(range, fault)).ok())
    }

    /// Records that a log object is unusable.
    pub(crate) fn reject(&mut self, range: EntryRange, fault: Error) {
        if let Ok(at) = self.log.binary_search(&range) {
            self.log.remove(at);
        }
        self.bad_log.insert(range, fault);
    }

    /// Returns the reasons why no usable object contains the entry after `index`.
    pub(crate) fn explain_gap(&self, index: Index) -> Vec<Error> {
        let has_next = |range: &EntryRange| (range.first..=range.last).contains(&index.next());
        let bad = self.bad_log.iter().filter(|(range, _)| has_next(range));
        let mut faults = Vec::from_iter(bad.map(|(_, fault)| fault.clone()));
        if faults.is_empty() {
            faults.push(self.folder.gap(index, &self.log, self.end));
        }
        faults
    }

    /// Returns the highest index in a readable object, or in unreadable objects that continue it.
    async fn find_end(&mut self) -> Result<Index, Error> {
        let manifests = self.checkpoints.iter().map(|(_, it)| (it.last_index(), it.writer));
        let mut last = manifests.max().expect("the caller has found a checkpoint");
        while let Some(&range) = self.log.last() {
            if self.read(range).await?.is_some() {
                last = last.max((range.last, range.writer));
                break;
            }
        }

        let (readable_end, writer) = last;
        let mut end = readable_end;
        for range in self.bad_log.keys() {
            let may_be_own = range.writer == writer || range.writer.since > readable_end.0;
            let may_fit = range.last.0 - range.first.0 < TOO_MANY_ENTRIES;
            if may_be_own && may_fit && range.first <= end.next() {
                end = end.max(range.last);
            }
        }
        Ok(end)
    }

    /// Compares all log objects that overlap, and returns the first difference. Without a fork,
    /// objects overlap only after an election or a retry.
    async fn find_different_entries(&mut self) -> Result<Option<Fork>, Error> {
        let mut by_first = self.log.clone();
        by_first.sort_by_key(|range| range.first);
        let mut fork: Option<Fork> = None;
        let mut earlier = BTreeSet::new();
        for range in by_first {
            if fork.as_ref().is_some_and(|fork| fork.common < range.first) {
                break;
            }
            // The earlier objects agree with each other, so the one that ends last stands for all.
            while let Some(&other) =
                earlier.last().filter(|it: &&EntryRange| it.last >= range.first)
            {
                let Some((_, theirs)) = self.read(other).await? else {
                    earlier.pop_last();
                    continue;
                };
                let own = self.read(range).await?.map(|(_, own)| own).unwrap_or_default();
                let theirs = theirs.iter().skip((range.first.0 - other.first.0) as usize);
                if let Some((entry, _)) = own.iter().zip(theirs).find(|(own, theirs)| own != theirs)
                    && fork.as_ref().is_none_or(|fork| entry.index <= fork.common)
                {
                    let objects = [other, range].map(|it| self.folder.name_of(&it));
                    fork = Some(Fork { common: entry.index.previous(), objects });
                }
                break;
            }
            earlier.insert(range);
        }
        Ok(fork)
    }

    /// Returns the earliest fork, given the first `difference` between overlapping objects.
    async fn find_rival_writers(
        &mut self,
        difference: Option<Fork>,
    ) -> Result<Option<Fork>, Error> {
        // Make sure that the extent of each suspect comes from readable objects.
        for writer in BTreeSet::from_iter(rivals(&self.extents()).into_iter().flatten()) {
            let mut own = Vec::from_iter(self.log.iter().copied().filter(|it| it.writer == writer));
            self.read_until_usable(own.iter().rev()).await?;
            own.sort_by_key(|range| range.first);
            self.read_until_usable(own.iter()).await?;
        }

        let extents = self.extents();
        let mut forks = Vec::from_iter(difference.clone());
        for [earlier, later] in rivals(&extents) {
            // A difference up to the entry that added the later writer locates the fork exactly.
            if difference.as_ref().is_some_and(|fork| fork.common.0 < later.since) {
                continue;
            }
            // A new writer continues the backup only if the backup is part of its own history.
            let mut first = extents[&later].first;
            if earlier.since == later.since {
                first = first.min(extents[&earlier].first);
            }
            let objects = [earlier, later].map(|it| extents[&it].last_object.clone());
            forks.push(Fork { common: Index(first.0.saturating_sub(1)), objects });
        }
        Ok(forks.into_iter().min_by_key(|fork| fork.common))
    }

    async fn read_until_usable(
        &mut self,
        ranges: impl Iterator<Item = &EntryRange>,
    ) -> Result<(), Error> {
        for &range in ranges {
            if !self.bad_log.contains_key(&range) && self.read(range).await?.is_some() {
                break;
            }
        }
        Ok(())
    }

    fn extents(&self) -> BTreeMap<Writer, Extent> {
        let mut extents = BTreeMap::new();
        let mut add = |writer: Writer, first: Index, last: Index, name: &dyn Fn() -> String| {
            let new = || Extent { first: Index(writer.since), last, last_object: name() };
            let extent = extents.entry(writer).or_insert_with(new);
            extent.first = extent.first.min(first);
            if last > extent.last {
                (extent.last, extent.last_object) = (last, name());
            }
        };
        for range in self.log.iter().rev() {
            add(range.writer, range.first, range.last, &|| self.folder.name_of(range));
        }
        for (number, manifest) in &self.checkpoints {
            let since = Index(manifest.writer.since);
            add(manifest.writer, since, manifest.last_index(), &|| self.folder.name_of(number));
        }
        extents
    }
}

/// Returns the pairs of writers that cannot belong to the same history, the earlier writer first.
fn rivals(extents: &BTreeMap<Writer, Extent>) -> Vec<[Writer; 2]> {
    let mut rivals = Vec::new();
    for (&earlier, extent) in extents {
        let later = extents.range(earlier..).skip(1).map(|(later, _)| *later);
        let overlaps = |later: &Writer| later.since <= earlier.since.max(extent.last.0);
        rivals.extend(later.take_while(overlaps).map(|later| [earlier, later]));
    }
    rivals
}
