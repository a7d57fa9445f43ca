//! Checks servers with damaged disks. Such a server may read what was written, or refuse and name
//! the damaged place. It never serves other bytes, forgets a confirmed entry, or votes as if it had
//! not voted.
//!
//! A commit that was damaged before anything was written after it may be missing. After a flipped bit, the member must
//! know how far its log may have reached. After a torn write, it must not claim such a loss. Once a later block is
//! durable, the same damage must lead to a repair, which begins only after its new id is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use raftwright_core::{Index, LogId, NodeId};
use raftwright_log::{Chunk, Log, OpenError, ReadError};

use super::disks::position_of;
use super::log_matching::digest_of;
use super::{CheckResult, Checkers};
use crate::disk::{DamageKind, DamageRecord, DamagedPart, STATE_FILE};
use crate::host::address;
use crate::probes::Probe;

/// Checks that a server with a damaged disk notices the damage and does not serve wrong data.
#[derive(Debug, Default)]
pub(super) struct DamageChecker {
    /// Hosts whose last start is not counted in `NODE`. Without that count, a missing segment of
    /// the start is not noticed.
    uncounted: BTreeSet<usize>,
    /// Hosts with a torn write that the bytes cannot tell from damage.
    undecidable: BTreeSet<usize>,
    hosts: BTreeMap<usize, DiskDamage>,
    /// The stores use files, so a member keeps no older snapshot.
    pub(super) keeps_one_snapshot: bool,
}

/// Damage to the disk of one host, and what its server has noticed of it.
#[derive(Debug, Default)]
struct DiskDamage {
    records: Vec<DamageRecord>,
    /// Number of `records` when the current process began.
    old: usize,
    /// First entry that the disk may have forgotten, and the damage to the newest commit.
    forgets: Option<(Index, DamageKind)>,
    has_found_damage: bool,
    /// What the present start has written is damaged already.
    is_start_damaged: bool,
    refuses: bool,
}

impl DiskDamage {
    /// Returns `true` if a file with such a name was damaged, or has missed a write.
    fn has_file(&self, is_named: impl Fn(&str) -> bool) -> bool {
        self.records.iter().any(|DamageRecord { file, missed, .. }| {
            is_named(file) || missed.as_ref().is_some_and(|(file, _)| is_named(file))
        })
    }
}

impl DamageChecker {
    /// Records a member's start, and if the file `NODE` counts it.
    pub(super) fn member_started(&mut self, host: usize, is_counted: bool) {
        if is_counted {
            self.uncounted.remove(&host);
        } else {
            self.uncounted.insert(host);
        }
    }

    /// Records that a new process begins to use the disk, so that later damage can be told from
    /// earlier damage.
    pub(super) fn process_started(&mut self, host: usize) {
        if let Some(damage) = self.hosts.get_mut(&host) {
            damage.old = damage.records.len();
        }
    }

    /// Returns `true` if snapshots on the disk were damaged, and nothing was damaged since the
    /// process began.
    pub(super) fn has_only_old_snapshot_damage(&self, host: usize) -> bool {
        let of_snapshot = |record: &DamageRecord| record.part == DamagedPart::Snapshot;
        let is_old = |damage: &&DiskDamage| damage.old == damage.records.len();
        let damage = self.hosts.get(&host).filter(is_old);
        damage.is_some_and(|damage| damage.records.iter().any(of_snapshot))
    }

    /// Records that a later block is durable, so that no entry may be forgotten any more.
    pub(super) fn newest_commit_proven(&mut self, host: usize) {
        if let Some(damage) = self.hosts.get_mut(&host) {
            damage.forgets = None;
        }
    }

    /// Returns `true` if a host's disk was ever damaged.
    pub(super) fn is_damaged(&self, host: usize) -> bool {
        self.hosts.contains_key(&host)
    }

    /// Returns `true` if a file of a host's store was ever damaged, maybe while it was received or copied.
    pub(super) fn has_damaged_state_file(&self, host: usize) -> bool {
        self.hosts
            .get(&host)
            .is_some_and(|damage| damage.has_file(|name| name.contains(STATE_FILE)))
    }

