//! Checks snapshots and log compaction (thesis, chapter 5).
//!
//! - A snapshot contains the state after all committed entries up to its index, including the
//!   client sessions and the configuration.
//! - A snapshot has the same contents on every member, apart from who computed it. The exception is a *checkpoint*, which lists
//!   the store's files instead of containing their data. [`super::state_files`] checks those.
//! - A server discards log entries only after they are covered by a snapshot that is durable on
//!   that server.
//! - A snapshot covers only entries that are applied and durable.
//!
//! The expected state comes from a reference state machine, which replays the committed entries and
//! never uses a snapshot.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;

use raftwright_core::{Index, LogId, Membership, Snapshot};
use raftwright_log::{Entry, Kind, SnapshotInfo};
use raftwright_protocol::wire::decode_membership;
use raftwright_replica::Output;
use raftwright_replica::replica::{Machine, Replica, replicated_part};
use raftwright_replica::sessions::Sessions;

use super::disks::position_of;
use super::{CheckResult, Checkers, disks};
use crate::disk::{FileContents, STATE_FILE, SimulatedDisk};
use crate::host::NEWEST_FORMAT;
use crate::host::database::DATABASE;
use crate::host::observed_store::{ObservedStore, StoreContents, StoreLimits, StoreObserver};
use crate::probes::Probe;

/// Checks that snapshots contain the state after the committed entries, and are the same on all
/// members.
#[derive(Debug, Default)]
pub(super) struct SnapshotChecker {
    initial_members: Membership,
    /// The session table that every state machine starts with.
    pub(super) sessions: Sessions,
    /// Every entry that was ever submitted to a log.
    pub(super) entries: BTreeMap<LogId, Entry>,
    /// The committed configurations up to `scanned_through`, starting with the bootstrap
    /// configuration.
    memberships: Vec<(Index, Arc<Membership>)>,
    scanned_through: Index,
    /// Reference state machines at different log indexes. Keeping several avoids a replay from
    /// index 1 whenever a lagging member takes a snapshot.
    references: Vec<(Machine, StoreObserver)>,
    /// Expected state at each snapshot.
    states: BTreeMap<LogId, ExpectedState>,
    /// The replicated contents of the snapshots that were seen on any disk.
    files: BTreeMap<LogId, Vec<u8>>,
    servers: BTreeMap<usize, ServerSnapshots>,
}

/// Snapshots on the disk of one server.
#[derive(Debug, Default)]
struct ServerSnapshots {
    /// Newest snapshot that is durable on this server.
    newest: LogId,
    /// Start of the server's in-memory log.
    log_start: LogId,
    /// The last snapshot that the server installed from a leader since its last startup.
    installed: Option<LogId>,
    /// The files at the time of the last check.
    files: FileContents,
    /// The intact snapshots among `files`.
    found: Vec<SnapshotInfo>,
}

impl ServerSnapshots {
    /// Returns the intact snapshots that need not be read again, because neither their own file nor
    /// any file that they may share has changed.
    fn unchanged_snapshots(&self, files: &FileContents) -> Vec<SnapshotInfo> {
        let shared = |name: &str| !name.contains('/') || name.ends_with(STATE_FILE);
        if !self.files.has_same_files(files, shared) {
            return Vec::new();
        }
        let own = |id: LogId| format!("snap/{}-{}", id.index.0, id.term.0);
        let stays = |info: &&SnapshotInfo| {
            let own = own(info.id);
            files.contains_file(&own) && self.files.has_same_files(files, |name| name == own)
        };
        self.found.iter().filter(stays).copied().collect()
    }
}

/// State that a correct snapshot at one log entry contains.
#[derive(Debug)]
struct ExpectedState {
    sessions: Sessions,
    final_membership: (Index, Membership),
    membership: (Index, Arc<Membership>),
    store: StoreContents,
}

impl SnapshotChecker {
    /// Sets the bootstrap configuration, which every log starts with.
    pub(super) fn set_initial_members(&mut self, initial_members: Membership) {
        if self.memberships.is_empty() {
            self.memberships.push((Index(0), Arc::new(initial_members.clone())));
            self.initial_members = initial_members;
        }
    }

    /// Creates an empty state machine for the checkers' own use. It has no directory for files.
    pub(super) fn empty_machine(&self, limits: StoreLimits) -> (Machine, StoreObserver) {
        let (store, observer) = ObservedStore::hosted(limits);
        // The checkers do not need its output, so treat every entry as already printed.
        let shown = Index(u64::MAX);
        let machine = Machine::new(Box::new(store), shown, self.initial_members.clone())
            .with_newest_format(NEWEST_FORMAT);
        (machine.with_sessions(self.sessions.clone()), observer)
    }
}

