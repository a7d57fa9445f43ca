//! The optional parts of a state machine. Each is a trait, which [`StateMachine::EXTENSIONS`] turns on.

use std::io::{self, Read};

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_log::{ListedFile, StateFiles};
use raftwright_protocol::stats::Usage;
use raftwright_protocol::users::{Access, Permissions, Scope};

use super::codec::{encode_response, no_response};
use super::{Codec, FileNeeds, FileStorage, Snapshot, StateMachine};

/// Lets the leader refuse commands for lack of room, and weigh costly ones. Without this trait, all commands are
/// admitted, and only their size counts.
pub trait Admission: StateMachine {
    /// Checks that the command may be appended to the log now. Only the leader calls this; on `Err`
    /// the client receives the reason, and nothing is appended. Limits that depend on one member, such
    /// as its memory, belong here; `apply` may only check limits that are the same on all members.
    /// `ahead` is the encoded size in bytes of all entries that this leader has accepted but not applied.
    /// Must be fast.
    ///
    /// The state may still exceed a limit, by commands that an earlier leader admitted and this one
    /// has not applied yet.
    ///
    /// # Errors
    /// The reason why the command is not admitted.
    fn admits(&self, command: &Self::Command, ahead: u64) -> Result<(), NotAdmitted> {
        let _ = (command, ahead);
        Ok(())
    }

    /// Returns `true` if [`Self::admits`] refuses commands for lack of room. The leader reports this in
    /// its list of members. Must be fast.
    fn is_full(&self) -> bool {
        false
    }

    /// Returns the usage of each part of the state that has a limit, for display.
    fn usage(&self) -> Vec<Usage> {
        Vec::new()
    }

    /// Returns `true` if an encoded command may take long to apply, depending on the state. This is called instead of
    /// [`Self::cost`] while a job uses the state. Must be fast.
    fn may_be_costly(command: &Bytes) -> bool {
        let _ = command;
        false
    }

    /// Estimates the time to apply an encoded command, in units of a small request: about 20 µs, or 4 KiB of its
    /// response. A client with many units in progress waits for other clients. Must be fast.
    fn cost(&self, command: &Bytes) -> u32 {
        let _ = command;
        0
    }
}

/// Reason why a command may not be proposed. Each text tells a person what happened, why, and what
/// to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NotAdmitted {
    /// The state has no room for the command.
    Full(String),
    /// The state may or may not have room: it depends on commands that are not applied yet.
    Undecided(String),
    /// The bytes are not a valid command of this state machine.
    Invalid(String),
}

/// Gives users rights to parts of the state. Without it, a command needs the right to write everything, and a query the
/// right to read everything.
pub trait Authorization: StateMachine {
    /// Returns `true` if a user with these permissions may apply the command.
    fn permits(permissions: &Permissions, command: &Self::Command) -> bool;

    /// Returns `true` if the present state also lets this user apply a command that [`Self::permits`]. This is for
    /// rights that depend on the state, such as those for the keys of a lease. Every member calls it just before
    /// [`StateMachine::apply`], so it must be deterministic.
    fn permits_now(&self, permissions: &Permissions, command: &Self::Command) -> bool {
        let _ = (permissions, command);
        true
    }

    /// Returns `true` if a user with these permissions may ask the encoded query.
    fn permits_query(permissions: &Permissions, query: &[u8]) -> bool;
}

/// Answers the reads of clients in other processes. The program of a member reads the state directly.
pub trait Queries: StateMachine {
    /// Question that a client sends.
    type Query: Codec;
    /// Answer to a query. Bytes that are not a valid query get an empty answer.
    type Answer: Codec;

    /// Answers a query. An error in the query is an answer, too.
    fn query(&self, query: &Self::Query) -> Self::Answer;

    /// Like [`Self::query`], but may leave work that waits for a disk to another thread, so that commands go on. A
    /// server calls only this.
    fn begin_query(&self, query: &Self::Query) -> Answering<Self::Answer> {
        Answering::Done(self.query(query))
    }

    /// Returns the version of the state. It must rise whenever the answer to some query may have
    /// changed. By default this is the index of the last applied entry.
    fn version(&self, applied: Index) -> u64 {
        applied.0
    }

    /// Returns `true` if the answer to `query` may have changed after the version `since`, which is
    /// older than the current one. A read that waits for changes is answered then, or at the end of its
    /// time limit. Must be fast, and return `true` when in doubt.
    fn has_changes(&self, query: &Self::Query, since: u64) -> bool {
        let _ = (query, since);
        true
    }
}

/// The answer to a query, or the work that finds it.
#[derive(derive_more::Debug)]
pub enum Answering<A> {
    /// The answer.
    Done(A),
    /// Answers from a view of the state as it is now. A busy server drops it, and asks again later.
    #[debug("Slow")]
    Slow(Box<dyn FnOnce() -> A + Send>),
}

impl<A: 'static> Answering<A> {
    /// Returns the answer, and does any work for it on this thread.
    pub fn finish(self) -> A {
        match self {
            Self::Done(answer) => answer,
            Self::Slow(work) => work(),
        }
    }

    /// Converts the answer, now or when it is found.
    pub fn map<B>(self, convert: impl FnOnce(A) -> B + Send + 'static) -> Answering<B> {
        match self {
            Self::Done(answer) => Answering::Done(convert(answer)),
            Self::Slow(work) => Answering::Slow(Box::new(|| convert(work()))),
        }
    }
}

