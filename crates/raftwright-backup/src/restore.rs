//! Builds the state at one point of a backup: from the newest checkpoint before it, and the entries between the two.
//!
//! **Invariant:** the result is the state that was asked for, or an error. If the backup shows that it had more than can
//! be read, the error names the object, and offers the last point that was reached.

use std::io::BufReader;
use std::pin::pin;
use std::sync::Arc;

use futures_util::stream::{self, Stream, StreamExt};
use raftwright_core::{Index, LogId};
use raftwright_log::{Entry, ListedFile, ReadProgress, StateFile, StateFiles, Writing};
use raftwright_protocol::payload::time_of;
use raftwright_server::replica::{Halt, Machine, Replay};

use crate::folder::{DOWNLOADS, Folder};
use crate::names::{CheckpointNumber, EntryRange};
use crate::objects::{ChunkRef, LogHeader, Manifest};
use crate::{Error, Target, or_unusable};

/// The point of a backup that is to be restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Until {
    /// The end of the backup.
    #[default]
    Newest,
    /// The last entry before the first one with a later date, in milliseconds since 1970. If there is no such entry, it is
    /// the end of the backup. Dates are those of the leaders' clocks.
    Date(u64),
    /// The first entry after which the state has this revision, or a higher one.
    Revision(u64),
    /// The entry with this index.
    Index(u64),
}

/// A point of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Point {
    /// Last entry of the state.
    pub at: LogId,
    /// Date of the last change in milliseconds since 1970, or a date soon after it.
    pub date_ms: u64,
    /// Revision of the state; 0 if it has none, or if only a restore would tell it.
    pub revision: u64,
}

/// The progress of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreStep {
    /// It downloads these bytes of a checkpoint.
    Checkpoint(ReadProgress),
    /// It applies these entries. It may need fewer than all.
    Entries(ReadProgress),
}

/// What to restore, and where to.
pub struct RestoreRequest<'a> {
    /// Id of the backup.
    pub id: &'a str,
    /// The point of the backup.
    pub until: Until,
    /// Returns an empty machine, which has the place for its files.
    pub new_machine: &'a dyn Fn() -> Machine,
    /// The place for the files of the state.
    pub place: &'a StateFiles,
    /// Gets the progress.
    pub progress: &'a dyn Fn(RestoreStep),
}

/// A state that was built from a backup.
#[derive(Debug)]
pub struct Restored {
    /// The state.
    pub machine: Machine,
    /// Id of the cluster that has written the backup.
    pub cluster: u128,
    /// What the state is.
    pub report: RestoreReport,
}

/// What a restore from a backup has found.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The point that the state has.
    pub point: Point,
    /// The state is the last one of the backup.
    pub is_newest: bool,
    /// `None` if the leader has recorded no hash between the checkpoint and the point.
    pub hash: Option<HashComparison>,
    /// Objects that could not be used, and why. Others have taken their place.
    pub faults: Vec<String>,
}

/// The [hashes](raftwright_server::Snapshot::hash) of two states at one entry. They differ if the backup or the leader's
/// state was wrong, or if the state machine hashes equal states differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HashComparison {
    /// Index of the entry.
    pub index: Index,
    /// Hash of the leader's state.
    pub recorded: u64,
    /// Hash of the restored state.
    pub restored: u64,
}

/// Reason why a point of a backup cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// Objects that the point needs cannot be used.
    #[error("{}", Vec::from_iter(faults.iter().map(Error::to_string)).join("; "))]
    Incomplete {
        /// What is wrong with each.
        faults: Vec<Error>,
        /// The last point before them, which can be restored.
        last_good: Option<Point>,
    },
    /// The backup has no checkpoint before the point.
    #[error("the backup begins after that point, or has no checkpoint yet")]
    TooEarly,
    /// The backup ends at this point, before the wanted one.
    #[error("the backup ends before that point")]
    TooLate(Point),
    /// The target or this machine has failed.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// A restore in progress.
struct Restore<'a, T> {
    folder: Folder<'a, T>,
    request: &'a RestoreRequest<'a>,
    faults: Vec<Error>,
    /// The backup is known to have had the entries up to this one.
    known_end: Index,
    /// A newer manifest cannot be read, so the backup may have had more.
    may_have_more: bool,
}

/// A state on its way from a checkpoint to the wanted point.
struct Building {
    replay: Replay,
    manifest: Manifest,
    date_ms: u64,
    hash: Option<HashComparison>,
}

