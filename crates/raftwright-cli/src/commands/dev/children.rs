//! Servers of a local cluster as child processes.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use anstream::stream::RawStream;
use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};
use raftwright::Faults;
use raftwright_protocol::Address;
use rustix::process::{Pid, Signal, kill_process};

use super::cluster_dir::ClusterDir;
use super::{DevEvent, faults};
use crate::commands::server::PRINT_BYTES_ON_TERMINAL;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;

const FACT: Style = Style::new().dimmed();
const ADDRESS: Style = AnsiColor::Cyan.on_default();

/// Size at which a server's output file is replaced by a new one. The previous file is kept next to
/// it.
const LOG_BYTES_MAX: u64 = 8 << 20;

/// Running process of a server in the local cluster.
pub(super) struct ServerProcess {
    pub(super) pid: u32,
    pub(super) is_paused: bool,
    pub(super) faults: Faults,
    /// Standard input of the server, which ends when this closes.
    stdin: Option<ChildStdin>,
    /// Receives one message when the process has ended and all its output is shown.
    ended: Receiver<()>,
}

/// End of a server's process in the local cluster, with its exit status.
#[derive(Debug)]
pub(super) struct ServerExit {
    pub(super) address: Address,
    pub(super) pid: u32,
    pub(super) how: String,
    code: Option<i32>,
}

impl ServerProcess {
    /// Starts a server's process and shows its standard output. `events` receives its lines on
    /// standard error, and its end.
    pub(super) fn start(
        cluster_dir: &ClusterDir,
        address: &Address,
        election_timeout: Duration,
        events: &Sender<DevEvent>,
    ) -> Result<Self, Problem> {
        let failed = |error: io::Error| {
            Problem::new(Exit::Io, format!("cannot start the server {address}: {error}"))
        };
        let mut child = Command::new(env::current_exe().map_err(failed)?)
            .args(cluster_dir.server_arguments(address, election_timeout))
            .arg("--until-stdin-closes")
            .args(["--print-max", &PRINT_BYTES_ON_TERMINAL.to_string()])
            .env_remove("RAFT_OUTPUT")
            .env_remove("RAFT_INSECURE")
            .env_remove("RAFT_HTTP")
            .env_remove("RAFT_BIND")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(failed)?;
        let (pid, stdin) = (child.id(), child.stdin.take());
        let (out, err) = (child.stdout.take(), child.stderr.take());
        let log = Arc::new(Mutex::new(
            LogFile::open(cluster_dir.server_log_path(address)).map_err(failed)?,
        ));
        let (name, copy) = (address.to_string(), Arc::clone(&log));
        let shown = thread::Builder::new()
            .spawn(move || show_output_lines(out, &name, io::stdout(), &copy))
            .map_err(failed)?;
        let (name, told) = (address.clone(), events.clone());
        let told = thread::Builder::new()
            .spawn(move || {
                log_each_line(err, &log, |line| {
                    let line = String::from_utf8_lossy(line).into_owned();
                    drop(told.send(DevEvent::Line { address: name.clone(), line }));
                });
            })
            .map_err(failed)?;
        let (sender, ended) = mpsc::channel();
        let (address, events) = (address.clone(), events.clone());
        let reap = move || {
            let status = child.wait();
            // A server's last lines show why it ended, so they come first.
            let _ = (shown.join(), told.join());
            let _ = events.send(DevEvent::ServerExit(ServerExit::new(address, pid, status)));
            let _ = sender.send(());
        };
        thread::Builder::new().spawn(reap).map_err(failed)?;
        Ok(Self { pid, is_paused: false, faults: Faults::default(), stdin, ended })
    }

    /// Closes the server's standard input, which tells it to end.
    pub(super) fn close_stdin(&mut self) {
        drop(self.stdin.take());
        self.set_paused(false);
    }

    /// Stops the process with SIGSTOP, or lets it continue.
    pub(super) fn set_paused(&mut self, is_paused: bool) {
        if std::mem::replace(&mut self.is_paused, is_paused) != is_paused {
            self.signal(if is_paused { Signal::STOP } else { Signal::CONT });
        }
    }

