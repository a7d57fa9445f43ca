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
//! 5. A [`salvage`] would instead skip the entries 231 to 260, and report them as lost.
//!
//! `survey.rs` keeps foreign objects out of a restore, and `dates.rs` turns a date into an index.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::BufReader;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use raftwright_core::{Index, LogId};
use raftwright_log::{Entry, ListedFile, ReadProgress, StateFile, StateFiles, Writing};
use raftwright_protocol::payload::time_of;
use raftwright_replica::replica::{Halt, Machine, Replay};

use crate::dates::{Stop, find_stop};
use crate::folder::{DOWNLOADS, Folder};
use crate::names::{CheckpointNumber, ChunkId, EntryRange, end_of_chain};
use crate::objects::{ChunkRef, LogHeader, Manifest, StateHash};
use crate::survey::{Fork, Survey};
use crate::{Error, Target, or_unusable};

/// Specifies the point to which a backup is restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Until {
    /// The end of the backup.
    #[default]
    Newest,
    /// The state at a date, in milliseconds since 1970. The restore stops before the first later
    /// entry, or at the end of the backup if there is no such entry. The dates of entries come from
    /// the leaders' clocks, and are checked against the cluster time.
    Date(u64),
    /// The first entry after which the state has at least this revision.
    Revision(u64),
    /// The entry with this log index.
    Index(u64),
}

impl Until {
    /// Returns `true` if a checkpoint includes changes after this point.
    const fn is_before(self, manifest: &Manifest) -> bool {
        match self {
            Self::Newest => false,
            Self::Date(date_ms) => date_ms < manifest.date_ms,
            Self::Revision(revision) => revision < manifest.revision,
            Self::Index(index) => index < manifest.last_index().0,
        }
    }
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
    /// If set, the replay starts at or before this point instead of at the newest checkpoint, or as early
    /// as the backup allows without a gap.
    pub replays_from: Option<Until>,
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
    /// Whether the newest manifest is unreadable. The backup may then have extended beyond its last
    /// log object.
    pub is_end_uncertain: bool,
    /// The restored state's hash compared with the leader's, or `None` if the leader did not record
    /// a hash between the checkpoint and the restored point. A [`salvage`] compares no hashes.
    pub hash: Option<HashComparison>,
    /// One message for each object that was unusable. A [`restore`] has succeeded without them.
    pub faults: Vec<String>,
    /// Reasons to check that the restored point is the intended one.
    pub warnings: Vec<String>,
    /// The entries that a [`salvage`] has skipped.
    pub lost_entries: Vec<LostEntries>,
    /// Number of bytes in the state machine's files that a [`salvage`] has replaced with zeros.
    pub lost_bytes: u64,
}

/// Consecutive log entries that are in no usable object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostEntries {
    /// The point before the first lost entry.
    pub after: Point,
    /// Index of the last lost entry.
    pub last: Index,
    /// Date of the next change that is in the backup, if there is one.
    pub next_date_ms: Option<u64>,
    /// An estimate of the revision after the last lost entry, if later entries allow one.
    pub last_revision: Option<u64>,
}

/// The [hashes](raftwright_replica::Snapshot::hash) of the leader's state and the restored state at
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
    /// The requested point lies after a fork, so it exists in two histories.
    #[error("{fork}")]
    Forked {
        /// Where the histories separate.
        fork: Fork,
        /// The last point of both histories, unless it can no longer be restored.
        last_common: Option<Point>,
    },
    /// The leaders' clocks contradict each other about which entries precede the requested date.
    #[error(
        "the dates in the backup are out of order by {} s because a leader's clock was wrong, so \
         it is uncertain which entries precede the requested time",
        by_ms / 1000
    )]
    UncertainDate {
        /// By how much the clocks disagree, in milliseconds.
        by_ms: u64,
        /// The earliest and the latest point that may be meant, with their recorded dates. The
        /// earliest is left out if it precedes the backup.
        candidates: Vec<Point>,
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
    survey: Survey<'a, T>,
    request: &'a RestoreRequest<'a>,
    is_salvage: bool,
    /// The last entry that may be applied.
    last: Index,
    /// The chunks that have turned out to be unusable so far.
    bad_chunks: RefCell<BTreeMap<ChunkId, Error>>,
    /// The reasons why checkpoints with usable chunks could not be loaded.
    load_faults: Vec<Error>,
}

