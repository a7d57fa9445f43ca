//! Tests of a cutover from a real etcd, and of the rollback to etcd.

use std::fs;
use std::process::Command;

use raftwright_testkit::e2e::{
    Ca, Process, TestDir, as_etcd, clean, free_ports, raft, require, run,
};

use crate::etcd_snapshot::{add_users, etcdctl, etcdutl, fill, state};

/// The `etcdctl` flags for the https URL, with a client certificate and a password.
const CLIENT: &str = "--cacert ca.pem --cert client.pem --key client.key --user root:pw \
                      --dial-timeout 60s --command-timeout 60s --write-out json";

/// Returns the flags for etcd or for the standby that replaces it. The two differ only in the data
/// directory and the peer port.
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
fn clients_with_tls_and_passwords_keep_everything_in_a_cutover_and_on_the_way_back() {
    require(&["etcd", "etcdctl", "etcdutl"]);
    let (test_dir, [old_peer, new_peer, secure, plain]) = (TestDir::new(), free_ports());
    let ca = Ca::create(&test_dir);
    for name in ["server", "client"] {
        ca.issue(name, "IP:127.0.0.1", 9);
    }
    fs::write(test_dir.join("password"), "pw\n").expect("written");
    fs::write(test_dir.join("wrong"), "beer\n").expect("written");
    let url = format!("https://127.0.0.1:{secure}");
    let configured = |mut command: Command| {
        command.current_dir(test_dir.path()).envs([
            ("RAFT_ENDPOINTS", &*format!("127.0.0.1:{new_peer}")),
            ("RAFT_SECRET_FILE", "secret"),
            ("RAFT_SOURCE", &url),
            ("RAFT_SOURCE_CA", "ca.pem"),
            ("RAFT_SOURCE_CERT", "client.pem"),
            ("RAFT_SOURCE_KEY", "client.key"),
            ("RAFT_SOURCE_USER", "root"),
            ("RAFT_SOURCE_PASSWORD_FILE", "password"),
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

    let old = start_etcd(&test_dir, &flags("old", old_peer, [secure, plain]));
    fill(plain);
    own(&["auth", "secret"]).exits(0);
    let command = configured(as_etcd::command(&test_dir, &flags("new", new_peer, [secure, plain])));
    let new = Process::spawn(command, "standby", &test_dir.record("standby"));
    own(&["standby", "cutover", "--dry-run"]).exits(0).says(["compared 3922 keys"]);
    // These changes reach the standby after its initial import.
    add_users(&test_dir, plain);
    put_gets(66);
    own(&["standby", "cutover", "--source-password-file", "wrong"])
        .exits(4)
        .says(["authentication failed"]);
    own(&["standby", "cutover", "--source-ca", "client.pem"]).exits(4).says(["certificate"]);

    let before = state(&test_dir, plain);
    own(&["standby", "cutover", "--stop", &format!("kill -KILL {}", old.pid())]).exits(0);
    old.wait_end();
    assert!(state(&test_dir, plain) == before, "the cutover has changed the state");
    put_gets(67);

    let before = state(&test_dir, plain);
    own(&["standby", "fence"]).exits(0);
    let paths = ["back.db", "back"].map(|name| test_dir.join(name));
    let [file, dir] = paths.each_ref().map(|path| path.to_str().expect("text"));
    let endpoint = format!("http://127.0.0.1:{plain}");
    own(&["backup", "export", file, "--endpoints", &endpoint, "--user", "root:pw"]).exits(0);
    new.kill();
    etcdutl(&test_dir, &["snapshot", "restore", file, "--data-dir", dir]);
    let _back = start_etcd(&test_dir, &flags("back", old_peer, [secure, plain]));
    assert!(state(&test_dir, plain) == before, "the way back has changed the state");
    put_gets(68);
}

#[test]
fn an_etcd_that_was_restored_with_a_bumped_revision_does_not_overwrite_its_standby() {
    require(&["etcd", "etcdctl", "etcdutl"]);
    let (test_dir, [peer, own, secure, plain]) = (TestDir::new(), free_ports());
    Ca::create(&test_dir).issue("server", "IP:127.0.0.1", 9);
    let paths = ["old.db", "restored", "standby"].map(|name| test_dir.join(name));
    let [file, restored, dir] = paths.each_ref().map(|path| path.to_str().expect("text"));
    let (own, source) = (&*format!(":{own}"), &*format!("http://127.0.0.1:{plain}"));

    let old = start_etcd(&test_dir, &flags("old", peer, [secure, plain]));
    etcdctl(&test_dir, plain, &["snapshot", "save", file]);
    etcdctl(&test_dir, plain, &["put", "precious", "beer"]);
    let command = raft(["server", "--listen", own, "--data-dir", dir, "--source", source]);
    let standby = Process::spawn(command, "standby", &test_dir.record("standby"));
    run(
        &test_dir,
        raft(["standby", "cutover", "--dry-run", "--endpoints", own, "--source", source]),
    )
    .exits(0);
    old.kill();

    // Restoring with the same member and token produces the same cluster ID, but with a higher
    // revision.
    let url = &*format!("https://127.0.0.1:{peer}");
    let member = ["--name", "a", "--initial-advertise-peer-urls", url];
    let cluster = ["--initial-cluster", &format!("a={url}"), "--data-dir", restored];
    let restore = ["snapshot", "restore", file, "--bump-revision", "1000", "--mark-compacted"];
    etcdutl(&test_dir, &[&restore[..], &member, &cluster].concat());
    let _restored = start_etcd(&test_dir, &flags("restored", peer, [secure, plain]));
    standby.wait_err("the source was restored from a backup");
    assert_eq!(
        run(&test_dir, raft(["get", "precious", "--endpoints", own])).exits(0).out,
        "beer\n"
    );
}
