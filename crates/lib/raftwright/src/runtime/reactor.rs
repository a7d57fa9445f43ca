//! The reactor: the event loop that connects the deterministic [`Server`] to sockets, timers and
//! worker threads. It makes no decisions of its own. It passes events to the server and executes
//! the actions that the server returns.
//!
//! Each cycle of the loop has these steps:
//!
//! 1. Wait for an event or the next deadline.
//! 2. Pass all events that have arrived to the server.
//! 3. Step the server once and execute its actions.
//! 4. Run the state machine's next job, if there is one.
//! 5. Write to each socket that has queued data.
//!
//! Work is batched as a result. For example, if 100 clients each send a write while the previous
//! cycle is running, the leader can propose them together, in one log write and one socket write
//! per follower.
//!
//! Deadlines are checked only after the sockets have been read. A node that was stalled therefore
//! never starts an election while a heartbeat is waiting in its socket buffers.

use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use raftwright_core::{Index, Time};
use raftwright_log::{DataDir, SnapshotInfo, Space, SpareMaker};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::report::host::slow_ms;
use raftwright_protocol::stats::complete_status;
use raftwright_protocol::status::RESCUE_FILE;
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Answer, MembershipState, Reply};
use raftwright_replica::notice::Notice;
use raftwright_replica::replica::{FrozenState, LogRead, MachineResult, Origin};
use raftwright_replica::server::{
    Action, ConnectionId, DialId, EndedCall, LogSpace, Member, Next, NoHooks, Server,
};
use raftwright_replica::storage::snapshots::{SnapshotDone, SnapshotJob};
use tokio::sync::Notify;
use tokio::time::{Sleep, sleep_until};

use crate::backup::rescue;
use crate::batch::{BatchedCall, Caller, Inbox, Submission, deliver};
use crate::budget::ConnectionPermit;
use crate::builder::reject_unfinished_restore;
use crate::event::{NodeRequest, ReactorEvent};
use crate::log_limit::Topic;
use crate::net::connection::{Connection, let_readers_deliver};
use crate::net::dial::no_connection;
use crate::net::transport::NewConnection;
use crate::observe::count;
use crate::runtime::context::NodeContext;
use crate::runtime::probes::{Prober, date_ms};
use crate::runtime::scans::{WaitingScan, WaitingScans};
use crate::runtime::sockets::Sockets;
use crate::security::policy::DeniedMember;
use crate::workers::helper::HelperJob;
use crate::workers::output::OutputThread;
use crate::workers::snapshots::SnapshotThreads;
use crate::workers::wal::Wal;
use crate::workers::worker::Worker;
use crate::{Failure, Leadership, Membership, notice};

/// Maximum number of times that one cycle yields to the reader tasks to collect more events.
const READ_ROUNDS_MAX: u32 = 32;

/// This many events at once mean that more connections may be waiting to be read.
const MANY_EVENTS: usize = 8;

/// A log line about an administrative change is cut off after this many bytes.
const LINE_BYTES_MAX: usize = 2048;

/// The limit is high, so that a script that creates many users does not hide the one change that matters.
const ADMIN_LINES: Topic = Topic { what: "changes of users, roles or members", lines_max: 1000 };

/// Interval at which a member checks its files and its resource limits.
const HOST_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The worker threads of a member, which write the log, handle snapshots and do other disk I/O.
#[derive(Debug)]
pub(crate) struct Workers {
    #[cfg(feature = "backup")]
    pub(crate) backup: Option<crate::workers::backup::BackupThread>,
    pub(crate) wal: Wal,
    pub(crate) helper: Worker<HelperJob>,
    pub(crate) host: Worker<()>,
    pub(crate) snapshots: SnapshotThreads,
    pub(crate) spares: SpareMaker,
}

/// The event loop for one run of a server. It passes events to the server and executes the server's
/// actions.
pub(crate) struct Reactor<'a> {
    context: &'a mut NodeContext,
    dir: &'a mut DataDir,
    /// Prints the state machine's output lines. `None` before the first run as a member.
    output: Option<&'a OutputThread>,
    server: Server,
    /// `None` unless the server is a member.
    workers: Option<Workers>,
    /// Notified by the WAL thread when it has results.
    wal_wake: Arc<Notify>,
    sockets: Sockets,
    /// Buffer for the server's actions, reused between cycles.
    actions: Vec<Action>,
    /// Measures the links to the other members, and the pauses of this loop.
    prober: Prober,
    /// Scans that are waiting for the state machine's database to commit.
    scans: WaitingScans,
    /// When the most recent state machine job started.
    job_began: Instant,
    /// The same moment on the node's clock.
    job_began_at: Time,
    /// When the last check of the host was started.
    host_checked: Instant,
    /// The audit records up to this index need no log line, because they are not new to this member.
    audit_logged: Index,
    /// A fatal error. Once it is set, the remaining actions are dropped and the run stops.
    failure: Option<Failure>,
}

