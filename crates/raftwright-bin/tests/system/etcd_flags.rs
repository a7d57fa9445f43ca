//! Tests of etcd's flags for TLS, and of its rules of access.

use raftwright_testkit::e2e::as_etcd::start;
use raftwright_testkit::e2e::{Company, Scene, clean, free_ports, http, raft, require, run};

const PUT: &str = r#"{"key":"YQ=="}"#;

/// Makes a call as JSON. Returns the answer, which is empty if there is none.
fn call(scene: &Scene, options: &str, url: &str, path: &str, request: &str) -> String {
    let mut curl = clean("curl");
    curl.args(options.split_whitespace()).args(["-s", "-d", request, &format!("{url}/v3/{path}")]);
    curl.current_dir(scene.path());
    run(scene, curl).out
}

fn can_put(scene: &Scene, options: &str, url: &str) -> bool {
    call(scene, options, url, "kv/put", PUT).contains("revision")
}

fn login(name: &str) -> String {
    format!("--cacert ca.pem --cert {name}.pem --key {name}.key")
}

fn issue_certificates(scene: &Scene) {
    require(&["curl"]);
    let company = Company::create(scene);
    for name in ["server", "peer", "root", "kube-apiserver-etcd-client"] {
        company.issue(name, "IP:127.0.0.1", 9);
    }
}

fn enable_auth(scene: &Scene, url: &str) {
    for (path, request) in [
        ("auth/user/add", r#"{"name":"root","password":"pw"}"#),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/enable", "{}"),
    ] {
        let answer = call(scene, &login("root"), url, path, request);
        assert!(answer.contains("header"), "{path}: {answer}");
    }
}

#[test]
fn with_the_flags_of_kubeadm_a_certificate_is_needed_and_suffices() {
    let (scene, [client, peer, metrics]) = (Scene::new(), free_ports());
    issue_certificates(&scene);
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
    let _server = start(&scene, &flags);
    assert_eq!(http::get(metrics, "/readyz").status, 200);
    let kubernetes = login("kube-apiserver-etcd-client");
    assert!(can_put(&scene, &kubernetes, &url));
    assert!(!can_put(&scene, "--cacert ca.pem", &url));
    assert!(!can_put(&scene, "", &url.replace("https", "http")));
    // A pod in the network of its node is root on the server's machine.
    let endpoint = format!("127.0.0.1:{peer}");
    let local = run(&scene, raft(["put", "a", "b", "--timeout", "2s", "--endpoints", &endpoint]));
    assert_ne!(local.code, Some(0), "{local:?}");

    enable_auth(&scene, &url);
    assert!(can_put(&scene, &login("root"), &url));
    assert!(call(&scene, &kubernetes, &url, "kv/put", PUT).contains("permission denied"));
}

#[test]
fn each_url_has_the_rules_of_its_scheme() {
    let (scene, [peer, plain, both, secure]) = (Scene::new(), free_ports());
    issue_certificates(&scene);
    let [http, https] =
        ["http", "https"].map(|scheme| move |port: u16| format!("{scheme}://127.0.0.1:{port}"));
    let flags = format!(
        "--listen-peer-urls http://localhost:{peer} --listen-client-urls {} --cert-file server.pem \
         --key-file server.key --trusted-ca-file ca.pem \
         --cipher-suites TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        [http(plain), http(both), https(both), https(secure)].join(",")
    );
    let _server = start(&scene, &flags);
    let root = login("root");
    assert!(can_put(&scene, "", &http(plain)) && can_put(&scene, "", &http(both)));
    assert!(can_put(&scene, &root, &https(both)) && !can_put(&scene, "", &http(secure)));
    for (suite, is_allowed) in [("CHACHA20-POLY1305", true), ("AES128-GCM-SHA256", false)] {
        let options = format!("{root} --tls-max 1.2 --ciphers ECDHE-ECDSA-{suite}");
        assert_eq!(can_put(&scene, &options, &https(secure)), is_allowed, "{suite}");
    }
    // Without --client-cert-auth, a certificate names no user.
    enable_auth(&scene, &https(secure));
    assert!(!can_put(&scene, &root, &https(secure)) && !can_put(&scene, "", &http(plain)));
}

#[test]
fn auto_tls_needs_no_files() {
    require(&["curl"]);
    let (scene, [client, peer]) = (Scene::new(), free_ports());
    let [url, peer] = [client, peer].map(|port| format!("https://localhost:{port}"));
    let flags = format!(
        "--auto-tls --peer-auto-tls --tls-min-version=TLS1.3 --listen-client-urls={url} \
         --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"
    );
    let _server = start(&scene, &flags);
    assert!(can_put(&scene, "--insecure", &url));
    assert!(!can_put(&scene, "--insecure --tls-max 1.2", &url));
}
