//! `raft dev`: runs a test cluster of real servers on this machine.
//!
//! Each server is a child process that runs the same executable with a real data directory. It has
//! its own process group, so that Ctrl-C reaches only the parent. A server exits when its standard
//! input closes. The parent holds the other end of that pipe, so the servers exit even if the
//! parent is killed.
//!
//! One thread manages the cluster and handles events one at a time: output and exits of servers,
//! key presses, signals, and requests from other terminals.

mod children;
mod cluster;
mod cluster_dir;
pub(crate) mod control;
mod event;
mod gateway;
mod leader_tracker;
mod lost_write;
mod remote;
mod shell;
mod show;

use std::path::PathBuf;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use clap::Args;
use raftwright::LocalUsers;
use raftwright_cli::errors::Problem;
use raftwright_cli::host::datadir;
use raftwright_cli::host::signals::stop_on_signal;
use raftwright_cli::output::Printer;
use raftwright_cli::output::terminal::Interactive;
use raftwright_cli::values::election_timeout;
use raftwright_cli::{Context, Route, api};
use raftwright_protocol::Address;
use raftwright_server::http;
use serde_json::Value;

use cluster::DevCluster;
use cluster_dir::ClusterDir;
use control::ControlSocket;
use event::DevEvent;

/// Difference between the first server's port and the first port that is tried for the console.
const PAGE_ABOVE: u16 = 10_000;
const PAGE_PORTS: usize = 100;

#[derive(Debug, PartialEq, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    command: Option<remote::DevCommand>,
    /// Number of servers, 1 to 7
    #[arg(short, long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u8).range(1..=7))]
    nodes: u8,
    /// Keep the data in this directory, and reuse any data that is already there [default: a fresh temporary
    /// directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Election timeout of the servers
    #[arg(long, value_name = "TIME", default_value = "500ms", value_parser = election_timeout)]
    election_timeout: Duration,
}

impl DevArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        match &self.command {
            Some(command) => command.run(&context.output),
            None => run_cluster(&self, &context.output),
        }
    }
}

/// Runs a local cluster until the user stops it or no server is left.
fn run_cluster(args: &DevArgs, output: &Printer) -> Result<(), Problem> {
    if output.format.is_json() {
        return Err(Problem::usage("raft dev has no JSON output")
            .hint("to list its servers: raft dev ls -o json; to start a single one: raft server"));
    }
    let (dir, nodes) = (args.dir.as_deref(), args.nodes.into());
    let mut cluster_dir = ClusterDir::open_or_create(dir, nodes, args.election_timeout, output)?;
    let (sender, events) = mpsc::channel();
    cluster_dir.page = serve_live_page(&cluster_dir, sender.clone(), output);
    cluster_dir.reserve_etcd_ports();
    if !LocalUsers::are_identified() {
        let result = if cluster_dir.is_open_to_all() {
            "every user of this machine can use this cluster"
        } else {
            "the console and etcd clients are rejected; to allow every user of this machine, set \
             RAFT_LOCAL_USERS=all"
        };
        output.write_note(&format!(
            "warning: this system cannot identify the connecting user, so {result}"
        ));
    }
    if datadir::is_in_memory(&cluster_dir.dir) {
        output.write_note(&format!(
            "warning: {} is in memory (tmpfs): the data is lost on reboot; to use a disk: --dir \
             DIR",
            cluster_dir.dir.display()
        ));
    }
    let on_signal = sender.clone();
    stop_on_signal(move || on_signal.send(DevEvent::Stop).is_ok())?;
    let control = ControlSocket::listen(sender.clone())
        .inspect_err(|error| {
            output.write_note(&format!("other terminals cannot control this cluster: {error}"));
        })
        .ok();
    let remembered = cluster_dir.save_state(control.as_ref().map(|control| &*control.socket));
    let socket = control.as_ref().map(|control| control.socket.clone());
    let on_key = sender.clone();
    let mut cluster = DevCluster::new(cluster_dir, socket, *output, sender);
    let keys = Interactive::keys(move |key| {
        if let Some(key) = key {
            drop(on_key.send(DevEvent::Key(key)));
        }
    });
    let done = remembered
        .and_then(|()| cluster.start_all_servers())
        .and_then(|()| cluster.handle_events(&events, keys.is_some()));
    drop((keys, control));
    cluster.stop_all_servers();
    done
}

/// Serves the console of the local cluster from this process, which outlives every server.
fn serve_live_page(
    cluster_dir: &ClusterDir,
    events: Sender<DevEvent>,
    output: &Printer,
) -> Option<String> {
    let servers = &cluster_dir.addresses;
    let first = servers.first()?.port().checked_add(PAGE_ABOVE)?;
    let mut ports = (first..=u16::MAX).take(PAGE_PORTS).map(Address::local);
    let local_users =
        if cluster_dir.is_open_to_all() { LocalUsers::all() } else { LocalUsers::default() };
    let access = http::AccessOptions { local_users, ..http::AccessOptions::default() };
    let serve = |listeners: http::HttpListeners| {
        let url = listeners.url();
        let mut source = http::HttpSource { known: servers, ..http::HttpSource::default() };
        source.routes = api::routes(&source, Route::default())?.merge(console_routes(events));
        http::serve(vec![listeners], &source).map(|_| url)
    };
    // Try the next port if one is taken.
    let why = match ports.find_map(|at| http::bind(at, access.clone()).ok()).map(serve) {
        Some(Ok(url)) => return Some(url),
        Some(Err(error)) => format!("cannot start the HTTP server: {error}"),
        None => format!("no free port at or above {first}"),
    };
    output.write_note(&format!("cannot serve the console: {why}"));
    None
}

/// Returns the routes that only the console of `raft dev` has.
fn console_routes(events: Sender<DevEvent>) -> Router {
    let routes = gateway::routes(&events).merge(crate::learn::console_routes());
    let for_faults = events.clone();
    let fault = async |headers, line: String| {
        press_button(headers, move || control::handle_page_request(&line, &for_faults)).await
    };
    let lost_write = async |headers, message: Bytes| {
        press_button(headers, move || lost_write::append_at_isolated_leader(&message, &events))
            .await
    };
    routes.route("/v1/dev", post(fault)).route("/v1/dev/lost-write", post(lost_write))
}

/// Runs the blocking action of a button in the console, unless another site has sent the request.
async fn press_button(
    headers: HeaderMap,
    action: impl FnOnce() -> Result<Value, Problem> + Send + 'static,
) -> Response {
    if let Some((status, what)) = http::cross_site_rejection(&headers) {
        return api::not_attempted_response(status, &what);
    }
    match tokio::task::spawn_blocking(action).await {
        Ok(answer) => {
            api::json_response(StatusCode::OK, answer.unwrap_or_else(|problem| problem.object()))
        }
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}
