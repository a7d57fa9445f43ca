//! Tests that an unauthenticated client gets no data from any HTTP route, in any state of a
//! member's lifecycle, with any kind of access control.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use raftwright_testkit::e2e::corruption::Block;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::logins::{ask, log_in, require_logins};
use raftwright_testkit::e2e::peers::Peer;
use raftwright_testkit::e2e::{
    Ca, Cluster, Process, TIMEOUT, TestDir, clean, http, raft, remove, require, run, shell,
};

/// The source files that define the routes. The test reads them so that new routes are covered
/// automatically.
const METHODS: &str = include_str!("../../../etcd-api/src/method.rs");
const PAGES: [&str; 3] = [
    include_str!("../../../server/src/http/access.rs"),
    include_str!("../../../server/src/http/routes.rs"),
    include_str!("../../../cli/src/commands/server/api.rs"),
];

/// The routes that `SECURITY.md` lists as public.
const PUBLIC: &str = "/ /all.js /all.css /icon.svg /version /metrics /health /livez /readyz /v3/auth/status \
                      /v3/cluster/member/list /v3/maintenance/status";

/// Strings that must not leak: a key, the same key in base64, and a user name.
const SECRETS: [&str; 3] = ["s3cret", "czNjcmV0", "alice"];

fn routes() -> BTreeSet<String> {
    let lists = METHODS.lines().filter_map(|line| line.split_once("[\"")?.1.strip_suffix("\"]"));
    let calls = lists.flat_map(|list| list.split("\", \""));
    let pages = PAGES.iter().flat_map(|file| file.split('"')).filter(|it| it.starts_with("/v1/"));
    let others = pages.chain(PUBLIC.split(' ')).map(String::from);
    let all = BTreeSet::from_iter(calls.map(|call| format!("/v3/{call}")).chain(others));
    assert!(all.len() >= 67, "{all:?}");
    all
}

/// A cluster of three members. The last member has the access control under test.
struct Life {
    test_dir: TestDir,
    peers: [Peer; 3],
    /// The `raft server` options that configure the access control. If empty, the member uses
    /// etcd's flags.
    gate: &'static str,
}

impl Life {
    /// Starts the server at `place`.
    fn start(&self, place: usize, state: &str) -> Process {
        let own = self.peers[place].address();
        let port = self.peers[place].http;
        let list = |of: fn(&Peer) -> String| Vec::from_iter(self.peers.iter().map(of)).join(",");
        let gate = if place == 2 { self.gate } else { "--http " };
        let line = match gate {
            "" => format!(
                "etcd --name m{port} --listen-peer-urls http://{own} --initial-advertise-peer-urls http://{own} \
                 --listen-client-urls http://0.0.0.0:{port} --advertise-client-urls http://127.0.0.1:{port} \
                 --initial-cluster-state {state} --initial-cluster {}",
                list(|peer| format!("m{}=http://{}", peer.http, peer.address()))
            ),
            _ => format!(
                "server --listen {own} --peer-plaintext --cluster-state {state} {gate}:{port} --cluster {}",
                list(|peer| peer.address())
            ),
        };
        let name = format!("member-{place}");
        let mut command = raft(line.split(' ').chain(["--data-dir", &name]));
        command.current_dir(self.test_dir.path()).env("RAFT_SECRET_FILE", "secret");
        let process = Process::spawn(command, &name, &self.test_dir.record(&name));
        process.wait_err("listening at");
        process
    }

    fn wipe(&self, server: &Process) {
        server.kill();
        fs::remove_dir_all(self.test_dir.join("member-2")).expect("removed");
    }

    fn wait_for_leader(&self) {
        wait_until("there is a leader", || http::get(self.peers[0].http, "/readyz").status == 200);
    }

    /// Waits until the last member's `raft status` output satisfies `is_reached`.
    fn wait_for_status(&self, is_reached: impl Fn(&str) -> bool) {
        wait_until("the member is in its next state", || {
            let mut command =
                raft(["status", "-o", "json", "--endpoints", &self.peers[2].address()]);
            command.env("RAFT_SECRET_FILE", self.test_dir.join("secret"));
            is_reached(&run(&self.test_dir, command).out)
        });
    }

    /// Sends a request to a healthy member. The request must succeed.
    fn call(&self, token: &str, path: &str, request: &Value) -> Value {
        let answer = ask(self.peers[0].http, token, path, &request.to_string());
        assert!(answer["error"].is_null(), "{path}: {answer}");
        answer
    }

