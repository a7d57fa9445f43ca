//! Snapshots that replace a part of the log (thesis, chapter 5): when this member takes one, which
//! entries are removed afterwards, and installation of a leader's snapshot.

use std::collections::BTreeMap;

use raftwright_core::{
    Index, Input, LogId, NodeId, Snapshot, SnapshotRefused, Term, Time, WriteId,
};
use raftwright_log::{LogWriter, SnapshotInfo};
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{Answer, Outcome, Reason, Refusal};

use super::database_commits::RETRY_INTERVALS;
use super::frozen_state::FrozenState;
use super::machine::Machine;
use super::{InstalledSnapshot, Origin, Replica};
use crate::state_machine::Persistence;

/// Milliseconds from a failed snapshot to the next attempt.
const RETRY_MS: u64 = 10_000;

/// The log grows by this multiple of the last snapshot's size before the next snapshot, so that large snapshots are
/// taken less often.
const LOG_PER_SNAPSHOT: u64 = 4;
/// Upper bound of that growth, as a multiple of [`SnapshotLimits::bytes`].
const STRETCH_MAX: u64 = 4;
/// Size of a snapshot in bytes above which that upper bound grows with the snapshot. Otherwise a state of 10 GB would
/// cause ten bytes of snapshot for each byte of log.
const LARGE: u64 = 1024 * 1024 * 1024;
/// On a full disk, that growth is up to this many times smaller than [`SnapshotLimits::bytes`].
const SHRINK_MAX: u64 = 16;

/// Limits for taking snapshots and compacting the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotLimits {
    /// Bytes of new log after which a snapshot is taken. After a large snapshot, the threshold is up to four times as
    /// high, plus half of that snapshot's size above 1 GiB. It is lower if the disk is nearly full.
    pub bytes: u64,
    /// Number of new entries after which a snapshot is taken in any case.
    pub entries: u64,
    /// Bytes of log kept below a snapshot, for members that lag a little. It is lower on a small or full disk.
    pub keep_bytes: u64,
    /// Size of the log in bytes above which entries are removed even if a peer still needs them. If the last snapshot
    /// exceeds 1 GiB, the excess is added to this limit. It is lower on a small or full disk.
    pub log_bytes_max: u64,
    /// Approximate limit for sending snapshots, in bytes per second. There is none by default.
    pub rate: u64,
}

impl SnapshotLimits {
    /// Returns limits that take a snapshot after this many bytes of log.
    #[must_use]
    pub fn every(bytes: u64) -> Self {
        Self {
            bytes,
            entries: 4_000_000,
            keep_bytes: (bytes / 4).min(64 * 1024 * 1024),
            // Twice the most log between two snapshots, as room for entries that arrive while one
            // is written and sent.
            log_bytes_max: bytes.saturating_mul(2 * STRETCH_MAX).max(1024 * 1024 * 1024),
            rate: u64::MAX,
        }
    }

    /// Returns the bytes of new log after which the next snapshot is due. `last` is the size of the
    /// last snapshot, `free` the space left for the log. On a disk that fills up, the snapshot is
    /// taken earlier, while there is still room for one as large as the last; without it, the disk
    /// would soon be full.
    fn bytes_after(&self, last: u64, free: u64) -> u64 {
        let most =
            self.bytes.saturating_mul(STRETCH_MAX).saturating_add(last.saturating_sub(LARGE) / 2);
        let usual = last.saturating_mul(LOG_PER_SNAPSHOT).clamp(self.bytes, most);
        usual.min(free.saturating_sub(last).max(self.bytes / SHRINK_MAX))
    }
}

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self::every(256 * 1024 * 1024)
    }
}

/// Instruction to remove entries from the beginning of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// Last entry covered by a durable snapshot.
    pub through: LogId,
    /// Last entry that no connected peer still needs from the log.
    pub unneeded: LogId,
    /// Bytes of log that are kept below the last removable entry.
    pub keep_bytes: u64,
    /// Size of the log in bytes above which entries up to `through` are removed even if peers need
    /// them.
    pub log_bytes_max: u64,
    /// Bytes of the freed segments that are kept, because the log fills them before the next snapshot.
    pub spare_bytes: u64,
}

