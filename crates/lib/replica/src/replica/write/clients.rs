//! Dispatches client requests, and decides which writes are admitted to the log.
//!
//! A request is answered directly, rejected, forwarded to the leader, or queued as a log entry. For
//! example, a write with sequence number 3 in client session 17 takes these steps:
//!
//! 1. If it arrives at a follower, the follower forwards it to the leader.
//! 2. The leader checks the user's permissions. If a job (`apply/jobs.rs`) is using the state machine and
//!    the session table, the write is postponed until the job finishes.
//! 3. If session 17 already stores a response for sequence number 3, the write is a retry. The
//!    leader returns the stored response.
//! 4. Otherwise the leader checks the size of the command, the state machine's own limits, the free
//!    disk space and its backlog. If a check fails, the write is rejected as "not applied".
//! 5. The write joins the current batch, which [`Replica::finish_step`] proposes to the Raft core.
//!    The client gets its response when the entry is applied.

use bytes::Bytes;
use raftwright_core::{Input, NodeId, Room, Time};
use raftwright_log::Kind;
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::format::{COMMANDS_STEP, has_format_5};
use raftwright_protocol::session::SessionPosition;
use raftwright_protocol::users::AdminCommand;
use raftwright_protocol::wire::{
    ADMIN_COMMAND_BYTES_MAX, COMMAND_BYTES_MAX, Frame, encode_admin_command,
};
use raftwright_protocol::{
    Answer, CertificateName, ClientId, InitObstacle, Outcome, Reason, Reply, Request, RequestName,
    RequestToken, Rules, WriteResult,
};

use crate::replica::context::context;
use crate::replica::read::queries::QueryRequest;
use crate::replica::write::postponed::PostponedRequest;
use crate::replica::write::proposals::{EntryHeader, QueuedRequest, SessionChange};
use crate::replica::{Condition, Machine, Origin, Replica};
use crate::sessions::Sessions;

/// A follower counts as unable to apply entries once it has lacked a committed entry for this many
/// milliseconds. A write through it would probably time out, with an unknown outcome.
const APPLY_LAG_MAX: u64 = 5000;

impl Replica {
    /// Handles the reply of the leader `from` to a forwarded request.
    pub fn handle_forwarded_reply(&mut self, now: Time, from: NodeId, request: u64, reply: Reply) {
        self.begin_call(now);
        self.verifier.receive_hash(now, from, request, &reply.answer);
        self.file_repair.receive_fetched(from, request, &reply.answer, context!(self, now));
        // A successful write proves that its entry is committed, so the core can advance the commit
        // index without waiting for the next `AppendEntries`.
        if let Answer::Written { at, .. } = &reply.answer
            && self.condition.may_vote()
        {
            self.step_core(now, Input::Committed { from, at: *at });
        }
        let leader = self.address_of(from).map(str::to_owned);
        self.forwards.answer_forwarded(request, reply, leader, &mut self.ready);
    }

    /// Drops the requests of a closed connection, because their replies can no longer be delivered.
    pub fn drop_requests_of_connection(&mut self, now: Time, connection: u64) {
        self.begin_call(now);
        self.forwards.drop_requests_of_connection(connection);
        self.postponed.drop_requests_of_connection(connection);
        self.members.drop_requests_of_connection(connection);
        let is_busy = self.is_machine_busy() && !self.machine.is_blocked();
        self.queries.drop_reads_of_connection(connection, is_busy);
    }

    /// Pauses (`hold` is `true`) or resumes answering the reads of a connection.
    ///
    /// This is backpressure: the caller pauses a connection whose client does not read the
    /// responses that were already sent.
    pub fn hold_answers(&mut self, connection: u64, hold: bool) {
        self.queries.hold_answers(connection, hold);
    }

