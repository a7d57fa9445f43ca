//! Client requests: admission, the batch of one step, the requests that wait for their entries, and
//! those forwarded to the leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use raftwright_core::{Index, Input, LogId, NodeId, RequestId, Term, Time};
use raftwright_log::{Kind, LogBuffer, encoded_len};
use raftwright_protocol::{
    Answer, InitObstacle, MemberChange, Outcome, Reason, Reply, Request, Rules,
};

use super::entry_header::EntryHeader;
use super::permissions::is_command;
use super::postponed::PostponedRequests;
use super::queries::QueryRequest;
use super::{Forward, Origin, Ready, Replica, URGENT};

/// Client requests in progress at this member: queued, proposed, or forwarded to the leader.
#[derive(Debug)]
pub(super) struct Clients {
    pub(super) id: NodeId,
    /// Admitted requests, proposed at the end of the step.
    batch: Vec<QueuedRequest>,
    /// Proposed requests in order of their index; answered when applied.
    pending: VecDeque<PendingProposal>,
    pending_bytes: u64,
    pub(super) postponed: PostponedRequests,
    /// Membership changes by request id: the change, and the requests that wait for its result.
    pub(super) changes: BTreeMap<RequestId, (MemberChange, Vec<Origin>)>,
    /// Requests to transfer leadership, each with the target if the client named one.
    pub(super) transfers: Vec<(Origin, Option<String>)>,
    forwards: BTreeMap<u64, ForwardedRequest>,
    pub(super) meetings: BTreeMap<u64, PendingIdentityRequest>,
    /// Peers with an outbound connection.
    pub(super) linked: BTreeSet<NodeId>,
    /// Member that takes over leadership because it has disk space that this member lacks.
    pub(super) transfer_target: Option<NodeId>,
    next: u64,
    stopping: bool,
    /// Index of the no-op entry of this member's last leadership. Once it is applied, all sessions
    /// opened under earlier leaders are known.
    pub(super) leads_from: Index,
}

/// A client's request that is admitted and will be proposed with the current batch.
#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub(super) origin: Origin,
    pub(super) kind: Kind,
    pub(super) header: EntryHeader,
    pub(super) command: Bytes,
}

/// A client's request whose log entry is proposed but not applied yet.
#[derive(Debug)]
struct PendingProposal {
    index: Index,
    term: Term,
    origin: Origin,
    bytes: u64,
}

/// A client's request that was forwarded to the leader and not answered yet.
#[derive(Debug)]
struct ForwardedRequest {
    origin: Origin,
    to: NodeId,
    /// Target of the transfer if the request is one; `Some(None)` if the client named no target.
    transfer: Option<Option<String>>,
}

/// A membership change that waits until the new server has told its identity.
#[derive(Debug)]
pub(super) struct PendingIdentityRequest {
    pub(super) origin: Origin,
    pub(super) request: RequestId,
    pub(super) change: MemberChange,
}

impl QueuedRequest {
    /// Creates the request for an entry that changes a client session.
    pub(super) fn session_entry(origin: Origin, what: u8, numbers: &[u64]) -> Self {
        let header = EntryHeader::new(Some(what), numbers);
        Self { origin, kind: Kind::SESSION, header, command: Bytes::new() }
    }

    /// Returns the size of the request's log entry in bytes.
    fn encoded_bytes(&self) -> usize {
        encoded_len(self.header.len() + self.command.len())
    }

    /// Returns `true` if the request ends a client session.
    fn ends_session(&self) -> bool {
        self.kind == Kind::SESSION && self.header.first() == Some(&2)
    }
}

impl Replica {
    /// Handles a request of a client, or of a member for its client. The reply may come later.
    pub fn handle_request(&mut self, now: Time, origin: Origin, request: Request) {
        self.begin_call(now);
        // Requests keep the order of their arrival.
        self.continue_postponed_requests(now);
        let asked = request.rules().asked;
        self.dispatch_request(now, origin, request);
        self.note_refusals(now, asked);
    }

