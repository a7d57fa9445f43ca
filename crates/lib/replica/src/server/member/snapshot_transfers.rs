//! Sends snapshots to other members, and receives snapshots from the leader.
//!
//! A snapshot can be large, so a transfer must not delay heartbeats and must be able to resume.
//! Each transfer therefore has its own connection, and the receiver controls the flow. It requests
//! the offset of the next bytes that it needs, and the leader sends at most one window (16 MiB)
//! beyond that offset. If the connection breaks or either side restarts, the transfer resumes from
//! the receiver's offset.
//!
//! # Example
//!
//! ```text
//! leader                              receiver
//! SnapshotOffer (100 MiB)       ->
//!                               <-    SnapshotWant, offset 0
//! SnapshotChunk (512 KiB each)  ->
//!                               <-    SnapshotWant, after each stored chunk
//!
//!          the connection breaks after 40 MiB are stored
//!
//! SnapshotOffer (100 MiB)       ->
//!                               <-    SnapshotWant, offset 40 MiB
//! SnapshotChunk ...             ->
//!                               <-    Ping, while it verifies and restores
//!                               <-    SnapshotAnswer
//! ```

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use raftwright_core::{Input, NodeId, Term, Time};
use raftwright_log::SnapshotInfo;
use raftwright_protocol::hello::{Hello, Welcome, check_welcome};
use raftwright_protocol::wire::{Frame, SnapshotAnswer};
use raftwright_protocol::{SnapshotTransfer, fill};

use super::{Action, ConnectionKind, Member};
use crate::notice::Notice;
use crate::replica::Replica;
use crate::server::ConnectionId;
use crate::server::dials::DialPurpose;
use crate::storage::snapshots::{CHUNK_BYTES, SnapshotDone, SnapshotJob};

/// Flow-control window: how many bytes may be sent beyond the offset that the receiver requested.
/// This is also the maximum per round trip.
const WINDOW_BYTES: u64 = 32 * CHUNK_BYTES as u64;

/// How long to wait before sending another snapshot to a member that could not use the last one, in
/// election timeouts.
const PAUSE_TIMEOUTS: u64 = 5;

/// A transfer is aborted after this many milliseconds without a message. The timeout is long,
/// because restoring a state from the received bytes takes a while.
const SILENCE_MAX: u64 = 60_000;

/// Maximum time in milliseconds for which a receiver keeps reporting that it is processing a
/// snapshot. The leader counts these reports as progress, so a receiver with a hung disk must not
/// send them forever.
const WORK_MAX: u64 = 600_000;

/// All snapshot transfers of a member: the outgoing transfers to peers, and the incoming transfer
/// from the leader.
#[derive(Debug, Default)]
pub(super) struct SnapshotTransfers {
    /// Number of the most recent transfer in either direction.
    last_transfer: u64,
    to: BTreeMap<NodeId, OutgoingSnapshot>,
    /// For each member that could not use a snapshot: the earliest time for a retry, and the
    /// warning that was logged.
    paused: BTreeMap<NodeId, (Time, String)>,
    /// The last warning about a snapshot that this member could not use, kept to avoid repeating
    /// it.
    last_warning: Option<String>,
    from: Option<IncomingSnapshot>,
    /// Earliest time to send the next chunk. All transfers share one rate limit, because they share
    /// the disk and the network.
    next_at: Option<Time>,
}

/// The progress of a snapshot that this member is sending to a peer.
#[derive(Debug, Default)]
struct OutgoingSnapshot {
    /// Number of this transfer, used to recognize late results of an earlier, aborted transfer.
    transfer: u64,
    term: Term,
    /// Set once the snapshot file is open.
    info: Option<SnapshotInfo>,
    /// Set once the receiver has completed the handshake.
    connection: Option<ConnectionId>,
    /// Offset up to which the receiver has the snapshot. `None` until its first request.
    requested_offset: Option<u64>,
    /// Offset up to which bytes were sent.
    sent: u64,
    /// `true` while a chunk is being read from disk.
    reading: bool,
    /// Time of the last activity: a message from the receiver, a completed chunk read, or the start
    /// of the transfer.
    last_activity: Time,
}

