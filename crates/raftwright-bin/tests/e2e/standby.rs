//! Tests of a standby cluster that replicates another cluster of this server, called its source,
//! and of the cutover that promotes the standby.

use std::io::BufRead;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use serde_json::{Value, json};

use raftwright_testkit::e2e::as_etcd::{self, READY};
use raftwright_testkit::e2e::etcd::{open, start_raft};
use raftwright_testkit::e2e::leases::{TTL, health, wait_until};
use raftwright_testkit::e2e::logins::{ask, log_in};
use raftwright_testkit::e2e::{
    Cluster, Ended, Process, Server, TIMEOUT, TestDir, address_list, free_ports, http, raft,
    readable, run, shell,
};

use crate::etcd_logins::require_logins;

const FENCED: &str = "etcdserver: corrupt cluster";
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// A source cluster and its standby. In `cluster.servers`, the source's servers come first.
struct Pair {
    cluster: Cluster,
    /// The HTTP port of each server.
    http: Vec<u16>,
    /// The peer ports of the source.
    source: Vec<u16>,
    /// The peer ports of the standby.
    standby: Vec<u16>,
}

impl Pair {
    /// Creates both clusters, but starts only the source. The first standby server is also
    /// configured with the HTTP address of the first source server, which it takes over in a
    /// cutover.
    fn new(sources: usize, standbys: usize) -> Self {
        let mut cluster = Cluster::new(sources);
        let mut http = cluster.add_http_addresses();
        cluster.start_all();
        cluster.leader();
        let source = cluster.running();
        let standby: Vec<u16> = (0..standbys).map(|_| free_ports::<1>()[0]).collect();
        for &port in &standby {
            let mut server = Server::new(&cluster.test_dir, &address_list(&standby), port);
            let [own] = free_ports();
            let addresses = [own, http[0]];
            let addresses = address_list(&addresses[..if port == standby[0] { 2 } else { 1 }]);
            server.add_arguments(&["--http", &addresses, "--source", &urls(&http[..sources])]);
            cluster.servers.push(server);
            http.push(own);
        }
        Self { cluster, http, source, standby }
    }

    /// Returns a `raft` command for the cluster with these peer ports.
    fn command(ports: &[u16], line: &str) -> Command {
        let mut command = raft(line.split_whitespace());
        command.args(["--endpoints", &address_list(ports)]);
        command
    }

    fn at_source(&self, line: &str) -> Ended {
        run(&self.cluster.test_dir, Self::command(&self.source, line))
    }

    fn at_standby(&self, line: &str) -> Ended {
        run(&self.cluster.test_dir, Self::command(&self.standby, line))
    }

    fn cutover_line(&self, options: &str) -> String {
        format!("standby cutover --source {} {options}", urls(&self.http[..self.source.len()]))
    }

    fn cutover(&self, options: &str) -> Ended {
        self.at_standby(&self.cutover_line(options))
    }

    /// Starts a cutover, and returns once it is waiting for the source to be stopped.
    fn begin_cutover(&self) -> Process {
        let command = Self::command(&self.standby, &self.cutover_line("-o plain"));
        let process = Process::spawn(command, "cutover", &self.cluster.test_dir.record("cutover"));
        process.wait_err("now disable and kill all members of the source");
        process
    }

    /// Waits until a field of the standby's status contains `text`, and returns the status.
    fn wait_status(&self, field: &str, text: &str) -> Value {
        let mut status = Value::Null;
        wait_until(&format!("the {field} of the standby has `{text}`"), || {
            let out = self.at_standby("status -o json").out;
            status = out.parse::<Value>().unwrap_or_default()["standby"].take();
            status[field].to_string().contains(text)
        });
        status
    }

    /// Kills the leader of the cluster with these peer ports. Waits for a new leader, and returns
    /// its position.
    fn kill_leader(&mut self, ports: &[u16]) -> usize {
        let leader = self.cluster.leader_among(ports);
        self.cluster.servers[leader].kill();
        let others = ports.iter().copied().filter(|&port| port != self.cluster.port(leader));
        self.cluster.leader_among(&others.collect::<Vec<_>>())
    }

    /// Starts all stopped servers, and waits until they serve HTTP.
    fn start_all(&mut self) {
        self.cluster.start_all();
        self.http.iter().for_each(|&port| wait_until("a port opens", || accepts(port)));
    }
}

fn urls(ports: &[u16]) -> String {
    ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect::<Vec<_>>().join(",")
}

fn accepts(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_ok()
}

/// An etcd API client for one server.
struct Caller {
    port: u16,
    token: String,
}

impl Caller {
    const fn at(port: u16) -> Self {
        Self { port, token: String::new() }
    }

    fn as_user(port: u16, name: &str) -> Self {
        Self { port, token: log_in(port, name) }
    }

