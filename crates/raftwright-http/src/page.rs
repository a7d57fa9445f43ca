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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_loads_nothing_from_elsewhere() {
        for (path, _, text) in FILES {
            let foreign = ["https://", "http://", "//cdn", "@import"];
            let named = |line: &&str| {
                foreign.iter().any(|mark| line.contains(mark)) && !line.contains("www.w3.org")
            };
            assert_eq!(text.lines().find(named), None, "{path}");
        }
    }

    #[test]
    fn every_file_that_a_file_names_is_there() {
        for (path, _, text) in FILES {
            for quoted in text.split(['"', '\'']) {
                let file = quoted.strip_prefix("./").map(|name| format!("/{name}"));
                let file = file.unwrap_or_else(|| quoted.to_owned());
                let named =
                    file.starts_with('/') && (file.ends_with(".js") || file.ends_with(".css"));
                let known = FILES.iter().any(|(known, ..)| *known == file);
                assert!(!named || known, "{path} names {file}");
            }
        }
    }
}
