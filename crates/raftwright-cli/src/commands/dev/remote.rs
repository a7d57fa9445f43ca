//! `raft dev ls`, `kill` and the other verbs: control a local cluster that runs in another terminal.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Map, Value, json};

use super::cluster_dir;
use super::control::{self, ServerName};
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::{self, Printer, Table, with_format_version};

/// Command for a local cluster, and the directory that selects the cluster.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DevRemote {
    pub(crate) dir: Option<PathBuf>,
    pub(crate) job: DevJob,
}

/// Command for a running local cluster.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DevJob {
    Ls,
    Kill(ServerName),
    Restart(ServerName),
    Pause(ServerName),
    Cut(ServerName),
    Heal,
    Slow { is_on: bool },
    Add,
    Logs(ServerName),
}

/// Maximum time for an answer. Adding a member takes longest.
const ANSWER_MAX: Duration = Duration::from_secs(90);

pub(crate) fn run(remote: &DevRemote, output: &Printer) -> Result<(), Problem> {
    let (ask, who) = match &remote.job {
        DevJob::Ls => ("ls", None),
        DevJob::Kill(who) => ("kill", Some(who)),
        DevJob::Restart(who) => ("restart", Some(who)),
        DevJob::Pause(who) => ("pause", Some(who)),
        DevJob::Cut(who) => ("cut", Some(who)),
        DevJob::Heal => ("heal", None),
        DevJob::Slow { is_on } => (if *is_on { "slow" } else { "normal" }, None),
        DevJob::Add => ("add", None),
        DevJob::Logs(who) => ("logs", Some(who)),
    };
    if let (DevJob::Logs(ServerName::Address(address)), Some(dir)) = (&remote.job, &remote.dir) {
        // The file can be read even after the cluster has ended.
        return show_server_log(&cluster_dir::log_in(dir, address), output);
    }
    let (stream, others) = connect_to_cluster(remote.dir.as_deref())?;
    let request = json!({ "v": 1, "ask": ask, "server": who.map(ServerName::text) });
    let answer = send_control_request(stream, &request)?;
    let text = |name: &str| answer.get(name).and_then(Value::as_str).unwrap_or_default();
    match &remote.job {
        DevJob::Ls => {
            if others > 0 {
                output.write_note(&format!(
                    "this is the newest of {} local clusters, in {}; to select another: --dir DIR",
                    others + 1,
                    text("dir")
                ));
            }
            show_servers(&answer, output)
        }
        DevJob::Kill(_) => output.write_line(&format!("killed {}", text("server")), answer.clone()),
        DevJob::Restart(_) => {
            let process = answer.get("process").and_then(Value::as_u64).unwrap_or_default();
            let line = format!("started {}, process {process}", text("server"));
            output.write_line(&line, answer.clone())
        }
        DevJob::Pause(_) | DevJob::Cut(_) | DevJob::Heal | DevJob::Slow { .. } => {
            output.write_line(text("done"), answer.clone())
        }
        DevJob::Add => output.write_line(&format!("added {}", text("server")), answer.clone()),
        DevJob::Logs(_) => show_server_log(Path::new(text("log")), output),
    }
}

/// Connects to the control socket of the selected local cluster. Also returns the number of other
/// running clusters.
fn connect_to_cluster(dir: Option<&Path>) -> Result<(UnixStream, usize), Problem> {
    if let Some(dir) = dir {
        let socket = cluster_dir::socket_in(dir);
        let stream = socket.and_then(|socket| control::connect_or_remove_socket(&socket).ok());
        return stream.map(|stream| (stream, 0)).ok_or_else(|| {
            let what = format!("no local cluster runs in {}", dir.display());
            let dir = super::show::quote_for_shell(&dir.to_string_lossy());
            Problem::new(Exit::NotFound, what).hint(format!("to start one: raft dev --dir {dir}"))
        });
    }
    let mut running = control::connect_to_running_clusters().into_iter();
    let (_, newest) = running.next().ok_or_else(|| {
        Problem::new(Exit::NotFound, "no local cluster of this user runs on this machine")
            .hint("to start one: raft dev; to select one by its directory: --dir DIR")
    })?;
    Ok((newest, running.count()))
}

fn send_control_request(mut stream: UnixStream, request: &Value) -> Result<Value, Problem> {
    let failed = |error: io::Error| {
        Problem::new(Exit::Unknown, format!("the local cluster did not answer: {error}"))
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
    let what = text("what").unwrap_or_else(|| "it failed".into());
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
        let mut line = Vec::new();
        while file.read_until(b'\n', &mut line)? > 0 {
            let mut object = Map::new();
            output::insert_text_and_base64(
                "line",
                line.strip_suffix(b"\n").unwrap_or(&line),
                &mut object,
            );
            writeln!(to, "{}", with_format_version(object.into()))?;
            line.clear();
        }
        Ok(())
    })
}
