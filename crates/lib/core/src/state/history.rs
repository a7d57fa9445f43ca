//! Tracks the cluster configurations in the log.
//!
//! The latest configuration is in effect, whether or not it is committed. If its entry is
//! truncated, the previous configuration takes effect again (thesis 4.1).

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::interface::membership::Membership;
use crate::interface::types::Index;

/// The cluster configurations in the log, each with the index of its entry. Older configurations
/// are kept because a truncation may restore them.
#[derive(Clone, Debug, Hash)]
pub(crate) struct MembershipHistory {
    /// All configurations except the newest, oldest first.
    older: VecDeque<(Index, Arc<Membership>)>,
    newest: (Index, Arc<Membership>),
}

impl MembershipHistory {
    pub(crate) fn restore(memberships: Vec<(Index, Arc<Membership>)>) -> Self {
        let mut older: VecDeque<_> = memberships.into();
        let newest = older.pop_back().unwrap_or_default();
        Self { older, newest }
    }

    pub(crate) const fn current(&self) -> &Arc<Membership> {
        &self.newest.1
    }

    pub(crate) const fn current_index(&self) -> Index {
        self.newest.0
    }

    /// Returns the configuration before the newest one, or `None` if it has been dropped because no
    /// truncation can restore it.
    pub(crate) fn previous(&self) -> Option<&Arc<Membership>> {
        self.older.back().map(|(_, membership)| membership)
    }

    /// Returns the configuration in effect at the log index `index`, with the index of its entry.
    pub(crate) fn as_of(&self, index: Index) -> Option<(Index, &Arc<Membership>)> {
        core::iter::once(&self.newest)
            .chain(self.older.iter().rev())
            .find(|(at, _)| *at <= index)
            .map(|(at, membership)| (*at, membership))
    }

    pub(crate) fn push(&mut self, index: Index, membership: Arc<Membership>) {
        assert!(
            index > self.newest.0,
            "configuration at index {index} must come after the current one"
        );
        let before = core::mem::replace(&mut self.newest, (index, membership));
        self.older.push_back(before);
    }

    /// Removes the configurations whose entries are at or above `from`. Returns `true` if the
    /// current configuration changed.
    pub(crate) fn truncate_from(&mut self, from: Index) -> bool {
        let mut changed = false;
        while self.newest.0 >= from
            && let Some(before) = self.older.pop_back()
        {
            self.newest = before;
            changed = true;
        }
        changed
    }

    /// Returns all configurations, so that [`crate::Raft::rename`] can replace their member IDs.
    #[cfg(feature = "model-check")]
    pub(crate) fn all_mut(&mut self) -> impl Iterator<Item = &mut Arc<Membership>> {
        self.older.iter_mut().chain(core::iter::once(&mut self.newest)).map(|(_, m)| m)
    }

    /// Replaces all configurations at or below `index` with `base`, the configuration of a
    /// snapshot. Later configurations are kept only if `keeps` is `true`. Returns `true` if the
    /// current configuration changed.
    pub(crate) fn install_snapshot(
        &mut self,
        index: Index,
        base: (Index, Arc<Membership>),
        keeps: bool,
    ) -> bool {
        let before = self.newest.clone();
        let mut above = Vec::new();
        while keeps && self.newest.0 > index {
            let Some(older) = self.older.pop_back() else { break };
            above.push(core::mem::replace(&mut self.newest, older));
        }
        self.older.clear();
        self.newest = base;
        while let Some(next) = above.pop() {
            self.older.push_back(core::mem::replace(&mut self.newest, next));
        }
        self.newest != before
    }

    /// Drops the configurations that are older than the one in effect at the committed index
    /// `index`. No truncation can restore them.
    pub(crate) fn drop_unneeded(&mut self, index: Index) {
        if self.older.is_empty() {
            return;
        }
        let keep = self.as_of(index).map_or(Index(0), |(at, _)| at);
        while self.older.front().is_some_and(|(at, _)| *at < keep) {
            self.older.pop_front();
        }
    }
}
