//! Starts a server. [`start`] lists the steps and explains their order, and the submodules
//! implement the longer steps.

mod backup;
pub(crate) mod dry_run;
pub(crate) mod force_new_cluster;
mod former_standby;
mod ignored_members;
pub(crate) mod listeners;
mod quota;
mod readiness;
mod root_password;
mod supervisor;
mod systemd;

use std::io;
use std::path::Path;
use std::sync::Arc;

use raftwright::backup::BackupTarget;
use raftwright::internal::ClusterState;
use raftwright::internal::budget::{Budget, available_memory};
use raftwright::{Builder, FailureClass, Node, PeerCertificates, PeerTrust, ServerCertificates};
use raftwright_etcd_api::{ETCD_PEERS, Etcd, MEMBER_CLIENT_URLS, MEMBER_NAME};
use raftwright_import::etcd::{Activity, Import, ImportError};
use raftwright_protocol::member_data::MEMBER_CLUSTER_TOKEN;
use raftwright_store::{Limits, Storage, Store, Undo};
use tracing::warn;

use crate::http::{self, HttpAddress, HttpListeners, HttpSource, OwnServer};
use crate::service::{Routes, Running};
use crate::{Config, ConfigError, Credentials, Error, Hooks, PeerAuth, StopHandle};
use supervisor::Supervisor;

/// Messages and leases may use one third of the process's memory beyond [`BASE_MEMORY_BYTES`]. The
/// rest is headroom: small items take twice their nominal size, and a member that receives a
/// snapshot temporarily holds two copies of its state.
const STATE_SHARE: u64 = 3;

/// The memory that a busy member needs regardless of its limit, for its code, stacks and buffers.
const BASE_MEMORY_BYTES: u64 = 64 << 20;

/// The certificates, keys and backup target that were loaded for a [`Config`].
struct Loaded {
    /// The credentials that this server presents to the other members.
    credentials: Credentials,
    /// The certificates for client connections.
    client_tls: Option<http::Tls>,
    backup: Option<BackupTarget>,
}

/// Starts a server. If a step fails, everything created so far is dropped, which closes the ports
/// and stops the threads.
pub(crate) fn start(config: Config, hooks: Hooks) -> Result<Running, Error> {
    let Hooks { stop, lines, routes, on_node_start } = hooks;

    // Detect configuration errors before anything on disk is changed.
    let loaded = check(&config)?;
    let limits = store_limits(&config);

    // Convert etcd's data to this member's initial state before the node opens the directory. The
    // import may wait days for the other members, so probes and status requests are answered meanwhile.
    import_etcd_data(&config, &loaded, &stop)?;

    // Bind the HTTP ports before the node starts. Otherwise a port conflict would shut down a
    // server that is already taking part in elections.
    let listeners = listeners::open_all(&config)?;
    listeners.iter().for_each(HttpListeners::log_url);

    force_new_cluster::recover_once(&config, &loaded.credentials)?;

    // Set the quota before the node starts, because a leader with a lower quota would compact the
    // history.
    let storage = Storage::new(config.storage_options());
    if config.cache.is_some() {
        storage.do_without_page_cache();
    }
    storage.set_quota(quota::own_quota(&config));
    storage.set_undo(Undo::Period(config.undo.as_millis().try_into().unwrap_or(u64::MAX)));

    // The node locks the data directory and listens for members. With a join token, it first
    // fetches the cluster secret.
    let mut builder = node_builder(&config, &loaded);
    if let Some(lines) = lines {
        builder = builder.lines(lines);
    }
    let node = start_node(builder, limits, &storage, &stop)?;
    let mut running = Running::new(node.clone());
    let credentials = loaded.credentials.clone();
    let connect = move |member| credentials.probe(member, http::TIMEOUT);
    let (etcd, thread) = Etcd::start(&node, config.api.clone(), connect).map_err(Error::Thread)?;
    running.threads.push(thread);
    if let Some(on_node_start) = on_node_start {
        on_node_start(&node);
    }

    let own = OwnServer { node: &node, config: &config, etcd: &etcd };
    let http = if listeners.is_empty() {
        None
    } else {
        let served = serve_http(listeners, &loaded, own, routes, &mut running);
        Some(served.map_err(Error::Http)?)
    };

    // Start the supervisor last, because it reports to systemd and to the log that the server is
    // ready.
    let supervisor = Supervisor { config, node, etcd, storage, http, stop };
    running.threads.push(supervisor.start().map_err(Error::Thread)?);
    Ok(running)
}