/// State of a replica's snapshots: the newest one, the one that is being written, and those that
/// are being sent or installed.
#[derive(Debug, Default)]
pub(super) struct ReplicaSnapshots {
    /// Last entry of the newest durable snapshot, or of the last commit of a database.
    pub(super) newest: LogId,
    /// Bytes of the newest snapshot, without the files that it shares with others.
    size: u64,
    writing: Option<LogId>,
    /// Commit index at the start. A snapshot before it would slow down the replay, and free little of the log.
    replay_end: Index,
    /// Bytes that the log occupies.
    pub(super) log_bytes: u64,
    /// Size of the log that does not count towards the next snapshot: its size when the last one
    /// was begun, or less if the log has shrunk since.
    log_bytes_then: u64,
    /// A new snapshot is needed although the last one is recent: a peer could not use the newest
    /// one, or writing one failed.
    is_file_needed: bool,
    /// Last snapshot that was written because of `is_file_needed`. If a peer cannot use it either, it is not written
    /// again.
    anew: LogId,
    /// Client requests for a snapshot that has not been started.
    requesters: Vec<Origin>,
    /// Client requests for the snapshot that is being written.
    waiting: Vec<Origin>,
    /// Earliest time for the next attempt after a failed snapshot.
    not_before: Time,
    /// Why the state machine could not take a snapshot, until one is written.
    pub(super) error: Option<String>,
    /// A snapshot is due, but applied entries are not durable here yet.
    pub(super) awaits_durable_log: bool,
    /// Peers that are being sent a snapshot, with the lowest index that it covers. They need the
    /// log after that index.
    sent: BTreeMap<NodeId, Index>,
    /// Installed snapshot of a leader whose log reset is not durable yet: the last
    /// entry, and the write id of the write.
    installing: Option<(LogId, WriteId)>,
    /// Machine restored from a leader's snapshot. Set only while the core decides whether to install it.
    arrived: Option<Machine>,
    /// State that an installed snapshot has replaced. It is freed with the older snapshots.
    replaced: Option<Box<Machine>>,
}

impl Compaction {
    /// Removes entries from the beginning of the log. Returns the last entry before its new
    /// beginning.
    pub fn carry_out(&self, writer: &mut LogWriter) -> LogId {
        writer.expect_growth(self.spare_bytes);
        let start = writer.compact(self.unneeded, self.keep_bytes);
        if writer.bytes() <= self.log_bytes_max {
            return start;
        }
        writer.compact(self.through, self.keep_bytes)
    }
}

impl ReplicaSnapshots {
    /// Creates the state for a member that starts with this machine. Log that is kept below
    /// its snapshot does not count as new.
    pub(super) fn new(machine: &Machine, replay_end: Index, limits: &SnapshotLimits) -> Self {
        let newest = machine.restored_snapshot().map(|base| base.at);
        let log_bytes_then = if newest.is_some() { limits.keep_bytes } else { 0 };
        let newest = newest.unwrap_or_default();
        Self { newest, size: machine.base_bytes, replay_end, log_bytes_then, ..Self::default() }
    }

    /// Records the disk space that the log occupies. This is what a snapshot can free; the sum of
    /// the entries would be too low, because a few short entries occupy a whole page.
    pub(super) fn set_log_disk_bytes(&mut self, bytes: u64) {
        self.log_bytes = bytes;
        self.log_bytes_then = self.log_bytes_then.min(bytes);
    }

    /// Records that a snapshot is being sent to a peer, which then needs the log after it.
    pub(super) fn note_transfer_start(&mut self, peer: NodeId, at: LogId) {
        self.sent.insert(peer, at.index);
    }

    /// Records that a database has committed the entries up to this one.
    pub(super) fn note_database_commit(&mut self, at: LogId) {
        self.newest = self.newest.max(at);
    }

    /// Orders a snapshot file for a peer, unless one is being written.
    pub(super) const fn request_file(&mut self) {
        self.is_file_needed |= self.writing.is_none();
    }

