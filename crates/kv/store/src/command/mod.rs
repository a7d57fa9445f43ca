//! The commands that the store applies, and their encoding in Raft log entries. The first byte of a
//! command identifies its format.

pub(crate) mod answer;
pub(crate) mod codec;
pub(crate) mod compare;
pub(crate) mod conflicts;
pub(crate) mod display;
pub(crate) mod outline;
pub(crate) mod past;
pub(crate) mod rejection;
pub(crate) mod txn;

use bytes::{BufMut, Bytes};

use crate::command::codec::{Reader, put_list};
use crate::command::rejection::StoreRejection;
use crate::command::txn::{CHANGE_BYTES_MAX, KEY_BYTES_MAX, Keys, Txn, TxnOp};
use crate::mvcc::RECORD_BYTES;
use crate::reverts::Revert;

/// First byte of a message. The remaining bytes are the message's text.
pub const MESSAGE_FORMAT: u8 = 1;
/// First byte of a transaction.
pub const TXN_FORMAT: u8 = 2;
/// First byte of a transaction whose puts and deletions overlap in a way that etcd accepts. It is
/// rejected only if the operations that run conflict. With [`TXN_FORMAT`], it is always rejected.
pub(crate) const OVERLAPPING_TXN_FORMAT: u8 = 5;

/// First byte of a command that concerns leases, history compaction or alarms.
pub const LEASE_FORMAT: u8 = 3;

/// First byte of a command for leases that the leader times.
pub const TIMER_FORMAT: u8 = 6;

/// First byte of a [`Command::Compact`] above revision 2.
pub const COMPACT_FORMAT: u8 = 7;
const COMPACT_KIND: u8 = 11;

/// First byte of a [`Command::NoteRevert`].
pub const REVERT_FORMAT: u8 = 8;
const REVERT_KIND: u8 = 12;

/// First byte of a [`Command::PutBack`].
pub const PUT_BACK_FORMAT: u8 = 9;

/// Second bytes of [`Command::GrantFixedLease`] and [`Command::RenewFixedLeases`].
pub(crate) const GRANT_FIXED_KIND: u8 = 0;
pub(crate) const RENEW_FIXED_KIND: u8 = 1;

/// Version of the store's command set. From version 1 on, the store records authors.
/// Version 2 adds the commands of a revert.
///
/// A release that adds a command must increase this version, and return it for the new command from
/// `StateMachine::needed_version`. The leader then rejects the new command until an operator has
/// run `raft member finish-upgrade`.
pub const COMMANDS_VERSION: u32 = 2;

/// The version that has [`Command::NoteRevert`] and [`Command::PutBack`].
pub const REVERT_VERSION: u32 = 2;

/// Maximum number of leases that one command can renew.
pub const RENEWED_MAX: usize = 10_000;

/// Buffer capacity in bytes that is reserved for the parts of a transaction other than its puts. It
/// is enough for a typical compare and a read.
const OTHER_BYTES: usize = 256;

/// A command that changes the store.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::From)]
pub enum Command {
    /// Appends a text to the message log.
    Message(Bytes),
    /// Runs a transaction on the key-value store.
    #[from]
    Txn(Txn),
    /// Creates a lease. When the lease expires or is revoked, the keys attached to it are deleted.
    GrantLease {
        /// ID of the lease, which must not be 0.
        id: u64,
        /// Time to live (TTL) in milliseconds. The lease expires unless it is renewed within this
        /// time.
        ttl_ms: u64,
    },
    /// Resets the remaining time of these leases to their full TTL. Without a session,
    /// it usually needs no log entry.
    RenewLeases(Vec<u64>),
    /// Asks for the remaining time of these leases. Send it without a session, because only the
    /// leader's memory has the latest renewals.
    TimeToLive(Vec<u64>),
    /// The leader's decision that these leases have expired.
    ExpireLeases(Vec<u64>),
    /// The grant in the logs of version 0.5.0, which fixes the expiry time. No leader admits it.
    GrantFixedLease {
        /// ID of the lease.
        id: u64,
        /// Time to live in milliseconds.
        ttl_ms: u64,
    },
    /// The renewal in the logs of version 0.5.0. No leader admits it.
    RenewFixedLeases(Vec<u64>),
    /// Revokes a lease immediately.
    RevokeLease(u64),
    /// Compacts the history at this revision, as etcd does. The revision can still be read, and its
    /// changes can still be watched, but the records that they replaced are dropped.
    Compact(u64),
    /// Drops the history up to and including this revision, so that the next revision counts as
    /// the compacted one. Unlike [`Self::Compact`], this can free the tombstones of the newest
    /// revision, which a full disk may require.
    DiscardHistory(u64),
    /// Sets or clears a `NOSPACE` alarm. While any such alarm is set, the leader rejects puts.
    SetAlarm {
        /// The client's identifier for the alarm, which is usually a member ID.
        member: u64,
        /// `true` sets the alarm, and `false` clears it.
        is_on: bool,
    },
    /// Sets or lifts a fence, which is etcd's `CORRUPT` alarm. While any fence is set, no key
    /// changes, no lease is granted, revoked or expired, and the history is not compacted.
    SetFence {
        /// The client's identifier for the fence.
        id: u64,
        /// `true` sets the fence, and `false` lifts it.
        is_on: bool,
    },
    /// Remembers that a revert has begun or finished, so that a repetition can leave later writes alone.
    NoteRevert(Revert),
    /// Runs those operations of a transaction whose keys have not changed after a revision. Unlike a
    /// compare, this also notices a key that was created and deleted again.
    ///
    /// Each operation has the result of a nested transaction, which says whether it has run. The command
    /// is rejected if the changes after that revision are compacted.
    PutBack {
        /// The revision.
        unchanged_since: u64,
        /// Puts and deletions of single keys, without conditions.
        txn: Txn,
    },
}

