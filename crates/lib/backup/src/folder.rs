//! Typed access to the objects of one backup: creates, reads, lists and deletes them in the backup
//! target.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use prost::Message;
use raftwright_core::Index;
use raftwright_log::{Entry, decode_entries};

use crate::names::{CheckpointNumber, ChunkId, EntryRange, Name, end_of_chain};
use crate::objects::{self, LogHeader, Manifest};
use crate::{Error, Target, or_unusable};

/// Maximum number of concurrent downloads.
pub(crate) const DOWNLOADS: usize = 8;

/// The folder that contains one backup. Its name is the backup's ID.
pub(crate) struct Folder<'a, T> {
    pub(crate) target: &'a T,
    pub(crate) id: &'a str,
}

/// The objects of one kind that a listing has found.
pub(crate) struct Listing<N> {
    /// The valid names, in sorted order.
    pub(crate) names: Vec<N>,
    /// The full name of an object whose name is not valid. Such objects are never read or deleted.
    pub(crate) stray: Option<String>,
}

impl<T: Target> Folder<'_, T> {
    /// Returns the full name of an object in the backup target.
    pub(crate) fn name_of<N: Name>(&self, name: &N) -> String {
        format!("{}/{}/{}", self.id, N::FOLDER, name.encode())
    }

    /// Creates an object, unless an object with this name already exists.
    pub(crate) async fn create(&self, name: &impl Name, body: &[&[u8]]) -> Result<(), Error> {
        let name = self.name_of(name);
        self.target.create(&name, objects::seal(&name, body)).await
    }

    /// Downloads and verifies an object, and returns its body.
    pub(crate) async fn read(&self, name: &impl Name) -> Result<Bytes, Error> {
        let name = self.name_of(name);
        objects::open(&name, &self.target.read(&name).await?)
    }

    pub(crate) async fn remove<N: Name>(
        &self,
        names: impl Iterator<Item = N>,
    ) -> Result<(), Error> {
        let names: Vec<String> = names.map(|name| self.name_of(&name)).collect();
        if names.is_empty() { Ok(()) } else { self.target.remove(names).await }
    }

    /// Lists the objects of one kind whose names sort after `after`.
    pub(crate) async fn list<N: Name>(&self, after: &str) -> Result<Listing<N>, Error> {
        let folder = format!("{}/{}", self.id, N::FOLDER);
        let mut listing = Listing { names: Vec::new(), stray: None };
        for text in self.target.list(&folder, after).await? {
            match N::parse(&text).filter(|name| name.encode() == text) {
                Some(name) => listing.names.push(name),
                None => listing.stray = listing.stray.max(Some(format!("{folder}/{text}"))),
            }
        }
        listing.names.sort_unstable();
        Ok(listing)
    }

    pub(crate) async fn checkpoints(&self) -> Result<Vec<CheckpointNumber>, Error> {
        Ok(self.list("").await?.names)
    }

    pub(crate) async fn chunks(&self) -> Result<BTreeSet<ChunkId>, Error> {
        Ok(self.list("").await?.names.into_iter().collect())
    }

    /// Returns the log objects that contain entries after `index`, in sorted order.
    pub(crate) async fn log_after(&self, index: Index) -> Result<Vec<EntryRange>, Error> {
        Ok(self.list_log(index).await?.names)
    }

    /// Lists the log objects that contain entries after `index`.
    pub(crate) async fn list_log(&self, index: Index) -> Result<Listing<EntryRange>, Error> {
        let after = EntryRange::names_after(index);
        let listing = self.list::<EntryRange>(&after).await?;
        let (Some(&first), Some(&last)) = (listing.names.first(), listing.names.last()) else {
            return Ok(listing);
        };
        if end_of_chain(first.first, &listing.names) == last.last {
            return Ok(listing);
        }
        // The listing has a gap, which may be a race: a listing that runs concurrently with uploads
        // can miss one new object but include the next. A second listing includes both. Ignore any
        // even newer objects in it, because those could be subject to the same race.
        let mut again = self.list::<EntryRange>(&after).await?;
        again.names.retain(|range| range.last <= last.last);
        Ok(again)
    }

    /// Returns the highest index in the names of the log objects, or 0 if there are none.
    pub(crate) async fn end(&self) -> Result<Index, Error> {
        Ok(self.list::<EntryRange>("").await?.names.last().map_or(Index(0), |range| range.last))
    }

    /// Returns `true` if the backup is empty, or readable without a key. The target must have been
    /// opened without a key.
    pub(crate) async fn is_unencrypted(&self) -> Result<bool, Error> {
        let manifests = self.checkpoints().await?;
        let mut names = Vec::from_iter(manifests.iter().rev().map(|it| self.name_of(it)));
        names.extend(self.chunks().await?.last().map(|id| self.name_of(id)));
        for name in &names {
            let object = self.target.read(name).await.and_then(|it| objects::open(name, &it));
            if or_unusable(object)?.is_ok() {
                return Ok(true);
            }
        }
        Ok(names.is_empty())
    }

    /// Downloads and decodes the manifest of a checkpoint.
    pub(crate) async fn manifest(&self, number: CheckpointNumber) -> Result<Manifest, Error> {
        let body = self.read(&number).await?;
        match Manifest::decode(body) {
            Ok(manifest) if (1..1 << 63).contains(&manifest.index) => Ok(manifest),
            _ => Err(Error::corrupt(&self.name_of(&number), "it is not a valid manifest")),
        }
    }

    /// Downloads manifests concurrently, and yields them in the order of `numbers`.
    pub(crate) fn manifests(
        &self,
        numbers: impl Iterator<Item = CheckpointNumber>,
    ) -> impl Stream<Item = (CheckpointNumber, Result<Manifest, Error>)> {
        let read = move |number| async move { (number, self.manifest(number).await) };
        stream::iter(numbers).map(read).buffered(DOWNLOADS)
    }

    /// Downloads a log object, and returns its header and its encoded entries.
    pub(crate) async fn log_object(&self, range: EntryRange) -> Result<(LogHeader, Bytes), Error> {
        let mut body = self.read(&range).await?;
        match LogHeader::decode_length_delimited(&mut body) {
            Ok(header) => Ok((header, body)),
            Err(error) => Err(Error::corrupt(&self.name_of(&range), error)),
        }
    }

    /// Downloads and decodes a log object, and checks that its entries match its name.
    pub(crate) async fn entries(
        &self,
        range: EntryRange,
    ) -> Result<(LogHeader, Vec<Entry>), Error> {
        let name = self.name_of(&range);
        let (header, body) = self.log_object(range).await?;
        let entries = decode_entries(&body).map_err(|error| Error::corrupt(&name, error))?;
        let found = entries.first().zip(entries.last());
        if found.map(|(first, last)| (first.index, last.index)) != Some((range.first, range.last)) {
            return Err(Error::corrupt(&name, "its entries do not match the range in its name"));
        }
        Ok((header, entries))
    }

    /// Returns an error if the checkpoint refers to a chunk that is not in `present`.
    pub(crate) fn check_complete(
        &self,
        manifest: &Manifest,
        present: &BTreeSet<ChunkId>,
    ) -> Result<(), Error> {
        for chunk in manifest.chunks() {
            let id = chunk.id();
            if !present.contains(&id) {
                return Err(Error::Missing(self.name_of(&id)));
            }
        }
        Ok(())
    }

    /// Creates the error for a gap that starts after the index `end`. The gap extends to the next
    /// object in `ranges`, but no further than `last`.
    pub(crate) fn gap(&self, end: Index, ranges: &[EntryRange], last: Index) -> Error {
        let next = ranges.iter().filter(|range| range.last > end).map(|range| range.first).min();
        let last = next.map_or(last, |next| last.min(next.previous()));
        let folder = format!("{}/{}", self.id, EntryRange::FOLDER);
        Error::Gap { folder, first: end.next().0, last: last.0 }
    }
}
