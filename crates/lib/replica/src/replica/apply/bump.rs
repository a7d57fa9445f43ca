//! The revision bump, which keeps a cluster from using a revision for a second write.
//!
//! Clients may have seen revisions that a restored cluster lacks (see [`crate::storage::recovery`]), or
//! that `raft member accept-loss` has given up. The first entry of the next leader therefore raises the
//! revision.
//!
//! A second restore of the same backup must also get past the revisions of the first, of which it knows
//! nothing. By default, the amount therefore grows with the age of the backup. The members are restored
//! at different times, so only the leader reads its clock, and it puts the amount into the entry.
//!
//! ```text
//! 12:00:00  a backup is taken at revision 500
//! 12:10:00  a restored cluster starts at 500 + 100,000,000 + 600 × 20,000, and serves 9,000 writes
//! 12:10:30  a second one starts at       500 + 100,000,000 + 630 × 20,000
//! ```

use raftwright_core::{LogId, Message, Term};
use raftwright_log::Kind;
use raftwright_protocol::wire::FitnessReport;

use crate::replica::write::proposals::EntryHeader;
use crate::replica::{Machine, Replica};

/// The fixed part of the default amount. It covers a day of lost writes at 1,000 writes/s.
pub const DEFAULT_BUMP: u64 = 100_000_000;

/// How fast the default amount grows: up to each age in seconds, by this many revisions per second.
///
/// Some clients keep revisions in 32 bits, so the growth slows down, and ends after four years.
const GROWTH: [(u64, u64); 3] = [(3600, 20_000), (7 * 86_400, 1000), (4 * 365 * 86_400, 10)];

/// The amount that a new cluster adds to its revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bump {
    /// The fixed part.
    pub amount: u64,
    /// If set, the amount also grows with the time since this date, in milliseconds since the Unix epoch.
    pub grows_since_ms: Option<u64>,
}

/// A bump that is recorded in a snapshot, and has not been applied yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingBump {
    /// The amount. It is absent if version 0.5.0 has restored the cluster.
    pub(crate) fixed: Option<u64>,
    /// See [`Bump::grows_since_ms`].
    pub(crate) grows_since_ms: Option<u64>,
}

/// Tracks whether the next leader must bump the revision, because an operator has given up entries.
#[derive(Debug, Default)]
pub(crate) struct AcceptedLoss {
    /// The last entry that this member has given up.
    own: Option<LogId>,
    /// The last term in which this member got a vote from one that had given up entries.
    voted_in: Term,
}

impl Bump {
    /// Returns a bump by exactly this amount.
    #[must_use]
    pub const fn exactly(amount: u64) -> Self {
        Self { amount, grows_since_ms: None }
    }

    /// Returns the whole amount for a cluster that elects its first leader at `date_ms`.
    #[must_use]
    pub fn amount_at(self, date_ms: u64) -> u64 {
        let age_ms = self.grows_since_ms.map_or(0, |since| date_ms.saturating_sub(since));
        let (mut amount, mut from_ms) = (self.amount, 0);
        for (until, rate) in GROWTH {
            let until_ms = age_ms.min(until * 1000);
            amount = amount.saturating_add((until_ms - from_ms) * rate / 1000);
            from_ms = until_ms;
        }
        amount
    }
}

impl PendingBump {
    /// Returns the amount that a time entry with the given date adds to `revision`.
    pub(crate) fn amount(self, revision: u64, date_ms: u64) -> u64 {
        if let Some(amount) = self.fixed {
            return amount;
        }
        // Version 0.5.0 jumped to the date in microseconds. Its logs must replay to the revisions
        // that clients have seen, so this formula can never change.
        let date = date_ms.checked_mul(1000).filter(|date| *date < 1 << 52).unwrap_or(0);
        let distance = date.saturating_sub(revision);
        distance.max(1_000_000_000 + distance / 2)
    }
}

impl Machine {
    /// Returns the bump of a new cluster that starts from this state. `wanted` is the amount that an
    /// operator has chosen, if any.
    ///
    /// A bump that is pending in this state is added, because the old cluster may have applied it and
    /// served clients after the state was saved.
    #[must_use]
    pub fn bump_of_new_cluster(&self, wanted: Option<u64>) -> Bump {
        let pending = self.pending_bump.map_or(0, |bump| bump.amount(0, 0));
        let own_date = Some(self.date_ms).filter(|date| wanted.is_none() && *date > 0);
        Bump {
            amount: wanted.unwrap_or(DEFAULT_BUMP).saturating_add(pending),
            grows_since_ms: self.pending_bump.and_then(|bump| bump.grows_since_ms).or(own_date),
        }
    }

