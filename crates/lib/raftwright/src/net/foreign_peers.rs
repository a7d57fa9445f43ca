//! Detects connections from members of the system that this server replaces, such as etcd.
//!
//! Such members use HTTP between peers, so they can never share a cluster with this server. To make
//! the mistake easy to diagnose, the reason is both sent to the remote member and logged locally.

use std::io;

use crate::net::handshake_socket::{HandshakeSocket, READ_BYTES_MIN};
use crate::net::transport::Transport;
use crate::security::policy::{DeniedMember, Security, WRONG_PORT, denied};
use crate::threads::lock;

/// Describes how to recognize members of another system, such as etcd, when they connect to this
/// server's peer port.
#[derive(Debug)]
pub struct ForeignPeers {
    /// Name of the other system, for use in messages.
    pub name: &'static str,
    /// Prefixes of the URL paths that its members request from each other.
    pub paths: &'static [&'static str],
    /// Lowercase name of the HTTP header that carries the sender's cluster ID. The ID has up to 16
    /// hexadecimal digits.
    pub cluster_header: &'static str,
    /// A message that explains why such a member is rejected and what the operator should do.
    pub advice: &'static str,
}

/// Rejects an HTTP connection to the peer port. If the request comes from a foreign member, this
/// first sends it an explanation.
///
/// The `Ok` value is the reason for the rejection. `Err` means that reading the request failed.
pub(crate) async fn reject_http(
    transport: Transport,
    security: &Security,
) -> io::Result<io::Error> {
    let foreign = security.foreign_peers;
    let mut socket = HandshakeSocket::new(transport)?;
    while socket.decoder.buffer().is_empty() {
        socket.transport.readable().await?;
        socket.transport.read_some(&mut socket.decoder, READ_BYTES_MIN)?;
    }

    let head = String::from_utf8_lossy(socket.decoder.buffer()).to_lowercase();
    let path = head.split(' ').nth(1).unwrap_or_default();
    let matches_path =
        |peers: &&ForeignPeers| peers.paths.iter().any(|start| path.starts_with(start));
    let Some(ForeignPeers { name, cluster_header, advice, .. }) = foreign.filter(matches_path)
    else {
        return Ok(denied(WRONG_PORT));
    };

    let id = head.lines().find_map(|line| line.strip_prefix(cluster_header)?.strip_prefix(": "));
    let cluster = id.and_then(|id| u64::from_str_radix(id, 16).ok()).map(|id| u128::from(id) << 64);
    let is_replaced = cluster.is_some_and(|id| lock(&security.replaced).contains(&id));
    // 403 tells the remote member that it was removed from its cluster, and makes it exit.
    let status = if is_replaced { "403 Forbidden" } else { "412 Precondition Failed" };
    let length = advice.len();
    let answer = format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{advice}"
    );
    // The connection is rejected even if the response cannot be delivered.
    let _sent = socket.send_slices([answer.into()].into()).await;

    Ok(match cluster {
        _ if is_replaced => {
            denied(&format!("its {name} cluster was replaced by a forced recovery"))
        }
        Some(cluster) => DeniedMember { cluster, foreign }.into(),
        None => denied(&format!("it appears to be a member of {name}; {advice}")),
    })
}
