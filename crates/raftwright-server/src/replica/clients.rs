//! Client requests: each is answered, refused, forwarded to the leader, or admitted to the log.

use bytes::Bytes;
use raftwright_core::{Input, NodeId, Time};
use raftwright_log::Kind;
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::users::AdminCommand;
use raftwright_protocol::wire::encode_admin_command;
use raftwright_protocol::{
    Answer, ClientId, InitObstacle, Outcome, Reason, Refusal, Reply, Request, RequestToken, Rules,
    WriteResult,
};

use super::members::ChangeRequest;
use super::postponed::PostponedRequest;
use super::proposals::{EntryHeader, QueuedRequest, SessionChange, SessionPosition};
use super::queries::QueryRequest;
use super::{Origin, Replica};

impl Replica {
    /// Handles a request of a client, or of a member for its client. The reply may come later.
    pub fn handle_request(&mut self, now: Time, origin: Origin, request: Request) {
        self.begin_call(now);
        // Postponed requests go first, so that requests are handled in order of arrival.
        self.continue_postponed_requests(now);
        let request_kind = request.rules().asked;
        self.dispatch_request(now, origin, request);
        self.note_refusals(now, request_kind);
    }

    /// Handles the reply of the leader `from` to a forwarded request.
    pub fn handle_forwarded_reply(&mut self, now: Time, from: NodeId, request: u64, reply: Reply) {
        self.begin_call(now);
        self.receive_hash(now, from, request, &reply.answer);
        // The reply proves that the entry is committed. The core need not wait for the next `AppendEntries`.
        if let (Answer::Written { at, .. }, None) = (&reply.answer, self.diverged_at) {
            self.step_core(now, Input::Committed { from, at: *at });
        }
        let leader = self.address_of(from).map(str::to_owned);
        self.forwards.answer_forwarded(request, reply, leader, &mut self.ready);
    }

    /// Drops the requests of a closed connection: their replies are no longer needed.
    pub fn drop_requests_of_connection(&mut self, now: Time, connection: u64) {
        self.begin_call(now);
        self.forwards.drop_requests_of_connection(connection);
        self.postponed.drop_requests_of_connection(connection);
        self.members.drop_requests_of_connection(connection);
        let is_busy = self.is_machine_busy();
        self.queries.drop_reads_of_connection(connection, is_busy);
    }

    /// Stops or resumes answering the reads of a client. The driver stops them while the client
    /// does not read the answers already sent to it.
    pub fn hold_answers(&mut self, connection: u64, hold: bool) {
        self.queries.hold_answers(connection, hold);
    }

    /// Returns the units of work that a request costs the state machine, in addition to its bytes. Returns `None` if
    /// the cost depends on the state, and a job is using the state.
    pub(crate) fn command_cost(&self, request: &Request) -> Option<u32> {
        let Request::Write { command, .. } = request else { return Some(0) };
        let cost = self.idle_machine().and_then(|machine| machine.apply.cost(command));
        cost.or_else(|| (!self.machine.apply.may_be_costly(command)).then_some(0))
    }

    /// Handles a client's request: answers it, queues it for the log, or forwards it to the leader.
    fn dispatch_request(&mut self, now: Time, origin: Origin, request: Request) {
        if let Err(reason) = self.check_user(&origin, &request) {
            return self.ready.refuse(origin, Outcome::NotApplied, reason);
        }
        // This comes before the checks below, so that a diverged or stopping member still reports its status.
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
        if self.stopping {
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::ShuttingDown);
        }

