//! Creation of a new cluster from the data of another one: from a saved snapshot, or from the data directory of a
//! surviving member.
//!
//! The new cluster has another id and other incarnations, because its members must never connect to
//! those of the old one: after the copy was made, the old cluster may have committed other entries.
//! Index and term continue from the copy. The only exception is a term too high to result from
//! elections: it would leave no terms for the new cluster.
//!
//! Clients may have seen revisions that the copy lacks. The members are created independently, and must agree on a
//! higher revision. So the first snapshot only says that the state awaits a bump. The first leader commits its date,
//! and each member passes that to [`StateMachine::bump_revision`](crate::StateMachine::bump_revision). Until then,
//! the state answers no read.
//!
//! All functions here require that no server runs in the directory.

use std::io::{self, Read};
use std::sync::Arc;

use raftwright_core::{HardState, Index, LogId, NodeId, Term};
use raftwright_log::{
    DataDir, Disk, Inspection, LockHolder, MemberIdentity, NewIdentity, NodeState, OpenError,
    Options, SnapshotError, SnapshotReader, Snapshots, Write, WriteError,
};
use raftwright_protocol::bootstrap::InitialMember;
use thiserror::Error;
use xxhash_rust::xxh3::Xxh3;

use crate::cluster_id::cluster_id;
use crate::notice::Notice;
use crate::replica::{Halt, Machine, Revisions, initial_membership, outvoted_at};
use crate::state_machine::Output;
use crate::storage::database::{LoadError, load};
use crate::storage::snapshots::write;

/// Prefix of the hashed bytes. It keeps this hash distinct from other hashes, and from other versions of this one.
const INCARNATION_DOMAIN: &[u8] = b"raft restored incarnation, version 1\0";

/// Highest term in which a new cluster begins. New members, which begin in term 0, still accept it.
const TERM_MAX: Term = Term(1 << 31);

/// Initial members of a new cluster, with the identity of this member among them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMembers {
    me: MemberIdentity,
    revisions: Revisions,
}

/// Identifies the state with which a new cluster begins. Members with different origins would diverge, so they get
/// different cluster ids, and refuse each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// Id of the old cluster.
    pub cluster: u128,
    /// Last entry that was taken from the old cluster.
    pub at: LogId,
    /// Number that tells apart the data of different members at that entry.
    pub mark: u128,
    /// Revisions with which the new cluster continues.
    pub revisions: Revisions,
}

/// Source of the state machine's own data for a new cluster.
pub enum FirstState<'a> {
    /// A snapshot of the machine.
    Snapshot,
    /// The contents of a snapshot that the machine has not loaded.
    Copy(&'a mut dyn Read),
}

