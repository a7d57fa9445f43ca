//! The network layer: accepts and opens TCP connections, runs their handshakes, and sends and
//! receives frames.

pub(crate) mod connection;
pub(crate) mod dial;
pub(crate) mod foreign_peers;
pub(crate) mod handshake_socket;
pub(crate) mod handshake_threads;
pub(crate) mod reader;
pub(crate) mod rendezvous;
pub(crate) mod transport;
