//! Arguments of `raft server`, and the environment variables that stand for them.

use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Command, FromArgMatches};
use raftwright::{JoinToken, LocalUsers};
use raftwright_protocol::Address;
use raftwright_service::http::HttpAddress;
use raftwright_store::Retention;

use super::peers::PeerArgs;
use crate::commands::server::log::{LogFormat, LogLevel};
use crate::errors::Problem;
use crate::host::environment::without_empty_variables;
use crate::host::select::{FlagNames, MODERN};
use crate::source::SourceArgs;
use crate::usage::describe_parse_error;
use crate::values::{
    Addresses, address, addresses, duration, election_timeout, named, parse_boolean_variable,
    parse_byte_size, parse_client_url, parse_interval, parse_member_name,
};

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ServerArgs {
    /// Addresses of all initial members, including this server. Without others, a new server that other
    /// machines can reach waits for `raft member init`
    #[arg(long, value_name = "ADDRESSES", env = "RAFT_CLUSTER",
          value_parser = named("--cluster", addresses_or_none))]
    pub(crate) cluster: Option<Addresses>,
    /// Address of this server; if it is not in --cluster, the server waits until it is added
    #[arg(long, value_name = "ADDRESS", env = "RAFT_LISTEN", default_value = ":9990",
          value_parser = named("--listen", address))]
    pub(crate) listen: Address,
    /// Join the cluster of the server that created this join token; ignored once this server has joined
    #[arg(
        long,
        value_name = "TOKEN",
        env = "RAFT_JOIN",
        conflicts_with = "cluster",
        hide_env_values = true
    )]
    pub(crate) join: Option<JoinToken>,
    #[command(flatten)]
    pub(crate) options: ServerOptions,
    /// End when standard input ends, so that the servers of `raft dev` end with it
    #[arg(long, hide = true)]
    pub(crate) until_stdin_closes: bool,
    /// Names of the flags, for messages.
    #[arg(skip = MODERN)]
    pub(crate) flags: FlagNames,
    #[arg(skip)]
    pub(crate) keeps_output_format: bool,
}

/// Parses a list of addresses that may be empty, as the variable in a file of settings often is.
fn addresses_or_none(text: &str) -> Result<Addresses, String> {
    if text.is_empty() { Ok(Vec::new()) } else { addresses(text) }
}

type HttpAddresses = Vec<HttpAddress>;

fn http_addresses(text: &str) -> Result<HttpAddresses, String> {
    text.split(',').map(|address| address.trim().parse()).collect()
}

fn thread_count(text: &str) -> Result<NonZero<usize>, String> {
    let count = text.parse().ok().filter(|count: &NonZero<usize>| count.get() <= 256);
    count.ok_or_else(|| "expected a number from 1 to 256".into())
}

fn priority(text: &str) -> Result<u32, String> {
    text.parse().map_err(|_| "expected a number from 0 on".into())
}

fn entry_count(text: &str) -> Result<u64, String> {
    text.parse().map(NonZero::<u64>::get).map_err(|_| "expected a number above zero".into())
}

fn client_memory(text: &str) -> Result<usize, String> {
    let bytes = usize::try_from(parse_byte_size(text)?).ok().filter(|bytes| *bytes >= 16 << 20);
    bytes.ok_or_else(|| "the largest requests need at least 16MiB".into())
}

/// Parses the history to keep: a word, a number of revisions, or a duration.
pub(crate) fn retention(text: &str) -> Result<Retention, String> {
    match (text, text.parse::<NonZero<u64>>(), duration(text)) {
        ("default", ..) => Ok(Retention::DEFAULT),
        ("manual", ..) => Ok(Retention::MANUAL),
        (_, Ok(revisions), _) => Ok(Retention::of_revisions(revisions.get())),
        (.., Ok(age)) => Ok(Retention::of_age(age.as_millis() as u64)),
        _ => {
            Err("must be default, manual, a duration such as 30m, or a number of revisions".into())
        }
    }
}