/// Reason why a new cluster could not be created from the data of an old one.
#[derive(Debug, Error)]
pub enum RecoveryError {
    /// The directory could not be created or read.
    #[error(transparent)]
    Directory(#[from] OpenError),
    /// A snapshot could not be read or written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The database does not belong to the directory, or cannot be used.
    #[error(transparent)]
    Database(LoadError),
    /// The beginning of the log could not be written.
    #[error(transparent)]
    Log(#[from] WriteError),
    /// The file NODE could not be written.
    #[error("cannot write NODE: {0}")]
    Node(io::Error),
    /// An entry cannot be applied.
    #[error(transparent)]
    Entry(#[from] Halt),
    /// The state machine could not be copied.
    #[error("cannot copy the state machine: {0}")]
    StateMachine(io::Error),
    /// An entry is missing in the log.
    #[error("entry {index} is missing in the log")]
    Missing {
        /// Index of the entry.
        index: Index,
    },
}

impl InitialMembers {
    /// Computes the initial members at these addresses. Each member can do this on its own machine: the same origin
    /// and the same `word`, which the operator chooses, give the same cluster everywhere. The word must not have been
    /// used before. Returns `None` if `own` is not among the addresses.
    #[must_use]
    pub fn of(own: &str, addresses: &[String], word: &str, origin: &Origin) -> Option<Self> {
        let mut addresses = addresses.to_vec();
        addresses.sort_unstable();
        let position = addresses.iter().position(|address| address == own)?;
        let initial_member = |address: &String| InitialMember {
            address: address.clone(),
            incarnation: origin.derive_incarnation(word, &addresses, address),
        };
        let initial_members: Vec<InitialMember> = addresses.iter().map(initial_member).collect();
        let me = MemberIdentity {
            incarnation: initial_members.get(position)?.incarnation,
            cluster: cluster_id(&initial_members),
            id: NodeId(position as u64 + 1),
            address: own.to_owned(),
            initial_members,
        };
        Some(Self { me, revisions: origin.revisions })
    }

    /// Returns the identity of this member, which includes its cluster.
    #[must_use]
    pub const fn me(&self) -> &MemberIdentity {
        &self.me
    }

    /// Returns the revisions with which these members continue.
    #[must_use]
    pub const fn revisions(&self) -> Revisions {
        self.revisions
    }
}

impl Origin {
    /// Returns the origin for a saved snapshot.
    #[must_use]
    pub fn of(snapshot: &SnapshotReader, revisions: Revisions) -> Self {
        let info = snapshot.info();
        let mark = u128::from(info.bytes) << 32 | u128::from(info.checksum);
        Self { cluster: snapshot.cluster(), at: info.id, mark, revisions }
    }

    /// Computes the incarnation of a new cluster's initial member from the origin of the data, the
    /// operator's word and the addresses.
    fn derive_incarnation(&self, word: &str, all: &[String], own: &str) -> u128 {
        let mut hash = Xxh3::new();
        hash.update(INCARNATION_DOMAIN);
        for number in [self.cluster, self.at.index.0.into(), self.at.term.0.into(), self.mark] {
            hash.update(&number.to_le_bytes());
        }
        hash.update(&[self.revisions as u8]);
        for text in [word, own].into_iter().chain(all.iter().map(String::as_str)) {
            hash.update(&(text.len() as u64).to_le_bytes());
            hash.update(text.as_bytes());
        }
        hash.digest128()
    }
}

/// Turns an empty directory into the data directory of a new cluster's member. Its log begins after
/// `at`, and `machine` contains the state up to there. If the process stops before the end, the
/// directory is unusable: create it under a temporary name, and rename it when it is complete.
///
/// If `machine` has a database from [`apply_whole_log`], that is committed. From then on, only the new directory and
/// another recovery accept it.
///
/// # Errors
/// The directory could not be read or written.
pub fn create_member_directory(
    disk: Arc<dyn Disk>,
    holder: LockHolder,
    InitialMembers { me, revisions }: &InitialMembers,
    machine: &Machine,
    at: LogId,
    term: Term,
    state: FirstState<'_>,
) -> Result<(), RecoveryError> {
    let supersedes = machine.commit_as_recovered(at).map_err(RecoveryError::StateMachine)?;

    // A start ignores a snapshot at index 0. So a survivor with an empty log writes its snapshot at index 1.
    let at = if at.index == Index(0) { LogId::new(1, 1) } else { at };
    // A term above `TERM_MAX` cannot result from elections, and would leave no terms for the new cluster.
    let at = if at.term > TERM_MAX { LogId { term: Term(1), ..at } } else { at };
    let term = if term > TERM_MAX { at.term } else { term.max(at.term) };

    let new = NewIdentity {
        incarnation: me.incarnation,
        private_key: None,
        state_machine: Some(machine.name()),
    };
    let mut dir = DataDir::open_with(disk, holder, new)?;
    dir.set_identity(NodeState::Member(me.clone())).map_err(RecoveryError::Node)?;
    let mut log = dir.open_log(Options::default())?;

    let frozen = machine.freeze_for_new_cluster(at, initial_membership(me), *revisions);
    let mut frozen = frozen.map_err(RecoveryError::StateMachine)?;
    frozen.supersedes = supersedes;
    match state {
        FirstState::Snapshot => write(&log.snapshots, &frozen)?,
        FirstState::Copy(from) => {
            log.snapshots.write(at, &frozen.own(), Vec::new(), |to| io::copy(from, to).map(drop))?
        }
    };

    // The log may begin after `at` only now that the snapshot is durable.
    let hard_state = HardState { term, voted_for: None };
    log.writer.write(&[Write {
        hard_state: Some(hard_state),
        reset: Some(at),
        first: at.index.next(),
        commit_hint: at.index,
        ..Write::default()
    }])?;
    log.writer.attest()?;
    Ok(())
}

/// Applies all log entries in a data directory to a state machine, committed or not, to recover a
/// cluster that lost its quorum. The caller must have opened the directory with the name of this state
/// machine. The entries are not committed to a database.
///
/// # Errors
/// A snapshot or an entry cannot be used, or the log is damaged.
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

    if let Some(at) = outvoted_at(inspection.identity.id, &inspection.log, machine.applied()) {
        notices.push(Notice::Warning(format!(
            "its state may be wrong: a majority had another one at index {at}. If you can, recover \
             another member, or restore a backup"
        )));
    }
    if inspection.log.lost_through.is_some() {
        let what = "its last write is damaged, and may have had acknowledged entries";
        notices.push(Notice::Warning(what.into()));
    }

    apply_remaining_entries(inspection, &mut machine)?;
    Ok((machine, notices))
}

/// Applies the entries from the end of the machine's state to the end of the log.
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
