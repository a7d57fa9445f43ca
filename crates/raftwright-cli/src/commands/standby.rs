//! `raft standby`: commands for a standby and its source.
//!
//! A *standby* is a read-only cluster that continuously replicates another cluster, its *source*.
//! The source can be an etcd cluster. A *fence* makes a cluster reject all changes to keys and
//! leases.

mod cutover;
mod fence;
mod reimport;

use clap::Subcommand;
use raftwright_protocol::Consistency;
use raftwright_store::standby::Standby;
use raftwright_store::{Answer, Query};

use crate::client::ClientConfig;
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::output::Printer;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum StandbyCommand {
    /// Cut over to a standby: promote it to replace its source (etcd or another cluster), keeping
    /// the same revisions
    ///
    /// The standby's servers must be running with --source. The command compares all keys, fences
    /// the source so that it rejects writes, copies the remaining changes, and waits for the source
    /// to be stopped. It promotes the standby once the source no longer serves at any of its
    /// addresses.
    ///
    /// If the command is interrupted, run it again to resume, or add --abort to return to the
    /// source.
    Cutover(Box<cutover::CutoverArgs>),
    /// Replace the data of a standby that has stopped following with a fresh copy of its source
    ///
    /// A standby stops following if it cannot prove that the source's history continues its own. If
    /// the source was wiped or restored, the standby may hold the only copy of the data, so save a
    /// snapshot first. The standby keeps its old data until the new import is complete.
    Reimport(reimport::ReimportArgs),
    /// Make the cluster reject all changes to keys and leases, for example before migrating back to
    /// etcd
    Fence(fence::FenceArgs),
}

impl StandbyCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        match self {
            Self::Cutover(args) => args.run(context),
            Self::Reimport(args) => args.run(context),
            Self::Fence(args) => args.run(context),
        }
    }
}

/// Reads the cluster's standby state, which remains available after a promotion. Returns `None` if
/// the cluster has never been a standby.
pub(super) fn read_standby(
    config: &ClientConfig,
    output: &Printer,
    consistency: Consistency,
) -> Result<Option<Standby>, Problem> {
    let client = config.store_client(output)?;
    let (answer, _) = config.wait(client.read(Query::Standby.encode(), consistency), READ)?;
    match Answer::decode(&answer.response) {
        Ok(Answer::Standby(standby)) => Ok(standby.map(|standby| *standby)),
        _ => Ok(None),
    }
}
