//! Point-in-time recovery: loads the newest usable checkpoint before the requested point, and
//! replays the log entries up to that point.
//!
//! **Invariant:** the result is either exactly the requested state or an error. If the backup shows
//! that it once contained more than can be read now, the restore does not silently stop early.
//! Instead, the error names the affected object and reports the last point that can be restored.
//!
//! # Example
//!
//! A restore to index 250 finds these objects:
//!
//! ```text
//! checkpoints   1 at index 100, 2 at index 200, 3 at index 300
//! log objects   101-180, 181-230, 231-260, 261-320
//! ```
//!
//! 1. Checkpoint 3 is past the requested point, so the restore loads checkpoint 2.
//! 2. It replays entries 201 to 230 from the object `181-230`, and entries 231 to 250 from
//!    `231-260`.
//! 3. If a chunk of checkpoint 2 were corrupt, the restore would fall back to checkpoint 1 and
//!    replay from entry 101.
//! 4. If the object `231-260` were missing, the restore would fail and report index 230 as the last
//!    good point.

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

/// Specifies the point to which a backup is restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Until {
    /// The end of the backup.
    #[default]
    Newest,
    /// The state at a date, in milliseconds since 1970. The restore stops before the first entry
    /// with a later date, or at the end of the backup if there is no such entry. The dates of
    /// entries come from the leaders' clocks.
    Date(u64),
    /// The first entry after which the state has at least this revision.
    Revision(u64),
    /// The entry with this log index.
    Index(u64),
}

/// A point in a backup's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Point {
    /// The last log entry that the state includes.
    pub at: LogId,
    /// Date of the last change, or a date shortly after it, in milliseconds since 1970.
    pub date_ms: u64,
    /// Revision of the state. It is 0 if the state machine has no revisions, or if the revision
    /// cannot be determined without a restore.
    pub revision: u64,
}

/// The progress of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreStep {
    /// The restore is downloading a checkpoint. Progress is counted in bytes.
    Checkpoint(ReadProgress),
    /// The restore is replaying log entries. Progress is counted in entries, and the restore may
    /// finish before it reaches the total.
    Entries(ReadProgress),
}

/// The parameters of a restore.
pub struct RestoreRequest<'a> {
    /// ID of the backup.
    pub id: &'a str,
    /// The point to restore to.
    pub until: Until,
    /// Creates an empty state machine that is set up to keep its files in `place`.
    pub new_machine: &'a dyn Fn() -> Machine,
    /// The directory in which the restored state files are created.
    pub place: &'a StateFiles,
    /// Receives progress updates.
    pub progress: &'a dyn Fn(RestoreStep),
}

/// The result of a successful restore.
#[derive(Debug)]
pub struct Restored {
    /// The state machine, containing the restored state.
    pub machine: Machine,
    /// ID of the cluster that wrote the backup.
    pub cluster: u128,
    /// Details of the restored state.
    pub report: RestoreReport,
}

/// Describes the outcome of a successful restore.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The point that was restored.
    pub point: Point,
    /// Whether the restored point is the end of the backup.
    pub is_newest: bool,
    /// The restored state's hash compared with the leader's, or `None` if the leader did not record
    /// a hash between the checkpoint and the restored point.
    pub hash: Option<HashComparison>,
    /// One message for each object that was unusable. The restore got the same data from other
    /// objects.
    pub faults: Vec<String>,
}

/// The [hashes](raftwright_server::Snapshot::hash) of the leader's state and the restored state at
/// the same log entry.
///
/// A mismatch means that the backup is wrong, that the leader's state was wrong, or that the state
/// machine computes different hashes for equal states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HashComparison {
    /// Index of the log entry at which both hashes were computed.
    pub index: Index,
    /// Hash of the leader's state.
    pub recorded: u64,
    /// Hash of the restored state.
    pub restored: u64,
}

/// The reason why a backup cannot be restored to the requested point.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// Objects that are needed to reach the requested point are missing or unusable.
    #[error("{}", Vec::from_iter(faults.iter().map(Error::to_string)).join("; "))]
    Incomplete {
        /// The error for each of those objects.
        faults: Vec<Error>,
        /// The last earlier point that can still be restored, if there is one.
        last_good: Option<Point>,
    },
    /// The backup has no checkpoint at or before the requested point.
    #[error("the backup starts after the requested point, or has no checkpoint yet")]
    TooEarly,
    /// The backup ends before the requested point. Contains the backup's last point.
    #[error("the backup ends before the requested point")]
    TooLate(Point),
    /// The backup target failed, or a local operation failed.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// A restore in progress.
struct Restore<'a, T> {
    folder: Folder<'a, T>,
    request: &'a RestoreRequest<'a>,
    /// Errors for the objects that have turned out to be unusable so far.
    faults: Vec<Error>,
    /// The highest log index that the backup is known to have contained.
    known_end: Index,
    /// Whether the newest manifest is unreadable, in which case the backup may have extended beyond
    /// `known_end`.
    may_have_more: bool,
}

