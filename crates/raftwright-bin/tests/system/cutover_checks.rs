//! Tests of the checks that a cutover from a real etcd performs before its irreversible steps, and
//! of the limit on its write pause.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use serde_json::Value;

use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Ca, Ended, Process, Signal, TestDir, as_etcd, clean, free_ports, raft, require, run,
};

const SERVER: &str = "--cert-file server.pem --key-file server.key";
const CLIENTS: &str = "--trusted-ca-file ca.pem --client-cert-auth";

/// A running etcd, and the settings for a standby on the same machine.
struct Fixture {
    etcd: Process,
    test_dir: TestDir,
    port: u16,
    url: String,
    /// Peer ports of the standby.
    peers: Vec<u16>,
}

fn client_flags(urls: &str) -> String {
    format!(
        "--listen-client-urls {urls} --advertise-client-urls {}",
        urls.split(',').next().unwrap_or(urls)
    )
}

fn member_flags(peer: u16, all: &[u16]) -> String {
    let all = Vec::from_iter(all.iter().map(|port| format!("m{port}=http://127.0.0.1:{port}")));
    format!(
        "--name m{peer} --data-dir data-{peer} --listen-peer-urls http://127.0.0.1:{peer} \
         --initial-advertise-peer-urls http://127.0.0.1:{peer} --initial-cluster {}",
        all.join(",")
    )
}

impl Fixture {
    /// Starts etcd. If `scheme` is `https`, etcd requires client certificates. The `other*` files
    /// belong to a different CA with the same name.
    fn new(scheme: &str, members: usize) -> Self {
        require(&["etcd", "etcdctl"]);
        let test_dir = TestDir::new();
        Ca::create(&test_dir).issue("other", "IP:127.0.0.1", 9);
        fs::rename(test_dir.join("ca.pem"), test_dir.join("other-ca.pem")).expect("renamed");
        let ca = Ca::create(&test_dir);
        ca.issue("server", "IP:127.0.0.1", 9);
        ca.issue("root", "DNS:root", 9);
        ca.openssl("req -x509 -nodes -subj /CN=Foreign -keyout foreign.key -out foreign.pem");
        let both =
            ["ca.pem", "foreign.pem"].map(|file| fs::read(test_dir.join(file)).expect("a file"));
        fs::write(test_dir.join("both.pem"), both.concat()).expect("written");
        fs::write(test_dir.join("password"), "pw").expect("written");
        raftwright::Secret::create_file(test_dir.join("secret")).expect("a secret");
        let [peer, port] = free_ports();
        let url = format!("{scheme}://127.0.0.1:{port}");
        let tls = if scheme == "https" { format!("{SERVER} {CLIENTS}") } else { String::new() };
        let flags = format!("{} {} {tls}", member_flags(peer, &[peer]), client_flags(&url));
        let mut command = clean("etcd");
        command.args(flags.split_whitespace()).current_dir(test_dir.path());
        let etcd = Process::spawn(command, "etcd", &test_dir.record("etcd"));
        etcd.wait_err("serving client traffic");
        let peers = (0..members).map(|_| free_ports::<1>()[0]).collect();
        Self { etcd, test_dir, port, url, peers }
    }

    fn spawn(&self, mut command: Command, source: Option<&str>) -> Process {
        command.current_dir(self.test_dir.path()).env("RAFT_SECRET_FILE", "secret");
        command.envs(source.map(|url| ("RAFT_SOURCE", url)));
        command.envs([("RAFT_SOURCE_USER", "root"), ("RAFT_SOURCE_PASSWORD_FILE", "password")]);
        if source.is_some_and(|url| url.starts_with("https")) {
            command.env("RAFT_SOURCE_CA", "ca.pem");
            command.envs([("RAFT_SOURCE_CERT", "root.pem"), ("RAFT_SOURCE_KEY", "root.key")]);
        }
        Process::spawn(command, "raft", &self.test_dir.record("raft"))
    }

    fn start_member(&self, place: usize, urls: &str, flags: &str, source: &str) -> Process {
        let flags = format!(
            "{} {} {flags}",
            member_flags(self.peers[place], &self.peers),
            client_flags(urls)
        );
        let member = self.spawn(as_etcd::command(&self.test_dir, &flags), Some(source));
        member.wait_err("listening at");
        member
    }

    fn begin(&self, options: &[&str], source: Option<&str>) -> Process {
        let endpoint = format!("127.0.0.1:{}", self.peers[0]);
        self.spawn(
            raft(["standby", "cutover", "--endpoints", &endpoint].iter().chain(options)),
            source,
        )
    }

