//! `raft put` and `raft del`. Each of these commands sends one transaction to the key-value store.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use raftwright::client::Written;
use raftwright_store::{Command, Done, Keys, Range, StoreAnswer, Txn};
use serde_json::{Value, json};

use super::answer::{no_such_key_problem, rejection_problem, unexpected_answer_problem};
use super::records::{format_bytes, key_or_prefix, nonempty_key};
use crate::client::{self, ClientArgs, ClientConfig};
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::input::InputSource;
use crate::output::Printer;
use crate::output::text::format_count;

/// The result of a transaction that was applied.
struct TxnOutcome {
    revision: u64,
    /// Whether all conditions were true.
    succeeded: bool,
    /// The result of each operation that ran.
    done: Vec<Done>,
    written: Written,
}

impl TxnOutcome {
    /// Adds the revision, the log position and the servers involved to the JSON object `fields`.
    fn object(&self, mut fields: Value) -> Value {
        fields["revision"] = self.revision.into();
        fields["index"] = self.written.at.index.0.into();
        fields["term"] = self.written.at.term.0.into();
        client::with_servers(&self.written.served, fields)
    }
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct PutArgs {
    /// Key to set
    key: OsString,
    /// New value (- reads standard input)
    #[arg(allow_hyphen_values = true, required_unless_present = "file", conflicts_with = "file")]
    value: Option<OsString>,
    /// Read the value from a file, byte for byte (- reads standard input)
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Compare-and-swap: write only if the current value is OLD. Exit code 1 if the value differs,
    /// 3 if the key does not exist
    #[arg(long, value_name = "OLD", allow_hyphen_values = true)]
    if_value: Option<OsString>,
    #[command(flatten)]
    client: ClientArgs,
}

impl PutArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let key = nonempty_key(self.key)?;
        let config = &self.client.load(context)?;
        let output = &context.output;
        let value = InputSource::of("VALUE", self.value, self.file).load("value")?;
        let txn = match self.if_value {
            Some(old) => Txn::cas(key.clone(), Some(old.into_vec().into()), value),
            None => Txn::put(key.clone(), value),
        };
        let outcome = submit_transaction(config, txn, "put", output)?;
        if !outcome.succeeded {
            return Err(failed_comparison_problem(key, &outcome));
        }
        output
            .write_line(&format!("put at revision {}", outcome.revision), outcome.object(json!({})))
    }
}

/// Returns the error for a put whose `--if-value` did not match. In that case the transaction has
/// read the current value, which the hint shows.
fn failed_comparison_problem(key: Bytes, outcome: &TxnOutcome) -> Problem {
    let Some(Done::Got(found)) = outcome.done.first() else {
        return undecodable_answer_problem("the current value is missing");
    };
    let Some(record) = found.records.first() else {
        return no_such_key_problem(&Range::of(Keys::One(key)));
    };
    let value = format_bytes(record.value());
    let since = record.mod_revision();
    Problem::new(Exit::Rejected, format!("{} has a different value", format_bytes(&key)))
        .hint(format!("nothing was changed; the current value is {value}, set at revision {since}"))
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct DelArgs {
    /// Key to delete
    key: OsString,
    /// Delete all keys that begin with KEY
    #[arg(long)]
    prefix: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl DelArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let keys = key_or_prefix(self.key, self.prefix)?;
        let config = &self.client.load(context)?;
        let output = &context.output;
        let outcome = submit_transaction(config, Txn::delete(keys.clone()), "deleted", output)?;
        let Some(Done::Deleted(count)) = outcome.done.first().cloned() else {
            return Err(undecodable_answer_problem("the number of deleted keys is missing"));
        };
        if count == 0 {
            return Err(no_such_key_problem(&Range::of(keys)));
        }
        let text =
            format!("deleted {} at revision {}", format_count(count, "key"), outcome.revision);
        output.write_line(&text, outcome.object(json!({ "deleted": count })))
    }
}

/// Sends a transaction and waits for its result. If the outcome is unknown, `action` completes the
/// hint "it may have been ...".
fn submit_transaction(
    config: &ClientConfig,
    txn: Txn,
    action: &str,
    output: &Printer,
) -> Result<TxnOutcome, Problem> {
    let client = config.store_client(output)?;
    client::exit_on_interrupt("interrupted: the change may have been applied", output)?;
    let written = config.wait(client.write(Command::Txn(txn).encode()), action)?;
    client::note_forwarded(&written.served, output);
    decode_transaction_outcome(written)
}

fn decode_transaction_outcome(written: Written) -> Result<TxnOutcome, Problem> {
    match StoreAnswer::decode(&written.response) {
        Ok(StoreAnswer::Txn { revision, succeeded, done }) => {
            Ok(TxnOutcome { revision, succeeded, done, written })
        }
        Ok(StoreAnswer::Rejected(rejection)) => Err(rejection_problem(rejection)),
        Ok(_) => Err(undecodable_answer_problem("not a transaction result")),
        Err(error) => Err(undecodable_answer_problem(&error.to_string())),
    }
}

/// Returns the error for a write whose response cannot be decoded. The log entry was applied, but
/// its effect is unknown.
fn undecodable_answer_problem(why: &str) -> Problem {
    let hint = "the change may have been applied; check before you retry, using the same version \
                as the servers";
    Problem::new(Exit::Unknown, unexpected_answer_problem(why).what).hint(hint)
}

#[cfg(test)]
mod tests {
    use raftwright_protocol::fill;

    use super::*;

    #[test]
    fn an_undecodable_response_means_an_unknown_outcome() {
        let exit = |response: Vec<u8>| {
            let written = fill!(Written { response: response.into() });
            decode_transaction_outcome(written)
                .map(|outcome| outcome.revision)
                .map_err(|problem| problem.exit)
        };
        let done = StoreAnswer::Txn { revision: 3, succeeded: true, done: vec![Done::Put] };
        assert_eq!(exit(done.encode().into()), Ok(3));
        let rejected =
            StoreAnswer::Rejected(raftwright_store::StoreRejection::Compacted { oldest: 2 });
        assert_eq!(exit(rejected.encode().into()), Err(Exit::NotFound));
        for strange in [vec![], vec![0xff; 9]] {
            assert_eq!(exit(strange), Err(Exit::Unknown));
        }
    }
}
