//! Optional features of a state machine: admission control, authorization, queries and background
//! maintenance.
//!
//! Each feature is a trait. To use one, implement the trait and enable it in
//! [`StateMachine::EXTENSIONS`].

use std::io::{self, Read};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, Term};
use raftwright_log::{ListedFile, StateFiles};
use raftwright_protocol::report::files::FileStats;
use raftwright_protocol::stats::Usage;
use raftwright_protocol::users::{Access, Permissions, Scope};

use super::codec::{encode_response, no_response};
use super::{
    Codec, FileNeeds, FileStorage, LeaseTable, Show, Snapshot, StateMachine, StoredCheckpoint,
};

/// Admission control: lets the leader reject commands, for example to enforce a quota, and tells
/// the server which commands are expensive to apply.
///
/// Without this trait, every command is admitted and its cost depends only on its size. Enable the
/// trait with [`Extensions::with_admission`].
pub trait Admission: StateMachine {
    /// Decides whether the command may be appended to the log now. Only the leader calls this
    /// method. It must be fast.
    ///
    /// `ahead` is the total encoded size, in bytes, of the entries that this leader has accepted
    /// but not yet applied.
    ///
    /// Check limits that depend on a single member, such as its available memory, here.
    /// [`StateMachine::apply`] must be deterministic, so it may only check limits that are
    /// identical on all members.
    ///
    /// The state can still exceed a limit after a leader change, because the new leader may not yet
    /// have applied all commands that the previous leader admitted.
    ///
    /// # Errors
    /// Returns the reason for rejecting the command. The client receives the reason, and nothing is
    /// appended to the log.
    fn admits(&self, command: &Self::Command, ahead: u64) -> Result<(), NotAdmitted> {
        let _ = (command, ahead);
        Ok(())
    }

    /// Returns `true` if [`Self::admits`] is currently rejecting commands for lack of space. The
    /// leader reports this flag in the member list. Must be fast.
    fn is_full(&self) -> bool {
        false
    }

    /// Returns the current usage of each part of the state that has a limit. The result is only
    /// used for display.
    fn usage(&self) -> Vec<Usage> {
        Vec::new()
    }

    /// Returns `true` if an encoded command could be slow to apply, depending on the state. The
    /// server calls this instead of [`Self::cost`] while the state is busy and cannot be read. Must
    /// be fast.
    fn may_be_costly(command: &Bytes) -> bool {
        let _ = command;
        false
    }

    /// Estimates the cost of applying an encoded command. Must be fast.
    ///
    /// One unit is the cost of a small request: about 20 µs of work, or 4 KiB of response data. The
    /// server uses the estimate for fair scheduling: a client with many units in progress has to
    /// wait for other clients.
    fn cost(&self, command: &Bytes) -> u32 {
        let _ = command;
        0
    }
}

/// The reason why the leader does not admit a command. Each message is shown to the user, so it
/// should say what happened, why, and what to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NotAdmitted {
    /// There is not enough space for the command.
    Full(String),
    /// The leader cannot tell yet whether there is enough space, because that depends on commands
    /// that have not been applied.
    Undecided(String),
    /// The bytes are not a valid command for this state machine.
    Invalid(String),
    /// The command may need data from a [corrupt file](crate::StateFile::report_corruption).
    /// Clients retry while the file is being repaired, and get a final error once several attempts
    /// have failed.
    #[doc(hidden)]
    Unreadable(String),
}

/// Fine-grained access control: decides which commands and queries a user's permissions allow.
///
/// Without this trait, every command requires write permission for all keys, and every query
/// requires read permission for all keys. Enable the trait with [`Extensions::with_authorization`].
pub trait Authorization: StateMachine {
    /// Returns `true` if a user with these permissions may run the command against the current state.
    /// For example, revoking a lease requires permission for the keys that are attached to the lease.
    ///
    /// Every member calls this method just before [`StateMachine::apply`], so it must be deterministic.
    fn permits(&self, permissions: &Permissions, command: &Self::Command) -> bool;

    /// Returns `true` if the leader may append the user's command to the log.
    ///
    /// Unlike [`Self::permits`], this method may become stricter in a new release, because it does not
    /// affect the commands that are already in a log.
    fn permits_proposal(permissions: &Permissions, command: &Self::Command) -> bool;

    /// Returns `true` if a user with these permissions may run the encoded query.
    fn permits_query(permissions: &Permissions, query: &[u8]) -> bool;
}

