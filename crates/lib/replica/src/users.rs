//! The cluster's users, roles and audit log. They are part of the replicated state, so they change
//! only when a committed [`AdminCommand`] is applied.
//!
//! The audit log doubles as the change history: the revision of the users, and whether a user has
//! changed since a token was issued, are both derived from its records.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_protocol::users::{
    AdminCommand, AuditRecord, NAME_BYTES_MAX, Permission, Permissions, ROOT_ROLE, Scope, Tokens,
    User, UserId, UsersView,
};
use raftwright_protocol::wire::{ADMIN_COMMAND_BYTES_MAX, encode_admin_command};
use raftwright_protocol::{CertificateName, Denial, Reason, fill};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Number of audit records that are kept. Like the limits on users and permissions below, it
/// affects the replicated state and must be the same on all members.
const AUDIT_RECORDS_MAX: usize = 10_000;

/// Approximate maximum size of the audit records in one response, in bytes. The response must fit
/// into a single frame.
const LISTED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum number of users. The same limit applies to roles.
const USERS_MAX: usize = 10_000;

/// Maximum number of permissions per role. The same limit applies to roles per user.
const PERMISSIONS_MAX: usize = 1000;

/// Maximum number of auth tokens. A member issues about ten per user within a token's lifetime.
const TOKENS_MAX: usize = 100_000;

/// The users and roles of a cluster, and its most recent audit records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Users {
    view: UsersView,
    /// Each user's name and effective permissions, keyed by the ID that the user connects with.
    /// This index is derived from `view`.
    logins: BTreeMap<UserId, Login>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Login {
    name: String,
    is_root: bool,
    permissions: Permissions,
}

impl Users {
    /// Restores the users from a snapshot.
    pub(crate) fn new(view: UsersView) -> Self {
        let mut users = Self { view, logins: BTreeMap::new() };
        let names: Vec<_> = users.view.users.keys().cloned().collect();
        for name in &names {
            users.update_login(name);
        }
        users
    }

    /// Validates users and roles that were created outside this cluster, for example by etcd, and
    /// builds a `Users` from them.
    ///
    /// # Errors
    /// Fails if a user or role is invalid. The message names it and gives the reason.
    pub fn checked(view: UsersView) -> Result<Self, String> {
        let mut trial = Self::default();
        for (name, role) in &view.roles {
            trial.set_role(name, role).map_err(|why| format!("role {name:?}: {why}"))?;
        }
        for (name, User { number, roles, .. }) in &view.users {
            trial.set_user(*number, name, roles).map_err(|why| format!("user {name:?}: {why}"))?;
        }
        Ok(Self { view, ..trial })
    }

    /// Applies a change to users that were created outside this cluster, before the cluster starts.
    /// It leaves no audit record. The number of a new user is derived from `origin`.
    ///
    /// # Errors
    /// Returns a human-readable reason if the command is rejected.
    pub fn apply_imported(&mut self, origin: u64, command: AdminCommand) -> Result<(), String> {
        let audit_records = mem::take(&mut self.view.audit_records);
        let result = self.apply_one(Index(0), origin, UserId::ROOT, command);
        self.view.audit_records = audit_records;
        result
    }

    /// Returns the users and roles in a form that is safe to send to clients, without password
    /// hashes or tokens.
    ///
    /// The result includes the last `audit_records` audit records, or fewer if they would exceed
    /// about 8 MiB.
    #[must_use]
    pub fn view(&self, audit_records: usize) -> UsersView {
        let UsersView { users, roles, audit_records: all, .. } = &self.view;

        // Take the newest records that fit into the response.
        let mut bytes = 0;
        let mut count = 0;
        for record in all.iter().rev().take(audit_records) {
            bytes += record.user.len() + encode_admin_command(&record.command).len();
            if bytes > LISTED_BYTES_MAX {
                break;
            }
            count += 1;
        }
        let audit_records = all[all.len() - count..].to_vec();

        let mut users = users.clone();
        for user in users.values_mut() {
            user.password_hash.clear();
        }
        fill!(UsersView { users, roles: roles.clone(), audit_records })
    }

