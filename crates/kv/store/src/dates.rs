//! Finds the revision that was the newest at some time, or finds that nobody can tell.
//!
//! Each revision has the date of its leader's clock. If the dates fall by ten minutes, either the earlier or
//! the later clock was wrong by at least that much. The wrong dates end on both sides at the first gap of
//! ten minutes, because the right clock must have taken over with such a jump.
//!
//! ```text
//! dates      09:00   09:40   09:51   09:52   09:43   09:44   10:20
//! in doubt                   |---------------------------|
//! ```
//!
//! A time is refused if the last revision before it or the first one after it is in doubt.

/// Dates may fall by this many milliseconds without putting others in doubt. The clocks of healthy machines
/// differ by less.
const TOLERANCE_MS: u64 = 5000;

/// The result of a search by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// This revision was the newest at that time.
    Revision(u64),
    /// All revisions that have a date are later.
    TooEarly {
        /// The revision before the first one that has a date.
        undated: u64,
    },
    /// The dates near that time run backward.
    Uncertain {
        /// A revision whose date is earlier than that of its predecessor, or in the future.
        revision: u64,
        /// By how many milliseconds.
        by_ms: u64,
    },
}

/// A revision at which the dates fall, and by how many milliseconds.
type Fall = (u64, u64);

/// A search by time. It is given all dates in revision order.
#[derive(Debug, Default)]
pub(crate) struct DateSearch {
    wanted_ms: u64,
    now_ms: u64,
    /// The last revision so far, and its date.
    last: Option<(u64, u64)>,
    /// The last revision so far whose date is not later than the wanted one.
    found: Option<u64>,
    /// The largest fall that no gap has ended yet, or that leads back across the wanted date.
    open_fall: Option<Fall>,
    crossing: Option<Fall>,
    /// The largest gap between the revisions after `found`.
    gap_ms: u64,
    doubt: Option<Fall>,
}

impl DateSearch {
    /// Starts a search for `wanted_ms`, by a client whose clock says `now_ms`.
    pub(crate) fn new(wanted_ms: u64, now_ms: u64) -> Self {
        Self { wanted_ms, now_ms, ..Self::default() }
    }

    pub(crate) fn add(&mut self, revision: u64, date_ms: u64) {
        if let Some((last, last_ms)) = self.last.replace((revision, date_ms)) {
            let (gap_ms, by_ms) =
                (date_ms.saturating_sub(last_ms), last_ms.saturating_sub(date_ms));
            self.open_fall.take_if(|(_, by_ms)| gap_ms >= *by_ms - TOLERANCE_MS);
            if self.found != Some(last) {
                self.gap_ms = self.gap_ms.max(gap_ms);
            }
            self.note_fall((last + 1, by_ms));
            // A date in the future is known to be the wrong one.
            if last_ms <= self.now_ms.saturating_add(TOLERANCE_MS) {
                if by_ms > self.open_fall.map_or(TOLERANCE_MS, |(_, by_ms)| by_ms) {
                    self.open_fall = Some((last + 1, by_ms));
                }
                if date_ms <= self.wanted_ms && self.wanted_ms < last_ms {
                    self.crossing = Some((last + 1, by_ms));
                }
            }
        }
        if date_ms <= self.wanted_ms {
            (self.found, self.gap_ms) = (Some(revision), 0);
            self.doubt = self.crossing.or(self.open_fall);
        }
    }

    /// Puts the result so far in doubt if the dates before a fall may begin right after it.
    fn note_fall(&mut self, fall @ (_, by_ms): Fall) {
        if by_ms > self.gap_ms.saturating_add(TOLERANCE_MS) {
            self.doubt.get_or_insert(fall);
        }
    }

    /// `undated` is the revision before the first one that has a date.
    pub(crate) fn finish(mut self, undated: u64) -> Moment {
        // The present is one more date, which reveals a leader whose clock is still ahead.
        if let Some((last, last_ms)) = self.last {
            self.note_fall((last, last_ms.saturating_sub(self.now_ms)));
        }
        match (self.found, self.doubt) {
            (_, Some((revision, by_ms))) => Moment::Uncertain { revision, by_ms },
            (Some(revision), None) => Moment::Revision(revision),
            (None, None) => Moment::TooEarly { undated },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches revisions 1, 2 and so on with these dates, at the time `now`. All times are in seconds.
    fn search(dates: &[u64], wanted: u64, now: u64) -> Option<u64> {
        let mut search = DateSearch::new(wanted * 1000, now * 1000);
        (1..).zip(dates).for_each(|(revision, date)| search.add(revision, date * 1000));
        match search.finish(0) {
            Moment::Revision(revision) => Some(revision),
            Moment::TooEarly { undated } => Some(undated),
            Moment::Uncertain { .. } => None,
        }
    }

    #[test]
    fn dates_in_order_give_the_last_revision_up_to_a_time() {
        let at = |wanted| search(&[10, 20, 20, 900], wanted, 1000);
        assert_eq!([9, 10, 20, 899, 950].map(at), [0, 1, 3, 3, 4].map(Some));
    }

    #[test]
    fn a_time_under_a_leader_with_a_wrong_clock_is_refused() {
        // Revisions 3 and 4 were really created at 1003 and 1006.
        for now in [1010, 5000] {
            assert_eq!(search(&[100, 1000, 1603, 1606, 1007], 1005, now), None);
            assert_eq!(search(&[100, 1000, 403, 406, 1007], 1005, now), None);
        }
        assert_eq!(search(&[100, 1000, 1603, 1606], 1005, 1010), None);
    }

    #[test]
    fn a_time_that_is_far_from_the_wrong_dates_is_found() {
        let at =
            |wanted| search(&[100, 200, 1000, 1603, 1606, 1007, 1008, 2000, 2100], wanted, 5000);
        assert_eq!([150, 500, 1007, 1500, 2050].map(at), [Some(1), Some(2), None, None, Some(8)]);
        assert_eq!(search(&[100, 90_000, 110, 120], 115, 200), Some(3));
    }

    #[test]
    fn a_small_fall_matters_only_between_its_dates() {
        let at = |wanted| search(&[10, 22, 20, 23], wanted, 30);
        assert_eq!([15, 21, 22].map(at), [Some(1), None, Some(3)]);
    }
}
