//! The table of all flags of etcd 3.5 to 3.7, and how this server treats each of them.
//!
//! The output of `raft etcd --help` and the list in docs/etcd/flags.md are generated from this
//! table.

use Treatment::{Ignored, Refused, Supported};

/// What the server does with a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// The flag takes effect.
    Supported,
    /// The flag has no effect. The server logs that it is ignored.
    Ignored,
    /// The server refuses to start, unless the value is empty or is listed in the table.
    Refused,
}

/// A group of flags that share a treatment and a description.
#[derive(Debug)]
pub struct Row {
    /// What the server does with these flags.
    pub treatment: Treatment,
    /// The flags as `NAME` or `NAME=VALUES`, separated by spaces.
    ///
    /// For a supported flag, `VALUES` is its default. For any other flag, it lists the harmless
    /// values. A flag whose value here is `true` or `false` is a boolean, and can be given without
    /// a value.
    flags: &'static str,
    /// What a supported flag does, or why a flag is ignored or refused.
    pub text: &'static str,
    /// Whether to log a warning when these flags are ignored, because the operator may be relying
    /// on their effect.
    pub(crate) warns: bool,
}

impl Row {
    /// Returns the name and the values of each flag. Multiple values are separated by `|`.
    pub fn flags(&self) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
        self.flags.split_whitespace().map(|flag| flag.split_once('=').unwrap_or((flag, "")))
    }
}

const fn row(treatment: Treatment, flags: &'static str, text: &'static str) -> Row {
    Row { treatment, flags, text, warns: false }
}

/// Returns a row of flags that are ignored with a warning.
const fn warned(flags: &'static str, text: &'static str) -> Row {
    Row { treatment: Ignored, flags, text, warns: true }
}

/// The security flags. A security flag is ignored only when ignoring it grants no access that etcd
/// would deny.
#[rustfmt::skip]
pub const SECURITY: &[Row] = &[
    row(Supported, "cert-file key-file",
        "the server certificate and its key for https client URLs and metrics URLs"),
    row(Supported, "trusted-ca-file",
        "every client of an https URL must present a certificate signed by one of these CAs"),
    row(Supported, "client-cert-auth=false",
        "once authentication is enabled, the common name in a client's certificate is its user \
         name"),
    row(Supported, "client-crl-file", "the certificate revocation list for client certificates"),
    row(Supported, "auto-tls=false self-signed-cert-validity=1",
        "if --cert-file is not set, the server creates a self-signed certificate that is valid \
         for this many years. It is not stored, so it changes at every restart"),
    row(Supported, "cipher-suites",
        "restricts the TLS 1.2 cipher suites; only ECDHE suites with AES-GCM or ChaCha20 are \
         available"),
    row(Supported, "tls-min-version=TLS1.2",
        "TLS1.2 or TLS1.3; connections between members always use TLS 1.3"),
    row(Supported, "peer-cert-file peer-key-file peer-trusted-ca-file peer-client-cert-auth=false",
        "with https peer URLs, members authenticate each other with certificates signed by these \
         CAs (mutual TLS)"),
    row(Supported, "peer-cert-allowed-cn peer-cert-allowed-hostname",
        "a member's certificate must have one of these common names or host names"),
    row(Supported, "peer-auto-tls=false",
        "without --peer-cert-file, this behaves like http peer URLs: traffic between machines is \
         encrypted, but anyone can act as a member"),
    row(Supported, "peer-client-cert-file peer-client-key-file",
        "the certificate that this member presents when it connects to another member; defaults \
         to --peer-cert-file"),
    row(Supported, "peer-crl-file",
        "the certificate revocation list for members that connect to this member"),
    row(Supported, "peer-skip-client-san-verification=false",
        "do not require a member's certificate to include the address that it connects from"),
    row(Supported, "client-cert-allowed-cn client-cert-allowed-hostname",
        "a client's certificate must have one of these common names or host names (etcd accepts \
         the common names only in its configuration file)"),
    row(Supported, "auth-token=simple",
        "either simple, for random tokens, or \
         jwt,sign-method=NAME,priv-key=FILE,pub-key=FILE,ttl=5m with any method except ES512"),
    row(Supported, "auth-token-ttl=600",
        "how long a simple token stays valid after its last use, in seconds"),
    row(Supported, "bcrypt-cost=10", "the bcrypt cost for hashing new passwords, capped at 14"),
    row(Supported, "host-whitelist=*",
        "the host names allowed in HTTP requests without TLS; gRPC requests are not checked"),
    row(Supported, "enable-grpc-gateway=true", "false disables the JSON API and the web console"),
    row(Supported, "cors",
        "the sites whose pages may call the JSON API from a browser; * is ignored, because any \
         site could then use the browser's access"),
    warned("tls-max-version=TLS1.3", "TLS 1.3 is always used if the client offers it"),
    row(Ignored, "client-cert-file client-key-file",
        "the server never connects to its own client URLs"),
    row(Ignored, "discovery-cacert discovery-cert discovery-key discovery-user discovery-password \
         discovery-insecure-transport=true discovery-insecure-skip-tls-verify=false",
        NO_DISCOVERY),
];

