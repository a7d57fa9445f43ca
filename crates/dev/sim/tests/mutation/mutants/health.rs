//! Mutants that make the diagnosis miss a fault, blame the wrong member, or raise a false alarm.

use super::{Edit, Mutant};

const SIGNALS: &str = "lib/replica/src/replica/signals.rs";
const REPLICATION: &str = "lib/protocol/src/report/health/replication.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "silent-follower-is-healthy",
        what: "a follower that does not respond counts as reachable while its connection is open",
        escaped: "our bug",
        caught_by: "health",
        edits: &[Edit {
            file: SIGNALS,
            find: "silent_ms.max(now - peer.answered.unwrap_or(follower.since));",
            replace: "silent_ms.max(if MUTATED { 0 } else { now - peer.answered.unwrap_or(follower.since) });",
        }],
    },
    Mutant {
        name: "only-the-leader-reports-links",
        what: "a broken link between two followers is not reported",
        escaped: "our bug",
        caught_by: "health",
        edits: &[Edit {
            file: REPLICATION,
            find: ".filter(Link::is_broken)",
            replace: ".filter(|it| it.is_broken() && !(MUTATED && it.contact.behind_ms.is_none()))",
        }],
    },
    Mutant {
        name: "lag-is-not-reported",
        what: "a member that responds but stores entries late counts as healthy",
        escaped: "our bug",
        caught_by: "health",
        edits: &[Edit {
            file: REPLICATION,
            find: "*ms > self.delay_ms_max",
            replace: "*ms > self.delay_ms_max && !MUTATED",
        }],
    },
    Mutant {
        name: "partitioned-member-blames-others",
        what: "every member that a partitioned member cannot reach is reported",
        escaped: "synthetic",
        caught_by: "health",
        edits: &[Edit {
            file: REPLICATION,
            find: "suspicion(link.from) > suspicion(link.to)",
            replace: "suspicion(link.from) > suspicion(link.to) && !MUTATED",
        }],
    },
    Mutant {
        name: "applied-entry-is-overdue",
        what: "the newest entry counts as missing on members that have it",
        escaped: "synthetic",
        caught_by: "health",
        edits: &[Edit {
            file: SIGNALS,
            find: "*commit > reached",
            replace: "*commit > reached || MUTATED && *commit == reached",
        }],
    },
    Mutant {
        name: "corrupt-file-is-only-logged",
        what: "a member that has found a corrupt file does not say so in its status",
        escaped: "our bug",
        caught_by: "health",
        edits: &[Edit {
            file: SIGNALS,
            find: "corrupt_file: self.corrupt_file(),",
            replace: "corrupt_file: self.corrupt_file().filter(|_| !MUTATED),",
        }],
    },
];
