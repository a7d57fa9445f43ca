//! Checks how servers handle disk corruption.
//!
//! A server with a corrupt disk must either read the data that it wrote, or reject the disk with an
//! error that identifies the corrupt file. It must never serve incorrect data, silently lose a
//! durable entry, or forget a vote.
//!
//! The difficult case is the *newest commit*, the last group commit written to the log. No later
//! block proves that this write completed, so corruption in it can look like a torn write, which is
//! a write interrupted by a crash. Suppose that the newest commit contains entries 8 and 9:
//!
//! 1. If the write was torn, the entries were never acknowledged. The member drops them and must
//!    not report a loss.
//! 2. If a bit flips after the write was durable, the member may start without the two entries, but
//!    must record that its log may have reached entry 9.
//! 3. If a later block is durable too, the same bit flip must lead to a *repair*, in which the
//!    server rejoins the cluster under a new member ID. The repair may start only after a
//!    configuration with that ID is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use raftwright_core::{HardState, Index, LogId, NodeId};
use raftwright_log::{Chunk, Log, OpenError, ReadError};

use super::disks::position_of;
use super::log_matching::digest_of;
use super::{CheckResult, Checkers};
use crate::disk::{CorruptedPart, CorruptionKind, CorruptionRecord, STATE_FILE, SimulatedDisk};
use crate::host::address;
use crate::probes::Probe;

/// Checks that a server with a corrupt disk detects the corruption and serves no incorrect data.
#[derive(Debug, Default)]
pub(super) struct CorruptionChecker {
    /// Hosts whose last startup was not recorded in the identity file `NODE`. Without that record,
    /// the server cannot detect that the segment created by that startup is missing.
    uncounted: BTreeSet<usize>,
    /// Hosts with a torn write that cannot be distinguished from corruption.
    ambiguous_tail: BTreeSet<usize>,
    /// Hosts on which a crash has left a sector of the log half written.
    half_written: BTreeSet<usize>,
    hosts: BTreeMap<usize, DiskCorruption>,
    /// What the file `END` of each host records about the present startup.
    recorded_ends: BTreeMap<usize, (LogId, HardState)>,
    /// Whether the key-value stores keep their data in files rather than in memory. A member then
    /// keeps only its newest snapshot.
    pub(super) keeps_one_snapshot: bool,
}

/// The corruption on one host's disk, and what its server has detected so far.
#[derive(Debug, Default)]
struct DiskCorruption {
    records: Vec<CorruptionRecord>,
    /// Length of `records` when the current process started.
    old: usize,
    /// If the newest commit is corrupt, the first entry that may be lost and the kind of
    /// corruption.
    forgets: Option<(Index, CorruptionKind)>,
    has_found_corruption: bool,
    /// Whether the simulator corrupted the entries that the current startup copied to a new
    /// segment, before that startup finished.
    is_start_corrupt: bool,
    /// Whether the server stays down because it cannot be repaired automatically.
    rejects: bool,
}

impl DiskCorruption {
    /// Returns `true` if a file with a matching name was corrupted, or was the intended target of a
    /// misdirected write.
    fn has_file(&self, is_named: impl Fn(&str) -> bool) -> bool {
        self.records.iter().any(|CorruptionRecord { file, missed, .. }| {
            is_named(file) || missed.as_ref().is_some_and(|(file, _)| is_named(file))
        })
    }
}

impl CorruptionChecker {
    /// Records a member's startup, and whether the startup was recorded in `NODE`.
    pub(super) fn member_started(&mut self, host: usize, is_counted: bool) {
        if is_counted {
            self.uncounted.remove(&host);
        } else {
            self.uncounted.insert(host);
        }
    }

    /// Records that a new process starts to use the disk, so that new corruption can be
    /// distinguished from corruption that existed before.
    pub(super) fn process_started(&mut self, host: usize) {
        if let Some(corruption) = self.hosts.get_mut(&host) {
            corruption.old = corruption.records.len();
        }
    }

    /// Returns `true` if a snapshot on the disk was corrupted, and nothing has been corrupted since
    /// the process started.
    pub(super) fn has_only_old_snapshot_corruption(&self, host: usize) -> bool {
        let of_snapshot = |record: &CorruptionRecord| record.part == CorruptedPart::Snapshot;
        let is_old = |corruption: &&DiskCorruption| corruption.old == corruption.records.len();
        let corruption = self.hosts.get(&host).filter(is_old);
        corruption.is_some_and(|corruption| corruption.records.iter().any(of_snapshot))
    }

    /// Records that a block after the corrupt commit is durable. From now on, the server may no
    /// longer drop that commit's entries.
    pub(super) fn newest_commit_proven(&mut self, host: usize) {
        if let Some(corruption) = self.hosts.get_mut(&host) {
            corruption.forgets = None;
        }
    }