/// The progress of a snapshot that this member is receiving from the leader.
#[derive(Debug)]
struct IncomingSnapshot {
    from: NodeId,
    term: Term,
    /// `None` if the connection broke after all bytes had arrived.
    connection: Option<ConnectionId>,
    /// Number of this transfer, used to recognize late results of an earlier transfer, even one of
    /// the same snapshot.
    transfer: u64,
    info: SnapshotInfo,
    /// Offset up to which the snapshot has been stored.
    stored: u64,
    /// Offset up to which bytes have been received. They may not be stored yet.
    received: u64,
    /// `true` once all bytes have arrived and the snapshot is being verified and restored.
    finishing: bool,
    work: Option<SnapshotWork>,
}

/// Tracks a period in which this member is busy processing received snapshot bytes.
#[derive(Clone, Copy, Debug)]
struct SnapshotWork {
    /// Time at which the processing began.
    since: Time,
    /// Time of the next ping that tells the leader that processing continues.
    ping_at: Time,
}

impl OutgoingSnapshot {
    /// Returns the time at which the transfer times out for inactivity. There is no timeout while a
    /// chunk is being read, because the read may be queued for minutes behind the writing of
    /// another snapshot.
    fn timeout_at(&self) -> Option<Time> {
        (!self.reading).then_some(self.last_activity + SILENCE_MAX)
    }
}

impl SnapshotTransfers {
    /// Returns the time at which [`Member::continue_snapshot_transfers`] must be called.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        let silent = self.to.values().filter_map(OutgoingSnapshot::timeout_at);
        let work = self.from.as_ref().and_then(|incoming| incoming.work).map(|work| work.ping_at);
        self.next_at.into_iter().chain(silent).chain(work).min()
    }
}

impl Member {
    /// Starts to send the newest snapshot to a peer.
    pub(super) fn send_snapshot(&mut self, now: Time, peer: NodeId, term: Term) {
        let is_paused = self.transfers.paused.get(&peer).is_some_and(|(until, _)| now < *until);
        if is_paused || !self.replica.prepare_snapshot_to_send() {
            // The core requests the transfer again after this failure.
            return self.replica.end_transfer(now, peer, None);
        }
        // Close any transfer from an earlier term of this leader, because its responses refer to
        // that term.
        match self.transfers.to.remove(&peer) {
            Some(OutgoingSnapshot { connection: Some(connection), .. }) => {
                self.actions.push(Action::Snapshot(SnapshotJob::Shut(peer)));
                self.drop_connection(now, connection);
            }
            Some(pending) => {
                // The earlier transfer is still opening its file or dialing. Reuse it, because the
                // results of two concurrent attempts could be confused.
                self.transfers
                    .to
                    .insert(peer, OutgoingSnapshot { term, last_activity: now, ..pending });
                return;
            }
            None => {}
        }
        self.transfers.last_transfer += 1;
        let transfer = self.transfers.last_transfer;
        let outgoing =
            OutgoingSnapshot { transfer, term, last_activity: now, ..Default::default() };
        self.transfers.to.insert(peer, outgoing);
        self.actions.push(Action::Snapshot(SnapshotJob::Open { peer, transfer }));
    }

