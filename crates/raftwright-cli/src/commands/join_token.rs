//! `raft join-token` and `raft login`: create and use join tokens.

use std::fs;
use std::io::{self, ErrorKind};
use std::time::Duration;

use clap::Args;
use raftwright::client::{ClientOptions, create_join_token, redeem_join_token};
use raftwright::users::CERTIFICATE_PREFIX;
use raftwright::{JoinToken, UserId};
use raftwright_protocol::{Address, fill};
use serde_json::json;

use super::users;
use crate::client::{ClientConfig, EndpointArgs, addresses_of};
use crate::context::Context;
use crate::errors::{Problem, other_program};
use crate::exit::Exit;
use crate::output::Printer;
use crate::secret;
use crate::values::duration;

/// Default time for which a join token is valid.
pub(crate) const JOIN_TOKEN_VALID: Duration = Duration::from_secs(3600);

/// Describes why a join token could not be used.
fn join_token_problem(error: io::Error) -> Problem {
    let (exit, hint) = match error.kind() {
        ErrorKind::InvalidInput => (Exit::Usage, "copy the whole join token, in quotes"),
        ErrorKind::PermissionDenied => {
            (Exit::Denied, "create a new join token on a server: raft join-token")
        }
        _ => (Exit::NotSent, "the server that created the join token must be running"),
    };
    Problem::new(exit, format!("cannot use the join token: {error}")).hint(hint)
}

/// Returns how to start a server that joins the cluster of `server`, with the same program.
pub(super) fn describe_start(join_token: &str, server: &Address, config: &ClientConfig) -> String {
    let client = config.with_endpoints(vec![server.clone()]).client_without_notices();
    let status = client.ok().and_then(|client| client.status().wait().ok());
    match status.as_ref().and_then(other_program) {
        Some(name) => format!("the program of `{name}`, and the join token '{join_token}'"),
        None => format!("RAFT_JOIN='{join_token}' raft server --listen HOST:{}", server.port()),
    }
}

/// Returns the id of a user of the cluster.
fn user_id(config: &ClientConfig, name: &str, output: &Printer) -> Result<UserId, Problem> {
    let view = users::view(config, 0, output)?;
    let user = view.users.get(name).ok_or_else(|| {
        Problem::new(Exit::NotFound, format!("the cluster has no user {name}"))
            .hint(format!("create the user first: raft user set '{name}' --role ROLE"))
    })?;
    if name.starts_with(CERTIFICATE_PREFIX) {
        let what = format!("{name} logs in with a certificate, not with a join token");
        return Err(
            Problem::usage(what).hint("create another user for join tokens: raft user set -h")
        );
    }
    Ok(UserId::of_number(user.number))
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct JoinTokenArgs {
    /// Number of machines or people that can use the join token
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    uses: u16,
    /// User who logs in with the join token [default: root, who may do everything]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Time for which the join token is valid, for example 10m [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    valid: Option<Duration>,
    #[command(flatten)]
    client: EndpointArgs,
}

impl JoinTokenArgs {
    /// Creates a join token at the first server that answers.
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = &self.client.load(context)?;
        let output = &context.output;
        let user = &self.user;
        let uses = self.uses;
        let valid = self.valid.unwrap_or(JOIN_TOKEN_VALID);
        let client = config.options();
        let id = match user {
            Some(name) => user_id(config, name, output)?,
            None => UserId::ROOT,
        };
        let mut failures = Vec::new();
        let mut is_denied = false;
        for server in &config.endpoints {
            match create_join_token(server, &client, id, uses, valid) {
                Ok(join_token) => {
                    let object = json!({ "join_token": join_token, "uses": uses });
                    output.write_line(&join_token, object)?;
                    output.write_note(&match user {
                        Some(user) => format!("for {user}: raft login '{join_token}'"),
                        None => format!(
                            "for a server: {}; for a person: raft login '{join_token}'",
                            describe_start(&join_token, server, config)
                        ),
                    });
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
        "run this on the machine of a server that has a secret (raft secret), as root or its user",
    ))
    }
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct LoginArgs {
    /// Join token from `raft join-token`
    join_token: String,
}

impl LoginArgs {
    /// Gets the secret of a cluster and the addresses of its members, for all further commands.
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let join_token = &self.join_token;
        let output = &context.output;
        let file = secret::file_to_create(context.secret_file.as_deref())?;
        if file.exists() {
            return Err(Problem::new(Exit::Identity, format!("{} exists already", file.display()))
            .hint(
                "to replace this login, delete the file first; to use several clusters, name the \
                   file of each: --secret-file FILE",
            ));
        }
        let join_token: JoinToken = join_token.parse().map_err(join_token_problem)?;
        let cluster_secret = redeem_join_token(&join_token).map_err(join_token_problem)?;
        let server = join_token.server();
        cluster_secret.save(&file).map_err(|error| secret::creation_problem(&file, &error))?;
        let options = fill!(ClientOptions { cluster_secret, one_shot: true });
        // Without a leader, the server of the join token is the only one that is known.
        let members = raftwright::client::Client::new([server.clone()], options)
            .ok()
            .and_then(|client| client.members().wait().ok())
            .map_or_else(|| server.to_string(), |view| addresses_of(&view));
        let endpoints = secret::endpoints_file(&file);
        fs::write(&endpoints, format!("{members}\n"))
            .map_err(|error| secret::creation_problem(&endpoints, &error))?;
        let object = json!({ "members": members, "file": file.display().to_string() });
        output.write_line(&format!("this user can use the cluster {members} now"), object)
    }
}
