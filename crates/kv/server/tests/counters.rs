//! Counts the work of a put, a compare-and-swap and a get through etcd's API, in a cluster of three
//! members. Unlike times, these counts hardly depend on the machine or its load.
//!
//! The counts cover all members, and the allocations also include the client. Periodic work falls on
//! some of the requests, so the test takes the 10th percentile. The limits on allocations are a tenth
//! above the counts on an idle machine; on a busy one, some of a follower's work comes too late to be
//! counted. If a change needs more, raise the limit and say why.

use std::alloc::System;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftwright::testing::FreePort;
use raftwright::{CertificateFiles, Leadership};
use raftwright_etcd_api::Method;
use raftwright_etcd_api::client::ClientUrl;
use raftwright_etcd_api::client::channel::{Channel, Metadata};
use raftwright_etcd_api::messages::compare::{CompareResult, CompareTarget, TargetUnion};
use raftwright_etcd_api::messages::request_op::Request;
use raftwright_etcd_api::messages::{
    AuthPasswordRequest, AuthenticateResponse, Compare, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use raftwright_server::{Config, Service};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The number of requests of each kind.
const REQUESTS: usize = 50;

/// The names of the counts of one request.
const COUNTS: [&str; 5] =
    ["allocations", "allocated bytes", "fsyncs", "messages between members", "event loop cycles"];

type Counts = [u64; COUNTS.len()];

/// A cluster, and a client of its leader.
struct Cluster {
    services: Vec<Service>,
    channel: Channel,
    token: String,
}

/// Requires TLS and a password, and returns the server's certificate.
fn secure(configs: &mut [Config], dir: &Path) -> CertificateDer<'static> {
    let signed = rcgen::generate_simple_self_signed(["localhost".into()]).expect("a certificate");
    let write = |name: &str, text: String| {
        fs::write(dir.join(name), text).expect("written");
        dir.join(name)
    };
    let mut files = CertificateFiles::default();
    files.certificate = write("cert.pem", signed.cert.pem());
    files.key = write("key.pem", signed.signing_key.serialize_pem());
    for config in configs {
        config.tls = Some(files.clone());
        config.root_password_file = Some(write("password", "beer".into()));
        config.api.bcrypt_cost = 4;
    }
    signed.cert.der().clone()
}

