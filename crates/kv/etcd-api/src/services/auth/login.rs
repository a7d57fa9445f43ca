//! Authentication: determines the user of each call from a token or a client certificate.
//!
//! A client exchanges its user name and password for [a token](super::tokens). A server that is
//! configured with keys for [JSON Web Tokens](super::jwt) issues and accepts those instead.
//!
//! A call keeps its [`Credentials`], because the result of checking them does not last: a token
//! expires, a password changes, or authentication is enabled. They are checked when the headers
//! arrive, and [again](Call::authenticate) for each request in the body.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, header};
use raftwright::internal::Users;
use raftwright_handlers::REQUEST_TIMEOUT;
use raftwright_handlers::status::{Code, Status};
use raftwright_protocol::users::ROOT_ROLE;
use raftwright_protocol::{ProblemKind, UserId};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::method::{Callers, Freshness, Method};
use crate::services::connection::Connection;
use crate::services::{Call, Etcd, lock};

/// How long a call waits after startup for this member to load the users.
const USERS_TIMEOUT: Duration = Duration::from_secs(1);

// Every call looks for these headers. A lookup by a string would parse the name each time.
static TOKEN_HEADERS: [HeaderName; 4] = [
    HeaderName::from_static("token"),
    header::AUTHORIZATION,
    HeaderName::from_static("grpc-metadata-token"),
    HeaderName::from_static("grpc-metadata-authorization"),
];
static LEADER_HEADERS: [HeaderName; 2] =
    [HeaderName::from_static("hasleader"), HeaderName::from_static("grpc-metadata-hasleader")];
static GO_CLIENT_HEADER: HeaderName = HeaderName::from_static("client-api-version");
pub(crate) static DIAGNOSIS_HEADER: HeaderName = HeaderName::from_static("raft-diagnosis");

/// What the connection itself establishes about a client's identity, before any token is checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Client {
    /// The client has full access as long as authentication is disabled, for example because it
    /// runs as root on this machine.
    Trusted,
    /// The client presented a valid certificate for the named user.
    Certificate(String),
    /// The client has full access while authentication is disabled. Once authentication is enabled,
    /// it acts as the named user.
    TrustedAs(String),
    /// The client has to authenticate with a password. The string explains why it has no access
    /// otherwise, and how to get access.
    Untrusted(String),
}

/// What the headers and the connection of a call say about its client.
#[derive(Clone, derive_more::Debug, PartialEq, Eq)]
#[debug("Credentials({client:?})")]
pub(crate) struct Credentials {
    pub(super) token: Option<String>,
    client: Client,
    pub(crate) is_go_client: bool,
    /// Whether the client asks about a cluster that may have no leader. It then prefers a rejection
    /// that is based on stale users to a timeout. This grants no access.
    pub(super) is_diagnosis: bool,
}

impl Credentials {
    pub(crate) fn new(headers: &HeaderMap, client: &Client) -> Self {
        let token = TOKEN_HEADERS.iter().find_map(|name| headers.get(name)?.to_str().ok());
        Self {
            token: token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token).into()),
            client: client.clone(),
            is_go_client: is_go_client(headers),
            is_diagnosis: headers.contains_key(&DIAGNOSIS_HEADER),
        }
    }
}

/// Returns `true` if a call has the header that only etcd's Go client sends.
pub(crate) fn is_go_client(headers: &HeaderMap) -> bool {
    headers.contains_key(&GO_CLIENT_HEADER)
}

/// Returns `true` if the client wants the call to fail when this member has no leader (etcd's
/// `hasleader` metadata).
pub(crate) fn needs_leader(headers: &HeaderMap) -> bool {
    // The JSON gateway uses the second header name.
    LEADER_HEADERS.iter().any(|name| headers.get(name).is_some_and(|value| value == "true"))
}

