//! Builds a replica's diagnostic report: its status, its last log entries, and the requests that it
//! recently rejected.
//!
//! Requests are rejected in many places. Instead of recording each rejection at its source,
//! [`Replica::note_rejections`] finds them among the outgoing replies.

use bytes::Bytes;
use raftwright_core::{
    Index, Member, Membership, NodeId, PeerStatus, Rejected, RoleKind, SameKind, Time,
};
use raftwright_log::{Entry, Kind};
use raftwright_protocol::diagnosis::{
    Asked, ChangeView, PastRejection, PeerView, RejectedItem, StateAtRejection,
};
use raftwright_protocol::payload::Payload;
use raftwright_protocol::report::{TAIL_TEXT_BYTES, TailEntry, TailKind};
use raftwright_protocol::stats::Stats;
use raftwright_protocol::{
    Answer, KnownMember, MembershipState, NodeStatus, Sections, ServerReport, SnapshotsView, fill,
};

use super::cluster::members::describe_change;
use super::write::disk_space::byte_count;
use super::{Chunk, Replica};

/// Maximum number of log entries in a report.
const TAIL_MAX: u32 = 64;

/// A rejection by the replica itself. The Raft core keeps a separate record of its own rejections.
#[derive(Clone, Debug)]
pub(super) struct ReplicaRejection {
    item: RejectedItem,
    state: StateAtRejection,
}

impl SameKind for ReplicaRejection {
    /// Returns `true` if both rejections have the same cause and should be counted together.
    fn is_same_kind(&self, other: &Self) -> bool {
        self.item.is_same_kind(&other.item)
    }
}