/// Runs the checks that change nothing. The dry run calls this too.
fn check(config: &Config) -> Result<Loaded, Error> {
    config.validate()?;
    let loaded = load_files(config)?;
    node_builder(config, &loaded).validate().map_err(Error::Node)?;
    former_standby::check(&config.data_dir)?;
    Ok(loaded)
}

/// Loads the certificates and keys that the configuration refers to.
fn load_files(config: &Config) -> Result<Loaded, ConfigError> {
    let peers = match &config.peer_auth {
        PeerAuth::Secret => PeerTrust::Secret,
        PeerAuth::Plaintext => PeerTrust::Everybody,
        PeerAuth::Certificates(tls) => {
            let loaded =
                PeerCertificates::load(tls.files.clone(), tls.allowed.clone(), &config.address);
            PeerTrust::Certificates(
                loaded.map_err(ConfigError::PeerCertificates)?.optional(tls.is_optional),
            )
        }
    };
    let credentials = Credentials {
        secret: config.secret.clone(),
        certificate: None,
        insecure: config.insecure,
        local_servers: None,
        peers,
    };

    let mut loaded = Loaded { credentials, client_tls: None, backup: None };
    if let Some(files) = &config.tls {
        let certificates = ServerCertificates::load(files.clone());
        let certificates = Arc::new(certificates.map_err(ConfigError::Certificates)?);
        loaded.client_tls =
            Some(http::Tls { certificates, common_name_users: config.common_name_users });
    }
    if let Some(file) = &config.root_password_file {
        root_password::read(file).map_err(ConfigError::RootPassword)?;
    }
    if let Some(backup) = config.backup.as_ref().filter(|_| !config.turns_backup_off) {
        loaded.backup = Some(backup::target(backup, &config.data_dir)?);
    }
    Ok(loaded)
}

/// Returns the limits of the state machine, which depend on this machine's memory.
fn store_limits(config: &Config) -> Limits {
    let defaults = Limits::default();
    let memory = available_memory();
    let room = (memory - BASE_MEMORY_BYTES.min(memory / 2)) / STATE_SHARE;
    let limits = Limits {
        memory_bytes_max: Some(room),
        text_bytes_max: config.text_log_max.unwrap_or(defaults.text_bytes_max.min(room)),
        print_bytes_max: config.print_max.unwrap_or(defaults.print_bytes_max),
        history: config.history,
        ..defaults
    };
    if limits.text_bytes_max > room {
        warn!(
            target: "raft",
            "--text-log-max (RAFT_TEXT_LOG_MAX) is {} bytes, but messages and leases are limited to {} MiB by this \
             process's memory; writes beyond that limit are rejected",
            limits.text_bytes_max,
            room >> 20
        );
    }
    limits
}

/// Imports the data directory if it belongs to etcd. The import is coordinated with the other
/// members.
fn import_etcd_data(config: &Config, loaded: &Loaded, stop: &StopHandle) -> Result<(), Error> {
    let failed = |error| match error {
        ImportError::Cancelled => Error::Stopped,
        error => Error::Import(error),
    };
    let builder_in = |dir: &Path| member_builder(config, dir, &loaded.credentials);
    let is_cancelled = || stop.is_requested();
    let import = import_settings(config, &builder_in, &is_cancelled);
    let mut probes = None;
    if import.is_pending() && !import.needs_empty_dir {
        // A running etcd also occupies the ports, but its lock explains the problem better.
        import.reject_running_etcd().map_err(failed)?;
        let listeners = listeners::open_all(config)?;
        let started = http::ImportProbes::start(
            listeners,
            loaded.client_tls.clone(),
            import.activity.clone(),
        );
        probes = Some(started.map_err(Error::Http)?);
        if let Some(systemd) = config.notify_socket.as_deref().and_then(systemd::Systemd::connect) {
            systemd.report_import();
        }
    }
    let imported = import.run().map_err(failed);
    drop(probes);
    imported
}

fn import_settings<'a>(
    config: &'a Config,
    builder_in: &'a dyn Fn(&Path) -> Builder,
    is_cancelled: &'a dyn Fn() -> bool,
) -> Import<'a> {
    Import {
        dir: &config.data_dir,
        wal_dir: config.etcd_wal_dir.as_deref(),
        address: &config.address,
        initial_members: &config.initial_members,
        force_new_cluster: config.force_new_cluster,
        bump_revision: config.bump_revision,
        needs_empty_dir: config.join.is_some(),
        etcd_serves_v2: config.etcd_serves_v2,
        storage: config.storage_options(),
        builder_in,
        is_cancelled,
        activity: Activity::default(),
    }
}

