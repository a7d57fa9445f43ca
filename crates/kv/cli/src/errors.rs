//! The error type of all commands. A [`Problem`] says what failed and why, suggests what to do
//! next, and carries the exit code:
//!
//! ```text
//! error: member :9993 not found
//! hint: the members are :9990,:9991,:9992
//! ```

mod hints;

use std::io;

use raftwright::Failure;
use raftwright_log::OpenError;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Address, Outcome, Reason, RequestToken};
use serde_json::{Value, json};

use crate::exit::Exit;
use crate::route::Route;

pub(crate) use hints::{
    OTHER_STATE_MACHINE_HINT, UNKNOWN_FORMAT_HINT, WRONG_ENDPOINT_HINT, add_command, how_to_join,
    init_or_join, other_program, replace_command, resync_command,
};

/// An error to report to the user: a message, an optional hint and an exit code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}")]
pub struct Problem {
    /// The exit code of the process.
    pub exit: Exit,
    /// What failed and why, on one line.
    pub what: String,
    /// What the user should do next, as a command if possible.
    pub hint: Option<String>,
    /// The `outcome` field of the JSON output, which tells scripts whether the request was applied.
    /// `None` for a failed check.
    outcome: Option<&'static str>,
    /// The request ID to pass to `raft log result`, if the outcome is unknown.
    request: Option<String>,
}

impl Problem {
    /// Creates an error without a hint.
    pub fn new(exit: Exit, what: impl Into<String>) -> Self {
        Self { exit, what: what.into(), hint: None, outcome: Some(exit.outcome()), request: None }
    }

    /// Creates the error for a check, such as `raft status`, that found a problem. The error has no
    /// outcome, because a check changes nothing.
    pub fn failed_check(exit: Exit, what: impl Into<String>) -> Self {
        Self { outcome: None, ..Self::new(exit, what) }
    }

    /// Creates the error for an invalid command line.
    pub fn usage(what: impl Into<String>) -> Self {
        Self::new(Exit::Usage, what)
    }

    /// Sets the hint, replacing any previous hint.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Replaces the message, and keeps the hint and the exit code.
    #[must_use]
    pub(crate) fn with_description(self, what: String) -> Self {
        Self { what, ..self }
    }

    /// Adapts the error from a failed attempt to look up the outcome of a write. The new error
    /// reports that the write's outcome is still unknown.
    #[must_use]
    pub(crate) fn with_unknown_outcome(self, request: RequestToken) -> Self {
        Self {
            exit: Exit::Unknown,
            what: format!("the outcome of {request} is still unknown: {}", self.what),
            hint: self.hint,
            outcome: Some(Exit::Unknown.outcome()),
            request: Some(request.to_string()),
        }
    }

    /// Creates the error for a failed client request.
    ///
    /// `action` is a past participle that completes the sentence "the request may have been ...",
    /// such as `"appended"`. Pass [`READ`] for a read. `endpoints` is the comma-separated list of
    /// servers that were contacted.
    pub fn of_request(error: &ClientError, action: &str, endpoints: &str, route: &Route) -> Self {
        let is_read = action == READ;
        let is_denied = matches!(error.reason, Some(Reason::Denied { .. }));
        let cause = format!("{}{}", if is_denied { "access denied: " } else { "" }, error.what);
        // A read changes nothing, so there is no outcome to report.
        let what = if is_read { cause } else { format!("{}: {cause}", error.outcome) };
        let hint = match (error.outcome, &error.reason) {
            (Outcome::Unknown, _) if !is_read => match &error.request {
                Some(request) => format!(
                    "it may have been {action}, or may still be; to find out, run: raft log \
                     result {request} {}",
                    route.endpoints_option(endpoints)
                ),
                None => {
                    format!("it may have been {action}, or may still be; check before you retry")
                }
            },
            // Only the attempt to connect rejects a request before it is sent.
            (Outcome::NotSent, Some(Reason::Invalid(_))) => WRONG_ENDPOINT_HINT.into(),
            (_, None) => hints::hint_without_response(endpoints, route),
            (_, Some(reason)) => hints::hint_after_rejection(reason, action, endpoints, route),
        };
        let request = error.request.as_ref().map(ToString::to_string);
        let problem = Self::new(Exit::of_request(error, is_read), what).hint(hint);
        Self { request, ..problem }
    }

    /// Creates the error for a server at `address` that failed to start or had to stop. `others`
    /// are the other members listed on its command line.
    pub fn of_server(
        failure: &Failure,
        address: &Address,
        others: &[Address],
        route: &Route,
    ) -> Self {
        let Failure { class, what, .. } = failure;
        let hint = hints::hint_after_server_failure(*class, address, others, route);
        Self::new(Exit::of_server(*class), what).hint(hint)
    }

    /// Creates the error for a thread that could not be spawned.
    pub fn of_thread(error: &io::Error) -> Self {
        Self::new(Exit::Io, format!("cannot start a thread: {error}"))
    }

    /// Creates the error for a data directory or log that cannot be opened.
    pub(crate) fn of_log(error: &OpenError) -> Self {
        Self::new(Exit::of_log(error), error.to_string()).hint(hints::hint_unreadable_dir(error))
    }

    /// Returns the error message as a JSON object.
    pub fn object(&self) -> Value {
        json!({
            "error": {
                "what": self.what,
                "hint": self.hint,
                "outcome": self.outcome,
                "request": self.request,
                "exit": self.exit.code(),
            },
        })
    }
}

/// The `action` to pass to [`Problem::of_request`] for a read, which has no effect.
pub const READ: &str = "read";
