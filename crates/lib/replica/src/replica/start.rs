//! Derives a replica's initial state at startup from the contents of the data directory.

use std::io;
use std::sync::Arc;

use raftwright_core::{
    Config, Index, Member, Membership, NodeId, Raft, Recovered, Rejections, Snapshot, Term, Time,
};
use raftwright_log::{DataDir, Kind, MemberIdentity, RecoveredLog, Shown, ShownMark};
use raftwright_protocol::format::has_format_5;
use raftwright_protocol::payload::Payload;
use raftwright_protocol::wire::{WireError, decode_membership};

use super::repair::copies::Doubts;
use super::snapshot::lifecycle::applied_position;
use super::{
    AcceptedLoss, BackupDuty, BackupService, ClusterClock, Condition, DatabaseCommits, DiskSpace,
    Divergence, FileRepair, FileScheduler, Forwards, Jobs, LeaderProgress, Leadership, Limits,
    Machine, MachineSlot, MemberRequests, OwnEntries, OwnResync, Peers, PostponedRequests,
    Proposals, Queries, Ready, Renewals, ReplayEnd, Replica, ReplicaLog, ReplicaSnapshots, Resyncs,
    SignalHistory, SnapshotCheck, Step, Verifier,
};
use crate::notice::Notice;

/// Reason why a member cannot start from its recovered log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// A configuration cannot be decoded, because a newer version wrote it.
    #[error("the configuration at index {at} cannot be read: {error}")]
    Membership {
        /// Log index of the configuration entry.
        at: Index,
        /// The decoding error.
        error: WireError,
    },
    /// The log contains an entry from a later term than the member's stored term. This indicates
    /// data loss, because a member always persists a term before it stores entries from that term.
    #[error(
        "the log has entries from term {newest}, but the stored term is only {known}: this \
         member's vote in term {newest} is lost"
    )]
    LostTerm {
        /// Term of the last entry.
        newest: Term,
        /// The member's stored term.
        known: Term,
    },
}

impl Replica {
    /// Creates a replica that continues from the recovered log and state machine.
    #[must_use]
    pub fn new(
        config: Config,
        mut recovered: Recovered,
        mut machine: Machine,
        limits: Limits,
        seed: u64,
        now: Time,
    ) -> Self {
        let mut clock = ClusterClock::default();
        clock.advance(now);
        clock.observe(machine.time);

        let (last, interval) = (recovered.last_index, limits.commit_interval);
        // A machine carried over from an earlier run may have applied entries beyond the commit
        // index stored in the log. Applied entries are committed, so raise the commit index.
        let applied = machine.applied().min(last);
        recovered.commit_index = recovered.commit_index.max(applied);
        recovered.snapshot_index = recovered.snapshot_index.max(applied);
        // So are the entries of the states that a comparison has hashed.
        if let Some(Divergence::State(at) | Divergence::Overruled(at)) = machine.divergence {
            recovered.commit_index = recovered.commit_index.max(at.min(last));
        }

        let election_timeout = config.election_timeout;
        let members = MemberRequests::new(election_timeout);
        let leadership = Leadership::new(election_timeout);
        let signals = SignalHistory::new(election_timeout);
        let file_scheduler = FileScheduler::new(now, seed);
        let file_repair = FileRepair::new(election_timeout);
        let snapshots =
            ReplicaSnapshots::new(&machine, recovered.commit_index, &limits.snapshots, now);
        machine.measure_usage();
        let divergence = machine.divergence.take();
        if divergence.is_none() {
            machine.make_current();
        }
        let own_resync = OwnResync::new(election_timeout);
        let doubts = Doubts::new(election_timeout);
        let raft = Raft::restore(config, recovered, seed, now);
        let mut verifier = Verifier::new(raft.id(), &limits, doubts, now);
        machine.summary.release = limits.release;
        // Without a snapshot, the state is replayed by this release, which may be another one.
        let is_new_release = machine.restored_release != limits.release && last > Index(0);
        // An older format has no such comparison, so all members would become unready at once when it ends.
        let is_compared = machine.restored_snapshot().is_none() || has_format_5(machine.format());
        if is_new_release && is_compared {
            verifier.suspicion.note_new_release(limits.verify_interval.is_some());
        }
        let mut replica = Self {
            database_commits: machine
                .database
                .map(|database| DatabaseCommits::new(database.at, interval)),
            step: Step { core_due: raft.next_deadline(), ..Step::default() },
            log: ReplicaLog::new(last, raft.commit_index()),
            replay_end: ReplayEnd::new(raft.last_log_id(), election_timeout, now),
            raft,
            condition: Condition::Healthy,
            machine: MachineSlot::Idle(Box::new(machine)),
            jobs: Jobs::default(),
            clock,
            proposals: Proposals::default(),
            own_entries: OwnEntries::default(),
            postponed: PostponedRequests::default(),
            forwards: Forwards::default(),
            queries: Queries::default(),
            renewals: Renewals::default(),
            members,
            peers: Peers::default(),
            leadership,
            space: DiskSpace::new(),
            snapshots,
            file_scheduler,
            file_repair,
            backup: BackupService::default(),
            backup_duty: BackupDuty::default(),
            verifier,
            resyncs: Resyncs::default(),
            own_resync,
            accepted_loss: AcceptedLoss::default(),
            is_upgraded: false,
            limits,
            stopping: None,
            unreported_replay: Some(last),
            rejections: Rejections::default(),
            signals,
            ready: Ready::default(),
            leader_progress: LeaderProgress::default(),
            snapshot_check: SnapshotCheck::default(),
        };

        replica.start_with_new_state();
        if let Some(divergence) = divergence {
            replica.stop_serving(divergence);
        }
        replica.follow_database_commits(now);
        replica
    }

