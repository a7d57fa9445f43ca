//! `raft upgrade finish`: switches the cluster to the newest format version.

use raftwright_core::NodeId;
use raftwright_log::Kind;
use raftwright_protocol::format::FormatChange;
use raftwright_protocol::{Answer, Outcome, Reason};

use super::clients::QueuedRequest;
use super::entry_header::EntryHeader;
use super::{Origin, Replica};

impl Replica {
    /// Handles a client's request to switch the cluster to the newest format version. Every member,
    /// including learners, must understand it.
    pub(super) fn finish_upgrade(&mut self, origin: Origin) {
        let newest = self.machine.newest_format();
        if self.machine.format() >= newest {
            return self.ready.reply(origin, Answer::UpgradeFinished { format: newest });
        }
        if self.membership().pending_change.is_some() {
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::ChangeInProgress);
        }
        let behind: Vec<String> = self
            .membership()
            .members
            .iter()
            .filter(|(id, _)| **id != self.clients.id)
            .filter_map(|(id, member)| {
                Some(format!("{} {}", member.address, self.reason_against_upgrade(*id, newest)?))
            })
            .collect();
        if behind.is_empty() {
            self.audit(origin, format!("finish the upgrade to format version {newest}"));
            return self.queue_format_change(origin, &FormatChange::to(newest));
        }
        let what = format!(
            "the upgrade to format version {newest} needs every member: {}",
            behind.join(", ")
        );
        self.ready.refuse(origin, Outcome::NotApplied, Reason::Invalid(what));
    }

    /// Queues a log entry that changes the cluster's format version.
    fn queue_format_change(&mut self, origin: Origin, change: &FormatChange) {
        let (header, command) = (EntryHeader::new(None, &[]), change.encode().into());
        self.queue_request(QueuedRequest { origin, kind: Kind::FORMAT, header, command });
    }

    /// Returns the reason why a member cannot use a format version yet, or `None` if it can.
    fn reason_against_upgrade(&self, id: NodeId, newest: u32) -> Option<String> {
        match self.formats.get(&id).filter(|_| self.clients.linked.contains(&id)) {
            None => Some("is not connected".into()),
            Some(format) if *format < newest => {
                Some(format!("runs a program that understands only version {format}"))
            }
            Some(_) => None,
        }
    }

    /// Returns `true` if a member understands all format versions that this program does.
    pub(super) fn is_newest(&self, id: NodeId) -> bool {
        self.formats.get(&id).is_some_and(|format| *format >= self.machine.newest_format())
    }

    /// Returns the format version that a new cluster starts with: the newest one that all members
    /// are known to understand.
    pub(super) fn first_format(&self) -> u32 {
        let known = self.formats.values().copied();
        known.chain([self.machine.newest_format()]).min().unwrap_or_default()
    }
}
