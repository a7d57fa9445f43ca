//! `raft log result`: resolves the outcome of a write that failed with "outcome unknown".
//!
//! The query also settles the outcome: if the write has not been applied by then, it never will be.
//! The exit code is the one that the write would have had if its response had arrived: 0 for
//! applied, 1 for not applied, and 5 if the outcome is still unknown. If the query itself fails,
//! the outcome remains unknown.

use clap::Args;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{RequestName, RequestToken, WriteResult};
use serde_json::{Value, json};

use crate::client::{self, ClientArgs, ClientConfig};
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output;
use crate::values::named;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ResultArgs {
    /// Request ID from the "outcome unknown" error, including its secret: SESSION/REQUEST/SECRET
    #[arg(value_parser = named("REQUEST", |text| text.parse::<RequestToken>().map_err(|why| why.to_string())))]
    request: RequestToken,
    #[command(flatten)]
    client: ClientArgs,
}

impl ResultArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = &self.client.load(context)?;
        let output = &context.output;
        let token = self.request;
        let request = token.name;
        let client = config
            .client_without_notices()
            .map_err(|problem| problem.with_unknown_outcome(token))?;
        let answer = raftwright::block_on(client.result(&token).with_servers())
            .map_err(|error| outcome_unknown_problem(config, token, &error))?;
        let (write_result, served) = answer;
        client::note_forwarded(&served, output);
        output.write_line(
            &describe_write_result(request, &write_result),
            write_result_object(request, &write_result),
        )?;
        write_result_problem(&write_result).map_or(Ok(()), Err)
    }
}

/// Returns the error for a failed query. Whatever the reason for the failure, the outcome of the
/// original write remains unknown.
fn outcome_unknown_problem(
    config: &ClientConfig,
    request: RequestToken,
    error: &ClientError,
) -> Problem {
    config.problem(error, READ).with_unknown_outcome(request)
}

fn describe_write_result(request: RequestName, write_result: &WriteResult) -> String {
    match write_result {
        WriteResult::Applied { at, .. } => {
            format!("{request} was applied at index {}, term {}", at.index, at.term)
        }
        WriteResult::Withdrawn { at } => {
            format!("{request} was not applied and never will be (decided at index {})", at.index)
        }
        WriteResult::Forgotten => {
            format!("{request} may have been applied, but its response is no longer stored")
        }
        WriteResult::Expired => format!(
            "{request} may have been applied, but its session {} no longer exists",
            request.session
        ),
    }
}

/// Returns the error for a write that was not applied or whose outcome remains unknown. Returns
/// `None` if the write was applied.
fn write_result_problem(write_result: &WriteResult) -> Option<Problem> {
    let (exit, what, hint) = match write_result {
        WriteResult::Applied { .. } => return None,
        WriteResult::Withdrawn { .. } => {
            (Exit::Rejected, "not applied", "send it again as a new request")
        }
        WriteResult::Forgotten => (
            Exit::Unknown,
            "outcome unknown: the response was discarded because the client no longer needed it",
            "before you retry, read the data to check whether the write took effect",
        ),
        WriteResult::Expired => (
            Exit::Unknown,
            "outcome unknown: the session was closed or has expired",
            "before you retry, read the data to check whether the write took effect",
        ),
    };
    Some(Problem::new(exit, what).hint(hint))
}

fn write_result_object(request: RequestName, write_result: &WriteResult) -> Value {
    let (outcome, at) = match write_result {
        WriteResult::Applied { at, .. } => ("applied", Some(at)),
        WriteResult::Withdrawn { at } => ("never_applied", Some(at)),
        WriteResult::Forgotten => ("forgotten", None),
        WriteResult::Expired => ("session_gone", None),
    };
    let (index, term) = at.map(|at| (at.index.0, at.term.0)).unzip();
    let mut object =
        json!({ "request": request.to_string(), "outcome": outcome, "index": index, "term": term });
    if let WriteResult::Applied { response, .. } = write_result {
        output::insert_text_and_base64("response", response, &mut object);
    }
    object
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftwright_protocol::Outcome;
    use raftwright_protocol::{Index, LogId, Reason};

    use super::*;

    const NAME: RequestName = RequestName { session: 17, sequence: 1 };

    #[test]
    fn each_outcome_has_a_message_and_an_exit_code() {
        let at = LogId::new(21, 3);
        let cases = [
            (
                WriteResult::Applied { at, response: Bytes::from_static(b"3") },
                "17/1 was applied at index 21, term 3",
                0,
            ),
            (
                WriteResult::Withdrawn { at },
                "17/1 was not applied and never will be (decided at index 21)",
                1,
            ),
            (
                WriteResult::Forgotten,
                "17/1 may have been applied, but its response is no longer stored",
                5,
            ),
            (
                WriteResult::Expired,
                "17/1 may have been applied, but its session 17 no longer exists",
                5,
            ),
        ];
        for (write_result, words, code) in cases {
            assert_eq!(describe_write_result(NAME, &write_result), words);
            assert_eq!(
                write_result_problem(&write_result).map_or(0, |problem| problem.exit.code()),
                code,
                "{write_result:?}"
            );
        }
        let applied = write_result_object(
            NAME,
            &WriteResult::Applied { at, response: Bytes::from_static(b"3") },
        );
        assert_eq!((&applied["request"], &applied["outcome"]), (&"17/1".into(), &"applied".into()));
        assert_eq!((&applied["index"], &applied["response"]), (&21.into(), &"3".into()));
        assert_eq!(write_result_object(NAME, &WriteResult::Expired)["index"], Value::Null);
    }

    #[test]
    fn a_failed_query_leaves_the_outcome_unknown() {
        let config =
            ClientConfig::without_credentials(vec![":9990".parse().expect("an address")], None);
        let reasons = [
            None,
            Some(Reason::NoLeader),
            Some(Reason::Removed { at: Index(7) }),
            Some(Reason::DiskFull),
            Some(Reason::NotMember { address: ":9990".into() }),
            Some(Reason::Invalid("no session of that number has been opened yet".into())),
        ];
        for reason in reasons {
            for outcome in [Outcome::NotApplied, Outcome::NotSent, Outcome::Unknown] {
                let error = ClientError::new(outcome, reason.clone(), "it failed");
                let problem = outcome_unknown_problem(
                    &config,
                    RequestToken { name: NAME, secret: 0 },
                    &error,
                );
                assert_eq!(problem.exit, Exit::Unknown, "{error:?}");
                let json = &problem.object()["error"];
                assert_eq!(
                    (&json["outcome"], &json["request"]),
                    (&"unknown".into(), &"17/1".into())
                );
            }
        }
    }
}
