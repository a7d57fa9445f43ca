//! The settings of a server, their defaults, and their validation.

use std::ffi::OsString;
use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use raftwright::backup::IfBackupExists;
use raftwright::internal::ClusterState;
use raftwright::internal::budget::available_memory;
use raftwright::{
    Address, AllowedPeers, CertificateFiles, JoinToken, LocalUsers, Secret, SnapshotLimits,
};
use raftwright_etcd_api::{ApiOptions, BCRYPT_COSTS, RequestLimits};
use raftwright_store::{Retention, StorageOptions};

use crate::ConfigError;
use crate::http::{HttpAddress, ListenUrl, RequestFilter};
use crate::startup::listeners;

/// Default port for traffic between members.
const MEMBER_PORT: u16 = 9990;

/// Default port for clients, as in etcd.
const CLIENT_PORT: u16 = 2379;

/// Default for [`Config::verify_interval`]. At this interval, verifying even a 10 GB state uses
/// less than 1% of one CPU core.
const VERIFY_INTERVAL: Duration = Duration::from_secs(3600);

/// The configuration of a server. Start with [`Config::new`] and override the fields that you need.
///
/// Error messages and log lines refer to settings by their command-line flags, so each field's
/// documentation names the corresponding flag of `raft server` or of etcd.
#[derive(Clone, Debug)]
pub struct Config {
    /// The data directory (`--data-dir`). It is created if it does not exist. If it belongs to a
    /// stopped etcd, the server imports etcd's data at startup.
    pub data_dir: PathBuf,
    /// This member's name in etcd's member list (`--name`). Defaults to `address`.
    pub name: Option<String>,

    // The cluster.
    /// The address at which the other members connect to this server (`--listen`). Defaults to port
    /// 9990 on loopback.
    pub address: Address,
    /// The local address to listen on for members, if it differs from `address`, for example behind
    /// NAT (`--bind`).
    pub bind: Option<Address>,
    /// The addresses of all initial members (`--cluster`).
    ///
    /// If the list is empty, this server is the only member. If the list does not contain
    /// `address`, the server waits until it is added to the cluster. Once the data directory
    /// contains data, the list no longer affects membership.
    pub initial_members: Vec<Address>,
    /// The names and addresses in etcd's `--initial-cluster`, if the directory already has data. They
    /// are ignored, with a warning about those that are not members.
    pub ignored_members: Vec<(String, Address)>,
    /// Whether a server with an empty data directory creates the cluster or joins an existing one
    /// (`--cluster-state`). If this is `None`, a single server that other machines can reach waits
    /// for [`Admin::init`](raftwright::Admin::init).
    pub cluster_state: Option<ClusterState>,
    /// Joins the cluster that issued this token (`--join`). Use this instead of `initial_members`.
    /// It requires `secret` or `secret_file`.
    pub join: Option<JoinToken>,
    /// Makes this member the only member of a new cluster (etcd's `--force-new-cluster`). Writes
    /// that only the other members have stored are lost. The setting is ignored if the previous run
    /// also had it.
    pub force_new_cluster: bool,
    /// The amount to add to the revision when forcing a new cluster, or when importing a directory
    /// that etcdutl has restored without `--bump-revision`. `None` selects
    /// [the default](raftwright::backup::DEFAULT_REVISION_BUMP).
    pub bump_revision: Option<u64>,
    /// Stops the service where etcd exits because of its membership: if it is removed, if its cluster is
    /// replaced, or if its data directory is empty and the running cluster does not expect it. By
    /// default, the server keeps running and waits for an operator.
    pub stops_when_removed: bool,
    /// etcd's `--initial-cluster-token`. A new server does not exit because of members with another
    /// token, but waits until they are replaced too.
    pub cluster_token: Option<String>,
    /// How long a member waits without hearing from a leader before it starts an election
    /// (`--election-timeout`). The default is 1 s and the minimum is 50 ms.
    pub election_timeout: Duration,

    // Clients.
    /// The addresses that serve etcd's API, the console, metrics and health checks (`--http`).
    /// Defaults to port 2379 on loopback.
    ///
    /// An address that other machines can reach requires `tls`, `http_allow_plaintext` or
    /// `insecure`. Unless `insecure` is set, clients of such an address must authenticate.
    pub http: Vec<HttpAddress>,
    /// Allows clients on other machines to send passwords to the `http` addresses without TLS
    /// (`--http-allow-plaintext`).
    pub http_allow_plaintext: bool,
    /// Like `http`, but with etcd's access rule: every client has access until authentication is
    /// enabled (etcd's `--listen-client-urls`).
    pub client_urls: Vec<ListenUrl>,
    /// The comma-separated client URLs to publish in etcd's member list (`--client-url`). See
    /// [`Self::client_url`] for the default.
    pub advertised_client_urls: Option<String>,
    /// An address that serves only `/livez`, `/readyz`, `/health` and `/metrics`, without
    /// authentication (`--health`).
    pub health: Option<Address>,
    /// Like `health`, optionally with TLS (etcd's `--listen-metrics-urls`).
    pub metrics_urls: Vec<ListenUrl>,
    /// Number of threads that serve client connections (`--http-threads`). Defaults to half the CPU
    /// cores, up to 8.
    pub http_threads: Option<NonZero<usize>>,
    /// The memory budget in bytes for the connections, requests and watchers of all clients
    /// (`--client-memory`). The minimum is 16 MiB. The default is half of the memory that is
    /// available to the process beyond 128 MiB, and at least 32 MiB.
    pub client_memory: Option<usize>,
    /// Settings for etcd's API: request limits, tokens and password hashing.
    pub api: ApiOptions,
    /// Which HTTP requests to reject. By default, none are filtered.
    pub filter: RequestFilter,