/// The state that is being restored: a loaded checkpoint plus the entries replayed so far.
struct PartialState {
    replay: Replay,
    number: CheckpointNumber,
    checkpoint: Point,
    cluster: u128,
    date_ms: u64,
    recorded_hash: Option<StateHash>,
    hash: Option<HashComparison>,
    lost_entries: Vec<LostEntries>,
    lost_bytes: u64,
    /// How far the state's revision is behind the original revision, because of lost entries.
    lost_revisions: u64,
    /// Whether the replay has stopped because it has reached the requested revision.
    has_revision: bool,
}

/// Restores the state at a point of a backup.
///
/// # Errors
/// Returns a [`RestoreError`] if the requested point cannot be restored.
pub async fn restore(
    target: &impl Target,
    request: &RestoreRequest<'_>,
) -> Result<Restored, RestoreError> {
    Restore::run(target, request, false).await
}

/// Like [`restore`], but continues where data is missing, and reports what is lost.
///
/// Missing entries are skipped, so the result can be a state that the cluster never had. If no
/// checkpoint is intact, the missing parts of the state machine's files are zeros, and the files'
/// checksums do not match. The state machine has to cope with that, or fail.
///
/// # Errors
/// Fails like [`restore`] after a fork, for an uncertain date, and if every checkpoint lacks a part
/// that is not in a file.
pub async fn salvage(
    target: &impl Target,
    request: &RestoreRequest<'_>,
) -> Result<Restored, RestoreError> {
    Restore::run(target, request, true).await
}

impl<'a, T: Target> Restore<'a, T> {
    async fn run(
        target: &'a T,
        request: &'a RestoreRequest<'a>,
        is_salvage: bool,
    ) -> Result<Restored, RestoreError> {
        let mut survey = Survey::of(target, request.id).await?;
        let mut stop = None;
        let last = match request.until {
            Until::Date(date_ms) if !survey.checkpoints.is_empty() => {
                stop.insert(find_stop(&mut survey, date_ms).await?).index
            }
            Until::Index(index) => survey.end.min(Index(index)),
            _ => survey.end,
        };
        let (bad_chunks, load_faults) = (RefCell::default(), Vec::new());
        let mut restore = Self { survey, request, is_salvage, last, bad_chunks, load_faults };

        let mut state = restore.load_checkpoint().await?;
        restore.apply_log(&mut state).await?;
        while is_salvage && !restore.is_done(&state) && restore.skip_gap(&mut state).await? {
            restore.apply_log(&mut state).await?;
        }
        restore.finish(state, stop)
    }

    fn is_done(&self, state: &PartialState) -> bool {
        state.has_revision || state.replay.at().index >= self.last
    }

