//! The objects of one backup in its target.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use prost::Message;
use raftwright_core::Index;
use raftwright_log::{Entry, decode_entries};

use crate::names::{CheckpointNumber, ChunkId, EntryRange, Name, end_of_chain};
use crate::objects::{self, LogHeader, Manifest};
use crate::{Error, Target};

/// Number of objects that are downloaded at once.
pub(crate) const DOWNLOADS: usize = 8;

/// The folder of one backup.
pub(crate) struct Folder<'a, T> {
    pub(crate) target: &'a T,
    pub(crate) id: &'a str,
}

impl<T: Target> Folder<'_, T> {
    pub(crate) fn name_of<N: Name>(&self, name: &N) -> String {
        format!("{}/{}/{}", self.id, N::FOLDER, name.encode())
    }

    /// Creates an object, unless it exists.
    pub(crate) async fn create(&self, name: &impl Name, body: &[&[u8]]) -> Result<(), Error> {
        let name = self.name_of(name);
        self.target.create(&name, objects::seal(&name, body)).await
    }

    /// Returns the body of an object.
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

    /// Returns the sorted names of one kind. Foreign objects are left out, and so are never removed.
    async fn list<N: Name>(&self, after: &str) -> Result<Vec<N>, Error> {
        let listed = self.target.list(&format!("{}/{}", self.id, N::FOLDER), after).await?;
        let parse = |text: &String| N::parse(text).filter(|name| name.encode() == *text);
        let mut names: Vec<N> = listed.iter().filter_map(parse).collect();
        names.sort_unstable();
        Ok(names)
    }

    pub(crate) async fn checkpoints(&self) -> Result<Vec<CheckpointNumber>, Error> {
        self.list("").await
    }

    pub(crate) async fn chunks(&self) -> Result<BTreeSet<ChunkId>, Error> {
        Ok(self.list("").await?.into_iter().collect())
    }

    /// Returns the objects that have entries after this one.
    pub(crate) async fn log_after(&self, index: Index) -> Result<Vec<EntryRange>, Error> {
        let after = EntryRange::names_after(index);
        let ranges: Vec<EntryRange> = self.list(&after).await?;
        let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else { return Ok(ranges) };
        if end_of_chain(first.first, &ranges) == last.last {
            return Ok(ranges);
        }
        // A listing may miss an object that was created meanwhile, and have the next one. A second listing has both.
        let again: Vec<EntryRange> = self.list(&after).await?;
        Ok(again.into_iter().filter(|range| range.last <= last.last).collect())
    }

    pub(crate) async fn manifest(&self, number: CheckpointNumber) -> Result<Manifest, Error> {
        let manifest = Manifest::decode(self.read(&number).await?);
        let manifest = manifest.ok().filter(|it| (1..1 << 63).contains(&it.index));
        manifest.ok_or_else(|| Error::damaged(&self.name_of(&number), "it is no manifest"))
    }

    /// Reads manifests in the order of these numbers.
    pub(crate) fn manifests(
        &self,
        numbers: impl Iterator<Item = CheckpointNumber>,
    ) -> impl Stream<Item = (CheckpointNumber, Result<Manifest, Error>)> {
        let read = move |number| async move { (number, self.manifest(number).await) };
        stream::iter(numbers).map(read).buffered(DOWNLOADS)
    }

    pub(crate) async fn entries(
        &self,
        range: EntryRange,
    ) -> Result<(LogHeader, Vec<Entry>), Error> {
        let name = self.name_of(&range);
        let mut body = self.read(&range).await?;
        let header = LogHeader::decode_length_delimited(&mut body);
        let header = header.map_err(|error| Error::damaged(&name, error))?;
        let entries = decode_entries(&body).map_err(|error| Error::damaged(&name, error))?;
        let found = entries.first().zip(entries.last());
        if found.map(|(first, last)| (first.index, last.index)) != Some((range.first, range.last)) {
            return Err(Error::damaged(&name, "it has other entries than its name says"));
        }
        Ok((header, entries))
    }

    /// Returns an error if a chunk of a checkpoint is not among those that are present.
    pub(crate) fn check_complete(
        &self,
        manifest: &Manifest,
        present: &BTreeSet<ChunkId>,
    ) -> Result<(), Error> {
        let missing = manifest.chunks().map(|chunk| chunk.id()).find(|id| !present.contains(id));
        missing.map_or(Ok(()), |id| Err(Error::Missing(self.name_of(&id))))
    }

    /// Returns the error for the entries that are missing after `end`: up to the next of these objects, or to `last`.
    pub(crate) fn gap(&self, end: Index, ranges: &[EntryRange], last: Index) -> Error {
        let next = ranges.iter().filter(|range| range.last > end).map(|range| range.first).min();
        let last = next.map_or(last, |next| last.min(next.previous()));
        let folder = format!("{}/{}", self.id, EntryRange::FOLDER);
        Error::Gap { folder, first: end.next().0, last: last.0 }
    }
}
