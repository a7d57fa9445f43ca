//! Handles the requests to one HTTP address. Each request passes the access checks and is then
//! dispatched to etcd's API or to the other routes.
//!
//! The checks are plain function calls rather than router middleware, because as middleware they
//! took more time than all the rest of a gRPC call.

use std::io;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Version, header};
use futures_util::StreamExt;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use raftwright::internal::LogLimit;
use raftwright_etcd_api::{
    Api, BodyChunk, Client, Code, Etcd, Protocol, Response, RoutedCall, Status, accept_websocket,
    error_response, reject,
};
use raftwright_protocol::{Address, UserId};
use tower_service::Service;

use crate::http::access::{AccessPolicy, end_when_denied, find_page_user};
use crate::http::connection::{Connection, Tls};
use crate::http::filter::{RequestFilter, is_health_path};
use crate::http::host_check::{add_security_headers, check_host, requested_host};
use crate::http::listen::{Content, HttpListeners};
use crate::http::page::is_page_path;
use crate::http::routes::{self, App};

/// The memory of a piece of a response in bytes, apart from its content.
const PIECE_BYTES: usize = 1024;

/// The access rules and handlers of one HTTP address.
pub(crate) struct Endpoint {
    /// The host names that a browser may use for this address.
    own_hosts: Vec<String>,
    is_loopback: bool,
    has_console: bool,
    filter: RequestFilter,
    serves_grpc: bool,
    pub(crate) policy: AccessPolicy,
    pub(crate) tls: Option<Tls>,
    pub(crate) log_limit: Arc<LogLimit>,
    /// `None` for the `--health` address and for the console of `raft dev`.
    etcd: Option<Arc<Etcd>>,
    routes: Router,
}

/// A request that has passed all checks.
enum Admitted<'a> {
    Call(&'a Api, RoutedCall),
    Other(UserId, Client),
}

impl Endpoint {
    pub(crate) fn new(app: &Arc<App>, address: &HttpListeners, tls: Option<Tls>) -> Self {
        let is_for_clients = address.content() == Content::Everything;
        let tcp = address.address().tcp();
        let host = tcp.and_then(Address::host);
        Self {
            filter: if is_for_clients { app.filter.clone() } else { RequestFilter::default() },
            serves_grpc: address.serves_grpc,
            own_hosts: app.own_hosts.iter().cloned().chain(host.map(Into::into)).collect(),
            is_loopback: tcp.is_some_and(Address::is_loopback),
            has_console: address.content() != Content::Health,
            policy: address.policy.clone(),
            tls,
            log_limit: Arc::clone(&app.log_limit),
            etcd: app.etcd.clone().filter(|_| is_for_clients),
            routes: routes::router(Arc::clone(app), address),
        }
    }

    /// Checks a request and returns its response.
    pub(crate) async fn answer(
        &self,
        connection: &Connection,
        mut head: Parts,
        body: Body,
    ) -> Response {
        let protocol = Protocol::of(&head);
        // Browsers cannot make gRPC calls.
        if protocol != Protocol::Grpc {
            add_host(connection, &mut head);
        }
        // As in etcd, this succeeds for any path and without credentials. Browsers send it as their
        // CORS preflight request, and HAProxy as its default health check.
        if head.method == Method::OPTIONS
            && (self.etcd.is_some() || head.uri.path() == "*")
            && connection.client.is_ok()
            && self.filter.check_host(&head, connection.proof.tls.is_some()).is_ok()
        {
            return finish(connection, &head, protocol, Response::default());
        }
        let response = match self.admit(connection, &head, protocol).await {
            Ok(Admitted::Call(api, call)) => {
                let is_login = call.is_login();
                let response = api.answer(call, &head, body).await;
                if is_login && response.extensions().get::<Status>().is_none() {
                    // If the connection limit has been reached, the next call reports that.
                    let _authenticated = connection.permit.authenticate();
                }
                response
            }
            Ok(Admitted::Other(user, client)) => {
                Box::pin(self.answer_other(connection, &head, body, (user, client))).await
            }
            Err(status) => Box::pin(self.reject(connection, &head, body, status)).await,
        };
        if protocol == Protocol::Other
            && let Some(api) = &connection.api
        {
            Box::pin(api.audit_other(&head, connection.client(), response.status())).await;
        }
        finish(connection, &head, protocol, response)
    }

