//! The parts of `raft dev` that other commands need: how clients discover a local test cluster, and
//! the messages that its servers exchange with the `raft dev` process.
//!
//! Each running `raft dev` listens on a control socket. All of a user's control sockets are in one
//! directory that only this user can access. Next to each socket is a `.servers` file with the
//! addresses of that cluster's servers. The file is only valid while a process is listening on the
//! socket.

use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{env, fs, io};

use raftwright::internal::Faults;
use raftwright_protocol::{Address, fill};
use raftwright_server::host::hostname;
use serde::{Deserialize, Serialize};

use crate::secret;
use crate::values::{addresses, join_addresses};

/// The ports that the documentation uses for manually started servers.
const PORTS: [u16; 3] = [9990, 9991, 9992];

/// The timeout for checking whether a server is listening. Local connections take almost no time.
const CONNECT_MAX: Duration = Duration::from_millis(100);

/// Tells `raft dev` that a server has learned of a new leader, or has lost its leader. The server
/// writes it to standard error as a line of JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct LeaderNotice {
    /// The leader's address, or `None` if no leader is known.
    pub leader: Option<String>,
    /// The server's current term.
    pub term: u64,
    /// The human-readable log message.
    pub text: String,
}

/// Returns the servers to contact when the user has not specified any. The list is never empty. It
/// is the first of these that exists:
///
/// 1. The servers of the most recently started `raft dev` cluster.
/// 2. The servers that `raft auth login` saved next to the secret file. `secret_file` is the value
///    of `--secret-file`.
/// 3. The servers on this machine's default ports.
pub(crate) fn default_endpoints(secret_file: Option<&Path>) -> Vec<Address> {
    let listed = |socket: &Path| {
        // The cluster may just have stopped. The next source of endpoints is used then.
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
    let _removed = fs::remove_file(socket.with_extension("servers"));
    let _removed = fs::remove_file(socket);
}

/// Connects to all of this user's running local clusters. Returns each control socket's path and
/// connection, newest first. Stale sockets are removed.
pub fn connect_to_running_clusters() -> Vec<(PathBuf, UnixStream)> {
    let dir = control_sockets_dir();
    let Ok(files) = check_dir_is_private(&dir).and_then(|()| fs::read_dir(&dir)) else {
        return Vec::new();
    };
    // Clusters start and stop at any time, so skip the sockets that have disappeared.
    let mut sockets: Vec<(SystemTime, PathBuf)> = files
        .flatten()
        .filter_map(|file| Some((file.metadata().ok()?.modified().ok()?, file.path())))
        .filter(|(_, path)| path.extension().is_some_and(|extension| extension == "sock"))
        .collect();
    sockets.sort();
    let newest_first = sockets.into_iter().rev();
    // A cluster that does not accept a connection is not running.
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

/// Returns the directory for control sockets. It is in `XDG_RUNTIME_DIR` if that is available, and
/// in the temporary directory otherwise.
pub fn control_sockets_dir() -> PathBuf {
    let runtime = env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let runtime = runtime.filter(|dir| dir.is_absolute() && dir.is_dir());
    let user = rustix::process::getuid().as_raw();
    runtime.unwrap_or_else(env::temp_dir).join(format!("raft-dev-sockets-{user}"))
}

/// Returns an error unless `dir` is a directory that only the current user can access.
pub fn check_dir_is_private(dir: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(dir)?;
    let user = rustix::process::getuid().as_raw();
    if !found.is_dir() || found.uid() != user || found.mode() & 0o077 != 0 {
        let what = format!("{} is accessible to other users", dir.display());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, what));
    }
    Ok(())
}

/// Encodes the faults to inject as one byte, which `raft dev` writes to a server's standard input.
pub fn encode_faults(faults: Faults) -> u8 {
    b'0' + u8::from(faults.is_cut_off) + 2 * u8::from(faults.is_slow)
}

/// Decodes a byte produced by [`encode_faults`]. Returns `None` for any other byte.
pub(crate) fn decode_faults(byte: u8) -> Option<Faults> {
    matches!(byte, b'0'..=b'3')
        .then_some(fill!(Faults { is_cut_off: byte & 1 != 0, is_slow: byte & 2 != 0 }))
}

/// Returns the default loopback ports on which a server is listening. If there are none, tries port
/// 9990 at this machine's host name. If that fails too, returns all default ports, because a server
/// may be about to start.
fn listening_servers(hostname: &str, listens: impl Fn(&Address) -> bool) -> Vec<Address> {
    let local = PORTS.map(Address::local);
    let found: Vec<Address> = local.iter().filter(|address| listens(address)).cloned().collect();
    if !found.is_empty() {
        return found;
    }
    match format!("{hostname}:{}", PORTS[0]).parse::<Address>() {
        Ok(address) if listens(&address) => vec![address],
        _ => local.to_vec(),
    }
}

/// Returns `true` if `endpoints` is the fallback that [`default_endpoints`] returns when it finds
/// no server.
pub(crate) fn is_unanswered_default(endpoints: &[Address]) -> bool {
    endpoints == PORTS.map(Address::local) && !endpoints.iter().any(is_listening)
}

/// Returns `true` if a TCP connection to `address` succeeds.
pub(crate) fn is_listening(address: &Address) -> bool {
    let sockets = (address.host().unwrap_or("127.0.0.1"), address.port()).to_socket_addrs();
    let mut sockets = sockets.into_iter().flatten();
    sockets.any(|socket| TcpStream::connect_timeout(&socket, CONNECT_MAX).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_ports_with_a_listener_are_preferred() {
        let text = |listening: &[&str]| {
            join_addresses(&listening_servers("b", |at| listening.contains(&&*at.to_string())))
        };
        assert_eq!(text(&[]), ":9990,:9991,:9992");
        assert_eq!(text(&[":9990", "b:9990"]), ":9990");
        assert_eq!(text(&["b:9990"]), "b:9990");
        assert_eq!(text(&[":9991", ":9992", ":9993"]), ":9991,:9992");
    }
}
