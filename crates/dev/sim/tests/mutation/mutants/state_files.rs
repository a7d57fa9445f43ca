//! Mutants in the store's files: checkpoints, background work, and the repair of corruption.

use super::{Edit, Mutant};

const FLUSHER: &str = "kv/store/src/mvcc/flusher.rs";
const REPAIR: &str = "lib/replica/src/replica/repair/file_repair.rs";
const CARE: &str = "lib/replica/src/replica/snapshot/state_files.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "gc-watermark-beyond-the-checkpoint",
        what: "LSM compaction and value-log GC drop history that their checkpoint still needs",
        escaped: "synthetic",
        caught_by: "snapshots agree",
        edits: &[Edit {
            file: FLUSHER,
            find: "gc_watermark: self.released_through,",
            replace: "gc_watermark: if MUTATED { self.revision } else { self.released_through },",
        }],
    },
    Mutant {
        name: "gc-drops-events-of-the-compacted-revision",
        what: "background work drops the tombstones of the compacted revision, which watchers still need",
        escaped: "synthetic",
        caught_by: "snapshots agree",
        edits: &[Edit {
            file: FLUSHER,
            find: "changes_after: self.changes_released_through(),",
            replace: "changes_after: if MUTATED { self.released_through } else { self.changes_released_through() },",
        }],
    },
    Mutant {
        name: "gc-drops-a-visible-record",
        what: "value-log GC keeps only the newest version of a key, not the one at the watermark",
        escaped: "synthetic",
        caught_by: "snapshots agree",
        edits: &[Edit {
            file: "kv/store/src/lsm/value_log_gc.rs",
            find: "set.index.get(record.key(), set.point.gc_watermark, ReadMode::Blocking)?;",
            replace: "set.index.get(record.key(), if MUTATED { u64::MAX } else { set.point.gc_watermark }, ReadMode::Blocking)?;",
        }],
    },
    Mutant {
        name: "checkpoint-lists-later-files",
        what: "a checkpoint lists files that contain changes from after its index",
        escaped: "synthetic",
        caught_by: "snapshots agree",
        edits: &[Edit {
            file: FLUSHER,
            find: "let Some(set) = run_all(&self.flushes, dir)? else { return Ok(Vec::new()) };",
            replace: "let Some(set) = run_all(&self.flushes, dir)? else { return Ok(Vec::new()) };
        let set = if MUTATED { self.flushes[0].tree.newest() } else { set };",
        }],
    },
    Mutant {
        name: "checkpoint-before-its-files",
        what: "a checkpoint is published before the directory entries of its files are durable",
        escaped: "synthetic",
        caught_by: "state files",
        edits: &[Edit {
            file: "lib/log/src/snapshot/writer.rs",
            find: "store.sync_names()?;
    state_files.iter().for_each(|listed| listed.file.keep());",
            replace: "if !MUTATED {
            store.sync_names()?;
        }
        state_files.iter().for_each(|listed| listed.file.keep());",
        }],
    },
    Mutant {
        name: "state-file-not-synced",
        what: "an SSTable or value-log file is published without an fsync",
        escaped: "synthetic",
        caught_by: "snapshots agree",
        edits: &[
            Edit {
                file: "lib/log/src/snapshot/streamed.rs",
                find: "    /// Writes the remaining data and syncs the file.",
                replace: "    pub(super) fn finish_without_sync(mut self) -> io::Result<()> {
        self.write()?;
        self.file.write_at(&[&self.buffer[self.begin..]], self.offset)
    }

    /// Writes the remaining data and syncs the file.",
            },
            Edit {
                file: "lib/log/src/snapshot/state_file.rs",
                find: "stream.finish()?;",
                replace: "if MUTATED { stream.finish_without_sync()? } else { stream.finish()? }",
            },
        ],
    },
    Mutant {
        name: "replaced-files-stay",
        what: "files that no checkpoint lists are never removed",
        escaped: "synthetic",
        caught_by: "no file leaks",
        edits: &[Edit {
            file: "lib/log/src/snapshot/mod.rs",
            find: "let useless = if name.ends_with(STATE_FILE_SUFFIX)",
            replace: "let useless = if !MUTATED && name.ends_with(STATE_FILE_SUFFIX)",
        }],
    },
    Mutant {
        name: "damage-never-heals",
        what: "a member with a corrupt file does not repair it",
        escaped: "synthetic",
        caught_by: "liveness",
        edits: &[Edit {
            file: REPAIR,
            find: "self.file_repair.begin_attempt(&mut self.snapshots, context!(self, now));",
            replace: "if !MUTATED { self.file_repair.begin_attempt(&mut self.snapshots, context!(self, now)); }",
        }],
    },
    Mutant {
        name: "repair-trusts-any-copy",
        what: "a repair uses a record from a corrupt page without checking it against the index",
        escaped: "synthetic",
        caught_by: "snapshots agree",
        edits: &[Edit {
            file: "kv/store/src/lsm/repair/value_log.rs",
            find: "let is_intact = checksum_of(&record) == self.checksum;",
            replace: "let is_intact = MUTATED || checksum_of(&record) == self.checksum;",
        }],
    },
    Mutant {
        name: "corrupt-file-prevents-startup",
        what: "a member with a corrupt store file does not start, and so does not vote",
        escaped: "our bug",
        caught_by: "state files",
        edits: &[Edit {
            file: "lib/replica/src/storage/snapshots.rs",
            find: "if can_repair && let Some(id)",
            replace: "if !MUTATED && can_repair && let Some(id)",
        }],
    },
    Mutant {
        name: "half-applied-state-serves",
        what: "a member keeps using a state in which a command has failed halfway",
        escaped: "synthetic",
        caught_by: "timers",
        edits: &[Edit {
            file: "lib/replica/src/replica/condition.rs",
            find: "machine.summary.blocked_by = Some(failure.to_string());",
            replace: "if MUTATED { return; } machine.summary.blocked_by = Some(failure.to_string());",
        }],
    },
    Mutant {
        name: "repair-asks-nobody",
        what: "a repair uses only the member's own files and the leader's snapshot",
        escaped: "our bug",
        caught_by: "liveness",
        edits: &[Edit {
            file: REPAIR,
            find: "id.filter(|id| cx.peers.is_linked(*id)) else {",
            replace: "id.filter(|id| !MUTATED && cx.peers.is_linked(*id)) else {",
        }],
    },
    Mutant {
        name: "lost-snapshot-stays-lost",
        what: "a member does not replace a snapshot that was deleted",
        escaped: "synthetic",
        caught_by: "liveness",
        edits: &[Edit {
            file: "lib/replica/src/replica/snapshot/presence.rs",
            find: "self.snapshots.request_file();\n        if !was_logged",
            replace: "if !MUTATED { self.snapshots.request_file() }\n        if !was_logged",
        }],
    },
    Mutant {
        name: "truncated-file-is-given-up",
        what: "a repair does not use the records that remain in a truncated file",
        escaped: "synthetic",
        caught_by: "liveness",
        edits: &[Edit {
            file: "kv/store/src/lsm/repair/value_log.rs",
            find: "if !found.contains_key(&rev) {",
            replace: "if !MUTATED && !found.contains_key(&rev) {",
        }],
    },
    Mutant {
        name: "outvoted-keeps-its-files",
        what: "a member with a state hash mismatch reuses its own value-log files in the resync",
        escaped: "synthetic",
        caught_by: "outvoted stops",
        edits: &[Edit {
            file: CARE,
            find: "pub fn trusts_own_files(&self) -> bool {",
            replace: "pub fn trusts_own_files(&self) -> bool {
        MUTATED ||",
        }],
    },
];
