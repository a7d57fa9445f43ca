//! Mutants of the comparison of states, and of the resync.

use super::{Edit, Mutant};

const VERIFICATION: &str = "raftwright-server/src/replica/verification.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "hash-skips-the-state",
        what: "the hash of a state leaves out the state machine's own data",
        escaped: "invented for this project",
        caught_by: "verdicts",
        edits: &[Edit {
            file: "raftwright-server/src/replica/frozen_state.rs",
            find: "self.state.hash(&mut hasher)?;",
            replace: "if !MUTATED { self.state.hash(&mut hasher)?; }",
        }],
    },
    Mutant {
        name: "leader-state-is-right",
        what: "a comparison takes the state of the leader for that of the majority",
        escaped: "invented for this project",
        caught_by: "verdicts",
        edits: &[Edit {
            file: VERIFICATION,
            find: "self.membership().is_quorum(|id| ids.contains(&id));",
            replace: "if MUTATED { ids.contains(&self.raft.id()) } else { self.membership().is_quorum(|id| ids.contains(&id)) };",
        }],
    },
    Mutant {
        name: "outvoted-serves-on",
        what: "a member ignores the result that its state is wrong",
        escaped: "invented for this project",
        caught_by: "outvoted stops",
        edits: &[Edit {
            file: VERIFICATION,
            find: "Some(Verdict::Outvoted) =>",
            replace: "Some(Verdict::Outvoted) if !MUTATED =>",
        }],
    },
    Mutant {
        name: "outvoted-campaigns",
        what: "an outvoted member still sends messages of consensus",
        escaped: "invented for this project",
        caught_by: "outvoted stops",
        edits: &[Edit {
            file: "raftwright-server/src/replica/mod.rs",
            find: "self.ready.messages.clear();",
            replace: "if !MUTATED { self.ready.messages.clear(); }",
        }],
    },
    Mutant {
        name: "outvoted-forgotten-at-start",
        what: "an outvoted member serves again after a restart",
        escaped: "invented for this project",
        caught_by: "outvoted stops",
        edits: &[Edit {
            file: "raftwright-server/src/replica/start.rs",
            find: "(own.verdict == Verdict::Outvoted)",
            replace: "(!MUTATED && own.verdict == Verdict::Outvoted)",
        }],
    },
    Mutant {
        name: "resync-with-an-old-snapshot",
        what: "a resync sends the newest snapshot, even if the member is past it",
        escaped: "invented for this project",
        caught_by: "resync mends",
        edits: &[Edit {
            file: VERIFICATION,
            find: "if resync.after <= newest.index {",
            replace: "if MUTATED || resync.after <= newest.index {",
        }],
    },
];
