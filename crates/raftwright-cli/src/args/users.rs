//! The command line of `raft user`, `raft role` and `raft audit`.

use clap::{Args, Subcommand};
use raftwright::users::Scope;

use super::ClientArgs;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum UserVerb {
    /// List the users and their roles
    List(ClientArgs),
    /// Create a user, or replace the roles of an existing one
    Set {
        /// Name of the user; `cert:` and the name in a certificate for programs that log in with it
        name: String,
        /// Role of the user; may be given several times. The role `root` allows everything
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set the password of a user, for etcd clients; it is read from standard input
    Password {
        /// Name of the user
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a user; logins of the user become invalid
    Remove {
        /// Name of the user
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum RoleVerb {
    /// List the roles and their permissions
    List(ClientArgs),
    /// Create a role, or replace the permissions of an existing one
    Set {
        /// Name of the role
        name: String,
        /// Allow to read a key, all keys with a prefix (PREFIX*), or the messages (log); may be given
        /// several times
        #[arg(long = "read", value_name = "KEYS")]
        reads: Vec<Scope>,
        /// Allow to write, in the same form as --read
        #[arg(long = "write", value_name = "KEYS")]
        writes: Vec<Scope>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a role, also from all users who have it
    Remove {
        /// Name of the role
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct AuditArgs {
    /// Number of changes to show; the last 10000 are kept
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub(crate) last: u32,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}
