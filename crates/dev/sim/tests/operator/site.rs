//! Machines, the names that lead to them, and the network between them.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;

use raftwright_core::{Random, Time};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::format::FORMAT_NEWEST;
use raftwright_protocol::stats::{Stats, complete_status};
use raftwright_protocol::wire::{EncodedFrame, FRAME_BYTES_MAX, Frame, FrameDecoder, RawFrame};
use raftwright_protocol::{Answer, NodeStatus, ProblemKind, Request, UserId};
use raftwright_replica::StateMachine;
use raftwright_replica::server::{
    Action, ClusterState, ConnectionId, Dismissal, Member, Next, NoConnection, NoHooks, Settings,
    WriteStatus,
};
use raftwright_sim::disk::SimulatedDisk;

use super::Checked;
use super::ledger::{Ledger, Purpose, Writes};
use super::process::Process;

/// The election timeout, in milliseconds.
pub(super) const T: u64 = 1000;
const TICK_MS: u64 = 20;
const DELAY_MAX_MS: u64 = 60;
/// The time after which a connection to a silent machine breaks.
const SILENCE_MS: u64 = 2 * T;
const CREDENTIAL: Credential =
    Credential { key: None, user: UserId::ROOT, lacks_secret: false, address: None };

/// A machine. Its address is only a setting: [`Site::names`] decides who answers there.
pub(super) struct Host {
    pub(super) purpose: Purpose,
    pub(super) address: String,
    /// The bootstrap flags.
    pub(super) flags: (ClusterState, Vec<String>),
    pub(super) disk: SimulatedDisk,
    /// Machines reach each other only within one partition.
    pub(super) partition: usize,
    pub(super) is_paused: bool,
    /// How many connections other servers have opened to this machine.
    pub(super) dialed: usize,
    /// Whether a member has ever accepted this machine as its peer.
    pub(super) was_linked: bool,
    process: Option<Process>,
    /// The time of the server's next step, unless something arrives earlier.
    due: Time,
    /// The other end of the connection `id` is `id ^ 1`.
    sockets: BTreeMap<u64, Socket>,
}

struct Socket {
    remote: usize,
    /// Frames and their arrival times. `None` closes the connection.
    inbox: VecDeque<(Time, Option<Frame>)>,
    is_reading: bool,
}

pub(super) struct Site {
    pub(super) now: Time,
    pub(super) random: Random,
    pub(super) hosts: Vec<Host>,
    pub(super) names: BTreeMap<String, usize>,
    pub(super) ledgers: BTreeMap<Purpose, Ledger>,
    pub(super) trace: Vec<String>,
    /// The latest response to a status request.
    status: Option<NodeStatus>,
    last_connection: u64,
    last_request: u64,
}

impl Site {
    pub(super) const fn new(seed: u64) -> Self {
        Self {
            now: Time(0),
            random: Random::new(seed),
            hosts: Vec::new(),
            names: BTreeMap::new(),
            ledgers: BTreeMap::new(),
            trace: Vec::new(),
            status: None,
            last_connection: 0,
            last_request: 0,
        }
    }

    /// Adds a stopped machine with an empty disk, and with bootstrap flags for the members in `list`.
    pub(super) fn add_host(&mut self, purpose: Purpose, address: &str, list: &[String]) -> usize {
        self.hosts.push(Host {
            purpose,
            address: address.into(),
            flags: (ClusterState::New, list.to_vec()),
            disk: SimulatedDisk::new(self.random.next_u64()),
            partition: 0,
            is_paused: false,
            dialed: 0,
            was_linked: false,
            process: None,
            due: self.now,
            sockets: BTreeMap::new(),
        });
        self.hosts.len() - 1
    }

    /// Starts or restarts a server. Its machine gets its address, unless another machine has it.
    pub(super) fn start(&mut self, at: usize) {
        self.start_run(at, None);
    }

    fn start_run(&mut self, at: usize, dismissal: Option<Dismissal>) {
        self.end_process(at, 0);
        let host = &mut self.hosts[at];
        let owner = *self.names.entry(host.address.clone()).or_insert(at);
        let settings = Settings {
            address: host.address.parse().expect("an address"),
            bind: None,
            cluster: host.flags.1.iter().map(|it| it.parse().expect("an address")).collect(),
            cluster_state: Some(host.flags.0),
            exits_if_left_out: false,
            election_timeout: T,
            state_machine: Writes::NAME,
            newest_format: FORMAT_NEWEST,
            member_data: Default::default(),
            key: None,
            pass: None,
            backup: Default::default(),
        };
        let process = Process::start(&host.disk, settings, dismissal, &mut self.random, self.now);
        let cluster = process.dir.identity().cluster().unwrap_or(0);
        (host.process, host.due) = (Some(process), self.now);
        self.log(at, format_args!("starts in cluster {cluster:x}; its name leads to #{owner}"));
    }

