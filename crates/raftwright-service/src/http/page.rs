//! The console. Its files are part of the program, so that it works without a network.
//!
//! A browser gets all styles as one file, and all scripts as another: before its login, a connection has room for
//! only a few requests at a time.

mod cluster_state;
mod monitor;

use std::sync::LazyLock;

use axum::Router;
use axum::http::header;
use axum::routing::get;

pub(crate) use monitor::ClusterMonitor;

macro_rules! files {
    ($($name:literal)*) => {
        &[$((concat!("/", $name), include_str!(concat!("page/files/", $name)))),*]
    };
}

/// Path and text of each file. A script comes after those that it imports.
const FILES: &[(&str, &str)] = files!(
    "index.html" "icon.svg"
    "page.css" "parts.css" "figures.css" "console.css" "keys.css" "top.css"
    "dom.js" "api.js" "login.js"
    "state.js" "members.js" "ring.js" "logs.js" "plot.js" "events.js" "faults.js" "append.js" "source.js" "cluster.js"
    "bytes.js" "diff.js" "kubernetes.js" "value.js" "tree.js" "keys.js" "leases.js" "top.js"
    "main.js"
);

/// Path and content type of what a browser gets.
const SERVED: [(&str, &str); 4] = [
    ("/", "text/html; charset=utf-8"),
    ("/icon.svg", "image/svg+xml"),
    ("/all.css", "text/css; charset=utf-8"),
    ("/all.js", "text/javascript; charset=utf-8"),
];

static STYLES: LazyLock<String> = LazyLock::new(|| files_ending(".css").collect());
static SCRIPTS: LazyLock<String> =
    LazyLock::new(|| files_ending(".js").map(inline_module).collect());

fn files_ending(end: &str) -> impl Iterator<Item = &'static str> {
    FILES.iter().filter(move |(path, _)| path.ends_with(end)).map(|(_, text)| *text)
}

/// Returns a file of the console, such as `/page.css`, for other pages in the same style.
pub fn page_file(path: &str) -> Option<&'static str> {
    match path {
        "/" => page_file("/index.html"),
        "/all.css" => Some(&STYLES),
        "/all.js" => Some(&SCRIPTS),
        _ => FILES.iter().find(|(known, _)| *known == path).map(|(_, text)| *text),
    }
}

/// Converts a JavaScript module to a block in which only its exports are visible to the later ones.
pub fn inline_module(module: &str) -> String {
    let mut body = String::new();
    let mut exports = Vec::new();
    for line in module.lines().filter(|line| !line.starts_with("import ")) {
        let declaration = line.strip_prefix("export ");
        let words = declaration.map(|it| it.trim_start_matches("async ").split([' ', '(']));
        exports.extend(words.and_then(|mut words| words.nth(1)));
        body.extend([declaration.unwrap_or(line), "\n"]);
    }
    let exports = exports.join(", ");
    format!("const {{ {exports} }} = (() => {{\n{body}return {{ {exports} }};\n}})();\n")
}

/// Returns `true` for the paths of the page itself, which has no data.
pub(crate) fn is_page_path(path: &str) -> bool {
    SERVED.iter().any(|(known, _)| *known == path)
}

/// Adds the HTTP routes of the console's files.
pub(crate) fn add_page_routes<S: Clone + Send + Sync + 'static>(router: Router<S>) -> Router<S> {
    SERVED.into_iter().fold(router, |router, (path, kind)| {
        let file =
            async move || ([(header::CONTENT_TYPE, kind)], page_file(path).unwrap_or_default());
        router.route(path, get(file))
    })
}
