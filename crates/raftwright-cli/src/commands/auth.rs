//! `raft auth`: who may use the cluster, and with which permissions.

mod login;
mod secret;
pub(super) mod users;

use clap::Subcommand;

use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum AuthCommand {
    /// Manage the users of the cluster
    #[command(subcommand)]
    User(users::UserCommand),
    /// Manage the roles of users: who may read and write which keys
    #[command(subcommand)]
    Role(users::RoleCommand),
    /// Require a password or a certificate from all etcd clients, like `etcdctl auth enable`
    Enable(ClientArgs),
    /// Show changes of members, users and roles, with their dates and users
    Audit(users::AuditArgs),
    /// Create the secret that a cluster on several machines needs
    Secret,
    /// Use a join token: get the secret of a cluster for the commands of this user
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
