//! Models the data that each server's disk must contain, and compares the model with the disk.
//!
//! The model follows every write to the Raft log. An entry that the log reported as durable must
//! stay on disk until a later write replaces it, and the stored term and vote must never regress.
//! The comparison runs at every startup, and whenever the simulator reads a disk as a power loss
//! would leave it.
//!
//! A write that was in progress during a crash may or may not have reached the disk. For example:
//!
//! ```text
//! event                                   submitted   durable     allowed after a crash
//! entries 1 to 3 become durable           1 2 3       1 2 3       1 2 3
//! 3' and 4' are submitted to replace 3    1 2 3' 4'   1 2 3       1 2 3
//! the process dies during that write      1 2 3' 4'   1 2         any log that starts with 1 2
//! ```
//!
//! The model always lists entries from index 1, even after log compaction. For the entries that a
//! snapshot has replaced, it uses the digests of the committed entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftwright_core::{HardState, Index, LogId, Membership, NodeId, Term};
use raftwright_log::{
    DataDir, Disk, Entry, LockHolder, Log, NodeState, OpenError, Options, PeerBoot, ReadError,
    RecoveredLog, SnapshotError, SnapshotInfo, Snapshots, Write,
};
use raftwright_protocol::wire::decode_membership;
use raftwright_replica::storage::database::{LoadError, Mismatch};

use super::log_matching::{decode_slices, digest_of};
use super::{CheckResult, EntryDigest};
use crate::disk::{FileContents, SimulatedDisk};
use crate::host::database::{DATABASE, entry_in_database};

/// The disk models of all servers.
#[derive(Debug, Default)]
pub(super) struct DiskModels {
    models: BTreeMap<usize, DiskModel>,
    hosts: BTreeMap<NodeId, usize>,
}

/// The data that one server's disk must contain: term, vote, log entries and identity.
#[derive(Debug, Default)]
pub(super) struct DiskModel {
    pub(super) id: Option<NodeId>,
    /// New member IDs that a repair has started to store. The log of such a member starts empty.
    repaired_as: BTreeSet<NodeId>,
    /// The term and vote that were last reported as durable.
    pub(super) hard_state: HardState,
    /// The entries that were reported as durable, starting at index 1.
    pub(super) durable: Vec<EntryDigest>,
    /// Durable entries that corruption has destroyed, each with the member that stored it and its
    /// position in `durable`.
    destroyed: BTreeSet<(NodeId, usize, EntryDigest)>,
    /// Index of the last snapshot that replaced the whole log. The log starts after this index or a
    /// later one.
    begins: Index,
    /// The entries, with their positions, that were discarded when a snapshot replaced the log.
    /// They must not reappear.
    pub(super) discarded: BTreeSet<(usize, EntryDigest)>,
    /// The entries that were submitted to the log, whether or not they are durable yet.
    pub(super) submitted: Vec<EntryDigest>,
    /// The last durable list of peer boots, which records the latest known startup of each peer.
    peers: Vec<PeerBoot>,
    /// The list of peer boots in an interrupted write, which may or may not be on disk.
    peers_begun: Option<Vec<PeerBoot>>,
    /// The latest boot of each peer that the member has ever stored durably, even if that peer is
    /// not in its current list.
    pub(super) seen: BTreeMap<NodeId, PeerBoot>,
    /// The identity in the server's data directory, or `None` if it is uncertain.
    pub(super) state: Option<NodeState>,
}

impl DiskModel {
    /// Records that corruption has destroyed the durable entries from `first` onward.
    fn destroy_from(&mut self, first: Index) {
        let Some(id) = self.id else { return };
        let lost = self.durable.iter().enumerate().skip(position_of(first));
        self.destroyed.extend(lost.map(|(place, digest)| (id, place, *digest)));
    }
}