/// The state that is being restored: a loaded checkpoint plus the entries replayed so far.
struct PartialState {
    replay: Replay,
    manifest: Manifest,
    date_ms: u64,
    hash: Option<HashComparison>,
}

/// Restores the state at a point of a backup.
///
/// # Errors
/// Returns a [`RestoreError`] if the requested point cannot be restored.
pub async fn restore(
    target: &impl Target,
    request: &RestoreRequest<'_>,
) -> Result<Restored, RestoreError> {
    let folder = Folder { target, id: request.id };
    let mut restore =
        Restore { folder, request, faults: Vec::new(), known_end: Index(0), may_have_more: false };
    let mut state = restore.load_checkpoint().await?;
    let log = restore.folder.log_after(state.replay.at().index).await?;
    let known_end = match log.last() {
        Some(range) => range.last.max(restore.known_end),
        None => restore.known_end,
    };
    let is_reached = restore.apply_log(&mut state, &log).await?;

    let Restore { folder, mut faults, may_have_more, .. } = restore;
    let point = state.point();
    let end = point.at.index;
    // If the replay stopped before the known end of the backup, data is missing. Report that
    // instead of returning an older state than the caller asked for.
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
    /// Returns `true` if the checkpoint is not past this point, so that a restore can start from
    /// it.
    const fn can_begin_at(self, checkpoint: &Manifest) -> bool {
        match self {
            Self::Newest => true,
            Self::Date(date_ms) => checkpoint.date_ms <= date_ms,
            Self::Revision(revision) => checkpoint.revision <= revision,
            Self::Index(index) => checkpoint.index <= index,
        }
    }

    /// Returns `true` if the replay has reached the requested revision or index. A date is checked
    /// before each entry instead, in `PartialState::apply`.
    fn is_reached_by(self, replay: &Replay) -> bool {
        match self {
            Self::Newest | Self::Date(_) => false,
            Self::Revision(revision) => replay.revision() >= revision,
            Self::Index(index) => replay.at().index.0 >= index,
        }
    }
}

