//! Error messages for people: the failure, its cause, and the next step.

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
    OTHER_STATE_MACHINE_HINT, TOO_OLD_HINT, accept_loss_command, add_command, how_to_join,
    init_or_join, other_program, replace_command, resync_command, update_command,
};

/// An error message of the program: the failure, a hint for the user, and the exit code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}")]
pub struct Problem {
    /// Exit code of the program.
    pub exit: Exit,
    /// Failure and its cause, in one line.
    pub what: String,
    /// Next step for the user, as a command where there is one.
    pub hint: Option<String>,
    /// Outcome of the request for scripts, if there was a request.
    outcome: Option<&'static str>,
    /// Identifier of the request for `raft log result`, if its outcome is unknown.
    request: Option<String>,
}

impl Problem {
    /// Creates an error without a hint.
    pub fn new(exit: Exit, what: impl Into<String>) -> Self {
        Self { exit, what: what.into(), hint: None, outcome: Some(exit.outcome()), request: None }
    }

    /// Creates the error for a check that found a problem, such as `raft status`. It has no request
    /// outcome, because nothing was changed.
    pub fn failed_check(exit: Exit, what: impl Into<String>) -> Self {
        Self { outcome: None, ..Self::new(exit, what) }
    }

    /// Creates the error for a wrong command line.
    pub fn usage(what: impl Into<String>) -> Self {
        Self::new(Exit::Usage, what)
    }

    /// Adds the next step for the user.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Replaces the description of the failure in an error message.
    #[must_use]
    pub(crate) fn with_description(self, what: String) -> Self {
        Self { what, ..self }
    }

    /// Turns a failed query for the outcome of a write into a problem: that outcome is still
    /// unknown.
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

    /// Describes a failed client request. `action` is its effect, as in "it may have been
    /// `appended`", or [`READ`]; `endpoints` are the servers that were asked.
    pub fn of_request(error: &ClientError, action: &str, endpoints: &str, route: &Route) -> Self {
        let is_read = action == READ;
        // A read changes nothing, so its outcome does not matter.
        let is_denied = matches!(error.reason, Some(Reason::Denied { .. }));
        let cause = format!("{}{}", if is_denied { "access denied: " } else { "" }, error.what);
        let what = if is_read { cause } else { format!("{}: {cause}", error.outcome) };
        let hint = match (error.outcome, &error.reason) {
            (Outcome::Unknown, _) if !is_read => match &error.request {
                Some(request) => format!(
                    "it may have been {action}, now or later; to find out: raft log result \
                     {request} {}",
                    route.endpoints_option(endpoints)
                ),
                None => {
                    format!("it may have been {action}, now or later: look before you repeat it")
                }
            },
            (_, None) => hints::hint_without_leader(endpoints, route),
            (_, Some(reason)) => hints::hint_after_refusal(reason, action, endpoints, route),
        };
        let request = error.request.as_ref().map(ToString::to_string);
        let problem = Self::new(Exit::of_request(error, is_read), what).hint(hint);
        Self { request, ..problem }
    }

    /// Describes why the server at `address` could not start or had to stop. `others` are the
    /// cluster's other servers by its command line.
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

    /// Describes why a thread could not be started.
    pub fn of_thread(error: &io::Error) -> Self {
        Self::new(Exit::Io, format!("cannot start a thread: {error}"))
    }

    /// Describes a data directory or a log that cannot be read.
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

/// Action of a read, which changes nothing.
pub const READ: &str = "read";
