//! Payloads of log entries, by the kind of the entry.
//!
//! A command is `session u64 | sequence u64 | lowest unacknowledged u64 | cluster time u64 | date u64 | the
//! client's bytes`. A time entry contains only the two times. Commands of users other than root, and
//! changes of the users and roles, have the user (u128) after the times.
//!
//! A command with an idempotency key always has the user, followed by a [`CommandKey`]. If the leader has not admitted
//! the command, the entry has the reason as JSON in place of the client's bytes.
//!
//! A session entry begins with one byte: 0 registers a session, 1 registers one for a single write, 2
//! ends a session (followed by the session, u64), 3 withdraws a request (followed by session and
//! sequence, u64), 4 and 5 are 0 and 1 with an owner (u128). The nonce for the backup is one u64. All numbers are little-endian.
//!
//! A verification is JSON, like all reports. So is the [data of members](crate::member_data).

use bytes::{Buf, Bytes};
use raftwright_core::Membership;
use raftwright_log::Kind;

use crate::format::FormatChange;
use crate::member_data::{DataByMember, decode_member_data};
use crate::users::{AdminCommand, UserId};
use crate::verification::Verification;
use crate::wire::{decode_admin_command, decode_membership};
use crate::{ClientId, IdempotencyKey, Reason, RequestName};

/// Number of bytes before the client's bytes in the payload of a command.
pub const COMMAND_HEADER_BYTES: usize = 40;

/// Number of bytes before the client's bytes in the payload of a command with a user.
pub const USER_COMMAND_HEADER_BYTES: usize = 56;

/// Number of bytes before the client's bytes in the payload of a command with an idempotency key.
pub const KEYED_COMMAND_HEADER_BYTES: usize = USER_COMMAND_HEADER_BYTES + CommandKey::BYTES;

/// Idempotency key in a log entry: `hash of the key [16] | retention in ms u32 | hash of the command [16]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandKey {
    /// The caller's key.
    pub key: IdempotencyKey,
    /// Hash of the client's bytes. It tells a repeat from another command with the same key.
    pub command_hash: [u8; 16],
}

impl CommandKey {
    const BYTES: usize = 36;

    /// Encodes the key for the header of a log entry.
    #[must_use]
    pub fn encode(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..16].copy_from_slice(&self.key.hash());
        bytes[16..20].copy_from_slice(&self.key.retention_ms().to_le_bytes());
        bytes[20..].copy_from_slice(&self.command_hash);
        bytes
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        let hash = rest.try_get_u128().ok()?.to_be_bytes();
        let key = IdempotencyKey::from_parts(hash, rest.try_get_u32_le().ok()?)?;
        Some(Self { key, command_hash: rest.try_get_u128().ok()?.to_be_bytes() })
    }
}

/// Time of a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryTime {
    /// Cluster time in milliseconds. It never goes back.
    pub cluster_ms: u64,
    /// Date of the leader in milliseconds since 1970, for display. It may jump.
    pub date_ms: u64,
}

/// Decoded payload of a log entry, such as a command, a configuration or the start of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// Empty first entry of a leader.
    Noop,
    /// A configuration.
    Membership(Box<Membership>),
    /// Command for the state machine.
    Command {
        /// The client's session; zero for a command of the leader.
        session: u64,
        /// Sequence of the request in the session.
        sequence: u64,
        /// Lowest sequence whose answer the client still needs.
        lowest_unacknowledged: u64,
        /// Time of the command.
        time: EntryTime,
        /// User who sent the command.
        user: UserId,
        /// Idempotency key, if the caller gave one.
        key: Option<CommandKey>,
        /// The client's bytes.
        bytes: Bytes,
    },
    /// Write with an idempotency key whose command the leader has not admitted. It is never applied. It gets the
    /// stored response if it repeats an earlier write, and is refused otherwise.
    RefusedCommand {
        /// The client's session.
        session: u64,
        /// Sequence of the request in the session.
        sequence: u64,
        /// Lowest sequence whose answer the client still needs.
        lowest_unacknowledged: u64,
        /// Time of the entry.
        time: EntryTime,
        /// User who sent the command.
        user: UserId,
        /// Idempotency key of the command.
        key: CommandKey,
        /// Reason why the leader has not admitted the command.
        reason: Reason,
    },
    /// Change of the users and roles, or a note about another administrative change.
    Admin {
        /// The client's session; zero for a note of the leader.
        session: u64,
        /// Sequence of the request in the session.
        sequence: u64,
        /// Lowest sequence whose answer the client still needs.
        lowest_unacknowledged: u64,
        /// Time of the command.
        time: EntryTime,
        /// The administrator.
        user: UserId,
        /// The change.
        command: AdminCommand,
    },
    /// Wakes the state machine.
    Time(EntryTime),
    /// Opens a session, whose id is the entry's index.
    Register {
        /// `true` if the session is for a single write.
        one_shot: bool,
        /// Client that owns the session.
        owner: ClientId,
    },
    /// Ends a session.
    EndSession {
        /// Id of the session.
        session: u64,
    },
    /// Withdraws a request: if it is not applied yet, it never will be.
    Withdraw(RequestName),
    /// Changes the cluster's format version.
    Format(FormatChange),
    /// Result of a comparison of the members' states.
    Verification(Box<Verification>),
    /// Replaces the recorded data of these members.
    MemberData(DataByMember),
    /// Gives the backup of the cluster another id.
    BackupNonce(u64),
}

