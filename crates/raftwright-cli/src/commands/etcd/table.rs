//! All flags of etcd 3.5 to 3.7, and what happens to each. The help and docs/etcd/flags.md follow from it.

use Treatment::{Ignored, Refused, Supported};

/// What the server does with a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// It has its effect.
    Supported,
    /// It has no meaning here, which the log says.
    Ignored,
    /// The server does not start, unless the value is empty or one of those in the table.
    Refused,
}

/// Flags with the same treatment and reason.
#[derive(Debug)]
pub struct Row {
    /// What the server does with them.
    pub treatment: Treatment,
    /// `NAME` or `NAME=VALUES`, separated by spaces. The values are the default of a flag that is supported, or
    /// the harmless ones of a flag that is refused. A flag with `true` or `false` needs no value.
    flags: &'static str,
    /// The effect, or the reason.
    pub text: &'static str,
    /// The operator may count on the effect of these ignored flags, so the line in the log is a warning.
    pub(crate) warns: bool,
}

impl Row {
    /// Returns the names of the flags, each with its values, which `|` separates.
    pub fn flags(&self) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
        self.flags.split_whitespace().map(|flag| flag.split_once('=').unwrap_or((flag, "")))
    }
}

const fn row(treatment: Treatment, flags: &'static str, text: &'static str) -> Row {
    Row { treatment, flags, text, warns: false }
}

const fn warned(flags: &'static str, text: &'static str) -> Row {
    Row { treatment: Ignored, flags, text, warns: true }
}

/// Flags about security. One is ignored only if that lets nobody in whom etcd keeps out.
#[rustfmt::skip]
pub const SECURITY: &[Row] = &[
    row(Supported, "cert-file key-file", "the certificate for https URLs of clients and metrics"),
    row(Supported, "trusted-ca-file", "every client of an https URL needs a certificate of these issuers"),
    row(Supported, "client-cert-auth=false", "after auth enable, a client is the user with the common name in its certificate"),
    row(Supported, "client-crl-file", "the client certificates that are revoked"),
    row(Supported, "auto-tls=false self-signed-cert-validity=1",
        "without --cert-file, each start creates a self-signed certificate for this many years, which is not stored"),
    row(Supported, "cipher-suites",
        "limits the cipher suites of TLS 1.2; only those with ECDHE, and AES-GCM or ChaCha20, exist here"),
    row(Supported, "tls-min-version=TLS1.2", "TLS1.2 or TLS1.3; members always use TLS 1.3 with each other"),
    row(Supported, "peer-cert-file peer-key-file peer-trusted-ca-file peer-client-cert-auth=false",
        "with https peer URLs, both ends of a connection between members need a certificate of these issuers"),
    row(Supported, "peer-cert-allowed-cn peer-cert-allowed-hostname", "the certificate of a member must have one of these names, as its common name or as a host name"),
    row(Supported, "peer-auto-tls=false", "without --peer-cert-file, as with http: members on different machines encrypt their traffic, and everybody can act as one"),
    row(Supported, "peer-client-cert-file peer-client-key-file", "the certificate that a member shows when it dials; by default --peer-cert-file"),
    row(Supported, "peer-crl-file", "the certificates with which no member may dial this one any more"),
    row(Supported, "peer-skip-client-san-verification=false", "the certificate of a member need not name the address from which it dials"),
    row(Supported, "client-cert-allowed-cn client-cert-allowed-hostname",
        "the certificate of a client must have one of these names, as its common name (in etcd, only the file sets that) or as a host name"),
    row(Supported, "auth-token=simple",
        "simple: the server's own signed tokens; or jwt,sign-method=NAME,priv-key=FILE,pub-key=FILE,ttl=5m with any method but ES512"),
    row(Supported, "auth-token-ttl=600", "the seconds for which a simple token is valid after its last use"),
    row(Supported, "bcrypt-cost=10", "the cost of the hashes of new passwords; above 14, it is 14"),
    row(Supported, "host-whitelist=*", "the hosts that a request without TLS may name, unless it is gRPC"),
    row(Supported, "enable-grpc-gateway=true", "false turns off the JSON API and the console"),
    warned("tls-max-version=TLS1.3", "a client that offers TLS 1.3 gets it"),
    warned("cors=*", "pages of other sites can never call the API"),
    row(Ignored, "client-cert-file client-key-file", "the server never connects to its own client URLs"),
    row(Ignored, "discovery-cacert discovery-cert discovery-key discovery-user discovery-password \
        discovery-insecure-transport=true discovery-insecure-skip-tls-verify=false", "there is no discovery"),
];

