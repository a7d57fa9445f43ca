//! The exit codes of `raft`. Scripts depend on them, so they must never change.

use std::process::ExitCode;

use raftwright::FailureClass;
use raftwright_log::OpenError;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Outcome, Reason};

/// The exit codes for failures. Success is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::TryFrom)]
#[try_from(repr)]
#[repr(u8)]
pub enum Exit {
    /// The request was rejected and was definitely not applied.
    Rejected = 1,
    /// The command line is invalid.
    Usage = 2,
    /// Something was not found, or a health check failed.
    NotFound = 3,
    /// No leader was reached before the timeout, so nothing was sent.
    NotSent = 4,
    /// The request may or may not have been applied.
    Unknown = 5,
    /// Access was denied.
    Denied = 6,
    /// The data is corrupt, or the state machine failed.
    Corrupt = 7,
    /// A write or an fsync failed, the server cannot listen on its address, or a thread panicked.
    Io = 8,
    /// Another process has locked the data directory.
    Locked = 9,
    /// The data belongs to a different cluster, member or application.
    Identity = 10,
    /// The data is in a format that this version cannot read.
    UnknownFormat = 11,
    /// A salvage has created a usable data directory, but could not save all data.
    DataLost = 12,
    /// The command was interrupted by a signal.
    Interrupted = 130,
}

impl Exit {
    /// Returns the variant for a numeric exit code, or `None` if no failure has that code.
    pub fn of_code(code: u64) -> Option<Self> {
        Self::try_from(u8::try_from(code).ok()?).ok()
    }

    /// Returns the exit code for a failed client request. A read that timed out counts as not sent,
    /// because it changed nothing.
    pub(crate) fn of_request(error: &ClientError, is_read: bool) -> Self {
        match (error.outcome, &error.reason) {
            (Outcome::NotApplied | Outcome::NotSent, Some(Reason::Denied { .. })) => Self::Denied,
            (_, reason) if is_read && reason.as_ref().is_none_or(Reason::retryable) => {
                Self::NotSent
            }
            (Outcome::NotApplied, Some(Reason::NotMember { .. })) => Self::NotFound,
            // Scripts retry after `NotSent`, but retrying does not help if the endpoint is the
            // wrong kind of server.
            (Outcome::NotSent, Some(Reason::OtherStateMachine { .. } | Reason::Invalid(_)))
            | (Outcome::NotApplied, _) => Self::Rejected,
            (Outcome::NotSent, _) => Self::NotSent,
            (Outcome::Unknown | Outcome::Applied, _) => Self::Unknown,
        }
    }

    /// Returns the exit code for a server that could not start, or had to stop.
    #[warn(clippy::wildcard_enum_match_arm)]
    pub(crate) const fn of_server(class: FailureClass) -> Self {
        match class {
            // A restart would fail in the same way.
            FailureClass::Corrupt | FailureClass::StateMachine => Self::Corrupt,
            FailureClass::JoinToken => Self::Denied,
            FailureClass::Disk
            | FailureClass::Directory
            | FailureClass::SecretFile
            | FailureClass::Panicked
            | FailureClass::Address(_) => Self::Io,
            FailureClass::Locked => Self::Locked,
            FailureClass::NotFound => Self::NotFound,
            FailureClass::Rejected | FailureClass::NotMember => Self::Rejected,
            FailureClass::Identity
            | FailureClass::UnfinishedRestore
            | FailureClass::OtherStateMachine
            | FailureClass::OtherDatabase
            | FailureClass::OtherSecret => Self::Identity,
            FailureClass::UnknownFormat => Self::UnknownFormat,
            FailureClass::Usage | FailureClass::Exposed => Self::Usage,
            _ => Self::Io,
        }
    }

    /// Returns the exit code for a data directory or log that cannot be read.
    pub(crate) const fn of_log(error: &OpenError) -> Self {
        match error {
            OpenError::Corrupt { .. } => Self::Corrupt,
            OpenError::Io { .. } | OpenError::NoSpace { .. } => Self::Io,
            OpenError::Locked { .. } => Self::Locked,
            OpenError::ForeignFiles { .. }
            | OpenError::OtherIdentity { .. }
            | OpenError::OtherStateMachine(_) => Self::Identity,
            OpenError::UnknownFormat { .. } | OpenError::OldMarker { .. } => Self::UnknownFormat,
            OpenError::NotMember { .. } => Self::NotFound,
        }
    }

    /// Returns the numeric exit code.
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// Returns the value of the JSON field `outcome` for this exit code.
    pub(crate) const fn outcome(self) -> &'static str {
        match self {
            Self::Rejected | Self::Denied | Self::NotFound => "not_applied",
            Self::NotSent | Self::Usage => "nothing_sent",
            Self::Unknown | Self::Interrupted => "unknown",
            Self::DataLost => "applied",
            Self::Corrupt | Self::Io | Self::Locked | Self::Identity | Self::UnknownFormat => {
                "failed"
            }
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}
