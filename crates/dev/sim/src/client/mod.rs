//! A simulated client. It runs the production `ClientCore` over the simulated network, and reports
//! the start and the result of every operation to the checkers.
//!
//! The `workload` module chooses the operations.

mod local;
pub(crate) mod queue;
mod reverts;
pub(crate) mod workload;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftwright_core::{RequestId, Time};
use raftwright_protocol::client_core::{
    ClientCore, ClientError, Op, OpId, Output, Pipeline, PipelinePlace, Settings, Success,
};
use raftwright_protocol::health::NoAnswer;
use raftwright_protocol::hello::{ExpectedIdentity, Hello, PeerIdentity, Protocols, Role};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{
    Answer, Changed, Consistency, Outcome, ReadAnswer, Reason, Rejection, Request, RequestToken,
    WaitCondition, WriteResult,
};
use raftwright_store::{COUNT, Keys, PRINT, Watch};

use crate::checkers::{KeyedCall, StartedRead, StartedWrite, WatchProgress};
use crate::host::local_calls::LocalCaller;
use crate::host::observed_store::message_text;
use crate::network::{DialResult, Participant, WireEnd, WireId};
use crate::probes::Probe;
use crate::world::World;

/// The response to a client's operation, or its error.
pub(crate) type ClientResult<'a> = Result<&'a Answer, &'a ClientError>;

/// A client and its connection.
#[derive(Debug)]
pub(crate) struct VirtualClient {
    index: usize,
    core: ClientCore,
    /// Set for an in-process client, which runs inside a server and uses neither `core` nor `wire`.
    local: Option<LocalCaller>,
    /// Secret that proves to servers that the sessions belong to this client.
    secret: u128,
    endpoints: Vec<String>,
    /// ID of the current connection attempt. Results of earlier attempts are ignored.
    dial: u64,
    wire: Option<WireId>,
    /// `true` once the server has accepted the handshake on `wire`.
    is_connected: bool,
    last_op: u64,
    /// If the client sends its messages through a pipeline: that pipeline, and its last message.
    pipeline: Option<(Pipeline, Option<(OpId, Bytes)>)>,
    /// Operations that have been submitted and have not finished.
    pending: BTreeMap<OpId, SubmittedOperation>,
    /// Writes with an unknown outcome, indexed by the operation that looks up that outcome.
    unknown_outcomes: BTreeMap<OpId, StartedWrite>,
    watching: Option<Watching>,
    /// The request ID of the membership change in progress. A client has at most one.
    change: Option<RequestId>,
    /// Open sessions, except those that the client has asked to close.
    sessions: BTreeSet<u64>,
    /// Operations that finished since the last call of [`VirtualClient::take_ended`], with their
    /// results.
    ended: Vec<(Op, Result<Success, ClientError>)>,
}

/// A pending operation, with the record that the checkers need to verify its result.
#[derive(Debug)]
struct SubmittedOperation {
    op: Op,
    /// Set if the operation is a write.
    write: Option<StartedWrite>,
    /// Set if the operation is a read that the checkers track.
    read: Option<StartedRead>,
    /// Set if the operation is a write with an idempotency key.
    keyed: Option<KeyedCall>,
}

/// A client's watch on a set of keys, implemented by long polling.
#[derive(Debug)]
struct Watching {
    watch: Watch,
    /// The poll that is in progress.
    asked: Option<OpId>,
    /// Address of the server that responded to the last poll.
    at: String,
    /// The revision up to which the client has received all changes, for the checkers.
    shown: WatchProgress,
}

impl VirtualClient {
    /// Creates a client for the servers at `endpoints`. Its operations time out after `timeout`
    /// milliseconds.
    pub(crate) fn new(
        world: &mut World,
        index: usize,
        endpoints: Vec<String>,
        timeout: u64,
    ) -> Self {
        let secret = 1 + u128::from(world.random.next_u64());
        let settings = Settings {
            endpoints: endpoints.clone(),
            timeout,
            one_shot: world.random.below(4) == 0,
            command_bytes_max: 1 << 20,
            seed: world.random.next_u64(),
            secret,
        };
        Self {
            index,
            core: ClientCore::new(settings),
            local: None,
            secret,
            endpoints,
            dial: world.random.next_u64() << 8,
            wire: None,
            is_connected: false,
            last_op: 0,
            // A denied write does not keep the next one from being applied.
            pipeline: (secret.is_multiple_of(2) && !world.is_limited(index)).then(Default::default),
            pending: BTreeMap::new(),
            unknown_outcomes: BTreeMap::new(),
            watching: None,
            change: None,
            sessions: BTreeSet::new(),
            ended: Vec::new(),
        }
    }

