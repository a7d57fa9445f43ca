//! `raft member resync`: replaces a member's diverged state with a snapshot from the leader.

use raftwright_protocol::MemberName;
use serde_json::json;

use crate::client::{self, ClientArgs, find_member};
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::values::address;

pub(super) fn run(
    member: &MemberName,
    client: ClientArgs,
    context: &Context,
) -> Result<(), Problem> {
    let config = &client.load(context)?;
    let output = &context.output;
    let member = find_member(&config.members_before_change(output)?, member)?.address.clone();
    let parsed = address(&member).map_err(|why| Problem::new(Exit::Rejected, why))?;
    let client = config.client(output)?;
    client::exit_on_interrupt("interrupted: the resync continues in the background", output)?;
    let at = config.wait(client.resync(&parsed), "resynced")?;
    let text = format!(
        "resynced {member} from the leader's snapshot at index {}; it is serving again",
        at.index
    );
    output.write_line(&text, json!({ "address": member, "index": at.index }))
}
