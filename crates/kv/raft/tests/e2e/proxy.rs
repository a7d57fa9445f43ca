//! Tests of a member that does not listen at its advertised address itself.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::{io, thread};

use raftwright_testkit::e2e::{Cluster, free_ports, raft, run};

/// Forwards the connections to one loopback port to another.
fn start_proxy(from: u16, to: u16) {
    let listener = TcpListener::bind(("127.0.0.1", from)).expect("a free port");
    let forward = |from: &TcpStream, to: &TcpStream| {
        let [mut from, mut to] = [from, to].map(|it| it.try_clone().expect("a descriptor"));
        thread::spawn(move || {
            // Either end may be killed.
            drop(io::copy(&mut from, &mut to));
            drop(to.shutdown(Shutdown::Both));
        });
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            if let Ok(server) = TcpStream::connect(("127.0.0.1", to)) {
                forward(&client, &server);
                forward(&server, &client);
            }
        }
    });
}

#[test]
fn a_member_is_accepted_once_a_proxy_forwards_its_recorded_address() {
    let mut cluster = Cluster::new(2);
    let [port] = free_ports();
    let hidden = format!(":{port}");
    cluster.servers[1].add_arguments(&["--bind", &hidden]);
    cluster.start_all();
    cluster.servers[1].process().wait_err("it does not answer at its recorded address");

    start_proxy(cluster.port(1), port);
    for key in ["formed", "restarted"] {
        cluster.start_all();
        let put = ["put", key, "x", "--timeout", "30s", "--endpoints", &hidden];
        run(&cluster.test_dir, raft(put)).exits(0);
        cluster.servers[1].kill();
    }
}