    /// Returns the work that a request costs the state machine, in the units of
    /// [`ClientLimits`](crate::replica::ClientLimits) and not counting its size.
    ///
    /// Returns `None` if the cost depends on the state and cannot be computed now, because a job is
    /// using the state. If the command has to be inspected, `origin` keeps the result for later checks.
    pub(crate) fn command_cost(&self, origin: &mut Origin, request: &Request) -> Option<u32> {
        let Request::Write { command, .. } = request else { return Some(0) };
        let (user, users) = (origin.user, self.machine.users());
        let mut facts = || {
            let facts = self.machine.inspect(origin, command);
            origin.facts = Some((facts, users.revision()));
            facts
        };
        // The estimate searches the state, which is wasted on a command that will be rejected.
        if check_size(request).is_err() || users.check(user, |_| facts().is_permitted).is_err() {
            return Some(0);
        }
        if let Some(machine) = self.idle_machine()
            && let Some(cost) = machine.apply.cost(command)
        {
            return Some(cost);
        }
        if facts().may_be_costly { None } else { Some(0) }
    }

    /// Returns why this member could not apply the entry of `request`, or the entries before it, if
    /// the cluster committed them. A leader has its own checks for that.
    #[must_use]
    pub fn apply_obstacle(&self, now: Time, request: &Request) -> Option<String> {
        let is_full = |id| self.raft.room_of(id) < Room::Deletions;
        let bytes = match request {
            // The rejection of a full leader is more useful, because it speaks for the cluster.
            _ if self.raft.leader().is_some_and(is_full) => 0,
            Request::Write { command, .. } => self.limits.entry_room_min.max(command.len() as u64),
            Request::Administer { .. } => self.limits.entry_room_min,
            // Reads and membership changes must work on nearly full disks.
            _ => 0,
        };
        let lag_ms = self.leader_progress.lag_ms(now, self.machine.applied());
        let missing = if lag_ms.is_some() { self.space.dropped_bytes } else { 0 };
        if let Err(reason) = self.condition.may_serve() {
            Some(reason.to_string())
        } else if self.raft.is_leader() {
            None
        } else if self.condition == Condition::Blocked {
            Some(self.reason_of_block().to_string())
        } else if !self.space.has_space_for_entries(missing + bytes) {
            Some("its disk is full".into())
        } else if lag_ms >= Some(APPLY_LAG_MAX) {
            Some(format!("it is more than {APPLY_LAG_MAX} ms behind the leader"))
        } else {
            None
        }
    }

    /// Routes a request: rejects it, forwards it to the leader, postpones it, or serves it here.
    pub(crate) fn dispatch_request(&mut self, now: Time, origin: Origin, request: Request) {
        if let Err(reason) = check_size(&request).and_then(|()| self.check_user(&origin, &request))
        {
            return self.ready.reject(origin, Outcome::NotApplied, reason);
        }
        // Handle status requests before the checks below, so that a diverged or stopping member
        // still reports its status.
        if let Request::Report(sections) = request {
            let report = Box::new(self.report(now, sections));
            return self.ready.reply(origin, Answer::Report(report));
        }
        if request == Request::Init {
            let reason = Reason::CannotInit(InitObstacle::HasCluster);
            return self.ready.reject(origin, Outcome::NotApplied, reason);
        }
        if request == Request::Snapshot && self.condition.lost_files().is_some() {
            return self.rescue_state(now, origin);
        }
        if let Err(reason) = self.condition.may_serve() {
            return self.ready.reject(origin, Outcome::NotApplied, reason);
        }
        if request == Request::Snapshot {
            return self.snapshots.queue_request(origin);
        }
        if self.stopping.is_some() {
            return self.ready.reject(origin, Outcome::NotApplied, Reason::ShuttingDown);
        }

        let Rules { is_local, needs_sessions, .. } = request.rules();
        if !is_local && !self.raft.is_leader() {
            return self.forward_request(origin, request);
        }
        if needs_sessions && self.cannot_unblock() {
            let reason = self.reason_of_block();
            return self.ready.reject(origin, Outcome::NotApplied, reason);
        }
        if self.renew_at_once(origin, &request) {
            return;
        }
        // A running job owns the state machine and the session table.
        if needs_sessions && self.is_machine_busy() {
            return self.postpone_request(origin, request);
        }
        if let Err(reason) = self.serve_request(now, origin, request) {
            self.ready.reject(origin, Outcome::NotApplied, reason);
        }
    }

