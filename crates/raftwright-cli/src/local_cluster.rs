//! The part of `raft dev` that all other commands know: how clients find a local cluster, and what its
//! servers exchange with their parent process.
//!
//! The control sockets of all of a user's local clusters are in one directory, which only this user can access.
//! The process that runs a local cluster lists its servers in a file next to its control socket.
//! The list is valid as long as a process listens on the socket.

use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{env, fs, io};

use raftwright::Faults;
use raftwright_protocol::{Address, fill};
use raftwright_service::host::hostname;
use serde::{Deserialize, Serialize};

use crate::secret;
use crate::values::{addresses, join_addresses};

/// Ports that the documentation uses for servers started by hand.
const PORTS: [u16; 3] = [9990, 9991, 9992];

/// Maximum time to connect. Connections on the same machine take almost no time.
const CONNECT_MAX: Duration = Duration::from_millis(100);

/// A server's notice that it knows a new leader, or none any more. A server of a local cluster writes it to
/// standard error as a line of JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct LeaderNotice {
    /// Address of the leader.
    pub leader: Option<String>,
    /// Current term of the server.
    pub term: u64,
    /// The notice for people.
    pub text: String,
}

/// Returns the servers that a client contacts if the user names none: those of the local cluster that was
/// started last, or else those from `raft auth login`, or those of this machine. The list is never empty.
/// `secret_file` contains the secret of the cluster, if it is given.
pub(crate) fn default_endpoints(secret_file: Option<&Path>) -> Vec<Address> {
    let listed = |socket: &Path| {
        let text = fs::read_to_string(socket.with_extension("servers")).ok()?;
        addresses(text.trim()).ok()
    };
    let running = connect_to_running_clusters();
    running
        .iter()
        .find_map(|(socket, _)| listed(socket))
        .or_else(|| secret::known_endpoints(secret_file))
        .unwrap_or_else(|| listening_servers(&hostname(), is_listening))
}

/// Writes the servers' addresses to a file next to the cluster's control socket, where clients find
/// them.
pub fn write_endpoints_file(socket: &Path, servers: &[Address]) -> io::Result<()> {
    let next = socket.with_extension("servers.new");
    fs::write(&next, format!("{}\n", join_addresses(servers)))?;
    fs::rename(next, socket.with_extension("servers"))
}

/// Removes a control socket and the list of servers next to it.
pub fn remove_socket_and_endpoints(socket: &Path) {
    // Either file may be missing already.
    let _ = fs::remove_file(socket.with_extension("servers"));
    let _ = fs::remove_file(socket);
}

/// Returns the control sockets of this user's local clusters, each with a connection, the newest
/// first. Removes sockets on which no process listens any more.
pub fn connect_to_running_clusters() -> Vec<(PathBuf, UnixStream)> {
    let dir = control_sockets_dir();
    let Ok(files) = check_dir_is_private(&dir).and_then(|()| fs::read_dir(&dir)) else {
        return Vec::new();
    };
    let mut sockets: Vec<(SystemTime, PathBuf)> = files
        .flatten()
        .filter_map(|file| Some((file.metadata().ok()?.modified().ok()?, file.path())))
        .filter(|(_, path)| path.extension().is_some_and(|extension| extension == "sock"))
        .collect();
    sockets.sort();
    let newest_first = sockets.into_iter().rev();
    newest_first
        .filter_map(|(_, path)| Some((path.clone(), connect_or_remove_socket(&path).ok()?)))
        .collect()
}

/// Connects to the control socket of a local cluster. Removes the socket if no process listens on
/// it.
pub fn connect_or_remove_socket(socket: &Path) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(socket);
    if stream.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
        remove_socket_and_endpoints(socket);
    }
    stream
}

/// Returns the directory of the control sockets, below `XDG_RUNTIME_DIR` or else below the
/// temporary directory.
pub fn control_sockets_dir() -> PathBuf {
    let runtime = env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let runtime = runtime.filter(|dir| dir.is_absolute() && dir.is_dir());
    let user = rustix::process::getuid().as_raw();
    runtime.unwrap_or_else(env::temp_dir).join(format!("raft-dev-sockets-{user}"))
}

/// Returns an error if other users can access the directory.
pub fn check_dir_is_private(dir: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(dir)?;
    let user = rustix::process::getuid().as_raw();
    if !found.is_dir() || found.uid() != user || found.mode() & 0o077 != 0 {
        let what = format!("{} is accessible to other users", dir.display());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, what));
    }
    Ok(())
}

/// Encodes faults as one byte for the standard input of a server.
pub fn encode_faults(faults: Faults) -> u8 {
    b'0' + u8::from(faults.is_cut_off) + 2 * u8::from(faults.is_slow)
}

/// Decodes a byte from the standard input of a server.
pub(crate) fn decode_faults(byte: u8) -> Option<Faults> {
    matches!(byte, b'0'..=b'3')
        .then_some(fill!(Faults { is_cut_off: byte & 1 != 0, is_slow: byte & 2 != 0 }))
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

/// Returns `true` if [`default_endpoints`] has given these addresses only because it has found no server.
pub(crate) fn is_unanswered_default(endpoints: &[Address]) -> bool {
    endpoints == PORTS.map(Address::local) && !endpoints.iter().any(is_listening)
}

pub(crate) fn is_listening(address: &Address) -> bool {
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
}