    /// Kills a server, or cuts its power, which its peers notice only later.
    pub(super) fn stop(&mut self, at: usize) {
        self.log(at, "stops");
        if self.random.below(2) == 0 {
            self.end_process(at, 0);
        } else {
            self.end_process(at, SILENCE_MS);
            self.hosts[at].disk.cut_power();
        }
    }

    /// Stops a machine, and frees its address.
    pub(super) fn unplug(&mut self, at: usize) {
        self.stop(at);
        self.names.retain(|_, owner| *owner != at);
    }

    /// Ends all partitions and pauses.
    pub(super) fn heal(&mut self) {
        self.trace.push(format!("{} the network heals", self.now.0));
        for host in &mut self.hosts {
            (host.partition, host.is_paused) = (0, false);
        }
    }

    pub(super) fn member(&self, at: usize) -> Option<&Member> {
        self.hosts[at].process.as_ref()?.server.member()
    }

    /// Sends a request to a server, if it is the leader.
    pub(super) fn ask_leader(&mut self, at: usize, request: Request) {
        let host = &mut self.hosts[at];
        if let Some(process) = host.process.as_mut().filter(|it| it.is_leader()) {
            self.last_request += 1;
            process.request(self.last_request, request);
            host.due = self.now;
        }
    }

    /// Returns the problems that a running server reports.
    pub(super) fn problems(&mut self, at: usize) -> Checked<Vec<ProblemKind>> {
        self.last_request += 1;
        let number = self.last_request;
        self.process(at).request(number, Request::STATUS);
        self.hosts[at].due = self.now;
        self.run(TICK_MS)?;
        let mut status = self.status.take().expect("a status");
        complete_status(&mut status, Stats::default(), T);
        Ok(status.stats.problems.iter().map(|problem| problem.kind).collect())
    }

    pub(super) fn log(&mut self, at: usize, what: impl Display) {
        self.trace.push(format!("{} #{at} {}: {what}", self.now.0, self.hosts[at].address));
    }

