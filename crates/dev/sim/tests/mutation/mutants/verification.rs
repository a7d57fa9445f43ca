//! Mutants in the comparison of state hashes, and in the resync of a member.

use super::{Edit, Mutant};

const VERIFICATION: &str = "lib/replica/src/replica/repair/verification.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "hash-skips-the-state",
        what: "the state hash omits the state machine's data",
        escaped: "synthetic",
        caught_by: "verdicts",
        edits: &[Edit {
            file: "lib/replica/src/replica/snapshot/frozen_state.rs",
            find: "self.state.hash(&mut hasher)?;",
            replace: "if !MUTATED { self.state.hash(&mut hasher)?; }",
        }],
    },
    Mutant {
        name: "leader-state-is-right",
        what: "the hash comparison trusts the leader instead of the majority",
        escaped: "synthetic",
        caught_by: "verdicts",
        edits: &[Edit {
            file: VERIFICATION,
            find: "membership.is_quorum(|id| ids.contains(&id));",
            replace: "if MUTATED { ids.contains(&self.me) } else { membership.is_quorum(|id| ids.contains(&id)) };",
        }],
    },
    Mutant {
        name: "outvoted-serves-on",
        what: "a member with a state hash mismatch keeps serving",
        escaped: "synthetic",
        caught_by: "outvoted stops",
        edits: &[Edit {
            file: VERIFICATION,
            find: "Some(Verdict::HashMismatch) =>",
            replace: "Some(Verdict::HashMismatch) if !MUTATED =>",
        }],
    },
    Mutant {
        name: "outvoted-campaigns",
        what: "a member with a state hash mismatch keeps sending Raft messages",
        escaped: "synthetic",
        caught_by: "outvoted stops",
        edits: &[Edit {
            file: "lib/replica/src/replica/mod.rs",
            find: "self.ready.messages.clear();",
            replace: "if !MUTATED { self.ready.messages.clear(); }",
        }],
    },
    Mutant {
        name: "outvoted-forgotten-at-start",
        what: "a member with a state hash mismatch serves again after a restart",
        escaped: "synthetic",
        caught_by: "outvoted stops",
        edits: &[Edit {
            file: "lib/replica/src/replica/start.rs",
            find: "(own.verdict == Verdict::HashMismatch)",
            replace: "(!MUTATED && own.verdict == Verdict::HashMismatch)",
        }],
    },
    Mutant {
        name: "resync-with-an-old-snapshot",
        what: "a resync uses a snapshot that is older than the member's state",
        escaped: "synthetic",
        caught_by: "resync",
        edits: &[Edit {
            file: "lib/replica/src/replica/repair/resync.rs",
            find: "if resync.after <= newest.index {",
            replace: "if MUTATED || resync.after <= newest.index {",
        }],
    },
];
