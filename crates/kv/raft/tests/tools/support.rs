//! Runs the binary as a child process and reads its output.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::OnceLock;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use raftwright_testkit::e2e::{own_dev_ports, share_dev_ports};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use serde_json::Value;

/// The timeout for every wait. Nothing takes this long on a working system.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The temporary directory of a test. It is also the home and working directory of the test's
/// processes.
pub(crate) struct TestDir {
    dir: tempfile::TempDir,
    /// The lock on the ports of `raft dev`. It is taken when the test first starts a process.
    dev_ports: OnceLock<File>,
}

/// The exit code and output of a finished process.
pub(crate) struct Done {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// A running process. It is killed when this value is dropped.
pub(crate) struct Running {
    child: Child,
    lines: Receiver<String>,
    seen: Vec<String>,
}

impl TestDir {
    pub(crate) fn new() -> Self {
        Self { dir: tempfile::tempdir().expect("a directory"), dev_ports: OnceLock::new() }
    }

    /// Creates a directory with an exclusive lock on the ports of `raft dev`, so that no other test
    /// takes them while the local cluster is stopped.
    pub(crate) fn alone() -> Self {
        Self { dev_ports: own_dev_ports().into(), ..Self::new() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a `raft` command with a clean environment. It writes only to the test directory.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_raft"));
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("RAFT_")) {
            command.env_remove(name);
        }
        let here = self.dir.path();
        command.args(args).current_dir(here).env("HOME", here).stdin(Stdio::null());
        command.env("TMPDIR", here).env("XDG_RUNTIME_DIR", here);
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> Done {
        let output = self.command(args).output().expect("the program starts");
        Done::of(&output)
    }

    /// Runs a command, which must exit with code 0.
    pub(crate) fn ok(&self, args: &[&str]) -> Done {
        let done = self.run(args);
        assert_eq!(done.code, Some(0), "{args:?}\n{}{}", done.out, done.err);
        done
    }

    pub(crate) fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.ok(args).out).expect("JSON")
    }

    pub(crate) fn start(&self, args: &[&str], stdin: Stdio) -> Running {
        self.dev_ports.get_or_init(share_dev_ports);
        let mut command = self.command(args);
        command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the program starts");
        let (sender, lines) = mpsc::channel();
        let streams: [Box<dyn Read + Send>; 2] = [
            Box::new(child.stdout.take().expect("a pipe")),
            Box::new(child.stderr.take().expect("a pipe")),
        ];
        for stream in streams {
            let sender = sender.clone();
            thread::spawn(move || {
                for line in BufReader::new(stream).split(b'\n').map_while(Result::ok) {
                    let _sent = sender.send(String::from_utf8_lossy(&line).into_owned());
                }
            });
        }
        Running { child, lines, seen: Vec::new() }
    }
}

impl Done {
    fn of(output: &Output) -> Self {
        Self {
            code: output.status.code(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl Running {
    /// Waits for a line that contains `text`. Returns immediately if such a line has already been
    /// read.
    pub(crate) fn wait_until_said(&mut self, text: &str) {
        if !self.seen.iter().any(|line| line.contains(text)) {
            self.wait_for(text);
        }
    }

    /// Waits for a new line on either stream.
    pub(crate) fn wait(&mut self, wanted: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(line) = self.lines.recv_timeout(left) else {
                panic!("the line was not printed; output:\n{}", self.seen.join("\n"));
            };
            self.seen.push(line.clone());
            if wanted(&line) {
                return line;
            }
        }
    }

    pub(crate) fn wait_for(&mut self, text: &str) -> String {
        self.wait(|line| line.contains(text))
    }

    /// Waits until both output streams are closed and the process has exited.
    pub(crate) fn wait_end(&mut self) -> ExitStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) => self.seen.push(line),
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    panic!("the process does not end; output:\n{}", self.seen.join("\n"))
                }
            }
        }
        self.child.wait().expect("a process that has ended")
    }

    /// Sends SIGINT, like Ctrl-C.
    pub(crate) fn interrupt(&self) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw).expect("a process");
        kill_process(pid, Signal::INT).expect("a running process");
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(mut self) {
        self.child.kill().expect("a running process");
        self.wait_end();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _sent = self.child.kill();
        let _ended = self.child.wait();
    }
}

/// Returns the checked-in data directory of a member that was started twice.
pub(crate) fn golden() -> PathBuf {
    kept("two-starts")
}

/// Returns the path of a data directory among the fixtures of `raftwright-log`.
pub(crate) fn kept(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../lib/log/tests/fixtures").join(name)
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir(to).expect("made");
    for entry in fs::read_dir(from).expect("listed").map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().expect("known").is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("copied");
        }
    }
}

/// Creates a pseudoterminal. Returns its controlling end and the device path of the other end.
pub(crate) fn terminal() -> (File, PathBuf) {
    let ours = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
    grantpt(&ours).expect("granted");
    unlockpt(&ours).expect("unlocked");
    let name = ptsname(&ours, Vec::new()).expect("a name");
    (File::from(ours), PathBuf::from(name.into_string().expect("text")))
}

/// Waits until no process holds the lock of a data directory.
pub(crate) fn wait_until_free(data: &Path) {
    let lock = File::open(data.join("member/LOCK")).expect("the file LOCK");
    let (sender, locked) = mpsc::channel();
    thread::spawn(move || sender.send(lock.lock().is_ok()));
    assert_eq!(locked.recv_timeout(TIMEOUT), Ok(true), "{} is still locked", data.display());
}