    /// Returns the time from which a snapshot file of a database must be written, if a peer or a client needs one.
    pub(super) fn file_due_at(&self) -> Option<Time> {
        if self.writing.is_some() {
            return None;
        }
        if !self.requesters.is_empty() {
            // A client's request is due at once.
            return Some(Time(0));
        }
        self.is_file_needed.then_some(self.not_before)
    }

    /// Returns `true` while a snapshot is written or sent.
    pub(super) fn uses_files(&self) -> bool {
        self.writing.is_some() || !self.sent.is_empty()
    }

    /// Returns `true` until the log has durably been reset to a leader's snapshot.
    pub(super) const fn is_resetting_log(&self) -> bool {
        self.installing.is_some()
    }

    /// Records the write that resets the log to an installed snapshot.
    pub(super) const fn note_log_reset(&mut self, write_id: WriteId) {
        if let Some((_, wait)) = &mut self.installing {
            *wait = write_id;
        }
    }
}

impl Replica {
    // ---- snapshots of this member ---------------------------------------------------------------

    /// Queues a client's request for a snapshot of the applied state.
    pub(super) fn queue_snapshot_request(&mut self, origin: Origin) {
        self.snapshots.requesters.push(origin);
    }

    /// Refuses the requests for a snapshot that has not begun.
    pub(super) fn refuse_snapshot_requests(&mut self, reason: &Reason) {
        for origin in self.snapshots.requesters.drain(..) {
            self.ready.refuse(origin, Outcome::NotApplied, reason.clone());
        }
    }

    /// Returns `true` if this member must write a new snapshot now, or commit its database.
    fn snapshot_is_due(&self, now: Time) -> bool {
        if self.persistence() == Persistence::Database {
            return self.database_commit_due_at().is_some_and(|due| due <= now);
        }
        let ReplicaSnapshots { writing, is_file_needed, requesters, not_before, .. } =
            &self.snapshots;
        let is_needed =
            self.has_log_outgrown_snapshot() || *is_file_needed || self.is_checkpoint_wanted(now);
        // A client's request does not wait for the pause after a failure.
        writing.is_none() && (!requesters.is_empty() || is_needed && now >= *not_before)
    }

    /// Returns `true` if the log has enough new bytes or entries for the next snapshot.
    fn has_log_outgrown_snapshot(&self) -> bool {
        let snapshots = &self.snapshots;
        let applied = self.machine.applied();
        let entries = applied.0 - snapshots.newest.index.0;
        if entries == 0 || applied < snapshots.replay_end {
            return false;
        }
        let bytes = snapshots.log_bytes.saturating_sub(snapshots.log_bytes_then);
        bytes >= self.log_bytes_between_snapshots() || entries >= self.limits.snapshots.entries
    }

    /// Returns the bytes of new log after which a snapshot is due. A checkpoint is cheap, so it comes before the log
    /// can take the room of the files, even if the entries change nothing.
    fn log_bytes_between_snapshots(&self) -> u64 {
        let free = self.space.own_free;
        let usual = self.limits.snapshots.bytes_after(self.snapshots.size, free);
        match self.persistence() {
            Persistence::Files => {
                let fitting = self.disk_budget().log_between_checkpoints;
                usual.min(fitting.max(self.limits.reserved_log_bytes))
            }
            Persistence::Snapshot | Persistence::Database => usual,
        }
    }

    /// Returns the index up to which entries may be applied now. A snapshot contains only entries
    /// that are durable here. If one is due, applying pauses until the disk has caught up.
    pub(super) fn apply_bound(&self, now: Time) -> Index {
        if self.is_last_database_commit_begun() {
            return self.machine.applied();
        }
        let bound = self.log.bound;
        if self.snapshot_is_due(now) {
            return bound.min(self.raft.durable_index().max(self.machine.applied()));
        }
        bound
    }

