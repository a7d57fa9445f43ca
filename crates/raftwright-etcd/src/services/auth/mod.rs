//! The service Auth: users and roles, which are those of `raft auth user` and `raft auth role`.
//!
//! A change is planned from the users that this server knows, and carried out only if they are still the same.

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

/// Commands that carry out a call, or the reason why it is refused.
type Plan = Result<Vec<AdminCommand>, Status>;

/// Checks passwords, and reads and changes users and roles for one caller.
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

    /// Returns the newest users, and a header.
    async fn newest_users(&self) -> Result<(Arc<Users>, Option<ResponseHeader>), Status> {
        let revision = self.etcd.history_bounds(Consistency::Linearizable).await?.newest;
        Ok((self.etcd.node.users(), self.etcd.header(revision).await?))
    }

    async fn authenticate(&self, request: AuthPasswordRequest) -> Result<Message, Status> {
        if let Some(response) = self.etcd.log_in_without_quorum(&request).await? {
            return Ok(encode(&response));
        }
        let (users, header) = self.ensure_token_key().await?;
        let AuthPasswordRequest { name, password, .. } = request;
        let hash = users.whole_view().users.get(&name).map(|user| user.password_hash.clone());
        // The name may be a password that was typed in the wrong place, so the log does not get it.
        let wrong = || {
            invalid("authentication failed, invalid user ID or password")
                .because("wrong name or password; to set a password: raft auth user passwd NAME")
        };
        if !self.etcd.passwords.verify(password, hash.unwrap_or_default()).await? {
            return Err(wrong());
        }
        // If the user has changed in the meantime, the token is not valid.
        let token = self.etcd.issue_token(users, name).await?.ok_or_else(wrong)?;
        Ok(encode(&AuthenticateResponse { header, token }))
    }

    /// Returns the newest users, with a key for tokens. The removal of a member deletes the key. The first login
    /// after it creates another one, in a log entry that the removed member never gets.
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
            // It is refused if another login was faster.
            let _set = self.etcd.node.as_user(UserId::ROOT).administer(command).await?;
        }
    }

    async fn change_users(&self, method: Method, request: Bytes) -> Result<Message, Status> {
        let hash = match password_of(method, request.clone())? {
            (password, _) if !password.is_empty() => self.etcd.passwords.hash(password).await?,
            (_, hashed) if !hashed.is_empty() => password::decode_hash(&hashed)?,
            // Nobody can log in with an empty password.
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
                    // Another administrator was faster.
                    continue;
                }
            }
            return Ok(encode(&AuthResponse { header }));
        }
    }

    async fn read_users(&self, method: Method, request: Bytes) -> Result<Message, Status> {
        let (users, header) = self.newest_users().await?;
        let view = users.whole_view();
        let caller = self.etcd.node.user();
        // The read may have brought a change of the rights of the caller.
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

/// Refuses to remove the user or the role `root` while logins are required.
fn check_not_root(users: &UsersView, name: &str) -> Result<(), Status> {
    match name == ROOT_ROLE && users.token_key.is_some() {
        true => Err(invalid("invalid auth management")
            .because("root is needed while logins are required; first run: etcdctl auth disable")),
        false => Ok(()),
    }
}

/// Returns the permissions of a role in the order of their keys. The role `root` has one, for all keys.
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

/// Returns the new password in a request, and the field with its hash. Either may be empty.
fn password_of(method: Method, request: Bytes) -> Result<(String, String), Status> {
    match method {
        Method::UserAdd => {
            decode(request).map(|add: AuthUserAddRequest| (add.password, add.hashed_password))
        }
        Method::UserChangePassword => decode(request)
            .map(|change: AuthPasswordRequest| (change.password, change.hashed_password)),
        _ => Ok(Default::default()),
    }
}

/// Returns the commands for a call that changes users or roles. `hash` is that of the password in the request.
fn plan(method: Method, request: Bytes, hash: String, users: &UsersView) -> Plan {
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
            match roles.remove(&role) {
                true => Ok(vec![AdminCommand::SetUser { name, roles }]),
                false => Err(refused("role is not granted to the user")),
            }
        }
        _ => plan_role(method, request, users),
    }
}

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
            match permissions.len() == before.len() {
                true => Err(refused("permission is not granted to the role")),
                false => Ok(vec![AdminCommand::SetRole { name, permissions }]),
            }
        }
        _ => Err(Status::unknown_method()),
    }
}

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

/// Returns a random key with which a cluster signs the tokens of logins.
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