impl DiskModels {
    /// Returns the ID of the member that runs on a host, or zero if there is none.
    pub(super) fn id_of(&self, host: usize) -> NodeId {
        self.models.get(&host).and_then(|model| model.id).unwrap_or(NodeId(0))
    }

    /// Returns the model of a host's disk.
    pub(super) fn model_of(&self, host: usize) -> Option<&DiskModel> {
        self.models.get(&host)
    }

    /// Returns `true` if a member has stored this entry durably, and either still has it or lost it
    /// only to corruption.
    pub(super) fn has_confirmed(&self, id: NodeId, index: Index, digest: EntryDigest) -> bool {
        let model = self.hosts.get(&id).and_then(|host| self.models.get(host));
        self.durable_entry(id, index) == Some(digest)
            || model.is_some_and(|it| it.destroyed.contains(&(id, position_of(index), digest)))
    }

    /// Returns the digest of the entry that is durable at an index on a member's disk.
    pub(super) fn durable_entry(&self, id: NodeId, index: Index) -> Option<EntryDigest> {
        let model = self.models.get(self.hosts.get(&id)?)?;
        model.durable.get(position_of(index)).copied()
    }

    /// Returns `true` if this entry is durable on a server's disk.
    pub(super) fn is_durable(&self, host: usize, at: LogId) -> bool {
        let held = self.models.get(&host).and_then(|log| log.durable.get(position_of(at.index)));
        held.is_some_and(|digest| digest.term == at.term)
    }

    /// Returns the ID of the last entry that a server submitted to its log.
    pub(super) fn last_log_id(&self, host: usize) -> LogId {
        let submitted =
            self.models.get(&host).map(|model| &model.submitted[..]).unwrap_or_default();
        let term = submitted.last().map_or(Term(0), |digest| digest.term);
        LogId { term, index: Index(submitted.len() as u64) }
    }

    /// Returns the ID of the last entry that is durable on a server's disk.
    pub(super) fn last_durable_id(&self, host: usize) -> LogId {
        let durable = self.models.get(&host).map(|model| &model.durable[..]).unwrap_or_default();
        LogId {
            term: durable.last().map_or(Term(0), |digest| digest.term),
            index: Index(durable.len() as u64),
        }
    }

    pub(super) fn repair_begins(&mut self, host: usize, id: NodeId) {
        self.models.entry(host).or_default().repaired_as.insert(id);
    }

    /// Resets a host's model if this is its first startup after a repair.
    pub(super) fn forget_log_if_repaired(&mut self, host: usize, id: NodeId) {
        let Some(model) = self.models.get_mut(&host).filter(|it| it.repaired_as.contains(&id))
        else {
            return;
        };
        model.destroy_from(Index(1));
        let DiskModel { destroyed, state, .. } = std::mem::take(model);
        *model = DiskModel { destroyed, state, ..DiskModel::default() };
    }

    /// Returns the host on which a member runs.
    pub(super) fn host_of(&self, id: NodeId) -> Option<usize> {
        self.hosts.get(&id).copied()
    }

    /// Checks the log that a member recovered at startup, and makes that log the new model. Entries
    /// from `forgets` onward may be missing because of corruption.
    pub(super) fn check_recovered_log(
        &mut self,
        host: usize,
        id: NodeId,
        log: DiskLog,
        forgets: Option<Index>,
    ) -> CheckResult {
        self.hosts.insert(id, host);
        self.check_log(host, &log, forgets)?;
        let model = self.models.entry(host).or_default();
        let DiskLog { hard_state, entries, peers, .. } = log;
        if let Some(first) = forgets {
            model.destroy_from(first);
        }
        model.id = Some(id);
        model.hard_state = hard_state;
        model.durable.clone_from(&entries);
        if forgets.is_some() {
            // The corrupt write may have contained the latest peer boots.
            model.seen = peers.iter().map(|peer| (peer.id, *peer)).collect();
        }
        (model.submitted, model.peers, model.peers_begun) = (entries, peers, None);
        Ok(())
    }