    /// Checks the handshake of a WebSocket, and returns its response. As in etcd, the user is checked
    /// only afterward, when [`Self::answer`] gets the request that the WebSocket carries.
    pub(crate) fn answer_handshake(&self, connection: &Connection, head: &Parts) -> Response {
        let accept = || {
            self.check_source(connection, head, Protocol::Json)?;
            connection.client.as_ref().map_err(Status::clone)?;
            accept_websocket(head)
        };
        match accept() {
            Ok(response) => response,
            Err(status) => Self::reject_at_once(connection, head, status),
        }
    }

    /// Rejects a request because of its host or origin, or because the operator has disabled it.
    fn check_source(
        &self,
        connection: &Connection,
        head: &Parts,
        protocol: Protocol,
    ) -> Result<(), Status> {
        if protocol == Protocol::Grpc && !self.serves_grpc {
            let text = "this URL does not serve gRPC; connect to one of --listen-client-urls";
            return Err(Status::rejection(Code::Unimplemented, text));
        }
        // Check the host only for requests that may come from a browser, because a reverse proxy
        // can send any host. Browsers send `Origin` with every API call, and health checks expose
        // no data.
        let path = head.uri.path();
        let is_page = protocol == Protocol::Other
            && self.has_console
            && (is_page_path(path)
                || path.starts_with("/v1/")
                || self.is_loopback && !is_health_path(path));
        if is_page || head.headers.contains_key(header::ORIGIN) {
            let host = requested_host(&head.headers).unwrap_or_default();
            if !self.tls.as_ref().is_some_and(|tls| tls.certificates.has_name(&host)) {
                check_host(self.own_hosts.iter().map(String::as_str), &head.headers)?;
            }
        }
        self.filter.check(head, protocol, connection.proof.tls.is_some())
    }

    /// Rejects a request immediately, without checking its user or reading its body.
    pub(crate) fn reject_at_once(
        connection: &Connection,
        head: &Parts,
        status: Status,
    ) -> Response {
        if let Some(api) = &connection.api {
            api.count_rejection(head, connection.client(), &status);
        }
        finish(connection, head, Protocol::of(head), error_response(head, status))
    }