    /// Consumes the replica and returns its state machine, for reuse when the member restarts
    /// within the same process.
    #[must_use]
    pub fn into_machine(self) -> Machine {
        match self.machine {
            MachineSlot::Idle(mut machine) if !machine.is_blocked() => {
                machine.position = applied_position(&self.raft, &machine);
                *machine
            }
            // An incomplete state must never be served or written as a snapshot.
            unusable => unusable.before_first_entry(),
        }
    }
}

/// Builds the initial state of the Raft core from the recovered log.
///
/// `base` is the snapshot that the state machine was restored from, if any. The configuration
/// history starts with that snapshot's configuration, or with the initial members at index 0 if
/// there is no snapshot.
///
/// # Errors
/// Returns an error if a configuration cannot be decoded, or if the stored term is older than the
/// last entry's term.
pub fn recovered(
    me: &MemberIdentity,
    log: &RecoveredLog,
    base: Option<&Snapshot>,
) -> Result<Recovered, Unusable> {
    let begin = match base {
        Some(snapshot) => (snapshot.membership_index, Arc::clone(&snapshot.membership)),
        None => (Index(0), Arc::new(initial_membership(me))),
    };
    let snapshot_index = base.map_or(Index(0), |snapshot| snapshot.at.index);
    let mut memberships = vec![begin];
    for (at, payload) in log.memberships.iter().filter(|(at, _)| *at > snapshot_index) {
        let membership =
            decode_membership(payload).map_err(|error| Unusable::Membership { at: *at, error })?;
        memberships.push((*at, Arc::new(membership)));
    }
    let newest = log.term_starts.last().map_or(Term(0), |(_, term)| *term);
    let known = log.hard_state.term;
    if newest > known {
        return Err(Unusable::LostTerm { newest, known });
    }
    Ok(Recovered {
        hard_state: log.hard_state,
        log_start: log.start,
        snapshot_index,
        last_index: log.last_index,
        term_starts: log.term_starts.clone(),
        commit_index: log.commit_hint.min(log.last_index),
        memberships,
        last_lost_id: log.last_lost_id,
    })
}

/// Searches the log for a comparison that has found this member's state to be wrong.
///
/// Only result entries after `applied` are considered. A member stops at such an entry, so a state
/// beyond it must come from a resync. A result counts even if its entry is not known to be
/// committed, because the compared states were committed.
///
/// A member that runs another `release` than the outvoted one was rolled back or fixed. It then fetches the
/// majority's state by itself, as an overruled member does.
pub(crate) fn find_verdict(
    id: NodeId,
    log: &RecoveredLog,
    applied: Index,
    release: Option<u64>,
) -> Option<Divergence> {
    log.verifications.iter().filter(|(at, _)| *at > applied).find_map(|(_, payload)| {
        let Ok(Payload::Verification(result)) = Payload::decode(Kind::VERIFICATION, payload) else {
            return None;
        };
        let divergence = Divergence::of_verdict(&result, id)?;
        let outvoted = result.member(id)?.state.as_ref().map_or(0, |state| state.release);
        let is_replaced = outvoted != 0 && release.is_some_and(|own| own != outvoted);
        Some(if is_replaced { Divergence::Overruled(divergence.index()) } else { divergence })
    })
}

/// Reads the index up to which the state machine's output lines were already printed.
///
/// If that index is lost, all recovered entries are treated as printed. No line is then printed
/// twice, but some may never be printed, and the returned notice warns about this.
///
/// # Errors
/// Returns an error if the index cannot be read or written.
pub fn read_shown_mark(
    dir: &DataDir,
    last_index: Index,
) -> io::Result<(ShownMark, Option<Notice>)> {
    let (mut mark, shown) = dir.open_shown_mark()?;
    let Shown::Lost(why) = shown else { return Ok((mark, None)) };
    mark.advance(last_index)?;
    let warning = format!(
        "cannot tell which output lines were already printed ({why}); lines up to index \
         {last_index} will not be printed"
    );
    Ok((mark, Some(Notice::Warning(warning))))
}

/// Returns the configuration of a new cluster at index 0, in which all initial members are voters.
#[must_use]
pub fn initial_membership(me: &MemberIdentity) -> Membership {
    let members = me.initial_members.iter().map(|initial| Member {
        address: initial.address.clone(),
        incarnation: initial.incarnation,
    });
    Membership::bootstrap((1..).map(NodeId).zip(members).collect())
}
