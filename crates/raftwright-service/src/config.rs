//! The configuration of a server.

use std::ffi::OsString;
use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use raftwright::budget::available_memory;
use raftwright::{
    Address, AllowedPeers, CertificateFiles, ClusterState, JoinToken, LocalUsers, Secret,
    SnapshotLimits,
};
use raftwright_etcd::{ApiOptions, BCRYPT_COSTS, RequestLimits};
use raftwright_migrate::etcd::SourceConfig;
use raftwright_store::{Retention, StorageOptions};

use crate::ConfigError;
use crate::http::{HttpAddress, ListenUrl, RequestFilter};
use crate::startup::listeners;

/// Default port of the members.
const MEMBER_PORT: u16 = 9990;

/// Default port of the clients, as in etcd.
const CLIENT_PORT: u16 = 2379;

/// Default of [`Config::verify_interval`]. Even a state of 10 GB then takes less than a hundredth of a CPU core.
const VERIFY_INTERVAL: Duration = Duration::from_secs(3600);

/// The configuration of a server. Begin with [`Config::new`], and set the fields that differ.
///
/// Each field names the flag of `raft server` or of etcd that sets it, because errors and log lines use those names.
#[derive(Clone, Debug)]
pub struct Config {
    /// Data directory, which is created if it is missing. If it is that of a stopped etcd, the start imports it (`--data-dir`).
    pub data_dir: PathBuf,
    /// Name in etcd's list of members; by default the address (`--name`).
    pub name: Option<String>,

    // The cluster.
    /// Address that the other members dial; by default port 9990 on loopback (`--listen`).
    pub address: Address,
    /// Address at which to listen for members, if that is not `address`, as behind NAT (`--bind`).
    pub bind: Option<Address>,
    /// Addresses of all initial members. If the list is empty, this server is the only one. If the list lacks `address`,
    /// the server waits until it is added. Once the directory has data, the list no longer decides anything (`--cluster`).
    pub initial_members: Vec<Address>,
    /// Says if an empty directory creates the cluster or joins it. Without this, a single server that other machines can
    /// reach waits for [`Admin::init`](raftwright::Admin::init) (`--cluster-state`).
    pub cluster_state: Option<ClusterState>,
    /// Joins the cluster that created this token, instead of `initial_members`. Needs `secret` or `secret_file` (`--join`).
    pub join: Option<JoinToken>,
    /// Treats the server like a member at a new address: it joins the others only after one of them has dialled it. The
    /// only voter of a cluster serves at once, at any address, as in etcd.
    pub is_address_unconfirmed: bool,
    /// Makes this member the only one of a new cluster, unless the last start had this setting too. Writes that only
    /// other members have are lost (etcd's `--force-new-cluster`).
    pub force_new_cluster: bool,
    /// Ends the service after its removal from the cluster, as etcd does. By default it waits to be added again.
    pub stops_when_removed: bool,
    /// Time without a leader after which an election starts: 1 s by default, and at least 50 ms (`--election-timeout`).
    pub election_timeout: Duration,
    /// A leader hands over to the voter with the highest priority above its own. `None` counts as 0 (`--leader-priority`).
    pub leader_priority: Option<u32>,

    // Clients.
    /// Addresses for etcd's API, the console, metrics and health checks; by default port 2379 on loopback. An address that
    /// other machines can reach needs `tls`, `http_allow_plaintext` or `insecure`, and its clients must log in (`--http`).
    pub http: Vec<HttpAddress>,
    /// Lets clients on other machines send passwords to `http` without TLS (`--http-allow-plaintext`).
    pub http_allow_plaintext: bool,
    /// Like `http`, but with etcd's rule: everybody gets in until authentication is enabled (etcd's `--listen-client-urls`).
    pub client_urls: Vec<ListenUrl>,
    /// URLs in etcd's list of members, with commas between them; by default see [`Self::client_url`] (`--client-url`).
    pub advertised_client_urls: Option<String>,
    /// Address for only `/livez`, `/readyz`, `/health` and `/metrics`, which everybody may use (`--health`).
    pub health: Option<Address>,
    /// Like `health`, optionally with TLS (etcd's `--listen-metrics-urls`).
    pub metrics_urls: Vec<ListenUrl>,
    /// Number of threads for client connections; by default half of the cores, and at most 8 (`--http-threads`).
    pub http_threads: Option<NonZero<usize>>,
    /// Bytes for the connections, requests and watchers of all clients: at least 16 MiB, and by default an eighth of the
    /// process's memory, between 32 MiB and 1 GiB (`--client-memory`).
    pub client_memory: Option<usize>,
    /// Limits of requests, tokens and passwords in etcd's API.
    pub api: ApiOptions,
    /// HTTP requests to refuse; by default none.
    pub filter: RequestFilter,