    /// Dials the peer once the snapshot file for its transfer is open. Aborts the transfer if the
    /// newest snapshot could not be opened.
    fn handle_opened_snapshot(
        &mut self,
        now: Time,
        peer: NodeId,
        transfer: u64,
        info: Option<SnapshotInfo>,
    ) {
        let Some(outgoing) = self.transfers.to.get_mut(&peer) else { return };
        if outgoing.transfer != transfer {
            return;
        }
        outgoing.info = info;
        let newest = self.replica.snapshot_to_send();
        if info.is_none_or(|info| info.id.index < newest.index) {
            // An older snapshot is no substitute, because the log may already be compacted up to
            // the newest snapshot.
            outgoing.info = Some(SnapshotInfo { id: newest, file_bytes: 0, bytes: 0, checksum: 0 });
            return self.handle_unreadable_snapshot(now, peer);
        }
        let member = self.replica.raft().membership().members.get(&peer);
        let Some(member) = member else { return self.abort_transfer(now, peer) };
        let to = self.expected_identity(peer, member);
        self.dials.dial(now, DialPurpose::SendSnapshot(peer, Box::new(to)), &mut self.actions);
    }

    /// Offers the snapshot to a peer once the handshake on the transfer's connection is complete.
    pub(super) fn handle_transfer_welcome(
        &mut self,
        now: Time,
        peer: NodeId,
        id: ConnectionId,
        hello: &Hello,
        welcome: &Welcome,
    ) {
        let is_expected_peer = check_welcome(&self.handshake_state(), hello, welcome).is_ok();
        let mut offer = None;
        if is_expected_peer && let Some(outgoing) = self.transfers.to.get_mut(&peer) {
            outgoing.connection = Some(id);
            offer = outgoing.info.map(|info| Frame::SnapshotOffer { term: outgoing.term, info });
        }
        let Some(offer) = offer else {
            self.actions.push(Action::Close(id));
            return self.abort_transfer(now, peer);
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
        // Acknowledged bytes are never resent on this connection. If the offset moved backward,
        // both sides would wait for each other forever.
        if before > Some(offset) || outgoing.info.is_none_or(|info| info.bytes < offset) {
            return Err(format!(
                "the requested snapshot offset {offset} is below an earlier request or beyond the \
                 end of the snapshot"
            ));
        }
        let is_progress = before.is_some_and(|before| before < offset);
        outgoing.last_activity = now;
        outgoing.sent = outgoing.sent.max(offset);
        if is_progress {
            self.report_progress(now, peer);
        }
        self.send_snapshots(now);
        Ok(())
    }

    /// Aborts the transfers that have timed out, and continues the others.
    pub(super) fn continue_snapshot_transfers(&mut self, now: Time) {
        let is_silent =
            |outgoing: &OutgoingSnapshot| outgoing.timeout_at().is_some_and(|at| at <= now);
        while let Some((peer, _)) =
            self.transfers.to.iter().find(|(_, outgoing)| is_silent(outgoing))
        {
            self.drop_transfer(now, *peer);
        }
        self.replica.set_receiving_snapshot(self.transfers.from.is_some());
        self.report_snapshot_work(now);
        self.send_snapshots(now);
    }

    /// Records that the receiver of a snapshot is still processing the bytes that it has received.
    pub(super) fn note_receiver_progress(&mut self, now: Time, peer: NodeId) {
        if let Some(outgoing) = self.transfers.to.get_mut(&peer) {
            outgoing.last_activity = now;
            self.report_progress(now, peer);
        }
    }

    /// Tells the core that a transfer advances, unless the peer is a learner that could not use its
    /// last snapshot. If its disk is too small, every attempt advances for a while, and its promotion
    /// would block all other membership changes forever.
    fn report_progress(&mut self, now: Time, peer: NodeId) {
        if self.members().is_voter(peer) || !self.transfers.paused.contains_key(&peer) {
            self.replica.handle_input(now, Input::SnapshotProgress { peer });
        }
    }

    /// Starts reading the next chunk for each transfer that has room in its window, if the rate
    /// limit allows it.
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

    /// Sends a chunk to a peer after it has been read from disk.
    fn send_snapshot_chunk(&mut self, now: Time, peer: NodeId, offset: u64, bytes: Bytes) {
        let Some(outgoing) = self.transfers.to.get_mut(&peer) else { return };
        outgoing.reading = false;
        outgoing.last_activity = now;
        let Some(connection) = outgoing.connection else { return };
        if bytes.is_empty() {
            return self.handle_unreadable_snapshot(now, peer);
        }
        // Skip the chunk if the receiver has meanwhile reported that it already has these bytes.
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

    /// Handles a snapshot that cannot be read from disk, in the same way as if the receiver had
    /// found it corrupt.
    fn handle_unreadable_snapshot(&mut self, now: Time, peer: NodeId) {
        let why = "the leader can no longer read the snapshot file".into();
        self.handle_snapshot_answer(now, peer, SnapshotAnswer::Useless(why));
    }

    /// Handles the receiver's final response and finishes the transfer.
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
            if before.is_none_or(|(_, last_warning)| last_warning != text) {
                self.actions.push(Action::Log(Notice::Warning(text)));
            }
        } else {
            self.transfers.paused.remove(&peer);
        }
        self.replica.end_transfer(now, peer, outgoing.info.map(|info| (info.id, &answer)));
        if let Some(connection) = outgoing.connection {
            self.drop_connection(now, connection);
        }
    }

