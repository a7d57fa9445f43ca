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
//! 4. If a write needed the space of the history, the leader would compact further, regardless of
//!    the first two rules.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use crate::{Command, Store};

/// Number of compactions per retention period.
const STEPS: u64 = 10;

/// A compaction for a write frees 5% (1/20) of the history more than the write needs.
const MARGIN_DIVISOR: u64 = 20;

const HOUR_MS: u64 = 3_600_000;

/// Specifies how much history the leader keeps.
///
/// A change is kept if it is younger than `age_ms`, or if it belongs to the last `revisions`
/// revisions. The oldest changes are compacted earlier only if a write needs their space.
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
    pub const DEFAULT: Self = Self { revisions: 100_000, ..Self::of_age(HOUR_MS) };

    /// Keeps all history until a client compacts it or a write needs its space.
    pub const MANUAL: Self = Self::of_age(u64::MAX);

    /// Keeps the changes of the last `age_ms` milliseconds.
    #[must_use]
    pub const fn of_age(age_ms: u64) -> Self {
        Self { age_ms, revisions: 0, is_cumulative: false }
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
        let needed = self.shortage().map_or(0, |(bytes_max, _)| {
            map.compaction_to_fit(bytes_max).max(map.base() + 1).min(map.revision)
        });
        let through = kept.max(needed);
        (through > map.oldest + 1 || needed > map.base()).then_some(Command::Compact(through))
    }

    /// If a write waits for the space of the history, returns the size to which the history must shrink,
    /// and the reason.
    fn shortage(&self) -> Option<(u64, &'static str)> {
        if self.map.is_space_wanted() {
            return Some((self.map.history_bytes / 2, "the disk is nearly full"));
        }
        let awaited = Some(self.awaited_bytes.load(Ordering::Relaxed)).filter(|it| *it > 0)?;
        let room = self.history_room().saturating_sub(awaited);
        // Without the margin, the next put would need another compaction.
        let bytes_max = room - room / MARGIN_DIVISOR;
        (self.map.history_bytes > room).then_some((bytes_max, "the quota is used up"))
    }

    /// Explains a compaction at `revision` that comes earlier than the retention policy wants.
    pub(crate) fn early_compaction_warning(&self, revision: u64) -> Option<String> {
        let (_, reason) = self.shortage()?;
        Some(format!(
            "compacting the history early, at revision {revision} of {}, because a write needs its \
             space: {reason}, and the history takes {} bytes",
            self.map.revision, self.map.history_bytes
        ))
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
