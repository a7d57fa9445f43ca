//! Opens the log after a crash, and checks the recovered state against the `Promise`.

use raftwright_core::{HardState, Index};
use raftwright_log::{
    DataDir, Inspection, Kind, Log, NodeState, PeerBoot, RecoveredLog, Shown, inspect,
};

use crate::disk::Recorder;
use crate::life::{Promise, Tip, agrees, entries_of, hashes_before, options, prefixes, tip};
use raftwright_testkit::log::holder;
use raftwright_testkit::log::model::Model;

/// The state that a startup recovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub identity: NodeState,
    pub log: Option<FoundLog>,
    /// The index up to which output was printed, if it is known.
    pub shown: Option<u64>,
    pub ambiguous: bool,
}

/// A summary of the recovered log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundLog {
    pub hard_state: HardState,
    pub peers: Vec<PeerBoot>,
    pub tip: Tip,
    /// The last entry that is known to be committed, with its hash.
    pub commit: Tip,
    /// The index of the snapshot that precedes the log.
    pub snapshot: u64,
    /// The number of startups, including this one.
    pub epoch: u64,
}

impl FoundLog {
    fn new(
        dir: &DataDir,
        recovered: &RecoveredLog,
        entries: Vec<(raftwright_core::Term, Kind, Vec<u8>)>,
    ) -> Result<Self, String> {
        let hint = recovered.commit_hint.0;
        let before = hashes_before(dir, recovered)?;
        let hashes = prefixes(&before, &entries);
        agrees(dir, recovered, &hashes)?;
        let hash = usize::try_from(hint).ok().and_then(|at| hashes.get(at).copied());
        let found = Self {
            hard_state: recovered.hard_state,
            peers: recovered.peers.clone(),
            tip: tip(&before, &entries),
            snapshot: recovered.snapshot.unwrap_or_default().index.0,
            commit: Tip { last: hint, hash: hash.expect("the hint is within the log") },
            epoch: recovered.boot.epoch,
        };
        let start = recovered.start;
        Model { start, commit: hint, entries, ..Model::default() }.check_recovered(recovered);
        Ok(found)
    }
}

/// Opens the data directory and the log on `disk`, and returns the recovered state.
pub fn start(disk: &Recorder, segment_bytes: u64, seed: u64) -> Result<Outcome, String> {
    let rejected = |error: &dyn std::fmt::Display| format!("refused: {error}");
    let opened = DataDir::open_seeded(disk.shared(), holder(), Some(seed));
    let mut dir = opened.map_err(|error| rejected(&error))?;
    if let NodeState::New { .. } = dir.identity() {
        return Ok(Outcome {
            identity: dir.identity().clone(),
            log: None,
            shown: shown(&dir)?,
            ambiguous: false,
        });
    }
    // Inspect the disk before the startup changes it. The inspection and the startup must report
    // the same state.
    let inspection = inspect(&disk.shared(), &mut |_| {}).map_err(|error| rejected(&error))?;
    if let Some(corruption) = inspection.corruptions.first() {
        return Err(rejected(corruption));
    }
    let looked = FoundLog::new(&dir, &inspection.log, inspected_entries(&inspection)?)?;
    if inspection.cut.is_some() != inspection.log.is_tail_cut {
        return Err("the inspection reports a cut that does not exist".into());
    }
    if let NodeState::Removed(..) = dir.identity() {
        let (identity, ambiguous) = (dir.identity().clone(), inspection.log.is_tail_cut);
        return Ok(Outcome { identity, log: Some(looked), shown: shown(&dir)?, ambiguous });
    }
    let log = dir.open_log(options(segment_bytes, seed)).map_err(|error| rejected(&error))?;
    let outcome = Outcome::of_log(&dir, &log)?;
    let found = outcome.log.as_ref();
    let same = found.is_some_and(|log| log.same_log(&looked) && log.commit == looked.commit);
    if !same || outcome.ambiguous != inspection.log.is_tail_cut {
        return Err(format!("the inspection reports {looked:?}, the start {outcome:?}"));
    }
    Ok(outcome)
}

