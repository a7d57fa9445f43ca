//! Functions that run client commands and check their results.

use std::ffi::OsStr;
use std::process::Command;

use super::process::{Process, Seen, clean};
use super::{TIMEOUT, TestDir, appended_at, binary};

/// The exit code and output of a finished command.
#[derive(Debug)]
pub struct Ended {
    #[expect(dead_code, reason = "shown in the message of a failed test")]
    command: String,
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

/// Returns a `raft` command with a clean environment. Its request timeout is 40 s, a little below
/// the tests' own timeout.
pub fn raft<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Command {
    let mut command = clean(binary());
    command.args(args).env("RAFT_TIMEOUT", "40s");
    command
}

/// Returns a shell command in which `$RAFT` is the path of the binary under test.
pub fn shell(line: &str) -> Command {
    let mut command = clean("sh");
    command.args(["-c", line]).env("RAFT", binary()).env("RAFT_TIMEOUT", "40s");
    command
}

/// Runs a command and waits for it to exit.
pub fn run(test_dir: &TestDir, command: Command) -> Ended {
    let shown = format!("{command:?}");
    let process = Process::spawn(command, "the command", &test_dir.record("client"));
    let seen = process
        .ends_within(TIMEOUT)
        .unwrap_or_else(|| panic!("{shown} does not end; {}", process.seen().story()));
    Ended::new(shown, &seen)
}

/// Runs `raft -C clientcommand -m MESSAGE -S :PORT`, which must succeed.
pub fn append(test_dir: &TestDir, message: impl AsRef<OsStr>, port: u16) -> Ended {
    let mut command = raft(["-C", "clientcommand", "-m"]);
    command.arg(message).arg("-S").arg(format!(":{port}"));
    let ended = run(test_dir, command).exits(0);
    assert!(appended_at(ended.out.trim_end()).is_some(), "the output contains no index: {ended:?}");
    ended
}

/// Runs `raft -C addserver -m :SERVER -S :PORT`.
pub fn add(test_dir: &TestDir, server: u16, port: u16) -> Ended {
    run(test_dir, change("addserver", server, &[port]))
}

/// Runs `raft -C removeserver -m :SERVER -S :PORT`.
pub fn remove(test_dir: &TestDir, server: u16, port: u16) -> Ended {
    run(test_dir, change("removeserver", server, &[port]))
}

/// Returns a command that adds or removes `server`, with the ports in `asked` as its endpoints.
fn change(verb: &str, server: u16, asked: &[u16]) -> Command {
    let asked: Vec<_> = asked.iter().map(|port| format!(":{port}")).collect();
    raft(["-C", verb, "-m", &format!(":{server}"), "-S", &asked.join(",")])
}

impl Ended {
    pub fn new(command: String, seen: &Seen) -> Self {
        let mut out = seen.out.join(&b'\n');
        if !seen.out.is_empty() {
            out.push(b'\n');
        }
        let out = String::from_utf8_lossy(&out).into_owned();
        let command = command.chars().take(1000).collect();
        Self { command, code: seen.code(), out, err: seen.err.join("\n") }
    }

    /// Checks the exit code.
    #[track_caller]
    pub fn exits(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "standard error: {:?}\n{self:#?}", self.err);
        self
    }

    /// Checks that standard error contains all of these texts.
    #[track_caller]
    pub fn says<S: AsRef<str>>(self, texts: impl IntoIterator<Item = S>) -> Self {
        for text in texts {
            let text = text.as_ref();
            assert!(self.err.contains(text), "standard error does not contain `{text}`: {self:#?}");
        }
        self
    }

    /// Checks that standard output is empty.
    #[track_caller]
    pub fn shows_nothing(self) -> Self {
        assert!(self.out.is_empty(), "standard output is not empty: {self:#?}");
        self
    }

    /// Returns the index from output such as `appended at index 7 of the Raft log, term 2`.
    #[track_caller]
    pub fn index(&self) -> u64 {
        let place = appended_at(self.out.trim_end());
        place.unwrap_or_else(|| panic!("the output contains no index: {self:#?}")).0
    }
}
