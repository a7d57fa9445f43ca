//! Lets a client reach a cluster through the port of a [front end](crate::internal), such as an
//! HTTP server, instead of through the members' native port.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_protocol::Address;

use crate::net::dial::DialError;

/// The future that tunnel methods return. It runs on the client's runtime.
pub type TunnelFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, DialError>> + Send + 'a>>;

/// Opens client connections over another protocol. The server side of the tunnel must pass each
/// request to [`relay`](crate::Node::relay).
pub trait Tunnel: Send + Sync {
    /// Connects to the server at one of the client's endpoints.
    fn connect(&self, endpoint: Address) -> TunnelFuture<'_, Arc<dyn TunnelConnection>>;
}

/// An open [`Tunnel`] connection. Several requests can be in flight at the same time. After an
/// error, the client reconnects.
pub trait TunnelConnection: Send + Sync {
    /// Returns the ID of the server's cluster, if the server belongs to one.
    fn cluster(&self) -> Option<u128>;

    /// Sends an encoded request, and returns the encoded reply. An implementation must not retry
    /// the request.
    ///
    /// `secret` is a random value that identifies the client, and must be sent along with the
    /// request. Return [`DialError::Denied`] only if this attempt was certainly not applied.
    fn send(&self, secret: u128, request: Bytes) -> TunnelFuture<'_, Bytes>;

    /// Checks that the server is alive, and completes when it has responded.
    fn ping(&self) -> TunnelFuture<'_, ()>;
}
