//! `raft auth login`: exchanges a join token for the credentials of a cluster.

use std::fs;
use std::io::{self, ErrorKind};

use clap::Args;
use raftwright::JoinToken;
use raftwright::client::{ClientOptions, redeem_join_token};
use raftwright_protocol::fill;
use serde_json::json;

use crate::client::addresses_of;
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::secret;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct LoginArgs {
    /// Join token from `raft member join-token`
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

/// Describes why a join token could not be used.
fn join_token_problem(error: io::Error) -> Problem {
    let (exit, hint) = match error.kind() {
        ErrorKind::InvalidInput => (Exit::Usage, "copy the whole join token, in quotes"),
        ErrorKind::PermissionDenied => {
            (Exit::Denied, "create a new join token on a server: raft member join-token")
        }
        _ => (Exit::NotSent, "the server that created the join token must be running"),
    };
    Problem::new(exit, format!("cannot use the join token: {error}")).hint(hint)
}
