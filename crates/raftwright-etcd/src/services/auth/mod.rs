//! The Auth service: authentication, users and roles. These are the same users and roles that
//! `raft auth user` and `raft auth role` manage.
//!
//! Changes use optimistic concurrency control. A handler reads the current users, validates the
//! request against them, and builds a list of commands (a [`Plan`]). The cluster applies the
//! commands only if the users have not changed in the meantime. Otherwise the handler starts over.

pub(crate) mod jwt;
pub(crate) mod login;
mod without_quorum;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use raftwright::users::{AdminCommand, Permission, Permissions, ROOT_ROLE, User, Users, UsersView};
use raftwright_protocol::{Consistency, UserId};

use crate::convert::{message_of, permission_of, scope_of};
use crate::message::Message;
use crate::messages::auth_permission::Type;
use crate::messages::{
    AuthNameRequest, AuthPasswordRequest, AuthPermission, AuthResponse, AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest, AuthRoleRequest, AuthRoleRevokePermissionRequest,
    AuthRolesResponse, AuthStatusResponse, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthUserListResponse, AuthUserRevokeRoleRequest, AuthenticateResponse, ResponseHeader,
};
use crate::method::Method;
use crate::password;
use crate::services::{Etcd, decode, encode};
use crate::status::{Code, Status};

/// The commands that carry out a request, or the error with which the request is rejected.
type Plan = Result<Vec<AdminCommand>, Status>;

/// Verifies passwords, and reads and changes users and roles, on behalf of one caller.
pub(crate) struct AuthService<'a> {
    pub(crate) etcd: &'a Etcd,
}

impl AuthService<'_> {
    pub(super) async fn call(&self, method: Method, request: Bytes) -> Result<Message, Status> {
        match method {
            Method::Authenticate => self.authenticate(decode(request)?).await,
            Method::AuthStatus
            | Method::UserList
            | Method::UserGet
            | Method::RoleList
            | Method::RoleGet => self.read_users(method, request).await,
            _ => self.change_users(method, request).await,
        }
    }

    /// Reads the users linearizably, and returns them with a response header.
    async fn newest_users(&self) -> Result<(Arc<Users>, Option<ResponseHeader>), Status> {
        let revision = self.etcd.history_bounds(Consistency::Linearizable).await?.newest;
        Ok((self.etcd.node.users(), self.etcd.header(revision).await?))
    }

    /// Verifies a user name and password, and issues a token.
    async fn authenticate(&self, request: AuthPasswordRequest) -> Result<Message, Status> {
        if let Some(response) = self.etcd.log_in_without_quorum(&request).await? {
            return Ok(encode(&response));
        }
        let (users, header) = self.ensure_token_key().await?;
        let AuthPasswordRequest { name, password, .. } = request;
        let hash = users.whole_view().users.get(&name).map(|user| user.password_hash.clone());
        // Keep the name out of the error, which is logged. It could be a password that was typed
        // into the wrong field.
        let wrong = || {
            invalid("authentication failed, invalid user ID or password")
                .because("wrong name or password; to set a password: raft auth user passwd NAME")
        };
        if !self.etcd.passwords.verify(password, hash.unwrap_or_default()).await? {
            return Err(wrong());
        }
        // The token is based on the users that were read above. If the user has changed since then,
        // the token is invalid from the start.
        let token = self.etcd.issue_token(users, name).await?.ok_or_else(wrong)?;
        Ok(encode(&AuthenticateResponse { header, token }))
    }

    /// Like [`Self::newest_users`], but first creates a token signing key if the cluster has none.
    ///
    /// Removing a member deletes the key. The next authentication creates a new key, in a log entry
    /// that the removed member never receives.
    async fn ensure_token_key(&self) -> Result<(Arc<Users>, Option<ResponseHeader>), Status> {
        loop {
            let (users, header) = self.newest_users().await?;
            match &users.whole_view().token_key {
                None => return Err(refused("authentication is not enabled")),
                Some(key) if !key.is_empty() => return Ok((users, header)),
                Some(_) => {}
            }
            let commands = vec![AdminCommand::SetTokenKey(new_token_key())];
            let command = AdminCommand::IfUnchanged { since: users.last_change(), commands };
            // This command is rejected if the users changed concurrently, for example because
            // another call set the signing key first. The next iteration checks again whether a key
            // exists.
            let _set = self.etcd.node.as_user(UserId::ROOT).administer(command).await?;
        }
    }

    /// Handles all methods that modify users or roles, or that enable or disable authentication.
    async fn change_users(&self, method: Method, request: Bytes) -> Result<Message, Status> {
        let hash = match password_of(method, request.clone())? {
            (password, _) if !password.is_empty() => self.etcd.passwords.hash(password).await?,
            (_, hashed) if !hashed.is_empty() => password::decode_hash(&hashed)?,
            // An empty hash matches no password, so nobody can authenticate with an empty password.
            _ => String::new(),
        };
        loop {
            let (users, header) = self.newest_users().await?;
            self.etcd.check_not_standby().await?;
            let commands = plan(method, request.clone(), hash.clone(), users.whole_view())?;
            if !commands.is_empty() {
                let since = users.last_change();
                let command = AdminCommand::IfUnchanged { since, commands };
                if let (Err(text), _) = self.etcd.node.administer(command).await? {
                    if self.newest_users().await?.0.last_change() == since {
                        return Err(Status::refusal(Code::InvalidArgument, text));
                    }
                    // Another administrator changed the users first, so plan again.
                    continue;
                }
            }
            return Ok(encode(&AuthResponse { header }));
        }
    }

    /// Handles the read-only methods. Users other than administrators may read only their own user
    /// and their own roles.
    async fn read_users(&self, method: Method, request: Bytes) -> Result<Message, Status> {
        let (users, header) = self.newest_users().await?;
        let view = users.whole_view();
        let caller = self.etcd.node.user();
        // Authorize again, because the read may have revealed a change to the caller's permissions.
        self.etcd.authorize(caller, method)?;
        let check =
            |is_own: bool| users.check(caller, |_| is_own).map_err(Status::permission_denied);
        Ok(match method {
            Method::AuthStatus => encode(&AuthStatusResponse {
                header,
                enabled: view.token_key.is_some(),
                auth_revision: users.revision().0,
            }),
            Method::UserList => {
                let users = view.users.keys().cloned().collect();
                encode(&AuthUserListResponse { header, users })
            }
            Method::RoleList => {
                let roles = view.roles.keys().cloned().collect();
                encode(&AuthRolesResponse { header, roles })
            }
            Method::UserGet => {
                let AuthNameRequest { name } = decode(request)?;
                check(view.users.get(&name).is_some_and(|user| user.id(&name) == caller))?;
                let roles = find_user(view, &name)?.roles.iter().cloned().collect();
                encode(&AuthRolesResponse { header, roles })
            }
            _ => {
                let AuthRoleRequest { role } = decode(request)?;
                let own = view.users.iter().find(|(name, user)| user.id(name) == caller);
                check(own.is_some_and(|(_, user)| user.roles.contains(&role)))?;
                let perm = listed_permissions(view, &role)?;
                encode(&AuthRoleGetResponse { header, perm })
            }
        })
    }
}