/// Builds the state at a point of a backup.
///
/// # Errors
/// The point cannot be restored.
pub async fn restore(
    target: &impl Target,
    request: &RestoreRequest<'_>,
) -> Result<Restored, RestoreError> {
    let folder = Folder { target, id: request.id };
    let mut restore =
        Restore { folder, request, faults: Vec::new(), known_end: Index(0), may_have_more: false };
    let mut state = restore.load_checkpoint().await?;
    let log = restore.folder.log_after(state.replay.at().index).await?;
    let known_end = log.last().map_or(restore.known_end, |it| it.last.max(restore.known_end));
    let is_reached = restore.apply_log(&mut state, &log).await?;

    let Restore { folder, mut faults, may_have_more, .. } = restore;
    let point = state.point();
    let end = point.at.index;
    if !is_reached && (end < known_end || may_have_more) {
        if end < known_end && !log.iter().any(|it| (it.first..=it.last).contains(&end.next())) {
            faults.push(folder.gap(end, &log, known_end));
        }
        return Err(RestoreError::Incomplete { faults, last_good: Some(point) });
    }
    if !is_reached && matches!(request.until, Until::Revision(_) | Until::Index(_)) {
        return Err(RestoreError::TooLate(point));
    }
    let faults = faults.iter().map(Error::to_string).collect();
    let report = RestoreReport { point, is_newest: end >= known_end, hash: state.hash, faults };
    let cluster = state.manifest.cluster.into();
    Ok(Restored { machine: state.replay.into_machine(), cluster, report })
}

impl Until {
    /// Returns `true` if a checkpoint is not beyond this point.
    const fn can_begin_at(self, checkpoint: &Manifest) -> bool {
        match self {
            Self::Newest => true,
            Self::Date(date_ms) => checkpoint.date_ms <= date_ms,
            Self::Revision(revision) => checkpoint.revision <= revision,
            Self::Index(index) => checkpoint.index <= index,
        }
    }

    fn is_reached_by(self, replay: &Replay) -> bool {
        match self {
            Self::Newest | Self::Date(_) => false,
            Self::Revision(revision) => replay.revision() >= revision,
            Self::Index(index) => replay.at().index.0 >= index,
        }
    }
}

