//! The HTTP routes outside etcd's API: metrics, health checks, and the console's session and event
//! stream.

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
use futures_util::stream::{self, StreamExt};
use raftwright::internal::LogLimit;
use raftwright::internal::budget::Budget;
use raftwright_etcd_api::{Etcd, READY_CHECKS, ROLLOUT_CHECK};
use raftwright_protocol::UserId;
use raftwright_protocol::health::diagnose_alone;
use serde_json::json;
use tokio::sync::broadcast::Receiver;

use crate::http::access::{AccessPolicy, SESSION_PATH};
use crate::http::filter::RequestFilter;
use crate::http::host_check::own_hosts;
use crate::http::listen::{Content, HttpListeners};
use crate::http::page::ClusterMonitor;
use crate::http::source::{HttpSource, TIMEOUT};
use crate::http::{metrics, page};

/// How long the console waits before reconnecting after it loses its event stream.
const RETRY: Duration = Duration::from_secs(1);

/// State shared by all HTTP requests.
pub(crate) struct App {
    watch: Arc<ClusterMonitor>,
    /// etcd's API, if this process runs a server.
    pub(crate) etcd: Option<Arc<Etcd>>,
    pub(crate) filter: RequestFilter,
    /// The host names that a browser may use for any address of this server.
    pub(crate) own_hosts: Vec<String>,
    pub(crate) log_limit: Arc<LogLimit>,
    budget: Arc<Budget>,
    other_routes: Router,
    /// When the HTTP server started, in milliseconds since the Unix epoch.
    started_ms: u64,
}

/// Held while the metrics are rendered. Each address has its own, so that a flood of requests to a
/// client URL does not delay the scrapes of the `--health` address.
type MetricsTurn = Arc<tokio::sync::Mutex<()>>;

impl App {
    pub(crate) fn new(
        source: &HttpSource<'_>,
        etcd: Option<Arc<Etcd>>,
        budget: Arc<Budget>,
    ) -> io::Result<Self> {
        Ok(Self {
            watch: Arc::new(ClusterMonitor::new(source, source.admin(TIMEOUT)?, etcd.clone())),
            log_limit: etcd.as_ref().map(|etcd| Arc::clone(&etcd.log_limit)).unwrap_or_default(),
            etcd,
            filter: source.own.map(|own| own.config.filter.clone()).unwrap_or_default(),
            own_hosts: source.own.map(|own| own_hosts(own.config)).unwrap_or_default(),
            budget,
            other_routes: source.routes.clone(),
            started_ms: raftwright_etcd_api::date_ms(),
        })
    }
}

/// Builds the router for one HTTP address. etcd's API is dispatched separately and is not included.
pub(crate) fn router(app: Arc<App>, address: &HttpListeners) -> Router {
    let has_etcd_flags = matches!(address.policy, AccessPolicy::Scheme { .. });
    let mut router = Router::new();
    if let Some(etcd) = &app.etcd {
        router = router
            .route("/metrics", get(get_metrics).options(get_metrics))
            .route("/livez", get(get_probe))
            .route("/livez/{check}", get(get_probe))
            .route("/readyz", get(get_probe))
            .route("/readyz/{check}", get(get_probe))
            .route("/health", get(get_health))
            .layer(Extension(Arc::clone(etcd)))
            .layer(Extension(MetricsTurn::default()));
    }
    let (router, elsewhere) = match address.content() {
        Content::Everything => {
            let others = app.other_routes.clone();
            let router = page::add_page_routes(router)
                .route("/v1/events", get(stream_events))
                .route(SESSION_PATH, get(move |app, user| get_session(app, user, has_etcd_flags)));
            (router.with_state(app).merge(others), "not found; the console is at /")
        }
        Content::Health => (
            router.with_state(app),
            "this address serves only /livez, /readyz, /health and /metrics",
        ),
    };
    router.fallback(async || text_response(StatusCode::NOT_FOUND, elsewhere))
}

/// Returns a plain-text response. The text is for people; scripts only need the status code.
fn text_response(status: StatusCode, text: &str) -> Response {
    (status, format!("{text}\n")).into_response()
}

async fn get_metrics(
    State(app): State<Arc<App>>,
    Extension(etcd): Extension<Arc<Etcd>>,
    Extension(turn): Extension<MetricsTurn>,
) -> Response {
    // Anyone may ask for this page, so a flood of requests must leave the thread to other calls.
    let _guard = turn.lock().await;
    tokio::task::yield_now().await;
    match etcd.own_status().await {
        Ok(status) => {
            let mut page = metrics::render_metrics(status, &app.budget, app.started_ms);
            page += &etcd.call_metrics();
            if let Some(counts) = etcd.counts().await {
                page += &metrics::render_counts(counts);
            }
            ([(header::CONTENT_TYPE, raftwright::METRICS_CONTENT_TYPE)], page).into_response()
        }
        Err(what) => text_response(StatusCode::SERVICE_UNAVAILABLE, &what),
    }
}

