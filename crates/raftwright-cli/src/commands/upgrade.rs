//! `raft upgrade finish`: the cluster starts to use the newest format version.

use serde_json::json;

use super::ask::{self, Ask};
use crate::errors::Problem;
use crate::output::Printer;

pub(crate) fn finish_upgrade(ask: &Ask, output: &Printer) -> Result<(), Problem> {
    let client = ask.client(output)?;
    let (format, served) =
        client.finish_upgrade().wait().map_err(|error| ask.problem(&error, "upgraded"))?;
    ask::note_forwarded(&served, output);
    let object = json!({
        "format": format,
        "contacted": served.contacted,
        "forwarded_to": served.forwarded_to,
    });
    let text = format!("the cluster uses format version {format}; older programs are refused");
    output.write_line(&text, object)
}
