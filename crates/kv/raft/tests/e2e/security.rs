//! Tests of access control against other machines, other local users, and processes that
//! impersonate a member.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use raftwright_protocol::hello::{PeerIdentity, Role};

use raftwright_testkit::e2e::{Cluster, Process, TIMEOUT, Wire, append, raft, run};

/// The cluster secret.
const SECRET: &str = "the secret of this cluster";

/// With `--local-users none`, loopback connections need the cluster secret just as remote ones do.
#[test]
fn a_changed_secret_file_is_reloaded_and_closes_old_connections() {
    const NEW: &str = "the new secret of this cluster";
    let mut cluster = Cluster::new(2);
    let file = cluster.test_dir.join("secret");
    let replace = |text: &str| {
        fs::write(file.with_extension("new"), text).expect("written");
        fs::rename(file.with_extension("new"), &file).expect("renamed");
    };
    replace(SECRET);
    for server in &mut cluster.servers {
        server.add_arguments(&[
            "--secret-file",
            file.to_str().expect("text"),
            "--local-users",
            "none",
        ]);
        server.start(&cluster.test_dir).wait_err("listening at");
    }
    let client = |secret: &str, args: &str| {
        let mut command = raft(args.split(' '));
        command.env("RAFT_ENDPOINTS", cluster.servers[0].address()).env("RAFT_SECRET", secret);
        command
    };
    let put = |secret| run(&cluster.test_dir, client(secret, "put beer cold"));
    let all_say =
        |text| cluster.servers.iter().for_each(|server| drop(server.process().wait_err(text)));
    put("").exits(6);
    put(SECRET).exits(0);
    let watch = client(SECRET, "watch beer --from 2");
    let watch = Process::spawn(watch, "the watch", &cluster.test_dir.record("watch"));
    watch.wait("an event", |seen| seen.out.first().map(drop));

    replace("too short");
    all_say("the old secret stays in use");
    put(SECRET).exits(0);
    replace(NEW);
    all_say("reloaded the secret");
    put(SECRET).exits(6);
    put(NEW).exits(0);
    assert_eq!(watch.wait_end().code(), Some(6));
}

#[test]
fn nobody_can_pretend_to_be_a_member() {
    let cluster = Cluster::start(3);
    let identities: Vec<PeerIdentity> = (0..3)
        .map(|at| {
            let port = cluster.port(at);
            let client = Wire::dial_as(port, Role::Client, PeerIdentity::default());
            client.expect("an answer").1.from
        })
        .collect();
    for (at, member) in identities.iter().enumerate() {
        for role in [Role::Peer, Role::Snapshot, Role::Admission, Role::InitialMember] {
            let port = cluster.port((at + 1) % 3);
            assert!(Wire::dial_as(port, role, member.clone()).is_none(), "{role:?}");
        }
    }
    let process = cluster.servers[1].process();
    process.wait_err("it did not prove that it holds the private key for its data directory");
    append(&cluster.test_dir, "still there", cluster.port(0));
}

/// A connection that starts with a malformed TLS handshake must not receive any data other than a
/// TLS alert.
#[test]
fn a_malformed_tls_handshake_gets_at_most_an_alert() {
    let cluster = Cluster::start(1);
    let mut stream = TcpStream::connect(("127.0.0.1", cluster.port(0))).expect("a connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a limit");
    stream.write_all(&[0x16, 0x03, 0x01, 0x00, 0x05, 1, 0, 0, 1, 0]).expect("written");
    let mut answer = Vec::new();
    // The server may close the connection before it has read everything.
    let _end = stream.read_to_end(&mut answer);
    // A TLS alert has 7 bytes: the record type (21), the version, the length, and a 2-byte body.
    assert!(answer.is_empty() || (answer[0] == 21 && answer.len() == 7), "{answer:?}");
    let _silent = TcpStream::connect(("127.0.0.1", cluster.port(0))).expect("a connection");
    append(&cluster.test_dir, "meanwhile", cluster.port(0));
}