    /// Returns `true` if a host's disk was ever corrupted.
    pub(super) fn is_corrupt(&self, host: usize) -> bool {
        self.hosts.contains_key(&host)
    }

    /// Returns `true` if a file of a host's store was ever corrupted, including while the file was
    /// being received or copied.
    pub(super) fn has_corrupt_state_file(&self, host: usize) -> bool {
        self.hosts
            .get(&host)
            .is_some_and(|corruption| corruption.has_file(|name| name.contains(STATE_FILE)))
    }

    /// Returns the first entry that a host may lose because its newest commit was corrupted.
    pub(super) fn first_forgettable_entry(&self, host: usize) -> Option<Index> {
        Some(self.hosts.get(&host)?.forgets?.0)
    }

    /// Checks that injected corruption explains why a server cannot open its data directory.
    /// Returns the probe (coverage counter) for this kind of error, if there is one.
    pub(super) fn check_open_error(
        &self,
        host: usize,
        error: &OpenError,
    ) -> CheckResult<Option<Probe>> {
        let (file, reason) = match error {
            OpenError::Corrupt { file, .. } if file.ends_with("NODE") => {
                (file, Some(Probe::RejectedIdentity))
            }
            OpenError::Corrupt { what, .. }
                if self.half_written.contains(&host) && what.contains("both copies of a vote") =>
            {
                return probe_for_rejection(host, what);
            }
            OpenError::Corrupt { file, what, .. } => (file, probe_for_rejection(host, what)?),
            OpenError::OtherIdentity { file, .. } => (file, Some(Probe::RejectedSegmentOfAnother)),
            other => return Err(format!("host {host} cannot start: {other}")),
        };
        self.check_named_file(host, file).map_err(|why| format!("{why}: {error}"))?;
        Ok(reason)
    }

    fn corruption_found(&mut self, host: usize) {
        let corruption = self.hosts.entry(host).or_default();
        corruption.has_found_corruption = true;
    }

    pub(super) fn start_corrupted(&mut self, host: usize) {
        self.hosts.entry(host).or_default().is_start_corrupt = true;
    }

    /// Checks that a corruption error names a file that was really corrupted. If a whole segment
    /// appears to be missing, the error names the WAL directory instead.
    fn check_named_file(&self, host: usize, file: &Path) -> CheckResult {
        let Some(corruption) = self.hosts.get(&host) else {
            return Err(format!("host {host} rejected its disk, but no corruption was injected"));
        };
        // A new `NODE` is written under a temporary name first.
        let moved = file.ends_with("NODE") && corruption.has_file(|name| name.starts_with("NODE"));
        // A snapshot may have been written or received under a temporary name. If the log starts
        // after the newest remaining snapshot, the error names the snapshot directory.
        let at_snapshots = file.components().any(|part| part.as_os_str() == "snap");
        if at_snapshots && corruption.has_file(|name| name.starts_with("snap/")) {
            return Ok(());
        }
        if moved || file.ends_with("wal") || corruption.has_file(|name| file.ends_with(name)) {
            return Ok(());
        }
        Err(format!(
            "host {host} blamed a file that was not corrupted (injected: {:?})",
            corruption.records
        ))
    }

    /// Checks a member that restarts without entries that it had reported as durable, up to
    /// `promised`. Unless that could have happened without a trace, the member must know that it may have lost them.
    pub(super) fn check_forgotten_commit(
        &self,
        host: usize,
        promised: LogId,
        log: &Log,
    ) -> CheckResult {
        match self.hosts.get(&host) {
            Some(DiskCorruption {
                forgets: Some((_, CorruptionKind::Rot | CorruptionKind::Erased)),
                ..
            }) if log.recovered.last_lost_id < Some(promised) => {
                Err(format!("host {host} lost durable entries, but does not know it"))
            }
            _ => Ok(()),
        }
    }

    /// Returns `true` if a server may print lines again because `SHOWN`, the file that records how
    /// far it has printed, was corrupted.
    pub(super) fn may_repeat_lines(&self, host: usize) -> bool {
        self.hosts.get(&host).is_some_and(|corruption| corruption.has_file(|name| name == "SHOWN"))
    }
}

impl Checkers {
    /// Records that a server is about to open its log.
    pub(crate) fn log_opens(&mut self, host: usize, disk: &SimulatedDisk) {
        self.corruption.recorded_ends.remove(&host);
        if !disk.can_tell_torn_writes() {
            self.corruption.ambiguous_tail.insert(host);
        }
        if disk.has_half_written_sector() {
            self.corruption.half_written.insert(host);
        }
    }

