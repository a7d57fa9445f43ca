//! `raft auth login`: exchanges a join token for the cluster secret.

use std::fs;
use std::io::{self, ErrorKind};

use clap::Args;
use raftwright::JoinToken;
use raftwright::client::{Client, ClientOptions};
use raftwright::internal::redeem_join_token;
use raftwright_protocol::fill;
use serde_json::json;

use crate::client::addresses_of;
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::secret;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct LoginArgs {
    /// Join token printed by `raft member join-token`
    join_token: String,
}

impl LoginArgs {
    /// Redeems the join token, and saves the secret and the members' addresses for later commands.
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let join_token = &self.join_token;
        let output = &context.output;
        let file = secret::file_to_create(context.secret_file.as_deref())?;
        // If the path cannot be examined, creating the file fails later and reports why.
        if file.exists() {
            let what = format!("the secret file {} already exists", file.display());
            return Err(Problem::new(Exit::Identity, what).hint(
                "to log in again, delete the file first; to use several clusters, give each its \
                 own file with --secret-file FILE",
            ));
        }

        let join_token: JoinToken = join_token.parse().map_err(join_token_problem)?;
        let cluster_secret = redeem_join_token(&join_token).map_err(join_token_problem)?;
        let server = join_token.server();
        cluster_secret.save(&file).map_err(|error| secret::creation_problem(&file, &error))?;
        let options = fill!(ClientOptions { cluster_secret, one_shot: true });

        // Listing the members requires a leader. Without a leader, fall back to the server that
        // issued the join token.
        let members = if let Ok(client) = Client::new([server.clone()], options)
            && let Ok(view) = client.members().wait()
        {
            addresses_of(&view)
        } else {
            server.to_string()
        };
        let endpoints = secret::endpoints_file(&file);
        fs::write(&endpoints, format!("{members}\n"))
            .map_err(|error| secret::creation_problem(&endpoints, &error))?;

        let object = json!({ "members": members, "file": file.display().to_string() });
        output.write_line(&format!("logged in to the cluster at {members}"), object)
    }
}

/// Converts a failure to parse or redeem a join token into an error with a hint.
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
