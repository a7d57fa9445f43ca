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
fn leases_of(txn: &Txn) -> BTreeSet<u64> {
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

#[cfg(test)]
mod tests {
    use raftwright_server::{Entry, LogId, Output, Permission, StateMachine};

    use super::*;
    use crate::command::compare::{Compare, Test};
    use crate::command::txn::{Range, Txn};

    fn may(read: &str, write: &str, command: impl Into<Command>) -> bool {
        let permission = |text: &str, read, write| {
            let scope = text.parse().expect("a scope");
            Permission { scope, read, write }
        };
        let granted = [permission(read, true, false), permission(write, false, true)];
        permits(&Permissions(granted.to_vec()), &command.into())
    }

    #[test]
    fn a_transaction_needs_permission_for_all_its_keys() {
        assert!(may("a", "b", Txn::put("b", "1")) && !may("b", "a", Txn::put("b", "1")));
        assert!(may("a", "b*", Txn::delete(Keys::prefix("b"))));
        assert!(!may("a", "b", Txn::delete(Keys::prefix("b"))));
        let compare = Compare { key: "c".into(), test: Test::Exists(true) };
        let txn = |get: &'static str| Txn {
            compares: vec![compare.clone()],
            success: vec![Op::Put("b".into(), "1".into())],
            failure: vec![Op::Get(Range::of(Keys::One(get.into())))],
        };
        assert!(may("c*", "b", txn("c")));
        assert!(!may("c", "b", txn("d")) && !may("d*", "b", txn("d")) && !may("c*", "a", txn("c")));
    }

    #[test]
    fn a_lease_needs_permission_for_all_its_keys() {
        let attach = |key: &'static str, lease| {
            let put = Op::Update { key: key.into(), value: Some("".into()), lease: Some(lease) };
            Command::Txn(Txn { success: vec![put], ..Txn::default() })
        };
        let grant = |id| Command::GrantLease { id, ttl_ms: 1000 };
        let mut store = Store::default();
        for command in [grant(1), grant(2), attach("own", 1), attach("other", 2)] {
            let (id, mut output) = (LogId::new(1, 1), Output::default());
            store.apply(Entry::new(id, command.encode(), &mut output)).unwrap();
        }
        let own =
            Permissions(vec![Permission { scope: Scope::key(b"own"), read: true, write: true }]);
        for (lease, is_allowed) in [(1, true), (2, false), (3, true)] {
            let renew = Command::RenewLeases(vec![1, lease]);
            for command in [renew, Command::RevokeLease(lease), attach("own", lease)] {
                assert_eq!(store.permits_now(&own, &command.encode()), is_allowed, "{command:?}");
            }
        }
    }

    #[test]
    fn messages_are_one_range() {
        let message = |text: &'static str| Command::Message(text.into());
        assert!(may("a", "log", message("beer")) && !may("log", "*", message("beer")));
        assert!(!may("a", "log", message("count")) && !may("a", "log", message("print")));
        assert!(may("log", "log", message("count")));
        let log = Permission { scope: Scope::Log, read: true, write: false };
        let log = Permissions(vec![log]);
        assert!(permits_query(&log, &Query::Count));
        let events = Query::Events { keys: Keys::One("log".into()), after: 0, skip: 0 };
        assert!(!permits_query(&log, &events));
    }
}
