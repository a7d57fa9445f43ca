//! The cluster of a lesson: it has no random faults, carries out actions, and is recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use raftwright_core::{Index, Raft, RequestId, Time};
use raftwright_protocol::{MemberChange, MemberName, Request, ServerRole};
use raftwright_server::replica::Origin;
use raftwright_server::server::LOCAL;

use super::sentences::merge_similar;
use super::{Action, Call, Lesson, MessageKind, Recording, Rule, Sentence, ServerState};
use crate::cluster::Cluster;
use crate::faults::{FaultKind, RunSettings, T};
use crate::host::{Incoming, address};
use crate::network::{Delays, LinkFault, Participant, WireEnd};
use crate::plan::{Plan, Reach, Storage};
use crate::schedule::Schedule;
use crate::trace::TraceEvent;

/// Maximum length of a run in milliseconds.
pub const TIME_MAX: u64 = 120_000;

/// Maximum number of actions in a run.
pub const ACTIONS_MAX: usize = 300;

/// Additional delay of a slow connection in milliseconds.
const SLOW_MS: u64 = 300;

/// The session of the client. Its id is the index of its entry, which follows the first no-op.
const SESSION: u64 = 2;

/// A running lesson.
#[derive(Debug)]
pub(super) struct Stage {
    cluster: Cluster,
    pub(super) recording: Recording,
    /// Last recorded state of each server.
    states: Vec<ServerState>,
    /// Number of requests so far.
    requests: u64,
    /// Lines of the trace whose sentences are left out.
    pub(super) skipped: Vec<Range<usize>>,
    /// Lines of the trace with the script's own sentences, which are never left out.
    own: BTreeSet<usize>,
    /// First line of the trace in which [`Self::until_rule`] looks.
    unread: usize,
    /// Commands by the numbers of their requests.
    calls: BTreeMap<u64, Call>,
    /// Question of the branch that the script takes; `None` for the main run.
    pub(super) branch: Option<&'static str>,
    /// Questions of the branches so far.
    pub(super) questions: Vec<&'static str>,
}

/// Returns the settings of a run in which only the actions disturb the cluster.
fn calm_settings(lesson: &Lesson, plan: &Plan) -> RunSettings {
    RunSettings {
        initial_members: lesson.members,
        joiners: lesson.joiners,
        clients: 0,
        admins: 0,
        starts_within: 1,
        initial_member_dies: false,
        // A schedule cannot be empty. The plan leaves out its first fault, and the next one is too far away.
        faults: vec![FaultKind::Kill],
        fault_every: 1 << 60,
        delays: Delays { usual: lesson.latency.div_ceil(2), slow_one_in: 0, slow: 0 },
        dial_timeout: 20,
        sync: 2,
        sync_hangs_one_in: 0,
        heartbeat: T / 4,
        // One entry in each message, and one message at a time.
        tight: lesson.sends_single_entries,
        window: (1, 1 << 20, 1),
        few_sessions: false,
        text_bytes_max: None,
        snapshots: None,
        machine_delay_max: 0,
        input_delay_max: 0,
        skew: 0,
        byzantine: None,
        mixed_versions: false,
        has_users: false,
        has_keys: false,
        has_leases: false,
        has_wrong_states: false,
        ..RunSettings::draw(plan)
    }
}

/// Returns the number under which the faults of the connection between two hosts are kept.
fn fault_number(one: usize, other: usize) -> u32 {
    (1 + 16 * one.min(other) + one.max(other)) as u32
}

impl Stage {
    pub(super) fn new(lesson: &Lesson, seed: u64) -> Self {
        // Any schedule would do: the settings replace its faults.
        let plan = Plan {
            schedule: Some(Schedule::Bridge),
            storage: Some(Storage::Tolerated),
            network: Some(Reach::Local),
            without: [0].into(),
            ..Plan::of_seed(seed)
        };
        let mut cluster = Cluster::new(&plan, calm_settings(lesson, &plan), true);
        // The simulator then sends no requests of its own.
        cluster.resting = true;
        let hosts = cluster.hosts.len();
        cluster.world.checkers.observer.narrator.names.hosts = hosts;
        for (from, to) in (0..hosts * hosts).map(|pair| (pair / hosts, pair % hosts)) {
            let link = (Participant::Host(from), Participant::Host(to));
            cluster.world.network.link_faults.add_fault(0, link, LinkFault::Delay(lesson.latency));
        }
        let states = vec![ServerState::default(); hosts];
        Self {
            cluster,
            recording: Recording::default(),
            states,
            requests: 0,
            skipped: Vec::new(),
            own: BTreeSet::new(),
            unread: 0,
            calls: BTreeMap::new(),
            branch: None,
            questions: Vec::new(),
        }
    }

