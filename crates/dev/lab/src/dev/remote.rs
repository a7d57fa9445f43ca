//! `raft dev ls`, `kill` and the other subcommands that control a local cluster in another terminal.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::local_cluster;
use raftwright_cli::output::{self, Printer, Table, with_format_version};
use serde_json::{Value, json};

use super::cluster::ADD_MAX;
use super::cluster_dir;
use super::control::ServerName;

/// Commands for a local cluster that runs in another terminal.
#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum DevCommand {
    /// List the servers of the running local cluster
    Ls(DevWhich),
    /// Kill a server with SIGKILL
    Kill(DevServer),
    /// Restart a server; if it is running, it is stopped first
    Restart(DevServer),
    /// Stop a server with SIGSTOP, until `raft dev heal`
    Pause(DevServer),
    /// Isolate a server from the other servers until `raft dev heal` or its restart; clients can still reach it
    Cut(DevServer),
    /// Resume all paused servers and heal all partitions
    Heal(DevWhich),
    /// Run the timers of all servers ten times slower, to watch an election
    Slow {
        /// Return to normal speed
        #[arg(long)]
        off: bool,
        #[command(flatten)]
        which: DevWhich,
    },
    /// Start one more server and add it to the cluster
    Add(DevWhich),
    /// Show the output of a server
    Logs(DevServer),
}

/// Selection of a local cluster.
#[derive(Debug, PartialEq, Args)]
pub(crate) struct DevWhich {
    /// Directory of the local cluster [default: the one that was started last]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// Selection of a server in a local cluster.
#[derive(Debug, PartialEq, Args)]
pub(crate) struct DevServer {
    /// Address or ID (n2) of the server, `leader`, or `stopped`
    #[arg(value_name = "ID", value_parser = ServerName::parse)]
    server: ServerName,
    #[command(flatten)]
    which: DevWhich,
}

/// The timeout for a response. Adding a member takes longest, because it needs two requests.
const ANSWER_MAX: Duration = ADD_MAX.saturating_mul(3);

impl DevCommand {
    pub(super) fn run(&self, output: &Printer) -> Result<(), Problem> {
        let (ask, who, which) = match self {
            Self::Ls(which) => ("ls", None, which),
            Self::Kill(DevServer { server, which }) => ("kill", Some(server), which),
            Self::Restart(DevServer { server, which }) => ("restart", Some(server), which),
            Self::Pause(DevServer { server, which }) => ("pause", Some(server), which),
            Self::Cut(DevServer { server, which }) => ("cut", Some(server), which),
            Self::Heal(which) => ("heal", None, which),
            Self::Slow { off, which } => (if *off { "normal" } else { "slow" }, None, which),
            Self::Add(which) => ("add", None, which),
            Self::Logs(DevServer { server, which }) => ("logs", Some(server), which),
        };
        let dir = which.dir.as_deref();
        if let (Self::Logs(_), Some(ServerName::Address(address)), Some(dir)) = (self, who, dir) {
            // The file can be read even after the cluster has stopped.
            return show_server_log(&cluster_dir::log_in(dir, address), output);
        }
        let (stream, others) = connect_to_cluster(dir)?;
        let request = json!({ "v": 1, "ask": ask, "server": who.map(ToString::to_string) });
        let answer = send_control_request(stream, &request)?;
        let text = |name: &str| answer.get(name).and_then(Value::as_str).unwrap_or_default();
        let line = match self {
            Self::Ls(_) => {
                if others > 0 {
                    output.write_note(&format!(
                    "this is the newest of {} local clusters, in {}; to select another: --dir DIR",
                    others + 1,
                    text("dir")
                ));
                }
                return show_servers(&answer, output);
            }
            Self::Logs(_) => return show_server_log(Path::new(text("log")), output),
            Self::Kill(_) => format!("killed {}", text("server")),
            Self::Restart(_) => {
                format!("started {}, process {}", text("server"), answer["process"])
            }
            Self::Pause(_) | Self::Cut(_) | Self::Heal(_) | Self::Slow { .. } => {
                text("done").into()
            }
            Self::Add(_) => format!("added {}", text("server")),
        };
        output.write_line(&line, answer)
    }
}

/// Connects to the control socket of the selected local cluster. Also returns the number of other
/// running clusters.
fn connect_to_cluster(dir: Option<&Path>) -> Result<(UnixStream, usize), Problem> {
    if let Some(dir) = dir {
        let socket = cluster_dir::socket_in(dir);
        // A cluster that does not accept a connection is reported as not running.
        let stream =
            socket.and_then(|socket| local_cluster::connect_or_remove_socket(&socket).ok());
        return stream.map(|stream| (stream, 0)).ok_or_else(|| {
            let what = format!("no local cluster is running in {}", dir.display());
            let dir = raftwright_server::shell::quote_for_shell(&dir.to_string_lossy());
            Problem::new(Exit::NotFound, what).hint(format!("to start one: raft dev --dir {dir}"))
        });
    }
    let mut running = local_cluster::connect_to_running_clusters().into_iter();
    let (_, newest) = running.next().ok_or_else(|| {
        Problem::new(Exit::NotFound, "you have no local cluster running on this machine")
            .hint("to start one: raft dev; to select one by its directory: --dir DIR")
    })?;
    Ok((newest, running.count()))
}

fn send_control_request(mut stream: UnixStream, request: &Value) -> Result<Value, Problem> {
    let failed = |error: io::Error| {
        Problem::new(Exit::Unknown, format!("the local cluster did not respond: {error}"))
            .hint("check its servers: raft dev ls")
    };
    stream.set_read_timeout(Some(ANSWER_MAX)).map_err(failed)?;
    writeln!(stream, "{request}").map_err(failed)?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).map_err(failed)?;
    if answer.is_empty() {
        return Err(failed(io::ErrorKind::UnexpectedEof.into()));
    }
    let answer: Value = serde_json::from_slice(&answer).map_err(|error| failed(error.into()))?;
    let Some(error) = answer.get("error") else { return Ok(answer) };
    let text = |name: &str| error.get(name).and_then(Value::as_str).map(str::to_owned);
    let exit = error.get("exit").and_then(Value::as_u64).and_then(Exit::of_code);
    let what = text("what").unwrap_or_else(|| "the request failed".into());
    let mut problem = Problem::new(exit.unwrap_or(Exit::Unknown), what);
    problem.hint = text("hint");
    Err(problem)
}

