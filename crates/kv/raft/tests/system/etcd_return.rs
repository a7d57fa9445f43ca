//! Tests of an import from a real etcd, and of the rollback to etcd.

use std::process::Command;

use raftwright_testkit::e2e::{
    Ca, Process, Signal, TestDir, as_etcd, clean, free_ports, raft, require, run,
};

use crate::etcd_snapshot::{add_users, etcdutl, fill, state};

/// The `etcdctl` flags for the https URL, with a client certificate and a password.
const CLIENT: &str = "--cacert ca.pem --cert client.pem --key client.key --user root:pw \
                      --dial-timeout 60s --command-timeout 60s --write-out json";

/// Returns the flags for etcd or for the server that replaces it.
fn flags(dir: &str, peer: u16, [secure, plain]: [u16; 2]) -> String {
    let urls = format!("https://127.0.0.1:{secure},http://127.0.0.1:{plain}");
    let peer = format!("https://127.0.0.1:{peer}");
    format!(
        "--name a --data-dir {dir} --listen-client-urls {urls} --advertise-client-urls {urls} \
         --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster a={peer} \
         --cert-file server.pem --key-file server.key --trusted-ca-file ca.pem --client-cert-auth \
         --peer-cert-file server.pem --peer-key-file server.key --peer-trusted-ca-file ca.pem"
    )
}

fn start_etcd(test_dir: &TestDir, flags: &str) -> Process {
    let mut command = clean("etcd");
    command.args(flags.split_whitespace()).current_dir(test_dir.path());
    let etcd = Process::spawn(command, "etcd", &test_dir.record("etcd"));
    etcd.wait_err("serving client traffic insecurely");
    etcd
}

#[test]
fn migrating_from_etcd_and_back_preserves_state_with_tls_and_passwords() {
    require(&["etcd", "etcdctl", "etcdutl"]);
    let (test_dir, [peer, secure, plain]) = (TestDir::new(), free_ports());
    let ca = Ca::create(&test_dir);
    for name in ["server", "client"] {
        ca.issue(name, "IP:127.0.0.1", 9);
    }
    let url = format!("https://127.0.0.1:{secure}");
    let configured = |mut command: Command| {
        command.current_dir(test_dir.path()).envs([
            ("RAFT_ENDPOINTS", &*format!("127.0.0.1:{peer}")),
            ("RAFT_SECRET_FILE", "secret"),
        ]);
        command
    };
    let own = |args: &[&str]| run(&test_dir, configured(raft(args)));
    let put_gets = |revision: u64| {
        let mut command = clean("etcdctl");
        command.args(["put", "~", "next", "--endpoints", &url]).args(CLIENT.split_whitespace());
        command.current_dir(test_dir.path());
        let out = run(&test_dir, command).exits(0).out;
        assert!(out.contains(&format!(r#""revision":{revision},"#)), "{out}");
    };

    let old = start_etcd(&test_dir, &flags("old", peer, [secure, plain]));
    fill(plain);
    own(&["auth", "secret"]).exits(0);
    add_users(&test_dir, plain);
    put_gets(66);

    let before = state(&test_dir, plain);
    old.signal(Signal::TERM);
    old.wait_end();
    let command = configured(as_etcd::command(&test_dir, &flags("old", peer, [secure, plain])));
    let new = Process::spawn(command, "raft", &test_dir.record("raft"));
    new.wait_err(as_etcd::READY);
    assert!(state(&test_dir, plain) == before, "the import has changed the state");
    put_gets(67);

    let before = state(&test_dir, plain);
    own(&["member", "fence"]).exits(0);
    let paths = ["back.db", "back"].map(|name| test_dir.join(name));
    let [file, dir] = paths.each_ref().map(|path| path.to_str().expect("text"));
    let endpoint = format!("http://127.0.0.1:{plain}");
    own(&["backup", "export", file, "--endpoints", &endpoint, "--user", "root:pw"]).exits(0);
    new.kill();
    etcdutl(&test_dir, &["snapshot", "restore", file, "--data-dir", dir]);
    let _back = start_etcd(&test_dir, &flags("back", peer, [secure, plain]));
    assert!(state(&test_dir, plain) == before, "the way back has changed the state");
    put_gets(68);
}
