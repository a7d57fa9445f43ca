//! What a part of the replica may use besides its own state.

use raftwright_core::{Raft, Time};

use super::cluster::peers::Peers;
use super::{Ready, Summary};

/// The arguments that most methods of the replica's parts share. A part can read the core and the
/// state machine's summary, and produce output. It cannot step the core or reach another part.
pub(super) struct Context<'a> {
    pub(super) now: Time,
    pub(super) raft: &'a Raft,
    pub(super) machine: &'a Summary,
    pub(super) peers: &'a mut Peers,
    pub(super) ready: &'a mut Ready,
}

/// Borrows a [`Context`] from a replica. A method could not do this, because it would also borrow the
/// part that the context is passed to.
macro_rules! context {
    ($replica:ident, $now:ident) => {
        &mut $crate::replica::context::Context {
            now: $now,
            raft: &$replica.raft,
            machine: &$replica.machine,
            peers: &mut $replica.peers,
            ready: &mut $replica.ready,
        }
    };
}
pub(super) use context;
