//! Chooses the revision at which a store continues after it was restored from a backup.
//!
//! Clients may have seen revisions that are newer than the backup, and may still use them in
//! watches, caches and fencing tokens. Reusing those revisions for different changes would go
//! unnoticed. The restored store therefore jumps to a much higher revision and drops its history.
//!
//! For example, a backup ends at revision 7, and a client has seen revision 9. The backup is
//! restored 1,800,000,000 seconds after 1970, so the store continues at revision
//! 1,800,000,000,000,000. When the client resumes its watch after revision 9, it gets a "compacted"
//! error and has to list the keys again.

use super::MvccMap;

/// Minimum distance between the revision of a backup and the first revision after its restore. It
/// must exceed the number of revisions that were lost.
pub(super) const BUMP_MIN: u64 = 1_000_000_000;

/// Dates from this one on (microseconds since 1970, in the year 2112) are treated as a broken clock
/// and ignored.
///
/// JavaScript and other JSON readers represent integers exactly only up to 2^53. This limit leaves
/// half of that range for later revisions.
const DATE_END: u64 = 1 << 52;

impl MvccMap {
    /// Jumps to a much higher revision and compacts all earlier revisions. Existing keys keep their
    /// `create_revision` and `mod_revision`.
    pub(crate) fn bump_revision(&mut self, date_ms: u64) {
        self.history_bytes = 0;
        self.revision = bumped(self.revision, date_ms);
        // The new revision has no changes, but it is not marked as compacted, because clients may
        // start a watch at any revision that they see in a response header.
        self.oldest = self.revision - 1;
        self.released_through = self.oldest;
    }
}

/// Returns the revision at which to continue after restoring `revision`. The result is at least
/// [`BUMP_MIN`] higher, whatever the date.
///
/// The same backup may be restored twice, and it has no record of the first restore. To keep the
/// second restore above the revisions that were written after the first, the result grows with the
/// date, faster than a cluster can create revisions.
///
/// Usually the result is simply the date in microseconds. If the backup comes from a cluster that
/// was itself restored only minutes ago, the date is not far enough above `revision`. The second
/// term then applies, which grows at half the speed of the date.
fn bumped(revision: u64, date_ms: u64) -> u64 {
    let date = date_ms.checked_mul(1000).filter(|date| *date < DATE_END).unwrap_or(0);
    date.max(revision + BUMP_MIN + date.saturating_sub(revision) / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A day in 2027.
    const TODAY: u64 = 1_800_000_000_000;

    #[test]
    fn any_clock_gives_a_much_higher_revision_that_json_can_hold() {
        let end = DATE_END / 1000;
        for date_ms in [0, 1, TODAY, end, end + 1, u64::MAX / 1000, u64::MAX] {
            for revision in [1, BUMP_MIN, TODAY * 1000, DATE_END] {
                let allowed = revision + BUMP_MIN..1 << 53;
                assert!(allowed.contains(&bumped(revision, date_ms)), "{revision} at {date_ms}");
            }
        }
        assert_eq!(bumped(7, TODAY), TODAY * 1000);
        assert_eq!(bumped(7, u64::MAX), 7 + BUMP_MIN);
    }

    #[test]
    fn a_second_restore_of_a_backup_is_above_all_writes_after_the_first() {
        let writes_per_second = 400_000;
        for revision in [7, bumped(7, TODAY)] {
            for date_ms in (TODAY..TODAY + 3_600_000).step_by(1000) {
                let seen = bumped(revision, date_ms) + writes_per_second;
                assert!(bumped(revision, date_ms + 1000) > seen, "{revision} at {date_ms}");
            }
        }
    }
}
