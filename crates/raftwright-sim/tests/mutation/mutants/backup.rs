//! Mutants of the continuous backup. `raftwright-bin/tests/e2e/backup.rs` covers the rules for several clusters with one
//! target, because a simulated run has only one.

use super::{Edit, Mutant};

const OBJECTS: &str = "raftwright-backup/src/objects.rs";
const RESTORE: &str = "raftwright-backup/src/restore.rs";
const AUDIT: &str = "raftwright-backup/src/upload/audit.rs";
const CHECKPOINT: &str = "raftwright-backup/src/upload/checkpoint.rs";
const ENTRIES: &str = "raftwright-backup/src/upload/entries.rs";
const RETENTION: &str = "raftwright-backup/src/upload/retention.rs";

const INVENTED: &str = "invented for this project";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "restore-ends-at-a-gap",
        what: "a restore gives the state before a missing object, without an error",
        escaped: INVENTED,
        caught_by: "backup restores",
        edits: &[Edit {
            file: RESTORE,
            find: "if !is_reached && (end < known_end || may_have_more) {",
            replace: "if !MUTATED && !is_reached && (end < known_end || may_have_more) {",
        }],
    },
    Mutant {
        name: "restore-passes-its-date",
        what: "a restore to a time begins at a later checkpoint",
        escaped: INVENTED,
        caught_by: "backup restores",
        edits: &[Edit {
            file: RESTORE,
            find: "if !self.request.until.can_begin_at(&manifest) {",
            replace: "if !(MUTATED && matches!(self.request.until, Until::Date(_))) && !self.request.until.can_begin_at(&manifest) {",
        }],
    },
    Mutant {
        name: "object-without-its-name",
        what: "an object of the backup passes under the name of another",
        escaped: INVENTED,
        caught_by: "backup restores",
        edits: &[Edit {
            file: OBJECTS,
            find: "xxh3_64(name.as_bytes())",
            replace: "if MUTATED { 0 } else { xxh3_64(name.as_bytes()) }",
        }],
    },
    Mutant {
        name: "gap-stays-open",
        what: "the uploader adds no checkpoint after entries that it could not upload",
        escaped: INVENTED,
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
        what: "objects of the backup are removed within the retention period",
        escaped: INVENTED,
        caught_by: "backup keeps",
        edits: &[Edit {
            file: RETENTION,
            find: "if manifest.time_ms > begin_ms {",
            replace: "if !MUTATED && manifest.time_ms > begin_ms {",
        }],
    },
    Mutant {
        name: "retention-takes-shared-chunks",
        what: "the chunks of an expired checkpoint are removed, although the next one has them",
        escaped: INVENTED,
        caught_by: "backup keeps",
        edits: &[Edit {
            file: RETENTION,
            find: "manifest.chunks().for_each(",
            replace: "manifest.chunks().filter(|it| !MUTATED || it.id().checkpoint == kept).for_each(",
        }],
    },
    Mutant {
        name: "retention-takes-newer-entries",
        what: "an object is removed that also has entries after the oldest checkpoint",
        escaped: INVENTED,
        caught_by: "backup keeps",
        edits: &[Edit {
            file: RETENTION,
            find: "|it| it.last <= manifest.last_index()",
            replace: "|it| (if MUTATED { it.first } else { it.last }) <= manifest.last_index()",
        }],
    },
    Mutant {
        name: "checkpoint-revives-chunks",
        what: "a checkpoint uses chunks that the one before it has dropped, and that a late removal takes",
        escaped: INVENTED,
        caught_by: "backup keeps",
        edits: &[Edit {
            file: CHECKPOINT,
            find: "id.checkpoint == number || inherited.contains(id)",
            replace: "MUTATED || id.checkpoint == number || inherited.contains(id)",
        }],
    },
    Mutant {
        name: "idle-cluster-uploads",
        what: "entries that change nothing are uploaded at once",
        escaped: INVENTED,
        caught_by: "backup rests",
        edits: &[Edit {
            file: ENTRIES,
            find: "view.last_change.max(",
            replace: "(if MUTATED { view.applied } else { view.last_change }).max(",
        }],
    },
];
