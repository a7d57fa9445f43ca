//! Checks the files in which the key-value store keeps its data. A *checkpoint* is a snapshot that
//! lists these files instead of containing their data.
//!
//! - All files that a durable checkpoint lists exist. They contain the same data as a reference
//!   store that never used files.
//! - A member reports corruption, and a client's read fails as unreadable, only if the simulator
//!   has injected a fault that can explain it.
//! - A member whose state is incomplete because of a corrupt file takes no snapshot of it.
//! - At the end of the run, no file remains that the newest snapshot does not list.
//!
//! The checks read copies of the disks. This way they do not consume an injected fault, and do not
//! reveal corruption to a server.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_log::{ListedFile, SnapshotError, SnapshotInfo, SnapshotReader};
use raftwright_replica::replica::{Ready, Replica};
use raftwright_replica::storage::snapshots::restore_from_reader;
use raftwright_store::{Storage, StorageOptions, has_messages};

use super::{CheckResult, Checkers, disks};
use crate::disk::{FileContents, STATE_FILE, SimulatedDisk};
use crate::host::observed_store::StoreLimits;
use crate::probes::Probe;

/// Tracks the files of each member's store, and the corruption that was found in them.
#[derive(Debug, Default)]
pub(super) struct StateFileChecker {
    /// Whether the stores in this run may use files.
    pub(super) are_used: bool,
    hosts: BTreeMap<usize, HostFiles>,
    /// How often a member has found a corrupt file.
    findings: u64,
}

#[derive(Debug, Default)]
struct HostFiles {
    /// The files of the host's last checkpoint, by name. For a value-log file, the value is the end
    /// of the span that the file covers.
    listed: BTreeMap<u64, Option<u128>>,
    /// The last snapshot that the host started to receive.
    offered: Option<SnapshotInfo>,
    /// Whether a read error was injected. A server cannot distinguish a read error from corruption.
    has_read_fault: bool,
    /// Whether the member's state machine is waiting for the repair of a file.
    is_blocked: bool,
}

impl StateFileChecker {
    pub(super) fn member_started(&mut self, host: usize) {
        self.hosts.entry(host).or_default().is_blocked = false;
    }
}

impl Checkers {
    /// Records that the simulator has injected a read error into a host's disk.
    pub(crate) fn read_may_fail(&mut self, host: usize) {
        self.state_files.hosts.entry(host).or_default().has_read_fault = true;
    }

    /// Records the snapshot that a member begins to receive.
    pub(crate) fn snapshot_offered(&mut self, host: usize, info: SnapshotInfo) {
        self.state_files.hosts.entry(host).or_default().offered = Some(info);
    }

    /// Returns how often a member has found a corrupt file.
    pub(crate) const fn corruption_count(&self) -> u64 {
        self.state_files.findings
    }

    /// Returns `true` if an injected fault may prevent a host from reading a file of its store.
    pub(super) fn may_be_unreadable(&self, host: usize) -> bool {
        let has_read_fault = self.state_files.hosts.get(&host).is_some_and(|it| it.has_read_fault);
        self.state_files.are_used
            && (has_read_fault || self.corruption.has_corrupt_state_file(host))
    }

    /// Checks that an injected fault explains why a client's read failed as unreadable.
    pub(super) fn check_unreadable(&mut self, query: &impl std::fmt::Debug) {
        self.probe(Probe::ReadUnreadable);
        if !self.state_files.hosts.keys().any(|host| self.may_be_unreadable(*host)) {
            self.fail(
                "state files",
                format!("{query:?} failed as unreadable without an injected fault"),
            );
        }
    }

    /// Checks that an injected fault explains any corruption that a member reports in this step,
    /// and that a blocked member does not use its state.
    pub(crate) fn check_file_corruption(&mut self, host: usize, replica: &Replica, ready: &Ready) {
        let corruption = replica.summary().corruption();
        if corruption.is_some() && !self.may_be_unreadable(host) {
            let what = corruption.unwrap_or_default();
            self.fail(
                "state files",
                format!("host {host} reported corruption without an injected fault: {what}"),
            );
        }
        self.probe_if(ready.corruption.is_some(), Probe::FileCorruptionFound);
        self.probe_if(ready.is_repaired, Probe::FilesRepaired);
        self.state_files.findings += u64::from(ready.corruption.is_some());

        let is_blocked = replica.summary().is_blocked();
        let own = self.state_files.hosts.entry(host).or_default();
        let was_blocked = std::mem::replace(&mut own.is_blocked, is_blocked);
        self.probe_if(is_blocked && !was_blocked, Probe::BlockedByFile);
        if was_blocked && is_blocked && (ready.frozen.is_some() || ready.to_hash.is_some()) {
            self.fail("state files", format!("host {host} captured an incomplete state"));
        }
    }

