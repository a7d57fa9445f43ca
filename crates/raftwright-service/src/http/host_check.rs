//! Protection against requests that web pages of other sites send through a user's browser.
//!
//! A page of another site can send simple requests to any server, without reading the answers.
//! Requests that change something therefore need a content type that simple requests cannot have.
//! Such a page can also make its own host name resolve to this machine, so that this server belongs
//! to the same site. A server that listens on this machine only therefore accepts no other host
//! names than those of this machine.

use std::net::IpAddr;

use axum::http::header::{self, HeaderName, HeaderValue};
use axum::http::{HeaderMap, StatusCode};
use raftwright_etcd::{Code, Status};

/// The page loads nothing from other sites, cannot be framed, and cannot turn text into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// Content type of a message. A form cannot send it, and a script of another site needs permission
/// for it first.
pub(crate) const MESSAGE_TYPE: &str = "application/octet-stream";

const HEADERS: [(HeaderName, &str); 4] = [
    (header::CONTENT_SECURITY_POLICY, POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-cache"),
];

/// Refuses a request for another host name, if the server listens on this machine only. `own_host` is the host
/// that was given for it.
pub fn check_host(own_host: Option<&str>, headers: &HeaderMap) -> Result<(), Status> {
    let (Some(own_host), Some(host)) = (own_host, requested_host(headers)) else { return Ok(()) };
    if own_host.eq_ignore_ascii_case(&host) || is_safe_host(&host) {
        return Ok(());
    }
    let what = format!(
        "this server is for its own machine only and does not answer to the name '{}'; use localhost",
        host.escape_debug()
    );
    Err(Status::refusal(Code::PermissionDenied, what))
}

/// Adds the headers that tell a browser to protect a response from other sites.
pub(crate) fn add_security_headers(headers: &mut HeaderMap) {
    for (name, value) in HEADERS {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
}

/// Returns the reason to refuse a request, if the browser says that another site's page has sent it.
pub(crate) fn other_site(headers: &HeaderMap) -> Option<String> {
    let site = headers.get("sec-fetch-site")?.to_str().ok()?;
    (!matches!(site, "same-origin" | "none"))
        .then(|| format!("a page of another site asked ({site})"))
}

/// Returns the reason to refuse an HTTP request that changes something, if another site's page may
/// have sent it.
pub fn cross_site_refusal(headers: &HeaderMap) -> Option<(StatusCode, String)> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    if let Some(why) = other_site(headers) {
        return Some((StatusCode::FORBIDDEN, why));
    }
    let kind = text("content-type").unwrap_or_default().split(';').next().unwrap_or_default();
    if !kind.trim().eq_ignore_ascii_case(MESSAGE_TYPE) {
        return Some((
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            format!("the message has to come with the header content-type: {MESSAGE_TYPE}"),
        ));
    }
    None
}

/// Returns the host that an HTTP request names, without its port.
pub(crate) fn requested_host(headers: &HeaderMap) -> Option<String> {
    let value = headers.get(header::HOST)?;
    let text = String::from_utf8_lossy(value.as_bytes()).into_owned();
    let host = match text.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => &text,
    };
    Some(host.trim_matches(['[', ']']).to_ascii_lowercase())
}

/// Returns `true` for hosts that no DNS server can point at this machine: IP addresses and
/// `localhost`. Names below `localhost` are not accepted, because a browser opens separate
/// connections for each of them.
fn is_safe_host(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod fuzz;
