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
    let (format, served) = config.wait(client.finish_upgrade(), "upgraded")?;
    client::note_forwarded(&served, output);
    let object = client::with_servers(&served, json!({ "format": format }));
    let text = format!("the cluster uses format version {format}; older binaries are rejected");
    output.write_line(&text, object)
}