    /// Handles the reply of the leader `from` to a forwarded request.
    pub fn handle_forwarded_reply(&mut self, now: Time, from: NodeId, request: u64, reply: Reply) {
        if self.begin_call(now) {
            let leader = self.address_of(from).map(str::to_owned);
            self.clients.answer_forwarded(request, reply, leader, &mut self.ready);
        }
    }

    /// Drops the requests of a closed connection: their replies are no longer needed.
    pub fn drop_requests_of_connection(&mut self, now: Time, connection: u64) {
        self.begin_call(now);
        self.clients.drop_requests_of_connection(connection);
        let is_busy = self.is_machine_busy();
        self.queries.drop_reads_of_connection(connection, is_busy);
    }

    /// Handles a client's request: answers it, queues it for the log, or forwards it to the leader.
    pub(super) fn dispatch_request(&mut self, now: Time, origin: Origin, request: Request) {
        if let Err(reason) = self.check_user(&origin, &request) {
            return self.ready.refuse(origin, Outcome::NotApplied, reason);
        }
        // A server that serves nothing else still reports why.
        if let Request::Report(sections) = request {
            let report = Box::new(self.report(now, sections));
            return self.ready.reply(origin, Answer::Report(report));
        }
        if request == Request::Init {
            let reason = Reason::CannotInit(InitObstacle::HasCluster);
            return self.ready.refuse(origin, Outcome::NotApplied, reason);
        }
        if let Some(at) = self.diverged_at {
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::Diverged { at });
        }
        if request == Request::Snapshot {
            return self.queue_snapshot_request(origin);
        }
        if self.clients.stopping {
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::ShuttingDown);
        }
        let Rules { is_local, needs_sessions, .. } = request.rules();
        if !is_local && !self.raft.is_leader() {
            return self.forward_request(origin, request);
        }
        if needs_sessions && self.is_machine_busy() {
            return self.postpone_request(origin, request);
        }
        match request {
            // Handled above.
            Request::Report(_) | Request::Init | Request::Snapshot => {}
            Request::Read { query, consistency, wait } => {
                self.read(now, origin, QueryRequest { query, consistency, wait });
            }
            Request::Members => {
                let view = Box::new(self.members_view());
                self.ready.reply(origin, Answer::Members(view));
            }
            Request::Register { one_shot } => self.register_session(origin, one_shot),
            Request::EndSession { session } => {
                if let Err(reason) = self.check_session_owner(origin, session) {
                    return self.ready.refuse(origin, Outcome::NotApplied, reason);
                }
                self.queue_request(QueuedRequest::session_entry(origin, 2, &[session]));
            }
            Request::Write { session, sequence, lowest_unacknowledged, command } => {
                if self.is_new_write(origin, session, sequence) {
                    let numbers = [session, sequence, lowest_unacknowledged];
                    self.queue_command(origin, numbers, command);
                }
            }
            Request::Administer { session, sequence, lowest_unacknowledged, command } => {
                if self.is_new_write(origin, session, sequence) {
                    let numbers = [session, sequence, lowest_unacknowledged];
                    self.queue_admin_command(origin, numbers, &command);
                }
            }
            Request::Users { audit_records } => self.list_users(origin, audit_records),
            Request::Result(name) => self.answer_write_result(origin, name),
            Request::Change { request, change } => {
                self.change_members(now, (origin, request, change));
            }
            Request::Transfer { to } => self.transfer_leadership(now, origin, to),
            Request::FinishUpgrade => self.finish_upgrade(origin),
        }
    }

    /// Forwards a client's request to the leader. Refuses it if no leader is connected, or if the
    /// request was already forwarded.
    fn forward_request(&mut self, origin: Origin, request: Request) {
        let leader = self.raft.leader().filter(|id| *id != self.clients.id);
        let named = leader.and_then(|id| self.address_of(id)).map(str::to_owned);
        let refusal = match leader {
            // That leader knows of no upgrade, and would call it finished.
            Some(to) if request == Request::FinishUpgrade && !self.is_newest(to) => {
                let leader = named.unwrap_or_default();
                Reason::Invalid(format!("the leader {leader} runs an older program"))
            }
            Some(to) if !origin.forwarded && self.clients.linked.contains(&to) => {
                let number = self.clients.number();
                let transfer = match &request {
                    Request::Transfer { to } => Some(to.clone()),
                    _ => None,
                };
                self.clients.forwards.insert(number, ForwardedRequest { origin, to, transfer });
                let Origin { connection: client, owner, user, .. } = origin;
                let client = if origin.is_urgent() { URGENT } else { client };
                self.ready.forwards.push(Forward { to, number, client, owner, user, request });
                return;
            }
            Some(_) => Reason::NotLeader { leader: named },
            None => Reason::NoLeader,
        };
        self.ready.refuse(origin, Outcome::NotApplied, refusal);
    }

    /// Queues a client's request for the log, or refuses it. A refusal here is definite, because
    /// nothing has been appended.
    pub(super) fn queue_request(&mut self, queued: QueuedRequest) {
        match self.reason_to_refuse(&queued) {
            Some(reason) => self.ready.refuse(queued.origin, Outcome::NotApplied, reason),
            None => {
                self.clients.pending_bytes += queued.encoded_bytes() as u64;
                self.clients.batch.push(queued);
            }
        }
    }

    /// Returns the reason why a client's request cannot enter the log now, or `None` if it can.
    fn reason_to_refuse(&mut self, queued: &QueuedRequest) -> Option<Reason> {
        let size = queued.command.len() as u64;
        let limit = self.limits.command_bytes_max;
        if size > limit {
            return Some(Reason::TooLarge { limit, size });
        }
        if is_command(queued.kind) {
            match self.machine.admits(&queued.command, self.clients.pending_bytes) {
                Ok(()) => {}
                // The cluster time would run on while the client waits for its next attempt.
                Err(Reason::Busy { .. }) if queued.origin.is_urgent() => {}
                Err(reason) => return Some(reason),
            }
        }
        let wanted = self.required_log_bytes(queued);
        if !self.has_room(wanted) {
            return Some(self.reason_for_lack_of_space(wanted));
        }
        self.overload().map(|what| Reason::Busy { what: what.into() })
    }

    /// Returns `true` if this member leads, and does not refuse all entries.
    #[must_use]
    pub fn accepts_entries(&self) -> bool {
        let is_leaving = self.clients.stopping || self.raft.handing_over().is_some();
        self.raft.is_leader()
            && !is_leaving
            && self.diverged_at.is_none()
            && self.has_room(self.log_bytes_to_admit(0))
            && self.overload().is_none()
    }

    /// Returns the cause if so much work is in progress that the leader accepts no more.
    fn overload(&self) -> Option<&'static str> {
        let uncommitted = self.clients.pending_bytes;
        let held = self.buffer.bytes();
        let max = self.limits.uncommitted_bytes_max;
        if uncommitted > max || held > 3 * max {
            return Some("the log has too much that is not committed");
        }
        let unapplied = self.raft.commit_index().0.saturating_sub(self.machine.applied().0);
        (unapplied > self.limits.unapplied_entries_max).then_some("the state machine lags")
    }

    /// Returns the log space needed to admit a request. Ending a session frees memory, so it may use
    /// the reserve.
    fn required_log_bytes(&self, queued: &QueuedRequest) -> u64 {
        let bytes = queued.encoded_bytes() as u64;
        match queued.ends_session() {
            true => bytes + self.clients.pending_bytes,
            false => self.log_bytes_to_admit(bytes),
        }
    }

    /// Returns the log space needed to admit an entry: its own size, that of all pending requests, and
    /// the reserve.
    pub(super) fn log_bytes_to_admit(&self, entry_bytes: u64) -> u64 {
        let own = entry_bytes.max(self.limits.entry_room_min);
        own + self.clients.pending_bytes + self.limits.reserved_log_bytes
    }

    /// Proposes all client requests that this step admitted as one batch.
    pub(super) fn propose_queued_requests(&mut self, now: Time) {
        if self.clients.batch.is_empty() {
            return;
        }
        let size =
            |queued: &QueuedRequest| u32::try_from(queued.encoded_bytes()).unwrap_or(u32::MAX);
        let sizes = self.clients.batch.iter().map(size).collect();
        self.step_core(now, Input::Propose { sizes });
    }
}

