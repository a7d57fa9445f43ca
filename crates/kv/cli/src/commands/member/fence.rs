//! `raft member fence`: sets or lifts a fence, which makes a cluster reject all changes to keys
//! and leases.

use clap::Args;
use raftwright_store::{Command, StoreAnswer};
use serde_json::json;

use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;

/// ID of the fence that this command sets.
const FENCE: u64 = 1;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct FenceArgs {
    /// Lift the fence, and accept writes again. To lift a fence that another client has set, use
    /// `etcdctl alarm disarm`
    #[arg(long)]
    lift: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl FenceArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = &self.client.load(context)?;
        let output = &context.output;
        let command = Command::SetFence { id: FENCE, is_on: !self.lift }.encode();
        let written = config.wait(config.store_client(output)?.write(command), "applied")?;
        let Ok(StoreAnswer::Changed { revision }) = StoreAnswer::decode(&written.response) else {
            return Err(Problem::new(Exit::Rejected, "the server rejected the fence request"));
        };
        let text = if self.lift { "the fence is lifted" } else { "the cluster is fenced" };
        let object = json!({ "fenced": !self.lift, "revision": revision });
        output.write_line(&format!("{text} at revision {revision}"), object)
    }
}