    /// Executes a request that this member can serve now. An error rejects it as "not applied".
    fn serve_request(&mut self, now: Time, origin: Origin, request: Request) -> Result<(), Reason> {
        let is_without_session = request.is_without_session();
        match request {
            // Already handled by `dispatch_request`.
            Request::Report(_) | Request::Init | Request::Snapshot => {}
            Request::Read { query, consistency, wait } => {
                self.check_read(now, consistency)?;
                let read = QueryRequest { query: Some(query), consistency, wait };
                self.queries.add(now, origin, read, &self.limits, &mut self.ready);
            }
            Request::Barrier(consistency) => {
                self.check_read(now, consistency)?;
                let read = QueryRequest { query: None, consistency, wait: None };
                self.queries.add(now, origin, read, &self.limits, &mut self.ready);
            }
            Request::Members => {
                let view = Box::new(self.members_view());
                self.ready.reply(origin, Answer::Members(view));
            }
            Request::Register { one_shot } => self.register_session(origin, one_shot),
            Request::EndSession { session } => {
                self.check_session_owner(origin, session)?;
                self.queue_session_change(origin, SessionChange::End, &[session]);
            }
            Request::Write { command, .. } if is_without_session => {
                self.serve_without_session(origin, command, self.raft.commit_index());
            }
            Request::Write { position: None, .. } => {
                let what = "a write without a session must be small, and have no idempotency key";
                return Err(Reason::Invalid(what.into()));
            }
            Request::Write { position: Some(position), follows, key, command } => {
                if let Some(answer) = self.stored_answer(origin, position)? {
                    self.ready.reply(origin, answer);
                    return Ok(());
                }
                if let Some(sequence) = follows {
                    self.check_is_in_log(RequestName { session: position.session, sequence })?;
                }
                match key {
                    Some(key) => self.queue_keyed_command(origin, position, key, command),
                    None => self.queue_command(origin, Some(position), command),
                }
            }
            Request::Administer { session, sequence, lowest_unacknowledged, command } => {
                let position = SessionPosition { session, sequence, lowest_unacknowledged };
                match self.stored_answer(origin, position)? {
                    Some(answer) => self.ready.reply(origin, answer),
                    None => self.queue_admin(origin, Some(position), &command),
                }
            }
            Request::Users { audit_records } => self.list_users(origin, audit_records)?,
            Request::Result(token) => self.answer_write_result(origin, token)?,
            Request::Change { request, change } => {
                self.change_members(now, origin, request, change)?
            }
            Request::Transfer { to } => self.transfer_leadership(now, origin, to)?,
            Request::FinishUpgrade => self.finish_upgrade(origin)?,
            Request::AcceptLoss => self.accept_loss(now, origin)?,
            Request::Verify => {
                self.check_accepts_entries()?;
                self.verifier.queue_request(origin);
            }
            Request::Hash { at } => self.verifier.request_hash(origin, at, context!(self, now)),
            Request::Fetch { checkpoint, request } => {
                self.serve_fetch(origin, checkpoint, request)?
            }
            Request::ChooseState { member } => self.choose_state(origin, member)?,
            Request::Resync { member } => self.begin_resync(now, origin, member)?,
        }
        Ok(())
    }

