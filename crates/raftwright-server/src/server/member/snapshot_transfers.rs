//! Snapshot transfers to other members and from a leader. Each has a connection of its own, so that
//! heartbeats never wait behind a snapshot.
//!
//! The leader offers a snapshot. The receiver answers with the offset from which it wants bytes,
//! and does so again after each piece. The leader sends at most a window beyond that offset. So
//! a transfer continues where it was if the connection breaks or one end restarts.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::{Input, NodeId, Term, Time};
use raftwright_log::SnapshotInfo;
use raftwright_protocol::hello::{Hello, Welcome, check_welcome};
use raftwright_protocol::wire::{Frame, SnapshotAnswer};
use raftwright_protocol::{SnapshotTransfer, fill};

use super::{Action, ConnectionKind, Member};
use crate::notice::Notice;
use crate::server::binding::ConnectionId;
use crate::server::dials::DialPurpose;
use crate::storage::snapshots::{CHUNK_BYTES, SnapshotDone, SnapshotJob};

/// Bytes that may be sent beyond the offset that the receiver asked for, and so in one round trip.
const WINDOW_BYTES: u64 = 32 * CHUNK_BYTES as u64;

/// Election timeouts before a member that could not use a snapshot is sent another one.
const PAUSE_TIMEOUTS: u64 = 5;

/// Milliseconds without a message after which a transfer is given up. The limit is high, because it
/// takes a while to build a state from the received bytes.
const SILENCE_MAX: u64 = 60_000;

/// Maximum milliseconds for which a receiver reports that it is still processing a snapshot. These reports count as
/// progress at the leader, so a receiver with a hung disk must not send them for ever.
const WORK_MAX: u64 = 600_000;

/// All snapshot transfers of a member: those to peers, and the one from its leader.
#[derive(Debug, Default)]
pub(super) struct SnapshotTransfers {
    /// Number of the last transfer, in either direction.
    last: u64,
    to: BTreeMap<NodeId, OutgoingSnapshot>,
    /// Members that could not use a snapshot: the time of the next try, and the text shown to the
    /// operator.
    paused: BTreeMap<NodeId, (Time, String)>,
    /// Last warning about a snapshot that this member could not use. The same warning is not repeated.
    told: Option<String>,
    from: Option<IncomingSnapshot>,
    /// Earliest time to send the next piece. All transfers share one rate limit, because they share
    /// the disk and the network.
    next_at: Option<Time>,
}

/// A snapshot that this member sends to a peer, and the progress of the transfer.
#[derive(Debug, Default)]
struct OutgoingSnapshot {
    /// Number of this transfer. It identifies late results of an earlier transfer that was given up.
    transfer: u64,
    term: Term,
    /// Set once the snapshot file is open.
    info: Option<SnapshotInfo>,
    /// Set once the other end has sent its welcome.
    connection: Option<ConnectionId>,
    /// Offset up to which the other end has the snapshot; `None` until it has said so.
    requested_offset: Option<u64>,
    /// Offset up to which bytes were sent.
    sent: u64,
    /// A piece is being read from the disk.
    reading: bool,
    /// Time of the last message from the other end, of the last piece for it, or of the start of the transfer.
    heard: Time,
}

/// A snapshot that this member receives from its leader, and the progress of the transfer.
#[derive(Debug)]
struct IncomingSnapshot {
    from: NodeId,
    term: Term,
    /// `None` if the connection broke after everything had arrived.
    connection: Option<ConnectionId>,
    /// Number of this transfer. It identifies late results of an earlier transfer, which may have been of the same
    /// snapshot.
    transfer: u64,
    info: SnapshotInfo,
    /// Offset up to which the snapshot is stored here.
    have: u64,
    /// End offset of the received bytes, which may not be processed yet.
    came: u64,
    /// All bytes have arrived, and the snapshot is being verified and restored.
    finishing: bool,
    work: Option<SnapshotWork>,
}

/// Time since which this member processes the received bytes of a snapshot, and the time to report
/// that to the leader.
#[derive(Clone, Copy, Debug)]
struct SnapshotWork {
    since: Time,
    /// Time at which to tell the sender that the work continues.
    ping_at: Time,
}

