//! Replaces the wrong state of a member with a new snapshot from the leader, at an operator's request.
//!
//! `repair/verification.rs` explains how a wrong state is found, and has an example.

use std::collections::BTreeMap;

use raftwright_core::{Index, LogId, NodeId, Time};
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{Answer, Reason, Rejection};

use crate::replica::cluster::members::{address_of, member_at};
use crate::replica::context::Context;
use crate::replica::snapshot::lifecycle::ReplicaSnapshots;
use crate::replica::{Origin, Ready, Replica};

/// The resyncs that clients are waiting for at this leader.
#[derive(Debug, Default)]
pub(crate) struct Resyncs(BTreeMap<NodeId, Resync>);

/// One resync, as tracked by the leader.
#[derive(Debug)]
struct Resync {
    /// Index of an entry that the stopped member does not have. The snapshot must cover this entry,
    /// because the member installs only a snapshot that is newer than its log.
    after: Index,
    is_sent: bool,
    clients: Vec<Origin>,
}

impl Resyncs {
    /// Requests a new snapshot for each pending resync, and sends the snapshot once it is written.
    /// `newest` is the snapshot that would be sent now.
    pub(crate) fn advance(
        &mut self,
        newest: LogId,
        snapshots: &mut ReplicaSnapshots,
        cx: &mut Context<'_>,
    ) {
        for (peer, resync) in self.0.iter_mut().filter(|(_, resync)| !resync.is_sent) {
            if resync.after <= newest.index {
                resync.is_sent = true;
                snapshots.begin_transfer(*peer, cx.raft.term(), newest, cx.ready);
            } else if resync.after <= cx.machine.applied() {
                snapshots.request_file();
            }
        }
    }

    /// Finishes the resync of `peer` and answers the waiting clients. `answer` is the peer's
    /// response to the snapshot, or `None` if the transfer failed.
    pub(crate) fn end(
        &mut self,
        peer: NodeId,
        answer: Option<(LogId, &SnapshotAnswer)>,
        cx: &mut Context<'_>,
    ) {
        let ended = self.0.extract_if(peer..=peer, |_, resync| resync.is_sent).next();
        let Some((_, resync)) = ended else { return };
        let address = address_of(cx.raft.membership(), peer).unwrap_or_default().to_owned();
        let answer = match answer {
            Some((at, SnapshotAnswer::Installed)) => Answer::Resynced { at },
            Some((_, SnapshotAnswer::NotNewer { .. })) => {
                Rejection::not_applied(still_serving_reason(&address)).into()
            }
            Some((_, SnapshotAnswer::Useless(why) | SnapshotAnswer::NoRoom(why))) => {
                let what = format!("{address} cannot use the snapshot: {why}");
                Rejection::not_applied(Reason::Invalid(what)).into()
            }
            Some((_, SnapshotAnswer::StaleTerm { .. })) | None => {
                let error = "the snapshot transfer failed".into();
                Rejection::unknown(Reason::Unreachable { address, error }).into()
            }
        };
        cx.ready.reply_all(resync.clients, &answer);
    }

    /// Rejects the resyncs that are waiting for a snapshot, because the snapshot could not be
    /// written.
    pub(crate) fn reject_unsent(&mut self, reason: &Reason, ready: &mut Ready) {
        let waiting = self.0.extract_if(.., |_, resync| !resync.is_sent);
        let clients: Vec<_> = waiting.flat_map(|(_, resync)| resync.clients).collect();
        ready.reply_all(clients, &Rejection::not_applied(reason.clone()).into());
    }

    /// Fails all resyncs, because this member is no longer the leader.
    pub(crate) fn fail_requests(&mut self, ready: &mut Ready) {
        for resync in std::mem::take(&mut self.0).into_values() {
            ready.reply_all(resync.clients, &Rejection::unknown(Reason::LeaderLost).into());
        }
    }
}

impl Replica {
    /// Handles a request to resync the member at `address` by sending it a new snapshot.
    pub(crate) fn begin_resync(
        &mut self,
        now: Time,
        origin: Origin,
        address: String,
    ) -> Result<(), Reason> {
        let Some((id, _)) = member_at(self.membership(), &address) else {
            return Err(Reason::NotMember { address });
        };
        if id == self.raft.id() {
            return Err(still_serving_reason(&address));
        }
        if !self.peers.is_linked(id) {
            return Err(Reason::Unreachable { address, error: "not connected".into() });
        }
        self.check_accepts_entries()?;
        if !self.resyncs.0.contains_key(&id) {
            // A resync needs a log entry that the stopped member does not have (see
            // `Resync::after`). The audit record serves as that entry.
            self.audit(origin, format!("resync {address}"));
            self.propose_queued_requests(now);
        }
        let new =
            Resync { after: self.raft.last_log_id().index, is_sent: false, clients: Vec::new() };
        self.resyncs.0.entry(id).or_insert(new).clients.push(origin);
        Ok(())
    }
}

fn still_serving_reason(address: &str) -> Reason {
    Reason::Invalid(format!("{address} has not stopped serving, so it was not resynced"))
}