    /// Returns the number of operations in progress.
    pub(crate) fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Returns the operations that finished since the last call, with their results.
    pub(crate) fn take_ended(&mut self) -> Vec<(Op, Result<Success, ClientError>)> {
        std::mem::take(&mut self.ended)
    }

    /// Returns the time at which the client's next timer is due.
    pub(crate) fn next_wake(&self) -> Option<Time> {
        self.core.next_deadline()
    }

    /// Records the start of an operation with the checkers, and submits it.
    pub(crate) fn submit(&mut self, world: &mut World, op: Op) {
        let client = self.index;
        world.trace(format_args!("{} submits {op:?}", Participant::Client(client)));
        self.last_op += 1;
        let id = OpId(self.last_op);
        let write = match &op {
            Op::Write(command) => {
                if world.is_limited(client) && ![COUNT, PRINT].contains(&&*message_text(command)) {
                    world.checkers.limited_command_sent(message_text(command));
                }
                Some(world.checkers.write_started(self.index, world.now(), &message_text(command)))
            }
            _ => None,
        };
        if let Op::Send(Request::Write { command, .. }) = &op {
            if world.is_limited(client) {
                world.checkers.limited_command_sent(command.clone());
            }
            world.checkers.renewal_started(command, world.now());
        }
        let keyed = match &op {
            Op::KeyedWrite(key, command) => {
                let (now, is_limited, text) =
                    (world.now(), world.is_limited(client), message_text(command));
                if is_limited {
                    world.checkers.limited_command_sent(text.clone());
                }
                Some(world.checkers.keyed_call_started(client, now, *key, is_limited, text))
            }
            _ => None,
        };
        let read = match &op {
            Op::Send(Request::Read { query, consistency, .. }) => {
                world.checkers.read_started(self.index, world.now(), query, *consistency)
            }
            _ => None,
        };
        self.pending.insert(id, SubmittedOperation { op: op.clone(), write, read, keyed });
        match self.local {
            Some(caller) => world.local_calls.push((caller, id, op)),
            None => {
                let op = self.put_in_pipeline(world, id, op);
                self.run_core(world, |core, now, outputs| core.submit(now, id, op, outputs));
            }
        }
    }

    /// Turns the write of a unique message into a pipelined write, if this client has a pipeline.
    fn put_in_pipeline(&mut self, world: &mut World, id: OpId, op: Op) -> Op {
        let (Op::Write(command), Some((pipeline, last))) = (&op, &mut self.pipeline) else {
            return op;
        };
        let text = message_text(command);
        if !text.starts_with(b"message ") {
            return op;
        }
        let previous = last.replace((id, text.clone())).map(|(previous, its_text)| {
            world.checkers.pipelined_write_started(its_text, text);
            previous
        });
        Op::PipelinedWrite(PipelinePlace { pipeline: pipeline.clone(), previous }, command.clone())
    }

    /// Polls for changes to the watched keys, unless a poll is already in progress. If the client
    /// has no watch yet, it starts one on `keys`, after the revision `after`. The server may wait
    /// up to `within` milliseconds for a change.
    pub(crate) fn watch(&mut self, world: &mut World, keys: Keys, after: u64, within: u32) {
        let watching = self.watching.get_or_insert_with(|| Watching {
            watch: Watch::new(keys.clone(), after, 0),
            asked: None,
            at: String::new(),
            shown: WatchProgress { keys, through: after },
        });
        if watching.asked.is_some() {
            return;
        }
        watching.asked = Some(OpId(self.last_op + 1));
        let wait = Some(WaitCondition { after: watching.watch.version(), within });
        let query = watching.watch.query();
        self.submit(
            world,
            Op::Send(Request::Read { query, consistency: Consistency::Local, wait }),
        );
    }

