//! `raft init`: creates a cluster at a server that waits for one.

use raft_node::UserId;
use raft_node::client::create_ticket;
use raft_protocol::Address;
use serde_json::json;

use super::ask::Ask;
use super::ticket::{TICKET_VALID, wait_for};
use crate::errors::Problem;
use crate::output::Printer;
use crate::secret;

/// Number of servers that can join with the printed ticket: with the first one they are three.
const JOINERS: u16 = 2;

pub(super) fn run(ask: &Ask, output: &Printer) -> Result<(), Problem> {
    // With several, a second run could reach another server, and create a second cluster.
    let [server] = &ask.endpoints[..] else {
        return Err(Problem::usage("raft init needs the address of exactly one server")
            .hint("start the first server, and name it: raft init --endpoints HOST:PORT"));
    };
    let created = ask.client(output)?.init().wait();
    let cluster = created.map_err(|error| ask.problem(&error, "created"))?;
    let options = secret::client_options();
    let ticket = wait_for(create_ticket(server, &options, UserId::ROOT, JOINERS, TICKET_VALID));
    let mut text = format!("created cluster {:016x} at {server}", cluster >> 64);
    if let Ok(ticket) = &ticket {
        text += &describe_join(ticket, server);
    }
    let object = json!({ "cluster": format!("{cluster:032x}"), "ticket": ticket.as_ref().ok() });
    output.write_line(&text, object)?;
    if let Err(error) = ticket {
        output.write_note(&format!(
            "no ticket was created ({error}); to add a server, start it with the access settings of \
             this one, and run: raft member add HOST:{} --endpoints '{server}'",
            server.port()
        ));
    }
    Ok(())
}

/// Returns the lines that say how other machines join the cluster of `server`.
fn describe_join(ticket: &str, server: &Address) -> String {
    format!(
        "\nto add two servers within an hour, start each with:\n  RAFT_JOIN='{ticket}' raft server \
         --listen HOST:{}",
        server.port()
    )
}
