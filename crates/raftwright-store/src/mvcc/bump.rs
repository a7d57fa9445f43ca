//! The revision at which a restored map continues.
//!
//! Clients may have seen revisions that the backup lacks, and keep them in watches, caches and fencing
//! tokens. So the map continues far above them, without its history.

use super::MvccMap;

/// Smallest distance between the revision in a backup and the first one after its restore. It must exceed
/// the number of lost changes.
pub(super) const BUMP_MIN: u64 = 1_000_000_000;

/// First date that counts as an error of the clock, in microseconds since 1970: the year 2112. It leaves half
/// of the numbers below 2^53, which JavaScript and other readers of JSON represent exactly.
const DATE_END: u64 = 1 << 52;

impl MvccMap {
    /// Continues at a much higher revision, and compacts all earlier ones. The keys keep their revisions.
    pub(crate) fn bump_revision(&mut self, date_ms: u64) {
        self.history_bytes = 0;
        self.revision = bumped(self.revision, date_ms);
        // The new revision has no changes. Clients may watch from it, as from every revision in a header.
        self.oldest = self.revision - 1;
        self.released_through = self.oldest;
    }
}

/// Returns the revision that follows a restored one. It is at least [`BUMP_MIN`] higher, whatever the date is.
///
/// A backup may be restored twice, and knows nothing of its first restore. So the result also grows with the
/// date, faster than a cluster makes revisions. Usually it is the date in microseconds. If the backup is of a
/// cluster that was itself restored minutes ago, the minimum is above that, and grows at half the speed.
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
