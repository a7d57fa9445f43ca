//! Tests that nobody gets access by being near: as a web page in a visitor's browser, behind a local
//! proxy, or on the network of an `http` peer URL.

use std::fs;

use raftwright_protocol::hello::{PeerIdentity, Role};
use raftwright_protocol::{Index, NodeId};
use raftwright_testkit::e2e::as_etcd::{READY, command, start};
use raftwright_testkit::e2e::etcd::{ask, start_raft};
use raftwright_testkit::e2e::logins::{self, log_in, require_logins};
use raftwright_testkit::e2e::{Process, TestDir, Wire, free_ports, http, raft, run};

use crate::etcd_flags::urls;

const PUT: &str = r#"{"key":"YQ=="}"#;

#[test]
fn a_browser_needs_one_of_the_servers_own_host_names_on_every_address() {
    let (test_dir, [peer, client]) = (TestDir::new(), free_ports());
    let flags = format!(
        "--listen-peer-urls=http://localhost:{peer} --listen-client-urls=http://0.0.0.0:{client} \
         --advertise-client-urls=http://store.example:{client}"
    );
    let _server = start(&test_dir, &flags);
    for (host, status) in [("localhost", 200), ("store.example", 200), ("evil.example", 403)] {
        let headers = format!("HTTP/1.1\r\nHost: {host}:{client}\r\n");
        let script = format!("POST /v3/kv/put {headers}Origin: http://{host}:{client}\r\n");
        assert_eq!(http::send(client, &script, PUT).status, status, "{host}");
        // A browser sends no origin when a page reads from its own site.
        assert_eq!(http::send(client, &format!("GET /v1/members {headers}"), "").status, status);
        // Other clients may use any name, such as that of a load balancer.
        assert_eq!(http::send(client, &format!("POST /v3/kv/put {headers}"), PUT).status, 200);
    }
}

#[test]
fn a_forwarded_request_is_not_trusted_as_the_local_user() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    let put = |more: &str| http::send(port, &format!("POST /v3/kv/put HTTP/1.1\r\n{more}"), PUT);
    assert_eq!(put("").status, 200);
    for mark in
        ["Forwarded: for=a", "X-Forwarded-For: 192.0.2.1", "X-Real-IP: 192.0.2.1", "Via: 1.1 a"]
    {
        assert_eq!(put(&format!("{mark}\r\n")).status, 403, "{mark}");
        let page = format!("GET /v1/members HTTP/1.1\r\n{mark}\r\n");
        assert_eq!(http::send(port, &page, "").status, 403, "{mark}");
    }
    let token = require_logins(port, "app/");
    assert_eq!(put(&format!("Via: 1.1 a\r\nAuthorization: {token}\r\n")).status, 200);
}

/// Two servers with etcd's flags, `http` peer URLs and no secret.
struct Pair {
    test_dir: TestDir,
    peers: [u16; 2],
    clients: [u16; 2],
}

impl Pair {
    fn start(&self, more: &str) -> [Process; 2] {
        let [a, b] = self.peers.map(|port| format!("http://localhost:{port}"));
        let servers = [(0, &a), (1, &b)].map(|(at, own)| {
            let flags = format!(
                "--name m{at} {} --initial-advertise-peer-urls={own} --initial-cluster=m0={a},m1={b} {more}",
                urls(self.peers[at], self.clients[at])
            );
            Process::spawn(command(&self.test_dir, &flags), "etcd", &self.test_dir.record("etcd"))
        });
        servers.iter().for_each(|server| drop(server.wait_err(READY)));
        servers
    }

    fn run(&self, line: &str) {
        let mut command = raft(line.split(' '));
        command.current_dir(self.test_dir.path());
        run(&self.test_dir, command).exits(0);
    }

    fn save(&self) {
        self.run(&format!("backup export --endpoints http://127.0.0.1:{} saved", self.clients[0]));
    }

    fn restore(&self) {
        let [a, b] = self.peers.map(|port| format!("localhost:{port}"));
        for (dir, own) in [("m0.etcd", &a), ("m1.etcd", &b)] {
            fs::remove_dir_all(self.test_dir.join(dir)).expect("removed");
            self.run(&format!(
                "backup restore saved --data-dir {dir} --listen {own} --cluster {a},{b} --token new"
            ));
        }
    }

    fn identity(&self, at: usize) -> PeerIdentity {
        let client = Wire::dial_as(self.peers[at], Role::Client, PeerIdentity::default());
        client.expect("an answer").1.from
    }

    /// Checks that the first server accepts neither an unknown member nor an impostor of the second.
    fn check_strangers(&self, first: &Process) {
        raftwright_testkit::e2e::leases::wait_until("the first server knows the keyring", || {
            self.identity(0).badge.is_some()
                && Wire::dial_as(self.peers[0], Role::Snapshot, self.identity(1)).is_none()
        });
        first.wait_err("did not prove that it holds the private key");
        let (id, recorded_at) = (Some(NodeId(1 << 40)), Index(1 << 40));
        let stranger = PeerIdentity { id, incarnation: 7, recorded_at, ..self.identity(1) };
        assert!(Wire::dial_as(self.peers[0], Role::Peer, stranger).is_none());
        first.wait_err("did not prove that it belongs to the cluster");
        assert!(ask(self.clients[1], "kv/put", r#"{"key":"a"}"#)["header"].is_object());
    }
}

#[test]
fn a_stranger_is_no_member_without_a_secret_either() {
    let pair = Pair { test_dir: TestDir::new(), peers: free_ports(), clients: free_ports() };
    let servers = pair.start("");
    pair.check_strangers(&servers[0]);
    pair.save();
    drop(servers);

    pair.restore();
    // The keys that the restored members get must outlast a restart.
    for _ in 0..2 {
        pair.check_strangers(&pair.start("")[0]);
    }
}

#[test]
fn a_jwt_does_not_outlive_a_restore_that_changed_its_user() {
    let pair = Pair { test_dir: TestDir::new(), peers: free_ports(), clients: free_ports() };
    fs::write(pair.test_dir.join("key"), "a secret for signing").expect("written");
    let flags = "--auth-token=jwt,sign-method=HS256,priv-key=key,ttl=1h --bcrypt-cost=4";
    let (servers, port) = (pair.start(flags), pair.clients[0]);
    let root = require_logins(port, "app/");
    pair.run(&format!("backup export --endpoints http://127.0.0.1:{port} --user root:pw saved"));
    logins::ask(port, &root, "auth/user/changepw", r#"{"name":"alice","password":"pw"}"#);
    let token = log_in(port, "alice");
    let can_read = |token: &str| {
        logins::ask(port, token, "kv/range", r#"{"key":"app/a"}"#)["header"].is_object()
    };
    assert!(can_read(&token));
    drop(servers);

    pair.restore();
    let _servers = pair.start(flags);
    assert!(can_read(&log_in(port, "alice")) && !can_read(&token));
}
