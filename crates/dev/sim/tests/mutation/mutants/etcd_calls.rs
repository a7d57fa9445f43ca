//! Bugs in the handlers of etcd's KV and Lease services, and in the store's read path.

use super::{Edit, Mutant};

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "range-skips-the-barrier",
        what: "a linearizable range reads the local state at once",
        escaped: "synthetic",
        caught_by: "linearizability",
        edits: &[Edit {
            file: "kv/handlers/src/kv/range.rs",
            find: "View::open(etcd, consistency_of(request),",
            replace: "View::open(etcd, if MUTATED { Consistency::Local } else { consistency_of(request) },",
        }],
    },
    Mutant {
        name: "one-serializable-read-is-enough",
        what: "a transaction skips the barrier if any of its reads is serializable",
        escaped: "synthetic",
        caught_by: "linearizability",
        edits: &[Edit {
            file: "kv/handlers/src/kv/read_only_txn.rs",
            find: "ranges.iter().all(|range| range.serializable)",
            replace: "ranges.iter().all(|range| range.serializable)
                || MUTATED && ranges.iter().any(|range| range.serializable)",
        }],
    },
    Mutant {
        name: "page-at-the-newest-revision",
        what: "the part of a response that is read while it is sent ignores its revision",
        escaped: "synthetic",
        caught_by: "etcd responses",
        edits: &[Edit {
            file: "kv/handlers/src/read/unread.rs",
            find: "let range = Range { limit: count as u64, ..part.clone() };",
            replace: "let revision = if MUTATED { 0 } else { part.revision };
                let range = Range { limit: count as u64, revision, ..part.clone() };",
        }],
    },
    Mutant {
        name: "before-and-after-swapped",
        what: "a large read in a transaction sees the later changes instead of the earlier ones",
        escaped: "synthetic",
        caught_by: "etcd responses",
        edits: &[Edit {
            file: "kv/handlers/src/kv/large_results.rs",
            find: "selection.parts = split(&selection.parts[0], &changed, before, after);",
            replace:
                "let (before, after) = if MUTATED { (after, before) } else { (before, after) };
                selection.parts = split(&selection.parts[0], &changed, before, after);",
        }],
    },
    Mutant {
        name: "recreated-key-is-read",
        what: "a large read between a deletion and a put sees the new key",
        escaped: "synthetic",
        caught_by: "etcd responses",
        edits: &[Edit {
            file: "kv/handlers/src/kv/large_results.rs",
            find: "omit_recreated(&mut selection.parts, &later, after);",
            replace: "if !MUTATED { omit_recreated(&mut selection.parts, &later, after); }",
        }],
    },
    Mutant {
        name: "truncated-result-is-sent",
        what: "a transaction returns only the records that fit into its command's result",
        escaped: "synthetic",
        caught_by: "etcd responses",
        edits: &[Edit {
            file: "kv/handlers/src/kv/large_results.rs",
            find: "!found.more || has_limit",
            replace: "!found.more || has_limit || MUTATED",
        }],
    },
    Mutant {
        name: "count-stops-at-the-limit",
        what: "the count of a range leaves out the keys beyond its limit",
        escaped: "synthetic",
        caught_by: "etcd responses",
        edits: &[Edit {
            file: "kv/handlers/src/read/view.rs",
            find: "Ok(Totals { count: found as u64 + left, more: left > 0 })",
            replace: "Ok(Totals { count: found as u64 + if MUTATED { 0 } else { left }, more: left > 0 })",
        }],
    },
    Mutant {
        name: "sort-repeats-a-pass",
        what: "a sort in several passes returns the last record of a pass again",
        escaped: "synthetic",
        caught_by: "state files",
        edits: &[Edit {
            file: "kv/handlers/src/read/sort.rs",
            find: "&& !self.is_less(after, &head, view, mode)?",
            replace: "&& !self.is_less(after, &head, view, mode)?
                && !(MUTATED && after.record.key() == head.record.key())",
        }],
    },
    Mutant {
        name: "sort-by-the-start-of-values",
        what: "a sort by value compares only the bytes that it keeps in memory",
        escaped: "synthetic",
        caught_by: "etcd responses",
        edits: &[Edit {
            file: "kv/handlers/src/read/sort.rs",
            find: "if !needs_values {",
            replace: "if !needs_values || MUTATED {",
        }],
    },
    Mutant {
        name: "negative-operand-wraps",
        what: "a compare with a negative version treats it as a huge one",
        escaped: "synthetic",
        caught_by: "etcd responses",
        edits: &[Edit {
            file: "kv/handlers/src/kv/txn.rs",
            find: "let is_negative = number < 0 &&",
            replace: "let is_negative = !MUTATED && number < 0 &&",
        }],
    },
    Mutant {
        name: "header-ignores-earlier-writes",
        what: "a read after a put in one transaction reports the old revision",
        escaped: "synthetic",
        caught_by: "etcd responses",
        edits: &[Edit {
            file: "kv/handlers/src/kv/txn.rs",
            find: "self.current = self.last;",
            replace: "if MUTATED { return inner_header(self.last); }
                self.current = self.last;",
        }],
    },
    Mutant {
        name: "view-checks-no-keys",
        what: "a user can read any key",
        escaped: "synthetic",
        caught_by: "authority",
        edits: &[Edit {
            file: "kv/handlers/src/read/view.rs",
            find: "self.check(|user| user.allow(Access::Read, &keys.scope()))",
            replace: "self.check(|user| MUTATED || user.allow(Access::Read, &keys.scope()))",
        }],
    },
    Mutant {
        name: "read-only-branch-unchecked",
        what: "a read-only transaction needs no permission for the branch that does not run",
        escaped: "synthetic",
        caught_by: "authority",
        edits: &[Edit {
            file: "kv/handlers/src/kv/read_only_txn.rs",
            find: "view.check(|user| permits_txn(user, txn))?;",
            replace: "view.check(|user| MUTATED || permits_txn(user, txn))?;",
        }],
    },
    Mutant {
        name: "lease-reveals-its-keys",
        what: "any user can list the keys of a lease",
        escaped: "synthetic",
        caught_by: "authority",
        edits: &[Edit {
            file: "kv/handlers/src/lease.rs",
            find: "response.keys.iter().all(|key| user.allow(",
            replace: "response.keys.iter().all(|key| MUTATED || user.allow(",
        }],
    },
    Mutant {
        name: "count-at-the-newest-revision",
        what: "a read of an older revision counts the current keys",
        escaped: "synthetic",
        caught_by: "etcd responses",
        edits: &[Edit {
            file: "kv/store/src/mvcc/view.rs",
            find: "Ok(self.layers.count(keys, revision, mode)?)",
            replace: "Ok(self.layers.count(keys, if MUTATED { self.revision } else { revision }, mode)?)",
        }],
    },
    Mutant {
        name: "view-reads-compacted-history",
        what: "a view can be opened before the compacted revision",
        escaped: "synthetic",
        caught_by: "etcd responses",
        edits: &[Edit {
            file: "kv/store/src/mvcc/view.rs",
            find: "oldest_wanted.clamp(self.oldest_readable(), self.revision)",
            replace: "oldest_wanted.clamp(if MUTATED { 1 } else { self.oldest_readable() }, self.revision)",
        }],
    },
    Mutant {
        name: "value-length-includes-the-key",
        what: "the index reports a wrong length, so a large response breaks off",
        escaped: "synthetic",
        caught_by: "state files",
        edits: &[Edit {
            file: "kv/store/src/mvcc/view.rs",
            find: "version.size().saturating_sub(head_bytes) as usize",
            replace: "version.size().saturating_sub(if MUTATED { RECORD_BYTES as u64 } else { head_bytes }) as usize",
        }],
    },
];
