//! Mutants in the continuous backup. A simulated run has only one cluster and its copies, so the
//! rules for unrelated clusters that share a backup target are tested in
//! `kv/raft/tests/slow/backup.rs` instead.

use super::{Edit, Mutant};

const DATES: &str = "lib/backup/src/dates.rs";
const OBJECTS: &str = "lib/backup/src/objects.rs";
const RESTORE: &str = "lib/backup/src/restore.rs";
const AUDIT: &str = "lib/backup/src/upload/audit.rs";
const CHECKPOINT: &str = "lib/backup/src/upload/checkpoint.rs";
const ENTRIES: &str = "lib/backup/src/upload/entries.rs";
const INVENTORY: &str = "lib/backup/src/upload/inventory.rs";
const RETENTION: &str = "lib/backup/src/upload/retention.rs";
const TAKEOVER: &str = "lib/backup/src/upload/takeover.rs";
const UPLOAD: &str = "lib/backup/src/upload/mod.rs";
const VERIFY: &str = "lib/backup/src/upload/verify.rs";
const ADOPTION: &str = "lib/replica/src/replica/backup/adoption.rs";
const DUTY: &str = "lib/replica/src/replica/backup/duty.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "restore-ends-at-a-gap",
        what: "a restore silently stops at a missing object",
        escaped: "synthetic",
        caught_by: "backup restores",
        edits: &[Edit {
            file: RESTORE,
            find: "let has_gap = !is_reached",
            replace: "let has_gap = !MUTATED && !is_reached",
        }],
    },
    Mutant {
        name: "restore-passes-its-date",
        what: "a point-in-time restore starts from a checkpoint after the requested time",
        escaped: "synthetic",
        caught_by: "backup restores",
        edits: &[Edit {
            file: RESTORE,
            find: "manifest.last_index() <= self.last\n",
            replace: "(manifest.last_index() <= self.last || (MUTATED && matches!(self.request.until, Until::Date(_))))\n",
        }],
    },
    Mutant {
        name: "dates-taken-as-ordered",
        what: "a restore by time trusts dates that contradict the cluster time",
        escaped: "synthetic",
        caught_by: "backup restores",
        edits: &[
            Edit {
                file: DATES,
                find: "Estimate { reading, earliest: cluster_ms + low,",
                replace: "let (low, high) = if MUTATED { (reading.offset(), reading.offset()) } else { (low, high) };\nEstimate { reading, earliest: cluster_ms + low,",
            },
            Edit {
                file: DATES,
                find: "if entries(estimates).any(|it| it.reading.index > to",
                replace: "if !MUTATED && entries(estimates).any(|it| it.reading.index > to",
            },
        ],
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
        caught_by: "backup liveness",
        edits: &[Edit {
            file: AUDIT,
            find: "if end >= uploaded {",
            replace: "if MUTATED || end >= uploaded {",
        }],
    },
    Mutant {
        name: "scrub-reads-nothing",
        what: "an object that goes bad after its first read is never noticed",
        escaped: "synthetic",
        caught_by: "backup liveness",
        edits: &[Edit {
            file: AUDIT,
            find: "if schedule.scrub_at_ms <= self",
            replace: "if !MUTATED && schedule.scrub_at_ms <= self",
        }],
    },
    Mutant {
        name: "chunks-verified-unread",
        what: "a point counts as verified although its chunks were not read back",
        escaped: "synthetic",
        caught_by: "backup verified",
        edits: &[Edit {
            file: VERIFY,
            find: "unread.retain(|id| !self.catalog",
            replace: "unread.retain(|id| !MUTATED && !self.catalog",
        }],
    },
    Mutant {
        name: "bad-log-object-verified",
        what: "the verified point advances past a log object that was found corrupt",
        escaped: "synthetic",
        caught_by: "backup verified",
        edits: &[Edit {
            file: VERIFY,
            find: "object.status = LogStatus::Bad(error);",
            replace: "object.status = if MUTATED { LogStatus::Intact(None) } else { LogStatus::Bad(error) };",
        }],
    },
    Mutant {
        name: "checkpoints-share-chunks",
        what: "a checkpoint reuses the chunks of its spare",
        escaped: "synthetic",
        caught_by: "backup verified",
        edits: &[Edit {
            file: CHECKPOINT,
            find: "number.0.saturating_sub(2)",
            replace: "number.0.saturating_sub(if MUTATED { 1 } else { 2 })",
        }],
    },
    Mutant {
        name: "retention-too-early",
        what: "backup objects are deleted within the retention period",
        escaped: "synthetic",
        caught_by: "backup keeps",
        edits: &[Edit {
            file: RETENTION,
            find: "|it| it <= begin_ms",
            replace: "|it| MUTATED || it <= begin_ms",
        }],
    },
    Mutant {
        name: "retention-takes-shared-chunks",
        what: "an expired checkpoint's chunks are deleted although the next checkpoint uses them",
        escaped: "synthetic",
        caught_by: "backup keeps",
        edits: &[Edit {
            file: RETENTION,
            find: "kept.iter().flat_map(Manifest::chunks)",
            replace: "kept.iter().flat_map(Manifest::chunks).filter(|it| !MUTATED || it.id().checkpoint >= first)",
        }],
    },
    Mutant {
        name: "retention-takes-newer-entries",
        what: "retention deletes an object that contains entries after the oldest checkpoint",
        escaped: "synthetic",
        caught_by: "backup verified",
        edits: &[Edit {
            file: RETENTION,
            find: "|range| range.last <= end",
            replace: "|range| (if MUTATED { range.first } else { range.last }) <= end",
        }],
    },
    Mutant {
        name: "checkpoint-revives-chunks",
        what: "a backup checkpoint reuses chunks that an earlier checkpoint dropped, so a delayed \
               deletion can remove them",
        escaped: "synthetic",
        caught_by: "backup verified",
        edits: &[
            Edit {
                file: CHECKPOINT,
                find: "id.checkpoint == number || inherited.contains(id)",
                replace: "MUTATED || id.checkpoint == number || inherited.contains(id)",
            },
            Edit {
                file: CHECKPOINT,
                find: "new.may_use(chunk.id())",
                replace: "MUTATED || new.may_use(chunk.id())",
            },
        ],
    },
    Mutant {
        name: "old-chunks-stay-in-use",
        what: "in a target that forbids deletions, chunks are used until a lifecycle rule removes \
               them",
        escaped: "synthetic",
        caught_by: "backup keeps",
        edits: &[Edit {
            file: RETENTION,
            find: "self.progress.borrow().is_append_only && self",
            replace: "!MUTATED && self.progress.borrow().is_append_only && self",
        }],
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
    Mutant {
        name: "foreign-chunks-trusted",
        what: "the uploader treats the chunks of an unknown writer as its own",
        escaped: "synthetic",
        caught_by: "backup trusts",
        edits: &[Edit {
            file: INVENTORY,
            find: "|id| !state.is_own(id.writer",
            replace: "|id| !MUTATED && !state.is_own(id.writer",
        }],
    },
    Mutant {
        name: "copy-is-superseded",
        what: "a new backup claims to replace one that a copy of the cluster is writing",
        escaped: "synthetic",
        caught_by: "backup trusts",
        edits: &[Edit {
            file: UPLOAD,
            find: "if !has_other_changes {",
            replace: "if MUTATED || !has_other_changes {",
        }],
    },
    Mutant {
        name: "upload-without-the-key",
        what: "a leader that lacks the cluster's key uploads anyway",
        escaped: "synthetic",
        caught_by: "backup settings",
        edits: &[
            Edit {
                file: UPLOAD,
                find: "if config.key.is_empty() || config.key == own",
                replace: "if MUTATED || config.key.is_empty() || config.key == own",
            },
            Edit {
                file: DUTY,
                find: "leading.may_upload = own.local",
                replace: "leading.may_upload = MUTATED || own.local",
            },
        ],
    },
    Mutant {
        name: "one-member-moves-the-backup",
        what: "one voter's settings replace the cluster's configuration",
        escaped: "synthetic",
        caught_by: "backup settings",
        edits: &[Edit {
            file: ADOPTION,
            find: "Some(config) if voters.iter().all(",
            replace: "Some(config) if MUTATED || voters.iter().all(",
        }],
    },
    Mutant {
        name: "missing-key-ends-encryption",
        what: "the backup becomes unencrypted when all voters merely lack the key",
        escaped: "synthetic",
        caught_by: "backup settings",
        edits: &[Edit {
            file: ADOPTION,
            find: "if state.was_encrypted &&",
            replace: "if !MUTATED && state.was_encrypted &&",
        }],
    },
    Mutant {
        name: "majority-overrules-a-key",
        what: "an unencrypted backup starts although a voter has a key",
        escaped: "synthetic",
        caught_by: "backup settings",
        edits: &[Edit {
            file: ADOPTION,
            find: "if !with_key.is_empty() {",
            replace: "if !MUTATED && !with_key.is_empty() {",
        }],
    },
    Mutant {
        name: "unshared-target-passes",
        what: "a member passes its takeover check in a directory that the others do not see",
        escaped: "synthetic",
        caught_by: "backup settings",
        edits: &[Edit {
            file: TAKEOVER,
            find: "if newest.is_none_or(",
            replace: "if !MUTATED && newest.is_none_or(",
        }],
    },
    Mutant {
        name: "leader-keeps-a-stopped-backup",
        what: "a leader that cannot upload does not transfer leadership",
        escaped: "synthetic",
        caught_by: "backup liveness",
        edits: &[Edit {
            file: DUTY,
            find: "since.is_some_and(|since| now - since",
            replace: "!MUTATED && since.is_some_and(|since| now - since",
        }],
    },
    Mutant {
        name: "takeover-error-hidden",
        what: "a member that cannot take over the backup is not reported",
        escaped: "synthetic",
        caught_by: "backup diagnosis",
        edits: &[Edit {
            file: DUTY,
            find: "takeover_error: obstacle.unwrap",
            replace: "takeover_error: obstacle.filter(|_| !MUTATED).unwrap",
        }],
    },
];
