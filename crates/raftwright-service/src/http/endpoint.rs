//! One HTTP address: checks each request, and passes it to etcd's API or to the other routes.
//!
//! The checks are plain functions. As layers of a router, they took more time than the rest of a gRPC call.

use std::io;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Version, header};
use futures_util::StreamExt;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use raftwright::UserId;
use raftwright_etcd::{
    Api, Call, Chunk, Client, Code, Etcd, Protocol, RefusalLog, Response, Status, error_response,
    refuse,
};
use tower_service::Service;

use crate::http::access::{AccessPolicy, end_when_denied, find_page_user};
use crate::http::connection::{Connection, Tls};
use crate::http::filter::RequestFilter;
use crate::http::host_check::{add_security_headers, check_host};
use crate::http::listen::{Content, HttpListeners};
use crate::http::page::is_page_path;
use crate::http::routes::{self, App, is_health_path};

/// Room that a connection needs for a piece of a page, whatever its size: metrics may be above the share of an unauthenticated client.
const ROOM_BYTES: usize = 1024;

/// Everything that one HTTP address serves.
pub(crate) struct Endpoint {
    /// Host of an address for this machine only.
    own_host: Option<String>,
    filter: RequestFilter,
    pub(crate) policy: AccessPolicy,
    pub(crate) tls: Option<Tls>,
    pub(crate) refusals: Arc<RefusalLog>,
    /// `None` at the address of `--health`, and for the page of `raft dev`.
    etcd: Option<Arc<Etcd>>,
    routes: Router,
}

/// A request that has passed all checks.
enum Admitted<'a> {
    Call(&'a Api, Call),
    Other(UserId, Client),
}

impl Endpoint {
    pub(crate) fn new(app: &Arc<App>, address: &HttpListeners, tls: Option<Tls>) -> Self {
        let is_for_clients = address.content() == Content::Everything;
        Self {
            filter: if is_for_clients { app.filter.clone() } else { RequestFilter::default() },
            own_host: address.own_host().map(Into::into),
            policy: address.policy.clone(),
            tls,
            refusals: Arc::clone(&app.refusals),
            etcd: app.etcd.clone().filter(|_| is_for_clients),
            routes: routes::router(Arc::clone(app), address.content()),
        }
    }

    /// Answers a request.
    pub(crate) async fn answer(
        &self,
        connection: &Connection,
        mut head: Parts,
        body: Body,
    ) -> Response {
        add_host(connection, &mut head);
        let response = match self.admit(connection, &head).await {
            Ok(Admitted::Call(api, call)) => {
                let response = api.answer(call, &head, body).await;
                if call.is_login() && response.extensions().get::<Status>().is_none() {
                    // If it is crowded, the next call learns that.
                    let _authenticated = connection.permit.authenticate();
                }
                response
            }
            Ok(Admitted::Other(user, client)) => {
                Box::pin(self.answer_other(connection, &head, body, (user, client))).await
            }
            Err(status) => Box::pin(self.refuse(connection, &head, body, status)).await,
        };
        finish(connection, &head, response)
    }

    /// Refuses a request without looking at it.
    pub(crate) fn refuse_at_once(
        connection: &Connection,
        head: &Parts,
        status: Status,
    ) -> Response {
        connection.api.iter().for_each(|api| api.count_refusal(head, &status));
        finish(connection, head, error_response(head, status))
    }

