//! Answers for display: `MembersView` and `NodeStatus`.

use bytes::Bytes;
use raftwright_core::NodeId;

use super::WireError;
use super::body::{Fields, LogIdBody, encode_u128};
use super::peer::{MembershipStateBody, decode_membership_state};
use super::stats::StatsBody;
use crate::status::{
    AddressClaim, KnownMember, MemberRow, MembersView, NodeStatus, SnapshotTransfer, SnapshotsView,
};

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct MembersBody {
    #[prost(uint64, optional, tag = "1")]
    leader: Option<u64>,
    #[prost(bool, tag = "2")]
    joint: bool,
    #[prost(string, optional, tag = "3")]
    job: Option<String>,
    #[prost(message, repeated, tag = "4")]
    members: Vec<MemberRowBody>,
    #[prost(uint64, tag = "5")]
    index: u64,
    #[prost(string, tag = "6")]
    answered_by: String,
    #[prost(bool, tag = "7")]
    is_leader: bool,
    #[prost(uint64, repeated, tag = "8")]
    out_of_space: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct MemberRowBody {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    address: String,
    #[prost(bool, tag = "3")]
    voter: bool,
    #[prost(bool, tag = "4")]
    outgoing: bool,
    #[prost(bool, tag = "5")]
    leader: bool,
    #[prost(uint64, optional, tag = "6")]
    match_index: Option<u64>,
    #[prost(bool, tag = "7")]
    connected: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StatusBody {
    #[prost(uint64, optional, tag = "1")]
    id: Option<u64>,
    #[prost(string, tag = "2")]
    address: String,
    #[prost(bytes = "bytes", optional, tag = "3")]
    cluster: Option<Bytes>,
    #[prost(message, optional, tag = "4")]
    membership_state: Option<MembershipStateBody>,
    #[prost(string, tag = "5")]
    role: String,
    #[prost(uint64, tag = "6")]
    term: u64,
    #[prost(message, optional, tag = "7")]
    leader: Option<LeaderBody>,
    #[prost(message, optional, tag = "8")]
    last_log_id: Option<LogIdBody>,
    #[prost(uint64, tag = "9")]
    durable_index: u64,
    #[prost(uint64, tag = "10")]
    commit_index: u64,
    #[prost(uint64, tag = "11")]
    applied_index: u64,
    #[prost(string, tag = "12")]
    version: String,
    #[prost(message, optional, boxed, tag = "13")]
    stats: Option<Box<StatsBody>>,
    #[prost(message, repeated, tag = "14")]
    members: Vec<KnownMemberBody>,
    #[prost(message, optional, boxed, tag = "15")]
    snapshots: Option<Box<SnapshotsBody>>,
    #[prost(uint32, tag = "16")]
    format: u32,
    #[prost(uint32, tag = "17")]
    newest_format: u32,
    #[prost(uint64, optional, tag = "18")]
    diverged_at: Option<u64>,
    #[prost(bool, tag = "25")]
    awaits_init: bool,
    #[prost(message, repeated, tag = "26")]
    claims: Vec<AddressClaimBody>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AddressClaimBody {
    #[prost(string, tag = "1")]
    address: String,
    #[prost(bytes = "bytes", tag = "2")]
    cluster: Bytes,
    #[prost(string, tag = "3")]
    by: String,
    #[prost(uint64, optional, tag = "4")]
    member: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SnapshotsBody {
    #[prost(message, optional, tag = "1")]
    log_start: Option<LogIdBody>,
    #[prost(message, optional, tag = "2")]
    newest: Option<LogIdBody>,
    #[prost(message, repeated, tag = "3")]
    transfers: Vec<SnapshotTransferBody>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SnapshotTransferBody {
    #[prost(string, tag = "1")]
    peer: String,
    #[prost(bool, tag = "2")]
    outgoing: bool,
    #[prost(uint64, tag = "3")]
    done: u64,
    #[prost(uint64, tag = "4")]
    bytes: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct KnownMemberBody {
    #[prost(uint64, optional, tag = "1")]
    id: Option<u64>,
    #[prost(string, tag = "2")]
    address: String,
    #[prost(bool, tag = "3")]
    voter: bool,
    #[prost(bool, tag = "4")]
    old_voter: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct LeaderBody {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    address: String,
}

impl From<&MembersView> for MembersBody {
    fn from(view: &MembersView) -> Self {
        Self {
            leader: view.leader.map(|id| id.0),
            joint: view.joint,
            job: view.job.clone(),
            members: view.members.iter().map(MemberRowBody::from).collect(),
            index: view.index.0,
            answered_by: view.answered_by.clone(),
            is_leader: view.is_leader,
            out_of_space: view.out_of_space.iter().map(|id| id.0).collect(),
        }
    }
}

impl MembersBody {
    pub(super) fn validate(self, fields: Fields) -> Result<MembersView, WireError> {
        Ok(MembersView {
            leader: self.leader.map(|id| fields.node_id(id)).transpose()?,
            joint: self.joint,
            job: self.job,
            members: self
                .members
                .into_iter()
                .map(|row| row.validate(fields))
                .collect::<Result<_, _>>()?,
            index: fields.index(self.index)?,
            answered_by: self.answered_by,
            is_leader: self.is_leader,
            out_of_space: self
                .out_of_space
                .into_iter()
                .map(|id| fields.node_id(id))
                .collect::<Result<_, _>>()?,
        })
    }
}

impl From<&MemberRow> for MemberRowBody {
    fn from(row: &MemberRow) -> Self {
        Self {
            id: row.id.0,
            address: row.address.clone(),
            voter: row.voter,
            outgoing: row.outgoing,
            leader: row.leader,
            match_index: row.match_index.map(|index| index.0),
            connected: row.connected,
        }
    }
}

impl MemberRowBody {
    fn validate(self, fields: Fields) -> Result<MemberRow, WireError> {
        Ok(MemberRow {
            id: fields.node_id(self.id)?,
            address: self.address,
            voter: self.voter,
            outgoing: self.outgoing,
            leader: self.leader,
            match_index: self.match_index.map(|index| fields.index(index)).transpose()?,
            connected: self.connected,
        })
    }
}

impl From<&NodeStatus> for StatusBody {
    fn from(status: &NodeStatus) -> Self {
        Self {
            id: status.id.map(|id| id.0),
            address: status.address.clone(),
            cluster: status.cluster.map(encode_u128),
            membership_state: Some(status.membership_state.into()),
            role: status.role.clone(),
            term: status.term.0,
            leader: status
                .leader
                .as_ref()
                .map(|(id, address)| LeaderBody { id: id.0, address: address.clone() }),
            last_log_id: Some(status.last_log_id.into()),
            durable_index: status.durable_index.0,
            commit_index: status.commit_index.0,
            applied_index: status.applied_index.0,
            version: status.version.clone(),
            stats: Some(Box::new(status.stats.as_ref().clone().into())),
            members: status.members.iter().map(KnownMemberBody::from).collect(),
            snapshots: Some(Box::new(status.snapshots.as_ref().into())),
            format: status.formats.0,
            newest_format: status.formats.1,
            diverged_at: status.diverged_at.map(|at| at.0),
            awaits_init: status.awaits_init,
            claims: status.claims.iter().map(AddressClaimBody::from).collect(),
        }
    }
}

impl From<&AddressClaim> for AddressClaimBody {
    fn from(claim: &AddressClaim) -> Self {
        Self {
            address: claim.address.clone(),
            cluster: encode_u128(claim.cluster),
            by: claim.by.clone(),
            member: claim.member.map(|id| id.0),
        }
    }
}

impl AddressClaimBody {
    fn validate(self, fields: Fields) -> Result<AddressClaim, WireError> {
        let Self { address, cluster, by, member } = self;
        let member = member.map(|id| fields.node_id(id)).transpose()?;
        Ok(AddressClaim { address, cluster: fields.decode_u128(&cluster)?, by, member })
    }
}

impl From<&SnapshotsView> for SnapshotsBody {
    fn from(view: &SnapshotsView) -> Self {
        let transfer = |transfer: &SnapshotTransfer| SnapshotTransferBody {
            peer: transfer.peer.clone(),
            outgoing: transfer.outgoing,
            done: transfer.done,
            bytes: transfer.bytes,
        };
        Self {
            log_start: Some(view.log_start.into()),
            newest: Some(view.newest.into()),
            transfers: view.transfers.iter().map(transfer).collect(),
        }
    }
}

impl SnapshotsBody {
    fn validate(self, fields: Fields) -> Result<SnapshotsView, WireError> {
        let transfer = |SnapshotTransferBody { peer, outgoing, done, bytes }| SnapshotTransfer {
            peer,
            outgoing,
            done,
            bytes,
        };
        Ok(SnapshotsView {
            log_start: fields.log_id(self.log_start)?,
            newest: fields.log_id(self.newest)?,
            transfers: self.transfers.into_iter().map(transfer).collect(),
        })
    }
}

impl From<&KnownMember> for KnownMemberBody {
    fn from(member: &KnownMember) -> Self {
        Self {
            id: member.id.map(|id| id.0),
            address: member.address.clone(),
            voter: member.voter,
            old_voter: member.old_voter,
        }
    }
}

impl KnownMemberBody {
    fn validate(self, fields: Fields) -> Result<KnownMember, WireError> {
        let Self { id, address, voter, old_voter } = self;
        let id = id.map(|id| fields.node_id(id)).transpose()?;
        Ok(KnownMember { id, address, voter, old_voter })
    }
}

impl StatusBody {
    pub(super) fn validate(self, fields: Fields) -> Result<NodeStatus, WireError> {
        let leader = self.leader.map(|leader| {
            let id: NodeId = fields.node_id(leader.id)?;
            Ok::<_, WireError>((id, leader.address))
        });
        Ok(NodeStatus {
            id: self.id.map(|id| fields.node_id(id)).transpose()?,
            address: self.address,
            cluster: self.cluster.map(|bytes| fields.decode_u128(&bytes)).transpose()?,
            membership_state: decode_membership_state(fields, self.membership_state)?,
            role: self.role,
            term: fields.term(self.term)?,
            leader: leader.transpose()?,
            last_log_id: fields.log_id(self.last_log_id)?,
            durable_index: fields.index(self.durable_index)?,
            commit_index: fields.index(self.commit_index)?,
            applied_index: fields.index(self.applied_index)?,
            version: self.version,
            stats: Box::new(self.stats.map(|body| (*body).into()).unwrap_or_default()),
            members: self
                .members
                .into_iter()
                .map(|member| member.validate(fields))
                .collect::<Result<_, _>>()?,
            snapshots: Box::new(self.snapshots.map_or_else(
                || Ok(SnapshotsView::default()),
                |snapshots| snapshots.validate(fields),
            )?),
            formats: (self.format, self.newest_format),
            diverged_at: self.diverged_at.map(|at| fields.index(at)).transpose()?,
            awaits_init: self.awaits_init,
            claims: self
                .claims
                .into_iter()
                .map(|claim| claim.validate(fields))
                .collect::<Result<_, _>>()?,
        })
    }
}
