//! Turns the results of a replica step (a [`Ready`]) into actions for the runtime: messages to
//! send, log writes, replies and notices.

use raftwright_core::{Index, Membership, Message, NodeId, Time};
use raftwright_protocol::format::has_format_5;
use raftwright_protocol::wire::{Frame, encode_message};
use raftwright_protocol::{Answer, Reason, Rejection, Reply};

use super::{Action, Connections, End, Member, events};
use crate::notice::{Notice, Remedy};
use crate::replica::{
    Divergence, Forward, Halt, InstalledSnapshot, Origin, OutgoingMessage, Ready, RoleChange,
    URGENT,
};
use crate::server::dials::DialPurpose;
use crate::server::{LOCAL, REPLY_BYTES_MAX, name_predecessors};
use crate::storage::snapshots::SnapshotJob;

/// The member stops forwarding requests while this many bytes are unsent on its connection to the
/// leader.
const FORWARD_BYTES_MAX: usize = 16 * 1024 * 1024;

impl Member {
    /// Executes the results of a replica step, in the order of the fields of [`Ready`].
    pub(super) fn execute_ready(&mut self, now: Time, ready: &mut Ready) {
        // The pattern lists every field, so that a new field cannot be overlooked.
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
            corruption,
            is_repaired,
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
        if !self.replica.is_upgraded && has_format_5(self.replica.summary().format()) {
            self.replica.is_upgraded = true;
            self.actions.push(Action::UpgradeDirectory);
        }

        for message in messages.drain(..) {
            if !self.must_withhold(&message.message) {
                self.send_message(&message);
            }
        }
        if let Some(compaction) = compaction.take() {
            self.actions.push(Action::Compact(compaction));
        }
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
            self.send_reply(now, origin, reply);
        }
        for forward in forwards.drain(..) {
            self.forward_request(now, forward);
        }
        for (request, address) in identity_requests.drain(..) {
            self.dials.dial(now, DialPurpose::Identify { request, address }, &mut self.actions);
        }
        self.actions.extend(lines.drain(..).map(|(index, lines)| Action::Show { index, lines }));

