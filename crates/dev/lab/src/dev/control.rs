//! The Unix socket through which other terminals control a running local cluster. Each connection
//! carries one request and one response, each a line of JSON.
//!
//! The process that listens on the socket performs every request, so restarted servers are still
//! its children and exit with it. Commands that do not select a cluster use the newest socket.

use std::fs::{self, DirBuilder};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;
use std::{process, thread};

use raftwright_cli::client::ClientConfig;
use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::local_cluster::{
    check_dir_is_private, control_sockets_dir, remove_socket_and_endpoints,
};
use raftwright_cli::values::address;
use raftwright_protocol::Address;
use serde_json::{Value, json};

use super::event::DevEvent;

/// Maximum size of a request, which is one short line.
const REQUEST_BYTES_MAX: u64 = 4096;
/// Maximum time for a server to report its status.
const STATUS_MAX: Duration = Duration::from_millis(500);
/// Maximum time for a terminal to send its request.
const REQUEST_MAX: Duration = Duration::from_secs(5);

/// Server of the local cluster as named on the command line: by address, by ID, or as the leader.
/// It is printed in the form that [`Self::parse`] accepts.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum ServerName {
    /// The server at this address.
    #[display("{_0}")]
    Address(Address),
    /// The member with this ID.
    #[display("n{_0}")]
    Id(u64),
    /// The current leader.
    #[display("leader")]
    Leader,
    /// The first server that is not running.
    #[display("stopped")]
    Stopped,
}

impl ServerName {
    /// Parses the name of a server in the local cluster: `:9991`, `n2`, `leader` or `stopped`.
    pub fn parse(text: &str) -> Result<Self, Problem> {
        match text {
            "leader" => return Ok(Self::Leader),
            "stopped" => return Ok(Self::Stopped),
            _ => {}
        }
        if let Some(id) = text.strip_prefix('n').and_then(|digits| digits.parse().ok()) {
            return Ok(Self::Id(id));
        }
        address(text).map(Self::Address).map_err(|why| {
            Problem::usage(format!("ID '{text}': {why}"))
                .hint("use an address (:9991), an ID (n2) or leader")
        })
    }
}

/// A request from another terminal or from the console to a local cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlRequest {
    /// Lists all servers and the leader.
    Servers,
    /// Returns the path of a server's log file.
    Logs(ServerName),
    /// Starts one more server, and adds it.
    Add,
    /// Kills a server.
    Kill(ServerName),
    /// Restarts a server.
    Restart(ServerName),
    /// Reports the active faults without changing them.
    Faults,
    /// Pauses a server.
    Pause(ServerName),
    /// Isolates a server from the other servers.
    Cut(ServerName),
    /// Resumes all paused servers and heals all partitions.
    Heal,
    /// Turns slow motion on or off.
    Slow(bool),
}

impl ControlRequest {
    /// Parses a line of JSON, such as `{"ask":"kill","server":"n2"}`. Anything else is a usage error.
    pub fn parse(line: &str) -> Result<Self, Problem> {
        let request: Value = serde_json::from_str(line)
            .map_err(|error| Problem::usage(format!("invalid request: {error}")))?;
        let field = |name: &str| request[name].as_str().unwrap_or_default();
        let server = || ServerName::parse(field("server"));
        Ok(match field("ask") {
            "ls" => Self::Servers,
            "logs" => Self::Logs(server()?),
            "add" => Self::Add,
            "kill" => Self::Kill(server()?),
            "restart" => Self::Restart(server()?),
            "faults" => Self::Faults,
            "pause" => Self::Pause(server()?),
            "cut" => Self::Cut(server()?),
            "heal" => Self::Heal,
            "slow" => Self::Slow(true),
            "normal" => Self::Slow(false),
            other => return Err(Problem::usage(format!("unknown request '{other}'"))),
        })
    }
}

/// Unix socket on which a local cluster accepts commands from other terminals. It is removed when
/// dropped.
#[derive(Debug)]
pub(super) struct ControlSocket {
    pub(super) socket: PathBuf,
}

