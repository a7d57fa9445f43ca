//! Finds out which objects the backup contains, and whether this cluster wrote all of them.
//!
//! An [`Inventory`] is the result of one listing. The [`Catalog`] is what a leader remembers between
//! listings: which objects it has created, and which it has read back.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

use futures_util::StreamExt;
use raftwright_core::Index;
use raftwright_protocol::backup::VerifiedPoint;

use super::{Member, Upload};
use crate::folder::Listing;
use crate::names::{CheckpointNumber, ChunkId, EntryRange, end_of_chain};
use crate::objects::{self, Manifest};
use crate::{Error, Target, or_unusable};

/// Maximum number of foreign objects that are read to find out where they come from.
const FOREIGN_READS_MAX: usize = 8;

/// The checkpoints and chunks that a listing has found in the backup target.
pub(super) struct Inventory {
    /// The highest checkpoint number that has been used, or 0.
    highest: CheckpointNumber,
    /// The manifests of the two highest numbers, newest first, or why they are unusable.
    pub(super) newest: Vec<(CheckpointNumber, Result<Manifest, Error>)>,
    pub(super) chunks: BTreeSet<ChunkId>,
    /// The name of an object that is not part of the backup, and that does no harm.
    pub(super) stray: Option<String>,
}

/// An object that this cluster did not write, and that a restore could stumble over.
pub(super) struct Foreign {
    pub(super) object: String,
    /// Whether the object is valid. Only a cluster that knows the backup's ID and key can write one.
    pub(super) has_other_changes: bool,
}

/// What a leader knows about the objects of the backup.
#[derive(Default)]
pub(super) struct Catalog {
    /// The point that earlier leaders have verified. Its objects count as read, so that an election
    /// does not download the whole backup.
    inherited: Option<VerifiedPoint>,
    /// Whether this leader knows where the uploaded log ends, and may continue it.
    pub(super) is_resumed: bool,
    /// The highest number of a checkpoint that is known to have existed.
    pub(super) highest: CheckpointNumber,
    /// The number of the last manifest that this leader has tried to create.
    pub(super) attempted: CheckpointNumber,
    /// The log index of the newest checkpoint.
    pub(super) newest_index: Index,
    /// The cluster time of each listed checkpoint, or `None` if its manifest is unusable.
    pub(super) checkpoints: BTreeMap<CheckpointNumber, Option<u64>>,
    /// Those of the two newest checkpoints whose manifests have been counted as bad objects.
    bad_manifests: BTreeSet<CheckpointNumber>,
    /// The chunks of the two newest checkpoints that have been read back, or are missing.
    pub(super) chunks: BTreeMap<ChunkId, Result<(), Error>>,
    /// The log objects that end after `log_start`.
    pub(super) log: BTreeMap<EntryRange, LogObject>,
    pub(super) log_start: Index,
    /// The points of those of the two newest checkpoints whose chunks have all been read back.
    /// `None` before the first audit.
    pub(super) bases: Option<Vec<VerifiedPoint>>,
}

pub(super) struct LogObject {
    /// The digest with which this leader has uploaded the object, if it has.
    pub(super) digest: Option<u64>,
    pub(super) status: LogStatus,
}

pub(super) enum LogStatus {
    /// The upload has not succeeded so far, but may still take effect.
    Attempted,
    Unread,
    /// The object has been read back. The point is unknown if an earlier leader did that.
    Intact(Option<VerifiedPoint>),
    Bad(Error),
}

impl Inventory {
    /// Returns the usable manifests among the two newest, newest first.
    pub(super) fn manifests(&self) -> impl Iterator<Item = (CheckpointNumber, &Manifest)> {
        self.newest.iter().filter_map(|(number, it)| Some((*number, it.as_ref().ok()?)))
    }

    pub(super) fn manifest(&self, number: u32) -> Option<&Manifest> {
        self.manifests().find(|(it, _)| it.0 == number).map(|(_, manifest)| manifest)
    }

    /// Returns `true` if the backup has had checkpoints, but nothing is left of them.
    pub(super) fn is_emptied(&self) -> bool {
        self.highest.0 > 0 && self.chunks.is_empty() && self.manifests().next().is_none()
    }

    pub(super) fn next_number(&self) -> Result<CheckpointNumber, Error> {
        let next = self.highest.0.checked_add(1).map(CheckpointNumber);
        next.ok_or_else(|| Error::Local("the backup has run out of checkpoint numbers".into()))
    }
}

impl Catalog {
    pub(super) fn new(inherited: Option<VerifiedPoint>) -> Self {
        let highest = CheckpointNumber(inherited.map_or(0, |point| point.checkpoint));
        Self { inherited, highest, ..Self::default() }
    }

