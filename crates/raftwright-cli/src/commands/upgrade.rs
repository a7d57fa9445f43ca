//! `raft upgrade finish`: the cluster starts to use the newest format version.

use clap::Subcommand;
use serde_json::json;

use crate::client::{self, ClientArgs};
use crate::context::Context;
use crate::errors::Problem;

/// Steps of a rolling upgrade.
#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Switch the cluster to the newest format version. All members must run the new program.
    /// Afterwards, no server can go back to the previous program
    Finish(ClientArgs),
}

impl UpgradeCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let Self::Finish(client) = self;
        let config = &client.load(context)?;
        let output = &context.output;
        let client = config.client(output)?;
        let (format, served) = config.wait(client.finish_upgrade(), "upgraded")?;
        client::note_forwarded(&served, output);
        let object = client::with_servers(&served, json!({ "format": format }));
        let text = format!("the cluster uses format version {format}; older programs are refused");
        output.write_line(&text, object)
    }
}
