//! The entries that a leader appends on its own initiative: the first entry of its term, a command
//! from the state machine, member data and changes of the backup.
//!
//! The leader derives such an entry from its applied state. It therefore proposes one only after the
//! previous one is applied, which may already contain the same change.

use raftwright_core::{EntryKind, EntryMeta, Index, LogId, Time};
use raftwright_log::Kind;
use raftwright_protocol::format::FormatChange;
use raftwright_protocol::previous_release::{is_too_old, oldest_written};
use raftwright_protocol::wire::encode_membership;

use crate::replica::write::proposals::QueuedRequest;
use crate::replica::{Origin, Replica, Summary};

/// The positions of this member's own entries in its most recent term as leader.
#[derive(Debug, Default)]
pub(crate) struct OwnEntries {
    first: Index,
    last: Index,
    /// Whether the last command that the state machine wanted to propose could not be encoded.
    is_command_failing: bool,
}

impl OwnEntries {
    /// Returns `true` if `machine` has applied all of them, so that the next one may be proposed.
    pub(crate) fn are_applied(&self, machine: &Summary) -> bool {
        machine.applied() >= self.last
    }
}

impl Replica {
    /// Returns `true` if this member has applied the first entry of its most recent term as leader.
    /// It then knows all sessions and users that earlier leaders committed.
    pub(crate) fn is_current(&self) -> bool {
        self.machine.applied() >= self.own_entries.first
    }

    /// Proposes an entry that consists only of `payload`, together with the current batch.
    pub(crate) fn propose_own_entry(&mut self, now: Time, kind: Kind, payload: Vec<u8>) {
        assert!(
            self.own_entries.are_applied(&self.machine),
            "the previous entry is not applied yet"
        );
        self.proposals.queue(QueuedRequest::without_header(Origin::NOBODY, kind, payload), 0);
        self.propose_queued_requests(now);
        self.own_entries.last = self.raft.last_log_id().index;
    }

    /// Proposes the command that the state machine itself wants to run, if any, such as a history
    /// compaction.
    ///
    /// The state machine is asked only after it has applied all entries from earlier terms and the
    /// leader's previous proposal.
    pub(crate) fn propose_own_command(&mut self, now: Time) {
        let Some(machine) = self.idle_machine() else { return };
        if !self.own_entries.are_applied(machine) || !self.accepts_writes() {
            return;
        }
        let time = self.arrival_time().min(self.renewals.first_arrival().unwrap_or(u64::MAX));
        let (term, version) = (self.raft.term(), machine.commands_version());
        let (command, warning) = match machine.apply.leader_proposal(term, time, version) {
            Ok(Some(proposal)) => proposal,
            Ok(None) => return,
            Err(error) => {
                // This runs in every step, so log only the first of consecutive failures.
                if !std::mem::replace(&mut self.own_entries.is_command_failing, true) {
                    self.ready.warning =
                        Some(format!("cannot propose the state machine's own command: {error}"));
                }
                return;
            }
        };
        self.own_entries.is_command_failing = false;
        self.ready.warning = warning.or(self.ready.warning.take());

        self.queue_command(Origin::NOBODY, None, command);
        self.propose_queued_requests(now);
        self.own_entries.last = self.raft.last_log_id().index;
    }

    /// Appends an entry created by the Raft core, either a configuration or a no-op, to the log
    /// buffer.
    pub(crate) fn append_core_entry(&mut self, at: LogId, entry: &EntryMeta) {
        self.log.buffer.truncate_from(at.index);
        let index = match &entry.kind {
            EntryKind::Membership(membership) => {
                let payload = encode_membership(membership);
                self.log.buffer.append(at.term, Kind::MEMBERSHIP, &[&payload])
            }
            EntryKind::Noop | EntryKind::Command => self.append_first_entry_of_term(at),
        };
        assert_eq!(index, at.index, "the log buffer and the core disagree on the index");
    }

    /// Appends the first entry of this member's term as leader, and returns its index.
    fn append_first_entry_of_term(&mut self, at: LogId) -> Index {
        self.own_entries.first = at.index;
        self.own_entries.last = at.index;
        match self.bump_entry(at.term) {
            // The whole log was lost, and its first entry has another task.
            Some((kind, payload)) if at.index == Index(1) => {
                self.proposals
                    .queue(QueuedRequest::without_header(Origin::NOBODY, kind, payload), 0);
            }
            Some((kind, payload)) => return self.log.buffer.append(at.term, kind, &[&payload]),
            None => {}
        }

        let format = self.machine.format();
        let payload = if at.index == Index(1) {
            // The very first entry of a cluster records its initial format version.
            FormatChange::to(self.peers.first_format(self.machine.newest_format)).encode()
        } else if is_too_old(format) {
            // The cluster has skipped a release. An older binary must stop here, because it cannot
            // read the entries that follow.
            FormatChange::to(oldest_written(format)).encode()
        } else {
            Vec::new()
        };
        self.log.buffer.append(at.term, Kind::NOOP, &[&payload])
    }
}