impl Connection {
    /// Authenticates a call and checks that the user may call the method.
    ///
    /// Returns the user, and whether the client is authenticated. The flag can be `false` because
    /// some methods are open to unauthenticated clients.
    pub(crate) async fn find_user(
        &self,
        method: Method,
        credentials: &Credentials,
    ) -> Result<(UserId, bool), Status> {
        let etcd = &self.etcd;
        let has_stored_users = || Box::pin(etcd.has_stored_users());
        let knows_users = match method.row().freshness {
            Freshness::Unused => return Ok((UserId::ANONYMOUS, false)),
            Freshness::Current | Freshness::Optional => etcd.wait_for_users().await,
            Freshness::Stored => has_stored_users().await,
            Freshness::StoredFirst => {
                has_stored_users().await
                    || Box::pin(etcd.out_of_service_reason()).await.is_none()
                        && etcd.wait_for_users().await
            }
            Freshness::StoredLast => etcd.wait_for_users().await || has_stored_users().await,
        };
        if !knows_users {
            if method.row().freshness == Freshness::Optional
                && !matches!(credentials.client, Client::Untrusted(_))
            {
                return Ok((UserId::ANONYMOUS, false));
            }
            if !matches!(method, Method::Connect)
                && let Some(error) = Box::pin(etcd.unrepaired_error()).await
            {
                return Err(error);
            }
            let error = Status::starting();
            if matches!(method, Method::Connect | Method::Authenticate)
                && let Some((kind, reason)) = Box::pin(etcd.out_of_service_reason()).await
            {
                return Err(Status { problem: Some(kind), ..error }.because(reason));
            }
            return Err(error);
        }

        if method.row().callers == Callers::Everybody && etcd.requires_logins() {
            let user = credentials.token.as_ref().and_then(|token| etcd.use_token(token));
            return Ok((user.unwrap_or(UserId::ANONYMOUS), user.is_some()));
        }
        Ok((self.authorized_user(method, credentials).await?, true))
    }

    async fn authorized_user(
        &self,
        method: Method,
        credentials: &Credentials,
    ) -> Result<UserId, Status> {
        let user = self.find_login(credentials).await.map_err(|status| match status.code {
            Code::InvalidArgument | Code::Unauthenticated => lock::in_service(method, status),
            _ => status,
        })?;
        self.etcd.authorize(user, method)?;
        Ok(user)
    }

    /// Returns the user that the credentials currently identify.
    pub(crate) async fn find_login(&self, credentials: &Credentials) -> Result<UserId, Status> {
        // The Go client drops its token once another member says that authentication is disabled.
        let may_know_more = || credentials.is_go_client && self.etcd.is_serving();
        match self.etcd.identify(credentials) {
            // The client can log in at this member instead.
            Err(status) if credentials.is_diagnosis && !self.etcd.is_serving() => Err(status),
            // This member may not have applied the token or its user yet. Catch up and try again.
            Err(status) if status.code == Code::Unauthenticated || may_know_more() => {
                Box::pin(self.node.as_user(UserId::ROOT).ready()).await?;
                self.etcd.identify(credentials)
            }
            found => found,
        }
    }
}

impl Call {
    /// Authenticates a request of an open call like a new call. Returns the call with its user, who
    /// is a different one if, for example, authentication has been enabled or disabled meanwhile.
    pub(crate) async fn authenticate(
        self: &Arc<Self>,
        method: Method,
    ) -> Result<Arc<Self>, Status> {
        let connection = &self.connection;
        if method.runs_as_root() {
            return Ok(Arc::clone(self));
        }
        let user = connection.authorized_user(method, &connection.credentials).await?;
        if user == connection.login {
            return Ok(Arc::clone(self));
        }
        self.note_effects(|effects| effects.user = Some(connection.node.users().name(user).into()));
        Ok(self.as_user(user))
    }
}

impl Etcd {
    /// Returns `true` if authentication is enabled.
    #[must_use]
    pub fn requires_logins(&self) -> bool {
        self.node.users().is_auth_enabled()
    }

    /// Waits until this member has applied everything that was committed before it started, and so
    /// knows the current users. Returns `false` if it has not caught up. The wait is short, because
    /// the cluster may have no leader.
    pub async fn wait_for_users(&self) -> bool {
        if self.handlers.is_current() {
            return true;
        }
        let is_current = Box::pin(self.has_latest_users()).await;
        self.handlers.is_current.fetch_or(is_current, Ordering::Relaxed) || is_current
    }