    /// Checks that the replay has stopped at the requested point, and builds the result.
    fn finish(self, mut state: PartialState, stop: Option<Stop>) -> Result<Restored, RestoreError> {
        let at = state.replay.at().index;
        let stop_here = stop.as_ref().filter(|stop| stop.index == at);
        state.date_ms = stop_here.map_or(state.date_ms, |stop| stop.date_ms);
        let point = state.point();
        let is_reached = match self.request.until {
            Until::Newest => false,
            Until::Date(_) => stop_here.is_some_and(|stop| stop.is_before_later_entry),
            Until::Revision(_) => state.has_revision,
            Until::Index(index) => at.0 == index,
        };

        let mut faults = self.checkpoint_faults(Some(state.number));
        let has_gap = !is_reached && at < self.survey.end;
        if has_gap && !self.is_salvage {
            // Report missing data instead of returning an older state than the caller asked for.
            faults.extend(self.survey.explain_gap(at));
            return Err(RestoreError::Incomplete { faults, last_good: Some(point) });
        }
        if has_gap {
            let next = self.survey.log.iter().filter(|it| it.last > at).map(|it| it.first).min();
            let last = next.map_or(self.survey.end, Index::previous).max(at.next());
            let lost = LostEntries { after: point, last, next_date_ms: None, last_revision: None };
            state.lost_entries.push(lost);
        } else if !is_reached && let Some(fork) = self.survey.fork {
            return Err(RestoreError::Forked { fork, last_common: Some(point) });
        } else if !is_reached && matches!(self.request.until, Until::Revision(_) | Until::Index(_))
        {
            return Err(RestoreError::TooLate(point));
        }

        let is_newest = at >= self.survey.end && self.survey.fork.is_none();
        let is_relevant = |range: &EntryRange| {
            range.last > state.checkpoint.at.index && (!is_reached || range.first <= at)
        };
        let bad_log = self.survey.bad_log.iter().filter(|(range, _)| is_relevant(range));
        faults.extend(bad_log.map(|(_, fault)| fault.clone()));

        let mut warnings = stop.map(|stop| stop.warnings).unwrap_or_default();
        let is_end_uncertain = is_newest && self.is_newest_manifest_unreadable();
        if is_end_uncertain {
            warnings.push(format!(
                "the newest checkpoint is unreadable. If the backup had a gap after entry {at}, \
                 the writes in that gap are missing"
            ));
        }
        let PartialState { replay, cluster, hash, lost_entries, lost_bytes, .. } = state;
        let faults = faults.iter().map(Error::to_string).collect();
        let report = RestoreReport {
            point,
            is_newest,
            is_end_uncertain,
            hash,
            faults,
            warnings,
            lost_entries,
            lost_bytes,
        };
        Ok(Restored { machine: replay.into_machine(), cluster, report })
    }

    /// Checkpoints are numbered consecutively, so an unreadable manifest with any other number than
    /// the next is garbage.
    fn is_newest_manifest_unreadable(&self) -> bool {
        let next = self.survey.checkpoints.last().map(|(number, _)| number.0.saturating_add(1));
        self.survey.bad_checkpoints.iter().any(|(number, _)| Some(number.0) == next)
    }

    /// Returns what was wrong with the checkpoints that are newer than the `loaded` one, and with
    /// the chunks that were read.
    fn checkpoint_faults(&self, loaded: Option<CheckpointNumber>) -> Vec<Error> {
        let newer = self.survey.bad_checkpoints.iter().filter(|(number, _)| Some(*number) > loaded);
        let mut faults = Vec::from_iter(newer.map(|(_, fault)| fault.clone()));
        faults.extend(self.bad_chunks.borrow().values().chain(&self.load_faults).cloned());
        faults
    }

    /// Loads the newest usable checkpoint that is not past the requested point.
    async fn load_checkpoint(&mut self) -> Result<PartialState, RestoreError> {
        let is_early_enough = |(_, manifest): &&(CheckpointNumber, Manifest)| {
            manifest.last_index() <= self.last
                && !matches!(self.request.until, Until::Revision(it) if it < manifest.revision)
        };
        let candidates =
            Vec::from_iter(self.survey.checkpoints.iter().rev().filter(is_early_enough));

        // Each attempt is a checkpoint, and whether its files may have holes.
        let mut attempts = Vec::from_iter(candidates.iter().map(|it| (*it, false)));
        let without_gap = || {
            let newest = candidates.first().map(|(_, manifest)| manifest.last_index());
            candidates.partition_point(|(_, manifest)| {
                Some(end_of_chain(manifest.last_index(), &self.survey.log)) >= newest
            })
        };
        if self.is_salvage {
            // A hole in a file costs some keys, but a gap in the log puts all keys in doubt.
            attempts.truncate(without_gap());
            attempts.extend(candidates.iter().map(|it| (*it, true)));
        } else if let Some(start) = self.request.replays_from {
            let too_late = candidates.iter().take_while(|(_, it)| start.is_before(it)).count();
            attempts[..without_gap().min(too_late + 1)].reverse();
        }
        for ((number, manifest), allows_holes) in attempts {
            match or_unusable(self.load(*number, manifest, allows_holes).await)? {
                Ok(Some(state)) => return Ok(state),
                Err(fault) if !self.load_faults.contains(&fault) => self.load_faults.push(fault),
                // The fault has been recorded before.
                Ok(None) | Err(_) => {}
            }
        }

        if let Some(fork) = self.survey.fork.clone().filter(|_| self.survey.checkpoints.is_empty())
        {
            return Err(RestoreError::Forked { fork, last_common: None });
        }
        // An unreadable manifest after the oldest readable one would not have been early enough.
        let oldest = self.survey.checkpoints.first().map(|(number, _)| *number);
        let may_be_earlier = |(number, _): &(_, Error)| oldest.is_none_or(|it| *number < it);
        if candidates.is_empty() && !self.survey.bad_checkpoints.iter().any(may_be_earlier) {
            return Err(RestoreError::TooEarly);
        }
        Err(RestoreError::Incomplete { faults: self.checkpoint_faults(None), last_good: None })
    }

