//! Raises the revision of a store that was restored from a backup.
//!
//! Clients may have seen revisions that are newer than the backup, and may still use them in
//! watches, caches and fencing tokens. Reusing those revisions for different changes would go
//! unnoticed. The restored store therefore jumps to a much higher revision and drops its history.
//!
//! For example, a backup ends at revision 7, and a client has seen revision 9. After a bump by
//! 1000, the store continues at revision 1007. When the client resumes its watch after revision 9,
//! it gets a "compacted" error and has to list the keys again.

use super::MvccMap;
use super::restore::REVISION_MAX;

impl MvccMap {
    /// Adds `amount` to the revision and compacts all earlier revisions. Existing keys keep their
    /// `create_revision` and `mod_revision`.
    pub(crate) fn bump_revision(&mut self, amount: u64) {
        self.history_bytes = 0;
        // An absurd amount must not lead to snapshots that cannot be read.
        self.revision += amount.min(REVISION_MAX.saturating_sub(self.revision) / 2);
        // The new revision has no changes, but it is not marked as compacted, because clients may
        // start a watch at any revision that they see in a response header.
        self.oldest = (self.revision - 1).max(1);
        self.released_through = self.base();
    }
}
