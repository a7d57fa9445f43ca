//! Mutants that make a slow cluster unavailable.

use super::{Edit, Mutant};

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "yields-to-equal-disks",
        what: "a leader transfers leadership although all disks are as slow as its own",
        escaped: "our bug",
        caught_by: "progress",
        edits: &[Edit {
            file: "lib/core/src/rules/slowness.rs",
            find: "= self.is_outpaced();",
            replace: "= self.is_outpaced() || MUTATED;",
        }],
    },
    Mutant {
        name: "stuck-leader-stays",
        what: "a leader whose state machine hangs keeps its leadership",
        escaped: "our bug",
        caught_by: "stuck leader",
        edits: &[Edit {
            file: "lib/replica/src/replica/cluster/leadership.rs",
            find: "|| self.jobs.running_ms(now) >= STUCK",
            replace: "|| !MUTATED && self.jobs.running_ms(now) >= STUCK",
        }],
    },
    Mutant {
        name: "yields-to-a-stuck-member",
        what: "a leader transfers leadership although all state machines hang",
        escaped: "synthetic",
        caught_by: "stuck leader",
        edits: &[Edit {
            file: "lib/replica/src/replica/cluster/leadership.rs",
            find: "if report.is_stuck {",
            replace: "if report.is_stuck && !MUTATED {",
        }],
    },
    Mutant {
        name: "slow-disks-are-no-progress",
        what: "a leader steps down while a quorum is only waiting for slow disks",
        escaped: "our bug",
        caught_by: "progress",
        edits: &[Edit {
            file: "lib/core/src/rules/slowness.rs",
            find: ".is_quorum(has_entries)",
            replace: ".is_quorum(has_entries) && !MUTATED",
        }],
    },
    Mutant {
        name: "silent-under-steady-writes",
        what: "followers with slow disks stop responding under continuous writes",
        escaped: "our bug",
        caught_by: "progress",
        edits: &[Edit {
            file: "lib/core/src/rules/slowness.rs",
            find: "self.now - follower.answered",
            replace: "!MUTATED && self.now - follower.answered",
        }],
    },
    Mutant {
        name: "stall-is-silence",
        what: "a leader steps down after all processes stall at the same time",
        escaped: "our bug",
        caught_by: "progress",
        edits: &[Edit {
            file: "lib/core/src/rules/slowness.rs",
            find: "if is_due",
            replace: "if is_due && !MUTATED",
        }],
    },
    Mutant {
        name: "election-timeout-fixed",
        what: "the election timeout never backs off, so slow elections always fail",
        escaped: "our bug",
        caught_by: "progress",
        edits: &[Edit {
            file: "lib/core/src/rules/election.rs",
            find: "(1 + failed)",
            replace: "(1 + if MUTATED { 0 } else { failed })",
        }],
    },
    Mutant {
        name: "dial-within-one-timeout",
        what: "the DNS lookup and the handshakes must finish within one election timeout",
        escaped: "our bug",
        caught_by: "progress",
        edits: &[Edit {
            file: "lib/replica/src/server/dials.rs",
            find: "now + DIAL_MAX",
            replace: "now + if MUTATED { self.election_timeout } else { DIAL_MAX }",
        }],
    },
];
