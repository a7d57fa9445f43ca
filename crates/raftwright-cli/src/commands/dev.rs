//! `raft dev`: runs a test cluster of real servers on this machine.
//!
//! Each server is a child process of this program's own executable, with a real data directory, in
//! a process group of its own so that Ctrl-C reaches only this process. All servers end with this
//! process, however it ends: their standard input is a pipe that it holds, and the system closes
//! that.
//!
//! One thread manages the cluster and handles events one by one: output and end of the servers,
//! keys, signals, and requests from other terminals.

mod background;
mod children;
mod cluster;
mod cluster_dir;
mod control;
mod endpoints;
mod faults;
mod leader_tracker;
mod remote;
mod show;

use std::path::PathBuf;
use std::process;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use raftwright_http as http;
use raftwright_protocol::{Address, MembersView};

use super::server::{answers, api};
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;
use crate::terminal::{self, Interactive};
use crate::{datadir, signals};
use children::{ServerExit, ServerProcess};
use cluster::DevCluster;
use cluster_dir::ClusterDir;
use control::{ControlRequest, ControlSocket, ReplySender};

pub(super) use background::BackgroundCluster;
pub(super) use endpoints::default_endpoints;
pub(super) use faults::decode as decode_faults;

pub(crate) use control::ServerName;
pub(crate) use remote::{DevJob, DevRemote, run as ask};

/// Difference between the first server's port and the first port that is tried for the live page.
const PAGE_ABOVE: u16 = 10_000;
const PAGE_PORTS: usize = 100;

/// Options of `raft dev`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DevOptions {
    pub(crate) nodes: usize,
    pub(crate) dir: Option<PathBuf>,
    pub(crate) election_timeout: Duration,
}

/// A server of the local cluster, running or not.
struct ManagedServer {
    address: Address,
    child: Option<ServerProcess>,
    /// `true` if the server was told to stop, so that its end is not reported as a failure.
    is_stopping: bool,
    /// Channel for the answer to a restart request. The server starts again once it has ended.
    restart_reply: Option<ReplySender>,
}

/// Event for the thread that manages the local cluster, such as a key, a line of output or the end
/// of a server.
enum DevEvent {
    /// All members know the leader, or startup has failed.
    Ready(Result<MembersView, Problem>),
    /// A server wrote a line to standard error.
    Line {
        address: Address,
        line: String,
    },
    /// A server has ended.
    ServerExit(ServerExit),
    /// The addition of a member has ended.
    Added {
        address: Address,
        result: Result<u64, Problem>,
        answer: Option<ReplySender>,
    },
    /// Another terminal has sent a request.
    Asked(ControlRequest, ReplySender),
    Key(u8),
    Stop,
}

/// Runs a local cluster until the user stops it or no server is left.
pub(crate) fn run(options: &DevOptions, output: &Printer) -> Result<(), Problem> {
    if output.format.is_json() {
        return Err(Problem::usage("raft dev has no JSON output")
            .hint("to list its servers: raft dev ls -o json; to start a single one: raft server"));
    }
    let mut cluster_dir =
        ClusterDir::open_or_create(options.dir.as_deref(), options.nodes, output)?;
    let (sender, events) = mpsc::channel();
    cluster_dir.page = serve_live_page(&cluster_dir.addresses, sender.clone(), output);
    cluster_dir.reserve_etcd_port();
    if datadir::is_in_memory(&cluster_dir.dir) {
        output.write_note(&format!(
            "warning: {} is in memory (tmpfs): a power cut deletes the data; to use a disk: --dir \
             DIR",
            cluster_dir.dir.display()
        ));
    }
    stop_on_signal(sender.clone())?;
    let control = ControlSocket::listen(sender.clone())
        .inspect_err(|error| {
            output.write_note(&format!("other terminals cannot control this cluster: {error}"));
        })
        .ok();
    let remembered = cluster_dir.save_state(control.as_ref().map(|control| &*control.socket));
    let socket = control.as_ref().map(|control| control.socket.clone());
    let (on_key, timeout) = (sender.clone(), options.election_timeout);
    let mut cluster = DevCluster::new(cluster_dir, socket, timeout, *output, sender);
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

/// Serves the live page of the local cluster from this process, which outlives every server.
fn serve_live_page(
    servers: &[Address],
    events: Sender<DevEvent>,
    output: &Printer,
) -> Option<String> {
    let first = servers.first()?.port().checked_add(PAGE_ABOVE)?;
    let ports = (first..=u16::MAX).take(PAGE_PORTS);
    let listeners = ports
        .filter_map(|port| http::bind(&Address::local(port), http::AccessOptions::default()).ok())
        .next();
    let opened = match listeners {
        Some(listeners) => {
            let url = listeners.url();
            let button = post(async |headers, line| press_button(events, headers, line).await);
            let routes = Router::new().route("/v1/dev", button);
            let source = http::HttpSource { known: servers, routes, ..http::HttpSource::default() };
            api::serve_with_api(vec![listeners], source, output).map(|()| url)
        }
        None => Err(Problem::new(Exit::Io, format!("no free port from {first} on"))),
    };
    opened.inspect_err(|problem| output.write_note(&format!("no live page: {}", problem.what))).ok()
}

/// Carries out the request of a button on the live page.
async fn press_button(events: Sender<DevEvent>, headers: HeaderMap, request: String) -> Response {
    if let Some((status, what)) = http::cross_site_refusal(&headers) {
        return answers::not_attempted_response(status, &what);
    }
    match tokio::task::spawn_blocking(move || control::handle_page_request(&request, &events)).await
    {
        Ok(answer) => answers::json_response(
            StatusCode::OK,
            answer.unwrap_or_else(|problem| problem.object()),
        ),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

fn stop_on_signal(events: Sender<DevEvent>) -> Result<(), Problem> {
    let on_signal = move |number| {
        // A second signal ends this process at once. The child processes end with it.
        if number > 1 || events.send(DevEvent::Stop).is_err() {
            terminal::restore_terminal();
            process::exit(Exit::Interrupted.code().into());
        }
    };
    signals::watch_signals(on_signal)
        .map_err(|error| Problem::new(Exit::Io, format!("cannot handle signals: {error}")))
}
