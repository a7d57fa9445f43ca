//! Tests with more connections than a process may have open files.

use std::net::TcpStream;
use std::process::Command;

use raftwright_testkit::e2e::{Cluster, Load, Server, agree, append};

/// The command of the server with a limit on open files.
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
    cluster.servers[0].start_as(command, &cluster.scene);
    append(&cluster.scene, "first", cluster.port(0));
    // Large messages, so that the log needs new segments.
    let message = |client, count| format!("m{client}-{count}-{}", "x".repeat(30_000));
    let load = Load::of(&cluster.running(), 2, message);
    load.wait_for_more(4);
    let dial = |_| TcpStream::connect(("127.0.0.1", cluster.port(0))).expect("accepted");
    let crowd: Vec<TcpStream> = (0..300).map(dial).collect();
    cluster.servers[0].process().wait_err("too many connections: this process may have 256 open");
    load.wait_for_more(200);
    drop(crowd);
    let report = load.finish();
    append(&cluster.scene, "in-again", cluster.port(0));
    let seen = cluster.servers[0].process().seen();
    let lacks = |line: &String| line.contains("Too many open files");
    assert!(!seen.err.iter().any(lacks), "{}", seen.story());
    agree(&cluster, &report);
}