    // Security.
    /// The cluster secret, which all members share. It is required if the members run on several
    /// machines, unless `peer_auth` selects another method.
    ///
    /// If the secret is empty, the server loads it from `secret_file`. The value is updated in
    /// place, so all its clones see the loaded secret.
    pub secret: Secret,
    /// The file that contains the cluster secret (`--secret-file`). It must be outside the data
    /// directory. If the file does not exist, a server creates it when it bootstraps a
    /// single-member cluster or joins with a `join` token.
    pub secret_file: Option<PathBuf>,
    /// Whether members without a peer certificate must prove the secret even where they could do
    /// without one: on the same machine, or with [`PeerAuth::Plaintext`]. The default is `true`.
    pub demands_secret: bool,
    /// How the members authenticate each other (`--peer-cert`, `--peer-plaintext`). By default,
    /// they use the cluster secret.
    pub peer_auth: PeerAuth,
    /// The TLS files for client connections: the server's certificate and key, and the CAs and
    /// revocation lists for client certificates (`--cert`, `--key`, `--client-ca`, `--client-crl`).
    pub tls: Option<CertificateFiles>,
    /// Uses the common name in an HTTP client's certificate as its user name, as etcd does
    /// (`--common-name-users`).
    pub common_name_users: bool,
    /// The local operating system users who have access without credentials, in addition to root
    /// and the user that runs the process (`--local-users`).
    pub local_users: LocalUsers,
    /// A file that contains the password of the user `root` (`--root-password-file`). While this
    /// server is the leader, it keeps that password set and authentication enabled.
    pub root_password_file: Option<PathBuf>,
    /// Gives access to anyone who can reach the server, without encryption or credentials
    /// (`--insecure`).
    pub insecure: bool,

    // Storage.
    /// The maximum size of all keys and values, including their history, in bytes (`--quota`).
    /// Defaults to a fifth of the smallest volume among the voters.
    pub quota: Option<u64>,
    /// Overrides the default for `quota`, in bytes. With etcd's flags, it is 2 GiB.
    pub default_quota: Option<u64>,
    /// The size of the in-memory cache for data on disk, in bytes (`--cache`). By default, the
    /// cache is small while the page cache can hold the store, and otherwise has a fifth of the memory.
    pub cache: Option<u64>,
    /// Compresses values with LZ4 in newly written files (`--compress`).
    pub compress: bool,
    /// How much key history to retain (`--history`). The default is one hour and the last 100,000
    /// revisions.
    pub history: Retention,
    /// For how long an administrator can undo changes whose history is compacted (`--undo`). The default is 24
    /// hours, and zero keeps nothing.
    pub undo: Duration,
    /// The maximum size of the message log in bytes (`--text-log-max`). `None` selects the store's
    /// default.
    pub text_log_max: Option<u64>,
    /// The maximum size of the output of a `print` message, in bytes (`--print-max`). Unlimited by
    /// default.
    pub print_max: Option<u64>,
    /// When snapshots are taken (`--snapshot-bytes`, `--snapshot-entries`).
    pub snapshots: SnapshotLimits,
    /// How often the leader compares the state hashes of all members (`--verify-interval`). The
    /// default is one hour. Zero disables the check.
    pub verify_interval: Duration,
    /// Settings for the continuous backup (`--backup`). It is disabled by default.
    pub backup: Option<BackupConfig>,
    /// Turns the cluster's backup off once all voters have this setting (`--backup off`). It
    /// overrides [`Self::backup`].
    pub turns_backup_off: bool,
    /// What a new cluster does if its backup target already contains a backup
    /// (`--if-backup-exists`). By default, it waits.
    pub if_backup_exists: IfBackupExists,

    // Migration from etcd.
    /// The directory that contains etcd's WAL, if it is outside the data directory (etcd's
    /// `--wal-dir`). Used only when importing etcd's data.
    pub etcd_wal_dir: Option<PathBuf>,
    /// Whether etcd had its v2 API enabled (etcd's `--enable-v2`). If so, an import fails if etcd has
    /// v2 keys. Otherwise it leaves them behind with a warning.
    pub etcd_serves_v2: bool,

