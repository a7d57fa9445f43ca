//! Serves the static files of the web console. They are embedded in the binary, so the console
//! works without internet access.
//!
//! All stylesheets are bundled into one file and all scripts into another, because an
//! unauthenticated connection gets only a few concurrent requests while memory is short.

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

/// The path and contents of each file. A script must be listed after the scripts that it imports.
const FILES: &[(&str, &str)] = files!(
    "index.html" "icon.svg"
    "page.css" "parts.css" "figures.css" "console.css" "keys.css" "top.css"
    "dom.js" "glossary.js" "api.js" "login.js"
    "state.js" "members.js" "ring.js" "logs.js" "plot.js" "events.js" "faults.js" "append.js" "source.js" "cluster.js"
    "bytes.js" "value.js" "tree.js" "task.js" "history.js" "write.js" "key.js" "deleted.js" "keys.js"
    "leases.js" "top.js"
    "main.js"
);

/// The path and content type of each file that is served to browsers.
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

/// Returns the contents of a console file, such as `/page.css`, so that other pages can reuse the
/// console's style.
pub fn page_file(path: &str) -> Option<&'static str> {
    match path {
        "/" => page_file("/index.html"),
        "/all.css" => Some(&STYLES),
        "/all.js" => Some(&SCRIPTS),
        _ => FILES.iter().find(|(known, _)| *known == path).map(|(_, text)| *text),
    }
}

/// Converts a JavaScript module to a block of code that can be concatenated with other modules.
///
/// Import lines are removed, and the body is wrapped in a function so that later modules see only
/// its exports.
pub fn inline_module(module: &str) -> String {
    let mut body = String::new();
    let mut exports = Vec::new();
    for line in module.lines().filter(|line| !line.starts_with("import ")) {
        let declaration = line.strip_prefix("export ");
        // The exported name follows a keyword such as `function` or `const`.
        if let Some(declaration) = declaration
            && let Some(name) = declaration.trim_start_matches("async ").split([' ', '(']).nth(1)
        {
            exports.push(name);
        }
        body.extend([declaration.unwrap_or(line), "\n"]);
    }
    let exports = exports.join(", ");
    format!("const {{ {exports} }} = (() => {{\n{body}return {{ {exports} }};\n}})();\n")
}

/// Returns `true` for the paths of the console's static files, which contain no cluster data.
pub(crate) fn is_page_path(path: &str) -> bool {
    SERVED.iter().any(|(known, _)| *known == path)
}

/// Adds the routes for the console's static files.
pub(crate) fn add_page_routes<S: Clone + Send + Sync + 'static>(router: Router<S>) -> Router<S> {
    SERVED.into_iter().fold(router, |router, (path, kind)| {
        let file =
            async move || ([(header::CONTENT_TYPE, kind)], page_file(path).unwrap_or_default());
        router.route(path, get(file))
    })
}
