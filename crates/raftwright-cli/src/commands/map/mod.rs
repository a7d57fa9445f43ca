//! The replicated map: `raft put`, `get`, `del`, `cas`, `txn` and `watch`.

mod change;
mod get;
mod records;
mod script;
mod watch;

use std::path::PathBuf;

use bytes::Bytes;
pub(crate) use get::Get;
use raftwright_store::{Answer, Keys, Refusal};

use super::ask::Ask;
use super::input::InputSource;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;

/// Command for the map.
#[derive(Debug, PartialEq)]
pub(crate) enum MapJob {
    Put { key: Bytes, value: InputSource },
    Get(Get),
    Delete(Keys),
    Cas { key: Bytes, old: Bytes, new: InputSource },
    Txn(PathBuf),
    Watch { keys: Keys, from: Option<u64> },
}

pub(crate) fn run(ask: &Ask, job: MapJob, output: &Printer) -> Result<(), Problem> {
    match job {
        MapJob::Put { key, value } => change::put_key(ask, key, value.load("value")?, output),
        MapJob::Get(get) => get::run(ask, get, output),
        MapJob::Delete(keys) => change::delete_keys(ask, keys, output),
        MapJob::Cas { key, old, new } => {
            change::compare_and_swap(ask, key, old, new.load("value")?, output)
        }
        MapJob::Txn(path) => change::run_transaction(ask, &path, output),
        MapJob::Watch { keys, from } => watch::run(ask, &keys, from, output),
    }
}

/// Decodes an answer of the built-in state machine. Returns a refusal as an error.
fn decode_answer(response: &Bytes) -> Result<Answer, Problem> {
    match Answer::decode(response) {
        Ok(Answer::Refused(refusal)) => Err(refusal_problem(refusal)),
        Ok(answer) => Ok(answer),
        Err(error) => Err(unexpected_answer_problem(&error.to_string())),
    }
}

fn unexpected_answer_problem(why: &str) -> Problem {
    let what = format!("unexpected answer from the server: {why}");
    Problem::new(Exit::Refused, what).hint("use the same program version as the servers")
}

/// Describes a request that the map refused, after which nothing has changed. A revision that is
/// compacted, or in the future, counts as not found.
fn refusal_problem(refusal: Refusal) -> Problem {
    let (exit, hint) = match refusal {
        Refusal::Compacted { .. } => (
            Exit::NotFound,
            "older revisions were compacted, or the cluster was restored: read the keys again",
        ),
        Refusal::Future { .. } => (Exit::NotFound, "to read the newest revision, omit --rev"),
        _ => (Exit::Refused, "nothing was changed; for the syntax: raft txn -h"),
    };
    Problem::new(exit, refusal.to_string()).hint(hint)
}