    /// Handles the response to a poll, and checks its events.
    fn watch_answered(&mut self, world: &mut World, result: &Result<Success, ClientError>) {
        let Some(Watching { watch, asked, at, shown }) = &mut self.watching else { return };
        *asked = None;
        let Ok(success) = result else { return };
        let Answer::Read(ReadAnswer { response, version, .. }) = &success.answer else { return };
        let Ok(answer) = raftwright_store::StoreAnswer::decode(response) else { return };
        let Ok(events) = watch.handle_answer(answer, *version) else {
            // The requested revision has been compacted, so the client must start a new watch.
            self.watching = None;
            return;
        };
        world.checkers.check_watch_events(shown, &events, watch.after());
        world.checkers.probe_if(!at.is_empty() && *at != success.contacted, Probe::WatchMoved);
        at.clone_from(&success.contacted);
    }

    /// Runs the client's timers that are due.
    pub(crate) fn wake(&mut self, world: &mut World) {
        self.run_core(world, ClientCore::timer);
    }

    /// Handles the result of a connection attempt, and starts the handshake if it succeeded.
    pub(crate) fn dialled(&mut self, world: &mut World, dial: u64, result: DialResult) {
        if dial != self.dial {
            if let Ok(wire) = result {
                world.close(wire, WireEnd::Dialler);
            }
            return;
        }
        match result {
            Ok(wire) => {
                self.wire = Some(wire);
                let hello = Hello {
                    protocol: Protocols::OURS,
                    role: Role::Client,
                    from: PeerIdentity { incarnation: self.secret, ..PeerIdentity::default() },
                    to: ExpectedIdentity::default(),
                };
                world.send((wire, WireEnd::Dialler), Frame::Hello(hello).encode());
            }
            Err(_) => {
                self.run_core(world, |core, now, out| {
                    core.connect_failed(now, NoAnswer::silence("connection refused"), out)
                });
            }
        }
    }

    /// Decodes bytes from the server, and handles the resulting frames.
    pub(crate) fn bytes(&mut self, world: &mut World, wire: WireId, bytes: &[u8]) {
        if self.wire != Some(wire) {
            return;
        }
        match world.receive(wire, WireEnd::Dialler, bytes) {
            Err(_) if world.network.has_corrupted_data(wire, WireEnd::Dialler) => {
                world.checkers.probe(Probe::SpoiltNoticed);
                self.ended(world, wire);
            }
            Err(what) => world.checkers.fail("codec", what),
            Ok(frames) => {
                for frame in frames {
                    self.handle_frame(world, wire, frame);
                }
            }
        }
    }

    /// Handles a frame from the server.
    fn handle_frame(&mut self, world: &mut World, wire: WireId, frame: Frame) {
        if self.wire != Some(wire) {
            return;
        }
        match frame {
            Frame::Welcome(_) => {
                self.is_connected = true;
                self.run_core(world, ClientCore::connected);
            }
            Frame::Rejected(rejected) => {
                self.close_connection(world);
                self.run_core(world, |core, now, out| {
                    core.connect_failed(now, NoAnswer::silence(rejected.to_string()), out)
                });
            }
            Frame::Reply { id, reply } => {
                self.check_session_kept(world, &reply.answer);
                world.checkers.check_call_record(&reply.answer);
                self.run_core(world, |core, now, outputs| core.reply(now, id, reply, outputs));
            }
            Frame::Pong { .. } => self.run_core(world, ClientCore::heard),
            Frame::Ping { nonce } => self.send(world, &Frame::Pong { nonce, date_ms: 0 }),
            frame => {
                let what = format!("client {} received an unexpected frame: {frame:?}", self.index);
                world.checkers.fail("conversation", what);
            }
        }
    }