/// Read-only queries from clients in other processes.
///
/// An application that embeds a member does not need this trait for its own reads, because it can
/// read the state directly. Enable the trait with [`Extensions::with_queries`].
pub trait Queries: StateMachine {
    /// The query that a client sends.
    type Query;
    /// The response to a query. If a query cannot be decoded, the client receives an empty
    /// response.
    type Answer: 'static;

    /// Runs a query against the current state. If the query itself is invalid, report that in the
    /// returned value.
    fn query(&self, query: &Self::Query) -> Self::Answer;

    /// Starts a query. The server always calls this method, which calls [`Self::query`] by default.
    ///
    /// Override it if a query can block on disk I/O. Returning [`Answering::Slow`] moves that work
    /// to another thread, so that commands can be applied in the meantime.
    fn begin_query(&self, query: &Self::Query) -> Answering<Self::Answer> {
        Answering::Done(self.query(query))
    }

    /// Returns the version of the state. The version must increase whenever the result of any query
    /// may have changed. The default is `applied`, the index of the last applied entry.
    fn version(&self, applied: Index) -> u64 {
        applied.0
    }

    /// Returns `true` if the result of `query` may have changed after version `since`, which is
    /// older than the current version. Must be fast. When in doubt, return `true`.
    ///
    /// A read that waits for changes (a long poll) completes when this method returns `true` or
    /// when the read times out.
    fn has_changes(&self, query: &Self::Query, since: u64) -> bool {
        let _ = (query, since);
        true
    }
}

/// The result of [`Queries::begin_query`]: either the response, or a closure that computes it.
#[derive(derive_more::Debug)]
pub enum Answering<A> {
    /// The response is already available.
    Done(A),
    /// A closure that computes the response on another thread. It must read from a view of the
    /// state that was captured when the query began. A busy server may drop the closure and start
    /// the query again later.
    #[debug("Slow")]
    Slow(Box<dyn FnOnce() -> A + Send>),
}

impl<A: 'static> Answering<A> {
    /// Returns the response, computing it on the current thread if necessary.
    pub fn finish(self) -> A {
        match self {
            Self::Done(answer) => answer,
            Self::Slow(work) => work(),
        }
    }

    /// Applies `convert` to the response. For [`Self::Slow`], the conversion is deferred until the
    /// response is computed.
    pub fn map<B>(self, convert: impl FnOnce(A) -> B + Send + 'static) -> Answering<B> {
        match self {
            Self::Done(answer) => Answering::Done(convert(answer)),
            Self::Slow(work) => Answering::Slow(Box::new(|| convert(work()))),
        }
    }
}

/// What the built-in store does besides applying commands, such as background work. Enable this trait with
/// [`Extensions::with_maintenance`].
pub trait Maintenance: StateMachine {
    /// Returns the revision number by which clients identify the current state. A backup can be
    /// restored to a given revision. Must be fast. If a command lowers the revision, the cluster starts
    /// a new backup.
    fn revision(&self) -> u64 {
        0
    }

    /// Like [`StateMachine::bump_counters`], for a cluster that has given up entries but was not restored.
    fn skip_revisions(&mut self, amount: u64) {
        self.bump_counters(amount);
    }

    /// Tells the state machine who has sent the command that it has just applied: the name of the
    /// user or of the client's certificate, and the IP address of the client. Both are the same on all
    /// members.
    fn note_sender(&mut self, user: &str, address: Option<IpAddr>) {
        let _ = (user, address);
    }

    /// Returns the line to print for the encoded command that has just been applied, if any.
    fn output(&self, command: &Bytes) -> Option<Show> {
        let _ = command;
        None
    }

    /// Returns a command that the leader should propose on its own initiative, such as a history
    /// compaction. `term` is the leader's term, and `time_ms` is the current
    /// [cluster time](super::Entry::time_ms). A command that needs more than the cluster's
    /// commands version is not proposed. Must be fast.
    ///
    /// Only the leader calls this method, so the decision may depend on the local settings of that
    /// member. If it returns a command, the next call happens after that command has been applied.
    /// Otherwise the leader calls it again in every step of its event loop.
    fn leader_proposal(&self, term: Term, time_ms: u64) -> Option<Self::Command> {
        let _ = (term, time_ms);
        None
    }

    /// Returns the warning to log for the [proposal](Self::leader_proposal) that was just made, if any.
    fn proposal_warning(&self, command: &Self::Command) -> Option<String> {
        let _ = command;
        None
    }

