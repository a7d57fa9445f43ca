//! The state machine as the replica sees it: without its type, and with encoded commands.
//!
//! The interface has two halves, because a job takes the state machine to another thread.
//! [`DynStateMachine`] needs the state, and only its owner can call it. [`MachineType`] does not, so
//! the replica can use it at any time. See [`StateMachine`](super::StateMachine) and its extension
//! traits for the contract of each method.

use std::any::Any;
use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, Term};
use raftwright_log::{ListedFile, StateFiles};
use raftwright_protocol::report::files::FileStats;
use raftwright_protocol::stats::Usage;
use raftwright_protocol::users::Permissions;
use raftwright_protocol::{MemberProblem, Reason, UserId};

use super::{
    Answering, CodecError, CommandFacts, Entry, FileNeeds, LeaseTable, NotAdmitted, Output,
    Persistence, Snapshot, StoredCheckpoint,
};
use crate::users::Users;

/// What is known about a state machine without its state.
pub trait MachineType: Send + Sync {
    /// Returns the name of the state machine.
    fn name(&self) -> &'static str;

    /// Returns the newest commands version that the state machine knows.
    fn version(&self) -> u32;

    /// Returns the oldest commands version whose entries the state machine can apply.
    fn oldest_version(&self) -> u32;

    /// Returns how the state is stored on disk.
    fn persistence(&self) -> Persistence;

    /// Returns a state machine into which a snapshot can be restored. This is a new, empty
    /// instance, except that all instances of a state machine with a database are the same.
    fn create(self: Arc<Self>) -> Box<dyn DynStateMachine>;

    /// Keeps the application from reading the state until another is
    /// [published](DynStateMachine::publish).
    fn hide(&self);

    /// Empties the feed's buffer.
    fn forget_commands(&self);

    /// Returns the commands version that a command needs, or 0 if it cannot be decoded. Unlike
    /// [`Self::inspect`], this always decodes the command.
    fn needed_version(&self, command: &Bytes) -> u32;

    /// Describes a command from a user with these permissions, or from one who may do everything.
    fn inspect(&self, command: &Bytes, permissions: Option<&Permissions>) -> CommandFacts;

    /// Returns `true` if a user with these permissions may run the query.
    fn permits_query(&self, permissions: &Permissions, query: &[u8]) -> bool;

    /// Returns `true` if the command only postpones an expiry.
    fn is_keep_alive(&self, command: &Bytes) -> bool;
}

/// One instance of a state machine. Its methods return any error of the state machine.
#[expect(clippy::missing_errors_doc, reason = "see above")]
pub trait DynStateMachine: Send {
    /// Returns the type of this state machine.
    fn machine_type(&self) -> Arc<dyn MachineType>;

    // ---- commands -------------------------------------------------------------------------------

    /// Checks that the command is valid and may be appended to the log now. Returns how many bytes of
    /// existing data the command may write again.
    ///
    /// `version` is the commands version that the cluster has agreed on, and `ahead` is the size in
    /// bytes of the entries that are accepted but not yet applied.
    fn admit(&self, command: &Bytes, version: u32, ahead: u64) -> Result<u64, NotAdmitted>;

    /// Estimates the cost of a command in units of work. Returns `None` if the state has failed.
    fn cost(&self, command: &Bytes) -> Option<u32>;

    /// Returns the encoded maintenance command that the leader should propose, if any, and its warning.
    /// `version` is the commands version that the cluster has agreed on.
    fn leader_proposal(
        &self,
        term: Term,
        time_ms: u64,
        version: u32,
    ) -> Result<Option<(Bytes, Option<String>)>, CodecError>;

    /// Calls [`StoreHooks::prefetch`](super::StoreHooks::prefetch) for each command.
    fn prefetch(&self, commands: &mut dyn Iterator<Item = Bytes>);

