//! Runs a server, whichever command line has configured it.

pub mod api;
pub(crate) mod args;
mod backup;
pub(crate) mod config;
mod force_new_cluster;
pub(crate) mod import;
mod joining;
mod listeners;
pub(crate) mod log;
mod notices;
pub(crate) mod peers;
pub(crate) mod quota;
mod readiness;
mod show;
mod stdin;
mod systemd;

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;
use std::{env, process, thread};

use raftwright::budget::{Budget, available_memory};
use raftwright::frontend::FrontendBuilder;
use raftwright::{
    Builder, CertificateFiles, Failure, FailureClass, Node, PeerTrust, ServerCertificates, block_on,
};
use raftwright_etcd::ApiOptions;
use raftwright_etcd::top::Collector;
use raftwright_log::is_data_dir;
use raftwright_migrate::etcd::{Inspector, SourceConfig, follow_source};
use raftwright_protocol::{Address, fill};
use raftwright_server::replica::SnapshotLimits;
use raftwright_service::http::{self, HttpAddress, HttpListeners, HttpServer};
use raftwright_store::{COMMANDS_VERSION, Limits, Storage, StorageOptions, Store};
use tracing::subscriber::with_default;

use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::select::{Selection, find_own_address};
use crate::host::{datadir, machine, signals};
use crate::output::{Format, Printer};
use crate::route;
use crate::secret;
use args::ServerOptions;
use config::ServerConfig;
use import::Import;
use listeners::{client_url, listen_for_http};
use log::{Log, LogFormat};
use notices::Notices;
use systemd::Systemd;

/// Default number of bytes that `print` shows on a terminal.
pub const PRINT_BYTES_ON_TERMINAL: u64 = 4096;

/// Divisor of the memory that messages and keys may use without `--quota`. It is a third, because small ones
/// take twice their size, and a member that receives a snapshot holds its state twice for a while.
const STATE_SHARE: u64 = 3;

/// Default of `--verify-interval`. Even a state of 10 GB then takes less than a hundredth of a processor.
const VERIFY_INTERVAL: Duration = Duration::from_secs(3600);

/// Maximum time to write the last error, in case standard error is blocked.
const LAST_ERROR_TIMEOUT: Duration = Duration::from_secs(1);

/// A node that has started, with its HTTP server.
type Running = (Node<Store>, Option<HttpServer>);

impl ServerConfig {
    /// Runs a server until it is stopped, or must stop.
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let log = Log::new(&self, context.output);
        let notices = Notices::start(log)?;
        self.notes.iter().for_each(|line| notices.note(line));
        let served = run_node(&self, context, &notices);
        notices.flush();
        served.or_else(|problem| exit_with_problem(problem, log))
    }
}

/// Reports the server's error and ends the process, even if standard error is blocked.
fn exit_with_problem(problem: Problem, log: Log) -> Result<(), Problem> {
    let (reported, wait) = mpsc::channel::<()>();
    let error = problem.clone();
    let report = move || {
        log.write_problem(&error);
        drop(reported);
    };
    if thread::Builder::new().name("last-error".into()).spawn(report).is_err() {
        return Err(problem);
    }
    let _reported_or_late = wait.recv_timeout(LAST_ERROR_TIMEOUT);
    process::exit(problem.exit.code().into())
}

