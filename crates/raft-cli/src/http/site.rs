//! One HTTP address: checks each request, and passes it to etcd's API or to the other routes.
//!
//! The checks are plain functions. As layers of a router, they took more time than the rest of a gRPC call.

use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use raft_etcd::{Api, Etcd, ForeignUser, discard_request};
use raft_node::LocalUsers;
use tower_service::Service;

use super::answers::text_response;
use super::certificate_check::require_administrator;
use super::connection_limit::{HEALTH, RequestConnection, admit_etcd_request, admit_request};
use super::host_check::{add_security_headers, refuse_foreign_host};
use super::listen::{Content, HttpListeners};
use super::login_check::check_api_client;
use super::routes::{self, App};

/// Everything that one HTTP address serves.
pub(super) struct Site {
    app: Arc<App>,
    /// Host of an address for this machine only.
    own_host: Option<String>,
    /// Other users of this machine who may use such an address without a login.
    local_users: LocalUsers,
    needs_certificate: bool,
    api: Option<(Arc<Etcd>, Api)>,
    routes: Router,
}

impl Site {
    pub(super) fn new(app: &Arc<App>, address: &HttpListeners, local_users: LocalUsers) -> Self {
        let etcd = app.etcd.as_ref().filter(|_| address.content() == Content::Everything);
        Self {
            app: Arc::clone(app),
            own_host: address.own_host().map(Into::into),
            local_users,
            needs_certificate: address.needs_certificate(),
            api: etcd.map(|etcd| (Arc::clone(etcd), Api::new(etcd))),
            routes: routes::router(Arc::clone(app), address),
        }
    }

    async fn route(&self, connection: &RequestConnection, mut request: Request) -> Response {
        if let Some(refusal) = refuse_foreign_host(self.own_host.as_deref(), request.headers()) {
            return refusal;
        }
        if self.own_host.is_some()
            && !HEALTH.contains(&request.uri().path())
            && let Some(why) = connection.refusal_of_local_user(&self.local_users).await
        {
            request.extensions_mut().insert(ForeignUser(format!("{why}; see --local-users")));
        }
        let Some((etcd, api)) = self.api.as_ref().filter(|_| Api::serves(request.uri().path()))
        else {
            return Box::pin(self.answer_other(connection, request)).await;
        };
        let administrators = self.needs_certificate.then_some(&self.app);
        let check = |request| {
            check_api_client(etcd, administrators, connection, request, |request| {
                api.answer(request)
            })
        };
        admit_etcd_request(connection, request, check).await
    }

    async fn answer_other(&self, connection: &RequestConnection, request: Request) -> Response {
        let answer = async |request| {
            let Ok(response) = self.routes.clone().call(request).await;
            response
        };
        if let Some(ForeignUser(why)) = request.extensions().get() {
            let refusal = text_response(StatusCode::FORBIDDEN, why);
            discard_request(request.into_body()).await;
            refusal
        } else if self.needs_certificate {
            require_administrator(&self.app, connection, request, answer).await
        } else {
            answer(request).await
        }
    }
}

/// Answers a request.
pub(super) async fn answer(
    State(site): State<Arc<Site>>,
    ConnectInfo(connection): ConnectInfo<RequestConnection>,
    request: Request,
) -> Response {
    let is_grpc = Api::is_grpc(request.uri().path());
    let mut response =
        admit_request(&connection, request, |request| site.route(&connection, request)).await;
    // Browsers cannot make gRPC calls.
    if !is_grpc {
        add_security_headers(&mut response);
    }
    response
}
