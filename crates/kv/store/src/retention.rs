//! The retention policy, which determines when the leader compacts the key-value store's history,
//! and up to which revision.
//!
//! The leader proposes each compaction as an explicit command, and no other command removes
//! history. Members and versions can therefore have different policies without diverging.
//!
//! # Example
//!
//! With [`Retention::DEFAULT`], the store is at revision 250,000, and was at revision 200,000 an
//! hour ago.
//!
//! 1. The last 100,000 revisions must be kept, which allows a compaction up to revision 150,000.
//! 2. The last hour must be kept, which allows a compaction up to revision 200,000.
//! 3. Both rules must hold, so the lower revision wins. The leader compacts at revision 150,000.
//! 4. If the history exceeded its size limit, the leader would compact as far as needed to meet
//!    that limit, regardless of the first two rules.

use std::collections::VecDeque;

use crate::{Command, Store};

/// Number of compactions per retention period.
const STEPS: u64 = 10;

/// A compaction by size shrinks the history to 5% (1/20) below its limit.
const MARGIN_DIVISOR: u64 = 20;

const HOUR_MS: u64 = 3_600_000;

/// Specifies how much history the leader keeps.
///
/// A change is kept if it is younger than `age_ms`, or if it belongs to the last `revisions`
/// revisions. If the history exceeds its size limit, the oldest changes are compacted earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// How long a change is kept, in milliseconds of cluster time (the clock that leaders record in
    /// log entries).
    pub age_ms: u64,
    /// Number of revisions before the current revision that remain readable, regardless of their
    /// age.
    pub revisions: u64,
    /// Whether `revisions` counts back from the revision of `age_ms` ago, instead of the current
    /// revision. The two limits then add up.
    pub is_cumulative: bool,
    /// Size limit of the history, as a percentage of the quota that the current keys leave free.
    pub room_percent: u8,
}

/// A sample of revisions with the cluster time of each, oldest first.
///
/// The sample is not saved in snapshots. After a restart, all revisions in the snapshot are treated
/// as new.
#[derive(Debug, Default)]
pub(crate) struct RevisionTimes(VecDeque<RevisionTime>);

#[derive(Debug)]
struct RevisionTime {
    time_ms: u64,
    revision: u64,
}

impl Retention {
    /// Keeps at least one hour and at least 100,000 revisions.
    pub const DEFAULT: Self =
        Self { revisions: 100_000, room_percent: 50, ..Self::of_age(HOUR_MS) };

    /// Keeps all history until a client compacts it or the store is nearly full.
    pub const MANUAL: Self = Self::of_age(u64::MAX);

    /// Keeps the changes of the last `age_ms` milliseconds.
    #[must_use]
    pub const fn of_age(age_ms: u64) -> Self {
        Self { age_ms, revisions: 0, is_cumulative: false, room_percent: 90 }
    }

    /// Keeps this many revisions. Also keeps the last 10 seconds, so that a client can finish a
    /// paginated list however high the write rate is.
    #[must_use]
    pub const fn of_revisions(revisions: u64) -> Self {
        Self { revisions, ..Self::of_age(10_000) }
    }

    /// Keeps as much as etcd's periodic mode does just before a compaction. etcd compacts only once
    /// per period, or hourly if the period is longer, and its clients rely on the extra history.
    #[must_use]
    pub fn of_etcd_period(period_ms: u64) -> Self {
        Self::of_age(period_ms.saturating_add(period_ms.min(HOUR_MS)))
    }

    /// Keeps as much as etcd's revision mode does just before a compaction. etcd compacts only
    /// every five minutes.
    #[must_use]
    pub const fn of_etcd_revisions(revisions: u64) -> Self {
        Self { revisions, is_cumulative: true, ..Self::of_age(300_000) }
    }

    /// Returns the size limit of the history in bytes, given the `room` that the current keys leave
    /// free.
    pub(crate) fn bytes_max(self, room: u64) -> u64 {
        u64::try_from(u128::from(room) * u128::from(self.room_percent) / 100).unwrap_or(room)
    }

    /// Returns the oldest revision to keep at the cluster time `now`, when the store is at the
    /// revision `newest`. The result advances in steps, so that compactions make up only a few of the
    /// log entries.
    fn oldest_revision_to_keep(self, newest: u64, times: &RevisionTimes, now: u64) -> u64 {
        let expired = times.0.iter().take_while(|it| self.has_expired(it.time_ms, now));
        let by_age = expired.last().map_or(0, |it| it.revision);

        let newest = if self.is_cumulative { by_age } else { newest };
        let by_count = newest.saturating_sub(self.revisions);
        let by_count = by_count - by_count % (self.revisions / STEPS).max(1);
        by_count.min(by_age)
    }

    const fn has_expired(self, time: u64, now: u64) -> bool {
        now.saturating_sub(time) >= self.age_ms
    }
}

impl Store {
    /// Returns the compaction that the retention policy wants at the cluster time `now`, if any.
    pub(crate) fn due_compaction(&self, now: u64) -> Option<Command> {
        let map = &self.map;
        let kept =
            self.limits.history.oldest_revision_to_keep(map.revision, &self.revision_times, now);

        let bytes_max = self.history_bytes_max();
        if map.history_bytes > bytes_max {
            // Without the margin, the next put would trigger another compaction.
            let mut through = map.compaction_to_fit(bytes_max - bytes_max / MARGIN_DIVISOR);
            // etcd's runbook for a full store deletes keys and then compacts at the newest revision,
            // which would fail if the leader had got there first.
            if map.history_bytes <= self.history_room() {
                through = through.min(map.revision.saturating_sub(2));
            }
            if through > map.base() && through >= kept {
                return Some(Command::Compact(through));
            }
        }
        (kept > map.oldest + 1).then_some(Command::Compact(kept))
    }
}

impl RevisionTimes {
    /// Records that the store was at `revision` at the cluster time `now`. Only the last sample in
    /// each tenth of the retention period is kept.
    pub(crate) fn record(&mut self, retention: Retention, now: u64, revision: u64) {
        let step = (retention.age_ms / STEPS).max(1);
        let new = RevisionTime { time_ms: now, revision };
        match self.0.back_mut() {
            Some(last) if last.revision == revision => {}
            Some(last) if last.time_ms / step == now / step => *last = new,
            _ => self.0.push_back(new),
        }

        // Keep the newest expired sample, because it determines how far the history may be
        // compacted.
        while self.0.get(1).is_some_and(|next| retention.has_expired(next.time_ms, now)) {
            self.0.pop_front();
        }
    }
}