    /// Returns the first entry that a host may forget because its newest commit was damaged.
    pub(super) fn first_forgettable_entry(&self, host: usize) -> Option<Index> {
        Some(self.hosts.get(&host)?.forgets?.0)
    }

    /// Checks the error of a server that refuses to open its damaged disk. Returns the probe for
    /// the error, if there is one.
    pub(super) fn check_open_error(
        &self,
        host: usize,
        error: &OpenError,
    ) -> CheckResult<Option<Probe>> {
        let (file, reason) = match error {
            OpenError::Damaged { file, .. } if file.ends_with("NODE") => {
                (file, Some(Probe::RefusedIdentity))
            }
            // All kept snapshots can end inside the newest commit. Without it, none fits the log.
            OpenError::Damaged { what, .. }
                if self
                    .first_forgettable_entry(host)
                    .is_some_and(|first| all_snapshots_reach(what, first))
                    && (self.keeps_one_snapshot || what.contains("; ")) =>
            {
                return probe_for_refusal(host, what);
            }
            OpenError::Damaged { file, what, .. } => (file, probe_for_refusal(host, what)?),
            OpenError::OtherIdentity { file, .. } => (file, Some(Probe::RefusedSegmentOfAnother)),
            other => return Err(format!("host {host} cannot start: {other}")),
        };
        self.check_named_file(host, file).map(|()| reason).map_err(|why| format!("{why}: {error}"))
    }

    fn damage_found(&mut self, host: usize) {
        let damage = self.hosts.entry(host).or_default();
        damage.has_found_damage = true;
    }

    pub(super) fn start_damaged(&mut self, host: usize) {
        self.hosts.entry(host).or_default().is_start_damaged = true;
    }

    /// Checks that an error about a damaged disk names a file that was really damaged. If a whole
    /// segment seems to be missing, the error names the directory of the segments.
    fn check_named_file(&self, host: usize, file: &Path) -> CheckResult {
        let Some(damage) = self.hosts.get(&host) else {
            return Err(format!("host {host} refuses its disk, which nobody damaged"));
        };
        // A new NODE is written to another file first.
        let moved = file.ends_with("NODE") && damage.has_file(|name| name.starts_with("NODE"));
        // The snapshot may have been written or received under another name. If the log begins
        // after the last snapshot that is left, the error names the directory.
        let at_snapshots = file.components().any(|part| part.as_os_str() == "snap");
        if at_snapshots && damage.has_file(|name| name.starts_with("snap/")) {
            return Ok(());
        }
        if moved || file.ends_with("wal") || damage.has_file(|name| file.ends_with(name)) {
            return Ok(());
        }
        Err(format!("host {host} blames another file than those damaged, {:?}", damage.records))
    }

    /// Checks a member that has confirmed its log up to `promised`: it must know what a flipped bit has cost it.
    pub(super) fn check_forgotten_commit(
        &self,
        host: usize,
        promised: LogId,
        log: &Log,
    ) -> CheckResult {
        match self.hosts.get(&host) {
            Some(DiskDamage { forgets: Some((_, DamageKind::Rot)), .. })
                if log.recovered.lost_through < Some(promised) =>
            {
                Err(format!("host {host} forgot entries, and takes its log for whole"))
            }
            _ => Ok(()),
        }
    }

    /// Returns `true` if a server may print lines again, because the file that records the last one
    /// was damaged.
    pub(super) fn may_repeat_lines(&self, host: usize) -> bool {
        self.hosts.get(&host).is_some_and(|damage| damage.has_file(|name| name == "SHOWN"))
    }
}

impl Checkers {
    /// Records that a server is about to open its log.
    pub(crate) fn log_opens(&mut self, host: usize, can_tell_torn_writes: bool) {
        if !can_tell_torn_writes {
            self.damage.undecidable.insert(host);
        }
    }

    /// Checks that a start takes no torn write for damage, which could make a cluster wait for an operator.
    pub(crate) fn log_opened(&mut self, host: usize, log: &Log) {
        let Some(lost) = log.recovered.lost_through else { return };
        self.probe(Probe::EntriesLost);
        if !self.damage.is_damaged(host) && !self.damage.undecidable.contains(&host) {
            self.fail(
                "torn writes",
                format!("host {host} has no damage, and may have lost entries up to {lost}"),
            );
        }
    }

