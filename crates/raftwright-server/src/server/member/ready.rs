//! Execution of the replica's [`Ready`]: each result becomes actions for the runtime.

use raftwright_core::{Index, Membership, Message, NodeId, Time};
use raftwright_protocol::wire::{Frame, encode_message};
use raftwright_protocol::{Answer, Reason, Refusal, Reply};

use super::moves::OWN;
use super::{Action, Connections, End, Member, events};
use crate::notice::{Notice, Remedy};
use crate::replica::{
    Divergence, Forward, Halt, InstalledSnapshot, Origin, OutgoingMessage, Ready, RoleChange,
    URGENT,
};
use crate::server::dials::DialPurpose;
use crate::server::{LOCAL, REPLY_BYTES_MAX};
use crate::storage::snapshots::SnapshotJob;

/// Unsent bytes on the connection to the leader at which no more requests are forwarded to it.
const FORWARD_BYTES_MAX: usize = 16 * 1024 * 1024;

impl Member {
    /// Carries out the results of a step of the replica, in the order of their fields.
    pub(super) fn execute_ready(&mut self, now: Time, ready: &mut Ready) {
        // All fields are named, so that none can be forgotten.
        let Ready {
            role_changes,
            memberships,
            installed,
            messages,
            compaction,
            write,
            log_reads,
            frozen,
            to_hash,
            file_jobs,
            damage,
            pruned,
            replaced,
            discarded,
            snapshot_answer,
            snapshot_receivers,
            replies,
            forwards,
            identity_requests,
            lines,
            alarms,
            warning,
            removed,
            divergence,
            halt,
        } = ready;

        for change in role_changes.drain(..) {
            self.note_role_change(change);
        }
        for membership in memberships.drain(..) {
            self.handle_membership_change(now, &membership);
        }
        if let Some(installed) = installed.take() {
            self.report_installed_snapshot(installed);
        }

        for message in messages.drain(..) {
            self.send_message(&message);
        }
        self.actions.extend(compaction.take().map(Action::Compact));
        if let Some((write_id, write)) = write.take() {
            self.actions.push(Action::Write { write_id: Some(write_id), write });
        }
        self.note_commit();
        self.actions.extend(log_reads.drain(..).map(Action::ReadLog));

        let jobs = [
            frozen.take().map(SnapshotJob::Write),
            pruned.take().map(|at| SnapshotJob::Prune(at, replaced.take())),
            discarded.take().map(SnapshotJob::Discard),
            to_hash.take().map(SnapshotJob::Hash),
        ];
        self.actions
            .extend(jobs.into_iter().flatten().chain(file_jobs.drain(..)).map(Action::Snapshot));
        if let Some(answer) = snapshot_answer.take() {
            self.answer_snapshot(answer);
        }
        for (peer, term) in snapshot_receivers.drain(..) {
            self.send_snapshot(now, peer, term);
        }

        for (origin, reply) in replies.drain(..) {
            self.send_reply(origin, reply);
        }
        for forward in forwards.drain(..) {
            self.forward_request(now, forward);
        }
        for (request, address) in identity_requests.drain(..) {
            self.dials.dial(now, DialPurpose::Meet { request, address }, &mut self.actions);
        }
        self.actions.extend(lines.drain(..).map(|(index, lines)| Action::Show { index, lines }));

        if let Some(what) = warning.take() {
            self.actions.push(Action::Log(Notice::Warning(what)));
        }
        alarms.drain(..).for_each(|(peer, what)| self.cut_off_peer(now, peer, what));
        self.handle_stops(removed.take(), damage.take(), divergence.take(), halt.take());
    }

    /// Tells the log how far it is committed, if that has changed.
    fn note_commit(&mut self) {
        let raft = self.replica.raft();
        let committed = raft.commit_index().min(raft.durable_index());
        if committed > self.noted_commit {
            self.noted_commit = committed;
            self.actions.push(Action::NoteCommit(committed));
        }
    }

    /// Handles the results that may end this member, or stop it from serving.
    fn handle_stops(
        &mut self,
        removed: Option<Index>,
        damage: Option<String>,
        divergence: Option<Divergence>,
        halt: Option<Halt>,
    ) {
        if let Some(at) = removed {
            self.end_with(End::Removed(at));
        }
        if let Some(what) = damage {
            self.report_damaged_file(&what);
        }
        if let Some(divergence) = divergence {
            self.report_divergence(divergence);
        }
        if let Some(why) = halt {
            self.end_with(End::Halted(why));
        }
    }

    fn note_role_change(&mut self, change: RoleChange) {
        let members = self.replica.raft().membership();
        let has_leader = change.leader.is_some();
        let is_new = self.elections.handle_role_change(change, members, &mut self.actions);
        self.counts.leader_changes += u64::from(is_new && has_leader);
    }

    /// Closes the connections of a peer that sent an invalid message.
    fn cut_off_peer(&mut self, now: Time, peer: NodeId, what: &str) {
        self.actions.push(Action::WarnProtocolError(format!(
            "{} sent an invalid message ({what}); its connections were closed",
            self.address_or_id(peer)
        )));
        let both = [self.connections.inbound(peer), self.connections.outbound(peer)];
        for id in both.into_iter().flatten() {
            self.drop_connection(now, id);
        }
    }

    /// Handles a new configuration: connects to its members.
    fn handle_membership_change(&mut self, now: Time, membership: &Membership) {
        let text = events::describe_membership(membership);
        self.actions.push(Action::RecordEvent("membership", text));
        self.warn_of_other_address(membership);
        self.dial_members(now, membership);
    }

