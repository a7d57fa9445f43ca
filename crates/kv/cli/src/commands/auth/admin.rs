//! `raft auth set-admin` and `raft auth enable`: give `etcdctl` its first access to a cluster.
//!
//! Users and roles are managed through etcd's API. However, that API may admit nobody: an address
//! that requires a password or a certificate has no user yet, or the password of `root` is lost.
//! These two commands also work through the peer port, where the cluster secret is enough.

use std::io::{self, BufRead as _};

use clap::Args;
use raftwright_etcd_api::hash_password;
use raftwright_protocol::users::{AdminCommand, ROOT_ROLE, User};
use serde_json::json;

use crate::client::{ClientArgs, ClientConfig};
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::Printer;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct SetAdminArgs {
    /// Name of the user, such as root; for a client that authenticates with a certificate, `cert:`
    /// followed by the name in the certificate
    name: String,
    /// Do not set a password, for example because the user has a certificate. A new user can
    /// never get one. An existing password stays valid
    #[arg(long)]
    no_password: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl SetAdminArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = &self.client.load(context)?;
        let output = &context.output;
        let name = self.name;
        let hash =
            if self.no_password { User::NO_PASSWORD.into() } else { read_and_hash_password()? };
        let view = config.wait(config.client(output)?.list_users(0), READ)?;
        let user = view.users.get(&name);

        // Set the password first, so that the old password never gains the role.
        if user.is_none() {
            change(config, AdminCommand::AddUser { name: name.clone(), hash }, output)?;
        } else if !self.no_password {
            change(config, AdminCommand::SetPassword { name: name.clone(), hash }, output)?;
        }
        if !user.is_some_and(|user| user.roles.contains(ROOT_ROLE)) {
            let granted = vec![ROOT_ROLE.into()];
            let grant =
                AdminCommand::ChangeUser { name: name.clone(), granted, revoked: Vec::new() };
            change(config, grant, output)?;
        }

        let password = if self.no_password { "" } else { " and the new password" };
        write_done(&format!("user {name} has the role root{password}"), output)
    }
}

pub(super) fn enable_authentication(client: ClientArgs, context: &Context) -> Result<(), Problem> {
    let command = AdminCommand::SetAuthEnabled(true);
    let text = command.to_string();
    change(&client.load(context)?, command, &context.output)?;
    write_done(&text, &context.output)
}

/// Reads a password from the first line of standard input, and returns its hash.
fn read_and_hash_password() -> Result<String, Problem> {
    let mut password = String::new();
    let read = io::stdin().lock().read_line(&mut password);
    read.map_err(|error| Problem::new(Exit::Io, format!("cannot read the password: {error}")))?;
    let password = password.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(Problem::usage("the password is empty").hint(
            "pass the password on standard input: raft auth set-admin NAME <FILE; for a user with \
             a certificate, add --no-password",
        ));
    }
    hash_password(password).map_err(|why| Problem::usage(why).hint("use a shorter password"))
}

fn change(config: &ClientConfig, command: AdminCommand, output: &Printer) -> Result<(), Problem> {
    let result = config.wait(config.client(output)?.administer(command), "changed")?;
    result.map_err(|why| {
        Problem::new(Exit::Rejected, format!("the change was rejected: {why}"))
            .hint("it is safe to repeat the command; to see the latest changes: raft auth audit")
    })
}

fn write_done(text: &str, output: &Printer) -> Result<(), Problem> {
    output.write_line(&format!("done: {text}"), json!({ "done": text }))
}
