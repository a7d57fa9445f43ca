//! HTTP routes and their handlers.

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use futures_util::stream::{self, Stream};
use raftwright::client::Client;
use raftwright::{Node, UserId};
use raftwright_etcd::Etcd;
use raftwright_protocol::Address;
use raftwright_store::Store;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::backups::BackupDir;
use super::health::{Readiness, TIMEOUT, create_client, own_status};
use super::listen::{Content, HttpListeners};
use super::monitor::ClusterMonitor;
use super::{DevControl, answers, host_check, metrics, page};
use crate::commands::{append_result_json, member_object, members_object};
use crate::errors::READ;
use crate::select::join_addresses;

/// Maximum size of a message in bytes, as in the cluster.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Maximum number of messages received at the same time, because each may be large.
const MESSAGES_MAX: usize = 8;

/// Maximum time for a message to arrive, and again for it to be appended.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before a page that lost its connection reconnects.
const RETRY: Duration = Duration::from_secs(1);

/// State shared by all HTTP requests.
pub(super) struct App {
    /// Address of the server that this process runs; `None` if a whole cluster is served.
    own: Option<Address>,
    /// Addresses that requests are sent to, for error messages.
    asked: String,
    /// Client for reads, from that server or from any server of the cluster.
    pub(super) node: Client,
    writer: Writer,
    room: Semaphore,
    readiness: Readiness,
    backups: Option<BackupDir>,
    watch: Arc<ClusterMonitor>,
    /// etcd's API, if this process runs a server.
    pub(super) etcd: Option<Arc<Etcd>>,
    dev: Option<DevControl>,
}

/// Appends messages, in one session.
enum Writer {
    /// The server of this process, which acts for the user of each request.
    Node(Node<Store>),
    /// A client of a whole cluster.
    Client(Client),
}

impl App {
    pub(super) fn new(
        own: Option<(&Address, &Address)>,
        node: Option<&Node<Store>>,
        known: &[Address],
        backup_dir: Option<PathBuf>,
        dev: Option<DevControl>,
    ) -> io::Result<Self> {
        let asked = own.map_or_else(|| known.to_vec(), |(_, endpoint)| vec![endpoint.clone()]);
        Ok(Self {
            own: own.map(|(address, _)| address.clone()),
            asked: join_addresses(&asked),
            node: create_client(asked.clone(), TIMEOUT)?,
            writer: match node {
                Some(node) => Writer::Node(node.with_timeout(MESSAGE_TIMEOUT)),
                None => Writer::Client(create_client(asked.clone(), MESSAGE_TIMEOUT)?),
            },
            room: Semaphore::new(MESSAGES_MAX),
            readiness: Readiness::default(),
            backups: backup_dir.map(BackupDir::new),
            watch: Arc::new(ClusterMonitor::new(own.map(|(address, _)| address), asked, known)),
            etcd: None,
            dev,
        })
    }
}

/// Returns the routes of one HTTP address, without etcd's API.
pub(super) fn router(app: Arc<App>, address: &HttpListeners) -> Router {
    let mut router = Router::new();
    if app.own.is_some() {
        router = router
            .route("/metrics", get(get_metrics))
            .route("/livez", get(get_livez))
            .route("/readyz", get(get_readyz));
    }
    let (router, elsewhere) = match address.content() {
        Content::Everything => (add_cluster_routes(router, &app), "nothing is here; the page is /"),
        Content::Health => (router, "only /livez, /readyz and /metrics are here"),
    };
    router
        .fallback(async || answers::text_response(StatusCode::NOT_FOUND, elsewhere))
        .with_state(app)
}

/// Adds the live page, and the routes that show or change the state of the cluster.
fn add_cluster_routes(router: Router<Arc<App>>, app: &App) -> Router<Arc<App>> {
    let mut router = router
        .route("/v1/members", get(get_members))
        .route("/v1/log", post(post_message))
        .route("/v1/events", get(stream_events));
    if let Some(own) = app.own.clone() {
        router = router.route("/v1/status", get(async move |app| get_status(&own, app).await));
    }
    if let Some(dev) = app.dev.clone() {
        router =
            router.route("/v1/dev", post(async |headers, line| post_dev(dev, headers, line).await));
    }
    page::add_page_routes(router)
}

