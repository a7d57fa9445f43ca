//! One HTTP address: checks each request, and passes it to etcd's API or to the other routes.
//!
//! The checks are plain functions. As layers of a router, they took more time than the rest of a gRPC call.

use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::request::Parts;
use axum::response::Response;
use raftwright::UserId;
use raftwright_etcd::{Api, Code, Etcd, Protocol, Status, log_refusal, refuse};
use tower_service::Service;

use crate::access::{Gate, end_when_denied, find_administrator};
use crate::connection::limit::{
    HEALTH, RequestConnection, admit_etcd_request, admit_request, close_after,
};
use crate::host_check::{add_security_headers, check_host};
use crate::listen::{Content, HttpListeners};
use crate::routes::{self, App};

/// Everything that one HTTP address serves.
pub(crate) struct Site {
    /// Host of an address for this machine only.
    own_host: Option<String>,
    gate: Gate,
    /// `None` at the address of `--health`, and for the page of `raft dev`.
    api: Option<(Arc<Etcd>, Api)>,
    routes: Router,
}

impl Site {
    pub(crate) fn new(app: &Arc<App>, address: &HttpListeners) -> Self {
        let etcd = app.etcd.as_ref().filter(|_| address.content() == Content::Everything);
        Self {
            own_host: address.own_host().map(Into::into),
            gate: address.gate().clone(),
            api: etcd.map(|etcd| (Arc::clone(etcd), Api::new(etcd))),
            routes: routes::router(Arc::clone(app), address.content()),
        }
    }

    fn etcd(&self) -> Option<&Etcd> {
        self.api.as_ref().map(|(etcd, _)| &**etcd)
    }

    async fn route(&self, connection: &RequestConnection, request: Request) -> Response {
        let protocol = Protocol::of(&request);
        let (head, body) = request.into_parts();
        let user = self.find_user(connection, &head, protocol).await;
        let request = Request::from_parts(head, body);
        match (user, &self.api) {
            (Err(status), _) => Box::pin(self.refuse(request, status)).await,
            (Ok(user), Some((_, api))) if protocol != Protocol::Other => {
                admit_etcd_request(connection, request, |request| api.answer(request, user)).await
            }
            (Ok(user), _) => Box::pin(self.answer_other(request, user)).await,
        }
    }

    /// Returns the user with whose rights a request runs. Every request passes here.
    async fn find_user(
        &self,
        connection: &RequestConnection,
        head: &Parts,
        protocol: Protocol,
    ) -> Result<UserId, Status> {
        check_host(self.own_host.as_deref(), &head.headers)?;
        let client = self.gate.identify(connection, self.etcd()).await?;
        match (&self.api, protocol) {
            (Some((_, api)), Protocol::Grpc | Protocol::Json) => api.find_user(head, &client).await,
            (None, Protocol::Grpc) => {
                let text =
                    "this address does not serve etcd's API; use the address of a server's --http";
                Err(Status::refusal(Code::Unimplemented, text))
            }
            _ if HEALTH.contains(&head.uri.path()) => Ok(UserId::ANONYMOUS),
            _ => Box::pin(find_administrator(self.etcd(), &client, head.uri.path())).await,
        }
    }

    async fn refuse(&self, request: Request, status: Status) -> Response {
        let is_shut_out =
            status.code() != Code::Unimplemented && !self.etcd().is_some_and(Etcd::requires_logins);
        let mut response = refuse(request, status).await;
        // Connections are limited, and no login can follow on this one.
        if is_shut_out && self.own_host.is_none() {
            close_after(&mut response);
        }
        response
    }

    async fn answer_other(&self, mut request: Request, user: UserId) -> Response {
        request.extensions_mut().insert(user);
        let Ok(response) = self.routes.clone().call(request).await;
        match &self.api {
            Some((etcd, _)) => end_when_denied(response, Arc::clone(etcd), user),
            None => response,
        }
    }
}

/// Answers a request.
pub(crate) async fn answer(
    State(site): State<Arc<Site>>,
    ConnectInfo(connection): ConnectInfo<RequestConnection>,
    request: Request,
) -> Response {
    let (uri, protocol) = (request.uri().clone(), Protocol::of(&request));
    let mut response =
        admit_request(&connection, request, |request| site.route(&connection, request)).await;
    if let Some(reason) = response.extensions().get().and_then(Status::reason) {
        log_refusal(format_args!("{:.100} from {}", uri.path(), connection.peer().ip()), reason);
    }
    // Browsers cannot make gRPC calls.
    if protocol != Protocol::Grpc {
        add_security_headers(&mut response);
    }
    response
}
