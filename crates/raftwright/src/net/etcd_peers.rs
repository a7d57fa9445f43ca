//! Members of etcd. They speak another protocol, so they never share a cluster with this server. Both sides are told.

use std::io;

use crate::net::handshake_socket::{HandshakeSocket, READ_BYTES_MIN};
use crate::net::transport::Transport;
use crate::security::policy::{DeniedMember, WRONG_PORT, denied};

/// Why a member of etcd is refused, and what to do.
pub(crate) const NEVER_SHARED: &str = "etcd and this server cannot share a cluster; stop etcd on all \
    members, and move its data with: raft snapshot restore";

/// Beginnings of the paths that members of etcd ask of each other.
const PATHS: [&str; 5] = ["/raft", "/members", "/version", "/downgrade", "/leases"];

/// Header with the id of the sender's cluster, in hexadecimal.
const CLUSTER_HEADER: &str = "x-etcd-cluster-id: ";

/// Refuses a connection that speaks HTTP. Returns the reason as an error.
pub(crate) async fn refuse_http(transport: Transport) -> io::Result<io::Error> {
    let mut socket = HandshakeSocket::new(transport)?;
    while socket.decoder.buffer().is_empty() {
        socket.transport.readable().await?;
        socket.transport.read_some(&mut socket.decoder, READ_BYTES_MIN)?;
    }
    let head = String::from_utf8_lossy(socket.decoder.buffer()).to_lowercase();
    let path = head.split(' ').nth(1).unwrap_or_default();
    if !PATHS.iter().any(|start| path.starts_with(start)) {
        return Ok(denied(WRONG_PORT));
    }
    // etcd logs the text of this status. After some others it would take itself for removed.
    let length = NEVER_SHARED.len();
    let answer = format!(
        "HTTP/1.1 412 Precondition Failed\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{NEVER_SHARED}"
    );
    // The refusal holds even if the other end has gone.
    let _told = socket.send_slices([answer.into()].into()).await;
    let id = head.lines().find_map(|line| line.strip_prefix(CLUSTER_HEADER));
    Ok(match id.and_then(|id| u64::from_str_radix(id, 16).ok()) {
        Some(id) => DeniedMember { cluster: u128::from(id) << 64, is_etcd: true }.into(),
        None => denied(&format!("it asks like a member of etcd; {NEVER_SHARED}")),
    })
}