    /// Returns the position of the snapshot that the state machine must take now, if one is due.
    /// If the newest snapshot is up to date, answers the clients that requested one instead.
    pub(super) fn prepare_snapshot(&mut self, now: Time) -> Option<Snapshot> {
        let applied = self.machine.applied();
        let is_due = self.snapshot_is_due(now);
        self.snapshots.awaits_durable_log = is_due && self.raft.durable_index() < applied;
        if !is_due || self.snapshots.awaits_durable_log {
            return None;
        }
        // With a database, `newest` is its last commit, for which there may be no snapshot file.
        let is_file = self.persistence() != Persistence::Database || applied == Index(0);
        let is_outdated = self.snapshots.is_file_needed || self.is_checkpoint_wanted(now);
        if is_file && applied == self.snapshots.newest.index && !is_outdated {
            let requesters = std::mem::take(&mut self.snapshots.requesters);
            let answer = Answer::Snapshot { at: self.snapshots.newest, bytes: 0 };
            self.ready.reply_all(requesters, &answer);
            return None;
        }
        self.applied_position()
    }

    /// Returns the last applied entry, and the configuration at it.
    pub(super) fn applied_position(&self) -> Option<Snapshot> {
        let applied = self.machine.applied();
        let term = self.raft.term_at(applied).ok()?;
        let (membership_index, membership) = self.raft.membership_at(applied)?;
        let at = LogId { term, index: applied };
        let membership = membership.clone();
        Some(Snapshot { at, membership_index, membership })
    }

    /// Orders the disk to write a snapshot that the state machine has taken.
    pub(super) fn write_snapshot(&mut self, frozen: FrozenState) {
        // When the earlier write ended, the log would be compacted up to this snapshot, which is not durable yet.
        assert!(self.snapshots.writing.is_none(), "two snapshots are written at the same time");

        let at = frozen.at();
        self.snapshots.writing = Some(at);
        self.snapshots.waiting.append(&mut self.snapshots.requesters);
        self.snapshots.log_bytes_then = self.snapshots.log_bytes;
        if std::mem::take(&mut self.snapshots.is_file_needed) {
            self.snapshots.anew = at;
        }
        self.ready.frozen = Some(Box::new(frozen));
    }

    /// Handles the result of writing a snapshot: the snapshot on disk, or the reason why there was
    /// no room for it.
    pub fn handle_snapshot_written(&mut self, now: Time, result: Result<SnapshotInfo, String>) {
        self.begin_call(now);
        let Some(at) = self.snapshots.writing.take() else { return };
        let waiting = std::mem::take(&mut self.snapshots.waiting);
        match result {
            Ok(SnapshotInfo { file_bytes, bytes, .. }) => {
                self.snapshots.newest = self.snapshots.newest.max(at);
                self.snapshots.size = file_bytes;
                self.snapshots.error = None;
                self.file_care.note_checkpoint(now, file_bytes);
                let until = self.keep_file_until(now);
                if let Some(commits) = &mut self.database_commits {
                    commits.file = Some(at);
                    commits.has_snapshot_files = true;
                    match waiting.is_empty() {
                        true => commits.peer_until = until,
                        false => commits.backup_until = until,
                    }
                }
                self.ready.reply_all(waiting, &Answer::Snapshot { at, bytes });
                self.compact_log();
            }
            Err(_) => self.postpone_snapshot(now, waiting, Reason::DiskFull),
        }
    }

    /// Handles a snapshot that was not written because the state machine cannot encode its state or restore it. The log
    /// still has all entries after the last good snapshot, so this member goes on serving.
    pub fn handle_snapshot_unencodable(&mut self, now: Time, error: String) {
        self.begin_call(now);
        if self.snapshots.writing.take().is_none() {
            return;
        }
        let waiting = std::mem::take(&mut self.snapshots.waiting);
        self.postpone_snapshot(now, waiting, Reason::Invalid(format!("snapshot failed: {error}")));
        self.snapshots.error = Some(error);
    }

    /// Refuses the requests that wait for a failed snapshot, and schedules the next attempt.
    fn postpone_snapshot(&mut self, now: Time, waiting: Vec<Origin>, reason: Reason) {
        // With a database, compaction needs no file, so there is no automatic retry. A peer that needs a file
        // has no older one to use, so the pause is shorter, and the core asks again.
        let has_database = self.persistence() == Persistence::Database;
        let pause =
            if has_database { RETRY_INTERVALS * self.limits.commit_interval } else { RETRY_MS };
        self.snapshots.not_before = now + pause;
        self.snapshots.is_file_needed = !has_database;
        self.refuse_resyncs(&reason);
        self.ready.reply_all(waiting, &Refusal::not_applied(reason).into());
    }

