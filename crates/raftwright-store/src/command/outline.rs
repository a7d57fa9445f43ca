//! Short descriptions of commands, made from their first bytes.

use std::borrow::Cow;

use bytes::Bytes;

use crate::command::codec::Reader;
use crate::command::compare::{Compare, Is, Test};
use crate::command::refusal::Refusal;
use crate::command::txn::{COMMAND_OPS_MAX, Op};
use crate::command::{Command, LEASE_FORMAT, MESSAGE_FORMAT, TXN_FORMAT, parse_single_put};
use crate::standby::STANDBY_FORMAT;

/// Describes a command: a message by its text, a transaction as `put KEY`, `del KEY`, `cas KEY`, or
/// `txn KEY` if it has other conditions, followed by ` ...` if it names more keys. The bytes of the
/// command may be cut off anywhere.
#[must_use]
pub fn outline(start: &Bytes) -> String {
    match start.split_first() {
        Some((&MESSAGE_FORMAT, message)) => decode_text(message),
        Some((&LEASE_FORMAT, _)) => {
            Command::decode(start).map_or_else(|_| "leases".into(), |command| command.to_string())
        }
        Some((&STANDBY_FORMAT, _)) => "standby".into(),
        _ => outline_transaction(start).unwrap_or_else(|| "txn".into()),
    }
}

/// Converts bytes to text, without a character that is cut off at the end.
fn decode_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end_matches(char::REPLACEMENT_CHARACTER).to_owned()
}

/// Returns the verb of a command as in its [`outline`], and the first key that it names. Only a transaction has
/// them.
#[must_use]
pub fn verb_and_key(command: &Bytes) -> Option<(&'static str, Cow<'_, [u8]>)> {
    if let Some((key, _)) = parse_single_put(command) {
        return Some(("put", key.into()));
    }
    let (verb, key, _) = first_key(command).ok()??;
    Some((verb, Vec::from(key).into()))
}

fn outline_transaction(start: &Bytes) -> Option<String> {
    let (verb, key, has_more) = first_key(start).ok()??;
    let verb = if is_cas(start).unwrap_or(false) { "cas" } else { verb };
    Some(format!("{verb} {}{}", decode_text(&key), if has_more { " ..." } else { "" }))
}

/// Returns the verb and the key of a transaction's first condition, or of its first operation if it has none, and
/// whether it names more keys.
fn first_key(start: &Bytes) -> Result<Option<(&'static str, Bytes, bool)>, Refusal> {
    let mut reader = Reader::of_format(start, TXN_FORMAT)?;
    let compares = reader.u32()?;
    if compares > 0 {
        return Ok(Some(("txn", reader.start_of_piece()?, compares > 1)));
    }
    let ops = reader.u32()?;
    // The numbers are the kinds that `Op::encode` and `Keys::encode` write.
    let (verb, is_one_key) = match (ops, reader.u8()?) {
        (0, _) | (_, 4) => return Ok(None),
        (_, 0 | 3) => ("put", true),
        (_, 1) => ("del", reader.u8()? == 0),
        (_, _) => ("get", reader.u8()? == 0),
    };
    Ok(Some((verb, reader.start_of_piece()?, ops > 1 || !is_one_key)))
}

/// Returns `true` if the transaction only sets a value, on condition that the key has a given value
/// or does not exist.
fn is_cas(start: &Bytes) -> Result<bool, Refusal> {
    let mut reader = Reader::of_format(start, TXN_FORMAT)?;
    let compares = reader.list(COMMAND_OPS_MAX, Compare::decode)?;
    let ops = reader.list(COMMAND_OPS_MAX, |from| Op::decode(from, 0))?;
    let ([Compare { key, test }], [Op::Put(changed, _)]) = (&*compares, &*ops) else {
        return Ok(false);
    };
    Ok(key == changed && matches!(test, Test::Exists(false) | Test::Value(Is::Equal, _)))
}