    /// Sets the date of a state that does not have one, because an older version or etcd has saved it.
    pub const fn assume_date(&mut self, date_ms: u64) {
        if self.summary.date_ms == 0 {
            self.summary.date_ms = date_ms;
        }
    }

    /// Applies the amount of a bump entry.
    pub(super) fn apply_bump(&mut self, amount: u64, follows_loss: bool) {
        if self.summary.pending_bump.take().is_some() {
            self.apply.bump_counters(amount);
        } else if follows_loss {
            self.apply.skip_revisions(amount);
        }
    }
}

impl AcceptedLoss {
    /// Records that this member gives up the entries up to `lost`.
    pub(crate) const fn accept(&mut self, lost: LogId) {
        self.own = Some(lost);
    }

    pub(crate) fn note_message(&mut self, message: &Message, fitness: FitnessReport) {
        if let Message::RequestVoteResponse(response) = message
            && fitness.has_accepted_loss
        {
            self.voted_in = self.voted_in.max(response.term);
        }
    }
}

impl Replica {
    /// Returns `true` if this member has given up entries, and has no durable entry from a later leader
    /// yet. That leader has either bumped the revision, or was elected without giving up anything.
    pub(crate) fn has_accepted_loss(&self) -> bool {
        self.accepted_loss.own.is_some_and(|lost| {
            self.raft.term_at(self.raft.durable_index()).is_ok_and(|term| term <= lost.term)
        })
    }

    /// Returns the kind and the payload of the entry with which this leader must begin `term` to bump the
    /// revision, if it must.
    ///
    /// No command or linearizable read can see the old revision, because they all come after the first
    /// entry of a term.
    pub(crate) fn bump_entry(&self, term: Term) -> Option<(Kind, Vec<u8>)> {
        let (cluster_ms, date_ms) = (self.machine.time, self.clock.date_ms);
        let has_loss = self.has_accepted_loss() || self.accepted_loss.voted_in == term;
        let for_loss = if has_loss { self.limits.bump_after_loss } else { 0 };
        let for_restore = match self.machine.pending_bump {
            Some(PendingBump { fixed: Some(amount), grows_since_ms: since @ Some(_) }) => {
                Bump { amount, grows_since_ms: since }.amount_at(date_ms)
            }
            // An older version can apply this entry too.
            Some(_) if for_loss == 0 => {
                return Some((Kind::TIME, EntryHeader::new(None, &[cluster_ms, date_ms]).to_vec()));
            }
            Some(pending) => pending.amount(self.machine.revision, date_ms),
            None if for_loss == 0 => return None,
            None => 0,
        };
        let numbers =
            [cluster_ms, date_ms, for_restore.saturating_add(for_loss), u64::from(for_loss > 0)];
        Some((Kind::BUMP, EntryHeader::new(None, &numbers).to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bump_of_version_0_5_is_derived_from_the_date() {
        let bump = PendingBump { fixed: None, grows_since_ms: None };
        let today = 1_800_000_000_000;
        assert_eq!(7 + bump.amount(7, today), today * 1000);
        assert_eq!(bump.amount(today * 1000, today + 2), 1_000_001_000);
        for broken in [0, (1 << 52) / 1000 + 1, u64::MAX] {
            assert_eq!(bump.amount(7, broken), 1_000_000_000);
        }
    }

    #[test]
    fn the_default_amount_grows_with_age_and_always_fits_32_bits() {
        let since = 1_800_000_000_000;
        let bump = Bump { amount: DEFAULT_BUMP, grows_since_ms: Some(since) };
        let after = |seconds: u64| bump.amount_at(since + seconds * 1000);
        assert_eq!([0, 600, 86_400].map(after), [100_000_000, 112_000_000, 254_800_000]);
        assert_eq!(after(30 * 86_400 + 1) - after(30 * 86_400), 10);
        assert_eq!(bump.amount_at(0), DEFAULT_BUMP, "the clock is behind");
        assert!(bump.amount_at(u64::MAX) < i32::MAX as u64 - DEFAULT_BUMP);
        assert_eq!(Bump::exactly(5).amount_at(u64::MAX), 5);
    }
}