fn run_node(config: &ServerConfig, context: &Context, notices: &Notices) -> Result<(), Problem> {
    let output = &context.output;
    let selection = select_address(config)?;
    let dir = choose_data_dir(config)?;
    warn_of_memory(config, &dir, notices);
    let faults = config.until_stdin_closes.then(stdin::follow_parent).transpose()?;
    let is_new = !is_data_dir(&dir);
    let peers = config.options.peers.trust(selection.address())?;
    let peers = secret::PEERS.get_or_init(|| peers).clone();
    let secret_file = joining::load_secret(config, context.secret_file.as_deref(), is_new)?;
    if is_new && joining::is_alone(config) && !joining::is_reachable(config) {
        notices.note(format!("a cluster of one, because {} is not given", config.flags.cluster));
    }
    raftwright::budget::raise_open_files_limit();
    // From here on no signal is lost: before the server has started, a signal ends the program.
    let stop = Arc::new(Mutex::new(None));
    let systemd = Systemd::connect(notices);
    stop_on_signal(Arc::clone(&stop), notices.clone(), systemd.clone())?;
    let certificates = load_certificates(config)?;
    let source = config.options.source.clone().load()?;
    let backup = backup::target(&config.options, &dir, notices)?;
    let known = config.cluster.as_deref().unwrap_or_default();
    let others: Vec<Address> =
        known.iter().filter(|address| *address != selection.address()).cloned().collect();
    let problem = |failure| server_problem(&failure, &config.options, selection.address(), &others);
    let limits = Limits { has_source: source.is_some(), ..store_limits(config, notices, output) };
    let builder_in = |dir: &Path| {
        node_builder(config, &selection, dir, secret_file.clone(), context).peers(peers.clone())
    };
    let import = Import {
        config,
        dir: &dir,
        address: selection.address(),
        builder_in: &builder_in,
        quota: quota::quota_on_disk(config.options.quota.or(config.default_quota), &dir),
        notices,
    };
    import.run()?;
    let listeners = listen_for_http(config, source.as_ref(), notices)?;
    let storage = Storage::new(storage_options(&config.options));
    // It must be set before the node starts: a leader with a lower one would compact the history.
    storage.set_quota(quota::own_quota(config, &dir, notices));
    let shared = Arc::clone(&storage);
    let store = move || Store::new(limits).with_storage(&shared);
    let serves_commands =
        matches!(peers, PeerTrust::Secret) || !secret::cluster_secret().is_empty();
    let builder = certificates.iter().cloned().fold(builder_in(&dir), Builder::certificates);
    let builder = backup.into_iter().fold(builder, Builder::backup);
    let advertised = client_url(&config.options, &listeners, selection.address());
    if let Some(url) = advertised.as_ref().filter(|_| !serves_commands) {
        route::set_own_url(selection.address(), url);
    }
    let builder = with_member_data(builder, advertised.as_deref(), quota::volume_bytes(&dir));
    let start = || with_default(notices.clone(), || builder.start(store)).map_err(problem);
    let node = force_new_cluster::start_node(config, &dir, notices, start)?;
    quota::follow_smallest_disk(config, &node, storage)?;
    faults.inspect(|faults| stdin::give_faults_to(faults, &node));
    let collector = Collector::start(&node).map_err(|error| Problem::of_thread(&error))?;
    let own = http::OwnServer { node: &node, address: selection.address(), collector: &collector };
    let serve = || serve_http(listeners, config, own, certificates);
    let mut on_stop = stop.lock().unwrap_or_else(PoisonError::into_inner);
    let (_, http) = on_stop.insert((node.clone(), with_default(notices.clone(), serve)?));
    let follow = || start_standby(own, source, http.as_ref(), advertised.as_deref(), &dir);
    with_default(notices.clone(), follow).map_err(|error| Problem::of_thread(&error))?;
    drop(on_stop);
    if config.logs_readiness {
        readiness::note_when_ready(node.clone(), notices.clone())?;
    }
    if let Some(systemd) = systemd {
        systemd.report_role(node.clone()).map_err(|error| Problem::of_thread(&error))?;
    }
    block_on(node.ended()).map_err(problem)
}

/// Adds what this server tells the other members about itself.
fn with_member_data(mut builder: Builder, url: Option<&str>, volume_bytes: Option<u64>) -> Builder {
    if let Some(url) = url {
        builder = builder.member_data(http::MEMBER_CLIENT_URLS, url);
    }
    if let Some(bytes) = volume_bytes {
        builder = builder.member_data(quota::MEMBER_DISK_BYTES, bytes.to_string());
    }
    builder
}

/// Returns the address of this server, and whether it is one of the initial members.
fn select_address(config: &ServerConfig) -> Result<Selection, Problem> {
    match (&config.join, &config.cluster) {
        (Some(join_token), _) => joining::select_address(join_token, &config.listen),
        (None, None) => Ok(Selection::InitialMember(config.listen.clone())),
        (None, Some(cluster)) => {
            find_own_address(cluster, &config.listen, config.flags, machine::locate_host)
        }
    }
}

fn choose_data_dir(config: &ServerConfig) -> Result<PathBuf, Problem> {
    let said = config.options.data_dir.as_deref();
    let home = env::var_os("HOME").map(PathBuf::from);
    datadir::choose_data_dir(said, home.as_deref(), &machine::hostname(), config.listen.port())
}

