//! A way for a client through the port of a [front end](crate::frontend), in the place of the members' own port.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_protocol::Address;

use crate::net::dial::DialError;

/// The result of a step of a [`Tunnel`]. It is awaited in the runtime of the client.
pub type TunnelFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, DialError>> + Send + 'a>>;

/// Opens connections over another protocol. The server passes what arrives to [`relay`](crate::frontend::Frontend::relay).
pub trait Tunnel: Send + Sync {
    /// Connects to the server that an endpoint of the client stands for.
    fn connect(&self, endpoint: Address) -> TunnelFuture<'_, Arc<dyn TunnelConnection>>;
}

/// A connection of a [`Tunnel`]. Several requests may be under way. After an error, the client connects again.
pub trait TunnelConnection: Send + Sync {
    /// Returns the id of the server's cluster, if it has one.
    fn cluster(&self) -> Option<u128>;

    /// Sends an encoded request once, together with the secret of its client, and returns the encoded reply.
    /// [`DialError::Denied`] says that this attempt was not applied.
    fn send(&self, secret: u128, request: Bytes) -> TunnelFuture<'_, Bytes>;

    /// Completes when the server has shown that it runs.
    fn ping(&self) -> TunnelFuture<'_, ()>;
}
