//! `raft log result`: shows the outcome of a write for which it was unknown.
//!
//! The query also decides the outcome: a write that is not applied by then never will be. The exit
//! code is that of the write, as if its answer had arrived: 0 applied, 1 not applied, 5 still
//! unknown. If the query itself is refused, the outcome stays unknown.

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
    /// Request id from the "outcome unknown" error, with its secret: SESSION/REQUEST/SECRET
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
        let answer = client
            .result(&token)
            .wait()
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

/// Describes a failed query for the outcome of a write. That outcome stays unknown, for whatever
/// reason the query failed.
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
            format!("{request} may have been applied, and its answer is no longer stored")
        }
        WriteResult::Expired => format!(
            "{request} may have been applied, and its session {} no longer exists",
            request.session
        ),
    }
}

/// Returns the error for a write that was not applied, or whose outcome stays unknown; `None` if it
/// was applied.
fn write_result_problem(write_result: &WriteResult) -> Option<Problem> {
    let (exit, what, hint) = match write_result {
        WriteResult::Applied { .. } => return None,
        WriteResult::Withdrawn { .. } => {
            (Exit::Refused, "not applied", "send it again as a new request")
        }
        WriteResult::Forgotten => (
            Exit::Unknown,
            "outcome unknown: the answer was deleted, because the client no longer needed it",
            "read the state, to see if the write is there, before you repeat it",
        ),
        WriteResult::Expired => (
            Exit::Unknown,
            "outcome unknown: its session was closed, or expired",
            "read the state, to see if the write is there, before you repeat it",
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
    fn each_fate_in_words_and_as_an_exit_code() {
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
                "17/1 may have been applied, and its answer is no longer stored",
                5,
            ),
            (
                WriteResult::Expired,
                "17/1 may have been applied, and its session 17 no longer exists",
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
    fn a_refused_question_says_nothing_of_the_write() {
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
                let told = &problem.object()["error"];
                assert_eq!(
                    (&told["outcome"], &told["request"]),
                    (&"unknown".into(), &"17/1".into())
                );
            }
        }
    }
}
