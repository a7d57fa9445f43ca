//! `raft standby`: commands for a cluster that follows an etcd or another cluster, and for its source.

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

pub(super) use cutover::STILL_FENCED;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum StandbyCommand {
    /// Take over from a running etcd, or from another cluster: promote the standby, with equal revisions
    ///
    /// The standby's servers run with --source. The command compares all keys, fences the source against writes,
    /// copies the rest, has the source stopped, and promotes the standby when no old address serves any more. If it is
    /// interrupted, run it again, or with --abort.
    Cutover(Box<cutover::CutoverArgs>),
    /// Replace the data of a standby that has stopped following by what its source has now
    ///
    /// A standby stops if it cannot prove that the source continues its history. If the source was wiped or restored,
    /// the standby may have the only copy: save a snapshot first. It keeps that copy until the new one is complete.
    Reimport(reimport::ReimportArgs),
    /// Refuse all changes of keys and leases, as before a move back to etcd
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

/// Returns the state of a standby, or of a cluster that was one.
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
