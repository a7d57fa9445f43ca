//! Builds and serves the page of the lessons.
//!
//! `raft learn` serves or writes a single HTML file that contains its styles, scripts and data.
//! `raft dev` serves the same page at `/learn`, with the styles and scripts as separate files,
//! because the console's content security policy forbids inline ones. Both also serve `/run`, which
//! simulates the reader's own actions.

use std::io;
use std::sync::LazyLock;

use axum::Router;
use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{get, post};
use raftwright_cli::api::{json_response, not_attempted_response};
use raftwright_server::http::{
    HttpListeners, check_host, cross_site_rejection, inline_module, page_file,
};
use serde_json::Value;
use tokio::runtime::Builder;
use tokio::task::{JoinSet, spawn_blocking};

use super::data;

/// The console's style sheets and JavaScript modules that this page also uses.
const SHARED_STYLES: [&str; 2] = ["/page.css", "/parts.css"];
const SHARED_MODULES: [&str; 1] = ["/dom.js"];

/// The page's own JavaScript modules. Each is listed after the modules that it imports.
const MODULES: [&str; 8] = [
    include_str!("files/run.js"),
    include_str!("files/player.js"),
    include_str!("files/picture.js"),
    include_str!("files/tables.js"),
    include_str!("files/what_if.js"),
    include_str!("files/messages.js"),
    include_str!("files/links.js"),
    include_str!("files/main.js"),
];

/// The page that `raft dev` serves. The lessons are simulated when it is first requested, so that
/// they do not delay the cluster's startup.
static CONSOLE_PAGE: LazyLock<Result<String, String>> = LazyLock::new(|| {
    let head = r#"<link rel="icon" href="/icon.svg"><link rel="stylesheet" href="/learn.css">"#;
    Ok(html(&data::lessons(true)?, head, r#"<script type="module" src="/learn.js"></script>"#))
});

/// Returns the page as a single self-contained file.
pub(super) fn learn_page(lessons: &Value) -> String {
    let head = format!(r#"<link rel="icon" href="data:,"><style>{}</style>"#, styles());
    html(lessons, &head, &format!(r#"<script type="module">{}</script>"#, scripts()))
}

fn html(lessons: &Value, head: &str, script: &str) -> String {
    // Escape `<`, so that no text in the data can close the surrounding script element.
    let lessons = lessons.to_string().replace('<', "\\u003c");
    include_str!("files/index.html")
        .replace("<!--head-->", head)
        .replace("<!--script-->", script)
        .replace("/*lessons*/", &lessons)
}

fn shared_file(path: &str) -> &'static str {
    page_file(path).expect("the console has this file")
}

fn styles() -> String {
    SHARED_STYLES.map(shared_file).concat() + include_str!("files/learn.css")
}

fn scripts() -> String {
    SHARED_MODULES.map(shared_file).into_iter().chain(MODULES).map(inline_module).collect()
}

/// Returns the routes that add the lessons to the console of `raft dev`.
pub(crate) fn console_routes() -> Router {
    let typed = |content_type, text: String| ([(header::CONTENT_TYPE, content_type)], text);
    Router::new()
        .route("/learn", get(get_console_page))
        .route("/learn.css", get(async move || typed("text/css; charset=utf-8", styles())))
        .route("/learn.js", get(async move || typed("text/javascript; charset=utf-8", scripts())))
        .route("/run", post(post_run))
}

async fn get_console_page() -> Response {
    match spawn_blocking(|| &*CONSOLE_PAGE).await {
        Ok(Ok(page)) => Html(page.as_str()).into_response(),
        Ok(Err(what)) => internal_error(what),
        Err(error) => internal_error(&error.to_string()),
    }
}

/// Serves the page until the process exits.
pub(super) fn serve_learn_page(listeners: HttpListeners, page: String) -> io::Result<()> {
    let page = Bytes::from(page);
    let router =
        Router::new().route("/", get(async move || Html(page))).route("/run", post(post_run));
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut servers = JoinSet::new();
        for listener in listeners.into_listeners() {
            servers.spawn(
                axum::serve(tokio::net::TcpListener::from_std(listener)?, router.clone())
                    .into_future(),
            );
        }
        servers.join_all().await.into_iter().collect()
    })
}

/// Simulates a lesson with the reader's actions, and responds with the recording.
async fn post_run(headers: HeaderMap, request: Bytes) -> Response {
    if let Err(status) = check_host(Some("localhost"), &headers) {
        return not_attempted_response(StatusCode::FORBIDDEN, status.reason().unwrap_or_default());
    }
    if let Some((status, what)) = cross_site_rejection(&headers) {
        return not_attempted_response(status, &what);
    }
    match spawn_blocking(move || data::run(&request)).await {
        Ok(Ok(run)) => json_response(StatusCode::OK, run),
        Ok(Err(what)) => not_attempted_response(StatusCode::BAD_REQUEST, &what),
        Err(error) => internal_error(&error.to_string()),
    }
}

fn internal_error(what: &str) -> Response {
    let what = format!("cannot simulate the lesson: {what}");
    not_attempted_response(StatusCode::INTERNAL_SERVER_ERROR, &what)
}
