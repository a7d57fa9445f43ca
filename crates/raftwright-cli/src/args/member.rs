//! The command line of `raft member`: `list`, `add`, `remove`, `demote`, `replace` and `update`.

use clap::{Args, Subcommand};

use super::ClientArgs;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum MemberVerb {
    /// List the members
    List(ClientArgs),
    /// Add a running server to the cluster, or turn a learner into a voter
    Add {
        /// Address of the server
        address: String,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Remove a member from the cluster
    Remove {
        /// Address or id (n3) of the member
        member: String,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Turn a voter into a learner: it still receives the log but no longer votes
    Demote {
        /// Address or id (n3) of the member
        member: String,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Replace a member by a new, running server in one step
    Replace {
        /// Address or id (n3) of the member to remove
        old: String,
        /// Address of the new server; the same address if only the member's disk was lost
        new: String,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Change the address of a member; then start it there with its data directory
    Update {
        /// Current address or id (n3) of the member
        member: String,
        /// New address of the member
        address: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ChangeArgs {
    /// Change nothing; show the majorities that the change needs, and the members whose crash would
    /// block it
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
