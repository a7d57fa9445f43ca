//! Replaces the wrong state of a member with a new snapshot from the leader, at an operator's request.
//!
//! `repair/verification.rs` explains how a wrong state is found, and has an example. A member whose state
//! an operator has overruled asks for the resync itself.
//!
//! The majority or the operator may be wrong, so a state that is known to differ is never simply
//! replaced. The member first saves it as a file, from which a cluster can be restored.

use std::collections::BTreeMap;

use raftwright_core::{Index, Input, LogId, NodeId, Snapshot, Term, Time};
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{Answer, Reason, Rejection, Request};

use crate::replica::cluster::members::{address_of, member_at};
use crate::replica::context::Context;
use crate::replica::snapshot::lifecycle::{ReplicaSnapshots, applied_position};
use crate::replica::{Condition, FrozenState, Origin, Ready, Replica, Summary};

/// An overruled member repeats its request for a snapshot after this many election timeouts.
const ASK_AGAIN_TIMEOUTS: u64 = 10;

/// The resyncs that clients are waiting for at this leader.
#[derive(Debug, Default)]
pub(crate) struct Resyncs(BTreeMap<NodeId, Resync>);

/// The requests of an overruled member for the chosen state.
#[derive(Debug)]
pub(crate) struct OwnResync {
    election_timeout: u64,
    /// The term and the time of the last request.
    asked: Option<(Term, Time)>,
    /// The position of the overruled state. The core forgets it, because it goes on with the log.
    position: Option<Snapshot>,
}

impl OwnResync {
    pub(crate) const fn new(election_timeout: u64) -> Self {
        Self { election_timeout, asked: None, position: None }
    }

    /// Returns `true` if a request is due, which the caller must send.
    fn take_due(&mut self, term: Term, now: Time) -> bool {
        let pause = ASK_AGAIN_TIMEOUTS * self.election_timeout;
        let is_due = self.asked.is_none_or(|(asked_in, at)| asked_in < term || now >= at + pause);
        if is_due {
            self.asked = Some((term, now));
        }
        is_due
    }
}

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
                Rejection::not_applied(still_serving_reason(&address, cx.machine)).into()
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
            return Err(still_serving_reason(&address, &self.machine));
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

    /// Asks the leader for a snapshot, if this member is overruled.
    pub(super) fn ask_for_chosen_state(&mut self, now: Time) {
        if !matches!(self.condition, Condition::Overruled(_)) {
            (self.own_resync.asked, self.own_resync.position) = (None, None);
            return;
        }
        if self.own_resync.position.is_none() {
            if self.is_machine_busy() || self.state_to_rebuild().is_some() {
                return;
            }
            self.own_resync.position = applied_position(&self.raft, &self.machine);
        }
        // Let the core evict the committed entries from memory, however long the resync takes.
        self.step_core(now, Input::Applied(self.log.bound));
        // A leader is not connected to itself. It first gives up leadership.
        if let Some(leader) = self.raft.leader().filter(|id| self.peers.is_linked(*id))
            && let Some(member) = self.address_of(self.raft.id()).map(str::to_owned)
            && self.own_resync.take_due(self.raft.term(), now)
        {
            self.ready.ask_peer(leader, self.peers.next_number(), Request::Resync { member });
        }
    }

    /// Returns `true` if a leader's snapshot at `at` is of no use to the log, but can replace the state of
    /// this overruled member.
    #[must_use]
    pub fn can_take_state_from(&self, at: LogId) -> bool {
        matches!(self.condition, Condition::Overruled(_))
            && self.machine.applied() < at.index
            && at.index <= self.raft.commit_index()
            && self.raft.term_at(at.index) == Ok(at.term)
    }

    /// Returns a copy of the state if it is known to differ from another member's. The copy must be saved
    /// before a snapshot replaces the state. A state with corrupt files cannot be saved.
    ///
    /// # Errors
    /// Returns the reason why the state cannot be copied now. No snapshot may be received then.
    pub(crate) fn freeze_differing_state(&mut self) -> Result<Option<Box<FrozenState>>, String> {
        let applied = self.machine.applied();
        let is_unreadable = self.machine.is_blocked()
            || self.machine.files.as_ref().is_some_and(|files| files.corruption().is_some());
        if self.state_differs_at().is_none() || applied == Index(0) || is_unreadable {
            return Ok(None);
        }
        let is_ready = !self.is_machine_busy()
            && self.state_to_rebuild().is_none()
            && self.raft.durable_index() >= applied;
        if !is_ready {
            return Err("it must first save its own state, which is still in use; try again".into());
        }
        let own = self.own_resync.position.clone().filter(|it| it.at.index == applied);
        let frozen = self.freeze_whole_state(own.or(applied_position(&self.raft, &self.machine)));
        frozen
            .map(|it| Some(Box::new(it)))
            .map_err(|error| format!("cannot save its own state: {error}"))
    }

    /// Returns the index up to which a restarted member must replay its log, although it has stopped
    /// serving, to have the state again that was found to be wrong.
    pub(crate) fn state_to_rebuild(&self) -> Option<Index> {
        let (Condition::WrongState(at) | Condition::Overruled(at)) = self.condition else {
            return None;
        };
        (self.machine.applied() < at && !self.machine.is_blocked()).then_some(at)
    }
}

fn still_serving_reason(address: &str, machine: &Summary) -> Reason {
    let remedy =
        machine.disputed_at.map(|_| "; no state has a majority, so name the right one with --from");
    let remedy = remedy.unwrap_or_default();
    Reason::Invalid(format!("{address} has not stopped serving, so it was not resynced{remedy}"))
}
