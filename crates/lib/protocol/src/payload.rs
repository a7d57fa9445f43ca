//! Decodes the payloads of log entries. The layout of a payload depends on the entry's [`Kind`].
//! All integers are little-endian.
//!
//! # Commands
//!
//! ```text
//! session                 u64
//! sequence                u64
//! lowest unacknowledged   u64
//! cluster time in ms      u64
//! wall-clock time in ms   u64
//! user                    u128       omitted for Kind::COMMAND, whose user is root
//! layout                  u8         only for Kind::ADDRESSED_COMMAND: 4 or 16, plus 64 if a name
//!                                    follows, plus 128 if a key follows
//! client's IP address     4 or 16    only for Kind::ADDRESSED_COMMAND
//! certificate's name      1 + n      by layout: the length n (u8), and n bytes of UTF-8
//! idempotency key         36 bytes   for Kind::KEYED_COMMAND and Kind::REJECTED_COMMAND, or by layout
//! command                 the remaining bytes
//! ```
//!
//! [`CommandKey`] describes the idempotency key. If the leader rejected a command that has such a
//! key (`Kind::REJECTED_COMMAND`), the remaining bytes are the reason as JSON. A change to users
//! and roles (`Kind::ADMIN`) has the same header as a command.
//!
//! # Session entries
//!
//! The first byte selects the operation.
//!
//! | byte | operation | followed by |
//! |---|---|---|
//! | 0 | register a session | |
//! | 1 | register a session for a single write | |
//! | 2 | end a session | session (u64) |
//! | 3 | withdraw a request | session (u64), sequence (u64) |
//! | 4, 5 | same as 0 and 1, with an owner | owner (u128) |
//!
//! # Other entries
//!
//! A time entry contains only the cluster time and the wall-clock time. A bump entry adds the amount,
//! and 1 if it follows a loss or 0 if it follows a restore (u64 each). A backup entry is the
//! cluster time (u64), followed by a [`BackupChange`] as protobuf. A verification result and
//! [member metadata](crate::member_data) are JSON.

use std::net::IpAddr;

use bytes::{Buf, Bytes};
use raftwright_core::Membership;
use raftwright_log::Kind;

use crate::address::ip_from_bytes;
use crate::backup::BackupChange;
use crate::format::FormatChange;
use crate::member_data::{DataByMember, decode_member_data};
use crate::session::SessionPosition;
use crate::users::{AdminCommand, UserId};
use crate::verification::Verification;
use crate::wire::{decode_admin_command, decode_membership};
use crate::{CertificateName, ClientId, IdempotencyKey, Reason, RequestName};

/// Size of the header of a command, in bytes.
pub const COMMAND_HEADER_BYTES: usize = 40;

/// Size of the header of a command that includes a user, an IPv6 address, the longest certificate
/// name and an idempotency key, in bytes.
pub const COMMAND_HEADER_BYTES_MAX: usize =
    COMMAND_HEADER_BYTES + 16 + 17 + 1 + CertificateName::BYTES_MAX + CommandKey::BYTES;

/// The bit in the layout byte of a `Kind::ADDRESSED_COMMAND` that announces an idempotency key.
pub const LAYOUT_HAS_KEY: u8 = 0x80;

/// The bit in that byte that announces the name in the client's certificate, from format version 5.
pub const LAYOUT_HAS_CERTIFICATE: u8 = 0x40;

/// The idempotency key in a log entry, encoded as `key hash [16] | retention in ms u32 | command
/// hash [16]`.
///
/// The retention needs only 27 bits. The upper five hold the base-2 logarithm of `table_bytes_max`,
/// XORed with that of the default, so they are zero in the entries of versions that had no setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandKey {
    /// The caller's key.
    pub key: IdempotencyKey,
    /// Hash of the command. It distinguishes a retry from a different command that reuses the key.
    pub command_hash: [u8; 16],
    /// A new key is rejected if the table of keys has reached this size, which is a power of two.
    /// The leader copies its own setting, so all members decide alike whatever their settings are.
    pub table_bytes_max: u32,
}

impl CommandKey {
    /// The default for [`Self::table_bytes_max`]. It is part of the log format.
    pub const TABLE_BYTES: u32 = 64 << 20;
    const BYTES: usize = 36;
    const RETENTION_BITS: u32 = 27;

    /// Encodes the key for the header of a log entry.
    #[must_use]
    pub fn encode(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..16].copy_from_slice(&self.key.hash());
        let limit = self.table_bytes_max.ilog2() ^ Self::TABLE_BYTES.ilog2();
        let packed = (limit << Self::RETENTION_BITS) | self.key.retention_ms();
        bytes[16..20].copy_from_slice(&packed.to_le_bytes());
        bytes[20..].copy_from_slice(&self.command_hash);
        bytes
    }

    /// Decodes a key from the front of `rest`, and advances `rest` past it.
    fn take(rest: &mut &[u8]) -> Option<Self> {
        let hash = rest.try_get_u128().ok()?.to_be_bytes();
        let packed = rest.try_get_u32_le().ok()?;
        let key = IdempotencyKey::from_parts(hash, packed % (1 << Self::RETENTION_BITS))?;
        let table_bytes_max = 1 << ((packed >> Self::RETENTION_BITS) ^ Self::TABLE_BYTES.ilog2());
        Some(Self { key, command_hash: rest.try_get_u128().ok()?.to_be_bytes(), table_bytes_max })
    }
}