impl Checkers {
    /// Returns the committed entry at an index.
    pub(super) fn committed_entry(&self, index: Index) -> CheckResult<&Entry> {
        let digest = self.commits.committed.get(position_of(index));
        let id = digest.map(|digest| LogId { term: digest.term, index });
        let entry = id.and_then(|id| self.snapshots.entries.get(&id));
        entry.ok_or_else(|| format!("no entry was committed at index {index}"))
    }

    /// Returns the committed configurations up to an index.
    pub(super) fn committed_configurations(
        &mut self,
        through: Index,
    ) -> CheckResult<Vec<(Index, Arc<Membership>)>> {
        while self.snapshots.scanned_through < through {
            let index = self.snapshots.scanned_through.next();
            let entry = self.committed_entry(index)?;
            if entry.kind == Kind::MEMBERSHIP {
                let found = decode_membership(&entry.payload).map_err(|error| error.to_string())?;
                self.snapshots.memberships.push((index, Arc::new(found)));
            }
            self.snapshots.scanned_through = index;
        }
        let found = self.snapshots.memberships.iter().filter(|(index, _)| *index <= through);
        Ok(found.cloned().collect())
    }

    /// Returns the state that a correct snapshot at this entry contains.
    fn expected_state(&mut self, at: LogId) -> CheckResult<&ExpectedState> {
        let committed = self.commits.committed.get(position_of(at.index));
        if committed.map(|digest| digest.term) != Some(at.term) {
            return Err(format!("a snapshot ends at {at}, which is not a committed entry"));
        }
        if !self.snapshots.states.contains_key(&at) {
            let state = self.compute_expected_state(at)?;
            self.snapshots.states.insert(at, state);
        }
        self.snapshots.states.get(&at).ok_or_else(|| format!("no expected state at {at}"))
    }

    /// Computes the expected state at an entry by replaying the committed entries on the closest
    /// reference state machine that has not passed that entry.
    fn compute_expected_state(&mut self, at: LogId) -> CheckResult<ExpectedState> {
        let references = &mut self.snapshots.references;
        let applied = references.iter().map(|(machine, _)| machine.applied()).enumerate();
        let nearest =
            applied.filter(|(_, index)| *index <= at.index).max_by_key(|(_, index)| *index);
        let usable = nearest.map(|(place, _)| references.swap_remove(place));
        let (mut machine, observer) =
            usable.unwrap_or_else(|| self.snapshots.empty_machine(StoreLimits::default()));
        while machine.applied() < at.index {
            let entry = self.committed_entry(machine.applied().next())?;
            let applied = machine.apply_entry(entry, &mut Output::default());
            drop(applied.map_err(|why| why.to_string())?);
        }
        let membership = self.committed_configurations(at.index)?.pop();
        let (index, final_membership) = machine.final_membership();
        let state = ExpectedState {
            sessions: machine.sessions().clone(),
            final_membership: (index, final_membership.clone()),
            membership: membership.ok_or("the bootstrap configuration is unknown")?,
            store: observer.contents(),
        };
        drop(observer.take_activity());
        self.snapshots.references.push((machine, observer));
        Ok(state)
    }

    /// Checks the sessions and the configuration of a state machine that was restored from a
    /// snapshot.
    fn compare_restored_machine(&mut self, machine: &Machine, base: &Snapshot) -> CheckResult {
        let (at, (index, final_membership)) = (base.at, machine.final_membership());
        let expected = self.expected_state(at)?;
        let what = if *machine.sessions() != expected.sessions {
            "sessions"
        } else if (index, final_membership)
            != (expected.final_membership.0, &expected.final_membership.1)
        {
            "final configuration"
        } else if (base.membership_index, &*base.membership)
            != (expected.membership.0, &*expected.membership.1)
        {
            "configuration"
        } else {
            return Ok(());
        };
        Err(format!("the snapshot at {at} differs from the committed log in its {what}"))
    }

    /// Checks the sessions of a machine that has applied the log up to this entry.
    pub(super) fn compare_restored_sessions(
        &mut self,
        machine: &Machine,
        at: LogId,
    ) -> CheckResult {
        if *machine.sessions() != self.expected_state(at)?.sessions {
            return Err(format!("the sessions at {at} do not match the committed log"));
        }
        Ok(())
    }

    /// Checks the contents of the state machine that was restored from a snapshot.
    pub(super) fn compare_restored_store(
        &mut self,
        restored: &StoreContents,
        at: LogId,
    ) -> CheckResult {
        let expected = &self.expected_state(at)?.store;
        let what = if restored.trail != expected.trail {
            "commands"
        } else if !restored.messages.iter().eq(expected.messages.iter()) {
            "messages"
        } else if restored.map.is_some() && restored.map != expected.map {
            "values"
        } else {
            return Ok(());
        };
        Err(format!("the {what} in the snapshot at {at} do not match the committed log"))
    }

