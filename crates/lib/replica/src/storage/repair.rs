//! Repairs a member whose log or snapshots are corrupt.
//!
//! Such a member may have lost votes or entries that it had acknowledged, so it cannot safely
//! continue under its ID. Instead, the same server rejoins the cluster under a new ID. For example,
//! if member n2 of the cluster {n1, n2, n3} is corrupt:
//!
//! 1. The server leaves its files untouched. It rejects connections from its peers and reports its
//!    [former ID](raftwright_protocol::hello::PeerIdentity), n2, in the rejection.
//! 2. The leader adds the server as a learner with the new ID n4. This change only commits if the
//!    other members form a healthy majority.
//! 3. The leader admits n4. Only now does the server move its corrupt files aside and start an
//!    empty log.
//! 4. When n4 has caught up, it replaces n2, and the voters are {n1, n3, n4}.
//!
//! The ID n2 never votes again, so it does not matter which votes and entries it lost.

use std::io;

use raftwright_core::{Index, LogId, Membership};
use raftwright_log::{DataDir, Log, MemberIdentity, SnapshotError, inspect};
use raftwright_protocol::wire::decode_membership;
use thiserror::Error;

use crate::replica::{Machine, find_verdict, initial_membership};
use crate::state_machine::Persistence;
use crate::storage::database::LoadError;
use crate::storage::newer_snapshot::reset_log;
use crate::storage::snapshots;

/// Maximum number of repairs of one server. Each repair keeps the corrupt files, and further
/// repairs are rejected until an operator removes those files.
const REPAIRS_MAX: usize = 3;

/// Describes a member that cannot use its files because they are corrupt, and that is eligible for
/// a repair.
#[derive(Clone, Debug)]
pub struct Corruption {
    pub(crate) me: MemberIdentity,
    /// A human-readable description of which file is corrupt and how.
    pub(crate) what: String,
    /// The newest cluster configuration that can still be read.
    pub(crate) membership: Membership,
    /// `true` if the files show that the cluster has, or once had, other members.
    pub(crate) has_peers: bool,
}

/// The reason why a corrupt member cannot be repaired.
#[derive(Debug, Error)]
pub enum NoRepair {
    /// The member's log diverged from the leader's at this index. Its files may hold the only copy
    /// of acknowledged writes.
    #[error("cannot repair this member: its log diverged from a leader's at committed index {0}")]
    Diverged(Index),
    /// The member's state hash differed from the majority's at this index. A repair would keep the
    /// incorrect database but discard the log, which is the only record of the mismatch.
    #[error(
        "cannot repair this member: the state in its database differed from the majority's at \
         index {0}"
    )]
    HashMismatch(Index),
    /// The member has already been repaired this many times, so its disk is probably failing.
    #[error(
        "cannot repair this member: it has been repaired {0} times already; replace the disk, or \
         move the damaged-* directories out of the data directory"
    )]
    TooOften(usize),
    /// The data directory cannot be read.
    #[error("cannot repair this member: {0}")]
    Io(#[from] io::Error),
}

impl Corruption {
    /// Decides whether the member `me` should wait for a repair. `what` describes the corruption.
    /// This function does not modify the data directory.
    ///
    /// # Errors
    /// Returns the reason why the member cannot be repaired. The server must then exit.
    pub fn assess(dir: &DataDir, me: MemberIdentity, what: &str) -> Result<Self, NoRepair> {
        if let Some(at) = dir.diverged_at()? {
            return Err(NoRepair::Diverged(at));
        }
        let repairs = dir.repairs()?;
        if repairs >= REPAIRS_MAX {
            return Err(NoRepair::TooOften(repairs));
        }

        // The log is known to be corrupt, so it may be unreadable. The member then knows only its
        // initial configuration.
        let log = inspect(dir.disk(), &mut |_| {}).map(|found| found.log).unwrap_or_default();
        if let Some(verdict) = find_verdict(me.id, &log, Index(0), None)
            && dir.has_database()
        {
            return Err(NoRepair::HashMismatch(verdict.index()));
        }

        let newest = log.memberships.last().and_then(|(_, entry)| decode_membership(entry).ok());
        let membership = newest.unwrap_or_else(|| initial_membership(&me));
        let has_peers = !log.peers.is_empty() || membership.members.keys().any(|id| *id != me.id);
        Ok(Self { me, what: what.into(), membership, has_peers })
    }
}

/// Lets a repaired member keep its state, by making its new, empty log begin after the last entry
/// that the state contains. A repair therefore never rolls back a state that it can keep.
///
/// The state may have survived in the member's database, or in memory if the corruption was found
/// while the member was running. This function does nothing if the log is not empty or the member
/// has never been repaired.
///
/// # Errors
/// Fails if the disk or the state machine fails.
pub fn continue_after_state(
    dir: &DataDir,
    log: &mut Log,
    machine: &mut Machine,
) -> Result<(), LoadError> {
    let failed =
        |source| SnapshotError::Io { doing: "start a new log", path: dir.disk().path("."), source };
    if log.recovered.last_index > Index(0) || dir.repairs().map_err(failed)? == 0 {
        return Ok(());
    }
    let Some(at) = make_state_durable(log, machine)? else { return Ok(()) };

    reset_log(log, at)?;
    log.recovered.snapshot = (machine.persistence() != Persistence::Database).then_some(at);
    Ok(())
}

/// Makes the member's current state durable, by committing its database or writing a snapshot.
/// Returns the last entry that the state contains, or `None` if there is no state to keep.
fn make_state_durable(log: &Log, machine: &mut Machine) -> Result<Option<LogId>, LoadError> {
    let Some(position) = machine.position.clone().filter(|it| it.at.index > Index(0)) else {
        // No state is loaded, but a database may still hold one from before the restart.
        let Some(record) = machine.read_commit_record()? else { return Ok(None) };
        let is_usable = record.cluster == log.snapshots.cluster()
            && !record.is_recovered
            && record.at.index > Index(0);
        return Ok(is_usable.then_some(record.at));
    };

    let at = position.at;
    if machine.persistence() == Persistence::Database {
        machine.commit(&position)?;
    } else {
        machine.set_files(log.snapshots.state_files());
        match snapshots::write(&log.snapshots, &machine.freeze(position)?) {
            // The state's own files are corrupt too, or there is not enough disk space to copy
            // them. Start with an empty state instead.
            Err(SnapshotError::Corrupt { .. } | SnapshotError::NoSpace { .. }) => {
                *machine = machine.fresh();
                return Ok(None);
            }
            written => written?,
        };
    }
    Ok(Some(at))
}
