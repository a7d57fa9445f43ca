//! Tests that the history names the certificates of clients.

use raftwright_testkit::e2e::{Ca, Process, TestDir, as_etcd, clean, free_ports, raft, run};
use serde_json::Value;

const API_SERVER: &str = "kube-apiserver-etcd-client";

#[test]
fn a_certificate_names_the_author_on_every_member_and_grants_nothing() {
    let test_dir = TestDir::new();
    let ca = Ca::create(&test_dir);
    for name in ["server", "root", API_SERVER] {
        ca.issue(name, "IP:127.0.0.1", 9);
    }
    let urls = free_ports::<3>().map(|port| format!("https://127.0.0.1:{port}"));
    let peers = free_ports::<3>().map(|port| format!("http://127.0.0.1:{port}"));
    let servers = [0, 1, 2].map(|at| {
        let (url, peer, [a, b, c]) = (&urls[at], &peers[at], &peers);
        let flags = format!(
            "--name m{at} --initial-cluster m0={a},m1={b},m2={c} --listen-client-urls {url} \
             --advertise-client-urls {url} --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} \
             --cert-file server.pem --key-file server.key --trusted-ca-file ca.pem --client-cert-auth"
        );
        Process::spawn(as_etcd::command(&test_dir, &flags), "etcd", &test_dir.record("etcd"))
    });
    for server in &servers {
        server.wait_err(as_etcd::READY);
    }
    let ask = |mut command: std::process::Command, url: &str, name: &str, line: &str| {
        command.args(line.split(' ')).current_dir(test_dir.path()).env("ETCDCTL_ENDPOINTS", url);
        command.env("ETCDCTL_CERT", format!("{name}.pem")).env("ETCDCTL_CACERT", "ca.pem");
        command.env("ETCDCTL_KEY", format!("{name}.key")).env("RAFT_TIMEOUT", "60s");
        run(&test_dir, command)
    };
    let etcdctl = |url: &str, name: &str, line: &str| {
        ask(clean("etcdctl"), url, name, &format!("--command-timeout 60s {line}"))
    };
    let native = |url: &str, name: &str, line: &str| ask(raft::<&str>([]), url, name, line);

    // At least two of the members forward these writes.
    for url in &urls {
        etcdctl(url, API_SERVER, "put k grpc").exits(0);
        let put = format!(
            r#"-sSf --cacert ca.pem --cert {API_SERVER}.pem --key {API_SERVER}.key {url}/v3/kv/put -d {{"key":"aw=="}}"#
        );
        ask(clean("curl"), url, API_SERVER, &put).exits(0);
        native(url, API_SERVER, "put k native").exits(0);
    }
    let url = &urls[0];
    etcdctl(url, "root", "put k before").exits(0);
    etcdctl(url, "root", "user add root:pw").exits(0);
    etcdctl(url, "root", "auth enable").exits(0);
    etcdctl(url, API_SERVER, "put k denied").exits(1).says(["permission denied"]);
    etcdctl(url, "root", "put k after").exits(0);
    etcdctl(url, API_SERVER, "--user root:pw put k both").exits(0);

    let both = format!("root (certificate {API_SERVER})");
    let mut expected = vec![&both[..], "root", "root (certificate, no login)"];
    expected.extend([API_SERVER; 9]);
    let history = native(url, "root", "history k -o json").exits(0).out;
    let history: Value = serde_json::from_str(&history).expect("JSON");
    let changes = history["changes"].as_array().expect("changes");
    assert_eq!(Vec::from_iter(changes.iter().map(|change| &change["user"])), expected);
    let table = native(url, "root", "history k").exits(0).out;
    assert!(table.contains(&format!("{API_SERVER} at 127.0.0.1")), "{table}");
    // The authors are part of the state that is compared.
    native(url, "root", "verify").exits(0);
}
