//! `raft member resync`: replaces the diverged state of a member by the leader's.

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
    let parsed = address(&member).map_err(|why| Problem::new(Exit::Refused, why))?;
    let client = config.client(output)?;
    client::exit_on_interrupt("interrupted: the resync goes on", output)?;
    let at = config.wait(client.resync(&parsed), "resynced")?;
    let text = format!("{member} has the leader's state at index {}, and serves again", at.index);
    output.write_line(&text, json!({ "address": member, "index": at.index }))
}
