//! Tests of services that run in this process, as an embedding application would use them.

use std::error::Error as _;
use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, thread};

use prost::Message;
use raftwright::{Address, Consistency, FailureClass, block_on};
use raftwright_etcd_api::Method;
use raftwright_etcd_api::client::ClientUrl;
use raftwright_etcd_api::client::channel::{Channel, Metadata};
use raftwright_etcd_api::messages::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, WalEntry, WalMetadata, WalRecord,
    wal_record::Type,
};
use raftwright_server::http::AccessError;
use raftwright_server::{Config, ConfigError, Error, Hooks, Listener, Service};
use raftwright_store::Store;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{TIMEOUT, free_ports};

/// The name prefixes of a server's threads.
const THREADS: [&str; 5] = ["raft", "http", "supervisor", "top", "tokio"];

const METADATA: Metadata =
    Metadata { token: String::new(), needs_leader: false, is_diagnosis: false };

/// Serializes the tests, so that all server threads in the process belong to the running test.
struct Alone {
    _turn: MutexGuard<'static, ()>,
}

impl Alone {
    fn begin() -> Self {
        static TURN: Mutex<()> = Mutex::new(());
        raftwright::raise_open_files_limit();
        Self { _turn: TURN.lock().unwrap_or_else(PoisonError::into_inner) }
    }

    /// Checks that no server thread is left, and that no file under `dir` is open. The check has an
    /// effect only on Linux.
    fn check_nothing_runs(&self, dir: &Path) {
        let entries = |path| fs::read_dir(path).into_iter().flatten().flatten().map(|it| it.path());
        let threads =
            || entries("/proc/self/task").filter_map(|it| fs::read_to_string(it.join("comm")).ok());
        let is_of_server = |name: String| THREADS.iter().any(|prefix| name.starts_with(prefix));
        // The kernel still lists a thread for a moment after it has finished.
        wait_until("all threads are gone", || !threads().any(is_of_server));
        let files = entries("/proc/self/fd").filter_map(|fd| fs::read_link(fd).ok());
        assert_eq!(Vec::from_iter(files.filter(|file| file.starts_with(dir))), [] as [&Path; 0]);
    }
}

/// Returns the configuration of a server with free ports.
fn config(dir: &Path) -> Config {
    let [members, clients] = free_ports();
    Config {
        address: Address::local(members),
        http: vec![Address::local(clients).into()],
        ..Config::new(dir)
    }
}

fn ports(config: &Config) -> [u16; 2] {
    [config.address.port(), config.http[0].tcp().expect("a port").port()]
}

fn assert_ports_are_free(config: &Config) {
    for port in ports(config) {
        TcpListener::bind(("127.0.0.1", port)).expect("the port is free");
    }
}

fn wait_until_ready(service: &Service) {
    block_on(service.node().with_timeout(TIMEOUT).ready()).expect("a leader");
}

/// Makes gRPC calls to the server with this configuration.
fn with_channel<T>(config: &Config, calls: impl AsyncFnOnce(Channel) -> T) -> T {
    let url: ClientUrl = config.client_url().expect("a URL").parse().expect("a client URL");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let address = (url.host(), url.address.port());
        let stream = tokio::net::TcpStream::connect(address).await.expect("the server listens");
        calls(Channel::on(stream, &url).await.expect("it speaks HTTP/2")).await
    })
}

fn put(config: &Config, key: &'static str, value: &'static str) {
    let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
    with_channel(config, async |channel| {
        channel
            .call::<PutResponse>(Method::Put, &request, METADATA)
            .await
            .expect("the put succeeds");
    });
}

fn get(config: &Config, key: &'static str) -> Option<String> {
    let request = RangeRequest { key: key.into(), ..RangeRequest::default() };
    let response: RangeResponse = with_channel(config, async |channel| {
        channel.call(Method::Range, &request, METADATA).await.expect("the read succeeds")
    });
    response.kvs.first().map(|record| String::from_utf8_lossy(&record.value).into_owned())
}

