//! An incoming snapshot from a leader.

use bytes::Bytes;
use raftwright_core::{NodeId, Term, Time};
use raftwright_log::SnapshotInfo;
use raftwright_protocol::wire::{Frame, SnapshotAnswer};

use super::snapshot_transfers::WINDOW_BYTES;
use super::{Action, Member};
use crate::notice::Notice;
use crate::server::binding::ConnectionId;
use crate::storage::snapshots::SnapshotJob;

/// Milliseconds for which the sender is told, at most, that work on its snapshot continues. A disk
/// that hangs must not keep a leader in office for ever.
const WORK_MAX: u64 = 600_000;

/// A snapshot that this member receives from its leader, and the progress of the transfer.
#[derive(Debug)]
pub(super) struct IncomingSnapshot {
    pub(super) from: NodeId,
    pub(super) term: Term,
    /// `None` if the connection broke after everything had arrived.
    pub(super) connection: Option<ConnectionId>,
    /// Number of this transfer. It identifies late results of an earlier one, which may have been
    /// of the same snapshot.
    pub(super) transfer: u64,
    pub(super) info: SnapshotInfo,
    pub(super) have: u64,
    /// End offset of the received bytes, which may not be processed yet.
    pub(super) came: u64,
    pub(super) finishing: bool,
    pub(super) work: Option<SnapshotWork>,
}

/// Time since which this member processes the received bytes of a snapshot, and the time to report
/// that to the leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct SnapshotWork {
    pub(super) since: Time,
    /// Time at which to tell the sender that the work continues.
    pub(super) tell_at: Time,
}

impl Member {
    /// Handles a leader's offer of a snapshot.
    pub(super) fn snapshot_offered(
        &mut self,
        now: Time,
        (from, connection): (NodeId, ConnectionId),
        term: Term,
        info: SnapshotInfo,
    ) {
        let raft = self.replica.raft();
        let refusal = if term < raft.term() {
            Some(SnapshotAnswer::StaleTerm { term: raft.term() })
        } else if info.id.index <= raft.commit_index() {
            Some(SnapshotAnswer::NotNewer { commit_index: raft.commit_index() })
        } else {
            None
        };
        if let Some(answer) = refusal {
            return self.push(connection, &Frame::SnapshotAnswer(answer));
        }
        if let Some(incoming) = self.transfers.from.as_mut().filter(|incoming| incoming.finishing) {
            // A complete snapshot is about to become this member's state. For another one, the
            // leader must ask again.
            let before = if incoming.info == info {
                (incoming.from, incoming.term) = (from, term);
                incoming.connection.replace(connection)
            } else {
                Some(connection)
            };
            return before.into_iter().for_each(|id| self.drop_connection(now, id));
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
        self.actions.push(Action::Snapshot(SnapshotJob::Begin { transfer, info }));
    }

    /// Handles a piece of the leader's snapshot, and passes it on to be written.
    pub(super) fn handle_snapshot_piece(
        &mut self,
        now: Time,
        connection: ConnectionId,
        (offset, bytes): (u64, Bytes),
    ) -> Result<(), String> {
        let work = self.snapshot_work_since(now);
        let incoming = self.transfers.from.as_mut();
        let Some(incoming) = incoming.filter(|i| i.connection == Some(connection)) else {
            // Sent before this snapshot was answered, or before another one was offered.
            return Ok(());
        };
        if incoming.finishing {
            // All missing bytes have arrived: the rest is in the files of earlier snapshots.
            return Ok(());
        }
        if incoming.have.saturating_add(2 * WINDOW_BYTES) < offset {
            return Err("a piece of a snapshot that was not asked for".into());
        }
        // After the last piece of a file, the whole file is read again.
        incoming.came = incoming.came.max(offset.saturating_add(bytes.len() as u64));
        incoming.work = incoming.work.or(work);
        self.actions.push(Action::Snapshot(SnapshotJob::Add { offset, bytes }));
        Ok(())
    }

    /// Asks the leader for the next bytes of its snapshot, or restores the snapshot if all have
    /// arrived.
    pub(super) fn handle_next_wanted_offset(
        &mut self,
        now: Time,
        transfer: u64,
        wanted: Result<Option<u64>, SnapshotAnswer>,
    ) {
        let work = self.snapshot_work_since(now);
        let incoming = self.transfers.from.as_mut();
        let Some(incoming) = incoming.filter(|incoming| incoming.transfer == transfer) else {
            return;
        };
        match wanted {
            Ok(Some(offset)) => {
                incoming.have = offset;
                incoming.work = work.filter(|_| offset < incoming.came);
                if let Some(connection) = incoming.connection {
                    self.push(connection, &Frame::SnapshotWant { offset });
                }
            }
            Ok(None) if incoming.finishing => {}
            Ok(None) => {
                (incoming.have, incoming.finishing) = (incoming.info.bytes, true);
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
                    self.actions.push(Action::Tell(Notice::Warning(text.clone())));
                }
                Some(text)
            }
            _ => None,
        };
        if let Some(connection) = incoming.connection {
            self.push(connection, &Frame::SnapshotAnswer(answer));
        }
    }

    /// Tells the leader that this member still works on its snapshot. Building a large state takes
    /// longer than a leader waits for progress (rule R15). If the leader gave up, and the cluster
    /// depends on this member, the next leader would have to begin anew.
    pub(super) fn report_snapshot_work(&mut self, now: Time) {
        let pause = self.settings.election_timeout / 2;
        let Some(IncomingSnapshot { connection, work, .. }) = &mut self.transfers.from else {
            return;
        };
        let Some(SnapshotWork { since, tell_at }) = work.filter(|work| work.tell_at <= now) else {
            return;
        };
        let is_hung = since + WORK_MAX <= now;
        *work = (!is_hung).then_some(SnapshotWork { since, tell_at: tell_at.max(now) + pause });
        if let Some(connection) = connection.filter(|_| !is_hung) {
            self.push(connection, &Frame::Ping { nonce: 0 });
        }
    }

    /// Returns the times for work on a received snapshot that begins at `now`.
    fn snapshot_work_since(&self, now: Time) -> Option<SnapshotWork> {
        Some(SnapshotWork { since: now, tell_at: now + self.settings.election_timeout / 2 })
    }
}
