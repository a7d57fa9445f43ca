//! **Authority**: a command of a user with limited rights is applied only while the user has them, and
//! such a user reads only a state in which this is allowed.
//!
//! The rights follow from the audit records in the replicated state. Which commands the user
//! sent is known from the user's client, not from the servers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_protocol::users::{AdminCommand, AuditRecord};
use raftwright_server::replica::Replica;

use super::CheckResult;

/// Commands of the user with limited rights, and the rights at each entry.
#[derive(Debug, Default)]
pub(super) struct AuthorityChecker {
    pub(super) commands: BTreeSet<Bytes>,
    /// Index from which on the user has the right, or does not have it any more.
    changes: BTreeMap<Index, bool>,
    /// `true` if the role allows everything, `None` if it does not exist.
    role: Option<bool>,
    /// `true` if the user has the role, `None` if there is no such user.
    user: Option<bool>,
}

impl AuthorityChecker {
    /// Learns the audit records that a replica has applied.
    pub(super) fn learn_audit_records(&mut self, replica: &Replica) {
        let last = self.changes.last_key_value().map_or(Index(0), |(index, _)| *index);
        for record in replica.machine().users().audit_records_after(last) {
            self.learn(record);
        }
    }

    fn learn(&mut self, AuditRecord { at, command, .. }: &AuditRecord) {
        match command {
            AdminCommand::SetRole { permissions, .. } => self.role = Some(!permissions.is_empty()),
            AdminCommand::SetUser { roles, .. } => self.user = Some(!roles.is_empty()),
            AdminCommand::RemoveRole { .. } => {
                self.role = None;
                self.user = self.user.map(|_| false);
            }
            AdminCommand::RemoveUser { .. } => self.user = None,
            // The role has all permissions or none, so only an empty change is recorded in this way.
            AdminCommand::ChangeRole { .. }
            | AdminCommand::Note(_)
            | AdminCommand::SetPassword { .. }
            | AdminCommand::RequireLogins { .. }
            | AdminCommand::RevokeTokens
            | AdminCommand::SetTokenKey(_)
            | AdminCommand::IfUnchanged { .. } => {}
        }
        self.changes.insert(*at, self.role == Some(true) && self.user == Some(true));
    }

    fn is_allowed(&self, at: Index) -> bool {
        self.changes.range(..=at).next_back().is_some_and(|(_, is_allowed)| *is_allowed)
    }

    /// Checks a command that a state machine applied.
    pub(super) fn check_applied_command(&self, at: Index, command: &Bytes) -> CheckResult {
        if self.commands.contains(command) && !self.is_allowed(at) {
            return Err(format!("the user had no permission at entry {at}: {command:?}"));
        }
        Ok(())
    }

    /// Checks that the user could read the state at this entry.
    pub(super) fn check_read(&self, applied: Index) -> CheckResult {
        match self.is_allowed(applied) {
            true => Ok(()),
            false => Err(format!("the user read at entry {applied}, without permission")),
        }
    }
}