    fn cutover(&self, options: &[&str]) -> Ended {
        ended(&self.begin(options, Some(&self.url)))
    }

    fn kill_command(&self) -> String {
        format!("kill -KILL {}", self.etcd.pid())
    }

    fn etcdctl(&self, line: &str) {
        let mut command = clean("etcdctl");
        command.current_dir(self.test_dir.path()).args(line.split(' '));
        command.args([
            "--endpoints",
            &self.url,
            "--dial-timeout",
            "60s",
            "--command-timeout",
            "60s",
        ]);
        if self.url.starts_with("https") {
            command.args("--cacert ca.pem --cert root.pem --key root.key".split(' '));
        }
        run(&self.test_dir, command).exits(0);
    }

    fn enable_auth(&self) {
        for line in ["user add root:pw", "user grant-role root root", "auth enable"] {
            self.etcdctl(line);
        }
    }

    /// Starts a proxy to etcd, and returns its URL. The proxy calls `pass` before it forwards each
    /// piece of data, in either direction.
    fn link(&self, pass: impl Fn() + Clone + Send + 'static) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let port = self.port;
        let copy = move |from: &TcpStream, to: &TcpStream| {
            let [mut from, mut to] = [from, to].map(|it| it.try_clone().expect("a socket"));
            let pass = pass.clone();
            thread::spawn(move || {
                let mut buffer = vec![0; 1 << 16];
                let _may_be_closed = to.set_nodelay(true);
                while let Ok(length @ 1..) = from.read(&mut buffer) {
                    pass();
                    let _may_be_closed = to.write_all(&buffer[..length]);
                }
                to.shutdown(Shutdown::Both)
            });
        };
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let Ok(far) = TcpStream::connect(("127.0.0.1", port)) else { return };
                copy(&near, &far);
                copy(&far, &near);
            }
        });
        url
    }
}

fn ended(command: &Process) -> Ended {
    Ended::new("cutover".into(), &command.wait_end())
}

fn free_url(scheme: &str) -> String {
    format!("{scheme}://127.0.0.1:{}", free_ports::<1>()[0])
}

fn is_fenced(port: u16) -> bool {
    ask(port, "maintenance/alarm", "{}")["alarms"] != Value::Null
}

#[test]
fn a_standby_that_is_more_open_or_locks_clients_out_is_refused() {
    let fixture = Fixture::new("https", 1);
    fixture.enable_auth();
    let url = &*fixture.url;
    let same = format!("{SERVER} {CLIENTS}");
    for (urls, flags, text) in [
        (url, SERVER, "it does not request a client certificate"),
        (&url.replace("https", "http"), "", "it uses http instead of https"),
        (&format!("{url},{}", free_url("http")), &same, "is more open than the source's"),
        (&url.replace("127.0.0.1", "127.0.0.9"), &same, "reject its certificate"),
        (url, &same.replace("ca.pem", "both.pem"), "accepts client certificates from a CA that"),
        (url, &same.replace("ca.pem", "foreign.pem"), "rejects client certificates from a CA that"),
        (url, &same.replace("ca.pem", "other-ca.pem"), "own client is refused"),
        (url, &same.replace("server.", "other."), "reject its certificate"),
        (url, &same.replace("--client-cert-auth", ""), "has to log in here, but can read"),
    ] {
        let member = fixture.start_member(0, urls, flags, url);
        fixture.cutover(&["--dry-run"]).exits(1).says([text]);
        fixture.cutover(&["--stop", &fixture.kill_command()]).exits(1).says([text]);
        fixture.cutover(&["--dry-run", "--allow-differences"]).exits(0).says(["warning", text]);
        member.kill();
    }
    let _member = fixture.start_member(0, url, &same, url);
    let no_certificate = fixture.begin(&["--source", url, "--source-ca", "ca.pem"], None);
    ended(&no_certificate).exits(4).says(["it needs a client certificate"]);
    let done = fixture.cutover(&["--stop", &fixture.kill_command()]).exits(0);
    assert!(!done.err.contains("warning"), "{done:?}");
    fixture.etcdctl("put beer cold");
}