    // ---- compaction of the log ------------------------------------------------------------------

    /// Requests a compaction of the log, if the newest durable snapshot covers entries in it.
    pub(super) fn compact_log(&mut self) {
        let through = self.snapshots.newest;
        if through.index <= self.raft.log_start().index {
            return;
        }
        let unneeded = self.last_unneeded_entry(through.index);
        let SnapshotLimits { keep_bytes, log_bytes_max, .. } = self.limits.snapshots;
        let log_bytes_max = log_bytes_max.saturating_add(self.snapshots.size.saturating_sub(LARGE));
        let budget = self.disk_budget();
        self.ready.compaction = Some(Compaction {
            through,
            unneeded,
            keep_bytes: keep_bytes.min(budget.log_below_snapshot),
            log_bytes_max: log_bytes_max.min(budget.log_for_peers),
            spare_bytes: match self.persistence() {
                // Such a state asks for its checkpoints much earlier, so the log would not fill the spares.
                Persistence::Files => 0,
                Persistence::Snapshot | Persistence::Database => self.log_bytes_between_snapshots(),
            },
        });
    }

    /// Returns the last entry up to `through` that no peer, no snapshot file and no backup needs from the log.
    fn last_unneeded_entry(&self, through: Index) -> LogId {
        // A connected peer needs the log from its next entry on. A peer that is sent a snapshot
        // needs the log after that snapshot.
        let peers = self.raft.status().peers;
        let needed = peers.iter().filter_map(|peer| match peer.installing {
            true => self.snapshots.sent.get(&peer.id).copied(),
            false if peer.connected => Some(peer.match_index.max(peer.next_index.previous())),
            false => None,
        });
        // A database is ahead of its snapshot file, which is useless without the log after it.
        let file = self
            .database_commits
            .as_ref()
            .and_then(|commits| commits.file.or(self.snapshots.writing));
        let needed =
            needed.chain(file.map(|file| file.index)).chain(self.log_held_for_backup()).min();

        let index = needed.unwrap_or(through).min(through);
        match self.raft.term_at(index) {
            Ok(term) => LogId { term, index },
            Err(_) => self.raft.log_start(),
        }
    }

    /// Handles a finished compaction: the log on disk now begins after `start`.
    pub fn handle_compacted(&mut self, now: Time, start: LogId) {
        self.begin_call(now);
        if start.index > self.raft.log_start().index {
            self.step_core(now, Input::Compacted { through: start });
        }
    }

    // ---- snapshots sent to peers ----------------------------------------------------------------

    /// Handles a snapshot that could not be sent to a peer.
    pub fn handle_snapshot_failed(&mut self, now: Time, peer: NodeId) {
        self.begin_call(now);
        self.snapshots.sent.remove(&peer);
        self.end_resync(peer, None);
        let until = self.keep_file_until(now);
        if let Some(commits) = &mut self.database_commits {
            commits.peer_until = until;
        }
        self.step_core(now, Input::SnapshotFailed { peer });
    }

    /// Handles a peer's final answer to the snapshot that this member sent. `through` is the last
    /// entry that the snapshot covers.
    pub fn handle_snapshot_answer(
        &mut self,
        now: Time,
        peer: NodeId,
        through: LogId,
        answer: &SnapshotAnswer,
    ) {
        self.begin_call(now);
        self.snapshots.sent.remove(&peer);
        self.end_resync(peer, Some((through, answer)));
        let until = self.keep_file_until(now);
        let input = match answer {
            SnapshotAnswer::Installed => Input::SnapshotSent { peer, through: through.index },
            SnapshotAnswer::NotNewer { commit_index } => {
                Input::SnapshotSent { peer, through: *commit_index }
            }
            SnapshotAnswer::StaleTerm { .. } | SnapshotAnswer::NoRoom(_) => {
                Input::SnapshotFailed { peer }
            }
            SnapshotAnswer::Useless(_) => {
                // The file on this disk may be damaged, and may be newer than the snapshot that
                // this process was started from. So the next attempt uses a newly written one.
                match &mut self.database_commits {
                    Some(commits) => commits.file = None,
                    None => self.snapshots.is_file_needed |= through != self.snapshots.anew,
                }
                Input::SnapshotFailed { peer }
            }
        };
        if let Some(commits) = &mut self.database_commits {
            let is_done = matches!(input, Input::SnapshotSent { .. });
            commits.peer_until = if is_done { now } else { until };
        }
        self.step_core(now, input);
    }

