//! `raft member init`: creates a new cluster on a server that is waiting to join or create a
//! cluster.

use raftwright::internal::create_join_token;
use serde_json::json;

use super::join_token::{JOIN_TOKEN_VALID, describe_start};
use crate::client::EndpointArgs;
use crate::context::Context;
use crate::errors::Problem;

/// Number of servers that can join with the printed join token. Together with the first server,
/// they form a cluster of three.
const JOINERS: u16 = 2;

pub(super) fn run(client: EndpointArgs, context: &Context) -> Result<(), Problem> {
    let config = &client.load(context)?;
    let output = &context.output;
    // With several endpoints, running the command twice could reach two different servers and
    // create two clusters.
    let [server] = &config.endpoints[..] else {
        return Err(Problem::usage("raft member init needs the address of exactly one server")
            .hint("start the first server, then run raft member init --endpoints HOST:PORT"));
    };
    let cluster = config.wait(config.client(output)?.init(), "created")?;

    let options = config.options();
    let join_token = create_join_token(server, &options, JOINERS, JOIN_TOKEN_VALID);
    let mut text = format!("created cluster {cluster:032x} at {server}");
    if let Ok(join_token) = &join_token {
        text += "\nto add two servers within an hour, start each with:\n  ";
        text += &describe_start(join_token, server, config);
    }
    let object =
        json!({ "cluster": format!("{cluster:032x}"), "join_token": join_token.as_ref().ok() });
    output.write_line(&text, object)?;
    if let Err(error) = join_token {
        output.write_note(&format!(
            "no join token was created ({error}); to add a server, start it with the same access \
             settings as the first server, and run: raft member add HOST:{} --endpoints '{server}'",
            server.port()
        ));
    }
    Ok(())
}
