//! A point-in-time copy of the replicated state, and its encoding in snapshots.
//!
//! A snapshot has two parts. The first part, called `own` in the code, is the replica's own state:
//! configuration, client sessions, users and so on. The second part is the state machine's data.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use raftwright_core::{Index, LogId, Membership, NodeId, RequestId, Snapshot};
use raftwright_protocol::backup::BackupState;
use raftwright_protocol::format::{has_format_4, has_format_5};
use raftwright_protocol::member_data::{DataByMember, encode_member_data};
use raftwright_protocol::wire::{decode_membership, encode_membership, encode_users};
use xxhash_rust::xxh3::Xxh3Default;

use crate::replica::apply::bump::PendingBump;
use crate::replica::repair::copies::NOBODY;
use crate::sessions::{Sessions, SessionsBody};
use crate::state_machine::{self, CodecError, Digest};
use crate::users::Users;

/// A copy of the replicated state as of one log entry.
///
/// Another thread writes the copy as a snapshot, or hashes it, while the state machine continues to
/// apply entries.
#[derive(Debug)]
pub struct FrozenState {
    /// Last applied entry, and the configuration at that entry.
    pub(crate) position: Snapshot,
    /// Name of the state machine.
    pub(crate) state_machine: &'static str,
    /// The state machine's data. The fields from `sessions` to `date_ms` are copied from
    /// the [`Machine`](crate::replica::Machine) fields of the same names.
    pub(crate) state: Box<dyn state_machine::Snapshot>,
    /// Takes the place of `state`, if that was hashed without being copied.
    pub(crate) hashed: Option<Result<Digest, CodecError>>,
    pub(crate) sessions: Sessions,
    pub(crate) last_command: Index,
    pub(crate) last_change: Option<RequestId>,
    pub(crate) final_membership: (Index, Arc<Membership>),
    pub(crate) format: u32,
    pub(crate) digest: u64,
    pub(crate) responses: u64,
    pub(crate) release: u64,
    pub(crate) time: u64,
    pub(crate) users: Arc<Users>,
    pub(crate) member_data: Arc<DataByMember>,
    pub(crate) pending_bump: Option<PendingBump>,
    pub(crate) backup: Arc<BackupState>,
    pub(crate) changed_at: Index,
    pub(crate) hash_mismatch_at: Index,
    pub(crate) disputed_at: Option<Index>,
    pub(crate) computed_by: Option<NodeId>,
    pub(crate) date_ms: u64,
    /// Hash of the database commit record from which the cluster was recovered. Set only in the
    /// first snapshot of a recovered cluster.
    pub(crate) supersedes: Option<u64>,
}

/// What a member contributes to a comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hashes {
    /// The state hash.
    pub state: u64,
    pub(crate) responses: u64,
    pub(crate) fields: BTreeMap<u64, u64>,
}

