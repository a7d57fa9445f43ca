//! Source code of the rules, as text.

macro_rules! files {
    ($($name:literal),+) => {
        [$(($name, include_str!($name))),+]
    };
}

/// Paths and contents of the files with the rules of the paper, for a tutorial that shows them.
#[doc(hidden)]
pub const SOURCES: [(&str, &str); 9] = files![
    "rules/change.rs",
    "rules/election.rs",
    "rules/following.rs",
    "rules/leading.rs",
    "state/log.rs",
    "state/quorum.rs",
    "raft.rs",
    "rules/replication.rs",
    "rules/snapshots.rs"
];