fn invalid(text: &str) -> Status {
    Status::new(Code::InvalidArgument, text)
}

fn refused(text: &str) -> Status {
    Status::new(Code::FailedPrecondition, text)
}

fn find_user<'a>(users: &'a UsersView, name: &str) -> Result<&'a User, Status> {
    users.users.get(name).ok_or_else(|| refused("user name not found"))
}

fn find_role<'a>(users: &'a UsersView, name: &str) -> Result<&'a Permissions, Status> {
    users.roles.get(name).ok_or_else(|| refused("role name not found"))
}

/// Rejects the removal of the `root` user or role while authentication is enabled.
fn check_not_root(users: &UsersView, name: &str) -> Result<(), Status> {
    if name == ROOT_ROLE && users.token_key.is_some() {
        let why = "cannot remove root while authentication is enabled; first run: etcdctl auth \
                   disable";
        return Err(invalid("invalid auth management").because(why));
    }
    Ok(())
}

/// Returns a role's permissions, sorted by key. The `root` role has a single permission that covers
/// all keys.
fn listed_permissions(users: &UsersView, role: &str) -> Result<Vec<AuthPermission>, Status> {
    let Permissions(permissions) = find_role(users, role)?;
    if role == ROOT_ROLE {
        return Ok(vec![AuthPermission {
            perm_type: Type::Readwrite.into(),
            key: Bytes::new(),
            range_end: Bytes::from_static(&[0]),
        }]);
    }
    let mut listed: Vec<_> = permissions.iter().filter_map(message_of).collect();
    listed.sort_by(|a, b| (&a.key, &a.range_end).cmp(&(&b.key, &b.range_end)));
    Ok(listed)
}

/// Returns the `password` and `hashed_password` fields of a request that sets a password. Either
/// may be empty, and both are empty for other methods.
pub(crate) fn password_of(method: Method, request: Bytes) -> Result<(String, String), Status> {
    match method {
        Method::UserAdd => {
            let add: AuthUserAddRequest = decode(request)?;
            Ok((add.password, add.hashed_password))
        }
        Method::UserChangePassword => {
            let change: AuthPasswordRequest = decode(request)?;
            Ok((change.password, change.hashed_password))
        }
        _ => Ok(Default::default()),
    }
}