#[test]
fn three_services_form_a_cluster_in_one_process_and_one_restarts() {
    let alone = Alone::begin();
    let dir = tempfile::tempdir().expect("a directory");
    let mut configs = ["a", "b", "c"].map(|name| config(&dir.path().join(name)));
    let members = Vec::from_iter(configs.iter().map(|config| config.address.clone()));
    for config in &mut configs {
        config.initial_members.clone_from(&members);
    }
    let services = configs.clone().map(|config| Service::start(config).expect("it starts"));
    services.iter().for_each(wait_until_ready);
    put(&configs[0], "beer", "cold");
    assert_eq!(get(&configs[1], "beer").as_deref(), Some("cold"));

    let [a, b, c] = services;
    c.stop().expect("a clean stop");
    assert_ports_are_free(&configs[2]);
    wait_until_ready(&a);
    put(&configs[0], "wine", "red");

    let c = Service::start(configs[2].clone()).expect("it starts again");
    wait_until_ready(&c);
    assert_eq!(get(&configs[2], "beer").as_deref(), Some("cold"));
    assert_eq!(get(&configs[2], "wine").as_deref(), Some("red"));

    // Use each of the three ways to stop a service.
    c.stop().expect("a clean stop");
    let stop = b.stop_handle();
    let waiter = thread::spawn(|| b.wait());
    stop.stop();
    waiter.join().expect("no panic").expect("a clean stop");
    drop(a);
    configs.iter().for_each(assert_ports_are_free);
    alone.check_nothing_runs(dir.path());
}

#[test]
fn two_clusters_in_one_process_have_their_own_data() {
    let _alone = Alone::begin();
    let dir = tempfile::tempdir().expect("a directory");
    let configs = ["a", "b"].map(|name| config(&dir.path().join(name)));
    let services = configs.clone().map(|config| Service::start(config).expect("it starts"));
    services.iter().for_each(wait_until_ready);
    put(&configs[0], "beer", "cold");
    assert_eq!(get(&configs[1], "beer"), None);
}

#[test]
fn a_port_in_use_is_a_typed_error_with_its_cause() {
    let alone = Alone::begin();
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path());
    let [members, clients] = ports(&config);

    let taken = TcpListener::bind(("127.0.0.1", clients)).expect("a free port");
    let error = Service::start(config.clone()).expect_err("the port is in use");
    assert!(matches!(error, Error::Listen { listener: Listener::Http, .. }), "{error:?}");
    let cause = error.source().and_then(|bind| bind.source()?.downcast_ref::<io::Error>());
    assert_eq!(cause.map(io::Error::kind), Some(ErrorKind::AddrInUse));
    drop(taken);

    let taken = TcpListener::bind(("127.0.0.1", members)).expect("a free port");
    let error = Service::start(config.clone()).expect_err("the port is in use");
    let in_use = FailureClass::Address(ErrorKind::AddrInUse);
    assert!(matches!(&error, Error::Node(failure) if failure.class == in_use), "{error:?}");
    drop(taken);

    alone.check_nothing_runs(dir.path());
    Service::start(config).expect("both ports are free now").stop().expect("a clean stop");
}

#[test]
fn a_locked_directory_is_a_typed_error_and_its_owner_goes_on() {
    let _alone = Alone::begin();
    let dir = tempfile::tempdir().expect("a directory");
    let (first, second) = (config(dir.path()), config(dir.path()));
    let owner = Service::start(first.clone()).expect("it starts");
    let error = Service::start(second.clone()).expect_err("the directory is locked");
    assert!(
        matches!(&error, Error::Node(failure) if failure.class == FailureClass::Locked),
        "{error:?}"
    );
    assert_ports_are_free(&second);
    wait_until_ready(&owner);
    put(&first, "beer", "cold");
}

#[test]
fn an_invalid_configuration_is_a_typed_error_and_changes_nothing() {
    let _alone = Alone::begin();
    let dir = tempfile::tempdir().expect("a directory");
    let valid = config(&dir.path().join("data"));
    let rejection = |config| match Service::start(config) {
        Err(Error::Config(error)) => error,
        other => panic!("not refused for its configuration: {other:?}"),
    };

    let error = rejection(Config { election_timeout: Duration::from_millis(1), ..valid.clone() });
    assert!(matches!(error, ConfigError::Invalid { field: "election_timeout", .. }), "{error:?}");
    let error = rejection(Config {
        http: vec!["0.0.0.0:2379".parse().expect("an address")],
        ..valid.clone()
    });
    assert!(matches!(error, ConfigError::Access(AccessError::Exposed(_))), "{error:?}");
    let error = rejection(Config { common_name_users: true, ..valid.clone() });
    assert!(matches!(error, ConfigError::NoClientCa), "{error:?}");
    let error = rejection(Config { tls: Some(Default::default()), ..valid.clone() });
    assert!(matches!(error, ConfigError::Certificates(_)), "{error:?}");
    assert!(!valid.data_dir.exists());
}

