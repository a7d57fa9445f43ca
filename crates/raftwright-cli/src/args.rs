//! Definition of the command line, in both syntaxes.
//!
//! The classic flags (`-c -p -C -m -S -h`) are at the top level; the verbs are subcommands. No verb
//! uses one of the classic letters with another meaning.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use raftwright::LocalUsers;
use raftwright_protocol::Address;

use crate::commands::JoinToken;
use crate::output::Format;

mod bench;
mod map;
mod member;
mod recovery;
mod sim;
mod users;
mod values;

pub(crate) use bench::{BenchArgs, BenchWorkload, Load};
pub(crate) use map::{CasArgs, DelArgs, GetArgs, PutArgs, TxnArgs, WatchArgs};
pub(crate) use member::{ChangeArgs, MemberVerb};
pub(crate) use recovery::{RecoverArgs, RestoreArgs, SnapshotVerb};
pub(crate) use sim::{Seeds, SimArgs};
pub(crate) use users::{AuditArgs, RoleVerb, UserVerb};
pub(crate) use values::{
    address, addresses, duration, election_timeout, parse_byte_size, parse_client_url,
    parse_interval, parse_member_name,
};

const USAGE: &str = "raft <COMMAND> [OPTIONS]
       raft -c ADDRESSES -p ADDRESS                 (classic: run a server)
       raft -C COMMAND -m TEXT -S ADDRESSES         (classic: send a request)";

const AFTER_HELP: &str = "\
Addresses: 9990, :9990, host:9990 or [::1]:9990. An address without a host is local to this machine.

Examples:
  raft dev                                          run a local test cluster
  raft append 'I like beer.'                        append a message
  raft put beer cold && raft get beer               write and read a key
  raft -c ':9990,:9991,:9992' -p 9990               run the first of three servers
  raft -C clientcommand -m 'I like beer.' -S :9990  append a message
  raft -C clientcommand -m count -S :9990           print the number of messages on every server
  raft -C clientcommand -m print -S :9990           print all messages on every server
  raft -c ':9990,:9991,:9992' -p :9993              start a new server
  raft -C addserver -m :9993 -S :9990               add it to the cluster
  raft -C removeserver -m :9993 -S :9990            remove it from the cluster
  raft log verify ~/.goraft/HOST_9990               check the log for damage

Exit codes:
  0 done   1 refused, certainly not applied   2 usage   3 not found or unhealthy
  4 no leader reached in time, nothing sent   5 outcome unknown   6 access denied
  7 damaged data   8 write or sync failed   9 data directory held by another process
  10 other cluster or identity   11 unknown format   130 interrupted";

/// A replicated log and key-value store, based on the Raft consensus algorithm.
#[derive(Debug, Parser)]
#[command(
    name = "raft",
    version,
    override_usage = USAGE,
    after_help = AFTER_HELP,
    args_override_self = true,
    disable_help_subcommand = true
)]
pub(crate) struct Cli {
    /// Output format: table, plain, json or jsonl [default: table] [env: RAFT_OUTPUT=]
    #[arg(short, long, global = true, value_name = "FORMAT", hide_possible_values = true)]
    pub(crate) output: Option<Format>,
    /// File with the secret that the cluster's servers and clients on several machines share
    /// [default: ~/.goraft/secret, if it exists] [env: RAFT_SECRET_FILE=]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) secret_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) classic: Classic,
    #[command(subcommand)]
    pub(crate) verb: Option<Verb>,
}

/// The flags of the original program, and the options that go with them. Environment variables
/// are looked up later: a variable must not count as a classic flag.
#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Classic flags")]
pub(crate) struct Classic {
    /// Server: addresses of all members, including this server
    #[arg(short = 'c', alias = "c", value_name = "ADDRESSES")]
    pub(crate) cluster: Option<String>,
    /// Server: address of this server; if it is not in -c, the server waits until it is added
    #[arg(short = 'p', alias = "p", value_name = "ADDRESS")]
    pub(crate) listen: Option<String>,
    /// Client: request to send: clientcommand, addserver or removeserver
    #[arg(short = 'C', alias = "C", value_name = "COMMAND")]
    pub(crate) command: Option<String>,
    /// Client: message to append (`count` and `print` are commands), or address of the server to
    /// add or remove
    #[arg(short = 'm', alias = "m", value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) message: Option<OsString>,
    /// Client: addresses of one or more members to contact [default: as for --endpoints of the
    /// commands]
    #[arg(short = 'S', alias = "S", value_name = "ADDRESSES")]
    pub(crate) endpoints: Option<String>,
    #[command(flatten)]
    pub(crate) tuning: Tuning,
    /// Client: timeout of the request [default: 5s] [env: RAFT_TIMEOUT=]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
    /// Print help. The original program also accepts this spelling
    #[arg(long = "h", hide = true, action = clap::ArgAction::Help)]
    spelled_h: Option<bool>,
}