impl ControlSocket {
    /// Creates the control socket and accepts requests on a thread.
    pub(super) fn listen(events: Sender<DevEvent>) -> io::Result<Self> {
        let dir = control_sockets_dir();
        match DirBuilder::new().mode(0o700).create(&dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        check_dir_is_private(&dir)?;
        let socket = dir.join(format!("{}.sock", process::id()));
        match fs::remove_file(&socket) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(&socket)?;
        let control = Self { socket };
        let listen = move || {
            for stream in listener.incoming().flatten() {
                let events = events.clone();
                // Without a thread, the connection is closed and the requester reports that.
                let _spawned =
                    thread::Builder::new().spawn(move || serve_control_request(&stream, &events));
            }
        };
        thread::Builder::new().name("control".into()).spawn(listen)?;
        Ok(control)
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        remove_socket_and_endpoints(&self.socket);
    }
}

/// Reads one request from a connection of the control socket and answers it.
fn serve_control_request(stream: &UnixStream, events: &Sender<DevEvent>) {
    // This fails only if the connection is closed, which the read detects.
    let _is_set = stream.set_read_timeout(Some(REQUEST_MAX));
    let mut line = String::new();
    if BufReader::new(stream.take(REQUEST_BYTES_MAX)).read_line(&mut line).is_err() {
        return;
    }
    let answer = ControlRequest::parse(&line).and_then(|request| match request {
        ControlRequest::Servers => ask_cluster_thread(request, events).map(add_statuses),
        _ => ask_cluster_thread(request, events),
    });
    let answer = answer.unwrap_or_else(|problem| problem.object());
    let mut stream = stream;
    // The requester may have disconnected.
    let _written = writeln!(stream, "{answer}");
}

/// Handles a request from the console, which may only request what its buttons offer.
pub(super) fn handle_page_request(line: &str, events: &Sender<DevEvent>) -> Result<Value, Problem> {
    match ControlRequest::parse(line)? {
        ControlRequest::Servers | ControlRequest::Logs(_) | ControlRequest::Add => {
            Err(Problem::usage("this request is not available from the console"))
        }
        request => ask_cluster_thread(request, events),
    }
}

/// Returns the port at which the leader serves etcd's API.
pub(super) fn etcd_port_of_leader(events: &Sender<DevEvent>) -> Option<u16> {
    // This fails only while the cluster is stopping, when there is no leader to find.
    let all = ask_cluster_thread(ControlRequest::Servers, events).ok()?;
    let leader = all["servers"].as_array()?.iter().find(|row| row["address"] == all["leader"])?;
    leader["etcd_port"].as_u64()?.try_into().ok()
}

/// Sends a request to the thread that manages the local cluster, and waits for the response.
pub(super) fn ask_cluster_thread(
    want: ControlRequest,
    events: &Sender<DevEvent>,
) -> Result<Value, Problem> {
    let ending = || Problem::new(Exit::NotFound, "the local cluster is shutting down");
    let (sender, answer) = mpsc::channel();
    events.send(DevEvent::Asked(want, sender)).map_err(|_| ending())?;
    answer.recv().map_err(|_| ending())?
}

/// Requests the status of all servers in the local cluster at once, and adds the results to their
/// rows.
fn add_statuses(mut servers: Value) -> Value {
    let mut asked = Vec::new();
    for row in servers["servers"].as_array_mut().into_iter().flatten() {
        let Some(Ok(endpoint)) = row["address"].as_str().map(address) else { continue };
        let config = ClientConfig::without_credentials(vec![endpoint], Some(STATUS_MAX));
        asked.extend(config.client_without_notices().map(|client| (row, client.status(), client)));
    }
    for (row, pending, _client) in asked {
        let Ok(status) = pending.wait() else { continue };
        row["role"] = json!(status.role);
        row["term"] = status.term.0.into();
        row["last_index"] = status.last_log_id.index.0.into();
        row["commit_index"] = status.commit_index.0.into();
    }
    servers
}