    fn ask(&self, path: &str, request: &Value) -> Value {
        ask(self.port, &self.token, path, &request.to_string())
    }

    /// Sends a request that must succeed, and returns the revision from its response.
    #[track_caller]
    fn done(&self, path: &str, request: &Value) -> u64 {
        let answer = self.ask(path, request);
        revision_in(&answer).unwrap_or_else(|| panic!("{path}: {answer}"))
    }

    #[track_caller]
    fn put(&self, key: &str) -> u64 {
        self.done("kv/put", &json!({ "key": key, "value": "v" }))
    }

    fn put_error(&self) -> Value {
        self.ask("kv/put", &json!({ "key": "refused" }))["error"].take()
    }

    /// Creates four revisions that cover every kind of change, including a lease with a key.
    /// Returns the last revision.
    fn change(&self, lease: u64) -> u64 {
        self.done("lease/grant", &json!({ "ID": lease, "TTL": 1000 + lease }));
        self.put("b/often");
        self.done("kv/put", &json!({ "key": format!("leased/{lease}"), "lease": lease }));
        let put = |key| json!({ "request_put": { "key": key, "value": lease.to_string() } });
        self.done("kv/txn", &json!({ "success": [put("t/2"), put("t/1"), put("u")] }));
        self.done("kv/deleterange", &json!({ "key": "t/", "range_end": "t0" }))
    }

    /// Reads all keys at a revision, and returns the response. Revision 0 means the latest.
    fn keys(&self, revision: u64) -> Value {
        let all =
            json!({ "key": "a", "range_end": "z", "revision": revision, "serializable": true });
        self.ask("kv/range", &all)
    }

    /// Returns the keys (or the error) at each revision up to `last`, followed by the leases and
    /// their keys.
    fn state(&self, last: u64) -> Vec<Value> {
        let mut state: Vec<Value> = (0..=last).map(|revision| self.keys(revision)).collect();
        let leases = self.ask("lease/leases", &json!({}));
        for lease in leases["leases"].as_array().into_iter().flatten() {
            let mut lease =
                self.ask("lease/timetolive", &json!({ "ID": lease["ID"], "keys": true }));
            state.extend(["ID", "grantedTTL", "keys"].map(|field| lease[field].take()));
        }
        state
    }

    /// Waits until this server has the same state as `source`, whose latest revision is `last`.
    fn wait_equal(&self, source: &Self, last: u64) {
        source.wait_for(last);
        self.wait_state(&source.state(last), last);
    }

    /// Like [`Self::wait_equal`], for a standby that has just imported a snapshot. The revision at
    /// which the source was last compacted is not readable on such a standby.
    fn wait_imported(&self, source: &Self, last: u64, compacted: u64) {
        let mut wanted = source.state(last);
        wanted[usize::try_from(compacted).expect("small")] = source.keys(compacted - 1);
        self.wait_state(&wanted, last);
    }

    fn wait_state(&self, wanted: &[Value], last: u64) {
        self.wait_for(last);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let found = self.state(last);
            if found == wanted {
                return;
            }
            let difference = found.iter().zip(wanted).enumerate().find(|(_, (a, b))| a != b);
            assert!(Instant::now() < deadline, "the standby differs: {difference:?}");
        }
    }

    fn wait_for(&self, revision: u64) {
        wait_until(&format!("{} has revision {revision}", self.port), || {
            let one = json!({ "key": "a", "serializable": true });
            revision_in(&self.ask("kv/range", &one)) >= Some(revision)
        });
    }
}

fn revision_in(answer: &Value) -> Option<u64> {
    answer["header"]["revision"].as_str()?.parse().ok()
}

