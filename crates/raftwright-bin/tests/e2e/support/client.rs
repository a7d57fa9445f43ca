//! Functions that run client commands and check their results.

use std::ffi::OsStr;
use std::process::Command;

use super::process::{Process, Seen, clean};
use super::{RAFT, Scene, TIMEOUT, appended_at};

/// The result of a command.
#[derive(Debug)]
pub(crate) struct Ended {
    #[expect(dead_code, reason = "shown in the message of a failed test")]
    command: String,
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// The program with a clean environment. The timeout of requests is nearly as long as that of the
/// tests.
pub(crate) fn raft<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Command {
    let mut command = clean(RAFT);
    command.args(args).env("RAFT_TIMEOUT", "40s");
    command
}

/// A shell command, in which `$RAFT` is the program.
pub(crate) fn shell(line: &str) -> Command {
    let mut command = clean("sh");
    command.args(["-c", line]).env("RAFT", RAFT).env("RAFT_TIMEOUT", "40s");
    command
}

/// Runs a command to its end.
pub(crate) fn run(scene: &Scene, command: Command) -> Ended {
    let shown = format!("{command:?}");
    let process = Process::spawn(command, "the command", &scene.record("client"));
    let seen = process
        .ends_within(TIMEOUT)
        .unwrap_or_else(|| panic!("{shown} does not end; {}", process.seen().story()));
    Ended::new(shown, &seen)
}

/// Runs `raft -C clientcommand -m MESSAGE -S :PORT`, which must succeed.
pub(crate) fn append(scene: &Scene, message: impl AsRef<OsStr>, port: u16) -> Ended {
    let mut command = raft(["-C", "clientcommand", "-m"]);
    command.arg(message).arg("-S").arg(format!(":{port}"));
    let ended = run(scene, command).exits(0);
    assert!(appended_at(ended.out.trim_end()).is_some(), "the output contains no index: {ended:?}");
    ended
}

/// Runs `raft -C addserver -m :SERVER -S :PORT`.
pub(crate) fn add(scene: &Scene, server: u16, port: u16) -> Ended {
    run(scene, change("addserver", server, &[port]))
}

/// Runs `raft -C removeserver -m :SERVER -S :PORT`.
pub(crate) fn remove(scene: &Scene, server: u16, port: u16) -> Ended {
    run(scene, change("removeserver", server, &[port]))
}

/// A command that adds or removes a server, with several endpoints.
pub(crate) fn change(verb: &str, server: u16, asked: &[u16]) -> Command {
    let asked: Vec<_> = asked.iter().map(|port| format!(":{port}")).collect();
    raft(["-C", verb, "-m", &format!(":{server}"), "-S", &asked.join(",")])
}

impl Ended {
    pub(crate) fn new(command: String, seen: &Seen) -> Self {
        let mut out = seen.out.join(&b'\n');
        if !seen.out.is_empty() {
            out.push(b'\n');
        }
        let out = String::from_utf8_lossy(&out).into_owned();
        Self { command, code: seen.code(), out, err: seen.err.join("\n") }
    }

    /// Checks the exit code.
    #[track_caller]
    pub(crate) fn exits(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self:#?}");
        self
    }

    /// Checks that standard error contains all of these texts.
    #[track_caller]
    pub(crate) fn says<S: AsRef<str>>(self, texts: impl IntoIterator<Item = S>) -> Self {
        for text in texts {
            let text = text.as_ref();
            assert!(self.err.contains(text), "standard error does not contain `{text}`: {self:#?}");
        }
        self
    }

    /// Checks that standard output is empty.
    #[track_caller]
    pub(crate) fn shows_nothing(self) -> Self {
        assert!(self.out.is_empty(), "standard output is not empty: {self:#?}");
        self
    }

    /// The index in the output, such as `appended at index 7, term 2`.
    #[track_caller]
    pub(crate) fn index(&self) -> u64 {
        let place = appended_at(self.out.trim_end());
        place.unwrap_or_else(|| panic!("the output contains no index: {self:#?}")).0
    }
}
