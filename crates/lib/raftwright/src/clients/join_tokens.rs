//! The client side of join tokens: requesting a token from a server, and exchanging a token for a
//! secret.

use std::io::{self, ErrorKind};
use std::time::Duration;

use raftwright_protocol::Address;
use tokio::time::timeout;

use crate::clients::remote_client::ClientOptions;
use crate::net::dial;
use crate::notice;
use crate::security::join_tokens::JoinToken;
use crate::security::policy::{Purpose, Security};
use crate::security::secret::Secret;
use crate::threads::DetachedRuntime;

/// Timeout for creating or redeeming a join token, including the time to connect.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Asks a server to create a join token, which can be exchanged `uses` times for the cluster
/// secret. Blocks for up to 15 s.
///
/// `valid` is clamped to between one second and one year. A server keeps only its 100 most recent
/// tokens.
///
/// # Errors
/// Fails if the server is unreachable, denies access, or has no secret.
pub fn create_join_token(
    server: &Address,
    options: &ClientOptions,
    uses: u16,
    valid: Duration,
) -> io::Result<String> {
    let seconds = u32::try_from(valid.as_secs()).unwrap_or(u32::MAX).max(1);
    let security = Security {
        secret: options.cluster_secret.clone(),
        insecure: options.insecure,
        local_servers: options.local_servers.clone(),
        ..Security::default()
    };
    let join_token = exchange(server, security, Purpose::CreateJoinToken { uses, seconds })?;
    if join_token.is_empty() {
        return Err(io::Error::other("this server has no secret"));
    }
    Ok(join_token)
}

/// Exchanges a join token for a secret at the server that issued the token. Blocks for up to 15 s.
///
/// You do not need this function to add a node, because [`Builder::join`](crate::Builder::join)
/// redeems the token itself.
///
/// # Errors
/// Fails with [`ErrorKind::PermissionDenied`] if the token is no longer valid, and with another
/// error if the server is unreachable.
pub fn redeem_join_token(join_token: &JoinToken) -> io::Result<Secret> {
    let security = Security { secret: join_token.secret.clone(), ..Security::default() };
    let text = exchange(join_token.server(), security, Purpose::RedeemJoinToken)?;
    Secret::parse(&text).map_err(|why| io::Error::new(ErrorKind::InvalidData, why))
}

/// Sends one join token request to a server, and returns the text of the response.
///
/// The request runs on a separate thread, because the caller may already be inside an async
/// runtime.
fn exchange(server: &Address, security: Security, purpose: Purpose) -> io::Result<String> {
    let server = server.to_string();
    let request = async move {
        let (stream, _) = dial::connect(&server, TIMEOUT).await?;
        security.ask_for_text(&stream, purpose).await
    };
    let thread = notice::spawn("raft-token", || {
        let text =
            DetachedRuntime::new()?.get().block_on(async { timeout(TIMEOUT, request).await });
        text.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
    })?;
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