fn metric(port: u16, name: &str) -> Option<f64> {
    let page = http::get(port, "/metrics").body;
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[test]
fn a_standby_equals_its_source_through_new_leaders_restarts_and_compactions() {
    let mut pair = Pair::new(3, 3);
    let (sources, standbys) = (pair.source.clone(), pair.standby.clone());
    let callers: Vec<Caller> = pair.http.iter().copied().map(Caller::at).collect();
    let source = &callers[pair.cluster.leader_among(&sources)];
    source.change(1);
    source.done("kv/compaction", &json!({ "revision": 3 }));
    let last = source.change(2);
    pair.start_all();
    callers[3].wait_imported(source, last, 3);

    // Neither leases without keys nor compactions produce watch events, but both must be
    // replicated.
    source.done("lease/grant", &json!({ "ID": 99, "TTL": 999 }));
    source.done("kv/compaction", &json!({ "revision": 5 }));
    let last = source.done("lease/revoke", &json!({ "ID": 1 }));
    callers[4].wait_equal(source, last);

    let source = &callers[pair.kill_leader(&sources)];
    source.change(3);
    let standby = &callers[pair.kill_leader(&standbys)];
    standby.wait_equal(source, source.change(4));

    pair.cluster.kill_all();
    pair.start_all();
    let source = &callers[pair.cluster.leader_among(&sources)];
    callers[5].wait_equal(source, source.change(5));

    // While the standby is down, the source compacts revisions that the standby has not received.
    let running = &mut pair.cluster.servers[3..];
    running.iter_mut().for_each(Server::kill);
    let compacted = source.change(6);
    source.done("kv/compaction", &json!({ "revision": compacted }));
    source.done("lease/revoke", &json!({ "ID": 2 }));
    let last = source.change(7);
    pair.start_all();
    pair.wait_status("problem", "the source has compacted revision");
    pair.at_standby("standby cutover --source-lost").exits(1).says(["the source is not lost"]);
    pair.at_standby("standby reimport --yes").exits(0);
    callers[3].wait_imported(source, last, compacted);
    let last = source.change(8);
    callers[3..].iter().for_each(|standby| standby.wait_imported(source, last, compacted));
}

#[test]
fn a_standby_that_is_thousands_of_revisions_behind_needs_no_import() {
    let mut pair = Pair::new(1, 1);
    let [source, standby] = [0, 1].map(|at| Caller::at(pair.http[at]));
    pair.start_all();
    standby.wait_for(source.put("a"));
    pair.cluster.servers[1].kill();
    // The standby catches up in slices of 1,000 revisions. The second slice has far more bytes than
    // the first, so it is cut short.
    for (puts, bytes) in [(1200, 1), (16, 400_000), (1200, 1)] {
        let put = &json!({ "key": "a", "value": "v".repeat(bytes) });
        thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| (0..puts / 8).for_each(|_| _ = source.done("kv/put", put)));
            }
        });
    }
    pair.start_all();
    standby.wait_for(source.put("b"));
    assert_eq!(standby.keys(0)["kvs"], source.keys(0)["kvs"]);
    let log = pair.cluster.servers[1].process().seen().story();
    assert!(log.contains("follows") && !log.contains("downloading a snapshot"), "{log}");
}

#[test]
fn a_reader_does_not_throttle_the_import_of_a_standby() {
    let mut pair = Pair::new(1, 1);
    let [source, standby] = [0, 1].map(|at| Caller::at(pair.http[at]));
    let put = json!({ "key": "large", "value": "v".repeat(1_000_000) });
    (0..12).for_each(|_| _ = source.done("kv/put", &put));
    pair.start_all();
    // `wait_for` polls the standby continuously, so it acts as a client with a light load.
    standby.wait_for(source.put("a"));
    assert_eq!(metric(standby.port, "raft_client_requests_delayed_total"), Some(0.0));
}

#[test]
fn a_standby_copies_users_and_a_revision_larger_than_an_entry_and_changes_nothing_itself() {
    let mut pair = Pair::new(1, 1);
    require_logins(pair.http[0]);
    let password = pair.cluster.test_dir.join("password");
    fs::write(&password, "pw\n").expect("written");
    let login = format!("--source-user root --source-password-file {}", password.display());
    pair.cluster.servers[1].add_arguments(&login.split(' ').collect::<Vec<_>>());
    let source = Caller::as_user(pair.http[0], "root");
    let last = source.change(1);
    pair.start_all();
    pair.wait_status("phase", "following");
    let standby = Caller::as_user(pair.http[1], "root");
    standby.wait_equal(&source, last);

    for (path, request) in [
        ("kv/put", json!({ "key": "a" })),
        ("kv/deleterange", json!({ "key": "u" })),
        ("kv/txn", json!({ "success": [{ "request_put": { "key": "a" } }] })),
        ("kv/compaction", json!({ "revision": 3 })),
        ("kv/range", json!({ "key": "u" })),
        ("lease/grant", json!({ "TTL": 60 })),
        ("lease/revoke", json!({ "ID": 1 })),
        ("auth/role/add", json!({ "name": "own" })),
        ("maintenance/alarm", json!({ "action": "ACTIVATE", "alarm": "NOSPACE" })),
    ] {
        let answer = standby.ask(path, &request).to_string();
        assert!(answer.contains("this cluster is a read-only standby"), "{path}: {answer}");
    }
    // A streaming call reports its error as an object. Code 9 is `FailedPrecondition`.
    assert_eq!(standby.ask("lease/keepalive", &json!({ "ID": 1 }))["error"]["code"], 9);
    for line in ["put a b", "log append beer", "standby fence"] {
        pair.at_standby(line).exits(1).says(["this cluster is a", "standby"]);
    }
    assert_eq!(pair.at_standby("get u").exits(0).out, "1\n");
    assert_eq!(http::get(standby.port, "/readyz").status, 503);
    assert_eq!(standby.state(last), source.state(last));

    // The revision that deletes these keys has a size of 17 MiB.
    for number in 0..12 {
        let key = format!("~{number}{}", "k".repeat(1450 * 1024));
        let put = source.ask("kv/put", &json!({ "key": key }));
        assert_eq!(put["error"], Value::Null);
    }
    let last = source.done("kv/deleterange", &json!({ "key": "~", "range_end": "~~" }));
    standby.wait_for(last);
    for (revision, count) in [(last - 1, json!("12")), (last, Value::Null)] {
        let mut range = json!({ "key": "~", "range_end": "~~", "revision": revision });
        (range["count_only"], range["serializable"]) = (true.into(), true.into());
        let answer = standby.ask("kv/range", &range);
        assert_eq!((revision_in(&answer), &answer["count"]), (Some(last), &count));
    }
    assert_eq!(pair.wait_status("phase", "following")["revision"], last);

    source.done("auth/user/add", &json!({ "name": "bob", "password": "pw" }));
    source.done("auth/user/grant", &json!({ "user": "bob", "role": "app" }));
    source.done("auth/user/delete", &json!({ "name": "alice" }));
    pair.cutover("--dry-run").exits(4).says(["cannot use the source"]);
    pair.cutover(&format!("--dry-run {login}")).exits(0);
    for list in ["auth user list -o json", "auth role list -o json"] {
        assert_eq!(pair.at_standby(list).exits(0).out, pair.at_source(list).exits(0).out);
    }
    log_in(standby.port, "bob");
}

