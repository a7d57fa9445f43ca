//! What the replica knows about its state machine at all times.
//!
//! A job takes the [`Machine`] to another thread, but the replica still has to report its applied
//! index, check permissions, and so on. Those values are in the [`Summary`]. The client sessions and
//! the state itself are not, so the code that needs them must ask [`MachineSlot::idle`] and handle
//! their absence.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, Membership, NodeId, Snapshot};
use raftwright_log::StateFiles;
use raftwright_protocol::backup::BackupState;
use raftwright_protocol::format::{FORMAT_OLDEST, commands_version, newest_format};
use raftwright_protocol::member_data::DataByMember;
use raftwright_protocol::report::files::FileStats;
use raftwright_protocol::stats::Usage;
use raftwright_protocol::wire::LogDigest;
use raftwright_protocol::{Reason, UserId};

use crate::replica::apply::bump::PendingBump;
use crate::replica::apply::commit_record::Database;
use crate::replica::{Machine, Origin};
use crate::sessions::Limits;
use crate::state_machine::{CommandFacts, LeaseTable, MachineType, Persistence};
use crate::users::Users;

/// The part of a [`Machine`] that is cheap to copy. While a job runs, the replica has a copy from
/// before that job.
#[derive(Clone, derive_more::Debug)]
#[debug("Summary {{ applied: {applied:?}, .. }}")]
pub struct Summary {
    pub(crate) machine_type: Arc<dyn MachineType>,
    /// Newest format version that this binary supports.
    pub(crate) newest_format: u32,
    /// See [`Limits::release`](crate::replica::Limits::release).
    pub(crate) release: u64,
    /// The release that has written the snapshot that this state was restored from, or 0.
    pub(crate) restored_release: u64,
    pub(crate) session_limits: (Limits, Limits),
    /// The configuration before the first entry.
    pub(crate) initial_members: Arc<Membership>,
    /// Storage for the state machine's files, if any was provided.
    pub(crate) files: Option<StateFiles>,

    pub(crate) applied: Index,
    /// Index of the last command that the state machine has applied.
    pub(crate) last_command: Index,
    /// Index of the upgrade to format version 4, if this member has applied it since it started. Older
    /// snapshots lack `last_command`, so members may disagree on it before that index.
    pub(crate) format_4_at: Index,
    /// Index of the last upgrade, if this member has applied one since it started.
    pub(crate) upgraded_at: Index,
    /// Index of the last entry that the backup must contain, because it may have changed the state
    /// machine or the users. Zero while the cluster has no backup.
    pub(crate) changed_at: Index,
    /// Index up to which the output lines of entries have already been printed.
    pub(crate) shown: Index,
    /// Last applied configuration that is not joint, and its index.
    pub(crate) final_membership: (Index, Arc<Membership>),
    /// Position of the snapshot that this state was restored from, or of the last database commit.
    pub(crate) base: Option<Snapshot>,
    /// Metadata of the database, if the state machine is on disk.
    pub(crate) database: Option<Database>,
    /// The cluster's format version.
    pub(crate) format: u32,
    /// Digest of all applied entries.
    pub(crate) digest: u64,
    /// Digest of the responses to all commands since the cluster has had format version 5.
    pub(crate) responses: u64,
    /// Highest cluster time of any applied entry, in milliseconds.
    pub(crate) time: u64,
    /// Users and roles.
    pub(crate) users: Arc<Users>,
    /// Replicated copy of the data, such as the name, that each member in `final_membership`
    /// publishes.
    pub(crate) member_data: Arc<DataByMember>,
    /// Set if the state was restored from another cluster, whose clients may have seen later
    /// writes. Reads are rejected until the first leader's entry has bumped the revision. See
    /// [`crate::storage::recovery`].
    pub(crate) pending_bump: Option<PendingBump>,
    /// The configuration, the writers and the verified point of the continuous backup.
    pub(crate) backup: Arc<BackupState>,
    /// Index of the last entry that reported a state hash mismatch between a member and the
    /// majority. Backup checkpoints from before this index may contain that member's wrong state.
    pub(crate) hash_mismatch_at: Index,
    /// The alarm: the index at which the members' states differed without a majority, until a comparison
    /// has one.
    pub(crate) disputed_at: Option<Index>,
    /// The member that has built this state from the log, or that a comparison has confirmed. To every
    /// other member, the state is a copy. `None` if it comes from a restore or from an older version.
    pub(crate) computed_by: Option<NodeId>,
    /// Wall-clock time of the last applied entry or of the loaded snapshot, or 0 if it is unknown.
    pub(crate) date_ms: u64,
    /// Set if a corrupt file has kept the state machine from being loaded, or has interrupted a
    /// command. Its data is then incomplete, and must be neither read, changed nor saved.
    pub(crate) blocked_by: Option<String>,

