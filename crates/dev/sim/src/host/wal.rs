//! Simulates a server's WAL thread. The production [`GroupCommit`] decides what to do next, and
//! this module executes its tasks. A write takes simulated time, and the process may crash in the
//! middle of one.
//!
//! When the log is idle, the thread writes an *attestation*: a small block which records that all
//! earlier blocks are durable. Recovery uses it to distinguish corruption of the last commit from a
//! torn write.

use raftwright_core::{Index, Time, WriteId};
use raftwright_log::{EndRecorder, LogWriter, Write, WriteError};
use raftwright_replica::replica::Compaction;
use raftwright_replica::storage::group_commit::{CommitReport, GroupCommit, Task};

use super::lifecycle::MemberWorkers;
use super::{Incoming, Process};
use crate::disk::FailureMode;
use crate::faults::disk::record_misdirected_write;
use crate::probes::Probe;
use crate::schedule::Schedule;
use crate::world::World;
use crate::world::clock::Work;

/// The simulated WAL thread of a server, which writes group commits to its disk.
#[derive(Debug)]
pub(super) struct LogThread {
    writer: LogWriter,
    commits: GroupCommit,
    /// The writes of the current group commit, which is in progress or waiting for disk space.
    batch: Vec<Write>,
    /// `true` while the disk writes the batch.
    is_writing: bool,
    /// The deadline of the last timer that was scheduled, to avoid scheduling it twice.
    timer: Option<Time>,
    /// `true` if the end of the log will be recorded soon.
    is_end_scheduled: bool,
}

impl LogThread {
    pub(super) fn new(writer: LogWriter) -> Self {
        let commits = GroupCommit::default();
        Self {
            writer,
            commits,
            batch: Vec::new(),
            is_writing: false,
            timer: None,
            is_end_scheduled: false,
        }
    }
}

impl Process {
    /// Queues a write to the log of the simulated server.
    pub(super) fn queue_log_write(
        &mut self,
        world: &mut World,
        write_id: Option<WriteId>,
        write: Write,
    ) {
        let Some(MemberWorkers { wal, .. }) = &mut self.workers else { return };
        if wal.is_writing && write_id.is_some() {
            world.wait_for_sync(self.index);
        }
        wal.commits.submit(write_id, write);
        self.run_log_thread(world);
    }

    /// Records the commit index, so that the next attestation stores it.
    pub(super) fn note_commit(&mut self, world: &mut World, commit_hint: Index) {
        let Some(MemberWorkers { wal, .. }) = &mut self.workers else { return };
        if wal.commits.note_commit(commit_hint) {
            self.run_log_thread(world);
        }
    }

    /// Queues a log compaction, which frees space before any later write.
    pub(super) fn queue_compaction(&mut self, world: &mut World, compaction: Compaction) {
        let Some(MemberWorkers { wal, .. }) = &mut self.workers else { return };
        wal.commits.compact(compaction);
        self.run_log_thread(world);
    }

    /// Runs the WAL thread until it has to wait for the disk or for more work.
    pub(crate) fn run_log_thread(&mut self, world: &mut World) {
        while self.ends.is_none() {
            let Some(MemberWorkers { wal, .. }) = &mut self.workers else { return };
            if wal.is_writing {
                return;
            }
            match wal.commits.next(world.now(), &mut wal.batch) {
                Task::Compact(compaction) => self.carry_out_compaction(world, &compaction),
                Task::Write => {
                    wal.is_writing = true;
                    // Raft does not wait for writes that only record the restarts of peers.
                    if wal.batch.iter().any(|write| write.peers.is_none()) {
                        world.wait_for_sync(self.index);
                    }
                    let usual = world.sync_time();
                    let delay = self.sim_disk.operation_time(world.time(), usual);
                    return self.schedule(world, delay, Work::LogWrite);
                }
                Task::Attest(commit_hint) => self.write_attestation(world, commit_hint),
                Task::Wait(until) => {
                    if let Some(until) = until
                        && wal.timer != Some(until)
                    {
                        wal.timer = Some(until);
                        self.schedule(world, until - world.now(), Work::LogTimer);
                    }
                    return;
                }
                Task::End => return,
            }
            self.report_log_results(world);
        }
    }

    /// Completes the log write that the simulated disk has finished, and reports the result to the
    /// server.
    pub(crate) fn complete_log_write(&mut self, world: &mut World) {
        world.end_sync(self.index);
        self.write_batch(world);
        self.report_log_results(world);
        self.run_log_thread(world);
        if let Some(MemberWorkers { wal, .. }) = &mut self.workers
            && !std::mem::replace(&mut wal.is_end_scheduled, true)
        {
            let delay = EndRecorder::INTERVAL_MS - world.time().0 % EndRecorder::INTERVAL_MS;
            self.schedule(world, delay, Work::LogEnd);
        }
    }

    /// Records where the log ends. As in a real server, a failure does not affect the log.
    pub(crate) fn record_log_end(&mut self, world: &mut World) {
        let Some(MemberWorkers { wal, .. }) = &mut self.workers else { return };
        wal.is_end_scheduled = false;
        let recorded = wal.writer.end_recorder().record();
        let is_misdirected = record_misdirected_write(world, self.index, &self.sim_disk);
        if recorded.is_ok() && !is_misdirected {
            world.checkers.log_end_recorded(self.index);
        }
    }

    /// Begins to erase old entries from the log's files, as a defragmentation does.
    pub(super) fn erase_log(&mut self, world: &mut World) {
        const STEPS_MAX: u32 = 50;
        let Some(workers) = &self.workers else { return };
        workers.spares.mark_stale();
        self.continue_erasing_log(world, STEPS_MAX);
    }

