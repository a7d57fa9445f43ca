//! A simulated client: the production `ClientCore` on simulated wires, and a user who submits
//! operations.

mod local;
pub(crate) mod watchers;
pub(crate) mod workload;

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{RequestId, Time};
use raftwright_protocol::client_core::{
    ClientCore, ClientError, Op, OpId, Output, Settings, Success,
};
use raftwright_protocol::hello::{ExpectedIdentity, Hello, PeerIdentity, Protocols, Role};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{
    Answer, Changed, Consistency, Outcome, ReadAnswer, Reason, Refusal, Request, RequestToken,
    WaitCondition, WriteResult,
};
use raftwright_store::{COUNT, Keys, PRINT, Watch};

use crate::checkers::{KeyedCall, StartedRead, StartedWrite, WatchProgress};
use crate::host::local_calls::LocalCaller;
use crate::host::observed_store::message_text;
use crate::network::{DialResult, Participant, WireEnd, WireId};
use crate::probes::Probe;
use crate::world::World;

/// The answer to an operation of a client, or its error.
pub(crate) type ClientResult<'a> = Result<&'a Answer, &'a ClientError>;

/// A client and its connection.
#[derive(Debug)]
pub(crate) struct VirtualClient {
    index: usize,
    core: ClientCore,
    /// Set if the client runs inside a server. Then it needs neither its core nor a wire.
    local: Option<LocalCaller>,
    /// Secret that proves to servers that the sessions belong to this client.
    secret: u128,
    endpoints: Vec<String>,
    dial: u64,
    wire: Option<WireId>,
    welcome: bool,
    last_op: u64,
    asked: BTreeMap<OpId, SubmittedOperation>,
    /// Writes with an unknown outcome, by the operation that asks for it.
    doubts: BTreeMap<OpId, StartedWrite>,
    watching: Option<Watching>,
    /// Membership change in progress; there is one at a time.
    change: Option<RequestId>,
    /// Open sessions, except those that the client has begun to end.
    sessions: BTreeSet<u64>,
    /// Operations that ended since the last [`VirtualClient::take_ended`], with their results.
    ended: Vec<(Op, Result<Success, ClientError>)>,
}

#[derive(Debug)]
struct SubmittedOperation {
    op: Op,
    /// Record of the operation in the checkers, if it is a write.
    write: Option<StartedWrite>,
    /// Record of the operation in the checkers, if it is a read.
    read: Option<StartedRead>,
    /// Record of the operation in the checkers, if it is a write with an idempotency key.
    keyed: Option<KeyedCall>,
}

/// Keys that the user watches.
#[derive(Debug)]
struct Watching {
    watch: Watch,
    /// Request that is in progress.
    asked: Option<OpId>,
    /// Server that answered last.
    at: String,
    shown: WatchProgress,
}

