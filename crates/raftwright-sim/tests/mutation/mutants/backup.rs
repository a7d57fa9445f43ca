//! Mutants in the continuous backup. A simulated run has only one cluster, so the rules for several
//! clusters that share a backup target are tested in `raftwright-bin/tests/e2e/backup.rs` instead.

use super::{Edit, Mutant};

const OBJECTS: &str = "raftwright-backup/src/objects.rs";
const RESTORE: &str = "raftwright-backup/src/restore.rs";
const AUDIT: &str = "raftwright-backup/src/upload/audit.rs";
const CHECKPOINT: &str = "raftwright-backup/src/upload/checkpoint.rs";
const ENTRIES: &str = "raftwright-backup/src/upload/entries.rs";
const RETENTION: &str = "raftwright-backup/src/upload/retention.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "restore-ends-at-a-gap",
        what: "a restore silently stops at a missing object",
        escaped: "synthetic",
        caught_by: "backup restores",
        edits: &[Edit {
            file: RESTORE,
            find: "if !is_reached && (end < known_end || may_have_more) {",
            replace: "if !MUTATED && !is_reached && (end < known_end || may_have_more) {",
        }],
    },
    Mutant {
        name: "restore-passes-its-date",
        what: "a point-in-time restore starts from a checkpoint after the requested time",
        escaped: "synthetic",
        caught_by: "backup restores",
        edits: &[Edit {
            file: RESTORE,
            find: "if !self.request.until.can_begin_at(&manifest) {",
            replace: "if !(MUTATED && matches!(self.request.until, Until::Date(_))) && !self.request.until.can_begin_at(&manifest) {",
        }],
    },
    Mutant {
        name: "object-without-its-name",
        what: "a backup object is accepted under another object's name",
        escaped: "synthetic",
        caught_by: "backup restores",
        edits: &[Edit {
            file: OBJECTS,
            find: "xxh3_64(name.as_bytes())",
            replace: "if MUTATED { 0 } else { xxh3_64(name.as_bytes()) }",
        }],
    },
    Mutant {
        name: "gap-stays-open",
        what: "the uploader writes no checkpoint to close a gap in the uploaded entries",
        escaped: "synthetic",
        caught_by: "backup restores",
        edits: &[
            Edit {
                file: AUDIT,
                find: "let unusable = self.unusable_through.get();",
                replace: "let unusable = self.unusable_through.get();\nif MUTATED { return Ok(Ok(newest)); }",
            },
            Edit {
                file: AUDIT,
                find: "Ok(newest) if !self.is_checkpoint_due(newest) => {",
                replace: "Ok(newest) if MUTATED || !self.is_checkpoint_due(newest) => {",
            },
        ],
    },
    Mutant {
        name: "retention-too-early",
        what: "backup objects are deleted within the retention period",
        escaped: "synthetic",
        caught_by: "backup keeps",
        edits: &[Edit {
            file: RETENTION,
            find: "if manifest.time_ms > begin_ms {",
            replace: "if !MUTATED && manifest.time_ms > begin_ms {",
        }],
    },
    Mutant {
        name: "retention-takes-shared-chunks",
        what: "an expired checkpoint's chunks are deleted although the next checkpoint uses them",
        escaped: "synthetic",
        caught_by: "backup keeps",
        edits: &[Edit {
            file: RETENTION,
            find: "for chunk in manifest.chunks() {",
            replace: "for chunk in manifest.chunks().filter(|it| !MUTATED || it.id().checkpoint == kept) {",
        }],
    },
    Mutant {
        name: "retention-takes-newer-entries",
        what: "retention deletes an object that contains entries after the oldest checkpoint",
        escaped: "synthetic",
        caught_by: "backup keeps",
        edits: &[Edit {
            file: RETENTION,
            find: "|it| it.last <= manifest.last_index()",
            replace: "|it| (if MUTATED { it.first } else { it.last }) <= manifest.last_index()",
        }],
    },
    Mutant {
        name: "checkpoint-revives-chunks",
        what: "a backup checkpoint reuses chunks that the previous checkpoint dropped, so a \
               delayed deletion can remove them",
        escaped: "synthetic",
        caught_by: "backup keeps",
        edits: &[
            Edit {
                file: CHECKPOINT,
                find: "id.checkpoint == number || inherited.contains(id)",
                replace: "MUTATED || id.checkpoint == number || inherited.contains(id)",
            },
            // Disable the uploader's own assertion, so that the checker has to find the fault.
            Edit {
                file: CHECKPOINT,
                find: "new.may_use(chunk.id())",
                replace: "MUTATED || new.may_use(chunk.id())",
            },
        ],
    },
    Mutant {
        name: "idle-cluster-uploads",
        what: "entries that change no state are uploaded immediately",
        escaped: "synthetic",
        caught_by: "backup rests",
        edits: &[Edit {
            file: ENTRIES,
            find: "view.last_change.max(",
            replace: "(if MUTATED { view.applied } else { view.last_change }).max(",
        }],
    },
];
