//! Runs a child process and captures its output.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{Pidfd, TIMEOUT};

pub use rustix::process::Signal;

/// A child process. It is killed when this value is dropped.
pub struct Process {
    name: String,
    pid: u32,
    /// `None` if the process exited before the handle could be opened.
    pidfd: Option<Pidfd>,
    shared: Arc<Shared>,
}

struct Shared {
    seen: Mutex<Seen>,
    changed: Condvar,
}

/// The output and the state of a process so far.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// Lines of standard output. They may contain bytes that are not UTF-8.
    pub out: Vec<Vec<u8>>,
    /// Lines of standard error.
    pub err: Vec<String>,
    /// Number of output streams that have been closed.
    ended_streams: u8,
    /// The exit status, if the process has exited.
    pub exit: Option<ExitStatus>,
}

impl Process {
    /// Starts a process. Its output is also written to files whose names begin with `record`.
    pub fn spawn(mut command: Command, name: &str, record: &Path) -> Self {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child =
            command.spawn().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
        let pid = child.id();
        let pidfd = Pidfd::of(pid);
        let shared = Arc::new(Shared { seen: Mutex::default(), changed: Condvar::new() });
        let out = child.stdout.take().expect("it is a pipe");
        let err = child.stderr.take().expect("it is a pipe");
        follow(out, record.with_extension("out"), &shared, |seen, line| seen.out.push(line));
        follow(err, record.with_extension("err"), &shared, |seen, line| {
            seen.err.push(String::from_utf8_lossy(&line).into_owned());
        });
        let waited = Arc::clone(&shared);
        thread::spawn(move || wait_for(child, &waited));
        Self { name: name.to_owned(), pid, pidfd, shared }
    }

    pub const fn pid(&self) -> u32 {
        self.pid
    }

    pub fn seen(&self) -> Seen {
        self.shared.lock().clone()
    }

    /// Waits until `find` returns a value. `what` describes the awaited event in the panic message.
    pub fn wait<T>(&self, what: &str, mut find: impl FnMut(&Seen) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        let mut seen = self.shared.lock();
        loop {
            if let Some(found) = find(&seen) {
                return found;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            // Fail early if the process has exited and its output is complete.
            assert!(
                !left.is_zero() && !seen.is_over(),
                "{} did not show {what}; {}",
                self.name,
                seen.story()
            );
            let waited = self.shared.changed.wait_timeout(seen, left);
            seen = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Waits for a line of standard error that contains `text`, and returns it.
    pub fn wait_err(&self, text: &str) -> String {
        let find = |seen: &Seen| seen.err.iter().find(|line| line.contains(text)).cloned();
        self.wait(&format!("`{text}` on standard error"), find)
    }

    /// Waits until the process has exited and its output is complete.
    pub fn wait_end(&self) -> Seen {
        self.wait("its end", |seen| seen.is_over().then(|| seen.clone()))
    }

    /// Waits for the process to exit. Returns `None` if it is still running after `limit`.
    pub fn ends_within(&self, limit: Duration) -> Option<Seen> {
        let until = |seen: &mut Seen| !seen.is_over();
        let waited = self.shared.changed.wait_timeout_while(self.shared.lock(), limit, until);
        let (seen, _) = waited.unwrap_or_else(PoisonError::into_inner);
        seen.is_over().then(|| seen.clone())
    }

    pub fn signal(&self, signal: Signal) {
        self.pidfd.iter().for_each(|pidfd| pidfd.signal(signal));
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&self) -> Seen {
        self.signal(Signal::KILL);
        self.wait_end()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        // Wait for the exit, because the next server may need the same directory and ports. The
        // wait is bounded, because a process that is stuck in disk I/O cannot exit.
        if let Some(pidfd) = &self.pidfd {
            pidfd.ended(Duration::from_secs(5));
        }
    }
}

/// Waits until the file is readable. Returns `false` if `limit` passes first.
pub fn readable(file: &impl AsFd, limit: Duration) -> bool {
    let limit = Timespec {
        tv_sec: i64::try_from(limit.as_secs()).expect("a short time"),
        tv_nsec: limit.subsec_nanos().into(),
    };
    let mut fds = [PollFd::new(file, PollFlags::IN)];
    poll(&mut fds, Some(&limit)).expect("poll works") > 0
}

impl Shared {
    /// Takes the lock. Poisoning is ignored, because a panic cannot leave the data inconsistent.
    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, change: impl FnOnce(&mut Seen)) {
        change(&mut self.lock());
        self.changed.notify_all();
    }
}

impl Seen {
    /// Returns the exit code, or `None` if the process is still running or was killed by a signal.
    pub fn code(&self) -> Option<i32> {
        self.exit.and_then(|exit| exit.code())
    }

    fn is_over(&self) -> bool {
        self.exit.is_some() && self.ended_streams == 2
    }

    /// Formats the exit status and the last lines of output, for use in failure messages.
    pub fn story(&self) -> String {
        let mut story = match self.exit {
            Some(exit) => format!("the process ended with {exit}"),
            None => "the process is still running".to_owned(),
        };
        let out: Vec<_> = self.out.iter().map(|line| String::from_utf8_lossy(line)).collect();
        let streams = [
            ("standard output", out.iter().map(AsRef::as_ref).collect::<Vec<&str>>()),
            ("standard error", self.err.iter().map(String::as_str).collect()),
        ];
        for (stream, lines) in streams {
            let _written = write!(story, "\n  the last lines on {stream}:");
            for line in lines.iter().skip(lines.len().saturating_sub(12)) {
                let shown: String = line.chars().take(300).collect();
                let _written = write!(story, "\n    {shown}");
            }
        }
        story
    }
}

/// Spawns a thread that reads a stream line by line until it is closed.
fn follow(
    stream: impl Read + Send + 'static,
    record: impl AsRef<Path>,
    shared: &Arc<Shared>,
    mut keep: impl FnMut(&mut Seen, Vec<u8>) + Send + 'static,
) {
    let mut record = File::options()
        .append(true)
        .create(true)
        .open(record.as_ref())
        .unwrap_or_else(|error| panic!("cannot open {}: {error}", record.as_ref().display()));
    let shared = Arc::clone(shared);
    thread::spawn(move || {
        let mut stream = BufReader::new(stream);
        let mut line = Vec::new();
        while stream.read_until(b'\n', &mut line).is_ok_and(|size| size > 0) {
            let _written = record.write_all(&line);
            if line.last() == Some(&b'\n') {
                line.pop();
            }
            let line = std::mem::take(&mut line);
            shared.change(|seen| keep(seen, line));
        }
        shared.change(|seen| seen.ended_streams += 1);
    });
}

fn wait_for(mut child: Child, shared: &Shared) {
    let exit = child.wait().expect("a child process");
    shared.change(|seen| seen.exit = Some(exit));
}

/// Returns a command with an empty environment, except for `PATH`.
pub fn clean(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", super::search_path());
    // If the OS cannot identify local users, a test can only use a server's HTTP address when all
    // of them are allowed.
    if !raftwright::LocalUsers::are_identified() {
        command.env("RAFT_LOCAL_USERS", "all");
    }
    command
}