impl VirtualClient {
    /// Creates a client that uses these servers.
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
            welcome: false,
            last_op: 0,
            asked: BTreeMap::new(),
            doubts: BTreeMap::new(),
            watching: None,
            change: None,
            sessions: BTreeSet::new(),
            ended: Vec::new(),
        }
    }

    /// Returns the number of operations in progress.
    pub(crate) fn pending(&self) -> usize {
        self.asked.len()
    }

    /// Returns the operations that ended since the last call, with their results.
    pub(crate) fn take_ended(&mut self) -> Vec<(Op, Result<Success, ClientError>)> {
        std::mem::take(&mut self.ended)
    }

    /// Returns the time at which the client needs its timer.
    pub(crate) fn next_wake(&self) -> Option<Time> {
        self.core.next_deadline()
    }

    /// Submits an operation of the user.
    pub(crate) fn submit(&mut self, world: &mut World, op: Op) {
        let client = self.index;
        world.trace(format_args!("{} asks {op:?}", Participant::Client(client)));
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
        self.asked.insert(id, SubmittedOperation { op: op.clone(), write, read, keyed });
        match self.local {
            Some(caller) => world.local_calls.push((caller, id, op)),
            None => self.run_core(world, |core, now, outputs| core.submit(now, id, op, outputs)),
        }
    }

    /// Asks for changes of the watched keys. If there are none yet, the client begins to watch
    /// `keys`, after the revision `after`. Servers may wait up to `within` milliseconds for a
    /// change.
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

    /// Handles the answer to a request for changes of the watched keys.
    fn watch_answered(&mut self, world: &mut World, result: &Result<Success, ClientError>) {
        let Some(Watching { watch, asked, at, shown }) = &mut self.watching else { return };
        *asked = None;
        let Ok(success) = result else { return };
        let Answer::Read(ReadAnswer { response, version, .. }) = &success.answer else { return };
        let Ok(answer) = raftwright_store::Answer::decode(response) else { return };
        let Ok(events) = watch.handle_answer(answer, *version) else {
            // The history does not go back that far, so the user has to begin again.
            self.watching = None;
            return;
        };
        world.checkers.check_watch_events(shown, &events, watch.after());
        world.checkers.probe_if(!at.is_empty() && *at != success.contacted, Probe::WatchMoved);
        at.clone_from(&success.contacted);
    }

    /// Handles a timer.
    pub(crate) fn wake(&mut self, world: &mut World) {
        self.run_core(world, ClientCore::timer);
    }

    /// Handles the result of a dial.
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
                    starts: Vec::new(),
                };
                world.send((wire, WireEnd::Dialler), Frame::Hello(hello).encode());
            }
            Err(_) => {
                self.run_core(world, |core, now, out| {
                    core.refused(now, "nobody listens there", out)
                });
            }
        }
    }

    /// Handles bytes that arrived.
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
            Ok(frames) => frames.into_iter().for_each(|it| self.handle_frame(world, wire, it)),
        }
    }

    /// Handles a frame from the server.
    fn handle_frame(&mut self, world: &mut World, wire: WireId, frame: Frame) {
        if self.wire != Some(wire) {
            return;
        }
        match frame {
            Frame::Welcome(_) => {
                self.welcome = true;
                self.run_core(world, ClientCore::connected);
            }
            Frame::Refused(refused) => {
                self.close_connection(world);
                self.run_core(world, |core, now, out| core.refused(now, &refused.to_string(), out));
            }
            Frame::Reply { id, reply } => {
                self.check_session_kept(world, &reply.answer);
                self.run_core(world, |core, now, outputs| core.reply(now, id, reply, outputs));
            }
            Frame::Pong { .. } => self.run_core(world, ClientCore::heard),
            Frame::Ping { nonce } => self.send(world, &Frame::Pong { nonce }),
            frame => {
                let what = format!("client {} is told {frame:?}", self.index);
                world.checkers.fail("conversation", what);
            }
        }
    }

    /// Checks that servers keep every session that its client has not ended. Only runs with
    /// `few_sessions` may evict one.
    fn check_session_kept(&mut self, world: &mut World, answer: &Answer) {
        match answer {
            Answer::Registered { session } => _ = self.sessions.insert(*session),
            Answer::Refused(Refusal { reason: Reason::SessionExpired { session }, .. })
                if self.sessions.remove(session) && !world.settings.few_sessions =>
            {
                let what = format!("session {session} of client {} is forgotten", self.index);
                world.checkers.fail("sessions kept", what);
            }
            _ => {}
        }
    }

    /// Handles the end of a wire.
    pub(crate) fn ended(&mut self, world: &mut World, wire: WireId) {
        if self.wire != Some(wire) {
            return;
        }
        let welcome = self.welcome;
        self.close_connection(world);
        self.run_core(world, |core, now, outputs| match welcome {
            true => core.disconnected(now, outputs),
            false => core.refused(now, "hung up", outputs),
        });
    }

    /// Closes the client's connection, if there is one.
    fn close_connection(&mut self, world: &mut World) {
        self.dial += 1;
        self.welcome = false;
        if let Some(wire) = self.wire.take() {
            world.close(wire, WireEnd::Dialler);
        }
    }

    fn send(&self, world: &mut World, frame: &Frame) {
        self.wire.iter().for_each(|wire| world.send((*wire, WireEnd::Dialler), frame.encode()));
    }

    /// Gives the client's core an input, and carries out its outputs.
    fn run_core(
        &mut self,
        world: &mut World,
        act: impl FnOnce(&mut ClientCore, Time, &mut Vec<Output>),
    ) {
        let mut outputs = Vec::new();
        act(&mut self.core, world.now(), &mut outputs);
        for output in outputs {
            match output {
                Output::Dial(place) => {
                    self.close_connection(world);
                    let address = self.endpoints.get(place).cloned().unwrap_or_default();
                    world.start_dial(Participant::Client(self.index), address, self.dial);
                }
                Output::Close => self.close_connection(world),
                Output::Send { request, body, .. } => {
                    match &body {
                        Request::Change { request, change } => {
                            let before = self.change.replace(*request);
                            if before.is_some_and(|before| before != *request) {
                                let what = format!("{change:?} is sent again by another name");
                                world.checkers.fail("changes of members", what);
                            }
                            world.checkers.change_requested(*request, change);
                        }
                        Request::EndSession { session } => _ = self.sessions.remove(session),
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

    /// Reports the result of an operation to the checkers.
    fn finish_operation(
        &mut self,
        world: &mut World,
        id: OpId,
        result: Result<Success, ClientError>,
    ) {
        let Some(SubmittedOperation { op, write, read, keyed }) = self.asked.remove(&id) else {
            return world.checkers.fail("conversation", format!("{id:?} ends twice"));
        };
        let answer = result.as_ref().map(|success| &success.answer);
        world.checkers.observer.record_client_result(self.index, &op, answer);
        if let Some(probe) = answer.ok().and_then(probe_for_answer) {
            world.checkers.probe(probe);
        }
        if world.is_limited(self.index) {
            world.checkers.check_limited_answer(read.as_ref(), write.as_ref(), answer);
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
        if let Some(request) = self.change.take_if(|_| matches!(op, Op::Change(_))) {
            world.checkers.check_change_outcome(request, answer);
        }
        if let Err(ClientError { reason: Some(reason @ Reason::Full { .. }), .. }) = answer
            && world.settings.text_bytes_max.is_none()
        {
            world.checkers.fail("conversation", format!("{op:?} -> {reason}"));
        }
        if let Some(write) = self.doubts.remove(&id) {
            report_looked_up_outcome(world, write, answer);
        }
        match (write, write_to_look_up(answer)) {
            (Some(write), Some(request)) => {
                self.doubts.insert(OpId(self.last_op + 1), write);
                self.submit(world, Op::Send(Request::Result(request)));
            }
            (Some(write), None) => report_write_result(world, write, answer),
            (None, _) => {}
        }
        self.ended.push((op, result));
    }
}

/// Returns the name of a write without an answer, if the user asks for its outcome. The user does
/// so for every other write, and not at random, so that no random number is drawn.
fn write_to_look_up(result: ClientResult<'_>) -> Option<RequestToken> {
    let request = result.err()?.request.as_deref().copied();
    request.filter(|token| (token.name.session + token.name.sequence).is_multiple_of(2))
}

/// Reports to the checkers the outcome of a write that the client asked for later.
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
            let what = format!("the result of {:?} is forgotten", write.command);
            checkers.fail("sessions kept", what);
        }
        WriteResult::Expired => checkers.check_failed_write(write, now, Outcome::Unknown),
    }
}

/// Returns the probe that an answer to a client reaches, if any.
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
        Ok(other) => checkers.fail("conversation", format!("{:?} -> {other:?}", write.command)),
        Err(error) => {
            if error.reason == Some(Reason::DiskFull) {
                checkers.write_refused_disk_full();
            }
            checkers.check_failed_write(write, now, error.outcome);
        }
    }
}
