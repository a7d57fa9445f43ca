//! Checks that all state machines apply the same commands in the same order.
//!
//! - State Machine Safety: "if a server has applied a log entry at a given index to its state
//!   machine, no other server will ever apply a different log entry for the same index" (paper,
//!   figure 3).
//! - Exactly-once semantics (thesis 6.3): a command takes effect at only one log index, and its
//!   client receives the response that was computed at that index.
//!
//! The first state machine that applies a command appends it to a shared list. All other state
//! machines are compared with that list.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_store::{COUNT, Command, PRINT, PUT_BACK_FORMAT, TIMER_FORMAT, TXN_FORMAT};

use super::map::MapModel;
use super::{CheckResult, NamedCheckResult};
use crate::host::observed_store::{AppliedCommand, CommandSummary, LEASES_ENDED};

/// Checks that all state machines apply the same commands in the same order, and each command once.
#[derive(Debug, Default)]
pub(super) struct AppliedCommandChecker {
    /// All commands that any state machine applied, in order.
    pub(super) commands: Vec<AppliedCommand>,
    /// Number of `commands` that append to the message log.
    texts: usize,
    /// Model of the key-value store after all `commands`.
    pub(super) map: MapModel,
    /// Term and index at which each command was applied.
    pub(super) places: BTreeMap<Bytes, LogId>,
    /// For each pipelined message, the one before it in its pipeline.
    pub(super) predecessors: BTreeMap<Bytes, Bytes>,
    /// Number of commands that each host's state machine has applied.
    machines: BTreeMap<usize, usize>,
}

/// Returns `true` if the workload issues this command only once, so that its bytes identify it.
///
/// The exceptions are `count` and `print`, which clients send many times, and `LEASES_ENDED`, a
/// placeholder that the simulator records when leases expire at an entry without a command.
/// Renewals and expiries have no session, so they may be applied repeatedly.
pub(super) fn is_sent_once(command: &Bytes) -> bool {
    let has_no_session = command.first() == Some(&TIMER_FORMAT)
        && !matches!(Command::decode(command), Ok(Command::GrantLease { .. }));
    !has_no_session && command != COUNT && command != PRINT && *command != LEASES_ENDED
}

/// Returns `true` if the command appends to the message log. All other commands start with a format
/// byte.
pub(super) fn is_text_message(command: &Bytes) -> bool {
    !command.first().is_some_and(|format| (TXN_FORMAT..=PUT_BACK_FORMAT).contains(format))
}

impl AppliedCommandChecker {
    /// Returns the contents of the message log, in the order in which they were applied.
    pub(super) fn messages(&self) -> impl Iterator<Item = &Bytes> {
        self.commands.iter().map(|seen| &seen.command).filter(|command| is_text_message(command))
    }

    /// Records that a server starts an empty state machine, which has applied no commands.
    pub(super) fn machine_started(&mut self, host: usize) {
        self.machines.insert(host, 0);
    }

    /// Checks that a state machine restored from a snapshot contains a prefix of the commands that
    /// were applied in the cluster. `trail` summarizes the commands in the snapshot.
    pub(super) fn check_restored_commands(
        &mut self,
        host: usize,
        trail: &[CommandSummary],
    ) -> CheckResult {
        self.machines.insert(host, trail.len());
        let known = self.commands.get(..trail.len()).unwrap_or_default();
        if !trail.iter().copied().eq(known.iter().map(CommandSummary::of)) {
            return Err(format!(
                "host {host} restored {} commands that are not a prefix of the applied commands",
                trail.len()
            ));
        }
        Ok(())
    }

    /// Checks the next command that a host applies. The command must match what other hosts applied
    /// at the same position, and must not have been applied before.
    pub(super) fn check_applied_command(
        &mut self,
        host: usize,
        seen: &AppliedCommand,
    ) -> NamedCheckResult {
        let safety = |what| Err(("state machine safety", what));
        let count = self.machines.entry(host).or_default();
        let known = self.commands.get(*count);
        *count += 1;
        if let Some(known) = known {
            if known != seen {
                return safety(format!(
                    "host {host} applied {seen:?}, but others applied {known:?}"
                ));
            }
            return Ok(());
        }

        // No other host has come this far, so the command extends the shared list.
        if *count != self.commands.len() + 1 {
            return safety(format!(
                "host {host} applied {seen:?}, but skipped commands that others applied"
            ));
        }
        if self.commands.last().is_some_and(|last| last.at.index >= seen.at.index) {
            return safety(format!("host {host} applied {seen:?} out of order"));
        }
        if self.commands.last().is_some_and(|last| last.time_ms > seen.time_ms) {
            let what = format!("{seen:?} has an earlier cluster time than the previous command");
            return Err(("cluster time", what));
        }
        if is_sent_once(&seen.command)
            && let Some(first) = self.places.insert(seen.command.clone(), seen.at)
        {
            let what =
                format!("{:?} was applied at {first} and again at {}", seen.command, seen.at);
            return Err(("exactly once", what));
        }
        if let Some(previous) = self.predecessors.get(&seen.command)
            && !self.places.contains_key(previous)
        {
            let what = format!("{seen:?} was applied before its predecessor {previous:?}");
            return Err(("pipeline order", what));
        }
        self.texts += usize::from(is_text_message(&seen.command));
        if seen.command == COUNT && seen.response != self.texts.to_string() {
            return safety(format!("{seen:?} should have returned the count {}", self.texts));
        }
        let checked = self.map.check_applied_command(seen).map_err(|what| ("transactions", what));
        self.commands.push(seen.clone());
        checked
    }

    /// Checks that an acknowledged command was applied at the log position that its client
    /// received, and with the same response.
    pub(super) fn check_acknowledged_command(
        &self,
        command: &Bytes,
        at: LogId,
        response: &Bytes,
    ) -> CheckResult {
        let found = self.commands.binary_search_by_key(&at.index, |seen| seen.at.index);
        match found.ok().and_then(|place| self.commands.get(place)) {
            Some(seen) if (seen.at, &seen.command, &seen.response) == (at, command, response) => {
                Ok(())
            }
            other => Err(format!(
                "{command:?} was acknowledged at {at}, but the command at that index is {other:?}"
            )),
        }
    }

    /// Checks that a state machine has applied every command up to its applied index.
    pub(super) fn check_all_applied(&self, host: usize, applied: Index) -> CheckResult {
        let expected = self.commands.partition_point(|seen| seen.at.index <= applied);
        let count = self.machines.get(&host).copied().unwrap_or_default();
        if count == expected {
            return Ok(());
        }
        Err(format!(
            "host {host} applied {count} commands up to index {applied}, expected {expected}"
        ))
    }

    /// Checks that every acknowledged command was applied at the log position that its client
    /// received.
    pub(super) fn check_nothing_lost(&self, acknowledged: &BTreeMap<Bytes, LogId>) -> CheckResult {
        for (command, at) in acknowledged {
            if is_sent_once(command) && self.places.get(command) != Some(at) {
                return Err(format!("{command:?} was acknowledged at {at}, but was lost"));
            }
        }
        Ok(())
    }
}
