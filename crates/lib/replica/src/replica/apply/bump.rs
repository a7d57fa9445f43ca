//! The revision bump that a restored cluster applies with its first entry. See
//! [`crate::storage::recovery`].

/// A bump that is recorded in a snapshot, and has not been applied yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingBump {
    /// The amount. It is absent if version 0.5.0 has restored the cluster.
    pub(crate) fixed: Option<u64>,
}

impl PendingBump {
    /// Returns the amount to add to `revision`, for an entry with the given date.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_revision_bump_is_derived_from_the_date() {
        let bump = PendingBump { fixed: None };
        let today = 1_800_000_000_000;
        assert_eq!(7 + bump.amount(7, today), today * 1000);
        assert_eq!(bump.amount(today * 1000, today + 2), 1_000_001_000);
        for broken in [0, (1 << 52) / 1000 + 1, u64::MAX] {
            assert_eq!(bump.amount(7, broken), 1_000_000_000);
        }
    }
}