    /// Sends a request on the connection that this member dialled, and a response on the one that
    /// the peer dialled. Without that connection the message is dropped, because the core sends
    /// again what a peer lacks.
    fn send_message(&mut self, OutgoingMessage { to, message, entries }: &OutgoingMessage) {
        let link = if message.is_response() { Connections::inbound } else { Connections::outbound };
        let Some(id) = link(&self.connections, *to) else { return };
        self.elections.record_vote(*to, message, &mut self.actions);
        let digest = self.replica.digest();
        let frame = encode_message(message, entries, self.space.free_log_bytes(), digest);
        let marks = match message {
            Message::AppendEntries(append) if !append.entries.is_empty() => {
                let prev = append.prev_log_id.index;
                let many = append.entries.len() as u64;
                self.counts.appends_sent += 1;
                self.counts.entries_sent += many;
                Some((prev, Index(prev.0 + many)))
            }
            _ => None,
        };
        if self.connections.add_waiting_bytes(id, frame.byte_count()) {
            self.actions.push(Action::Push { to: id, frame, entries: marks });
        }
    }

    /// Sends a reply to the client that made the request, or to the member that forwarded it.
    fn send_reply(&mut self, origin: Origin, mut reply: Reply) {
        if (origin.connection, origin.request) == (LOCAL, OWN) {
            return self.handle_address_change_reply(&reply);
        }
        if let Answer::Read(answer) = &reply.answer
            && answer.response.len() > REPLY_BYTES_MAX
            && origin.connection != LOCAL
            && !self.connections.has_room_for_answer(answer.response.len())
        {
            let what = "clients do not read the large answers that they asked for".into();
            reply.answer = Refusal::not_applied(Reason::Busy { what }).into();
        }
        match &reply.answer {
            Answer::Written { .. } => self.write_arrivals_us.push(origin.since_us),
            Answer::Refused(_) => self.counts.refused += 1,
            _ => {}
        }

        let action = if let Answer::Report(report) = &mut reply.answer {
            let status = &mut report.status;
            status.cluster = Some(self.me.cluster);
            status.claims = self.claims.iter().cloned().collect();
            status.snapshots.transfers = self.transfers();
            self.add_member_data(&mut status.members);
            // Updates the free disk space for the next status.
            self.space.request_check(&mut self.actions);
            Action::Report { origin, reply: Box::new(reply) }
        } else {
            Action::reply(origin, reply)
        };
        let is_open = self.connections.handle_answer(origin, &action, &mut self.replica);
        if is_open {
            self.actions.push(action);
        }
    }

    /// Forwards a client's request to the leader. Refuses it if too many bytes wait on the connection, because
    /// nothing else limits what many clients send to one follower.
    fn forward_request(&mut self, now: Time, forward: Forward) {
        let Forward { to, number: id, client, owner, user, request } = forward;
        let Some(connection) = self.connections.outbound(to) else { return };
        if self.connections.waiting_bytes(connection) < FORWARD_BYTES_MAX || client == URGENT {
            return self.push(connection, &Frame::Forward { id, client, owner, user, request });
        }
        let what = "the leader takes requests more slowly than they come".into();
        let answer = Refusal::not_applied(Reason::Busy { what }).into();
        let reply = Reply { answer, forwarded_to: None };
        self.replica.handle_forwarded_reply(now, to, id, reply);
    }

    /// Reports an installed snapshot. The lines of the entries in it are not shown here.
    fn report_installed_snapshot(&mut self, InstalledSnapshot { at, skipped }: InstalledSnapshot) {
        // Advances the shown mark past the snapshot.
        self.actions.push(Action::Show { index: at.index, lines: Vec::new() });
        let text = format!("{} took over a snapshot of all entries up to {}", self.me.id, at.index);
        self.actions.push(Action::RecordEvent("snapshot", text));
        if skipped > 0 {
            let what = format!(
                "{skipped} entries up to index {} came in a snapshot: their lines are not shown here",
                at.index
            );
            self.actions.push(Action::Log(Notice::Fact(what)));
        }
    }

    fn report_damaged_file(&mut self, what: &str) {
        let text = format!(
            "{what}; reads of that data fail here. If the other members are a majority, this one fetches it from \
             them; if not, restore a backup"
        );
        self.actions.push(Action::RecordEvent("damage", text.clone()));
        self.actions.push(Action::Log(Notice::Warning(text)));
    }

    /// Reports that this member's log or state differs from that of other members.
    fn report_divergence(&mut self, divergence: Divergence) {
        let leader = self.elections.leader().map_or("ADDRESS".into(), |id| self.address_or_id(id));
        let remedy = Remedy::replace(&self.me.id.to_string(), &self.me.address, &leader);
        if let Divergence::Log(at) = divergence {
            self.actions.push(Action::RecordDivergence(at));
        }
        let notice = match divergence {
            Divergence::Log(at) => Notice::Diverged { at, remedy },
            Divergence::State(at) => Notice::Outvoted { at, address: self.me.address.clone() },
            Divergence::Undecided(at) => Notice::Warning(format!(
                "the members have different states at index {at}, and no state has a majority"
            )),
            Divergence::Damage(_) => Notice::Warning(
                "this member stops serving until the leader has sent it a snapshot in place of the damaged file".into(),
            ),
        };
        self.actions.push(Action::RecordEvent("diverged", notice.to_string()));
        self.actions.push(Action::Log(notice));
    }
}