    // Supervision.
    /// Logs etcd's line `ready to serve client requests` once the server can serve a read. Some
    /// tools wait for that line.
    pub logs_readiness: bool,
    /// The socket for notifying systemd of readiness, role changes and shutdown. Set this to the
    /// value of the `NOTIFY_SOCKET` environment variable.
    pub notify_socket: Option<OsString>,
}

/// How the members of a cluster authenticate each other. All members must use the same method.
#[derive(Clone, Debug, Default)]
pub enum PeerAuth {
    /// A member must know [`Config::secret`] or run on the same machine.
    #[default]
    Secret,
    /// A member must present a certificate from a trusted CA.
    Certificates(Box<PeerTls>),
    /// Anyone who can reach the server may act as a member, as with etcd's `http` peer URLs. This
    /// is insecure.
    Plaintext,
}

/// The TLS settings with which members authenticate each other.
#[derive(Clone, Debug, Default)]
pub struct PeerTls {
    /// This member's certificate and key. `client_ca` must contain the CAs of all members.
    pub files: CertificateFiles,
    /// Further requirements on each member's certificate, in addition to a trusted CA.
    pub allowed: AllowedPeers,
    /// Also accepts members without a certificate. Use this while migrating a cluster from
    /// plaintext to TLS.
    pub is_optional: bool,
}

/// Settings for the continuous backup, to which the leader uploads every change within seconds. All
/// members should have the same settings.
#[derive(Clone, Debug)]
pub struct BackupConfig {
    /// A directory path or `s3://BUCKET/PREFIX`. S3 credentials are read from the `AWS_*`
    /// environment variables.
    pub location: String,
    /// The file that contains the backup's encryption key (`--backup-key`).
    pub key_file: Option<PathBuf>,
    /// States that the backup is deliberately not encrypted (`--backup-key none`). A cluster stops
    /// encrypting only when all voters say so. It is ignored if there is a [`Self::key_file`].
    pub is_plain_text_wanted: bool,
    /// How often new log entries are uploaded (`--backup-interval`). The default is one second.
    pub interval: Option<Duration>,
    /// How far back point-in-time recovery is possible (`--backup-retention`). The default is two
    /// days.
    pub retention: Option<Duration>,
}

impl Config {
    /// Returns the configuration for a single-member cluster that only this machine can reach. It
    /// serves etcd's API at `http://127.0.0.1:2379` and listens for members on port 9990.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            name: None,
            address: Address::local(MEMBER_PORT),
            bind: None,
            initial_members: Vec::new(),
            cluster_state: None,
            join: None,
            force_new_cluster: false,
            bump_revision: None,
            stops_when_removed: false,
            cluster_token: None,
            ignored_members: Vec::new(),
            election_timeout: Duration::from_secs(1),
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
            demands_secret: true,
            peer_auth: PeerAuth::Secret,
            tls: None,
            common_name_users: false,
            local_users: LocalUsers::default(),
            root_password_file: None,
            insecure: false,
            quota: None,
            default_quota: None,
            cache: None,
            compress: false,
            history: Retention::DEFAULT,
            undo: Duration::from_hours(24),
            text_log_max: None,
            print_max: None,
            snapshots: SnapshotLimits::default(),
            verify_interval: VERIFY_INTERVAL,
            backup: None,
            turns_backup_off: false,
            if_backup_exists: IfBackupExists::Wait,
            etcd_wal_dir: None,
            etcd_serves_v2: false,
            logs_readiness: false,
            notify_socket: None,
        }
    }

    /// Returns the client URL that the server publishes in etcd's member list.
    ///
    /// This is [`Self::advertised_client_urls`] if set. Otherwise it is the most widely reachable
    /// client address: a network address is preferred to loopback, and loopback to a Unix socket.
    /// Returns `None` if there is no valid client address.
    #[must_use]
    pub fn client_url(&self) -> Option<String> {
        listeners::client_url(self)
    }

    /// Runs all checks that do not need to read a file.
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
            return invalid("client_memory", "must be at least 16 MiB to fit the largest requests");
        }
        if self.api.progress_interval.is_zero() {
            return invalid("api.progress_interval", "must be greater than zero");
        }
        if !BCRYPT_COSTS.contains(&self.api.bcrypt_cost) {
            return invalid("api.bcrypt_cost", "must be within `BCRYPT_COSTS`");
        }
        let RequestLimits { bytes, txn_ops } = self.api.limits;
        if bytes > RequestLimits::CEILING.bytes || txn_ops > RequestLimits::CEILING.txn_ops {
            return invalid("api.limits", "must not exceed `RequestLimits::CEILING`");
        }
        if self.tls.is_none()
            && self.client_urls.iter().chain(&self.metrics_urls).any(|url| url.needs_tls)
        {
            return invalid("tls", "is required because a listen URL uses TLS");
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
