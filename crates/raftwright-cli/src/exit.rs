//! Exit codes of the program. They are a permanent interface for scripts.

use std::process::ExitCode;

use raftwright::FailureClass;
use raftwright_log::OpenError;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Outcome, Reason};

/// Exit codes of `raft` for failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Refused, and certainly not applied.
    Refused = 1,
    /// The command line is wrong.
    Usage = 2,
    /// Not found, or unhealthy.
    NotFound = 3,
    /// No leader was reached in time.
    NotSent = 4,
    /// The outcome is unknown.
    Unknown = 5,
    /// Access was denied.
    Denied = 6,
    /// Damaged data, or a failed state machine.
    Damaged = 7,
    /// A write or a sync failed, or the server cannot listen.
    Io = 8,
    /// Another process holds the data directory.
    Locked = 9,
    /// The data belongs to another cluster, identity or program.
    Identity = 10,
    /// The data has an unknown format.
    TooNew = 11,
    /// Ended by a signal.
    Interrupted = 130,
}

impl Exit {
    /// All failure codes.
    const ALL: [Self; 12] = [
        Self::Refused,
        Self::Usage,
        Self::NotFound,
        Self::NotSent,
        Self::Unknown,
        Self::Denied,
        Self::Damaged,
        Self::Io,
        Self::Locked,
        Self::Identity,
        Self::TooNew,
        Self::Interrupted,
    ];

    /// Returns the exit code with this number, if the program uses it.
    pub fn of_code(code: u64) -> Option<Self> {
        Self::ALL.into_iter().find(|exit| u64::from(exit.code()) == code)
    }

    /// Returns the exit code for a failed client request. A read without an answer in time counts
    /// as not sent, because it changed nothing.
    pub(crate) fn of_request(error: &ClientError, is_read: bool) -> Self {
        match (error.outcome, &error.reason) {
            (Outcome::NotApplied | Outcome::NotSent, Some(Reason::Denied { .. })) => Self::Denied,
            (_, reason) if is_read && reason.as_ref().is_none_or(Reason::retryable) => {
                Self::NotSent
            }
            (Outcome::NotApplied, Some(Reason::NotMember { .. })) => Self::NotFound,
            // Scripts repeat a command that was not sent, which does not help at a wrong address.
            (Outcome::NotSent, Some(Reason::OtherStateMachine { .. } | Reason::Invalid(_)))
            | (Outcome::NotApplied, _) => Self::Refused,
            (Outcome::NotSent, _) => Self::NotSent,
            (Outcome::Unknown | Outcome::Applied, _) => Self::Unknown,
        }
    }

    /// Returns the exit code for a server that could not start, or had to stop.
    #[warn(clippy::wildcard_enum_match_arm)]
    pub(crate) const fn of_server(class: FailureClass) -> Self {
        match class {
            // A restart would fail in the same way.
            FailureClass::Damaged | FailureClass::StateMachine => Self::Damaged,
            FailureClass::JoinToken => Self::Denied,
            FailureClass::Disk
            | FailureClass::Directory
            | FailureClass::SecretFile
            | FailureClass::Address(_) => Self::Io,
            FailureClass::Locked => Self::Locked,
            FailureClass::NotFound => Self::NotFound,
            FailureClass::Refused => Self::Refused,
            FailureClass::Identity
            | FailureClass::OtherStateMachine
            | FailureClass::OtherDatabase
            | FailureClass::OtherAddress
            | FailureClass::OtherSecret
            | FailureClass::InitialMembers => Self::Identity,
            FailureClass::TooOld | FailureClass::TooNew => Self::TooNew,
            FailureClass::Usage | FailureClass::Exposed => Self::Usage,
            _ => Self::Io,
        }
    }

    /// Returns the exit code for a data directory or log that cannot be read.
    pub(crate) const fn of_log(error: &OpenError) -> Self {
        match error {
            OpenError::Damaged { .. } => Self::Damaged,
            OpenError::Io { .. } | OpenError::NoSpace { .. } => Self::Io,
            OpenError::Locked { .. } => Self::Locked,
            OpenError::ForeignFiles { .. }
            | OpenError::OtherIdentity { .. }
            | OpenError::OtherStateMachine(_) => Self::Identity,
            OpenError::TooOld { .. } | OpenError::TooNew { .. } => Self::TooNew,
            OpenError::NotMember { .. } => Self::NotFound,
        }
    }

    /// Returns the number of the exit code, which the shell receives.
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// Returns the outcome of a failed request (such as not sent, or unknown) that belongs to this
    /// exit code, as a word for JSON.
    pub(crate) const fn outcome(self) -> &'static str {
        match self {
            Self::Refused | Self::Denied | Self::NotFound => "not_applied",
            Self::NotSent | Self::Usage => "nothing_sent",
            Self::Unknown | Self::Interrupted => "unknown",
            Self::Damaged | Self::Io | Self::Locked | Self::Identity | Self::TooNew => "failed",
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}
