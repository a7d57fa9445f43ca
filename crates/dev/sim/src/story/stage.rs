//! Runs the simulated cluster of a lesson without random faults, applies actions to it, and records
//! the result.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use raftwright_core::{Index, Raft, RequestId, Time};
use raftwright_protocol::{Consistency, MemberChange, MemberName, Request, ServerRole, fill};
use raftwright_replica::replica::{Origin, SnapshotLimits};
use raftwright_replica::server::LOCAL;
use raftwright_store::Query;

use super::sentences::merge_similar;
use super::{
    Action, Call, FollowerProgress, Lesson, MessageKind, Recording, Rule, Sentence, ServerState,
};
use crate::cluster::Cluster;
use crate::faults::{FaultKind, RunSettings, SEGMENT_BYTES_MIN, T};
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

/// The client's session. Its ID is the index of its entry, which follows the first no-op.
const SESSION: u64 = 2;

/// Padding that makes a command too large for a regular log segment. The log then creates a segment
/// of twice the size, which is too small for a second command.
const COMMAND_PADDING: usize = SEGMENT_BYTES_MIN as usize;

/// A running lesson.
#[derive(Debug)]
pub(super) struct Stage {
    cluster: Cluster,
    pub(super) recording: Recording,
    /// Last recorded state of each server.
    states: Vec<ServerState>,
    /// Number of requests so far.
    requests: u64,
    /// The number of bytes that are added to each command. See [`Lesson::compacts_log`].
    padding: usize,
    /// Lines of the trace whose sentences are omitted from the lesson.
    pub(super) skipped: Vec<Range<usize>>,
    /// Lines of the trace with the script's own sentences, which are never omitted.
    own: BTreeSet<usize>,
    /// First line of the trace that [`Self::until_rule`] has not examined yet.
    unread: usize,
    /// The client's reads and writes, by request number.
    calls: BTreeMap<u64, Call>,
    /// The "What if" question of the branch that this run takes; `None` for the main run.
    pub(super) branch: Option<&'static str>,
    /// The questions of all branches that the script has offered so far.
    pub(super) questions: Vec<&'static str>,
}

/// Returns the settings of a run in which only the actions disturb the cluster.
fn calm_settings(lesson: &Lesson, plan: &Plan) -> RunSettings {
    let settings = RunSettings {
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
        // Each commit of a database counts as a snapshot, after which the log can be compacted.
        commit_interval: None,
        machine_delay_max: 0,
        input_delay_max: 0,
        skew: 0,
        // Otherwise, a restarted server would not believe that its cluster is serving, and would
        // postpone its elections.
        has_true_dates: true,
        byzantine: None,
        mixed_versions: false,
        has_users: false,
        has_keys: false,
        has_leases: false,
        has_wrong_states: false,
        has_open_ports: false,
        compares_copies: false,
        // A comparison of the states would add entries that the lesson does not explain.
        verify_interval: None,
        ..RunSettings::draw(plan)
    };
    if !lesson.compacts_log {
        return settings;
    }
    RunSettings {
        // Servers take snapshots only on request, and keep no entries that a snapshot covers.
        snapshots: Some(fill!(SnapshotLimits { keep_bytes: 0 })),
        segment_bytes_max: SEGMENT_BYTES_MIN,
        chunk_bytes: 1 << 20,
        has_files: false,
        open_files_max: None,
        ..settings
    }
}