    /// Checks that servers do not expire a session that the client still has open. Only runs with
    /// `few_sessions` may evict sessions.
    fn check_session_kept(&mut self, world: &mut World, answer: &Answer) {
        match answer {
            Answer::Registered { session } => {
                self.sessions.insert(*session);
            }
            Answer::Rejected(Rejection { reason: Reason::SessionExpired { session }, .. })
                if self.sessions.remove(session) && !world.settings.few_sessions =>
            {
                let what =
                    format!("session {session} of client {} expired while in use", self.index);
                world.checkers.fail("sessions kept", what);
            }
            _ => {}
        }
    }

    /// Handles a connection that broke or was closed by the server.
    pub(crate) fn ended(&mut self, world: &mut World, wire: WireId) {
        if self.wire != Some(wire) {
            return;
        }
        let was_connected = self.is_connected;
        self.close_connection(world);
        if was_connected {
            self.run_core(world, |core, now, outputs| core.disconnected(now, outputs));
        } else {
            self.run_core(world, |core, now, outputs| {
                core.connect_failed(now, NoAnswer::silence("hung up"), outputs)
            });
        }
    }

    /// Closes the client's connection, if there is one.
    fn close_connection(&mut self, world: &mut World) {
        self.dial += 1;
        self.is_connected = false;
        if let Some(wire) = self.wire.take() {
            world.close(wire, WireEnd::Dialler);
        }
    }

    fn send(&self, world: &mut World, frame: &Frame) {
        if let Some(wire) = self.wire {
            world.send((wire, WireEnd::Dialler), frame.encode());
        }
    }

    /// Calls `act` on the `ClientCore`, and executes the outputs that it produces.
    fn run_core(
        &mut self,
        world: &mut World,
        act: impl FnOnce(&mut ClientCore, Time, &mut Vec<Output>),
    ) {
        let mut outputs = Vec::new();
        act(&mut self.core, world.now(), &mut outputs);
        for output in outputs {
            match output {
                Output::Dial(endpoint) => {
                    self.close_connection(world);
                    let address = self.endpoints.get(endpoint).cloned().unwrap_or_default();
                    world.start_dial(Participant::Client(self.index), address, self.dial);
                }
                Output::Close => self.close_connection(world),
                Output::Send { request, body, .. } => {
                    match &body {
                        Request::Change { request, change } => {
                            let before = self.change.replace(*request);
                            if before.is_some_and(|before| before != *request) {
                                let what = format!("{change:?} was retried with a new request ID");
                                world.checkers.fail("changes of members", what);
                            }
                            world.checkers.change_requested(*request, change);
                        }
                        Request::EndSession { session } => {
                            self.sessions.remove(session);
                        }
                        _ => {}
                    }
                    self.send(world, &Frame::Request { id: request, request: body });
                }
                Output::Ping(nonce) => self.send(world, &Frame::Ping { nonce }),
                Output::Done(id, result) => self.finish_operation(world, id, result.map(|it| *it)),
                Output::Notice(_) => {}
            }
        }
    }

    /// Reports the result of an operation to the checkers. If a write has an unknown outcome, may
    /// first look up that outcome with another request.
    fn finish_operation(
        &mut self,
        world: &mut World,
        id: OpId,
        result: Result<Success, ClientError>,
    ) {
        let Some(SubmittedOperation { op, write, read, keyed }) = self.pending.remove(&id) else {
            return world.checkers.fail("conversation", format!("{id:?} finished twice"));
        };
        if result.is_err() && write.is_some() {
            // A pipeline sends nothing after a failure, so continue with a new one.
            self.pipeline = self.pipeline.as_ref().map(|_| Default::default());
        }
        let answer = result.as_ref().map(|success| &success.answer);
        world.checkers.observer.record_client_result(self.index, &op, answer);
        if let Some(probe) = answer.ok().and_then(probe_for_answer) {
            world.checkers.probe(probe);
        }
        if world.is_limited(self.index) {
            world.checkers.check_limited_answer(read.as_ref(), write.as_ref(), answer);
        }
        if let Op::Send(Request::Write { command, .. }) = &op
            && let Ok(Answer::Written { at, response }) = answer
        {
            world.checkers.check_renewal(command, *at, response);
        }
        if let Some(call) = keyed {
            world.checkers.check_keyed_call(call, world.now(), answer);
        }
        if let Some(read) = read {
            world.checkers.check_read(&read, world.now(), answer);
        }
        if self.watching.as_ref().is_some_and(|watching| watching.asked == Some(id)) {
            self.watch_answered(world, &result);
        }
        if matches!(op, Op::Change(_))
            && let Some(request) = self.change.take()
        {
            world.checkers.check_change_outcome(request, answer);
        }
        if let Err(ClientError { reason: Some(reason @ Reason::Full { .. }), .. }) = answer
            && world.settings.text_bytes_max.is_none()
        {
            let what = format!("{op:?} was rejected in a run without a size limit: {reason}");
            world.checkers.fail("conversation", what);
        }
        if let Some(write) = self.unknown_outcomes.remove(&id) {
            report_looked_up_outcome(world, write, answer);
        }
        match (write, write_to_look_up(answer)) {
            (Some(write), Some(request)) => {
                self.unknown_outcomes.insert(OpId(self.last_op + 1), write);
                self.submit(world, Op::Send(Request::Result(request)));
            }
            (Some(write), None) => report_write_result(world, write, answer),
            (None, _) => {}
        }
        self.ended.push((op, result));
    }
}

