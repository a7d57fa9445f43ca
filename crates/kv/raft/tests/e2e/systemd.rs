//! Tests of systemd's `Type=notify`. A server reports its readiness, its role and its shutdown.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process;

use raftwright_testkit::e2e::{Cluster, Server, TIMEOUT};

/// Stands in for systemd, and receives the notifications of one server.
struct Manager(UnixDatagram);

impl Manager {
    /// Starts the server as systemd does.
    fn start(cluster: &mut Cluster, position: usize, socket: UnixDatagram, name: &str) -> Self {
        socket.set_read_timeout(Some(TIMEOUT)).expect("set");
        let mut command = cluster.servers[position].command();
        command.env("NOTIFY_SOCKET", name);
        cluster.servers[position].start_as(command, &cluster.test_dir);
        Self(socket)
    }

    /// Returns the next notification.
    fn next(&self) -> String {
        let mut bytes = [0; 4096];
        let size = self.0.recv(&mut bytes).expect("a report");
        String::from_utf8(bytes[..size].to_vec()).expect("text")
    }

    /// Waits for a notification that contains `text`.
    fn wait_for(&self, text: &str) -> String {
        loop {
            let report = self.next();
            if report.contains(text) {
                return report;
            }
        }
    }
}

#[test]
fn a_server_reports_its_state_to_systemd() {
    let mut cluster = Cluster::new(2);
    // A socket path is limited to 107 bytes, which a path in the build directory may exceed.
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    let first = Manager::start(&mut cluster, 0, socket, path.to_str().expect("text"));
    // The server reports readiness before the cluster exists, because systemd must not wait for the
    // other machines.
    assert_eq!(first.next(), "READY=1\nSTATUS=waiting to become a member of a cluster");

    let name = format!("raft-e2e-notify-{}-{}", process::id(), cluster.port(1));
    let address = SocketAddr::from_abstract_name(&name).expect("a short name");
    let socket = UnixDatagram::bind_addr(&address).expect("a socket");
    let second = Manager::start(&mut cluster, 1, socket, &format!("@{name}"));
    assert!(second.next().starts_with("READY=1\n"));
    let (leader, follower) = match cluster.leader() {
        0 => (&first, &second),
        _ => (&second, &first),
    };
    let leads = leader.wait_for(" is the leader, term ");
    let id = leads.strip_prefix("STATUS=").and_then(|line| line.split(' ').next()).expect("an id");
    follower.wait_for(&format!(" follows {id}, term "));

    cluster.servers.iter_mut().for_each(|server| {
        Server::terminate(server);
    });
    for manager in [first, second] {
        manager.wait_for("STOPPING=1");
    }
}

#[test]
fn a_notification_that_cannot_be_sent_is_logged() {
    let mut cluster = Cluster::new(1);
    let name = format!("raft-e2e-deaf-{}-{}", process::id(), cluster.port(0));
    let address = SocketAddr::from_abstract_name(&name).expect("a short name");
    let socket = UnixDatagram::bind_addr(&address).expect("a socket");
    socket.shutdown(std::net::Shutdown::Read).expect("shut down");
    let _manager = Manager::start(&mut cluster, 0, socket, &format!("@{name}"));
    cluster.servers[0].process().wait_err("to systemd: ");
}