    /// Notes that a server has durably recorded where its log ends.
    pub(crate) fn log_end_recorded(&mut self, host: usize) {
        if let Some(model) = self.disks.model_of(host) {
            let end = (self.disks.last_durable_id(host), model.hard_state);
            self.corruption.recorded_ends.insert(host, end);
        }
    }

    /// Returns the index of the last entry that a server has recorded outside its log. Returns `None` if
    /// the server has since replaced that entry, or stored another term or vote.
    pub(crate) fn recorded_log_end(&self, host: usize) -> Option<Index> {
        let (last, hard_state) = *self.corruption.recorded_ends.get(&host)?;
        let is_current = self.disks.model_of(host)?.hard_state == hard_state;
        (is_current && self.disks.is_durable(host, last)).then_some(last.index)
    }

    /// Checks that startup does not mistake a torn write for corruption. That mistake could leave
    /// the cluster waiting for an operator.
    pub(crate) fn log_opened(&mut self, host: usize, log: &Log) {
        let Some(lost) = log.recovered.last_lost_id else { return };
        self.probe(Probe::EntriesLost);
        if !self.corruption.is_corrupt(host) && !self.corruption.ambiguous_tail.contains(&host) {
            self.fail(
                "torn writes",
                format!("host {host} reported lost entries up to {lost}, but its disk is intact"),
            );
        }
    }

    /// Checks a server that is about to move its corrupt files aside and rejoin as member `id`. A
    /// configuration with that ID must already be committed.
    pub(crate) fn check_repair(&mut self, host: usize, id: NodeId) {
        self.probe(Probe::Repaired);
        let committed =
            self.committed_configurations(Index(self.committed_count() as u64)).unwrap_or_default();
        if !committed.iter().any(|(_, membership)| membership.members.contains_key(&id)) {
            self.fail(
                "repair",
                format!("host {host} started a repair before its new ID {id} was committed"),
            );
        }
        self.disks.repair_begins(host, id);
    }

    /// Returns `true` if the simulator has ever corrupted a host's disk.
    pub(crate) fn is_corrupt(&self, host: usize) -> bool {
        self.corruption.is_corrupt(host)
    }

    /// Returns `true` if a server has ever stopped serving because it detected corruption.
    pub(crate) fn has_found_corruption(&self, host: usize) -> bool {
        self.corruption.hosts.get(&host).is_some_and(|corruption| corruption.has_found_corruption)
    }

    /// Records that a server stays down because it cannot be repaired automatically.
    pub(crate) fn stays_down(&mut self, host: usize) {
        self.corruption.hosts.entry(host).or_default().rejects = true;
    }

    /// Returns `true` if the entries that a host copied during its startup were corrupted before
    /// that startup finished, and clears that flag.
    pub(crate) fn take_corrupt_start(&mut self, host: usize) -> bool {
        self.corruption
            .hosts
            .get_mut(&host)
            .is_some_and(|it| std::mem::take(&mut it.is_start_corrupt))
    }

    /// Records that a server's log has written a block that proves all earlier blocks durable.
    pub(crate) fn log_attested(&mut self, host: usize) {
        self.corruption.newest_commit_proven(host);
    }

    /// Records corruption that the simulator injected into a server's disk. Returns a description
    /// for the trace.
    pub(crate) fn disk_corrupted(&mut self, host: usize, record: CorruptionRecord) -> String {
        self.probe(match record.kind {
            CorruptionKind::Rot => Probe::BitTurned,
            CorruptionKind::Stale => Probe::PageStale,
            CorruptionKind::Misdirected => Probe::WriteAstray,
            CorruptionKind::Gone => Probe::SegmentGone,
            CorruptionKind::Replaced => Probe::SegmentReplaced,
            CorruptionKind::Erased => Probe::EndLost,
        });
        self.probe(match record.part {
            CorruptedPart::BlockBody => Probe::BodyCorrupted,
            CorruptedPart::BlockHeader => Probe::HeaderCorrupted,
            CorruptedPart::SegmentHeader => Probe::SegmentCorrupted,
            CorruptedPart::Unused => Probe::UnusedCorrupted,
            CorruptedPart::NewestCommit => Probe::NewestCorrupted,
            CorruptedPart::Node => Probe::NodeCorrupted,
            CorruptedPart::Shown => Probe::MarkCorrupted,
            CorruptedPart::WholeSegment => Probe::WholeSegmentCorrupted,
            CorruptedPart::Snapshot => Probe::SnapshotCorrupt,
        });
        let text = format!("{}: {record}", address(host));
        let corruption = self.corruption.hosts.entry(host).or_default();
        corruption.forgets = record.forgets.map(|from| (from, record.kind)).or(corruption.forgets);
        corruption.records.push(record);
        text
    }