    pub(super) const fn now(&self) -> u64 {
        self.cluster.world.time().0
    }

    pub(super) const fn server_count(&self) -> usize {
        self.cluster.hosts.len()
    }

    /// Returns the state of the server with this number.
    pub(super) fn server(&self, number: usize) -> &ServerState {
        &self.states[number - 1]
    }

    /// Returns the core of a server, if it runs as a member.
    pub(super) fn raft(&self, number: usize) -> Option<&Raft> {
        self.cluster.hosts[number - 1].raft()
    }

    /// Makes this the moment at which a page begins the replay.
    pub(super) const fn begin(&mut self) {
        self.recording.begin = self.now();
    }

    /// Returns `true` if a server obeys a joint configuration.
    pub(super) fn is_joint(&self, number: usize) -> bool {
        self.raft(number).is_some_and(|raft| raft.membership().is_joint())
    }

    /// Returns `true` if all these servers know that a command is committed.
    pub(super) fn have_applied(&self, servers: &[usize], command: &str) -> bool {
        servers.iter().map(|number| self.server(*number)).all(|server| {
            server.log.iter().take(server.commit as usize).any(|entry| entry.text == command)
        })
    }

    /// Adds a sentence of the script. The next action comes a millisecond later, so that the page does not show it
    /// yet.
    pub(super) fn tell(&mut self, sentence: Sentence) {
        self.own.insert(self.trace_length());
        self.record_sentence(sentence);
        self.wait(1);
    }

    fn record_sentence(&mut self, sentence: Sentence) {
        let now = self.cluster.world.time();
        let observer = &mut self.cluster.world.checkers.observer;
        observer.now = now;
        observer.record_event(|| TraceEvent::Story(sentence));
    }

    pub(super) fn trace_length(&self) -> usize {
        self.cluster.world.checkers.observer.trace().len()
    }

    /// Runs the cluster for some milliseconds.
    pub(super) fn wait(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds {
            self.cluster.run_until(Time(self.now() + 1));
            self.record_states();
        }
    }

    /// Runs the cluster until a condition holds. Returns `None` if it does not within some milliseconds.
    pub(super) fn until(&mut self, limit: u64, holds: impl Fn(&Self) -> bool) -> Option<()> {
        for _ in 0..limit {
            if holds(self) {
                return Some(());
            }
            self.wait(1);
        }
        None
    }

    /// Runs the cluster until a rule acts, and returns the narrator's sentence about that. The rule may have acted
    /// already, after the last action and the last rule that was waited for.
    pub(super) fn until_rule(&mut self, rule: Rule) -> Option<Sentence> {
        for _ in 0..4 * T {
            let trace = self.cluster.world.checkers.observer.trace();
            while let Some(line) = trace.get(self.unread) {
                self.unread += 1;
                if let TraceEvent::Story(sentence) = &line.what
                    && sentence.rule == Some(rule)
                    && !self.own.contains(&(self.unread - 1))
                {
                    return Some(sentence.clone());
                }
            }
            self.wait(1);
        }
        None
    }

    /// Runs the cluster until a message of this kind is under way.
    pub(super) fn until_sent(&mut self, kind: MessageKind) -> Option<()> {
        for _ in 0..T {
            self.wait(1);
            let flights = &self.cluster.world.checkers.observer.narrator.flights;
            if flights.under_way.iter().any(|flight| flight.kind == kind) {
                return Some(());
            }
        }
        None
    }

