//! The flags of `raft server` and their environment variables. The doc comment of each flag is its
//! help text.

use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Command, FromArgMatches};
use raftwright::backup::IfBackupExists;
use raftwright::{JoinToken, LocalUsers};
use raftwright_protocol::Address;
use raftwright_server::http::HttpAddress;
use raftwright_store::Retention;

use super::peers::PeerArgs;
use crate::commands::server::log::{LogFormat, LogLevel};
use crate::commands::server::log_file::Rotation;
use crate::errors::Problem;
use crate::host::environment::without_empty_variables;
use crate::host::select::{FlagNames, MODERN};
use crate::offline::revisions::BUMP_MAX;
use crate::usage::describe_parse_error;
use crate::values::{
    Addresses, address, addresses, duration, election_timeout, named, parse_boolean_variable,
    parse_byte_size, parse_client_url, parse_interval, parse_member_name,
};

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ServerArgs {
    /// Addresses of all initial members, including this server. If no other member is listed and
    /// other machines can reach this server, a new server waits for `raft member init`
    #[arg(long, value_name = "ADDRESSES", env = "RAFT_CLUSTER",
          value_parser = named("--cluster", addresses_or_none))]
    pub(crate) cluster: Option<Addresses>,
    /// Address of this server; if it is not in --cluster, the server waits until it is added
    #[arg(long, value_name = "ADDRESS", env = "RAFT_LISTEN", default_value = ":9990",
          value_parser = named("--listen", address))]
    pub(crate) listen: Address,
    /// Join the cluster that issued this join token; ignored once this server has joined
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
    /// Exit when standard input is closed; `raft dev` uses this so that its servers exit with it
    #[arg(long, hide = true)]
    pub(crate) until_stdin_closes: bool,
    /// The flag names to use in error messages, which depend on the syntax that the user chose.
    #[arg(skip = MODERN)]
    pub(crate) flags: FlagNames,
    /// Whether the classic flags were used. If so, `--log-format json` does not also switch
    /// standard output to JSON, and the log has the same timestamp format as standard output.
    #[arg(skip)]
    pub(crate) is_classic: bool,
}

/// Parses a list of addresses. The list may be empty, because environment files often set a
/// variable to the empty string.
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

fn entry_count(text: &str) -> Result<u64, String> {
    text.parse().map(NonZero::<u64>::get).map_err(|_| "expected a number above zero".into())
}

fn client_memory(text: &str) -> Result<usize, String> {
    let bytes = usize::try_from(parse_byte_size(text)?).ok().filter(|bytes| *bytes >= 16 << 20);
    bytes.ok_or_else(|| "must be at least 16MiB, to fit the largest request".into())
}

fn period_or_off(text: &str) -> Result<Duration, String> {
    if text == "off" {
        Ok(Duration::ZERO)
    } else {
        duration(text).map_err(|why| format!("{why}, or off"))
    }
}

/// Parses a history retention policy: `default`, `manual`, a number of revisions or a duration.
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