impl OutgoingSnapshot {
    /// Returns the time at which the transfer is given up for silence. There is none while a piece is being read: the
    /// read may wait for minutes behind the writing of another snapshot.
    fn silent_at(&self) -> Option<Time> {
        (!self.reading).then_some(self.heard + SILENCE_MAX)
    }
}

impl SnapshotTransfers {
    /// Returns the time at which [`Member::continue_snapshot_transfers`] must be called.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        let silent = self.to.values().filter_map(OutgoingSnapshot::silent_at);
        let work = self.from.as_ref().and_then(|incoming| incoming.work).map(|work| work.ping_at);
        self.next_at.into_iter().chain(silent).chain(work).min()
    }
}

impl Member {
    /// Starts to send the newest snapshot to a peer.
    pub(super) fn send_snapshot(&mut self, now: Time, peer: NodeId, term: Term) {
        let is_paused = self.transfers.paused.get(&peer).is_some_and(|(until, _)| now < *until);
        if is_paused || !self.replica.prepare_snapshot_to_send() {
            // After the reported failure, the core requests the transfer again.
            return self.replica.handle_snapshot_failed(now, peer);
        }
        // A transfer from an earlier term of this leader is closed, because its answers are about that term.
        match self.transfers.to.remove(&peer) {
            Some(OutgoingSnapshot { connection: Some(connection), .. }) => {
                self.actions.push(Action::Snapshot(SnapshotJob::Shut(peer)));
                self.drop_connection(now, connection);
            }
            Some(on_its_way) => {
                // The earlier transfer is still being opened or dialled. It is reused, because the results of a
                // second one could be confused with its results.
                self.transfers.to.insert(peer, OutgoingSnapshot { term, heard: now, ..on_its_way });
                return;
            }
            None => {}
        }
        self.transfers.last += 1;
        let transfer = self.transfers.last;
        let outgoing = OutgoingSnapshot { transfer, term, heard: now, ..Default::default() };
        self.transfers.to.insert(peer, outgoing);
        self.actions.push(Action::Snapshot(SnapshotJob::Open { peer, transfer }));
    }

    /// Connects to the peer after the snapshot file for it was opened. Ends the transfer if the
    /// newest snapshot cannot be opened.
    fn handle_opened_snapshot(
        &mut self,
        now: Time,
        peer: NodeId,
        transfer: u64,
        info: Option<SnapshotInfo>,
    ) {
        let outgoing = self.transfers.to.get_mut(&peer);
        let Some(outgoing) = outgoing.filter(|outgoing| outgoing.transfer == transfer) else {
            return;
        };
        outgoing.info = info;
        let newest = self.replica.snapshot_to_send();
        if info.is_none_or(|info| info.id.index < newest.index) {
            // The log continues from the newest snapshot, and may not reach back to an older one.
            outgoing.info = Some(SnapshotInfo { id: newest, file_bytes: 0, bytes: 0, checksum: 0 });
            return self.handle_unreadable_snapshot(now, peer);
        }
        let member = self.replica.raft().membership().members.get(&peer);
        let Some(member) = member else { return self.give_up_transfer(now, peer) };
        let to = self.expected_identity(peer, member);
        self.dials.dial(now, DialPurpose::SendSnapshot(peer, Box::new(to)), &mut self.actions);
    }

    /// Offers the snapshot to a peer after the handshake on the connection for it.
    pub(super) fn handle_transfer_welcome(
        &mut self,
        now: Time,
        peer: NodeId,
        id: ConnectionId,
        hello: &Hello,
        welcome: &Welcome,
    ) {
        let is_right =
            self.with_handshake_context(|known| check_welcome(known, hello, welcome)).is_ok();
        let outgoing = self.transfers.to.get_mut(&peer).filter(|_| is_right);
        let offer = outgoing.and_then(|outgoing| {
            outgoing.connection = Some(id);
            Some(Frame::SnapshotOffer { term: outgoing.term, info: outgoing.info? })
        });
        let Some(offer) = offer else {
            self.actions.push(Action::Close(id));
            return self.give_up_transfer(now, peer);
        };
        self.connections.add(id, ConnectionKind::SnapshotTo(peer));
        self.push(id, &offer);
    }