fn show_servers(answer: &Value, output: &Printer) -> Result<(), Problem> {
    let mut table =
        Table::new(&["id", "address", "process", "role", "term", "last", "commit", "data"]);
    let rows = answer.get("servers").and_then(Value::as_array).cloned().unwrap_or_default();
    for row in &rows {
        let cell = |name: &str| match row.get(name) {
            Some(Value::String(text)) => text.clone(),
            Some(Value::Number(number)) => number.to_string(),
            _ => "-".into(),
        };
        let running = row.get("process").is_some_and(Value::is_u64);
        let id = cell("id");
        table.add_row(vec![
            if id == "-" { id } else { format!("n{id}") },
            cell("address"),
            cell("process"),
            match cell("role") {
                role if role != "-" => role,
                _ if running => "no answer".into(),
                _ => "down".into(),
            },
            cell("term"),
            cell("last_index"),
            cell("commit_index"),
            cell("data"),
        ]);
    }
    let document = json!({ "dir": answer["dir"], "leader": answer["leader"] });
    output.write_table(&table, "servers", rows, document)
}

/// Writes the file with a server's output to standard output: unchanged, or each line as a JSON
/// object.
fn show_server_log(path: &Path, output: &Printer) -> Result<(), Problem> {
    let file = File::open(path).map_err(|error| {
        Problem::new(Exit::NotFound, format!("cannot read {}: {error}", path.display()))
            .hint("to list the servers: raft dev ls")
    })?;
    let mut file = BufReader::new(file);
    output.write_stream(|to| {
        if !output.format.is_json() {
            return io::copy(&mut file, to).map(drop);
        }
        for line in file.split(b'\n') {
            let mut object = json!({});
            output::insert_text_and_base64("line", &line?, &mut object);
            writeln!(to, "{}", with_format_version(object))?;
        }
        Ok(())
    })
}
