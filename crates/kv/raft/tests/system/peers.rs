//! Tests of members that use peer certificates, and of a real etcd that tries to peer with them.

use std::fs;

use serde_json::json;

use raftwright_testkit::e2e::as_etcd::{READY, command};
use raftwright_testkit::e2e::peers::Peer;
use raftwright_testkit::e2e::{Ca, Process, TestDir, clean, raft, require, run};

/// Returns the options for a server that uses the certificate `name`.
fn with_certificate(name: &str, state: &str) -> String {
    format!("--peer-cert {name}.pem --peer-key {name}.key --peer-ca ca.pem --cluster-state {state}")
}

#[test]
fn a_cluster_with_peer_certificates_grows_and_its_port_serves_no_clients() {
    let test_dir = TestDir::new();
    let ca = Ca::create(&test_dir);
    let login = ca.issue("peer", "IP:127.0.0.1,DNS:localhost", 9);
    let peers = [(); 3].map(|()| Peer::reserve());
    let a = peers[0];
    // Even with these options, the peer port accepts only members.
    let options = with_certificate("peer", "new") + " --insecure --local-users all";
    let mut servers = vec![a.start(&test_dir, "m0", &[a], &options)];
    servers[0].wait_err("this server is the leader");
    for (at, peer) in peers.iter().enumerate().skip(1) {
        let (name, urls) = (format!("m{at}"), json!([format!("https://{}", peer.address())]));
        let added = a.call("cluster/member/add", json!({ "peerURLs": urls, "isLearner": true }));
        let id = &added["member"]["ID"];
        servers.push(peer.start(
            &test_dir,
            &name,
            &peers[..=at],
            &with_certificate("peer", "existing"),
        ));
        let member = a.wait_listed(id, |member| member["name"] == name);
        assert_eq!(member["peerURLs"], urls);
        assert_eq!(member["clientURLs"], json!([format!("http://127.0.0.1:{}", peer.http)]));
        a.promote(id);
    }
    let put = || raft(["put", "beer", "cold", "--endpoints", &a.address()]);
    run(&test_dir, put()).exits(6).says(["members need a peer certificate"]);
    let mut with_login = put();
    with_login.arg("--secret-file").arg(login);
    assert_ne!(run(&test_dir, with_login).err, "");
    assert!(a.call("kv/range", json!({ "key": "beer", "serializable": true }))["kvs"].is_null());
}

#[test]
fn a_peer_certificate_needs_the_issuer_the_address_and_an_allowed_name() {
    let (test_dir, elsewhere) = (TestDir::new(), TestDir::new());
    let ca = Ca::create(&test_dir);
    ca.issue("good", "IP:127.0.0.1", 9);
    ca.issue("named", "DNS:localhost", 9);
    ca.issue("unlisted", "IP:127.0.0.1", 9);
    ca.issue("far", "IP:192.0.2.1", 9);
    Ca::create(&elsewhere).issue("good", "IP:127.0.0.1", 9);
    let copy = |from: &TestDir, name: &str, to: &str| {
        for end in ["pem", "key"] {
            fs::copy(from.join(format!("{name}.{end}")), test_dir.join(format!("{to}.{end}")))
                .expect("copied");
        }
    };
    copy(&elsewhere, "good", "foreign");
    let a = Peer::reserve();
    // The list of common names must not match a host, and the list of hosts must not match a common
    // name.
    let names = " --peer-allowed-name good,far,127.0.0.1 --peer-allowed-host localhost,unlisted";
    let options = with_certificate("good", "new") + names;
    let server = a.start(&test_dir, "a", &[a], &options);
    server.wait_err("this server is the leader");
    let join = |name: &str| {
        let peer = Peer::reserve();
        a.call(
            "cluster/member/add",
            json!({ "peerURLs": [format!("https://{}", peer.address())] }),
        );
        peer.start(&test_dir, name, &[a, peer], &with_certificate(name, "existing"))
    };
    let _foreign = join("foreign");
    server.wait_err("invalid peer certificate");
    join("unlisted").wait_err("none of the allowed names");
    let far = join("far");
    far.wait_err("neither the address 127.0.0.1 nor a name that resolves to it");
    // A replaced certificate takes effect without a restart.
    copy(&test_dir, "good", "far");
    far.wait_err("is the leader in term");
    // The host name in this certificate resolves to the peer's address, which is enough for the
    // connections that the peer opens. Connections to the peer fail, because they use its IP
    // address.
    let _named = join("named");
    server.wait_err("not valid for name");
}

#[test]
fn etcd_and_this_server_reject_each_other() {
    require(&["etcd"]);
    for scheme in ["http", "https"] {
        let (test_dir, ours, theirs) = (TestDir::new(), Peer::reserve(), Peer::reserve());
        Ca::create(&test_dir).issue("peer", "IP:127.0.0.1", 9);
        let [own, other] = [theirs, ours].map(|peer| format!("{scheme}://{}", peer.address()));
        let mut args = format!(
            "--name e --data-dir e --initial-cluster e={own},r={other} --listen-peer-urls {own} \
             --initial-advertise-peer-urls {own} --listen-client-urls {clients} --advertise-client-urls {clients}",
            clients = format_args!("http://127.0.0.1:{}", theirs.http)
        );
        let mut options = "--peer-plaintext".to_owned();
        if scheme == "https" {
            args +=
                " --peer-cert-file peer.pem --peer-key-file peer.key --peer-trusted-ca-file ca.pem";
            options = with_certificate("peer", "new");
        }
        let mut command = clean("etcd");
        command.args(args.split(' ')).current_dir(test_dir.path());
        let _etcd = Process::spawn(command, "etcd", &test_dir.record("etcd"));
        let server = ours.start(&test_dir, "r", &[ours, theirs], &options);
        server.wait_err("it is a member of the etcd cluster");
        // Without TLS, etcd sends no response that would identify it.
        if scheme == "https" {
            server.wait_err("or it is etcd");
        }
    }
}

#[test]
fn a_running_cluster_moves_from_http_to_https() {
    let (test_dir, peers) = (TestDir::new(), [(); 2].map(|()| Peer::reserve()));
    Ca::create(&test_dir).issue("peer", "IP:127.0.0.1", 9);
    let files = "--peer-cert-file peer.pem --peer-key-file peer.key --peer-trusted-ca-file ca.pem";
    let spawn = |at: usize, scheme: &str, files: &str| {
        let [a, b] = peers.map(|peer| format!("{scheme}://{}", peer.address()));
        let flags = format!(
            "--name m{at} --initial-cluster m0={a},m1={b} --initial-advertise-peer-urls {0} \
             --listen-peer-urls {0} --listen-client-urls {1} --advertise-client-urls {1} {files}",
            [&a, &b][at],
            format_args!("http://127.0.0.1:{}", peers[at].http)
        );
        Process::spawn(command(&test_dir, &flags), "etcd", &test_dir.record("etcd"))
    };
    let mut servers = [0, 1].map(|at| spawn(at, "http", ""));
    servers.iter().for_each(|server| _ = server.wait_err(READY));
    for scheme in ["http", "https"] {
        for at in [0, 1] {
            servers[at].kill();
            servers[at] = spawn(at, scheme, files);
            // A quorum needs both members, so readiness shows that they can communicate.
            servers[at].wait_err(READY);
            let is_open =
                servers[at].seen().err.iter().any(|line| line.contains("can act as a member"));
            assert_eq!(is_open, scheme == "http");
        }
    }
    servers[1].kill();
    let _without_certificate = spawn(1, "http", "");
    servers[0].wait_err("refused a connection from");
    servers[0].wait_err("only one of the two servers has peer certificates");
}