/// The server options that work with both `raft server` and the classic flags.
#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(crate) struct ServerOptions {
    /// Path to the data directory [default: ~/.goraft/HOSTNAME_PORT]
    #[arg(long, env = "RAFT_DATA_DIR", value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Local address to listen on, if it differs from the address that other members connect to
    /// (NAT, containers)
    #[arg(long, env = "RAFT_BIND", value_name = "ADDRESS", value_parser = address)]
    pub(crate) bind: Option<Address>,
    /// How long a server waits to hear from a leader before it starts an election [default: 1s]
    #[arg(long, env = "RAFT_ELECTION_TIMEOUT", value_name = "TIME", value_parser = election_timeout)]
    pub(crate) election_timeout: Option<Duration>,
    /// Addresses on which to serve the etcd API, the web console, metrics and health checks; use
    /// unix:PATH for a Unix socket
    #[arg(long, env = "RAFT_HTTP", value_name = "ADDRESSES", value_parser = http_addresses)]
    pub(crate) http: Option<HttpAddresses>,
    /// Number of threads that serve --http connections [default: half of the CPU cores, at most 8]
    #[arg(long, env = "RAFT_HTTP_THREADS", value_name = "N", value_parser = thread_count)]
    pub(crate) http_threads: Option<NonZero<usize>>,
    /// Memory budget for all client connections, requests, responses and watchers [default: half
    /// of the memory beyond 128MiB, at least 32MiB]
    #[arg(long, env = "RAFT_CLIENT_MEMORY", value_name = "BYTES", value_parser = client_memory)]
    pub(crate) client_memory: Option<usize>,
    /// Allow etcd clients on other machines to send passwords over plain HTTP. Anyone who can
    /// observe the network traffic can read the passwords
    #[arg(long, env = "RAFT_HTTP_ALLOW_PLAINTEXT", value_parser = parse_boolean_variable)]
    pub(crate) http_allow_plaintext: bool,
    /// Client URL to advertise in the etcd member list, if clients do not connect directly to the
    /// --http address (NAT, containers)
    #[arg(long, env = "RAFT_CLIENT_URL", value_name = "URL", value_parser = parse_client_url)]
    pub(crate) client_url: Option<String>,
    /// Name of this server in the etcd member list [default: its address]
    #[arg(long, env = "RAFT_NAME", value_name = "NAME", value_parser = parse_member_name)]
    pub(crate) name: Option<String>,
    /// Address on which to serve only /livez, /readyz, /health and /metrics over HTTP. Other
    /// machines can use it without --insecure
    #[arg(long, env = "RAFT_HEALTH", value_name = "ADDRESS", value_parser = address)]
    pub(crate) health: Option<Address>,
    /// Minimum level of the log messages on standard error [default: info]
    #[arg(long, env = "RAFT_LOG_LEVEL", value_name = "LEVEL")]
    pub(crate) log_level: Option<LogLevel>,
    /// Format of the log messages on standard error [default: text, or json with -o json]
    #[arg(long, env = "RAFT_LOG_FORMAT", value_name = "FORMAT")]
    pub(crate) log_format: Option<LogFormat>,
    /// Write one line of JSON to this file for each write, login and administrative call that this
    /// server receives. It has keys, but no values or passwords
    #[arg(long, env = "RAFT_AUDIT_LOG", value_name = "FILE")]
    pub(crate) audit_log: Option<PathBuf>,
    /// Also write a line to --audit-log for each read
    #[arg(long, env = "RAFT_AUDIT_READS", value_parser = parse_boolean_variable)]
    pub(crate) audit_reads: bool,
    /// When to rotate --audit-log, in the syntax of etcd's --log-rotation-config-json [default:
    /// {"maxsize":100,"maxbackups":10}]
    #[arg(long, env = "RAFT_AUDIT_ROTATION", value_name = "JSON", value_parser = Rotation::parse)]
    pub(crate) audit_rotation: Option<Rotation>,
    /// Continuously back up every change, within seconds, to a directory or to s3://BUCKET/PREFIX.
    /// Use the same value on all members. S3 is configured with the AWS_* variables. To end the
    /// backup, use `off` on all members
    #[arg(long, env = "RAFT_BACKUP", value_name = "TARGET")]
    pub(crate) backup: Option<String>,
    /// Encrypt the backup with the key in this file; create the key with `raft backup keygen`. To
    /// stop encrypting, use `none` on all members
    #[arg(long, env = "RAFT_BACKUP_KEY", value_name = "FILE")]
    pub(crate) backup_key: Option<PathBuf>,
    /// How far back point-in-time recovery from the backup is possible, for example 12h or 30d
    /// [default: 2d]
    #[arg(long, env = "RAFT_BACKUP_RETENTION", value_name = "TIME", value_parser = duration)]
    pub(crate) backup_retention: Option<Duration>,
    /// How often to upload new changes to the backup, from 100ms to 1h. A restore may lack this much
    /// [default: 1s]
    #[arg(long, env = "RAFT_BACKUP_INTERVAL", value_name = "TIME", value_parser = duration)]
    pub(crate) backup_interval: Option<Duration>,
    /// What a new cluster does if it finds a backup at its target: wait, or start-empty:ID,ID to
    /// ignore the backups with these IDs [default: wait]
    #[arg(long, env = "RAFT_IF_BACKUP_EXISTS", value_name = "ACTION")]
    pub(crate) if_backup_exists: Option<IfBackupExists>,
    /// Take a snapshot after the log has grown by this many bytes, for example 64MiB [default:
    /// 256MiB]
    #[arg(long, env = "RAFT_SNAPSHOT_BYTES", value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) snapshot_bytes: Option<u64>,
    /// Take a snapshot after this many log entries [default: 4000000]
    #[arg(long, env = "RAFT_SNAPSHOT_ENTRIES", value_name = "N", value_parser = entry_count)]
    pub(crate) snapshot_entries: Option<u64>,
    /// Maximum size of the message log (see `raft log append`); further messages are rejected
    /// [default: 4GiB]
    #[arg(long, env = "RAFT_TEXT_LOG_MAX", value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) text_log_max: Option<u64>,
    /// Maximum size of all keys and values, including their history. The oldest history is compacted if a
    /// put needs its space; without any, puts are rejected [default: 1/5 of the smallest voter's
    /// volume]
    #[arg(long, env = "RAFT_QUOTA", value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) quota: Option<u64>,
    /// Size of the cache for keys and values read from disk [default: small while the page
    /// cache can hold the store, otherwise 1/5 of the memory]
    #[arg(long, env = "RAFT_CACHE", value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) cache: Option<u64>,
    /// Compress values in new files with lz4, which saves disk space but uses more CPU time
    #[arg(long, env = "RAFT_COMPRESS", value_parser = parse_boolean_variable)]
    pub(crate) compress: bool,
    /// How much key history to keep: a duration such as 30m, a number of revisions, or manual to
    /// keep it until a client compacts it [default: at least 1h and at least 100000 revisions]
    #[arg(long, env = "RAFT_HISTORY", value_name = "POLICY", value_parser = retention)]
    pub(crate) history: Option<Retention>,
    /// For how long an administrator can undo changes whose history is compacted; use off to keep none
    /// [default: 24h]
    #[arg(long, env = "RAFT_UNDO", value_name = "TIME", value_parser = period_or_off)]
    pub(crate) undo: Option<Duration>,
    /// Interval between progress notifications to idle etcd watchers that request them [default:
    /// 10m]
    #[arg(long, env = "RAFT_WATCH_PROGRESS_INTERVAL", value_name = "TIME", value_parser = parse_interval)]
    pub(crate) watch_progress_interval: Option<Duration>,
    /// Interval at which the leader compares the state hashes of all members, like `raft verify`;
    /// use off to disable [default: 1h]
    #[arg(long, env = "RAFT_VERIFY_INTERVAL", value_name = "TIME", value_parser = interval_or_off)]
    pub(crate) verify_interval: Option<Duration>,
    /// Maximum size of the output of the `print` message; longer output shows only the first and
    /// last messages [default: 4KiB on a terminal, otherwise unlimited]
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_size)]
    pub(crate) print_max: Option<u64>,
    /// Other local users and groups who may use the server, for example alice,@developers. Use all
    /// to allow every local user, or none to require the cluster secret even from root [default:
    /// only root and the user who runs the server]
    #[arg(long, env = "RAFT_LOCAL_USERS", value_name = "USERS", value_parser = LocalUsers::parse)]
    pub(crate) local_users: Option<LocalUsers>,
    /// Server certificate (PEM) for https, and for clients that authenticate with a certificate
    #[arg(long, env = "RAFT_CERT", value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key for --cert
    #[arg(long, env = "RAFT_KEY", value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// CA certificates for verifying clients. If set, every --http client must present a
    /// certificate, and its user name is the first URI or DNS name in that certificate
    #[arg(long, env = "RAFT_CLIENT_CA", value_name = "FILE")]
    pub(crate) client_ca: Option<PathBuf>,
    /// Certificate revocation list for client certificates (PEM or DER)
    #[arg(long, env = "RAFT_CLIENT_CRL", value_name = "FILE")]
    pub(crate) client_crl: Option<PathBuf>,
    /// Use the common name (CN) in an HTTP client's certificate as its user name, as etcd does
    #[arg(long, env = "RAFT_COMMON_NAME_USERS", value_parser = parse_boolean_variable)]
    pub(crate) common_name_users: bool,
    /// Enable authentication, and give the user root the password in this file. The leader applies
    /// changes of the file within seconds, and undoes other changes of these two settings
    #[arg(long, env = "RAFT_ROOT_PASSWORD_FILE", value_name = "FILE")]
    pub(crate) root_password_file: Option<PathBuf>,
    /// Start a new single-member cluster from this member's data, like `raft backup recover`. Use
    /// this only if the quorum is lost for good. It is ignored if the previous run also had it
    #[arg(long, env = "RAFT_FORCE_NEW_CLUSTER", value_parser = parse_boolean_variable)]
    pub(crate) force_new_cluster: bool,
    /// Amount to add to the revision with --force-new-cluster, or after an etcdutl snapshot restore
    /// that has added none; may be 0 [default: 100000000]
    #[arg(long, env = "RAFT_BUMP_REVISION", value_name = "AMOUNT")]
    #[arg(value_parser = clap::value_parser!(u64).range(..=BUMP_MAX))]
    pub(crate) bump_revision: Option<u64>,
    /// Allow anyone who can reach the server to use it, without encryption or the cluster secret
    #[arg(long, env = "RAFT_INSECURE", value_parser = parse_boolean_variable)]
    pub(crate) insecure: bool,
    #[command(flatten)]
    pub(crate) peers: PeerArgs,
}

/// Parses an interval. `off` yields a duration of zero.
fn interval_or_off(text: &str) -> Result<Duration, String> {
    if text == "off" { Ok(Duration::ZERO) } else { parse_interval(text) }
}

impl ServerOptions {
    /// Returns the options as set by the `RAFT_*` environment variables, without any flags.
    pub(crate) fn from_variables() -> Result<Self, Problem> {
        let definition = without_empty_variables(Self::augment_args(Command::new("raft")));
        let matches = definition.clone().try_get_matches_from(["raft"]);
        matches
            .and_then(|matches| Self::from_arg_matches(&matches))
            .map_err(|error| describe_parse_error(&error, &[], &definition))
    }
}
