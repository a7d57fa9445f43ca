//! The command line of `raft snapshot` and `raft recover`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use raftwright_protocol::Address;
use raftwright_server::storage::recovery::Revisions;

use super::{ClientArgs, address};

/// Commands for snapshots.
#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum SnapshotVerb {
    /// Take a snapshot on the contacted server, and wait until it is on disk
    Now(ClientArgs),
    /// List the snapshots in a data directory, also while its server runs
    Ls {
        /// Data directory; it is not changed
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Save the newest intact snapshot of a data directory to a file, also while its server runs
    Save {
        /// Data directory; it is not changed
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// File to create; it gets this name when it is complete
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Overwrite an existing file
        #[arg(long)]
        force: bool,
    },
    /// Check a saved snapshot, or the newest one of a data directory, and show its content
    Inspect {
        /// Saved snapshot or data directory; it is not changed
        #[arg(value_name = "PATH")]
        path: PathBuf,
    },
    /// Create the data directory of a new cluster from a saved snapshot
    Restore(RestoreArgs),
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct RestoreArgs {
    /// Saved snapshot
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// Data directory to create; it must not exist, or be empty
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// Address of the server that will use the directory
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    pub(crate) listen: Address,
    /// Addresses of all members of the new cluster, including this one [default: this one alone]
    #[arg(long, value_name = "ADDRESSES")]
    pub(crate) cluster: Option<String>,
    /// With --cluster: a new, unique word, the same for all members of the new cluster
    #[arg(long, value_name = "WORD", requires = "cluster")]
    pub(crate) token: Option<String>,
    #[command(flatten)]
    pub(crate) revisions: RevisionArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct RecoverArgs {
    /// Data directory of the surviving member; its server must be stopped
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Confirm that this member becomes the only voter of a new cluster
    #[arg(long, required = true)]
    pub(crate) force_new_cluster: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) revisions: RevisionArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct RevisionArgs {
    /// Continue at the same revision, with the history; only if no write is missing, as in a planned move
    /// [default: continue at a much higher revision, and compact all older ones]
    #[arg(long)]
    keep_revisions: bool,
}

impl From<RevisionArgs> for Revisions {
    fn from(args: RevisionArgs) -> Self {
        if args.keep_revisions { Self::Keep } else { Self::Bump }
    }
}