/// Background work of a state machine, which no client requests.
pub trait Maintenance: StateMachine {
    /// Returns a command that the leader proposes by itself at this cluster time, such as a compaction. The
    /// decision may depend on the settings of one member. The leader asks again when the command is applied, and
    /// otherwise in each of its steps. Must be fast.
    fn leader_proposal(&self, time_ms: u64) -> Option<Self::Command> {
        let _ = time_ms;
        None
    }

    /// Does a short slice of work that does not change the replicated state, such as freeing memory. Returns `true`
    /// if more work is left. It is called after other work, and several times a second while it returns `true`. A
    /// call is skipped while the program reads the state.
    fn reclaim(&mut self) -> bool {
        false
    }
}

/// The optional traits that a state machine uses, as in `Extensions::NONE.with_queries()`.
// Rust cannot test whether a type implements a trait. So this is a table of the traits' functions, which starts with
// the defaults.
#[derive(derive_more::Debug)]
#[debug("Extensions")]
#[must_use]
pub struct Extensions<M: StateMachine> {
    pub(super) admits: fn(&M, &M::Command, u64) -> Result<(), NotAdmitted>,
    pub(super) is_full: fn(&M) -> bool,
    pub(super) usage: fn(&M) -> Vec<Usage>,
    pub(super) may_be_costly: fn(&Bytes) -> bool,
    pub(super) cost: fn(&M, &Bytes) -> u32,
    pub(super) permits: fn(&Permissions, &M::Command) -> bool,
    pub(super) permits_now: fn(&M, &Permissions, &M::Command) -> bool,
    pub(super) permits_query: fn(&Permissions, &[u8]) -> bool,
    pub(super) query: fn(&M, &Bytes) -> Option<Answering<Bytes>>,
    pub(super) version: fn(&M, Index) -> u64,
    pub(super) has_changes: fn(&M, &Bytes, u64) -> bool,
    pub(super) leader_proposal: fn(&M, u64) -> Option<M::Command>,
    pub(super) reclaim: fn(&mut M) -> bool,
    pub(super) use_files: fn(&mut M, StateFiles),
    /// `None` if the state is captured like any other, without a lock for writing.
    pub(super) checkpoint: Option<Checkpoint<M>>,
    pub(super) restore: Restore<M>,
    pub(super) file_needs: fn(&M) -> FileNeeds,
    pub(super) adds_data: fn(&M::Command) -> bool,
}

type Checkpoint<M> = fn(&mut M) -> io::Result<Box<dyn Snapshot>>;
type Restore<M> = fn(&mut M, &mut dyn Read, Vec<ListedFile>) -> io::Result<()>;

impl<M: StateMachine> Extensions<M> {
    /// None of the traits.
    pub const NONE: Self = Self {
        admits: |_, _, _| Ok(()),
        is_full: |_| false,
        usage: |_| Vec::new(),
        may_be_costly: |_| false,
        cost: |_, _| 0,
        permits: |permissions, _| permissions.allow(Access::Write, &Scope::all_keys()),
        permits_now: |_, _, _| true,
        permits_query: |permissions, _| permissions.allow(Access::Read, &Scope::all_keys()),
        query: |_, _| {
            let reason = "it answers no queries; implement `Queries`, and add `with_queries()` to its `EXTENSIONS`";
            Some(Answering::Done(no_response(reason)))
        },
        version: |_, applied| applied.0,
        has_changes: |_, _, _| true,
        leader_proposal: |_, _| None,
        reclaim: |_| false,
        use_files: |_, _| {},
        checkpoint: None,
        restore: |state, from, files| match files.is_empty() {
            true => state.restore(from),
            false => {
                let what = "it lists files, which this version of the state machine does not use";
                Err(io::Error::new(io::ErrorKind::Unsupported, what))
            }
        },
        file_needs: |_| FileNeeds::default(),
        adds_data: |_| true,
    };

    /// Calls [`Maintenance::reclaim`] if the state machine has it, as a test does between commands.
    pub fn reclaim(&self, machine: &mut M) -> bool {
        (self.reclaim)(machine)
    }

    /// All of the traits but [`FileStorage`].
    pub const fn all() -> Self
    where
        M: Admission + Authorization + Queries + Maintenance,
    {
        Self::NONE.with_admission().with_authorization().with_queries().with_maintenance()
    }

    /// Adds [`Admission`].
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

    /// Adds [`Authorization`].
    pub const fn with_authorization(self) -> Self
    where
        M: Authorization,
    {
        Self {
            permits: M::permits,
            permits_now: M::permits_now,
            permits_query: M::permits_query,
            ..self
        }
    }

    /// Adds [`Queries`].
    pub const fn with_queries(self) -> Self
    where
        M: Queries,
    {
        Self {
            query: |state, query| {
                let query = M::Query::decode(query).ok()?;
                Some(state.begin_query(&query).map(|answer| encode_response(&answer)))
            },
            version: M::version,
            has_changes: |state, query, since| {
                M::Query::decode(query).ok().is_none_or(|query| state.has_changes(&query, since))
            },
            ..self
        }
    }

    /// Adds [`Maintenance`].
    pub const fn with_maintenance(self) -> Self
    where
        M: Maintenance,
    {
        Self { leader_proposal: M::leader_proposal, reclaim: M::reclaim, ..self }
    }

    /// Adds [`FileStorage`].
    pub const fn with_file_storage(self) -> Self
    where
        M: FileStorage,
    {
        Self {
            use_files: M::use_files,
            checkpoint: Some(M::checkpoint),
            restore: M::restore_checkpoint,
            file_needs: M::file_needs,
            adds_data: M::adds_data,
            ..self
        }
    }
}
