//! Permissions that commands and queries need.

use std::collections::BTreeSet;

use raftwright_server::{Access, Permissions, Scope};

use crate::command::Command;
use crate::command::answer::Query;
use crate::command::txn::{Keys, Op, Txn};
use crate::{COUNT, PRINT, Store};

/// Returns `true` if a user with these permissions may apply the command. Of a transaction, both branches
/// must be allowed, so that an answer never depends on keys that the user may not read.
pub(crate) fn permits(permissions: &Permissions, command: &Command) -> bool {
    match command {
        Command::Message(text) => {
            // The answer to `count` and the lines of both say what the log contains.
            let reads = text == COUNT || text == PRINT;
            permissions.allow(Access::Write, &Scope::Log)
                && (!reads || permissions.allow(Access::Read, &Scope::Log))
        }
        Command::Txn(txn) => permits_txn(permissions, txn),
        // A new lease has no keys. For the others, see `permits_leases`.
        Command::GrantLease { .. } | Command::RenewLeases(_) | Command::RevokeLease(_) => true,
        // They may delete the history of any key, or stop all puts.
        Command::Compact(_) | Command::MarkCompacted(_) | Command::SetAlarm { .. } => {
            permissions.allow(Access::Write, &Scope::all_keys())
        }
        Command::SetFence { .. } | Command::Standby(_) => false,
    }
}

/// Returns `true` if the user may write all keys of the leases that a command renews, revokes or attaches keys to,
/// as in etcd. Otherwise one user could keep or end the lock of another.
pub(crate) fn permits_leases(store: &Store, permissions: &Permissions, command: &Command) -> bool {
    let ids = match command {
        Command::RenewLeases(ids) => ids.iter().copied().collect(),
        Command::RevokeLease(id) => BTreeSet::from([*id]),
        Command::Txn(txn) => leases_of(txn),
        _ => BTreeSet::new(),
    };
    let mut keys = ids.into_iter().filter_map(|id| store.lease(id)).flat_map(|lease| &lease.keys);
    keys.all(|key| permissions.allow(Access::Write, &Scope::key(key)))
}

/// Returns the leases that a transaction may attach keys to.
pub(crate) fn leases_of(txn: &Txn) -> BTreeSet<u64> {
    let leases = |op: &Op| match op {
        Op::Update { lease: Some(lease), .. } => BTreeSet::from([*lease]),
        Op::Txn(txn) => leases_of(txn),
        _ => BTreeSet::new(),
    };
    txn.success.iter().chain(&txn.failure).flat_map(leases).collect()
}

/// Returns `true` if a user with these permissions may run both branches of a transaction.
#[must_use]
pub fn permits_txn(permissions: &Permissions, txn: &Txn) -> bool {
    let allow = |access, keys: &Keys| permissions.allow(access, &keys.scope());
    txn.compares.iter().all(|compare| allow(Access::Read, &compare.keys()))
        && txn.success.iter().chain(&txn.failure).all(|op| match op {
            Op::Put(key, _) | Op::Update { key, .. } => {
                permissions.allow(Access::Write, &Scope::key(key))
            }
            Op::Delete(keys) => allow(Access::Write, keys),
            Op::Get(range) => allow(Access::Read, &range.keys),
            Op::Txn(txn) => permits_txn(permissions, txn),
        })
}

/// Returns `true` if a user with these permissions may ask the query.
pub(crate) fn permits_query(permissions: &Permissions, query: &Query) -> bool {
    let scope = match query {
        Query::Range(range) => range.keys.scope(),
        Query::Events { keys, .. } => keys.scope(),
        Query::Count => Scope::Log,
        Query::Standby | Query::Leases => Scope::all_keys(),
    };
    permissions.allow(Access::Read, &scope)
}

impl Keys {
    /// Returns these keys as the scope of a permission.
    #[must_use]
    pub fn scope(&self) -> Scope {
        match self {
            Self::One(key) => Scope::key(key),
            Self::Between(from, until) => Scope::Keys(from.clone(), Some(until.clone())),
            Self::From(from) => Scope::Keys(from.clone(), None),
        }
    }
}
