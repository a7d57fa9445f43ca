//! The entry point for all HTTP requests to etcd's API.
//!
//! The HTTP server creates one [`Api`] per connection. For each request, [`Api::find_call`]
//! determines the method and authenticates the user. [`Api::answer`] then passes the request to the
//! gRPC transport or to the JSON gateway.

mod call_limits;
mod grpc;
pub(crate) mod importing;
mod json;
pub(crate) mod request_body;
mod status;
mod streams;
mod transcoder;
pub(crate) mod websocket;

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, USER_AGENT};
use axum::http::request::Parts;
use axum::http::{self, HeaderValue, StatusCode};
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use raftwright::internal::budget::Account;
use raftwright_handlers::read::lazy_message::BodyChunk;
use raftwright_handlers::status::{Code, Status};
use raftwright_protocol::UserId;

use crate::locked;
use crate::method::{Method, Service};
use crate::observe::record::{CallRecord, Pace};
use crate::services::Call;
use crate::services::auth::login::{Client, Credentials, needs_leader};
use crate::services::connection::{Connection, ServingThread};
use crate::top::NAME_BYTES;
use crate::transport::status::http_status;

/// The body of a response. The body finishes at its first trailers frame. If it yields an error,
/// the HTTP server must reset the stream or the connection.
pub type ResponseBody = UnsyncBoxBody<BodyChunk, io::Error>;

/// An HTTP response. The response to a failed call carries its [`Status`] as an extension.
pub type Response = http::Response<ResponseBody>;

/// Serves etcd's API on one HTTP connection: gRPC, the JSON gateway and `/version`.
#[derive(Debug)]
pub struct Api {
    peer: IpAddr,
    /// The name in the client's certificate, which is recorded with its writes. While authentication
    /// is disabled, `raft top` shows it in place of a user name.
    certificate: OnceLock<String>,
    last: Mutex<LastCall>,
}

/// Caches the handle that the connection's last call used. The cache nearly always hits,
/// because most connections have only one user and one user agent.
#[derive(Debug)]
struct LastCall {
    connection: Arc<Connection>,
    /// The user agent, or `None` before the first call.
    agent: Option<Vec<u8>>,
}

/// The protocol of an HTTP request, which determines how errors are formatted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// A gRPC call. The method may be unknown.
    Grpc,
    /// A request to the JSON gateway or to `/version`. The method may be unknown.
    Json,
    /// A request that is not for etcd's API.
    Other,
}

/// A request that has been routed, and whose user is allowed to call its method.
#[derive(Clone, Debug)]
pub struct RoutedCall {
    /// `None` for `/version` and for unknown paths of the JSON gateway.
    method: Option<Method>,
    protocol: Protocol,
    user: UserId,
    credentials: Credentials,
    /// Whether the client has authenticated as a user. Some methods can be called without
    /// authentication.
    pub is_authenticated: bool,
}

impl RoutedCall {
    /// Returns `true` for a call that is served even at the connection limit: one of the `raft` command, or
    /// one about users, with which an operator can lock out the cause.
    #[must_use]
    pub fn is_for_operators(&self) -> bool {
        self.method
            .is_some_and(|method| matches!(method.row().service, Service::Admin | Service::Auth))
    }

    /// Returns `true` for an `Authenticate` call, whose success proves the client's identity.
    #[must_use]
    pub fn is_login(&self) -> bool {
        self.method == Some(Method::Authenticate)
    }
}

impl Protocol {
    /// Determines the protocol of a request from its content type and path.
    #[must_use]
    pub fn of(head: &Parts) -> Self {
        let path = head.uri.path();
        if grpc::is_call(&head.headers) {
            Self::Grpc
        } else if json::below_version(path).is_some() || path == "/version" {
            Self::Json
        } else {
            Self::Other
        }
    }
}