    /// Forwards a client's request to the leader. Rejects the request if no leader is connected, or
    /// if another member has already forwarded it once.
    fn forward_request(&mut self, origin: Origin, request: Request) {
        let leader = self.raft.leader().filter(|id| *id != self.raft.id());
        let leader_address = leader.and_then(|id| self.address_of(id)).map(str::to_owned);
        let newest_format = self.machine.newest_format;
        let rejection = match leader {
            _ if !is_decodable(&request) => Reason::Invalid(
                "the request cannot be sent to the leader; check the length of its addresses"
                    .into(),
            ),
            // A leader that runs an older version does not know the newest format. It would wrongly
            // report that the upgrade is finished.
            Some(to)
                if request == Request::FinishUpgrade
                    && !self.peers.understands(to, newest_format) =>
            {
                let leader = leader_address.unwrap_or_default();
                Reason::Invalid(format!(
                    "the leader {leader} runs an older version; upgrade it first"
                ))
            }
            // It could also drop a field that it does not know, and so admit a command that means
            // something else to the upgraded members.
            Some(to) if self.is_too_new_for(to, &request) => Reason::Invalid(format!(
                "the command needs a newer version than the leader {} runs; finish the upgrade of \
                 the cluster first",
                leader_address.unwrap_or_default()
            )),
            Some(to) if !origin.forwarded && self.peers.is_linked(to) => {
                let number = self.peers.next_number();
                let forward = self.forwards.add(number, to, origin, request);
                return self.ready.forwards.push(forward);
            }
            Some(_) => Reason::NotLeader { leader: leader_address },
            None => Reason::NoLeader,
        };
        self.ready.reject(origin, Outcome::NotApplied, rejection);
    }

    /// Returns `true` if the request has a command that the release of a connected peer does not know.
    fn is_too_new_for(&self, peer: NodeId, request: &Request) -> bool {
        let Request::Write { command, .. } = request else { return false };
        // Only an upgrade in progress costs a decoding.
        if !self.peers.is_linked(peer) || self.peers.understands(peer, self.machine.newest_format) {
            return false;
        }
        let needed = self.machine.machine_type.needed_version(command);
        needed > 0 && !self.peers.understands(peer, needed.saturating_mul(COMMANDS_STEP))
    }

    /// Postpones a request until the running job has finished. Rejects the request if the queue of
    /// postponed requests is full.
    fn postpone_request(&mut self, origin: Origin, request: Request) {
        let bytes_max = self.limits.uncommitted_bytes_max;
        if !self.postponed.add(origin, request, self.clock.cluster_time(), bytes_max) {
            let what = "too many requests are waiting for a slow command to finish".into();
            self.ready.reject(origin, Outcome::NotApplied, Reason::Busy { what });
        }
    }

    /// Dispatches the postponed requests, if the running job has finished, if this member is no
    /// longer a leader that serves, or if they would wait for a repair that keeps failing.
    pub(crate) fn continue_postponed_requests(&mut self, now: Time) {
        let leads = self.raft.is_leader() && self.condition.may_serve().is_ok();
        let must_wait = self.is_machine_busy() && leads && !self.cannot_unblock();
        if self.postponed.is_empty() || must_wait {
            return;
        }
        for PostponedRequest { origin, request, arrival } in self.postponed.take_all() {
            self.postponed.continued = Some(arrival);
            self.dispatch_request(now, origin, request);
        }
        self.postponed.continued = None;
        self.note_rejections(now, Asked::Write);
    }

