//! Mutants in the state machine and in answers to clients: keys, watches, sessions and
//! membership changes.

use super::{Edit, Mutant};

const CHANGE: &str = "raftwright-core/src/rules/change.rs";
const READ: &str = "raftwright-store/src/mvcc/read.rs";
const WATCHER: &str = "raftwright-store/src/watch/watcher.rs";
const CLUSTER_TIME: &str = "raftwright-server/src/replica/cluster_time.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "revision-for-each-put",
        what: "each put of a transaction makes its own revision, so other clients see a part \
               of the transaction",
        escaped: "invented for this project",
        caught_by: "transactions",
        edits: &[Edit {
            file: "raftwright-store/src/mvcc/transaction.rs",
            find: "                    self.put(key, value, NO_LEASE)?;
                    Done::Put",
            replace: "                    self.put(key, value, NO_LEASE)?;
                    if MUTATED {
                        self.commit_changes()?;
                    }
                    Done::Put",
        }],
    },
    Mutant {
        name: "newer-values-in-an-older-revision",
        what: "a read of an older revision contains keys that were written later",
        escaped: "invented for this project",
        caught_by: "reads",
        edits: &[Edit {
            file: "raftwright-store/src/mvcc/memtable.rs",
            find: "let since = self.history.first_after(revision);",
            replace: "let since = self.history.first_after(revision.saturating_add(MUTATED.into()));",
        }],
    },
    Mutant {
        name: "compacted-revision-answered",
        what: "a read of a compacted revision returns the remaining data instead of an error",
        escaped: "invented for this project",
        caught_by: "reads",
        edits: &[Edit {
            file: READ,
            find: "            _ if revision < self.oldest_readable() =>",
            replace: "            _ if revision < self.oldest_readable() && !MUTATED =>",
        }],
    },
    Mutant {
        name: "shorter-history",
        what: "the leader compacts a revision that its policy keeps",
        escaped: "invented for this project",
        caught_by: "transactions",
        edits: &[Edit {
            file: "raftwright-store/src/retention.rs",
            find: "saturating_sub(self.revisions)",
            replace: "saturating_sub(self.revisions.saturating_sub(2 * u64::from(MUTATED)))",
        }],
    },
    Mutant {
        name: "deletions-not-watched",
        what: "a watch does not report deletions",
        escaped: "invented for this project",
        caught_by: "watches",
        edits: &[Edit {
            file: READ,
            find: "let mut change = change?;",
            replace: "let mut change = change?;
            if MUTATED && change.record.is_deleted() {
                continue;
            }",
        }],
    },
    Mutant {
        name: "renewal-forgotten",
        what: "a lease ends although it was renewed",
        escaped: "invented for this project",
        caught_by: "transactions",
        edits: &[Edit {
            file: "raftwright-store/src/mvcc/leases.rs",
            find: "        lease.ends_at = now.saturating_add(lease.ttl_ms);",
            replace: "        if !MUTATED {
            lease.ends_at = now.saturating_add(lease.ttl_ms);
        }",
        }],
    },
    Mutant {
        name: "watch-goes-back",
        what: "a watch that continues at a server that is behind repeats changes",
        escaped: "invented for this project",
        caught_by: "watches",
        edits: &[Edit {
            file: "raftwright-store/src/watch/mod.rs",
            find: "self.after = self.after.max(through);",
            replace: "self.after = if MUTATED { revision } else { self.after.max(through) };",
        }],
    },
    Mutant {
        name: "events-sorted-by-key",
        what: "the events of a revision are in the order of their keys, not of the operations",
        escaped: "an earlier version of this project",
        caught_by: "watch ordered",
        edits: &[Edit {
            file: WATCHER,
            find: "for change in changes {
            self.bytes",
            replace: "let mut changes = changes;
        if MUTATED {
            changes.sort_by_key(|one| (one.record.mod_revision(), one.record.key().to_vec()));
        }
        for change in changes {
            self.bytes",
        }],
    },
    Mutant {
        name: "last-revision-sent-again",
        what: "a watcher reads on at its last revision, not after it",
        escaped: "invented for this project",
        caught_by: "watch unique",
        edits: &[Edit {
            file: WATCHER,
            find: "change.revision() <= after",
            replace: "change.revision() + u64::from(MUTATED) <= after",
        }],
    },
    Mutant {
        name: "batch-ends-within-a-revision",
        what: "a full batch of events ends in the middle of a revision",
        escaped: "invented for this project",
        caught_by: "watch atomic",
        edits: &[Edit {
            file: WATCHER,
            find: "change.revision() > last",
            replace: "(MUTATED || change.revision() > last)",
        }],
    },
    Mutant {
        name: "slow-watcher-skips-changes",
        what: "a slow watcher continues with the recent changes, although it has not read older ones",
        escaped: "etcd 17529, the class: a slow watcher loses events",
        caught_by: "watch reliable",
        edits: &[Edit {
            file: WATCHER,
            find: "if after < self.after {",
            replace: "if after < self.after && !MUTATED {",
        }],
    },
    Mutant {
        name: "start-revision-left-out",
        what: "a watch begins after its start revision, not at it",
        escaped: "etcd 18089, the class: the first event is lost",
        caught_by: "watch resumable",
        edits: &[Edit {
            file: WATCHER,
            find: "(start - 1).max(1)",
            replace: "(start - u64::from(!MUTATED)).max(1)",
        }],
    },
    Mutant {
        name: "future-start-forgotten",
        what: "a watch from a future revision gets older events",
        escaped: "etcd 20221",
        caught_by: "watch resumable",
        edits: &[Edit {
            file: WATCHER,
            find: "self.0 = self.0.max(through);",
            replace: "self.0 = if MUTATED { through } else { self.0.max(through) };",
        }],
    },
    Mutant {
        name: "progress-ahead-of-events",
        what: "a progress notification is sent before the events that it covers",
        escaped: "etcd 15220",
        caught_by: "watch bookmarkable",
        edits: &[Edit {
            file: WATCHER,
            find: "&& !has_unread",
            replace: "&& (MUTATED || !has_unread)",
        }],
    },
    Mutant {
        name: "deletions-not-filtered",
        what: "a watcher that wants only puts gets deletions too",
        escaped: "invented for this project",
        caught_by: "watch filter",
        edits: &[Edit {
            file: WATCHER,
            find: "{ self.has_deletions }",
            replace: "{ MUTATED || self.has_deletions }",
        }],
    },
    Mutant {
        name: "no-previous-value",
        what: "a watcher that asks for previous values gets none",
        escaped: "invented for this project",
        caught_by: "watch prev_kv",
        edits: &[Edit {
            file: WATCHER,
            find: "|_| self.has_previous",
            replace: "|_| self.has_previous && !MUTATED",
        }],
    },
    Mutant {
        name: "every-put-creates",
        what: "a put of an existing key looks like its creation",
        escaped: "invented for this project",
        caught_by: "watch is_create",
        edits: &[Edit {
            file: "raftwright-store/src/mvcc/transaction.rs",
            find: "(created, version + 1)",
            replace: "if MUTATED { (revision, 1) } else { (created, version + 1) }",
        }],
    },
    Mutant {
        name: "no-entry-for-the-time",
        what: "a leader appends no entry when a lease is due, so it ends only with the next command",
        escaped: "invented for this project",
        caught_by: "lease ends",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "if !self.leads {",
            replace: "if !self.leads || MUTATED {",
        }],
    },
    Mutant {
        name: "time-of-a-deposed-leader",
        what: "members take the cluster time from a deposed leader, so it jumps ahead",
        escaped: "found by the simulator in this project",
        caught_by: "lease lasts",
        edits: &[
            Edit {
                file: CLUSTER_TIME,
                find: "if term == self.term {",
                replace: "if MUTATED || term == self.term {",
            },
            Edit {
                file: CLUSTER_TIME,
                find: "if term != self.term && !self.leads {",
                replace: "if term != self.term && !self.leads && !MUTATED {",
            },
            Edit {
                file: CLUSTER_TIME,
                find: "if !has_uncommitted && !has_postponed {",
                replace: "if MUTATED || !has_uncommitted && !has_postponed {",
            },
        ],
    },
    Mutant {
        name: "time-runs-while-refusing",
        what: "the cluster time runs while the leader refuses all entries",
        escaped: "found in this project, with real servers",
        caught_by: "lease kept",
        edits: &[Edit {
            file: "raftwright-server/src/replica/mod.rs",
            find: "self.is_current() && self.accepts_entries()",
            replace: "self.is_current() && (self.accepts_entries() || MUTATED)",
        }],
    },
    Mutant {
        name: "time-runs-without-commit",
        what: "the cluster time runs while entries wait for disks that hang",
        escaped: "[etcd 15247](https://github.com/etcd-io/etcd/issues/15247)",
        caught_by: "lease kept",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "(now, commit_index, has_uncommitted)",
            replace: "(now, commit_index, has_uncommitted && !MUTATED)",
        }],
    },
    Mutant {
        name: "time-runs-without-apply",
        what: "the cluster time runs while entries wait for a state machine that hangs",
        escaped: "invented for this project",
        caught_by: "lease kept",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "commit_index > applied_index || has_postponed)",
            replace: "(commit_index > applied_index || has_postponed) && !MUTATED)",
        }],
    },
    Mutant {
        name: "time-runs-while-suspended",
        what: "a leader counts the time for which its process was suspended",
        escaped: "invented for this project",
        caught_by: "lease kept",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "limit.min(self.local_now + 2 * TICK_MS)",
            replace: "if MUTATED { limit } else { limit.min(self.local_now + 2 * TICK_MS) }",
        }],
    },
    Mutant {
        name: "renewal-overtaken",
        what: "a renewal that waits for the state machine gets the time at which it goes on",
        escaped: "invented for this project",
        caught_by: "renewal in time",
        edits: &[Edit {
            file: "raftwright-server/src/replica/clients.rs",
            find: "postponed.first_arrival()",
            replace: "postponed.first_arrival().filter(|_| !MUTATED)",
        }],
    },
    Mutant {
        name: "load-stops-the-time",
        what: "the cluster time stands still under load, although entries make progress",
        escaped: "invented for this project",
        caught_by: "lease overdue",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: ".filter(|_| index == self.index)",
            replace: ".filter(|_| MUTATED || index == self.index)",
        }],
    },
    Mutant {
        name: "slow-progress-stops-the-time",
        what: "the cluster time stands still as soon as an entry waits",
        escaped: "invented for this project",
        caught_by: "lease overdue",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "since + STALL_TIMEOUT_MS",
            replace: "since + if MUTATED { 0 } else { STALL_TIMEOUT_MS }",
        }],
    },
    Mutant {
        name: "session-forgotten",
        what: "a session expires although there is room for more",
        escaped: "invented for this project",
        caught_by: "sessions kept",
        edits: &[Edit {
            file: "raftwright-server/src/sessions/mod.rs",
            find: "while self.sessions.len() >= self.limits.sessions_max && self.expire_oldest() {}",
            replace: "let room = if MUTATED { 2 } else { self.limits.sessions_max };
        while self.sessions.len() >= room && self.expire_oldest() {}",
        }],
    },
    Mutant {
        name: "change-told-before-commit",
        what: "a membership change is reported as done before its last entry is committed",
        escaped: "invented for this project",
        caught_by: "changes of members",
        edits: &[Edit {
            file: CHANGE,
            find: "let Some((_, applied)) = self.history.as_of(self.apply_through) else { return };",
            replace: "let through = if MUTATED { Index(u64::MAX) } else { self.apply_through };
        let Some((_, applied)) = self.history.as_of(through) else { return };",
        }],
    },
    Mutant {
        name: "demotion-removes",
        what: "a member that should become a learner is removed from the cluster",
        escaped: "invented for this project",
        caught_by: "changes of members",
        edits: &[Edit {
            file: CHANGE,
            find: "                next.with_change_ended(request, ChangeOutcome::Demoted { id, address })",
            replace: "                let mut next = next.with_change_ended(request, ChangeOutcome::Demoted { id, address });
                if MUTATED {
                    next.members.remove(&id);
                }
                next",
        }],
    },
];
