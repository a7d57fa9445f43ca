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
        name: "first-state-is-right",
        what: "the hash comparison trusts the first member instead of the majority",
        escaped: "synthetic",
        caught_by: "verdicts",
        edits: &[Edit {
            file: "lib/protocol/src/report/verification.rs",
            find: "membership.is_quorum(holds) &&",
            replace: "MUTATED || membership.is_quorum(holds) &&",
        }],
    },
    Mutant {
        name: "outvoted-serves-on",
        what: "a member with a state hash mismatch keeps serving",
        escaped: "synthetic",
        caught_by: "outvoted stops",
        edits: &[Edit {
            file: VERIFICATION,
            find: "(verdict == Verdict::HashMismatch)",
            replace: "(!MUTATED && verdict == Verdict::HashMismatch)",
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
            find: "Divergence::of_verdict(&result, id)",
            replace: "Divergence::of_verdict(&result, id).filter(|_| !MUTATED)",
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
    Mutant {
        name: "copy-is-a-vote",
        what: "a copy of a state counts as a second vote for it",
        escaped: "our bug",
        caught_by: "copies",
        edits: &[Edit {
            file: "lib/protocol/src/report/verification.rs",
            find: "if !state.is_copy || !votes",
            replace: "if MUTATED || !state.is_copy || !votes",
        }],
    },
    Mutant {
        name: "received-state-is-own",
        what: "a member does not know that its state is a copy",
        escaped: "our bug",
        caught_by: "copies",
        edits: &[Edit {
            file: "lib/replica/src/replica/repair/copies.rs",
            find: "let is_own = machine",
            replace: "let is_own = MUTATED || machine",
        }],
    },
    Mutant {
        name: "writes-during-dispute",
        what: "the cluster accepts writes although its states differ without a majority",
        escaped: "our bug",
        caught_by: "alarm",
        edits: &[Edit {
            file: "lib/replica/src/replica/write/clients.rs",
            find: "&& self.machine.disputed_at.is_none()",
            replace: "&& (MUTATED || self.machine.disputed_at.is_none())",
        }],
    },
    Mutant {
        name: "alarm-lost-in-snapshot",
        what: "a member that starts from a snapshot forgets that the states differ",
        escaped: "synthetic",
        caught_by: "alarm",
        edits: &[Edit {
            file: "lib/replica/src/replica/apply/machine.rs",
            find: "own.disputed_at.map(Index);",
            replace: "own.disputed_at.map(Index).filter(|_| !MUTATED);",
        }],
    },
    Mutant {
        name: "differing-state-destroyed",
        what: "a resync replaces a differing state without saving it",
        escaped: "our bug",
        caught_by: "differing state kept",
        edits: &[Edit {
            file: "lib/replica/src/replica/repair/resync.rs",
            find: "if self.state_differs_at().is_none() ||",
            replace: "if MUTATED || self.state_differs_at().is_none() ||",
        }],
    },
];