/// Encodes the command that appends `text` to the message log.
#[must_use]
pub fn message(text: &[u8]) -> Bytes {
    [&[MESSAGE_FORMAT], text].concat().into()
}

impl Command {
    /// Encodes the command.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Message(text) => message(text),
            // An invalid transaction is rejected when it is decoded.
            Self::Txn(txn) => encode_txn_command(txn, txn.check_keys().unwrap_or(TXN_FORMAT)),
            Self::GrantFixedLease { id, ttl_ms } => {
                encode_numbers(GRANT_FIXED_KIND, &[*id, *ttl_ms])
            }
            Self::RenewFixedLeases(ids) => encode_numbers(RENEW_FIXED_KIND, ids),
            Self::RevokeLease(id) => encode_numbers(2, &[*id]),
            Self::DiscardHistory(revision) => encode_numbers(3, &[*revision]),
            Self::Compact(revision @ ..=2) => encode_numbers(4, &[*revision]),
            Self::Compact(revision) => encode_numbers(COMPACT_KIND, &[*revision]),
            Self::SetAlarm { member, is_on } => encode_numbers(5, &[*member, u64::from(*is_on)]),
            Self::SetFence { id, is_on } => encode_numbers(6, &[*id, u64::from(*is_on)]),
            Self::GrantLease { id, ttl_ms } => encode_numbers(7, &[*id, *ttl_ms]),
            Self::RenewLeases(ids) => encode_numbers(8, ids),
            Self::TimeToLive(ids) => encode_numbers(9, ids),
            Self::ExpireLeases(ids) => encode_numbers(10, ids),
            Self::NoteRevert(revert) => encode_numbers(REVERT_KIND, &revert.to_numbers()),
            Self::PutBack { unchanged_since, txn } => {
                let mut bytes = vec![PUT_BACK_FORMAT];
                bytes.put_u64_le(*unchanged_since);
                txn.encode(&mut bytes);
                bytes.into()
            }
        }
    }

    /// Decodes and validates a command.
    ///
    /// # Errors
    /// Returns a [`StoreRejection`] if the command is malformed or exceeds a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, StoreRejection> {
        match bytes.first() {
            Some(&MESSAGE_FORMAT) => Ok(Self::Message(bytes.slice(1..))),
            Some(format @ &(LEASE_FORMAT | TIMER_FORMAT | COMPACT_FORMAT | REVERT_FORMAT)) => {
                Self::decode_numbers(bytes, *format)
            }
            Some(&PUT_BACK_FORMAT) => {
                let mut reader = Reader::of_format(bytes, PUT_BACK_FORMAT)?;
                let (unchanged_since, txn) = (reader.u64()?, Txn::decode(&mut reader, TXN_FORMAT)?);
                reader.end()?;
                let is_plain = txn.compares.is_empty()
                    && txn.failure.is_empty()
                    && txn.success.iter().all(|op| op.changed_key().is_some());
                is_plain
                    .then_some(Self::PutBack { unchanged_since, txn })
                    .ok_or(StoreRejection::Malformed)
            }
            _ => {
                let format = bytes.first().copied().filter(|it| *it == OVERLAPPING_TXN_FORMAT);
                let format = format.unwrap_or(TXN_FORMAT);
                let mut reader = Reader::of_format(bytes, format)?;
                let txn = Txn::decode(&mut reader, format)?;
                reader.end()?;
                Ok(Self::Txn(txn))
            }
        }
    }

    /// Decodes a command that [`encode_numbers`] has encoded.
    fn decode_numbers(bytes: &Bytes, format: u8) -> Result<Self, StoreRejection> {
        let mut reader = Reader::of_format(bytes, format)?;
        let kind = reader.u8()?;
        let numbers = reader.list(RENEWED_MAX, Reader::u64)?;
        reader.end()?;
        Ok(match (kind, &*numbers) {
            _ if format != format_of(kind) => return Err(StoreRejection::Malformed),
            (GRANT_FIXED_KIND, &[id, ttl_ms]) if id > 0 => Self::GrantFixedLease { id, ttl_ms },
            (RENEW_FIXED_KIND, _) => Self::RenewFixedLeases(numbers),
            (2, &[id]) => Self::RevokeLease(id),
            (3, &[revision]) => Self::DiscardHistory(revision),
            (4, &[revision @ 1..=2]) => Self::Compact(revision),
            (COMPACT_KIND, &[revision]) if revision > 2 => Self::Compact(revision),
            (5, &[member, is_on @ 0..=1]) => Self::SetAlarm { member, is_on: is_on == 1 },
            (6, &[id, is_on @ 0..=1]) => Self::SetFence { id, is_on: is_on == 1 },
            (7, &[id, ttl_ms]) if id > 0 => Self::GrantLease { id, ttl_ms },
            (8, _) => Self::RenewLeases(numbers),
            (9, _) => Self::TimeToLive(numbers),
            (10, _) => Self::ExpireLeases(numbers),
            (REVERT_KIND, &[id, selection, to_revision, through, planned_at, last @ 0..=1]) => {
                let is_finished = last == 1;
                Self::NoteRevert(Revert {
                    id,
                    selection,
                    to_revision,
                    through,
                    planned_at,
                    is_finished,
                })
            }
            _ => return Err(StoreRejection::Malformed),
        })
    }
}