/// Server options that both syntaxes have.
#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(crate) struct Tuning {
    /// Data directory of the server [default: ~/.goraft/HOSTNAME_PORT] [env: RAFT_DATA_DIR=]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Local address to listen on, if others connect to a different one (NAT, containers)
    /// [env: RAFT_BIND=]
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    pub(crate) bind: Option<Address>,
    /// Time without contact to a leader after which a server starts an election [default: 1s]
    /// [env: RAFT_ELECTION_TIMEOUT=]
    #[arg(long, value_name = "TIME", value_parser = election_timeout)]
    pub(crate) election_timeout: Option<Duration>,
    /// Serve etcd's API, the live page, metrics and health checks on this address [env: RAFT_HTTP=]
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    pub(crate) http: Option<Address>,
    /// Let etcd clients on other machines log in with passwords over plain HTTP; whoever can read the
    /// network can read the passwords [env: RAFT_HTTP_ALLOW_PLAINTEXT=]
    #[arg(long)]
    pub(crate) http_allow_plaintext: bool,
    /// URL of --http in etcd's list of members, if clients connect to a different one (NAT,
    /// containers) [env: RAFT_CLIENT_URL=]
    #[arg(long, value_name = "URL", value_parser = parse_client_url)]
    pub(crate) client_url: Option<String>,
    /// Name of this server in etcd's list of members [default: its address] [env: RAFT_NAME=]
    #[arg(long, value_name = "NAME", value_parser = parse_member_name)]
    pub(crate) name: Option<String>,
    /// Serve only /livez, /readyz and /metrics over HTTP on this address; other machines may use it
    /// without --insecure [env: RAFT_HEALTH=]
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    pub(crate) health: Option<Address>,
    /// Directory of the backups (*.snap); the metrics contain the age of the newest one
    /// [env: RAFT_BACKUP_DIR=]
    #[arg(long, value_name = "DIR")]
    pub(crate) backup_dir: Option<PathBuf>,
    /// Take a snapshot after this much log, for example 64MiB [default: 256MiB]
    /// [env: RAFT_SNAPSHOT_BYTES=]
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) snapshot_bytes: Option<u64>,
    /// Take a snapshot after this many log entries [default: 4000000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) snapshot_entries: Option<u64>,
    /// Maximum size of the text log; the server refuses messages beyond it [default: 4GiB]
    /// [env: RAFT_TEXT_LOG_MAX=]
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) text_log_max: Option<u64>,
    /// Maximum size of keys and values with their history; the server refuses puts beyond it
    /// [default: 4GiB] [env: RAFT_QUOTA=]
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) quota: Option<u64>,
    /// Maximum size of the output of `print`; a longer one has only the first and last messages
    /// [default: 4KiB on a terminal, otherwise unlimited]
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) print_max: Option<u64>,
    /// Other users of this machine that may use the server, for example alice,@developers; all for
    /// everybody; none if even root needs the secret [default: only root and the user of the server]
    /// [env: RAFT_LOCAL_USERS=]
    #[arg(long, value_name = "USERS", value_parser = LocalUsers::parse)]
    pub(crate) local_users: Option<LocalUsers>,
    /// Certificate of this server for https, and for clients that have one, too (PEM) [env: RAFT_CERT=]
    #[arg(long, value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key of --cert [env: RAFT_KEY=]
    #[arg(long, value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// Certificates of the issuers whose clients may log in; --http then needs such a certificate from every
    /// client. A client is the user with the first URI or DNS name in it [env: RAFT_CLIENT_CA=]
    #[arg(long, value_name = "FILE")]
    pub(crate) client_ca: Option<PathBuf>,
    /// List of the client certificates that are revoked (CRL, as PEM or DER) [env: RAFT_CLIENT_CRL=]
    #[arg(long, value_name = "FILE")]
    pub(crate) client_crl: Option<PathBuf>,
    /// Over HTTP, a client is the user with the common name (CN) in its certificate, as in etcd
    /// [env: RAFT_COMMON_NAME_USERS=]
    #[arg(long)]
    pub(crate) common_name_users: bool,
    /// Let everybody who reaches the server use it, without encryption and without a secret
    /// [env: RAFT_INSECURE=]
    #[arg(long)]
    pub(crate) insecure: bool,
    /// Confirm that the member of this data directory moved to a new address, without
    /// `raft member update`
    #[arg(long)]
    pub(crate) moved: bool,
}

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum Verb {
    /// Run a server
    Server(Box<ServerArgs>),
    /// Create a new cluster at a server that waits for one, and print the line with which others join it
    ///
    /// Run it once, on the machine of the first server, as root or as the user of the server. A server on
    /// loopback, and servers with two or more addresses in --cluster, do not need it.
    Init(ClientArgs),
    /// Append a message to the log
    Append(AppendArgs),
    /// Append `count`: every server prints the number of messages
    Count(ClientArgs),
    /// Append `print`: every server prints all messages
    Print(ClientArgs),
    /// Set the value of a key
    Put(PutArgs),
    /// Get the value of a key, or all keys with a prefix; exit code 3 if there is none
    Get(GetArgs),
    /// Delete a key, or all keys with a prefix; exit code 3 if there is none
    Del(DelArgs),
    /// Compare and swap: set the value of a key if its current value is OLD; exit code 1 if it is
    /// not
    Cas(CasArgs),
    /// Run a transaction: several changes and reads in one step, depending on conditions
    Txn(TxnArgs),
    /// Watch a key, or all keys with a prefix: print each change until Ctrl-C
    Watch(WatchArgs),
    /// Manage the members of the cluster
    #[command(subcommand)]
    Member(MemberVerb),
    /// Transfer leadership to another member
    Transfer(TransferArgs),
    /// Take, list, save, inspect and restore snapshots
    #[command(subcommand)]
    Snapshot(SnapshotVerb),
    /// Start a new single-member cluster from a surviving member after the majority is permanently
    /// lost
    Recover(RecoverArgs),
    /// Show the state and health of each member; exit code 3 if there is a problem
    Status(StatusArgs),
    /// Explain why there is no leader, a member lags, a membership change waits or requests are
    /// refused; exit code 3 if there is a problem
    Why(ClientArgs),
    /// Get the outcome of a write that ended with "outcome unknown"; if it is not applied yet, it
    /// never will be
    Result(ResultArgs),
    /// Finish a rolling upgrade, after all servers run the new program
    #[command(subcommand)]
    Upgrade(UpgradeVerb),
    /// Inspect the log in a data directory, also while its server runs
    #[command(subcommand)]
    Log(LogVerb),
    /// Manage the users of the cluster
    #[command(subcommand)]
    User(UserVerb),
    /// Manage the roles of users: who may read and write which keys
    #[command(subcommand)]
    Role(RoleVerb),
    /// Show changes of members, users and roles, with their dates and users
    Audit(AuditArgs),
    /// Create a join token, with which another machine or person can use the cluster
    JoinToken(JoinTokenArgs),
    /// Use a join token: get the secret of a cluster for the commands of this user
    Login {
        /// Join token from `raft join-token`
        join_token: String,
    },
    /// Create the secret that a cluster on several machines needs
    Secret,
    /// Run a test cluster on this machine
    Dev(DevArgs),
    /// Learn Raft in a browser: replay runs of this program, with an explanation of each event
    Learn {
        /// Write the page to this file instead of serving it; it works without a network
        #[arg(long, value_name = "FILE")]
        write: Option<PathBuf>,
    },
    /// Measure the throughput and latency of a cluster
    Bench(BenchArgs),
    /// Test simulated clusters with random faults; exit code 1 if a run fails
    Sim(SimArgs),
    /// Generate a shell completion script
    Completions {
        /// Shell that runs the script
        shell: Shell,
    },
    /// Generate manual pages: the main one to standard output, or all of them into a directory
    Man {
        /// Directory for `raft.1`, `raft-append.1` and so on; created if it does not exist
        dir: Option<PathBuf>,
    },
}

