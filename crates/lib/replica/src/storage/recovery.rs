//! Disaster recovery: creates a new cluster from an old cluster's data, which comes either from a
//! saved snapshot or from the data directory of a surviving member.
//!
//! The old cluster may have committed more entries after the data was copied, so members of the two
//! clusters must never connect to each other. The new cluster therefore gets a new cluster ID, and
//! its members get new incarnations (data directory IDs). Its log index and term continue from the
//! copy. The exception is a term that is too high to have resulted from real elections: it is
//! reset, because it would leave the new cluster no terms to use.
//!
//! Clients may have seen revisions that are missing from the copy, so the new cluster must skip
//! ahead to a higher revision. The restore only records the amount, because it does not load every
//! kind of state machine (see [`FirstState::Copy`]). For example:
//!
//! 1. A backup is taken at revision 500. The old cluster reaches revision 520 and is then lost.
//! 2. Each new member is created from the backup. Its first snapshot contains the state at revision
//!    500, and a pending bump of 1000. The member serves no reads yet.
//! 3. When the first entry is committed, each member calls
//!    [`StateMachine::bump_counters`](crate::StateMachine::bump_counters), and serves revision 1500.
//!
//! No server may be running in the data directory while these functions are called.

use std::io::{self, Read};
use std::sync::Arc;

use raftwright_core::{HardState, Index, LogId, NodeId, Term};
use raftwright_log::{
    DataDir, Disk, Inspection, Lineage, LockHolder, MemberIdentity, NewIdentity, NodeState,
    OpenError, Options, SnapshotError, SnapshotReader, Snapshots, WriteError,
};
use raftwright_protocol::bootstrap::InitialMember;
use thiserror::Error;
use xxhash_rust::xxh3::Xxh3;

use crate::cluster_id::cluster_id;
use crate::notice::Notice;
use crate::replica::{Bump, Divergence, Halt, Machine, find_verdict, initial_membership};
use crate::state_machine::Output;
use crate::storage::database::{LoadError, load};
use crate::storage::newer_snapshot::reset_log;
use crate::storage::snapshots::write;

/// Domain separation prefix. It keeps this hash distinct from other hashes and from other versions
/// of this hash.
const INCARNATION_DOMAIN: &[u8] = b"raft restored incarnation, version 1\0";

/// The highest term in which a new cluster may start. It is low enough that members that join
/// later, and start in term 0, still accept it.
const TERM_MAX: Term = Term(1 << 31);

/// The initial members of a new cluster, and this member's identity as one of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMembers {
    me: MemberIdentity,
    bump: Bump,
}

/// Identifies the state from which a new cluster starts. Members that started from different states
/// would diverge, so the origin is an input to the cluster ID. Members with different origins then
/// reject each other's connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// ID of the old cluster.
    pub cluster: u128,
    /// The last entry that was taken from the old cluster.
    pub at: LogId,
    /// A fingerprint that distinguishes copies of the data that end at the same entry, such as the
    /// data of different members.
    pub mark: u128,
    /// The amount that the new cluster adds to its revision. See [`Machine::bump_of_new_cluster`].
    pub bump: Bump,
}

/// Where the state machine's data for the new cluster's first snapshot comes from.
pub enum FirstState<'a> {
    /// Take a snapshot of the loaded state machine.
    Snapshot,
    /// Copy the data from an existing snapshot, without loading it into the state machine.
    Copy(&'a mut dyn Read),
}