    /// Handles a peer's request for the next bytes of the snapshot.
    pub(super) fn handle_snapshot_request(
        &mut self,
        now: Time,
        peer: NodeId,
        offset: u64,
    ) -> Result<(), String> {
        let Some(outgoing) = self.transfers.to.get_mut(&peer) else { return Ok(()) };
        let before = outgoing.requested_offset.replace(offset);
        // Acknowledged bytes are never sent again on this connection. If the offset went back, both ends would wait
        // for each other.
        if before > Some(offset) || outgoing.info.is_none_or(|info| info.bytes < offset) {
            return Err(format!("byte {offset} of a snapshot is wanted again, or is not in it"));
        }
        let is_progress = before.is_some_and(|before| before < offset);
        outgoing.heard = now;
        outgoing.sent = outgoing.sent.max(offset);
        if is_progress {
            self.replica.handle_input(now, Input::SnapshotProgress { peer });
        }
        self.send_snapshots(now);
        Ok(())
    }

    /// Gives up transfers that are silent for too long, and continues the others.
    pub(super) fn continue_snapshot_transfers(&mut self, now: Time) {
        let is_silent =
            |outgoing: &OutgoingSnapshot| outgoing.silent_at().is_some_and(|at| at <= now);
        while let Some((peer, _)) =
            self.transfers.to.iter().find(|(_, outgoing)| is_silent(outgoing))
        {
            self.drop_transfer(now, *peer);
        }
        if self.transfers.from.is_some() {
            self.replica.note_incoming_snapshot(now);
        }
        self.report_snapshot_work(now);
        self.send_snapshots(now);
    }

    /// Records that the receiver of a snapshot is still processing the bytes that it has.
    pub(super) fn note_receiver_progress(&mut self, now: Time, peer: NodeId) {
        if let Some(outgoing) = self.transfers.to.get_mut(&peer) {
            outgoing.heard = now;
            self.replica.handle_input(now, Input::SnapshotProgress { peer });
        }
    }

    /// Reads the next piece of the snapshot for each receiver that has taken most of the sent
    /// bytes, within the rate limit.
    fn send_snapshots(&mut self, now: Time) {
        if self.transfers.next_at.is_some_and(|at| now < at) {
            return;
        }
        self.transfers.next_at = None;
        let may_send = |outgoing: &OutgoingSnapshot| {
            let (Some(info), Some(requested_offset)) = (outgoing.info, outgoing.requested_offset)
            else {
                return false;
            };
            !outgoing.reading
                && outgoing.sent < info.bytes
                && outgoing.sent < requested_offset.saturating_add(WINDOW_BYTES)
        };
        for (peer, outgoing) in &mut self.transfers.to {
            if may_send(outgoing) {
                outgoing.reading = true;
                let peer = *peer;
                let offset = outgoing.sent;
                self.actions.push(Action::Snapshot(SnapshotJob::Read { peer, offset }));
            }
        }
    }

    /// Sends a piece of the snapshot to a peer after it was read from disk.
    fn send_snapshot_piece(&mut self, now: Time, peer: NodeId, offset: u64, bytes: Bytes) {
        let Some(outgoing) = self.transfers.to.get_mut(&peer) else { return };
        outgoing.reading = false;
        outgoing.heard = now;
        let Some(connection) = outgoing.connection else { return };
        if bytes.is_empty() {
            return self.handle_unreadable_snapshot(now, peer);
        }
        // The other end may have reported meanwhile that it already has this piece.
        if offset == outgoing.sent {
            outgoing.sent += bytes.len() as u64;
            let pause = bytes.len() as u64 * 1000 / self.replica.limits().snapshots.rate.max(1);
            if pause > 0 {
                self.transfers.next_at = Some(now + pause);
            }
            self.push(connection, &Frame::SnapshotChunk { offset, bytes });
        }
        self.send_snapshots(now);
    }