    /// Checks that the files listed in a newly stored snapshot were durable before the snapshot was
    /// given its final name.
    pub(crate) fn check_files_precede_snapshot(&mut self, host: usize, sim_disk: &SimulatedDisk) {
        let mut late = sim_disk.unsynced_at_snapshot();
        late.retain(|name| name.ends_with(STATE_FILE));
        if !late.is_empty()
            && let Some(name) =
                listed_files(sim_disk).iter().flatten().find(|name| late.contains(name))
        {
            self.fail(
                "state files",
                format!("host {host} published a snapshot before its file {name} was durable"),
            );
        }
    }

    /// Compares a new snapshot with the expected state, if the snapshot is a checkpoint. Returns
    /// `true` if it is a checkpoint.
    pub(super) fn check_checkpoint(
        &mut self,
        host: usize,
        files: &FileContents,
        info: SnapshotInfo,
    ) -> CheckResult<bool> {
        let snapshots = if self.state_files.are_used { disks::open_snapshots(files) } else { None };
        let reader = snapshots.and_then(|snapshots| snapshots.open(info.id).ok());
        let Some(reader) = reader.filter(SnapshotReader::lists_files) else { return Ok(false) };
        let failed = |error: SnapshotError| {
            format!("host {host} cannot restore checkpoint {}: {error}", info.id)
        };

        let storage = Storage::new(StorageOptions::for_cache(1 << 20));
        let limits = StoreLimits { storage: Some(storage), ..StoreLimits::default() };
        let (mut machine, observer) = self.snapshots.empty_machine(limits);
        restore_from_reader(&reader, &mut machine).map_err(failed)?;
        let checked = self.compare_restored_store(&observer.contents(), info.id);
        checked.map_err(|what| format!("host {host}: {what}"))?;
        self.probe_changes_of_list(host, info, &reader.state_files().map_err(failed)?);
        Ok(true)
    }

    /// Compares a checkpoint with the member's previous one, and counts the probes for memtable
    /// flushes, LSM compactions, value-log GC and reused files.
    fn probe_changes_of_list(&mut self, host: usize, info: SnapshotInfo, files: &[ListedFile]) {
        let (of_messages, of_map): (Vec<_>, Vec<_>) = files.iter().partition(|it| has_messages(it));
        self.probe_if(!of_messages.is_empty(), Probe::MessagesInFiles);
        let listed = of_map.iter().map(|it| (it.file.name(), it.span.map(|span| span.end)));
        let now = BTreeMap::from_iter(listed);
        let own = self.state_files.hosts.entry(host).or_default();
        let before = std::mem::replace(&mut own.listed, now.clone());
        if let Some(offered) = own.offered.filter(|offered| offered.id == info.id) {
            return self.probe_if(offered != info, Probe::SegmentsReused);
        }
        self.probe_if(now.values().max() > before.values().max(), Probe::Flushed);
        let gone = || before.iter().filter(|(name, _)| !now.contains_key(name));
        self.probe_if(gone().any(|(_, end)| end.is_none()), Probe::Merged);
        self.probe_if(gone().any(|(_, end)| end.is_some()), Probe::Cleaned);
    }
}

/// Returns the names of the files that the newest snapshot on a disk lists, or `None` if the
/// identity file `NODE` is corrupt.
fn listed_files(sim_disk: &SimulatedDisk) -> Option<BTreeSet<String>> {
    disks::open_snapshots(&sim_disk.cached_files(|name| name == "NODE"))?;
    Some(files_of_checkpoint(sim_disk).iter().map(path_of).collect())
}

/// Returns the path of a listed file, relative to the data directory.
pub(crate) fn path_of(listed: &ListedFile) -> String {
    format!("snap/{:016x}{STATE_FILE}", listed.file.name())
}

/// Returns the files of the store on a disk that its newest snapshot does not list.
pub(crate) fn unlisted_files(sim_disk: &SimulatedDisk) -> Vec<String> {
    let Some(listed) = listed_files(sim_disk) else { return Vec::new() };
    let files =
        sim_disk.cached_files(|name| name.starts_with("snap/") && name.contains(STATE_FILE));
    files.names().filter(|name| !listed.contains(*name)).map(str::to_owned).collect()
}

/// Returns the files that the newest snapshot on a disk lists.
pub(crate) fn files_of_checkpoint(sim_disk: &SimulatedDisk) -> Vec<ListedFile> {
    let files = sim_disk.cached_files(|name| name == "NODE" || name.starts_with("snap"));
    let Some(snapshots) = disks::open_snapshots(&files) else { return Vec::new() };
    let newest = snapshots.list().ok().and_then(|ids| snapshots.open(*ids.first()?).ok());
    newest.and_then(|reader| reader.state_files().ok()).unwrap_or_default()
}

/// Returns what is wrong with the snapshots that a power loss would leave on a disk, if anything.
pub(crate) fn corruption_on_disk(sim_disk: &SimulatedDisk) -> Option<String> {
    let files = sim_disk.durable_files(|name| name == "NODE" || name.starts_with("snap"));
    match disks::list_snapshots(&files, &[]) {
        Ok((_, wrong)) => wrong.into_iter().next(),
        Err(error) => Some(error.to_string()),
    }
}
