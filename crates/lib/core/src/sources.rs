//! Embeds the source files of the Raft rules, so that the interactive tutorial can display them.

macro_rules! files {
    ($($name:literal),+) => {
        [$(($name, include_str!($name))),+]
    };
}

/// Paths and contents of the source files that implement the rules of the paper.
#[doc(hidden)]
pub const SOURCES: [(&str, &str); 10] = files![
    "rules/change.rs",
    "rules/election.rs",
    "rules/following.rs",
    "rules/leading.rs",
    "state/log.rs",
    "state/quorum.rs",
    "raft.rs",
    "rules/reads.rs",
    "rules/replication.rs",
    "rules/snapshots.rs"
];