    /// Returns the audit records of the log entries after `index`.
    pub fn audit_records_after(&self, index: Index) -> impl Iterator<Item = &AuditRecord> {
        let first = self.view.audit_records.partition_point(|record| record.at <= index);
        self.view.audit_records[first..].iter()
    }

    /// Returns the complete data, including password hashes and token digests. Use this only for
    /// snapshots and to authenticate clients on this server.
    #[must_use]
    pub const fn whole_view(&self) -> &UsersView {
        &self.view
    }

    /// Returns the index of the last log entry that changed users or roles, or 0 if no such change
    /// remains in the audit log.
    #[must_use]
    pub fn last_change(&self) -> Index {
        let is_change = |record: &&AuditRecord| !matches!(record.command, AdminCommand::Note(_));
        self.view.audit_records.iter().rev().find(is_change).map_or(Index(0), |record| record.at)
    }

    /// Returns the auth revision that etcd's API reports. It never decreases. It is always at least
    /// 1, because etcd uses revision 0 for an unauthenticated request.
    #[must_use]
    pub fn revision(&self) -> Index {
        // `Note` records may have pushed every real change out of the audit log, in which case
        // `last_change` falls back to 0.
        let index = self.last_change().max(self.audit_complete_after());
        Index(index.0.saturating_add(self.view.imported_revision).max(1))
    }

    /// Makes [`Self::revision`] continue from that of the system that the users were imported from,
    /// so that the tokens which it has revoked stay revoked.
    pub const fn continue_from_revision(&mut self, revision: u64) {
        self.view.imported_revision = revision;
    }

    /// Returns `true` if `user` may have been created or changed after `revision` (see
    /// [`Self::revision`]), or if authentication has been disabled since then.
    ///
    /// If the audit log no longer reaches back to `revision`, the result is `true`.
    #[must_use]
    pub fn has_changed_after(&self, user: &str, revision: Index) -> bool {
        let is_change = |record: &AuditRecord| match &record.command {
            AdminCommand::SetUser { name, .. } | AdminCommand::SetPassword { name, .. } => {
                name == user
            }
            AdminCommand::SetAuthEnabled(is_on) => !is_on,
            _ => false,
        };
        let Some(index) = revision.0.checked_sub(self.view.imported_revision).map(Index) else {
            return true;
        };
        index < self.audit_complete_after() || self.audit_records_after(index).any(is_change)
    }

    /// Returns an index after which the audit log is complete, meaning that no later record has
    /// been dropped.
    fn audit_complete_after(&self) -> Index {
        let records = &self.view.audit_records;
        if records.len() < AUDIT_RECORDS_MAX { Index(0) } else { records[0].at }
    }

    /// Returns `true` if clients of etcd's API must authenticate.
    #[must_use]
    pub const fn is_auth_enabled(&self) -> bool {
        self.view.auth_enabled_at.is_some()
    }

    /// Authorizes a request. The check passes if the user is root, has the root role, or has
    /// permissions for which `permits` returns `true`. The anonymous user passes while
    /// authentication is disabled.
    ///
    /// # Errors
    /// Returns [`Reason::Denied`] if the check fails.
    pub fn check(
        &self,
        user: UserId,
        permits: impl FnOnce(&Permissions) -> bool,
    ) -> Result<(), Reason> {
        if user.is_root() || (user == UserId::ANONYMOUS && !self.is_auth_enabled()) {
            return Ok(());
        }

        let plain = user.without_stamp();
        let is_revoked = || user != plain && self.is_auth_enabled() && user != self.stamp(plain);
        let denied = |cause, what: &str| Reason::Denied { what: what.into(), cause };
        Err(match self.logins.get(&plain) {
            Some(_) if is_revoked() => denied(
                Denial::TokenRevoked,
                "the auth token was revoked by a change of the password",
            ),
            Some(login) if login.is_root || permits(&login.permissions) => return Ok(()),
            Some(login) => {
                Reason::denied(format!("user {} has no permission for this request", login.name))
            }
            None if user == UserId::ANONYMOUS => {
                denied(Denial::NoLogin, "authentication is required")
            }
            None => Reason::denied("no such user; the user may have been removed"),
        })
    }