    /// Records a write that a server submitted to its log, and checks that the write leaves no gap
    /// and overwrites nothing without a truncation.
    ///
    /// If the write resets the log to a snapshot, the model restarts from the committed entries
    /// that the snapshot covers. Returns each written entry together with the term of its
    /// predecessor.
    pub(super) fn write_submitted(
        &mut self,
        host: usize,
        write: &Write,
        committed: &[EntryDigest],
    ) -> CheckResult<Vec<(Term, Entry)>> {
        let model = self.models.entry(host).or_default();
        if let Some(at) = write.reset {
            model.submitted = committed_through(at, committed)?;
        }
        let held = model.submitted.len() as u64;
        if write.count > 0 && write.first.0 > held + 1 {
            return Err(format!("entry {} was written, but the log ends at {held}", write.first));
        }
        if write.first.0 <= held && write.truncate_from.is_none() && write.count > 0 {
            return Err(format!("entry {} was overwritten without a truncation", write.first));
        }
        if let Some(from) = write.truncate_from {
            model.submitted.truncate(position_of(from));
        }
        let mut placed = Vec::new();
        for entry in decode_slices(&write.entries)? {
            let before = model.submitted.last().map_or(Term(0), |digest| digest.term);
            if entry.index.0 != model.submitted.len() as u64 + 1 {
                return Err(format!("entry {} was written out of order", entry.index));
            }
            model.submitted.push(digest_of(&entry));
            placed.push((before, entry));
        }
        if placed.len() as u64 != write.count {
            return Err(format!(
                "a write has {} entries, but declares {}",
                placed.len(),
                write.count
            ));
        }
        Ok(placed)
    }

    /// Records writes that the log reported as durable.
    pub(super) fn writes_persisted(
        &mut self,
        host: usize,
        writes: &[Write],
        committed: &[EntryDigest],
    ) -> CheckResult {
        let model = self.models.entry(host).or_default();
        for write in writes {
            model.hard_state = write.hard_state.unwrap_or(model.hard_state);
            if let Some(at) = write.reset {
                let discarded = model.durable.iter().enumerate().skip(at.index.0 as usize);
                model.discarded.extend(discarded.map(|(i, digest)| (i, *digest)));
                (model.durable, model.begins) = (committed_through(at, committed)?, at.index);
            }
            if let Some(from) = write.truncate_from {
                model.durable.truncate(position_of(from));
            }
            if write.count > 0 && write.first.0 != model.durable.len() as u64 + 1 {
                return Err(format!("entry {} leaves a gap on the disk", write.first));
            }
            for entry in decode_slices(&write.entries)? {
                model.discarded.remove(&(model.durable.len(), digest_of(&entry)));
                model.durable.push(digest_of(&entry));
            }
            if let Some(peers) = &write.peers {
                model.peers.clone_from(peers);
                for peer in peers {
                    let seen = model.seen.entry(peer.id).or_insert(*peer);
                    if peer.epoch >= seen.epoch {
                        *seen = *peer;
                    }
                }
            }
        }
        model.peers_begun = None;
        Ok(())
    }

    /// Records writes that were in progress when the process stopped. The disk may or may not
    /// contain them.
    pub(super) fn writes_interrupted(
        &mut self,
        host: usize,
        writes: &[Write],
        committed: &[EntryDigest],
    ) {
        let Some(model) = self.models.get_mut(&host) else { return };
        if writes.iter().any(|write| write.reset.is_some()) {
            // The disk holds either the old log or the snapshot, so only the entries that are in
            // both are certain.
            let both = model.durable.iter().zip(committed).take_while(|(a, b)| a == b).count();
            model.durable.truncate(both);
        }
        let begun = writes.iter().filter_map(|write| decode_slices(&write.entries).ok()).flatten();
        for entry in begun {
            model.discarded.remove(&(position_of(entry.index), digest_of(&entry)));
        }
        if let Some(from) = writes.iter().filter_map(|write| write.truncate_from).min() {
            model.durable.truncate(position_of(from));
        }
        model.peers_begun = writes.iter().rev().find_map(|write| write.peers.clone());
    }