    /// Tells the server its faults. A paused server does not read, so it gets them when it continues.
    pub(super) fn send_faults(&mut self, is_slow: bool) {
        self.faults.is_slow = is_slow;
        if let Some(stdin) = self.stdin.as_mut().filter(|_| !self.is_paused) {
            // The end of the process is reported elsewhere.
            let _ = stdin.write_all(&[faults::encode(self.faults)]);
        }
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, signal);
        }
    }

    /// Waits for the end of the server's process until `deadline`. Returns `false` if it still
    /// runs.
    pub(super) fn wait_for_end_until(&self, deadline: Instant) -> bool {
        let left = deadline.saturating_duration_since(Instant::now());
        !matches!(self.ended.recv_timeout(left), Err(mpsc::RecvTimeoutError::Timeout))
    }

    /// Kills the server's process and waits for its end.
    pub(super) fn kill(&self) {
        self.signal(Signal::KILL);
        let _ = self.ended.recv();
    }
}

impl ServerExit {
    fn new(address: Address, pid: u32, status: io::Result<ExitStatus>) -> Self {
        let (how, code) = match status {
            Err(error) => (error.to_string(), None),
            Ok(status) => match (status.code(), status.signal()) {
                (Some(code), _) => (format!("exit code {code}"), Some(code)),
                (None, Some(signal)) => (format!("signal {signal}"), None),
                (None, None) => (status.to_string(), None),
            },
        };
        Self { address, pid, how, code }
    }

    /// Returns the error for a local cluster that cannot start, because this server has ended.
    pub(super) fn problem(&self) -> Problem {
        let exits = [Exit::Usage, Exit::Damaged, Exit::Locked, Exit::Identity, Exit::TooNew];
        let same = exits.into_iter().find(|exit| self.code == Some(exit.code().into()));
        let what = format!("the server {} has ended: {}", self.address, self.how);
        Problem::new(same.unwrap_or(Exit::Io), what).hint("see its output above")
    }
}

/// File with a server's output. Write errors are ignored, because the server can run without it.
struct LogFile {
    path: PathBuf,
    file: File,
    bytes: u64,
}

impl LogFile {
    fn open(path: PathBuf) -> io::Result<Self> {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(&path)?;
        let bytes = file.metadata()?.len();
        Ok(Self { path, file, bytes })
    }

    fn append_line(&mut self, line: &[u8]) -> io::Result<()> {
        let whole = [line, b"\n"].concat();
        if self.bytes > 0 && self.bytes + whole.len() as u64 > LOG_BYTES_MAX {
            fs::rename(&self.path, self.path.with_extension("log.old"))?;
            *self = Self::open(self.path.clone())?;
        }
        self.bytes += whole.len() as u64;
        self.file.write_all(&whole)
    }
}

/// Shows each line of a server's output after the server's address. Lines are read even if standard
/// output is closed, because a full pipe would block the server. Their bytes stay unchanged, which
/// `anstream`'s own writers do not guarantee.
fn show_output_lines<W: Write + RawStream>(
    from: Option<impl Read>,
    address: &str,
    mut to: W,
    log: &Mutex<LogFile>,
) {
    let before = match AutoStream::choice(&to) {
        ColorChoice::Never => format!("{address}  "),
        _ => format!("{ADDRESS}{address}{ADDRESS:#}  "),
    };
    log_each_line(from, log, |line| {
        let whole = [before.as_bytes(), line, b"\n"].concat();
        let _ = to.write_all(&whole).and_then(|()| to.flush());
    });
}

/// Shows a line of a server's standard error, after the server's address.
pub(super) fn show_server_line(address: &Address, line: &str, output: &Printer) {
    output.write_styled_note(&[
        (ADDRESS, &address.to_string()),
        (Style::new(), "  "),
        (FACT, line),
    ]);
}

/// Writes each line of a server's output to its log file, and passes it to `take`.
fn log_each_line(from: Option<impl Read>, log: &Mutex<LogFile>, mut take: impl FnMut(&[u8])) {
    let Some(from) = from else { return };
    let mut from = BufReader::new(from);
    let mut line = Vec::new();
    while matches!(from.read_until(b'\n', &mut line), Ok(1..)) {
        let text = line.strip_suffix(b"\n").unwrap_or(&line);
        let _ = log.lock().unwrap_or_else(PoisonError::into_inner).append_line(text);
        take(text);
        line.clear();
    }
}
