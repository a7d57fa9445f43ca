//! Authorizes client requests, and applies the commands that manage users and roles.

use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_protocol::payload::EntryTime;
use raftwright_protocol::session::SessionPosition;
use raftwright_protocol::users::{Access, AdminCommand};
use raftwright_protocol::wire::{RESPONSE_BYTES_MAX, encode_users};
use raftwright_protocol::{Allowed, Answer, Reason, Request, UserId};

use super::{Halt, Machine, Origin, Replica};
use crate::users::Users;

impl Replica {
    /// Checks that the user is allowed to make this request. Skips the check if the request will be
    /// forwarded, because the leader checks it then.
    ///
    /// A read is checked later, against the state that answers it. A write is checked here and
    /// again when it is applied.
    pub(super) fn check_user(&self, origin: &Origin, request: &Request) -> Result<(), Reason> {
        let rules = request.rules();
        if origin.user.is_root() || !(rules.is_local || self.raft.is_leader()) {
            return Ok(());
        }
        // A new leader may not know the latest users yet.
        if self.raft.is_leader() && !self.is_current() {
            return Err(Reason::LeaderNotReady);
        }
        let users = &self.machine.users;
        match rules.allowed {
            Allowed::Administrators => self.machine.check_administrator(origin.user),
            Allowed::Users => users.check(origin.user, |_| true),
            Allowed::Writers => {
                users.check(origin.user, |granted| !granted.scopes(Access::Write).is_empty())
            }
            Allowed::Command(command) => self.machine.permits_proposal(origin.user, command),
            Allowed::Query => Ok(()),
        }
    }

    /// Queues an audit record for an administrative change, attributed to the user of the request.
    pub(super) fn audit(&mut self, origin: Origin, what: String) {
        let origin = Origin { user: origin.user, ..Origin::NOBODY };
        self.queue_admin(origin, SessionPosition::NONE, &AdminCommand::Note(what));
    }

    /// Replies with the users, the roles and up to `audit_records` of the most recent audit
    /// records.
    pub(super) fn list_users(&mut self, origin: Origin, audit_records: u32) -> Result<(), Reason> {
        let view = self.machine.users().view(audit_records as usize);
        let size = encode_users(&view).len();
        if size > RESPONSE_BYTES_MAX {
            // An oversized frame would make the receiver close the connection, even if the receiver
            // is another member.
            let what = format!(
                "the list of users and roles is {size} bytes, above the response limit of \
                 {RESPONSE_BYTES_MAX} bytes; remove some roles"
            );
            return Err(Reason::Invalid(what));
        }
        self.ready.reply(origin, Answer::Users(Box::new(view)));
        Ok(())
    }
}

impl Machine {
    /// Returns the users and roles.
    #[must_use]
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Sets the initial users and roles of a new cluster.
    #[must_use]
    pub fn with_users(mut self, users: Users) -> Self {
        self.users = Arc::new(users);
        self
    }

    /// Checks that a user may propose a command.
    pub(super) fn permits_proposal(&self, user: UserId, command: &Bytes) -> Result<(), Reason> {
        self.users.check(user, |permissions| self.apply.permits_proposal(permissions, command))
    }

    /// Checks that a user may apply a command to the current state. Acquires the state's read lock.
    pub(super) fn permits_now(&self, user: UserId, command: &Bytes) -> Result<(), Reason> {
        self.users.check(user, |permissions| self.apply.permits_now(permissions, command))
    }

    /// Checks that a user may run a query.
    pub(super) fn permits_query(&self, user: UserId, query: &[u8]) -> Result<(), Reason> {
        self.users.check(user, |permissions| self.apply.permits_query(permissions, query))
    }

    /// Checks that a user may administer the cluster.
    pub(super) fn check_administrator(&self, user: UserId) -> Result<(), Reason> {
        // No individual permission is enough. Only root and users with the role `root` pass.
        self.users.check(user, |_| false)
    }

    /// Modifies the users and publishes the change immediately, so that the application never reads
    /// newer data with older permissions.
    pub(super) fn change_users<T>(&mut self, change: impl FnOnce(&mut Users) -> T) -> T {
        let result = change(Arc::make_mut(&mut self.users));
        self.apply.set_users(&self.users);
        result
    }

    /// Applies an administrative entry, which either changes the users and roles or only adds an
    /// audit record.
    pub(super) fn apply_admin_command(
        &mut self,
        at: LogId,
        time: EntryTime,
        position: SessionPosition,
        user: UserId,
        command: AdminCommand,
    ) -> Result<Option<Answer>, Halt> {
        self.advance_time(time.cluster_ms);
        let change = |machine: &mut Self| {
            machine.change_users(|users| users.apply(at.index, time.date_ms, user, command))
        };
        if position.session == 0 {
            // Session 0 marks an audit record that the leader proposed itself. No client waits for
            // a response.
            let _noted = change(self);
            return Ok(None);
        }
        let answer = self.apply_once(at, position, None, |machine| {
            if let Err(reason) = machine.check_administrator(user) {
                return Ok(Err(reason));
            }
            // The response is empty on success, and contains the error message on failure.
            let response = change(machine).err().unwrap_or_default();
            Ok(Ok(response.into()))
        });
        answer.map(Some)
    }
}