/// All other flags.
#[rustfmt::skip]
pub const OTHERS: &[Row] = &[
    row(Supported, "help=false h=false version=false", "prints the flags, or the version of etcd's API"),
    row(Supported, "config-file", "a YAML file that takes the place of all flags and variables"),
    row(Supported, "name=default", "the name of this member in --initial-cluster and in the list of members"),
    row(Supported, "data-dir", "the data directory, by default NAME.etcd; etcd's data in it is imported"),
    row(Supported, "listen-client-urls=http://localhost:2379 listen-client-http-urls", "each of these URLs serves gRPC and HTTP"),
    row(Supported, "advertise-client-urls", "the client URLs in the list of members; by default one at which the server listens"),
    row(Supported, "listen-metrics-urls", "these URLs serve only /metrics, /health, /livez and /readyz"),
    row(Supported, "listen-peer-urls=http://localhost:2380 initial-advertise-peer-urls=http://localhost:2380",
        "the server listens at each of the first, and members dial any of the second; a member with data needs only the first"),
    row(Supported, "initial-cluster initial-cluster-state=new", "the members of a new cluster, or of the existing one that this server joins"),
    row(Supported, "force-new-cluster=false", "makes this member the only one of a new cluster, as raft backup recover does, unless the former \
        cluster is seen to serve; it acts once, and again only after a start without it"),
    row(Supported, "election-timeout=1000", "in milliseconds"),
    row(Supported, "quota-backend-bytes=0", "the maximum size of keys and values with their history; 0 means 2 GiB"),
    row(Supported, "auto-compaction-mode=periodic auto-compaction-retention=0", "the history that is kept; with 0, until a client compacts it"),
    row(Supported, "max-request-bytes=1572864", "the maximum size of a write at this member; above 16 MiB, the limit is 16 MiB"),
    row(Supported, "max-txn-ops=128", "the maximum number of operations in a transaction at this member; above 65,536, the limit is 65,536"),
    row(Supported, "watch-progress-notify-interval", "the interval of progress notifications for watchers"),
    row(Supported, "corrupt-check-time", "the interval at which the leader compares the states of all members; 0 means an hour"),
    row(Supported, "log-level=info log-format=json", "panic and fatal mean error; the format console is text"),
    row(Ignored, "initial-cluster-token", "each cluster gets an id of its own"),
    row(Ignored, "heartbeat-interval", "heartbeats are sent ten times in each election timeout"),
    row(Ignored, "pre-vote=true initial-election-tick-advance=true", "elections always begin with a pre-vote, and have no ticks"),
    row(Ignored, "strict-reconfig-check=true", "a change of members that would lose the quorum is always refused"),
    row(Ignored, "max-learners", "the number of learners has no limit of its own"),
    row(Ignored, "snapshot-count snapshot-catchup-entries max-snapshots max-wals",
        "the bytes of the changes decide when a checkpoint is taken, and what is kept"),
    warned("wal-dir", "only an import reads etcd's WAL there. The log is part of the data directory, so put --data-dir on the fast disk"),
    row(Ignored, "unsafe-no-fsync=false", "the log is always synced"),
    row(Ignored, "backend-batch-interval backend-batch-limit backend-bbolt-freelist-type memory-mlock=false \
        bootstrap-defrag-threshold-megabytes experimental-stop-grpc-service-on-defrag=false \
        experimental-txn-mode-write-with-shared-buffer=true", "there is no bbolt database"),
    row(Ignored, "compaction-batch-limit compaction-sleep-interval", "a compaction frees memory in small steps by itself"),
    row(Ignored, "compact-hash-check-time experimental-compact-hash-check-enabled=false \
        experimental-initial-corrupt-check=false", "checksums are always checked, and states are compared at --corrupt-check-time"),
    row(Ignored, "experimental-enable-lease-checkpoint=false experimental-enable-lease-checkpoint-persist=false",
        "the time of a lease always continues under a new leader"),
    row(Ignored, "feature-gates", "they switch parts of etcd that do not exist here, or are always on"),
    row(Ignored, "max-concurrent-streams grpc-keepalive-min-time", "a connection is limited by its share of memory and time"),
    row(Ignored, "grpc-keepalive-interval grpc-keepalive-timeout raft-read-timeout raft-write-timeout \
        experimental-wait-cluster-ready-timeout", "the timeouts of connections are fixed"),
    row(Ignored, "socket-reuse-address=false socket-reuse-port=false experimental-set-member-localaddr=false", "the options of sockets are fixed"),
    row(Ignored, "logger log-outputs enable-log-rotation=false log-rotation-config-json", "the log goes to standard error"),
    row(Ignored, "warning-apply-duration warning-unary-request-duration", "slow requests show in the metrics, not in the log"),
    row(Ignored, "metrics", "all metrics are always served"),
    row(Ignored, "enable-pprof=false enable-distributed-tracing=false distributed-tracing-address distributed-tracing-instance-id \
        distributed-tracing-sampling-rate distributed-tracing-service-name", "there are no profiles and no traces"),
    row(Ignored, "downgrade-check-time next-cluster-version-compatible=false", "there is no downgrade to another version of etcd"),
    row(Ignored, "enable-v2=false experimental-enable-v2v3 v2-deprecation \
        proxy-dial-timeout proxy-failure-wait proxy-read-timeout proxy-refresh-interval proxy-write-timeout", NO_V2),
    row(Ignored, "discovery-fallback discovery-proxy discovery-srv-name discovery-dial-timeout discovery-request-timeout \
        discovery-keepalive-time discovery-keepalive-timeout", "there is no discovery"),
    warned("discovery discovery-srv discovery-endpoints discovery-token",
        "there is no discovery; with one of these, a member without data starts only with --initial-cluster"),
    row(Refused, "proxy=off", NO_V2),
];

const NO_V2: &str = "there is no v2 API, and no proxy for it";

/// Returns the name, the values and the row of a flag. Each flag also has its name with `experimental-`.
pub(crate) fn find(name: &str) -> Option<(&'static str, &'static str, &'static Row)> {
    let stable = name.strip_prefix("experimental-");
    SECURITY.iter().chain(OTHERS).find_map(|row| {
        let (known, values) = row.flags().find(|flag| flag.0 == name || Some(flag.0) == stable)?;
        Some((known, values, row))
    })
}