    /// Forgets the durable entries that a reset of the log to the snapshot `at` may discard.
    pub(super) fn allow_reset(&mut self, host: usize, at: LogId, committed: &[EntryDigest]) {
        let Some(model) = self.models.get_mut(&host) else { return };
        let covered = committed.iter().take(at.index.0 as usize);
        let both = model.durable.iter().zip(covered).take_while(|(a, b)| a == b).count();
        // If the log had the snapshot's last entry, it has lost it, and the later entries still count.
        if (both as u64) < at.index.0 {
            model.durable.truncate(both);
        }
    }

    /// Checks that the identity in a server's data directory is the last one that was written.
    pub(super) fn check_identity(&mut self, host: usize, state: &NodeState) -> CheckResult {
        let known = &mut self.models.entry(host).or_default().state;
        match known.replace(state.clone()) {
            Some(was) if was != *state => {
                Err(format!("host {host} stored the identity {was:?}, but read {state:?}"))
            }
            _ => Ok(()),
        }
    }

    /// Records the new identity in a server's data directory. `None` means that the write did not
    /// complete, so the identity is uncertain.
    pub(super) fn set_identity(&mut self, host: usize, state: Option<NodeState>) {
        self.models.entry(host).or_default().state = state;
    }

    /// Checks that the log on a disk contains at least the data that was reported as durable. If
    /// the last write was corrupted, the entries from `forgets` onward may be missing.
    pub(super) fn check_log(
        &self,
        host: usize,
        log: &DiskLog,
        forgets: Option<Index>,
    ) -> CheckResult {
        let Some(model) = self.models.get(&host) else { return Ok(()) };
        if matches!(&log.state, NodeState::Member(me) if model.repaired_as.contains(&me.id)) {
            return Ok(());
        }
        let promised = forgets.map_or(model.durable.len(), position_of);
        for (index, digest) in (1..).zip(&model.durable).take(promised) {
            if log.entries.get(index - 1) != Some(digest) {
                return Err(format!(
                    "host {host} reported entry {index} as durable, but it is not on disk"
                ));
            }
        }
        let mut unconfirmed = log.entries.iter().copied().enumerate().skip(model.durable.len());
        if let Some((i, _)) = unconfirmed.find(|entry| model.discarded.contains(entry)) {
            return Err(format!(
                "host {host} discarded entry {} for a snapshot, but it reappeared on disk",
                i + 1
            ));
        }
        if log.begins < model.begins && forgets.is_none() {
            return Err(format!(
                "the log of host {host} starts after {}, but was durably reset to start after {}",
                log.begins, model.begins
            ));
        }
        let known = log.peers == model.peers || Some(&log.peers) == model.peers_begun.as_ref();
        if !known && forgets.is_none() {
            return Err(format!(
                "host {host} lost its durable list of peer boots: {:?}",
                model.peers
            ));
        }
        if model.state.as_ref().is_some_and(|state| *state != log.state) {
            return Err(format!(
                "host {host} stored the identity {:?}, but its disk has {:?}",
                model.state, log.state
            ));
        }
        let (held, now) = (model.hard_state, log.hard_state);
        if now.term < held.term
            || now.term == held.term && held.voted_for.is_some() && now.voted_for != held.voted_for
        {
            return Err(format!("host {host} reported {held} as durable, but its disk has {now}"));
        }
        Ok(())
    }
}

/// A log as it was read from a server's disk.
#[derive(Debug)]
pub(super) struct DiskLog {
    pub(super) hard_state: HardState,
    /// All entries, starting at index 1. Those before the start of the log are in a snapshot.
    pub(super) entries: Vec<EntryDigest>,
    begins: Index,
    peers: Vec<PeerBoot>,
    state: NodeState,
}