    /// Returns `true` if a rule has acted since the replay begins.
    pub(super) fn has_seen(&self, rule: Rule) -> bool {
        let trace = self.cluster.world.checkers.observer.trace();
        let mut shown = trace.iter().filter(|line| line.at.0 >= self.recording.begin);
        shown.any(
            |line| matches!(&line.what, TraceEvent::Story(sentence) if sentence.rule == Some(rule)),
        )
    }

    /// Carries out an action. It must name servers that exist.
    pub(super) fn act(&mut self, action: Action) {
        self.unread = self.trace_length();
        if let Some(text) = action.describe() {
            self.record_sentence(Sentence { host: None, rule: None, text });
        }
        let now = self.cluster.world.time();
        self.cluster.world.checkers.observer.now = now;
        let all = 0..self.server_count();
        match action {
            Action::Kill(server) => self.kill(server - 1),
            Action::Restart(server) => {
                // A server that was down never answers.
                if self.server(server).role.is_none() {
                    let calls = self.calls.values_mut().filter(|call| call.server == server);
                    calls.for_each(|call| call.end = call.end.or(Some((now.0, false))));
                }
                self.cluster.dead.remove(&(server - 1));
                self.cluster.start_server(server - 1);
            }
            Action::Timeout(server) => {
                // The reader has asked for this campaign, so it is told even if it equals the last one.
                self.cluster.world.checkers.observer.narrator.said.clear();
                let timeout = self.server(server).timeout;
                self.cluster.world.jump_clock_ahead(server - 1, timeout.saturating_sub(self.now()));
            }
            Action::Isolate(one) => {
                all.for_each(|other| self.disturb(one - 1, other, LinkFault::Cut))
            }
            Action::Cut(one, other) => self.disturb(one - 1, other - 1, LinkFault::Cut),
            Action::Slow(one, other) => self.disturb(one - 1, other - 1, LinkFault::Delay(SLOW_MS)),
            Action::Repair(one, other) => self.cluster.end_fault(fault_number(one - 1, other - 1)),
            Action::Heal => {
                for one in all.clone() {
                    all.clone().for_each(|other| self.cluster.end_fault(fault_number(one, other)));
                }
            }
            Action::Register(server) => self.request(server, Request::Register { one_shot: false }),
            Action::Command(server, ref text) => self.send_command(server, text),
            Action::Add(server, new) => self.change(server, MemberChange::Add(address(new - 1))),
            Action::Remove(server, old) => {
                self.change(server, MemberChange::Remove(MemberName::Address(address(old - 1))));
            }
            Action::Replace(server, old, new) => {
                let old = MemberName::Address(address(old - 1));
                self.change(server, MemberChange::Replace { old, new: address(new - 1) });
            }
        }
        self.recording.actions.push((now.0, action));
        // The state at this time must show what the sentences at this time say.
        self.cluster.run_until(now);
        self.record_states();
    }

    /// Ends the run. The error is the violation that a checker has found.
    pub(super) fn finish(mut self) -> Result<Recording, String> {
        if let Some(violation) = self.cluster.world.checkers.violation() {
            return Err(format!("the simulator found a fault: {violation}"));
        }
        let end = self.now();
        let observer = &mut self.cluster.world.checkers.observer;
        let flights = std::mem::take(&mut observer.narrator.flights.arrived);
        let answers = std::mem::take(&mut observer.narrator.answers);
        let answered = |(request, call): (u64, Call)| Call {
            end: answers.get(&request).copied().or(call.end),
            ..call
        };
        let calls = self.calls.into_iter().map(answered).collect();
        let is_told = |place: &usize| {
            self.own.contains(place) || !self.skipped.iter().any(|lines| lines.contains(place))
        };
        let sentences =
            observer.take_trace().into_iter().enumerate().filter_map(|(place, line)| {
                match line.what {
                    TraceEvent::Story(sentence) if is_told(&place) => Some((line.at.0, sentence)),
                    _ => None,
                }
            });
        Ok(Recording { end, sentences: merge_similar(sentences), flights, calls, ..self.recording })
    }

    fn kill(&mut self, host: usize) {
        self.cluster.dead.insert(host);
        self.cluster.stop_server(host, true);
        self.cluster.hosts[host].sim_disk.clear_crash_point();
        (0..self.server_count()).for_each(|other| self.break_connections(host, other));
    }

