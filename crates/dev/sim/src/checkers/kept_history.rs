//! Checks that a member does not give up its kept history without a reason.
//!
//! A member's *reach* is the oldest revision whose state it knows. For each member, the checker tracks the
//! highest reach that is justified. That starts at revision 1, and rises for two reasons:
//!
//! - The member had a revision at least one period ago, by its own clock.
//! - The member has had a full disk, an I/O error, corruption or a defragmentation, or it has loaded another
//!   member's snapshot. It may then give up what is compacted at that time, but nothing that is compacted later.
//!
//! A crash, a power cut and a restart justify nothing. [`super::past`] checks the contents of the history.

use std::collections::{BTreeSet, VecDeque};
use std::mem;

use raftwright_core::{Index, LogId, Term, Time};
use raftwright_store::Store;

use super::Checkers;
use crate::probes::Probe;

/// The circumstances of a member after a step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeptState {
    /// The time on the host's clock.
    pub(crate) now: Time,
    /// For how many milliseconds the server keeps compacted history.
    pub(crate) undo_ms: u64,
    pub(crate) is_disk_filled: bool,
    /// How many operations have ever failed on the disk.
    pub(crate) disk_errors: u64,
    /// The member's term, if it is the leader.
    pub(crate) leads_in: Option<Term>,
}

/// What the checker knows of one host's kept history.
#[derive(Debug, Default)]
pub(crate) struct KeptHistory {
    /// The snapshots that the host has begun to receive.
    pub(crate) received: BTreeSet<LogId>,
    /// If the process has stopped since the last step, whether the host lost power.
    pub(crate) stopped: Option<bool>,
    /// Whether a defragmentation is in progress.
    pub(crate) is_erasing: bool,
    /// The highest reach that is justified.
    justified: u64,
    /// Whether a fault has happened since the last step.
    is_excused: bool,
    /// Whether the disk is full, or was when the server last measured it.
    is_short: bool,
    disk_errors: u64,
    /// The highest revision that the host has had, and the time of its last step.
    newest: u64,
    stepped_at: Time,
    /// The revisions that have not expired yet, each with the time of the last step before the host had it.
    arrivals: VecDeque<(Time, u64)>,
}

impl KeptHistory {
    /// Allows the member to give up what is compacted by the end of its next step.
    pub(crate) const fn excuse(&mut self) {
        self.is_excused = true;
    }

    /// Records that the server has measured its disk.
    pub(crate) const fn disk_measured(&mut self, is_filled: bool) {
        self.is_excused |= mem::replace(&mut self.is_short, is_filled);
    }

    /// Records that the store was loaded from the snapshot `at`.
    pub(super) fn store_restored(&mut self, at: LogId) {
        self.is_excused |= self.received.contains(&at);
    }
}

impl Checkers {
    pub(crate) fn kept_history_of(&mut self, host: usize) -> &mut KeptHistory {
        self.kept_histories.entry(host).or_default()
    }

    /// Checks the reach of a member's store after a step.
    pub(crate) fn check_reach(&mut self, host: usize, store: &Store, state: KeptState) {
        let (reach, revision) = (store.file_stats().undo_revision, store.revision());
        // Corruption can be found, and repaired, at any later time.
        let is_corrupt = self.is_corrupt(host) || self.may_be_unreadable(host);
        let own = self.kept_histories.entry(host).or_default();

        own.is_excused |= own.is_erasing;
        own.is_erasing = own.is_erasing && store.is_defragmenting();
        own.is_short |= state.is_disk_filled;
        if own.is_short {
            self.applied.map.full_terms.extend(state.leads_in);
        }
        let has_failed = mem::replace(&mut own.disk_errors, state.disk_errors) != state.disk_errors;
        if mem::take(&mut own.is_excused) || own.is_short || has_failed || is_corrupt {
            // The host may have compacted further before a restart, but no further than the cluster.
            let compacted = self.applied.map.oldest_revision(Index(u64::MAX)) + 1;
            own.justified = own.justified.max(compacted);
        }

        let stepped_at = mem::replace(&mut own.stepped_at, state.now);
        if revision > own.newest {
            own.newest = revision;
            own.arrivals.push_back((stepped_at, revision));
        }
        let before = own.justified;
        while let Some((_, expired)) =
            own.arrivals.pop_front_if(|(at, _)| *at + state.undo_ms <= state.now)
        {
            own.justified = own.justified.max(expired);
        }

        let justified = own.justified.max(1);
        let has_expired = state.undo_ms > 0 && before.max(1) < reach;
        self.probe_if(has_expired, Probe::KeptHistoryExpires);
        if reach > justified {
            let what = format!(
                "host {host} reaches back only to revision {reach}, but has no reason to give up \
                 the changes after revision {justified}"
            );
            self.fail("history kept", what);
        }
    }
}
