//! State Machine Safety: "if a server has applied a log entry at a given index to its state
//! machine, no other server will ever apply a different log entry for the same index" (paper,
//! figure 3). Also exactly once (thesis 6.3): every command takes effect at one place only, and its
//! client gets the answer from that place.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_store::{COUNT, LEASE_FORMAT, PRINT, TXN_FORMAT};

use super::map::MapModel;
use super::{CheckResult, NamedCheckResult};
use crate::host::observed_store::{AppliedCommand, CommandSummary, LEASES_ENDED};

/// Checks that all state machines apply the same commands in the same order, and each command once.
#[derive(Debug, Default)]
pub(super) struct AppliedCommandChecker {
    /// All commands that any state machine applied, in order.
    pub(super) commands: Vec<AppliedCommand>,
    /// Number of messages among them.
    texts: usize,
    /// Map that results from the transactions among them.
    pub(super) map: MapModel,
    /// Term and index at which each command was applied.
    pub(super) places: BTreeMap<Bytes, LogId>,
    /// Number of commands that each state machine has applied.
    machines: BTreeMap<usize, usize>,
}

/// Returns `true` if only one client ever sends this command, and only once. The commands `count`
/// and `print` are sent many times, and leases end without a command.
pub(super) fn is_sent_once(command: &Bytes) -> bool {
    command != COUNT && command != PRINT && *command != LEASES_ENDED
}

/// Returns `true` for a message of the text log. Any other command begins with its format byte.
pub(super) fn is_text_message(command: &Bytes) -> bool {
    !command.first().is_some_and(|format| (TXN_FORMAT..=LEASE_FORMAT).contains(format))
}

impl AppliedCommandChecker {
    /// Returns the messages of the text log, in the order in which the state machines applied them.
    pub(super) fn messages(&self) -> impl Iterator<Item = &Bytes> {
        self.commands.iter().map(|seen| &seen.command).filter(|command| is_text_message(command))
    }

    /// Records that a server starts an empty state machine, which has applied no commands.
    pub(super) fn machine_started(&mut self, host: usize) {
        self.machines.insert(host, 0);
    }

    /// Checks that a state machine that was restored from a snapshot contains the commands that the
    /// others applied.
    pub(super) fn check_restored_commands(
        &mut self,
        host: usize,
        trail: &[CommandSummary],
    ) -> CheckResult {
        self.machines.insert(host, trail.len());
        let known = self.commands.get(..trail.len()).unwrap_or_default();
        if !trail.iter().copied().eq(known.iter().map(CommandSummary::of)) {
            return Err(format!("host {host} goes on from commands that nobody applied so"));
        }
        Ok(())
    }

    /// Checks a command that a state machine applies: the others applied the same one next, and no
    /// command is applied twice.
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
                return safety(format!("host {host} applies {seen:?}, others applied {known:?}"));
            }
            return Ok(());
        }
        if *count != self.commands.len() + 1 {
            return safety(format!(
                "host {host} applies {seen:?} and has not applied what others had"
            ));
        }
        if self.commands.last().is_some_and(|last| last.at.index >= seen.at.index) {
            return safety(format!("host {host} applies {seen:?} out of order"));
        }
        if self.commands.last().is_some_and(|last| last.time_ms > seen.time_ms) {
            return Err(("cluster time", format!("{seen:?} is earlier than the command before")));
        }
        if is_sent_once(&seen.command)
            && let Some(first) = self.places.insert(seen.command.clone(), seen.at)
        {
            let what = format!("{:?} was applied at {first} and again {}", seen.command, seen.at);
            return Err(("exactly once", what));
        }
        self.texts += usize::from(is_text_message(&seen.command));
        if seen.command == COUNT && seen.response != self.texts.to_string() {
            return safety(format!("{seen:?} is message number {}", self.texts));
        }
        let checked = self.map.check_applied_command(seen).map_err(|what| ("transactions", what));
        self.commands.push(seen.clone());
        checked
    }

    /// Checks that an acknowledged command was applied at the index that its client was told, with
    /// the same response.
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
            other => Err(format!("{command:?} was acknowledged at {at}, where {other:?} is")),
        }
    }

    /// Checks that a state machine has applied every command up to its applied index.
    pub(super) fn check_all_applied(&self, host: usize, applied: Index) -> CheckResult {
        let due = self.commands.partition_point(|seen| seen.at.index <= applied);
        let count = self.machines.get(&host).copied().unwrap_or_default();
        if count == due {
            return Ok(());
        }
        Err(format!("host {host} applied {count} commands up to {applied} instead of {due}"))
    }

    /// Checks that every acknowledged command was applied at the index that its client was told.
    pub(super) fn check_nothing_lost(&self, acknowledged: &BTreeMap<Bytes, LogId>) -> CheckResult {
        for (command, at) in acknowledged {
            if is_sent_once(command) && self.places.get(command) != Some(at) {
                return Err(format!("{command:?} was acknowledged at {at} and is lost"));
            }
        }
        Ok(())
    }
}
