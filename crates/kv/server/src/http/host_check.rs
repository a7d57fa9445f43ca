//! Protects against requests that a malicious website sends through a user's browser.
//!
//! There are two attacks:
//!
//! - Cross-site request forgery. Any page can send CORS "simple requests" to any server, although
//!   it cannot read the responses. Requests that change state must therefore have a content type
//!   that simple requests cannot use.
//! - DNS rebinding. A site can make its own host name resolve to this machine, so that the browser
//!   treats this server as part of that site. A browser must therefore use one of the
//!   server's own names.

use std::net::IpAddr;

use axum::http::header::{self, HeaderName, HeaderValue};
use axum::http::{HeaderMap, StatusCode, Uri};
use raftwright_etcd_api::{Code, Status};

use crate::Config;

/// The content security policy. The console may not load anything from other sites, may not be
/// framed, and may not turn strings into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// The content type required for posting a message. An HTML form cannot send it, and a cross-site
/// script would need CORS permission first.
pub(crate) const MESSAGE_TYPE: &str = "application/octet-stream";

const HEADERS: [(HeaderName, &str); 4] = [
    (header::CONTENT_SECURITY_POLICY, POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-cache"),
];

/// Rejects a request whose `Host` header could be the result of DNS rebinding.
///
/// `own_hosts`, `localhost` and IP addresses are accepted.
pub fn check_host<'a>(
    own_hosts: impl IntoIterator<Item = &'a str>,
    headers: &HeaderMap,
) -> Result<(), Status> {
    let Some(host) = requested_host(headers) else { return Ok(()) };
    let is_own =
        |own: &str| own.trim_end_matches('.').eq_ignore_ascii_case(host.trim_end_matches('.'));
    if is_safe_host(&host) || own_hosts.into_iter().any(is_own) {
        return Ok(());
    }
    let what = format!(
        "this server does not accept the host name '{}' from a browser; use localhost or an IP \
         address, or give the server that name in --client-url (--advertise-client-urls) or \
         --host-whitelist",
        host.escape_debug()
    );
    Err(Status::rejection(Code::PermissionDenied, what))
}

/// Returns the names by which an operator has made a server known. No other site controls them.
pub(crate) fn own_hosts(config: &Config) -> Vec<String> {
    let urls = config.advertised_client_urls.iter().flat_map(|urls| urls.split(','));
    let advertised =
        urls.filter_map(|url| Some(url.trim().parse::<Uri>().ok()?.host()?.to_owned()));
    let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let others = [machine].into_iter().chain(config.address.host().map(Into::into));
    advertised.chain(others).chain(config.filter.hosts.iter().cloned()).collect()
}

/// Adds the security headers that tell a browser to protect the response from other sites.
pub(crate) fn add_security_headers(headers: &mut HeaderMap) {
    for (name, value) in HEADERS {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
}

/// Returns a rejection message if the browser's `Sec-Fetch-Site` header marks the request as coming
/// from another site.
pub(crate) fn other_site(headers: &HeaderMap) -> Option<String> {
    let site = headers.get("sec-fetch-site")?.to_str().ok()?;
    if matches!(site, "same-origin" | "none") {
        return None;
    }
    Some(format!("cross-site requests are not allowed (sec-fetch-site: {site})"))
}

/// Checks a state-changing HTTP request for cross-site request forgery. Returns the status and the
/// message to reject it with if another site may have sent it.
pub fn cross_site_rejection(headers: &HeaderMap) -> Option<(StatusCode, String)> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    if let Some(why) = other_site(headers) {
        return Some((StatusCode::FORBIDDEN, why));
    }
    let kind = text("content-type").unwrap_or_default().split(';').next().unwrap_or_default();
    if !kind.trim().eq_ignore_ascii_case(MESSAGE_TYPE) {
        return Some((
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            format!("the request must have the header content-type: {MESSAGE_TYPE}"),
        ));
    }
    None
}

/// Returns the host from a request's `Host` header, in lower case and without the port.
pub(crate) fn requested_host(headers: &HeaderMap) -> Option<String> {
    let value = headers.get(header::HOST)?;
    let text = String::from_utf8_lossy(value.as_bytes()).into_owned();
    let host = match text.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => &text,
    };
    Some(host.trim_matches(['[', ']']).to_ascii_lowercase())
}

/// Returns `true` for hosts whose meaning no DNS server can change: IP addresses and `localhost`.
///
/// Subdomains of `localhost` are not accepted, because a browser opens a separate set of
/// connections for each of them.
fn is_safe_host(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok()
}