    /// Holds a call for up to [`REQUEST_TIMEOUT`] if there has been no leader since startup, as etcd
    /// does. The Go client logs in whenever it reopens a watch, and gives up the watch if that fails.
    pub(crate) async fn wait_for_first_leader(&self) {
        if !self.handlers.is_current() {
            let mut is_serving = self.is_serving.subscribe();
            // Without a leader, the call goes on to fail with the usual error.
            let _found = timeout(REQUEST_TIMEOUT, is_serving.wait_for(|it| *it)).await;
        }
    }

    /// Like [`Self::wait_for_users`], but a voter that has no leader may rely on the users stored
    /// on its disk. The risk of stale users is the same as on a running member that becomes
    /// partitioned.
    async fn has_stored_users(&self) -> bool {
        if self.handlers.is_current() || self.is_serving() {
            return self.wait_for_users().await;
        }
        let Ok(status) = self.own_status().await else { return false };
        // A server that joins becomes a voter only after it has caught up, so a voter has received
        // the users.
        let is_voter = status.members.iter().any(|member| member.voter && member.id == status.id);
        let has_replayed = status.commit_index.0 > 0 && status.applied_index >= status.commit_index;
        // A member that has lost its files has a correct state, which an operator needs to save.
        let is_usable = status.lost_files.is_some() || has_replayed && !status.is_out_of_service();
        is_voter && is_usable
    }

    /// Returns why this server cannot load its users, if it lacks more than a leader.
    async fn out_of_service_reason(&self) -> Option<(ProblemKind, String)> {
        // A server that does not report its status is refused without this reason.
        let Ok(status) = self.own_status().await else { return None };
        status.public_reason()
    }

    /// Returns `true` if this member has applied every change to the users that has been committed
    /// so far.
    ///
    /// Check this before revealing information about other members. If this member is partitioned,
    /// or has been removed without noticing, the rest of the cluster keeps running. This member's
    /// copy of the users may then be stale.
    pub async fn has_latest_users(&self) -> bool {
        // If there is a leader, even a slow cluster will respond, so allow the full request
        // timeout.
        let limit = if self.is_serving() { REQUEST_TIMEOUT } else { USERS_TIMEOUT };
        self.own.with_timeout(limit).ready().await.is_ok()
    }

    /// Returns the error for a call if this member cannot catch up, because it needs data from a
    /// corrupt file that it fails to repair.
    async fn unrepaired_error(&self) -> Option<Status> {
        // A server that does not report its status is refused without this reason.
        let Ok(status) = self.own_status().await else { return None };
        let signals = &status.signals;
        // After `Unavailable`, clients try again, which helps only if there is another member.
        let code =
            if signals.contacts.is_empty() { Code::FailedPrecondition } else { Code::Unavailable };
        (signals.awaits_repair && signals.cannot_repair).then(|| {
            let text = format!(
                "not applied: this member cannot continue without data from a corrupt file; {}",
                raftwright_protocol::CANNOT_REPAIR_ADVICE
            );
            Status::rejection(code, text)
        })
    }

    /// Like [`Connection::find_login`], but relies on this member's copy of the users.
    fn identify(&self, credentials: &Credentials) -> Result<UserId, Status> {
        match &credentials.token {
            Some(token) if self.requires_logins() => {
                self.use_token(token).ok_or_else(Status::invalid_token)
            }
            _ => self.user_of(&credentials.client),
        }
    }

    /// Returns `true` if the credentials of a request currently belong to an administrator. A
    /// long-running request uses this to check that it is still authorized.
    #[must_use]
    pub fn is_administrator(&self, headers: &HeaderMap, client: &Client) -> bool {
        let user = self.identify(&Credentials::new(headers, client));
        user.is_ok_and(|user| self.check_administrator(user).is_ok())
    }

    /// Returns the name of the user whom the credentials of a request identify, or a placeholder.
    pub(crate) fn name_for_audit(&self, headers: &HeaderMap, client: Option<&Client>) -> String {
        match client.map(|client| self.identify(&Credentials::new(headers, client))) {
            Some(Ok(user)) => self.node.users().name(user).into(),
            Some(Err(_)) | None => "(not logged in)".into(),
        }
    }