    /// Checks a server that is about to move its files aside, to become the member `id`.
    pub(crate) fn check_repair(&mut self, host: usize, id: NodeId) {
        self.probe(Probe::Repaired);
        let committed =
            self.committed_configurations(Index(self.committed_count() as u64)).unwrap_or_default();
        if !committed.iter().any(|(_, membership)| membership.members.contains_key(&id)) {
            self.fail(
                "repair",
                format!("host {host} gives up its files, and no majority has added {id}"),
            );
        }
        self.disks.repair_begins(host, id);
    }

    /// Returns `true` if the simulator has ever damaged a host's disk.
    pub(crate) fn is_damaged(&self, host: usize) -> bool {
        self.damage.is_damaged(host)
    }

    /// Returns `true` if a server has ever found damage, which has interrupted its service.
    pub(crate) fn has_found_damage(&self, host: usize) -> bool {
        self.damage.hosts.get(&host).is_some_and(|damage| damage.has_found_damage)
    }

    /// Records that a server has damage that no repair mends.
    pub(crate) fn stays_down(&mut self, host: usize) {
        self.damage.hosts.entry(host).or_default().refuses = true;
    }

    /// Returns `true`, once, if the data that a start has written is damaged already.
    pub(crate) fn take_damaged_start(&mut self, host: usize) -> bool {
        self.damage.hosts.get_mut(&host).is_some_and(|it| std::mem::take(&mut it.is_start_damaged))
    }

    /// Records that a server's log has stored the confirmation that everything before is durable.
    pub(crate) fn log_attested(&mut self, host: usize) {
        self.damage.newest_commit_proven(host);
    }

    /// Records damage that the simulator did to a server's disk. Returns a description.
    pub(crate) fn disk_damaged(&mut self, host: usize, record: DamageRecord) -> String {
        self.probe(match record.kind {
            DamageKind::Rot => Probe::BitTurned,
            DamageKind::Stale => Probe::PageStale,
            DamageKind::Misdirected => Probe::WriteAstray,
            DamageKind::Gone => Probe::SegmentGone,
            DamageKind::Replaced => Probe::SegmentReplaced,
        });
        self.probe(match record.part {
            DamagedPart::BlockBody => Probe::BodyDamaged,
            DamagedPart::BlockHeader => Probe::HeaderDamaged,
            DamagedPart::SegmentHeader => Probe::SegmentDamaged,
            DamagedPart::Unused => Probe::UnusedDamaged,
            DamagedPart::NewestCommit => Probe::NewestDamaged,
            DamagedPart::Node => Probe::NodeDamaged,
            DamagedPart::Shown => Probe::MarkDamaged,
            DamagedPart::WholeSegment => Probe::WholeSegmentDamaged,
            DamagedPart::Snapshot => Probe::SnapshotDamaged,
        });
        let text = format!("{}: {record}", address(host));
        let damage = self.damage.hosts.entry(host).or_default();
        damage.forgets = record.forgets.map(|from| (from, record.kind)).or(damage.forgets);
        damage.records.push(record);
        text
    }

    /// Checks a server that finds damage at its start.
    pub(crate) fn check_found_damage(&mut self, host: usize, error: &OpenError) {
        match self.damage.check_open_error(host, error) {
            Ok(reason) => reason.into_iter().for_each(|reason| self.probe(reason)),
            Err(what) => self.fail("recovery", what),
        }
        self.damage.damage_found(host);
    }

    /// Checks a server that cannot read its log back.
    pub(crate) fn check_read_error(&mut self, host: usize, error: &ReadError) {
        self.probe(Probe::RefusedRead);
        let checked = match error {
            ReadError::Corrupt { file, .. } => self.damage.check_named_file(host, file),
            _ => Err(format!("host {host} cannot read its log")),
        };
        self.record_result("damage", checked.map_err(|why| format!("{why}: {error}")));
        self.damage.damage_found(host);
    }