    /// Returns the leases that the leader renews in memory, if there can be any.
    fn lease_table(&self) -> Option<Arc<dyn LeaseTable>> {
        None
    }

    /// Does a small amount of local cleanup, such as freeing memory, and returns `true` if more
    /// work remains. It must not change the replicated state.
    ///
    /// The server calls this method after other work on the state machine, and several times per
    /// second for as long as it returns `true`. A call is skipped if the application is reading the
    /// state at that moment.
    fn reclaim(&mut self) -> bool {
        false
    }

    /// Returns `true` for a lease renewal of version 0.5.0, which did not count as a change that the
    /// backup needs. Its logs replay to the recorded state hashes only with this exception.
    fn is_keep_alive(command: &Bytes) -> bool {
        let _ = command;
        false
    }
}

/// The set of optional traits that a state machine uses. Start from [`Self::NONE`] and add each
/// trait, for example `Extensions::NONE.with_queries()`, then assign the result to
/// [`StateMachine::EXTENSIONS`].
// Generic Rust code cannot test whether a type implements a trait, so this is a table of function
// pointers. It starts with the default behavior, and each `with_*` method fills in the methods of
// one trait.
#[derive(derive_more::Debug)]
#[debug("Extensions")]
#[must_use]
pub struct Extensions<M: StateMachine> {
    pub(super) admit: fn(&M, &M::Command, u64) -> Result<u64, NotAdmitted>,
    pub(super) is_full: fn(&M) -> bool,
    pub(super) usage: fn(&M) -> Vec<Usage>,
    pub(super) may_be_costly: fn(&Bytes) -> bool,
    pub(super) cost: fn(&M, &Bytes) -> u32,
    pub(super) permits_proposal: fn(&Permissions, &M::Command) -> bool,
    pub(super) permits: fn(&M, &Permissions, &M::Command) -> bool,
    pub(super) permits_query: fn(&Permissions, &[u8]) -> bool,
    pub(super) query: fn(&M, &Bytes) -> Option<Answering<Bytes>>,
    pub(super) version: fn(&M, Index) -> u64,
    pub(super) has_changes: fn(&M, &Bytes, u64) -> bool,
    pub(super) revision: fn(&M) -> u64,
    pub(super) skip_revisions: fn(&mut M, u64),
    pub(super) note_sender: fn(&mut M, &str, Option<IpAddr>),
    pub(super) output: fn(&M, &Bytes) -> Option<Show>,
    pub(super) leader_proposal: fn(&M, Term, u64) -> Option<M::Command>,
    pub(super) proposal_warning: fn(&M, &M::Command) -> Option<String>,
    pub(super) lease_table: fn(&M) -> Option<Arc<dyn LeaseTable>>,
    pub(super) reclaim: fn(&mut M) -> bool,
    pub(super) is_keep_alive: fn(&Bytes) -> bool,
    pub(super) use_files: fn(&mut M, StateFiles),
    /// `None` if the state machine has no [`FileStorage`]. Its state is then captured with
    /// [`StateMachine::snapshot`], which does not need the write lock.
    pub(super) checkpoint: Option<Checkpoint<M>>,
    pub(super) restore: Restore<M>,
    pub(super) open_checkpoint: OpenCheckpoint<M>,
    pub(super) file_needs: fn(&M) -> FileNeeds,
    pub(super) file_stats: fn(&M) -> FileStats,
    pub(super) prefetch: fn(&M, &Bytes),
    pub(super) adds_data: fn(&M::Command) -> bool,
}

type Checkpoint<M> = fn(&mut M) -> io::Result<Box<dyn Snapshot>>;
type OpenCheckpoint<M> =
    fn(&M, &mut dyn Read, Vec<ListedFile>) -> io::Result<Box<dyn StoredCheckpoint>>;
type Restore<M> = fn(&mut M, &mut dyn Read, Vec<ListedFile>) -> io::Result<()>;