impl TxnOp {
    /// Returns the key if the operation changes exactly one.
    pub(crate) const fn changed_key(&self) -> Option<&Bytes> {
        match self {
            Self::Put(key, _) | Self::Update { key, .. } | Self::Delete(Keys::One(key)) => {
                Some(key)
            }
            Self::Delete(_) | Self::Get(_) | Self::Txn(_) => None,
        }
    }
}

impl Txn {
    /// Validates the transaction, and encodes it as a command. Consumes the transaction, because it may
    /// hold the last reference to a request's buffer.
    ///
    /// # Errors
    /// See [`Self::check_keys`].
    pub fn into_command(self) -> Result<Bytes, StoreRejection> {
        Ok(encode_txn_command(&self, self.check_keys()?))
    }
}

fn encode_txn_command(txn: &Txn, format: u8) -> Bytes {
    let mut bytes = Vec::with_capacity(txn.max_added_bytes() as usize + OTHER_BYTES);
    bytes.push(format);
    txn.encode(&mut bytes);
    bytes.into()
}

/// Decodes the transaction in a command without validating its keys. Returns `None` for other kinds
/// of commands.
///
/// The leader uses this to queue and to admit a command. It leaves the validation to `apply`.
pub(crate) fn unchecked_txn(command: &Bytes) -> Option<Txn> {
    let Some(&format @ (TXN_FORMAT | OVERLAPPING_TXN_FORMAT | PUT_BACK_FORMAT)) = command.first()
    else {
        return None;
    };
    let Ok(mut reader) = Reader::of_format(command, format) else { return None };
    if format == PUT_BACK_FORMAT && reader.u64().is_err() {
        return None;
    }
    let Ok(txn) = Txn::decode_unchecked(&mut reader) else { return None };
    reader.end().is_ok().then_some(txn)
}

const fn format_of(kind: u8) -> u8 {
    match kind {
        ..7 => LEASE_FORMAT,
        COMPACT_KIND => COMPACT_FORMAT,
        REVERT_KIND => REVERT_FORMAT,
        _ => TIMER_FORMAT,
    }
}

/// Encodes a command whose arguments are all integers, as `format u8 | kind u8 | list of u64`.
fn encode_numbers(kind: u8, numbers: &[u64]) -> Bytes {
    let mut bytes = vec![format_of(kind), kind];
    put_list(&mut bytes, numbers, |number, to| to.put_u64_le(*number));
    bytes.into()
}

/// The prefix of an encoded transaction that consists of a single put: the format, 0 compares, 1
/// operation, and the tag of a put.
const PUT: &[u8] = &[TXN_FORMAT, 0, 0, 0, 0, 1, 0, 0, 0, 0];

/// Returns the key and the value if the command is a single put within the size limits.
///
/// This is the fast path for the most common command, and copies nothing. [`Command::decode`]
/// handles all other commands.
pub(crate) fn parse_single_put(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (key, rest) = split_byte_string(bytes.strip_prefix(PUT)?)?;
    let (value, rest) = split_byte_string(rest)?;
    let fits = (1..=KEY_BYTES_MAX).contains(&key.len())
        && RECORD_BYTES + key.len() + value.len() <= CHANGE_BYTES_MAX;
    // The remaining bytes are the length of the failure branch, which must be 0.
    (fits && rest == [0; 4]).then_some((key, value))
}

/// Splits a length-prefixed byte string off the front of `bytes`. Returns the string and the
/// remaining bytes, or `None` if `bytes` is too short.
fn split_byte_string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}
