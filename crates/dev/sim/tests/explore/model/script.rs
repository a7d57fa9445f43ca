//! Formats a violation as a golden script, so that you can run and debug it with
//! `lib/core/tests/script.rs`.
//!
//! The script language has no command for two events, which are therefore written as comments:
//!
//! - A message arrives when its receiver has not heard from its leader for an election timeout. In
//!   a script, time passes for all members at once, whereas in the search it passes for each member
//!   separately.
//! - A message arrives after its sender has crashed.

use raftwright_core::NodeId;

use super::Bounds;
use super::action::{EventCode, EventKind};
use super::catalog::StateCatalog;
use super::world::{Stepper, WorldState};

/// Writes a sequence of events as a golden script for the tests of the consensus core.
struct ScriptWriter<'a> {
    catalog: &'a mut StateCatalog,
    stepper: Stepper,
    lines: Vec<String>,
    /// The messages in the script's network, in the order in which they were sent. Each has its
    /// receiver, and its catalog number if the message also exists in the search.
    flight: Vec<(usize, Option<u32>)>,
}

/// Writes the events of `path`, which begins in the state `first`, as a golden script.
pub(super) fn write_script(
    bounds: &Bounds,
    catalog: &mut StateCatalog,
    first: WorldState,
    path: &[EventCode],
) -> Vec<String> {
    let mut stepper = Stepper::new(bounds);
    stepper.world = first;
    let lines = vec![format!("cluster n={}", bounds.members)];
    let mut writer = ScriptWriter { catalog, stepper, lines, flight: Vec::new() };
    for &action in path {
        writer.stepper.compute_fingerprints(writer.catalog);
        writer.stepper.saturate(writer.catalog, &mut Vec::new());
        writer.write_with_causes(action);
        if writer.stepper.step(action, writer.catalog).is_ok() {
            std::mem::swap(&mut writer.stepper.world, &mut writer.stepper.made);
        }
    }
    writer.lines.push("---".to_owned());
    writer.lines
}

impl ScriptWriter<'_> {
    /// Writes one event. If it delivers a message that `Stepper::saturate` added, first writes the
    /// event that sent that message.
    fn write_with_causes(&mut self, action: EventCode) {
        if let Some((envelope, _)) = action.delivered_message()
            && !self.flight.iter().any(|(_, held)| *held == Some(envelope))
        {
            let mut causes = self.stepper.causes.iter();
            if let Some(&(_, cause)) = causes.find(|(made, _)| *made == envelope) {
                self.write_with_causes(cause);
            }
        }
        self.write_event(action);
    }

    /// Writes the script's commands for one event.
    fn write_event(&mut self, action: EventCode) {
        let id = NodeId(action.at() as u64 + 1);
        let peer = NodeId(action.peer() as u64 + 1);
        match action.kind() {
            None => self.write_delivery(action),
            Some(EventKind::Persist) => self.lines.push(format!("persist {id} n=1")),
            Some(EventKind::Timeout | EventKind::Heartbeat) => {
                self.lines.push(format!("timeout {id}"));
            }
            Some(EventKind::Campaign) => self.write_campaign(action.at()),
            Some(EventKind::QuorumLost) => {
                self.lines.push(format!("# {id} loses its quorum: tick, then"));
                self.lines.push(format!("timeout {id}"));
            }
            Some(EventKind::TransferLate) => self.lines.push(format!("timeout {id}")),
            Some(EventKind::Propose) => self.lines.push(format!("propose {id}")),
            Some(EventKind::Remove) => {
                self.lines.push(format!("remove {id} {peer} request=1"));
            }
            Some(EventKind::Crash | EventKind::CorruptEntries | EventKind::CorruptHeader) => {
                self.lines.push(format!("crash {id}"));
                if action.kind() != Some(EventKind::Crash) {
                    self.write_corrupt_disk(action);
                }
                self.lines.push(format!("restart {id}"));
                let catalog = &*self.catalog;
                self.flight.retain(|(to, held)| {
                    let from = held.map(|held| catalog.labels[held as usize].from);
                    *to != action.at() && from != Some(action.at())
                });
            }
            Some(EventKind::Read) => {
                self.lines.push(format!("# for {peer}, if {id} reads for others too"));
                self.lines.push(format!("read-log {id}"));
            }
            Some(EventKind::Reconnect) => {
                for (a, b) in [(id, peer), (peer, id)] {
                    self.lines.push(format!("link {a} {b} down"));
                    self.lines.push(format!("link {a} {b} up"));
                }
            }
        }
        self.record_sent(action);
    }

    /// Writes what remains on a member's disk after a crash has corrupted its last write.
    fn write_corrupt_disk(&mut self, action: EventCode) {
        let outcome = self.catalog.effect_of(self.stepper.world.members[action.at()], action);
        let member = self.catalog.members.get(self.catalog.outcomes[outcome as usize].next);
        let disk = &member.disk;
        let mut line = format!("disk {} term={}", member.id, disk.hard_state.term);
        if let Some(vote) = disk.hard_state.voted_for {
            line += &format!(" vote={vote}");
        }
        if let Some(lost) = disk.last_lost_id {
            line += &format!(" lost={lost}");
        }
        if !disk.log.is_empty() {
            let terms = Vec::from_iter(disk.log.iter().map(|entry| entry.meta.term.to_string()));
            line += &format!(" log=\"{}\" commit={}", terms.join(" "), disk.commit_hint);
        }
        self.lines.push(line);
    }

    /// Writes a campaign. In a script, members really request pre-votes, so this also injects a
    /// granted pre-vote.
    fn write_campaign(&mut self, at: usize) {
        let members = self.stepper.world.members.len();
        let (id, peer) = (at as u64 + 1, (at + 1) % members + 1);
        let member = self.catalog.members.get(self.stepper.world.members[at]);
        let term = member.term().next();
        self.lines.push(format!("timeout n{id}"));
        self.lines.push(format!("inject n{peer} n{id} pre-vote-response term={term}"));
        self.flight.extend((0..members).filter(|&to| to != at).map(|to| (to, None)));
    }

    /// Writes the delivery of a message to the script.
    fn write_delivery(&mut self, action: EventCode) {
        let Some((envelope, late)) = action.delivered_message() else { return };
        let sent = self.catalog.envelopes.get(envelope);
        let (from, to, message) = (sent.from, sent.to, &sent.message);
        if late {
            self.lines.push(format!("# {to} has not heard its leader for an election timeout"));
        }
        let place = to.0 as usize - 1;
        let mut bound = self.flight.iter().filter(|(receiver, _)| *receiver == place);
        match bound.position(|(_, held)| *held == Some(envelope)) {
            Some(nth) => self.lines.push(format!("deliver {to} nth={nth} copy")),
            None => self.lines.push("# a message from before the crash arrives".to_owned()),
        }
        self.lines.push(format!("# {from} → {to}  {message}"));
    }

    /// Records the messages that an event sends, so that later lines can refer to them.
    fn record_sent(&mut self, action: EventCode) {
        let at = match action.delivered_message() {
            Some((envelope, _)) => self.catalog.labels[envelope as usize].to,
            None => action.at(),
        };
        let member = self.stepper.world.members[at];
        let outcome = self.catalog.effect_of(member, action);
        let sent = &self.catalog.outcomes[outcome as usize].sent;
        let labels = &self.catalog.labels;
        self.flight.extend(sent.iter().map(|&sent| (labels[sent as usize].to, Some(sent))));
    }
}