impl<M: StateMachine> Extensions<M> {
    /// No optional traits are enabled.
    pub const NONE: Self = Self {
        admit: |_, _, _| Ok(0),
        is_full: |_| false,
        usage: |_| Vec::new(),
        may_be_costly: |_| false,
        cost: |_, _| 0,
        permits: |_, permissions, _| permissions.allow(Access::Write, &Scope::all_keys()),
        permits_proposal: |permissions, _| permissions.allow(Access::Write, &Scope::all_keys()),
        permits_query: |permissions, _| permissions.allow(Access::Read, &Scope::all_keys()),
        query: |_, _| {
            let reason = "it does not support queries; implement `Queries` and add \
                          `with_queries()` to its `EXTENSIONS`";
            Some(Answering::Done(no_response(reason)))
        },
        version: |_, applied| applied.0,
        has_changes: |_, _, _| true,
        revision: |_| 0,
        skip_revisions: M::bump_counters,
        note_sender: |_, _, _| {},
        output: |_, _| None,
        leader_proposal: |_, _, _| None,
        proposal_warning: |_, _| None,
        lease_table: |_| None,
        reclaim: |_| false,
        is_keep_alive: |_| false,
        use_files: |_, _| {},
        checkpoint: None,
        restore: |state, from, files| {
            if !files.is_empty() {
                let what = "the snapshot lists state files, but this version of the state machine \
                            does not use file storage";
                return Err(io::Error::new(io::ErrorKind::Unsupported, what));
            }
            state.restore(from)
        },
        open_checkpoint: |_, _, _| Err(io::ErrorKind::Unsupported.into()),
        file_needs: |_| FileNeeds::default(),
        file_stats: |_| FileStats::default(),
        prefetch: |_, _| {},
        adds_data: |_| true,
    };

    /// Calls [`Maintenance::reclaim`] if that trait is enabled, and otherwise returns `false`.
    /// Tests can use this to run the cleanup between commands.
    #[doc(hidden)]
    pub fn reclaim(&self, machine: &mut M) -> bool {
        (self.reclaim)(machine)
    }

    /// Enables all optional traits except [`FileStorage`].
    #[doc(hidden)]
    pub const fn all() -> Self
    where
        M: Admission + Authorization + Queries + Maintenance,
        M::Codec: Codec<M::Query> + Codec<M::Answer>,
    {
        Self::NONE.with_admission().with_authorization().with_queries().with_maintenance()
    }

    /// Enables [`Admission`].
    pub const fn with_admission(self) -> Self
    where
        M: Admission,
    {
        Self {
            admit: |state, command, ahead| state.admits(command, ahead).map(|()| 0),
            is_full: M::is_full,
            usage: M::usage,
            may_be_costly: M::may_be_costly,
            cost: M::cost,
            ..self
        }
    }

    /// Enables [`Authorization`].
    #[doc(hidden)]
    pub const fn with_authorization(self) -> Self
    where
        M: Authorization,
    {
        Self {
            permits: M::permits,
            permits_proposal: M::permits_proposal,
            permits_query: M::permits_query,
            ..self
        }
    }

    /// Enables [`Queries`].
    pub const fn with_queries(self) -> Self
    where
        M: Queries,
        M::Codec: Codec<M::Query> + Codec<M::Answer>,
    {
        Self {
            query: |state, query| {
                let query = M::Codec::decode(query).ok()?;
                Some(
                    state.begin_query(&query).map(|answer| encode_response::<M::Codec, _>(&answer)),
                )
            },
            version: M::version,
            has_changes: |state, query, since| match M::Codec::decode(query) {
                Ok(query) => state.has_changes(&query, since),
                // Let the query run, so that the client receives the error.
                Err(_) => true,
            },
            ..self
        }
    }

    /// Enables [`Maintenance`].
    #[doc(hidden)]
    pub const fn with_maintenance(self) -> Self
    where
        M: Maintenance,
    {
        Self {
            revision: M::revision,
            skip_revisions: M::skip_revisions,
            note_sender: M::note_sender,
            output: M::output,
            leader_proposal: M::leader_proposal,
            proposal_warning: M::proposal_warning,
            lease_table: M::lease_table,
            reclaim: M::reclaim,
            is_keep_alive: M::is_keep_alive,
            ..self
        }
    }

    /// Enables [`FileStorage`]. Call it after [`Self::with_admission`], whose check it replaces.
    #[doc(hidden)]
    pub const fn with_file_storage(self) -> Self
    where
        M: FileStorage,
    {
        Self {
            use_files: M::use_files,
            checkpoint: Some(M::checkpoint),
            restore: M::restore_checkpoint,
            open_checkpoint: M::open_checkpoint,
            file_needs: M::file_needs,
            file_stats: M::file_stats,
            prefetch: M::prefetch,
            adds_data: M::adds_data,
            admit: M::admit,
            ..self
        }
    }
}