    /// Handles a snapshot that cannot be read from disk, as if the receiver had found it damaged.
    fn handle_unreadable_snapshot(&mut self, now: Time, peer: NodeId) {
        let why = "it cannot be read here any more".into();
        self.handle_snapshot_answer(now, peer, SnapshotAnswer::Useless(why));
    }

    /// Handles the receiver's final answer to a snapshot.
    pub(super) fn handle_snapshot_answer(
        &mut self,
        now: Time,
        peer: NodeId,
        answer: SnapshotAnswer,
    ) {
        let Some(outgoing) = self.transfers.to.remove(&peer) else { return };
        self.actions.push(Action::Snapshot(SnapshotJob::Shut(peer)));
        if let SnapshotAnswer::Useless(why) | SnapshotAnswer::NoRoom(why) = &answer {
            let text = format!("{} cannot use the snapshot: {why}", self.address_or_id(peer));
            let until = now + PAUSE_TIMEOUTS * self.settings.election_timeout;
            let before = self.transfers.paused.insert(peer, (until, text.clone()));
            if before.is_none_or(|(_, told)| told != text) {
                self.actions.push(Action::Log(Notice::Warning(text)));
            }
        } else {
            self.transfers.paused.remove(&peer);
        }
        match outgoing.info {
            Some(info) => self.replica.handle_snapshot_answer(now, peer, info.id, &answer),
            None => self.replica.handle_snapshot_failed(now, peer),
        }
        if let Some(connection) = outgoing.connection {
            self.drop_connection(now, connection);
        }
    }

    /// Ends a transfer that did not succeed, and reports that to the core.
    pub(super) fn give_up_transfer(&mut self, now: Time, peer: NodeId) {
        if self.transfers.to.remove(&peer).is_some() {
            self.dials.cancel_snapshot_dial(peer, &mut self.actions);
            self.actions.push(Action::Snapshot(SnapshotJob::Shut(peer)));
            self.replica.handle_snapshot_failed(now, peer);
        }
    }

    /// Handles the result of a snapshot job.
    pub fn handle_snapshot_done(&mut self, now: Time, done: SnapshotDone) {
        match done {
            SnapshotDone::Written(result) => {
                if let Err(what) = &result {
                    self.actions.push(Action::Log(Notice::NoSpace { what: what.clone() }));
                }
                self.space.request_check(&mut self.actions);
                self.replica.handle_snapshot_written(now, result);
            }
            SnapshotDone::Unencodable(error) => {
                let what = format!("snapshot failed, and no data was removed: {error}");
                self.actions.push(Action::Log(Notice::Warning(what)));
                self.replica.handle_snapshot_unencodable(now, error);
            }
            SnapshotDone::Maintained { has_failed } => {
                self.replica.handle_files_maintained(now, has_failed);
            }
            SnapshotDone::Scrubbed { has_more } => {
                self.replica.handle_files_scrubbed(now, has_more)
            }
            SnapshotDone::Answered(answer) => self.replica.handle_slow_answer(now, answer),
            SnapshotDone::Hashed(hash) => self.replica.handle_state_hashed(now, hash),
            SnapshotDone::Opened { peer, transfer, info } => {
                self.handle_opened_snapshot(now, peer, transfer, info)
            }
            SnapshotDone::Read { peer, offset, bytes } => {
                self.send_snapshot_piece(now, peer, offset, bytes)
            }
            SnapshotDone::Wanted(transfer, requested_offset) => {
                self.handle_next_wanted_offset(now, transfer, requested_offset);
            }
            SnapshotDone::Came(Ok(machine)) => {
                if let Some(IncomingSnapshot { from, term, .. }) = self.transfers.from {
                    self.replica.receive_snapshot(now, from, term, *machine);
                }
            }
            SnapshotDone::Came(Err(answer)) => self.answer_snapshot(answer),
        }
    }