        if std::mem::take(is_repaired) {
            self.report_repaired_files();
        }
        if let Some(what) = warning.take() {
            self.actions.push(Action::Log(Notice::Warning(what)));
        }
        for (peer, what) in alarms.drain(..) {
            self.disconnect_peer(now, peer, what);
        }
        self.handle_stops(removed.take(), corruption.take(), divergence.take(), halt.take());
    }

    /// Tells the log up to which index it is both committed and durable, if that index has
    /// advanced.
    fn note_commit(&mut self) {
        let raft = self.replica.raft();
        let committed = raft.commit_index().min(raft.durable_index());
        if committed > self.noted_commit {
            self.noted_commit = committed;
            self.actions.push(Action::NoteCommit(committed));
        }
    }

    /// Handles the results that may stop this member or keep it from serving.
    fn handle_stops(
        &mut self,
        removed: Option<Index>,
        corruption: Option<String>,
        divergence: Option<Divergence>,
        halt: Option<Halt>,
    ) {
        if let Some(at) = removed {
            self.end_with(End::Removed(at));
        }
        if let Some(what) = corruption {
            self.report_corrupt_file(&what);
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
        let reason = self.replica.transfer_reason();
        let is_new = self.elections.handle_role_change(change, members, reason, &mut self.actions);
        self.counts.leader_changes += u64::from(is_new && has_leader);
    }

    /// Closes the connections of a peer that sent an invalid message.
    fn disconnect_peer(&mut self, now: Time, peer: NodeId, what: &str) {
        self.actions.push(Action::WarnProtocolError(format!(
            "{} sent an invalid message ({what}); its connections were closed",
            self.address_or_id(peer)
        )));
        self.drop_peer(now, peer);
    }

    /// Reports a new configuration and connects to its members.
    fn handle_membership_change(&mut self, now: Time, membership: &Membership) {
        let text = events::describe_membership(membership);
        self.actions.push(Action::RecordEvent("membership", text));
        self.follow_recorded_address();
        self.dial_members(now);
    }

    /// Sends a Raft message. Requests use the connection that this member dialed, and responses use
    /// the connection that the peer dialed.
    ///
    /// If that connection does not exist, the message is dropped. This is safe because the core
    /// retransmits whatever a peer is missing.
    fn send_message(&mut self, OutgoingMessage { to, message, entries }: &OutgoingMessage) {
        let link = if message.is_response() { Connections::inbound } else { Connections::outbound };
        let Some(id) = link(&self.connections, *to) else { return };
        self.elections.record_vote(*to, message, &mut self.actions);
        let digest = self.replica.digest();
        let frame = encode_message(message, entries, self.replica.fitness_report(), digest);
        let entry_range = match message {
            Message::AppendEntries(append) if !append.entries.is_empty() => {
                let prev = append.prev_log_id.index;
                let count = append.entries.len() as u64;
                self.counts.appends_sent += 1;
                self.counts.entries_sent += count;
                Some((prev, Index(prev.0 + count)))
            }
            _ => None,
        };
        if self.connections.add_waiting_bytes(id, frame.byte_count()) {
            self.actions.push(Action::Push { to: id, frame, entries: entry_range });
        }
    }

    /// Sends this member's backup report to the peers that do not have the latest one.
    pub(super) fn send_backup_reports(&mut self, now: Time) {
        while let Some((peer, report)) = self.replica.take_backup_report(now) {
            if let Some(id) = self.connections.outbound(peer) {
                self.push(id, &Frame::BackupReport(Box::new(report)));
            }
        }
    }

    /// Sends a reply to the client that made the request, or to the member that forwarded it.
    fn send_reply(&mut self, now: Time, origin: Origin, mut reply: Reply) {
        reply.answer.limit_size();
        if let Answer::Read(answer) = &reply.answer
            && answer.response.len() > REPLY_BYTES_MAX
            && origin.connection != LOCAL
            && !self.connections.has_room_for_answer(answer.response.len())
        {
            let what = "too much memory is held by responses that clients have not read".into();
            reply.answer = Rejection::not_applied(Reason::Busy { what }).into();
        }
        match &reply.answer {
            Answer::Written { .. } => self.write_arrivals_us.push(origin.since_us),
            Answer::Rejected(_) => self.counts.refused += 1,
            _ => {}
        }

        if let Answer::Report(report) = &mut reply.answer {
            let status = &mut report.status;
            status.cluster = Some(self.me.cluster);
            status.claims = self.claims.iter().cloned().collect();
            status.predecessors = name_predecessors(&self.me);
            if self.is_joining() {
                // The member dials nobody, and its configuration is outdated.
                status.signals.contacts.clear();
            }
            status.signals.other_address = self.unexpected_address();
            for contact in &mut status.signals.contacts {
                contact.is_inbound_connected = self.connections.inbound(contact.id).is_some();
                contact.dispute = self.disputes.get(&contact.id).cloned();
                contact.failure = self.dials.last_failure(contact.id.0);
            }
            status.signals.file_error = self.space.file_error(now);
            status.snapshots.transfers = self.transfers();
            self.add_member_data(&mut status.members);
            // Refresh the free disk space, so that the next status report is up to date.
            self.space.request_check(&mut self.actions);
        }
        let answer = (origin.call != 0).then(|| reply.answer.clone());
        let action = match reply.answer {
            Answer::Report(_) => Action::Report { origin, reply: Box::new(reply) },
            _ => Action::reply(origin, reply),
        };
        let is_open = self.connections.handle_answer(origin, &action, &mut self.replica);
        if is_open {
            self.calls.end(origin, answer, action, &mut self.actions);
        }
    }

    /// Forwards a client's request to the leader. The request is rejected if too many bytes are
    /// unsent on that connection, because nothing else limits how much many clients can send
    /// through one follower.
    fn forward_request(&mut self, now: Time, forward: Forward) {
        let Forward { to, number: id, client, owner, user, address, certificate, request } =
            forward;
        let Some(mut connection) = self.connections.outbound(to) else { return };
        let backlog = self.connections.waiting_bytes(connection);
        // A lease could expire while its renewal waits behind other clients' writes. The connection
        // that the leader has opened carries no writes in this direction.
        if request.is_without_session() && backlog >= REPLY_BYTES_MAX {
            connection = self.connections.inbound(to).unwrap_or(connection);
        }
        if backlog < FORWARD_BYTES_MAX || client == URGENT || request.is_without_session() {
            return self.push(
                connection,
                &Frame::Forward { id, client, owner, user, address, certificate, request },
            );
        }
        let what = "requests arrive faster than they can be forwarded to the leader".into();
        let answer = Rejection::not_applied(Reason::Busy { what }).into();
        let reply = Reply { answer, forwarded_to: None };
        self.replica.handle_forwarded_reply(now, to, id, reply);
    }

    /// Reports that a snapshot was installed. This member never applies the entries that the
    /// snapshot covers, so it does not print their output lines.
    fn report_installed_snapshot(&mut self, InstalledSnapshot { at, skipped }: InstalledSnapshot) {
        // An empty list of lines advances the index up to which output counts as printed.
        self.actions.push(Action::Show { index: at.index, lines: Vec::new() });
        let text = format!("{} installed a snapshot at index {}", self.me.id, at.index);
        self.actions.push(Action::RecordEvent("snapshot", text));
        if skipped > 0 {
            let what = format!(
                "received {skipped} entries up to index {} as a snapshot; this member will not \
                 print their output",
                at.index
            );
            self.actions.push(Action::Log(Notice::Fact(what)));
        }
    }

    /// Reports that a file of the state machine is corrupt.
    fn report_corrupt_file(&mut self, what: &str) {
        let text = format!(
            "{what}; reads of this data fail on this member until it has repaired the file, with \
             data from the other members if necessary"
        );
        self.actions.push(Action::RecordEvent("corruption", text.clone()));
        self.actions.push(Action::Log(Notice::Warning(text)));
    }

    fn report_repaired_files(&mut self) {
        let text = "repaired the corrupt files of the state machine";
        self.actions.push(Action::RecordEvent("corruption", text.into()));
        self.actions.push(Action::Log(Notice::Fact(text.into())));
    }

    /// Reports that this member's log or state differs from that of other members.
    fn report_divergence(&mut self, divergence: Divergence) {
        let leader = match self.elections.leader() {
            Some(id) => self.address_or_id(id),
            None => "ADDRESS".into(),
        };
        let remedy = Remedy::replace(&self.me.id.to_string(), &self.me.address, &leader);
        if let Divergence::Log(at) = divergence {
            self.actions.push(Action::RecordDivergence(at));
        }
        let notice = match divergence {
            Divergence::Log(at) => Notice::Diverged { at, remedy },
            Divergence::State(at) => Notice::HashMismatch { at, address: self.me.address.clone() },
            Divergence::Overruled(at) => Notice::Warning(format!(
                "state hash mismatch at index {at}: the cluster has settled on another member's state, so \
                 this member stops serving until it has copied that state"
            )),
            Divergence::Undecided(at) => Notice::Warning(format!(
                "state hash mismatch at index {at}: the members have different states, and no \
                 state is shared by a majority, so the cluster refuses writes; see raft verify"
            )),
        };
        self.actions.push(Action::RecordEvent("diverged", notice.to_string()));
        self.actions.push(Action::Log(notice));
    }
}
