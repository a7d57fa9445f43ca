//! Checks that revisions are not used again after `raft member accept-loss`.
//!
//! Clients may have seen the revisions of the entries that a member gives up. If that member becomes the
//! leader without having received any entry since, its first entry must raise the revision.

use raftwright_core::Raft;
use raftwright_log::{Entry, Kind};
use raftwright_protocol::format::has_format_5;
use raftwright_replica::replica::Replica;

use super::Checkers;

impl Checkers {
    /// Records that a member is asked to give up its lost entries.
    pub(crate) fn loss_accepted(&mut self, replica: &Replica) {
        let raft = replica.raft();
        if has_format_5(replica.summary().format()) {
            self.accepted_losses.entry(raft.id()).or_insert_with(|| raft.last_log_id());
        }
    }

    /// Checks an entry that a member submits to its log.
    pub(super) fn check_bump(&mut self, entry: &Entry, raft: &Raft) {
        let id = raft.id();
        let Some(last) = self.accepted_losses.remove(&id) else { return };
        let is_own_first =
            raft.is_leader() && entry.term == raft.term() && entry.index == last.index.next();
        if is_own_first && entry.term > last.term && entry.kind != Kind::BUMP {
            self.fail(
                "revisions skipped",
                format!("{id} leads after an accepted loss, but bumps no revision"),
            );
        }
    }
}