/// Returns the ID that the network uses for the faults between two hosts.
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
        cluster.world.checkers.observer.narrator.latency = lesson.latency;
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
            padding: if lesson.compacts_log { COMMAND_PADDING } else { 0 },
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

    /// Returns a server's Raft core, if the server is running as a member.
    pub(super) fn raft(&self, number: usize) -> Option<&Raft> {
        self.cluster.hosts[number - 1].raft()
    }

    /// Makes the replay begin at the current time.
    pub(super) const fn begin(&mut self) {
        self.recording.begin = self.now();
    }

    /// Returns `true` if a server uses a joint configuration.
    pub(super) fn is_joint(&self, number: usize) -> bool {
        self.raft(number).is_some_and(|raft| raft.membership().is_joint())
    }

    /// Returns `true` if all these servers know that a command is committed.
    pub(super) fn have_applied(&self, servers: &[usize], command: &str) -> bool {
        servers.iter().map(|number| self.server(*number)).all(|server| {
            server.log.iter().take(server.commit as usize).any(|entry| entry.text == command)
        })
    }

    /// Adds a sentence of the script. Then waits a millisecond, so that the page does not show the
    /// effect of the next action together with this sentence.
    pub(super) fn tell(&mut self, sentence: Sentence) {
        self.tell_at(self.now(), sentence);
    }

    /// Like [`Self::tell`], for a time that has passed. No other sentence may be later than `at`.
    pub(super) fn tell_at(&mut self, at: u64, sentence: Sentence) {
        self.own.insert(self.trace_length());
        self.record_sentence(at, sentence);
        self.wait(1);
    }

    fn record_sentence(&mut self, at: u64, sentence: Sentence) {
        let observer = &mut self.cluster.world.checkers.observer;
        observer.now = Time(at);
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

    /// Runs the cluster until a condition holds. Returns `None` after `limit` milliseconds.
    pub(super) fn until(&mut self, limit: u64, holds: impl Fn(&Self) -> bool) -> Option<()> {
        for _ in 0..limit {
            if holds(self) {
                return Some(());
            }
            self.wait(1);
        }
        None
    }

    /// Runs the cluster until a rule applies, and returns the narrator's sentence about the event.
    /// An event that has already happened counts too, if it came after the last action and after
    /// the event that the previous call returned.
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

    /// Runs the cluster until a message of this kind is in flight.
    pub(super) fn until_sent(&mut self, kind: MessageKind) -> Option<()> {
        for _ in 0..T {
            self.wait(1);
            let flights = &self.cluster.world.checkers.observer.narrator.flights;
            if flights.under_way.iter().any(|(_, flight)| flight.kind == kind) {
                return Some(());
            }
        }
        None
    }

    /// Runs the cluster until a message with this name has been delivered.
    pub(super) fn until_delivered(&mut self, name: &str) -> Option<()> {
        self.until(T, |stage| {
            let flights = &stage.cluster.world.checkers.observer.narrator.flights;
            flights.arrived.iter().any(|flight| flight.name == name)
        })
    }

    /// Runs the cluster until the last request, a read, has returned this value.
    pub(super) fn until_read(&mut self, value: &str) -> Option<()> {
        self.until(T, |stage| {
            let values = &stage.cluster.world.checkers.observer.narrator.values;
            values.get(&stage.requests).is_some_and(|read| read == value)
        })
    }

    /// Returns `true` if the last request, a read, was rejected.
    pub(super) fn has_read_failed(&self) -> bool {
        let answers = &self.cluster.world.checkers.observer.narrator.answers;
        matches!(answers.get(&self.requests), Some((_, false)))
    }

    /// Returns `true` if a rule has applied since the beginning of the replay.
    pub(super) fn has_seen(&self, rule: Rule) -> bool {
        let trace = self.cluster.world.checkers.observer.trace();
        let mut shown = trace.iter().filter(|line| line.at.0 >= self.recording.begin);
        shown.any(
            |line| matches!(&line.what, TraceEvent::Story(sentence) if sentence.rule == Some(rule)),
        )
    }

    /// Applies an action. The servers that it names must exist.
    pub(super) fn act(&mut self, action: Action) {
        self.unread = self.trace_length();
        if let Some(text) = action.describe() {
            self.record_sentence(self.now(), Sentence { host: None, rule: None, text });
        }
        let now = self.cluster.world.time();
        self.cluster.world.checkers.observer.now = now;
        let all = 0..self.server_count();
        match action {
            Action::Kill(server) => self.kill(server - 1),
            Action::Restart(server) => {
                // Requests that were sent to a crashed server never get a response.
                if self.server(server).role.is_none() {
                    let calls = self.calls.values_mut().filter(|call| call.server == server);
                    calls.for_each(|call| call.end = call.end.or(Some((now.0, false))));
                }
                self.cluster.dead.remove(&(server - 1));
                self.cluster.start_server(server - 1);
            }
            Action::Timeout(server) => self.expire_timer(server),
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
            Action::Read(server) => self.send_read(server, Consistency::Linearizable),
            Action::LocalRead(server) => self.send_read(server, Consistency::Local),
            Action::Snapshot(server) => self.request(server, Request::Snapshot),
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
        // The state recorded for this millisecond must match the sentences of this millisecond.
        self.cluster.run_until(now);
        self.record_states();
    }

    /// Finishes the run. Fails if a checker has found a violation.
    pub(super) fn finish(mut self) -> Result<Recording, String> {
        if let Some(violation) = self.cluster.world.checkers.violation() {
            return Err(format!("the simulator found a violation: {violation}"));
        }
        let end = self.now();
        let observer = &mut self.cluster.world.checkers.observer;
        let flights = std::mem::take(&mut observer.narrator.flights.arrived);
        let answers = std::mem::take(&mut observer.narrator.answers);
        let values = std::mem::take(&mut observer.narrator.values);
        let answered = |(request, call): (u64, Call)| Call {
            end: answers.get(&request).copied().or(call.end),
            value: values.get(&request).cloned(),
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

    fn expire_timer(&mut self, server: usize) {
        // The reader asked for this election, so narrate it even if it repeats the last one.
        self.cluster.world.checkers.observer.narrator.said.clear();
        // A follower takes a jump of its clock for a stall, and postpones its election once.
        for _ in 0..2 {
            let timeout = self.server(server).timeout;
            self.cluster.world.jump_clock_ahead(server - 1, timeout.saturating_sub(self.now()));
            self.cluster.run_until(self.cluster.world.time());
            self.record_states();
            if self.raft(server).is_none_or(|raft| raft.leader().is_none()) {
                return;
            }
        }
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
        let call = Call { server, text: text.into(), value: None, sent: self.now(), end: None };
        self.calls.insert(self.requests + 1, call);
        // The checkers identify commands by their text, so trailing line breaks make each one unique.
        // The page does not show them.
        let text = format!("{text}{}", "\n".repeat(1 + self.padding + self.requests as usize));
        let now = self.cluster.world.time();
        let _started = self.cluster.world.checkers.write_started(0, now, &text.clone().into());
        let (sequence, command) = (self.requests + 1, raftwright_store::message(text.as_bytes()));
        self.request(server, Request::write(SESSION, sequence, 1, command));
    }

    /// Sends a read. The query is irrelevant: the narrator derives x from the index that the server
    /// had applied when it answered.
    fn send_read(&mut self, server: usize, consistency: Consistency) {
        let call = Call { server, text: "read x".into(), value: None, sent: self.now(), end: None };
        self.calls.insert(self.requests + 1, call);
        self.request(
            server,
            Request::Read { query: Query::Count.encode(), consistency, wait: None },
        );
    }

    fn change(&mut self, server: usize, change: MemberChange) {
        let request = RequestId(u128::from(self.requests) + 1);
        self.cluster.world.checkers.change_requested(request, &change);
        self.request(server, Request::Change { request, change });
    }

    /// Sends a request once, like an application that embeds the server. A real client would retry.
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

    /// Returns the state of a server, if it differs from the last recorded state.
    fn changed_state(&mut self, host: usize) -> Option<ServerState> {
        let (old, Cluster { hosts, world, .. }) = (&self.states[host], &mut self.cluster);
        let Some(raft) = hosts[host].raft() else {
            let role = match (hosts[host].process.is_some(), old.log.is_empty()) {
                (false, _) => None,
                (true, true) => Some(ServerRole::Waiting),
                (true, false) => Some(ServerRole::Removed),
            };
            return (old.role != role).then(|| ServerState {
                role,
                timeout: 0,
                followers: Vec::new(),
                ..old.clone()
            });
        };
        let (status, is_voter) = (raft.status(), raft.membership().is_voter(raft.id()));
        let deadline = raft.next_deadline().filter(|_| is_voter && !raft.is_leader());
        let timeout =
            deadline.map_or(0, |deadline| world.clock_of(host).true_time_when(deadline).0);
        let role = Some(ServerRole::from(status.role).with_vote(is_voter));
        let (term, commit, last) = (status.term.0, status.commit_index.0, status.last_log_id);
        let compacted = status.log_start.index.0;
        let narrator = &world.checkers.observer.narrator;
        let mut followers = Vec::new();
        for peer in &status.peers {
            followers.push(FollowerProgress {
                server: narrator.names.number_of(peer.id),
                next_index: peer.next_index.0,
                match_index: peer.match_index.0,
            });
        }

        let old_last = (old.log.len() as u64, old.log.last().map_or(0, |entry| entry.term));
        if (&role, term, commit, timeout, (last.index.0, last.term.0))
            == (&old.role, old.term, old.commit, old.timeout, old_last)
            && (compacted, &followers) == (old.compacted, &old.followers)
        {
            return None;
        }

        let entry = |index: Index| {
            // The server no longer knows the term of a compacted entry, but the entry is committed.
            let term = raft.term_at(index).ok().or(narrator.committed.get(&index).copied())?;
            narrator.entries.get(&(index, term)).cloned()
        };
        let log = (1..=last.index.0).map(|index| entry(Index(index)).unwrap_or_default()).collect();
        Some(ServerState { role, term, commit, timeout, log, compacted, followers })
    }
}