/// Server options that both syntaxes have.
#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(crate) struct ServerOptions {
    /// Data directory of the server [default: ~/.goraft/HOSTNAME_PORT]
    #[arg(long, env = "RAFT_DATA_DIR", value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Local address to listen on, if others connect to a different one (NAT, containers)
    #[arg(long, env = "RAFT_BIND", value_name = "ADDRESS", value_parser = address)]
    pub(crate) bind: Option<Address>,
    /// Time without contact to a leader after which a server starts an election [default: 1s]
    #[arg(long, env = "RAFT_ELECTION_TIMEOUT", value_name = "TIME", value_parser = election_timeout)]
    pub(crate) election_timeout: Option<Duration>,
    /// A leader hands over to the voter with the highest priority above its own [default: 0]
    #[arg(long, env = "RAFT_LEADER_PRIORITY", value_name = "N", value_parser = priority)]
    pub(crate) leader_priority: Option<u32>,
    /// Serve etcd's API, the console, metrics and health checks on these addresses; unix:PATH is a unix
    /// socket
    #[arg(long, env = "RAFT_HTTP", value_name = "ADDRESSES", value_parser = http_addresses)]
    pub(crate) http: Option<HttpAddresses>,
    /// Number of threads for the connections of --http [default: half of the cores, at most 8]
    #[arg(long, env = "RAFT_HTTP_THREADS", value_name = "N", value_parser = thread_count)]
    pub(crate) http_threads: Option<NonZero<usize>>,
    /// Memory for the connections, requests, responses and watchers of all clients [default: an eighth of the
    /// memory, between 32MiB and 1GiB]
    #[arg(long, env = "RAFT_CLIENT_MEMORY", value_name = "BYTES", value_parser = client_memory)]
    pub(crate) client_memory: Option<usize>,
    /// Let etcd clients on other machines log in with passwords over plain HTTP; whoever can read the
    /// network can read the passwords
    #[arg(long, env = "RAFT_HTTP_ALLOW_PLAINTEXT", value_parser = parse_boolean_variable)]
    pub(crate) http_allow_plaintext: bool,
    /// URL of --http in etcd's list of members, if clients connect to a different one (NAT,
    /// containers)
    #[arg(long, env = "RAFT_CLIENT_URL", value_name = "URL", value_parser = parse_client_url)]
    pub(crate) client_url: Option<String>,
    /// Name of this server in etcd's list of members [default: its address]
    #[arg(long, env = "RAFT_NAME", value_name = "NAME", value_parser = parse_member_name)]
    pub(crate) name: Option<String>,
    /// Serve only /livez, /readyz, /health and /metrics over HTTP on this address; other machines may use it
    /// without --insecure
    #[arg(long, env = "RAFT_HEALTH", value_name = "ADDRESS", value_parser = address)]
    pub(crate) health: Option<Address>,
    /// Lowest level of the messages on standard error [default: info]
    #[arg(long, env = "RAFT_LOG_LEVEL", value_name = "LEVEL")]
    pub(crate) log_level: Option<LogLevel>,
    /// Format of the messages on standard error [default: text, or json with -o json]
    #[arg(long, env = "RAFT_LOG_FORMAT", value_name = "FORMAT")]
    pub(crate) log_format: Option<LogFormat>,
    /// Back up each change within seconds, to a directory or to s3://BUCKET/PREFIX (with the variables AWS_*); the
    /// same for all members
    #[arg(long, env = "RAFT_BACKUP", value_name = "TARGET")]
    pub(crate) backup: Option<String>,
    /// Encrypt the backup with the key in this file, from raft backup keygen
    #[arg(long, env = "RAFT_BACKUP_KEY", value_name = "FILE")]
    pub(crate) backup_key: Option<PathBuf>,
    /// Time for which each state can be restored from the backup, such as 12h or 30d [default: 2d]
    #[arg(long, env = "RAFT_BACKUP_RETENTION", value_name = "TIME", value_parser = duration)]
    pub(crate) backup_retention: Option<Duration>,
    /// Take a snapshot after this much log, for example 64MiB [default: 256MiB]
    #[arg(long, env = "RAFT_SNAPSHOT_BYTES", value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) snapshot_bytes: Option<u64>,
    /// Take a snapshot after this many log entries [default: 4000000]
    #[arg(long, env = "RAFT_SNAPSHOT_ENTRIES", value_name = "N", value_parser = entry_count)]
    pub(crate) snapshot_entries: Option<u64>,
    /// Maximum size of the text log; the server refuses messages beyond it [default: 4GiB]
    #[arg(long, env = "RAFT_TEXT_LOG_MAX", value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) text_log_max: Option<u64>,
    /// Maximum size of keys and values with their history; near it the oldest history goes, and then puts are
    /// refused [default: a third of the smallest voter's volume]
    #[arg(long, env = "RAFT_QUOTA", value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) quota: Option<u64>,
    /// Memory for keys and values that are read from the disk [default: a fifth of the memory]
    #[arg(long, env = "RAFT_CACHE", value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) cache: Option<u64>,
    /// Compress the values in new files with lz4. It saves disk space, and costs processor time
    #[arg(long, env = "RAFT_COMPRESS", value_parser = parse_boolean_variable)]
    pub(crate) compress: bool,
    /// History of keys to keep: a duration such as 30m, a number of revisions, or manual for all until a client
    /// compacts it [default: an hour, and the last 100000 revisions]
    #[arg(long, env = "RAFT_HISTORY", value_name = "POLICY", value_parser = retention)]
    pub(crate) history: Option<Retention>,
    /// Interval at which idle watchers of etcd's API are told the revision, if they ask for it [default: 10m]
    #[arg(long, env = "RAFT_WATCH_PROGRESS_INTERVAL", value_name = "TIME", value_parser = parse_interval)]
    pub(crate) watch_progress_interval: Option<Duration>,
    /// Interval at which the leader compares the states of all members, like `raft verify`; off for never
    /// [default: 1h]
    #[arg(long, env = "RAFT_VERIFY_INTERVAL", value_name = "TIME", value_parser = interval_or_off)]
    pub(crate) verify_interval: Option<Duration>,
    /// Maximum size of the output of `print`; a longer one has only the first and last messages
    /// [default: 4KiB on a terminal, otherwise unlimited]
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) print_max: Option<u64>,
    /// Other users of this machine that may use the server, for example alice,@developers; all for
    /// everybody; none if even root needs the secret [default: only root and the user of the server]
    #[arg(long, env = "RAFT_LOCAL_USERS", value_name = "USERS", value_parser = LocalUsers::parse)]
    pub(crate) local_users: Option<LocalUsers>,
    /// Certificate of this server for https, and for clients that have one, too (PEM)
    #[arg(long, env = "RAFT_CERT", value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key of --cert
    #[arg(long, env = "RAFT_KEY", value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// Certificates of the issuers whose clients may log in; --http then needs such a certificate from every
    /// client. A client is the user with the first URI or DNS name in it
    #[arg(long, env = "RAFT_CLIENT_CA", value_name = "FILE")]
    pub(crate) client_ca: Option<PathBuf>,
    /// List of the client certificates that are revoked (CRL, as PEM or DER)
    #[arg(long, env = "RAFT_CLIENT_CRL", value_name = "FILE")]
    pub(crate) client_crl: Option<PathBuf>,
    /// Over HTTP, a client is the user with the common name (CN) in its certificate, as in etcd
    #[arg(long, env = "RAFT_COMMON_NAME_USERS", value_parser = parse_boolean_variable)]
    pub(crate) common_name_users: bool,
    /// Let everybody who reaches the server use it, without encryption and without a secret
    #[arg(long, env = "RAFT_INSECURE", value_parser = parse_boolean_variable)]
    pub(crate) insecure: bool,
    #[command(flatten)]
    pub(crate) peers: PeerArgs,
    #[command(flatten)]
    pub(crate) source: SourceArgs,
}

/// Parses an interval, or `off` as zero.
fn interval_or_off(text: &str) -> Result<Duration, String> {
    if text == "off" { Ok(Duration::ZERO) } else { parse_interval(text) }
}

impl ServerOptions {
    /// Returns the options that the environment alone sets.
    pub(crate) fn from_variables() -> Result<Self, Problem> {
        let definition = without_empty_variables(Self::augment_args(Command::new("raft")));
        let matches = definition.clone().try_get_matches_from(["raft"]);
        matches
            .and_then(|matches| Self::from_arg_matches(&matches))
            .map_err(|error| describe_parse_error(&error, &[], &definition))
    }
}