/// Handles the `/livez` and `/readyz` probes.
///
/// `/livez` fails if the process should be restarted, and `/readyz` fails if the server should not
/// receive client requests. `/readyz?rollout` also fails until it is safe to restart the next member
/// after this one. The output has etcd's format. The verbose form additionally lists this
/// server's problems.
async fn get_probe(Extension(etcd): Extension<Arc<Etcd>>, uri: Uri) -> Response {
    let parameters = || uri.query().unwrap_or_default().split('&');
    let only = uri.path().split('/').nth(2);
    let is_wanted = |name: &&&str| match only {
        Some(only) => only == **name,
        None => !parameters().any(|one| one.strip_prefix("exclude=") == Some(**name)),
    };
    let all = if uri.path().starts_with("/livez") { &READY_CHECKS[..1] } else { &READY_CHECKS };
    let mut names: Vec<&str> = all.iter().filter(is_wanted).copied().collect();
    if uri.path() == "/readyz" && parameters().any(|one| one == ROLLOUT_CHECK) {
        names.push(ROLLOUT_CHECK);
    }
    if only.is_some() && names.is_empty() {
        return text_response(StatusCode::NOT_FOUND, "there is no such check");
    }

    let status = etcd.own_status().await;
    let mut lines = Vec::new();
    let mut is_ok = true;
    for name in names {
        let result = async { etcd.check(name, status.as_ref()?).await }.await;
        is_ok &= result.is_ok();
        lines.push(match result {
            Ok(()) => format!("[+]{name} ok"),
            Err(why) => format!("[-]{name} failed: {why}"),
        });
    }
    if is_ok && !parameters().any(|one| one.split('=').next() == Some("verbose")) {
        return text_response(StatusCode::OK, "ok");
    }

    // Findings only inform. A member that can serve must stay in its load balancer.
    if let Ok(status) = status {
        let findings = diagnose_alone(&status).into_iter();
        let own = findings.filter(|finding| finding.member.as_ref() == Some(&status.address));
        lines.extend(own.map(|finding| format!("problem: {}", finding.cause)));
    }
    if !is_ok {
        return text_response(StatusCode::SERVICE_UNAVAILABLE, &lines.join("\n"));
    }
    lines.push("ok".into());
    text_response(StatusCode::OK, &lines.join("\n"))
}

/// Handles etcd's `/health` endpoint.
async fn get_health(Extension(etcd): Extension<Arc<Etcd>>, uri: Uri) -> Response {
    let (status, json) = match etcd.health(uri.query().unwrap_or_default()).await {
        Ok(()) => (StatusCode::OK, json!({ "health": "true", "reason": "" })),
        Err(reason) => {
            (StatusCode::SERVICE_UNAVAILABLE, json!({ "health": "false", "reason": reason }))
        }
    };
    (status, [(header::CONTENT_TYPE, "application/json")], json.to_string()).into_response()
}

/// Returns the current user's name and role, from which the console decides which views to show.
async fn get_session(
    State(app): State<Arc<App>>,
    Extension(user): Extension<UserId>,
    has_etcd_flags: bool,
) -> Response {
    let etcd = app.etcd.as_deref();
    let json = json!({
        "v": 1,
        "user": etcd.and_then(|etcd| etcd.name_of(user)),
        "is_administrator": etcd.is_none_or(|etcd| etcd.check_administrator(user).is_ok()),
        "is_dev": etcd.is_none(),
        "has_etcd_flags": has_etcd_flags,
    });
    ([(header::CONTENT_TYPE, "application/json")], json.to_string()).into_response()
}

/// Streams the cluster's state to the console as server-sent events: first the full state, then
/// changes.
///
/// Changes are not buffered per client, so a client that falls behind receives the full state
/// again.
async fn stream_events(State(app): State<Arc<App>>) -> Response {
    let events = stream::unfold((app, None::<Receiver<Arc<str>>>), async |(app, changes)| {
        if let Some(mut changes) = changes
            && let Ok(text) = changes.recv().await
        {
            return Some((Event::default().event("changes").data(&*text), (app, Some(changes))));
        }
        let (whole, changes) = app.watch.subscribe();
        Some((Event::default().event("whole").retry(RETRY).data(whole), (app, Some(changes))))
    });
    Sse::new(events.map(Ok::<_, Infallible>)).keep_alive(KeepAlive::default()).into_response()
}