    /// Checks a server that detects corruption at startup.
    pub(crate) fn check_found_corruption(&mut self, host: usize, error: &OpenError) {
        match self.corruption.check_open_error(host, error) {
            Ok(Some(probe)) => self.probe(probe),
            Ok(None) => {}
            Err(what) => self.fail("recovery", what),
        }
        self.corruption.corruption_found(host);
    }

    /// Checks that injected corruption explains why a server cannot read entries from its log.
    pub(crate) fn check_read_error(&mut self, host: usize, error: &ReadError) {
        self.probe(Probe::RejectedRead);
        let checked = match error {
            ReadError::Corrupt { file, .. } => self.corruption.check_named_file(host, file),
            _ => Err(format!("host {host} cannot read its log")),
        };
        self.record_result("corruption", checked.map_err(|why| format!("{why}: {error}")));
        self.corruption.corruption_found(host);
    }

    /// Returns `true` if a server was a member at any time.
    pub(crate) fn was_member(&self, host: usize) -> bool {
        self.disks.model_of(host).is_some_and(|model| model.id.is_some())
    }

    /// Returns `true` if a server might not detect further corruption, because the data that would
    /// reveal it may already be missing.
    pub(crate) fn may_hide_corruption(&self, host: usize) -> bool {
        self.corruption.is_corrupt(host) || self.corruption.uncounted.contains(&host)
    }

    /// Returns `true` if a whole WAL segment of a server was removed or replaced. The server can
    /// detect that only from its other segments.
    pub(crate) fn has_corrupt_segment(&self, host: usize) -> bool {
        let is_whole = |record: &CorruptionRecord| record.part == CorruptedPart::WholeSegment;
        self.corruption
            .hosts
            .get(&host)
            .is_some_and(|corruption| corruption.records.iter().any(is_whole))
    }

    /// Returns `true` if a server stays down because of its corrupt disk.
    pub(crate) fn is_down(&self, host: usize) -> bool {
        self.corruption.hosts.get(&host).is_some_and(|corruption| corruption.rejects)
    }

    /// Returns the host that runs a member, if the member ever started.
    pub(crate) fn host_of(&self, id: NodeId) -> Option<usize> {
        self.disks.host_of(id)
    }

    /// Checks that the entries that a server reads from its log are the entries that it wrote.
    pub(crate) fn check_read_entries(&mut self, host: usize, range: &Chunk) {
        self.probe(Probe::LogReadBack);
        let Some(model) = self.disks.model_of(host) else { return };
        for entry in &range.entries {
            let (place, digest) = (position_of(entry.index), digest_of(entry));
            let what = if model.durable.get(place).is_some_and(|written| *written != digest) {
                "which differs from the entry that it wrote"
            } else if model.discarded.contains(&(place, digest)) {
                "which it had discarded for a snapshot"
            } else {
                continue;
            };
            return self
                .fail("corruption", format!("host {host} read entry {}, {what}", entry.index));
        }
    }

    /// Returns `true` if the newest commit on a server's disk was corrupted, and no later block
    /// proves that the commit was durable.
    pub(crate) fn may_forget_newest_commit(&self, host: usize) -> bool {
        self.corruption.first_forgettable_entry(host).is_some()
    }

    /// Records that a client's write was rejected because the disk is full.
    pub(crate) fn write_rejected_disk_full(&mut self) {
        self.probe(Probe::RejectedDiskFull);
        self.is_full = true;
    }
}

/// Returns the probe (coverage counter) for the reason why a server rejects its disk, by matching
/// the error text.
///
/// Fails if the error describes a valid block that is out of sequence. A block contains its own
/// position, so injected corruption cannot cause this error. The server must have written the block
/// there itself, which is a bug.
fn probe_for_rejection(host: usize, what: &str) -> CheckResult<Option<Probe>> {
    const SELF_INFLICTED: [&str; 2] =
        ["belongs", "differs from the block that the next segment expects"];
    if SELF_INFLICTED.iter().any(|words| what.contains(words)) {
        return Err(format!("host {host} rejected data that it wrote itself: {what}"));
    }
    const REASONS: [(&str, Probe); 8] = [
        ("no usable snapshot covers it", Probe::RejectedNoSnapshot),
        ("was durable according to the next segment", Probe::RejectedCertified),
        ("was durable but is now invalid", Probe::RejectedProven),
        ("both copies", Probe::RejectedCopies),
        ("the segment was created as", Probe::RejectedMadeAs),
        ("with sequence number", Probe::RejectedGap),
        ("newest segment is missing", Probe::RejectedNewest),
        ("its successor", Probe::RejectedSuccessor),
    ];
    Ok(REASONS.iter().find(|(words, _)| what.contains(words)).map(|(_, reason)| *reason))
}
