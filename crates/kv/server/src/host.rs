//! Finds this machine's host name, and determines whether a given host refers to this machine.

use std::io::ErrorKind;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

/// Whether a host is this machine or another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostLocation {
    /// The host is this machine.
    Here,
    /// The host is another machine.
    Elsewhere,
    /// The location could not be determined. The string gives the reason.
    Unknown(String),
}

/// Returns this machine's host name, as used in the default data directory `<hostname>_<port>`.
#[must_use]
pub fn hostname() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().replace('/', "_");
    if name.is_empty() { "localhost".into() } else { name }
}

/// Determines whether `host` refers to this machine.
///
/// IP addresses, `localhost` and this machine's own name are handled without DNS. Any other name is
/// resolved, which may block.
#[must_use]
pub fn locate_host(host: &str) -> HostLocation {
    if is_loopback(host) || host.eq_ignore_ascii_case(&hostname()) {
        return HostLocation::Here;
    }
    if let Ok(address) = host.parse::<IpAddr>() {
        return locate_ip_address(address);
    }
    let resolved = match (host, 0).to_socket_addrs() {
        Ok(resolved) => resolved,
        Err(error) => return HostLocation::Unknown(error.to_string()),
    };
    let mut location = HostLocation::Unknown("the host name has no address".into());
    for address in resolved {
        match locate_ip_address(address.ip()) {
            HostLocation::Here => return HostLocation::Here,
            other => location = other,
        }
    }
    location
}

/// Returns `true` if `host` is empty, `localhost` or a loopback address. Only this machine can
/// reach such a host.
#[must_use]
pub fn is_loopback(host: &str) -> bool {
    host.is_empty()
        || host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Returns `true` for wildcard addresses such as `0.0.0.0`, which a server can listen on but a
/// client cannot connect to.
#[must_use]
pub fn is_wildcard(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified())
}

/// Determines whether an IP address belongs to this machine by trying to bind a socket to it, which
/// succeeds only for local addresses. No packets are sent.
fn locate_ip_address(address: IpAddr) -> HostLocation {
    match UdpSocket::bind((address, 0)) {
        Ok(_) => HostLocation::Here,
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => HostLocation::Elsewhere,
        Err(error) => HostLocation::Unknown(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_names_and_ip_addresses_are_located_without_dns() {
        for host in ["", "localhost", "LocalHost", "127.0.0.1", "127.8.9.1", "::1"] {
            assert_eq!(locate_host(host), HostLocation::Here, "{host:?}");
        }
        assert_eq!(locate_host(&hostname()), HostLocation::Here);
        // No machine has an address in TEST-NET-1 (RFC 5737).
        assert_eq!(locate_host("192.0.2.1"), HostLocation::Elsewhere);
        assert!(is_wildcard("0.0.0.0") && is_wildcard("::") && !is_wildcard("10.0.0.1"));
    }
}
