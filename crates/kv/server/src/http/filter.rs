//! Rejects the kinds of requests that the operator has disabled on the client addresses. gRPC calls
//! over HTTP/2 are never filtered.

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Version, header};
use raftwright_etcd_api::{Code, Protocol, Status};

use crate::http::host_check::requested_host;

/// Selects the HTTP requests to reject, regardless of who sends them. The default rejects only the
/// requests to the JSON gateway that a browser sends on behalf of another site.
#[derive(Clone, Debug, Default)]
pub struct RequestFilter {
    /// The hosts allowed in the `Host` header of a request without TLS, as protection against DNS
    /// rebinding. If the list is empty, all hosts are allowed.
    pub hosts: Vec<String>,
    /// Disables the JSON gateway, the console and the console's paths. Health checks, metrics and
    /// `/version` remain available.
    pub rejects_json: bool,
    /// The sites, such as `https://app.example`, whose pages may call the JSON gateway (CORS).
    pub origins: Vec<String>,
}

/// Returns `true` if a browser has sent the request on behalf of another site.
fn is_cross_site(headers: &HeaderMap) -> bool {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let host = text("host").unwrap_or_default();
    let is_own = |origin: &str| origin.split_once("://").is_some_and(|(_, own)| own == host);
    // Prefer `Sec-Fetch-Site`. HTTP/2 requests have no `Host` header to compare `Origin` with, but
    // all browsers that use HTTP/2 send `Sec-Fetch-Site`.
    match text("sec-fetch-site") {
        Some(site) => !matches!(site, "same-origin" | "none"),
        None => text("origin").is_some_and(|origin| !is_own(origin)),
    }
}

impl RequestFilter {
    /// Returns the `Origin` of a request to the JSON gateway or for a health check, if it is one of
    /// [`Self::origins`].
    pub(crate) fn allowed_origin<'a>(&self, head: &'a Parts) -> Option<&'a HeaderValue> {
        let origin = head.headers.get(header::ORIGIN)?;
        let is_listed = self.origins.iter().any(|known| origin == known);
        let is_shared = Protocol::of(head) == Protocol::Json || is_health_path(head.uri.path());
        (is_listed && is_shared).then_some(origin)
    }

    pub(crate) fn check(
        &self,
        head: &Parts,
        protocol: Protocol,
        has_tls: bool,
    ) -> Result<(), Status> {
        // A page can send a request that looks like gRPC over HTTP/1.1.
        if protocol == Protocol::Grpc && head.version == Version::HTTP_2 {
            return Ok(());
        }
        let path = head.uri.path();
        if self.rejects_json && path != "/version" && !is_health_path(path) {
            let text = "the JSON gateway is disabled (--enable-grpc-gateway=false); use gRPC";
            return Err(Status::rejection(Code::NotFound, text));
        }
        if protocol != Protocol::Other
            && path != "/version"
            && is_cross_site(&head.headers)
            && self.allowed_origin(head).is_none()
        {
            let text = "cross-site requests from a browser are not allowed; use an API client, or \
                        name the site in --cors";
            return Err(Status::rejection(Code::PermissionDenied, text));
        }
        self.check_host(head, has_tls)
    }

    pub(crate) fn check_host(&self, head: &Parts, has_tls: bool) -> Result<(), Status> {
        if has_tls || self.hosts.is_empty() {
            return Ok(());
        }
        // A request without a `Host` header is allowed, because browsers always send one.
        match requested_host(&head.headers) {
            Some(host) if !self.hosts.iter().any(|known| known.eq_ignore_ascii_case(&host)) => {
                let text = format!("the host '{}' is not in --host-whitelist", host.escape_debug());
                Err(Status::rejection(Code::PermissionDenied, text))
            }
            _ => Ok(()),
        }
    }
}

/// Returns `true` for the health check and metrics paths, which need no authentication.
pub(crate) fn is_health_path(path: &str) -> bool {
    ["/livez", "/readyz", "/health", "/metrics"].contains(&path)
        || ["/livez/", "/readyz/"].iter().any(|probe| path.starts_with(probe))
}
