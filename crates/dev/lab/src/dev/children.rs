//! Runs the servers of a local cluster as child processes, and relays their output.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::{ChildStdin, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;
use std::{io, thread};

use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};
use raftwright::internal::Faults;
use raftwright_cli::PRINT_BYTES_ON_TERMINAL;
use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::local_cluster::{LeaderNotice, encode_faults};
use raftwright_cli::output::Printer;
use raftwright_protocol::Address;
use rustix::process::{Pid, Signal, kill_process};

use super::cluster_dir::ClusterDir;
use super::event::{DevEvent, ReplySender, ServerExit};

const FACT: Style = Style::new().dimmed();
const ADDRESS: Style = AnsiColor::Cyan.on_default();

/// Size at which a server's output file is replaced by a new one. The previous file is kept next to
/// it.
const LOG_BYTES_MAX: u64 = 8 << 20;

/// A server of the local cluster, running or not.
pub(super) struct ManagedServer {
    pub(super) address: Address,
    pub(super) child: Option<ServerProcess>,
    /// `true` if the server was told to stop, so that its exit is not reported as a failure.
    pub(super) is_stopping: bool,
    /// The channel for the response to a pending restart, which proceeds once the server has exited.
    pub(super) restart_reply: Option<ReplySender>,
}

impl ManagedServer {
    pub(super) const fn new(address: Address) -> Self {
        Self { address, child: None, is_stopping: false, restart_reply: None }
    }
}

/// Running process of a server in the local cluster.
pub(super) struct ServerProcess {
    pub(super) pid: u32,
    pub(super) is_paused: bool,
    pub(super) faults: Faults,
    /// The server's standard input. The server exits when it is closed.
    stdin: Option<ChildStdin>,
    /// Receives one message when the process has exited and all its output is printed.
    ended: Receiver<()>,
}

impl ServerProcess {
    /// Starts a server's process and shows its standard output. `events` receives its lines on
    /// standard error, and its exit.
    pub(super) fn start(
        cluster_dir: &ClusterDir,
        address: &Address,
        events: &Sender<DevEvent>,
    ) -> Result<Self, Problem> {
        let failed = |error: io::Error| {
            Problem::new(Exit::Io, format!("cannot start the server {address}: {error}"))
        };
        let mut child = cluster_dir
            .server_command(address)
            .map_err(failed)?
            .args(["--print-max", &PRINT_BYTES_ON_TERMINAL.to_string()])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let (pid, stdin) = (child.id(), child.stdin.take());
        let (out, err) = (child.stdout.take(), child.stderr.take());
        let log = Arc::new(Mutex::new(
            LogFile::open(cluster_dir.server_log_path(address)).map_err(failed)?,
        ));
        let (name, copy) = (address.to_string(), Arc::clone(&log));
        let stdout_reader = thread::Builder::new()
            .spawn(move || show_output_lines(out, &name, &copy))
            .map_err(failed)?;
        let (name, notices) = (address.clone(), events.clone());
        let stderr_reader = thread::Builder::new()
            .spawn(move || send_notices(err, &name, &notices, &log))
            .map_err(failed)?;
        let (sender, ended) = mpsc::channel();
        let (address, events) = (address.clone(), events.clone());
        let reap = move || {
            let status = child.wait();
            // A server's last lines show why it exited, so they are printed before the exit.
            let _ended = (stdout_reader.join(), stderr_reader.join());
            let _sent = events.send(DevEvent::ServerExit(ServerExit::new(address, pid, status)));
            let _sent = sender.send(());
        };
        thread::Builder::new().spawn(reap).map_err(failed)?;
        Ok(Self { pid, is_paused: false, faults: Faults::default(), stdin, ended })
    }

    /// Closes the server's standard input, which tells it to exit.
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

    /// Sends the active faults to the server. A paused server is skipped, and receives them when it
    /// is resumed.
    pub(super) fn send_faults(&mut self, is_slow: bool) {
        self.faults.is_slow = is_slow;
        if let Some(stdin) = self.stdin.as_mut().filter(|_| !self.is_paused) {
            // The write fails only if the process has exited, which is reported elsewhere.
            let _written = stdin.write_all(&[encode_faults(self.faults)]);
        }
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) {
            // This fails only if the process has exited, which is reported elsewhere.
            let _sent = kill_process(pid, signal);
        }
    }

    /// Waits until the process exits or `deadline` passes. Returns `false` if it is still running.
    pub(super) fn wait_for_end_until(&self, deadline: Instant) -> bool {
        let left = deadline.saturating_duration_since(Instant::now());
        !matches!(self.ended.recv_timeout(left), Err(mpsc::RecvTimeoutError::Timeout))
    }

    /// Kills the server's process and waits for it to exit.
    pub(super) fn kill(&self) {
        self.signal(Signal::KILL);
        let _ended = self.ended.recv();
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

/// Prints each line of a server's output, prefixed with its address. Lines are read even if standard
/// output is closed, because a full pipe would block the server. Their bytes stay unchanged, which
/// `anstream`'s own writers do not guarantee.
fn show_output_lines(from: Option<impl Read>, address: &str, log: &Mutex<LogFile>) {
    let mut to = io::stdout();
    let before = match AutoStream::choice(&to) {
        ColorChoice::Never => format!("{address}  "),
        _ => format!("{ADDRESS}{address}{ADDRESS:#}  "),
    };
    for line in lines_of(from) {
        log_line(log, &line);
        let whole = [before.as_bytes(), &line, b"\n"].concat();
        // Keep reading if the output is closed, because the server would block otherwise.
        let _written = to.write_all(&whole).and_then(|()| to.flush());
    }
}

/// Prints a line of a server's standard error, prefixed with its address.
pub(super) fn show_server_line(address: &Address, line: &str, output: &Printer) {
    output.write_styled_note(&[
        (ADDRESS, &address.to_string()),
        (Style::new(), "  "),
        (FACT, line),
    ]);
}

/// Sends each line of a server's standard error to `events`.
fn send_notices(
    from: Option<impl Read>,
    address: &Address,
    events: &Sender<DevEvent>,
    log: &Mutex<LogFile>,
) {
    for line in lines_of(from) {
        let (address, line) = (address.clone(), line.as_slice());
        let notice = serde_json::from_slice::<LeaderNotice>(line).ok();
        log_line(log, notice.as_ref().map_or(line, |notice| notice.text.as_bytes()));
        drop(events.send(match notice {
            Some(notice) => DevEvent::Leader { address, notice },
            None => DevEvent::Line { address, line: String::from_utf8_lossy(line).into_owned() },
        }));
    }
}

fn log_line(log: &Mutex<LogFile>, line: &[u8]) {
    // The cluster keeps running if the copy of its output cannot be written.
    let _best_effort = log.lock().unwrap_or_else(PoisonError::into_inner).append_line(line);
}

fn lines_of(from: Option<impl Read>) -> impl Iterator<Item = Vec<u8>> {
    // A read error means the same as the end of the output: the server has exited.
    from.into_iter().flat_map(|from| BufReader::new(from).split(b'\n')).map_while(Result::ok)
}