    /// Checks a snapshot that is new on a disk. Unless it is a checkpoint, it must be identical to
    /// the same snapshot on all other disks. Snapshots at an index where the simulator made a state
    /// incorrect are exempt.
    fn check_new_snapshot(
        &mut self,
        host: usize,
        files: &FileContents,
        info: SnapshotInfo,
    ) -> CheckResult {
        self.expected_state(info.id)?;
        if self.check_checkpoint(host, files, info)? {
            return Ok(());
        }
        let contents = replicated_contents(files, info.id).ok_or("a snapshot is unreadable")?;
        let known = self.snapshots.files.entry(info.id).or_insert_with(|| contents.clone());
        if *known != contents && !self.verification.wrong_snapshots.contains(&info.id) {
            return Err(format!("host {host} has {info:?}, which differs on other hosts"));
        }
        Ok(())
    }

    /// Checks the snapshots that a power loss would leave on a server's disk. Call this whenever
    /// snapshots may have been added or removed.
    pub(crate) fn check_snapshots_on_disk(&mut self, host: usize, sim_disk: &SimulatedDisk) {
        let server = self.snapshots.servers.entry(host).or_default();
        let others = ["END", "LOCK", "SHOWN", "differing", "wal", DATABASE];
        let wanted = |name: &str| !others.iter().any(|other| name.starts_with(other));
        let files = sim_disk.durable_files(wanted);
        if server.files.is_same(&files) {
            return;
        }
        let known = server.unchanged_snapshots(&files);
        // Ignore an error here. The check at startup, or the check of the whole disk, reports it.
        let (found, wrong) = disks::list_snapshots(&files, &known).unwrap_or_default();
        let before = std::mem::replace(&mut server.found, found.clone());
        server.newest =
            found.iter().map(|info| info.id).max_by_key(|id| id.index).unwrap_or_default();
        if !wrong.is_empty() && !self.corruption.is_corrupt(host) {
            self.fail("snapshots agree", format!("host {host}: {}", wrong.join("; ")));
        }
        for info in found.into_iter().filter(|info| !before.contains(info)) {
            let checked = self.check_new_snapshot(host, &files, info);
            self.record_result("snapshots agree", checked);
        }
        self.snapshots.servers.entry(host).or_default().files = files;
    }

    /// Checks that a snapshot that a member wrote has not inherited corruption.
    ///
    /// The snapshot may share files with earlier snapshots. It must not include a file that was
    /// corrupted before the process started, because the process had the correct bytes in memory.
    pub(crate) fn check_written_snapshot(
        &mut self,
        host: usize,
        id: LogId,
        sim_disk: &SimulatedDisk,
    ) {
        if !self.corruption.has_only_old_snapshot_corruption(host) {
            return;
        }
        // A corrupt snapshot of an earlier run may have a higher index than the one just written.
        let index_of = |name: &str| name.strip_prefix("snap/")?.split_once('-')?.0.parse().ok();
        let is_later = |name: &str| index_of(name).is_some_and(|index: u64| index > id.index.0);
        let files = sim_disk
            .cached_files(|name| name == "NODE" || name.starts_with("snap") && !is_later(name));
        let (found, wrong) = disks::list_snapshots(&files, &[]).unwrap_or_default();
        if found.iter().any(|info| info.id == id) {
            self.probe(Probe::SnapshotBeside);
        } else if wrong.first().is_some_and(|newest| newest.contains(STATE_FILE)) {
            // A checkpoint lists the store's files without reading them, so it may list a corrupt
            // file.
        } else if !(found.is_empty() && wrong.is_empty()) {
            let wrong = wrong.join("; ");
            self.fail(
                "snapshots agree",
                format!("host {host} wrote a corrupt snapshot at {id}: {wrong}"),
            );
        }
    }

    /// Checks a server's snapshots after it has deleted those that its database has made obsolete.
    pub(crate) fn files_discarded(&mut self, host: usize, sim_disk: &SimulatedDisk) {
        let newest = |checkers: &Self| checkers.snapshots.servers.get(&host).map(|it| it.newest);
        let before = newest(self);
        self.check_snapshots_on_disk(host, sim_disk);
        self.probe_if(newest(self) < before, Probe::FileRemoved);
    }

    /// Returns the term and index of the newest snapshot that is durable on a server. A database
    /// counts as a snapshot.
    pub(crate) fn newest_snapshot(&self, host: usize) -> LogId {
        let file = self.snapshots.servers.get(&host).map(|server| server.newest);
        file.unwrap_or_default().max(self.entry_in_database(host))
    }