fn whole_response(status: u16, content_type: &'static str, body: impl Into<BodyChunk>) -> Response {
    let body = Full::new(body.into()).map_err(|never| match never {});
    let mut response = Response::new(body.boxed_unsync());
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Rejects a request with `status`. First reads and discards the rest of a short request body,
/// because some HTTP/2 clients fail if the response arrives earlier.
pub async fn reject(head: &Parts, body: Body, status: Status) -> Response {
    request_body::discard(body).await;
    error_response(head, status)
}

/// Builds an error response in the format of the request's protocol.
#[must_use]
pub fn error_response(head: &Parts, status: Status) -> Response {
    let mut response = match Protocol::of(head) {
        Protocol::Grpc => grpc::error_response(&status),
        Protocol::Json => {
            let call = json::call_of(head.uri.path()).filter(|_| head.method == http::Method::POST);
            json::error_response(call, &status)
        }
        Protocol::Other => {
            let text = Bytes::from(format!("{}\n", status.reason().unwrap_or(&status.text)));
            whole_response(http_status(&status), "text/plain; charset=utf-8", text)
        }
    };
    response.extensions_mut().insert(status);
    response
}

impl Api {
    /// Creates the API for a new connection from `peer`, whose memory is charged to `account`. The
    /// server treats each connection as a separate client for fair queuing.
    #[must_use]
    pub fn new(thread: &ServingThread, account: Arc<Account>, peer: IpAddr) -> Self {
        let last = LastCall { connection: Arc::new(thread.connect(account, peer)), agent: None };
        Self { peer, certificate: OnceLock::new(), last: last.into() }
    }

    /// Returns the cached handle, for operations that do not depend on its user.
    fn any_connection(&self) -> Arc<Connection> {
        Arc::clone(&locked(&self.last).connection)
    }

    /// Returns a handle with the permissions of `user`.
    ///
    /// The handle has the credentials of `call`, and the records name its user. If `call` is `None`, both
    /// are those of the connection's last call.
    fn connection(&self, user: UserId, call: Option<&RoutedCall>, head: &Parts) -> Arc<Connection> {
        let agent = head.headers.get(USER_AGENT).map_or(&[][..], HeaderValue::as_bytes);
        let agent = &agent[..agent.len().min(NAME_BYTES)];
        let LastCall { connection: last, agent: last_agent } = &mut *locked(&self.last);
        let shown = call.map_or(last.source.id, |call| call.user);
        let new_credentials =
            call.map(|call| &call.credentials).filter(|new| **new != *last.credentials);

        if (user, shown, Some(agent)) != (last.login, last.source.id, last_agent.as_deref())
            || new_credentials.is_some()
        {
            let mut new = last.as_user(user);
            if let Some(credentials) = new_credentials {
                new.credentials = Arc::new(credentials.clone());
            }
            if let Some(name) = self.certificate.get() {
                new.node = new.node.for_certificate(name);
            }
            let users = new.node.users();
            let name = match self.certificate.get() {
                Some(name) if shown == UserId::ANONYMOUS => name,
                None if shown == UserId::ANONYMOUS && users.is_auth_enabled() => "(not logged in)",
                _ => users.name(shown),
            };
            new.source = new.source.of(shown, name, self.peer, agent);
            new.caller.account.set_client(new.source.client.describe());
            (*last, *last_agent) = (Arc::new(new), Some(agent.into()));
        }
        Arc::clone(last)
    }

    /// Determines the method of an API request and authenticates its user.
    ///
    /// # Errors
    /// Fails if the gRPC method does not exist or the client is not allowed to call the method.
    pub async fn find_call(&self, head: &Parts, client: &Client) -> Result<RoutedCall, Status> {
        if let Client::Certificate(name) | Client::TrustedAs(name) = client {
            self.certificate.get_or_init(|| name.clone());
        }
        let protocol = Protocol::of(head);
        let method = match protocol {
            Protocol::Grpc if head.method == http::Method::POST => {
                Some(grpc::call_of(head.uri.path())?)
            }
            Protocol::Grpc => {
                return Err(Status::rejection(Code::Unimplemented, "gRPC calls must use POST"));
            }
            Protocol::Json | Protocol::Other => json::call_of(head.uri.path()),
        };

        let credentials = Credentials::new(&head.headers, client);
        if method == Some(Method::Authenticate)
            && credentials.is_go_client
            && needs_leader(&head.headers)
        {
            Box::pin(self.any_connection().etcd.wait_for_first_leader()).await;
        }
        let (user, is_authenticated) = match method {
            // `/version` needs no authentication.
            None => (UserId::ANONYMOUS, false),
            Some(call) => {
                let connection = self.any_connection();
                match connection.find_user(call, &credentials).await {
                    // As in etcd, the stream opens, and each of its watchers is canceled. jetcd then
                    // logs in again, but gives up a watcher whose stream fails.
                    Err(status)
                        if (call, protocol) == (Method::Watch, Protocol::Grpc)
                            && status.is_about_credentials()
                            && connection.etcd.requires_logins() =>
                    {
                        (UserId::ANONYMOUS, false)
                    }
                    found => found?,
                }
            }
        };
        Ok(RoutedCall { method, protocol, user, credentials, is_authenticated })
    }

    /// Authenticates a request that is not for etcd's API, such as a console request. The user is
    /// determined by the request's token or by the connection.
    ///
    /// # Errors
    /// Fails if the client has not authenticated.
    pub async fn find_login(&self, head: &Parts, client: &Client) -> Result<UserId, Status> {
        self.any_connection().find_login(&Credentials::new(&head.headers, client)).await
    }

    /// Records a call that was rejected before it reached [`Self::answer`]. `raft top` attributes it to
    /// the user of the connection's last call. The audit log names the user whom the call's own
    /// credentials identify.
    pub fn count_rejection(&self, head: &Parts, client: Option<&Client>, status: &Status) {
        let (path, is_grpc) = (head.uri.path(), Protocol::of(head) == Protocol::Grpc);
        // An unknown method has no record.
        let Some(method) = (if is_grpc { grpc::call_of(path).ok() } else { json::call_of(path) })
        else {
            return;
        };
        let call = Call::begin(self.connection(UserId::ANONYMOUS, None, head), method, is_grpc);
        call.note_effects(|it| it.user = Some(call.etcd().name_for_audit(&head.headers, client)));
        call.respond(Some(status));
    }

    /// Adds a request that is not for etcd's API, such as `POST /v1/log`, to the audit log. Its response
    /// must wait for this.
    pub async fn audit_other(&self, head: &Parts, client: Option<&Client>, result: StatusCode) {
        let (connection, path) = (self.any_connection(), head.uri.path());
        let method = format!("{:.10} {path:.100}", head.method.as_str());
        let effects = connection.etcd.observers.effects_of(method, head.method.is_safe());
        let Some(mut effects) = effects.filter(|_| path.starts_with("/v1/")) else { return };
        effects.user = Some(connection.etcd.name_for_audit(&head.headers, client));
        let error =
            (!result.is_success()).then(|| Status::with_text(Code::Unknown, result.to_string()));
        if let Some(recorded) = Call::unnamed(connection, Some(effects)).respond(error.as_ref()) {
            recorded.await;
        }
    }

    /// Handles a request with the permissions of its user.
    pub async fn answer(&self, routed: RoutedCall, head: &Parts, body: Body) -> Response {
        let (method, is_grpc) = (routed.method, routed.protocol == Protocol::Grpc);
        let user =
            if method.is_some_and(Method::runs_as_root) { UserId::ROOT } else { routed.user };
        let connection = self.connection(user, Some(&routed), head);
        let call = match method {
            Some(method) => Call::begin(connection, method, is_grpc),
            None => {
                let name = if head.uri.path() == "/version" { "Version" } else { "(unknown)" };
                Call::new(connection, CallRecord::new(name, Pace::Slow, Instant::now()))
            }
        };
        let is_for_pages = |it: Method| {
            it == Method::Range || it.row().service == Service::Console && it.only_reads()
        };
        if !is_grpc && method.is_some_and(is_for_pages) && head.headers.contains_key("raft-console")
        {
            call.lock_record().is_of_console = true;
        }

        // As in etcd, a learner serves only a few methods.
        let answered = match method {
            Some(method)
                if !method.is_served_by_learners()
                    && let Err(status) = call.etcd().check_not_learner().await =>
            {
                Box::pin(request_body::discard(body)).await;
                Err(status)
            }
            Some(method) if is_grpc => grpc::answer(&call, method, &head.headers, body).await,
            _ => Box::pin(json::answer(Arc::clone(&call), method, head, body)).await,
        };
        if let Some(recorded) = call.respond(answered.as_ref().err()) {
            recorded.await;
        }
        answered.unwrap_or_else(|mut status| {
            // etcd's Go client gives up a watch if the login for its new stream fails.
            status.is_for_another_member |=
                method == Some(Method::Authenticate) && status.is_stopped();
            error_response(head, status)
        })
    }
}
