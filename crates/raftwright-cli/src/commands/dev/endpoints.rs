//! Default endpoints of clients: the servers of the local cluster that was started last, or else those
//! of the cluster that `raft login` was used for, or those of this machine on the ports 9990 to 9992.
//!
//! The process that runs a local cluster lists its servers in a file next to its control socket.
//! The list is valid as long as a process listens on the socket.

use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use raftwright_protocol::Address;

use super::control;
use crate::args::addresses;
use crate::select::join_addresses;
use crate::{machine, secret};

/// Ports that the documentation uses for servers started by hand.
const PORTS: [u16; 3] = [9990, 9991, 9992];

/// Maximum time to connect. Connections on the same machine take almost no time.
const CONNECT_MAX: Duration = Duration::from_millis(100);

/// Returns the servers that a client contacts if the user names none. The list is never empty.
/// `secret_file` contains the secret of the cluster, if it is given.
pub(in crate::commands) fn default_endpoints(secret_file: Option<&Path>) -> Vec<Address> {
    let listed = |socket: &Path| {
        let text = fs::read_to_string(socket.with_extension("servers")).ok()?;
        addresses(text.trim()).ok()
    };
    let running = control::connect_to_running_clusters();
    running
        .iter()
        .find_map(|(socket, _)| listed(socket))
        .or_else(|| secret::known_endpoints(secret_file))
        .unwrap_or_else(|| listening_servers(&machine::hostname(), is_listening))
}

/// Writes the servers' addresses to a file next to the cluster's control socket, where clients find
/// them.
pub(super) fn write_endpoints_file(socket: &Path, servers: &[Address]) -> io::Result<()> {
    let next = socket.with_extension("servers.new");
    fs::write(&next, format!("{}\n", join_addresses(servers)))?;
    fs::rename(next, socket.with_extension("servers"))
}

/// Removes a control socket and the list of servers next to it.
pub(super) fn remove_socket_and_endpoints(socket: &Path) {
    // Either file may be missing already.
    let _ = fs::remove_file(socket.with_extension("servers"));
    let _ = fs::remove_file(socket);
}

/// Returns those default ports on which a server listens, or else the server at the name of this
/// machine. If there is none, returns all default ports, because a server may be about to start.
fn listening_servers(hostname: &str, listens: impl Fn(&Address) -> bool) -> Vec<Address> {
    let local = PORTS.map(Address::local);
    let found: Vec<Address> = local.iter().filter(|address| listens(address)).cloned().collect();
    if !found.is_empty() {
        return found;
    }
    let named = format!("{hostname}:{}", PORTS[0]).parse().ok().filter(listens);
    named.map_or_else(|| local.to_vec(), |address| vec![address])
}

fn is_listening(address: &Address) -> bool {
    let sockets = (address.host().unwrap_or("127.0.0.1"), address.port()).to_socket_addrs();
    let mut sockets = sockets.into_iter().flatten();
    sockets.any(|socket| TcpStream::connect_timeout(&socket, CONNECT_MAX).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_the_usual_ports_those_with_a_server_are_asked() {
        let text = |listening: &[&str]| {
            join_addresses(&listening_servers("b", |at| listening.contains(&&*at.to_string())))
        };
        assert_eq!(text(&[]), ":9990,:9991,:9992");
        assert_eq!(text(&[":9990", "b:9990"]), ":9990");
        assert_eq!(text(&["b:9990"]), "b:9990");
        assert_eq!(text(&[":9991", ":9992", ":9993"]), ":9991,:9992");
    }

    #[test]
    fn a_list_is_replaced_and_removed_with_its_socket() {
        let dir = tempfile::tempdir().expect("a directory");
        let socket = dir.path().join("7.sock");
        for servers in [vec![Address::local(1)], vec![Address::local(1), Address::local(2)]] {
            write_endpoints_file(&socket, &servers).expect("written");
            let text = fs::read_to_string(dir.path().join("7.servers")).expect("read");
            assert_eq!(addresses(text.trim()), Ok(servers));
        }
        remove_socket_and_endpoints(&socket);
        assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 0);
    }
}