/// A shell that can complete command lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Shell {
    Bash,
    Zsh,
    Fish,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ServerArgs {
    /// Addresses of all initial members, including this server. Without others, a new server that other
    /// machines can reach waits for `raft init`
    #[arg(long, value_name = "ADDRESSES", env = "RAFT_CLUSTER")]
    pub(crate) cluster: Option<String>,
    /// Address of this server; if it is not in --cluster, the server waits until it is added
    #[arg(long, value_name = "ADDRESS", env = "RAFT_LISTEN", default_value = ":9990")]
    pub(crate) listen: String,
    /// Join the cluster of the server that created this join token; ignored once this server has joined
    #[arg(
        long,
        value_name = "TOKEN",
        env = "RAFT_JOIN",
        conflicts_with = "cluster",
        hide_env_values = true,
        value_parser = JoinToken::parse
    )]
    pub(crate) join: Option<JoinToken>,
    #[command(flatten)]
    pub(crate) tuning: Tuning,
    /// End when standard input ends, so that the servers of `raft dev` end with it
    #[arg(long, hide = true)]
    pub(crate) until_stdin_closes: bool,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct JoinTokenArgs {
    /// Number of machines or people that can use the join token
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) uses: u16,
    /// User who logs in with the join token [default: root, who may do everything]
    #[arg(long, value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// Time for which the join token is valid, for example 10m [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) valid: Option<Duration>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// Servers that a client asks, and its timeout.
