//! Mutants in the server and its client: merged writes, sessions, responses and printed output.

use super::{Edit, Mutant};

const BUFFER: &str = "lib/log/src/buffer.rs";
const PROPOSALS: &str = "lib/replica/src/replica/write/proposals.rs";
const CLIENTS: &str = "lib/replica/src/replica/write/clients.rs";
const PERSIST: &str = "lib/replica/src/replica/write/persist.rs";
const REPLICA: &str = "lib/replica/src/replica/mod.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "disk-not-awaited",
        what: "a server treats a disk write as durable as soon as it is submitted",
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
        what: "merging several disk writes loses a truncation",
        escaped: "synthetic",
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
        what: "merging several disk writes keeps only the entries of the last write",
        escaped: "synthetic",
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
        what: "the log buffer keeps its first index when the log is truncated below that index",
        escaped: "our bug (simulator)",
        caught_by: "panic",
        edits: &[Edit {
            file: BUFFER,
            find: "self.first = self.first.min(from);",
            replace: "self.first = if MUTATED { self.first } else { self.first.min(from) };",
        }],
    },
    Mutant {
        name: "queued-writes-confirmed",
        what: "an fsync also acknowledges writes that were queued while it ran",
        escaped: "synthetic",
        caught_by: "durable before sent",
        edits: &[Edit {
            file: "lib/replica/src/storage/group_commit.rs",
            find: "self.report.durable = Some(self.writing);",
            replace: "self.report.durable = Some(if MUTATED { self.queued_write_id } else { self.writing });",
        }],
    },
    Mutant {
        name: "answered-before-commit",
        what: "a write is acknowledged as soon as it is in the leader's log",
        escaped: "paper 5.3",
        caught_by: "acknowledged is applied",
        edits: &[
            Edit {
                file: PROPOSALS,
                find: "pub(crate) fn record_proposal(&mut self, first: LogId, count: u64, log: &mut ReplicaLog) {",
                replace: "pub(crate) fn record_proposal(
        &mut self,
        first: LogId,
        count: u64,
        log: &mut ReplicaLog,
        ready: &mut Ready,
    ) {",
            },
            Edit {
                file: PROPOSALS,
                find: "            let bytes = queued.encoded_bytes() as u64;",
                replace: "            let bytes = queued.encoded_bytes() as u64;
            if MUTATED && matches!(queued.kind, Kind::COMMAND | Kind::ADDRESSED_COMMAND) {
                let at = LogId { term: first.term, index };
                ready.reply(queued.origin, Answer::Written { at, response: Bytes::new() });
            }",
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
        what: "a write is acknowledged when a different entry is applied at its index",
        escaped: "similar to dqlite 577",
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
            Edit {
                file: PROPOSALS,
                find: "assert!(!self.batch.is_empty() || ",
                replace: "assert!(MUTATED || !self.batch.is_empty() || ",
            },
        ],
    },
    Mutant {
        name: "retry-applied-again",
        what: "a write that is retried after a failover is applied twice",
        escaped: "Redpanda 3039; FoundationDB's unknown result",
        caught_by: "exactly once",
        edits: &[Edit {
            file: "lib/replica/src/sessions/mod.rs",
            find: "            Some((at, response)) => Admission::Duplicate",
            replace: "            Some(_) if MUTATED => Admission::Fresh,
            Some((at, response)) => Admission::Duplicate",
        }],
    },
    Mutant {
        name: "fate-without-a-fence",
        what: "a leader reports a write as not applied while it can still be applied",
        escaped: "synthetic",
        caught_by: "certainly not applied",
        edits: &[Edit {
            file: CLIENTS,
            find: "        // A withdrawal entry makes the outcome final: later copies are ignored.
",
            replace: "        if MUTATED {
            let at = self.raft.last_log_id();
            self.ready.reply(origin, Answer::WriteResult(WriteResult::Withdrawn { at }));
            return Ok(());
        }
",
        }],
    },
    Mutant {
        name: "lost-leadership-says-not-applied",
        what: "a leader that steps down reports pending writes as not applied",
        escaped: "Redpanda 3036, aborted reads",
        caught_by: "certainly not applied",
        edits: &[Edit {
            file: PROPOSALS,
            find: "            self.pending_bytes -= pending.bytes;
            ready.reject(pending.origin, Outcome::Unknown, Reason::LeaderLost);",
            replace: "            self.pending_bytes -= pending.bytes;
            let outcome = if MUTATED { Outcome::NotApplied } else { Outcome::Unknown };
            ready.reject(pending.origin, outcome, Reason::LeaderLost);",
        }],
    },
    Mutant {
        name: "lost-forward-says-not-applied",
        what: "when the leader fails, a follower reports forwarded writes as not applied",
        escaped: "Redpanda 3036, aborted reads",
        caught_by: "certainly not applied",
        edits: &[Edit {
            file: "lib/replica/src/replica/write/forwards.rs",
            find: "            ready.reject(forwarded.origin, Outcome::Unknown, Reason::LeaderLost)",
            replace: "            let outcome = if MUTATED { Outcome::NotApplied } else { Outcome::Unknown };
            ready.reject(forwarded.origin, outcome, Reason::LeaderLost)",
        }],
    },
    Mutant {
        name: "pipeline-unordered",
        what: "the leader admits a pipelined write although it lacks the previous one",
        escaped: "synthetic",
        caught_by: "pipeline order",
        edits: &[Edit {
            file: "lib/replica/src/replica/write/clients.rs",
            find: "if may_be_withdrawn || !self.proposals.contains(write) {",
            replace: "if !MUTATED && (may_be_withdrawn || !self.proposals.contains(write)) {",
        }],
    },
    Mutant {
        name: "pipeline-continues",
        what: "a pipeline sends further writes after one has failed",
        escaped: "synthetic",
        caught_by: "pipeline order",
        edits: &[Edit {
            file: "lib/protocol/src/client_core/pipeline.rs",
            find: "if place.pipeline.is_broken_before(id) {",
            replace: "if !MUTATED && place.pipeline.is_broken_before(id) {",
        }],
    },
    Mutant {
        name: "answered-before-local-apply",
        what: "a follower acknowledges an etcd client's write before it has applied the write",
        escaped: "synthetic",
        caught_by: "read your writes",
        edits: &[Edit {
            file: "lib/replica/src/server/local_clients.rs",
            find: " && at.index > self.applied",
            replace: " && at.index > self.applied && !MUTATED",
        }],
    },
    Mutant {
        name: "retry-under-a-new-number",
        what: "a client retries a request with a new sequence number",
        escaped: "similar to Redpanda 3039",
        caught_by: "exactly once",
        edits: &[Edit {
            file: "lib/protocol/src/client_core/mod.rs",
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
        what: "a client with few requests is queued behind a client with many",
        escaped: "synthetic",
        caught_by: "fairness",
        edits: &[Edit {
            file: "lib/replica/src/server/member/fair_queue.rs",
find: "(fits_reserve || is_next)", replace: "(fits_reserve && !MUTATED || is_next)",
        }],
    },
    Mutant {
        name: "answer-unrecorded",
        what: "under some leaders, the record of an acknowledged write lacks its answer",
        escaped: "synthetic",
        caught_by: "call records",
        edits: &[Edit {
            file: "lib/replica/src/server/member/ready.rs",
            find: "let answer = (origin.call != 0).then(",
            replace: "let is_lost = MUTATED && self.elections.leader().is_some_and(|leader| leader.0 != 1);
        let answer = (origin.call != 0 && !is_lost).then(",
        }],
    },
    Mutant {
        name: "call-recorded-twice",
        what: "an answered call stays open, and has a second record when its connection closes",
        escaped: "synthetic",
        caught_by: "call records",
        edits: &[Edit {
            file: "lib/replica/src/server/member/calls.rs",
            find: "        call.answer = answer;",
            replace: "if MUTATED {
            let copy = EndedCall { request: call.request.clone(), answer: None, reply: None, ..*call };
            self.open.insert((origin.connection, origin.call), Box::new(copy));
        }
        call.answer = answer;",
        }],
    },
    Mutant {
        name: "record-of-another-call",
        what: "an answer is recorded with the request of another open call",
        escaped: "synthetic",
        caught_by: "call records",
        edits: &[Edit {
            file: "lib/replica/src/server/member/calls.rs",
            find: "        call.answer = answer;",
            replace: "if MUTATED && let Some((_, other)) = self.open.last_key_value() {
            call.request = other.request.clone();
        }
        call.answer = answer;",
        }],
    },
    Mutant {
        name: "shown-mark-ignored",
        what: "after a restart, a server prints the output of earlier commands again",
        escaped: "synthetic",
        caught_by: "shown once",
        edits: &[Edit {
            file: "lib/replica/src/replica/apply/machine.rs",
            find: "Output::new(index > self.shown)",
            replace: "Output::new(MUTATED || index > self.shown)",
        }],
    },
];