    /// Downloads a checkpoint and loads it into a new state machine. Returns `None` if a chunk is
    /// unusable.
    async fn load(
        &self,
        number: CheckpointNumber,
        manifest: &Manifest,
        allows_holes: bool,
    ) -> Result<Option<PartialState>, Error> {
        // Fail early if a chunk has already failed for a newer checkpoint. Otherwise the download
        // could run for hours before it reaches that chunk.
        let is_bad = |id: &ChunkId| self.bad_chunks.borrow().contains_key(id);
        let mut bad = manifest.chunks().map(ChunkRef::id).filter(is_bad);
        if !allows_holes && bad.any(|id| self.copies_of(id).iter().all(is_bad)) {
            return Ok(None);
        }

        let mut chunks = pin!(self.download(manifest));
        let mut own = Vec::new();
        for _ in &manifest.own {
            let Some(chunk) = chunks.next().await.transpose()?.flatten() else { return Ok(None) };
            own.extend_from_slice(&chunk);
        }
        let Some((state, _)) = self.write_file(&manifest.state, &mut chunks, false).await? else {
            return Ok(None);
        };
        let (mut files, mut lost_bytes) = (Vec::new(), 0);
        for listed in &manifest.files {
            let written = self.write_file(&listed.chunks, &mut chunks, allows_holes).await?;
            let Some((file, lost)) = written else { return Ok(None) };
            files.push(ListedFile { file, span: listed.span(), label: listed.label.clone() });
            lost_bytes += lost;
        }

        let machine = (self.request.new_machine)();
        let (cluster, at) = (manifest.cluster.into(), manifest.at());
        let replay =
            Replay::begin(machine, (cluster, at), &own, &mut BufReader::new(state.reader()), files);
        let replay = replay.map_err(|error| {
            let name = self.survey.folder.name_of(&number);
            match error.kind() {
                std::io::ErrorKind::Unsupported => Error::Unsupported(format!("{name}: {error}")),
                std::io::ErrorKind::InvalidData => Error::corrupt(&name, error),
                _ => Error::cannot("load the checkpoint")(error),
            }
        })?;
        let mut state = PartialState {
            checkpoint: Point { at, date_ms: manifest.date_ms, revision: replay.revision() },
            replay,
            number,
            cluster,
            date_ms: manifest.date_ms,
            recorded_hash: manifest.hash.filter(|_| !self.is_salvage),
            hash: None,
            lost_entries: Vec::new(),
            lost_bytes,
            lost_revisions: 0,
            has_revision: false,
        };
        state.inspect(self.request.until)?;
        Ok(Some(state))
    }

    /// Downloads all chunks of a checkpoint concurrently, and yields their contents in order. An
    /// unusable chunk is `None`.
    fn download(&self, manifest: &Manifest) -> impl Stream<Item = Result<Option<Bytes>, Error>> {
        let mut progress = ReadProgress { done: 0, total: manifest.bytes() };
        let reads = manifest.chunks().map(move |chunk| async move {
            self.read_any_copy(chunk.id()).await.map(|bytes| (bytes, chunk.bytes()))
        });
        stream::iter(reads).buffered(DOWNLOADS).map(move |chunk| {
            let (bytes, length) = chunk?;
            progress.done += length;
            (self.request.progress)(RestoreStep::Checkpoint(progress));
            Ok(bytes)
        })
    }

