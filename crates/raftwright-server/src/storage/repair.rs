//! The repair of a member whose log or snapshots are damaged. The same server replaces the member, under a new id.
//!
//! 1. The server changes nothing, and refuses its peers with its [former id](raftwright_protocol::hello::PeerIdentity).
//! 2. The leader adds it as a learner with a new id. That commits only if the others are a healthy majority.
//! 3. The leader admits it. Only now the server moves its files aside, and begins an empty log.
//! 4. When it has caught up, the new id replaces the old one.
//!
//! The old id never votes again, so it does not matter which votes and entries it has lost.

use std::io;

use raftwright_core::{HardState, Index, LogId, Membership};
use raftwright_log::{DataDir, Log, MemberIdentity, SnapshotError, Write, inspect};
use raftwright_protocol::wire::decode_membership;
use thiserror::Error;

use crate::replica::{Machine, initial_membership, outvoted_at};
use crate::state_machine::Persistence;
use crate::storage::database::LoadError;
use crate::storage::snapshots;

/// Number of repairs after which a server refuses another one, until an operator removes the damaged files.
const REPAIRS_MAX: usize = 3;

/// A member that cannot use its files, and may be repaired.
#[derive(Clone, Debug)]
pub struct Damage {
    pub(crate) me: MemberIdentity,
    /// The file and its damage, for people.
    pub(crate) what: String,
    /// The newest configuration that can still be read.
    pub(crate) membership: Membership,
    /// The files show that there are, or were, other members.
    pub(crate) has_peers: bool,
}

/// Reason why a damaged member is not repaired.
#[derive(Debug, Error)]
pub enum NoRepair {
    /// The member has diverged at this index. Its files may have the only copy of acknowledged writes.
    #[error("it is not repaired, because a leader has contradicted its committed entry {0}")]
    Diverged(Index),
    /// The member was outvoted at this index. A repair would keep its wrong database, and discard the record of that.
    #[error(
        "it is not repaired, because a majority had another state than its database at index {0}"
    )]
    Outvoted(Index),
    /// The member was repaired this many times already, so its disk is probably failing.
    #[error(
        "it is not repaired, because that was done {0} times already; replace the disk, or move the \
         directories damaged-* out of the data directory"
    )]
    TooOften(usize),
    /// The directory cannot be read.
    #[error("it is not repaired: {0}")]
    Io(#[from] io::Error),
}

impl Damage {
    /// Decides if the member `me` waits for a repair of the damage `what`. Changes nothing.
    ///
    /// # Errors
    /// The reason why it must end instead.
    pub fn assess(dir: &DataDir, me: MemberIdentity, what: &str) -> Result<Self, NoRepair> {
        if let Some(at) = dir.diverged_at()? {
            return Err(NoRepair::Diverged(at));
        }
        let repairs = dir.repairs()?;
        if repairs >= REPAIRS_MAX {
            return Err(NoRepair::TooOften(repairs));
        }

        let log = inspect(dir.disk(), &mut |_| {}).map(|found| found.log).unwrap_or_default();
        if let Some(at) = outvoted_at(me.id, &log, Index(0))
            && dir.has_database()
        {
            return Err(NoRepair::Outvoted(at));
        }

        let newest = log.memberships.last().and_then(|(_, entry)| decode_membership(entry).ok());
        let membership = newest.unwrap_or_else(|| initial_membership(&me));
        let has_peers = !log.peers.is_empty() || membership.members.keys().any(|id| *id != me.id);
        Ok(Self { me, what: what.into(), membership, has_peers })
    }
}

/// Makes the empty log of a repaired member begin after the state that the member still has: in its database, or in
/// memory if the damage was found while it ran. So a repair never rolls back a state that it can keep. Does nothing to any other
/// log.
///
/// # Errors
/// The disk or the state machine has failed.
pub fn continue_after_state(
    dir: &DataDir,
    log: &mut Log,
    machine: &mut Machine,
) -> Result<(), LoadError> {
    let failed =
        |source| SnapshotError::Io { doing: "begin a new log", path: dir.disk().path("."), source };
    if log.recovered.last_index > Index(0) || dir.repairs().map_err(failed)? == 0 {
        return Ok(());
    }
    let Some(at) = make_state_durable(log, machine)? else { return Ok(()) };

    // A member refuses to start from a log whose last entry has a later term than the recorded one.
    let hard_state = HardState { term: at.term, voted_for: None };
    if log.recovered.hard_state.term < hard_state.term {
        log.recovered.hard_state = hard_state;
    }
    let write = Write {
        hard_state: Some(log.recovered.hard_state),
        reset: Some(at),
        first: at.index.next(),
        commit_hint: at.index,
        ..Write::default()
    };
    log.writer.write(&[write]).map_err(|error| failed(io::Error::other(error)))?;

    // The member starts from this description, which must match the log on disk.
    log.recovered.start = at;
    log.recovered.last_index = at.index;
    log.recovered.commit_hint = at.index;
    log.recovered.term_starts = vec![(at.index, at.term)];
    log.recovered.snapshot = (machine.persistence() != Persistence::Database).then_some(at);
    Ok(())
}

/// Returns the last entry of the state, which is then in the database or in a snapshot; `None` if it is empty.
fn make_state_durable(log: &Log, machine: &mut Machine) -> Result<Option<LogId>, LoadError> {
    let Some(position) = machine.position.clone().filter(|it| it.at.index > Index(0)) else {
        let own = machine
            .read_commit_record()?
            .filter(|it| it.cluster == log.snapshots.cluster() && !it.is_recovered);
        return Ok(own.map(|record| record.at).filter(|at| at.index > Index(0)));
    };
    let at = position.at;
    if machine.persistence() == Persistence::Database {
        machine.commit(&position)?;
    } else {
        machine.set_files(log.snapshots.state_files());
        match snapshots::write(&log.snapshots, &machine.freeze(position)?) {
            // The state's own files are damaged too, or the disk has no room for their copies.
            Err(SnapshotError::Damaged { .. } | SnapshotError::NoSpace { .. }) => {
                *machine = machine.fresh();
                return Ok(None);
            }
            written => written?,
        };
    }
    Ok(Some(at))
}
