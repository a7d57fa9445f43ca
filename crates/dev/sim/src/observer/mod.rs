//! Records what happens in a simulation run, without checking it.
//!
//! The observer sees every event that the checkers see, and every frame that is received. It counts
//! the probes that the run reaches ([`Probe`]) and feeds events into the trace hash, which is used
//! to verify that runs are deterministic. If tracing is enabled, it also records a human-readable
//! trace ([`TraceLine`]).

mod frames;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use raftwright_core::{HardState, Index, Membership, NodeId, RoleKind, Time};
use raftwright_log::{Log, Write};
use raftwright_replica::replica::{Ready, Replica};

use crate::network::Participant;
use crate::probes::Probe;
use crate::story::{Narrator, Sentence};
use crate::trace::hash::TraceHash;
use crate::trace::{TraceEvent, TraceLine};

/// Records the events of a simulation run: its trace, the hash of the trace, and the probes that
/// were reached.
#[derive(Debug, Default)]
pub(crate) struct Observer {
    /// Simulation time of the current event, unaffected by the drift of any machine's clock.
    pub now: Time,
    pub reached: BTreeMap<Probe, u64>,
    /// The trace so far, if it is being recorded.
    pub trace: Option<Vec<TraceLine>>,
    pub narrator: Narrator,
    /// The last observed state of each host. A host is taken out while its step is being recorded.
    servers: BTreeMap<usize, ObservedServer>,
    /// The host that was most recently elected leader.
    leader: Option<usize>,
    /// Session and sequence number of each write that reached a server, to detect retries.
    writes: BTreeSet<(u64, u64)>,
    pub hash: TraceHash,
}

/// Last observed state of a server.
#[derive(Clone, Debug)]
struct ObservedServer {
    id: NodeId,
    running: bool,
    /// Whether the server may have been missing acknowledged entries at its last startup.
    ambiguous: bool,
    role: RoleKind,
    hard_state: HardState,
    commit: Index,
    durable: Index,
    handing_over: bool,
    /// Whether the state machine has a backlog of committed entries to apply.
    trails: bool,
    membership: Option<Arc<Membership>>,
    /// Configuration before the current one.
    membership_before: Option<Arc<Membership>>,
}

impl Observer {
    /// Returns the recorded trace, and stops recording.
    pub(crate) fn take_trace(&mut self) -> Vec<TraceLine> {
        let mut trace = self.trace.take().unwrap_or_default();
        self.narrator.mark_lost_entries(&mut trace);
        trace
    }

    /// Returns the trace so far.
    pub(crate) fn trace(&self) -> &[TraceLine] {
        self.trace.as_deref().unwrap_or_default()
    }

    /// Adds a plain-language description of a member's step to the trace, if it is being recorded.
    pub(crate) fn narrate_step(&mut self, host: usize, replica: &Replica, ready: &Ready) {
        let now = self.now;
        self.narrate(|narrator| narrator.step(now, host, replica, ready));
    }

    fn narrate<S: IntoIterator<Item = Sentence>>(&mut self, tell: impl FnOnce(&mut Narrator) -> S) {
        if let Some(trace) = &mut self.trace {
            let line = |sentence| TraceLine { at: self.now, what: TraceEvent::Story(sentence) };
            trace.extend(tell(&mut self.narrator).into_iter().map(line));
        }
    }

    /// Adds an event to the trace, if it is being recorded.
    pub(crate) fn record_event(&mut self, what: impl FnOnce() -> TraceEvent) {
        if let Some(trace) = &mut self.trace {
            trace.push(TraceLine { at: self.now, what: what() });
        }
    }

    /// Adds an action of a server to the trace.
    fn record_action(&mut self, host: usize, text: fmt::Arguments<'_>) {
        self.record_event(|| TraceEvent::Acted(Participant::Host(host), text.to_string()));
    }

    /// Counts that the simulation run has reached a probe.
    pub(crate) fn probe(&mut self, probe: Probe) {
        *self.reached.entry(probe).or_default() += 1;
    }

    /// Counts a probe if its condition holds.
    pub(crate) fn probe_if(&mut self, is_reached: bool, probe: Probe) {
        if is_reached {
            self.probe(probe);
        }
    }

    /// Records that a server started as a member of the cluster.
    pub(crate) fn record_start(&mut self, host: usize, id: NodeId, log: &Log) {
        self.record_event(|| TraceEvent::Started { host, id });
        let (term, last) = (log.recovered.hard_state.term, log.recovered.last_index);
        self.narrate(|narrator| narrator.start(host, id, term, last));
        self.probe_if(log.recovered.is_tail_cut, Probe::TailCut);
        match self.servers.get(&host).map(|server| server.id) {
            None => self.probe(Probe::ServerAdmitted),
            Some(before) if before != id => self.probe(Probe::MemberAgain),
            Some(_) => {}
        }
        self.hash.text(format_args!("start {host} {id} {}", log.recovered.last_index));
        let server = ObservedServer {
            id,
            running: true,
            ambiguous: log.recovered.last_lost_id.is_some(),
            role: RoleKind::Follower,
            hard_state: log.recovered.hard_state,
            commit: Index(0),
            durable: log.recovered.last_index,
            handing_over: false,
            trails: false,
            membership: None,
            membership_before: None,
        };
        self.servers.insert(host, server);
    }

    /// Records that a server's process has stopped, and whether its machine lost power.
    pub(crate) fn record_stop(&mut self, host: usize, lost_power: bool) {
        self.record_action(
            host,
            format_args!("{}", if lost_power { "power lost" } else { "stops" }),
        );
        self.narrate(|narrator| narrator.stop(host, lost_power));
        self.hash.text(format_args!("stop {host} {lost_power}"));
        if let Some(server) = self.servers.get_mut(&host) {
            server.running = false;
        }
    }

    /// Records a write that a replica submitted to its log.
    pub(crate) fn record_log_write(&mut self, host: usize, write: &Write) {
        let durable = self.servers.get(&host).map_or(Index(0), |server| server.durable);
        self.probe_if(write.count > 0, Probe::EntriesAppended);
        if write.truncate_from.is_some_and(|from| from <= durable) {
            self.probe(Probe::ReplacedDurable);
        }
        match (write.hard_state.is_some(), write.count) {
            (true, 0) => self.probe(Probe::HardStateAlone),
            (true, _) => self.probe(Probe::HardStateWithEntries),
            _ => {}
        }
        if write.count > 0 || write.truncate_from.is_some() {
            self.record_event(|| TraceEvent::Acted(Participant::Host(host), describe_write(write)));
        }
    }

    /// Records log writes that a single fsync made durable.
    pub(crate) fn record_durable_writes(&mut self, writes: &[Write]) {
        self.probe_if(writes.len() > 1, Probe::GroupCommit);
        self.probe_if(writes.iter().any(|write| write.peers.is_some()), Probe::PeersWritten);
    }

    /// Records state machine output that a server printed.
    pub(crate) fn record_output(&mut self, host: usize, index: Index, text: &[u8]) {
        self.probe(Probe::LinesShown);
        self.hash.text(format_args!("show {host} {index}"));
        self.hash.bytes(text);
    }
}

fn describe_write(Write { first, count, truncate_from, .. }: &Write) -> String {
    let cut = truncate_from.map(|index| format!("truncates {index}.. ")).unwrap_or_default();
    match count {
        0 => cut.trim_end().to_owned(),
        1 => format!("{cut}appends {first}"),
        _ => format!("{cut}appends {first}..{}", first.0 + count - 1),
    }
}