    /// Requests these routes from the last member. Returns the status code and the response for
    /// each.
    fn request(&self, routes: &[String]) -> Vec<(u16, String)> {
        let scheme = if self.gate.contains("--cert") { "https" } else { "http" };
        let mut command = clean("curl");
        command.current_dir(self.test_dir.path());
        command.args(["-Z", "--parallel-immediate", "--parallel-max", "24"]);
        for (number, route) in routes.iter().enumerate() {
            let options =
                "-s --http1.1 -m 20 --cacert ca.pem --cert stranger.pem --key stranger.key -i -o";
            command.args((number > 0).then_some("--next")).args(options.split(' '));
            command.arg(format!("answer-{number}"));
            fs::write(self.test_dir.join(format!("answer-{number}")), "").expect("written");
            let body = match &**route {
                "/v3/kv/range" => r#"{"key":"czNjcmV0","serializable":true}"#,
                "/v3/watch" => r#"{"create_request":{"key":"czNjcmV0","start_revision":1}}"#,
                _ => "{}",
            };
            if route.starts_with("/v3/") || route == "/v1/log" {
                command.args(["-H", "content-type: application/octet-stream", "-d", body]);
            }
            command.arg(format!("{scheme}://127.0.0.1:{}{route}", self.peers[2].http));
        }
        run(&self.test_dir, command);
        let read = |number| {
            let answer = fs::read(self.test_dir.join(format!("answer-{number}"))).expect("a file");
            let answer = String::from_utf8_lossy(&answer).into_owned();
            (answer.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0), answer)
        };
        (0..routes.len()).map(read).collect()
    }

    fn wait_for_answer(&self, route: &str, text: &str) {
        wait_until(&format!("{route} says `{text}`"), || {
            self.request(&[route.into()])[0].1.contains(text)
        });
    }

    fn shows_nothing(&self, state: &str) {
        let routes = Vec::from_iter(routes());
        let mut wrong = Vec::new();
        for (route, (status, answer)) in routes.iter().zip(self.request(&routes)) {
            let has_no_cluster = self.gate == "--http "
                && route == "/v1/status"
                && answer.contains(r#""cluster":null"#);
            let is_public = PUBLIC.split(' ').any(|public| public == route) || has_no_cluster;
            // A streaming call may report its error as the first message.
            let is_rejected =
                status >= 400 && status != 404 || answer.contains("\r\n\r\n{\"error\":");
            // A removed server closes its connections, even while a long-running call is waiting.
            let is_rejected = is_rejected || state == "removed" && answer.is_empty();
            let tells = SECRETS.iter().any(|secret| answer.contains(secret));
            if tells || !(is_rejected || is_public && status == 200) {
                wrong.push(format!("{route}: {answer:.900}"));
            }
        }
        assert!(wrong.is_empty(), "{state}:\n{}", wrong.join("\n"));
    }
}