/// Returns the request token of a write with an unknown outcome, if the client should look up that
/// outcome. The client looks up every second write. The choice depends on the token, so that it
/// does not consume a random number.
fn write_to_look_up(result: ClientResult<'_>) -> Option<RequestToken> {
    let request = result.err()?.request.as_deref().copied();
    request.filter(|token| (token.name.session + token.name.sequence).is_multiple_of(2))
}

/// Reports the outcome of a write to the checkers, after the client has looked it up.
fn report_looked_up_outcome(world: &mut World, write: StartedWrite, result: ClientResult<'_>) {
    let (now, checkers) = (world.now(), &mut world.checkers);
    let Ok(Answer::WriteResult(result)) = result else {
        return checkers.check_failed_write(write, now, Outcome::Unknown);
    };
    match result {
        WriteResult::Applied { at, response } => {
            checkers.check_acknowledged_write(write, now, *at, response)
        }
        WriteResult::Withdrawn { .. } => {
            checkers.check_failed_write(write, now, Outcome::NotApplied)
        }
        WriteResult::Forgotten => {
            let what = format!("the cluster no longer has the result of {:?}", write.command);
            checkers.fail("sessions kept", what);
        }
        WriteResult::Expired => checkers.check_failed_write(write, now, Outcome::Unknown),
    }
}

/// Returns the coverage probe that this response triggers, if any.
fn probe_for_answer(answer: &Answer) -> Option<Probe> {
    match answer {
        Answer::Changed(Changed::Added { .. }) => Some(Probe::MemberAdded),
        Answer::Changed(Changed::AlreadyMember { .. }) => Some(Probe::MemberThere),
        Answer::Changed(Changed::Removed { .. }) => Some(Probe::MemberRemoved),
        Answer::Changed(Changed::Undone { .. }) => Some(Probe::MemberGivenUp),
        Answer::Changed(Changed::Demoted { .. }) => Some(Probe::MemberDemoted),
        Answer::Changed(Changed::Replaced { address, old_address, .. }) => {
            let resynced = address == old_address;
            Some(if resynced { Probe::MemberResynced } else { Probe::MemberReplaced })
        }
        Answer::Changed(Changed::Updated { .. }) => Some(Probe::MemberMoved),
        Answer::Transferred { .. } => Some(Probe::LeadershipTransferred),
        _ => None,
    }
}

/// Reports the result of a write to the checkers.
fn report_write_result(world: &mut World, write: StartedWrite, result: ClientResult<'_>) {
    let (now, checkers) = (world.now(), &mut world.checkers);
    match result {
        Ok(Answer::Written { at, response }) => {
            checkers.check_acknowledged_write(write, now, *at, response)
        }
        Ok(other) => {
            let what = format!("unexpected response to the write {:?}: {other:?}", write.command);
            checkers.fail("conversation", what);
        }
        Err(error) => {
            if error.reason == Some(Reason::DiskFull) {
                checkers.write_rejected_disk_full();
            }
            checkers.check_failed_write(write, now, error.outcome);
        }
    }
}
