//! The Auth service: authentication, users and roles.
//!
//! A handler reads the current users, validates the request against them, and turns it into one
//! command (a [`Plan`]). The command states the change and not its result, as in "grant this role",
//! so concurrent changes do not conflict. It checks its own preconditions again when it is applied.

pub(crate) mod jwt;
pub(crate) mod login;
pub(crate) mod tokens;
mod without_quorum;

use std::sync::Arc;

use bytes::Bytes;
use raftwright::internal::{Topic, Users};
use raftwright_handlers::Backend;
use raftwright_handlers::read::lazy_message::LazyMessage;
use raftwright_handlers::status::{Code, Status, invalid};
use raftwright_protocol::Consistency;
use raftwright_protocol::users::{AdminCommand, Permission, ROOT_ROLE, User, UsersView};
use raftwright_store::Store;

use crate::convert::{message_of, permission_of, scope_of};
use crate::messages::auth_permission::Type;
use crate::messages::{
    AuthNameRequest, AuthPasswordRequest, AuthPermission, AuthResponse, AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest, AuthRoleRequest, AuthRoleRevokePermissionRequest,
    AuthRolesResponse, AuthStatusResponse, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthUserListResponse, AuthUserRevokeRoleRequest, AuthenticateResponse, ResponseHeader,
};
use crate::method::{Decoded, Method};
use crate::password;
use crate::services::health::Phase;
use crate::services::{Call, encode};

/// The command that carries out a request, or the error with which the request is rejected. There is
/// no command if the request changes nothing.
type Plan = Result<Option<AdminCommand>, Status>;

const FAILED_LOGINS: Topic = Topic { what: "failed logins", lines_max: 20 };

/// Handles a request of this service.
pub(super) async fn run(
    call: &Call,
    method: Method,
    request: Decoded,
) -> Result<LazyMessage, Status> {
    match request {
        Decoded::Authenticate(request) => {
            // An unknown name is withheld, because it could be a password that was typed into the wrong field.
            let exists = call.users().whole_view().users.contains_key(&request.name);
            let name = if exists { request.name.clone() } else { "(unknown user)".into() };
            call.note_effects(|effects| effects.user = Some(name.clone()));
            let response = authenticate(call, request).await;
            if response.as_ref().is_err_and(|status| status.text == wrong_password("").text)
                && call.etcd().log_limit.admit(FAILED_LOGINS)
            {
                tracing::warn!(target: "raft", "failed login of {name} from {}", call.connection.source.client.address);
            }
            response
        }
        Decoded::AuthStatus(_)
        | Decoded::UserList(_)
        | Decoded::UserGet(_)
        | Decoded::RoleList(_)
        | Decoded::RoleGet(_) => read_users(call, method, request).await,
        _ => change_users(call, &request).await,
    }
}

/// Reads the users linearizably, and returns them with a response header.
async fn newest_users(call: &Call) -> Result<(Arc<Users>, Option<ResponseHeader>), Status> {
    call.writer().ready().await?;
    let revision = call.read(Consistency::Local, Store::revision).await?;
    Ok((call.node().users(), call.header(revision).await?))
}

/// Verifies a user name and password, and issues a token.
async fn authenticate(call: &Call, request: AuthPasswordRequest) -> Result<LazyMessage, Status> {
    if let Some(response) = call.log_in_without_quorum(&request).await? {
        return Ok(encode(&response));
    }
    // If the quorum has only just been lost, this member still believes in its leader. A diagnosis
    // must not wait for that leader once the member knows better.
    let after_quorum_loss = async {
        let mut is_serving = call.etcd().is_serving.subscribe();
        is_serving.wait_for(|it| !*it).await.ok()?;
        call.log_in_without_quorum(&request).await.transpose()
    };
    tokio::select! {
        response = log_in(call, request.clone()) => response,
        Some(response) = after_quorum_loss, if call.connection.credentials.is_diagnosis => Ok(encode(&response?)),
    }
}