    /// Reads a chunk, or else a chunk of another checkpoint that has the same contents.
    async fn read_any_copy(&self, id: ChunkId) -> Result<Option<Bytes>, Error> {
        if let Some(bytes) = self.read_chunk(id).await? {
            return Ok(Some(bytes));
        }
        for copy in self.copies_of(id) {
            if let Some(bytes) = self.read_chunk(copy).await? {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }

    async fn read_chunk(&self, id: ChunkId) -> Result<Option<Bytes>, Error> {
        if self.bad_chunks.borrow().contains_key(&id) {
            return Ok(None);
        }
        match or_unusable(self.survey.folder.read(&id).await)? {
            Ok(bytes) => Ok(Some(bytes)),
            Err(fault) => {
                self.bad_chunks.borrow_mut().insert(id, fault);
                Ok(None)
            }
        }
    }

    /// Returns the chunks of all checkpoints that have the same contents as `id`, newest first.
    fn copies_of(&self, id: ChunkId) -> Vec<ChunkId> {
        let all = self.survey.checkpoints.iter().flat_map(|(_, it)| it.chunks()).map(ChunkRef::id);
        BTreeSet::from_iter(all.filter(|it| it.hash == id.hash)).into_iter().rev().collect()
    }

    /// Writes the next `wanted.len()` chunks of the stream to a new state file. Returns the file
    /// and the size of its holes, or `None` if it would have a hole that is not allowed.
    async fn write_file(
        &self,
        wanted: &[ChunkRef],
        chunks: &mut (impl Stream<Item = Result<Option<Bytes>, Error>> + Unpin),
        allows_holes: bool,
    ) -> Result<Option<(Arc<StateFile>, u64)>, Error> {
        let failed = Error::cannot("write a state file");
        let mut file = self.request.place.create(Writing::Uncached).map_err(&failed)?;
        let mut lost_bytes = 0;
        for chunk in wanted {
            match chunks.next().await.transpose()?.flatten() {
                Some(bytes) => file.append(&bytes).map_err(&failed)?,
                None if allows_holes => {
                    file.append_hole(chunk.bytes() as usize).map_err(&failed)?;
                    lost_bytes += chunk.bytes();
                }
                None => return Ok(None),
            }
        }
        Ok(Some((file.finish().map_err(failed)?, lost_bytes)))
    }

    /// Replays entries up to the requested point, or up to the first gap.
    async fn apply_log(&mut self, state: &mut PartialState) -> Result<(), RestoreError> {
        let start = state.replay.at().index;
        let is_needed = |range: &&EntryRange| range.last > start && range.first <= self.last;
        let log = Vec::from_iter(self.survey.log.iter().filter(is_needed).copied());

        // For each object, compute the lowest index in that object or any later one. Objects are
        // sorted by their last index and may overlap, so a later object can start earlier.
        let mut firsts: Vec<Index> = log.iter().map(|range| range.first).collect();
        for at in (1..firsts.len()).rev() {
            firsts[at - 1] = firsts[at - 1].min(firsts[at]);
        }

        let folder = Folder { ..self.survey.folder };
        let reads = log.iter().map(|range| folder.entries(*range));
        let mut objects = pin!(stream::iter(reads).buffered(DOWNLOADS));
        for (range, first) in log.iter().zip(firsts) {
            let next = state.replay.at().index.next();
            // If no remaining object contains the next entry, the log has a gap.
            if self.is_done(state) || first > next {
                break;
            }
            let Some(object) = objects.next().await else { break };
            match or_unusable(object)? {
                Ok(_) if !(range.first..=range.last).contains(&next) => {}
                Ok((header, entries)) => self.apply_object(state, range, header, &entries)?,
                // An object that another leader uploaded may contain the same entries.
                Err(fault) => self.survey.reject(*range, fault),
            }
        }
        Ok(())
    }

    /// Applies the entries of an object that contains the next entry, up to the requested point.
    fn apply_object(
        &self,
        state: &mut PartialState,
        range: &EntryRange,
        header: LogHeader,
        entries: &[Entry],
    ) -> Result<(), RestoreError> {
        let entries = &entries[(state.replay.at().index.next().0 - range.first.0) as usize..];
        // Compare the digests first, because the restore may stop in the middle of the object.
        if state.lost_entries.is_empty()
            && header.digest.is_some_and(|digest| digest != state.replay.digest_after(entries))
        {
            let why = "its log has diverged from the log in the preceding objects";
            let faults = vec![Error::corrupt(&self.survey.folder.name_of(range), why)];
            // It is unknown where the two logs diverged, so only the checkpoint is certain to
            // belong to a single history.
            return Err(RestoreError::Incomplete { faults, last_good: Some(state.checkpoint) });
        }
        if !state.lost_entries.is_empty() && self.may_pass_revision(header) {
            state.has_revision = true;
            return Ok(());
        }

        for entry in entries {
            if self.is_done(state) {
                break;
            }
            state.apply(entry, self.request.until)?;
        }
        state.replay.tidy().map_err(Error::cannot("write a state file"))?;
        let at = state.replay.at().index;
        if let Some(revision) = header.revision.filter(|_| at == range.last) {
            state.note_original_revision(revision);
        }
        let start = state.checkpoint.at.index.0;
        let progress = ReadProgress { done: at.0 - start, total: self.last.0 - start };
        (self.request.progress)(RestoreStep::Entries(progress));
        Ok(())
    }

    /// Returns `true` if an object may lead past the requested revision. After a gap, the replay
    /// has other revisions than the cluster had, so only the object's header can tell.
    fn may_pass_revision(&self, header: LogHeader) -> bool {
        let Until::Revision(wanted) = self.request.until else { return false };
        header.revision.is_none_or(|revision| revision > wanted)
    }

    /// Skips the missing entries up to the next usable object, and applies that object. Returns
    /// `false` if there is no such object before the requested point.
    async fn skip_gap(&mut self, state: &mut PartialState) -> Result<bool, RestoreError> {
        let after = state.point();
        loop {
            let later = self.survey.log.iter().filter(|range| range.last > after.at.index);
            let next = later.min_by_key(|range| range.first).filter(|it| it.first <= self.last);
            let Some(&range) = next else { return Ok(false) };
            let Some((header, entries)) = self.survey.read(range).await? else { continue };
            if self.may_pass_revision(header) {
                return Ok(false);
            }
            let last = range.first.previous();
            if last > after.at.index {
                let next_date_ms = entries.iter().find_map(date_of);
                state.lost_entries.push(LostEntries {
                    after,
                    last,
                    next_date_ms,
                    last_revision: None,
                });
                state.replay.skip_through(last);
            }
            self.apply_object(state, &range, header, &entries)?;
            return Ok(true);
        }
    }
}

fn date_of(entry: &Entry) -> Option<u64> {
    time_of(entry.kind, &entry.payload).map(|time| time.date_ms)
}

impl PartialState {
    fn point(&self) -> Point {
        let revision = self.replay.revision() + self.lost_revisions;
        Point { at: self.replay.at(), date_ms: self.date_ms, revision }
    }

    fn apply(&mut self, entry: &Entry, until: Until) -> Result<(), Error> {
        self.replay.apply(entry).map_err(|halt| match halt {
            Halt::UnknownFormat(why) => Error::Unsupported(why),
            Halt::StateMachine(why, _) => Error::Local(why),
        })?;
        self.date_ms = date_of(entry).unwrap_or(self.date_ms);
        self.inspect(until)
    }

    /// Checks whether the state has the requested revision. Also compares the state's hash with the
    /// leader's, if the leader recorded its hash at the current index.
    fn inspect(&mut self, until: Until) -> Result<(), Error> {
        if let Until::Revision(wanted) = until {
            self.has_revision = self.point().revision >= wanted;
        }
        let index = self.replay.at().index;
        if let Some(recorded) = self.recorded_hash.filter(|it| it.index == index.0) {
            let restored = self.replay.hash().map_err(Error::cannot("hash the state"))?;
            self.hash = Some(HashComparison { index, recorded: recorded.hash, restored });
        }
        Ok(())
    }

    /// Records the revision that the cluster had at the last applied entry. The revisions that the
    /// state lacks are attributed to the last gap.
    fn note_original_revision(&mut self, revision: u64) {
        let newly_lost = revision.saturating_sub(self.point().revision);
        if let Some(lost) = self.lost_entries.last_mut() {
            lost.last_revision.get_or_insert(lost.after.revision + newly_lost);
            self.lost_revisions += newly_lost;
        }
    }
}
