//! Reads as much as possible of a corrupt data directory, to create a new cluster from it.
//!
//! [Recovery](super::recovery) rejects any corruption. A salvage instead uses the newest readable
//! snapshot and the log up to its first hole, and says what is missing. Corruption in the state
//! machine's own files is left to the state machine.

use std::ops::ControlFlow;

use raftwright_core::{Index, LogId};
use raftwright_log::{
    Entry, InspectedSegment, Inspection, OpenError, ReadProgress, SnapshotError, Snapshots,
};

use super::recovery::RecoveryError;
use super::snapshots::open_for;
use crate::replica::{Divergence, Machine, find_verdict};
use crate::state_machine::Output;

/// The state that [`apply_readable_log`] has built.
#[derive(Debug)]
pub struct Salvage {
    /// The state after the entry `at`.
    pub machine: Machine,
    /// The last entry that was applied.
    pub at: LogId,
    /// Why entries after `at` may be missing, or `None` if the state includes the whole log.
    pub missing_entries: Option<String>,
    /// Other facts that the operator must know.
    pub warnings: Vec<String>,
}

/// Restores `machine` from the newest readable snapshot, and applies all entries that follow it
/// without a hole, including uncommitted ones. `log` is an error if the log cannot be read at all.
/// `progress` receives the number of entries applied so far.
///
/// # Errors
/// Fails if the log is compacted and no snapshot is readable, or if the state machine fails.
pub fn apply_readable_log(
    log: Result<&Inspection, &OpenError>,
    snapshots: &Snapshots,
    machine: Machine,
    progress: &mut dyn FnMut(ReadProgress),
) -> Result<Salvage, RecoveryError> {
    let ids = snapshots.list()?;
    let mut salvage =
        Salvage { machine, at: LogId::default(), missing_entries: None, warnings: Vec::new() };

    // An intact log that was never compacted contains everything, so no snapshot is needed.
    let has_first_entry = log.is_ok_and(|it| it.log.start.index == Index(0));
    let newest = ids.first().map_or(Index(0), |id| id.index);
    let is_whole = log.is_ok_and(|it| it.corruptions.is_empty() && it.log.last_index >= newest);
    if !(has_first_entry && is_whole) {
        let mut faults = salvage.restore_newest(&ids, snapshots)?;
        if salvage.at.index == Index(0) && !has_first_entry {
            let no_snapshot = RecoveryError::Missing { index: Index(1) };
            return Err(faults.pop().map_or(no_snapshot, RecoveryError::Snapshot));
        }
        salvage.warnings.extend(faults.iter().map(|fault| format!("{fault}; not used")));
    }

    salvage.missing_entries = match log {
        Ok(inspection) => salvage.apply_log(inspection, progress)?,
        Err(error) => Some(error.to_string()),
    };
    if salvage.at.index < newest {
        salvage.missing_entries.get_or_insert(format!("the snapshot at index {newest} is corrupt"));
    }
    Ok(salvage)
}

fn is_in(corruption: &OpenError, segment: &InspectedSegment) -> bool {
    matches!(corruption, OpenError::Corrupt { file, .. } | OpenError::Io { path: file, .. }
        if *file == segment.file)
}

impl Salvage {
    /// Restores the first of the snapshots `ids` whose main file is intact, if there is one.
    /// Returns the corruption in the snapshots before it.
    fn restore_newest(
        &mut self,
        ids: &[LogId],
        snapshots: &Snapshots,
    ) -> Result<Vec<SnapshotError>, SnapshotError> {
        let mut faults = Vec::new();
        for id in ids {
            let mut machine = self.machine.fresh();
            let restored = snapshots.open(*id).and_then(|reader| {
                let (own, mut state) = open_for(&reader, &mut machine)?;
                let restored =
                    machine.restore(*id, &own, &mut state, reader.state_files_despite_gaps()?);
                restored.map_err(|error| reader.unusable(error))
            });
            match restored {
                Ok(()) => {
                    (self.machine, self.at) = (machine, *id);
                    break;
                }
                Err(fault @ SnapshotError::Corrupt { .. }) => faults.push(fault),
                // Other errors, such as a full disk, are no reason to settle for an older state.
                Err(error) => return Err(error),
            }
        }
        Ok(faults)
    }

