//! Properties of this machine: its name, and the hosts that refer to it.

use std::io::ErrorKind;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

/// Location of a host: this machine, another one, or unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostLocation {
    /// The host is this machine.
    Here,
    /// The host is another machine.
    Elsewhere,
    /// Not known, with the reason.
    Unknown(String),
}

/// Returns the name of this machine, as in the agent id `<hostname>_<port>`.
#[must_use]
pub fn hostname() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().replace('/', "_");
    if name.is_empty() { "localhost".into() } else { name }
}

/// Finds out whether a host name means this machine or another one. Checks its form and name first,
/// then asks the resolver.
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
    let mut place = HostLocation::Unknown("the host name has no address".into());
    for address in resolved {
        match locate_ip_address(address.ip()) {
            HostLocation::Here => return HostLocation::Here,
            other => place = other,
        }
    }
    place
}

/// Returns `true` for an empty host, `localhost` and loopback addresses, which mean this machine
/// only.
#[must_use]
pub fn is_loopback(host: &str) -> bool {
    host.is_empty()
        || host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Returns `true` for addresses such as `0.0.0.0`, which are valid for listening, but not for
/// dialling.
#[must_use]
pub fn is_wildcard(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified())
}

/// Finds out whether an IP address belongs to this machine. Sends nothing: a socket can only be
/// bound to an address of this machine.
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
    fn what_needs_no_resolver() {
        for host in ["", "localhost", "LocalHost", "127.0.0.1", "127.8.9.1", "::1"] {
            assert_eq!(locate_host(host), HostLocation::Here, "{host:?}");
        }
        assert_eq!(locate_host(&hostname()), HostLocation::Here);
        // No machine has an address in TEST-NET-1 (RFC 5737).
        assert_eq!(locate_host("192.0.2.1"), HostLocation::Elsewhere);
        assert!(is_wildcard("0.0.0.0") && is_wildcard("::") && !is_wildcard("10.0.0.1"));
    }
}
