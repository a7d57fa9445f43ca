//! Parses the URLs in etcd's flags.

use std::net::TcpListener;

use raftwright_server::http::{HttpAddress, ListenUrl};

use crate::values::address;

/// Parses an `http`, `https`, `unix` or `unixs` URL to listen on. Port 0 is replaced with a free
/// port.
pub(super) fn listen_url(text: &str) -> Result<ListenUrl, String> {
    let (scheme, rest) = text.split_once(':').unwrap_or_default();
    let scheme = &*scheme.to_ascii_lowercase();
    let rest = rest.strip_prefix("//").unwrap_or(rest).trim_end_matches('/');
    let address = match (scheme, rest.rsplit_once(':')) {
        ("unix" | "unixs", _) if !rest.is_empty() => HttpAddress::Unix(rest.into()),
        ("http" | "https", Some((host, port))) => {
            let free = || TcpListener::bind("127.0.0.1:0")?.local_addr();
            let port = match port {
                "0" => free().map_err(|error| error.to_string())?.port(),
                port => port.parse().map_err(|_| format!("'{port}' is not a port number"))?,
            };
            // An `Address` without a host means localhost, including IPv6 where available.
            let host = match host {
                "" | "0.0.0.0" => all_addresses(),
                "localhost" => "",
                host => host,
            };
            // In a URL, the percent sign before an IPv6 zone is escaped as `%25`.
            address(&format!("{}:{port}", host.replacen("%25", "%", 1)))?.into()
        }
        _ => return Err(format!("expected a URL such as https://10.0.0.1:2379, got '{text}'")),
    };
    Ok(ListenUrl { address, needs_tls: scheme.ends_with('s'), serves_grpc: true })
}

/// Returns the wildcard host that covers all addresses of this machine. In Go, and therefore in
/// etcd, `0.0.0.0` includes IPv6.
fn all_addresses() -> &'static str {
    if TcpListener::bind("[::]:0").is_ok() { "[::]" } else { "0.0.0.0" }
}
