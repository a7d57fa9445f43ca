//! The subcommands, in the order of the help. Each has a module with its arguments and its `run`.

mod accept_loss;
pub(crate) mod append;
mod backup;
pub(crate) mod etcd;
mod init;
mod join_token;
mod log;
mod manual;
mod map;
pub(crate) mod member;
mod recover;
mod reimport;
mod result;
mod secret;
pub(crate) mod server;
mod snapshot;
mod status;
mod take_over;
mod top;
mod transfer;
mod upgrade;
mod users;
mod verify;
pub mod why;

use clap::Subcommand;

use crate::client::{ClientArgs, EndpointArgs};
use crate::context::Context;
use crate::errors::Problem;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum Command<More: MoreCommands> {
    /// Run a server
    Server(Box<server::args::ServerArgs>),
    /// Run a server with the flags of etcd; a link named etcd to this program does the same
    Etcd(etcd::EtcdArgs),
    /// Create a new cluster at a server that waits for one, and print the line with which others join it
    ///
    /// Run it once, on the machine of the first server, as root or as the user of the server. A server on
    /// loopback, and servers with two or more addresses in --cluster, do not need it.
    Init(EndpointArgs),
    /// Append a message to the log
    Append(append::AppendArgs),
    /// Append `count`: every server prints the number of messages
    Count(ClientArgs),
    /// Append `print`: every server prints all messages
    Print(ClientArgs),
    /// Set the value of a key
    Put(map::PutArgs),
    /// Get the value of a key, or all keys with a prefix; exit code 3 if there is none
    Get(map::GetArgs),
    /// Delete a key, or all keys with a prefix; exit code 3 if there is none
    Del(map::DelArgs),
    /// Compare and swap: set the value of a key if its current value is OLD; exit code 1 if it is
    /// not
    Cas(map::CasArgs),
    /// Run a transaction: several changes and reads in one step, depending on conditions
    Txn(map::TxnArgs),
    /// Watch a key, or all keys with a prefix: print each change until Ctrl-C
    Watch(map::WatchArgs),
    /// Manage the members of the cluster
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Transfer leadership to another member
    Transfer(transfer::TransferArgs),
    /// Take, list, save, export, inspect and restore snapshots
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// List and verify continuous backups; raft snapshot restore restores them
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Start a new single-member cluster from a surviving member after the majority is permanently
    /// lost
    Recover(recover::RecoverArgs),
    /// Promote a standby: take over from a running etcd, or from another cluster, with equal revisions
    ///
    /// The standby's servers run with --source. The command compares all keys, fences the source against writes,
    /// copies the rest, has the source stopped, and promotes the standby when no old address serves any more. If it is
    /// interrupted, run it again, or with --abort.
    TakeOver(Box<take_over::TakeOverArgs>),
    /// Replace the data of a standby that has stopped following by what its source has now
    ///
    /// A standby stops if it cannot prove that the source continues its history. If the source was wiped or restored,
    /// the standby may have the only copy: save a snapshot first. It keeps that copy until the new one is complete.
    Reimport(reimport::ReimportArgs),
    /// Refuse all changes of keys and leases, as before a move back to etcd
    Fence(take_over::FenceArgs),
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
    /// A member stops serving if a majority of the voters has another hash. `raft member refill` mends it.
    Verify(ClientArgs),
    /// Get the outcome of a write that ended with "outcome unknown"; if it is not applied yet, it
    /// never will be
    Result(result::ResultArgs),
    /// Finish a rolling upgrade, after all servers run the new program
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Inspect the log in a data directory, also while its server runs
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Manage the users of the cluster
    #[command(subcommand)]
    User(users::UserCommand),
    /// Manage the roles of users: who may read and write which keys
    #[command(subcommand)]
    Role(users::RoleCommand),
    /// Show changes of members, users and roles, with their dates and users
    Audit(users::AuditArgs),
    /// Create a join token, with which another machine or person can use the cluster
    JoinToken(join_token::JoinTokenArgs),
    /// Use a join token: get the secret of a cluster for the commands of this user
    Login(join_token::LoginArgs),
    /// Create the secret that a cluster on several machines needs
    Secret,
    #[command(flatten)]
    More(More),
    /// Generate a shell completion script
    Completions(manual::CompletionsArgs),
    /// Generate manual pages: the main one to standard output, or all of them into a directory
    Man(manual::ManArgs),
}

impl<More: MoreCommands> Command<More> {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        match self {
            Self::Server(args) => args.run(context),
            Self::Etcd(args) => args.run(context),
            Self::Init(client) => init::run(client, context),
            Self::Append(args) => args.run(context),
            Self::Count(client) => append::run_word(raftwright_store::COUNT, client, context),
            Self::Print(client) => append::run_word(raftwright_store::PRINT, client, context),
            Self::Put(args) => args.run(context),
            Self::Get(args) => args.run(context),
            Self::Del(args) => args.run(context),
            Self::Cas(args) => args.run(context),
            Self::Txn(args) => args.run(context),
            Self::Watch(args) => args.run(context),
            Self::Member(args) => args.run(context),
            Self::Transfer(args) => args.run(context),
            Self::Snapshot(args) => args.run(context),
            Self::Backup(args) => args.run(context),
            Self::Recover(args) => args.run(context),
            Self::TakeOver(args) => args.run(context),
            Self::Reimport(args) => args.run(context),
            Self::Fence(args) => args.run(context),
            Self::Status(args) => args.run(context),
            Self::Why(client) => why::run(client, context),
            Self::Top(args) => args.run(context),
            Self::Verify(client) => verify::run(client, context),
            Self::Result(args) => args.run(context),
            Self::Upgrade(args) => args.run(context),
            Self::Log(args) => args.run(context),
            Self::User(args) => args.run(context),
            Self::Role(args) => args.run(context),
            Self::Audit(args) => args.run(context),
            Self::JoinToken(args) => args.run(context),
            Self::Login(args) => args.run(context),
            Self::Secret => secret::run(context),
            Self::More(args) => args.run(context),
            Self::Completions(args) => args.run(context),
            Self::Man(args) => args.run(context),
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
