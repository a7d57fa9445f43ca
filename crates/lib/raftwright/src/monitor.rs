//! Per-client load accounting. A node reports the writes and reads that arrive on its sockets to a
//! [`Monitor`].
//!
//! Only the application knows what its commands mean, so the monitor labels each request and
//! aggregates the statistics. `raft top` is built on this interface.

use std::fmt::Debug;
use std::net::IpAddr;
use std::time::Instant;

use bytes::Bytes;
use raftwright_protocol::{Answer, Request, UserId};
use serde_json::Value;

/// Maximum number of bytes of a key that a [`RecordedCall`] stores.
pub const KEY_BYTES: usize = 96;

/// Receives measurements of client requests from a node. Install it with
/// [`Node::set_monitor`](crate::Node::set_monitor).
///
/// These methods run on the node's event loop. They must not block, and should take less than a
/// microsecond per request.
pub trait Monitor: Debug + Send + Sync {
    /// Sets the name and key of `call` from its encoded command or query. `bytes` comes from the
    /// client and may be malformed.
    fn describe(&self, call: &mut RecordedCall, bytes: &Bytes, is_query: bool);

    /// Records one client's requests that have just completed, or whose connection has closed.
    fn record(&self, user: UserId, address: IpAddr, calls: &[RecordedCall]);

    /// Returns the function to call at the end of `request`, if it belongs in an audit log.
    fn begin_audit(&self, request: &Request) -> Option<AuditEnd>;

    /// Records that a connection was denied. `text` has the address and the reason.
    fn audit_denial(&self, text: &str);

    /// Records that `requests` requests from busy clients were delayed by fair scheduling.
    fn record_delays(&self, requests: u64);

    /// Builds a report on the last `seconds` seconds, and passes it to `done`.
    ///
    /// You can call `done` immediately or later, from any thread. The administrator who requested
    /// the report receives it as [`ServerReport::top`](raftwright_protocol::ServerReport::top). The
    /// report is limited to 450 KiB of JSON.
    fn report(&self, seconds: u32, done: Box<dyn FnOnce(Value) + Send>);
}

/// Receives the user and the address of an audited request, and its answer. There is no answer if
/// the connection has closed first.
pub type AuditEnd = Box<dyn FnOnce(UserId, IpAddr, Option<&Answer>) + Send>;

/// The measurements for one client request. A `RecordedCall` does not keep the request's buffers alive.
#[derive(Clone, Debug)]
pub struct RecordedCall {
    /// Name of the operation, such as `Put`.
    pub name: &'static str,
    /// When the request arrived. This is `None` for a request that waits by design, such as a long
    /// poll, because its duration says nothing about the server's performance.
    pub began: Option<Instant>,
    /// Size of the request in bytes.
    pub received: usize,
    /// Size of the response in bytes.
    pub sent: usize,
    key: [u8; KEY_BYTES],
    key_length: usize,
}

impl RecordedCall {
    /// Creates a call with an empty key and both sizes set to zero.
    #[must_use]
    pub const fn new(name: &'static str, began: Option<Instant>) -> Self {
        Self { name, began, received: 0, sent: 0, key: [0; KEY_BYTES], key_length: 0 }
    }

    /// Sets the key that the request accesses, truncated to [`KEY_BYTES`] bytes.
    pub fn set_key(&mut self, key: &[u8]) {
        self.key_length = key.len().min(KEY_BYTES);
        self.key[..self.key_length].copy_from_slice(&key[..self.key_length]);
    }

    /// Returns the possibly truncated key, or an empty slice if no key was set.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key[..self.key_length]
    }
}
