//! Requests that the operator has turned off at the addresses for clients. gRPC is never among them.

use axum::http::request::Parts;
use raftwright_etcd::{Code, Protocol, Status};

use crate::http::host_check::requested_host;
use crate::http::routes::is_health_path;

/// Chooses the requests that are refused, whoever sends them. By default there are none.
#[derive(Clone, Debug, Default)]
pub struct RequestFilter {
    /// Hosts that a request without TLS may name, against DNS rebinding. Without any, it may name all.
    pub hosts: Vec<String>,
    /// Turns off the JSON gateway, and the console with its paths. Health checks, metrics and `/version` stay.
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
            let text = "this server has --enable-grpc-gateway=false; use gRPC";
            return Err(Status::refusal(Code::NotFound, text));
        }
        if has_tls || self.hosts.is_empty() {
            return Ok(());
        }
        // A browser always names the host.
        match requested_host(&head.headers) {
            Some(host) if !self.hosts.iter().any(|known| known.eq_ignore_ascii_case(&host)) => {
                let text = format!("the host '{}' is not in --host-whitelist", host.escape_debug());
                Err(Status::refusal(Code::PermissionDenied, text))
            }
            _ => Ok(()),
        }
    }
}
