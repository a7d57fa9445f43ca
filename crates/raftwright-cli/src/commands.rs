//! The top-level commands. Those that people type daily stand alone, and the others are grouped by noun.
//!
//! The modules mirror the tree: `raft backup restore` is in `backup/restore.rs`, with its arguments and its `run`.
//! Only `put`, `get`, `del`, `txn` and `watch` share a module, `kv`.

mod auth;
mod backup;
pub(crate) mod etcd;
pub(crate) mod help;
mod kv;
pub(crate) mod log;
pub(crate) mod member;
pub(crate) mod server;
mod standby;
mod status;
mod top;
mod verify;
mod version;
pub mod why;

use clap::Subcommand;

use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum Command<More: MoreCommands> {
    /// Run a server
    Server(Box<server::args::ServerArgs>),
    /// Run a server with the flags of etcd; a link named etcd to this program does the same
    Etcd(etcd::EtcdArgs),
    /// Set the value of a key
    Put(kv::PutArgs),
    /// Get the value of a key, or all keys with a prefix; exit code 3 if there is none
    Get(kv::GetArgs),
    /// Delete a key, or all keys with a prefix; exit code 3 if there is none
    Del(kv::DelArgs),
    /// Run a transaction: several changes and reads in one step, depending on conditions
    Txn(kv::TxnArgs),
    /// Watch a key, or all keys with a prefix: print each change until Ctrl-C
    Watch(kv::WatchArgs),
    #[command(flatten)]
    More(More),
    /// Show the state and health of each member; exit code 3 if there is a problem
    Status(status::StatusArgs),
    /// Explain why there is no leader, a member lags, a membership change waits or requests are
    /// refused; exit code 3 if there is a problem
    Why(ClientArgs),
    /// Show who causes the load, and what fills the store
    ///
    /// Lists calls, bytes and time by client, by call and by key prefix, summed over all members; keys, bytes and
    /// history by prefix; watchers and their lag; and the slowest calls. In a terminal it refreshes until q. It needs an
    /// administrator.
    Top(top::TopArgs),
    /// Compare a hash of the state on all members; exit code 3 if one differs or gives none
    ///
    /// A member stops serving if a majority of the voters has another hash. `raft member resync` mends it.
    Verify(ClientArgs),
    /// Manage the members of the cluster, its leader and its rolling upgrades
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Save, check and restore backups, and recover from the loss of the quorum
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Promote or reimport a standby, which is a live copy of an etcd or of another cluster
    #[command(subcommand)]
    Standby(standby::StandbyCommand),
    /// Manage users, roles and the secret of the cluster
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    /// Append messages to the replicated log, and inspect the log in a data directory
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Print the versions of this binary, of its etcd API and of its data format
    Version,
    /// Print the help of a command, or generate manual pages or shell completions
    Help(help::HelpArgs),
}

impl<More: MoreCommands> Command<More> {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        match self {
            Self::Server(args) => args.run(context),
            Self::Etcd(args) => args.run(context),
            Self::Put(args) => args.run(context),
            Self::Get(args) => args.run(context),
            Self::Del(args) => args.run(context),
            Self::Txn(args) => args.run(context),
            Self::Watch(args) => args.run(context),
            Self::More(args) => args.run(context),
            Self::Status(args) => args.run(context),
            Self::Why(client) => why::run(client, context),
            Self::Top(args) => args.run(context),
            Self::Verify(client) => verify::run(client, context),
            Self::Member(command) => command.run(context),
            Self::Backup(command) => command.run(context),
            Self::Standby(command) => command.run(context),
            Self::Auth(command) => command.run(context),
            Self::Log(command) => command.run(context),
            Self::Version => version::run(context),
            Self::Help(args) => args.run(context),
        }
    }
}

/// Subcommands that another crate adds.
pub trait MoreCommands: Subcommand {
    /// Runs the subcommand.
    fn run(self, context: &Context) -> Result<(), Problem>;
}

/// No additional subcommands.
#[derive(Debug, PartialEq, Subcommand)]
pub enum NoMoreCommands {}

impl MoreCommands for NoMoreCommands {
    fn run(self, _: &Context) -> Result<(), Problem> {
        match self {}
    }
}