/// The reason why a new cluster could not be created from an old cluster's data.
#[derive(Debug, Error)]
pub enum RecoveryError {
    /// The directory could not be created or read.
    #[error(transparent)]
    Directory(#[from] OpenError),
    /// A snapshot could not be read or written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The database does not belong to the data directory, or cannot be used.
    #[error(transparent)]
    Database(LoadError),
    /// The first record of the new log could not be written.
    #[error(transparent)]
    Log(#[from] WriteError),
    /// The identity file `NODE` could not be written.
    #[error("cannot write the identity file NODE: {0}")]
    Node(io::Error),
    /// An entry cannot be applied.
    #[error(transparent)]
    Entry(#[from] Halt),
    /// The state machine could not be copied.
    #[error("cannot copy the state machine: {0}")]
    StateMachine(io::Error),
    /// An entry is missing from the log.
    #[error("entry {index} is missing from the log")]
    Missing {
        /// Index of the entry.
        index: Index,
    },
}

impl InitialMembers {
    /// Derives the identities of the initial members at `addresses`. Returns `None` if `own`, this
    /// member's address, is not one of them.
    ///
    /// The result is deterministic, so each member can compute it on its own machine: the same
    /// origin, addresses and `token` produce the same cluster everywhere. The operator chooses the
    /// token, which must not have been used for an earlier restore.
    #[must_use]
    pub fn of(own: &str, addresses: &[String], token: &str, origin: &Origin) -> Option<Self> {
        let mut addresses = addresses.to_vec();
        addresses.sort_unstable();
        let position = addresses.iter().position(|address| address == own)?;
        let initial_member = |address: &String| InitialMember {
            address: address.clone(),
            incarnation: origin.derive_incarnation(token, &addresses, address),
        };
        let initial_members: Vec<InitialMember> = addresses.iter().map(initial_member).collect();
        // Data from another system has no cluster ID.
        let predecessors = if origin.cluster == 0 { Vec::new() } else { vec![origin.cluster] };
        let me = MemberIdentity {
            incarnation: initial_members.get(position)?.incarnation,
            cluster: cluster_id(&initial_members),
            id: NodeId(position as u64 + 1),
            address: own.to_owned(),
            initial_members,
            lineage: Lineage { predecessors, ..Lineage::default() },
        };
        Some(Self { me, bump: origin.bump })
    }

    /// Makes the new cluster replace its origin and the clusters in `others`, so that their members
    /// stop serving when they reach it. Only an operator may ask for that.
    #[must_use]
    pub fn replacing(mut self, others: &[u128]) -> Self {
        let lineage = &mut self.me.lineage;
        lineage.replaced.clone_from(&lineage.predecessors);
        for cluster in others {
            lineage.add(*cluster, true);
        }
        self
    }

    /// Makes the new cluster replace its origin, and take the origin's place toward other clusters.
    ///
    /// A predecessor that the origin did not replace is not replaced now. For example, forcing a staging
    /// cluster must not stop the production cluster from whose backup it was restored.
    #[must_use]
    pub fn forced(self, origin: &Lineage) -> Self {
        let mut members = self.replacing(&origin.replaced);
        for cluster in origin.superseded_by.iter().chain(&origin.predecessors) {
            members.me.lineage.add(*cluster, false);
        }
        members
    }

    /// Returns this member's identity, which includes the cluster ID.
    #[must_use]
    pub const fn me(&self) -> &MemberIdentity {
        &self.me
    }

    /// Returns the amount that the new cluster adds to its revision.
    #[must_use]
    pub const fn bump(&self) -> Bump {
        self.bump
    }
}

impl Origin {
    /// Returns the origin for a saved snapshot.
    #[must_use]
    pub fn of(snapshot: &SnapshotReader, bump: Bump) -> Self {
        let info = snapshot.info();
        let mark = u128::from(info.bytes) << 32 | u128::from(info.checksum);
        Self { cluster: snapshot.cluster(), at: info.id, mark, bump }
    }

    /// Derives the incarnation of the initial member at address `own` from this origin, the
    /// operator's token, and the addresses of all initial members.
    fn derive_incarnation(&self, token: &str, all: &[String], own: &str) -> u128 {
        let mut hash = Xxh3::new();
        hash.update(INCARNATION_DOMAIN);
        for number in [self.cluster, self.at.index.0.into(), self.at.term.0.into(), self.mark] {
            hash.update(&number.to_le_bytes());
        }
        hash.update(&self.bump.amount.to_le_bytes());
        for text in [token, own].into_iter().chain(all.iter().map(String::as_str)) {
            hash.update(&(text.len() as u64).to_le_bytes());
            hash.update(text.as_bytes());
        }
        hash.digest128()
    }
}

/// Turns an empty directory into the data directory of a member of a new cluster. `machine` must
/// contain the state up to the entry `at`, and the new log begins after that entry.
///
/// This function is not atomic: if the process is interrupted, the directory is unusable. Create
/// the directory under a temporary name and rename it when it is complete.
///
/// If `machine` comes from [`apply_whole_log`] and has a database, the database is committed. From
/// then on it can only be used with the new directory or for another recovery, and the old data
/// directory rejects it.
///
/// # Errors
/// Fails if the directory cannot be read or written.
pub fn create_member_directory(
    disk: Arc<dyn Disk>,
    holder: LockHolder,
    InitialMembers { me, bump }: &InitialMembers,
    machine: &Machine,
    at: LogId,
    term: Term,
    state: FirstState<'_>,
) -> Result<DataDir, RecoveryError> {
    let supersedes = machine.commit_as_recovered(at).map_err(RecoveryError::StateMachine)?;

    // Startup ignores a snapshot at index 0, so a survivor with an empty log writes its snapshot at
    // index 1.
    let at = if at.index == Index(0) { LogId::new(1, 1) } else { at };
    // A term above `TERM_MAX` cannot result from real elections and would leave the new cluster no
    // terms to use, so reset it.
    let at = if at.term > TERM_MAX { LogId { term: Term(1), ..at } } else { at };
    let term = if term > TERM_MAX { at.term } else { term.max(at.term) };

    let new = NewIdentity {
        incarnation: me.incarnation,
        private_key: None,
        state_machine: Some(machine.name()),
    };
    let mut dir = DataDir::open_with(disk, holder, new)?;
    dir.set_identity(NodeState::Member(me.clone())).map_err(RecoveryError::Node)?;
    dir.finish_upgrade().map_err(RecoveryError::Node)?;
    let mut log = dir.open_log(Options::default())?;

    let mut frozen = machine
        .freeze_for_new_cluster(at, initial_membership(me), *bump)
        .map_err(RecoveryError::StateMachine)?;
    frozen.supersedes = supersedes;
    match state {
        FirstState::Snapshot => write(&log.snapshots, &frozen)?,
        FirstState::Copy(from) => {
            log.snapshots.write(at, &frozen.own(), Vec::new(), |to| io::copy(from, to).map(drop))?
        }
    };

    // Write the log only now. A log that begins after `at` is only valid if the snapshot at `at` is
    // durable.
    log.recovered.hard_state = HardState { term, voted_for: None };
    reset_log(&mut log, at)?;
    log.writer.attest()?;
    Ok(dir)
}

/// Applies every log entry in a surviving member's data directory to `machine`, including
/// uncommitted entries. This is used to recover a cluster after permanent quorum loss. Returns the
/// resulting state and warnings for the operator.
///
/// The caller must have opened the directory with this state machine's name. If the state machine
/// has a database, the changes are not committed to it.
///
/// # Errors
/// Fails if a snapshot or an entry cannot be used, or if the log is corrupt.
pub fn apply_whole_log(
    inspection: &Inspection,
    snapshots: &Snapshots,
    mut machine: Machine,
) -> Result<(Machine, Vec<Notice>), RecoveryError> {
    let loaded = load(&inspection.log, snapshots, &mut machine, true);
    let mut notices = loaded.map_err(|error| match error {
        LoadError::Snapshot(error) => RecoveryError::Snapshot(error),
        error => RecoveryError::Database(error),
    })?;

    let verdict = find_verdict(inspection.identity.id, &inspection.log, machine.applied(), None);
    if let Some(at) = verdict.map(Divergence::index) {
        notices.push(Notice::Warning(format!(
            "this member's state may be wrong: its hash at index {at} differed from the \
             majority's; if possible, recover a different member or restore a backup"
        )));
    }
    if inspection.log.last_lost_id.is_some() {
        let what = "the end of this member's log is corrupt or missing, and may have held acknowledged entries";
        notices.push(Notice::Warning(what.into()));
    }

    apply_remaining_entries(inspection, &mut machine)?;
    if let Some(at) = machine.disputed_at {
        notices.push(Notice::Warning(format!(
            "this member's state may be wrong: the members' states differed at index {at}, and none \
             had a majority"
        )));
    }
    Ok((machine, notices))
}

/// Applies the log entries that follow the last entry that `machine` has applied.
fn apply_remaining_entries(
    inspection: &Inspection,
    machine: &mut Machine,
) -> Result<(), RecoveryError> {
    for segment in &inspection.segments {
        let Some(mut contents) = inspection.contents(segment) else { continue };
        for block in &segment.blocks {
            for found in contents.entries(block)? {
                let entry = found.entry;
                let next = machine.applied().next();
                if found.void || entry.index < next {
                    continue;
                }
                if entry.index > next {
                    return Err(RecoveryError::Missing { index: next });
                }
                let _answer = machine.apply_entry(&entry, &mut Output::default())?;
            }
        }
    }
    if machine.applied() < inspection.last().index {
        return Err(RecoveryError::Missing { index: machine.applied().next() });
    }
    Ok(())
}