    // ---- snapshots received from a leader -------------------------------------------------------

    /// Handles a snapshot that is verified and durable, from a member that claims to lead in `term`.
    /// `machine` was restored from it. A database is filled later, when the log continues from the snapshot.
    pub fn receive_snapshot(&mut self, now: Time, from: NodeId, term: Term, machine: Machine) {
        self.begin_call(now);
        let awaits_resync = self.verifier.differs_at.is_some() || self.file_care.is_healing();
        if self.diverged_at.is_some() && !awaits_resync {
            // The logs have diverged. Installing the snapshot would discard a history that the operator may need.
            let answer = SnapshotAnswer::Useless("its log has another history".into());
            self.ready.snapshot_answer = Some(answer);
            return;
        }
        let Some(snapshot) = machine.restored_snapshot().cloned() else { return };
        self.snapshots.arrived = Some(machine);
        self.step_core(now, Input::InstallSnapshot { from, term, snapshot });
        self.snapshots.arrived = None;
    }

    /// Replaces the state machine by the one restored from a leader's snapshot.
    pub(super) fn install_snapshot(&mut self, at: LogId, kept: bool) {
        let Some(mut machine) = self.snapshots.arrived.take() else {
            return;
        };
        machine.suppress_output_until(self.machine.shown);
        let skipped = at.index.0.saturating_sub(self.machine.applied().0);
        self.snapshots.replaced = Some(std::mem::replace(&mut self.machine, Box::new(machine)));
        self.diverged_at = None;
        self.verifier.differs_at = None;
        self.jobs.note_replacement();
        self.file_care.note_replacement();
        // A database still has the old state. `fill_database` shows the new state to the program later.
        if self.machine.unloaded.is_none() {
            self.machine.make_current();
        }
        self.clock.observe(self.machine.time);

        self.log.skip_to(at.index, kept);
        self.snapshots.log_bytes_then = self.snapshots.log_bytes;
        self.snapshots.newest = at;
        self.snapshots.size = self.machine.base_bytes;
        self.ready.installed = Some(InstalledSnapshot { at, skipped });

        if kept {
            self.report_installed(at);
        } else {
            // The answer waits for the write that resets the log. `note_log_reset` fills in its id.
            self.snapshots.installing = Some((at, WriteId(u64::MAX)));
        }
    }

    /// Answers the leader once the log's new beginning after an installed snapshot is durable, and
    /// prunes older snapshots (rule R9).
    pub(super) fn handle_reset_persisted(&mut self, through: WriteId) {
        if let Some((at, _)) = self.snapshots.installing.take_if(|(_, write)| *write <= through) {
            self.report_installed(at);
        }
    }

    /// Removes the snapshots before an installed one, and answers the leader.
    fn report_installed(&mut self, at: LogId) {
        self.ready.pruned = Some(at);
        self.ready.replaced = self.snapshots.replaced.take();
        self.ready.snapshot_answer = Some(SnapshotAnswer::Installed);
    }

    /// Answers the leader whose snapshot the Raft core of this member refused to install.
    pub(super) fn handle_snapshot_refusal(&mut self, why: SnapshotRefused) {
        self.ready.snapshot_answer = Some(match why {
            SnapshotRefused::NotNewer { commit_index } => SnapshotAnswer::NotNewer { commit_index },
            SnapshotRefused::StaleTerm { term } => SnapshotAnswer::StaleTerm { term },
            SnapshotRefused::Senseless => SnapshotAnswer::Useless("no leader sends that".into()),
        });
    }
}
