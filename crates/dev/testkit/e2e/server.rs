//! A server that a test can stop and restart. It keeps its port, its data directory and its printed
//! output across restarts.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use raftwright::client::{Client, ClientOptions};
use raftwright_protocol::fill;

use super::leases::wait_until;
use super::process::{Process, Seen, Signal};
use super::{ELECTION_TIMEOUT, TIMEOUT, TestDir, raft, unstamped};

/// A server. Dropping this value kills the process, but keeps the data directory.
pub struct Server {
    pub port: u16,
    args: Vec<OsString>,
    dir: PathBuf,
    process: Option<Process>,
    /// The lines that were printed before the last restart.
    shown_before: Vec<String>,
}

impl Server {
    /// Creates a server without starting it. `list` contains the addresses of the initial members.
    /// The data directory is inside `test_dir`.
    pub fn new(test_dir: &TestDir, list: &str, port: u16) -> Self {
        let dir = test_dir.join(format!("data-{port}"));
        Self::with_dir(list, port, &dir)
    }

    pub fn with_dir(list: &str, port: u16, dir: &Path) -> Self {
        let listen = format!(":{port}");
        let mut args: Vec<OsString> = ["-c", list, "-p", &listen].map(Into::into).to_vec();
        args.extend(["--election-timeout", ELECTION_TIMEOUT, "--data-dir"].map(Into::into));
        args.push(dir.into());
        Self { port, args, dir: dir.to_owned(), process: None, shown_before: Vec::new() }
    }

    /// Overrides the default election timeout, [`ELECTION_TIMEOUT`].
    pub fn set_election_timeout(&mut self, timeout: &str) {
        let place = self.args.iter().position(|arg| arg == "--election-timeout");
        self.args[place.expect("the option is set") + 1] = timeout.into();
    }

    /// Adds command-line arguments, which take effect from the next startup.
    pub fn add_arguments(&mut self, args: &[&str]) {
        self.args.extend(args.iter().map(Into::into));
    }

    pub fn command(&self) -> Command {
        raft(&self.args)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the address, such as `:9990`.
    pub fn address(&self) -> String {
        format!(":{}", self.port)
    }

    /// Starts the server. Does not wait until it is ready, and does not check that it keeps
    /// running.
    pub fn start(&mut self, test_dir: &TestDir) -> &Process {
        self.start_as(self.command(), test_dir)
    }

    /// Starts the server with a custom command, such as a wrapper that execs it.
    pub fn start_as(&mut self, command: Command, test_dir: &TestDir) -> &Process {
        assert!(self.process.is_none(), "{} is already running", self.address());
        let name = format!("server-{}", self.port);
        self.process.insert(Process::spawn(command, &name, &test_dir.record(&name)))
    }

    pub const fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the running process.
    pub fn process(&self) -> &Process {
        self.process.as_ref().expect("a running server")
    }

    /// Waits until each entry that the server has applied is also on its own disk. A server applies
    /// an entry as soon as any majority has stored it.
    pub fn wait_until_durable(&self) {
        let address = self.address().parse().expect("an address");
        let options = fill!(ClientOptions { timeout: TIMEOUT });
        let client = Client::new(vec![address], options).expect("a client");
        let status = || client.status().wait().expect("a status");
        let applied = status().applied_index;
        wait_until("the applied entries are durable", || status().durable_index >= applied);
    }

    /// Kills the server and waits for it to exit.
    pub fn kill(&mut self) {
        let seen = self.process().kill();
        self.ended(seen);
    }

    /// Sends SIGTERM, as a service manager does, and waits for the server to exit.
    pub fn terminate(&mut self) -> Seen {
        self.process().signal(Signal::TERM);
        let seen = self.process().wait_end();
        self.ended(seen.clone());
        seen
    }

    /// Records that the process has exited, and saves its output.
    pub fn ended(&mut self, seen: Seen) {
        self.shown_before.extend(shown(&seen));
        self.process = None;
    }

    /// Returns all lines that the state machine has printed, without timestamps.
    pub fn shown(&self) -> Vec<String> {
        let mut lines = self.shown_before.clone();
        if let Some(process) = &self.process {
            lines.extend(shown(&process.seen()));
        }
        lines
    }

    /// Waits until the current process has printed this line.
    pub fn wait_shown(&self, text: &str) -> String {
        self.wait_shown_where(&format!("`{text}` on standard output"), |line| line == text)
    }

    /// Waits for a printed line that satisfies `is`, and returns it.
    pub fn wait_shown_where(&self, what: &str, is: impl Fn(&str) -> bool) -> String {
        self.process().wait(what, |seen| shown(seen).find(|line| is(line)))
    }
}

/// Returns the lines that the state machine printed. Panics if standard output contains anything
/// else.
fn shown(seen: &Seen) -> impl Iterator<Item = String> {
    seen.out.iter().map(|line| {
        let line = String::from_utf8_lossy(line);
        let unstamped = unstamped(&line);
        unstamped
            .unwrap_or_else(|| panic!("standard output has a line without a time stamp: {line}"))
            .into()
    })
}

/// Starts a server that is expected to fail, and waits for it to exit.
pub fn rejected(test_dir: &TestDir, server: &mut Server) -> super::Ended {
    let command = format!("{:?}", server.command());
    let seen = server.start(test_dir).ends_within(TIMEOUT);
    let seen = seen
        .unwrap_or_else(|| panic!("the server still runs; {}", server.process().seen().story()));
    server.ended(seen.clone());
    super::Ended::new(command, &seen).shows_nothing()
}
