//! The entry of all requests: finds the call and its user, and passes the request to gRPC or JSON.

pub(crate) mod call_limits;
pub(crate) mod grpc;
pub(crate) mod json;
mod streams;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use raftwright_protocol::UserId;
use tower_service::Service;

use crate::services::Etcd;
use crate::services::auth::login::Client;
use crate::services::health::HEALTH_CHECK;
use crate::services::lock;
use crate::status::{Code, Status};
use crate::transport::call_limits::limit_call;

/// Header that only etcd's Go client sends.
const GO_CLIENT: &str = "client-api-version";

/// Writes that this client sends again after a timeout, although a second one has an effect or another answer.
const REPEATED_WRITES: [&str; 2] = ["Lease/LeaseGrant", "Lease/LeaseRevoke"];

/// etcd's API over HTTP: gRPC, JSON, `/version` and `/health`.
///
/// The response to a call that failed has its [`Status`] as an extension.
#[derive(Debug)]
pub struct Api {
    /// The service with the rights of a client that has not logged in.
    anonymous: Arc<Etcd>,
    json: Router,
}

/// Kind of an HTTP request. It decides the form of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// A gRPC call, known or not.
    Grpc,
    /// A call of the JSON gateway, known or not, `/version` or `/health`.
    Json,
    /// A request that is not for etcd's API.
    Other,
}

impl Protocol {
    /// Returns the kind of a request.
    #[must_use]
    pub fn of(request: &Request) -> Self {
        let path = request.uri().path();
        if grpc::is_call(request.headers()) {
            Self::Grpc
        } else if json::below_version(path).is_some() || ["/version", "/health"].contains(&path) {
            Self::Json
        } else {
            Self::Other
        }
    }
}

/// Refuses a request in the form that its client can read. The response has the status as an extension.
pub async fn refuse(request: Request, status: Status) -> Response {
    let protocol = Protocol::of(&request);
    let call = json::call_of(request.uri().path()).unwrap_or_default();
    grpc::discard_request(request.into_body()).await;
    error_response(protocol, call, status)
}

fn error_response(protocol: Protocol, call: &str, status: Status) -> Response {
    let mut response = match protocol {
        Protocol::Grpc => grpc::error_response(&status),
        Protocol::Json => return json::error_response(call, status),
        Protocol::Other => {
            let code = StatusCode::from_u16(status.http_status()).unwrap_or(StatusCode::FORBIDDEN);
            (code, format!("{}\n", status.reason().unwrap_or(&status.text))).into_response()
        }
    };
    response.extensions_mut().insert(status);
    response
}

impl Api {
    /// Creates the API of a service.
    #[must_use]
    pub fn new(etcd: &Etcd) -> Self {
        let anonymous = Arc::new(etcd.as_user(UserId::ANONYMOUS));
        Self { json: json::routes().with_state(Arc::clone(&anonymous)), anonymous }
    }

    /// Returns the user of a request for the API.
    ///
    /// # Errors
    /// There is no such call, or the client may not make it.
    pub async fn find_user(&self, head: &Parts, client: &Client) -> Result<UserId, Status> {
        let call = match grpc::is_call(&head.headers) {
            true if head.method == Method::POST => Some(grpc::call_of(head.uri.path())?),
            true => return Err(Status::refusal(Code::Unimplemented, "gRPC calls must use POST")),
            false => json::call_of(head.uri.path()),
        };
        match call {
            // The version and the health need no user.
            None | Some(HEALTH_CHECK) => Ok(UserId::ANONYMOUS),
            Some(call) => {
                let found = self.anonymous.find_user(call, &head.headers, client).await;
                found.map_err(|status| lock::login_error(call, status))
            }
        }
    }

    /// Answers a request for the API, with the rights of the user that [`Self::find_user`] found.
    pub async fn answer(&self, mut request: Request, user: UserId) -> Response {
        let etcd = match user {
            UserId::ANONYMOUS => Arc::clone(&self.anonymous),
            user => Arc::new(self.anonymous.as_user(user)),
        };
        if grpc::is_call(request.headers()) {
            let answered = answer_grpc(&etcd, request).await;
            return answered.unwrap_or_else(|status| error_response(Protocol::Grpc, "", status));
        }
        request.extensions_mut().insert(etcd);
        let Ok(response) = Box::pin(self.json.clone().call(request)).await;
        response
    }
}

async fn answer_grpc(etcd: &Arc<Etcd>, request: Request) -> Result<Response, Status> {
    let (head, body) = request.into_parts();
    let call = grpc::call_of(head.uri.path())?;
    match limit_call(etcd, &head.headers, body, |body| grpc::answer(etcd, call, body)).await {
        Err(status) if REPEATED_WRITES.contains(&call) && head.headers.contains_key(GO_CLIENT) => {
            Err(status.without_retry())
        }
        answered => answered,
    }
}
