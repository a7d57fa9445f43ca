//! [`State`], the state machine that is a plain value.
//!
//! Hand-written snapshots go wrong in ways that show only after a restart: a field is forgotten, or
//! the snapshot shares data with the live state and changes while it is being written. Here the
//! library owns the value, so it can do all of that itself. It creates the state with `Default`,
//! captures it with `Clone`, and checks with `PartialEq` that the encoded bytes decode to the same
//! state. Locks, atomics and channels are not `PartialEq`, so they cannot be part of it.

use std::io::{self, Read};

use super::cloned::{Cloned, digest_of};
use super::{Codec, CodecError, Digest, Entry, Extensions, LiveState, Snapshot, StateMachine};

/// A replicated state that fits in memory, and the commands that change it.
///
/// Every member of the cluster starts from `Default::default()`, and applies the same commands in
/// the same order (section 2 of the Raft paper). The library takes and restores the snapshots.
///
/// ```
/// # use raftwright_replica::{Entry, Json, State};
/// # use serde::{Deserialize, Serialize};
/// #[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
/// struct Counter(u64);
///
/// impl State for Counter {
///     const NAME: &str = "counter";
///     type Codec = Json;
///     type Command = u64;
///     type Response = u64;
///
///     fn apply(&mut self, entry: Entry<u64>) -> u64 {
///         self.0 = self.0.wrapping_add(entry.command);
///         self.0
///     }
/// }
/// ```
///
/// For a snapshot, commands wait while the state is cloned. Another thread then encodes the clone.
/// To make the clone of a large state cheap, put its parts into an `Arc` and change them with
/// `Arc::make_mut`, or use persistent collections.
///
/// Derive the traits instead of implementing them, because the derives reject shared mutable data:
///
/// ```compile_fail,E0369
/// # use std::sync::{Arc, Mutex};
/// #[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
/// struct Counter(Arc<Mutex<u64>>);
/// ```
///
/// ```compile_fail,E0369
/// #[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
/// struct Counter(u64, #[serde(skip)] Option<std::sync::mpsc::Sender<u64>>);
/// ```
pub trait State: Clone + Default + PartialEq + Send + Sync + 'static {
    /// The name of this application: 1 to 64 printable ASCII characters, without spaces.
    ///
    /// A node rejects data and connections that carry a different name, so never change it.
    const NAME: &'static str;

    /// The *commands version* of this release. Raise it whenever a release adds a command, changes
    /// what a command does or returns, or changes the fields of the state. See [`Entry::version`].
    ///
    /// A release that raises the version must not also downgrade this library.
    const VERSION: u32 = 0;

    /// The oldest commands version whose entries this release still applies correctly. Raise it when you
    /// delete the code for older ones. A member that meets an older entry then stops with
    /// its data unchanged, instead of computing a different state.
    const OLDEST_VERSION: u32 = 0;

    /// The optional traits that this state implements: [`Admission`](super::Admission) and
    /// [`Queries`](super::Queries). Such a trait has no effect unless it is also enabled here.
    const EXTENSIONS: Extensions<Self> = Extensions::NONE;

    /// The encoding of the commands, the responses and the state, such as [`Json`](super::Json) or
    /// [`MessagePack`](super::MessagePack). It cannot change once a cluster has data.
    type Codec: Codec<Self::Command> + Codec<Self::Response> + Codec<Self>;
    /// The command that a client sends to change the state.
    type Command;
    /// The response to a command, often a `Result`. The cluster stores it, so that a retried request
    /// receives the same response.
    type Response;

    /// Applies a committed command and returns the response for the client.
    ///
    /// The new state and the response must depend only on the old state and on `entry`. To refuse a
    /// command, say so in the response. A panic stops the member, which applies the entry again when it
    /// restarts.
    fn apply(&mut self, entry: Entry<Self::Command>) -> Self::Response;

    /// Returns the lowest [commands version](Self::VERSION) that knows this command. The default is
    /// 0. The leader rejects the command until the cluster has agreed on that version.
    fn needed_version(command: &Self::Command) -> u32 {
        let _ = command;
        0
    }

    /// Returns the [cluster time](Entry::time_ms), in milliseconds, at which [`Self::wake`] should
    /// be called next, or `None` if no timer is pending. Must be fast.
    ///
    /// This method does not see the commands version, so all releases must compute the same time from
    /// the same state.
    fn next_wake(&self) -> Option<u64> {
        None
    }

    /// Updates the state because the time returned by [`Self::next_wake`] has been reached, for
    /// example to expire leases. Afterwards, `next_wake` must return a later time or `None`.
    ///
    /// All members call this method at the same position in the log, before any later command.
    fn wake(&mut self, entry: Entry<()>) {
        let _ = entry;
    }

    /// Rebuilds the fields that are derived from the others and marked `#[serde(skip)]`, such as an index. It
    /// is called for every state that was decoded. The result must equal the state that was encoded.
    fn rebuild(&mut self) {}

    /// Raises the counters that clients remember, such as fencing tokens, by `amount`.
    ///
    /// A cluster that was restored from a backup may be missing acknowledged writes, and could hand
    /// out the same numbers twice. Each of its members calls this once, before any command or read.
    fn bump_counters(&mut self, amount: u64) {
        let _ = amount;
    }
}

#[deny(
    clippy::missing_trait_methods,
    reason = "a default would run in place of the state's method"
)]
#[diagnostic::do_not_recommend]
impl<S: State> StateMachine for S {
    const NAME: &'static str = <S as State>::NAME;
    const VERSION: u32 = <S as State>::VERSION;
    const OLDEST_VERSION: u32 = <S as State>::OLDEST_VERSION;
    const EXTENSIONS: Extensions<Self> = <S as State>::EXTENSIONS;
    const COMPARES_RESPONSES: bool = true;
    type Codec = <S as State>::Codec;
    type Command = <S as State>::Command;
    type Response = <S as State>::Response;

    fn apply(&mut self, entry: Entry<Self::Command>) -> io::Result<Self::Response> {
        Ok(State::apply(self, entry))
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        self.snapshot_beside(LiveState::default())
    }

    fn snapshot_beside(&self, live: LiveState<Self>) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Cloned::new(self.clone(), live)))
    }

    fn digest(&self) -> Result<Option<Digest>, CodecError> {
        digest_of(self)
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        *self = <S as State>::Codec::read_from(from)?;
        State::rebuild(self);
        Ok(())
    }

    fn needed_version(command: &Self::Command) -> u32 {
        <S as State>::needed_version(command)
    }

    fn next_wake(&self) -> Option<u64> {
        State::next_wake(self)
    }

    fn wake(&mut self, entry: Entry<()>) -> io::Result<()> {
        State::wake(self, entry);
        Ok(())
    }

    fn bump_counters(&mut self, amount: u64) {
        State::bump_counters(self, amount);
    }
}