    /// Ends the snapshot transfer to a peer, and closes its connection. The peer keeps the bytes
    /// that it has.
    pub(super) fn drop_transfer(&mut self, now: Time, peer: NodeId) {
        let outgoing = self.transfers.to.get(&peer);
        if let Some(connection) = outgoing.and_then(|outgoing| outgoing.connection) {
            self.drop_connection(now, connection);
        }
        self.give_up_transfer(now, peer);
    }

    /// Handles the end of a connection on which a snapshot was sent to a peer.
    pub(super) fn handle_sending_ended(&mut self, now: Time, id: ConnectionId, peer: NodeId) {
        if self.transfers.to.get(&peer).is_some_and(|outgoing| outgoing.connection == Some(id)) {
            self.give_up_transfer(now, peer);
        }
    }

    /// Handles the end of a connection on which a snapshot was received.
    pub(super) fn handle_receiving_ended(&mut self, id: ConnectionId) {
        match self.transfers.from.as_mut().filter(|incoming| incoming.connection == Some(id)) {
            Some(incoming) if incoming.finishing => incoming.connection = None,
            Some(_) => {
                self.transfers.from = None;
                self.actions.push(Action::Snapshot(SnapshotJob::Abandon));
            }
            None => {}
        }
    }

    /// Returns the progress of all snapshot transfers.
    pub(super) fn transfers(&self) -> Vec<SnapshotTransfer> {
        let progress = |peer, outgoing, done, bytes| {
            fill!(SnapshotTransfer { peer: self.address_or_id(peer), outgoing, done, bytes })
        };
        let SnapshotTransfers { to, from, .. } = &self.transfers;
        let to = to.iter().filter_map(|(peer, outgoing)| {
            Some(progress(
                *peer,
                true,
                outgoing.requested_offset.unwrap_or(0),
                outgoing.info?.bytes,
            ))
        });
        to.chain(from.iter().map(|it| progress(it.from, false, it.have, it.info.bytes))).collect()
    }

    // ---- the snapshot from a leader -------------------------------------------------------------

    /// Handles a leader's offer of a snapshot.
    pub(super) fn handle_snapshot_offer(
        &mut self,
        now: Time,
        from: NodeId,
        connection: ConnectionId,
        term: Term,
        info: SnapshotInfo,
    ) {
        let raft = self.replica.raft();
        if term < raft.term() {
            let answer = SnapshotAnswer::StaleTerm { term: raft.term() };
            return self.push(connection, &Frame::SnapshotAnswer(answer));
        } else if info.id.index <= raft.commit_index() {
            let answer = SnapshotAnswer::NotNewer { commit_index: raft.commit_index() };
            return self.push(connection, &Frame::SnapshotAnswer(answer));
        }
        if let Some(incoming) = self.transfers.from.as_mut().filter(|incoming| incoming.finishing) {
            // A complete snapshot is about to become this member's state. An offer of the same snapshot takes over
            // the transfer, and gets its answer. Any other offer is dropped, and the leader must repeat it.
            let before = if incoming.info == info {
                incoming.from = from;
                incoming.term = term;
                incoming.connection.replace(connection)
            } else {
                Some(connection)
            };
            if let Some(id) = before {
                self.drop_connection(now, id);
            }
            return;
        }
        self.transfers.last += 1;
        let transfer = self.transfers.last;
        let incoming = IncomingSnapshot {
            transfer,
            from,
            term,
            connection: Some(connection),
            info,
            have: 0,
            came: 0,
            finishing: false,
            work: self.snapshot_work_since(now),
        };
        // Replaces the transfer of another leader, or an earlier try.
        let before = self.transfers.from.replace(incoming).and_then(|before| before.connection);
        if let Some(before) = before.filter(|before| *before != connection) {
            self.drop_connection(now, before);
        }
        let keeps_files = self.replica.trusts_own_files();
        self.actions.push(Action::Snapshot(SnapshotJob::Begin { transfer, info, keeps_files }));
    }

