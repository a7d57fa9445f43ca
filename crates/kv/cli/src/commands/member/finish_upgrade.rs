//! `raft member finish-upgrade`: switches the cluster to the newest format version after a rolling
//! upgrade.

use serde_json::json;

use crate::client::{self, ClientArgs};
use crate::context::Context;
use crate::errors::Problem;

pub(super) fn run(client: ClientArgs, context: &Context) -> Result<(), Problem> {
    let config = &client.load(context)?;
    let output = &context.output;
    let client = config.client(output)?;
    let (version, served) = config.wait_served(client.finish_upgrade(), "upgraded")?;
    client::note_forwarded(&served, output);
    let object = client::with_servers(&served, json!({ "commands_version": version }));
    let text = format!(
        "the upgrade is finished at commands version {version}; older binaries are rejected"
    );
    output.write_line(&text, object)
}
