//! Tests with more connections than the server's open file limit allows.

use std::net::TcpStream;
use std::process::Command;

use raftwright_testkit::e2e::health::get;
use raftwright_testkit::e2e::http2::{Http2, field};
use raftwright_testkit::e2e::{Cluster, Load, Server, agree, append, free_ports};

/// Returns the server's command, wrapped to run with a limit of `count` open files.
fn with_descriptors(server: &Server, count: u32) -> Command {
    let inner = server.command();
    let mut command = Command::new("sh");
    command.args(["-c", &format!("ulimit -n {count} && exec \"$0\" \"$@\"")]);
    command.arg(inner.get_program()).args(inner.get_args());
    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

#[test]
fn too_many_connections_are_closed_and_the_log_still_works() {
    let mut cluster = Cluster::new(1);
    let command = with_descriptors(&cluster.servers[0], 256);
    cluster.servers[0].start_as(command, &cluster.test_dir);
    append(&cluster.test_dir, "first", cluster.port(0));
    // Use large messages, so that the log has to open new segments.
    let message = |client, count| format!("m{client}-{count}-{}", "x".repeat(30_000));
    let load = Load::of(&cluster.running(), 2, message);
    load.wait_for_more(4);
    let dial = |_| TcpStream::connect(("127.0.0.1", cluster.port(0))).expect("accepted");
    let crowd: Vec<TcpStream> = (0..300).map(dial).collect();
    cluster.servers[0]
        .process()
        .wait_err("too many connections: this process is limited to 256 open");
    load.wait_for_more(200);
    drop(crowd);
    let report = load.finish();
    append(&cluster.test_dir, "in-again", cluster.port(0));
    let seen = cluster.servers[0].process().seen();
    let lacks = |line: &String| line.contains("Too many open files");
    assert!(!seen.err.iter().any(lacks), "{}", seen.story());
    agree(&cluster, &report);
}

#[test]
fn a_flood_of_unauthenticated_connections_starves_neither_clients_nor_the_log_of_descriptors() {
    let mut cluster = Cluster::new(1);
    let [http, health] = free_ports();
    cluster.servers[0].add_arguments(&[
        "--http",
        &format!(":{http}"),
        "--health",
        &format!(":{health}"),
    ]);
    let command = with_descriptors(&cluster.servers[0], 256);
    cluster.servers[0].start_as(command, &cluster.test_dir).wait_err("this server is the leader");
    let mut client = Http2::open(http, 1 << 20);
    client.ask("KV/Put", &field(1, "a"));
    let dial = |port| TcpStream::connect(("127.0.0.1", port)).expect("accepted");
    let _crowd: Vec<TcpStream> =
        [cluster.port(0), http, health].repeat(100).into_iter().map(dial).collect();
    // These writes make the log open new segments.
    (0..20).for_each(|_| {
        drop(client.ask("KV/Put", &[field(1, "a"), field(2, vec![0; 1 << 20])].concat()))
    });
    Http2::open(http, 1 << 20).ask("KV/Put", &field(1, "a"));
    assert_eq!([http, health].map(|port| get(port, "/livez").0), [200, 200]);
    append(&cluster.test_dir, "beer", cluster.port(0));
}