/// Protobuf encoding of the first part of a snapshot, which contains the replica's own state, such
/// as the configuration and the client sessions.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ReplicaStateBody {
    /// The cluster's format version.
    #[prost(uint32, tag = "1")]
    pub(crate) format: u32,
    #[prost(uint64, tag = "2")]
    pub(crate) membership_index: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) membership: Bytes,
    #[prost(uint64, tag = "4")]
    pub(crate) final_membership_index: u64,
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) final_membership: Bytes,
    #[prost(bytes = "bytes", optional, tag = "6")]
    pub(crate) last_change: Option<Bytes>,
    #[prost(message, optional, tag = "7")]
    pub(crate) sessions: Option<SessionsBody>,
    #[prost(fixed64, tag = "9")]
    pub(crate) digest: u64,
    #[prost(uint64, tag = "10")]
    pub(crate) time: u64,
    #[prost(bytes = "bytes", tag = "11")]
    pub(crate) users: Bytes,
    #[prost(string, tag = "12")]
    state_machine: String,
    /// Whether a [`PendingBump`] exists. Its amount is in `bump`.
    #[prost(bool, tag = "13")]
    pub(crate) awaits_bump: bool,
    #[prost(fixed64, optional, tag = "20")]
    supersedes: Option<u64>,
    #[prost(bytes = "bytes", tag = "21")]
    pub(crate) member_data: Bytes,
    #[prost(uint64, tag = "23")]
    pub(crate) hash_mismatch_at: u64,
    /// Absent if the cluster has never had a backup.
    #[prost(message, optional, tag = "24")]
    pub(crate) backup: Option<BackupState>,
    #[prost(uint64, tag = "25")]
    pub(crate) changed_at: u64,
    #[prost(uint64, optional, tag = "26")]
    pub(crate) bump: Option<u64>,
    /// Index of the last applied command, or of the upgrade to format version 4 if that is later. Absent
    /// before that version.
    #[prost(uint64, optional, tag = "27")]
    pub(crate) last_command: Option<u64>,
    // Version 0.7.0 ignores and drops the remaining fields, so the state hash does not cover them.
    #[prost(uint64, optional, tag = "28")]
    pub(crate) bump_grows_since_ms: Option<u64>,
    #[prost(uint64, optional, tag = "29")]
    pub(crate) disputed_at: Option<u64>,
    #[prost(uint64, optional, tag = "30")]
    pub(crate) computed_by: Option<u64>,
    #[prost(uint64, tag = "31")]
    pub(crate) date_ms: u64,
    /// Zero before format version 5. The state hash covers it.
    #[prost(fixed64, tag = "32")]
    pub(crate) responses: u64,
    #[prost(fixed64, tag = "33")]
    pub(crate) release: u64,
}

impl ReplicaStateBody {
    /// Clears the fields that differ between two members with the same state.
    fn without_local_fields(self) -> Self {
        Self { computed_by: None, date_ms: 0, release: 0, ..self }
    }
}

/// A view of [`ReplicaStateBody`] with only the name of the state machine, so that the name can be
/// checked before the other fields are decoded.
#[derive(Clone, PartialEq, prost::Message)]
struct StateMachineBody {
    #[prost(string, optional, tag = "12")]
    state_machine: Option<String>,
}

impl FrozenState {
    /// Returns the last log entry that the copied state contains.
    #[must_use]
    pub const fn at(&self) -> LogId {
        self.position.at
    }

    /// Returns the state machine's own data in the copied state.
    #[must_use]
    pub fn state(&self) -> &dyn state_machine::Snapshot {
        &*self.state
    }

    /// Returns the state hash of [`Self::hashes`].
    ///
    /// # Errors
    /// Returns any error from the state machine.
    pub fn hash(&self) -> io::Result<u64> {
        Ok(self.hashes()?.state)
    }

    /// Hashes the state, for comparison with other members. Takes as long as encoding a snapshot.
    ///
    /// The hash covers the digest of the responses, but not the stored ones. Two releases of an application
    /// may have encoded them differently, although the members have the same state.
    ///
    /// # Errors
    /// Returns any error from the state machine.
    pub fn hashes(&self) -> io::Result<Hashes> {
        let mut hasher = Xxh3Default::new();
        // `last_command` depends on the snapshots that this member has loaded before format version 4.
        let mut body = ReplicaStateBody {
            format: 0,
            last_command: None,
            bump_grows_since_ms: None,
            disputed_at: None,
            ..self.body().without_local_fields()
        };
        // The hashes in the backups of format version 3 cover the responses.
        if let Some(sessions) = &mut body.sessions
            && has_format_4(self.format)
        {
            sessions.clear_responses();
        }
        hasher.write_all(&body.encode_to_vec())?;
        let digest = match (&self.hashed, self.state.as_value()) {
            (Some(digest), _) => Some(digest.clone()?),
            (None, Some(value)) if has_format_5(self.format) => value.digest()?,
            _ => None,
        };
        if let Some(digest) = &digest {
            hasher.update(&digest.exact.to_le_bytes());
        } else {
            self.state.hash(&mut hasher)?;
        }
        let fields = digest.unwrap_or_default().fields;
        Ok(Hashes { state: hasher.digest(), responses: self.responses, fields })
    }

