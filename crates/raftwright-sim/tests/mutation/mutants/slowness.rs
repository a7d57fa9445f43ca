//! Mutants that turn a slow cluster into one that is down.

use super::{Edit, Mutant};

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "yields-to-equal-disks",
        what: "a leader hands over although all disks are as slow as its own",
        escaped: "this project, in release 0.3.0",
        caught_by: "progress",
        edits: &[Edit {
            file: "raftwright-core/src/rules/slowness.rs",
            find: "= self.is_outpaced();",
            replace: "= self.is_outpaced() || MUTATED;",
        }],
    },
    Mutant {
        name: "slow-disks-are-no-progress",
        what: "a leader steps down while a quorum waits for its disks",
        escaped: "this project, in release 0.3.0",
        caught_by: "progress",
        edits: &[Edit {
            file: "raftwright-core/src/rules/slowness.rs",
            find: ".is_quorum(has_entries)",
            replace: ".is_quorum(has_entries) && !MUTATED",
        }],
    },
    Mutant {
        name: "silent-under-steady-writes",
        what: "under steady writes, followers with slow disks answer nothing",
        escaped: "this project, in release 0.3.0",
        caught_by: "progress",
        edits: &[Edit {
            file: "raftwright-core/src/rules/slowness.rs",
            find: "self.now - follower.answered",
            replace: "!MUTATED && self.now - follower.answered",
        }],
    },
    Mutant {
        name: "stall-is-silence",
        what: "a stall of all processes ends the leadership",
        escaped: "this project, in release 0.3.0",
        caught_by: "progress",
        edits: &[Edit {
            file: "raftwright-core/src/rules/slowness.rs",
            find: "if is_due",
            replace: "if is_due && !MUTATED",
        }],
    },
    Mutant {
        name: "election-timeout-fixed",
        what: "elections that take longer than the timeout fail for ever",
        escaped: "this project, in release 0.3.0",
        caught_by: "progress",
        edits: &[Edit {
            file: "raftwright-core/src/rules/election.rs",
            find: "(1 + failed)",
            replace: "(1 + if MUTATED { 0 } else { failed })",
        }],
    },
    Mutant {
        name: "dial-within-one-timeout",
        what: "name lookup and handshakes share one election timeout",
        escaped: "this project, in release 0.3.0",
        caught_by: "progress",
        edits: &[Edit {
            file: "raftwright-server/src/server/dials.rs",
            find: "now + DIAL_MAX",
            replace: "now + if MUTATED { self.election_timeout } else { DIAL_MAX }",
        }],
    },
    Mutant {
        name: "no-dial-back",
        what: "a member that cannot be dialled stays out",
        escaped: "this project, in release 0.3.0",
        caught_by: "progress",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/dial_back.rs",
            find: "if let Some(id) = self.connections.inbound(peer) {",
            replace: "if !MUTATED && let Some(id) = self.connections.inbound(peer) {",
        }],
    },
];