    /// Takes the next of at most `steps` steps, unless the erasure is complete or has failed.
    pub(crate) fn continue_erasing_log(&mut self, world: &mut World, steps: u32) {
        let Some(workers) = &self.workers else { return };
        match workers.spares.has_stale_files() {
            Ok(false) => world.checkers.probe(Probe::LogErased),
            Ok(true) if steps > 0 => {
                self.queue_own_input(world, Incoming::EraseLog);
                self.schedule(world, 50, Work::EraseLog(steps - 1));
            }
            // A real server reports these to the client, and continues.
            Ok(true) | Err(_) => {}
        }
    }

    /// Writes the current group commit to the log.
    fn write_batch(&mut self, world: &mut World) {
        let Some(MemberWorkers { wal, .. }) = &mut self.workers else { return };
        wal.is_writing = false;
        match wal.writer.write(&wal.batch) {
            Ok(_) => {
                wal.commits.handle_written(world.now());
                world.checkers.writes_persisted(self.index, &std::mem::take(&mut wal.batch));
                if record_misdirected_write(world, self.index, &self.sim_disk) {
                    // The write was misdirected, and its entries may not be on any other server
                    // yet. A member may silently lose its newest commit only if other servers have
                    // it. Attest the commit immediately, so that recovery detects the loss.
                    self.sim_disk.clear_crash_point();
                    if wal.writer.attest().is_err() {
                        let what = "cannot write an attestation to a healthy disk";
                        world.checkers.fail("corruption", what.into());
                    }
                }
            }
            Err(error) => {
                match error {
                    WriteError::NoSpace { .. } => world.checkers.probe(Probe::LogWaits),
                    WriteError::Failed(_) => {
                        world.checkers.writes_interrupted(self.index, &wal.batch)
                    }
                }
                wal.commits.handle_failure(world.now(), &error);
            }
        }
    }

    /// Writes an attestation, which records that the last group commit is durable.
    fn write_attestation(&mut self, world: &mut World, commit_hint: Index) {
        let Some(MemberWorkers { wal, .. }) = &mut self.workers else { return };
        wal.writer.note_commit(commit_hint);
        let before = wal.writer.counters();
        if let Err(error) = wal.writer.attest() {
            return wal.commits.handle_failure(world.now(), &error);
        }
        // The attestation counts only if it was written to the right place. The writer cannot
        // notice a misdirected block, and does not repeat it.
        let has_written = wal.writer.counters() != before;
        if has_written && !record_misdirected_write(world, self.index, &self.sim_disk) {
            world.checkers.log_attested(self.index);
        }
    }

    /// Removes the log entries that a snapshot replaces.
    fn carry_out_compaction(&mut self, world: &mut World, compaction: &Compaction) {
        let Some(MemberWorkers { wal, .. }) = &mut self.workers else { return };
        world.checkers.check_compaction(self.index, compaction.through);
        let start = compaction.carry_out(&mut wal.writer);
        wal.commits.handle_compacted(start);
        let member = self.server.member();
        let before = member.map(|member| member.replica().raft().log_start());
        if before.is_some_and(|before| before.index < start.index) {
            world.checkers.probe(Probe::LogCompacted);
        }
    }

    /// Queues the results of the WAL thread as inputs for the server.
    fn report_log_results(&mut self, world: &World) {
        let Some(MemberWorkers { wal, .. }) = &mut self.workers else { return };
        let CommitReport { durable, start, no_space, failed } = wal.commits.take_report();
        let results = [
            durable.map(Incoming::Persisted),
            start.map(Incoming::Compacted),
            no_space.map(Incoming::NoSpace),
        ];
        for incoming in results.into_iter().flatten() {
            self.queue_own_input(world, incoming);
        }
        self.ends = self.ends.take().or(failed);
    }

    /// Completes all pending work of the WAL thread, before the server stops being a member.
    pub(super) fn finish_log_writes(&mut self, world: &mut World) {
        // Never misdirect these final writes, because no later write would reveal the loss.
        self.sim_disk.stop_misdirecting_writes();
        world.end_sync(self.index);
        loop {
            let Some(MemberWorkers { wal, .. }) = &mut self.workers else { return };
            wal.commits.stop();
            match wal.commits.next(world.now(), &mut wal.batch) {
                Task::Compact(compaction) => self.carry_out_compaction(world, &compaction),
                Task::Write => self.write_batch(world),
                Task::Attest(commit_hint) => self.write_attestation(world, commit_hint),
                Task::Wait(_) | Task::End => {
                    if wal.writer.close().is_ok() {
                        world.checkers.log_end_recorded(self.index);
                    }
                    return;
                }
            }
        }
    }

    /// Simulates a crash during the current log write. None, some or all of the write takes effect.
    pub(super) fn interrupt_log_write(&mut self, world: &mut World) {
        let Some(MemberWorkers { wal, .. }) = &mut self.workers else { return };
        let is_spared = world.settings.schedule != Schedule::CrashAll && world.random.below(2) == 0;
        if wal.batch.is_empty() || self.sim_disk.has_stopped() || is_spared {
            return;
        }
        let operations = world.random.below(3);
        world.checkers.writes_interrupted(self.index, &wal.batch);
        self.sim_disk.set_crash_point(operations, FailureMode::Stop);
        // The crash happens during this write or just after it.
        let _ended = wal.writer.write(&wal.batch);
    }
}
