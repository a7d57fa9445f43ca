//! Members of a system that the program replaces. They speak HTTP, so they never share a cluster with this server.
//! Both sides are told.

use std::io;

use crate::net::handshake_socket::{HandshakeSocket, READ_BYTES_MIN};
use crate::net::transport::Transport;
use crate::security::policy::{DeniedMember, WRONG_PORT, denied};

/// How to recognise the members of another system that dial the port of this one's members.
#[derive(Debug)]
pub struct ForeignPeers {
    /// Name of that system.
    pub name: &'static str,
    /// Beginnings of the paths that its members ask of each other.
    pub paths: &'static [&'static str],
    /// Name of the header with the id of the sender's cluster, in lower case. The id has up to 16 hexadecimal digits.
    pub cluster_header: &'static str,
    /// Why such a member is refused, and what to do.
    pub advice: &'static str,
}

/// Refuses a connection that speaks HTTP. Returns the reason as an error.
pub(crate) async fn refuse_http(
    transport: Transport,
    foreign: Option<&'static ForeignPeers>,
) -> io::Result<io::Error> {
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
    // Use 412: after 403 or 410, the other end might conclude that it was removed from its cluster.
    let length = advice.len();
    let answer = format!(
        "HTTP/1.1 412 Precondition Failed\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{advice}"
    );
    // The refusal holds even if the other end has gone.
    let _sent = socket.send_slices([answer.into()].into()).await;
    let id = head.lines().find_map(|line| line.strip_prefix(cluster_header)?.strip_prefix(": "));
    Ok(match id.and_then(|id| u64::from_str_radix(id, 16).ok()) {
        Some(id) => DeniedMember { cluster: u128::from(id) << 64, foreign }.into(),
        None => denied(&format!("it asks like a member of {name}; {advice}")),
    })
}
