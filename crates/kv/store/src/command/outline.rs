//! One-line summaries of encoded commands. A summary can be built from just the first bytes of a
//! command.

use bytes::Bytes;

use crate::command::codec::Reader;
use crate::command::compare::{Compare, CompareOp, Test};
use crate::command::rejection::StoreRejection;
use crate::command::txn::{COMMAND_OPS_MAX, TxnOp};
use crate::command::{
    COMPACT_FORMAT, Command, LEASE_FORMAT, MESSAGE_FORMAT, PUT_BACK_FORMAT, REVERT_FORMAT,
    TIMER_FORMAT, TXN_FORMAT,
};

/// Returns a short description of a command. `start` may be truncated at any position.
///
/// A message is described by its text. A transaction is described as `put KEY`, `del KEY`,
/// `get KEY` or `cas KEY`, or as `txn KEY` if it has other conditions. ` ...` is appended if the
/// transaction refers to more keys.
#[must_use]
pub fn outline(start: &Bytes) -> String {
    match start.split_first() {
        Some((&MESSAGE_FORMAT, message)) => decode_text(message),
        Some((&(LEASE_FORMAT | TIMER_FORMAT | COMPACT_FORMAT | REVERT_FORMAT), _)) => {
            match Command::decode(start) {
                Ok(command) => command.to_string(),
                Err(_) => "leases".into(),
            }
        }
        _ => outline_transaction(start).unwrap_or_else(|| "txn".into()),
    }
}

/// Converts bytes to text, dropping a truncated UTF-8 character at the end.
fn decode_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end_matches(char::REPLACEMENT_CHARACTER).to_owned()
}

fn outline_transaction(start: &Bytes) -> Option<String> {
    let Ok(Some((verb, key, has_more))) = first_key(start) else { return None };
    // `start` may be cut off, and the verb is only a label for statistics.
    let verb = if is_cas(start).unwrap_or(false) { "cas" } else { verb };
    Some(format!("{verb} {}{}", decode_text(&key), if has_more { " ..." } else { "" }))
}

/// Returns the verb of a transaction, its first key, and whether it refers to more keys. The key
/// comes from the first compare, or from the first operation if there are no compares.
fn first_key(start: &Bytes) -> Result<Option<(&'static str, Bytes, bool)>, StoreRejection> {
    let format = start.first().copied().filter(|it| *it == PUT_BACK_FORMAT).unwrap_or(TXN_FORMAT);
    let mut reader = Reader::of_format(start, format)?;
    if format == PUT_BACK_FORMAT {
        reader.u64()?;
    }
    let compares = reader.u32()?;
    if compares > 0 {
        return Ok(Some(("txn", reader.start_of_piece()?, compares > 1)));
    }
    let ops = reader.u32()?;
    // These numbers are the tags that `TxnOp::encode` and `Keys::encode` write.
    let (verb, is_one_key) = match (ops, reader.u8()?) {
        (0, _) | (_, 4) => return Ok(None),
        (_, 0 | 3) => ("put", true),
        (_, 1) => ("del", reader.u8()? == 0),
        (_, _) => ("get", reader.u8()? == 0),
    };
    Ok(Some((verb, reader.start_of_piece()?, ops > 1 || !is_one_key)))
}

/// Returns `true` if the transaction is a compare-and-swap: a single put, on the condition that the
/// same key has a given value or does not exist.
fn is_cas(start: &Bytes) -> Result<bool, StoreRejection> {
    let mut reader = Reader::of_format(start, TXN_FORMAT)?;
    let compares = reader.list(COMMAND_OPS_MAX, Compare::decode)?;
    let ops = reader.list(COMMAND_OPS_MAX, |from| TxnOp::decode(from, 0))?;
    let ([Compare { key, test }], [TxnOp::Put(changed, _)]) = (&*compares, &*ops) else {
        return Ok(false);
    };
    Ok(key == changed && matches!(test, Test::Exists(false) | Test::Value(CompareOp::Equal, _)))
}
