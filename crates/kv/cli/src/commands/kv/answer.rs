//! Decodes responses from the key-value store, and converts rejections into command-line errors.

use bytes::Bytes;
use raftwright_store::{Keys, Range, StoreAnswer, StoreRejection};

use super::records::format_bytes;
use crate::errors::Problem;
use crate::exit::Exit;

/// Decodes a response from the key-value store. A rejected request becomes an error.
pub(super) fn decode_answer(response: &Bytes) -> Result<StoreAnswer, Problem> {
    match StoreAnswer::decode(response) {
        Ok(StoreAnswer::Rejected(rejection)) => Err(rejection_problem(rejection)),
        Ok(answer) => Ok(answer),
        Err(error) => Err(unexpected_answer_problem(&error.to_string())),
    }
}

pub(super) fn unexpected_answer_problem(why: &str) -> Problem {
    let what = format!("unexpected response from the server: {why}");
    Problem::new(Exit::Rejected, what).hint("use the same version as the servers")
}

/// Returns the error for a request that the store rejected without changing anything. A compacted
/// or future revision gets the "not found" exit code.
pub(super) fn rejection_problem(rejection: StoreRejection) -> Problem {
    let (exit, hint) = match rejection {
        StoreRejection::Compacted { .. } => (
            Exit::NotFound,
            "older revisions were compacted, or the cluster was restored: read the keys again",
        ),
        StoreRejection::Future { .. } => {
            (Exit::NotFound, "to read the newest revision, omit --rev")
        }
        StoreRejection::Fenced => (Exit::Rejected, "nothing was changed; see raft member fence -h"),
        StoreRejection::Unreadable => {
            (Exit::Corrupt, "try another member, and check this member's log output")
        }
        _ => (Exit::Rejected, "nothing was changed; correct the request, then retry"),
    };
    Problem::new(exit, rejection.to_string()).hint(hint)
}

/// Returns the error for a key or prefix that matched no keys.
pub(super) fn no_such_key_problem(range: &Range) -> Problem {
    let what = match &range.keys {
        Keys::One(key) => format!("key not found: {}", format_bytes(key)),
        Keys::From(first) if first.is_empty() => "no keys found".into(),
        Keys::Between(first, _) | Keys::From(first) => {
            format!("no keys found with prefix {}", format_bytes(first))
        }
    };
    let at_revision = match range.revision {
        0 => String::new(),
        revision => format!(" (at revision {revision})"),
    };
    Problem::new(Exit::NotFound, what + &at_revision).hint("to list all keys: raft get '' --prefix")
}
