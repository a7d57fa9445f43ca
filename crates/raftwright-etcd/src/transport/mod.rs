//! The entry of all requests: finds the call and its user, and passes the request to gRPC or JSON.

mod call_limits;
mod grpc;
mod json;
mod request_body;
mod streams;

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
use raftwright::budget::Account;
use raftwright_protocol::UserId;

use crate::locked;
use crate::message::Chunk;
use crate::method::Method;
use crate::services::auth::login::Client;
use crate::services::{Etcd, lock};
use crate::status::{Code, Status};
use crate::top::{ClientName, NAME_BYTES};

/// Header that only etcd's Go client sends.
const GO_CLIENT: &str = "client-api-version";

/// Body of a response. It ends with its first trailers. After an error, the stream or connection must be reset.
pub type ResponseBody = UnsyncBoxBody<Chunk, io::Error>;

/// An HTTP response. That to a call which failed has its [`Status`] as an extension.
pub type Response = http::Response<ResponseBody>;

/// etcd's API for one HTTP connection: gRPC, JSON and `/version`.
#[derive(Debug)]
pub struct Api {
    peer: IpAddr,
    /// Name in the client's certificate. `raft top` shows it while no login is required.
    certificate: OnceLock<String>,
    last: Mutex<LastCall>,
}

/// The service for the last call of a connection. Nearly all connections have only one user and one user agent.
#[derive(Debug)]
struct LastCall {
    etcd: Arc<Etcd>,
    /// The user and the user agent that `raft top` shows.
    client: Option<(UserId, Vec<u8>)>,
}

/// Kind of an HTTP request. It decides the form of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// A gRPC call, known or not.
    Grpc,
    /// A call of the JSON gateway, known or not, or `/version`.
    Json,
    /// A request that is not for etcd's API.
    Other,
}

/// A request that its user may make.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    /// `None` for `/version`, and for an unknown path of the JSON gateway.
    method: Option<Method>,
    protocol: Protocol,
    user: UserId,
    /// The client has proved to be a user. Some calls need no login.
    pub is_authenticated: bool,
}

impl Call {
    /// Returns `true` if a success of this call proves who the client is.
    #[must_use]
    pub fn is_login(&self) -> bool {
        self.method == Some(Method::Authenticate)
    }
}

impl Protocol {
    /// Returns the kind of a request.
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

fn whole_response(status: u16, content_type: &'static str, body: impl Into<Chunk>) -> Response {
    let body = Full::new(body.into()).map_err(|never| match never {});
    let mut response = Response::new(body.boxed_unsync());
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Reads what is left of a short request, and refuses it.
pub async fn refuse(head: &Parts, body: Body, status: Status) -> Response {
    request_body::discard(body).await;
    error_response(head, status)
}

/// Returns an error in the form that the client of a request can read.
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
            whole_response(status.http_status(), "text/plain; charset=utf-8", text)
        }
    };
    response.extensions_mut().insert(status);
    response
}

impl Api {
    /// Creates the API for a connection with this account. It is a client of its own for the server.
    #[must_use]
    pub fn new(etcd: &Etcd, account: Arc<Account>, peer: IpAddr) -> Self {
        let last = LastCall { etcd: Arc::new(etcd.for_connection(account)), client: None };
        Self { peer, certificate: OnceLock::new(), last: last.into() }
    }

    /// Returns the service of the last call.
    fn any_service(&self) -> Arc<Etcd> {
        Arc::clone(&locked(&self.last).etcd)
    }

    /// Returns the service with the rights of `user`. The request counts for `shown`, or else for the user of the last call.
    fn service(&self, user: UserId, shown: Option<UserId>, head: &Parts) -> Arc<Etcd> {
        let agent = head.headers.get(USER_AGENT).map_or(&[][..], HeaderValue::as_bytes);
        let agent = &agent[..agent.len().min(NAME_BYTES)];
        let LastCall { etcd, client } = &mut *locked(&self.last);
        let last = client.as_ref().map(|(user, agent)| (*user, &agent[..]));
        let shown = shown.or(last.map(|(user, _)| user)).unwrap_or(UserId::ANONYMOUS);
        if user != etcd.node.user() || last != Some((shown, agent)) {
            let mut service = etcd.as_user(user);
            let users = etcd.node.users();
            let name = match self.certificate.get() {
                Some(name) if shown == UserId::ANONYMOUS => name,
                None if shown == UserId::ANONYMOUS && etcd.requires_logins() => "(not logged in)",
                _ => users.name(shown),
            };
            service.client = ClientName::new(name, self.peer, agent).into();
            *etcd = Arc::new(service);
            *client = Some((shown, agent.into()));
        }
        Arc::clone(etcd)
    }

