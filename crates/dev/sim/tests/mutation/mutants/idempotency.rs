//! Mutants in the handling of idempotency keys.

use super::{Edit, Mutant};

const KEYS: &str = "lib/replica/src/sessions/keys.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "key-of-another-command",
        what: "a different command that reuses an idempotency key gets the first command's \
               response",
        escaped: "synthetic",
        caught_by: "linearizability",
        edits: &[Edit {
            file: KEYS,
            find: "        if first.command_hash != key.command_hash {",
            replace: "        if !MUTATED && first.command_hash != key.command_hash {",
        }],
    },
    Mutant {
        name: "keys-not-in-snapshot",
        what: "snapshots omit the idempotency keys",
        escaped: "synthetic",
        caught_by: "snapshots agree",
        edits: &[Edit {
            file: "lib/replica/src/sessions/image.rs",
            find: "            keys: self.keys.encode(),",
            replace: "            keys: if MUTATED { Vec::new() } else { self.keys.encode() },",
        }],
    },
    Mutant {
        name: "repeat-not-admitted",
        what: "a retry of an applied write is rejected because the state machine is now full",
        escaped: "synthetic",
        caught_by: "idempotency",
        edits: &[Edit {
            file: "lib/replica/src/replica/write/idempotency.rs",
            find: "            queued.kind = Kind::REJECTED_COMMAND;",
            replace: "            if MUTATED {
                return self.ready.reject(origin, Outcome::NotApplied, reason.clone());
            }
            queued.kind = Kind::REJECTED_COMMAND;",
        }],
    },
];