    /// Runs the access checks and determines the user that the request runs as. Every request that
    /// is served goes through this function.
    async fn admit<'a>(
        &self,
        connection: &'a Connection,
        head: &Parts,
        protocol: Protocol,
    ) -> Result<Admitted<'a>, Status> {
        let etcd = self.etcd.as_deref();
        let is_health = protocol == Protocol::Other && is_health_path(head.uri.path());
        self.check_source(connection, head, protocol)?;
        let direct = connection.client.as_ref().map_err(Status::clone)?;
        let client = self.policy.sender(direct, &head.headers);
        self.policy.check_passwords_enabled(etcd).await?;

        match (&connection.api, protocol) {
            (Some(api), Protocol::Grpc | Protocol::Json) => {
                let call = api.find_call(head, client).await?;
                if call.is_authenticated
                    && let Err(limit) = connection.permit.authenticate()
                    && !call.is_for_operators()
                {
                    connection.close_soon();
                    return Err(Status::rejection(
                        Code::Unavailable,
                        format_args!("not applied: {limit}"),
                    ));
                }
                Ok(Admitted::Call(api, call))
            }
            (None, Protocol::Grpc) => {
                let text = "this address does not serve etcd's API; connect to a server's --http \
                            address (--listen-client-urls)";
                Err(Status::rejection(Code::Unimplemented, text))
            }
            _ if is_health => Ok(Admitted::Other(UserId::ANONYMOUS, client.clone())),
            (api, _) => {
                let user =
                    Box::pin(find_page_user(etcd.zip(api.as_ref()), &self.policy, client, head))
                        .await?;
                if etcd.is_some() && user != UserId::ANONYMOUS {
                    // If the connection limit has been reached, serve the request anyway, within
                    // the limits for an unauthenticated connection.
                    let _authenticated = connection.permit.authenticate();
                }
                Ok(Admitted::Other(user, client.clone()))
            }
        }
    }

    /// Rejects a request that failed the access checks. Also closes the connection in two cases: it
    /// lacks required TLS, or the address is not loopback and the client has no way to gain access.
    async fn reject(
        &self,
        connection: &Connection,
        head: &Parts,
        body: Body,
        status: Status,
    ) -> Response {
        let may_log_in = self.etcd.as_deref().is_some_and(Etcd::requires_logins);
        let lacks_tls = connection.client.is_err();
        let is_shut_out =
            matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) && !may_log_in;
        if lacks_tls || is_shut_out && !self.is_loopback {
            connection.close_soon();
        }
        if let Some(api) = &connection.api {
            api.count_rejection(head, connection.client(), &status);
        }
        reject(head, body, status).await
    }

    /// Handles a request that is not for etcd's API, such as the console, metrics or health checks.
    async fn answer_other(
        &self,
        connection: &Connection,
        head: &Parts,
        body: Body,
        (user, client): (UserId, Client),
    ) -> Response {
        let mut request = Request::from_parts(head.clone(), body);
        request.extensions_mut().insert(user);
        let Ok(mut response) = self.routes.clone().call(request).await;
        if let Some(etcd) = &self.etcd {
            response = end_when_denied(response, Arc::clone(etcd), head.headers.clone(), client);
        }

        let account = Arc::clone(connection.permit.account());
        // The console's static files are shared by all connections, so their bytes are not charged.
        let is_shared = is_page_path(head.uri.path());
        let charged = move |piece: Result<Bytes, axum::Error>| {
            let piece = piece.map_err(io::Error::other)?;
            let charge =
                account.charge_buffer(PIECE_BYTES + if is_shared { 0 } else { piece.len() });
            Ok(Frame::data(BodyChunk::from(piece).with_charge(charge)))
        };
        response.map(|body| StreamBody::new(body.into_data_stream().map(charged)).boxed_unsync())
    }
}

/// Adds the `Host` header that [`check_host`] needs to an HTTP/2 request.
///
/// The request's own `:authority` has been overwritten by this point (see `server_name.rs`).
/// Browsers use HTTP/2 only over TLS, so the server name from the TLS handshake is used instead.
fn add_host(connection: &Connection, head: &mut Parts) {
    if let Some(name) = &connection.proof.server_name
        && head.version == Version::HTTP_2
    {
        head.headers.entry(header::HOST).or_insert_with(|| name.clone());
    }
}

/// Logs the reason if the response is a rejection, and adds the security headers for browsers.
fn finish(
    connection: &Connection,
    head: &Parts,
    protocol: Protocol,
    mut response: Response,
) -> Response {
    if let Some(reason) = response.extensions().get().and_then(Status::reason) {
        connection
            .endpoint
            .log_limit
            .log_refusal(format_args!("{:.100} from {}", head.uri.path(), connection.peer), reason);
    }
    // Browsers cannot make gRPC calls.
    if protocol != Protocol::Grpc {
        let headers = response.headers_mut();
        add_security_headers(headers);
        if let Some(origin) = connection.endpoint.filter.allowed_origin(head) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            for (name, value) in [
                (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS"),
                (header::ACCESS_CONTROL_ALLOW_HEADERS, "accept, content-type, authorization"),
            ] {
                headers.insert(name, HeaderValue::from_static(value));
            }
        }
    }
    response
}