    /// Returns a user's name, or `None` if the user is anonymous or unknown.
    #[must_use]
    pub fn name_of(&self, id: UserId) -> Option<String> {
        let (users, id) = (self.node.users(), id.without_stamp());
        let found = users.whole_view().users.iter().find(|(name, user)| user.id(name) == id);
        match found {
            Some((name, _)) => Some(name.clone()),
            None if id.is_root() => Some(ROOT_ROLE.into()),
            None => None,
        }
    }

    /// Returns the user for a client that sent no token.
    ///
    /// # Errors
    /// Fails if the connection alone does not grant the client access.
    pub fn user_of(&self, client: &Client) -> Result<UserId, Status> {
        let users = self.node.users();
        let requires_logins = users.is_auth_enabled();
        match client {
            Client::Trusted if requires_logins => Err(Status::no_user(
                "authentication is enabled; give the client a user name and password",
            )),
            Client::Trusted => Ok(UserId::ANONYMOUS),
            Client::TrustedAs(_) if !requires_logins => Ok(UserId::ANONYMOUS),
            Client::Untrusted(why) if requires_logins => Err(Status::no_user(why)),
            Client::Untrusted(why) => Err(Status::rejection(Code::PermissionDenied, why)),
            Client::Certificate(name) | Client::TrustedAs(name) if name == ROOT_ROLE => {
                Ok(UserId::ROOT)
            }
            Client::Certificate(name) | Client::TrustedAs(name) => {
                match users.whole_view().users.get(name) {
                    Some(user) => Ok(user.id(name)),
                    None => Err(unknown_certificate(name, requires_logins)),
                }
            }
        }
    }

    /// Issues a JSON Web Token for a user whose password has been verified. Returns `None` if this
    /// server uses its own tokens.
    pub(super) async fn issue_jwt(
        &self,
        users: &Arc<Users>,
        name: &str,
    ) -> Result<Option<String>, Status> {
        let Some(keys) = self.options.jwt.clone() else { return Ok(None) };
        let (users, name) = (Arc::clone(users), name.to_owned());
        let signed = spawn_blocking(move || keys.create_token(&users, &name)).await;
        signed.map_err(|error| Status::rejection(Code::Internal, error))?.map(Some)
    }

    /// Verifies a token against this member's copy of the users, and returns its user with the
    /// token's stamp.
    fn use_token(&self, token: &str) -> Option<UserId> {
        let users = self.node.users();
        let user = match &self.options.jwt {
            Some(keys) => keys.user_of(&users, token)?,
            None => self.accept_own_token(users.whole_view(), token)?,
        };
        Some(users.stamp(user))
    }

    /// Checks that `user` exists and may call this method.
    pub(crate) fn authorize(&self, user: UserId, call: Method) -> Result<(), Status> {
        let is_for_users = |_: &_| call.row().callers != Callers::Administrators;
        self.node.users().check(user, is_for_users).map_err(Status::permission_denied)
    }

    /// Checks that `user` is an administrator, and so has every permission.
    ///
    /// # Errors
    /// Fails if the user does not have the `root` role or no longer exists.
    pub fn check_administrator(&self, user: UserId) -> Result<(), Status> {
        self.node.users().check(user, |_| false).map_err(Status::permission_denied)
    }
}

/// Returns the error for a client certificate whose user does not exist. etcd's error text is used
/// only if authentication is enabled, because etcd has no such error otherwise.
fn unknown_certificate(name: &str, requires_logins: bool) -> Status {
    let quoted = name.replace('\'', r"'\''");
    let why = format!(
        "the client certificate is for user {name}, which does not exist; to grant full access, \
         run this on a member's machine: raft auth set-admin '{quoted}' --no-password \
         --endpoints HOST:PORT"
    );
    if requires_logins {
        Status::new(Code::PermissionDenied, "permission denied").because(why)
    } else {
        Status::rejection(Code::PermissionDenied, why)
    }
}
