//! The interface through which a node reports the calls on its own port to the application, which alone
//! knows what its commands mean.

use std::net::IpAddr;
use std::pin::Pin;
use std::time::Duration;

use raftwright_replica::server::EndedCall;
use serde_json::Value;

/// Completes when a call's reply may be sent. This must not take more than about a second.
pub type Recorded = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Install it with [`Node::set_monitor`](crate::Node::set_monitor).
///
/// These methods run on the node's event loop. They must not block, and should take less than a
/// microsecond per request.
pub trait Monitor: Send + Sync {
    /// Records a call that has just ended. If the result is set, the call's reply waits for it.
    fn record(&self, call: &EndedCall, took: Duration) -> Option<Recorded>;

    /// Records that a connection was denied.
    fn record_denial(&self, from: IpAddr, why: &str);

    /// Records that `requests` requests from busy clients were delayed by fair scheduling.
    fn record_delays(&self, requests: u64);

    /// Builds a report on the last `seconds` seconds, and passes it to `done`.
    ///
    /// You can call `done` immediately or later, from any thread. The administrator who requested
    /// the report receives it as [`ServerReport::top`](raftwright_protocol::ServerReport::top). The
    /// report is limited to 450 KiB of JSON.
    fn report(&self, seconds: u32, done: Box<dyn FnOnce(Value) + Send>);
}
