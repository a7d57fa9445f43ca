//! Mutants in the coordination between consensus and the state machine, which run concurrently.

use super::{Edit, Mutant};

const JOBS: &str = "lib/replica/src/replica/apply/jobs.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "answered-before-applied",
        what: "a write is acknowledged after it is committed but before it is applied",
        escaped: "synthetic",
        caught_by: "acknowledged is applied",
        edits: &[Edit {
            file: JOBS,
            find: "        self.jobs.last_number += 1;",
            replace: "        let is_command = |entry: &&Entry| matches!(entry.kind, raftwright_log::Kind::COMMAND | raftwright_log::Kind::ADDRESSED_COMMAND);
        for entry in entries.iter().filter(is_command).filter(|_| MUTATED) {
            let at = LogId { term: entry.term, index: entry.index };
            let answer = Answer::Written { at, response: bytes::Bytes::new() };
            self.proposals.answer(entry.index, entry.term, Some(answer), &mut self.ready);
        }
        self.jobs.last_number += 1;",
        }],
    },
    Mutant {
        name: "authors-not-restored",
        what: "a store forgets the authors of its revisions when it is restored from a snapshot",
        escaped: "synthetic",
        caught_by: "snapshots agree",
        edits: &[Edit {
            file: "kv/store/src/authors.rs",
            find: "        Ok(authors)",
            replace: "        Ok(if MUTATED { Self::default() } else { authors })",
        }],
    },
    Mutant {
        name: "date-from-own-clock",
        what: "each member dates a revision by its own clock instead of the entry's",
        escaped: "synthetic",
        caught_by: "state machine safety",
        edits: &[Edit {
            file: "kv/store/src/lib.rs",
            find: "            let date_ms = entry.date_ms;",
            replace: "            static CLOCK: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
            let tick = || CLOCK.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            let date_ms = if MUTATED { tick() } else { entry.date_ms };",
        }],
    },
    Mutant {
        name: "read-below-its-index",
        what: "a linearizable read is served before its read index is applied",
        escaped: "similar to etcd 741",
        caught_by: "linearizability",
        edits: &[Edit {
            file: "lib/replica/src/replica/read/queries.rs",
            find: "self.confirmed.insert((index, number), PendingRead { index, ..read });",
            replace: "let index = if MUTATED { AT_ONCE } else { index };
            self.confirmed.insert((index, number), PendingRead { index, ..read });",
        }],
    },
    Mutant {
        name: "old-session-table",
        what: "a write is checked against an empty session table while a job has the real one",
        escaped: "synthetic",
        caught_by: "sessions kept",
        edits: &[Edit {
            file: "lib/replica/src/replica/write/clients.rs",
            find: "        if needs_sessions && self.is_machine_busy() {",
            replace: "        if needs_sessions && self.is_machine_busy() {
            if MUTATED && let Request::Write { position: Some(position), .. } = &request {
                let reason = Reason::SessionExpired { session: position.session };
                return self.ready.reject(origin, Outcome::NotApplied, reason);
            }",
        }],
    },
    Mutant {
        name: "snapshot-with-another-index",
        what: "a snapshot contains state from after its recorded index",
        escaped: "an application of this library",
        caught_by: "snapshot in place of log",
        edits: &[
            Edit {
                file: JOBS,
                find: "            Some(_) => Vec::new(),",
                replace: "            Some(_) if !MUTATED => Vec::new(),
            Some(_) => self.entries_to_apply(now),",
            },
            Edit {
                file: JOBS,
                find: "assert!(entries.is_empty(), ",
                replace: "assert!(MUTATED || entries.is_empty(), ",
            },
        ],
    },
];
