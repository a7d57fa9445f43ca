//! Arguments of `raft server`, and the environment variables that stand for them.

use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use raftwright::{JoinToken, LocalUsers};
use raftwright_http::HttpAddress;
use raftwright_protocol::Address;
use raftwright_store::Retention;

use super::peers::PeerArgs;
use crate::commands::server::log::{LogFormat, LogLevel};
use crate::errors::Problem;
use crate::host::environment::{is_on, or_path_variable, or_variable};
use crate::host::select::{FlagNames, MODERN};
use crate::source::SourceArgs;
use crate::values::{
    Addresses, address, addresses, duration, election_timeout, named, parse_byte_size,
    parse_client_url, parse_interval, parse_member_name,
};

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ServerArgs {
    /// Addresses of all initial members, including this server. Without others, a new server that other
    /// machines can reach waits for `raft init`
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

fn choice<T: ValueEnum>(text: &str) -> Result<T, String> {
    let values = T::value_variants().iter().filter_map(T::to_possible_value);
    let names: Vec<_> = values.map(|value| value.get_name().to_owned()).collect();
    T::from_str(text, false).map_err(|_| format!("expected one of {}", names.join(", ")))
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
    /// A leader hands over to the voter with the highest priority above its own [default: 0]
    /// [env: RAFT_LEADER_PRIORITY=]
    #[arg(long, value_name = "N", value_parser = priority)]
    pub(crate) leader_priority: Option<u32>,
    /// Serve etcd's API, the console, metrics and health checks on these addresses; unix:PATH is a unix
    /// socket [env: RAFT_HTTP=]
    #[arg(long, value_name = "ADDRESSES", value_parser = http_addresses)]
    pub(crate) http: Option<HttpAddresses>,
    /// Number of threads for the connections of --http [default: half of the cores, at most 8]
    /// [env: RAFT_HTTP_THREADS=]
    #[arg(long, value_name = "N", value_parser = thread_count)]
    pub(crate) http_threads: Option<NonZero<usize>>,
    /// Memory for the connections, requests, responses and watchers of all clients [default: an eighth of the
    /// memory, between 32MiB and 1GiB] [env: RAFT_CLIENT_MEMORY=]
    #[arg(long, value_name = "BYTES", value_parser = client_memory)]
    pub(crate) client_memory: Option<usize>,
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
    /// Serve only /livez, /readyz, /health and /metrics over HTTP on this address; other machines may use it
    /// without --insecure [env: RAFT_HEALTH=]
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    pub(crate) health: Option<Address>,
    /// Lowest level of the messages on standard error [default: info] [env: RAFT_LOG_LEVEL=]
    #[arg(long, value_name = "LEVEL")]
    pub(crate) log_level: Option<LogLevel>,
    /// Format of the messages on standard error [default: text, or json with -o json] [env: RAFT_LOG_FORMAT=]
    #[arg(long, value_name = "FORMAT")]
    pub(crate) log_format: Option<LogFormat>,
    /// Directory of the backups (*.snap); the metrics contain the age of the newest one
    /// [env: RAFT_BACKUP_DIR=]
    #[arg(long, value_name = "DIR")]
    pub(crate) backup_dir: Option<PathBuf>,
    /// Take a snapshot after this much log, for example 64MiB [default: 256MiB]
    /// [env: RAFT_SNAPSHOT_BYTES=]
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) snapshot_bytes: Option<u64>,
    /// Take a snapshot after this many log entries [default: 4000000] [env: RAFT_SNAPSHOT_ENTRIES=]
    #[arg(long, value_name = "N", value_parser = entry_count)]
    pub(crate) snapshot_entries: Option<u64>,
    /// Maximum size of the text log; the server refuses messages beyond it [default: 4GiB]
    /// [env: RAFT_TEXT_LOG_MAX=]
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) text_log_max: Option<u64>,
    /// Maximum size of keys and values with their history; near it the oldest history goes, and then puts are
    /// refused [default: a third of the memory, at most 4GiB] [env: RAFT_QUOTA=]
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) quota: Option<u64>,
    /// History of keys to keep: a duration such as 30m, a number of revisions, or manual for all until a client
    /// compacts it [default: an hour, and the last 100000 revisions] [env: RAFT_HISTORY=]
    #[arg(long, value_name = "POLICY", value_parser = retention)]
    pub(crate) history: Option<Retention>,
    /// Interval at which idle watchers of etcd's API are told the revision, if they ask for it [default: 10m]
    /// [env: RAFT_WATCH_PROGRESS_INTERVAL=]
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    pub(crate) watch_progress_interval: Option<Duration>,
    /// Interval at which the leader compares the states of all members, like `raft verify`; off for never
    /// [default: 1h] [env: RAFT_VERIFY_INTERVAL=]
    #[arg(long, value_name = "TIME", value_parser = interval_or_off)]
    pub(crate) verify_interval: Option<Duration>,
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
    /// `raft member update` [env: RAFT_MOVED=]
    #[arg(long)]
    pub(crate) moved: bool,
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
    /// Sets the options that are missing on the command line from environment variables.
    pub(super) fn or_variables(self) -> Result<Self, Problem> {
        Ok(Self {
            data_dir: or_path_variable(self.data_dir, "RAFT_DATA_DIR"),
            backup_dir: or_path_variable(self.backup_dir, "RAFT_BACKUP_DIR"),
            cert: or_path_variable(self.cert, "RAFT_CERT"),
            key: or_path_variable(self.key, "RAFT_KEY"),
            client_ca: or_path_variable(self.client_ca, "RAFT_CLIENT_CA"),
            client_crl: or_path_variable(self.client_crl, "RAFT_CLIENT_CRL"),
            election_timeout: or_variable(
                self.election_timeout,
                "RAFT_ELECTION_TIMEOUT",
                election_timeout,
            )?,
            snapshot_bytes: or_variable(
                self.snapshot_bytes,
                "RAFT_SNAPSHOT_BYTES",
                parse_byte_size,
            )?,
            snapshot_entries: or_variable(
                self.snapshot_entries,
                "RAFT_SNAPSHOT_ENTRIES",
                entry_count,
            )?,
            leader_priority: or_variable(self.leader_priority, "RAFT_LEADER_PRIORITY", priority)?,
            text_log_max: or_variable(self.text_log_max, "RAFT_TEXT_LOG_MAX", parse_byte_size)?,
            quota: or_variable(self.quota, "RAFT_QUOTA", parse_byte_size)?,
            history: or_variable(self.history, "RAFT_HISTORY", retention)?,
            watch_progress_interval: or_variable(
                self.watch_progress_interval,
                "RAFT_WATCH_PROGRESS_INTERVAL",
                parse_interval,
            )?,
            verify_interval: or_variable(
                self.verify_interval,
                "RAFT_VERIFY_INTERVAL",
                interval_or_off,
            )?,
            bind: or_variable(self.bind, "RAFT_BIND", address)?,
            http: or_variable(self.http, "RAFT_HTTP", http_addresses)?,
            http_threads: or_variable(self.http_threads, "RAFT_HTTP_THREADS", thread_count)?,
            client_memory: or_variable(self.client_memory, "RAFT_CLIENT_MEMORY", client_memory)?,
            client_url: or_variable(self.client_url, "RAFT_CLIENT_URL", parse_client_url)?,
            name: or_variable(self.name, "RAFT_NAME", parse_member_name)?,
            health: or_variable(self.health, "RAFT_HEALTH", address)?,
            log_level: or_variable(self.log_level, "RAFT_LOG_LEVEL", choice)?,
            log_format: or_variable(self.log_format, "RAFT_LOG_FORMAT", choice)?,
            local_users: or_variable(self.local_users, "RAFT_LOCAL_USERS", LocalUsers::parse)?,
            common_name_users: self.common_name_users || is_on("RAFT_COMMON_NAME_USERS")?,
            http_allow_plaintext: self.http_allow_plaintext || is_on("RAFT_HTTP_ALLOW_PLAINTEXT")?,
            insecure: self.insecure || is_on("RAFT_INSECURE")?,
            moved: self.moved || is_on("RAFT_MOVED")?,
            ..self
        })
    }
}