fn live_behind(gate: &'static str) {
    require(&["curl"]);
    let life = Life { test_dir: TestDir::new(), peers: [(); 3].map(|()| Peer::reserve()), gate };
    let ca = Ca::create(&life.test_dir);
    ca.issue("server", "IP:127.0.0.1", 9);
    ca.issue("stranger", "DNS:stranger", 9);
    raftwright::Secret::create_file(life.test_dir.join("secret")).expect("a secret");
    let start = |place, state| life.start(place, state);
    let healthy = life.peers[0].http;

    let server = start(2, "new");
    life.shows_nothing("before the cluster exists");
    let others = [0, 1].map(|place| start(place, "new"));
    life.wait_for_leader();
    let root = require_logins(healthy, "app/");
    life.call(&root, "kv/put", &json!({ "key": SECRETS[0] }));
    life.wait_for_answer("/v3/auth/status", r#""enabled":true"#);
    life.shows_nothing("a member");

    others.iter().for_each(|other| _ = other.kill());
    life.shows_nothing("without a majority");
    server.kill();
    let server = start(2, "new");
    life.shows_nothing("restarted without a leader");
    server.kill();
    Block::with(SECRETS[2], &life.test_dir.join("member-2")).flip();
    let server = start(2, "new");
    server.wait_err("until a leader repairs it");
    life.shows_nothing("corrupt");

    life.wipe(&server);
    let others = [0, 1].map(|place| start(place, "new"));
    life.wait_for_leader();
    let server = start(2, "new");
    if gate.is_empty() {
        server.wait_end();
    } else {
        life.shows_nothing("waiting to be replaced");
    }
    life.wipe(&server);

    let urls = json!([format!("http://{}", life.peers[2].address())]);
    let members = life.call(&root, "cluster/member/list", &json!({}))["members"].take();
    let old = members.as_array().into_iter().flatten().find(|member| member["peerURLs"] == urls);
    life.call(&root, "cluster/member/remove", &json!({ "ID": old.expect("a member")["ID"] }));
    life.wait_for_leader();
    let root = log_in(healthy, "root");
    let added =
        life.call(&root, "cluster/member/add", &json!({ "peerURLs": urls, "isLearner": true }));
    let server = start(2, "existing");
    life.shows_nothing("joining");
    life.wait_for_answer("/readyz/linearizable_read", "200 OK");
    life.shows_nothing("a learner");

    // Remove the member while authentication is disabled, so that it never learns that
    // authentication was enabled again.
    life.call(&root, "auth/disable", &json!({}));
    life.call("", "cluster/member/remove", &json!({ "ID": added["member"]["ID"] }));
    life.call("", "auth/enable", &json!({}));
    if gate.is_empty() {
        server.wait_end();
        assert!(TcpStream::connect(("127.0.0.1", life.peers[2].http)).is_err());
    } else {
        life.wait_for_status(|status| status.contains(r#""membership_state":"removed""#));
        life.shows_nothing("removed");
    }
    drop(others);
}

#[test]
fn with_the_flags_of_etcd_no_route_shows_anything_without_a_login() {
    live_behind("");
}

#[test]
fn on_loopback_no_route_shows_anything_without_a_login() {
    live_behind("--http ");
}

#[test]
fn with_insecure_no_route_shows_anything_without_a_login() {
    live_behind("--insecure --http 0.0.0.0");
}

#[test]
fn with_passwords_no_route_shows_anything_without_a_login() {
    live_behind("--cert server.pem --key server.key --http 0.0.0.0");
}

#[test]
fn with_client_certificates_no_route_shows_anything_to_a_certificate_without_a_user() {
    live_behind("--cert server.pem --key server.key --client-ca ca.pem --http 0.0.0.0");
}

/// Returns the lines of the console's event stream.
fn events(port: u16) -> impl Iterator<Item = String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a limit");
    write!(stream, "GET /v1/events HTTP/1.0\r\n\r\n").expect("sent");
    BufReader::new(stream).lines().map(|line| line.expect("a line"))
}

#[test]
fn a_partitioned_member_leaks_no_new_key_names_and_closes_its_event_stream_on_removal() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    // As in `raft dev`, a byte on standard input partitions the server from its peers, but not from
    // clients.
    let pipe = cluster.test_dir.join("faults");
    run(&cluster.test_dir, shell(&format!("mkfifo {}", pipe.display()))).exits(0);
    let mut faults = fs::File::options().read(true).write(true).open(&pipe).expect("a pipe");
    let last = &mut cluster.servers[2];
    let line = format!(
        "exec $RAFT server --until-stdin-closes --cluster {} --listen {} --http :{} --data-dir {} <{}",
        cluster.list,
        last.address(),
        ports[2],
        last.dir().display(),
        pipe.display()
    );
    last.start_as(shell(&line), &cluster.test_dir).wait_err("listening at");
    cluster.start_all();
    let is_ready = |place: usize| http::get(ports[place], "/readyz").status == 200;
    wait_until("it is a member", || is_ready(2));
    let mut lines = events(ports[2]);
    assert!(lines.any(|line| line.starts_with("data:")));

    faults.write_all(b"1").expect("written");
    wait_until("the others go on", || !is_ready(2) && is_ready(0));
    let root = require_logins(ports[0], "app/");
    ask(ports[0], &root, "kv/put", &json!({ "key": SECRETS[0] }).to_string());
    let head = format!("GET /v1/status HTTP/1.1\r\nHost: localhost\r\nAuthorization: {root}\r\n");
    let entry = format!("[{},", http::send(ports[0], &head, "").json()["applied_index"]);
    assert!(lines.any(|line| {
        assert!(!SECRETS.iter().any(|secret| line.contains(secret)), "{line}");
        line.contains(&entry)
    }));
    assert_eq!(http::get(ports[2], "/v1/top").status, 503);

    ask(ports[0], &root, "auth/disable", "{}");
    faults.write_all(b"0").expect("written");
    wait_until("it is back", || is_ready(2));
    let mut lines = events(ports[2]);
    assert!(lines.any(|line| line.starts_with("data:")));
    remove(&cluster.test_dir, cluster.port(2), cluster.port(0)).exits(0);
    wait_until("the events end", || lines.next().is_none());
}