    /// Returns the log objects whose status `accepts`, in sorted order.
    pub(super) fn log_with(&self, accepts: impl Fn(&LogStatus) -> bool) -> Vec<EntryRange> {
        self.log.iter().filter(|(_, it)| accepts(&it.status)).map(|(range, _)| *range).collect()
    }

    /// Returns the last index that objects which have been read back reach from `start`.
    pub(super) fn verified_end(&self, start: Index) -> Index {
        end_of_chain(start, &self.log_with(LogStatus::is_intact))
    }

    /// Returns `true` if the manifest `number` is unusable, and was probably never the cluster's.
    /// The cluster's own manifests have consecutive numbers from 1 on.
    pub(super) fn is_stray(&self, number: CheckpointNumber) -> bool {
        let has_successor = number >= self.highest
            || self.checkpoints.contains_key(&CheckpointNumber(number.0 + 1));
        self.checkpoints.get(&number) == Some(&None) && (number.0 == 0 || !has_successor)
    }

    /// Records which of the chunks of a checkpoint earlier leaders have read back.
    fn inherit_chunks(&mut self, number: CheckpointNumber, manifest: &Manifest) {
        let is_verified = self.inherited.is_some_and(|point| {
            number.0 == point.checkpoint
                || (point.has_spare && Some(number.0) == point.checkpoint.checked_sub(1))
        });
        if is_verified {
            for chunk in manifest.chunks() {
                self.chunks.entry(chunk.id()).or_insert(Ok(()));
            }
        }
    }

    /// Adds a log object that a listing has shown.
    fn add_listed(&mut self, range: EntryRange) {
        let status = match self.inherited {
            Some(point) if point.has_spare && range.last.0 <= point.index => {
                LogStatus::Intact(Some(point).filter(|point| point.index == range.last.0))
            }
            _ => LogStatus::Unread,
        };
        let object = self.log.entry(range).or_insert(LogObject { digest: None, status });
        if matches!(object.status, LogStatus::Attempted) {
            object.status = LogStatus::Unread;
        }
    }
}

impl LogStatus {
    pub(super) const fn is_intact(&self) -> bool {
        matches!(self, Self::Intact(_))
    }

    /// Returns `true` if the object exists and is not known to be corrupt.
    pub(super) const fn is_stored(&self) -> bool {
        matches!(self, Self::Unread | Self::Intact(_))
    }
}