impl<T: Target> Restore<'_, T> {
    /// Loads the newest checkpoint before the wanted point that can be read.
    async fn load_checkpoint(&mut self) -> Result<Building, RestoreError> {
        let numbers = self.folder.checkpoints().await?;
        let mut manifests = pin!(self.folder.manifests(numbers.into_iter().rev()));
        while let Some((number, manifest)) = manifests.next().await {
            let manifest = match or_unusable(manifest)? {
                Ok(manifest) => manifest,
                Err(fault) => {
                    // Entries are numbered in the order of the checkpoints, so only the newest one can hide the end.
                    self.may_have_more |= self.known_end == Index(0);
                    self.faults.push(fault);
                    continue;
                }
            };
            self.known_end = self.known_end.max(manifest.last_index());
            if !self.request.until.can_begin_at(&manifest) {
                continue;
            }
            match or_unusable(self.load(number, &manifest).await)? {
                Ok(replay) => {
                    let date_ms = manifest.date_ms;
                    let mut state = Building { replay, manifest, date_ms, hash: None };
                    state.compare_hash()?;
                    return Ok(state);
                }
                // Checkpoints share chunks.
                Err(fault) if self.faults.contains(&fault) => {}
                Err(fault) => self.faults.push(fault),
            }
        }
        Err(match self.faults.is_empty() {
            true => RestoreError::TooEarly,
            false => RestoreError::Incomplete { faults: self.faults.clone(), last_good: None },
        })
    }

    async fn load(&self, number: CheckpointNumber, manifest: &Manifest) -> Result<Replay, Error> {
        // A chunk that has failed in a newer checkpoint would fail again, perhaps after hours.
        for fault in &self.faults {
            let mut names = manifest.chunks().map(|chunk| self.folder.name_of(&chunk.id()));
            if names.any(|name| fault.object() == Some(&name)) {
                return Err(fault.clone());
            }
        }

        let mut chunks = pin!(self.download(manifest));
        let mut own = Vec::new();
        for _ in &manifest.own {
            own.extend_from_slice(&chunks.next().await.transpose()?.unwrap_or_default());
        }
        let state = self.write_file(&manifest.state, &mut chunks).await?;
        let mut files = Vec::new();
        for listed in &manifest.files {
            let file = self.write_file(&listed.chunks, &mut chunks).await?;
            files.push(ListedFile { file, span: listed.span(), label: listed.label.clone() });
        }

        let machine = (self.request.new_machine)();
        let origin = (manifest.cluster.into(), manifest.at());
        let replay =
            Replay::begin(machine, origin, &own, &mut BufReader::new(state.reader()), files);
        replay.map_err(|error| {
            let name = self.folder.name_of(&number);
            match error.kind() {
                std::io::ErrorKind::Unsupported => Error::Unsupported(format!("{name}: {error}")),
                std::io::ErrorKind::InvalidData => Error::damaged(&name, error),
                _ => Error::cannot("load the checkpoint")(error),
            }
        })
    }

    /// Returns the bytes of all chunks of a checkpoint, in order.
    fn download(&self, manifest: &Manifest) -> impl Stream<Item = Result<bytes::Bytes, Error>> {
        let mut progress = ReadProgress { done: 0, total: manifest.bytes() };
        let reads =
            manifest.chunks().map(move |it| async move { self.folder.read(&it.id()).await });
        stream::iter(reads).buffered(DOWNLOADS).inspect(move |chunk| {
            progress.done += chunk.as_ref().map_or(0, |bytes| bytes.len() as u64);
            (self.request.progress)(RestoreStep::Checkpoint(progress));
        })
    }

    /// Writes the next chunks into a new file.
    async fn write_file(
        &self,
        wanted: &[ChunkRef],
        chunks: &mut (impl Stream<Item = Result<bytes::Bytes, Error>> + Unpin),
    ) -> Result<Arc<StateFile>, Error> {
        let failed = Error::cannot("write a file of the state");
        let mut file = self.request.place.create(Writing::Uncached).map_err(&failed)?;
        let mut chunks = chunks.take(wanted.len());
        while let Some(chunk) = chunks.next().await {
            file.append(&chunk?).map_err(&failed)?;
        }
        file.finish().map_err(failed)
    }

    /// Applies the entries of these objects, as far as they have no gap. Returns `true` if the wanted point was reached.
    async fn apply_log(
        &mut self,
        state: &mut Building,
        log: &[EntryRange],
    ) -> Result<bool, RestoreError> {
        if self.request.until.is_reached_by(&state.replay) {
            return Ok(true);
        }
        let start = state.replay.at().index;
        let total = log.last().map_or(0, |range| range.last.0 - start.0);
        // For each object, the first entry that it or any later one has.
        let mut firsts: Vec<Index> = log.iter().map(|range| range.first).collect();
        (1..firsts.len()).rev().for_each(|at| firsts[at - 1] = firsts[at - 1].min(firsts[at]));

        let reads = log.iter().map(|range| self.folder.entries(*range));
        let mut objects = pin!(stream::iter(reads).buffered(DOWNLOADS));
        for (range, first) in log.iter().zip(firsts) {
            let next = state.replay.at().index.next();
            let Some(object) = objects.next().await.filter(|_| first <= next) else { break };
            if !(range.first..=range.last).contains(&next) {
                continue;
            }
            let (header, entries) = match or_unusable(object)? {
                Ok(object) => object,
                Err(fault) => {
                    // An object of another leader may have the same entries.
                    self.faults.push(fault);
                    continue;
                }
            };
            if state.apply(&entries[(next.0 - range.first.0) as usize..], self.request.until)? {
                return Ok(true);
            }
            self.check_digest(state, header, range)?;
            state.replay.tidy().map_err(Error::cannot("write a file of the state"))?;
            let done = range.last.0 - start.0;
            (self.request.progress)(RestoreStep::Entries(ReadProgress { done, total }));
        }
        Ok(false)
    }

    /// Checks that the entries so far are those that the leader of this object had before it.
    fn check_digest(
        &self,
        state: &Building,
        header: LogHeader,
        range: &EntryRange,
    ) -> Result<(), RestoreError> {
        if header.digest.is_none_or(|digest| digest == state.replay.digest()) {
            return Ok(());
        }
        let why = "it continues another history than the objects before it";
        let faults = vec![Error::damaged(&self.folder.name_of(range), why)];
        // It is not known where the histories part. The checkpoint is of one of them.
        let Manifest { date_ms, revision, .. } = state.manifest;
        let last_good = Some(Point { at: state.manifest.at(), date_ms, revision });
        Err(RestoreError::Incomplete { faults, last_good })
    }
}

impl Building {
    fn point(&self) -> Point {
        Point { at: self.replay.at(), date_ms: self.date_ms, revision: self.replay.revision() }
    }

    /// Applies entries up to the wanted point. Returns `true` if that was reached.
    fn apply(&mut self, entries: &[Entry], until: Until) -> Result<bool, Error> {
        for entry in entries {
            let date_ms = time_of(entry.kind, &entry.payload).map(|time| time.date_ms);
            if matches!(until, Until::Date(wanted) if date_ms > Some(wanted)) {
                return Ok(true);
            }
            self.replay.apply(entry).map_err(|halt| match halt {
                Halt::TooNew(why) => Error::Unsupported(why),
                Halt::StateMachine(why, _) | Halt::Damaged(why) => Error::Local(why),
            })?;
            self.date_ms = date_ms.unwrap_or(self.date_ms);
            self.compare_hash()?;
            if until.is_reached_by(&self.replay) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Compares the state with the recorded hash, if it is at that entry.
    fn compare_hash(&mut self) -> Result<(), Error> {
        let index = self.replay.at().index;
        if let Some(recorded) = self.manifest.hash.filter(|it| it.index == index.0) {
            let restored = self.replay.hash().map_err(Error::cannot("hash the state"))?;
            self.hash = Some(HashComparison { index, recorded: recorded.hash, restored });
        }
        Ok(())
    }
}