impl Payload {
    /// Decodes the payload of a log entry.
    ///
    /// # Errors
    /// A description of the unknown entry, which completes "entry 7 is ...". An entry that is not
    /// understood is never skipped.
    pub fn decode(kind: Kind, payload: &Bytes) -> Result<Self, String> {
        match kind {
            Kind::NOOP if payload.is_empty() => Ok(Self::Noop),
            // The first no-op of a cluster contains its initial format version.
            Kind::NOOP | Kind::FORMAT => match FormatChange::decode(payload) {
                Some(change) => Ok(Self::Format(change)),
                None => Err("a format entry of unknown form".into()),
            },
            Kind::MEMBERSHIP => match decode_membership(payload) {
                Ok(membership) => Ok(Self::Membership(Box::new(membership))),
                Err(error) => Err(error.to_string()),
            },
            Kind::COMMAND | Kind::USER_COMMAND | Kind::KEYED_COMMAND => {
                decode_command(kind, payload).ok_or_else(|| "a command without its header".into())
            }
            Kind::REFUSED_COMMAND => decode_command(kind, payload)
                .ok_or_else(|| "a refused command of unknown form".into()),
            Kind::ADMIN => decode_command(kind, payload)
                .ok_or_else(|| "a change of the users and roles of unknown form".into()),
            Kind::TIME => match take_numbers(&mut &payload[..]).filter(|_| payload.len() == 16) {
                Some([cluster_ms, date_ms]) => Ok(Self::Time(EntryTime { cluster_ms, date_ms })),
                None => Err("a time entry of unknown form".into()),
            },
            Kind::SESSION => {
                decode_session(payload).ok_or_else(|| "a session entry of unknown form".into())
            }
            Kind::VERIFICATION => serde_json::from_slice(payload)
                .map(Self::Verification)
                .map_err(|_| "a verification of unknown form".into()),
            Kind::MEMBER_DATA => decode_member_data(payload)
                .map(Self::MemberData)
                .ok_or_else(|| "data of members of unknown form".into()),
            Kind::BACKUP_NONCE => <[u8; 8]>::try_from(&payload[..])
                .map(|bytes| Self::BackupNonce(u64::from_le_bytes(bytes)))
                .map_err(|_| "a nonce for the backup of unknown form".into()),
            Kind(other) => Err(format!("an entry of kind {other}")),
        }
    }
}

/// Returns the time of an entry, if it has one. Only such an entry can change the state machine or the users.
#[must_use]
pub fn time_of(kind: Kind, mut payload: &[u8]) -> Option<EntryTime> {
    let [cluster_ms, date_ms] = match kind {
        Kind::TIME => take_numbers(&mut payload)?,
        Kind::COMMAND
        | Kind::USER_COMMAND
        | Kind::KEYED_COMMAND
        | Kind::REFUSED_COMMAND
        | Kind::ADMIN => {
            let [_, _, _, cluster_ms, date_ms] = take_numbers(&mut payload)?;
            [cluster_ms, date_ms]
        }
        _ => return None,
    };
    Some(EntryTime { cluster_ms, date_ms })
}

/// Decodes a command for the state machine, or one for the users and roles. Both have the same header.
fn decode_command(kind: Kind, payload: &Bytes) -> Option<Payload> {
    let mut rest = &payload[..];
    let [session, sequence, lowest_unacknowledged, cluster_ms, date_ms] = take_numbers(&mut rest)?;
    let time = EntryTime { cluster_ms, date_ms };
    let user = match kind {
        Kind::COMMAND => UserId::ROOT,
        _ => UserId(rest.try_get_u128_le().ok()?),
    };
    let key = match kind {
        Kind::KEYED_COMMAND | Kind::REFUSED_COMMAND => Some(CommandKey::take(&mut rest)?),
        _ => None,
    };
    let bytes = payload.slice(payload.len() - rest.len()..);
    Some(match kind {
        Kind::ADMIN => {
            let command = decode_admin_command(&bytes)?;
            Payload::Admin { session, sequence, lowest_unacknowledged, time, user, command }
        }
        Kind::REFUSED_COMMAND => {
            let (key, reason) = (key?, serde_json::from_slice(&bytes).ok()?);
            Payload::RefusedCommand {
                session,
                sequence,
                lowest_unacknowledged,
                time,
                user,
                key,
                reason,
            }
        }
        _ => Payload::Command { session, sequence, lowest_unacknowledged, time, user, key, bytes },
    })
}

fn decode_session(mut rest: &[u8]) -> Option<Payload> {
    match rest.try_get_u8().ok()? {
        kind @ (0 | 1) => {
            Some(Payload::Register { one_shot: kind == 1, owner: ClientId::default() })
        }
        kind @ (4 | 5) => {
            let owner = ClientId(rest.try_get_u128_le().ok()?);
            owner.is_known().then_some(Payload::Register { one_shot: kind == 5, owner })
        }
        2 => take_numbers(&mut rest).map(|[session]| Payload::EndSession { session }),
        3 => {
            let [session, sequence] = take_numbers(&mut rest)?;
            Some(Payload::Withdraw(RequestName { session, sequence }))
        }
        _ => None,
    }
}

fn take_numbers<const N: usize>(rest: &mut &[u8]) -> Option<[u64; N]> {
    (rest.len() >= 8 * N).then(|| std::array::from_fn(|_| rest.get_u64_le()))
}
