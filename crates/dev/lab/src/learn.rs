//! `raft learn`: interactive lessons in the browser. They replay simulated runs of the production
//! code and explain each event.

mod data;
mod page;
mod source;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;
use raftwright::LocalUsers;
use raftwright_cli::Context;
use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::host::system;
use raftwright_cli::output::Printer;
use raftwright_protocol::Address;
use raftwright_server::http;
use serde_json::json;

pub(crate) use page::console_routes;

/// The first port to try for the page, and how many ports to try.
const FIRST_PORT: u16 = 19_900;
const PORTS: u16 = 80;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct LearnArgs {
    /// Write the lessons to this HTML file instead of serving them; the file works offline
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
}

impl LearnArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let output = &context.output;
        match &self.write {
            Some(path) => write_page(path, output),
            None => serve_page(build_page(true, output)?, output),
        }
    }
}

/// Simulates all lessons and returns the page. `can_run` says whether a server will be available to
/// simulate the reader's own actions.
fn build_page(can_run: bool, output: &Printer) -> Result<String, Problem> {
    output.write_note("simulating the lessons; this can take a few seconds");
    let lessons = data::lessons(can_run).map_err(|why| Problem::new(Exit::Rejected, why))?;
    Ok(page::learn_page(&lessons))
}

fn write_page(path: &Path, output: &Printer) -> Result<(), Problem> {
    let cannot_write = |error: io::Error| {
        Problem::new(Exit::Io, format!("cannot write {}: {error}", path.display()))
            .hint("choose another file: raft learn --write FILE")
    };
    // Create the file first, so that a bad path is reported before the slow simulation.
    let mut file = File::create(path).map_err(cannot_write)?;
    let page = build_page(false, output)?;
    file.write_all(page.as_bytes()).map_err(cannot_write)?;

    let text = format!(
        "wrote {} ({} kB); open it in a browser, no network is needed",
        path.display(),
        page.len() / 1000
    );
    output.write_line(&text, json!({ "file": path.display().to_string(), "bytes": page.len() }))
}

fn serve_page(page: String, output: &Printer) -> Result<(), Problem> {
    let mut ports = FIRST_PORT..FIRST_PORT + PORTS;
    // The lessons have no data to protect, so they are also served on systems that cannot
    // identify the connecting user.
    let local_users =
        if LocalUsers::are_identified() { LocalUsers::default() } else { LocalUsers::all() };
    let access = http::AccessOptions { local_users, ..http::AccessOptions::default() };
    // Try the next port if one is taken.
    let listeners = ports.find_map(|port| http::bind(Address::local(port), access.clone()).ok());
    let listeners = listeners.ok_or_else(|| {
        Problem::new(Exit::Io, format!("no free port at or above {FIRST_PORT}"))
            .hint("to write the page to a file: raft learn --write FILE")
    })?;
    let url = listeners.url();
    output.write_line(
        &format!("Open {url} in a browser. Press Ctrl-C to stop."),
        json!({ "url": url }),
    )?;
    open_in_browser(&url);
    page::serve_learn_page(listeners, page)
        .map_err(|error| Problem::new(Exit::Io, format!("cannot serve the page: {error}")))
}

/// Opens the page in a browser, if the command runs in a terminal on a desktop.
fn open_in_browser(url: &str) {
    if let Some(opener) = system::browser_opener().filter(|_| io::stdout().is_terminal()) {
        let mut command = Command::new(opener);
        command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // A failure is harmless, because the URL has been printed.
        drop(command.spawn());
    }
}
