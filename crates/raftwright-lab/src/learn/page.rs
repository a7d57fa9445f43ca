//! The page of `raft learn`: one HTML file with its styles, scripts and data, and the server for other runs.

use std::io;

use axum::Router;
use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{Html, Response};
use axum::routing::{get, post};
use raftwright_cli::api::{json_response, not_attempted_response};
use raftwright_service::http::{
    HttpListeners, check_host, cross_site_refusal, inline_module, page_file,
};
use serde_json::Value;
use tokio::runtime::Builder;
use tokio::task::JoinSet;

/// Styles and JavaScript modules of the console that this page shares.
const SHARED_STYLES: [&str; 2] = ["/page.css", "/parts.css"];
const SHARED_MODULES: [&str; 1] = ["/dom.js"];

/// JavaScript modules, each after those that it imports.
const MODULES: [&str; 6] = [
    include_str!("files/run.js"),
    include_str!("files/player.js"),
    include_str!("files/picture.js"),
    include_str!("files/tables.js"),
    include_str!("files/what_if.js"),
    include_str!("files/main.js"),
];

/// Returns the page with these lessons.
pub(crate) fn learn_page(lessons: &Value) -> String {
    // No text of the data may end the element that contains it.
    let lessons = lessons.to_string().replace('<', "\\u003c");
    let shared = |path| page_file(path).expect("a file of the console");
    let styles = SHARED_STYLES.map(shared).concat() + include_str!("files/learn.css");
    let modules = SHARED_MODULES.map(shared).into_iter().chain(MODULES);
    include_str!("files/index.html")
        .replace("/*styles*/", &styles)
        .replace("/*modules*/", &modules.map(inline_module).collect::<String>())
        .replace("/*lessons*/", &lessons)
}

/// Serves the page until the process ends.
pub(crate) fn serve_learn_page(listeners: HttpListeners, page: String) -> io::Result<()> {
    let page = Bytes::from(page);
    let router = Router::new().route("/", get(async move || Html(page))).route(
        "/run",
        post(async move |headers: HeaderMap, request: Bytes| answer_run(&headers, &request)),
    );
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

/// Simulates a run. That takes milliseconds, and the thread has nothing else to do.
fn answer_run(headers: &HeaderMap, request: &[u8]) -> Response {
    if let Err(status) = check_host(Some("localhost"), headers) {
        return not_attempted_response(StatusCode::FORBIDDEN, status.reason().unwrap_or_default());
    }
    if let Some((status, what)) = cross_site_refusal(headers) {
        return not_attempted_response(status, &what);
    }
    match super::data::run(request) {
        Ok(run) => json_response(StatusCode::OK, run),
        Err(what) => not_attempted_response(StatusCode::BAD_REQUEST, &what),
    }
}