    /// Queues the entry that opens a session. If the client identified itself with a secret, the
    /// entry records it as the owner, and no other client can use the session.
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
        let (header, command) = (EntryHeader::new(Some(change as u8), numbers), Bytes::new());
        self.queue_request(QueuedRequest { origin, kind: Kind::SESSION, header, command });
    }

    /// Returns the session table. Requests that [need it](Rules::needs_sessions) are postponed while
    /// a job has it.
    pub(crate) fn sessions(&self) -> Result<&Sessions, Reason> {
        self.machine.idle().map(Machine::sessions).ok_or_else(machine_is_busy)
    }

    /// Checks that this leader has applied a write, or has admitted it to its log.
    ///
    /// Whatever it admits next then has a later index in the same log. By the Log Matching Property,
    /// that entry can be committed only together with the earlier one.
    fn check_is_in_log(&self, write: RequestName) -> Result<(), Reason> {
        let RequestName { session, sequence } = write;
        let sessions = self.sessions()?;
        if sessions.stored_answer(session, sequence).is_some() {
            return Ok(());
        }
        // An entry has no effect if a withdrawal precedes it, and that may not have been applied yet.
        let may_be_withdrawn = sessions.is_withdrawn(session, sequence)
            || self.proposals.has_withdrawals()
            || !self.is_current();
        if may_be_withdrawn || !self.proposals.contains(write) {
            return Err(awaits_predecessor());
        }
        Ok(())
    }

    /// Checks that a session exists and that this client may use it.
    ///
    /// A write for a nonexistent session must not enter the log, because a later registration could
    /// be assigned that session ID.
    fn check_session_owner(&self, origin: Origin, session: u64) -> Result<(), Reason> {
        match self.sessions()?.owner(session) {
            Some(owner) if !owner.is_known() || owner == origin.owner => Ok(()),
            Some(_) => Err(Reason::OtherClient { session }),
            // A new leader does not know all sessions until it has applied the entries of earlier
            // terms.
            None if !self.is_current() => Err(Reason::LeaderNotReady),
            // A session's ID is the index of the entry that opened it. A newer leader may have
            // committed that entry without this member knowing.
            None if session > self.machine.applied().0 => Err(Reason::LeaderNotReady),
            None => Err(Reason::SessionExpired { session }),
        }
    }

    /// Checks that the client may use the session, and returns the stored response if the write was
    /// already applied.
    fn stored_answer(
        &self,
        origin: Origin,
        position: SessionPosition,
    ) -> Result<Option<Answer>, Reason> {
        let SessionPosition { session, sequence, .. } = position;
        self.check_session_owner(origin, session)?;
        let stored = self.sessions()?.stored_answer(session, sequence);
        Ok(stored.map(|(at, response)| Answer::Written { at, response }))
    }

    /// Answers a client that asks whether an earlier write was applied. The client must own the
    /// write's session or present the owner's secret.
    fn answer_write_result(&mut self, origin: Origin, token: RequestToken) -> Result<(), Reason> {
        let RequestToken { name, secret } = token;
        let owner = if secret == 0 { origin.owner } else { ClientId::of_secret(secret) };
        match self.check_session_owner(Origin { owner, ..origin }, name.session) {
            // No further write can be applied in an expired session, so that is not an error here.
            Ok(()) | Err(Reason::SessionExpired { .. }) => {}
            Err(Reason::LeaderNotReady) if self.is_current() => {
                return Err(Reason::Invalid(
                    "no session of that number has been opened yet".into(),
                ));
            }
            Err(reason) => return Err(reason),
        }

        let stored = self.sessions()?.stored_answer(name.session, name.sequence);
        if let Some((at, response)) = stored {
            self.ready.reply(origin, Answer::WriteResult(WriteResult::Applied { at, response }));
            return Ok(());
        }

        // The write is not applied yet, but a copy of it may still be in flight or in a log.
        // A withdrawal entry makes the outcome final: later copies are ignored.
        self.queue_session_change(origin, SessionChange::Withdraw, &[name.session, name.sequence]);
        Ok(())
    }

    /// Queues a client's command for the log.
    pub(crate) fn queue_command(
        &mut self,
        origin: Origin,
        position: Option<SessionPosition>,
        command: Bytes,
    ) {
        let header = self.command_header(position);
        let (kind, header) = match origin.address {
            Some(address) => (
                Kind::ADDRESSED_COMMAND,
                header.with_user(origin.user).with_client(
                    address,
                    self.certificate_to_log(&origin),
                    false,
                ),
            ),
            None if origin.user.is_root() => (Kind::COMMAND, header),
            None => (Kind::USER_COMMAND, header.with_user(origin.user)),
        };
        self.queue_request(QueuedRequest { origin, kind, header, command });
    }

    /// Returns the name in the client's certificate, unless a member may be unable to read an entry
    /// that has it.
    pub(crate) fn certificate_to_log<'a>(&self, origin: &'a Origin) -> Option<&'a CertificateName> {
        origin.certificate.as_ref().filter(|_| has_format_5(self.machine.format()))
    }

    /// Queues an administrative command for the log, like [`Self::queue_command`].
    pub(crate) fn queue_admin(
        &mut self,
        origin: Origin,
        position: Option<SessionPosition>,
        admin: &AdminCommand,
    ) {
        let header = self.command_header(position).with_user(origin.user);
        let command = encode_admin_command(admin);
        self.queue_request(QueuedRequest { origin, kind: Kind::ADMIN, header, command });
    }

    /// Returns the cluster time, capped at the arrival of the oldest postponed request. A command
    /// with a later time could expire a lease whose renewal is still postponed.
    pub(crate) fn arrival_time(&self) -> u64 {
        self.postponed.first_arrival().unwrap_or(self.clock.cluster_time())
    }

    /// Encodes the header of a command entry: session position, cluster time and wall-clock time.
    pub(crate) fn command_header(&self, position: Option<SessionPosition>) -> EntryHeader {
        let [session, sequence, lowest_unacknowledged] = SessionPosition::to_numbers(position);
        let time = self.arrival_time();
        EntryHeader::new(
            None,
            &[session, sequence, lowest_unacknowledged, time, self.clock.date_ms],
        )
    }

    /// Queues a request for the log if it is admitted. Otherwise rejects it as "not applied", which
    /// is certain because nothing was appended.
    pub(crate) fn queue_request(&mut self, queued: QueuedRequest) {
        match self.admit_request(&queued) {
            Err(reason) => self.ready.reject(queued.origin, Outcome::NotApplied, reason),
            Ok(copied_bytes) => self.proposals.queue(queued, copied_bytes),
        }
    }

    /// Checks whether a request may be appended to the log, and returns the reason if it may not.
    /// Otherwise, returns its [copied bytes](crate::StoreHooks::admit).
    ///
    /// If this member is out of disk space but a quorum of the others is not, this also schedules a
    /// leadership transfer.
    pub(crate) fn admit_request(&mut self, queued: &QueuedRequest) -> Result<u64, Reason> {
        let size = queued.command.len() as u64;
        let limit = self.limits.command_bytes_max;
        if size > limit {
            return Err(Reason::TooLarge { limit, size });
        }
        let mut copied_bytes = 0;
        if queued.has_command() {
            if let Some(at) = self.machine.disputed_at {
                return Err(Reason::StatesDiffer { at });
            }
            let cannot_repair = self.file_repair.keeps_failing();
            let machine = self.machine.idle_mut().ok_or_else(machine_is_busy)?;
            copied_bytes = machine.admit(&queued.command, self.proposals.bytes(), cannot_repair)?;
        }

        self.check_file_space(queued, copied_bytes)?;
        let required_bytes = self.required_log_bytes(queued);
        if !self.space.has_room(required_bytes, &self.raft) {
            return Err(self.lack_of_space(required_bytes));
        }
        if let Some(what) = self.overload() {
            return Err(Reason::Busy { what: what.into() });
        }
        Ok(copied_bytes)
    }

    /// Returns `true` if this member is the leader and can append entries. It cannot while it is
    /// stopping, transferring leadership, diverged, blocked by a corrupt file, out of disk space or
    /// overloaded.
    #[must_use]
    pub fn accepts_entries(&self) -> bool {
        let is_leaving = self.stopping.is_some() || self.raft.handing_over().is_some();
        self.raft.is_leader()
            && !is_leaving
            && self.condition.may_apply()
            && self.space.has_room(self.log_bytes_to_admit(0), &self.raft)
            && self.overload().is_none()
    }

    /// Returns `true` if this member [accepts entries](Self::accepts_entries) that change the state.
    #[must_use]
    pub fn accepts_writes(&self) -> bool {
        self.accepts_entries() && self.machine.disputed_at.is_none()
    }

    /// Rejects a request that needs a log entry, unless this member [accepts](Self::accepts_entries) one.
    pub(crate) fn check_accepts_entries(&self) -> Result<(), Reason> {
        if self.accepts_entries() {
            return Ok(());
        }
        Err(Reason::Busy { what: "the leader cannot append to its log now".into() })
    }

    /// Returns `true` if entries are piling up in this leader's memory because its own disk is
    /// slower than those of the followers.
    pub(crate) fn has_disk_backlog(&self) -> bool {
        self.raft.is_leader()
            && self.raft.durable_index() < self.raft.commit_index()
            && self.log.buffer.bytes() > self.limits.uncommitted_bytes_max / 2
    }

    /// Returns a description of the overload if the leader has too much work in progress to accept
    /// more.
    fn overload(&self) -> Option<&'static str> {
        let uncommitted = self.proposals.bytes();
        let buffered_bytes = self.log.buffer.bytes();
        let max = self.limits.uncommitted_bytes_max;
        if uncommitted > max || buffered_bytes > 3 * max {
            return Some("too much data is waiting to be committed");
        }
        let unapplied = self.raft.commit_index().0.saturating_sub(self.machine.applied().0);
        if unapplied > self.limits.unapplied_entries_max {
            return Some("too many committed entries are waiting to be applied");
        }
        None
    }

    /// Returns the free disk space, in bytes, that is required to admit a request.
    ///
    /// A request that closes a session frees memory, so it may use the log's reserved space.
    fn required_log_bytes(&self, queued: &QueuedRequest) -> u64 {
        let bytes = queued.encoded_bytes() as u64;
        if queued.changes_session(SessionChange::End) {
            bytes + self.proposals.bytes()
        } else {
            self.log_bytes_to_admit(bytes)
        }
    }

    /// Returns the rejection for a request that needs `bytes` of free space on this member and on a
    /// quorum. Schedules a leadership transfer if that would help.
    pub(crate) fn lack_of_space(&mut self, bytes: u64) -> Reason {
        self.note_lack_of_space(bytes);
        match self.successor_with_room(bytes) {
            Some(successor) => self.handing_over(successor),
            None => Reason::DiskFull,
        }
    }

    /// Returns the free disk space, in bytes, that is required to admit an entry: the sum of its
    /// own size (at least `entry_room_min`), all pending requests, and the log's reserve.
    pub(crate) fn log_bytes_to_admit(&self, entry_bytes: u64) -> u64 {
        let own = entry_bytes.max(self.limits.entry_room_min);
        own + self.proposals.bytes() + self.limits.reserved_log_bytes
    }

    /// Fails all requests that only a leader can complete. Called when this member loses leadership
    /// or stops serving.
    pub(crate) fn fail_pending_requests(&mut self) {
        self.proposals.fail_pending_requests(&mut self.ready);
        self.queries.fail_unconfirmed_replies(&mut self.ready);
        self.renewals.fail_waiting(&mut self.ready);
        self.members.fail_unproposed_changes(&mut self.ready);
        self.verifier.fail_requests(&mut self.ready);
        self.resyncs.fail_requests(&mut self.ready);
    }
}