/// Carries out the request of a button of `raft dev`.
async fn post_dev(dev: DevControl, headers: HeaderMap, request: String) -> Response {
    if let Some((status, what)) = host_check::cross_site_refusal(&headers) {
        return answers::not_attempted_response(status, &what);
    }
    match tokio::task::spawn_blocking(move || dev(&request)).await {
        Ok(answer) => answers::json_response(
            StatusCode::OK,
            answer.unwrap_or_else(|problem| problem.object()),
        ),
        Err(error) => answers::text_response(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

async fn get_metrics(State(app): State<Arc<App>>) -> Response {
    match own_status(&app.node).await {
        Ok(status) => {
            let mut page = metrics::render_metrics(&status);
            page.extend(crate::machine::resident_memory().map(metrics::render_memory));
            if let Some(etcd) = &app.etcd
                && let Some(counts) = etcd.counts().await
            {
                page += &metrics::render_counts(counts);
            }
            if let Some(backups) = &app.backups {
                page += &metrics::render_backup_age(backups.newest_age().await);
            }
            ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], page).into_response()
        }
        Err(what) => answers::text_response(StatusCode::SERVICE_UNAVAILABLE, &what),
    }
}

/// Answers the liveness probe, which fails if the process should be restarted.
async fn get_livez(State(app): State<Arc<App>>) -> Response {
    match own_status(&app.node).await {
        Ok(_) => answers::text_response(StatusCode::OK, "live"),
        Err(what) => {
            answers::text_response(StatusCode::SERVICE_UNAVAILABLE, &format!("not live: {what}"))
        }
    }
}

/// Answers the readiness probe, which fails if the server should receive no client requests.
async fn get_readyz(State(app): State<Arc<App>>) -> Response {
    match app.readiness.check(&app.node).await {
        Ok(fact) => answers::text_response(StatusCode::OK, &format!("ready: {fact}")),
        Err(what) => {
            answers::text_response(StatusCode::SERVICE_UNAVAILABLE, &format!("not ready: {what}"))
        }
    }
}

async fn get_status(own: &Address, State(app): State<Arc<App>>) -> Response {
    match app.node.status().await {
        Ok(status) => answers::json_response(StatusCode::OK, member_object(own, status)),
        Err(error) => answers::failed_request_response(&error, READ, &app.asked),
    }
}

async fn get_members(State(app): State<Arc<App>>) -> Response {
    match app.node.members().await {
        Ok(view) => answers::json_response(StatusCode::OK, members_object(&view)),
        Err(error) => answers::failed_request_response(&error, READ, &app.asked),
    }
}

/// Appends the body of an HTTP request to the log as a message.
async fn post_message(
    State(app): State<Arc<App>>,
    Extension(user): Extension<UserId>,
    request: Request,
) -> Response {
    if let Some((status, what)) = host_check::cross_site_refusal(request.headers()) {
        return answers::not_attempted_response(status, &what);
    }
    let Ok(_place) = timeout(MESSAGE_TIMEOUT, app.room.acquire()).await else {
        let what = format!("{MESSAGES_MAX} other messages are still in progress; nothing was sent");
        return answers::not_attempted_response(StatusCode::SERVICE_UNAVAILABLE, &what);
    };
    let message = match read_message_body(request.into_body()).await {
        Ok(message) => message,
        Err(refused) => return *refused,
    };
    let command = raftwright_store::message(&message);
    let written = match &app.writer {
        Writer::Node(node) => node.as_user(user).append(command),
        Writer::Client(client) => client.write(command),
    };
    match written.await {
        Ok(written) => answers::json_response(StatusCode::OK, append_result_json(&written)),
        Err(error) => answers::failed_request_response(&error, "appended", &app.asked),
    }
}

async fn read_message_body(body: Body) -> Result<bytes::Bytes, Box<Response>> {
    match timeout(MESSAGE_TIMEOUT, to_bytes(body, MESSAGE_BYTES_MAX)).await {
        Ok(Ok(message)) if !message.is_empty() => Ok(message),
        Ok(Ok(_)) => Err(Box::new(answers::invalid_size_response(0, MESSAGE_BYTES_MAX))),
        // Too large, or the connection broke: then the response is not read.
        Ok(Err(_)) => Err(Box::new(answers::invalid_size_response(usize::MAX, MESSAGE_BYTES_MAX))),
        Err(_) => {
            let what = "the message did not arrive in time; nothing was sent";
            Err(Box::new(answers::not_attempted_response(StatusCode::REQUEST_TIMEOUT, what)))
        }
    }
}

/// Streams changes of the cluster to the live page until it disconnects.
async fn stream_events(State(app): State<Arc<App>>) -> Response {
    let pictures = stream_pictures(Arc::clone(&app.watch));
    Sse::new(pictures).keep_alive(KeepAlive::default()).into_response()
}

/// Sends the cluster's whole state to a live page first, then changes. A client that reads too
/// slowly gets the whole state again, because nothing is buffered for single clients.
fn stream_pictures(watch: Arc<ClusterMonitor>) -> impl Stream<Item = Result<Event, Infallible>> {
    stream::unfold(None, move |changes| {
        let watch = Arc::clone(&watch);
        async move {
            if let Some(mut changes) = changes {
                let next: Result<Arc<str>, _> =
                    tokio::sync::broadcast::Receiver::recv(&mut changes).await;
                if let Ok(text) = next {
                    return Some((
                        Ok(Event::default().event("changes").data(&*text)),
                        Some(changes),
                    ));
                }
            }
            let (whole, changes) = watch.subscribe();
            let event = Event::default().event("whole").retry(RETRY).data(whole);
            Some((Ok(event), Some(changes)))
        }
    })
}