/// Reason why the log on a server's disk cannot be read.
#[derive(Debug)]
pub(super) enum LogError {
    /// The server would refuse to start.
    Rejected(OpenError),
    /// The log was opened, but its entries cannot be read.
    Corrupt(ReadError),
}

/// Returns the digests of the committed entries up to the last one that a snapshot contains.
fn committed_through(at: LogId, committed: &[EntryDigest]) -> CheckResult<Vec<EntryDigest>> {
    let below = committed.get(..at.index.0 as usize);
    match below.filter(|below| below.last().is_some_and(|digest| digest.term == at.term)) {
        Some(below) => Ok(below.to_vec()),
        None => Err(format!("a log was reset to {at}, which is not a committed entry")),
    }
}

/// Opens the data directory on a copy of a simulated disk.
fn open_data_dir(disk: Arc<dyn Disk>) -> Result<DataDir, OpenError> {
    let holder = LockHolder { pid: 0, address: String::new() };
    DataDir::open_seeded(disk, holder, Some(1))
}

/// Reads the log that a power loss would leave on a disk. Returns `None` if the server is not a
/// member.
pub(super) fn read_log(
    sim_disk: &SimulatedDisk,
    committed: &[EntryDigest],
) -> Result<Option<DiskLog>, LogError> {
    let mut dir = open_data_dir(sim_disk.durable_copy()).map_err(LogError::Rejected)?;
    let state = dir.identity().clone();
    let (NodeState::Member(_), Some(snapshots)) = (&state, dir.snapshots()) else {
        return Ok(None);
    };
    let start = 32 * 1024;
    let options =
        Options { segment_bytes_start: start, segment_bytes_max: start, spares: 0, seed: Some(1) };
    let log = dir.open_log(options).map_err(LogError::Rejected)?;
    let snapshot_index =
        newest_readable_snapshot(&snapshots, &log, entry_in_database(&**dir.disk()))?;
    read_opened_log(&log, state, snapshot_index, committed).map(Some)
}

/// Returns the index of the newest intact snapshot that the server could start from. If there is
/// none, returns the index of the last entry in its database.
fn newest_readable_snapshot(
    snapshots: &Snapshots,
    log: &Log,
    database: LogId,
) -> Result<Index, LogError> {
    let mut wrong = LoadError::Mismatch(Mismatch::Behind(database, log.recovered.start));
    let RecoveredLog { snapshot, older_snapshots, newer_snapshots, .. } = &log.recovered;
    for id in snapshot.iter().chain(older_snapshots).chain(newer_snapshots) {
        match snapshots.open(*id).and_then(|reader| reader.verify()) {
            Ok(()) => return Ok(id.index),
            Err(error) => wrong = error.into(),
        }
    }
    if log.recovered.start.index > database.index {
        return Err(LogError::Rejected(error_of_start(wrong)));
    }
    Ok(database.index)
}

/// Converts an error from loading a snapshot or a database into the resulting startup error.
pub(crate) fn error_of_start(error: LoadError) -> OpenError {
    let corrupt =
        |file, offset, what| OpenError::Corrupt { file, offset, what, first: None, last: None };
    // The simulator never corrupts a database. If a database does not match the log, then the
    // server has lost the end of its log or a newer snapshot.
    let error = match error {
        LoadError::Snapshot(error) => error,
        LoadError::StateMachine(source)
            if source.to_string().contains("simulated")
                || source.kind() == std::io::ErrorKind::StorageFull =>
        {
            return OpenError::Io { doing: "fill", path: DATABASE.into(), source };
        }
        LoadError::Mismatch(why @ (Mismatch::Ahead(..) | Mismatch::OtherHistory(_))) => {
            return corrupt("wal".into(), 0, why.to_string());
        }
        LoadError::Mismatch(why @ (Mismatch::Behind(..) | Mismatch::Empty(_))) => {
            return corrupt("snap".into(), 0, why.to_string());
        }
        other => return corrupt(DATABASE.into(), 0, other.to_string()),
    };
    match error {
        SnapshotError::Io { doing, path, source } => OpenError::Io { doing, path, source },
        SnapshotError::NoSpace { path } => OpenError::NoSpace { path, bytes: 0 },
        SnapshotError::Corrupt { file, offset, what } => corrupt(file, offset, what),
        SnapshotError::UnknownFormat { file, version } => corrupt(file, 0, version),
        SnapshotError::OtherCluster { file, what } => corrupt(file, 0, what),
        SnapshotError::OtherStateMachine(other) => other.into(),
        SnapshotError::Unencodable { source } => corrupt("snap".into(), 0, source.to_string()),
        SnapshotError::Unusable { file, source } => corrupt(file, 0, source.to_string()),
    }
}

