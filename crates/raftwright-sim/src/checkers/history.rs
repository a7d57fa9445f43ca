//! Checks the conclusions that clients may draw from answers. An acknowledged write keeps its
//! place. A write that was called after another was acknowledged comes after it (linearizability,
//! for a log whose answers are places). A write that is *certainly not applied* is not applied,
//! then or later.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_protocol::Outcome;
use raftwright_store::{COUNT, PRINT};

use super::CheckResult;
use crate::host::observed_store::AppliedCommand;

/// Checks that the answers to clients about their writes do not contradict each other or the log.
#[derive(Debug, Default)]
pub(super) struct AnswerChecker {
    pub(super) acknowledged: BTreeMap<Bytes, LogId>,
    /// Indexes of all acknowledged writes.
    pub(super) places: BTreeSet<Index>,
    refused: BTreeSet<Bytes>,
    /// Highest log index that any client was told.
    pub(super) newest: Index,
}

impl AnswerChecker {
    /// Records that a client was told the state after this log entry.
    pub(super) fn index_reported(&mut self, at: Index) {
        self.newest = self.newest.max(at);
    }

    /// Checks that an acknowledged write has an index of its own, after all entries that clients
    /// knew when it began.
    pub(super) fn check_acknowledged_write(
        &mut self,
        after: Index,
        command: &Bytes,
        at: LogId,
    ) -> CheckResult {
        if at.index <= after {
            return Err(format!("{command:?} was asked for after {after} and stands at {at}"));
        }
        if !self.places.insert(at.index) {
            return Err(format!("{at} was given to {command:?} and to another"));
        }
        self.newest = self.newest.max(at.index);
        self.acknowledged.insert(command.clone(), at);
        Ok(())
    }

    /// Checks a write that failed: if its client was told that it is certainly not applied, it must
    /// not have been applied.
    pub(super) fn check_failed_write(
        &mut self,
        command: &Bytes,
        outcome: Outcome,
        applied: Option<LogId>,
    ) -> CheckResult {
        if outcome == Outcome::Unknown || command == COUNT || command == PRINT {
            return Ok(());
        }
        self.refused.insert(command.clone());
        match applied {
            Some(at) => Err(format!("{command:?} is at {at} and was refused: {outcome}")),
            None => Ok(()),
        }
    }

    /// Checks that no client was told that this applied command is certainly not applied.
    pub(super) fn check_applied_command(&self, seen: &AppliedCommand) -> CheckResult {
        if self.refused.contains(&seen.command) {
            return Err(format!("{seen:?} was refused as certainly not applied"));
        }
        Ok(())
    }
}