    /// Finds the user with whose rights a request runs. Every request passes here.
    async fn admit<'a>(
        &self,
        connection: &'a Connection,
        head: &Parts,
    ) -> Result<Admitted<'a>, Status> {
        let protocol = Protocol::of(head);
        let etcd = self.etcd.as_deref();
        let is_health = protocol == Protocol::Other && is_health_path(head.uri.path());
        // A reverse proxy sends any host. A browser sends `Origin` with each call, and health checks show no data.
        if protocol == Protocol::Other && !is_health || head.headers.contains_key(header::ORIGIN) {
            check_host(self.own_host.as_deref(), &head.headers)?;
        }
        self.filter.check(head, protocol, connection.proof.tls.is_some())?;
        let client = self.policy.identify(&connection.proof, etcd).await?;
        match (&connection.api, protocol) {
            (Some(api), Protocol::Grpc | Protocol::Json) => {
                let call = api.find_call(head, &client).await?;
                if call.is_authenticated
                    && let Err(crowded) = connection.permit.authenticate()
                {
                    connection.close_soon();
                    return Err(Status::refusal(
                        Code::Unavailable,
                        format_args!("not applied: {crowded}"),
                    ));
                }
                Ok(Admitted::Call(api, call))
            }
            (None, Protocol::Grpc) => {
                let text =
                    "this address does not serve etcd's API; use the address of a server's --http";
                Err(Status::refusal(Code::Unimplemented, text))
            }
            _ if is_health => Ok(Admitted::Other(UserId::ANONYMOUS, client)),
            (api, _) => {
                let user =
                    Box::pin(find_page_user(etcd.zip(api.as_ref()), &self.policy, &client, head))
                        .await?;
                if etcd.is_some() && user != UserId::ANONYMOUS {
                    // If it is crowded, the page works as well as it can for an unauthenticated client.
                    let _authenticated = connection.permit.authenticate();
                }
                Ok(Admitted::Other(user, client))
            }
        }
    }

    async fn refuse(
        &self,
        connection: &Connection,
        head: &Parts,
        body: Body,
        status: Status,
    ) -> Response {
        let may_log_in = self.etcd.as_deref().is_some_and(Etcd::requires_logins);
        let lacks_tls = self.policy.client(&connection.proof).is_err();
        let is_shut_out =
            matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) && !may_log_in;
        if lacks_tls || is_shut_out && self.own_host.is_none() {
            connection.close_soon();
        }
        connection.api.iter().for_each(|api| api.count_refusal(head, &status));
        refuse(head, body, status).await
    }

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
        let version = head.version;
        // All connections share the bytes of the page itself.
        let is_shared = is_page_path(head.uri.path());
        let charged = move |piece: Result<Bytes, axum::Error>| {
            let piece = piece.map_err(io::Error::other)?;
            // HTTP/1 has one response at a time. With HTTP/2, a connection above its share gets no further piece.
            let wanted = if version == Version::HTTP_2 { ROOM_BYTES } else { 0 };
            let mut charge = account.charge(wanted).map_err(io::Error::other)?;
            charge.set(ROOM_BYTES + if is_shared { 0 } else { piece.len() });
            let mut chunk = Chunk::from(piece);
            chunk.charge = Some(charge);
            Ok(Frame::data(chunk))
        };
        response.map(|body| StreamBody::new(body.into_data_stream().map(charged)).boxed_unsync())
    }
}

/// Gives an HTTP/2 request the header that [`check_host`] reads. Its own name of the server has been overwritten, but
/// browsers use HTTP/2 only with TLS, whose handshake has that name too.
fn add_host(connection: &Connection, head: &mut Parts) {
    if let Some(name) = &connection.proof.server_name
        && head.version == Version::HTTP_2
        && Protocol::of(head) != Protocol::Grpc
    {
        head.headers.entry(header::HOST).or_insert_with(|| name.clone());
    }
}

/// Logs a refusal, and adds the headers for browsers.
fn finish(connection: &Connection, head: &Parts, mut response: Response) -> Response {
    if let Some(reason) = response.extensions().get().and_then(Status::reason) {
        connection
            .endpoint
            .refusals
            .log(format_args!("{:.100} from {}", head.uri.path(), connection.peer), reason);
    }
    // Browsers cannot make gRPC calls.
    if Protocol::of(head) != Protocol::Grpc {
        add_security_headers(response.headers_mut());
    }
    response
}