#[derive(Clone, Debug, PartialEq, Args)]
pub(crate) struct ClientArgs {
    /// Addresses of one or more members to contact [default: those of `raft dev` or `raft login`, else
    /// :9990, :9991 and :9992, or port 9990 at the name of this machine]
    #[arg(long, value_name = "ADDRESSES", env = "RAFT_ENDPOINTS")]
    pub(crate) endpoints: Option<String>,
    /// Timeout of the request [default: 5s]
    #[arg(long, value_name = "TIME", env = "RAFT_TIMEOUT", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct StatusArgs {
    /// Repeat at this interval until q or Ctrl-C [default: 2]
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2",
          value_parser = parse_interval)]
    pub(crate) watch: Option<Duration>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ResultArgs {
    /// Request id from the "outcome unknown" error, with its secret: SESSION/REQUEST/SECRET
    pub(crate) request: String,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct AppendArgs {
    /// Message to append (- reads standard input)
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    pub(crate) text: Option<OsString>,
    /// Read the message from a file, unchanged (- is standard input)
    #[arg(long, value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct TransferArgs {
    /// Address or id (n3) of the new leader [default: the most up-to-date member]
    pub(crate) to: Option<String>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum LogVerb {
    /// Show the member that the log belongs to, its segments and its last entry
    Stat(LogArgs),
    /// Show segments, blocks and entries
    Dump {
        #[command(flatten)]
        log: LogArgs,
        /// Index of the first entry to show
        #[arg(long, value_name = "INDEX", default_value_t = 1)]
        from: u64,
        /// Index of the last entry to show
        #[arg(long, value_name = "INDEX", default_value_t = u64::MAX, hide_default_value = true)]
        to: u64,
        /// Show only segments and blocks, no entries
        #[arg(long)]
        blocks: bool,
    },
    /// Check the log and its snapshots for damage; exit code 7 if data is lost
    Verify(LogArgs),
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct LogArgs {
    /// Data directory; it is not changed
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
}

#[derive(Debug, PartialEq, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct DevArgs {
    #[command(subcommand)]
    pub(crate) verb: Option<DevVerb>,
    /// Number of servers, 1 to 7
    #[arg(short, long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u8).range(1..=7))]
    pub(crate) nodes: u8,
    /// Keep the data in this directory, and continue with existing data [default: a fresh temporary
    /// directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Election timeout of the servers
    #[arg(long, value_name = "TIME", default_value = "500ms", value_parser = election_timeout)]
    pub(crate) election_timeout: Duration,
}

/// Steps of a rolling upgrade.
#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum UpgradeVerb {
    /// Switch the cluster to the newest format version. All members must run the new program.
    /// Afterwards, no server can go back to the previous program
    Finish(ClientArgs),
}

/// Commands for a local cluster that runs in another terminal.
#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum DevVerb {
    /// List the servers of the running local cluster
    Ls(DevWhich),
    /// Kill a server with SIGKILL
    Kill(DevServer),
    /// Restart a server; if it is running, it is stopped first
    Restart(DevServer),
    /// Stop a server with SIGSTOP, until `raft dev heal`
    Pause(DevServer),
    /// Cut a server off from the other servers, until `raft dev heal` or its restart; clients still reach it
    Cut(DevServer),
    /// End all pauses and cuts
    Heal(DevWhich),
    /// Run the timers of all servers ten times slower, to watch an election
    Slow {
        /// Return to normal speed
        #[arg(long)]
        off: bool,
        #[command(flatten)]
        which: DevWhich,
    },
    /// Start one more server and add it to the cluster
    Add(DevWhich),
    /// Show the output of a server
    Logs(DevServer),
}

/// Selection of a local cluster.
#[derive(Debug, PartialEq, Args)]
pub(crate) struct DevWhich {
    /// Directory of the local cluster [default: the one that was started last]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
}

/// Selection of a server in a local cluster.
#[derive(Debug, PartialEq, Args)]
pub(crate) struct DevServer {
    /// Address or id (n2) of the server, or `leader`
    #[arg(value_name = "ID")]
    pub(crate) server: String,
    #[command(flatten)]
    pub(crate) which: DevWhich,
}

#[cfg(test)]
mod tests;