        let Rules { is_local, needs_sessions, .. } = request.rules();
        if !is_local && !self.raft.is_leader() {
            return self.forward_request(origin, request);
        }
        // A running job owns the state machine and the session table. `self.machine` is then an empty
        // placeholder, in which every session would look expired, so the request waits for the job.
        if needs_sessions && self.is_machine_busy() {
            return self.postpone_request(origin, request);
        }
        self.serve_request(now, origin, request);
    }

    /// Carries out a request that this member can serve now.
    fn serve_request(&mut self, now: Time, origin: Origin, request: Request) {
        match request {
            // `dispatch_request` has handled these.
            Request::Report(_) | Request::Init | Request::Snapshot => {}
            Request::Read { query, consistency, wait } => {
                let question = QueryRequest { query, consistency, wait };
                self.queries.add(now, origin, question, &self.limits, &mut self.ready);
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
                self.queue_session_change(origin, SessionChange::End, &[session]);
            }
            Request::Write { session, sequence, lowest_unacknowledged, key, command } => {
                let position = SessionPosition { session, sequence, lowest_unacknowledged };
                match (self.answer_without_entry(origin, position), key) {
                    (Some(answer), _) => self.ready.reply(origin, answer),
                    (None, Some(key)) => self.queue_keyed_command(origin, position, key, command),
                    (None, None) => self.queue_command(origin, position, command),
                }
            }
            Request::Administer { session, sequence, lowest_unacknowledged, command } => {
                let position = SessionPosition { session, sequence, lowest_unacknowledged };
                match self.answer_without_entry(origin, position) {
                    Some(answer) => self.ready.reply(origin, answer),
                    None => self.queue_admin(origin, position, &command),
                }
            }
            Request::Users { audit_records } => self.list_users(origin, audit_records),
            Request::Result(token) => self.answer_write_result(origin, token),
            Request::Change { request, change } => {
                self.change_members(now, ChangeRequest { origin, request, change });
            }
            Request::Transfer { to } => self.transfer_leadership(now, origin, to),
            Request::FinishUpgrade => self.finish_upgrade(origin),
            Request::AcceptLoss => self.accept_loss(now, origin),
            Request::Verify => self.queue_verification(origin),
            Request::Hash { at } => self.handle_hash_request(now, origin, at),
            Request::Resync { member } => self.begin_resync(now, origin, member),
        }
    }

    /// Forwards a client's request to the leader. Refuses it if no leader is connected, or if the
    /// request was already forwarded.
    fn forward_request(&mut self, origin: Origin, request: Request) {
        let leader = self.raft.leader().filter(|id| *id != self.raft.id());
        let leader_address = leader.and_then(|id| self.address_of(id)).map(str::to_owned);
        let newest_format = self.machine.newest_format;
        let refusal = match leader {
            // A leader with an older program does not know the newest format, and would wrongly
            // report the upgrade as finished.
            Some(to)
                if request == Request::FinishUpgrade
                    && !self.peers.understands(to, newest_format) =>
            {
                let leader = leader_address.unwrap_or_default();
                Reason::Invalid(format!("the leader {leader} runs an older program"))
            }
            Some(to) if !origin.forwarded && self.peers.is_linked(to) => {
                let number = self.next_number();
                let forward = self.forwards.add(number, to, origin, request);
                return self.ready.forwards.push(forward);
            }
            Some(_) => Reason::NotLeader { leader: leader_address },
            None => Reason::NoLeader,
        };
        self.ready.refuse(origin, Outcome::NotApplied, refusal);
    }

    /// Postpones a client's request until the running job has finished, or refuses it if too many bytes wait.
    fn postpone_request(&mut self, origin: Origin, request: Request) {
        let bytes_max = self.limits.uncommitted_bytes_max;
        if !self.postponed.add(origin, request, self.clock.cluster_time(), bytes_max) {
            let what = "the state machine works on a long command".into();
            self.ready.refuse(origin, Outcome::NotApplied, Reason::Busy { what });
        }
    }

    /// Handles the postponed requests once the running job has ended, or once another member leads.
    pub(super) fn continue_postponed_requests(&mut self, now: Time) {
        let must_wait = self.is_machine_busy() && self.raft.is_leader();
        if self.postponed.is_empty() || must_wait {
            return;
        }
        for PostponedRequest { origin, request, arrival } in self.postponed.take_all() {
            self.postponed.continued = Some(arrival);
            self.dispatch_request(now, origin, request);
        }
        self.postponed.continued = None;
        self.note_refusals(now, Asked::Write);
    }

    /// Queues the entry that opens a session. If the client has a secret, only that client can use the session.
    fn register_session(&mut self, origin: Origin, one_shot: bool) {
        let owner = origin.owner;
        let change = match (owner.is_known(), one_shot) {
            (false, false) => SessionChange::Register,
            (false, true) => SessionChange::RegisterOneShot,
            (true, false) => SessionChange::RegisterWithOwner,
            (true, true) => SessionChange::RegisterOneShotWithOwner,
        };
        let halves = [owner.0 as u64, (owner.0 >> 64) as u64];
        let numbers: &[u64] = if owner.is_known() { &halves } else { &[] };
        self.queue_session_change(origin, change, numbers);
    }

    fn queue_session_change(&mut self, origin: Origin, change: SessionChange, numbers: &[u64]) {
        self.queue_request(QueuedRequest::session_entry(origin, change, numbers));
    }

    /// Checks that a session exists and belongs to the client. A write to a session that does not
    /// exist must not enter the log: the next registration may get that number.
    fn check_session_owner(&self, origin: Origin, session: u64) -> Result<(), Reason> {
        match self.machine.sessions().owner(session) {
            Some(owner) if !owner.is_known() || owner == origin.owner => Ok(()),
            Some(_) => Err(Reason::OtherClient { session }),
            None if !self.is_current() => Err(Reason::LeaderNotReady),
            // A newer leader may have opened the session with an entry that this member lacks.
            None if session > self.machine.applied().0 => Err(Reason::LeaderNotReady),
            None => Err(Reason::SessionExpired { session }),
        }
    }

    /// Returns the answer to a write that needs no log entry: a refusal if the client may not use the
    /// session, or the stored answer if the write is already applied.
    fn answer_without_entry(&self, origin: Origin, position: SessionPosition) -> Option<Answer> {
        let SessionPosition { session, sequence, .. } = position;
        if let Err(reason) = self.check_session_owner(origin, session) {
            return Some(Refusal::not_applied(reason).into());
        }
        let (at, response) = self.machine.sessions().stored_answer(session, sequence)?;
        Some(Answer::Written { at, response })
    }

    /// Answers a client that asks for the outcome of a write. The client must own the write's session, or present the
    /// owner's secret.
    fn answer_write_result(&mut self, origin: Origin, RequestToken { name, secret }: RequestToken) {
        let owner = if secret == 0 { origin.owner } else { ClientId::of_secret(secret) };
        match self.check_session_owner(Origin { owner, ..origin }, name.session) {
            // An expired session applies no further writes.
            Ok(()) | Err(Reason::SessionExpired { .. }) => {}
            Err(Reason::LeaderNotReady) if self.is_current() => {
                let what = "no session of that number has been opened yet".into();
                return self.ready.refuse(origin, Outcome::NotApplied, Reason::Invalid(what));
            }
            Err(reason) => return self.ready.refuse(origin, Outcome::NotApplied, reason),
        }

        let stored = self.machine.sessions().stored_answer(name.session, name.sequence);
        if let Some((at, response)) = stored {
            let applied = WriteResult::Applied { at, response };
            return self.ready.reply(origin, Answer::WriteResult(applied));
        }
        // The write is not applied, but a copy of it may still be in a socket or in a log.
        // A withdrawal entry makes the outcome final: later copies are ignored.
        self.queue_session_change(origin, SessionChange::Withdraw, &[name.session, name.sequence]);
    }

    /// Queues a client's command for the log.
    fn queue_command(&mut self, origin: Origin, position: SessionPosition, command: Bytes) {
        let header = self.command_header(position);
        let (kind, header) = match origin.user.is_root() {
            true => (Kind::COMMAND, header),
            false => (Kind::USER_COMMAND, header.with_user(origin.user)),
        };
        self.queue_request(QueuedRequest { origin, kind, header, command });
    }

    /// Queues a command of an administrator for the log, like [`Self::queue_command`].
    pub(super) fn queue_admin(
        &mut self,
        origin: Origin,
        position: SessionPosition,
        admin: &AdminCommand,
    ) {
        let header = self.command_header(position).with_user(origin.user);
        let command = encode_admin_command(admin);
        self.queue_request(QueuedRequest { origin, kind: Kind::ADMIN, header, command });
    }

    /// Encodes the header of a command, with the cluster time and the date. The time is no later than the arrival of
    /// the oldest postponed request. Otherwise the command could expire a lease whose renewal is postponed.
    pub(super) fn command_header(&self, position: SessionPosition) -> EntryHeader {
        let SessionPosition { session, sequence, lowest_unacknowledged } = position;
        let time = self.postponed.first_arrival().unwrap_or(self.clock.cluster_time());
        EntryHeader::new(
            None,
            &[session, sequence, lowest_unacknowledged, time, self.clock.date_ms],
        )
    }

    /// Proposes the command that the state machine asks for, if any. The state machine is consulted only after
    /// it has applied all entries of earlier leaders, and its own previous command.
    pub(super) fn propose_own_command(&mut self, now: Time) {
        let is_ready = self.machine.applied() >= self.own_command_at;
        let Some(machine) = self.idle_machine() else { return };
        if !is_ready || !self.accepts_entries() {
            return;
        }
        let command = match machine.leader_proposal(self.clock.cluster_time()) {
            Ok(Some(command)) => command,
            Ok(None) => return,
            Err(error) => {
                // The state machine is asked in every step, so only the first failure in a row is logged.
                if !std::mem::replace(&mut self.is_own_command_failing, true) {
                    self.ready.warning =
                        Some(format!("the leader's own command is not proposed: {error}"));
                }
                return;
            }
        };
        self.is_own_command_failing = false;

        self.queue_command(Origin::NOBODY, SessionPosition::NONE, command);
        self.propose_queued_requests(now);
        self.own_command_at = self.raft.last_log_id().index;
    }

    /// Queues a client's request for the log, or refuses it. A refusal here is definite, because
    /// nothing has been appended.
    pub(super) fn queue_request(&mut self, queued: QueuedRequest) {
        match self.admit_request(&queued) {
            Err(reason) => self.ready.refuse(queued.origin, Outcome::NotApplied, reason),
            Ok(()) => self.proposals.queue(queued),
        }
    }

    /// Admits a client's request to the log, or returns the reason to refuse it. If this member lacks
    /// disk space that a quorum has, also schedules a transfer of leadership.
    pub(super) fn admit_request(&mut self, queued: &QueuedRequest) -> Result<(), Reason> {
        let size = queued.command.len() as u64;
        let limit = self.limits.command_bytes_max;
        if size > limit {
            return Err(Reason::TooLarge { limit, size });
        }
        if queued.has_command() {
            match self.machine.admit(&queued.command, self.proposals.bytes()) {
                Ok(()) => {}
                // An urgent request is admitted anyway: a lease could expire before it is sent again.
                Err(Reason::Busy { .. }) if queued.origin.is_urgent() => {}
                Err(reason) => return Err(reason),
            }
        }

        let required_bytes = self.required_log_bytes(queued);
        if !self.space.has_room(required_bytes, &self.raft) {
            let successor = self.schedule_transfer_for_space(required_bytes);
            return Err(successor.map_or(Reason::DiskFull, |to| self.handing_over(to)));
        }
        self.overload().map_or(Ok(()), |what| Err(Reason::Busy { what: what.into() }))
    }

    /// Returns `true` if this member leads and can append entries: it is not stopping, transferring leadership,
    /// diverged, out of disk space or overloaded.
    #[must_use]
    pub fn accepts_entries(&self) -> bool {
        let is_leaving = self.stopping || self.raft.handing_over().is_some();
        self.raft.is_leader()
            && !is_leaving
            && self.diverged_at.is_none()
            && self.space.has_room(self.log_bytes_to_admit(0), &self.raft)
            && self.overload().is_none()
    }

    /// Returns `true` if entries pile up in this leader's memory, because the followers make them durable faster than
    /// the leader's own disk does.
    pub(crate) fn has_disk_backlog(&self) -> bool {
        self.raft.is_leader()
            && self.raft.durable_index() < self.raft.commit_index()
            && self.log.buffer.bytes() > self.limits.uncommitted_bytes_max / 2
    }

    /// Returns the cause if so much work is in progress that the leader accepts no more.
    fn overload(&self) -> Option<&'static str> {
        let uncommitted = self.proposals.bytes();
        let buffered_bytes = self.log.buffer.bytes();
        let max = self.limits.uncommitted_bytes_max;
        if uncommitted > max || buffered_bytes > 3 * max {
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
            true => bytes + self.proposals.bytes(),
            false => self.log_bytes_to_admit(bytes) + self.bytes_to_leave_free(queued),
        }
    }

    /// Returns the disk space that a request must leave to the files of the state machine. So a full disk always has
    /// room to delete, and to get the space back.
    fn bytes_to_leave_free(&self, queued: &QueuedRequest) -> u64 {
        let reserved = self.bytes_reserved_for_files();
        let needed = self.log_bytes_to_admit(queued.encoded_bytes() as u64) + reserved;
        // Far from a full disk, the command is not decoded.
        let must_leave = !self.space.has_room(needed, &self.raft)
            && queued.has_command()
            && self.machine.apply.adds_data(&queued.command);
        if must_leave { reserved } else { 0 }
    }

    /// Returns the log space needed to admit an entry: its own size, that of all pending requests, and
    /// the reserve.
    pub(super) fn log_bytes_to_admit(&self, entry_bytes: u64) -> u64 {
        let own = entry_bytes.max(self.limits.entry_room_min);
        own + self.proposals.bytes() + self.limits.reserved_log_bytes
    }

    /// Proposes all client requests that this step admitted as one batch.
    pub(super) fn propose_queued_requests(&mut self, now: Time) {
        let sizes: Vec<u32> = self.proposals.batch_sizes().collect();
        if !sizes.is_empty() {
            self.step_core(now, Input::Propose { sizes });
        }
    }

    /// Fails all requests that only a leader can complete, because this member has lost leadership or stopped
    /// serving.
    pub(super) fn fail_pending_requests(&mut self) {
        self.proposals.fail_pending_requests(&mut self.ready);
        self.members.fail_meetings(&mut self.ready);
        self.fail_verification();
    }

    /// Returns a new number for a forwarded request or an identity request.
    pub(super) const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}
