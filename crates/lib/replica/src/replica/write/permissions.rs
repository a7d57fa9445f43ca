//! Authorizes client requests, and applies the commands that manage users and roles.

use std::sync::Arc;

use raftwright_core::LogId;
use raftwright_protocol::payload::EntryTime;
use raftwright_protocol::session::SessionPosition;
use raftwright_protocol::users::{Access, AdminCommand};
use raftwright_protocol::wire::{RESPONSE_BYTES_MAX, encode_users};
use raftwright_protocol::{Allowed, Answer, Reason, Request, UserId};

use crate::replica::{Halt, Machine, Origin, Replica};
use crate::users::Users;

impl Replica {
    /// Checks that the user is allowed to make this request. Skips the check if the request will be
    /// forwarded, because the leader checks it then.
    ///
    /// A read is checked later, against the state that answers it. A write is checked here and
    /// again when it is applied.
    pub(crate) fn check_user(&self, origin: &Origin, request: &Request) -> Result<(), Reason> {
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
            Allowed::Command(command) => {
                users.check(origin.user, |_| self.machine.inspect(origin, command).is_permitted)
            }
            Allowed::Query => Ok(()),
        }
    }

    /// Queues an audit record for an administrative change, attributed to the user of the request.
    pub(crate) fn audit(&mut self, origin: Origin, what: String) {
        let origin = Origin { user: origin.user, ..Origin::NOBODY };
        self.queue_admin(origin, None, &AdminCommand::Note(what));
    }

    /// Replies with the users, the roles and up to `audit_records` of the most recent audit
    /// records.
    pub(crate) fn list_users(&mut self, origin: Origin, audit_records: u32) -> Result<(), Reason> {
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
    /// Sets the initial users and roles of a new cluster.
    #[must_use]
    pub fn with_users(mut self, users: Users) -> Self {
        self.summary.users = Arc::new(users);
        self
    }

    /// Modifies the users and publishes the change immediately, so that the application never reads
    /// newer data with older permissions.
    pub(crate) fn change_users<T>(&mut self, change: impl FnOnce(&mut Users) -> T) -> T {
        let result = change(Arc::make_mut(&mut self.summary.users));
        self.apply.set_users(&self.users);
        result
    }

    /// Applies an administrative entry, which either changes the users and roles or only adds an
    /// audit record.
    pub(crate) fn apply_admin_command(
        &mut self,
        at: LogId,
        time: EntryTime,
        position: Option<SessionPosition>,
        user: UserId,
        command: AdminCommand,
    ) -> Result<Option<Answer>, Halt> {
        self.advance_time(time.cluster_ms);
        let change = |machine: &mut Self| {
            machine.change_users(|users| users.apply(at.index, time.date_ms, user, command))
        };
        let Some(position) = position else {
            // This is an audit record that the leader proposed itself. No client waits for a response.
            let _noted = change(self);
            return Ok(None);
        };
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