impl<M: Member> Upload<'_, M> {
    /// Lists the backup and updates the catalog. The inner error is an object that the cluster did
    /// not write, after which nothing in the folder may be trusted.
    pub(super) async fn take_inventory(&self) -> Result<Result<Inventory, Foreign>, Error> {
        let checkpoints = self.folder.list::<CheckpointNumber>("").await?;
        let (mut manifests, mut foreign) = self.read_manifests(&checkpoints.names).await?;
        let highest = self.catalog.borrow().highest;
        let mut newest = Vec::new();
        for number in (1..=highest.0).rev().take(2).map(CheckpointNumber) {
            let missing = || Err(Error::Missing(self.folder.name_of(&number)));
            let manifest = manifests.remove(&number).unwrap_or_else(missing);
            if manifest.is_err() && self.catalog.borrow_mut().bad_manifests.insert(number) {
                self.count_bad_objects(1);
            }
            newest.push((number, manifest));
        }
        self.catalog.borrow_mut().bad_manifests.retain(|it| it.0 >= highest.0.saturating_sub(1));

        let chunks = self.folder.list::<ChunkId>("").await?;
        let state = self.view().state;
        let others = chunks.names.iter().filter(|id| !state.is_own(id.writer, Index(0)));
        foreign.extend(others.take(FOREIGN_READS_MAX).map(|id| self.folder.name_of(id)));

        let stray = checkpoints.stray.or(chunks.stray).or_else(|| self.find_stray_manifest());
        let mut inventory =
            Inventory { highest, newest, chunks: chunks.names.into_iter().collect(), stray };
        let start = inventory.manifests().map(|(_, it)| it.last_index()).min();
        let log = self.list_log(start.unwrap_or_default(), &mut foreign).await?;
        inventory.stray = inventory.stray.or(log.stray);
        if !foreign.is_empty() {
            return self.identify(foreign).await.map(Err);
        }

        let catalog = &mut *self.catalog.borrow_mut();
        for (number, manifest) in inventory.manifests() {
            catalog.inherit_chunks(number, manifest);
            catalog.newest_index = catalog.newest_index.max(manifest.last_index());
        }
        Ok(Ok(inventory))
    }

    /// Reads the manifests that this leader has not seen yet, and the newest ones again. Returns the
    /// newest ones, and the names of those that are foreign.
    async fn read_manifests(
        &self,
        listed: &[CheckpointNumber],
    ) -> Result<(BTreeMap<CheckpointNumber, Result<Manifest, Error>>, Vec<String>), Error> {
        let newest = &listed[listed.len().saturating_sub(2)..];
        let mut wanted = listed.to_vec();
        wanted.retain(|it| {
            newest.contains(it) || !self.catalog.borrow().checkpoints.contains_key(it)
        });

        let (mut kept, mut foreign, mut times) = (BTreeMap::new(), Vec::new(), Vec::new());
        let mut manifests = pin!(self.folder.manifests(wanted.into_iter()));
        while let Some((number, manifest)) = manifests.next().await {
            let manifest = or_unusable(manifest)?;
            match &manifest {
                // The object was deleted after the listing.
                Err(Error::Missing(_)) => continue,
                Ok(manifest) if !self.is_own_manifest(number, manifest) => {
                    foreign.push(self.folder.name_of(&number));
                    continue;
                }
                _ => times.push((number, manifest.as_ref().ok().map(|it| it.time_ms))),
            }
            if newest.contains(&number) {
                kept.insert(number, manifest);
            }
        }

        let mut catalog = self.catalog.borrow_mut();
        let readable = times.iter().filter(|(_, time)| time.is_some()).map(|(number, _)| *number);
        catalog.highest = readable.fold(catalog.highest, Ord::max);
        catalog.checkpoints.retain(|number, _| listed.binary_search(number).is_ok());
        for (number, time_ms) in times {
            // An unusable manifest is this cluster's own only if the cluster has used its number.
            if number > catalog.highest.max(catalog.attempted) {
                foreign.push(self.folder.name_of(&number));
                continue;
            }
            catalog.highest = catalog.highest.max(number);
            catalog.checkpoints.insert(number, time_ms);
        }
        Ok((kept, foreign))
    }

    fn is_own_manifest(&self, number: CheckpointNumber, manifest: &Manifest) -> bool {
        // A running process can be copied too, and the copy then has the same writer.
        let is_unexpected =
            manifest.writer == self.writer.get() && number > self.catalog.borrow().attempted;
        !is_unexpected && self.view().state.is_own(manifest.writer, manifest.last_index())
    }

    /// Returns the name of an unusable manifest that is not next to the cluster's own manifests.
    fn find_stray_manifest(&self) -> Option<String> {
        let catalog = self.catalog.borrow();
        let stray = catalog.checkpoints.keys().find(|number| catalog.is_stray(**number))?;
        Some(self.folder.name_of(stray))
    }

    /// Lists the log objects after `start`, and records which are new and which have disappeared.
    async fn list_log(
        &self,
        start: Index,
        foreign: &mut Vec<String>,
    ) -> Result<Listing<EntryRange>, Error> {
        let start = start.max(self.catalog.borrow().log_start);
        let expected = self.catalog.borrow().log_with(LogStatus::is_stored);
        let listing = self.folder.list_log(start).await?;

        let state = self.view().state;
        for range in &listing.names {
            let mut catalog = self.catalog.borrow_mut();
            let is_unexpected =
                range.writer == self.writer.get() && !catalog.log.contains_key(range);
            if is_unexpected || !state.is_own(range.writer, range.last) {
                foreign.push(self.folder.name_of(range));
            } else {
                catalog.add_listed(*range);
            }
        }
        for range in expected {
            if range.last > start && listing.names.binary_search(&range).is_err() {
                self.note_bad_log_object(range, Error::Missing(self.folder.name_of(&range)));
            }
        }
        Ok(listing)
    }

    /// Looks for an object of a copy of the cluster in the whole log.
    ///
    /// An inventory lists only the log after the two newest checkpoints. An object that a copy has
    /// written before them would make every restore stop there. Garbage does no harm in that place.
    pub(super) async fn find_copy_in_log(&self) -> Result<Option<Foreign>, Error> {
        let log = self.folder.log_after(Index(0)).await?;
        let state = self.view().state;
        let others = log.iter().filter(|range| !state.is_own(range.writer, range.last));
        let names = Vec::from_iter(others.map(|range| self.folder.name_of(range)));
        if names.is_empty() {
            return Ok(None);
        }
        Ok(Some(self.identify(names).await?).filter(|foreign| foreign.has_other_changes))
    }

    /// Reads a few of the foreign objects with these names, to find out whether a copy of the
    /// cluster wrote any.
    async fn identify(&self, mut names: Vec<String>) -> Result<Foreign, Error> {
        for name in names.iter().rev().take(FOREIGN_READS_MAX) {
            // An object that is not valid is reported as garbage below.
            if let Ok(object) = or_unusable(self.folder.target.read(name).await)?
                && objects::open(name, &object).is_ok()
            {
                return Ok(Foreign { object: name.clone(), has_other_changes: true });
            }
        }
        Ok(Foreign { object: names.swap_remove(0), has_other_changes: false })
    }
}