/// Starts the threads of a server with a source.
fn start_standby(
    own: http::OwnServer<'_>,
    source: Option<SourceConfig>,
    http: Option<&HttpServer>,
    advertised: Option<&str>,
    dir: &Path,
) -> io::Result<()> {
    let Some(source) = source else { return Ok(()) };
    let listeners = http.map(HttpServer::client_listeners).unwrap_or_default();
    let advertised = advertised.unwrap_or_default().split(',').filter_map(|url| url.parse().ok());
    let inspector = Inspector::start(own.node, source.clone(), listeners, advertised.collect())?;
    own.collector.set_inspector(move |done| inspector.ask(done));
    follow_source(own.node, source, dir.into())
}

/// Warns of a data directory that is not durable.
fn warn_of_memory(config: &ServerConfig, dir: &Path, notices: &Notices) {
    if !config.until_stdin_closes && datadir::is_in_memory(dir) {
        let dir = dir.display();
        notices
            .note(format!("warning: {dir} is in memory (tmpfs): a power cut loses what it holds"));
    }
}

/// Describes why the node failed. If its port is in use, the cause may be this process, which listens for HTTP first.
fn server_problem(
    failure: &Failure,
    options: &ServerOptions,
    own: &Address,
    others: &[Address],
) -> Problem {
    let problem = Problem::of_server(failure, own, others);
    let port = options.bind.as_ref().unwrap_or(own).port();
    let mut http =
        options.http.iter().flatten().filter_map(HttpAddress::tcp).chain(&options.health);
    match failure.class {
        FailureClass::Address(io::ErrorKind::AddrInUse) if http.any(|http| http.port() == port) => {
            problem.hint(format!(
                "this server has port {port} for HTTP, too: the members, etcd's API (--http) and --health each \
                 need their own port"
            ))
        }
        _ => problem,
    }
}

fn serve_http(
    listeners: Vec<HttpListeners>,
    config: &ServerConfig,
    own: http::OwnServer<'_>,
    certificates: Option<Arc<ServerCertificates>>,
) -> Result<Option<HttpServer>, Problem> {
    if listeners.is_empty() {
        return Ok(None);
    }
    let options = &config.options;
    let common_name_users = options.common_name_users;
    let progress_interval = options.watch_progress_interval.unwrap_or(config.api.progress_interval);
    let source = http::HttpSource {
        own: Some(own),
        known: config.cluster.as_deref().unwrap_or_default(),
        tls: certificates.map(|certificates| http::Tls { certificates, common_name_users }),
        threads: options.http_threads,
        api: ApiOptions { progress_interval, ..config.api.clone() },
        filter: config.filter.clone(),
        stops_when_removed: config.stops_when_removed,
        client_options: secret::client_options,
        ..http::HttpSource::default()
    };
    api::serve_with_api(listeners, source).map(Some)
}

/// Loads the certificates for clients, if there are any.
fn load_certificates(config: &ServerConfig) -> Result<Option<Arc<ServerCertificates>>, Problem> {
    let options = &config.options;
    if (options.client_crl.is_some() || options.common_name_users) && options.client_ca.is_none() {
        return Err(Problem::usage("--client-crl and --common-name-users need --client-ca"));
    }
    let files = match (options.cert.clone(), options.key.clone(), options.client_ca.clone()) {
        (None, None, None) => return Ok(None),
        (Some(certificate), Some(key), client_ca) => {
            let client_crl = options.client_crl.clone();
            let tls12_suites = config.tls12_suites.clone();
            let client_names = config.client_names.clone();
            fill!(CertificateFiles {
                certificate,
                key,
                client_ca,
                client_crl,
                client_names,
                tls12_suites
            })
        }
        _ => {
            return Err(Problem::usage("--cert and --key belong together")
                .hint("give both of them; --client-ca needs them, too"));
        }
    };
    let loaded = ServerCertificates::load(files);
    let problem = |why| Problem::usage(format!("cannot use the certificates for clients: {why}"));
    loaded.map(Arc::new).map(Some).map_err(problem)
}