impl Clients {
    pub(super) fn new(id: NodeId) -> Self {
        Self {
            id,
            batch: Vec::new(),
            pending: VecDeque::new(),
            pending_bytes: 0,
            postponed: PostponedRequests::default(),
            changes: BTreeMap::new(),
            transfers: Vec::new(),
            forwards: BTreeMap::new(),
            meetings: BTreeMap::new(),
            linked: BTreeSet::new(),
            transfer_target: None,
            next: 0,
            stopping: false,
            leads_from: Index(0),
        }
    }

    /// Appends the proposed batch of client requests to the log buffer. The requests then wait for
    /// their entries to be applied.
    pub(super) fn record_proposal(&mut self, first: LogId, count: u64, buffer: &mut LogBuffer) {
        buffer.truncate_from(first.index);
        let batch = self.batch.drain(..).take(count as usize);
        for (offset, queued) in batch.enumerate() {
            let index = buffer.append(first.term, queued.kind, &[&queued.header, &queued.command]);
            debug_assert_eq!(index.0, first.index.0 + offset as u64);
            let bytes = queued.encoded_bytes() as u64;
            self.pending.push_back(PendingProposal {
                index,
                term: first.term,
                origin: queued.origin,
                bytes,
            });
        }
    }

    /// Refuses all client requests of a batch that the Raft core did not accept.
    pub(super) fn refuse_batch(&mut self, reason: &Reason, ready: &mut Ready) {
        for queued in self.batch.drain(..) {
            self.pending_bytes -= queued.encoded_bytes() as u64;
            ready.refuse(queued.origin, Outcome::NotApplied, reason.clone());
        }
    }