    fn disturb(&mut self, one: usize, other: usize, fault: LinkFault) {
        let number = fault_number(one, other);
        self.cluster.world.network.link_faults.add_between_hosts(number, one, other, fault);
        if fault == LinkFault::Cut {
            self.break_connections(one, other);
        }
    }

    /// Breaks the connections between two hosts. The messages in them are lost.
    fn break_connections(&mut self, one: usize, other: usize) {
        let [one_end, other_end] = [one, other].map(|host| Some(Participant::Host(host)));
        for wire in self.cluster.world.network.wires() {
            let ends = [WireEnd::Dialler, WireEnd::Listener]
                .map(|end| self.cluster.world.network.participant_at(wire, end));
            if ends == [one_end, other_end] || ends == [other_end, one_end] {
                self.cluster.break_connection(wire);
            }
        }
        self.cluster.world.checkers.observer.narrator.flights.lose(one, other);
    }

    fn send_command(&mut self, server: usize, text: &str) {
        let call = Call { server, text: text.into(), sent: self.now(), end: None };
        self.calls.insert(self.requests + 1, call);
        // The checkers tell commands apart by their texts. The page does not show the line breaks at the end.
        let text = format!("{text}{}", "\n".repeat(1 + self.requests as usize));
        let now = self.cluster.world.time();
        let _started = self.cluster.world.checkers.write_started(0, now, &text.clone().into());
        let (sequence, command) = (self.requests + 1, raftwright_store::message(text.as_bytes()));
        self.request(
            server,
            Request::Write {
                session: SESSION,
                sequence,
                lowest_unacknowledged: 1,
                key: None,
                command,
            },
        );
    }

    fn change(&mut self, server: usize, change: MemberChange) {
        let request = RequestId(u128::from(self.requests) + 1);
        self.cluster.world.checkers.change_requested(request, &change);
        self.request(server, Request::Change { request, change });
    }

    /// Sends a request once, as a program that embeds the server. A real client would repeat it.
    fn request(&mut self, server: usize, request: Request) {
        self.requests += 1;
        let origin = Origin { connection: LOCAL, request: self.requests, ..Origin::default() };
        self.cluster.deliver_input(server - 1, Incoming::Request(Box::new((origin, request))));
    }

    fn record_states(&mut self) {
        for host in 0..self.server_count() {
            if let Some(state) = self.changed_state(host) {
                self.states[host] = state.clone();
                self.recording.states.push((self.now(), host, state));
            }
        }
    }

    /// Returns the state of a server, if it differs from the last one.
    fn changed_state(&mut self, host: usize) -> Option<ServerState> {
        let (old, Cluster { hosts, world, .. }) = (&self.states[host], &mut self.cluster);
        let Some(raft) = hosts[host].raft() else {
            let role = match (hosts[host].process.is_some(), old.log.is_empty()) {
                (false, _) => None,
                (true, true) => Some(ServerRole::Waiting),
                (true, false) => Some(ServerRole::Removed),
            };
            return (old.role != role).then(|| ServerState { role, timeout: 0, ..old.clone() });
        };
        let (status, is_voter) = (raft.status(), raft.membership().is_voter(raft.id()));
        let deadline = raft.next_deadline().filter(|_| is_voter && !raft.is_leader());
        let timeout =
            deadline.map_or(0, |deadline| world.clock_of(host).true_time_when(deadline).0);
        let role = Some(ServerRole::from(status.role).with_vote(is_voter));
        let (term, commit, last) = (status.term.0, status.commit_index.0, status.last_log_id);
        let old_last = (old.log.len() as u64, old.log.last().map_or(0, |entry| entry.term));
        if (&role, term, commit, timeout, (last.index.0, last.term.0))
            == (&old.role, old.term, old.commit, old.timeout, old_last)
        {
            return None;
        }
        let entries = &world.checkers.observer.narrator.entries;
        let entry = |index| entries.get(&(Index(index), raft.term_at(Index(index)).ok()?)).cloned();
        let log = (1..=last.index.0).map(|index| entry(index).unwrap_or_default()).collect();
        Some(ServerState { role, term, commit, timeout, log })
    }
}