    /// Aborts an outgoing transfer and reports the failure to the core.
    pub(super) fn abort_transfer(&mut self, now: Time, peer: NodeId) {
        if self.transfers.to.remove(&peer).is_some() {
            self.dials.cancel_snapshot_dial(peer, &mut self.actions);
            self.actions.push(Action::Snapshot(SnapshotJob::Shut(peer)));
            self.replica.end_transfer(now, peer, None);
        }
    }

    /// Handles the result of a snapshot job.
    pub fn handle_snapshot_done(&mut self, now: Time, done: SnapshotDone) {
        match done {
            SnapshotDone::Written(result) => {
                if let Err(what) = &result {
                    self.actions.push(Action::Log(Notice::NoSpace { what: what.clone() }));
                }
                self.space.note_snapshot(now, result.as_ref().err());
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
            SnapshotDone::Scrubbed { step, error } => {
                if let Some(error) = error {
                    let what = format!("some files were not checked for corruption: {error}");
                    self.actions.push(Action::Log(Notice::Warning(what)));
                }
                self.replica.handle_files_scrubbed(now, step)
            }
            SnapshotDone::Checked(at, loss) => self.replica.handle_snapshot_checked(now, at, loss),
            SnapshotDone::Repair(done) => self.replica.handle_repair_done(now, done),
            SnapshotDone::Answered(answer) => self.replica.handle_slow_answer(now, answer),
            SnapshotDone::Hashed(hash) => self.replica.handle_state_hashed(now, hash),
            SnapshotDone::Opened { peer, transfer, info } => {
                self.handle_opened_snapshot(now, peer, transfer, info)
            }
            SnapshotDone::Read { peer, offset, bytes } => {
                self.send_snapshot_chunk(now, peer, offset, bytes)
            }
            SnapshotDone::Wanted(transfer, requested_offset) => {
                self.handle_next_wanted_offset(now, transfer, requested_offset);
            }
            SnapshotDone::SetAside(transfer, path) => self.handle_state_set_aside(transfer, &path),
            SnapshotDone::Received(Ok(machine)) => {
                if let Some(IncomingSnapshot { from, term, .. }) = self.transfers.from {
                    self.replica.receive_snapshot(now, from, term, *machine);
                }
            }
            SnapshotDone::Received(Err(answer)) => self.answer_snapshot(answer),
        }
    }

    /// Aborts the transfer to a peer and closes its connection. The peer keeps the bytes that it
    /// has received.
    pub(super) fn drop_transfer(&mut self, now: Time, peer: NodeId) {
        let outgoing = self.transfers.to.get(&peer);
        if let Some(connection) = outgoing.and_then(|outgoing| outgoing.connection) {
            self.drop_connection(now, connection);
        }
        self.abort_transfer(now, peer);
    }

    /// Handles the closing of a connection on which a snapshot was being sent.
    pub(super) fn handle_sending_ended(&mut self, now: Time, id: ConnectionId, peer: NodeId) {
        if self.transfers.to.get(&peer).is_some_and(|outgoing| outgoing.connection == Some(id)) {
            self.abort_transfer(now, peer);
        }
    }

    /// Handles the closing of a connection on which a snapshot was being received. A snapshot that
    /// has arrived completely is still installed.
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
        let mut transfers = Vec::new();
        for (peer, outgoing) in to {
            let Some(info) = outgoing.info else { continue };
            let done = outgoing.requested_offset.unwrap_or(0);
            transfers.push(progress(*peer, true, done, info.bytes));
        }
        if let Some(incoming) = from {
            transfers.push(progress(incoming.from, false, incoming.stored, incoming.info.bytes));
        }
        transfers
    }

