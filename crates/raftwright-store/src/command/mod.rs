//! Commands of the store and their encoding. The first byte names the format.

pub(crate) mod answer;
pub(crate) mod codec;
pub(crate) mod compare;
pub(crate) mod display;
pub(crate) mod outline;
pub(crate) mod refusal;
pub(crate) mod txn;

use bytes::{BufMut, Bytes};

use crate::command::codec::{Reader, put_list};
use crate::command::refusal::Refusal;
use crate::command::txn::{CHANGE_BYTES_MAX, KEY_BYTES_MAX, Txn};
use crate::mvcc::RECORD_BYTES;
use crate::standby::{STANDBY_FORMAT, Step};

/// First byte of a message; the rest is its text.
pub const MESSAGE_FORMAT: u8 = 1;
/// First byte of a transaction.
pub const TXN_FORMAT: u8 = 2;

/// First byte of a command for leases, the history or alarms.
pub const LEASE_FORMAT: u8 = 3;

/// Version of the store's commands. A release that adds a command increases it, and returns it for that command from
/// `StateMachine::needed_version`. The leader then refuses the command until `raft member finish-upgrade`.
pub const COMMANDS_VERSION: u32 = 0;

/// Maximum number of leases that one command renews.
pub const RENEWED_MAX: usize = 10_000;

/// Bytes that a usual transaction has besides its puts: enough for a compare and a read.
const OTHER_BYTES: usize = 256;

/// A command of the store.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::From)]
pub enum Command {
    /// Text to append to the text log.
    Message(Bytes),
    /// Transaction on the map.
    #[from]
    Txn(Txn),
    /// Creates a lease. When it ends, its keys are deleted.
    GrantLease {
        /// Number of the lease, above zero.
        id: u64,
        /// Time after which it ends, unless it is renewed, in milliseconds.
        ttl_ms: u64,
    },
    /// Gives leases their full time again.
    RenewLeases(Vec<u64>),
    /// Ends a lease now.
    RevokeLease(u64),
    /// Removes the history up to this revision. It can only be read while it is the newest.
    Compact(u64),
    /// Records a compaction of etcd's API at revision 1 or 2, before which there is no history.
    MarkCompacted(u64),
    /// Sets or clears an alarm. While there is one, the leader admits no puts.
    SetAlarm {
        /// Number by which the client names the alarm: usually the id of a member.
        member: u64,
        /// `true` sets the alarm.
        is_on: bool,
    },
    /// Sets or lifts a fence, which is etcd's alarm `CORRUPT`. While there is one, no key changes, no lease begins or
    /// ends, and nothing is compacted.
    SetFence {
        /// Number by which the client names the fence.
        id: u64,
        /// `true` sets the fence.
        is_on: bool,
    },
    /// Changes a standby.
    Standby(Step),
}

/// Encodes the command that appends this message.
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
            Self::Txn(txn) => {
                let mut bytes = Vec::with_capacity(txn.max_added_bytes() as usize + OTHER_BYTES);
                bytes.push(TXN_FORMAT);
                txn.encode(&mut bytes);
                bytes.into()
            }
            Self::GrantLease { id, ttl_ms } => encode_numbers(0, &[*id, *ttl_ms]),
            Self::RenewLeases(ids) => encode_numbers(1, ids),
            Self::RevokeLease(id) => encode_numbers(2, &[*id]),
            Self::Compact(revision) => encode_numbers(3, &[*revision]),
            Self::MarkCompacted(revision) => encode_numbers(4, &[*revision]),
            Self::SetAlarm { member, is_on } => encode_numbers(5, &[*member, u64::from(*is_on)]),
            Self::SetFence { id, is_on } => encode_numbers(6, &[*id, u64::from(*is_on)]),
            Self::Standby(step) => step.encode(),
        }
    }

    /// Decodes a command and checks it against the limits.
    ///
    /// # Errors
    /// Returns a [`Refusal`] if the command is malformed or breaks a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, Refusal> {
        match bytes.first() {
            Some(&MESSAGE_FORMAT) => Ok(Self::Message(bytes.slice(1..))),
            Some(&LEASE_FORMAT) => Self::decode_numbers(bytes),
            Some(&STANDBY_FORMAT) => Step::decode(bytes).map(Self::Standby),
            _ => {
                let mut reader = Reader::of_format(bytes, TXN_FORMAT)?;
                let txn = Txn::decode(&mut reader)?;
                reader.end()?;
                Ok(Self::Txn(txn))
            }
        }
    }

    fn decode_numbers(bytes: &Bytes) -> Result<Self, Refusal> {
        let mut reader = Reader::of_format(bytes, LEASE_FORMAT)?;
        let kind = reader.u8()?;
        let numbers = reader.list(RENEWED_MAX, Reader::u64)?;
        reader.end()?;
        Ok(match (kind, &*numbers) {
            (0, &[id, ttl_ms]) if id > 0 => Self::GrantLease { id, ttl_ms },
            (1, _) => Self::RenewLeases(numbers),
            (2, &[id]) => Self::RevokeLease(id),
            (3, &[revision]) => Self::Compact(revision),
            (4, &[revision @ 1..=2]) => Self::MarkCompacted(revision),
            (5, &[member, is_on @ 0..=1]) => Self::SetAlarm { member, is_on: is_on == 1 },
            (6, &[id, is_on @ 0..=1]) => Self::SetFence { id, is_on: is_on == 1 },
            _ => return Err(Refusal::Malformed),
        })
    }
}

/// Encodes a command that consists of numbers.
fn encode_numbers(kind: u8, numbers: &[u64]) -> Bytes {
    let mut bytes = vec![LEASE_FORMAT, kind];
    put_list(&mut bytes, numbers, |number, to| to.put_u64_le(*number));
    bytes.into()
}

/// First bytes of an encoded transaction with a single put: no compares, one operation, a put.
const PUT: &[u8] = &[TXN_FORMAT, 0, 0, 0, 0, 1, 0, 0, 0, 0];

/// Returns key and value if the command is a single put within the limits, as most are. The command
/// is read in place; [`Command::decode`] handles all others.
pub(crate) fn parse_single_put(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (key, rest) = split_byte_string(bytes.strip_prefix(PUT)?)?;
    let (value, rest) = split_byte_string(rest)?;
    let fits = (1..=KEY_BYTES_MAX).contains(&key.len())
        && RECORD_BYTES + key.len() + value.len() <= CHANGE_BYTES_MAX;
    // The rest is the length of the second branch, which must be empty.
    (fits && rest == [0; 4]).then_some((key, value))
}

/// Splits off a byte string that is preceded by its length.
pub(crate) fn split_byte_string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}
