//! Configurations in the log. The newest is in force, committed or not; a truncation restores the
//! one before (thesis 4.1).

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::interface::membership::Membership;
use crate::interface::types::Index;

/// The cluster configurations in the log, by the index of their entry. Older ones are kept because
/// a truncation may restore them.
#[derive(Clone, Debug, Hash)]
pub(crate) struct MembershipHistory {
    /// All configurations but the newest.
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

    /// Returns the cluster configuration before the newest, as long as a truncation could restore
    /// it.
    pub(crate) fn previous(&self) -> Option<&Arc<Membership>> {
        self.older.back().map(|(_, membership)| membership)
    }

    /// Returns the cluster configuration in force at the log index `index`.
    pub(crate) fn as_of(&self, index: Index) -> Option<(Index, &Arc<Membership>)> {
        core::iter::once(&self.newest)
            .chain(self.older.iter().rev())
            .find(|(at, _)| *at <= index)
            .map(|(at, membership)| (*at, membership))
    }

    pub(crate) fn push(&mut self, index: Index, membership: Arc<Membership>) {
        assert!(index > self.newest.0, "configurations rise along the log");
        let before = core::mem::replace(&mut self.newest, (index, membership));
        self.older.push_back(before);
    }

    /// Removes the cluster configurations whose entries are at or above `from`. Returns `true` if
    /// the configuration in force changed.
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

    /// Returns all cluster configurations, to replace member ids in [`crate::Raft::rename`].
    #[cfg(feature = "model-check")]
    pub(crate) fn all_mut(&mut self) -> impl Iterator<Item = &mut Arc<Membership>> {
        self.older.iter_mut().chain(core::iter::once(&mut self.newest)).map(|(_, m)| m)
    }

    /// Replaces all cluster configurations at or below `index` by that of a snapshot. Those above
    /// are removed too, unless `keeps` is `true`. Returns `true` if the configuration in force
    /// changed.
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

    /// Removes old cluster configurations that no truncation can restore: all before the newest at
    /// or below `index`.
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
