//! Authorization: checks whether a user's permissions allow a command or a query.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftwright_replica::{Access, Permissions, Scope};

use crate::command::Command;
use crate::command::answer::Query;
use crate::command::txn::{Keys, Txn, TxnOp};
use crate::{COUNT, Leases, PRINT, Store};

/// Returns `true` if a user with these permissions may run the command.
///
/// Both branches of a transaction must be allowed, so that the response never depends on keys that
/// the user may not read.
pub(crate) fn permits(permissions: &Permissions, command: &Command) -> bool {
    match command {
        Command::Message(text) => {
            // `count` and `print` reveal the contents of the message log, so they also need read
            // access.
            let reads = text == COUNT || text == PRINT;
            permissions.allow(Access::Write, &Scope::Log)
                && (!reads || permissions.allow(Access::Read, &Scope::Log))
        }
        // An empty range has no effect. Logs may have such ranges outside the user's permissions,
        // and all members must apply them alike.
        Command::Txn(txn) | Command::PutBack { txn, .. } => txn.all_accesses(&|access, keys| {
            keys.is_empty() || permissions.allow(access, &keys.scope())
        }),
        // A new lease has no keys. Renewals and revocations are checked in `permits_leases`.
        Command::GrantLease { .. }
        | Command::RenewLeases(_)
        | Command::RevokeLease(_)
        | Command::TimeToLive(_)
        | Command::GrantFixedLease { .. }
        | Command::RenewFixedLeases(_) => true,
        // These commands can delete the history of any key, or block all puts.
        Command::DiscardHistory(_) | Command::Compact(_) | Command::SetAlarm { .. } => {
            permissions.allow(Access::Write, &Scope::all_keys())
        }
        // A note cannot move the plan of someone else's revert.
        Command::NoteRevert(_) => !permissions.scopes(Access::Write).is_empty(),
        Command::SetFence { .. } | Command::ExpireLeases(_) => false,
    }
}

/// Returns `true` if the user may write every key of the leases that the command renews, revokes or
/// attaches keys to.
///
/// etcd has the same rule. Without it, one user could extend or release another user's lock.
#[must_use]
pub fn permits_leases(store: &Store, permissions: &Permissions, command: &Command) -> bool {
    let ids = match command {
        Command::RenewLeases(ids) | Command::RenewFixedLeases(ids) => ids.iter().copied().collect(),
        Command::RevokeLease(id) => BTreeSet::from([*id]),
        Command::Txn(txn) | Command::PutBack { txn, .. } => leases_of(txn),
        _ => BTreeSet::new(),
    };
    let leases = store.leases();
    let mut keys = ids.into_iter().filter_map(|id| leases.get(id)).flat_map(|lease| &lease.keys);
    keys.all(|key| permissions.allow(Access::Write, &Scope::key(key)))
}

/// Like [`permits_leases`] for a renewal, but fast enough for the leader's event loop. Returns
/// `false` if too many keys would have to be checked one by one.
pub(crate) fn clearly_permits_renewal(leases: &Leases, user: &Permissions, ids: &[u64]) -> bool {
    const CHECKED_KEYS_MAX: usize = 256;
    let allows = |key: &Bytes| user.allow(Access::Write, &Scope::key(key));
    let allows_span = |keys: &BTreeSet<Bytes>| {
        let Some((first, last)) = keys.first().zip(keys.last()) else { return true };
        let before_last = Scope::Keys(first.clone(), Some(last.clone()));
        allows(last) && (first == last || user.allow(Access::Write, &before_last))
    };
    let sets = ids.iter().filter_map(|id| Some(&leases.get(*id)?.keys));
    let mut keys = sets.filter(|keys| !allows_span(keys)).flatten();
    keys.by_ref().take(CHECKED_KEYS_MAX).all(allows) && keys.next().is_none()
}

/// Returns the IDs of the leases to which a transaction may attach keys, in either branch.
pub(crate) fn leases_of(txn: &Txn) -> BTreeSet<u64> {
    let mut ids = BTreeSet::new();
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            TxnOp::Update { lease: Some(id), .. } => {
                ids.insert(*id);
            }
            TxnOp::Txn(nested) => ids.extend(leases_of(nested)),
            _ => {}
        }
    }
    ids
}

/// Returns `true` if a user with these permissions may run both branches of a transaction.
#[must_use]
pub fn permits_txn(permissions: &Permissions, txn: &Txn) -> bool {
    txn.all_accesses(&|access, keys| permissions.allow(access, &keys.scope()))
}

impl Txn {
    /// Returns `true` if `allow` accepts the keys of each compare and operation, in all branches.
    pub fn all_accesses(&self, allow: &impl Fn(Access, &Keys) -> bool) -> bool {
        self.compares.iter().all(|compare| allow(Access::Read, &compare.keys()))
            && self.success.iter().chain(&self.failure).all(|op| match op {
                TxnOp::Put(key, _) | TxnOp::Update { key, .. } => {
                    allow(Access::Write, &Keys::One(key.clone()))
                }
                TxnOp::Delete(keys) => allow(Access::Write, keys),
                TxnOp::Get(range) => allow(Access::Read, &range.keys),
                TxnOp::Txn(txn) => txn.all_accesses(allow),
            })
    }
}

/// Returns `true` if a user with these permissions may run the query.
pub(crate) fn permits_query(permissions: &Permissions, query: &Query) -> bool {
    let scope = match query {
        Query::Range(range) => range.keys.scope(),
        Query::Events { keys, .. } => keys.scope(),
        Query::Count => Scope::Log,
        // Administrators are not checked here. Any user can find out when revisions are created by
        // polling, so the dates are no secret.
        Query::Attributions { with_authors, .. } => return !with_authors,
        Query::Past { with_compacted: true, .. } => return false,
        Query::Past { query, .. } => match query.keys() {
            Some(keys) => keys.scope(),
            None => return true,
        },
    };
    permissions.allow(Access::Read, &scope)
}

impl Keys {
    /// Converts these keys to the scope of a permission.
    #[must_use]
    pub fn scope(&self) -> Scope {
        match self {
            Self::One(key) => Scope::key(key),
            Self::Between(from, until) => Scope::Keys(from.clone(), Some(until.clone())),
            Self::From(from) => Scope::Keys(from.clone(), None),
        }
    }
}