    /// Finds the call of a request for the API, and its user.
    ///
    /// # Errors
    /// There is no such call, or the client may not make it.
    pub async fn find_call(&self, head: &Parts, client: &Client) -> Result<Call, Status> {
        if let Client::Certificate(name) | Client::TrustedAs(name) = client {
            self.certificate.get_or_init(|| name.clone());
        }
        let protocol = Protocol::of(head);
        let method = match protocol {
            Protocol::Grpc if head.method == http::Method::POST => {
                Some(grpc::call_of(head.uri.path())?)
            }
            Protocol::Grpc => {
                return Err(Status::refusal(Code::Unimplemented, "gRPC calls must use POST"));
            }
            Protocol::Json | Protocol::Other => json::call_of(head.uri.path()),
        };

        let (user, is_authenticated) = match method {
            // The version and the health need no user.
            None | Some(Method::Check | Method::HealthWatch) => (UserId::ANONYMOUS, false),
            Some(call) => {
                let found = self.any_service().find_user(call, &head.headers, client).await;
                found.map_err(|status| lock::login_error(call, status))?
            }
        };
        Ok(Call { method, protocol, user, is_authenticated })
    }

    /// Finds the user of a request that is not for the API, from its token or its connection.
    ///
    /// # Errors
    /// The client has not proved to be a user.
    pub async fn find_login(&self, head: &Parts, client: &Client) -> Result<UserId, Status> {
        self.any_service().find_login(&head.headers, client).await
    }

    /// Counts a call that is refused before [`Self::answer`], for the user of the last one.
    pub fn count_refusal(&self, head: &Parts, status: &Status) {
        let etcd = self.service(UserId::ANONYMOUS, None, head);
        let path = head.uri.path();
        let method = match (Protocol::of(head), grpc::call_of(path)) {
            (Protocol::Grpc, Ok(method)) => {
                etcd.counters.begin_call(method, Instant::now()).set_code(status.code as usize);
                Some(method)
            }
            _ => json::call_of(path),
        };
        if let Some(method) = method {
            etcd.begin_recording(method).set_error(status);
        }
    }

    /// Answers a request, with the rights of its user.
    pub async fn answer(&self, call: Call, head: &Parts, body: Body) -> Response {
        let is = |rule: fn(Method) -> bool| call.method.is_some_and(rule);
        let user = if is(Method::runs_as_root) { UserId::ROOT } else { call.user };
        let etcd = self.service(user, Some(call.user), head);
        let recording = &mut match call.method {
            Some(method) => etcd.begin_recording(method),
            None if head.uri.path() == "/version" => etcd.begin_recording_other("Version"),
            None => etcd.begin_recording_other("(unknown)"),
        };
        let is_console_read =
            |it| matches!(it, Method::Range | Method::KeyList | Method::LeaseList);
        if call.protocol != Protocol::Grpc
            && is(is_console_read)
            && head.headers.contains_key("raft-console")
        {
            recording.set_console();
        }
        if !call.method.is_none_or(Method::is_served_by_learners)
            && let Err(status) = etcd.check_not_learner().await
        {
            recording.set_error(&status);
            return Box::pin(refuse(head, body, status)).await;
        }

        let answered = match (call.protocol, call.method) {
            (Protocol::Grpc, Some(method)) => {
                grpc::answer(&etcd, method, &head.headers, body, recording).await
            }
            _ => {
                Box::pin(json::answer(Arc::clone(&etcd), call.method, head, body, recording)).await
            }
        };
        answered.unwrap_or_else(|status| {
            recording.set_error(&status);
            let is_repeated =
                is(Method::is_repeated_by_go_client) && head.headers.contains_key(GO_CLIENT);
            error_response(head, if is_repeated { status.without_retry() } else { status })
        })
    }
}