    /// Applies a committed command if its user may run it, and returns the encoded response. If the
    /// state machine's timer is due, wakes the state machine first.
    fn apply(&mut self, entry: &Entry, context: ApplyContext<'_>) -> Result<Bytes, NotApplied>;

    /// Wakes the state machine if its timer is due at the entry's cluster time.
    fn wake(&mut self, entry: Entry<()>) -> io::Result<()>;

    /// Returns the revision of the state, and the cluster time at which its timer is due.
    fn revision_and_wake(&self) -> (u64, Option<u64>);

    /// Lets the state machine reclaim memory once, and describes its state. `applied` is the index of
    /// the last applied entry.
    fn refresh(&mut self, applied: Index) -> MachineStatus;

    /// Returns whether commands are being rejected for lack of space, or `None` if the state has failed.
    fn is_full(&self) -> Option<bool>;

    /// Returns the current usage of the limited parts of the state, its problem, and the statistics of its files.
    /// Returns `None` if the state has failed.
    fn statistics(&self) -> Option<(Vec<Usage>, Option<MemberProblem>, FileStats)>;

    // ---- reads ----------------------------------------------------------------------------------

    /// Starts a query. Returns either the encoded response or a closure that computes it.
    fn begin_query(&self, query: &[u8]) -> Answering<Bytes>;

    /// Returns `true` if the result of `query` may have changed after version `since`.
    fn has_changes(&self, query: &Bytes, since: u64) -> bool;

    /// Makes this instance the one that the application reads. `last_command` is the index of the last
    /// command that it includes.
    ///
    /// If `is_hidden` is `true`, the application cannot read the state until [`Self::bump_counters`]
    /// or the next call of this method makes it visible.
    fn publish(&self, users: &Arc<Users>, last_command: Index, is_hidden: bool);

    /// Publishes updated users to the application, unless another instance has replaced this one.
    fn set_users(&self, users: &Arc<Users>);

    // ---- saving and loading ---------------------------------------------------------------------

    /// Gives the state machine the directory in which to create its files.
    fn use_files(&mut self, files: StateFiles);

    /// Captures the complete current state.
    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>>;

    /// Hashes the current state without copying it, if that is possible.
    fn digest(&self) -> Result<Option<super::Digest>, CodecError>;

    /// Captures the current state for a snapshot file. With file storage, the result lists the
    /// state's files instead of containing their data.
    fn checkpoint(&self) -> io::Result<Box<dyn Snapshot>>;

    /// Replaces the state with that of a snapshot, which lists `files`.
    fn restore(&mut self, from: &mut dyn Read, files: Vec<ListedFile>) -> io::Result<()>;

    /// Opens a checkpoint for the repair of corrupt files, without loading its state.
    fn open_checkpoint(
        &self,
        from: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<Box<dyn StoredCheckpoint>>;

    /// Returns the commit record that the database stored with its last commit. Returns `None` if
    /// the state machine has no database or the database is new.
    fn committed(&self) -> io::Result<Option<Bytes>>;

    /// Commits the database, if there is one, together with `record`.
    fn commit(&self, record: &[u8]) -> io::Result<()>;

    /// Raises the counters of a state that was restored from a backup or recovered, and then lets
    /// the application read the state.
    fn bump_counters(&mut self, amount: u64);

    /// Raises the counters of a state whose cluster has given up entries.
    fn skip_revisions(&mut self, amount: u64);

    /// Calls `edit` to modify the state directly, bypassing the log. Use this only to build the
    /// initial state of a new cluster.
    fn edit(&mut self, edit: &mut dyn FnMut(&mut dyn Any));
}

/// What [`DynStateMachine::apply`] needs besides the entry.
#[derive(Debug)]
pub struct ApplyContext<'a> {
    /// The user who has sent the command.
    pub user: UserId,
    /// The IP address of that user's client, if the entry has it.
    pub address: Option<std::net::IpAddr>,
    /// The name in that client's certificate, if the entry has it.
    pub certificate: Option<&'a raftwright_protocol::CertificateName>,
    /// The users' permissions, which may have changed since the leader admitted the command.
    pub users: &'a Users,
    /// Index of the command that was applied before this one, or 0.
    pub previous: Index,
    /// The digest of all responses so far, if the cluster keeps one.
    pub responses: Option<&'a mut u64>,
    /// Collects the lines to print.
    pub output: &'a mut Output,
}

/// The reason why a committed command was not applied.
#[derive(Debug)]
pub enum NotApplied {
    /// The user lacks permission. All members decide the same.
    Denied(Reason),
    /// This version of the state machine cannot decode the command. The member must stop, because
    /// skipping the command would make its state diverge.
    Unknown(CodecError),
    /// The state machine returned this error, so the member must stop.
    Failed(io::Error),
}

/// What the replica needs to know about the state after each job.
#[derive(derive_more::Debug, Default)]
pub struct MachineStatus {
    /// Whether [`StoreHooks::reclaim`](super::StoreHooks::reclaim) has work left.
    pub has_maintenance_work: bool,
    /// See [`Queries::version`](super::Queries::version).
    pub version: u64,
    /// See [`StoreHooks::lease_table`](super::StoreHooks::lease_table).
    #[debug(skip)]
    pub leases: Option<Arc<dyn LeaseTable>>,
    /// See [`StoreHooks::file_needs`](super::StoreHooks::file_needs).
    pub file_needs: FileNeeds,
}
