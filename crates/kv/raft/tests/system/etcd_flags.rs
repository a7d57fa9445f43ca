//! Tests of etcd's TLS flags and access rules.

use std::fs;

use raftwright_testkit::e2e::as_etcd::{READY, command, start};
use raftwright_testkit::e2e::{Ca, Process, TestDir, clean, free_ports, http, raft, require, run};

const PUT: &str = r#"{"key":"YQ=="}"#;

/// The requests that create the user root and enable authentication.
const ROOT: [(&str, &str); 3] = [
    ("auth/user/add", r#"{"name":"root","password":"pw"}"#),
    ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
    ("auth/enable", "{}"),
];

/// Sends a JSON request with curl. Returns the response, or an empty string if there is none.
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
    for (path, request) in ROOT {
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
    // Local root must not be trusted, because a pod that uses the host network looks like root on
    // the server's machine.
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
    // Without `--client-cert-auth`, a certificate does not identify a user.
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

#[test]
fn json_web_tokens_work_with_each_kind_of_key() {
    let (test_dir, [client, peer]) = (TestDir::new(), free_ports());
    let ca = Ca::create(&test_dir);
    for args in [
        "genrsa -out rsa8 2048",
        "rsa -in rsa8 -traditional -out rsa1",
        "rsa -in rsa8 -pubout -out rsa.pub",
        "rsa -in rsa8 -RSAPublicKey_out -out rsa1.pub",
        "genrsa -out short 1024",
        "rsa -in short -pubout -out short.pub",
        "ecparam -name secp384r1 -genkey -out ec",
        "ec -in ec -pubout -out ec.pub",
        "genpkey -algorithm ed25519 -out ed",
        "pkey -in ed -pubout -out ed.pub",
    ] {
        ca.openssl(args);
    }
    let url = format!("http://127.0.0.1:{client}");
    let flags = |options: &str| {
        format!(
            "--listen-client-urls={url} --listen-peer-urls=http://127.0.0.1:{peer} --election-timeout=200 \
             --bcrypt-cost=4 --auth-token=jwt,ttl=10m,sign-method={options}"
        )
    };
    let post = |path: &str, request| {
        http::send(client, &format!("POST /v3/{path} HTTP/1.1\r\nHost: a\r\n"), request)
    };
    let log_in = || post("auth/authenticate", ROOT[0].1).json();
    let accepts = |token: &str| {
        let head = format!("POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nAuthorization: {token}\r\n");
        http::send(client, &head, PUT).status == 200
    };
    let server = start(&test_dir, &flags("HS512,priv-key=rsa.pub"));
    for (path, request) in ROOT {
        assert_eq!(post(path, request).status, 200);
    }
    // This token uses the RSA public key as its HMAC secret, so anyone could have forged it. The
    // servers below must reject it.
    let mut other = log_in()["token"].as_str().expect("a token").to_owned();
    assert!(accepts(&other));
    server.kill();

    for (method, private, public) in [
        ("RS512", "rsa1", "rsa.pub"),
        ("PS256", "rsa8", "rsa1.pub"),
        ("ES256", "ca.key", "ca.pem"),
        ("ES384", "ec", "ec.pub"),
        ("EdDSA", "ed", "ed.pub"),
    ] {
        let server =
            start(&test_dir, &flags(&format!("{method},priv-key={private},pub-key={public}")));
        let token = log_in()["token"].as_str().expect("a token").to_owned();
        assert!(accepts(&token) && !accepts(&other), "{method}");
        server.kill();
        let server = start(&test_dir, &flags(&format!("{method},pub-key={public}")));
        assert!(accepts(&token) && !accepts(&other), "{method}");
        assert_eq!(log_in()["error"], "auth: token signing attempted with verify-only key");
        server.kill();
        other = token;
    }
    ca.issue("other", "DNS:a", 9);
    for (options, text) in [
        ("ES256,priv-key=ca.key,pub-key=other.pem", "does not match"),
        ("ES256,priv-key=ec", "priv-key is not a valid key"),
        ("RS256,pub-key=short.pub", "pub-key is not a valid key"),
        ("RS256,pub-key=ec.pub", "pub-key is not a valid key"),
    ] {
        run(&test_dir, command(&test_dir, &flags(options))).exits(2).says([text]);
    }
}

#[test]
fn a_client_needs_an_allowed_name() {
    let (test_dir, [client, peer]) = (TestDir::new(), free_ports());
    let ca = Ca::create(&test_dir);
    for (name, host) in [("server", "IP:127.0.0.1"), ("a", "DNS:b"), ("b", "DNS:a")] {
        ca.issue(name, host, 9);
    }
    let url = format!("https://127.0.0.1:{client}");
    for (key, allowed, rejected) in [("allowed-cn", "a", "b"), ("Allowed-Hostname", "b", "a")] {
        let file = format!(
            "listen-client-urls: {url}\nlisten-peer-urls: http://127.0.0.1:{peer}\nclient-transport-security:\n  \
             cert-file: server.pem\n  key-file: server.key\n  trusted-ca-file: ca.pem\n  {key}: [a]\n"
        );
        fs::write(test_dir.join("etcd.yml"), file).expect("written");
        let server = start(&test_dir, "--config-file=etcd.yml");
        assert!(can_put(&test_dir, &login(allowed), &url));
        assert!(!can_put(&test_dir, &login(rejected), &url));
        server.wait_err("none of the allowed names");
        server.kill();
    }
}

#[test]
fn a_member_dials_with_its_client_certificate_unless_that_is_revoked_or_names_another_address() {
    let (test_dir, peers, clients) = (TestDir::new(), free_ports::<2>(), free_ports::<2>());
    let ca = Ca::create(&test_dir);
    ca.issue("server", "IP:127.0.0.1\nextendedKeyUsage=serverAuth", 9);
    for (name, address) in [("near", "127.0.0.1"), ("revoked", "127.0.0.1"), ("far", "192.0.2.1")] {
        ca.issue(name, &format!("IP:{address}\nextendedKeyUsage=clientAuth"), 9);
    }
    let settings =
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\n";
    for (file, text) in [("ca.conf", settings), ("index", ""), ("number", "01\n")] {
        fs::write(test_dir.join(file), text).expect("written");
    }
    for action in ["-revoke revoked.pem", "-gencrl -crldays 9 -out crl.pem"] {
        ca.openssl(&format!("ca -config ca.conf -cert ca.pem -keyfile ca.key {action}"));
    }
    let urls = peers.map(|port| format!("https://127.0.0.1:{port}"));
    for (case, (name, skips, line)) in [
        ("near", false, READY),
        ("far", false, "neither the address 127.0.0.1"),
        ("far", true, READY),
        ("revoked", true, "Revoked"),
    ]
    .into_iter()
    .enumerate()
    {
        let servers = [0, 1].map(|at| {
            let flags = format!(
                "--name=m{at} --data-dir=d{case}{at} --initial-cluster=m0={},m1={} --listen-peer-urls={} \
                 --listen-client-urls=http://127.0.0.1:{} --peer-cert-file=server.pem --peer-key-file=server.key \
                 --peer-client-cert-file={name}.pem --peer-client-key-file={name}.key --peer-trusted-ca-file=ca.pem \
                 --peer-crl-file=crl.pem --peer-skip-client-san-verification={skips}",
                urls[0], urls[1], urls[at], clients[at]
            );
            Process::spawn(command(&test_dir, &flags), "etcd", &test_dir.record("etcd"))
        });
        servers[0].wait_err(line);
        servers.iter().for_each(|server| _ = server.kill());
    }
}