impl<T: Target> Restore<'_, T> {
    /// Loads the newest readable checkpoint that is not past the requested point.
    async fn load_checkpoint(&mut self) -> Result<PartialState, RestoreError> {
        let numbers = self.folder.checkpoints().await?;
        let mut manifests = pin!(self.folder.manifests(numbers.into_iter().rev()));
        while let Some((number, manifest)) = manifests.next().await {
            let manifest = match or_unusable(manifest)? {
                Ok(manifest) => manifest,
                Err(fault) => {
                    // Newer checkpoints have higher log indexes. An unreadable manifest can
                    // therefore hide the end of the backup only if no newer manifest was readable.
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
                    let mut state = PartialState { replay, manifest, date_ms, hash: None };
                    state.compare_hash()?;
                    return Ok(state);
                }
                // Checkpoints share chunks, so the same fault can occur more than once.
                Err(fault) if self.faults.contains(&fault) => {}
                Err(fault) => self.faults.push(fault),
            }
        }

        if self.faults.is_empty() {
            return Err(RestoreError::TooEarly);
        }
        Err(RestoreError::Incomplete { faults: self.faults.clone(), last_good: None })
    }

    /// Downloads a checkpoint and loads it into a new state machine.
    async fn load(&self, number: CheckpointNumber, manifest: &Manifest) -> Result<Replay, Error> {
        // Fail early if this checkpoint uses a chunk that has already failed for a newer
        // checkpoint. Otherwise the download could run for hours before it reaches that chunk.
        for fault in &self.faults {
            let mut names = manifest.chunks().map(|chunk| self.folder.name_of(&chunk.id()));
            if names.any(|name| fault.object() == Some(&name)) {
                return Err(fault.clone());
            }
        }

        let mut chunks = pin!(self.download(manifest));
        let mut own = Vec::new();
        for _ in &manifest.own {
            if let Some(chunk) = chunks.next().await {
                own.extend_from_slice(&chunk?);
            }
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

    /// Downloads all chunks of a checkpoint concurrently, and yields their contents in order.
    fn download(&self, manifest: &Manifest) -> impl Stream<Item = Result<bytes::Bytes, Error>> {
        let mut progress = ReadProgress { done: 0, total: manifest.bytes() };
        let reads =
            manifest.chunks().map(move |it| async move { self.folder.read(&it.id()).await });
        stream::iter(reads).buffered(DOWNLOADS).inspect(move |chunk| {
            progress.done += chunk.as_ref().map_or(0, |bytes| bytes.len() as u64);
            (self.request.progress)(RestoreStep::Checkpoint(progress));
        })
    }

    /// Writes the next `wanted.len()` chunks of the stream to a new state file.
    async fn write_file(
        &self,
        wanted: &[ChunkRef],
        chunks: &mut (impl Stream<Item = Result<bytes::Bytes, Error>> + Unpin),
    ) -> Result<Arc<StateFile>, Error> {
        let failed = Error::cannot("write a state file");
        let mut file = self.request.place.create(Writing::Uncached).map_err(&failed)?;
        let mut chunks = chunks.take(wanted.len());
        while let Some(chunk) = chunks.next().await {
            file.append(&chunk?).map_err(&failed)?;
        }
        file.finish().map_err(failed)
    }

    /// Replays the entries in the objects of `log`, and stops at the first gap. Returns `true` if
    /// the requested point was reached.
    async fn apply_log(
        &mut self,
        state: &mut PartialState,
        log: &[EntryRange],
    ) -> Result<bool, RestoreError> {
        if self.request.until.is_reached_by(&state.replay) {
            return Ok(true);
        }
        let start = state.replay.at().index;
        let total = log.last().map_or(0, |range| range.last.0 - start.0);

        // For each object, compute the lowest index in that object or any later one. Objects are
        // sorted by their last index and may overlap, so a later object can start earlier.
        let mut firsts: Vec<Index> = log.iter().map(|range| range.first).collect();
        for at in (1..firsts.len()).rev() {
            firsts[at - 1] = firsts[at - 1].min(firsts[at]);
        }

        let reads = log.iter().map(|range| self.folder.entries(*range));
        let mut objects = pin!(stream::iter(reads).buffered(DOWNLOADS));
        for (range, first) in log.iter().zip(firsts) {
            let next = state.replay.at().index.next();
            let Some(object) = objects.next().await else { break };
            if first > next {
                // No remaining object contains the next entry, so the log has a gap.
                break;
            }
            if !(range.first..=range.last).contains(&next) {
                continue;
            }
            let (header, entries) = match or_unusable(object)? {
                Ok(object) => object,
                Err(fault) => {
                    // An object that another leader uploaded may contain the same entries.
                    self.faults.push(fault);
                    continue;
                }
            };
            if state.apply(&entries[(next.0 - range.first.0) as usize..], self.request.until)? {
                return Ok(true);
            }
            self.check_digest(state, header, range)?;
            state.replay.tidy().map_err(Error::cannot("write a state file"))?;
            let done = range.last.0 - start.0;
            (self.request.progress)(RestoreStep::Entries(ReadProgress { done, total }));
        }
        Ok(false)
    }

    /// Checks that the replayed log matches the log of the leader that uploaded this object, by
    /// comparing their digests.
    fn check_digest(
        &self,
        state: &PartialState,
        header: LogHeader,
        range: &EntryRange,
    ) -> Result<(), RestoreError> {
        if header.digest.is_none_or(|digest| digest == state.replay.digest()) {
            return Ok(());
        }
        let why = "its log has diverged from the log in the preceding objects";
        let faults = vec![Error::damaged(&self.folder.name_of(range), why)];
        // It is unknown where the two logs diverged, so only the checkpoint is certain to belong to
        // a single history.
        let Manifest { date_ms, revision, .. } = state.manifest;
        let last_good = Some(Point { at: state.manifest.at(), date_ms, revision });
        Err(RestoreError::Incomplete { faults, last_good })
    }
}

impl PartialState {
    fn point(&self) -> Point {
        Point { at: self.replay.at(), date_ms: self.date_ms, revision: self.replay.revision() }
    }

    /// Applies entries until the requested point is reached. Returns `true` if it was reached.
    fn apply(&mut self, entries: &[Entry], until: Until) -> Result<bool, Error> {
        for entry in entries {
            let date_ms = time_of(entry.kind, &entry.payload).map(|time| time.date_ms);
            if matches!(until, Until::Date(wanted) if date_ms > Some(wanted)) {
                return Ok(true);
            }
            self.replay.apply(entry).map_err(|halt| match halt {
                Halt::TooNew(why) => Error::Unsupported(why),
                Halt::StateMachine(why, _) => Error::Local(why),
            })?;
            self.date_ms = date_ms.unwrap_or(self.date_ms);
            self.compare_hash()?;
            if until.is_reached_by(&self.replay) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Compares the state's hash with the leader's, if the leader recorded its hash at the current
    /// index.
    fn compare_hash(&mut self) -> Result<(), Error> {
        let index = self.replay.at().index;
        if let Some(recorded) = self.manifest.hash.filter(|it| it.index == index.0) {
            let restored = self.replay.hash().map_err(Error::cannot("hash the state"))?;
            self.hash = Some(HashComparison { index, recorded: recorded.hash, restored });
        }
        Ok(())
    }
}