/// Authenticates against the latest users, which needs a quorum.
async fn log_in(call: &Call, request: AuthPasswordRequest) -> Result<LazyMessage, Status> {
    let AuthPasswordRequest { name, password, .. } = request;
    let wrong = || {
        wrong_password(
            "to set a password: etcdctl user passwd NAME, or for root, with the cluster secret: \
             raft auth set-admin root",
        )
    };
    let hash_in = |users: &Users| {
        if !users.is_auth_enabled() {
            return Err(not_enabled());
        }
        Ok(users.whole_view().users.get(&name).map(|user| user.password_hash.clone()))
    };
    loop {
        let (users, header) = newest_users(call).await?;
        let hash = hash_in(&users)?;
        // Many logins may be waiting, and each would keep its own version of the users alive.
        drop(users);
        let source = call.caller().address;
        if !call.etcd().passwords.verify(source, &name, hash.as_deref(), &password).await? {
            return Err(wrong());
        }
        let users = call.node().users();
        if hash_in(&users)? != hash {
            continue;
        }
        let token = match call.etcd().issue_jwt(&users, &name).await? {
            None => call.etcd().issue_own_token(users.whole_view(), &name).await?,
            jwt => jwt,
        };
        // A stopping server has just ended its streams. The Go client logs in before it reopens them,
        // and must do so at the server that it then uses, which may be restored from a backup.
        if call.etcd().phase() == Phase::Stopping {
            return Err(Status::stopped());
        }
        return Ok(encode(&AuthenticateResponse { header, token: token.ok_or_else(wrong)? }));
    }
}

/// Handles all methods that modify users or roles, or that enable or disable authentication.
async fn change_users(call: &Call, request: &Decoded) -> Result<LazyMessage, Status> {
    let hash = match password_of(request) {
        [name, password, _] if !password.is_empty() => {
            call.etcd().passwords.hash(call.caller().address, name, password.into()).await?
        }
        [.., hashed] if !hashed.is_empty() => password::decode_hash(hashed)?,
        // An empty hash matches no password, so nobody can authenticate with an empty password.
        _ => String::new(),
    };
    let plan_now = async || {
        let (users, header) = newest_users(call).await?;
        let command = plan(request.clone(), hash.clone(), users.whole_view())?;
        Ok::<_, Status>((command, users.last_change(), header))
    };
    let (mut planned, mut since, mut header) = plan_now().await?;
    while let Some(mut command) = planned {
        let is_conditional = may_lock_out_root(&command);
        if is_conditional {
            command = AdminCommand::IfUnchanged { since, commands: vec![command] };
        }
        let Err(text) = call.writer().administer(command).await? else { break };
        // If a concurrent change has made the request invalid, the new plan has etcd's error.
        let before = since;
        (planned, since, header) = plan_now().await?;
        if planned.is_some() && !(is_conditional && since != before) {
            return Err(Status::rejection(Code::InvalidArgument, text));
        }
    }
    Ok(encode(&AuthResponse { header }))
}

/// Handles the read-only methods. Users other than administrators may read only their own user
/// and their own roles.
async fn read_users(call: &Call, method: Method, request: Decoded) -> Result<LazyMessage, Status> {
    let (users, header) = newest_users(call).await?;
    let view = users.whole_view();
    let caller = call.node().user();
    // Authorize again, because the read may have revealed a change to the caller's permissions.
    call.etcd().authorize(caller, method)?;
    let check = |is_own: bool| users.check(caller, |_| is_own).map_err(Status::permission_denied);
    Ok(match request {
        Decoded::AuthStatus(_) => encode(&AuthStatusResponse {
            header,
            enabled: users.is_auth_enabled(),
            auth_revision: users.revision().0,
        }),
        Decoded::UserList(_) => {
            let users = view.users.keys().cloned().collect();
            encode(&AuthUserListResponse { header, users })
        }
        Decoded::RoleList(_) => {
            let roles = view.roles.keys().cloned().collect();
            encode(&AuthRolesResponse { header, roles })
        }
        Decoded::UserGet(AuthNameRequest { name }) => {
            check(view.users.get(&name).is_some_and(|user| user.id(&name) == caller))?;
            let roles = find_user(view, &name)?.roles.iter().cloned().collect();
            encode(&AuthRolesResponse { header, roles })
        }
        Decoded::RoleGet(AuthRoleRequest { role }) => {
            let own = view.users.iter().find(|(name, user)| user.id(name) == caller);
            check(own.is_some_and(|(_, user)| user.roles.contains(&role)))?;
            let perm = listed_permissions(view, &role)?;
            encode(&AuthRoleGetResponse { header, perm })
        }
        _ => return Err(Status::unknown_method()),
    })
}