fn machine_is_busy() -> Reason {
    Reason::Busy { what: "the leader's state machine is busy".into() }
}

fn awaits_predecessor() -> Reason {
    Reason::Busy { what: "the previous write of the pipeline is not in the log yet".into() }
}

/// Rejects a command that would not fit into a frame between members, or that no member could read
/// from the log. The client's own frame proves neither: a forwarded frame has more fields, and an
/// administrative command can grow when it is encoded again.
fn check_size(request: &Request) -> Result<(), Reason> {
    let (size, limit) = match request {
        Request::Write { command, .. } => (command.len(), COMMAND_BYTES_MAX),
        Request::Administer { command, .. } => {
            (encode_admin_command(command).len(), ADMIN_COMMAND_BYTES_MAX)
        }
        _ => return Ok(()),
    };
    if size > limit {
        return Err(Reason::TooLarge { limit: limit as u64, size: size as u64 });
    }
    Ok(())
}

/// Returns `true` if the leader can decode a request. Otherwise it would close the connection to
/// this member. A request from inside this process has not passed any decoder yet.
fn is_decodable(request: &Request) -> bool {
    // A write is opaque, so `check_size` is enough.
    matches!(request, Request::Write { .. })
        || Frame::from_bytes(&Frame::Request { id: 0, request: request.clone() }.to_bytes())
            .is_some()
}