fn node_builder(
    config: &ServerConfig,
    selection: &Selection,
    dir: &Path,
    secret_file: Option<PathBuf>,
    context: &Context,
) -> Builder {
    let initial_members = match (selection, &config.cluster) {
        (Selection::InitialMember(address), None) => vec![address.clone()],
        (_, cluster) => cluster.clone().unwrap_or_default(),
    };
    // Containers and service managers collect both streams as one log.
    let is_json = config.options.log_format == Some(LogFormat::Json) && !config.keeps_output_format;
    let output = if is_json { Printer { format: Format::Jsonl } } else { context.output };
    let mut builder = raftwright::node(dir)
        .listen(selection.address().clone())
        .cluster(initial_members)
        .cluster_state(config.options.peers.cluster_state)
        .secret(secret::cluster_secret())
        .local_users(config.options.local_users.clone().unwrap_or_default())
        .insecure(config.options.insecure)
        .foreign_peers(&raftwright_etcd::ETCD_PEERS)
        .moved(config.options.moved)
        .unconfirmed_address(config.is_address_unconfirmed)
        .budget(Budget::of_process(config.options.client_memory))
        .commands_version(COMMANDS_VERSION)
        .verify_interval(config.options.verify_interval.unwrap_or(VERIFY_INTERVAL))
        .lines(Box::new(move |line| show::show_line(&line, &output)));
    if let Some(file) = secret_file {
        builder = builder.secret_file(file);
    }
    if let Some(join_token) = &config.join {
        builder = builder.join(join_token.clone());
    }
    if let Some(address) = &config.options.bind {
        builder = builder.bind(address.clone());
    }
    if let Some(timeout) = config.options.election_timeout {
        builder = builder.election_timeout(timeout);
    }
    if let Some(http) = config.options.http.iter().flatten().find_map(HttpAddress::tcp) {
        builder = builder.member_data("http", http.to_string());
    }
    if let Some(priority) = config.options.leader_priority {
        builder = builder.leader_priority(priority);
    }
    if let Some(name) = &config.options.name {
        builder = builder.member_data(http::MEMBER_NAME, name);
    }
    let bytes = config.options.snapshot_bytes;
    let mut snapshots = bytes.map_or_else(SnapshotLimits::default, SnapshotLimits::every);
    snapshots.entries = config.options.snapshot_entries.unwrap_or(snapshots.entries);
    builder.snapshots(snapshots)
}

/// Returns the quota of a server on this machine that has no `--quota`: `wanted`, or else that of the store, as far as
/// the memory holds it.
fn default_quota(wanted: Option<u64>) -> u64 {
    wanted.unwrap_or(Limits::default().map_bytes_max).min(available_memory() / STATE_SHARE)
}

fn storage_options(options: &ServerOptions) -> StorageOptions {
    let sizes = options
        .cache
        .map_or_else(|| StorageOptions::for_memory(available_memory()), StorageOptions::for_cache);
    StorageOptions { compresses: options.compress, ..sizes }
}

/// Returns the limits of the state machine, which depend on this machine's memory.
fn store_limits(config: &ServerConfig, notices: &Notices, output: &Printer) -> Limits {
    let options = &config.options;
    let mut limits = Limits::default();
    let memory = available_memory();
    let room = memory / STATE_SHARE;
    limits.memory_bytes_max = options.quota.is_none().then_some(room);
    limits.text_bytes_max = options.text_log_max.unwrap_or(limits.text_bytes_max.min(room));
    limits.map_bytes_max = options.quota.unwrap_or_else(|| default_quota(config.default_quota));
    limits.history = options.history.unwrap_or(limits.history);
    if options.quota.is_none() && limits.text_bytes_max > room {
        notices.note(format!(
            "warning: --text-log-max is {}, but messages and leases may take {} MiB, a third of the \
             memory of this process: beyond, writes are refused",
            limits.text_bytes_max,
            room >> 20
        ));
    }
    let is_read_by_people = io::stdout().is_terminal() && !output.format.is_json();
    let print_max = is_read_by_people.then_some(PRINT_BYTES_ON_TERMINAL);
    limits.print_bytes_max = options.print_max.or(print_max).unwrap_or(limits.print_bytes_max);
    limits
}

/// Stops the server on the first signal, after handing over leadership, and ends the process on the
/// second. An immediate end is safe, as a power cut is.
fn stop_on_signal(
    stop: Arc<Mutex<Option<Running>>>,
    notices: Notices,
    systemd: Option<Systemd>,
) -> Result<(), Problem> {
    let on_signal = move |number| {
        systemd.iter().for_each(Systemd::report_stopping);
        let node = stop.lock().unwrap_or_else(PoisonError::into_inner).clone();
        match node {
            Some((node, http)) if number == 1 => {
                notices.note("stopping; a second signal stops at once");
                // The HTTP server stops the node when its clients have gone.
                http.map_or_else(|| node.stop(), |http| http.stop());
            }
            None if number == 1 => process::exit(0),
            _ => process::exit(Exit::Interrupted.code().into()),
        }
    };
    signals::watch_signals(on_signal)
}
