//! The revisions with which a restored or recovered cluster continues.

use clap::Args;
use raftwright::backup::NewCluster;

#[derive(Clone, Copy, Debug, PartialEq, Args)]
pub(crate) struct RevisionArgs {
    /// Continue at the same revision, with the history; only if no write is missing, as in a planned move
    /// [default: continue at a much higher revision, and compact all older ones]
    #[arg(long)]
    pub(crate) keep_revisions: bool,
}

/// Tells the user how a new cluster continues after this revision, and what that means for clients.
pub(crate) fn describe_revisions(new: &NewCluster, revision: u64) -> String {
    match new.keeps_revisions {
        false => format!(
            "revision {revision} is raised by at least a billion, and all older ones are compacted: \
             watches end with an error, and clients read again"
        ),
        true => format!(
            "the revision stays {revision}. Restart all clients that have seen a higher one: their \
             watches would miss changes without an error"
        ),
    }
}