async fn connect(config: &Config, certificate: Option<CertificateDer<'static>>) -> Channel {
    let url: ClientUrl = config.client_url().expect("a URL").parse().expect("a client URL");
    let socket = TcpStream::connect((url.host(), url.address.port())).await.expect("connected");
    socket.set_nodelay(true).expect("a working socket");
    let Some(certificate) = certificate else {
        return Channel::on(socket, &url).await.expect("HTTP/2");
    };
    let mut roots = RootCertStore::empty();
    roots.add(certificate).expect("a valid certificate");
    let tls = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("TLS versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = "localhost".try_into().expect("a name");
    let stream = TlsConnector::from(Arc::new(tls)).connect(name, socket).await.expect("TLS");
    Channel::on(stream, &url).await.expect("HTTP/2")
}

/// Returns a token of the user `root`, once the leader has enabled authentication.
async fn log_in(channel: &Channel) -> String {
    let request =
        AuthPasswordRequest { name: "root".into(), password: "beer".into(), ..Default::default() };
    let (begun, mut pace) = (Instant::now(), tokio::time::interval(Duration::from_millis(20)));
    loop {
        let metadata = Metadata { token: String::new(), needs_leader: false, is_diagnosis: false };
        match channel.call::<AuthenticateResponse>(Method::Authenticate, &request, metadata).await {
            Ok(response) => return response.token,
            Err(error) => assert!(begun.elapsed() < TIMEOUT, "{error}"),
        }
        pace.tick().await;
    }
}

impl Cluster {
    async fn start(dir: &Path, is_secure: bool) -> Self {
        let ports = [(); 6].map(|()| FreePort::new().expect("a free port"));
        let members = Vec::from_iter(ports[..3].iter().map(|port| port.address().clone()));
        let mut configs = [0, 1, 2].map(|at| Config {
            address: members[at].clone(),
            http: vec![ports[3 + at].address().clone().into()],
            initial_members: members.clone(),
            ..Config::new(dir.join(at.to_string()))
        });
        let certificate = is_secure.then(|| secure(&mut configs, dir));
        let services = configs.clone().map(|config| Service::start(config).expect("it starts"));

        let mut leader = 0;
        for (at, service) in services.iter().enumerate() {
            let node = service.node().with_timeout(TIMEOUT);
            node.ready().await.expect("a leader");
            if matches!(node.leadership().next().await, Some(Leadership::Leader { .. })) {
                leader = at;
            }
        }
        let channel = connect(&configs[leader], certificate).await;
        let token = if is_secure { log_in(&channel).await } else { String::new() };
        Self { services: services.into(), channel, token }
    }

    async fn call<R: prost::Message + Default>(
        &self,
        method: Method,
        request: &impl prost::Message,
    ) -> R {
        let metadata =
            Metadata { token: self.token.clone(), needs_leader: false, is_diagnosis: false };
        self.channel.call(method, request, metadata).await.expect("the call succeeds")
    }

    /// Returns the members' fsyncs, messages and cycles so far.
    async fn totals(&self) -> [u64; 3] {
        let mut totals = [0; 3];
        for service in &self.services {
            let stats = service.node().status().await.expect("a running member").stats;
            totals[0] += stats.syncs;
            totals[1] += stats.counters.socket_writes;
            totals[2] += stats.counters.wakeups;
        }
        totals
    }

    /// Returns the 10th percentile of each count.
    async fn count(&self, request: impl AsyncFn()) -> Counts {
        let mut samples: [Vec<u64>; COUNTS.len()] = Default::default();
        // A status request makes its member check the disk, so allocations are counted without one.
        for _ in 0..REQUESTS {
            let region = Region::new(ALLOCATOR);
            request().await;
            let allocated = region.change();
            samples[0].push((allocated.allocations + allocated.reallocations) as u64);
            samples[1].push(allocated.bytes_allocated as u64);
        }
        for _ in 0..REQUESTS {
            let before = self.totals().await;
            request().await;
            let after = self.totals().await;
            for at in 0..after.len() {
                samples[2 + at].push(after[at] - before[at]);
            }
        }
        samples.map(|mut samples| *samples.select_nth_unstable(REQUESTS / 10).1)
    }

    /// Returns the counts of a put, a compare-and-swap and a get, with a value of 1 KiB.
    async fn count_all(&self) -> [(&'static str, Counts); 3] {
        let put = PutRequest { key: "k".into(), value: vec![7; 1024].into(), ..Default::default() };
        let get = RangeRequest { key: "k".into(), ..Default::default() };
        let swap = TxnRequest {
            compare: vec![Compare {
                key: "k".into(),
                result: CompareResult::Greater.into(),
                target: CompareTarget::Mod.into(),
                target_union: Some(TargetUnion::ModRevision(0)),
                ..Default::default()
            }],
            success: vec![RequestOp { request: Some(Request::RequestPut(put.clone())) }],
            failure: vec![RequestOp { request: Some(Request::RequestRange(get.clone())) }],
        };
        let put = async || drop(self.call::<PutResponse>(Method::Put, &put).await);
        let swap = async || assert!(self.call::<TxnResponse>(Method::Txn, &swap).await.succeeded);
        let get =
            async || assert_eq!(self.call::<RangeResponse>(Method::Range, &get).await.count, 1);
        [
            ("put", self.count(put).await),
            ("swap", self.count(swap).await),
            ("get", self.count(get).await),
        ]
    }
}

/// This is one test, because the allocator counts for the whole process.
#[test]
fn the_costs_of_etcd_requests_stay_below_the_limits() {
    let plain = [[160, 54_000, 3, 6, 17], [202, 66_000, 3, 6, 17], [81, 20_000, 0, 4, 12]];
    let secure = [[180, 58_000, 3, 6, 17], [222, 70_000, 3, 6, 17], [100, 23_500, 0, 4, 12]];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime");
    let mut exceeded = Vec::new();
    for (setup, is_secure, limits) in [("plain", false, plain), ("TLS and a token", true, secure)] {
        let dir = tempfile::tempdir().expect("a directory");
        let cluster = runtime.block_on(Cluster::start(dir.path(), is_secure));
        for ((kind, counts), limits) in runtime.block_on(cluster.count_all()).iter().zip(limits) {
            for ((name, count), limit) in COUNTS.iter().zip(counts).zip(limits) {
                if *count > limit {
                    exceeded.push(format!("{kind}, {setup}: {count} {name}, limit {limit}"));
                }
            }
        }
    }
    assert!(exceeded.is_empty(), "{exceeded:#?}");
}
