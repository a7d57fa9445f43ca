//! `raft member init`: creates a cluster at a server that waits for one.

use raftwright::UserId;
use raftwright::client::create_join_token;
use serde_json::json;

use super::join_token::{JOIN_TOKEN_VALID, describe_start};
use crate::client::EndpointArgs;
use crate::context::Context;
use crate::errors::Problem;

/// Number of servers that can join with the printed join token: with the first one they are three.
const JOINERS: u16 = 2;

pub(super) fn run(client: EndpointArgs, context: &Context) -> Result<(), Problem> {
    let config = &client.load(context)?;
    let output = &context.output;
    // With several, a second run could reach another server, and create a second cluster.
    let [server] = &config.endpoints[..] else {
        return Err(Problem::usage("raft member init needs the address of exactly one server")
            .hint("start the first server, and name it: raft member init --endpoints HOST:PORT"));
    };
    let cluster = config.wait(config.client(output)?.init(), "created")?;
    let options = config.options();
    let join_token = create_join_token(server, &options, UserId::ROOT, JOINERS, JOIN_TOKEN_VALID);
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
            "no join token was created ({error}); to add a server, start it with the access settings of \
             this one, and run: raft member add HOST:{} --endpoints '{server}'",
            server.port()
        ));
    }
    Ok(())
}
