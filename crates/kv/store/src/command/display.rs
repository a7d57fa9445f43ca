//! Formats commands as human-readable text, for inspecting a Raft log.

use std::fmt;

use crate::Revert;
use crate::command::Command;
use crate::command::compare::{Compare, Test};
use crate::command::txn::{Keys, Txn, TxnOp};

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = |ids: &[u64]| Vec::from_iter(ids.iter().map(|id| format!("{id:x}"))).join(", ");
        match self {
            Self::Message(text) => f.write_str(&String::from_utf8_lossy(text)),
            Self::Txn(txn) => txn.fmt(f),
            Self::GrantLease { id, ttl_ms } | Self::GrantFixedLease { id, ttl_ms } => {
                write!(f, "grant lease {id:x} for {ttl_ms} ms")
            }
            Self::RenewLeases(ids) | Self::RenewFixedLeases(ids) => {
                write!(f, "renew leases {}", hex(ids))
            }
            Self::TimeToLive(ids) => write!(f, "read the TTL of leases {}", hex(ids)),
            Self::ExpireLeases(ids) if ids.is_empty() => f.write_str("take over the leases"),
            Self::ExpireLeases(ids) => write!(f, "expire leases {}", hex(ids)),
            Self::RevokeLease(id) => write!(f, "revoke lease {id:x}"),
            Self::DiscardHistory(revision) => write!(f, "compact up to revision {revision}"),
            Self::Compact(revision) => write!(f, "compact at revision {revision}"),
            Self::SetAlarm { member, is_on: true } => write!(f, "set NOSPACE alarm {member:x}"),
            Self::SetAlarm { member, is_on: false } => write!(f, "clear NOSPACE alarm {member:x}"),
            Self::SetFence { id, is_on: true } => write!(f, "set fence {id:x}"),
            Self::SetFence { id, is_on: false } => write!(f, "lift fence {id:x}"),
            Self::NoteRevert(Revert { to_revision, planned_at, is_finished, .. }) => {
                let verb = if *is_finished { "finish" } else { "begin" };
                write!(f, "{verb} a revert from revision {planned_at} to {to_revision}")
            }
            Self::PutBack { unchanged_since, txn } => {
                write!(f, "unless changed after revision {unchanged_since}: {txn}")
            }
        }
    }
}

impl fmt::Display for Txn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.compares.is_empty() {
            write!(f, "if {}: ", join_texts(&self.compares, " and "))?;
        }
        f.write_str(&join_texts(&self.success, ", "))?;
        if self.failure.is_empty() {
            return Ok(());
        }
        write!(f, "; else: {}", join_texts(&self.failure, ", "))
    }
}

/// Formats the items of a list, separated by `with`.
fn join_texts(list: &[impl fmt::Display], with: &str) -> String {
    list.iter().map(ToString::to_string).collect::<Vec<_>>().join(with)
}

/// Formats a key or a value as quoted text.
fn quote_bytes(bytes: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(bytes))
}

impl fmt::Display for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(key) => f.write_str(&quote_bytes(key)),
            Self::Between(first, end) => {
                write!(f, "{} up to {} (exclusive)", quote_bytes(first), quote_bytes(end))
            }
            Self::From(first) => write!(f, "{} and above", quote_bytes(first)),
        }
    }
}

impl fmt::Display for Compare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = quote_bytes(&self.key);
        match &self.test {
            Test::Exists(true) => write!(f, "{key} exists"),
            Test::Exists(false) => write!(f, "{key} does not exist"),
            Test::Value(is, value) => write!(f, "{key} {is} {}", quote_bytes(value)),
            Test::Version(is, number) => write!(f, "version of {key} {is} {number}"),
            Test::Created(is, number) => write!(f, "create_revision of {key} {is} {number}"),
            Test::Modified(is, number) => write!(f, "mod_revision of {key} {is} {number}"),
            Test::Lease(is, lease) => write!(f, "lease of {key} {is} {lease:x}"),
            Test::Range { test, .. } => {
                let each = Self { key: self.key.clone(), test: (**test).clone() };
                write!(f, "for {}: {each}", self.keys())
            }
        }
    }
}

impl fmt::Display for TxnOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put(key, value) => write!(f, "put {} = {}", quote_bytes(key), quote_bytes(value)),
            Self::Delete(keys) => write!(f, "delete {keys}"),
            Self::Get(range) => write!(f, "get {}", range.keys),
            Self::Update { key, value, lease } => {
                write!(f, "put {}", quote_bytes(key))?;
                if let Some(value) = value {
                    write!(f, " = {}", quote_bytes(value))?;
                }
                match lease {
                    Some(lease) if *lease != 0 => write!(f, " with lease {lease:x}"),
                    _ => Ok(()),
                }
            }
            Self::Txn(txn) => write!(f, "({txn})"),
        }
    }
}