    /// Answers the client request whose entry at this index and term was applied.
    pub(super) fn answer(
        &mut self,
        index: Index,
        term: Term,
        answer: Option<Answer>,
        ready: &mut Ready,
    ) {
        let Some(waiting) = self.pending.pop_front_if(|pending| pending.index <= index) else {
            return;
        };
        self.pending_bytes -= waiting.bytes;
        if waiting.origin.connection == Origin::NOBODY.connection {
            return;
        }
        match answer {
            Some(answer) if waiting.index == index && waiting.term == term => {
                ready.reply(waiting.origin, answer);
            }
            _ => ready.refuse(waiting.origin, Outcome::Unknown, Reason::LeaderLost),
        }
    }

    /// Answers all pending client requests when this member loses leadership. Their entries may
    /// still commit, so their outcome is unknown.
    pub(super) fn fail_pending_requests(&mut self, ready: &mut Ready) {
        for pending in self.pending.drain(..) {
            self.pending_bytes -= pending.bytes;
            ready.refuse(pending.origin, Outcome::Unknown, Reason::LeaderLost);
        }
        for (_, meeting) in std::mem::take(&mut self.meetings) {
            ready.refuse(meeting.origin, Outcome::NotApplied, Reason::NotLeader { leader: None });
        }
    }

    /// Answers a membership change whose outcome is unknown, because this member no longer leads.
    pub(super) fn fail_change(&mut self, request: RequestId, ready: &mut Ready) {
        let origins = self.changes.remove(&request).map(|(_, origins)| origins);
        for origin in origins.into_iter().flatten() {
            ready.refuse(origin, Outcome::Unknown, Reason::LeaderLost);
        }
    }

