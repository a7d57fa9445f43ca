//! Optional features of a state machine: admission control and queries.
//!
//! Each feature is a trait. To use one, implement the trait and enable it in
//! [`StateMachine::EXTENSIONS`].

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, Term};
use raftwright_log::{ListedFile, StateFiles};
use raftwright_protocol::MemberProblem;
use raftwright_protocol::report::files::FileStats;
use raftwright_protocol::stats::Usage;
use raftwright_protocol::users::{Access, Permissions, Scope};

use super::codec::{encode_response, no_response};
use super::{
    Codec, CommandFacts, Entry, FileNeeds, LeaseTable, Sender, Show, Snapshot, StateMachine,
    StoreHooks, StoredCheckpoint,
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
    admits: fn(&M, &M::Command, u64) -> Result<(), NotAdmitted>,
    pub(super) is_full: fn(&M) -> bool,
    pub(super) usage: fn(&M) -> Vec<Usage>,
    may_be_costly: fn(&Bytes) -> bool,
    pub(super) cost: fn(&M, &Bytes) -> u32,
    pub(super) query: fn(&M, &Bytes) -> Option<Answering<Bytes>>,
    pub(super) version: fn(&M, Index) -> u64,
    pub(super) has_changes: fn(&M, &Bytes, u64) -> bool,
    pub(super) inspect: fn(&Bytes, Option<&Permissions>) -> CommandFacts,
    pub(super) admit: fn(&M, &M::Command, u64) -> Result<u64, NotAdmitted>,
    pub(super) permits: fn(&M, &Permissions, &M::Command) -> bool,
    pub(super) permits_query: fn(&Permissions, &[u8]) -> bool,
    /// `None` if `Hosted` calls [`StateMachine::apply`] directly.
    pub(super) apply_from: Option<ApplyFrom<M>>,
    pub(super) revision: fn(&M) -> u64,
    pub(super) skip_revisions: fn(&mut M, u64),
    pub(super) output: fn(&M, &Bytes) -> Option<Show>,
    pub(super) leader_proposal: fn(&M, Term, u64) -> Option<M::Command>,
    pub(super) proposal_warning: fn(&M, &M::Command) -> Option<String>,
    pub(super) lease_table: fn(&M) -> Option<Arc<dyn LeaseTable>>,
    pub(super) reclaim: fn(&mut M) -> bool,
    pub(super) is_keep_alive: fn(&Bytes) -> bool,
    pub(super) has_files: bool,
    pub(super) use_files: fn(&mut M, StateFiles),
    pub(super) checkpoint: fn(&mut M) -> io::Result<Box<dyn Snapshot>>,
    pub(super) restore: Restore<M>,
    pub(super) open_checkpoint: OpenCheckpoint<M>,
    pub(super) file_needs: fn(&M) -> FileNeeds,
    pub(super) file_stats: fn(&M) -> FileStats,
    pub(super) problem: fn(&M) -> Option<MemberProblem>,
    pub(super) prefetch: fn(&M, &Bytes),
}

type ApplyFrom<M> = fn(
    &mut M,
    Entry<<M as StateMachine>::Command>,
    Sender<'_>,
) -> io::Result<<M as StateMachine>::Response>;
type OpenCheckpoint<M> =
    fn(&M, &mut dyn Read, Vec<ListedFile>) -> io::Result<Box<dyn StoredCheckpoint>>;
type Restore<M> = fn(&mut M, &mut dyn Read, Vec<ListedFile>) -> io::Result<()>;

impl<M: StateMachine> Extensions<M> {
    /// No optional traits are enabled.
    pub const NONE: Self = Self {
        admits: |_, _, _| Ok(()),
        is_full: |_| false,
        usage: |_| Vec::new(),
        may_be_costly: |_| false,
        cost: |_, _| 0,
        query: |_, _| {
            let reason = "it does not support queries; implement `Queries` and add \
                          `with_queries()` to its `EXTENSIONS`";
            Some(Answering::Done(no_response(reason)))
        },
        version: |_, applied| applied.0,
        has_changes: |_, _, _| true,
        inspect: |command, permissions| CommandFacts {
            is_permitted: permissions.is_none_or(|granted| {
                granted.allow(Access::Write, &Scope::all_keys())
                    && <M::Codec as Codec<M::Command>>::decode(command).is_ok()
            }),
            may_be_costly: (M::EXTENSIONS.may_be_costly)(command),
            adds_data: true,
        },
        admit: |state, command, ahead| (M::EXTENSIONS.admits)(state, command, ahead).map(|()| 0),
        permits: |_, permissions, _| permissions.allow(Access::Write, &Scope::all_keys()),
        permits_query: |permissions, _| permissions.allow(Access::Read, &Scope::all_keys()),
        apply_from: None,
        revision: |_| 0,
        skip_revisions: M::bump_counters,
        output: |_, _| None,
        leader_proposal: |_, _, _| None,
        proposal_warning: |_, _| None,
        lease_table: |_| None,
        reclaim: |_| false,
        is_keep_alive: |_| false,
        has_files: false,
        use_files: |_, _| {},
        checkpoint: |state| state.snapshot(),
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
        problem: |_| None,
        prefetch: |_, _| {},
    };

    /// Enables [`Admission`].
    pub const fn with_admission(self) -> Self
    where
        M: Admission,
    {
        Self {
            admits: M::admits,
            is_full: M::is_full,
            usage: M::usage,
            may_be_costly: M::may_be_costly,
            cost: M::cost,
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

    /// Enables [`StoreHooks`].
    #[doc(hidden)]
    pub const fn with_store_hooks(self) -> Self
    where
        M: StoreHooks,
    {
        Self {
            inspect: M::inspect,
            admit: M::admit,
            permits: M::permits,
            permits_query: M::permits_query,
            apply_from: Some(M::apply_from),
            revision: M::revision,
            skip_revisions: M::skip_revisions,
            output: M::output,
            leader_proposal: M::leader_proposal,
            proposal_warning: M::proposal_warning,
            lease_table: M::lease_table,
            reclaim: M::reclaim,
            is_keep_alive: M::is_keep_alive,
            has_files: M::HAS_FILES,
            use_files: M::use_files,
            checkpoint: M::checkpoint,
            restore: M::restore_checkpoint,
            open_checkpoint: M::open_checkpoint,
            file_needs: M::file_needs,
            file_stats: M::file_stats,
            problem: M::problem,
            prefetch: M::prefetch,
            ..self
        }
    }
}
