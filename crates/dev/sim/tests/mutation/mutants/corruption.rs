//! Mutants in the handling of disk corruption: lost entries, diverged logs and repairs.

use super::{Edit, Mutant};

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "vote-ignores-the-loss",
        what: "a member that lost entries votes for a candidate that lacks them too",
        escaped: "our bug",
        caught_by: "votes look at logs",
        edits: &[Edit {
            file: "lib/core/src/rules/election.rs",
            find: "self.rejection_for_lost_entries(request.last_log_id)",
            replace: "self.rejection_for_lost_entries(request.last_log_id).filter(|_| !MUTATED)",
        }],
    },
    Mutant {
        name: "campaign-with-a-loss",
        what: "a member that lost entries becomes a candidate",
        escaped: "our bug",
        caught_by: "votes look at logs",
        edits: &[Edit {
            file: "lib/core/src/rules/election.rs",
            find: "&& self.last_lost_id.is_none()",
            replace: "&& (MUTATED || self.last_lost_id.is_none())",
        }],
    },
    Mutant {
        name: "loss-forgotten-at-start",
        what: "after another restart, a member forgets that it lost entries",
        escaped: "our bug",
        caught_by: "corruption",
        edits: &[Edit {
            file: "lib/log/src/recover/replay.rs",
            find: "self.state.last_lost_id = header.last_lost_id;",
            replace: "self.state.last_lost_id = header.last_lost_id.filter(|_| !MUTATED);",
        }],
    },
    Mutant {
        name: "loss-never-ends",
        what: "a member never becomes a candidate again, even after recovering its lost entries",
        escaped: "synthetic",
        caught_by: "liveness",
        edits: &[Edit {
            file: "lib/core/src/raft.rs",
            find: "self.end_loss_if_caught_up();",
            replace: "if !MUTATED { self.end_loss_if_caught_up(); }",
        }],
    },
    Mutant {
        name: "damage-taken-for-torn",
        what: "a corrupt last write is discarded as if it were torn",
        escaped: "FAST'18, \"Protocol-Aware Recovery\"",
        caught_by: "corruption",
        edits: &[Edit {
            file: "lib/log/src/recover/tail.rs",
            find: "|pages| is_torn(",
            replace: "|pages| MUTATED || is_torn(",
        }],
    },
    Mutant {
        name: "torn-taken-for-damage",
        what: "a torn write is treated as data loss, so a power cut can block the cluster",
        escaped: "FAST'18",
        caught_by: "torn writes",
        edits: &[Edit {
            file: "lib/log/src/recover/tail.rs",
            find: "sectors.contains(&Sector::Unwritten)",
            replace: "!MUTATED && sectors.contains(&Sector::Unwritten)",
        }],
    },
    Mutant {
        name: "contradiction-ignored",
        what: "a member keeps serving although the leader's log conflicts with one of its \
               committed entries",
        escaped: "our bug",
        caught_by: "contradiction",
        edits: &[Edit {
            file: "lib/core/src/rules/corruption.rs",
            find: "self.outputs.push(Output::Contradicted { at });",
            replace: "if !MUTATED { self.outputs.push(Output::Contradicted { at }); }",
        }],
    },
    Mutant {
        name: "contradiction-forgotten-at-start",
        what: "a member with a diverged log serves again after a restart",
        escaped: "synthetic",
        caught_by: "contradiction",
        edits: &[Edit {
            file: "lib/log/src/dir/mod.rs",
            find: "log.recovered.diverged_at = diverged_at;",
            replace: "log.recovered.diverged_at = diverged_at.filter(|_| !MUTATED);",
        }],
    },
    Mutant {
        name: "repair-under-the-old-id",
        what: "a corrupt member restarts with an empty log under its old ID",
        escaped: "FAST'18",
        caught_by: "panic",
        edits: &[
            Edit {
                file: "lib/replica/src/server/joining.rs",
                find: "let is_new_id = ",
                replace: "let is_new_id = MUTATED || ",
            },
            Edit {
                file: "lib/replica/src/server/member/admission.rs",
                find: "if server.former_id.is_some_and(is_lost) {",
                replace: "if !MUTATED && server.former_id.is_some_and(is_lost) {",
            },
        ],
    },
    Mutant {
        name: "repair-without-a-majority",
        what: "a corrupt member discards its files before a majority has re-added it",
        escaped: "FAST'18",
        caught_by: "repair",
        edits: &[Edit {
            file: "lib/replica/src/server/joining.rs",
            find: "joining.corruption = Some(corruption);",
            replace: "let me = corruption.me.clone();
        joining.corruption = Some(corruption);
        if MUTATED {
            joining.become_member(me.cluster, NodeId(me.id.0 + 1000), me.initial_members, me.lineage);
        }",
        }],
    },
    Mutant {
        name: "repair-never-ends",
        what: "a repaired member's new ID never replaces its old ID",
        escaped: "synthetic",
        caught_by: "liveness",
        edits: &[Edit {
            file: "lib/replica/src/replica/mod.rs",
            find: "self.continue_log_repair(now);",
            replace: "if !MUTATED { self.continue_log_repair(now); }",
        }],
    },
    Mutant {
        name: "recorded-end-ignored",
        what: "a member whose log has lost its end does not notice",
        escaped: "our bug",
        caught_by: "corruption",
        edits: &[Edit {
            file: "lib/log/src/recover/replay.rs",
            find: "if is_reached || epoch > end.epoch {",
            replace: "if MUTATED || is_reached || epoch > end.epoch {",
        }],
    },
    Mutant {
        name: "snapshot-ahead-ignored",
        what: "a member ignores a snapshot that reaches beyond its log",
        escaped: "our bug",
        caught_by: "kept on disk",
        edits: &[Edit {
            file: "lib/replica/src/storage/newer_snapshot.rs",
            find: "if let Some(at) = found {",
            replace: "if let Some(at) = found.filter(|_| !MUTATED) {",
        }],
    },
];