    /// Answers the clients that asked for a leadership transfer. `to` is the address of the new
    /// leader, or `None` if no member took over in time. `stays` is `true` if this member still
    /// leads; `told` is `true` if a voter was told to take over and may still do it.
    pub(super) fn answer_transfers(
        &mut self,
        to: Option<String>,
        (stays, told): (bool, bool),
        ready: &mut Ready,
    ) {
        for (origin, wanted) in self.transfers.drain(..) {
            match &to {
                // Another transfer was in progress. The client can repeat this one at the next
                // leader.
                Some(to) if wanted.is_some_and(|wanted| wanted != *to) => {
                    let leader = Some(to.clone());
                    ready.refuse(origin, Outcome::NotApplied, Reason::NotLeader { leader });
                }
                Some(to) => ready.reply(origin, Answer::Transferred { to: to.clone() }),
                None if !stays => ready.refuse(origin, Outcome::Unknown, Reason::LeaderLost),
                None if told => {
                    let why = "a voter was told to take over, did not do it in time, and may do it \
                               yet";
                    ready.refuse(origin, Outcome::Unknown, Reason::Invalid(why.into()));
                }
                None => {
                    let why = "no other voter took over in time, so the leader stays the same";
                    ready.refuse(origin, Outcome::NotApplied, Reason::Invalid(why.into()));
                }
            }
        }
    }

    /// Passes the leader's reply to a forwarded request on to the client.
    pub(super) fn answer_forwarded(
        &mut self,
        number: u64,
        mut reply: Reply,
        leader: Option<String>,
        ready: &mut Ready,
    ) {
        if let Some(ForwardedRequest { origin, .. }) = self.forwards.remove(&number) {
            reply.forwarded_to = leader;
            ready.replies.push((origin, reply));
        }
    }

    /// Records that there is a connection to a peer, so that requests can be forwarded to it.
    pub(super) fn handle_peer_connection(&mut self, peer: NodeId) {
        self.linked.insert(peer);
    }

    /// Gives up client requests that were forwarded over a lost connection: they may or may not
    /// have arrived.
    pub(super) fn fail_forwards_to(&mut self, peer: NodeId, ready: &mut Ready) {
        self.linked.remove(&peer);
        self.give_up_forwards(|forwarded| forwarded.to == peer, ready);
    }

    /// Handles a new leader, or the loss of one. Requests forwarded to a former leader are given
    /// up, because a leader that hangs may never answer.
    ///
    /// A forwarded transfer succeeds if the new leader is the requested target, or if none was
    /// named.
    pub(super) fn handle_leader_change(
        &mut self,
        leader: Option<(NodeId, String)>,
        ready: &mut Ready,
    ) {
        let at = leader.as_ref().map(|(id, _)| *id);
        let Some((_, address)) = leader else {
            return self.give_up_forwards(|forwarded| forwarded.transfer.is_none(), ready);
        };
        let meant = |wanted: &Option<String>| wanted.as_ref().is_none_or(|to| *to == address);
        let done = self.forwards.extract_if(.., |_, forwarded| {
            Some(forwarded.to) != at && forwarded.transfer.as_ref().is_some_and(meant)
        });
        for (_, forwarded) in done {
            ready.reply(forwarded.origin, Answer::Transferred { to: address.clone() });
        }
        self.give_up_forwards(|forwarded| Some(forwarded.to) != at, ready);
    }

    fn give_up_forwards(&mut self, lost: impl Fn(&ForwardedRequest) -> bool, ready: &mut Ready) {
        for (_, forwarded) in self.forwards.extract_if(.., |_, forwarded| lost(forwarded)) {
            ready.refuse(forwarded.origin, Outcome::Unknown, Reason::LeaderLost);
        }
    }

    /// Forgets the forwarded requests, transfers and membership changes of a closed connection.
    pub(super) fn drop_requests_of_connection(&mut self, connection: u64) {
        self.forwards.retain(|_, forwarded| forwarded.origin.connection != connection);
        self.postponed.drop_requests_of_connection(connection);
        self.transfers.retain(|(origin, _)| origin.connection != connection);
        for (_, origins) in self.changes.values_mut() {
            origins.retain(|origin| origin.connection != connection);
        }
    }

    /// Returns `true` if a client still waits for an entry to be applied, or for the leader's
    /// reply.
    pub(super) fn has_unanswered_requests(&self) -> bool {
        !self.pending.is_empty() || !self.forwards.is_empty() || !self.postponed.is_empty()
    }

    /// Stops the admission of new client requests, because this member is about to stop.
    pub(super) const fn stop(&mut self) {
        self.stopping = true;
    }

    /// Returns a new number for a forwarded request or an identity request.
    pub(super) const fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}
