//! `raft member move-leader`: transfers leadership to another member.

use clap::Args;
use raftwright_protocol::MemberName;
use serde_json::json;

use crate::client::{self, ClientArgs, find_member};
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::values::{address, parse_member};

#[derive(Debug, PartialEq, Args)]
pub(crate) struct MoveLeaderArgs {
    /// Address or ID of the new leader (for example n3) [default: the most up-to-date member]
    #[arg(value_parser = parse_member)]
    to: Option<MemberName>,
    #[command(flatten)]
    client: ClientArgs,
}

impl MoveLeaderArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = &self.client.load(context)?;
        let output = &context.output;
        let to = match self.to {
            Some(id @ MemberName::Id(_)) => {
                Some(find_member(&config.members_before_change(output)?, &id)?.address.clone())
            }
            Some(MemberName::Address(address)) => Some(address),
            None => None,
        };
        let to = to.as_deref().map(address).transpose();
        let to = to.map_err(|why| Problem::new(Exit::Rejected, why))?;
        let client = config.client(output)?;
        client::exit_on_interrupt(
            "interrupted: the leadership transfer may still complete",
            output,
        )?;
        let (leader, served) = config.wait_served(client.transfer(to.as_ref()), "handed over")?;
        client::note_forwarded(&served, output);
        let object = client::with_servers(&served, json!({ "leader": leader }));
        output.write_line(&format!("{leader} is now the leader"), object)
    }
}
