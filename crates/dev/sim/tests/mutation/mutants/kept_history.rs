//! Mutants in the kept history, in reverts, and in early compaction.

use super::{Edit, Mutant};

const KEPT: &str = "kv/store/src/lsm/kept/mod.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "gc-keeps-no-file",
        what: "value-log GC deletes a replaced file, although the history still reaches into it",
        escaped: "synthetic",
        caught_by: "past",
        edits: &[Edit {
            file: "kv/store/src/lsm/value_log_gc.rs",
            find: "if self.with_garbage.contains(&table.file.name()) {",
            replace: "if !MUTATED && self.with_garbage.contains(&table.file.name()) {",
        }],
    },
    Mutant {
        name: "discarded-file-leaves-the-reach",
        what: "a member forgets a file that it has discarded for lack of space, but reaches as far as before",
        escaped: "synthetic",
        caught_by: "past",
        edits: &[Edit {
            file: KEPT,
            find: "state.forget_through(expired.max(files.discarded_through()));",
            replace: "if MUTATED { state.files.retain(|it| it.id.rank > files.discarded_through()); } \
                state.forget_through(if MUTATED { expired } else { expired.max(files.discarded_through()) });",
        }],
    },
    Mutant {
        name: "missing-file-leaves-the-reach",
        what: "a restart skips a kept file that is missing, but reaches as far as before",
        escaped: "synthetic",
        caught_by: "past",
        edits: &[Edit {
            file: "kv/store/src/lsm/kept/list.rs",
            find: "self.files.retain(|file| !file.span.is_empty());",
            replace: "self.files.retain(|file| !file.span.is_empty() && (!MUTATED || is_present(file.id)));",
        }],
    },
    Mutant {
        name: "list-trusted-for-a-foreign-checkpoint",
        what: "a member continues its kept history with the leader's checkpoint",
        escaped: "synthetic",
        caught_by: "past",
        edits: &[Edit {
            file: KEPT,
            find: "it.checkpoints.contains(&checkpoint))",
            replace: "MUTATED || it.checkpoints.contains(&checkpoint))",
        }],
    },
    Mutant {
        name: "restart-loses-the-kept-history",
        what: "the list of kept files is never saved, so each restart begins a new history",
        escaped: "synthetic",
        caught_by: "history kept",
        edits: &[Edit {
            file: KEPT,
            find: "if let Some(list) = list {",
            replace: "if let Some(list) = list.filter(|_| !MUTATED) {",
        }],
    },
    Mutant {
        name: "put-back-ignores-tombstones",
        what: "a revert overwrites a key that a client has deleted since the plan",
        escaped: "synthetic",
        caught_by: "transactions",
        edits: &[Edit {
            file: "kv/store/src/mvcc/transaction.rs",
            find: "|it| it.mod_revision > unchanged_since)",
            replace: "|it| it.mod_revision > unchanged_since && !(MUTATED && it.version == 0))",
        }],
    },
    Mutant {
        name: "compaction-without-a-shortage",
        what: "the leader compacts the history early, although no write needs its space",
        escaped: "synthetic",
        caught_by: "transactions",
        edits: &[Edit {
            file: "kv/store/src/retention.rs",
            find: "if self.map.is_space_wanted() {",
            replace: "if self.map.is_space_wanted() || MUTATED && self.map.history_bytes > 2000 {",
        }],
    },
];