/// Checks that a second startup recovered the same state as the first, except for the boot epoch.
pub fn compare(first: &Outcome, again: &Outcome) -> Result<(), String> {
    let counted = match (&first.log, &again.log, &again.identity) {
        (Some(first), Some(again), NodeState::Member(_)) => again.epoch == first.epoch + 1,
        _ => true,
    };
    let lost = first.shown.is_some() && again.shown != first.shown;
    let same = again.same_state(first) && again.identity == first.identity;
    if !same || !counted || again.ambiguous || lost {
        return Err(format!("the second start finds {again:?}, the first found {first:?}"));
    }
    Ok(())
}

fn shown(dir: &DataDir) -> Result<Option<u64>, String> {
    let (_, shown) = dir.open_shown_mark().map_err(|error| format!("SHOWN: {error}"))?;
    Ok(match shown {
        Shown::At(index) => Some(index.0),
        Shown::Lost(_) => None,
    })
}

/// Returns the valid entries, read through the read-only inspection API.
fn inspected_entries(
    inspection: &Inspection,
) -> Result<Vec<(raftwright_core::Term, Kind, Vec<u8>)>, String> {
    let mut entries = Vec::new();
    for segment in &inspection.segments {
        let mut contents = inspection.contents(segment).ok_or("a segment that is not there")?;
        for block in &segment.blocks {
            let read = contents.entries(block).map_err(|error| error.to_string())?;
            for found in read.into_iter().filter(|found| !found.void) {
                let entry = found.entry;
                if entry.index != Index(inspection.log.start.index.0 + entries.len() as u64 + 1) {
                    return Err(format!("entry {} is out of order", entry.index));
                }
                entries.push((entry.term, entry.kind, entry.payload.to_vec()));
            }
        }
    }
    Ok(entries)
}

impl FoundLog {
    /// Compares two logs, ignoring the boot epoch and the commit hint. The hint may differ because
    /// recovery drops an ATTEST block at the very end of the log, along with its hint.
    fn same_log(&self, other: &Self) -> bool {
        let fields = |of: &Self| (of.hard_state, of.peers.clone(), of.tip, of.snapshot);
        fields(self) == fields(other)
    }
}

impl Outcome {
    pub fn of_log(dir: &DataDir, log: &Log) -> Result<Self, String> {
        Ok(Self {
            identity: dir.identity().clone(),
            log: Some(FoundLog::new(dir, &log.recovered, entries_of(log))?),
            shown: shown(dir)?,
            ambiguous: log.recovered.is_tail_cut,
        })
    }

    /// Returns true if both startups recovered the same log. The boot epochs may differ.
    pub fn same_state(&self, other: &Self) -> bool {
        match (&self.log, &other.log) {
            (Some(a), Some(b)) => a.same_log(b),
            (None, None) => true,
            _ => false,
        }
    }

    /// Checks this state against the promise.
    pub fn keeps(&self, promise: &Promise) -> Result<(), String> {
        match promise.incarnation {
            Some(incarnation) if self.identity.incarnation() != incarnation => {
                return Err("the directory is another one".into());
            }
            Some(_) if !promise.identities.contains(&self.identity) => {
                return Err(format!("{:?} is not what NODE said", self.identity));
            }
            None if self.log.is_some() => {
                return Err("a log in a directory without an identity".into());
            }
            _ => {}
        }
        if self.shown > Some(promise.shown) {
            return Err(format!("shown up to {:?}, not {}", self.shown, promise.shown));
        }
        let Some(log) = &self.log else { return Ok(()) };
        let started = matches!(self.identity, NodeState::Member(_));
        if log.epoch <= promise.epoch && (started || log.epoch < promise.epoch) {
            return Err(format!("start {} was counted before", log.epoch));
        }
        if !promise.votes.contains(&log.hard_state) {
            return Err(format!("{:?} of {:?}", log.hard_state, promise.votes));
        }
        if !promise.peers.contains(&log.peers) {
            return Err(format!("{:?} of {:?}", log.peers, promise.peers));
        }
        if log.snapshot < promise.snapshot {
            return Err(format!("snapshot {} of {}", log.snapshot, promise.snapshot));
        }
        if !promise.ends.contains(&log.tip) {
            return Err(format!("ends at {:?}; could be {:?}", log.tip, promise.ends));
        }
        let committed = usize::try_from(log.commit.last).ok();
        if committed.and_then(|at| promise.prefixes.get(at)) != Some(&log.commit.hash) {
            return Err(format!("{:?} was never committed", log.commit));
        }
        Ok(())
    }
}