impl<'a> Reactor<'a> {
    pub(crate) fn new(
        context: &'a mut NodeContext,
        dir: &'a mut DataDir,
        output: Option<&'a OutputThread>,
        mut server: Server,
        workers: Option<Workers>,
        wal_wake: Arc<Notify>,
    ) -> Self {
        let prober = Prober::new(context.now(), context.settings.election_timeout);
        let audit_logged =
            server.member().map_or(Index(0), |member| member.replica().raft().last_log_id().index);
        if let Some(member) = server.member_mut().filter(|_| context.monitor.is_some()) {
            member.report_calls();
        }
        Self {
            audit_logged,
            context,
            dir,
            output,
            server,
            workers,
            wal_wake,
            sockets: Sockets::default(),
            actions: Vec::new(),
            prober,
            scans: WaitingScans::default(),
            job_began: Instant::now(),
            job_began_at: Time(0),
            host_checked: Instant::now(),
            failure: None,
        }
    }

    /// Runs the event loop until the server stops or has to be restarted, and returns what to do
    /// next. Log writes that were already submitted are completed before this returns.
    pub(crate) async fn run(mut self) -> Result<Next, Failure> {
        self.execute_actions();
        let mut timer = pin!(sleep_until(tokio::time::Instant::now()));
        loop {
            self.flush();
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }
            if let Some(end) = self.server.take_end() {
                if let Some(warning) = self.context.feed.save(self.dir, &self.server, &end) {
                    notice::emit(&warning);
                }
                return Ok(self.server.into_next(end));
            }

            let deadline = self.next_deadline();
            self.wait(deadline, timer.as_mut()).await;
            if deadline.is_some_and(|deadline| deadline <= self.context.now()) {
                // Read the sockets before the timer fires: a buffered heartbeat must prevent an
                // election.
                let_readers_deliver().await;
            }

            self.process_all_events().await;
            self.run_cycle();
            self.run_job().await;
        }
    }

    fn next_deadline(&self) -> Option<Time> {
        let deadlines = [
            self.server.next_deadline(),
            self.context.clients.next_deadline(),
            self.scans.next_deadline(),
            self.server.member().map(|_| self.prober.due()),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Waits for an event, a result from the WAL thread, or `deadline`, whichever comes first. If
    /// there is already work to do, this only yields once.
    ///
    /// `timer` stays registered between cycles. If the runtime has no timer, registering one makes
    /// the runtime wake itself, which costs two system calls.
    async fn wait(&mut self, deadline: Option<Time>, mut timer: Pin<&mut Sleep>) {
        let has_requests = self.context.clients.has_requests();
        if self.server.has_work() || has_requests || self.sockets.needs_flush() {
            tokio::task::yield_now().await;
            return;
        }
        let at = self.context.faults.to_instant(deadline.unwrap_or_default());
        if timer.deadline() != at {
            // A timer that is reset to a later time would still wake the thread at the old one.
            timer.set(sleep_until(at));
        }
        let wake = Arc::clone(&self.wal_wake);
        tokio::select! {
            biased;
            Some(incoming) = self.context.next() => self.handle_event(incoming),
            () = wake.notified() => {}
            () = timer, if deadline.is_some() => {}
        }
    }

    /// Handles all events that have arrived, so that the cycle can process them as one batch.
    ///
    /// The runtime polls only a limited number of connections per yield, so this keeps yielding
    /// while many events arrive. Each connection delivers at most one batch of frames per cycle.
    async fn process_all_events(&mut self) {
        for _ in 0..READ_ROUNDS_MAX {
            let mut events = 0;
            while let Some(incoming) = self.context.next_ready() {
                self.handle_event(incoming);
                events += 1;
            }
            // A yield costs a system call. After a few events, all ready connections have been read.
            if events < MANY_EVENTS {
                return;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Passes the results of log writes and the application's requests to the server, steps it
    /// once, and executes its actions.
    fn run_cycle(&mut self) {
        count(&self.context.observed.counters.wakeups);
        self.handle_wal_report();
        let now = self.context.now();
        let since_us = self.context.observed.now_us();
        if self.prober.due() <= now {
            self.probe(now, since_us);
        }
        self.context.clients.send_requests(now, since_us, &mut self.server);
        self.server.set_date(date_ms());
        self.server.step(now, &mut NoHooks);
        self.execute_actions();
        self.record_measurements();
    }

    /// Probes the other members. About once a second, also checks the host and records the log's end.
    fn probe(&mut self, now: Time, now_us: u64) {
        let Some(member) = self.server.member() else { return };
        self.prober.probe((now, now_us), self.job_began_at, member, &mut self.sockets);
        self.context.observed.note_running();
        let is_hanging = self.context.observed.has_hanging_read();
        self.with_member(|member| member.replica_mut().set_hanging_read(is_hanging));
        if self.host_checked.elapsed() >= HOST_CHECK_INTERVAL {
            self.host_checked = Instant::now();
            self.context.observed.log_limit.report_dropped();
            self.with_workers(|workers| workers.host.submit(()));
            self.with_workers(|workers| workers.helper.submit(HelperJob::LogEnd));
            self.with_member(|member| member.replica_mut().check_snapshot(now));
        }
    }

    /// Passes the results of log writes and compactions to the member.
    fn handle_wal_report(&mut self) {
        if self.has_lost_files() {
            return;
        }
        let (Some(workers), Some(member)) = (&self.workers, self.server.member_mut()) else {
            return;
        };
        let report = match workers.wal.take_report() {
            Ok(report) => report,
            Err(failure) => return self.fail(failure),
        };

        if let Some(durable) = report.durable {
            member.handle_persisted(self.context.now(), durable, LogSpace::of(&workers.spares));
        }
        if let Some(start) = report.start {
            member.replica_mut().handle_compacted(self.context.now(), start);
        }
        if let Some(what) = report.no_space {
            member.handle_no_space(what);
        }
    }

    /// Runs the state machine's next job, if there is one.
    ///
    /// The responses from a fast job are written to the sockets together with the rest of this
    /// cycle's output. The result of a slow job arrives later as an event.
    async fn run_job(&mut self) {
        let Some(job) = self.server.member_mut().and_then(Member::take_job) else { return };
        self.job_began = Instant::now();
        self.job_began_at = self.context.now();
        if let Some(workers) = self.workers.as_ref().filter(|_| job.clones_for_snapshot()) {
            return workers.snapshots.submit_clone(job);
        }
        if let Some(result) = self.context.jobs.run(job, &self.context.sender).await {
            self.finish_job(*result);
            self.execute_actions();
            self.record_measurements();
        }
    }

    /// Passes the result of a state machine job to the member.
    fn finish_job(&mut self, result: MachineResult) {
        if let Some(member) = self.server.member_mut() {
            let applied = member.replica().applied_index();
            member.finish_job(self.context.now(), result, &mut NoHooks);
            if member.replica().applied_index() > applied {
                self.context.observed.record_apply(self.job_began.elapsed());
            }
        }
    }

    /// Writes queued data to the sockets and delivers results to the embedding application. Any new
    /// socket output that this causes is written in the next cycle.
    fn flush(&mut self) {
        self.write_sockets();
        self.execute_actions();
        self.log_audit_records();
        self.notify_program();
    }

    /// Logs the changes of users, roles and members that were applied since the last call.
    fn log_audit_records(&mut self) {
        let Some(summary) = self.server.member().map(|it| it.replica().summary()) else { return };
        for record in summary.users().audit_records_after(self.audit_logged) {
            self.audit_logged = record.at;
            // A snapshot may bring thousands of old records.
            if record.at > summary.restored_index()
                && self.context.observed.log_limit.admit(ADMIN_LINES)
            {
                let (user, command, at) = (&record.user, &record.command, record.at);
                let mut text = format!("administrative change by {user} at index {at}: {command}");
                text.truncate(text.floor_char_boundary(LINE_BYTES_MAX));
                notice::emit(&Notice::Fact(text));
            }
        }
    }

    /// Writes to the sockets, and reports each socket's progress to the server.
    fn write_sockets(&mut self) {
        while let Some((id, flushed)) = self.sockets.flush_next() {
            let now = self.context.now();
            match flushed {
                Some(flushed) => self.server.handle_write_status(now, id, flushed),
                None => self.server.handle_closed_connection(now, id, None),
            }
        }
    }

    /// Publishes the results of this cycle to the embedding application and the backup uploader.
    fn notify_program(&mut self) {
        let serves = self.server.serves_local_reads(self.context.now());
        self.context.observed.serves_local_reads.store(serves, Ordering::Release);

        if let Some(members) = self.server.member_mut().and_then(Member::take_members) {
            self.context.membership.set(Membership { state: MembershipState::Member, members });
        }

        if let Some(replica) = self.server.member().map(Member::replica) {
            let (state_version, applied) =
                (&self.context.observed.state_version, &self.context.observed.applied);
            let summary = replica.summary();
            for (published, new) in
                [(state_version, summary.state_version()), (applied, summary.applied().0)]
            {
                published.send_if_modified(|old| std::mem::replace(old, new) != new);
            }
        }

        let database =
            self.server.member_mut().and_then(|member| member.replica().database_index());
        self.scans.advance(self.context.now(), database);

        #[cfg(feature = "backup")]
        if let Some(backup) = self.workers.as_ref().and_then(|workers| workers.backup.as_ref()) {
            backup.show(self.server.member().map(|member| member.replica()));
        }

        #[cfg(feature = "backup")]
        if let (Server::Joining(joining), Some(jobs)) =
            (&mut self.server, &self.context.first_start)
            && let Some(job) = joining.take_backup_job(self.context.now())
        {
            jobs.send(job).expect("the thread runs until its queue is dropped");
        }

        let now = self.context.now();
        self.context.clients.release_applied(now, &self.server);
        deliver(self.context.clients.take_results());
    }

    /// Records this cycle's counters and the latencies of the requests that it completed.
    fn record_measurements(&mut self) {
        let Some(member) = self.server.member_mut() else { return };
        let observed = &self.context.observed;
        let counts = member.take_counts();
        observed.add_counts(&counts);
        if counts.delayed > 0
            && let Some(monitor) = self.context.monitor()
        {
            monitor.record_delays(counts.delayed);
        }

        let mut answered = member.take_answered().peekable();
        if answered.peek().is_some() {
            let now = observed.now_us();
            observed.requests.record(answered.map(|since| now.saturating_sub(since)));
        }
    }

    /// Passes a new inbound connection to the server, unless its socket is already broken.
    fn accept(&mut self, now: Time, connection: NewConnection, permit: ConnectionPermit) {
        let Ok(peer) = connection.stream.peer_addr() else { return };
        // The remote end sees the connection close, and dials again.
        if let Ok((id, credential)) = self.sockets.add(self.context, connection, Some(permit)) {
            let credential = Credential { address: Some(peer.ip().to_canonical()), ..credential };
            self.server.handle_inbound_connection(now, id, credential);
        }
    }

    /// Handles one event. Most events are passed to the server.
    fn handle_event(&mut self, event: ReactorEvent) {
        let Some(event) = self.context.faults.filter_event(event, &self.context.sender) else {
            return;
        };
        let now = self.context.now();
        match event {
            ReactorEvent::Accepted { connection, permit } => self.accept(now, connection, permit),
            ReactorEvent::Denied { from, why } => self.context.report_denial(from, &why),
            ReactorEvent::DialDenied { text } => self.context.log_denial(text),
            ReactorEvent::Recorded(connection, call) => {
                self.sockets.release(connection, call..=call)
            }
            // This includes members, whose machine may be the reason for the withdrawal. The others
            // reconnect at once.
            ReactorEvent::SecretWithdrawn => self.sockets.cut_if(&self.context.sender, |_| true),
            ReactorEvent::CertificatesReloaded(certificates) => {
                self.sockets
                    .cut_if(&self.context.sender, |it| it.transport.is_revoked_by(&certificates));
            }
            ReactorEvent::DeniedMember { cause, from } => self.handle_denied_member(cause, from),
            ReactorEvent::ConnectionLimit => self.context.log_connection_limit(),
            ReactorEvent::Frames { connection, frames } => {
                self.handle_frames(now, connection, frames)
            }
            ReactorEvent::Arriving { connection } => {
                self.server.note_partial_frame(now, connection)
            }
            ReactorEvent::Closed { connection, error } => {
                let is_protocol_error = error.kind() == io::ErrorKind::InvalidData;
                let protocol_error = is_protocol_error.then(|| error.to_string());
                self.server.handle_closed_connection(now, connection, protocol_error);
            }
            ReactorEvent::Cut(connection) => {
                self.server.handle_closed_connection(now, connection, None);
                self.sockets.close(connection);
            }
            ReactorEvent::Wrote { connection } => {
                if let Some(flushed) = self.sockets.write_status(connection) {
                    self.server.handle_write_status(now, connection, flushed);
                }
            }
            ReactorEvent::Drained { connection } => self.sockets.mark_writable(connection),
            ReactorEvent::Dialled { dial, result } => self.handle_dial_result(now, dial, result),
            ReactorEvent::LogRead { request, chunk } => {
                self.with_member(|member| member.replica_mut().handle_log_read(now, request, chunk))
            }
            ReactorEvent::WorkFailed { failure } => self.fail(failure),
            ReactorEvent::FilesLost(what) => self.handle_lost_files(what),
            ReactorEvent::Rescued(result) => self.finish_rescue(result),
            // The job began before the loss, so its result says nothing about the files.
            ReactorEvent::Snapshot(_) if self.has_lost_files() => {}
            ReactorEvent::LogCorrupt(read, what) => self.handle_log_corruption(now, read, what),
            ReactorEvent::Disk { used, free, total } => self.handle_disk_space(used, free, total),
            ReactorEvent::Spare { result } => {
                if let (Some(workers), Some(member)) = (&self.workers, self.server.member_mut()) {
                    member.handle_segment_made(now, result, LogSpace::of(&workers.spares));
                }
            }
            ReactorEvent::MachineDone(result) => self.finish_job(*result),
            ReactorEvent::Snapshot(done) => {
                self.with_member(|member| member.handle_snapshot_done(now, done))
            }
            #[cfg(feature = "backup")]
            ReactorEvent::BackupNeeds(needs) => {
                self.with_member(|member| member.replica_mut().set_backup_needs(now, needs))
            }
            #[cfg(feature = "backup")]
            ReactorEvent::BackupCheck(result) => {
                self.with_member(|member| member.replica_mut().set_backup_check(now, result))
            }
            #[cfg(feature = "backup")]
            ReactorEvent::FirstStart(result) => {
                if let Server::Joining(joining) = &mut self.server {
                    joining.handle_backup_result(now, result);
                }
            }
            ReactorEvent::Reported { origin, reply } => self.execute(Action::reply(origin, *reply)),
            ReactorEvent::NodeRequest(request) => self.handle_node_request(request),
            // Unreachable, because `FaultState::filter_event` unwraps delayed events above.
            ReactorEvent::Delayed(_) => {}
        }
    }

    fn handle_dial_result(&mut self, now: Time, dial: DialId, result: io::Result<NewConnection>) {
        self.sockets.end_dial(dial);
        let added = result.and_then(|connection| self.sockets.add(self.context, connection, None));
        if let Ok((connection, _)) = &added {
            self.context.faults.add_peer(*connection);
        }
        self.server.handle_dial_result(now, dial, added.map_err(|error| no_connection(&error)));
    }

    fn handle_log_corruption(&mut self, now: Time, read: LogRead, what: String) {
        self.check_files();
        self.with_member(|member| member.handle_log_corruption(now, read, what));
    }

    /// Stops the node, unless the failure is a consequence of lost files. In that case, the process
    /// keeps running so that its state can be saved.
    fn fail(&mut self, failure: Failure) {
        self.check_files();
        if self.has_lost_files() {
            notice::emit(&Notice::Warning(format!("after the loss of files: {failure}")));
        } else {
            self.failure = Some(failure);
        }
    }

    /// Checks for lost files immediately, because an I/O error can precede the periodic check.
    fn check_files(&mut self) {
        if let Some(what) = self.dir.disk().find_loss() {
            self.handle_lost_files(what);
        }
    }

    fn has_lost_files(&self) -> bool {
        self.server
            .member()
            .is_some_and(|member| member.replica().condition().lost_files().is_some())
    }

    fn handle_lost_files(&mut self, what: String) {
        if !self.has_lost_files()
            && let Some(member) = self.server.member_mut()
        {
            member.handle_lost_files(self.context.now(), what);
        }
    }

    /// Starts saving the state of a member that has lost files.
    fn begin_rescue(&mut self, frozen: Box<FrozenState>) {
        let Some(member) = self.server.member() else { return };
        let cluster = member.identity().cluster;
        let (dir, events) = (self.context.observed.dir.clone(), self.context.sender.clone());
        let save =
            move || events.send(ReactorEvent::Rescued(rescue(&frozen, cluster, &dir))).is_ok();
        if let Err(error) = notice::spawn("raft-save", save) {
            self.finish_rescue(Err(Failure::cannot("start a thread")(error)));
        }
    }

    fn finish_rescue(&mut self, result: Result<SnapshotInfo, Failure>) {
        let done = match result {
            Ok(info) => {
                let file = self.context.observed.dir.join(RESCUE_FILE);
                let text = format!("saved the state at {} as {}", info.id, file.display());
                notice::emit(&Notice::Fact(text));
                SnapshotDone::Written(Ok(info))
            }
            Err(failure) => SnapshotDone::Unencodable(failure.what),
        };
        if let Some(member) = self.server.member_mut() {
            member.handle_snapshot_done(self.context.now(), done);
        }
    }

    fn handle_frames(&mut self, now: Time, connection: ConnectionId, mut frames: Vec<Frame>) {
        let now_us = self.context.observed.now_us();
        if let Some(member) = self.server.member_mut() {
            self.prober.receive((now, now_us), member, connection, &mut frames, &mut self.sockets);
        }
        self.server.handle_frames(now, connection, frames, now_us);
    }

    /// Passes a call to the monitor, and sends its reply as soon as the monitor allows.
    fn record_call(&mut self, call: EndedCall) {
        let took =
            Duration::from_micros(self.context.observed.now_us().saturating_sub(call.since_us));
        let recorded = self.context.monitor().and_then(|monitor| monitor.record(&call, took));
        let EndedCall { connection, number, reply: Some(reply), .. } = call else { return };
        let Some(recorded) = recorded else { return self.sockets.push(connection, reply, None) };
        self.sockets.hold(connection, number, reply);
        let events = self.context.sender.clone();
        tokio::spawn(async move {
            recorded.await;
            // The run of the server may have finished by now.
            let _sent = events.send(ReactorEvent::Recorded(connection, number));
        });
    }

    fn handle_denied_member(&mut self, cause: DeniedMember, from: IpAddr) {
        self.context.report_denial(from, &cause.to_string());
        self.server.handle_denied_member(self.context.now(), cause.cluster, from.to_string());
    }

    fn handle_disk_space(&mut self, used: u64, free: Space, total: Space) {
        let observed = &self.context.observed;
        observed.disk_used.store(used, Ordering::Relaxed);
        observed.disk_size.store(total.as_limit(), Ordering::Relaxed);
        observed.disk_free.store(free.as_limit(), Ordering::Relaxed);
        if let (Some(workers), Some(member)) = (&self.workers, self.server.member_mut()) {
            member.note_log_space(LogSpace::of(&workers.spares));
            member.handle_free_space(self.context.now(), free);
        }
    }

    fn handle_node_request(&mut self, request: NodeRequest) {
        let now = self.context.now();
        let context = &mut *self.context;
        match request {
            NodeRequest::Submit(Submission { operation, done }) => {
                let caller = Caller { done, sharers: Vec::new(), inbox: None };
                context.clients.submit(now, operation, caller);
            }
            NodeRequest::Batch(calls, inbox) => self.handle_batch(now, calls, &inbox),
            NodeRequest::WatchLeadership(watch) => context.leadership.subscribe(watch),
            NodeRequest::WatchMembership(watch) => context.membership.subscribe(watch),
            NodeRequest::SetFaults(faults) => context.faults.set(faults, &context.sender),
            NodeRequest::SetMonitor(monitor) => {
                context.monitor = Some(monitor);
                self.with_member(Member::report_calls);
            }
            #[cfg(feature = "testing")]
            NodeRequest::SkipTimeTo(time, applied) => {
                if let Some(member) = self.server.member_mut() {
                    // The test that is waiting for the reply may have failed already.
                    let _sent = applied.send(member.replica_mut().skip_time_to(now, time));
                }
            }
            NodeRequest::AwaitCommit { index, timeout, committed } => {
                self.scans.add(WaitingScan { index, deadline: now + timeout, committed });
                self.with_member(|member| member.replica_mut().hurry_database_commit(now));
            }
            NodeRequest::BriefStatus(answer) => {
                // The caller may have stopped waiting.
                self.with_member(|member| _ = answer.send(member.replica().status()))
            }
            NodeRequest::Snapshots(answer) => {
                // The caller may have stopped waiting.
                let _sent = answer.send(self.dir.snapshots());
            }
            NodeRequest::EraseLog(answer) => {
                if let (Some(workers), Some(member)) = (&self.workers, self.server.member_mut()) {
                    let obstacle = member.erase_stale_log(now, &workers.spares);
                    // The caller may have stopped waiting.
                    let _sent = answer.send((workers.spares.clone(), obstacle));
                }
            }
            NodeRequest::RefreshFileNeeds => {
                self.with_member(|member| member.replica_mut().refresh_file_needs(now))
            }
            NodeRequest::HandOver => {
                self.with_member(|member| member.replica_mut().give_up_leadership(now))
            }
            NodeRequest::Stop => self.server.stop(now),
        }
    }

    /// Submits or cancels a batch of operations from one application thread. Their results are
    /// delivered to that thread's `inbox`.
    fn handle_batch(&mut self, now: Time, calls: Vec<BatchedCall>, inbox: &Arc<Inbox>) {
        for call in calls {
            match call {
                BatchedCall::Submit(Submission { operation, done }, sharers) => {
                    let caller = Caller { done, sharers, inbox: Some(Arc::clone(inbox)) };
                    self.context.clients.submit(now, operation, caller);
                }
                BatchedCall::Cancel(id) => self.context.clients.cancel(now, id),
            }
        }
    }

    /// Executes the server's pending actions in order, and stops at the first failure.
    fn execute_actions(&mut self) {
        let mut actions = std::mem::take(&mut self.actions);
        self.server.take_actions(&mut actions);
        for action in actions.drain(..) {
            // Later actions may depend on the failed one. For example, a message must not announce
            // an identity that was not stored.
            if self.failure.is_some() {
                break;
            }
            self.execute(action);
        }
        self.actions = actions;
    }

    /// Executes one of the server's actions.
    fn execute(&mut self, action: Action) {
        match action {
            Action::Push { to, frame, entries } => self.sockets.push(to, frame, entries),
            Action::CallEnded(call) => self.record_call(*call),
            Action::Resume(id) => self.sockets.with(id, Connection::resume),
            Action::AllowLargeFrames(id) => self.sockets.with(id, Connection::allow_large_frames),
            Action::SetUserTimeout(id) => {
                let limit = Duration::from_millis(2 * self.context.settings.election_timeout);
                self.sockets.with(id, |connection| connection.set_user_timeout(limit));
            }
            Action::Close(id) => {
                self.context.faults.remove(id);
                self.sockets.close(id);
            }
            Action::Dial { dial, address, with_keys } => {
                let NodeContext { handshakes, sender, .. } = &*self.context;
                let time_limit = Duration::from_millis(self.context.settings.election_timeout);
                let task = handshakes.dial(dial, address, with_keys, time_limit, sender.clone());
                self.sockets.add_dial(dial, task);
            }
            Action::CancelDial(dial) => self.sockets.end_dial(dial),
            Action::Write { write_id, write } => {
                self.with_workers(|workers| workers.wal.submit(write_id, write));
            }
            Action::NoteCommit(index) => {
                self.with_workers(|workers| workers.wal.note_commit(index))
            }
            Action::ReadLog(read) => {
                self.with_workers(|workers| workers.helper.submit(HelperJob::Read(read)));
            }
            Action::Compact(compaction) => {
                self.with_workers(|workers| workers.wal.compact(compaction))
            }
            Action::Snapshot(SnapshotJob::Write(frozen)) if self.has_lost_files() => {
                self.begin_rescue(frozen);
            }
            Action::Snapshot(job) => self.with_workers(|workers| workers.snapshots.submit(job)),
            Action::MakeSegment => {
                self.with_workers(|workers| workers.helper.submit(HelperJob::Spare))
            }
            Action::PollDisk => self.with_workers(|workers| workers.helper.submit(HelperJob::Disk)),
            // A restore may have begun while this server was waiting for the other members.
            Action::Store(state) => match reject_unfinished_restore(&self.context.observed.dir) {
                Ok(()) => self.store_identity(|dir| dir.set_identity(state)),
                Err(failure) => self.fail(failure),
            },
            Action::BeginAgainAs(me) => self.store_identity(|dir| dir.begin_again_as(me)),
            Action::RecordDivergence(at) => self.store_identity(|dir| dir.record_divergence(at)),
            Action::UpgradeDirectory => {
                if !self.has_lost_files()
                    && let Err(error) = self.dir.finish_upgrade()
                {
                    notice::emit(&Notice::Warning(format!(
                        "cannot record the finished upgrade in the file NODE: {error}; the next \
                         startup tries again"
                    )));
                }
            }
            Action::Show { index, lines } => {
                if let Some(output) = self.output {
                    output.show(index, lines);
                }
            }
            Action::Answer { request, reply } => {
                let now = self.context.now();
                self.context.clients.handle_reply(now, request, *reply);
            }
            Action::Report { origin, reply } => self.send_report(origin, *reply),
            Action::Log(notice) => {
                self.publish_leadership(&notice);
                notice::emit(&notice);
            }
            Action::LogRejection(rejected) => self.context.log_rejection(&rejected),
            Action::WarnProtocolError(text) => self.context.warn_protocol_error(text),
            Action::RecordEvent(kind, text) => {
                notice::emit_event(kind, &text);
                self.context.observed.record_event(kind, text, None);
            }
            Action::RecordVote { candidate, term, text } => {
                notice::emit_event("vote", &text);
                self.context.observed.record_event("vote", text, Some((candidate, term)));
            }
        }
    }

    /// If `notice` reports a change of leader, publishes the change to the application and its
    /// in-process clients.
    fn publish_leadership(&mut self, notice: &Notice) {
        if let Notice::Leads { ref address, term, own } = *notice {
            let term = crate::Term(term);
            let leadership = if own {
                Leadership::Leader { term }
            } else {
                Leadership::Follower { leader: address.parse().ok(), term }
            };
            self.context.leadership.set(leadership);
            self.context.clients.handle_new_leader(self.context.now());
        } else if let Notice::NoLeader { .. } = notice {
            self.context.leadership.set(Leadership::Unknown);
        }
    }

    /// Runs `act` if the server is a member.
    fn with_member(&mut self, act: impl FnOnce(&mut Member)) {
        if let Some(member) = self.server.member_mut() {
            act(member);
        }
    }

    /// Calls `act` with the worker threads. They exist only while the server is a member, and only
    /// a member emits actions that need them.
    ///
    /// Does nothing after a loss of files, because the operator may be putting files back.
    fn with_workers(&self, act: impl FnOnce(&Workers)) {
        if let Some(workers) = &self.workers
            && !self.has_lost_files()
        {
            act(workers);
        }
    }

    /// Updates this server's identity in the data directory. A failure stops the node.
    fn store_identity(&mut self, write: impl FnOnce(&mut DataDir) -> io::Result<()>) {
        if !self.has_lost_files()
            && let Err(error) = write(self.dir)
        {
            let doing = "write this server's identity to the data directory";
            self.fail(Failure::cannot(doing)(error));
        }
    }

    /// Adds the runtime's statistics to a report and sends it.
    ///
    /// If the report also needs a section from the monitor, it is sent later, when
    /// [`ReactorEvent::Reported`] arrives.
    fn send_report(&mut self, origin: Origin, reply: Reply) {
        let mut reply = self.add_runtime_status(reply);
        let seconds = match &reply.answer {
            Answer::Report(report) => report.top_seconds,
            _ => 0,
        };
        let monitor = match self.context.monitor() {
            Some(monitor) if seconds > 0 => monitor,
            _ => return self.execute(Action::reply(origin, reply)),
        };

        let events = self.context.sender.clone();
        let done = move |part| {
            if let Answer::Report(report) = &mut reply.answer {
                report.top = Some(part);
            }
            // The run of the server may have finished by now.
            let _sent = events.send(ReactorEvent::Reported { origin, reply: Box::new(reply) });
        };
        monitor.report(seconds, Box::new(done));
    }

    /// Adds the statistics that only the runtime has to the server's status report.
    fn add_runtime_status(&self, mut reply: Reply) -> Reply {
        let observed = &self.context.observed;
        let Answer::Report(report) = &mut reply.answer else { return reply };
        if let Some(after) = report.events_after {
            report.events = observed.events_after(after);
        }
        if report.has_diagnosis || report.events_after.is_some() {
            report.past = observed.incidents();
        }

        // A server that awaits a repair has no open log, and reports its corruption itself.
        if self.workers.is_some() && report.status.signals.corrupt_file.is_none() {
            report.status.signals.corrupt_file = observed.log_corruption();
        }

        let mut stats = observed.stats();
        stats.member_data.clone_from(&self.context.settings.member_data);
        stats.state_machine = self.context.settings.state_machine.into();
        stats.probes = self.prober.results();
        self.prober.complete_contacts(&mut report.status.signals.contacts);
        self.prober.describe(self.context.now(), &mut stats.host);
        stats.insecure = self.context.handshakes.security.trusts_everybody();
        for (certificates, users) in self.context.handshakes.security.all_certificates() {
            certificates.describe(users, &mut stats);
        }
        self.context.budget.describe(&mut stats.host);
        #[cfg(feature = "backup")]
        {
            stats.backup = self.context.backup.as_ref().map(|backup| backup.status());
        }
        if let Some(workers) = &self.workers {
            stats.free_log_bytes = workers.spares.free_bytes();
        }
        // Round trips are measured in real time, in which slow motion stretches the election timeout.
        let timeout = self.context.settings.election_timeout;
        stats.host.slow_ms = slow_ms(timeout * u64::from(self.context.faults.slowdown()));
        complete_status(&mut report.status, stats, timeout);
        reply
    }
}