    // The remaining fields describe the state at the end of the last job.
    /// Version of the state. Reads that wait for changes compare against it.
    pub(crate) version: u64,
    pub(crate) revision: u64,
    /// Cluster time at which the state machine wants to be woken.
    pub(crate) next_wake: Option<u64>,
    /// The leases of the state. They may be used while another job runs.
    pub(crate) leases: Option<Arc<dyn LeaseTable>>,
    /// Whether the state machine was full after its last job, or when it last rejected a command.
    pub(crate) was_full: bool,
    /// Usage of the state machine's limited parts.
    pub(crate) last_usage: Arc<[Usage]>,
    pub(crate) last_problem: Option<Box<raftwright_protocol::MemberProblem>>,
    /// Size of the table of idempotency keys.
    pub(crate) last_key_bytes: u64,
    pub(crate) file_space: FileSpace,
    pub(crate) file_stats: FileStats,
}

/// The fields of [`FileNeeds`](crate::FileNeeds) that describe disk space.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FileSpace {
    pub(crate) reserved_bytes: u64,
    pub(crate) reclaimable_bytes: u64,
    pub(crate) expendable_bytes: u64,
}

/// The replica's state machine, or its summary while a job has it.
#[derive(Debug)]
pub(crate) enum MachineSlot {
    Idle(Box<Machine>),
    Lent(Box<Summary>),
}

impl MachineSlot {
    /// Returns the state machine, unless a job has it.
    pub(crate) fn idle(&self) -> Option<&Machine> {
        match self {
            Self::Idle(machine) => Some(machine),
            Self::Lent(_) => None,
        }
    }

    pub(crate) fn idle_mut(&mut self) -> Option<&mut Machine> {
        match self {
            Self::Idle(machine) => Some(machine),
            Self::Lent(_) => None,
        }
    }

    /// Takes the state machine for a job, unless another job has it.
    pub(crate) fn lend(&mut self) -> Option<Box<Machine>> {
        let summary = Box::new(Summary::clone(self));
        std::mem::replace(self, Self::Lent(summary)).into_idle()
    }

    /// Puts a state machine here. Returns the previous one, unless a job has it.
    pub(crate) fn replace(&mut self, machine: Box<Machine>) -> Option<Box<Machine>> {
        std::mem::replace(self, Self::Idle(machine)).into_idle()
    }

    pub(crate) fn into_idle(self) -> Option<Box<Machine>> {
        match self {
            Self::Idle(machine) => Some(machine),
            Self::Lent(_) => None,
        }
    }
}

impl Deref for MachineSlot {
    type Target = Summary;

    fn deref(&self) -> &Summary {
        match self {
            Self::Idle(machine) => &machine.summary,
            Self::Lent(summary) => summary,
        }
    }
}

impl Summary {
    /// Describes a state machine that has applied no entries.
    pub(crate) fn new(
        machine_type: Arc<dyn MachineType>,
        shown: Index,
        initial_members: Arc<Membership>,
    ) -> Self {
        Self {
            newest_format: newest_format(machine_type.version()),
            machine_type,
            session_limits: (Limits::CLIENTS, Limits::ONE_SHOTS),
            files: None,
            applied: Index(0),
            last_command: Index(0),
            format_4_at: Index(0),
            upgraded_at: Index(0),
            changed_at: Index(0),
            shown,
            final_membership: (Index(0), Arc::clone(&initial_members)),
            initial_members,
            base: None,
            database: None,
            format: FORMAT_OLDEST,
            digest: 0,
            responses: 0,
            release: 0,
            restored_release: 0,
            time: 0,
            users: Arc::default(),
            member_data: Arc::default(),
            pending_bump: None,
            backup: Arc::default(),
            hash_mismatch_at: Index(0),
            disputed_at: None,
            computed_by: None,
            date_ms: 0,
            blocked_by: None,
            version: 0,
            revision: 0,
            next_wake: None,
            leases: None,
            was_full: false,
            last_usage: Arc::default(),
            last_problem: None,
            last_key_bytes: 0,
            file_space: FileSpace::default(),
            file_stats: FileStats::default(),
        }
    }