/// All other flags.
#[rustfmt::skip]
pub const OTHERS: &[Row] = &[
    row(Supported, "help=false h=false version=false",
        "prints this list of flags, or the etcd API version"),
    row(Supported, "dry-run=false",
        "checks the settings, the certificates and the data directory, and exits without changing \
         anything. etcd may be running meanwhile. etcd itself has no such flag"),
    row(Supported, "config-file",
        "a YAML configuration file; if it is given, all other flags and ETCD_ variables are \
         ignored"),
    row(Supported, "name=default",
        "the name of this member in --initial-cluster and in the member list"),
    row(Supported, "data-dir",
        "the data directory, NAME.etcd by default; existing etcd data in it is imported"),
    row(Supported, "listen-client-urls=http://localhost:2379",
        "each of these URLs serves gRPC and HTTP"),
    row(Supported, "listen-client-http-urls", "these URLs serve everything except gRPC"),
    row(Supported, "advertise-client-urls",
        "the client URLs to publish in the member list; defaults to one of the URLs that the \
         server listens on"),
    row(Supported, "listen-metrics-urls",
        "these URLs serve only /metrics, /health, /livez and /readyz"),
    row(Supported, "listen-peer-urls=http://localhost:2380 \
         initial-advertise-peer-urls=http://localhost:2380",
        "the URLs on which the server listens for members, and the URLs that other members \
         connect to; a member that has data only needs --listen-peer-urls"),
    row(Supported, "initial-cluster initial-cluster-state=new",
        "the members of a new cluster, or of the existing cluster that this server joins"),
    row(Supported, "force-new-cluster=false",
        "makes this member the only member of a new cluster, like raft backup recover, unless \
         the old cluster is found to be still serving. It takes effect once; to use it again, \
         first start the server without it"),
    row(Supported, "election-timeout=1000", "the election timeout in milliseconds"),
    row(Supported, "quota-backend-bytes=0",
        "the maximum size of keys and values, including their history; 0 means 2 GiB"),
    row(Supported, "auto-compaction-mode=periodic auto-compaction-retention=0",
        "how much history to keep; 0 keeps it until a client compacts it"),
    row(Supported, "max-request-bytes=1572864",
        "the maximum size of a write request to this member, capped at 16 MiB"),
    row(Supported, "max-txn-ops=128",
        "the maximum number of operations in a transaction sent to this member, capped at 65,536"),
    row(Supported, "watch-progress-notify-interval",
        "the interval between progress notifications to watchers"),
    row(Supported, "corrupt-check-time",
        "the interval at which the leader compares the state hashes of all members; 0 means one \
         hour"),
    row(Supported, "log-level=info log-format=json",
        "the levels panic and fatal are treated as error; the format console selects plain text"),
    row(Supported, "log-outputs=default",
        "any of stderr, stdout and file paths; default and systemd/journal mean stderr"),
    row(Supported, "enable-log-rotation=false log-rotation-config-json={}",
        "rotates the log files; the settings are maxsize (100 MiB), maxage (days), maxbackups, \
         localtime and compress"),
    row(Supported, "warning-unary-request-duration",
        "a request that takes longer is logged; the default is 300ms"),
    row(Supported, "warning-apply-duration",
        "a request is also logged if applying it, or reading and sending its response, takes \
         longer; the default is 100ms"),
    row(Supported, "audit-log audit-reads=false audit-rotation",
        "an audit log, as with raft server. etcd itself has no such flags"),
    row(Supported, "metrics=basic", "extensive adds the histogram grpc_server_handling_seconds"),
    row(Supported, "initial-cluster-token",
        "lets a new cluster replace a running one server by server; its ID is new in any case"),
    row(Ignored, "heartbeat-interval",
        "the heartbeat interval is always one tenth of the election timeout"),
    row(Ignored, "pre-vote=true initial-election-tick-advance=true",
        "pre-vote is always enabled, and election timers do not use ticks"),
    row(Ignored, "strict-reconfig-check=true",
        "a membership change that would cause quorum loss is always rejected"),
    row(Ignored, "max-learners", "there is no separate limit on the number of learners"),
    row(Ignored, "snapshot-count snapshot-catchup-entries max-snapshots max-wals",
        "snapshots and log retention are based on the number of bytes written"),
    warned("wal-dir",
        "it is only used to find etcd's WAL during an import. This server keeps its log in the \
         data directory, so put --data-dir on the fast disk"),
    row(Ignored, "unsafe-no-fsync=false", "the log is always fsynced"),
    row(Ignored, "backend-batch-interval backend-batch-limit backend-bbolt-freelist-type \
         memory-mlock=false bootstrap-defrag-threshold-megabytes \
         experimental-stop-grpc-service-on-defrag=false \
         experimental-txn-mode-write-with-shared-buffer=true",
        "the storage engine is not bbolt"),
    row(Ignored, "compaction-batch-limit compaction-sleep-interval",
        "history compaction always frees memory in small steps"),
    row(Ignored, "compact-hash-check-time experimental-compact-hash-check-enabled=false \
         experimental-initial-corrupt-check=false",
        "checksums are always verified, and --corrupt-check-time sets how often state hashes are \
         compared"),
    row(Ignored, "experimental-enable-lease-checkpoint=false \
         experimental-enable-lease-checkpoint-persist=false",
        "a lease always keeps its remaining TTL when the leader changes"),
    row(Ignored, "feature-gates",
        "the gated features either do not exist in this server or are always enabled"),
    row(Ignored, "max-concurrent-streams grpc-keepalive-min-time",
        "clients are limited by the memory and CPU time that they use instead"),
    row(Ignored, "grpc-keepalive-interval grpc-keepalive-timeout raft-read-timeout \
         raft-write-timeout experimental-wait-cluster-ready-timeout",
        "connection timeouts are not configurable"),
    row(Ignored, "socket-reuse-address=false socket-reuse-port=false \
         experimental-set-member-localaddr=false",
        "socket options are not configurable"),
    row(Ignored, "logger", "there is only one logger"),
    row(Ignored, "enable-pprof=false enable-distributed-tracing=false distributed-tracing-address \
         distributed-tracing-instance-id distributed-tracing-sampling-rate \
         distributed-tracing-service-name",
        "profiling and distributed tracing are not supported"),
    row(Ignored, "downgrade-check-time next-cluster-version-compatible=false",
        "downgrading to another etcd version is not supported"),
    row(Ignored, "enable-v2=false experimental-enable-v2v3 v2-deprecation proxy-dial-timeout \
         proxy-failure-wait proxy-read-timeout proxy-refresh-interval proxy-write-timeout",
        NO_V2),
    row(Ignored, "discovery-fallback discovery-proxy discovery-srv-name discovery-dial-timeout \
         discovery-request-timeout discovery-keepalive-time discovery-keepalive-timeout",
        NO_DISCOVERY),
    warned("discovery discovery-srv discovery-endpoints discovery-token",
        "discovery is not supported; if one of the discovery flags is set, a member without data \
         refuses to start unless --initial-cluster is also set"),
    row(Ignored, "cluster-active-size=false cluster-remove-delay=false cluster-sync-interval=false \
         config=false force=false max-result-buffer=false max-retry-attempts=false \
         peer-heartbeat-interval=false peer-election-timeout=false retry-interval=false \
         snapshot=false v=false vv=false",
        "etcd ignores these flags of its version 0.4 too"),
    row(Refused, "proxy=off", NO_V2),
];

const NO_DISCOVERY: &str = "discovery is not supported";
const NO_V2: &str = "the v2 API and its proxy are not available";

/// Returns `true` if the flag has no effect, so that its value need not be valid.
pub(super) fn is_ignored(name: &str) -> bool {
    find(name).is_some_and(|(.., row)| row.treatment == Ignored)
}

/// Looks up a flag and returns its canonical name, its values and its row. Every flag is also
/// accepted with the prefix `experimental-`.
pub(crate) fn find(name: &str) -> Option<(&'static str, &'static str, &'static Row)> {
    let stable = name.strip_prefix("experimental-");
    SECURITY.iter().chain(OTHERS).find_map(|row| {
        let (known, values) = row.flags().find(|flag| flag.0 == name || Some(flag.0) == stable)?;
        Some((known, values, row))
    })
}