/// Opens the snapshot directory of the data directory that consists of these files, if possible.
pub(super) fn open_snapshots(files: &FileContents) -> Option<Snapshots> {
    open_data_dir(files.to_disk()).ok()?.snapshots()
}

/// Returns the intact snapshots among these files, and an error message for each corrupt snapshot.
/// The snapshots in `known` are assumed to be intact and are not read again.
pub(super) fn list_snapshots(
    files: &FileContents,
    known: &[SnapshotInfo],
) -> Result<(Vec<SnapshotInfo>, Vec<String>), SnapshotError> {
    let (mut found, mut wrong) = (Vec::new(), Vec::new());
    let Some(snapshots) = open_snapshots(files) else { return Ok((found, wrong)) };
    for id in snapshots.list()? {
        if let Some(info) = known.iter().find(|info| info.id == id) {
            found.push(*info);
            continue;
        }
        let reader = snapshots.open(id);
        match reader.and_then(|reader| reader.verify().map(|()| reader.info())) {
            Ok(info) => found.push(info),
            Err(error) => wrong.push(error.to_string()),
        }
    }
    Ok((found, wrong))
}

/// Reads all entries of a log that was just opened. A snapshot covers the entries up to
/// `snapshot_index`.
pub(super) fn read_opened_log(
    log: &Log,
    state: NodeState,
    snapshot_index: Index,
    committed: &[EntryDigest],
) -> Result<DiskLog, LogError> {
    let (begins, last) = (log.recovered.start.index, log.recovered.last_index);
    let held = committed.get(..begins.min(snapshot_index).0 as usize).unwrap_or_default();
    let mut entries = held.to_vec();
    // If the snapshot does not reach the start of the log, the log's entries are unusable.
    while held.len() as u64 == begins.0 && (entries.len() as u64) < last.0 {
        let first = Index(entries.len() as u64 + 1);
        let range = log.reader.read(first, last, 1 << 20).map_err(LogError::Corrupt)?;
        entries.extend(range.entries.iter().map(digest_of));
    }
    let (hard_state, peers) = (log.recovered.hard_state, log.recovered.peers.clone());
    Ok(DiskLog { hard_state, entries, begins, peers, state })
}

/// Appends the configurations of a newly opened log to `found`, which contains the configurations
/// that the snapshot covers.
pub(super) fn configurations_in(
    mut found: Vec<(Index, Arc<Membership>)>,
    log: &Log,
) -> CheckResult<Vec<(Index, Arc<Membership>)>> {
    let below = found.last().map_or(Index(0), |(index, _)| *index);
    for (index, payload) in log.recovered.memberships.iter().filter(|(at, _)| *at > below) {
        let membership = decode_membership(payload).map_err(|error| error.to_string())?;
        found.push((*index, Arc::new(membership)));
    }
    Ok(found)
}

/// Returns the position of a log index in a list whose first entry has index 1.
pub(super) fn position_of(index: Index) -> usize {
    index.0.saturating_sub(1) as usize
}
