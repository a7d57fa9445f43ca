//! Tests of `raft` commands that connect through a client URL with TLS.

use raftwright_testkit::e2e::{Ca, TestDir, as_etcd, clean, free_ports, raft, run};

#[test]
fn commands_take_the_certificates_of_etcdctl() {
    let test_dir = TestDir::new();
    let ca = Ca::create(&test_dir);
    for name in ["server", "root", "alice"] {
        ca.issue(name, "IP:127.0.0.1", 9);
    }
    let [client, peer] = free_ports();
    let url = format!("https://127.0.0.1:{client}");
    let flags = format!(
        "--listen-client-urls {url} --advertise-client-urls {url} --listen-peer-urls http://127.0.0.1:{peer} \
         --initial-advertise-peer-urls http://127.0.0.1:{peer} \
         --cert-file server.pem --key-file server.key --trusted-ca-file ca.pem --client-cert-auth"
    );
    let _server = as_etcd::start(&test_dir, &flags);
    let ask = |line: &str, name: Option<&str>| {
        let mut command = raft(line.split(' '));
        command.current_dir(test_dir.path()).env("ETCDCTL_ENDPOINTS", &url);
        if let Some(name) = name {
            command
                .env("ETCDCTL_CERT", format!("{name}.pem"))
                .env("ETCDCTL_KEY", format!("{name}.key"));
        }
        run(&test_dir, command)
    };
    ask("verify --cacert ca.pem", Some("alice")).exits(0);
    ask("verify --insecure-skip-tls-verify", Some("alice")).exits(0);
    ask("verify", Some("alice")).exits(6).says(["UnknownIssuer", "--cacert"]);
    ask("verify --cacert ca.pem", None).shows_nothing().says(["ertificate"]);
    ask("verify --cacert missing.pem", None).exits(2).says(["missing.pem"]);

    for line in ["user add root:pw", "auth enable"] {
        let mut etcdctl = clean("etcdctl");
        etcdctl.current_dir(test_dir.path()).args(["--endpoints", &url]).args(line.split(' '));
        etcdctl.args(
            "--command-timeout 60s --cacert ca.pem --cert root.pem --key root.key".split(' '),
        );
        run(&test_dir, etcdctl).exits(0);
    }
    ask("verify --cacert ca.pem", Some("alice")).exits(6);
    ask("verify --cacert ca.pem", Some("root")).exits(0);
}
