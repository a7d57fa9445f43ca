//! Live page. Its files are part of the program, so that it works without a network.

mod cluster_state;
mod monitor;

use axum::Router;
use axum::http::header;
use axum::routing::get;

pub(crate) use monitor::ClusterMonitor;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const SVG: &str = "image/svg+xml";

/// Path, content type and text of each file.
const FILES: &[(&str, &str, &str)] = &[
    ("/", HTML, include_str!("page/files/index.html")),
    ("/page.css", CSS, include_str!("page/files/page.css")),
    ("/figures.css", CSS, include_str!("page/files/figures.css")),
    ("/parts.css", CSS, include_str!("page/files/parts.css")),
    ("/icon.svg", SVG, include_str!("page/files/icon.svg")),
    ("/main.js", SCRIPT, include_str!("page/files/main.js")),
    ("/append.js", SCRIPT, include_str!("page/files/append.js")),
    ("/dom.js", SCRIPT, include_str!("page/files/dom.js")),
    ("/events.js", SCRIPT, include_str!("page/files/events.js")),
    ("/faults.js", SCRIPT, include_str!("page/files/faults.js")),
    ("/logs.js", SCRIPT, include_str!("page/files/logs.js")),
    ("/members.js", SCRIPT, include_str!("page/files/members.js")),
    ("/plot.js", SCRIPT, include_str!("page/files/plot.js")),
    ("/ring.js", SCRIPT, include_str!("page/files/ring.js")),
    ("/source.js", SCRIPT, include_str!("page/files/source.js")),
    ("/state.js", SCRIPT, include_str!("page/files/state.js")),
];

/// Returns a file of the live page, such as `/page.css`, for other pages in the same style.
pub fn page_file(path: &str) -> Option<&'static str> {
    FILES.iter().find(|(known, ..)| *known == path).map(|(.., text)| *text)
}

/// Adds the HTTP routes of the live page's files.
pub(crate) fn add_page_routes<S: Clone + Send + Sync + 'static>(router: Router<S>) -> Router<S> {
    FILES.iter().fold(router, |router, &(path, kind, text)| {
        router.route(path, get(move || async move { ([(header::CONTENT_TYPE, kind)], text) }))
    })
}
