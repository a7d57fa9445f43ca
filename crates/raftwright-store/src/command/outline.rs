//! Short descriptions of commands, made from their first bytes.

use bytes::Bytes;

use crate::command::codec::Reader;
use crate::command::compare::{Compare, Is, Test};
use crate::command::refusal::Refusal;
use crate::command::txn::{COMMAND_OPS_MAX, Op};
use crate::command::{Command, LEASE_FORMAT, MESSAGE_FORMAT, TXN_FORMAT};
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
        _ => outline_transaction(start).unwrap_or_else(|_| "txn".into()),
    }
}

/// Converts bytes to text, without a character that is cut off at the end.
fn decode_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end_matches(char::REPLACEMENT_CHARACTER).to_owned()
}

/// Describes a transaction by its first condition, or by its first operation if it has none.
fn outline_transaction(start: &Bytes) -> Result<String, Refusal> {
    let mut reader = Reader::of_format(start, TXN_FORMAT)?;
    let compares = reader.u32()?;
    if compares > 0 {
        let key = decode_text(&reader.start_of_piece()?);
        let is_cas = is_cas(start).unwrap_or(false);
        return Ok(match (is_cas, compares) {
            (true, _) => format!("cas {key}"),
            (false, 1) => format!("txn {key}"),
            (false, _) => format!("txn {key} ..."),
        });
    }
    let ops = reader.u32()?;
    let (verb, is_one_key) = match (ops, reader.u8()?) {
        (0, _) => return Ok("txn".into()),
        (_, 0 | 3) => ("put", true),
        (_, 4) => return Ok("txn".into()),
        (_, 1) => ("del", reader.u8()? == 0),
        (_, _) => ("get", reader.u8()? == 0),
    };
    let key = decode_text(&reader.start_of_piece()?);
    Ok(format!("{verb} {key}{}", if ops == 1 && is_one_key { "" } else { " ..." }))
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
