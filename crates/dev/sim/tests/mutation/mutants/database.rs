//! Mutants in the commits and the startup of an on-disk state machine.

use super::{Edit, Mutant};

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "commit-above-the-disk",
        what: "a database commits entries that are not yet durable in the log",
        escaped: "similar to dragonboat 369",
        caught_by: "snapshot in place of log",
        edits: &[Edit {
            file: "lib/replica/src/replica/snapshot/lifecycle.rs",
            find: "        if !is_due || self.awaits_durable_log {",
            replace: "        if !is_due || self.awaits_durable_log && !(MUTATED && cx.machine.database.is_some()) {",
        }],
    },
    Mutant {
        name: "filled-before-the-reset",
        what: "a leader's snapshot is committed to a database before the log is reset to that \
               snapshot",
        escaped: "synthetic",
        caught_by: "snapshot in place of log",
        edits: &[Edit {
            file: "lib/replica/src/replica/apply/jobs.rs",
            find: "!self.snapshots.is_resetting_log()",
            replace: "(MUTATED || !self.snapshots.is_resetting_log())",
        }],
    },
    Mutant {
        name: "compacted-before-the-commit",
        what: "the log is compacted before the database has committed the entries",
        escaped: "rule R9",
        caught_by: "snapshot in place of log",
        edits: &[Edit {
            file: "lib/replica/src/replica/apply/database_commits.rs",
            find: "        if has_committed {
            self.snapshots.note_database_commit(database.at);",
            replace:
                "        if MUTATED && let Ok(term) = self.raft.term_at(self.machine.applied()) {
            self.snapshots.note_database_commit(LogId { term, index: self.machine.applied() });
            self.compact_log();
        }
        if has_committed {
            self.snapshots.note_database_commit(database.at);",
        }],
    },
    Mutant {
        name: "newer-snapshot-ignored",
        what: "startup uses the database although a snapshot file is newer",
        escaped: "similar to rqlite 2747",
        caught_by: "recovery",
        edits: &[Edit {
            file: "lib/replica/src/storage/database.rs",
            find: "id.index > machine.applied()",
            replace: "!MUTATED && id.index > machine.applied()",
        }],
    },
];