#[test]
fn each_member_of_the_standby_is_checked() {
    let fixture = Fixture::new("http", 3);
    let url = &*fixture.url;
    let _right = [0, 1].map(|place| fixture.start_member(place, &free_url("http"), "", url));
    let last = format!("member 127.0.0.1:{}", fixture.peers[2]);
    let elsewhere = format!("--listen-client-urls {}", free_url("http"));
    for (urls, flags, text) in [
        (&*url.replace("127.0.0.1", "0.0.0.0"), "", "other machines can reach it"),
        (&url.replace("http", "https"), SERVER, "it uses https instead of http"),
        (url, &elsewhere, "where this server would not listen"),
    ] {
        let member = fixture.start_member(2, urls, flags, url);
        fixture.cutover(&["--stop", &fixture.kill_command()]).exits(1).says([&*last, text]);
        member.kill();
    }
    fixture.cutover(&["--dry-run"]).exits(1).says([format!("{last} cannot be checked")]);
    fixture.etcdctl("put never fenced");
}

#[test]
fn a_source_that_answers_with_an_error_is_not_lost() {
    for (scheme, flags) in [("http", String::new()), ("https", format!("{SERVER} {CLIENTS}"))] {
        let fixture = Fixture::new(scheme, 1);
        fixture.enable_auth();
        let member = fixture.start_member(0, &fixture.url, &flags, &fixture.url);
        fixture.cutover(&["--dry-run"]).exits(0);
        member.kill();
        let wrong = if scheme == "http" { "password" } else { "ca.pem" };
        fs::copy(fixture.test_dir.join("foreign.pem"), fixture.test_dir.join(wrong))
            .expect("replaced");
        let _member = fixture.start_member(0, &fixture.url, &flags, &fixture.url);
        fixture
            .cutover(&["--source-lost"])
            .exits(1)
            .says(["responds to this command, with an error"]);
        ended(&fixture.begin(&["--source-lost"], None)).exits(1).says(["responds to member"]);
        // While etcd is paused, the kernel still accepts connections to it, but nothing responds.
        fixture.etcd.signal(Signal::STOP);
        fixture.cutover(&["--source-lost"]).exits(0);
    }
}

#[test]
fn a_stop_command_that_hangs_does_not_delay_the_promotion() {
    let fixture = Fixture::new("http", 1);
    let _member = fixture.start_member(0, &fixture.url, "", &fixture.url);
    let stop = format!("{}; exec tail -f /dev/null --pid $PPID", fixture.kill_command());
    fixture.cutover(&["--stop", &stop]).exits(0).says(["the stop command is still running"]);
    fixture.etcdctl("put beer cold");
}

#[test]
fn a_source_is_not_fenced_while_the_lag_is_too_large_for_the_maximum_pause() {
    let fixture = Fixture::new("http", 1);
    let _member = fixture.start_member(0, &fixture.url, "", &fixture.url);
    // Delay each message of the cutover command by one run of `etcdctl put`, so that the source
    // keeps changing.
    let url = fixture.url.clone();
    let slow = fixture.link(move || {
        let _written = clean("etcdctl").args(["put", "beer", "cold", "--endpoints", &url]).output();
    });
    let command =
        fixture.begin(&["--max-pause", "10ms", "--stop", &fixture.kill_command()], Some(&slow));
    let refused = ended(&command).exits(1).says(["waiting for it to catch up", "was not fenced"]);
    assert!(!refused.err.contains("writes are paused") && !is_fenced(fixture.port), "{refused:?}");
}

#[test]
fn the_maximum_pause_holds_even_if_the_standby_freezes_after_the_fence() {
    let fixture = Fixture::new("http", 1);
    let member = Arc::new(fixture.start_member(0, &fixture.url, "", &fixture.url));
    let to_freeze = Arc::new(Mutex::new(Some(Arc::downgrade(&member))));
    let port = fixture.port;
    let link = fixture.link(move || {
        let frozen = to_freeze.lock().expect("no panic").take_if(|_| is_fenced(port));
        frozen.and_then(|member| member.upgrade()).inspect(|member| member.signal(Signal::STOP));
    });
    let command =
        fixture.begin(&["--max-pause", "3s", "--stop", &fixture.kill_command()], Some(&link));
    command.wait_err("lifted the fence");
    fixture.etcdctl("put beer cold");
    member.signal(Signal::CONT);
    ended(&command).exits(1).says(["aborted", "maximum pause of 3000 ms"]);

    // Once the cutover has reached the `Stopping` phase, the maximum pause no longer applies.
    let command = fixture.begin(&["--max-pause", "3s"], Some(&fixture.url));
    command.wait_err("now disable and kill");
    assert!(command.ends_within(Duration::from_secs(4)).is_none() && is_fenced(port));
    fixture.etcd.kill();
    ended(&command).exits(0);
    wait_until("the write is there", || ask(port, "kv/range", r#"{"key":"beer"}"#)["count"] == "1");
}
