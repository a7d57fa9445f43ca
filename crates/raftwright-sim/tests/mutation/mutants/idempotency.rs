//! Mutants of idempotency keys.

use super::{Edit, Mutant};

const KEYS: &str = "raftwright-server/src/sessions/keys.rs";
const WRITES: &str = "raftwright-server/src/replica/idempotency.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "key-evicted",
        what: "a full table of idempotency keys forgets a key to make room for a new one",
        escaped: "invented for this project",
        caught_by: "exactly once",
        edits: &[Edit {
            file: WRITES,
            find: "        if let Err(reason) = self.sessions.keys.check_room() {",
            replace: "        if MUTATED && self.sessions.keys.check_room().is_err() {
            self.sessions.keys.expire(u64::MAX);
        }
        if let Err(reason) = self.sessions.keys.check_room() {",
        }],
    },
    Mutant {
        name: "key-of-another-command",
        what: "a different command with a used idempotency key gets the first command's response",
        escaped: "invented for this project",
        caught_by: "linearizability",
        edits: &[Edit {
            file: KEYS,
            find: "        if first.command_hash != key.command_hash {",
            replace: "        if !MUTATED && first.command_hash != key.command_hash {",
        }],
    },
    Mutant {
        name: "repeat-not-admitted",
        what: "the repeat of an applied write is refused because the state machine is full by now",
        escaped: "invented for this project",
        caught_by: "idempotency",
        edits: &[Edit {
            file: WRITES,
            find: "            queued.kind = Kind::REFUSED_COMMAND;",
            replace: "            if MUTATED {
                return self.ready.refuse(origin, Outcome::NotApplied, reason.clone());
            }
            queued.kind = Kind::REFUSED_COMMAND;",
        }],
    },
];
