//! Rejects the kinds of requests that the operator has disabled on the client addresses. gRPC calls
//! are never filtered.

use axum::http::request::Parts;
use raftwright_etcd::{Code, Protocol, Status};

use crate::http::host_check::requested_host;
use crate::http::routes::is_health_path;

/// Selects the HTTP requests to reject, regardless of who sends them. The default rejects nothing.
#[derive(Clone, Debug, Default)]
pub struct RequestFilter {
    /// The hosts allowed in the `Host` header of a request without TLS, as protection against DNS
    /// rebinding. If the list is empty, all hosts are allowed.
    pub hosts: Vec<String>,
    /// Disables the JSON gateway, the console and the console's paths. Health checks, metrics and
    /// `/version` remain available.
    pub refuses_json: bool,
}

impl RequestFilter {
    pub(crate) fn check(
        &self,
        head: &Parts,
        protocol: Protocol,
        has_tls: bool,
    ) -> Result<(), Status> {
        if protocol == Protocol::Grpc {
            return Ok(());
        }
        let path = head.uri.path();
        if self.refuses_json && path != "/version" && !is_health_path(path) {
            let text = "the JSON gateway is disabled (--enable-grpc-gateway=false); use gRPC";
            return Err(Status::refusal(Code::NotFound, text));
        }
        if has_tls || self.hosts.is_empty() {
            return Ok(());
        }
        // A request without a `Host` header is allowed, because browsers always send one.
        match requested_host(&head.headers) {
            Some(host) if !self.hosts.iter().any(|known| known.eq_ignore_ascii_case(&host)) => {
                let text = format!("the host '{}' is not in --host-whitelist", host.escape_debug());
                Err(Status::refusal(Code::PermissionDenied, text))
            }
            _ => Ok(()),
        }
    }
}
