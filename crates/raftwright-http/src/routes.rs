//! HTTP routes and their handlers.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use futures_util::stream::{self, Stream};
use raftwright::budget::Budget;
use raftwright_etcd::Etcd;
use serde_json::json;
use tokio::sync::broadcast::Receiver;

use crate::backups::BackupDir;
use crate::listen::Content;
use crate::page::ClusterMonitor;
use crate::source::{HttpSource, TIMEOUT};
use crate::{metrics, page};

/// Delay before a page that lost its connection reconnects.
const RETRY: Duration = Duration::from_secs(1);

/// Paths that need no user.
pub(crate) const HEALTH: [&str; 4] = ["/livez", "/readyz", "/health", "/metrics"];

/// State shared by all HTTP requests.
pub(crate) struct App {
    backups: Option<BackupDir>,
    watch: Arc<ClusterMonitor>,
    /// etcd's API, if this process runs a server.
    pub(crate) etcd: Option<Arc<Etcd>>,
    budget: Arc<Budget>,
    other_routes: Router,
}

impl App {
    pub(crate) fn new(
        source: &HttpSource<'_>,
        etcd: Option<Arc<Etcd>>,
        budget: Arc<Budget>,
    ) -> io::Result<Self> {
        Ok(Self {
            backups: source.backup_dir.clone().map(BackupDir::new),
            watch: Arc::new(ClusterMonitor::new(source, source.admin(TIMEOUT)?)),
            etcd,
            budget,
            other_routes: source.routes.clone(),
        })
    }
}

/// Returns the routes of one HTTP address, without etcd's API.
pub(crate) fn router(app: Arc<App>, content: Content) -> Router {
    let mut router = Router::new();
    if let Some(etcd) = &app.etcd {
        router = router
            .route("/metrics", get(get_metrics))
            .route("/livez", get(get_livez))
            .route("/readyz", get(get_readyz))
            .route("/health", get(get_health))
            .layer(Extension(Arc::clone(etcd)));
    }
    let (router, elsewhere) = match content {
        Content::Everything => {
            let others = app.other_routes.clone();
            let router = page::add_page_routes(router.route("/v1/events", get(stream_events)));
            (router.with_state(app).merge(others), "nothing is here; the page is /")
        }
        Content::Health => {
            (router.with_state(app), "only /livez, /readyz, /health and /metrics are here")
        }
    };
    router.fallback(async || text_response(StatusCode::NOT_FOUND, elsewhere))
}

/// Returns an HTTP response with text, for people and for scripts that check only the status.
fn text_response(status: StatusCode, text: &str) -> Response {
    (status, format!("{text}\n")).into_response()
}

async fn get_metrics(
    State(app): State<Arc<App>>,
    Extension(etcd): Extension<Arc<Etcd>>,
) -> Response {
    match etcd.own_status().await {
        Ok(status) => {
            let mut page = metrics::render_metrics(status, &app.budget);
            page.extend(metrics::resident_memory().map(metrics::render_memory));
            page += &metrics::render_calls(&etcd.call_counts());
            page.extend(etcd.counts().await.map(metrics::render_counts));
            if let Some(backups) = &app.backups {
                page += &metrics::render_backup_age(backups.newest_age().await);
            }
            ([(header::CONTENT_TYPE, raftwright::metrics::CONTENT_TYPE)], page).into_response()
        }
        Err(what) => text_response(StatusCode::SERVICE_UNAVAILABLE, &what),
    }
}

/// Answers the liveness probe, which fails if the process should be restarted.
async fn get_livez(Extension(etcd): Extension<Arc<Etcd>>) -> Response {
    match etcd.own_status().await {
        Ok(_) => text_response(StatusCode::OK, "live"),
        Err(what) => text_response(StatusCode::SERVICE_UNAVAILABLE, &format!("not live: {what}")),
    }
}

/// Answers the readiness probe, which fails if the server should receive no client requests.
/// The text ends with the problems of this server, one a line.
async fn get_readyz(Extension(etcd): Extension<Arc<Etcd>>) -> Response {
    let (ready, problems) = match etcd.own_status().await {
        Ok(status) => (etcd.readiness(&status).await, status.stats.problems),
        Err(why) => (Err(why), Vec::new()),
    };
    let problems: String = problems.iter().map(|text| format!("\nproblem: {text}")).collect();
    match ready {
        Ok(()) => text_response(
            StatusCode::OK,
            &format!("ready: all that the leader had committed is applied here{problems}"),
        ),
        Err(why) => {
            text_response(StatusCode::SERVICE_UNAVAILABLE, &format!("not ready: {why}{problems}"))
        }
    }
}

/// Answers etcd's health check.
async fn get_health(Extension(etcd): Extension<Arc<Etcd>>, uri: Uri) -> Response {
    let (status, json) = match etcd.health(uri.query().unwrap_or_default()).await {
        Ok(()) => (StatusCode::OK, json!({ "health": "true", "reason": "" })),
        Err(reason) => {
            (StatusCode::SERVICE_UNAVAILABLE, json!({ "health": "false", "reason": reason }))
        }
    };
    (status, [(header::CONTENT_TYPE, "application/json")], json.to_string()).into_response()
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
            if let Some(mut changes) = changes
                && let Ok(text) = Receiver::<Arc<str>>::recv(&mut changes).await
            {
                return Some((Ok(Event::default().event("changes").data(&*text)), Some(changes)));
            }
            let (whole, changes) = watch.subscribe();
            let event = Event::default().event("whole").retry(RETRY).data(whole);
            Some((Ok(event), Some(changes)))
        }
    })
}
