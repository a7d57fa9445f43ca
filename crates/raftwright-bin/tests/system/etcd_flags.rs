//! Tests of etcd's flags for TLS, and of its rules of access.

use raftwright_testkit::e2e::as_etcd::start;
use raftwright_testkit::e2e::{Ca, TestDir, clean, free_ports, http, raft, require, run};

const PUT: &str = r#"{"key":"YQ=="}"#;

/// Makes a call as JSON. Returns the answer, which is empty if there is none.
fn call(test_dir: &TestDir, options: &str, url: &str, path: &str, request: &str) -> String {
    let mut curl = clean("curl");
    curl.args(options.split_whitespace()).args(["-s", "-d", request, &format!("{url}/v3/{path}")]);
    curl.current_dir(test_dir.path());
    run(test_dir, curl).out
}

fn can_put(test_dir: &TestDir, options: &str, url: &str) -> bool {
    call(test_dir, options, url, "kv/put", PUT).contains("revision")
}

fn login(name: &str) -> String {
    format!("--cacert ca.pem --cert {name}.pem --key {name}.key")
}

fn issue_certificates(test_dir: &TestDir) {
    require(&["curl"]);
    let ca = Ca::create(test_dir);
    for name in ["server", "peer", "root", "kube-apiserver-etcd-client"] {
        ca.issue(name, "IP:127.0.0.1", 9);
    }
}

fn enable_auth(test_dir: &TestDir, url: &str) {
    for (path, request) in [
        ("auth/user/add", r#"{"name":"root","password":"pw"}"#),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/enable", "{}"),
    ] {
        let answer = call(test_dir, &login("root"), url, path, request);
        assert!(answer.contains("header"), "{path}: {answer}");
    }
}

#[test]
fn with_the_flags_of_kubeadm_a_certificate_is_needed_and_suffices() {
    let (test_dir, [client, peer, metrics]) = (TestDir::new(), free_ports());
    issue_certificates(&test_dir);
    let [url, peer_url] = [client, peer].map(|port| format!("https://127.0.0.1:{port}"));
    let flags = format!(
        "--advertise-client-urls={url} --cert-file=server.pem --client-cert-auth=true --data-dir=data \
         --feature-gates=InitialCorruptCheck=true --initial-advertise-peer-urls={peer_url} \
         --initial-cluster=node={peer_url} --key-file=server.key \
         --listen-client-urls={url},https://127.0.0.2:{client} \
         --listen-metrics-urls=http://127.0.0.1:{metrics} --listen-peer-urls={peer_url} --name=node \
         --peer-cert-file=peer.pem --peer-client-cert-auth=true --peer-key-file=peer.key \
         --peer-trusted-ca-file=ca.pem --snapshot-count=10000 --trusted-ca-file=ca.pem \
         --watch-progress-notify-interval=5s"
    );
    let _server = start(&test_dir, &flags);
    assert_eq!(http::get(metrics, "/readyz").status, 200);
    let kubernetes = login("kube-apiserver-etcd-client");
    assert!(can_put(&test_dir, &kubernetes, &url));
    assert!(!can_put(&test_dir, "--cacert ca.pem", &url));
    assert!(!can_put(&test_dir, "", &url.replace("https", "http")));
    // A pod in the network of its node is root on the server's machine.
    let endpoint = format!("127.0.0.1:{peer}");
    let local =
        run(&test_dir, raft(["put", "a", "b", "--timeout", "2s", "--endpoints", &endpoint]));
    assert_ne!(local.code, Some(0), "{local:?}");

    enable_auth(&test_dir, &url);
    assert!(can_put(&test_dir, &login("root"), &url));
    assert!(call(&test_dir, &kubernetes, &url, "kv/put", PUT).contains("permission denied"));
}

#[test]
fn each_url_has_the_rules_of_its_scheme() {
    let (test_dir, [peer, plain, both, secure]) = (TestDir::new(), free_ports());
    issue_certificates(&test_dir);
    let [http, https] =
        ["http", "https"].map(|scheme| move |port: u16| format!("{scheme}://127.0.0.1:{port}"));
    let flags = format!(
        "--listen-peer-urls http://localhost:{peer} --listen-client-urls {} --cert-file server.pem \
         --key-file server.key --trusted-ca-file ca.pem \
         --cipher-suites TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        [http(plain), http(both), https(both), https(secure)].join(",")
    );
    let _server = start(&test_dir, &flags);
    let root = login("root");
    assert!(can_put(&test_dir, "", &http(plain)) && can_put(&test_dir, "", &http(both)));
    assert!(can_put(&test_dir, &root, &https(both)) && !can_put(&test_dir, "", &http(secure)));
    for (suite, is_allowed) in [("CHACHA20-POLY1305", true), ("AES128-GCM-SHA256", false)] {
        let options = format!("{root} --tls-max 1.2 --ciphers ECDHE-ECDSA-{suite}");
        assert_eq!(can_put(&test_dir, &options, &https(secure)), is_allowed, "{suite}");
    }
    // Without --client-cert-auth, a certificate names no user.
    enable_auth(&test_dir, &https(secure));
    assert!(!can_put(&test_dir, &root, &https(secure)) && !can_put(&test_dir, "", &http(plain)));
}

#[test]
fn auto_tls_needs_no_files() {
    require(&["curl"]);
    let (test_dir, [client, peer]) = (TestDir::new(), free_ports());
    let [url, peer] = [client, peer].map(|port| format!("https://localhost:{port}"));
    let flags = format!(
        "--auto-tls --peer-auto-tls --tls-min-version=TLS1.3 --listen-client-urls={url} \
         --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"
    );
    let _server = start(&test_dir, &flags);
    assert!(can_put(&test_dir, "--insecure", &url));
    assert!(!can_put(&test_dir, "--insecure --tls-max 1.2", &url));
}
