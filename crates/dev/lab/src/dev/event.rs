//! Events for the thread that manages a local cluster.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::mpsc::Sender;

use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::local_cluster::LeaderNotice;
use raftwright_protocol::{Address, MembersView};
use serde_json::Value;

use super::control::ControlRequest;

/// An event for the thread that manages the local cluster, such as a key press, a line of output or
/// the exit of a server.
pub(super) enum DevEvent {
    /// All members know the leader, or startup has failed.
    Ready(Result<MembersView, Problem>),
    /// A server wrote a line to standard error.
    Line {
        address: Address,
        line: String,
    },
    /// A server has learned of a new leader, or has lost its leader.
    Leader {
        address: Address,
        notice: LeaderNotice,
    },
    /// A server has exited.
    ServerExit(ServerExit),
    /// Adding a member has succeeded or failed.
    Added {
        address: Address,
        result: Result<u64, Problem>,
        answer: Option<ReplySender>,
    },
    /// Another terminal has sent a request.
    Asked(ControlRequest, ReplySender),
    Key(u8),
    Stop,
}

/// The channel for the response to a request.
pub(super) type ReplySender = Sender<Result<Value, Problem>>;

/// The exit of a server process, with its status.
#[derive(Debug)]
pub(super) struct ServerExit {
    pub(super) address: Address,
    pub(super) pid: u32,
    pub(super) how: String,
    code: Option<i32>,
}

impl ServerExit {
    pub(super) fn new(address: Address, pid: u32, status: io::Result<ExitStatus>) -> Self {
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

    /// Returns the error for a local cluster that cannot start because this server has exited.
    pub(super) fn problem(&self) -> Problem {
        let exits = [Exit::Usage, Exit::Corrupt, Exit::Locked, Exit::Identity, Exit::UnknownFormat];
        let same = exits.into_iter().find(|exit| self.code == Some(exit.code().into()));
        let what = format!("the server {} exited: {}", self.address, self.how);
        Problem::new(same.unwrap_or(Exit::Io), what).hint("see its output above")
    }
}
