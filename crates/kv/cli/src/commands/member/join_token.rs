//! `raft member join-token`: creates a join token, which a new server or an administrator
//! exchanges for the cluster secret.

use std::io::ErrorKind;
use std::time::Duration;

use clap::Args;
use raftwright::internal::create_join_token;
use raftwright_protocol::Address;
use serde_json::json;

use crate::client::{ClientConfig, EndpointArgs};
use crate::context::Context;
use crate::errors::{Problem, other_program};
use crate::exit::Exit;
use crate::values::duration;

/// How long a join token is valid by default.
pub(super) const JOIN_TOKEN_VALID: Duration = Duration::from_secs(3600);

/// Returns instructions for starting a server that joins the cluster of `server`. If that cluster
/// runs an embedding application instead of `raft server`, the instructions name its state machine.
pub(super) fn describe_start(join_token: &str, server: &Address, config: &ClientConfig) -> String {
    let client = config.with_endpoints(vec![server.clone()]).client_without_notices();
    // The status only selects the wording of the instructions.
    let status = client.ok().and_then(|client| client.status().wait().ok());
    match status.as_ref().and_then(|status| other_program(&status.stats.state_machine)) {
        Some(name) => format!("the `{name}` application and the join token '{join_token}'"),
        None => format!("RAFT_JOIN='{join_token}' raft server --listen HOST:{}", server.port()),
    }
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct JoinTokenArgs {
    /// Number of times the join token can be used
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    uses: u16,
    /// How long the join token is valid, for example 10m [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    valid: Option<Duration>,
    #[command(flatten)]
    client: EndpointArgs,
}

impl JoinTokenArgs {
    /// Tries each endpoint in turn until a server creates the join token.
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = &self.client.load(context)?;
        let output = &context.output;
        let uses = self.uses;
        let valid = self.valid.unwrap_or(JOIN_TOKEN_VALID);
        let client = config.options();

        let mut failures = Vec::new();
        let mut is_denied = false;
        for server in &config.endpoints {
            match create_join_token(server, &client, uses, valid) {
                Ok(join_token) => {
                    let object = json!({ "join_token": join_token, "uses": uses });
                    output.write_line(&join_token, object)?;
                    output.write_note(&format!(
                        "for a server: {}; for an administrator: raft auth login '{join_token}'",
                        describe_start(&join_token, server, config)
                    ));
                    return Ok(());
                }
                Err(error) => {
                    is_denied |= error.kind() == ErrorKind::PermissionDenied;
                    failures.push(format!("{server}: {error}"));
                }
            }
        }

        let (exit, cause) =
            if is_denied { (Exit::Denied, "access denied: ") } else { (Exit::NotSent, "") };
        let what = format!("no join token was created: {cause}{}", failures.join(", "));
        Err(Problem::new(exit, what).hint(
            "run this command on a server's machine, as root or as the user that runs the server; \
             the server must have a cluster secret (see raft auth secret)",
        ))
    }
}
