//! Lets a leader renew leases without the log and without the state machine.
//!
//! A client gives up its lease if a renewal takes longer than the TTL. Renewals therefore must not
//! queue behind a slow command or a slow disk. The state machine shares its [`LeaseTable`] with the
//! event loop, which uses it even while a command is being applied.

use bytes::Bytes;
use raftwright_core::Term;
use raftwright_protocol::users::Permissions;

/// The leases of a state machine. All methods must be fast, and must not wait for `apply`.
pub trait LeaseTable: Send + Sync {
    /// Answers a write without a session from memory, or returns `None` to have it logged. This must
    /// not change the replicated state, and may be called several times for one write.
    ///
    /// The response is sent once a quorum has confirmed the leader, as for a read.
    fn respond(&self, request: LeaseRequest<'_>) -> Option<LeaseResponse>;

    /// Returns the lease that an encoded command revokes, if any.
    fn revoked_by(&self, command: &Bytes) -> Option<u64>;
}

/// A write without a session, as the leader sees it.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRequest<'a> {
    /// The encoded command.
    pub command: &'a Bytes,
    /// The user's permissions, if they are limited. The table must check whatever
    /// [`StoreHooks::permits`](super::StoreHooks::permits) would.
    pub permissions: Option<&'a Permissions>,
    /// The leader's term.
    pub term: Term,
    /// The cluster time at which the write arrived. It is never earlier than that of the last
    /// [`StoreHooks::leader_proposal`](super::StoreHooks::leader_proposal).
    pub time_ms: u64,
    /// The revision of the state before the commands that are being applied.
    pub revision: u64,
}

/// The result of [`LeaseTable::respond`].
#[derive(Debug)]
pub struct LeaseResponse {
    /// The encoded response.
    pub response: Bytes,
    /// The leases that were renewed, if only their revocation could make the response wrong. If this
    /// is `None`, the leader first applies all committed entries, and then asks again.
    pub renewed: Option<Vec<u64>>,
}
