//! Planted faults in the state machine and in answers to clients: keys, watches, sessions and
//! membership changes.

use super::{Edit, Planting};

const CHANGE: &str = "raft-core/src/change.rs";
const MAP: &str = "raft-store/src/map/mod.rs";
const READ: &str = "raft-store/src/map/read.rs";
const WATCHER: &str = "raft-store/src/watcher.rs";
const CLUSTER_TIME: &str = "raft-server/src/replica/cluster_time.rs";

pub(super) const ALL: &[Planting] = &[
    Planting {
        name: "revision-for-each-put",
        what: "each put of a transaction makes its own revision, so other clients see a part \
               of the transaction",
        escaped: "invented for this project",
        caught_by: "transactions",
        edits: &[Edit {
            file: "raft-store/src/map/transaction.rs",
            find: "                    self.put(key, Some(value), Some(0));
                    Done::Put",
            plant: "                    self.put(key, Some(value), Some(0));
                    if PLANTED {
                        self.commit_changes();
                    }
                    Done::Put",
        }],
    },
    Planting {
        name: "newer-values-in-an-older-revision",
        what: "a read of an older revision contains keys that were written later",
        escaped: "invented for this project",
        caught_by: "reads",
        edits: &[Edit {
            file: READ,
            find: "self.history.first_after(revision);",
            plant: "self.history.first_after(revision + u64::from(PLANTED));",
        }],
    },
    Planting {
        name: "compacted-revision-answered",
        what: "a read of a compacted revision returns the remaining data instead of an error",
        escaped: "invented for this project",
        caught_by: "reads",
        edits: &[Edit {
            file: READ,
            find: "            _ if revision < self.oldest =>",
            plant: "            _ if revision < self.oldest && !PLANTED =>",
        }],
    },
    Planting {
        name: "longer-history",
        what: "a new version keeps a longer history than the old one, so members differ \
               during an upgrade",
        escaped: "invented for this project",
        caught_by: "reads",
        edits: &[Edit {
            file: MAP,
            find: "self.revision - self.oldest > revisions_max ||",
            plant: "self.revision - self.oldest > revisions_max + u64::from(PLANTED) ||",
        }],
    },
    Planting {
        name: "deletions-not-watched",
        what: "a watch does not report deletions",
        escaped: "invented for this project",
        caught_by: "watches",
        edits: &[Edit {
            file: READ,
            find: "for change in self.history.of(keys, after) {",
            plant: "for change in self.history.of(keys, after) {
            if PLANTED && change.record.is_deleted() {
                continue;
            }",
        }],
    },
    Planting {
        name: "renewal-forgotten",
        what: "a lease ends although it was renewed",
        escaped: "invented for this project",
        caught_by: "transactions",
        edits: &[Edit {
            file: "raft-store/src/map/leases.rs",
            find: "        lease.ends_at = now.saturating_add(lease.ttl_ms);",
            plant: "        if !PLANTED {
            lease.ends_at = now.saturating_add(lease.ttl_ms);
        }",
        }],
    },
    Planting {
        name: "watch-goes-back",
        what: "a watch that continues at a server that is behind repeats changes",
        escaped: "invented for this project",
        caught_by: "watches",
        edits: &[Edit {
            file: "raft-store/src/watch.rs",
            find: "self.after = self.after.max(through);",
            plant: "self.after = if PLANTED { revision } else { self.after.max(through) };",
        }],
    },
    Planting {
        name: "events-sorted-by-key",
        what: "the events of a revision are in the order of their keys, not of the operations",
        escaped: "an earlier version of this project",
        caught_by: "watch ordered",
        edits: &[Edit {
            file: WATCHER,
            find: "for change in changes.into_iter().map(Change::from) {",
            plant: "let mut changes = changes;
        if PLANTED {
            changes.sort_by_key(|one| (one.record.mod_revision(), one.record.key().to_vec()));
        }
        for change in changes.into_iter().map(Change::from) {",
        }],
    },
    Planting {
        name: "last-revision-sent-again",
        what: "a watcher reads on at its last revision, not after it",
        escaped: "invented for this project",
        caught_by: "watch unique",
        edits: &[Edit {
            file: WATCHER,
            find: "change.revision() <= after",
            plant: "change.revision() + u64::from(PLANTED) <= after",
        }],
    },
    Planting {
        name: "batch-ends-within-a-revision",
        what: "a full batch of events ends in the middle of a revision",
        escaped: "invented for this project",
        caught_by: "watch atomic",
        edits: &[Edit {
            file: WATCHER,
            find: "change.revision() > last",
            plant: "(PLANTED || change.revision() > last)",
        }],
    },
    Planting {
        name: "slow-watcher-skips-changes",
        what: "a slow watcher continues with the recent changes, although it has not read older ones",
        escaped: "etcd 17529, the class: a slow watcher loses events",
        caught_by: "watch reliable",
        edits: &[Edit {
            file: WATCHER,
            find: "if after < self.after {",
            plant: "if after < self.after && !PLANTED {",
        }],
    },
    Planting {
        name: "start-revision-left-out",
        what: "a watch begins after its start revision, not at it",
        escaped: "etcd 18089, the class: the first event is lost",
        caught_by: "watch resumable",
        edits: &[Edit {
            file: WATCHER,
            find: "(start - 1).max(1)",
            plant: "(start - u64::from(!PLANTED)).max(1)",
        }],
    },
    Planting {
        name: "future-start-forgotten",
        what: "a watch from a future revision gets older events",
        escaped: "etcd 20221",
        caught_by: "watch resumable",
        edits: &[Edit {
            file: WATCHER,
            find: "self.0 = self.0.max(through);",
            plant: "self.0 = if PLANTED { through } else { self.0.max(through) };",
        }],
    },
    Planting {
        name: "progress-ahead-of-events",
        what: "a progress notification is sent before the events that it covers",
        escaped: "etcd 15220",
        caught_by: "watch bookmarkable",
        edits: &[Edit {
            file: WATCHER,
            find: "&& !has_unread",
            plant: "&& (PLANTED || !has_unread)",
        }],
    },
    Planting {
        name: "deletions-not-filtered",
        what: "a watcher that wants only puts gets deletions too",
        escaped: "invented for this project",
        caught_by: "watch filter",
        edits: &[Edit {
            file: WATCHER,
            find: "{ self.has_deletions }",
            plant: "{ PLANTED || self.has_deletions }",
        }],
    },
    Planting {
        name: "one-encoding-for-all",
        what: "watchers with and without the previous value share one encoded event",
        escaped: "invented for this project",
        caught_by: "watch prev_kv",
        edits: &[Edit {
            file: WATCHER,
            find: "if previous.is_some() {",
            plant: "if previous.is_some() && !PLANTED {",
        }],
    },
    Planting {
        name: "every-put-creates",
        what: "a put of an existing key looks like its creation",
        escaped: "invented for this project",
        caught_by: "watch is_create",
        edits: &[Edit {
            file: "raft-store/src/map/transaction.rs",
            find: "(old.created, old.version + 1)",
            plant: "if PLANTED { (revision, 1) } else { (old.created, old.version + 1) }",
        }],
    },
    Planting {
        name: "no-entry-for-the-time",
        what: "a leader appends no entry when a lease is due, so it ends only with the next command",
        escaped: "invented for this project",
        caught_by: "lease ends",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "wanted.filter(|_| self.leads)?;",
            plant: "wanted.filter(|_| self.leads && !PLANTED)?;",
        }],
    },
    Planting {
        name: "time-of-a-deposed-leader",
        what: "members take the cluster time from a deposed leader, so it jumps ahead",
        escaped: "found by the simulator in this project",
        caught_by: "lease lasts",
        edits: &[
            Edit {
                file: CLUSTER_TIME,
                find: "if term == self.term {",
                plant: "if PLANTED || term == self.term {",
            },
            Edit {
                file: CLUSTER_TIME,
                find: "if term != self.term && !self.leads {",
                plant: "if term != self.term && !self.leads && !PLANTED {",
            },
            Edit {
                file: CLUSTER_TIME,
                find: "if !has_uncommitted && !has_postponed {",
                plant: "if PLANTED || !has_uncommitted && !has_postponed {",
            },
        ],
    },
    Planting {
        name: "time-runs-while-refusing",
        what: "the cluster time runs while the leader refuses all entries",
        escaped: "found in this project, with real servers",
        caught_by: "lease kept",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "(!is_ready || !self.accepts_entries())",
            plant: "(!is_ready || !self.accepts_entries() && !PLANTED)",
        }],
    },
    Planting {
        name: "time-runs-without-commit",
        what: "the cluster time runs while entries wait for disks that hang",
        escaped: "[etcd 15247](https://github.com/etcd-io/etcd/issues/15247)",
        caught_by: "lease kept",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "(now, commit, has_uncommitted)",
            plant: "(now, commit, has_uncommitted && !PLANTED)",
        }],
    },
    Planting {
        name: "time-runs-without-apply",
        what: "the cluster time runs while entries wait for a state machine that hangs",
        escaped: "invented for this project",
        caught_by: "lease kept",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "commit > applied || has_postponed)",
            plant: "(commit > applied || has_postponed) && !PLANTED)",
        }],
    },
    Planting {
        name: "time-runs-while-suspended",
        what: "a leader counts the time for which its process was suspended",
        escaped: "invented for this project",
        caught_by: "lease kept",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "limit.min(self.now + 2 * TICK)",
            plant: "if PLANTED { limit } else { limit.min(self.now + 2 * TICK) }",
        }],
    },
    Planting {
        name: "renewal-overtaken",
        what: "a renewal that waits for the state machine gets the time at which it goes on",
        escaped: "invented for this project",
        caught_by: "renewal in time",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "postponed.first_arrival()",
            plant: "postponed.first_arrival().filter(|_| !PLANTED)",
        }],
    },
    Planting {
        name: "load-stops-the-time",
        what: "the cluster time stands still under load, although entries make progress",
        escaped: "invented for this project",
        caught_by: "lease overdue",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: ".filter(|_| index == self.index)",
            plant: ".filter(|_| PLANTED || index == self.index)",
        }],
    },
    Planting {
        name: "slow-progress-stops-the-time",
        what: "the cluster time stands still as soon as an entry waits",
        escaped: "invented for this project",
        caught_by: "lease overdue",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "since + STALL",
            plant: "since + if PLANTED { 0 } else { STALL }",
        }],
    },
    Planting {
        name: "session-forgotten",
        what: "a session expires although there is room for more",
        escaped: "invented for this project",
        caught_by: "sessions kept",
        edits: &[Edit {
            file: "raft-server/src/sessions.rs",
            find: "while self.sessions.len() >= self.limits.sessions_max && self.expire_oldest() {}",
            plant: "let room = if PLANTED { 2 } else { self.limits.sessions_max };
        while self.sessions.len() >= room && self.expire_oldest() {}",
        }],
    },
    Planting {
        name: "change-told-before-commit",
        what: "a membership change is reported as done before its last entry is committed",
        escaped: "invented for this project",
        caught_by: "changes of members",
        edits: &[Edit {
            file: CHANGE,
            find: "let Some((_, applied)) = self.history.as_of(self.apply_through) else { return };",
            plant: "let through = if PLANTED { Index(u64::MAX) } else { self.apply_through };
        let Some((_, applied)) = self.history.as_of(through) else { return };",
        }],
    },
    Planting {
        name: "demotion-removes",
        what: "a member that should become a learner is removed from the cluster",
        escaped: "invented for this project",
        caught_by: "changes of members",
        edits: &[Edit {
            file: CHANGE,
            find: "                next.with_change_ended(request, ChangeOutcome::Demoted { id, address })",
            plant: "                let mut next = next.with_change_ended(request, ChangeOutcome::Demoted { id, address });
                if PLANTED {
                    next.members.remove(&id);
                }
                next",
        }],
    },
];
