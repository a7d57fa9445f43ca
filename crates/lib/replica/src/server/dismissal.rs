//! The reasons for which a member stops serving on the word of another server.
//!
//! The usual one is an operator's decision. A forced recovery, or a restore with the option to do so,
//! *replaces* a cluster. If a member of the old cluster then dials a peer's address and reaches the new
//! cluster, it is dismissed, like a member that etcd has removed. All other clusters ignore each other.
//!
//! **A dismissal is never recorded.** It lasts until the server is restarted, and leaves its files as
//! they are. An operator who has made a mistake stops the new cluster, and restarts the old members.

use raftwright_core::Index;
use raftwright_protocol::{MemberProblem, ProblemKind};

/// Why a member serves nothing until it is restarted. `by` is the address of the server that said so.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the comments describe the fields")]
pub enum Dismissal {
    /// An operator has replaced the member's cluster with `cluster`.
    Replaced { cluster: u128, by: String },
    /// The configuration at the index `at` has removed the member, according to a server that the
    /// member does not know. That server may belong to a clone of the cluster.
    Removed { at: Index },
    /// The member leads on a copy of its directory from before the cluster got more voters.
    Outgrown { by: String },
}

impl Dismissal {
    /// Returns the problem that the server reports, unless it acts like any removed member.
    pub(super) fn problem(&self) -> Option<MemberProblem> {
        let (kind, summary, why) = match self {
            Self::Removed { .. } => return None,
            Self::Replaced { cluster, by } => (
                ProblemKind::Replaced,
                "replaced",
                format!(
                    "its cluster was replaced by cluster {cluster:032x} at {by}, in a forced \
                     recovery or a restore"
                ),
            ),
            Self::Outgrown { by } => (
                ProblemKind::RolledBack,
                "rolled back",
                format!("its data was rolled back to before {by} became a voter"),
            ),
        };
        let details = format!(
            "this member serves nothing until it is restarted, because {why}; it keeps its files, \
             which may have the only copy of its latest writes"
        );
        Some(MemberProblem::new(kind, summary, &details))
    }
}
