//! Status and recent log entries of a replica, for display.

use bytes::Bytes;
use raftwright_core::{Index, Member, Membership, NodeId};
use raftwright_log::{Entry, Kind};
use raftwright_protocol::payload::{COMMAND_HEADER_BYTES, Payload, USER_COMMAND_HEADER_BYTES};
use raftwright_protocol::report::{TAIL_TEXT_BYTES, TailEntry, TailKind};
use raftwright_protocol::stats::Stats;
use raftwright_protocol::{KnownMember, MembershipState, NodeStatus, SnapshotsView};

use super::Replica;

/// Maximum number of log entries that are shown.
const TAIL_MAX: u32 = 64;

/// Returns the replica's view of itself and the cluster.
pub(super) fn status(replica: &Replica) -> NodeStatus {
    let status = replica.raft.status();
    // The stand-in of a state machine that works is empty.
    let usage = if replica.is_machine_busy() { Vec::new() } else { replica.machine.usage() };
    let named = |id| (id, replica.address_of(id).unwrap_or_default().to_owned());
    NodeStatus {
        id: Some(status.id),
        address: named(status.id).1,
        membership_state: MembershipState::Member,
        role: status.role.into(),
        term: status.term,
        leader: status.leader.map(named),
        last_log_id: status.last_log_id,
        durable_index: status.durable_index,
        commit_index: status.commit_index,
        applied_index: replica.machine.applied(),
        version: env!("CARGO_PKG_VERSION").into(),
        cluster: None,
        stats: Box::new(Stats { usage, ..Stats::default() }),
        members: known_members(replica.membership()),
        snapshots: Box::new(SnapshotsView {
            log_start: status.log_start.index,
            newest: replica.snapshots.newest(),
            transfers: Vec::new(),
        }),
        format: replica.machine.format(),
        newest_format: replica.machine.newest_format(),
        diverged_at: replica.diverged_at,
        awaits_init: false,
        claims: Vec::new(),
    }
}

/// Returns the members in a configuration, as they are shown to clients.
fn known_members(membership: &Membership) -> Vec<KnownMember> {
    let known = |(id, member): (&NodeId, &Member)| KnownMember {
        id: Some(*id),
        address: member.address.clone(),
        voter: membership.voters.contains(id),
        old_voter: membership.old_voters.as_ref().is_some_and(|old| old.contains(id)),
    };
    membership.members.iter().map(known).collect()
}

impl Replica {
    /// Returns the last entries of the log that are still in memory, for display.
    pub(super) fn last_entries(&self, tail: u32) -> Vec<TailEntry> {
        let last = self.raft.last_log_id().index.0;
        let first = (last + 1).saturating_sub(u64::from(tail.min(TAIL_MAX)));
        let entries = (first..=last).filter_map(|index| self.log.buffer().get(Index(index)));
        let tail = entries.map(|entry| {
            let (kind, text) = match entry.kind {
                Kind::NOOP => (TailKind::Noop, Bytes::new()),
                Kind::MEMBERSHIP => (TailKind::Membership, Bytes::new()),
                Kind::COMMAND => (TailKind::Command, command_text(&entry, COMMAND_HEADER_BYTES)),
                Kind::USER_COMMAND => {
                    (TailKind::Command, command_text(&entry, USER_COMMAND_HEADER_BYTES))
                }
                Kind::ADMIN => (TailKind::Admin, admin_text(&entry).into()),
                Kind::TIME => (TailKind::Time, Bytes::new()),
                Kind::FORMAT => (TailKind::Format, Bytes::new()),
                _ => (TailKind::Session, session_text(&entry).into()),
            };
            TailEntry {
                index: entry.index,
                term: entry.term,
                kind,
                text: text[..text.len().min(TAIL_TEXT_BYTES)].to_vec(),
                size: entry.payload.len() as u64,
            }
        });
        tail.collect()
    }
}

/// Describes a session entry, after the word "session".
fn session_text(entry: &Entry) -> String {
    match Payload::decode(entry.kind, &entry.payload) {
        Ok(Payload::Register { .. }) => format!("{} begins", entry.index),
        Ok(Payload::EndSession { session }) => format!("{session} ends"),
        Ok(Payload::Withdraw(name)) => format!("{name} is withdrawn"),
        _ => String::new(),
    }
}

/// Describes the administrative change.
fn admin_text(entry: &Entry) -> String {
    match Payload::decode(entry.kind, &entry.payload) {
        Ok(Payload::Admin { command, .. }) => command.to_string(),
        _ => String::new(),
    }
}

/// Returns the client's own bytes of a command entry.
fn command_text(entry: &Entry, header_bytes: usize) -> Bytes {
    entry.payload.slice(header_bytes.min(entry.payload.len())..)
}