    /// Returns an empty machine of the same type, to be restored from a snapshot. A state machine
    /// on disk is the exception: the new machine shares the database with this one.
    #[must_use]
    pub fn fresh(&self) -> Machine {
        let initial_members = Arc::clone(&self.initial_members);
        let summary = Self {
            newest_format: self.newest_format,
            release: self.release,
            session_limits: self.session_limits,
            files: self.files.clone(),
            final_membership: self.final_membership.clone(),
            database: self.database,
            ..Self::new(Arc::clone(&self.machine_type), self.shown, initial_members)
        };
        Machine::with_summary(Arc::clone(&self.machine_type).create(), summary)
    }

    /// Returns an empty machine of the same type, to which the log can be applied from its first
    /// entry.
    pub(crate) fn before_first_entry(&self) -> Machine {
        let mut machine = self.fresh();
        machine.summary.final_membership = (Index(0), Arc::clone(&self.initial_members));
        machine
    }

    /// Returns how the state is kept on disk.
    #[must_use]
    pub fn persistence(&self) -> Persistence {
        self.machine_type.persistence()
    }

    /// Returns the name of the state machine.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.machine_type.name()
    }

    /// Returns the index of the last applied entry.
    #[must_use]
    pub const fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the [version](crate::state_machine::Queries::version) of the state as of the last
    /// job.
    #[must_use]
    pub const fn state_version(&self) -> u64 {
        self.version
    }

    /// Returns the format version that the cluster uses.
    #[must_use]
    pub const fn format(&self) -> u32 {
        self.format
    }

    /// Returns the newest format version that this binary supports.
    #[must_use]
    pub const fn newest_format(&self) -> u32 {
        self.newest_format
    }

    /// Returns the commands version that the cluster has agreed on.
    pub(crate) const fn commands_version(&self) -> u32 {
        commands_version(self.format)
    }

    /// Returns the digest of all applied entries.
    #[must_use]
    pub const fn digest(&self) -> LogDigest {
        let (value, responses) = (self.digest, self.responses);
        LogDigest { through: self.applied, value, responses, time: self.time }
    }

    /// Returns the last applied configuration that is not joint, and its index.
    ///
    /// Use this configuration to find out which members were removed. A later one may still be
    /// rolled back.
    #[must_use]
    pub fn final_membership(&self) -> (Index, &Membership) {
        (self.final_membership.0, &self.final_membership.1)
    }

    /// Returns the position of the snapshot that this state was restored from, or of the last
    /// database commit. Returns `None` if there is neither, and the state was built from the first
    /// log entry.
    #[must_use]
    pub const fn restored_snapshot(&self) -> Option<&Snapshot> {
        self.base.as_ref()
    }

    /// Returns the disk space that the state machine's files can still use. It does not include the
    /// log's preallocated segments.
    pub(crate) fn free_file_bytes(&self) -> u64 {
        self.files.as_ref().map_or(u64::MAX, |files| files.free_space().as_limit())
    }

    /// Returns a description of the corruption that was found in the state machine's files, if any.
    #[must_use]
    pub fn corruption(&self) -> Option<String> {
        self.files.as_ref()?.corruption().or_else(|| self.blocked_by.clone())
    }

    /// Returns `true` if this state cannot be used until a corrupt file is repaired.
    #[must_use]
    pub const fn is_blocked(&self) -> bool {
        self.blocked_by.is_some()
    }

    /// Returns the index of the snapshot that the state was last restored from, or 0.
    #[must_use]
    pub fn restored_index(&self) -> Index {
        self.base.as_ref().map_or(Index(0), |base| base.at.index)
    }

    /// Returns the users and roles.
    #[must_use]
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Describes the command of a request. Reuses the facts in `origin`, unless permissions have changed.
    pub(crate) fn inspect(&self, origin: &Origin, command: &Bytes) -> CommandFacts {
        match origin.facts {
            Some((facts, revision)) if revision == self.users.revision() => facts,
            _ => self.machine_type.inspect(command, self.users.limited_permissions(origin.user)),
        }
    }

    /// Checks that a user may run a query.
    pub(crate) fn permits_query(&self, user: UserId, query: &[u8]) -> Result<(), Reason> {
        self.users.check(user, |granted| self.machine_type.permits_query(granted, query))
    }

    /// Checks that a user may administer the cluster.
    pub(crate) fn check_administrator(&self, user: UserId) -> Result<(), Reason> {
        // No individual permission is enough. Only root and users with the role `root` pass.
        self.users.check(user, |_| false)
    }
}