impl Replica {
    /// Returns this member's view of itself and the cluster.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        let status = self.raft.status();
        // A job may be modifying the state, so its size cannot be read now.
        let (mut usage, problem) =
            match self.idle_machine().and_then(|machine| machine.apply.statistics()) {
                Some((usage, problem, _)) => (usage, problem),
                None => (
                    self.machine.last_usage.to_vec(),
                    self.machine.last_problem.as_deref().cloned(),
                ),
            };
        let bytes = self.machine.last_key_bytes;
        if bytes > 0 {
            let bytes_max = self.limits.key_table_bytes_max.into();
            let what = "idempotency keys".into();
            usage.push(crate::Usage { what, bytes, bytes_max, evicts: false });
        }
        let time_ms = self.clock.cluster_time();
        let backup = self.backup_duty.status(&self.machine.backup, self.leads_backup(), time_ms);
        let named = |id| (id, self.address_or_empty(id));
        // The core of a diverged member still campaigns, or briefly remains the leader, but its
        // messages are dropped. Report a follower without a leader instead.
        let (role, leader) = if self.condition.may_vote() {
            (status.role, status.leader)
        } else {
            (RoleKind::Follower, None)
        };
        fill!(NodeStatus {
            id: Some(status.id),
            address: named(status.id).1,
            membership_state: MembershipState::Member,
            role: role.into(),
            term: status.term,
            leader: leader.map(named),
            last_log_id: status.last_log_id,
            durable_index: status.durable_index,
            commit_index: status.commit_index,
            applied_index: self.machine.applied(),
            revision: self.machine.revision,
            version: env!("CARGO_PKG_VERSION").into(),
            cluster: None,
            stats: Box::new(fill!(Stats {
                usage,
                problems: Vec::from_iter(problem),
                files: self.files_status(),
                backup,
                cluster_time_ms: time_ms,
                snapshot_error: self.snapshots.error().map(str::to_owned),
            })),
            members: known_members(self.membership()),
            snapshots: Box::new(fill!(SnapshotsView {
                log_start: status.log_start.index,
                newest: self.snapshots.newest(),
                transfers: Vec::new(),
            })),
            format: self.machine.format(),
            newest_format: self.machine.newest_format,
            diverged_at: self.condition.diverged_at(),
            lost_files: self.condition.lost_files().map(str::to_owned),
            state_differs_at: self.state_differs_at(),
            awaits_comparison: self.awaits_comparison(),
            lost_entries: self.lost_entries(),
            awaits_init: false,
            awaits_backup: None,
            claims: Vec::new(),
        })
    }

    /// Records the rejections among the replies that were queued since the last call, for
    /// diagnostics. They are attributed to requests of the kind `asked`.
    pub(super) fn note_rejections(&mut self, now: Time, asked: Asked) {
        for at in self.step.replies_checked..self.ready.replies.len() {
            // Skip replies to forwarded requests, because the leader records those rejections.
            let (_, reply) = &self.ready.replies[at];
            if reply.forwarded_to.is_none()
                && let Answer::Rejected(rejection) = &reply.answer
            {
                let rejection = rejection.clone();
                self.record_rejected_item(now, RejectedItem::Client { asked, rejection });
            }
        }
        self.step.replies_checked = self.ready.replies.len();
    }

    /// Returns `true` if there is disk space for the entries that the leader sent. Otherwise
    /// records the rejection, and the caller drops the message without responding.
    pub(super) fn admit_entries(&mut self, now: Time, from: NodeId, received: &Chunk) -> bool {
        let bytes = byte_count(&received.bytes);
        let free = self.space.own_free;
        let has_space =
            self.space.has_space_for_entries(bytes) && !self.awaits_file_space(received);
        if !has_space {
            self.space.dropped_bytes = bytes;
            self.record_rejected_item(now, RejectedItem::Entries { from, bytes, free });
        }
        has_space
    }

    /// Records a rejection for diagnostics, together with this member's current Raft state.
    pub(crate) fn record_rejected_item(&mut self, now: Time, item: RejectedItem) {
        let state = fill!(StateAtRejection {
            term: self.raft.term(),
            last_log_id: self.raft.last_log_id(),
            leader: self.raft.leader(),
        });
        if matches!(item, RejectedItem::Client { .. }) {
            self.signals.note_rejection(now);
        }
        self.rejections.note(now, ReplicaRejection { item, state });
    }

    /// Returns what the replica has rejected in the last `period` milliseconds.
    pub(super) fn recent_rejections(
        &self,
        now: Time,
        period: u64,
    ) -> impl Iterator<Item = &RejectedItem> {
        self.rejections.iter().filter(move |it| now - it.last <= period).map(|it| &it.what.item)
    }

    /// Returns this member's report. The server and the runtime later add the fields that only they
    /// know.
    pub(super) fn report(&self, now: Time, sections: Sections) -> ServerReport {
        let tail = self.last_entries(sections.tail);
        let status = fill!(NodeStatus { signals: Box::new(self.signals(now)), ..self.status() });
        let report = fill!(ServerReport { tail, ..ServerReport::of(status, sections) });
        if !sections.diagnosis {
            return report;
        }
        let core = self.raft.status();
        let ago = |then: Time| now - then;
        let peer = |peer: &PeerStatus| {
            fill!(PeerView {
                id: peer.id,
                match_index: peer.match_index,
                next_index: peer.next_index,
                installing: peer.installing,
                connected: peer.connected,
                answered_ms: peer.answered.map(ago),
            })
        };
        fill!(ServerReport {
            rejected: self.past_rejections(now),
            peers: core.peers.iter().map(peer).collect(),
            reaches: self.peers.linked.iter().copied().collect(),
            change: self.change_view(core.catching_up.map(|(_, since)| ago(since))),
            write_out_ms: core.write_out_since.map(ago),
            ..report
        })
    }

    /// Returns the last entries of the log that are still in memory, for display.
    fn last_entries(&self, tail: u32) -> Vec<TailEntry> {
        let last = self.raft.last_log_id().index.0;
        let first = (last + 1).saturating_sub(u64::from(tail.min(TAIL_MAX)));
        let entries = (first..=last).filter_map(|index| self.log.buffer.get(Index(index)));
        entries.map(|entry| tail_entry(&entry)).collect()
    }

    /// Returns the rejections by the core and by the replica, with the most recent occurrence last.
    fn past_rejections(&self, now: Time) -> Vec<PastRejection> {
        let past = |what, state, count, first: Time, last: Time| {
            let first_ms = now - first;
            let last_ms = now - last;
            fill!(PastRejection { count, first_ms, last_ms, ..PastRejection::of(what, state) })
        };
        let core = self.raft.rejections().iter().map(|kept| {
            let Rejected { from, what: request, term, last_log_id, leader, .. } = kept.what;
            let state = fill!(StateAtRejection { term, last_log_id, leader });
            past(RejectedItem::Peer { from, request }, state, kept.count, kept.first, kept.last)
        });
        let own = self.rejections.iter().map(|kept| {
            let ReplicaRejection { item, state } = kept.what.clone();
            past(item, state, kept.count, kept.first, kept.last)
        });
        let mut all: Vec<PastRejection> = core.chain(own).collect();
        all.sort_by_key(|rejection| std::cmp::Reverse(rejection.last_ms));
        all
    }

    /// Returns the progress of the pending membership change, for diagnostics.
    fn change_view(&self, stuck_ms: Option<u64>) -> Option<ChangeView> {
        let membership = self.membership();
        let pending = membership.pending_change.as_ref()?;
        let (what, about) = describe_change(pending.kind);
        let index = self.raft.status().membership_index;
        let joint = membership.old_voters.is_some();
        Some(fill!(ChangeView { what, about, index, joint, stuck_ms }))
    }
}

