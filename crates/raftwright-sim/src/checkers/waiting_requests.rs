//! Checks that a client with few requests under way never waits for others: each of its requests is
//! handled in the step in which it arrives.

use std::collections::BTreeSet;

use raftwright_protocol::wire::Frame;
use raftwright_server::replica::Origin;
use raftwright_server::server::binding::ConnectionId;

use super::CheckResult;

/// Client requests that arrived since the last step and were not handled yet, by connection and
/// number.
#[derive(Debug, Default)]
pub(super) struct WaitingRequests(BTreeSet<(u64, u64)>);

impl WaitingRequests {
    /// Records the requests that a server received from a client.
    pub(super) fn requests_received(&mut self, from: ConnectionId, frames: &[Frame]) {
        let request = |frame: &Frame| match frame {
            Frame::Request { id, .. } => Some((from.0, *id)),
            _ => None,
        };
        self.0.extend(frames.iter().filter_map(request));
    }

    /// Records a request of a client inside the process of a server.
    pub(super) fn local_request_received(&mut self, origin: &Origin) {
        self.0.insert((origin.connection, origin.request));
    }

    /// Removes a request that the server handles.
    pub(super) fn request_handled(&mut self, origin: &Origin) {
        self.0.remove(&(origin.connection, origin.request));
    }

    /// Checks at the end of a step that the server has handled every request that arrived.
    pub(super) fn check_none_waiting(&mut self, host: usize) -> CheckResult {
        match std::mem::take(&mut self.0).first() {
            None => Ok(()),
            Some((connection, request)) => Err(format!(
                "host {host} keeps request {request} of connection {connection} waiting, whose \
                 client asks for little"
            )),
        }
    }
}
