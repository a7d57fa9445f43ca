//! `raft transfer`: hands leadership over.

use serde_json::json;

use super::ask::{self, Ask, Target};
use crate::errors::Problem;
use crate::output::Printer;

pub(crate) fn run(ask: &Ask, to: Option<&Target>, output: &Printer) -> Result<(), Problem> {
    let to = match to {
        Some(target @ Target::Id(_)) => Some(target.resolve(&ask.members_before_change(output)?)?),
        Some(Target::Address(address)) => Some(address.clone()),
        None => None,
    };
    let client = ask.client(output)?;
    ask::exit_on_interrupt("interrupted: the leadership transfer may still complete", output)?;
    let (leader, served) =
        client.transfer(to.as_ref()).wait().map_err(|error| ask.problem(&error, "handed over"))?;
    ask::note_forwarded(&served, output);
    let object = json!({
        "leader": leader,
        "contacted": served.contacted,
        "forwarded_to": served.forwarded_to,
    });
    output.write_line(&format!("{leader} is the leader now"), object)
}
