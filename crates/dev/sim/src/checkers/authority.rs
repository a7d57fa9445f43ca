//! Checks access control for the one simulated user who has limited permissions.
//!
//! - A command from this user is applied only while the user has permission for every key that the
//!   command refers to. This includes both branches of a transaction, and all keys attached to the
//!   leases that the command refers to.
//! - A read is served only if the user has permission for its keys in the state that the read is
//!   served from.
//!
//! The checker derives the user's permissions from the audit records in the replicated state. It
//! learns which commands the user sent from the user's client, not from the servers. It also
//! computes the required permissions itself, so that it shares no bugs with the servers' code.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_protocol::users::{Access, AdminCommand, AuditRecord, Permission, Scope};
use raftwright_replica::replica::Replica;
use raftwright_store::{
    COUNT, ChangesQuery, Command, Keys, PRINT, PastQuery, Query, Selection, Txn, TxnOp,
};

use super::CheckResult;
use super::applied::is_text_message;
use super::map::{MapModel, selects_key};
use crate::host::observed_store::AppliedCommand;

/// Tracks the commands of the user with limited permissions, and the user's permissions at each log
/// index.
#[derive(Debug, Default)]
pub(super) struct AuthorityChecker {
    pub(super) commands: BTreeSet<Bytes>,
    /// The user's permissions from each log index onward, or `None` while the user does not exist.
    changes: BTreeMap<Index, Option<Rights>>,
    role: Rights,
    /// Whether the user has the role, or `None` if the user does not exist.
    user: Option<bool>,
}

#[derive(Clone, Debug, Default)]
struct Rights(Vec<Permission>);

impl AuthorityChecker {
    /// Updates the permissions from the new audit records that a replica has applied.
    pub(super) fn learn_audit_records(&mut self, replica: &Replica) {
        let last = self.changes.last_key_value().map_or(Index(0), |(index, _)| *index);
        for record in replica.summary().users().audit_records_after(last) {
            self.learn(record);
        }
    }

    /// Checks a command that is applied for the first time. `map` is the state before the command.
    pub(super) fn check_applied_command(
        &self,
        seen: &AppliedCommand,
        map: &MapModel,
    ) -> CheckResult {
        let AppliedCommand { at, command, time_ms, .. } = seen;
        if !self.commands.contains(command) {
            return Ok(());
        }
        if is_text_message(command) {
            return self.check_message(at.index, command);
        }
        let command = Command::decode(command).map_err(|rejection| rejection.to_string())?;
        let keys_of = |lease| map.keys_of_lease(lease, *time_ms);
        if !self.rights_at(at.index)?.allow_command(&command, &keys_of) {
            return Err(format!("{command:?} was applied at entry {at} without permission"));
        }
        Ok(())
    }

    /// Checks that the user was allowed to renew a lease in the state at this log index.
    pub(super) fn check_renewal(&self, at: Index, id: u64, map: &MapModel) -> CheckResult {
        if !self.rights_at(at)?.allow_lease(id, &|id| map.keys_of_lease_at(id, at)) {
            return Err(format!("lease {id} was renewed at entry {at} without permission"));
        }
        Ok(())
    }

    /// Checks that the user was allowed to append a message at this log index.
    pub(super) fn check_message(&self, at: Index, text: &Bytes) -> CheckResult {
        let rights = self.rights_at(at)?;
        let reads = text == COUNT || text == PRINT;
        if !rights.allow_log(Access::Write) || (reads && !rights.allow_log(Access::Read)) {
            return Err(format!("{text:?} was appended at entry {at} without permission"));
        }
        Ok(())
    }

    /// Checks that the user was allowed to run this query on the state at index `applied`.
    pub(super) fn check_read(&self, applied: Index, query: &Query) -> CheckResult {
        let rights = self.rights_at(applied)?;
        let is_allowed = match query {
            Query::Range(range) => rights.allow_keys(Access::Read, &range.keys),
            Query::Events { keys, .. } => rights.allow_keys(Access::Read, keys),
            Query::Count => rights.allow_log(Access::Read),
            // The user with limited rights is never an administrator.
            Query::Past { with_compacted: true, .. } => false,
            Query::Past { query, .. } => match query {
                PastQuery::Changes(ChangesQuery { selection: Selection { keys, .. }, .. })
                | PastQuery::Records(keys, _) => rights.allow_keys(Access::Read, keys),
                _ => true,
            },
            Query::Attributions { with_authors, .. } => !with_authors,
        };
        if !is_allowed {
            return Err(format!("the user read {query:?} at entry {applied} without permission"));
        }
        Ok(())
    }

    /// Returns `true` if the user may read all of `ranges` at the index `since`, or at a later one.
    pub(super) fn may_have_read(&self, since: Index, ranges: &[Keys]) -> bool {
        let later = self.changes.range(since..).filter_map(|(_, rights)| rights.as_ref());
        let allows =
            |rights: &Rights| ranges.iter().all(|keys| rights.allow_keys(Access::Read, keys));
        self.rights_at(since).into_iter().chain(later).any(allows)
    }