#[test]
fn no_lease_ends_at_a_fenced_source_or_at_its_standby() {
    let mut pair = Pair::new(1, 1);
    let (_clock, clock) = start_raft(&pair.cluster.test_dir);
    let [source, standby] = [0, 1].map(|at| Caller::at(pair.http[at]));
    source.done("lease/grant", &json!({ "ID": 7, "TTL": TTL.as_secs() }));
    let last = source.done("kv/put", &json!({ "key": "lock", "lease": 7 }));
    let fenced = pair.at_source("standby fence").exits(0).out;
    assert_eq!(fenced, "the cluster is fenced at revision 2\n");
    pair.start_all();
    standby.wait_equal(&source, last);

    // Use a longer lease in a third cluster as a clock. When it expires, the TTL of the first lease
    // has passed.
    Caller::at(clock).done("lease/grant", &json!({ "ID": 7, "TTL": TTL.as_secs() + 1 }));
    Caller::at(clock).done("kv/put", &json!({ "key": "clock", "lease": 7 }));
    assert_eq!(source.put_error(), FENCED);
    assert_eq!(source.ask("lease/revoke", &json!({ "ID": 7 }))["error"], FENCED);
    pair.at_source("status").exits(3).says(["the cluster is fenced"]);
    assert_eq!(health(source.port, ""), (503, "ALARM CORRUPT".into()));
    pair.cutover("")
        .exits(1)
        .says(["a CORRUPT alarm for member ID 1, which this standby did not set"]);
    assert!(pair.cutover("--abort").exits(0).out.contains("was not fenced by this standby"));
    let watch = open(clock, "watch", r#"{"create_request":{"key":"clock","start_revision":2}}"#);
    assert!(watch.lines().any(|line| line.expect("a line").contains("DELETE")));
    assert_eq!([&source, &standby].map(|at| at.keys(0)["count"].take()), ["1", "1"]);

    pair.at_source("standby fence --lift").exits(0);
    standby.wait_for(last + 1);
    standby.wait_equal(&source, last + 1);
    assert_eq!(standby.keys(0)["count"], Value::Null);
    assert_eq!(source.put("free"), last + 2);
}

#[test]
fn a_cutover_under_load_keeps_the_address_and_every_acknowledged_write() {
    let mut pair = Pair::new(1, 3);
    let client = Caller::at(pair.http[0]);
    let last = client.change(1);
    pair.start_all();
    let plan: Value = pair.cutover("--dry-run -o json").exits(0).out.parse().expect("JSON");
    assert_eq!(["revision", "keys", "leases"].map(|field| &plan[field]), [last, 3, 1]);
    assert_eq!(plan["addresses"].as_array().map(Vec::len), Some(2));
    for &port in &pair.http[1..] {
        wait_until("each member is a standby", || metric(port, "raft_standby") == Some(1.0));
    }
    assert!(pair.at_standby("status").out.contains("standby: following at revision 5"));

    let (command, last) = thread::scope(|scope| {
        let write = |number| client.ask("kv/put", &json!({ "key": format!("w/{}", number % 9) }));
        let writer = scope.spawn(move || {
            let (mut refusal, mut last) = (Value::Null, last);
            wait_until("a write is refused", || {
                refusal = write(last);
                revision_in(&refusal).map(|revision| last = revision).is_none()
            });
            assert_eq!(refusal["error"], FENCED);
            last
        });
        (pair.begin_cutover(), writer.join().expect("the writer ends"))
    });
    let wanted = (client.keys(0), client.state(5));
    pair.cluster.servers[0].kill();
    let ended = Ended::new("cutover".into(), &command.wait_end()).exits(0);
    assert!(ended.out.starts_with(&format!("promoted at revision {last},")), "{ended:?}");
    wait_until("the standby has the address", || accepts(client.port));
    assert_eq!((client.keys(0), client.state(5)), wanted);
    assert_eq!(client.put("next"), last + 1);
    let renewed = client.ask("lease/keepalive", &json!({ "ID": 1 }));
    assert_eq!(renewed["result"]["TTL"], "1001");
    wait_until("the server is ready", || http::get(client.port, "/readyz").status == 200);
    assert_eq!(metric(client.port, "raft_standby"), Some(0.0));

    assert_eq!(pair.cutover("").exits(0).out, "this cluster has already been promoted\n");
    pair.cutover("--abort").exits(1).says(["this cluster has already been promoted"]);
    // After a restart with the same arguments, the server serves the source's address again.
    pair.cluster.servers[1].kill();
    pair.cluster.servers[1].start(&pair.cluster.test_dir).wait_err("this server now serves");
    pair.cluster.leader_among(&pair.standby);
    assert_eq!(client.put("next"), last + 2);
    let status = pair.at_standby("status -o json").out.parse::<Value>().expect("JSON");
    assert_eq!(status.get("standby"), None);
}

#[test]
fn an_interrupted_cutover_is_aborted_or_goes_on_and_waits_for_each_old_address() {
    let mut pair = Pair::new(1, 1);
    let [client, standby] = [0, 1].map(|at| Caller::at(pair.http[at]));
    pair.start_all();
    pair.begin_cutover().kill();
    assert_eq!(client.put_error(), FENCED);
    pair.wait_status("phase", "stopping");
    pair.at_standby("status").exits(3).says(["the source may be fenced"]);
    pair.cutover("--dry-run").exits(1).says(["phase stopping"]);
    assert!(pair.cutover("--abort").exits(0).out.contains("the source accepts writes again"));
    standby.wait_equal(&client, client.change(1));

    // The fence blocks writes to keys, but not changes to users and roles. Such a change must abort
    // the cutover.
    let command = pair.begin_cutover();
    client.done("auth/role/add", &json!({ "name": "late" }));
    Ended::new("cutover".into(), &command.wait_end()).exits(1).says(["aborted"]);
    client.put("again");

    // If the cutover is aborted after the source has stopped, the standby releases the source's
    // address.
    pair.begin_cutover().kill();
    pair.cluster.servers[0].kill();
    wait_until("the standby has the address", || accepts(client.port));
    pair.cutover("--abort").exits(4).says(["the abort is committed"]);
    wait_until("the address is free", || !accepts(client.port));
    pair.start_all();
    pair.cluster.leader_among(&pair.source);
    assert_eq!(client.put_error(), FENCED);
    pair.cutover("--abort").exits(0);
    let last = client.change(2);

    // If the stop command fails, the source stays fenced. Afterwards, another process occupies the
    // source's peer address.
    pair.cutover("--stop false").exits(1).says(["to stop the source failed"]);
    assert_eq!(client.put_error(), FENCED);
    pair.cluster.servers[0].kill();
    let listener = TcpListener::bind(("127.0.0.1", pair.source[0])).expect("a free port");
    let command = pair.begin_cutover();
    for _ in 0..10 {
        assert!(readable(&listener, TIMEOUT), "the command does not try the address again");
        listener.accept().expect("a connection");
    }
    assert!(standby.put_error().to_string().contains("this cluster is a read-only standby"));
    drop(listener);
    assert_eq!(command.wait_end().code(), Some(0));
    wait_until("the standby has the address", || accepts(client.port));
    assert_eq!(client.put("next"), last + 1);
    assert!(pair.at_standby("auth role list").exits(0).out.contains("late"));
}

#[test]
fn a_cutover_is_aborted_if_the_source_gets_a_new_member() {
    let mut pair = Pair::new(1, 1);
    pair.start_all();
    pair.begin_cutover().kill();
    let learner = json!({ "peerURLs": [urls(&free_ports::<1>())], "isLearner": true });
    let added = Caller::at(pair.http[0]).ask("cluster/member/add", &learner);
    assert_eq!(added["error"], Value::Null);
    pair.wait_status("phase", "following");
}

#[test]
fn a_cutover_is_aborted_if_the_source_comes_back_as_another_cluster() {
    let mut pair = Pair::new(1, 1);
    let source = Caller::at(pair.http[0]);
    // This standby does not take over the source's address, so the source can return to it.
    let [port, http] = free_ports();
    let mut server = Server::new(&pair.cluster.test_dir, &address_list(&[port]), port);
    server.add_arguments(&["--http", &address_list(&[http]), "--source", &urls(&[source.port])]);
    (pair.cluster.servers[1], pair.http[1], pair.standby[0]) = (server, http, port);
    pair.start_all();
    pair.begin_cutover().kill();

    pair.cluster.servers[0].kill();
    fs::remove_dir_all(pair.cluster.servers[0].dir()).expect("removed");
    pair.start_all();
    pair.cluster.leader_among(&pair.source);
    source.put("unfenced");
    let status = pair.wait_status("problem", "but this standby is a copy of");
    assert_eq!(status["phase"], "following");
    pair.cluster.servers[0].kill();
    pair.cutover("").exits(4);
}

#[test]
fn a_source_that_has_lost_its_data_is_not_followed_and_the_standby_is_promoted_alone() {
    let mut pair = Pair::new(1, 1);
    let [source, standby] = [0, 1].map(|at| Caller::at(pair.http[at]));
    let (dir, old) = (pair.cluster.servers[0].dir().to_owned(), pair.cluster.test_dir.join("old"));
    pair.cluster.servers[0].kill();
    let copy = shell(&format!("cp -a '{}' '{}'", dir.display(), old.display()));
    run(&pair.cluster.test_dir, copy).exits(0);
    pair.start_all();
    pair.cluster.leader_among(&pair.source);
    let last = source.change(1);
    standby.wait_equal(&source, last);
    let kept = standby.state(last);
    pair.cutover("--source-lost").exits(1).says(["the source is not lost"]);

    pair.cluster.servers[0].kill();
    fs::remove_dir_all(&dir).expect("removed");
    pair.wait_status("problem", "cannot use the source");
    pair.start_all();
    pair.cluster.leader_among(&pair.source);
    (2..4).for_each(|lease| _ = source.change(lease));
    let lag_ms = pair.wait_status("problem", "but this standby is a copy of")["lag_ms"].as_f64();
    assert!(metric(standby.port, "raft_standby_lag_seconds") >= lag_ms.map(|ms| ms / 1000.0));
    assert_eq!(metric(standby.port, "raft_standby_lag_revisions"), Some(0.0));
    pair.cutover("").exits(10).says(["but this standby is a copy of"]);
    source.put("not fenced");

    // An old copy of the source has the right cluster ID, but an earlier revision.
    pair.cluster.servers[0].kill();
    fs::remove_dir_all(&dir).and_then(|()| fs::rename(&old, &dir)).expect("replaced");
    pair.start_all();
    pair.wait_status("problem", "the source went back from revision 5 to 1");
    (2..4).for_each(|lease| _ = source.change(lease));
    pair.cutover("").exits(7).says(["the standby has stopped following"]);
    pair.cluster.servers[0].kill();

    let plan = pair.at_standby("standby cutover --source-lost --dry-run").exits(0).out;
    assert!(plan.contains("all changes after revision 5"), "{plan}");
    assert_eq!(standby.state(last), kept);
    pair.at_standby("standby cutover --source-lost").exits(0);
    assert_eq!(standby.keys(0)["kvs"], kept[0]["kvs"]);
    assert_eq!(standby.keys(last)["error"], COMPACTED);
    assert!(standby.put("next") > 1_000_000_000);
}

#[test]
fn a_new_import_can_lower_the_revision_and_ends_the_watches() {
    let mut pair = Pair::new(1, 1);
    let [source, standby] = [0, 1].map(|at| Caller::at(pair.http[at]));
    let last = source.change(1);
    pair.start_all();
    standby.wait_equal(&source, last);
    let kept = standby.state(last);
    pair.at_standby("standby reimport --yes").exits(1).says(["needs no import"]);
    pair.at_source("standby reimport --yes").exits(1).says(["is not a standby"]);
    assert_eq!(metric(standby.port, "raft_standby_problem"), Some(0.0));
    let watch = || {
        let mut lines = open(standby.port, "watch", r#"{"create_request":{"key":"new"}}"#)
            .lines()
            .map(|line| line.expect("a line"));
        assert!(lines.any(|line| line.contains("created")));
        lines
    };
    let mut old_watch = watch();

    // The permission to reimport is valid for one attempt only. It must not apply to a source that
    // appears later.
    pair.cluster.servers[0].kill();
    pair.wait_status("problem", "cannot use the source");
    pair.at_standby("standby reimport --yes").exits(1).says(["has kept its old copy"]);
    fs::remove_dir_all(pair.cluster.servers[0].dir()).expect("removed");
    pair.start_all();
    pair.wait_status("problem", "but this standby is a copy of");
    assert_eq!(metric(standby.port, "raft_standby_problem"), Some(1.0));
    pair.at_standby("standby reimport").exits(2).says(["up to revision 5", "may be the only copy"]);
    assert_eq!(standby.state(last), kept);

    let out = pair.at_standby("standby reimport --yes").exits(0).out;
    assert_eq!(out, "imported the source at revision 1, replacing revision 5\n");
    assert!(old_watch.any(|line| line.contains("compact_revision")));
    let mut new_watch = watch();
    standby.wait_equal(&source, source.put("new"));
    assert!(new_watch.any(|line| line.contains("events")));
    pair.cutover("--dry-run").exits(0);
}

#[test]
fn a_backup_has_one_state_for_each_revision() {
    let mut pair = Pair::new(1, 1);
    let [source, standby] = [0, 1].map(|at| Caller::at(pair.http[at]));
    let target = pair.cluster.test_dir.join("target").display().to_string();
    pair.cluster.servers[1].add_arguments(&["--backup", &target]);
    pair.start_all();
    let verify = |pair: &Pair, revision: u64| {
        let line = format!("backup verify {target} --allow-empty --to-revision {revision}");
        run(&pair.cluster.test_dir, raft(line.split_whitespace()))
    };
    let wait_keys = |pair: &Pair, revision: u64, keys: &str| {
        wait_until(keys, || verify(pair, revision).out.contains(keys));
    };
    standby.wait_for(1);
    wait_keys(&pair, 1, "0 keys");
    let last = ["a", "b", "c"].map(|key| source.put(key))[2];
    wait_keys(&pair, last, "3 keys");

    // After a reimport, the same revision has other keys.
    pair.cluster.servers[0].kill();
    fs::remove_dir_all(pair.cluster.servers[0].dir()).expect("removed");
    pair.start_all();
    pair.wait_status("problem", "but this standby is a copy of");
    pair.at_standby("standby reimport --yes").exits(0);
    wait_until("the first backup is superseded", || {
        verify(&pair, 1).err.contains("using the current backup")
    });
    assert_eq!(["new"; 3].map(|key| source.put(key))[2], last);
    wait_keys(&pair, last, "1 key;");

    // A forced promotion skips revisions.
    pair.cluster.servers[0].kill();
    pair.cutover("--source-lost").exits(0);
    wait_keys(&pair, standby.put("later"), "2 keys");
    verify(&pair, last + 1).exits(1).says(["has no revision 5", "--backup-id"]);
}

#[test]
fn a_new_standby_restores_only_the_backup_of_a_standby() {
    let mut pair = Pair::new(1, 1);
    let [source, standby] = [0, 1].map(|at| Caller::at(pair.http[at]));
    let target = pair.cluster.test_dir.join("target").display().to_string();
    pair.cluster.servers[1].add_arguments(&["--backup", &target, "--if-backup-exists", "restore"]);
    let lose_volume_after = |pair: &mut Pair, revision: u64| {
        let line = format!("backup verify {target} --to-revision {revision}");
        wait_until("the backup has the revision", || {
            run(&pair.cluster.test_dir, raft(line.split_whitespace())).out.contains("restored")
        });
        pair.cluster.servers[1].kill();
        fs::remove_dir_all(pair.cluster.servers[1].dir()).expect("removed");
        pair.cluster.servers[1].start(&pair.cluster.test_dir);
    };
    let last = source.put("a");
    pair.start_all();
    lose_volume_after(&mut pair, last);
    pair.cluster.servers[1].process().wait_err("restored backup");
    standby.wait_for(source.put("b"));

    pair.cluster.servers[0].kill();
    pair.cutover("--source-lost").exits(0);
    let promoted = standby.put("c");
    lose_volume_after(&mut pair, promoted);
    let advice = pair.cluster.servers[1].process().wait_err("instead of following --source");
    assert!(advice.contains("start-empty:"), "{advice}");
}

#[test]
fn a_snapshot_of_a_standby_has_the_ttls_of_new_leases() {
    let mut pair = Pair::new(1, 1);
    let [source, standby] = [0, 1].map(|at| Caller::at(pair.http[at]));
    pair.start_all();
    standby.wait_for(1);
    source.ask("lease/grant", &json!({ "ID": 7, "TTL": 86_400 }));
    standby.wait_for(source.done("kv/put", &json!({ "key": "beer", "lease": 7 })));

    let dir = &pair.cluster.test_dir;
    let file = dir.join("saved.db");
    let url = urls(&[standby.port]);
    let line = format!("backup export {} --endpoints {url}", file.display());
    run(dir, raft(line.split_whitespace())).exits(0);
    // The lease as etcd stores it: field 1 is the ID, and field 2 is the TTL as a varint.
    let lease = [0x08, 7, 0x10, 0x80, 0xa3, 0x05];
    assert!(fs::read(file).expect("a snapshot").windows(lease.len()).any(|it| it == lease));
}

#[test]
fn backups_of_a_standby_say_what_they_are() {
    let mut pair = Pair::new(1, 1);
    let [source, standby] = [0, 1].map(|at| Caller::at(pair.http[at]));
    let last = source.put("a");
    pair.cluster.servers[0].kill();
    pair.cluster.servers[1].start(&pair.cluster.test_dir);
    pair.wait_status("phase", "importing");
    assert_ne!(standby.ask("maintenance/snapshot", &json!({}))["error"], Value::Null);
    let offline = |pair: &Pair, line: &str| {
        let mut command = raft(line.split_whitespace());
        command.current_dir(pair.cluster.test_dir.path());
        run(&pair.cluster.test_dir, command).exits(0)
    };
    let dir = pair.cluster.servers[1].dir().display().to_string();
    pair.at_standby("backup snapshot").exits(0);
    assert!(
        offline(&pair, &format!("backup inspect {dir} -o plain"))
            .out
            .contains("standby\timporting")
    );

    pair.start_all();
    standby.wait_for(last);
    pair.at_standby("auth role set own")
        .exits(0)
        .says(["will be overwritten with the source's users"]);
    pair.begin_cutover().kill();
    pair.at_standby("backup snapshot").exits(0);
    offline(&pair, &format!("backup save {dir} saved"));
    let restore = "backup restore saved --listen :1 --data-dir";
    offline(&pair, &format!("{restore} same --keep-revisions"))
        .says(["remains a standby at revision 2"]);
    assert!(offline(&pair, "backup inspect same -o plain").out.contains("standby\tfollowing"));
    offline(&pair, &format!("{restore} older --to-revision 1"))
        .says(["the data came from a standby"]);
}

#[test]
fn a_standby_says_that_it_is_ready_only_after_its_promotion() {
    let mut pair = Pair::new(1, 0);
    let [client, peer] = free_ports();
    let (test_dir, client_url, peer_url) = (&pair.cluster.test_dir, urls(&[client]), urls(&[peer]));
    let flags = format!(
        "--listen-client-urls {client_url} --advertise-client-urls {client_url} \
         --listen-peer-urls {peer_url} --initial-advertise-peer-urls {peer_url}"
    );
    let secret = test_dir.join("secret");
    raftwright::Secret::create_file(&secret).expect("a secret");
    let mut command = as_etcd::command(test_dir, &flags);
    command.env("RAFT_SOURCE", urls(&pair.http)).env("RAFT_SECRET_FILE", &secret);
    let standby = Process::spawn(command, "etcd", &test_dir.record("etcd"));
    standby.wait_err("listening at");

    let mut command = Pair::command(&[peer], &pair.cutover_line("-o plain"));
    command.env("RAFT_SECRET_FILE", &secret);
    let cutover = Process::spawn(command, "cutover", &test_dir.record("cutover"));
    cutover.wait_err("now disable and kill all members of the source");
    assert!(!standby.seen().err.concat().contains(READY));
    pair.cluster.servers[0].kill();
    standby.wait_err(READY);
    Caller::at(client).put("beer");
}

#[test]
fn wrong_settings_are_refused() {
    let test_dir = TestDir::new();
    let (plain, https) = ("--source http://127.0.0.1:1", "--source https://127.0.0.1:1");
    fs::write(test_dir.join("empty"), "").expect("written");
    let refuses = |line: &str, code, text| {
        let mut command = raft(line.split_whitespace());
        command.current_dir(test_dir.path());
        run(&test_dir, command).exits(code).says([text]).shows_nothing();
    };
    for (options, text) in [
        ("--source ftp://a:1", "is not a client URL"),
        (https, "--source-ca"),
        (&format!("{https} --source-ca empty"), "no certificate"),
        (&format!("{plain} --source-ca empty"), "does not use https"),
        (&format!("{https} --source-cert empty"), "--source-key"),
        (&format!("{plain} --source-user root"), "--source-password-file"),
        (&format!("{plain} --source-user root --source-password-file gone"), "gone"),
    ] {
        refuses(&format!("standby cutover {options}"), 2, text);
        refuses(&format!("server --data-dir data --listen :1 {options}"), 2, text);
    }
    assert!(!test_dir.join("data").exists());
    refuses("standby cutover", 2, "needs the URLs of the source");
    refuses("standby cutover --abort --source-lost", 2, "--abort");

    // A cluster with data never becomes a standby.
    let (mut server, http) = start_raft(&test_dir);
    Caller::at(http).put("own");
    server.kill();
    server.add_arguments(&["--source", "http://127.0.0.1:1"]);
    server.start(&test_dir).wait_err("--source is ignored");
    refuses(
        &format!("standby cutover {plain} --endpoints {}", server.address()),
        1,
        "is not a standby",
    );
    assert_eq!(Caller::at(http).put("own"), 3);
}