/// Returns the members in a configuration, as they are shown to clients.
pub(crate) fn known_members(membership: &Membership) -> Vec<KnownMember> {
    let known = |(id, member): (&NodeId, &Member)| {
        fill!(KnownMember {
            id: Some(*id),
            address: member.address.clone(),
            voter: membership.voters.contains(id),
            old_voter: membership.old_voters.as_ref().is_some_and(|old| old.contains(id)),
            stays_learner: membership.stays_learner(*id),
            invited: member.is_invited()
        })
    };
    membership.members.iter().map(known).collect()
}

/// Describes a log entry for display.
fn tail_entry(entry: &Entry) -> TailEntry {
    let (kind, text) = match entry.kind {
        Kind::NOOP => (TailKind::Noop, Bytes::new()),
        Kind::MEMBERSHIP => (TailKind::Membership, describe(entry).into()),
        Kind::COMMAND | Kind::USER_COMMAND | Kind::KEYED_COMMAND | Kind::ADDRESSED_COMMAND => {
            (TailKind::Command, command_text(entry))
        }
        Kind::ADMIN => (TailKind::Admin, describe(entry).into()),
        Kind::TIME | Kind::BUMP => (TailKind::Time, Bytes::new()),
        Kind::FORMAT => (TailKind::Format, Bytes::new()),
        Kind::VERIFICATION => (TailKind::Verification, Bytes::new()),
        Kind::BACKUP => (TailKind::Backup, describe(entry).into()),
        Kind::MEMBER_DATA => (TailKind::MemberData, entry.payload.clone()),
        _ => (TailKind::Session, describe(entry).into()),
    };
    fill!(TailEntry {
        index: entry.index,
        term: entry.term,
        kind,
        text: text[..text.len().min(TAIL_TEXT_BYTES)].to_vec(),
        size: entry.payload.len() as u64,
    })
}

/// Describes an entry without a client's command. The text is displayed after the kind of the entry.
fn describe(entry: &Entry) -> String {
    match Payload::decode(entry.kind, &entry.payload) {
        Ok(Payload::Register { .. }) => format!("{} begins", entry.index),
        Ok(Payload::EndSession { session }) => format!("{session} ends"),
        Ok(Payload::Withdraw(name)) => format!("{name} is withdrawn"),
        Ok(Payload::RejectedCommand { position, .. }) => format!("{position} is not admitted"),
        Ok(Payload::Membership(new)) if new.is_joint() => "joint".into(),
        Ok(Payload::Membership(new)) if new.members.len() > new.voters.len() => "learner".into(),
        Ok(Payload::Membership(_)) => "members".into(),
        Ok(Payload::Admin { command, .. }) => command.to_string(),
        Ok(Payload::Backup { change, .. }) => change.to_string(),
        _ => String::new(),
    }
}

/// Returns the client's command from an entry, without the header.
fn command_text(entry: &Entry) -> Bytes {
    match Payload::decode(entry.kind, &entry.payload) {
        Ok(Payload::Command { bytes, .. }) => bytes,
        Ok(_) | Err(_) => Bytes::new(),
    }
}
