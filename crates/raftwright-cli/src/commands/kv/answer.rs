//! Answers of the map, and the errors that they mean.

use bytes::Bytes;
use raftwright_store::{Answer, Keys, Range, Refusal};

use super::records::format_bytes;
use crate::errors::Problem;
use crate::exit::Exit;

/// Decodes an answer of the built-in state machine. Returns a refusal as an error.
pub(super) fn decode_answer(response: &Bytes) -> Result<Answer, Problem> {
    match Answer::decode(response) {
        Ok(Answer::Refused(refusal)) => Err(refusal_problem(refusal)),
        Ok(answer) => Ok(answer),
        Err(error) => Err(unexpected_answer_problem(&error.to_string())),
    }
}

pub(super) fn unexpected_answer_problem(why: &str) -> Problem {
    let what = format!("unexpected answer from the server: {why}");
    Problem::new(Exit::Refused, what).hint("use the same program version as the servers")
}

/// Describes a request that the map refused, after which nothing has changed. A revision that is
/// compacted, or in the future, counts as not found.
pub(super) fn refusal_problem(refusal: Refusal) -> Problem {
    let (exit, hint) = match refusal {
        Refusal::Compacted { .. } => (
            Exit::NotFound,
            "older revisions were compacted, or the cluster was restored: read the keys again",
        ),
        Refusal::Future { .. } => (Exit::NotFound, "to read the newest revision, omit --rev"),
        Refusal::Standby => (
            Exit::Refused,
            "nothing was changed; use its source, or promote it: raft standby cutover",
        ),
        Refusal::Fenced => (
            Exit::Refused,
            "nothing was changed; see raft standby fence -h, and raft standby cutover -h",
        ),
        Refusal::Unreadable => (Exit::Damaged, "ask another member, and see the log of this one"),
        _ => (Exit::Refused, "nothing was changed; for the syntax: raft txn -h"),
    };
    Problem::new(exit, refusal.to_string()).hint(hint)
}

pub(super) fn no_such_key_problem(range: &Range) -> Problem {
    let what = match &range.keys {
        Keys::One(key) => format!("there is no key {}", format_bytes(key)),
        Keys::From(first) if first.is_empty() => "there are no keys".into(),
        Keys::Between(first, _) | Keys::From(first) => {
            format!("there is no key that begins with {}", format_bytes(first))
        }
    };
    let then = if range.revision == 0 { String::new() } else { format!(" at {}", range.revision) };
    Problem::new(Exit::NotFound, what + &then).hint("raft get '' --prefix shows all keys")
}
