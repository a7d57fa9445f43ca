//! Client requests: each is answered, refused, forwarded to the leader, or admitted to the log.

use bytes::Bytes;
use raftwright_core::{Input, NodeId, Time};
use raftwright_log::Kind;
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::users::AdminCommand;
use raftwright_protocol::wire::encode_admin_command;
use raftwright_protocol::{
    Answer, ClientId, InitObstacle, Outcome, Reason, Reply, Request, RequestToken, Rules,
    WriteResult,
};

use super::members::ChangeRequest;
use super::postponed::PostponedRequest;
use super::proposals::{EntryHeader, QueuedRequest, SessionChange};
use super::queries::QueryRequest;
use super::{Origin, Replica};

/// Session and sequence numbers of the leader's own commands, which nobody waits for or repeats.
pub(super) const NO_SESSION: [u64; 3] = [0; 3];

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
        self.begin_call(now);
        self.receive_hash(now, from, request, &reply.answer);
        // The answer proves that its entry is committed, before the leader's next message says so.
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

    /// Returns the units of work that a request costs the state machine besides its bytes; `None` if that depends
    /// on a state that is in use.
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
        if self.stopping {
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::ShuttingDown);
        }

        let Rules { is_local, needs_sessions, .. } = request.rules();
        if !is_local && !self.raft.is_leader() {
            return self.forward_request(origin, request);
        }
        // The sessions are away with the state machine. To its stand-in, all would seem expired.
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
            Request::Write { session, sequence, lowest_unacknowledged, command } => {
                if self.is_new_write(origin, session, sequence) {
                    let numbers = [session, sequence, lowest_unacknowledged];
                    self.queue_command(origin, numbers, command);
                }
            }
            Request::Administer { session, sequence, lowest_unacknowledged, command } => {
                if self.is_new_write(origin, session, sequence) {
                    let numbers = [session, sequence, lowest_unacknowledged];
                    self.queue_admin(origin, numbers, &command);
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
            Request::Hash { at } => self.want_hash(now, origin, at),
            Request::Refill { member } => self.begin_refill(now, origin, member),
        }
    }

    /// Forwards a client's request to the leader. Refuses it if no leader is connected, or if the
    /// request was already forwarded.
    fn forward_request(&mut self, origin: Origin, request: Request) {
        let leader = self.raft.leader().filter(|id| *id != self.raft.id());
        let named = leader.and_then(|id| self.address_of(id)).map(str::to_owned);
        let newest = self.machine.newest_format;
        let refusal = match leader {
            // That leader knows of no upgrade, and would call it finished.
            Some(to)
                if request == Request::FinishUpgrade && !self.peers.understands(to, newest) =>
            {
                let leader = named.unwrap_or_default();
                Reason::Invalid(format!("the leader {leader} runs an older program"))
            }
            Some(to) if !origin.forwarded && self.peers.is_linked(to) => {
                let number = self.next_number();
                let forward = self.forwards.add(number, to, origin, request);
                return self.ready.forwards.push(forward);
            }
            Some(_) => Reason::NotLeader { leader: named },
            None => Reason::NoLeader,
        };
        self.ready.refuse(origin, Outcome::NotApplied, refusal);
    }

    /// Keeps a client's request until the state machine has finished its work, or refuses it if too
    /// many wait.
    fn postpone_request(&mut self, origin: Origin, request: Request) {
        let bytes_max = self.limits.uncommitted_bytes_max;
        if !self.postponed.add(origin, request, self.clock.time(), bytes_max) {
            let what = "the state machine works on a long command".into();
            self.ready.refuse(origin, Outcome::NotApplied, Reason::Busy { what });
        }
    }

    /// Handles the postponed requests once the state machine is back, or once another member leads.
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

    /// Opens a session for a client, to which it belongs if the client has a secret.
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

    /// Returns `true` if the client may write in this session, and the write is new. Otherwise answers
    /// it: a repeated write that is already applied gets the first answer, without another entry.
    fn is_new_write(&mut self, origin: Origin, session: u64, sequence: u64) -> bool {
        if let Err(reason) = self.check_session_owner(origin, session) {
            self.ready.refuse(origin, Outcome::NotApplied, reason);
            return false;
        }
        if let Some((at, response)) = self.machine.sessions().stored_answer(session, sequence) {
            self.ready.reply(origin, Answer::Written { at, response });
            return false;
        }
        true
    }

    /// Answers a client's question about the outcome of a write: its own, or one whose secret it knows.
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
        // Anything else is true only from an entry on.
        self.queue_session_change(origin, SessionChange::Withdraw, &[name.session, name.sequence]);
    }

    /// Queues a client's command for the log. `numbers` are its session, its sequence number, and the
    /// lowest one that is not acknowledged.
    fn queue_command(&mut self, origin: Origin, numbers: [u64; 3], command: Bytes) {
        let numbers = self.with_time(numbers);
        let (kind, header) = match origin.user.is_root() {
            true => (Kind::COMMAND, EntryHeader::new(None, &numbers)),
            false => (Kind::USER_COMMAND, EntryHeader::with_user(numbers, origin.user)),
        };
        self.queue_request(QueuedRequest { origin, kind, header, command });
    }

    /// Queues a command of an administrator for the log, like [`Self::queue_command`].
    pub(super) fn queue_admin(&mut self, origin: Origin, numbers: [u64; 3], admin: &AdminCommand) {
        let header = EntryHeader::with_user(self.with_time(numbers), origin.user);
        let command = encode_admin_command(admin);
        self.queue_request(QueuedRequest { origin, kind: Kind::ADMIN, header, command });
    }

    /// Adds the cluster time and the date to the numbers of a command. Any command may end leases, so
    /// none gets a later time than a request that still waits.
    fn with_time(&self, [session, sequence, lowest]: [u64; 3]) -> [u64; 5] {
        let time = self.postponed.first_arrival().unwrap_or(self.clock.time());
        [session, sequence, lowest, time, self.clock.date]
    }

    /// Appends an entry that wakes the state machine, if it is time.
    pub(super) fn wake_state_machine(&mut self) {
        if self.clock.time_until_wake(self.idle_machine()) == Some(0) && self.accepts_entries() {
            self.queue_time_entry();
        }
    }

    /// For tests: a leader lets the cluster time jump forward to `time`, and appends an entry with it. Returns the
    /// cluster time of the last applied entry.
    pub fn skip_time_to(&mut self, now: Time, time: u64) -> u64 {
        self.begin_call(now);
        if self.machine.time < time && self.accepts_entries() {
            self.clock.observe(time);
            self.queue_time_entry();
        }
        self.machine.time
    }

    fn queue_time_entry(&mut self) {
        let header = self.clock.wake();
        let command = Bytes::new();
        self.queue_request(QueuedRequest {
            origin: Origin::NOBODY,
            kind: Kind::TIME,
            header,
            command,
        });
    }

    /// Proposes the command that the state machine wants, if any. It decides from a state that has all entries of
    /// earlier leaders, and its own last command.
    pub(super) fn propose_own_command(&mut self, now: Time) {
        let is_ready = self.machine.applied() >= self.own_command_at;
        let Some(machine) = self.idle_machine() else { return };
        if !is_ready || !self.accepts_entries() {
            return;
        }
        let Some(command) = machine.leader_proposal(self.clock.time()) else { return };

        self.queue_command(Origin::NOBODY, NO_SESSION, command);
        self.propose_queued_requests(now);
        self.own_command_at = self.raft.last_log_id().index;
    }

    /// Queues a client's request for the log, or refuses it. A refusal here is definite, because
    /// nothing has been appended.
    pub(super) fn queue_request(&mut self, queued: QueuedRequest) {
        match self.reason_to_refuse(&queued) {
            Some(reason) => self.ready.refuse(queued.origin, Outcome::NotApplied, reason),
            None => self.proposals.queue(queued),
        }
    }

    /// Returns the reason why a client's request cannot enter the log now, or `None` if it can.
    fn reason_to_refuse(&mut self, queued: &QueuedRequest) -> Option<Reason> {
        let size = queued.command.len() as u64;
        let limit = self.limits.command_bytes_max;
        if size > limit {
            return Some(Reason::TooLarge { limit, size });
        }
        if matches!(queued.kind, Kind::COMMAND | Kind::USER_COMMAND) {
            match self.machine.admits(&queued.command, self.proposals.bytes()) {
                Ok(()) => {}
                // The cluster time would run on while the client waits for its next attempt.
                Err(Reason::Busy { .. }) if queued.origin.is_urgent() => {}
                Err(reason) => return Some(reason),
            }
        }

        let wanted = self.required_log_bytes(queued);
        if !self.space.has_room(wanted, &self.raft) {
            return Some(self.reason_for_lack_of_space(wanted));
        }
        self.overload().map(|what| Reason::Busy { what: what.into() })
    }

    /// Returns `true` if this member leads, and does not refuse all entries.
    #[must_use]
    pub fn accepts_entries(&self) -> bool {
        let is_leaving = self.stopping || self.raft.handing_over().is_some();
        self.raft.is_leader()
            && !is_leaving
            && self.diverged_at.is_none()
            && self.space.has_room(self.log_bytes_to_admit(0), &self.raft)
            && self.overload().is_none()
    }

    /// Returns the cause if so much work is in progress that the leader accepts no more.
    fn overload(&self) -> Option<&'static str> {
        let uncommitted = self.proposals.bytes();
        let held = self.log.buffer.bytes();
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
            true => bytes + self.proposals.bytes(),
            false => self.log_bytes_to_admit(bytes),
        }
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

    /// Returns the reason to refuse a client's request for lack of disk space. If a quorum has
    /// space without this member, the voter with the most space is chosen as the next leader, and
    /// the client is sent there. Otherwise the disks are full.
    fn reason_for_lack_of_space(&mut self, bytes: u64) -> Reason {
        let successor = self.space.voter_with_most_room(bytes, &self.raft, &self.peers);
        let Some(to) = successor else { return Reason::DiskFull };
        self.space.successor = successor;
        self.handing_over(to)
    }

    /// Transfers leadership to the chosen voter with more disk space. If the state machine waits for a
    /// time, the leader does not wait for a write to choose one: its cluster time stands still.
    pub(super) fn transfer_for_space(&mut self, now: Time) {
        let chosen = self.space.successor.take().or_else(|| {
            self.machine.next_wake?;
            self.space.voter_with_most_room(self.log_bytes_to_admit(0), &self.raft, &self.peers)
        });
        let Some(to) = chosen else { return };
        if self.raft.is_leader() && self.raft.handing_over().is_none() {
            self.step_core(now, Input::TransferLeadership { to: Some(to) });
        }
    }

    /// Answers all requests that wait for this leader, because it no longer is one.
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