#[test]
fn a_start_that_fails_after_its_node_runs_leaves_nothing_running() {
    let alone = Alone::begin();
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path());
    let hooks = Hooks {
        routes: Some(Box::new(|_| Err(io::Error::other("no routes")))),
        ..Hooks::default()
    };
    let error = Service::start_with(config.clone(), hooks).expect_err("the hook fails");
    assert!(matches!(error, Error::Http(_)), "{error:?}");
    assert_ports_are_free(&config);
    alone.check_nothing_runs(dir.path());
}

#[test]
fn a_start_that_waits_for_another_server_can_be_stopped() {
    let alone = Alone::begin();
    let dir = tempfile::tempdir().expect("a directory");
    let issuer = TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
    let token = format!("{}@{}", "7c".repeat(16), issuer.local_addr().expect("an address"));
    let config = Config {
        join: Some(token.parse().expect("a join token")),
        secret_file: Some(dir.path().join("secret")),
        ..config(&dir.path().join("data"))
    };
    let hooks = Hooks::default();
    let stop = hooks.stop.clone();
    let starting = config.clone();
    let start = thread::spawn(|| Service::start_with(starting, hooks));

    // Once the service connects to the server in its join token, startup is known to be waiting.
    // That server then disappears.
    drop(issuer.accept().expect("a connection"));
    drop(issuer);
    stop.stop();
    let result = start.join().expect("no panic");
    assert!(matches!(result, Err(Error::Stopped)), "{result:?}");
    assert_ports_are_free(&config);
    alone.check_nothing_runs(dir.path());
}

/// Writes the data directory of a stopped etcd with one member, and returns the path of its database.
fn write_etcd_directory(dir: &Path) -> PathBuf {
    let snapshot = include_bytes!("../../etcd-api/tests/files/etcd-3.7.db");
    // A snapshot is the database, followed by its SHA-256 hash.
    let database = &snapshot[..snapshot.len() - 32];

    // The WAL contains the member ID, which is that of etcd's default settings. Its only entry is
    // already in the database.
    let ids = WalMetadata { member_id: 0x8e9e_05c5_2164_694d, cluster_id: 1 };
    let last = WalEntry { term: 2, index: 2, ..WalEntry::default() };
    let (mut wal, mut crc) = (Vec::new(), 0);
    for (kind, data) in [(Type::Metadata, ids.encode_to_vec()), (Type::Entry, last.encode_to_vec())]
    {
        crc = crc32c::crc32c_append(crc, &data);
        let record = WalRecord { r#type: kind.into(), crc, data: data.into() };
        wal.extend((record.encoded_len() as u64).to_le_bytes());
        wal.extend(record.encode_to_vec());
    }

    for (name, contents) in [("member/snap/db", database), ("member/wal/0.wal", &wal)] {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().expect("a folder")).expect("created");
        fs::write(path, contents).expect("written");
    }
    dir.join("member/snap/db")
}

#[test]
fn a_stopped_import_leaves_the_files_of_etcd_in_place_and_the_next_start_imports_them() {
    let alone = Alone::begin();
    let dir = tempfile::tempdir().expect("a directory");
    let config = config(dir.path());
    let database = write_etcd_directory(dir.path());
    let before = fs::read(&database).expect("the database");

    let hooks = Hooks::default();
    hooks.stop.stop();
    let result = Service::start_with(config.clone(), hooks);
    assert!(matches!(result, Err(Error::Stopped)), "{result:?}");
    assert!(fs::read(&database).is_ok_and(|after| after == before), "etcd can start again");
    assert_ports_are_free(&config);
    alone.check_nothing_runs(dir.path());

    let service = Service::start(config).expect("it imports");
    let revision = block_on(
        service.node().with_timeout(TIMEOUT).read(Consistency::Linearizable, Store::revision),
    );
    assert_eq!(revision.expect("a leader"), 9);
}