    /// Returns `true` if there is a key for which the user lacks this access at this log index.
    pub(super) fn is_restricted(&self, at: Index, access: Access) -> bool {
        !self.rights_at(at).is_ok_and(|rights| rights.allow_keys(access, &Keys::prefix("")))
    }

    /// Returns `true` if the user currently has any permission.
    pub(super) fn has_rights(&self) -> bool {
        self.user == Some(true) && !self.role.0.is_empty()
    }

    fn rights_at(&self, at: Index) -> CheckResult<&Rights> {
        let rights = self.changes.range(..=at).next_back().and_then(|(_, rights)| rights.as_ref());
        rights.ok_or_else(|| {
            format!("a request was served at entry {at}, but its user does not exist")
        })
    }

    fn learn(&mut self, AuditRecord { at, command, .. }: &AuditRecord) {
        match command {
            AdminCommand::SetRole { permissions, .. } => self.role = Rights(permissions.clone()),
            AdminCommand::ChangeRole { granted, revoked, .. } => {
                self.role.0.retain(|permission| !revoked.contains(permission));
                self.role.0.extend_from_slice(granted);
            }
            AdminCommand::SetUser { roles, .. } => self.user = Some(!roles.is_empty()),
            AdminCommand::RemoveRole { .. } => {
                self.role = Rights::default();
                self.user = self.user.map(|_| false);
            }
            AdminCommand::RemoveUser { .. } => self.user = None,
            AdminCommand::Note(_)
            | AdminCommand::SetPassword { .. }
            | AdminCommand::SetAuthEnabled(_) => {}
            // The audit log records the results of these commands instead.
            AdminCommand::AddUser { .. }
            | AdminCommand::ChangeUser { .. }
            | AdminCommand::AddRole { .. }
            | AdminCommand::AddTokens(_)
            | AdminCommand::IfUnchanged { .. } => {}
        }
        let rights = |has_role| if has_role { self.role.clone() } else { Rights::default() };
        self.changes.insert(*at, self.user.map(rights));
    }
}

/// A function that returns the keys attached to a lease.
type KeysOfLease<'a> = &'a dyn Fn(u64) -> Vec<Bytes>;

impl Rights {
    fn allow_command(&self, command: &Command, keys_of: KeysOfLease<'_>) -> bool {
        match command {
            Command::Txn(txn) | Command::PutBack { txn, .. } => self.allow_txn(txn, keys_of),
            Command::GrantLease { .. } => true,
            Command::NoteRevert(_) => self.scopes(Access::Write).next().is_some(),
            Command::RenewLeases(ids) => ids.iter().all(|id| self.allow_lease(*id, keys_of)),
            Command::RevokeLease(id) => self.allow_lease(*id, keys_of),
            _ => self.allow_keys(Access::Write, &Keys::prefix("")),
        }
    }

    fn allow_txn(&self, txn: &Txn, keys_of: KeysOfLease<'_>) -> bool {
        let allow_op = |op: &TxnOp| match op {
            TxnOp::Put(key, _) => self.allow_key(Access::Write, key),
            TxnOp::Update { key, lease, .. } => {
                self.allow_key(Access::Write, key)
                    && lease.is_none_or(|id| self.allow_lease(id, keys_of))
            }
            TxnOp::Delete(keys) => self.allow_keys(Access::Write, keys),
            TxnOp::Get(range) => self.allow_keys(Access::Read, &range.keys),
            TxnOp::Txn(txn) => self.allow_txn(txn, keys_of),
        };
        txn.compares.iter().all(|compare| self.allow_key(Access::Read, &compare.key))
            && txn.success.iter().chain(&txn.failure).all(allow_op)
    }

    fn allow_lease(&self, id: u64, keys_of: KeysOfLease<'_>) -> bool {
        keys_of(id).iter().all(|key| self.allow_key(Access::Write, key))
    }

    /// Returns `true` if this access is allowed for every key in the range.
    ///
    /// The lowest forbidden key of a range is either the range's first key or the exclusive end of
    /// a permission, so it is enough to test those keys.
    fn allow_keys(&self, access: Access, keys: &Keys) -> bool {
        let (Keys::One(first) | Keys::Between(first, _) | Keys::From(first)) = keys;
        let ends = self.scopes(access).filter_map(|scope| match scope {
            Scope::Keys(_, end) => end.as_ref(),
            Scope::Log => None,
        });
        ends.chain([first]).all(|key| !selects_key(keys, key) || self.allow_key(access, key))
    }

    fn allow_key(&self, access: Access, key: &Bytes) -> bool {
        self.scopes(access).any(|scope| match scope {
            Scope::Keys(first, end) => first <= key && end.as_ref().is_none_or(|end| key < end),
            Scope::Log => false,
        })
    }

    fn allow_log(&self, access: Access) -> bool {
        self.scopes(access).any(|scope| *scope == Scope::Log)
    }

    fn scopes(&self, access: Access) -> impl Iterator<Item = &Scope> {
        let grants = move |permission: &&Permission| match access {
            Access::Read => permission.read,
            Access::Write => permission.write,
        };
        self.0.iter().filter(grants).map(|permission| &permission.scope)
    }
}