    // Security.
    /// The secret that all members share. They need one on several machines, unless `peer_auth` replaces it. The server fills
    /// an empty secret from `secret_file` in place, and so for all clones of this value.
    pub secret: Secret,
    /// File with the secret, outside of the data directory. A new cluster of one, or a server with `join`, creates it if it is
    /// missing (`--secret-file`).
    pub secret_file: Option<PathBuf>,
    /// How the members recognise each other; by default by the secret (`--peer-cert`, `--peer-plaintext`).
    pub peer_auth: PeerAuth,
    /// Certificate of the server for clients, and the issuers of theirs (`--cert`, `--key`, `--client-ca`, `--client-crl`).
    pub tls: Option<CertificateFiles>,
    /// An HTTP client is the user with the common name in its certificate, as in etcd (`--common-name-users`).
    pub common_name_users: bool,
    /// Users of this machine who get in without credentials, besides root and the user of the process (`--local-users`).
    pub local_users: LocalUsers,
    /// Lets everybody who reaches the server use it, without encryption and without credentials (`--insecure`).
    pub insecure: bool,

    // Storage.
    /// Maximum bytes of keys and values with their history; by default a third of the smallest voter's volume (`--quota`).
    pub quota: Option<u64>,
    /// Another default for `quota`, in bytes. Unlike `quota`, it is lowered to what this process can hold. etcd's flags set
    /// 2 GiB.
    pub default_quota: Option<u64>,
    /// Bytes of memory for data that is read from disk; by default a fifth of the process's memory (`--cache`).
    pub cache: Option<u64>,
    /// Compresses the values in new files with lz4 (`--compress`).
    pub compress: bool,
    /// History of keys to keep; by default an hour, and the last 100,000 revisions (`--history`).
    pub history: Retention,
    /// Maximum bytes of the message log; `None` for the store's default (`--text-log-max`).
    pub text_log_max: Option<u64>,
    /// Maximum bytes of the output of the message `print`; by default unlimited (`--print-max`).
    pub print_max: Option<u64>,
    /// When snapshots are taken (`--snapshot-bytes`, `--snapshot-entries`).
    pub snapshots: SnapshotLimits,
    /// Interval at which the leader compares the states of all members: an hour by default, and zero for never
    /// (`--verify-interval`).
    pub verify_interval: Duration,
    /// The continuous backup; by default there is none (`--backup`).
    pub backup: Option<BackupConfig>,

    // The move from etcd.
    /// The running etcd of which this cluster is a standby (`--source`).
    pub source: Option<SourceConfig>,
    /// For an import: the place of etcd's WAL, if that is not in the data directory (etcd's `--wal-dir`).
    pub etcd_wal_dir: Option<PathBuf>,

    // Supervision.
    /// Logs etcd's line `ready to serve client requests` once the server can answer a read. Some tools wait for that line.
    pub logs_readiness: bool,
    /// Socket at which systemd learns that the server is ready, its role, and its stop: the value of `NOTIFY_SOCKET`.
    pub notify_socket: Option<OsString>,
}

/// How the members of a cluster recognise each other. All of them need the same way.
#[derive(Clone, Debug, Default)]
pub enum PeerAuth {
    /// They know [`Config::secret`], or run on the same machine.
    #[default]
    Secret,
    /// They have certificates of the same issuers.
    Certificates(Box<PeerTls>),
    /// Everybody who reaches the server may act as a member, as with etcd's `http` peer URLs. This is insecure.
    Plaintext,
}

/// The certificates by which members recognise each other.
#[derive(Clone, Debug, Default)]
pub struct PeerTls {
    /// This member's certificate and key. `client_ca` must have the issuers of all members.
    pub files: CertificateFiles,
    /// What the certificate of each member needs besides a trusted issuer.
    pub allowed: AllowedPeers,
    /// Members without a certificate get in too, while a cluster moves from plaintext to TLS.
    pub is_optional: bool,
}

