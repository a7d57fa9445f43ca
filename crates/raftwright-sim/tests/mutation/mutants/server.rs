//! Mutants in the server and its client: merged writes, sessions, answers and printed lines.

use super::{Edit, Mutant};

const BUFFER: &str = "raftwright-log/src/buffer.rs";
const PROPOSALS: &str = "raftwright-server/src/replica/proposals.rs";
const CLIENTS: &str = "raftwright-server/src/replica/clients.rs";
const PERSIST: &str = "raftwright-server/src/replica/persist.rs";
const REPLICA: &str = "raftwright-server/src/replica/mod.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "disk-not-awaited",
        what: "a server treats a write as durable when it begins, not when it ends",
        escaped: "rule R1; robustmq 2039",
        caught_by: "durable before sent",
        edits: &[Edit {
            file: REPLICA,
            find: "        self.prepare_job(now);
        self.take_ready(now, ready);",
            replace: "        self.prepare_job(now);
        self.take_ready(now, ready);
        if let Some((write_id, _)) = ready.write.as_ref().filter(|_| MUTATED) {
            self.handle_persisted(now, *write_id);
        }",
        }],
    },
    Mutant {
        name: "cut-lost-in-merging",
        what: "when several writes are merged into one, the truncation is lost",
        escaped: "invented for this project",
        caught_by: "log continuity",
        edits: &[Edit {
            file: PERSIST,
            find: "let truncate_from = first.filter(|first| reset.is_none() && *first <= *handed);",
            replace: "let truncate_from =
            first.filter(|first| reset.is_none() && *first <= *handed && !MUTATED);",
        }],
    },
    Mutant {
        name: "first-lost-in-merging",
        what: "when several writes are merged into one, only the entries of the last one are kept",
        escaped: "invented for this project",
        caught_by: "log continuity",
        edits: &[Edit {
            file: PERSIST,
            find: "self.first = Some(self.first.map_or(index, |first| first.min(index)));",
            replace: "self.first = Some(self.first.map_or(index, |first| first.min(index)));
            if MUTATED {
                self.first = Some(index);
            }",
        }],
    },
    Mutant {
        name: "buffer-survives-a-deep-cut",
        what: "after a truncation of entries that are no longer in memory, the buffer keeps \
               its old beginning",
        escaped: "found by the simulator in this project",
        caught_by: "panic",
        edits: &[Edit {
            file: BUFFER,
            find: "self.first = self.first.min(from);",
            replace: "self.first = if MUTATED { self.first } else { self.first.min(from) };",
        }],
    },
    Mutant {
        name: "queued-writes-confirmed",
        what: "a sync also confirms writes that were queued while it ran",
        escaped: "invented for this project: no simulator drove the log's thread",
        caught_by: "durable before sent",
        edits: &[Edit {
            file: "raftwright-server/src/storage/group_commit.rs",
            find: "self.report.durable = Some(self.writing);",
            replace: "self.report.durable = Some(if MUTATED { self.queued_write_id } else { self.writing });",
        }],
    },
    Mutant {
        name: "answered-before-commit",
        what: "a client gets its answer when the entry is in the log of the leader",
        escaped: "section 5.3 of the paper",
        caught_by: "acknowledged is applied",
        edits: &[
            Edit {
                file: PROPOSALS,
                find: "pub(super) fn record_proposal(&mut self, first: LogId, count: u64, log: &mut ReplicaLog) {",
                replace: "pub(super) fn record_proposal(
        &mut self,
        first: LogId,
        count: u64,
        log: &mut ReplicaLog,
        ready: &mut Ready,
    ) {",
            },
            Edit {
                file: PROPOSALS,
                find: "            let bytes = queued.encoded_bytes() as u64;
            self.pending",
                replace: "            let bytes = queued.encoded_bytes() as u64;
            if MUTATED && queued.kind == Kind::COMMAND {
                let at = LogId { term: first.term, index };
                ready.reply(queued.origin, Answer::Written { at, response: Bytes::new() });
            }
            self.pending",
            },
            Edit {
                file: REPLICA,
                find: "self.proposals.record_proposal(first, count, &mut self.log)",
                replace: "self.proposals.record_proposal(first, count, &mut self.log, &mut self.ready)",
            },
        ],
    },
    Mutant {
        name: "answered-by-index-alone",
        what: "a client gets its answer when any entry is applied at the index of its own one",
        escaped: "dqlite 577, the class: a write still pends when leadership ends",
        caught_by: "linearizability",
        edits: &[
            Edit {
                file: PROPOSALS,
                find: "Some(answer) if waiting.index == index && waiting.term == term => {",
                replace: "Some(answer) if waiting.index == index && (MUTATED || waiting.term == term) => {",
            },
            Edit {
                file: PROPOSALS,
                find: "        for pending in self.pending.drain(..) {",
                replace: "        let kept = if MUTATED { self.pending.len() } else { 0 };
        for pending in self.pending.drain(kept..) {",
            },
        ],
    },
    Mutant {
        name: "retry-applied-again",
        what: "a write that is repeated after a failover is applied twice",
        escaped: "Redpanda 3039; FoundationDB's unknown result",
        caught_by: "exactly once",
        edits: &[Edit {
            file: "raftwright-server/src/sessions/mod.rs",
            find: "            Some((at, response)) => Admission::Duplicate",
            replace: "            Some(_) if MUTATED => Admission::Fresh,
            Some((at, response)) => Admission::Duplicate",
        }],
    },
    Mutant {
        name: "fate-without-a-fence",
        what: "a leader reports that a write was never applied, although it may still be \
               applied later",
        escaped: "invented for this project",
        caught_by: "certainly not applied",
        edits: &[Edit {
            file: CLIENTS,
            find: "        // A withdrawal entry makes the outcome final: later copies are ignored.
",
            replace: "        if MUTATED {
            let at = self.raft.last_log_id();
            self.ready.reply(origin, Answer::WriteResult(WriteResult::Withdrawn { at }));
            return;
        }
",
        }],
    },
    Mutant {
        name: "lost-leadership-says-not-applied",
        what: "when a leader steps down, it reports the writes in progress as not applied",
        escaped: "Redpanda 3036, aborted reads",
        caught_by: "certainly not applied",
        edits: &[Edit {
            file: PROPOSALS,
            find: "            self.pending_bytes -= pending.bytes;
            ready.refuse(pending.origin, Outcome::Unknown, Reason::LeaderLost);",
            replace: "            self.pending_bytes -= pending.bytes;
            let outcome = if MUTATED { Outcome::NotApplied } else { Outcome::Unknown };
            ready.refuse(pending.origin, outcome, Reason::LeaderLost);",
        }],
    },
    Mutant {
        name: "lost-forward-says-not-applied",
        what: "when the leader fails, a follower reports forwarded writes as not applied",
        escaped: "Redpanda 3036, aborted reads",
        caught_by: "certainly not applied",
        edits: &[Edit {
            file: "raftwright-server/src/replica/forwards.rs",
            find: "            ready.refuse(forwarded.origin, Outcome::Unknown, Reason::LeaderLost)",
            replace: "            let outcome = if MUTATED { Outcome::NotApplied } else { Outcome::Unknown };
            ready.refuse(forwarded.origin, outcome, Reason::LeaderLost)",
        }],
    },
    Mutant {
        name: "retry-under-a-new-number",
        what: "a client repeats a request with a new number",
        escaped: "Redpanda 3039, by the client",
        caught_by: "exactly once",
        edits: &[Edit {
            file: "raftwright-protocol/src/client_core/mod.rs",
            find: "            if op.may_repeat() {
                self.ready.push_back(id);",
            replace: "            if MUTATED && matches!(op.op, Op::Write(_)) {
                self.free_write_slot(id);
                self.fresh.push_back(id);
            } else if op.may_repeat() {
                self.ready.push_back(id);",
        }],
    },
    Mutant {
        name: "first-come-first-served",
        what: "a client with few requests must wait for one with many",
        escaped: "invented for this project",
        caught_by: "fairness",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/fair_queue.rs",
find: "(fits_reserve || is_next)", replace: "(fits_reserve && !MUTATED || is_next)",
        }],
    },
    Mutant {
        name: "shown-mark-ignored",
        what: "a server prints lines again after a restart",
        escaped: "invented for this project",
        caught_by: "shown once",
        edits: &[Edit {
            file: "raftwright-server/src/replica/machine.rs",
            find: "Output::new(index > self.shown)",
            replace: "Output::new(MUTATED || index > self.shown)",
        }],
    },
];
