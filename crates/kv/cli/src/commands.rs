//! The top-level commands of `raft`. Everyday commands such as `raft get` are at the top level, and
//! the rest are grouped by noun.
//!
//! The module tree mirrors the command tree. For example, `backup/restore.rs` contains the
//! arguments and the `run` function of `raft backup restore`. The exceptions are `put`, `get`,
//! `del`, `watch`, `history` and `revert`, which share the `kv` module.

mod auth;
pub(crate) mod backup;
pub(crate) mod etcd;
pub(crate) mod help;
mod kv;
pub(crate) mod log;
pub(crate) mod member;
pub(crate) mod server;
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
    /// Run a server configured with etcd's flags (also runs if this binary is invoked as etcd)
    Etcd(etcd::EtcdArgs),
    /// Set the value of a key
    Put(kv::PutArgs),
    /// Get a key, or all keys with a prefix; exits with code 3 if no key matches
    Get(kv::GetArgs),
    /// Delete a key, or all keys with a prefix; exits with code 3 if no key matches
    Del(kv::DelArgs),
    /// Watch a key, or all keys with a prefix, and print each change until Ctrl-C
    Watch(kv::WatchArgs),
    /// Show when a key, or all keys with a prefix, changed, and who changed them; exits with code 3 if
    /// there is no change
    History(kv::HistoryArgs),
    /// Undo one revision, the changes of one author, or all changes of some keys since a point in time
    ///
    /// First shows what would change, and asks for confirmation. Then writes ordinary transactions
    /// while the cluster serves. A key that someone else has changed in the meantime is skipped, also
    /// if you repeat the command, and so is a key with a lease. Exits with code 3 if a key was skipped.
    Revert(kv::RevertArgs),
    #[command(flatten)]
    More(More),
    /// Show the state and health of each member; exits with code 3 if there is a problem
    Status(status::StatusArgs),
    /// Explain why there is no leader, a member is lagging, a membership change is stuck or
    /// requests are rejected; exits with code 3 if there is a problem
    Why(ClientArgs),
    /// Show which clients and keys cause the most load and use the most space
    ///
    /// Lists requests, bytes and time by client, by request type and by key prefix, summed over all
    /// members. Also lists the number of keys, their size and their history by prefix, the watchers
    /// and their lag, and the slowest requests.
    ///
    /// In a terminal, the display refreshes until you press q. Requires administrator permissions.
    Top(top::TopArgs),
    /// Compare the state hashes of all members; exits with code 3 if a hash differs or is missing
    ///
    /// A member stops serving if its hash differs from that of a majority of the voters. To fix
    /// such a member, run `raft member resync`.
    Verify(ClientArgs),
    /// Manage cluster membership, leadership and rolling upgrades
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Save, verify and restore backups, and recover from quorum loss
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Manage administrators and the cluster secret, and show the audit log
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    /// Append messages to the replicated log, and inspect the log in a data directory
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Print the binary's version, its etcd API version and its data format version
    Version,
    /// Print help for a command, or generate manual pages or shell completions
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
            Self::Watch(args) => args.run(context),
            Self::History(args) => args.run(context),
            Self::Revert(args) => args.run(context),
            Self::More(args) => args.run(context),
            Self::Status(args) => args.run(context),
            Self::Why(client) => why::run(client, context),
            Self::Top(args) => args.run(context),
            Self::Verify(client) => verify::run(client, context),
            Self::Member(command) => command.run(context),
            Self::Backup(command) => command.run(context),
            Self::Auth(command) => command.run(context),
            Self::Log(command) => command.run(context),
            Self::Version => version::run(context),
            Self::Help(args) => args.run(context),
        }
    }
}

/// Additional subcommands that another crate adds to `raft`. For example, `raftwright-lab` adds
/// `raft dev` and `raft sim`.
pub trait MoreCommands: Subcommand {
    /// Runs the subcommand.
    fn run(self, context: &Context) -> Result<(), Problem>;
}

/// The empty set of additional subcommands, for a binary that has only the commands of this crate.
#[derive(Debug, PartialEq, Subcommand)]
pub enum NoMoreCommands {}

impl MoreCommands for NoMoreCommands {
    fn run(self, _: &Context) -> Result<(), Problem> {
        match self {}
    }
}