/// Where the leader uploads each change within seconds. All members should have the same settings.
#[derive(Clone, Debug)]
pub struct BackupConfig {
    /// A directory, or `s3://BUCKET/PREFIX`. The credentials for S3 come from the environment variables `AWS_*`.
    pub location: String,
    /// File with the key that encrypts the backup (`--backup-key`).
    pub key_file: Option<PathBuf>,
    /// Time for which each state can be restored; by default two days (`--backup-retention`).
    pub retention: Option<Duration>,
}

impl Config {
    /// Returns the configuration of a cluster of one that only this machine can reach. It serves etcd's API at
    /// `http://127.0.0.1:2379`, and listens for members at port 9990.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            name: None,
            address: Address::local(MEMBER_PORT),
            bind: None,
            initial_members: Vec::new(),
            cluster_state: None,
            join: None,
            is_address_unconfirmed: false,
            force_new_cluster: false,
            stops_when_removed: false,
            election_timeout: Duration::from_secs(1),
            leader_priority: None,
            http: vec![Address::local(CLIENT_PORT).into()],
            http_allow_plaintext: false,
            client_urls: Vec::new(),
            advertised_client_urls: None,
            health: None,
            metrics_urls: Vec::new(),
            http_threads: None,
            client_memory: None,
            api: ApiOptions::default(),
            filter: RequestFilter::default(),
            secret: Secret::default(),
            secret_file: None,
            peer_auth: PeerAuth::Secret,
            tls: None,
            common_name_users: false,
            local_users: LocalUsers::default(),
            insecure: false,
            quota: None,
            default_quota: None,
            cache: None,
            compress: false,
            history: Retention::DEFAULT,
            text_log_max: None,
            print_max: None,
            snapshots: SnapshotLimits::default(),
            verify_interval: VERIFY_INTERVAL,
            backup: None,
            source: None,
            etcd_wal_dir: None,
            logs_readiness: false,
            notify_socket: None,
        }
    }

    /// Returns the URL that the server publishes in etcd's list of members: [`Self::advertised_client_urls`], or else the
    /// address for clients that the most machines can reach. Returns `None` if there is no valid address for clients.
    #[must_use]
    pub fn client_url(&self) -> Option<String> {
        listeners::client_url(self)
    }

    /// Checks what can be checked without reading a file.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let invalid = |field, requirement| Err(ConfigError::Invalid { field, requirement });
        if self.data_dir.as_os_str().is_empty() {
            return invalid("data_dir", "must not be empty");
        }
        if self.join.is_some() && !self.initial_members.is_empty() {
            return invalid("join", "cannot be used together with `initial_members`");
        }
        if self.election_timeout < Duration::from_millis(50) {
            return invalid("election_timeout", "must be at least 50 ms");
        }
        if self.client_memory.is_some_and(|bytes| bytes < 16 << 20) {
            return invalid("client_memory", "must be at least 16 MiB, for the largest requests");
        }
        if self.api.progress_interval.is_zero() {
            return invalid("api.progress_interval", "must be above zero");
        }
        if !BCRYPT_COSTS.contains(&self.api.bcrypt_cost) {
            return invalid("api.bcrypt_cost", "must be one of `BCRYPT_COSTS`");
        }
        let RequestLimits { bytes, txn_ops } = self.api.limits;
        if bytes > RequestLimits::CEILING.bytes || txn_ops > RequestLimits::CEILING.txn_ops {
            return invalid("api.limits", "must not be above `RequestLimits::CEILING`");
        }
        if self.source.as_ref().is_some_and(|source| source.urls.is_empty()) {
            return invalid("source", "needs at least one URL");
        }
        if self.tls.is_none()
            && self.client_urls.iter().chain(&self.metrics_urls).any(|url| url.needs_tls)
        {
            return invalid("tls", "is needed for a URL with TLS");
        }
        let has_crl = self.tls.as_ref().is_some_and(|files| files.client_crl.is_some());
        if (has_crl || self.common_name_users) && !self.has_client_ca() {
            return Err(ConfigError::NoClientCa);
        }
        listeners::closed_http_addresses(self)?;
        Ok(())
    }

    pub(crate) fn has_client_ca(&self) -> bool {
        self.tls.as_ref().is_some_and(|files| files.client_ca.is_some())
    }

    pub(crate) fn storage_options(&self) -> StorageOptions {
        let sizes = match self.cache {
            Some(bytes) => StorageOptions::for_cache(bytes),
            None => StorageOptions::for_memory(available_memory()),
        };
        StorageOptions { compresses: self.compress, ..sizes }
    }
}
