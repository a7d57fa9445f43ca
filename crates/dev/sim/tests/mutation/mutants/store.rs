//! Mutants in the state machine and in responses to clients: keys, watches, sessions and membership
//! changes.

use super::{Edit, Mutant};

const CHANGE: &str = "lib/core/src/rules/change.rs";
const READ: &str = "kv/store/src/mvcc/read.rs";
const WATCHER: &str = "kv/store/src/watch/watcher.rs";
const CLUSTER_TIME: &str = "lib/replica/src/replica/write/cluster_time.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "revision-for-each-put",
        what: "each put in a transaction creates its own revision, which breaks atomicity",
        escaped: "synthetic",
        caught_by: "transactions",
        edits: &[Edit {
            file: "kv/store/src/mvcc/transaction.rs",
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
        what: "a read at an older revision returns keys that were written later",
        escaped: "synthetic",
        caught_by: "reads",
        edits: &[Edit {
            file: "kv/store/src/mvcc/memtable.rs",
            find: "let since = self.history.first_after(revision);",
            replace: "let since = self.history.first_after(revision.saturating_add(MUTATED.into()));",
        }],
    },
    Mutant {
        name: "compacted-revision-answered",
        what: "a read at a compacted revision returns data instead of an error",
        escaped: "synthetic",
        caught_by: "reads",
        edits: &[Edit {
            file: READ,
            find: "            _ if revision < self.oldest_readable() =>",
            replace: "            _ if revision < self.oldest_readable() && !MUTATED =>",
        }, Edit { file: "kv/store/src/mvcc/view.rs", find: "        ReadView {\n            revision: self.revision,", replace: "        let after = if MUTATED { after.min(self.oldest) } else { after };\n        ReadView {\n            revision: self.revision," }],
    },
    Mutant {
        name: "shorter-history",
        what: "the leader compacts a revision that the retention policy should keep",
        escaped: "synthetic",
        caught_by: "transactions",
        edits: &[Edit {
            file: "kv/store/src/retention.rs",
            find: "saturating_sub(self.revisions)",
            replace: "saturating_sub(self.revisions.saturating_sub(2 * u64::from(MUTATED)))",
        }],
    },
    Mutant {
        name: "deletions-not-watched",
        what: "a watch does not report deletions",
        escaped: "synthetic",
        caught_by: "watches",
        edits: &[Edit {
            file: READ,
            find: "if seen <= skip {",
            replace: "if seen <= skip || MUTATED && change.record.is_deleted() {",
        }],
    },
    Mutant {
        name: "renewal-forgotten",
        what: "a lease expires although it was renewed",
        escaped: "synthetic",
        caught_by: "transactions",
        edits: &[Edit {
            file: "kv/store/src/mvcc/leases.rs",
            find: "        lease.ends_at = now.saturating_add(lease.ttl_ms);",
            replace: "        if !MUTATED {
            lease.ends_at = now.saturating_add(lease.ttl_ms);
        }",
        }],
    },
    Mutant {
        name: "timer-not-restarted",
        what: "the leader acknowledges a renewal without restarting its timer",
        escaped: "synthetic",
        caught_by: "lease lasts",
        edits: &[Edit {
            file: "kv/store/src/mvcc/leases.rs",
            find: "timers.extend(id, now.saturating_add(lease.ttl_ms));",
            replace: "timers.extend(id, if MUTATED { 0 } else { now + lease.ttl_ms });",
        }],
    },
    Mutant {
        name: "renewal-behind-an-expiry",
        what: "the leader renews a lease in memory after it has proposed the expiry",
        escaped: "synthetic",
        caught_by: "lease lasts",
        edits: &[Edit {
            file: "kv/store/src/mvcc/leases.rs",
            find: "|| end <= now {",
            replace: "|| end <= now && !MUTATED {",
        }],
    },
    Mutant {
        name: "expiry-behind-a-renewal",
        what: "an expiry ends a lease that an earlier entry has renewed",
        escaped: "synthetic",
        caught_by: "transactions",
        edits: &[Edit {
            file: "kv/store/src/mvcc/leases.rs",
            find: "|lease| lease.ends_at <= now",
            replace: "|lease| MUTATED || lease.ends_at <= now",
        }],
    },
    Mutant {
        name: "renewal-unconfirmed",
        what: "a deposed leader acknowledges a renewal from its memory",
        escaped: "synthetic",
        caught_by: "lease lasts",
        edits: &[Edit {
            file: "lib/replica/src/replica/write/renewals.rs",
            find: "self.queries.reply_when_confirmed(",
            replace: "if MUTATED { return self.ready.reply(origin, Answer::Written { at, response }); }
                self.queries.reply_when_confirmed(",
        }],
    },
    Mutant {
        name: "lease-not-extended",
        what: "a new leader ignores that its predecessor may have renewed a lease",
        escaped: "synthetic",
        caught_by: "transactions",
        edits: &[Edit {
            file: "kv/store/src/mvcc/leases.rs",
            find: "now.saturating_add(lease.ttl_ms).saturating_add(GRACE_MS)",
            replace: "if MUTATED { lease.ends_at } else { now + lease.ttl_ms + GRACE_MS }",
        }],
    },
    Mutant {
        name: "lease-extended-forever",
        what: "every new leader extends a dead client's lease",
        escaped: "synthetic",
        caught_by: "transactions",
        edits: &[Edit {
            file: "kv/store/src/mvcc/leases.rs",
            find: "for id in self.timed().1 {",
            replace: "if MUTATED { for id in self.ended(u64::MAX) { self.start_timer(id); } } for id in self.timed().1 {",
        }],
    },
    Mutant {
        name: "timer-never-fires",
        what: "the leader does not propose the expiry of a lease",
        escaped: "synthetic",
        caught_by: "lease overdue",
        edits: &[Edit {
            file: "kv/store/src/mvcc/leases.rs",
            find: "earliest <= now",
            replace: "earliest <= now && !MUTATED",
        }],
    },
    Mutant {
        name: "renewal-in-memory-unchecked",
        what: "the leader renews a lease in memory without checking permissions",
        escaped: "synthetic",
        caught_by: "authority",
        edits: &[Edit {
            file: "kv/store/src/mvcc/leases.rs",
            find: "|user| !clearly_permits_renewal",
            replace: "|user| !MUTATED && !clearly_permits_renewal",
        }],
    },
    Mutant {
        name: "watch-goes-back",
        what: "a watch that resumes on a lagging server repeats changes",
        escaped: "synthetic",
        caught_by: "watches",
        edits: &[Edit {
            file: "kv/store/src/watch/mod.rs",
            find: "self.after = self.after.max(through);",
            replace: "self.after = if MUTATED { revision } else { self.after.max(through) };",
        }],
    },
    Mutant {
        name: "events-sorted-by-key",
        what: "the events of a revision are ordered by key instead of by operation",
        escaped: "our bug",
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
        what: "a watcher receives its last revision again",
        escaped: "synthetic",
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
        escaped: "synthetic",
        caught_by: "watch atomic",
        edits: &[Edit {
            file: WATCHER,
            find: "change.revision() > last",
            replace: "(MUTATED || change.revision() > last)",
        }],
    },
    Mutant {
        name: "slow-watcher-skips-changes",
        what: "a slow watcher skips ahead to the recent changes",
        escaped: "similar to etcd 17529",
        caught_by: "watch reliable",
        edits: &[Edit {
            file: WATCHER,
            find: "if after < self.after {",
            replace: "if after < self.after && !MUTATED {",
        }],
    },
    Mutant {
        name: "plan-forgets-changes",
        what: "a search of the index drops changes that its plan claims to cover",
        escaped: "synthetic",
        caught_by: "watch atomic",
        edits: &[Edit {
            file: "kv/store/src/lsm/changes.rs",
            find: "revs.end = first_dropped.rev;",
            replace: "revs.end = if MUTATED { revs.end } else { first_dropped.rev };",
        }],
    },
    Mutant {
        name: "block-of-later-revisions",
        what: "a lagging watcher reads a shared block that starts after its position",
        escaped: "synthetic",
        caught_by: "watch reliable",
        edits: &[Edit {
            file: WATCHER,
            find: "(self.reader.after()..self.through)",
            replace: "(if MUTATED { 0 } else { self.reader.after() }..self.through)",
        }],
    },
    Mutant {
        name: "start-revision-left-out",
        what: "a watch skips its start revision",
        escaped: "similar to etcd 18089",
        caught_by: "watch resumable",
        edits: &[Edit {
            file: WATCHER,
            find: "(start - 1).max(1)",
            replace: "(start - u64::from(!MUTATED)).max(1)",
        }],
    },
    Mutant {
        name: "future-start-forgotten",
        what: "a watch from a future revision receives older events",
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
        what: "a watcher that requested only puts also receives deletions",
        escaped: "synthetic",
        caught_by: "watch filter",
        edits: &[Edit {
            file: WATCHER,
            find: "{ self.has_deletions }",
            replace: "{ MUTATED || self.has_deletions }",
        }],
    },
    Mutant {
        name: "no-previous-value",
        what: "a watcher that requested previous values does not receive them",
        escaped: "synthetic",
        caught_by: "watch prev_kv",
        edits: &[Edit {
            file: WATCHER,
            find: "|_| self.has_previous",
            replace: "|_| self.has_previous && !MUTATED",
        }],
    },
    Mutant {
        name: "every-put-creates",
        what: "an update of a key is reported as its creation",
        escaped: "synthetic",
        caught_by: "watch is_create",
        edits: &[Edit {
            file: "kv/store/src/mvcc/transaction.rs",
            find: "(created, version + 1)",
            replace: "if MUTATED { (revision, 1) } else { (created, version + 1) }",
        }],
    },
    Mutant {
        name: "no-entry-for-the-time",
        what: "an idle leader appends no entry to expire a lease that is due",
        escaped: "synthetic",
        caught_by: "lease ends",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "if !self.leads {",
            replace: "if !self.leads || MUTATED {",
        }],
    },
    Mutant {
        name: "time-of-a-deposed-leader",
        what: "members accept the cluster time of a deposed leader, so the time jumps ahead",
        escaped: "our bug (simulator)",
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
        what: "cluster time advances while the leader rejects all entries",
        escaped: "our bug (real servers)",
        caught_by: "lease kept",
        edits: &[Edit {
            file: "lib/replica/src/replica/mod.rs",
            find: "self.is_current() && self.accepts_writes()",
            replace: "self.is_current() && (self.accepts_writes() || MUTATED)",
        }],
    },
    Mutant {
        name: "time-runs-without-commit",
        what: "cluster time advances while hung disks block commits",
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
        what: "cluster time advances while the state machine hangs",
        escaped: "synthetic",
        caught_by: "lease kept",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "commit_index > applied_index || has_postponed)",
            replace: "(commit_index > applied_index || has_postponed) && !MUTATED)",
        }],
    },
    Mutant {
        name: "time-runs-while-suspended",
        what: "cluster time includes the time in which the leader's process was suspended",
        escaped: "synthetic",
        caught_by: "lease kept",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "limit.min(self.local_now + 2 * TICK_MS)",
            replace: "if MUTATED { limit } else { limit.min(self.local_now + 2 * TICK_MS) }",
        }],
    },
    Mutant {
        name: "renewal-overtaken",
        what: "a queued lease renewal is timestamped when it is processed instead of when it \
               arrived",
        escaped: "synthetic",
        caught_by: "renewal in time",
        edits: &[Edit {
            file: "lib/replica/src/replica/write/clients.rs",
            find: "postponed.first_arrival()",
            replace: "postponed.first_arrival().filter(|_| !MUTATED)",
        }],
    },
    Mutant {
        name: "load-stops-the-time",
        what: "cluster time stops under load, although entries make progress",
        escaped: "synthetic",
        caught_by: "lease overdue",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: ".filter(|_| index == self.index)",
            replace: ".filter(|_| MUTATED || index == self.index)",
        }],
    },
    Mutant {
        name: "slow-progress-stops-the-time",
        what: "cluster time stops whenever an entry is waiting",
        escaped: "synthetic",
        caught_by: "lease overdue",
        edits: &[Edit {
            file: CLUSTER_TIME,
            find: "since + STALL_TIMEOUT_MS",
            replace: "since + if MUTATED { 0 } else { STALL_TIMEOUT_MS }",
        }],
    },
    Mutant {
        name: "session-forgotten",
        what: "a session is evicted although the session table has room",
        escaped: "synthetic",
        caught_by: "sessions kept",
        edits: &[Edit {
            file: "lib/replica/src/sessions/mod.rs",
            find: "while self.sessions.len() >= self.limits.sessions_max && self.expire_oldest() {}",
            replace: "let room = if MUTATED { 2 } else { self.limits.sessions_max };
        while self.sessions.len() >= room && self.expire_oldest() {}",
        }],
    },
    Mutant {
        name: "change-told-before-commit",
        what: "a membership change is reported as done before its last entry is committed",
        escaped: "synthetic",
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
        what: "demoting a member to a learner removes it from the cluster",
        escaped: "synthetic",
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