    /// Checks that a member takes a snapshot only of entries that are applied and durable.
    pub(crate) fn check_snapshot_index(&mut self, host: usize, at: LogId, replica: &Replica) {
        let durable = self.disks.model_of(host).map_or(0, |model| model.durable.len() as u64);
        if at.index.0 > durable || at.index != replica.applied_index() {
            let applied = replica.applied_index();
            let what = format!(
                "host {host} took a snapshot at {at}, but its applied index is {applied} and its \
                 durable index is {durable}"
            );
            self.fail("snapshot in place of log", what);
        }
    }

    /// Checks the sessions and the configuration of a state machine that was restored from a
    /// snapshot, either its own or the leader's.
    pub(crate) fn check_restored_machine(&mut self, host: usize, machine: &Machine) {
        // Skip a state machine that was kept from an earlier startup and has applied more entries
        // since it was restored.
        let base = machine.restored_snapshot().filter(|base| base.at.index == machine.applied());
        let Some(base) = base else { return };
        if let Err(what) = self.compare_restored_machine(machine, base) {
            self.fail("snapshots agree", format!("host {host}: {what}"));
        }
    }

    /// Checks the contents of a state machine that was restored from a snapshot.
    pub(super) fn check_restored_store(
        &mut self,
        host: usize,
        restored: &StoreContents,
        replica: &Replica,
    ) {
        let Some(base) = replica.summary().restored_snapshot() else { return };
        if let Err(what) = self.compare_restored_store(restored, base.at) {
            self.fail("snapshots agree", format!("host {host}: {what}"));
        }
        let checked = self.applied.check_restored_commands(host, &restored.trail);
        self.record_result("state machine safety", checked);
    }

    /// Checks that a durable snapshot covers the entries up to `through`, which the log is
    /// discarding. Corrupt disks are exempt, because their snapshots may be unreadable.
    pub(crate) fn check_compaction(&mut self, host: usize, through: LogId) {
        let newest = self.newest_snapshot(host);
        if through.index > newest.index && !self.corruption.is_corrupt(host) {
            let what = format!(
                "host {host} discarded its log up to {through}, but its newest durable snapshot \
                 is at {newest}"
            );
            self.fail("snapshot in place of log", what);
        }
    }

    /// Records that a member installs a snapshot from the leader. `skipped` is the number of
    /// entries that the snapshot covers and that the member had not applied.
    pub(crate) fn snapshot_installed(&mut self, host: usize, at: LogId, skipped: u64) {
        self.snapshots.servers.entry(host).or_default().installed = Some(at);
        if skipped == 0 {
            self.fail(
                "monotone",
                format!("host {host} installed a snapshot at {at}, which it had already applied"),
            );
        }
        self.printed_lines.skip_lines(host, Index(at.index.0.saturating_sub(skipped)), at.index);
    }

    /// Checks that an installed snapshot is durable when the member reports it to the leader.
    pub(crate) fn check_reported_snapshot(&mut self, host: usize) {
        let server = self.snapshots.servers.get(&host);
        let Some(at) = server.and_then(|server| server.installed) else {
            return self.fail(
                "durable before sent",
                format!("host {host} reported a snapshot as installed, but installed none"),
            );
        };
        if !self.disks.is_durable(host, at) {
            let what =
                format!("host {host} reported snapshot {at} as installed before it was durable");
            self.fail("durable before sent", what);
        }
    }

    /// Checks the start of a member's log after a step. The start must never move backward, and all
    /// entries before it must be applied and covered by a durable snapshot.
    pub(super) fn check_log_start(&mut self, host: usize, replica: &Replica) {
        let (start, applied) = (replica.raft().log_start(), replica.applied_index());
        let server = self.snapshots.servers.entry(host).or_default();
        let before = std::mem::replace(&mut server.log_start, start);
        if !(before.index..=applied).contains(&start.index) {
            let what = format!(
                "the log start of host {host} moved from {before} to {start}, but must neither \
                 decrease nor pass the applied index {applied}"
            );
            self.fail("snapshot in place of log", what);
        }
        self.check_compaction(host, start);
    }

    /// Records the start of a member's log at startup.
    pub(super) fn set_log_start(&mut self, host: usize, log_start: LogId) {
        let server = self.snapshots.servers.entry(host).or_default();
        (server.log_start, server.installed) = (log_start, None);
    }
}

/// Returns the bytes of the snapshot `id` that must be the same on all members.
fn replicated_contents(files: &FileContents, id: LogId) -> Option<Vec<u8>> {
    let mut state = disks::open_snapshots(files)?.open(id).ok()?.contents().ok()?;
    let mut contents = replicated_part(&state.take_server_bytes()).ok()?;
    state.read_to_end(&mut contents).ok()?;
    Some(contents)
}