    // ---- Receiving a snapshot from the leader ----

    /// Handles a leader's offer of a snapshot.
    pub(super) fn handle_snapshot_offer(
        &mut self,
        now: Time,
        from: NodeId,
        connection: ConnectionId,
        term: Term,
        info: SnapshotInfo,
    ) {
        if let Some(answer) = rejection(&self.replica, term, info) {
            return self.push(connection, &Frame::SnapshotAnswer(answer));
        }

        if let Some(incoming) = &mut self.transfers.from
            && incoming.finishing
        {
            // A complete snapshot is already being installed. If the same snapshot is offered
            // again, the new connection takes over the transfer and gets the final response. Any
            // other offer is dropped, and the leader must repeat it.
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

        let differing = match self.replica.freeze_differing_state() {
            Ok(state) => state,
            Err(why) => {
                return self.push(connection, &Frame::SnapshotAnswer(SnapshotAnswer::NoRoom(why)));
            }
        };
        self.transfers.last_transfer += 1;
        let transfer = self.transfers.last_transfer;
        let incoming = IncomingSnapshot {
            transfer,
            from,
            term,
            connection: Some(connection),
            info,
            stored: 0,
            received: 0,
            finishing: false,
            work: Some(self.snapshot_work_since(now)),
        };
        // This transfer replaces any transfer from another leader or from an earlier attempt.
        let before = self.transfers.from.replace(incoming).and_then(|before| before.connection);
        if let Some(before) = before
            && before != connection
        {
            self.drop_connection(now, before);
        }
        let keeps_files = self.replica.trusts_own_files();
        let job = match differing {
            Some(state) => SnapshotJob::SetAside { transfer, state },
            None => SnapshotJob::Begin { transfer, info, keeps_files },
        };
        self.actions.push(Action::Snapshot(job));
    }

    /// Begins to receive the snapshot once this member's differing state is saved at `path`.
    fn handle_state_set_aside(&mut self, transfer: u64, path: &Path) {
        let text = format!(
            "saved this member's differing state as {}; delete that file once you are sure that the \
             cluster's state is right",
            path.display()
        );
        self.actions.push(Action::RecordEvent("diverged", text.clone()));
        self.actions.push(Action::Log(Notice::Warning(text)));
        if let Some(incoming) = self.transfers.from.as_mut().filter(|it| it.transfer == transfer) {
            let job = SnapshotJob::Begin { transfer, info: incoming.info, keeps_files: false };
            self.actions.push(Action::Snapshot(job));
        }
    }

    /// Handles a chunk of the leader's snapshot by queuing it to be written to disk.
    pub(super) fn handle_snapshot_chunk(
        &mut self,
        now: Time,
        id: ConnectionId,
        offset: u64,
        bytes: Bytes,
    ) -> Result<(), String> {
        let work = self.snapshot_work_since(now);
        let incoming = self.transfers.from.as_mut();
        let Some(incoming) = incoming.filter(|i| i.connection == Some(id)) else {
            // The chunk belongs to a transfer that has already finished or been replaced.
            return Ok(());
        };
        if incoming.finishing {
            // The chunk is not needed. All missing bytes have arrived, and this member has the rest
            // in the files of earlier snapshots.
            return Ok(());
        }
        if incoming.stored.saturating_add(2 * WINDOW_BYTES) < offset {
            return Err(format!("received an unrequested snapshot chunk at offset {offset}"));
        }
        // Storing a chunk can take a long time, because the whole file is read back after its last
        // chunk. So the leader is pinged in the meantime.
        incoming.received = incoming.received.max(offset.saturating_add(bytes.len() as u64));
        incoming.work.get_or_insert(work);
        self.actions.push(Action::Snapshot(SnapshotJob::Add { offset, bytes }));
        Ok(())
    }

    /// Requests the next bytes of the snapshot from the leader, or starts restoring the snapshot if
    /// all bytes have arrived.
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
                incoming.stored = offset;
                incoming.work = if offset < incoming.received { Some(work) } else { None };
                if let Some(connection) = incoming.connection {
                    self.push(connection, &Frame::SnapshotWant { offset });
                }
            }
            Ok(None) if incoming.finishing => {}
            Ok(None) => {
                // Check again, because a finished snapshot stays on disk even if it is not installed,
                // and a later startup may restore it.
                if let Some(answer) = rejection(&self.replica, incoming.term, incoming.info) {
                    self.actions.push(Action::Snapshot(SnapshotJob::Abandon));
                    return self.answer_snapshot(answer);
                }
                incoming.stored = incoming.info.bytes;
                incoming.finishing = true;
                incoming.work = Some(work);
                let machine = Box::new(self.replica.summary().fresh());
                self.actions.push(Action::Snapshot(SnapshotJob::Finish(machine)));
            }
            Err(answer) => self.answer_snapshot(answer),
        }
    }

    /// Sends the final response to the leader and finishes the incoming transfer.
    pub(super) fn answer_snapshot(&mut self, answer: SnapshotAnswer) {
        let Some(incoming) = self.transfers.from.take() else { return };
        self.transfers.last_warning = match &answer {
            SnapshotAnswer::Useless(why) | SnapshotAnswer::NoRoom(why) => {
                let from = self.address_or_id(incoming.from);
                let text = format!("cannot use the snapshot from {from}: {why}");
                if self.transfers.last_warning.as_ref() != Some(&text) {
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

    /// Pings the leader while this member is still processing its snapshot.
    ///
    /// Restoring a large state can take longer than a leader waits for progress before it steps
    /// down (rule R15 in `docs/learn/paper-to-code.md`). If the cluster needs this member for a
    /// quorum, the leader would step down without these pings, and the next leader would have to
    /// restart the transfer.
    fn report_snapshot_work(&mut self, now: Time) {
        let pause = self.settings.election_timeout / 2;
        let Some(IncomingSnapshot { connection, work, .. }) = &mut self.transfers.from else {
            return;
        };
        let Some(SnapshotWork { since, ping_at }) = *work else { return };
        if now < ping_at {
            return;
        }
        if since + WORK_MAX <= now {
            // The disk seems to hang, so stop reporting progress.
            *work = None;
            return;
        }

        *work = Some(SnapshotWork { since, ping_at: now + pause });
        if let Some(connection) = *connection {
            self.push(connection, &Frame::Ping { nonce: 0 });
        }
    }

    /// Returns the record for a period of snapshot processing that begins at `now`.
    fn snapshot_work_since(&self, now: Time) -> SnapshotWork {
        SnapshotWork { since: now, ping_at: now + self.settings.election_timeout / 2 }
    }
}

/// Returns why this member would not install a snapshot from the leader of `term`, if it would not.
fn rejection(replica: &Replica, term: Term, info: SnapshotInfo) -> Option<SnapshotAnswer> {
    let raft = replica.raft();
    if term < raft.term() {
        Some(SnapshotAnswer::StaleTerm { term: raft.term() })
    } else if info.id.index <= raft.commit_index()
        && !replica.can_repair_from(info.id)
        && !replica.can_take_state_from(info.id)
    {
        Some(SnapshotAnswer::NotNewer { commit_index: raft.commit_index() })
    } else {
        None
    }
}