    /// Encodes the replica's own state, which precedes the state machine's data in a snapshot.
    #[must_use]
    pub fn own(&self) -> Vec<u8> {
        self.body().encode_to_vec()
    }

    fn body(&self) -> ReplicaStateBody {
        ReplicaStateBody {
            format: self.format,
            membership_index: self.position.membership_index.0,
            membership: encode_membership(&self.position.membership),
            final_membership_index: self.final_membership.0.0,
            final_membership: encode_membership(&self.final_membership.1),
            last_change: self.last_change.map(|id| Bytes::copy_from_slice(&id.0.to_be_bytes())),
            sessions: Some(self.sessions.encode_sessions()),
            digest: self.digest,
            time: self.time,
            users: encode_users(self.users.whole_view()),
            state_machine: self.state_machine.into(),
            awaits_bump: self.pending_bump.is_some(),
            bump: self.pending_bump.and_then(|bump| bump.fixed),
            member_data: encode_member_data(&self.member_data).into(),
            supersedes: self.supersedes,
            backup: Some(BackupState::clone(&self.backup))
                .filter(|it| *it != BackupState::default()),
            changed_at: self.changed_at.0,
            last_command: has_format_4(self.format).then_some(self.last_command.0),
            hash_mismatch_at: self.hash_mismatch_at.0,
            bump_grows_since_ms: self.pending_bump.and_then(|bump| bump.grows_since_ms),
            disputed_at: self.disputed_at.map(|at| at.0),
            computed_by: self.computed_by.map(|id| id.0),
            date_ms: self.date_ms,
            responses: self.responses,
            release: self.release,
        }
    }
}

/// Returns the index and the contents of the configuration in a snapshot. `own` is the output of
/// [`FrozenState::own`].
///
/// # Errors
/// Returns an error if `own` is corrupt.
pub fn decode_configuration(own: &[u8]) -> io::Result<(Index, Membership)> {
    let own = decode_replica_state(own)?;
    let membership = decode_membership(&own.membership).map_err(invalid_data)?;
    Ok((Index(own.membership_index), membership))
}

/// Returns `true` if a snapshot's cluster has format version 3. `own` is the output of
/// [`FrozenState::own`].
///
/// # Errors
/// Returns an error if `own` is corrupt.
pub fn predates_format_4(own: &[u8]) -> io::Result<bool> {
    Ok(!has_format_4(decode_replica_state(own)?.format))
}

/// Returns the part of `own`, the output of [`FrozenState::own`], that is the same on all members.
///
/// # Errors
/// Returns an error if `own` is corrupt.
pub fn replicated_part(own: &[u8]) -> io::Result<Vec<u8>> {
    Ok(decode_replica_state(own)?.without_local_fields().encode_to_vec())
}

/// Returns `own` for a snapshot that now contains data from other members.
pub(crate) fn mark_as_copy(own: &[u8]) -> io::Result<Vec<u8>> {
    let computed_by = Some(NOBODY.0);
    Ok(ReplicaStateBody { computed_by, ..decode_replica_state(own)? }.encode_to_vec())
}

/// Returns the name of the state machine that wrote a snapshot.
pub(crate) fn decode_state_machine_name(own: &[u8]) -> io::Result<Option<String>> {
    Ok(StateMachineBody::decode(own).map_err(invalid_data)?.state_machine)
}

/// Returns the hash of the database commit record that this snapshot supersedes, if any. The
/// snapshot may replace that database even though the record belongs to another cluster.
pub(crate) fn decode_superseded(own: &[u8]) -> io::Result<Option<u64>> {
    Ok(decode_replica_state(own)?.supersedes)
}

/// Decodes the replica's own state from the first part of a snapshot.
pub(crate) fn decode_replica_state(own: &[u8]) -> io::Result<ReplicaStateBody> {
    ReplicaStateBody::decode(own).map_err(invalid_data)
}

pub(crate) fn invalid_data(what: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
