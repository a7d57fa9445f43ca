//! Accounting of the load by client: a node tells a [`Monitor`] about the writes and reads that arrive on its sockets.
//!
//! Only the program knows what its commands mean, so it names them and keeps the sums. `raft top` is built on this.

use std::fmt::Debug;
use std::net::IpAddr;
use std::time::Instant;

use bytes::Bytes;
use raftwright_protocol::UserId;
#[doc(no_inline)]
pub use serde_json::Value;

/// Bytes of a key that a [`Call`] keeps.
pub const KEY_BYTES: usize = 96;

/// Receiver of a node's measurements; see [`Frontend::set_monitor`](crate::frontend::Frontend::set_monitor).
///
/// The event loop of the node calls these methods, so they must not block, and should take less than a microsecond
/// for each call.
pub trait Monitor: Debug + Send + Sync {
    /// Sets the name and the key of a call from its command or query, which may be malformed.
    fn describe(&self, call: &mut Call, bytes: &Bytes, is_query: bool);

    /// Records calls of one client that were just answered, or whose connection has ended.
    fn record(&self, user: UserId, address: IpAddr, calls: &[Call]);

    /// Records that this many requests of busy clients had to wait for their turn.
    fn record_delays(&self, requests: u64);

    /// Passes a report about the last seconds to `done`, now or later, on any thread. An administrator has asked for
    /// it, and gets it as [`ServerReport::top`](crate::client::ServerReport::top). It may have 450 KiB as JSON.
    fn report(&self, seconds: u32, done: Box<dyn FnOnce(Value) + Send>);

    /// Passes the result of the program's own checks to `done`, in the same way; `null` if it makes none. The
    /// administrator gets it as [`ServerReport::inspection`](crate::client::ServerReport::inspection).
    fn inspect(&self, done: Box<dyn FnOnce(Value) + Send>) {
        done(Value::Null);
    }
}

/// One request of a client. It holds no memory of the request.
#[derive(Clone, Debug)]
pub struct Call {
    /// Name of the operation, such as `Put`.
    pub name: &'static str,
    /// Time of its arrival; `None` if it waits by design, so that its duration says nothing about the server.
    pub began: Option<Instant>,
    /// Bytes of the request.
    pub received: usize,
    /// Bytes of the response.
    pub sent: usize,
    key: [u8; KEY_BYTES],
    key_length: usize,
}

impl Call {
    /// Creates a call without a key and without bytes.
    #[must_use]
    pub const fn new(name: &'static str, began: Option<Instant>) -> Self {
        Self { name, began, received: 0, sent: 0, key: [0; KEY_BYTES], key_length: 0 }
    }

    /// Sets the key that the call is about. Only [`KEY_BYTES`] of it are kept.
    pub fn set_key(&mut self, key: &[u8]) {
        self.key_length = key.len().min(KEY_BYTES);
        self.key[..self.key_length].copy_from_slice(&key[..self.key_length]);
    }

    /// Returns the beginning of the key; it is empty if there is none.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key[..self.key_length]
    }
}