    /// Handles a piece of the leader's snapshot, and passes it on to be written.
    pub(super) fn handle_snapshot_piece(
        &mut self,
        now: Time,
        id: ConnectionId,
        offset: u64,
        bytes: Bytes,
    ) -> Result<(), String> {
        let work = self.snapshot_work_since(now);
        let incoming = self.transfers.from.as_mut();
        let Some(incoming) = incoming.filter(|i| i.connection == Some(id)) else {
            // Sent before this snapshot was answered, or before another one was offered.
            return Ok(());
        };
        if incoming.finishing {
            // All missing bytes have arrived. This member has the rest in the files of earlier snapshots.
            return Ok(());
        }
        if incoming.have.saturating_add(2 * WINDOW_BYTES) < offset {
            return Err("a piece of a snapshot that was not asked for".into());
        }
        // Storing a piece can take long: after the last piece of a file, the whole file is read again.
        incoming.came = incoming.came.max(offset.saturating_add(bytes.len() as u64));
        incoming.work = incoming.work.or(work);
        self.actions.push(Action::Snapshot(SnapshotJob::Add { offset, bytes }));
        Ok(())
    }

    /// Asks the leader for the next bytes of its snapshot, or restores the snapshot if all have
    /// arrived.
    fn handle_next_wanted_offset(
        &mut self,
        now: Time,
        transfer: u64,
        requested_offset: Result<Option<u64>, SnapshotAnswer>,
    ) {
        let work = self.snapshot_work_since(now);
        let incoming = self.transfers.from.as_mut();
        let Some(incoming) = incoming.filter(|incoming| incoming.transfer == transfer) else {
            return;
        };
        match requested_offset {
            Ok(Some(offset)) => {
                incoming.have = offset;
                incoming.work = work.filter(|_| offset < incoming.came);
                if let Some(connection) = incoming.connection {
                    self.push(connection, &Frame::SnapshotWant { offset });
                }
            }
            Ok(None) if incoming.finishing => {}
            Ok(None) => {
                incoming.have = incoming.info.bytes;
                incoming.finishing = true;
                incoming.work = work;
                let machine = Box::new(self.replica.machine().fresh());
                self.actions.push(Action::Snapshot(SnapshotJob::Finish(machine)));
            }
            Err(answer) => self.answer_snapshot(answer),
        }
    }

    /// Sends the leader the final answer to its snapshot, and ends the transfer.
    pub(super) fn answer_snapshot(&mut self, answer: SnapshotAnswer) {
        let Some(incoming) = self.transfers.from.take() else { return };
        self.transfers.told = match &answer {
            SnapshotAnswer::Useless(why) | SnapshotAnswer::NoRoom(why) => {
                let from = self.address_or_id(incoming.from);
                let text = format!("the snapshot of {from} cannot be used here: {why}");
                if self.transfers.told.as_ref() != Some(&text) {
                    self.actions.push(Action::Log(Notice::Warning(text.clone())));
                }
                Some(text)
            }
            _ => None,
        };
        if let Some(connection) = incoming.connection {
            self.push(connection, &Frame::SnapshotAnswer(answer));
        }
    }

    /// Pings the leader while this member still processes its snapshot. Building a large state takes longer than a
    /// leader waits for progress (rule R15). If the leader gave up, and the cluster depends on this member, the next
    /// leader would have to start the transfer again.
    fn report_snapshot_work(&mut self, now: Time) {
        let pause = self.settings.election_timeout / 2;
        let Some(IncomingSnapshot { connection, work, .. }) = &mut self.transfers.from else {
            return;
        };
        let Some(SnapshotWork { since, ping_at }) = work.filter(|work| work.ping_at <= now) else {
            return;
        };
        let is_hung = since + WORK_MAX <= now;
        *work = (!is_hung).then_some(SnapshotWork { since, ping_at: ping_at.max(now) + pause });
        if let Some(connection) = connection.filter(|_| !is_hung) {
            self.push(connection, &Frame::Ping { nonce: 0 });
        }
    }

    /// Returns the times for work on a received snapshot that begins at `now`.
    fn snapshot_work_since(&self, now: Time) -> Option<SnapshotWork> {
        Some(SnapshotWork { since: now, ping_at: now + self.settings.election_timeout / 2 })
    }
}
