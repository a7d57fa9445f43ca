//! The policy by which a leader compacts the history. Applying a command removes no history by itself, so members
//! may differ in their policy, and so may versions.

use std::collections::VecDeque;

use crate::mvcc::MvccMap;

/// Number of compactions per retention period.
const STEPS: u64 = 10;

/// A compaction by size frees a margin below the limit of the history: the limit divided by this number, so 5 %.
const MARGIN_DIVISOR: u64 = 20;

/// History that the leader keeps: the changes of some time, and the last revisions however old they are. The oldest
/// ones go earlier if they take too much room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// Cluster time for which a change is kept, in milliseconds.
    pub age_ms: u64,
    /// Number of revisions before the newest one that can be read.
    pub revisions: u64,
    /// Largest share of the history in the room that the present keys leave, in percent.
    pub room_percent: u8,
}

/// Cluster times at which the map had some revisions, the oldest first. They are in no snapshot: after a start, all
/// revisions in the snapshot count as new.
#[derive(Debug, Default)]
pub(crate) struct RevisionTimes(VecDeque<RevisionTime>);

#[derive(Debug)]
struct RevisionTime {
    time_ms: u64,
    revision: u64,
}

impl Retention {
    /// Keeps an hour, and 100,000 revisions.
    pub const DEFAULT: Self = Self { age_ms: 3_600_000, revisions: 100_000, room_percent: 50 };

    /// Keeps everything until a client compacts it, or the store is nearly full.
    pub const MANUAL: Self = Self::of_age(u64::MAX);

    /// Keeps the changes of this many milliseconds.
    #[must_use]
    pub const fn of_age(age_ms: u64) -> Self {
        Self { age_ms, revisions: 0, room_percent: 90 }
    }

    /// Keeps this many revisions, and ten seconds, so that a client can finish a list under any load.
    #[must_use]
    pub const fn of_revisions(revisions: u64) -> Self {
        Self { revisions, ..Self::of_age(10_000) }
    }

    /// Returns the bytes that the history may take of the room that the present keys leave.
    pub(crate) fn bytes_max(self, room: u64) -> u64 {
        u64::try_from(u128::from(room) * u128::from(self.room_percent) / 100).unwrap_or(room)
    }

    /// Returns the oldest revision to keep at the cluster time `now`. It moves in steps, so that few log entries
    /// are compactions.
    pub(crate) fn oldest_revision_to_keep(
        self,
        map: &MvccMap,
        times: &RevisionTimes,
        now: u64,
        bytes_max: u64,
    ) -> u64 {
        let by_count = map.revision.saturating_sub(self.revisions);
        let by_count = by_count - by_count % (self.revisions / STEPS).max(1);

        let expired = times.0.iter().take_while(|it| self.has_expired(it.time_ms, now));
        let by_age = expired.last().map_or(0, |it| it.revision);

        let by_size = if map.history_bytes > bytes_max {
            // The margin keeps the next put from causing another compaction.
            let target_bytes = bytes_max - bytes_max / MARGIN_DIVISOR;
            map.compaction_to_fit(target_bytes)
        } else {
            0
        };

        // The changes of a revision can be watched only if the one before it is kept.
        by_count.min(by_age).saturating_sub(1).max(by_size)
    }

    const fn has_expired(self, time: u64, now: u64) -> bool {
        now.saturating_sub(time) >= self.age_ms
    }
}

impl RevisionTimes {
    /// Records the revision of the map at a cluster time. Keeps the last one of each step of the policy.
    pub(crate) fn record(&mut self, retention: Retention, now: u64, revision: u64) {
        let step = (retention.age_ms / STEPS).max(1);
        let new = RevisionTime { time_ms: now, revision };
        match self.0.back_mut() {
            Some(last) if last.revision == revision => {}
            Some(last) if last.time_ms / step == now / step => *last = new,
            _ => self.0.push_back(new),
        }

        // The newest expired revision stays: it says how far the history may be compacted.
        while self.0.get(1).is_some_and(|next| retention.has_expired(next.time_ms, now)) {
            self.0.pop_front();
        }
    }
}
