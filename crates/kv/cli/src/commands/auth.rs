//! `raft auth`: manages administrators and the cluster secret, and shows the audit log.

mod admin;
mod audit;
mod login;
mod secret;

use clap::Subcommand;

use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum AuthCommand {
    /// Create an administrator, or reset an administrator's password
    ///
    /// Creates the user if necessary, sets the password to the first line of standard input, and
    /// grants the role `root`. To manage other users and roles, use `etcdctl user` and
    /// `etcdctl role`.
    SetAdmin(admin::SetAdminArgs),
    /// Enable authentication: all etcd clients must then present a password or a certificate, as
    /// after `etcdctl auth enable`
    Enable(ClientArgs),
    /// Show the audit log: who changed members, users and roles, and when
    Audit(audit::AuditArgs),
    /// Create the cluster secret, which is required for a cluster that spans several machines
    Secret,
    /// Log in with a join token, and save the cluster secret for later commands
    Login(login::LoginArgs),
}

impl AuthCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        match self {
            Self::SetAdmin(args) => args.run(context),
            Self::Enable(client) => admin::enable_authentication(client, context),
            Self::Audit(args) => args.run(context),
            Self::Secret => secret::run(context),
            Self::Login(args) => args.run(context),
        }
    }
}
