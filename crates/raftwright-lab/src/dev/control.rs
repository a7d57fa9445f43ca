//! Control socket of a running local cluster, for other terminals: a Unix socket that takes one
//! request and returns one answer, each a line of JSON.
//!
//! The servers remain child processes of the one that listens on the socket, and end with it,
//! however it ends. Commands that name no cluster use the newest socket.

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

use super::event::{ControlRequest, DevEvent, FaultChange};

/// Maximum size of a request, which is one short line.
const REQUEST_BYTES_MAX: u64 = 4096;
/// Maximum time for a server to report its status.
const STATUS_MAX: Duration = Duration::from_millis(500);
/// Maximum time for a terminal to send its request.
const REQUEST_MAX: Duration = Duration::from_secs(5);

/// Server of the local cluster as named on the command line: by address, by id, or as the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerName {
    /// The server at this address.
    Address(Address),
    /// The member with this id.
    Id(u64),
    /// The current leader.
    Leader,
}

impl ServerName {
    /// Parses the name of a server in the local cluster: `:9991`, `n2` or `leader`.
    pub fn parse(text: &str) -> Result<Self, Problem> {
        if text == "leader" {
            return Ok(Self::Leader);
        }
        if let Some(id) = text.strip_prefix('n').and_then(|digits| digits.parse().ok()) {
            return Ok(Self::Id(id));
        }
        address(text).map(Self::Address).map_err(|why| {
            Problem::usage(format!("ID '{text}': {why}"))
                .hint("use an address (:9991), an id (n2) or leader")
        })
    }