/// Returns a builder with only the settings for this member's identity and whom it trusts. An
/// import needs nothing more.
fn member_builder(config: &Config, dir: &Path, credentials: &Credentials) -> Builder {
    let mut initial_members = config.initial_members.clone();
    let joins = config.join.is_some() || config.cluster_state == Some(ClusterState::Existing);
    if initial_members.is_empty() && !joins {
        initial_members.push(config.address.clone());
    }
    let mut builder = raftwright::node(dir)
        .listen(config.address.clone())
        .cluster(initial_members)
        .cluster_state(config.cluster_state)
        .secret(credentials.secret.clone())
        .demands_secret(config.demands_secret)
        .peers(credentials.peers.clone())
        .local_users(config.local_users.clone())
        .insecure(config.insecure)
        .foreign_peers(&ETCD_PEERS);
    if let Some(file) = &config.secret_file {
        builder = builder.secret_file(file);
    }
    if let Some(address) = &config.bind {
        builder = builder.bind(address.clone());
    }
    builder
}

/// Returns a builder with all settings of the node.
fn node_builder(config: &Config, loaded: &Loaded) -> Builder {
    let mut builder = member_builder(config, &config.data_dir, &loaded.credentials)
        .budget(Budget::of_process(config.client_memory))
        .election_timeout(config.election_timeout)
        .exit_if_left_out(config.stops_when_removed)
        .has_force_flag(config.force_new_cluster)
        .optional_bump(config.bump_revision)
        .verify_interval(config.verify_interval)
        .snapshots(config.snapshots);
    if let Some(join_token) = &config.join {
        builder = builder.join(join_token.clone());
    }
    if let Some(tls) = &loaded.client_tls {
        builder = builder.certificates(Arc::clone(&tls.certificates));
    }
    if let Some(target) = &loaded.backup {
        builder = builder
            .backup(target.clone())
            .if_backup_exists(config.if_backup_exists.clone())
            .restore_advice(backup::restore_advice(config, target));
    } else if config.turns_backup_off {
        builder = builder.backup_off();
    }

    // The data that this server publishes to the other members.
    if let Some(name) = &config.name {
        builder = builder.member_data(MEMBER_NAME, name);
    }
    if let Some(token) = &config.cluster_token {
        let checksum = format!("{:08x}", crc32c::crc32c(token.as_bytes()));
        builder = builder.member_data(MEMBER_CLUSTER_TOKEN, checksum);
    }
    if let Some(url) = config.client_url() {
        builder = builder.member_data(MEMBER_CLIENT_URLS, url);
    }
    if let Some(address) = config.http.iter().find_map(HttpAddress::tcp) {
        builder = builder.member_data("http", address.to_string());
    }
    if let Some(bytes) = quota::volume_bytes(&config.data_dir) {
        builder = builder.member_data(quota::MEMBER_DISK_BYTES, bytes.to_string());
    }
    builder
}

fn start_node(
    builder: Builder,
    limits: Limits,
    storage: &Arc<Storage>,
    stop: &StopHandle,
) -> Result<Node<Store>, Error> {
    if stop.is_requested() {
        return Err(Error::Stopped);
    }
    let cancel = stop.clone();
    let storage = Arc::clone(storage);
    let builder = builder.cancel_when(move || cancel.is_requested());
    match builder.start_with(move || Store::new(limits).with_storage(&storage)) {
        Ok(node) => Ok(node),
        Err(failure) if failure.class == FailureClass::Rejected && stop.is_requested() => {
            Err(Error::Stopped)
        }
        Err(failure) => Err(Error::Node(failure)),
    }
}

fn serve_http(
    listeners: Vec<HttpListeners>,
    loaded: &Loaded,
    own: OwnServer<'_>,
    routes: Option<Routes>,
    running: &mut Running,
) -> io::Result<StopHandle> {
    let mut source = HttpSource {
        own: Some(own),
        known: &own.config.initial_members,
        tls: loaded.client_tls.clone(),
        credentials: loaded.credentials.clone(),
        routes: axum::Router::new(),
    };
    if let Some(routes) = routes {
        source.routes = routes(&source)?;
    }
    http::serve_on_threads(listeners, &source, &mut running.threads)
}