    /// Returns `true` if a server was a member at any time.
    pub(crate) fn was_member(&self, host: usize) -> bool {
        self.disks.model_of(host).is_some_and(|model| model.id.is_some())
    }

    /// Returns `true` if a server may not notice further damage to its disk, because the data that
    /// would show it may be missing.
    pub(crate) fn may_hide_damage(&self, host: usize) -> bool {
        self.damage.is_damaged(host) || self.damage.uncounted.contains(&host)
    }

    /// Returns `true` if a whole log segment of a server was damaged. Only its other segments show
    /// that.
    pub(crate) fn has_damaged_segment(&self, host: usize) -> bool {
        let is_whole = |record: &DamageRecord| record.part == DamagedPart::WholeSegment;
        self.damage.hosts.get(&host).is_some_and(|damage| damage.records.iter().any(is_whole))
    }

    /// Returns `true` if a server stays down because of its damaged disk.
    pub(crate) fn is_down(&self, host: usize) -> bool {
        self.damage.hosts.get(&host).is_some_and(|damage| damage.refuses)
    }

    /// Returns the host that runs a member, if the member ever started.
    pub(crate) fn host_of(&self, id: NodeId) -> Option<usize> {
        self.disks.host_of(id)
    }

    /// Checks that the entries that a server reads back from its log are those that it wrote.
    pub(crate) fn check_read_entries(&mut self, host: usize, range: &Chunk) {
        self.probe(Probe::LogReadBack);
        let Some(model) = self.disks.model_of(host) else { return };
        for entry in &range.entries {
            let (place, digest) = (position_of(entry.index), digest_of(entry));
            let what = if model.durable.get(place).is_some_and(|written| *written != digest) {
                "and wrote another there"
            } else if model.gone.contains(&(place, digest)) {
                "given up for a snapshot"
            } else {
                continue;
            };
            return self.fail("damage", format!("host {host} reads entry {}, {what}", entry.index));
        }
    }

    /// Returns `true` if the newest commit on a server's disk was damaged, and no later block
    /// proves that it existed.
    pub(crate) fn may_forget_newest_commit(&self, host: usize) -> bool {
        self.damage.first_forgettable_entry(host).is_some()
    }

    /// Records that a client's write was refused because the disk is full.
    pub(crate) fn write_refused_disk_full(&mut self) {
        self.probe(Probe::RefusedDiskFull);
        self.is_full = true;
    }
}

/// Returns the probe for the reason why a server refuses its disk, so that a run shows which
/// reasons it has reached. A block contains its position, so a valid block at a wrong place is no
/// damage: the server wrote it there, which is an error.
fn probe_for_refusal(host: usize, what: &str) -> CheckResult<Option<Probe>> {
    const WRITTEN_SO: [&str; 2] = ["belongs", "is not the one that the next segment certifies"];
    if WRITTEN_SO.iter().any(|words| what.contains(words)) {
        return Err(format!("host {host} wrote what it refuses: {what}"));
    }
    const REASONS: [(&str, Probe); 8] = [
        ("no snapshot goes so far", Probe::RefusedNoSnapshot),
        ("which the next segment certifies", Probe::RefusedCertified),
        ("which was durable", Probe::RefusedProven),
        ("both copies", Probe::RefusedCopies),
        ("that was made as", Probe::RefusedMadeAs),
        ("order number", Probe::RefusedGap),
        ("newest segment is missing", Probe::RefusedNewest),
        ("its successor", Probe::RefusedSuccessor),
    ];
    Ok(REASONS.iter().find(|(words, _)| what.contains(words)).map(|(_, reason)| *reason))
}

/// Returns `true` if a refusal names snapshots, and the only fault of each is that it ends at or after `first`,
/// where the log does not go on.
fn all_snapshots_reach(refusal: &str, first: Index) -> bool {
    let Some((_, notes)) = refusal.split_once("no snapshot goes so far: ") else { return false };
    let end = |note: &str| {
        let path = note.strip_suffix(": not used: the log was not reset to it")?;
        path.rsplit_once('/')?.1.split_once('-')?.0.parse().ok().map(Index)
    };
    notes.split("; ").all(|note| end(note) >= Some(first))
}