    /// Returns the server's name as text, from which [`Self::parse`] gets the same value.
    pub(super) fn text(&self) -> String {
        match self {
            Self::Address(address) => address.to_string(),
            Self::Id(id) => format!("n{id}"),
            Self::Leader => "leader".into(),
        }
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
                let _ =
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
    let _ = stream.set_read_timeout(Some(REQUEST_MAX));
    let mut line = String::new();
    if BufReader::new(stream.take(REQUEST_BYTES_MAX)).read_line(&mut line).is_err() {
        return;
    }
    let answer = handle_control_request(&line, events).unwrap_or_else(|problem| {
        json!({
            "error": {
                "what": problem.what,
                "hint": problem.hint,
                "exit": problem.exit.code(),
            }
        })
    });
    let mut stream = stream;
    let _ = writeln!(stream, "{answer}");
}

/// Answers a request of the live page. It can only ask for what its buttons do.
pub(super) fn handle_page_request(line: &str, events: &Sender<DevEvent>) -> Result<Value, Problem> {
    let request: Value = serde_json::from_str(line).unwrap_or_default();
    match request.get("ask").and_then(Value::as_str) {
        Some("faults" | "kill" | "restart" | "pause" | "cut" | "heal" | "slow" | "normal") => {
            handle_control_request(line, events)
        }
        _ => Err(Problem::usage("the live page cannot ask for this")),
    }
}

fn handle_control_request(line: &str, events: &Sender<DevEvent>) -> Result<Value, Problem> {
    let request: Value = serde_json::from_str(line)
        .map_err(|error| Problem::usage(format!("invalid request: {error}")))?;
    let field = |name: &str| request.get(name).and_then(Value::as_str).unwrap_or_default();
    let who = || ServerName::parse(field("server"));
    let change = |change| ask_cluster_thread(ControlRequest::Faults(change), events);
    match field("ask") {
        "ls" => Ok(add_statuses(ask_cluster_thread(ControlRequest::Servers, events)?)),
        "kill" => {
            ask_cluster_thread(ControlRequest::Kill(resolve_server_name(&who()?, events)?), events)
        }
        "restart" => ask_cluster_thread(
            ControlRequest::Restart(resolve_server_name(&who()?, events)?),
            events,
        ),
        "logs" => {
            let server = resolve_server_name(&who()?, events)?;
            let log = server_rows(&ask_cluster_thread(ControlRequest::Servers, events)?)
                .find(|row| row.get("address").and_then(Value::as_str) == Some(&server))
                .and_then(|row| row.get("log").cloned());
            Ok(json!({ "server": server, "log": log }))
        }
        "add" => ask_cluster_thread(ControlRequest::Add, events),
        "faults" => change(FaultChange::None),
        "pause" => change(FaultChange::Pause(resolve_server_name(&who()?, events)?)),
        "cut" => change(FaultChange::Cut(resolve_server_name(&who()?, events)?)),
        "heal" => change(FaultChange::Heal),
        "slow" => change(FaultChange::Slow(true)),
        "normal" => change(FaultChange::Slow(false)),
        other => Err(Problem::usage(format!("unknown request '{other}'"))),
    }
}

/// Sends a request to the thread that manages the local cluster, and waits for the answer.
fn ask_cluster_thread(want: ControlRequest, events: &Sender<DevEvent>) -> Result<Value, Problem> {
    let ending = || Problem::new(Exit::NotFound, "the local cluster is shutting down");
    let (sender, answer) = mpsc::channel();
    events.send(DevEvent::Asked(want, sender)).map_err(|_| ending())?;
    answer.recv().map_err(|_| ending())?
}

/// Returns the address of the server that was named on the command line.
fn resolve_server_name(who: &ServerName, events: &Sender<DevEvent>) -> Result<String, Problem> {
    let servers = ask_cluster_thread(ControlRequest::Servers, events)?;
    let found = match who {
        ServerName::Leader => servers.get("leader").and_then(Value::as_str).map(str::to_owned),
        ServerName::Address(address) => {
            let address = address.to_string();
            server_addresses(&servers).into_iter().find(|known| *known == address)
        }
        ServerName::Id(id) => server_rows(&servers)
            .find(|row| row.get("id").and_then(Value::as_u64) == Some(*id))
            .and_then(|row| Some(row.get("address")?.as_str()?.to_owned())),
    };
    found.ok_or_else(|| {
        let what = match who {
            ServerName::Leader => "there is no leader at the moment".to_owned(),
            ServerName::Id(id) => format!("no server has the id n{id}"),
            ServerName::Address(address) => {
                format!("{address} is not a server of this local cluster")
            }
        };
        let known = server_addresses(&servers).join(", ");
        Problem::new(Exit::NotFound, what).hint(format!("the servers are {known}"))
    })
}

fn server_rows(servers: &Value) -> impl Iterator<Item = &Value> {
    servers.get("servers").and_then(Value::as_array).into_iter().flatten()
}

fn server_addresses(servers: &Value) -> Vec<String> {
    let address = |row: &Value| Some(row.get("address")?.as_str()?.to_owned());
    server_rows(servers).filter_map(address).collect()
}

/// Requests the status of all servers in the local cluster at once, and adds the answers to their
/// rows.
fn add_statuses(mut servers: Value) -> Value {
    let mut asked = Vec::new();
    for name in server_addresses(&servers) {
        let Ok(endpoint) = address(&name) else { continue };
        let config = ClientConfig { endpoints: vec![endpoint], timeout: Some(STATUS_MAX) };
        let client = config.client_without_notices().ok();
        let pending = client.as_ref().map(|client| client.status());
        asked.push((client, pending));
    }
    let rows = servers.get_mut("servers").and_then(Value::as_array_mut);
    for (row, (_client, pending)) in rows.into_iter().flatten().zip(asked) {
        let Some(status) = pending.and_then(|pending| pending.wait().ok()) else { continue };
        row["role"] = json!(status.role);
        row["term"] = status.term.0.into();
        row["last_index"] = status.last_log_id.index.0.into();
        row["commit_index"] = status.commit_index.0.into();
    }
    servers
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_named_in_three_ways() {
        assert_eq!(ServerName::parse("leader"), Ok(ServerName::Leader));
        assert_eq!(ServerName::parse("n12"), Ok(ServerName::Id(12)));
        assert_eq!(ServerName::parse("9991"), Ok(ServerName::Address(Address::local(9991))));
        assert_eq!(ServerName::parse(":9991"), ServerName::parse("9991"));
        for text in ["", "n", "beer", ":99999"] {
            assert_eq!(ServerName::parse(text).expect_err("refused").exit, Exit::Usage, "{text}");
        }
        for text in ["leader", "n12", ":9991"] {
            assert_eq!(ServerName::parse(text).expect("parsed").text(), text);
        }
    }
}