    pub(super) fn run(&mut self, milliseconds: u64) -> Checked {
        for _ in 0..milliseconds / TICK_MS {
            self.now = self.now + TICK_MS;
            for at in 0..self.hosts.len() {
                if self.hosts[at].process.is_some() && !self.hosts[at].is_paused {
                    self.tick(at)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn process(&mut self, at: usize) -> &mut Process {
        self.hosts[at].process.as_mut().expect("a running server")
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.hosts[from].partition == self.hosts[to].partition && !self.hosts[to].is_paused
    }

    fn end_process(&mut self, at: usize, silence_ms: u64) {
        self.hosts[at].process = None;
        for (id, socket) in std::mem::take(&mut self.hosts[at].sockets) {
            self.deliver(socket.remote, id ^ 1, silence_ms, None);
        }
    }

    fn tick(&mut self, at: usize) -> Checked {
        let (now, number) = (self.now, self.last_request + 1);
        self.process(at).server.set_date(1_800_000_000_000 + now.0);
        if self.process(at).write(now, number) {
            (self.last_request, self.hosts[at].due) = (number, now);
        }
        if now.0.is_multiple_of(T) {
            self.probe_connections(at);
        }
        self.finish_dials(at);
        self.receive(at);
        if now < self.hosts[at].due {
            return Ok(());
        }
        loop {
            let server = &mut self.process(at).server;
            server.step(now, &mut NoHooks);
            if let Some(member) = server.member_mut() {
                while let Some(job) = member.take_job() {
                    member.finish_job(now, job.run(), &mut NoHooks);
                }
            }
            self.execute_actions(at)?;
            let server = &mut self.process(at).server;
            if let Some(end) = server.take_end() {
                self.log(at, format_args!("ends its run: {end:x?}"));
                let mut process = self.hosts[at].process.take().expect("a running server");
                let mut dismissal = None;
                match process.server.into_next(end) {
                    Next::Live(Some(removed)) => {
                        process.dir.set_identity(removed.0).expect("a disk")
                    }
                    Next::Live(None) => {}
                    Next::Dismissed(why, _) => dismissal = Some(why),
                    other => panic!("#{at} exits: {other:?}"),
                }
                self.start_run(at, dismissal);
                return Ok(());
            }
            if !server.has_work() {
                self.hosts[at].due = server.next_deadline().unwrap_or(now + T);
                return Ok(());
            }
        }
    }

    /// Stands in for the runtime's pings, which make idle connections time out too.
    fn probe_connections(&mut self, at: usize) {
        let cut = self.hosts[at].sockets.iter().filter(|(_, it)| !self.reaches(at, it.remote));
        for id in cut.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.send(at, id, None);
        }
    }

    fn finish_dials(&mut self, at: usize) {
        let now = self.now;
        while let Some(due) = self.process(at).dials.iter().position(|dial| dial.0 <= now) {
            let (_, dial, address) = self.process(at).dials.remove(due);
            let owner = address.as_ref().and_then(|it| self.names.get(it)).copied();
            let result = match owner.filter(|to| self.reaches(at, *to)) {
                Some(to) if self.hosts[to].process.is_some() => {
                    Ok((self.connect(at, to), CREDENTIAL))
                }
                Some(_) => Err(NoConnection::Refused),
                None if address.is_some() => {
                    self.process(at).dials.push((now + T, dial, None));
                    continue;
                }
                None => Err(NoConnection::Failed("timed out".into())),
            };
            self.process(at).server.handle_dial_result(now, dial, result);
            self.hosts[at].due = now;
        }
    }

    fn connect(&mut self, from: usize, to: usize) -> ConnectionId {
        self.last_connection += 2;
        self.hosts[to].dialed += 1;
        let (now, id) = (self.now, self.last_connection);
        for (at, id, remote) in [(from, id, to), (to, id ^ 1, from)] {
            let socket = Socket { remote, inbox: VecDeque::new(), is_reading: true };
            self.hosts[at].sockets.insert(id, socket);
        }
        self.process(to).server.handle_inbound_connection(now, ConnectionId(id ^ 1), CREDENTIAL);
        ConnectionId(id)
    }

    fn receive(&mut self, at: usize) {
        let now = self.now;
        let Host { process: Some(process), sockets, due, .. } = &mut self.hosts[at] else { return };
        sockets.retain(|id, socket| {
            let mut frames = Vec::new();
            while let Some((arrival, frame)) = socket.inbox.front()
                && *arrival <= now
                && socket.is_reading
            {
                *due = now;
                if frame.is_some() {
                    frames.extend(socket.inbox.pop_front().and_then(|(_, frame)| frame));
                } else if frames.is_empty() {
                    process.server.handle_closed_connection(now, ConnectionId(*id), None);
                    return false;
                } else {
                    break;
                }
            }
            if !frames.is_empty() {
                socket.is_reading = false;
                process.server.handle_frames(now, ConnectionId(*id), frames, 0);
            }
            true
        });
    }

    fn deliver(&mut self, to: usize, id: u64, delay_ms: u64, frame: Option<Frame>) {
        if let Some(socket) = self.hosts[to].sockets.get_mut(&id) {
            socket.inbox.push_back((self.now + delay_ms, frame));
        }
    }

    /// Sends a frame, or the end of the stream. If it cannot arrive, both ends time out.
    fn send(&mut self, from: usize, id: u64, frame: Option<Frame>) {
        let Some(to) = self.hosts[from].sockets.get(&id).map(|it| it.remote) else { return };
        if self.reaches(from, to) {
            let delay_ms = self.random.below(DELAY_MAX_MS);
            self.deliver(to, id ^ 1, delay_ms, frame);
        } else {
            self.deliver(to, id ^ 1, SILENCE_MS, None);
            self.deliver(from, id, SILENCE_MS, None);
        }
    }

    fn execute_actions(&mut self, at: usize) -> Checked {
        loop {
            let mut actions = Vec::new();
            self.process(at).server.take_actions(&mut actions);
            if actions.is_empty() {
                return Ok(());
            }
            for action in actions {
                self.execute(at, action)?;
            }
        }
    }

    fn execute(&mut self, at: usize, action: Action) -> Checked {
        let now = self.now;
        match action {
            Action::Push { to, frame, entries } => {
                self.send(at, to.0, Some(decode(frame)));
                let status = WriteStatus { waiting: 0, sent: entries.map(|(_, last)| (last, 0)) };
                self.process(at).server.handle_write_status(now, to, status);
            }
            Action::Resume(id) => {
                if let Some(socket) = self.hosts[at].sockets.get_mut(&id.0) {
                    socket.is_reading = true;
                }
            }
            Action::Close(id) => {
                self.send(at, id.0, None);
                self.hosts[at].sockets.remove(&id.0);
            }
            Action::Dial { dial, address, .. } => {
                let end = now + self.random.below(2 * DELAY_MAX_MS);
                self.process(at).dials.push((end, dial, Some(address)));
            }
            Action::Answer { request, reply } => {
                if let Answer::Rejected(rejection) = &reply.answer {
                    self.log(at, &rejection.reason);
                }
                if let Some(write) = self.process(at).handle_answer(now, request, reply.answer) {
                    self.ledgers.entry(self.hosts[at].purpose).or_default().check(write)?;
                }
            }
            Action::Report { reply, .. } => {
                if let Answer::Report(report) = reply.answer {
                    self.status = Some(report.status);
                }
            }
            Action::Log(notice) => self.log(at, notice),
            Action::LogRejection(rejected) => self.log(at, rejected),
            Action::WarnProtocolError(text) => self.log(at, text),
            Action::RecordEvent(kind, text) => {
                self.hosts[at].was_linked |= kind == "link";
                self.log(at, text);
            }
            other => self.process(at).use_disk(now, other),
        }
        Ok(())
    }
}

fn decode(encoded: EncodedFrame) -> Frame {
    let mut decoder = FrameDecoder::default();
    decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
    for slice in encoded.into_slices() {
        decoder.buffer().extend_from_slice(&slice);
    }
    let frame = decoder.next_frame().expect("a frame").expect("a complete frame");
    RawFrame::decode(frame).expect("a valid frame")
}
