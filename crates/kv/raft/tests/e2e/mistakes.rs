//! Tests of mistakes that etcd users are likely to make. Each error must explain the cause and the
//! fix.

use std::io::Write;
use std::net::TcpStream;

use raftwright_testkit::e2e::etcd::start_raft;
use raftwright_testkit::e2e::health::get;
use raftwright_testkit::e2e::{Process, Server, TestDir, free_ports, raft, rejected, run};

#[test]
fn addresses_may_be_urls() {
    let test_dir = TestDir::new();
    let ports: [u16; 3] = free_ports();
    let [own, http, health] = ports.map(|port| format!("http://127.0.0.1:{port}/"));
    let mut command = raft(["server", "--cluster", &own, "--listen", &own, "--bind", &own]);
    command.args(["--http", &http, "--data-dir"]).arg(test_dir.join("data"));
    command.env("RAFT_HEALTH", health);
    let server = Process::spawn(command, "the server", &test_dir.record("server"));
    server.wait_err("this server is the leader");
    let added = run(&test_dir, raft(["member", "add", &own, "--endpoints", &own])).exits(0);
    assert_eq!(added.out, format!("127.0.0.1:{} is already member n1\n", ports[0]));
    assert_eq!([get(ports[1], "/livez").0, get(ports[2], "/livez").0], [200, 200]);
    for wrong in ["http://a", "http://9990", "http://a:9990/v3", "a=http://a:9990", "ftp://a:1"] {
        let asked = run(&test_dir, raft(["status", "--endpoints", wrong]));
        asked.exits(2).says([wrong, "use host:9990, http://host:9990"]);
    }
}

#[test]
fn a_client_at_the_wrong_port_is_told_which_port_to_use() {
    let test_dir = TestDir::new();
    let (server, http) = start_raft(&test_dir);
    // Try both cases, because a client that has a secret starts with a TLS handshake.
    for secret in ["", "the secret of this cluster"] {
        let ask = |verb: &[&str]| {
            let mut command = raft(verb);
            command.args(["--endpoints", &format!(":{http}")]).env("RAFT_SECRET", secret);
            run(&test_dir, command)
        };
        for verb in [&["get", "beer"][..], &["put", "beer", "cold"]] {
            let asked = ask(verb).says(["this is an HTTP address", "--listen"]);
            assert!(!asked.err.contains("log in") && !asked.err.contains("within"), "{asked:?}");
        }
        ask(&["status"]).exits(3).says(["set --endpoints to the servers' --listen addresses"]);
    }
    let mut etcd_client = TcpStream::connect(("127.0.0.1", server.port)).expect("connected");
    etcd_client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").expect("sent");
    server.process().wait_err("clients and browsers need a client URL");
}

#[test]
fn using_the_peer_port_for_http_is_reported_as_a_conflict_within_the_server() {
    let test_dir = TestDir::new();
    for flag in ["--http", "--health"] {
        let [port] = free_ports();
        let mut server = Server::new(&test_dir, &format!(":{port}"), port);
        server.add_arguments(&[flag, &server.address()]);
        let ended = rejected(&test_dir, &mut server).exits(8);
        ended.says([format!("this server also uses port {port} for HTTP")]);
    }
}

#[test]
fn variables_that_a_server_ignores_are_named() {
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let mut server = Server::new(&test_dir, &format!(":{port}"), port);
    let mut command = server.command();
    command.envs([("RAFT_HTPP", ":2379"), ("RAFT_COLOUR", "red"), ("ETCD_NAME", "a")]);
    // These variables cause no warning, because either the server or the clients read them.
    command.envs([("RAFT_NAME", "a"), ("RAFT_SECRET", ""), ("RAFT_ENDPOINTS", ":1")]);
    let process = server.start_as(command, &test_dir);
    process.wait_err("this server is the leader");
    let lines = process.seen().err;
    let warnings = [
        "ETCD_NAME is ignored: to use etcd's variables and flags, run raft etcd",
        "RAFT_COLOUR is ignored: raft server --help lists the variables",
        "RAFT_HTPP is ignored: did you mean RAFT_HTTP?",
    ];
    let ignored: Vec<_> = lines.iter().filter(|line| line.contains(" is ignored: ")).collect();
    assert_eq!(ignored.len(), warnings.len(), "{lines:?}");
    assert!(ignored.iter().zip(warnings).all(|(line, text)| line.contains(text)), "{lines:?}");
}

#[cfg(target_os = "linux")]
#[test]
fn help_that_cannot_be_written_is_a_failure() {
    let full = std::fs::File::options().write(true).open("/dev/full").expect("a device");
    let ended = raft(["--help"]).stdout(full).output().expect("a process");
    assert!(!ended.status.success());
    assert!(String::from_utf8_lossy(&ended.stderr).contains("cannot write to standard output"));
}