/// The timestamps of a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryTime {
    /// The cluster time in milliseconds. This is a replicated clock that never goes backward.
    pub cluster_ms: u64,
    /// The leader's wall-clock time in milliseconds since the Unix epoch. It is meant for display,
    /// and can jump.
    pub date_ms: u64,
}

/// The decoded payload of a log entry, such as a command, a configuration or a session
/// registration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// The empty entry that a new leader appends.
    Noop,
    /// A cluster configuration.
    Membership(Box<Membership>),
    /// A command for the state machine.
    Command {
        /// The place in the client's session, or `None` for a command that is harmless to repeat or
        /// that the leader proposed itself.
        position: Option<SessionPosition>,
        /// When the leader appended the command.
        time: EntryTime,
        /// The user who sent the command.
        user: UserId,
        /// The client's IP address. `None` before format version 4, and for a command from inside a
        /// member's process.
        address: Option<IpAddr>,
        /// The name in the client's certificate. `None` before format version 5.
        certificate: Option<CertificateName>,
        /// The idempotency key, if the caller provided one.
        key: Option<CommandKey>,
        /// The command, as the client sent it.
        bytes: Bytes,
    },
    /// A write that the leader rejected and that has an idempotency key. It is logged because an
    /// earlier write with the same key may have succeeded. In that case, the client receives the
    /// stored response of the earlier write. Otherwise it receives the rejection. The rejected
    /// command itself is never applied.
    RejectedCommand {
        /// The place in the client's session.
        position: SessionPosition,
        /// When the leader appended the entry.
        time: EntryTime,
        /// The user who sent the command.
        user: UserId,
        /// The command's idempotency key.
        key: CommandKey,
        /// Why the leader rejected the command.
        reason: Reason,
    },
    /// A change to users and roles, or an audit note about another administrative change.
    Admin {
        /// The place in the client's session, or `None` for a note that the leader wrote itself.
        position: Option<SessionPosition>,
        /// When the leader appended the command.
        time: EntryTime,
        /// The administrator who made the change.
        user: UserId,
        /// The change.
        command: AdminCommand,
    },
    /// Advances the cluster time, so that the state machine can run its timers.
    Time(EntryTime),
    /// Raises the revision above those of writes that the cluster no longer has.
    Bump {
        /// When the leader appended the entry.
        time: EntryTime,
        /// The amount to add.
        amount: u64,
        /// `true` if an operator has given up entries. Otherwise the cluster was restored, and only the
        /// first such entry has an effect.
        follows_loss: bool,
    },
    /// Opens a session. The session ID is the index of this entry.
    Register {
        /// Whether the session is for a single write.
        one_shot: bool,
        /// The client that owns the session.
        owner: ClientId,
    },
    /// Ends a session.
    EndSession {
        /// The session ID.
        session: u64,
    },
    /// Withdraws a request. If the request has not been applied yet, it never will be.
    Withdraw(RequestName),
    /// Changes the cluster's format version.
    Format(FormatChange),
    /// The result of comparing the members' state hashes.
    Verification(Box<Verification>),
    /// Replaces the recorded metadata of these members.
    MemberData(DataByMember),
    /// Changes the replicated state of the continuous backup.
    Backup {
        /// The change.
        change: Box<BackupChange>,
        /// The cluster time in milliseconds.
        time_ms: u64,
    },
}

