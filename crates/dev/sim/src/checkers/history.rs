//! Checks that clients can rely on the results of their writes.
//!
//! - An acknowledged write stays at the log position that was reported to its client.
//! - A write that starts after another write was acknowledged has a higher log index. For a log
//!   that returns the index of each write, this is linearizability.
//! - A write that is reported as *certainly not applied* is never applied, not even later.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_protocol::Outcome;
use raftwright_store::{COUNT, PRINT};

use super::CheckResult;
use crate::host::observed_store::AppliedCommand;

/// Checks that the results of writes are consistent with each other and with the log.
#[derive(Debug, Default)]
pub(super) struct AnswerChecker {
    pub(super) acknowledged: BTreeMap<Bytes, LogId>,
    /// Indexes of all acknowledged writes.
    pub(super) places: BTreeSet<Index>,
    /// Commands that were reported as certainly not applied.
    rejected: BTreeSet<Bytes>,
    /// The highest log index that any client has seen in a response.
    pub(super) newest: Index,
}

impl AnswerChecker {
    /// Records that a client has seen the state at this log index.
    pub(super) fn index_reported(&mut self, at: Index) {
        self.newest = self.newest.max(at);
    }

    /// Checks that an acknowledged write has a unique log index, and that the index is higher than
    /// `after`, the highest index that any client had seen when the write started.
    pub(super) fn check_acknowledged_write(
        &mut self,
        after: Index,
        command: &Bytes,
        at: LogId,
    ) -> CheckResult {
        if at.index <= after {
            return Err(format!(
                "{command:?} started after a client saw index {after}, but was applied at {at}"
            ));
        }
        if !self.places.insert(at.index) {
            return Err(format!("both {command:?} and another write were acknowledged at {at}"));
        }
        self.newest = self.newest.max(at.index);
        self.acknowledged.insert(command.clone(), at);
        Ok(())
    }

    /// Checks that a failed write has not been applied, unless its outcome is unknown. `applied` is
    /// the log position at which the command was applied, if any.
    pub(super) fn check_failed_write(
        &mut self,
        command: &Bytes,
        outcome: Outcome,
        applied: Option<LogId>,
    ) -> CheckResult {
        if outcome == Outcome::Unknown || command == COUNT || command == PRINT {
            return Ok(());
        }
        self.rejected.insert(command.clone());
        match applied {
            Some(at) => {
                Err(format!("{command:?} was applied at {at}, but its client was told: {outcome}"))
            }
            None => Ok(()),
        }
    }

    /// Checks that an applied command was not reported to its client as certainly not applied.
    pub(super) fn check_applied_command(&self, seen: &AppliedCommand) -> CheckResult {
        if self.rejected.contains(&seen.command) {
            return Err(format!("{seen:?} was applied after it was reported as not applied"));
        }
        Ok(())
    }
}