/// The error omits the name, because it is logged. The name could be a password that was typed into
/// the wrong field.
fn wrong_password(advice: &str) -> Status {
    invalid("authentication failed, invalid user ID or password")
        .because(format_args!("wrong name or password; {advice}"))
}

fn not_enabled() -> Status {
    rejected("authentication is not enabled")
}

fn rejected(text: &str) -> Status {
    Status::new(Code::FailedPrecondition, text)
}

fn find_user<'a>(users: &'a UsersView, name: &str) -> Result<&'a User, Status> {
    users.users.get(name).ok_or_else(|| rejected("user name not found"))
}

fn find_role<'a>(users: &'a UsersView, name: &str) -> Result<&'a [Permission], Status> {
    users.roles.get(name).map(Vec::as_slice).ok_or_else(|| rejected("role name not found"))
}

/// Rejects the removal of the `root` user or role while authentication is enabled.
fn check_not_root(users: &UsersView, name: &str) -> Result<(), Status> {
    if name == ROOT_ROLE && users.auth_enabled_at.is_some() {
        let why = "cannot remove root while authentication is enabled; first run: etcdctl auth \
                   disable";
        return Err(invalid("invalid auth management").because(why));
    }
    Ok(())
}

/// Returns a role's permissions, sorted by key. The `root` role has a single permission that covers
/// all keys.
fn listed_permissions(users: &UsersView, role: &str) -> Result<Vec<AuthPermission>, Status> {
    let permissions = find_role(users, role)?;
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

/// Returns the `name`, `password` and `hashed_password` of a request that sets a password. Either
/// password may be empty, and all are empty for other methods.
pub(crate) fn password_of(request: &Decoded) -> [&str; 3] {
    match request {
        Decoded::UserAdd(it) => [&it.name, &it.password, &it.hashed_password],
        Decoded::UserChangePassword(it) => [&it.name, &it.password, &it.hashed_password],
        _ => [""; 3],
    }
}

/// Validates a request that changes users or roles, and returns the command that carries it out.
/// `hash` is the hash of the password in the request, if there is one.
pub(crate) fn plan(request: Decoded, hash: String, users: &UsersView) -> Plan {
    match request {
        Decoded::AuthEnable(_) => require_logins(users),
        Decoded::AuthDisable(_) => {
            Ok(users.auth_enabled_at.map(|_| AdminCommand::SetAuthEnabled(false)))
        }
        Decoded::UserAdd(request) => add_user(request, hash, users),
        Decoded::UserDelete(AuthNameRequest { name }) => {
            check_not_root(users, &name)?;
            find_user(users, &name)?;
            Ok(Some(AdminCommand::RemoveUser { name }))
        }
        Decoded::UserChangePassword(AuthPasswordRequest { name, .. }) => {
            // As in etcd, the call succeeds even if the user can have no password.
            let old = &find_user(users, &name)?.password_hash;
            let hash = if old == User::NO_PASSWORD { old.clone() } else { hash };
            Ok(Some(AdminCommand::SetPassword { name, hash }))
        }
        Decoded::UserGrantRole(AuthUserGrantRoleRequest { user: name, role }) => {
            if find_user(users, &name)?.roles.contains(&role) {
                return Ok(None);
            }
            if role != ROOT_ROLE {
                find_role(users, &role)?;
            }
            Ok(Some(AdminCommand::ChangeUser { name, granted: vec![role], revoked: Vec::new() }))
        }
        Decoded::UserRevokeRole(AuthUserRevokeRoleRequest { name, role }) => {
            if name == ROOT_ROLE {
                check_not_root(users, &role)?;
            }
            if !find_user(users, &name)?.roles.contains(&role) {
                return Err(rejected("role is not granted to the user"));
            }
            Ok(Some(AdminCommand::ChangeUser { name, granted: Vec::new(), revoked: vec![role] }))
        }
        request => plan_role(request, users),
    }
}

/// Does the work of [`plan`] for the methods that change roles.
fn plan_role(request: Decoded, users: &UsersView) -> Plan {
    match request {
        Decoded::RoleAdd(AuthNameRequest { name }) => {
            if name.is_empty() {
                return Err(invalid("role name is empty"));
            }
            if users.roles.contains_key(&name) {
                return Err(rejected("role name already exists"));
            }
            Ok(Some(AdminCommand::AddRole { name }))
        }
        Decoded::RoleDelete(AuthRoleRequest { role: name }) => {
            check_not_root(users, &name)?;
            find_role(users, &name)?;
            Ok(Some(AdminCommand::RemoveRole { name }))
        }
        Decoded::RoleGrantPermission(AuthRoleGrantPermissionRequest { name, perm }) => {
            let perm = perm.ok_or_else(|| invalid("permission not given"))?;
            let has_keys = matches!(*perm.range_end, [] | [0]) || perm.key < perm.range_end;
            if perm.key.is_empty() || !has_keys {
                return Err(invalid("invalid auth management"));
            }
            find_role(users, &name)?;
            let granted = vec![permission_of(&perm)];
            Ok(Some(AdminCommand::ChangeRole { name, granted, revoked: Vec::new() }))
        }
        Decoded::RoleRevokePermission(AuthRoleRevokePermissionRequest {
            role: name,
            key,
            range_end,
        }) => {
            let scope = scope_of(&key, &range_end);
            let present = find_role(users, &name)?;
            let Some(found) = present.iter().find(|permission| permission.scope == scope) else {
                return Err(rejected("permission is not granted to the role"));
            };
            let revoked = vec![found.clone()];
            Ok(Some(AdminCommand::ChangeRole { name, granted: Vec::new(), revoked }))
        }
        _ => Err(Status::unknown_method()),
    }
}

/// Plans `AuthEnable`, which requires a `root` user that has the `root` role.
fn require_logins(users: &UsersView) -> Plan {
    let root = users.users.get(ROOT_ROLE).ok_or_else(|| rejected("root user does not exist"))?;
    if !root.roles.contains(ROOT_ROLE) {
        return Err(rejected("root user does not have root role"));
    }
    Ok(users.auth_enabled_at.is_none().then_some(AdminCommand::SetAuthEnabled(true)))
}

/// Returns `true` if a command could leave authentication enabled without a `root` user. Applying
/// the command does not check that, so it must not follow a change that its plan has not seen.
fn may_lock_out_root(command: &AdminCommand) -> bool {
    match command {
        AdminCommand::SetAuthEnabled(is_on) => *is_on,
        AdminCommand::RemoveUser { name } | AdminCommand::RemoveRole { name } => name == ROOT_ROLE,
        AdminCommand::ChangeUser { name, revoked, .. } => name == ROOT_ROLE && !revoked.is_empty(),
        _ => false,
    }
}

fn add_user(request: AuthUserAddRequest, hash: String, users: &UsersView) -> Plan {
    let AuthUserAddRequest { name, options, .. } = request;
    if name.is_empty() {
        return Err(invalid("user name is empty"));
    }
    if users.users.contains_key(&name) {
        return Err(rejected("user name already exists"));
    }
    let hash =
        if options.unwrap_or_default().no_password { User::NO_PASSWORD.into() } else { hash };
    Ok(Some(AdminCommand::AddUser { name, hash }))
}