    /// Applies the log up to its first hole. Returns why entries may be missing, if any may be.
    fn apply_log(
        &mut self,
        inspection: &Inspection,
        progress: &mut dyn FnMut(ReadProgress),
    ) -> Result<Option<String>, RecoveryError> {
        let log = &inspection.log;
        if let Some(at) =
            find_verdict(inspection.identity.id, log, self.at.index, None).map(Divergence::index)
        {
            self.warnings.push(format!(
                "this member's state may be wrong: its hash at index {at} differed from the \
                 majority's"
            ));
        }

        let base = self.at.index;
        let total = log.last_index.0.saturating_sub(base.0);
        let mut show = |at: Index| progress(ReadProgress { done: at.0 - base.0, total });
        let (mut last_corruption, mut passed_corruption) = (None, None);
        for (position, segment) in inspection.segments.iter().enumerate() {
            if let ControlFlow::Break(why) = self.apply_segment(inspection, position, &mut show)? {
                return Ok(Some(last_corruption.map_or(why, ToString::to_string)));
            }
            // Corruption before the snapshot is harmless. After it, the unreadable blocks may even
            // have replaced entries that were just applied.
            let corruption = inspection.corruptions.iter().find(|it| is_in(it, segment));
            let is_last = position + 1 == inspection.segments.len();
            let is_after_snapshot = self.at.index > base;
            if corruption.is_some()
                && !is_after_snapshot
                && let Some(mut contents) = inspection.contents(segment)
            {
                let end = inspection.segments.get(position + 1).map_or(u64::MAX, |next| next.base);
                for entry in contents.entries_beyond_corruption(segment, base, end) {
                    if entry.index != self.at.index.next() || entry.term < self.at.term {
                        break;
                    }
                    self.apply(&entry)?;
                    // Nothing has checked whether a later write has replaced this entry.
                    passed_corruption = corruption;
                }
            }
            if let Some(corruption) = corruption.filter(|_| is_after_snapshot || is_last) {
                return Ok(Some(corruption.to_string()));
            }
            last_corruption = corruption.or(last_corruption);
        }

        // For example, the newest segment may be lost.
        let is_elsewhere = |it: &&OpenError| !inspection.segments.iter().any(|at| is_in(it, at));
        let other_corruption = inspection.corruptions.iter().find(is_elsewhere);
        Ok(if let Some(corruption) = passed_corruption.or(other_corruption) {
            Some(corruption.to_string())
        } else if self.at.index < log.last_index {
            Some(format!("entry {} is missing from the log", self.at.index.next()))
        } else {
            log.last_lost_id.map(|_| "the last write to the log is corrupt".into())
        })
    }

    /// Applies the entries of one segment. Breaks with the reason if the next entry is unavailable.
    fn apply_segment(
        &mut self,
        inspection: &Inspection,
        position: usize,
        progress: &mut dyn FnMut(Index),
    ) -> Result<ControlFlow<String>, RecoveryError> {
        let segment = &inspection.segments[position];
        let Some(mut contents) = inspection.contents(segment) else {
            return Ok(ControlFlow::Continue(()));
        };
        for block in &segment.blocks {
            let entries = match contents.entries(block) {
                Ok(entries) => entries,
                Err(error) => return Ok(ControlFlow::Break(error.to_string())),
            };
            for entry in entries.into_iter().filter(|found| !found.void).map(|found| found.entry) {
                let id = LogId { term: entry.term, index: entry.index };
                let next = self.at.index.next();
                if id.index > next {
                    return Ok(ControlFlow::Break(format!("entry {next} is missing from the log")));
                }
                if id.index == self.at.index && id != self.at {
                    let why = format!("the log does not continue the snapshot at {}", self.at);
                    return Ok(ControlFlow::Break(why));
                }
                if id.index == next {
                    self.apply(&entry)?;
                    progress(id.index);
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn apply(&mut self, entry: &Entry) -> Result<(), RecoveryError> {
        let _answer = self.machine.apply_entry(entry, &mut Output::default())?;
        self.at = LogId { term: entry.term, index: entry.index };
        Ok(())
    }
}