    /// Returns the permissions of a user who has passed [`Self::check`], or `None` if that user may
    /// do everything.
    pub(crate) fn limited_permissions(&self, user: UserId) -> Option<&Permissions> {
        let login = self.logins.get(&user.without_stamp())?;
        if login.is_root { None } else { Some(&login.permissions) }
    }

    /// Returns the ID of a user with the [stamp](UserId::with_stamp) of the current password.
    #[must_use]
    pub fn stamp(&self, user: UserId) -> UserId {
        let Some(found) = self.view.users.get(self.name(user)) else { return user };
        // Disabling authentication also revokes all tokens.
        let enabled_at = self.view.auth_enabled_at.map_or(0, |index| index.0);
        user.with_stamp(xxh3_64_with_seed(found.password_hash.as_bytes(), enabled_at) as u32)
    }

    /// Returns a user's name, or a placeholder if the user is anonymous or has been removed.
    #[must_use]
    pub fn name(&self, user: UserId) -> &str {
        match self.logins.get(&user.without_stamp()) {
            Some(login) => &login.name,
            None if user.is_root() => "root",
            None if user == UserId::ANONYMOUS => "(no login)",
            None => "(removed user)",
        }
    }

    /// Returns the name under which the writes of `user` are recorded, if the client has presented
    /// `certificate`. These texts become replicated state, so a change needs a new format version.
    ///
    /// | user | certificate | author |
    /// |---|---|---|
    /// | anonymous | `api` | `api` |
    /// | anonymous | `root` | `root (certificate, no login)` |
    /// | `alice` | `alice` | `alice` |
    /// | `alice` | `api` | `alice (certificate api)` |
    pub(crate) fn author<'a>(
        &'a self,
        user: UserId,
        certificate: Option<&'a CertificateName>,
    ) -> Cow<'a, str> {
        let login = self.name(user);
        let Some(certificate) = certificate else { return login.into() };
        let name = certificate.as_str();
        if user != UserId::ANONYMOUS {
            if CertificateName::new(login).as_ref() == Some(certificate) {
                return login.into();
            }
            return format!("{login} (certificate {name})").into();
        }
        // The name alone must not look like a user, or like one of the texts with parentheses.
        if name == ROOT_ROLE || self.view.users.contains_key(name) || name.contains('(') {
            return format!("{name} (certificate, no login)").into();
        }
        name.into()
    }

    /// Revokes all auth tokens.
    pub(crate) fn revoke_tokens(&mut self) {
        self.view.tokens.clear();
    }

    /// Applies an administrator's command from the log entry at `at`, and adds it to the audit log.
    ///
    /// # Errors
    /// Returns a human-readable reason if the command is rejected. An [`AdminCommand::IfUnchanged`]
    /// is not atomic: the commands before the rejected one stay applied.
    pub(crate) fn apply(
        &mut self,
        at: Index,
        date_ms: u64,
        user: UserId,
        command: AdminCommand,
    ) -> Result<(), String> {
        let AdminCommand::IfUnchanged { since, commands } = command else {
            self.reject_root(&command)?;
            return self.apply_one(at, date_ms, user, command);
        };
        if since != self.last_change() {
            return Err("the users and roles have changed in the meantime".into());
        }
        for command in commands {
            self.apply_one(at, date_ms, user, command)?;
        }
        Ok(())
    }

    /// Rejects a command that would change the built-in `root` user or role. Both exist without
    /// being stored. Only etcd's API distinguishes between a stored and an implicit `root`, and its
    /// commands bypass this check.
    fn reject_root(&self, command: &AdminCommand) -> Result<(), String> {
        let what = match command {
            AdminCommand::SetUser { name, .. } if name == ROOT_ROLE => "user",
            AdminCommand::SetRole { name, .. } if name == ROOT_ROLE => "role",
            AdminCommand::RemoveRole { name }
                if name == ROOT_ROLE && self.view.roles.contains_key(name) =>
            {
                "role"
            }
            _ => return Ok(()),
        };
        Err(format!("the {what} root always exists, and may do everything"))
    }

    /// Applies a single command and appends an audit record for it.
    fn apply_one(
        &mut self,
        at: Index,
        date_ms: u64,
        user: UserId,
        mut command: AdminCommand,
    ) -> Result<(), String> {
        // Look up the name first, because the command may remove the user who sent it.
        let author = self.name(user).to_owned();

        match &mut command {
            AdminCommand::SetUser { name, roles } => {
                self.set_user(UserId::new_number(at.0, date_ms, name), name, roles)?;
            }
            AdminCommand::RemoveUser { name } => {
                self.view.users.remove(name).ok_or_else(|| format!("there is no user {name}"))?;
                self.logins.retain(|_, login| login.name != *name);
            }
            AdminCommand::SetRole { name, permissions } => {
                let before = self.set_role(name, permissions)?;
                command = role_diff(name, &before, permissions).unwrap_or(command);
            }
            AdminCommand::AddUser { .. }
            | AdminCommand::ChangeUser { .. }
            | AdminCommand::AddRole { .. }
            | AdminCommand::ChangeRole { .. } => {
                for command in self.resolve(command)? {
                    self.apply_one(at, date_ms, user, command)?;
                }
                return Ok(());
            }
            AdminCommand::RemoveRole { name } => {
                self.view.roles.remove(name).ok_or_else(|| format!("there is no role {name}"))?;
                self.update_users_with(name);
            }
            AdminCommand::Note(_) => {}
            AdminCommand::SetPassword { name, hash } => {
                let user = self.view.users.get_mut(name);
                let user = user.ok_or_else(|| format!("there is no user {name}"))?;
                if user.password_hash == User::NO_PASSWORD && *hash != User::NO_PASSWORD {
                    return Err(format!(
                        "the user {name} was created with --no-password; delete it and add it again"
                    ));
                }
                let is_creation = user.password_hash.is_empty() && *hash == User::NO_PASSWORD;
                // Move the hash out of the command so that it does not end up in the audit record.
                user.password_hash = mem::take(hash);
                // An audit record would claim that the new user has a password.
                if is_creation {
                    return Ok(());
                }
            }
            AdminCommand::SetAuthEnabled(true) => {
                self.view.auth_enabled_at.get_or_insert(at);
            }
            AdminCommand::SetAuthEnabled(false) => {
                self.view.auth_enabled_at = None;
                self.revoke_tokens();
            }
            AdminCommand::AddTokens(tokens) => {
                self.add_tokens(date_ms, tokens);
                return Ok(());
            }
            AdminCommand::IfUnchanged { .. } => {
                return Err("conditional commands cannot be nested".into());
            }
        }

        let audit_records = &mut self.view.audit_records;
        audit_records.push(AuditRecord::new(at, date_ms, author, command));
        audit_records.drain(..audit_records.len().saturating_sub(AUDIT_RECORDS_MAX));
        Ok(())
    }

    /// Translates a command that is relative to the current state into commands that state the
    /// result. Concurrent relative commands do not overwrite each other, so they need no retries.
    fn resolve(&self, command: AdminCommand) -> Result<Vec<AdminCommand>, String> {
        let UsersView { users, roles, .. } = &self.view;
        Ok(match command {
            AdminCommand::AddUser { name, .. } if users.contains_key(&name) => {
                return Err(format!("the user {name} already exists"));
            }
            AdminCommand::AddUser { name, hash } => {
                let add = AdminCommand::SetUser { name: name.clone(), roles: BTreeSet::new() };
                if hash.is_empty() {
                    vec![add]
                } else {
                    vec![add, AdminCommand::SetPassword { name, hash }]
                }
            }
            AdminCommand::ChangeUser { name, granted, revoked } => {
                let user = users.get(&name).ok_or_else(|| format!("there is no user {name}"))?;
                let mut roles = user.roles.clone();
                for role in revoked {
                    if !roles.remove(&role) {
                        return Err(format!("the user {name} does not have the role {role}"));
                    }
                }
                roles.extend(granted);
                vec![AdminCommand::SetUser { name, roles }]
            }
            AdminCommand::AddRole { name } if roles.contains_key(&name) => {
                return Err(format!("the role {name} already exists"));
            }
            AdminCommand::AddRole { name } => {
                vec![AdminCommand::SetRole { name, permissions: Vec::new() }]
            }
            AdminCommand::ChangeRole { name, granted, revoked } => {
                let role = roles.get(&name).ok_or_else(|| format!("there is no role {name}"))?;
                let present: BTreeSet<_> = role.iter().map(|it| &it.scope).collect();
                if let Some(missing) = revoked.iter().find(|it| !present.contains(&it.scope)) {
                    return Err(format!("the role {name} has no permission for {}", missing.scope));
                }
                let replaced: BTreeSet<_> =
                    granted.iter().chain(&revoked).map(|it| &it.scope).collect();
                let kept = role.iter().filter(|it| !replaced.contains(&it.scope));
                let permissions = kept.chain(&granted).cloned().collect();
                let command = AdminCommand::SetRole { name, permissions };
                // A role must stay small enough to be set in one command.
                if encode_admin_command(&command).len() > ADMIN_COMMAND_BYTES_MAX {
                    return Err("the permissions of a role may take at most 512 KiB".into());
                }
                vec![command]
            }
            absolute => vec![absolute],
        })
    }

    /// Adds tokens or extends their lifetime, and removes those that have expired at `date_ms`.
    fn add_tokens(&mut self, date_ms: u64, added: &Tokens) {
        let tokens = &mut self.view.tokens;
        let mut expired_at = date_ms / 1000;
        if let Some(excess) = (tokens.len() + added.len()).checked_sub(TOKENS_MAX + 1) {
            let mut expiries: Vec<u64> = tokens.values().copied().collect();
            expiries.sort_unstable();
            expired_at = expired_at.max(expiries.get(excess).copied().unwrap_or(u64::MAX));
        }
        tokens.retain(|_, expiry| *expiry > expired_at);
        for (digest, expiry) in added {
            let known = tokens.entry(*digest).or_default();
            *known = (*known).max(*expiry);
        }
    }

    /// Creates a user or replaces an existing user's roles. `number` is only assigned if the user
    /// is new.
    fn set_user(
        &mut self,
        number: u64,
        name: &str,
        roles: &BTreeSet<String>,
    ) -> Result<(), String> {
        check_name("user", name, &self.view.users)?;
        let has_role = |role: &&String| *role == ROOT_ROLE || self.view.roles.contains_key(*role);
        if let Some(unknown) = roles.iter().find(|role| !has_role(role)) {
            return Err(format!("there is no role {unknown}"));
        }
        if roles.len() > PERMISSIONS_MAX {
            return Err(format!("a user has at most {PERMISSIONS_MAX} roles"));
        }
        let user = self.view.users.entry(name.to_owned());
        user.or_insert(fill!(User { number })).roles.clone_from(roles);
        self.update_login(name);
        Ok(())
    }

    /// Creates a role or replaces its permissions. Returns the previous permissions.
    fn set_role(
        &mut self,
        name: &str,
        permissions: &[Permission],
    ) -> Result<Vec<Permission>, String> {
        check_name("role", name, &self.view.roles)?;
        if permissions.len() > PERMISSIONS_MAX {
            return Err(format!("a role has at most {PERMISSIONS_MAX} permissions"));
        }
        let before = self.view.roles.insert(name.to_owned(), permissions.to_vec());
        self.update_users_with(name);
        Ok(before.unwrap_or_default())
    }

    /// Recomputes the permissions of all users that have this role. If the role has been deleted,
    /// it is also removed from those users.
    fn update_users_with(&mut self, role: &str) {
        let has_role = |(_, user): &(&String, &User)| user.roles.contains(role);
        let changed: Vec<String> =
            self.view.users.iter().filter(has_role).map(|(name, _)| name.clone()).collect();
        for name in changed {
            if !self.view.roles.contains_key(role)
                && let Some(user) = self.view.users.get_mut(&name)
            {
                user.roles.remove(role);
            }
            self.update_login(&name);
        }
    }

    /// Recomputes a user's effective permissions from the user's roles.
    fn update_login(&mut self, name: &str) {
        let Some(user) = self.view.users.get(name) else { return };
        let granted = user.roles.iter().filter_map(|role| self.view.roles.get(role));
        let login = Login {
            name: name.to_owned(),
            is_root: user.roles.contains(ROOT_ROLE),
            permissions: granted.flatten().cloned().collect(),
        };
        self.logins.insert(user.id(name), login);
    }
}

