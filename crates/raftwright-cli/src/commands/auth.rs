//! `raft auth`: manages users, roles and the cluster secret, and shows the audit log.

mod login;
mod secret;
pub(super) mod users;

use clap::Subcommand;

use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum AuthCommand {
    /// Manage users
    #[command(subcommand)]
    User(users::UserCommand),
    /// Manage roles, which grant read and write access to keys
    #[command(subcommand)]
    Role(users::RoleCommand),
    /// Enable authentication: all etcd clients must then present a password or a certificate, as
    /// after `etcdctl auth enable`
    Enable(ClientArgs),
    /// Show the audit log: who changed members, users and roles, and when
    Audit(users::AuditArgs),
    /// Create the cluster secret, which is required for a cluster that spans several machines
    Secret,
    /// Log in with a join token, and save the credentials for later commands
    Login(login::LoginArgs),
}

impl AuthCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        match self {
            Self::User(command) => command.run(context),
            Self::Role(command) => command.run(context),
            Self::Enable(client) => users::enable_authentication(client, context),
            Self::Audit(args) => args.run(context),
            Self::Secret => secret::run(context),
            Self::Login(args) => args.run(context),
        }
    }
}
