//! Bugs in the handlers of etcd's Watch service.

use super::{Edit, Mutant};

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "mark-moves-forward",
        what: "a second change replaces the mark of the first, which is never sent",
        escaped: "synthetic",
        caught_by: "watch reliable",
        edits: &[Edit {
            file: "kv/handlers/src/watch/feed.rs",
            find: "*mark = after.min(*mark)",
            replace: "*mark = if MUTATED { after } else { after.min(*mark) }",
        }],
    },
    Mutant {
        name: "mark-lost-after-a-batch",
        what: "a watcher is not marked again although its batch was only the first",
        escaped: "synthetic",
        caught_by: "watch bookmarkable",
        edits: &[Edit {
            file: "kv/handlers/src/watch/delivery.rs",
            find: "if through < self.etcd.shared().feed().through() {",
            replace: "if !MUTATED && through < self.etcd.shared().feed().through() {",
        }],
    },
    Mutant {
        name: "new-watcher-not-marked",
        what: "a watcher that starts in the past waits for the next change",
        escaped: "synthetic",
        caught_by: "watch bookmarkable",
        edits: &[Edit {
            file: "kv/handlers/src/watch/requests.rs",
            find: "self.marks.mark(watch_id, cursor.after());",
            replace: "if !MUTATED { self.marks.mark(watch_id, cursor.after()); }",
        }],
    },
    Mutant {
        name: "mark-lost-while-waiting",
        what: "a watcher that waits for memory loses its mark",
        escaped: "synthetic",
        caught_by: "watch bookmarkable",
        edits: &[Edit {
            file: "kv/handlers/src/watch/delivery.rs",
            find: "drop(events);
                    self.marks.mark(watch_id, after);",
            replace: "drop(events);
                    if !MUTATED { self.marks.mark(watch_id, after); }",
        }],
    },
    Mutant {
        name: "large-revision-marks-no-range",
        what: "watchers of a range miss a revision that is too large for the feed",
        escaped: "synthetic",
        caught_by: "watch bookmarkable",
        edits: &[Edit {
            file: "kv/handlers/src/watch/feed.rs",
            find: "**from <= *last &&",
            replace: "!MUTATED && **from <= *last &&",
        }],
    },
    Mutant {
        name: "parked-watcher-counts-as-done",
        what: "a progress notification overtakes a watcher that waits for the shared pass",
        escaped: "synthetic",
        caught_by: "watch bookmarkable",
        edits: &[Edit {
            file: "kv/handlers/src/watch/feed.rs",
            find: "unread.marked.is_empty() && unread.parked.is_empty()",
            replace: "unread.marked.is_empty() && (MUTATED || unread.parked.is_empty())",
        }],
    },
    Mutant {
        name: "parked-forever",
        what: "the shared pass does not wake its watchers",
        escaped: "synthetic",
        caught_by: "watch liveness",
        edits: &[Edit {
            file: "kv/handlers/src/watch/shared_pass.rs",
            find: "member.marks.unpark(id.watch_id);",
            replace: "if !MUTATED { member.marks.unpark(id.watch_id); }",
        }],
    },
    Mutant {
        name: "piece-is-no-fragment",
        what: "each piece of a large revision is sent as a complete response",
        escaped: "synthetic",
        caught_by: "watch atomic",
        edits: &[Edit {
            file: "kv/handlers/src/watch/delivery.rs",
            find: "let fragment = continues ||",
            replace: "let fragment = continues && !MUTATED ||",
        }],
    },
    Mutant {
        name: "watch-outlives-its-role",
        what: "a watcher keeps receiving events after its permission was revoked",
        escaped: "this project, before 0.6.0",
        caught_by: "authority",
        edits: &[Edit {
            file: "kv/handlers/src/watch/access.rs",
            find: "if check_read(&*self.etcd, keys).is_ok() {",
            replace: "if MUTATED || check_read(&*self.etcd, keys).is_ok() {",
        }],
    },
    Mutant {
        name: "watch-with-an-expired-token",
        what: "an open stream creates watchers although its token has expired",
        escaped: "this project, before 0.6.0",
        caught_by: "authority",
        edits: &[Edit {
            file: "kv/handlers/src/watch/requests.rs",
            find: "if !self.renew_user(revision).await? {",
            replace: "if !MUTATED && !self.renew_user(revision).await? {",
        }],
    },
    Mutant {
        name: "previous-record-not-read",
        what: "a watcher gets no previous record if the feed has not read it from the disk",
        escaped: "this project, before 0.6.0",
        caught_by: "watch prev_kv",
        edits: &[Edit {
            file: "kv/store/src/watch/watcher.rs",
            find: "if selection.has_previous && batch.0",
            replace: "if !MUTATED && selection.has_previous && batch.0",
        }],
    },
    Mutant {
        name: "changes-not-held",
        what: "a compaction cancels watchers if it is applied together with their changes",
        escaped: "this project, before 0.6.0",
        caught_by: "watch kept",
        edits: &[Edit {
            file: "kv/handlers/src/watch/feed_task.rs",
            find: "store.hold_changes(after);",
            replace: "if !MUTATED { store.hold_changes(after); }",
        }],
    },
];