/// Describes a role update as the permissions that were granted and revoked, for the audit log.
/// Returns `None` unless this diff is shorter than the new list of permissions.
fn role_diff(name: &str, before: &[Permission], now: &[Permission]) -> Option<AdminCommand> {
    // The keys are slices of the buffer that holds the whole command. Copy them so that the audit
    // record does not keep that buffer alive.
    let copy = |permission: &&Permission| {
        let copy = |key: &Bytes| Bytes::copy_from_slice(key);
        let scope = match &permission.scope {
            Scope::Keys(first, end) => Scope::Keys(copy(first), end.as_ref().map(copy)),
            Scope::Log => Scope::Log,
        };
        Permission { scope, ..**permission }
    };
    let [old, new] = [before, now].map(BTreeSet::from_iter);
    let granted: Vec<_> = new.difference(&old).map(copy).collect();
    let revoked: Vec<_> = old.difference(&new).map(copy).collect();
    let is_shorter = granted.len() + revoked.len() < now.len();
    is_shorter.then(|| AdminCommand::ChangeRole { name: name.into(), granted, revoked })
}

/// Validates the name of a user or role that is being created or updated, and checks that there is
/// room for it among the `known` names. `what` is `"user"` or `"role"`.
fn check_name<T>(what: &str, name: &str, known: &BTreeMap<String, T>) -> Result<(), String> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(format!("the name of a {what} has 1 to {NAME_BYTES_MAX} bytes"));
    }
    if name.contains(char::is_control) {
        return Err(format!("the name of a {what} has no control characters"));
    }
    if known.len() >= USERS_MAX && !known.contains_key(name) {
        return Err(format!(
            "cannot add a {what}: the limit of {USERS_MAX} {what}s has been reached"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_rebuilt_from_the_view_in_a_snapshot() {
        let mut users = Users::default();
        let roles = [ROOT_ROLE.into()].into();
        let set_user = AdminCommand::SetUser { name: "alice".into(), roles };
        for command in [set_user, AdminCommand::SetAuthEnabled(true)] {
            users.apply(Index(1), 0, UserId::ROOT, command).unwrap();
        }
        assert_eq!(Users::new(users.whole_view().clone()), users);
    }

    #[test]
    fn a_stamp_is_invalidated_by_a_change_of_password_or_authentication() {
        check_stamps_of("a");
        check_stamps_of("cert:a");
    }

    fn check_stamps_of(name: &str) {
        let mut users = Users::default();
        let set_password =
            |hash: &str| AdminCommand::SetPassword { name: name.into(), hash: hash.into() };
        let add = AdminCommand::AddUser { name: name.into(), hash: "first".into() };
        for command in [add, AdminCommand::SetAuthEnabled(true)] {
            users.apply(Index(1), 0, UserId::ROOT, command).unwrap();
        }
        let plain = users.view.users[name].id(name);
        let stamped = users.stamp(plain);
        assert_eq!((stamped.without_stamp(), users.name(stamped)), (plain, name));

        let after = |commands: Vec<AdminCommand>| {
            let mut users = users.clone();
            for command in commands {
                users.apply(Index(2), 0, UserId::ROOT, command).unwrap();
            }
            assert_eq!(users.check(plain, |_| true), Ok(()));
            users.check(stamped, |_| true)
        };
        let what = "the auth token was revoked by a change of the password".into();
        let revoked = Err(Reason::Denied { what, cause: Denial::TokenRevoked });
        assert_eq!(after(vec![set_password("first")]), Ok(()));
        assert_eq!(after(vec![set_password("second")]), revoked);
        assert_eq!(after(vec![AdminCommand::SetAuthEnabled(false)]), Ok(()));
        assert_eq!(after([false, true].map(AdminCommand::SetAuthEnabled).into()), revoked);
    }

    #[test]
    fn an_empty_hash_can_be_replaced_but_the_no_password_marker_cannot() {
        for (first, last) in [("", "new"), (User::NO_PASSWORD, User::NO_PASSWORD)] {
            let mut users = Users::default();
            let add = AdminCommand::AddUser { name: "a".into(), hash: first.into() };
            users.apply(Index(1), 0, UserId::ROOT, add).unwrap();
            assert_eq!(users.view.audit_records.len(), 1);
            let set = AdminCommand::SetPassword { name: "a".into(), hash: "new".into() };
            assert_eq!(users.apply(Index(2), 0, UserId::ROOT, set).is_ok(), first.is_empty());
            assert_eq!(users.view.users["a"].password_hash, last);
        }
    }

    #[test]
    fn at_the_limit_only_existing_names_can_be_changed() {
        let known = BTreeMap::from_iter((0..USERS_MAX).map(|number| (number.to_string(), ())));
        assert_eq!(check_name("user", "7", &known), Ok(()));
        assert!(check_name("user", "new", &known).unwrap_err().contains("limit"));
    }

    #[test]
    fn a_user_counts_as_changed_if_the_records_since_a_revision_are_gone() {
        let mut users = Users::default();
        let set_user = AdminCommand::SetUser { name: "alice".into(), roles: BTreeSet::new() };
        users.apply(Index(5), 0, UserId::ROOT, set_user).unwrap();
        assert_eq!(users.revision(), Index(5));
        assert!(users.has_changed_after("alice", Index(4)));
        assert!(!users.has_changed_after("alice", Index(5)));
        assert!(!users.has_changed_after("bob", Index(4)));

        let mut imported = users.clone();
        imported.continue_from_revision(100);
        assert_eq!(imported.revision(), Index(105));
        assert!(imported.has_changed_after("bob", Index(99)));
        assert!(!imported.has_changed_after("bob", Index(100)));
        assert!(imported.has_changed_after("alice", Index(100)));

        for at in (6..).take(AUDIT_RECORDS_MAX) {
            users.apply(Index(at), 0, UserId::ROOT, AdminCommand::Note("a note".into())).unwrap();
        }
        assert!(users.has_changed_after("alice", Index(4)));
        assert!(!users.has_changed_after("alice", users.revision()));
    }

    /// During a rolling upgrade, members of two versions apply the same log, so these limits may
    /// only change together with the format version.
    #[test]
    fn limits_that_must_match_on_all_members_are_unchanged() {
        assert_eq!((AUDIT_RECORDS_MAX, USERS_MAX, PERMISSIONS_MAX), (10_000, 10_000, 1000));
        assert_eq!((NAME_BYTES_MAX, TOKENS_MAX), (256, 100_000));
    }
}