/// Validates a request that changes users or roles, and returns the commands that carry it out.
/// `hash` is the hash of the password in the request, if there is one.
pub(crate) fn plan(method: Method, request: Bytes, hash: String, users: &UsersView) -> Plan {
    match method {
        Method::AuthEnable => require_logins(users),
        Method::AuthDisable if users.token_key.is_none() => Ok(Vec::new()),
        Method::AuthDisable => Ok(vec![AdminCommand::RequireLogins { token_key: None }]),
        Method::UserAdd => add_user(decode(request)?, hash, users),
        Method::UserDelete => {
            let AuthNameRequest { name } = decode(request)?;
            check_not_root(users, &name)?;
            find_user(users, &name)?;
            Ok(vec![AdminCommand::RemoveUser { name }])
        }
        Method::UserChangePassword => {
            let AuthPasswordRequest { name, .. } = decode(request)?;
            find_user(users, &name)?;
            Ok(vec![AdminCommand::SetPassword { name, hash }])
        }
        Method::UserGrantRole => {
            let AuthUserGrantRoleRequest { user: name, role } = decode(request)?;
            let mut roles = find_user(users, &name)?.roles.clone();
            if role != ROOT_ROLE {
                find_role(users, &role)?;
            }
            roles.insert(role);
            Ok(vec![AdminCommand::SetUser { name, roles }])
        }
        Method::UserRevokeRole => {
            let AuthUserRevokeRoleRequest { name, role } = decode(request)?;
            if name == ROOT_ROLE {
                check_not_root(users, &role)?;
            }
            let mut roles = find_user(users, &name)?.roles.clone();
            if !roles.remove(&role) {
                return Err(refused("role is not granted to the user"));
            }
            Ok(vec![AdminCommand::SetUser { name, roles }])
        }
        _ => plan_role(method, request, users),
    }
}

/// Does the work of [`plan`] for the methods that change roles.
fn plan_role(method: Method, request: Bytes, users: &UsersView) -> Plan {
    match method {
        Method::RoleAdd => {
            let AuthNameRequest { name } = decode(request)?;
            if name.is_empty() {
                return Err(invalid("role name is empty"));
            }
            if users.roles.contains_key(&name) {
                return Err(refused("role name already exists"));
            }
            Ok(vec![AdminCommand::SetRole { name, permissions: Vec::new() }])
        }
        Method::RoleDelete => {
            let AuthRoleRequest { role: name } = decode(request)?;
            check_not_root(users, &name)?;
            find_role(users, &name)?;
            Ok(vec![AdminCommand::RemoveRole { name }])
        }
        Method::RoleGrantPermission => {
            let AuthRoleGrantPermissionRequest { name, perm } = decode(request)?;
            let perm = perm.ok_or_else(|| invalid("permission not given"))?;
            let has_keys = matches!(*perm.range_end, [] | [0]) || perm.key < perm.range_end;
            if perm.key.is_empty() || !has_keys {
                return Err(invalid("invalid auth management"));
            }
            let granted = permission_of(&perm);
            let mut permissions = find_role(users, &name)?.0.clone();
            permissions.retain(|permission| permission.scope != granted.scope);
            permissions.push(granted);
            Ok(vec![AdminCommand::SetRole { name, permissions }])
        }
        Method::RoleRevokePermission => {
            let AuthRoleRevokePermissionRequest { role: name, key, range_end } = decode(request)?;
            let scope = scope_of(&key, &range_end);
            let Permissions(before) = find_role(users, &name)?;
            let others = before.iter().filter(|permission| permission.scope != scope);
            let permissions: Vec<Permission> = others.cloned().collect();
            if permissions.len() == before.len() {
                return Err(refused("permission is not granted to the role"));
            }
            Ok(vec![AdminCommand::SetRole { name, permissions }])
        }
        _ => Err(Status::unknown_method()),
    }
}

/// Plans `AuthEnable`, which requires a `root` user that has the `root` role.
fn require_logins(users: &UsersView) -> Plan {
    let root = users.users.get(ROOT_ROLE).ok_or_else(|| refused("root user does not exist"))?;
    if !root.roles.contains(ROOT_ROLE) {
        return Err(refused("root user does not have root role"));
    }
    if users.token_key.is_some() {
        return Ok(Vec::new());
    }
    Ok(vec![AdminCommand::RequireLogins { token_key: Some(new_token_key()) }])
}

/// Generates a random key with which a cluster signs authentication tokens.
#[must_use]
pub fn new_token_key() -> Bytes {
    rand::random::<[u8; 32]>().to_vec().into()
}

fn add_user(request: AuthUserAddRequest, hash: String, users: &UsersView) -> Plan {
    let AuthUserAddRequest { name, options, .. } = request;
    if name.is_empty() {
        return Err(invalid("user name is empty"));
    }
    if users.users.contains_key(&name) {
        return Err(refused("user name already exists"));
    }

    let mut commands = vec![AdminCommand::SetUser { name: name.clone(), roles: BTreeSet::new() }];
    if !hash.is_empty() && !options.unwrap_or_default().no_password {
        commands.push(AdminCommand::SetPassword { name, hash });
    }
    Ok(commands)
}