impl Payload {
    /// Decodes the payload of a log entry.
    ///
    /// # Errors
    /// If the entry is malformed or has an unknown kind, returns a description that completes the
    /// sentence "entry 7 is ...". A member must never skip such an entry.
    pub fn decode(kind: Kind, payload: &Bytes) -> Result<Self, String> {
        match kind {
            Kind::NOOP if payload.is_empty() => Ok(Self::Noop),
            // The first no-op of a cluster contains its initial format version.
            Kind::NOOP | Kind::FORMAT => match FormatChange::decode(payload) {
                Some(change) => Ok(Self::Format(change)),
                None => Err("a format entry with an unrecognized layout".into()),
            },
            Kind::MEMBERSHIP => match decode_membership(payload) {
                Ok(membership) => Ok(Self::Membership(Box::new(membership))),
                Err(error) => Err(format!("a configuration that cannot be decoded ({error})")),
            },
            Kind::COMMAND | Kind::USER_COMMAND | Kind::KEYED_COMMAND | Kind::ADDRESSED_COMMAND => {
                decode_command(kind, payload)
                    .ok_or_else(|| "a command with an incomplete or invalid header".into())
            }
            Kind::REJECTED_COMMAND => decode_command(kind, payload)
                .ok_or_else(|| "a rejected command with an unrecognized layout".into()),
            Kind::ADMIN => decode_command(kind, payload)
                .ok_or_else(|| "a change to users and roles with an unrecognized layout".into()),
            Kind::TIME => match time_of(kind, payload) {
                Some(time) if payload.len() == 16 => Ok(Self::Time(time)),
                _ => Err("a time entry with an unrecognized layout".into()),
            },
            Kind::BUMP => match take_numbers(&mut &payload[..]) {
                Some([cluster_ms, date_ms, amount, cause @ (0 | 1)]) if payload.len() == 32 => {
                    let time = EntryTime { cluster_ms, date_ms };
                    Ok(Self::Bump { time, amount, follows_loss: cause == 1 })
                }
                _ => Err("a bump entry with an unrecognized layout".into()),
            },
            Kind::SESSION => decode_session(payload)
                .ok_or_else(|| "a session entry with an unrecognized layout".into()),
            Kind::VERIFICATION => serde_json::from_slice(payload)
                .map(Self::Verification)
                .map_err(|_| "a verification result with an unrecognized layout".into()),
            Kind::MEMBER_DATA => decode_member_data(payload)
                .map(Self::MemberData)
                .ok_or_else(|| "member metadata with an unrecognized layout".into()),
            Kind::BACKUP => BackupChange::decode(payload)
                .map(|(change, time_ms)| Self::Backup { change: Box::new(change), time_ms })
                .ok_or_else(|| "a backup entry with an unrecognized layout".into()),
            Kind(other) => Err(format!("an entry of kind {other}")),
        }
    }
}

/// Returns the timestamps of an entry, if it has any. Only entries with timestamps can change the
/// state machine or the users.
#[must_use]
pub fn time_of(kind: Kind, mut payload: &[u8]) -> Option<EntryTime> {
    let [cluster_ms, date_ms] = match kind {
        Kind::TIME | Kind::BUMP => take_numbers(&mut payload)?,
        Kind::COMMAND
        | Kind::USER_COMMAND
        | Kind::KEYED_COMMAND
        | Kind::ADDRESSED_COMMAND
        | Kind::REJECTED_COMMAND
        | Kind::ADMIN => {
            let [_, _, _, cluster_ms, date_ms] = take_numbers(&mut payload)?;
            [cluster_ms, date_ms]
        }
        _ => return None,
    };
    Some(EntryTime { cluster_ms, date_ms })
}

/// Decodes a state machine command or a change to users and roles, which share the same header.
fn decode_command(kind: Kind, payload: &Bytes) -> Option<Payload> {
    let mut rest = &payload[..];
    let [session, sequence, lowest_unacknowledged, cluster_ms, date_ms] = take_numbers(&mut rest)?;
    let position = SessionPosition::from_numbers([session, sequence, lowest_unacknowledged]);
    let time = EntryTime { cluster_ms, date_ms };
    let user = match kind {
        Kind::COMMAND => UserId::ROOT,
        _ => UserId(rest.try_get_u128_le().ok()?),
    };
    let mut has_key = matches!(kind, Kind::KEYED_COMMAND | Kind::REJECTED_COMMAND);
    let (mut address, mut certificate) = (None, None);
    if kind == Kind::ADDRESSED_COMMAND {
        let layout = rest.try_get_u8().ok()?;
        has_key = layout & LAYOUT_HAS_KEY != 0;
        let length = layout & !(LAYOUT_HAS_KEY | LAYOUT_HAS_CERTIFICATE);
        address = Some(ip_from_bytes(rest.split_off(..usize::from(length))?)?);
        if layout & LAYOUT_HAS_CERTIFICATE != 0 {
            let length = rest.try_get_u8().ok()?;
            certificate = Some(CertificateName::decode(rest.split_off(..usize::from(length))?)?);
        }
    }
    let key = if has_key { Some(CommandKey::take(&mut rest)?) } else { None };
    let bytes = payload.slice(payload.len() - rest.len()..);
    Some(match kind {
        Kind::ADMIN => {
            let command = decode_admin_command(&bytes)?;
            Payload::Admin { position, time, user, command }
        }
        Kind::REJECTED_COMMAND => {
            let (key, reason) = (key?, serde_json::from_slice(&bytes).ok()?);
            Payload::RejectedCommand { position: position?, time, user, key, reason }
        }
        _ => Payload::Command { position, time, user, address, certificate, key, bytes },
    })
}

/// Decodes a session entry. The module documentation lists the meaning of the first byte.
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

/// Reads `N` little-endian integers from the front of `rest`, and advances `rest` past them.
fn take_numbers<const N: usize>(rest: &mut &[u8]) -> Option<[u64; N]> {
    (rest.len() >= 8 * N).then(|| std::array::from_fn(|_| rest.get_u64_le()))
}
