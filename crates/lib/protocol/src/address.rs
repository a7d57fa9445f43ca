//! Parses server addresses in the forms that users write: `9990`, `:9990`, `host:9990` and
//! `[::1]:9990`, and comma-separated lists of them.
//!
//! A member is identified by its address as written. The host name is resolved again for every
//! connection attempt.
//!
//! An address without a host means the local machine, both for connecting and for listening. Such
//! addresses only work if all members run on one machine, so a list must not mix them with remote
//! addresses.
//!
//! If a member can be reached at several hosts or ports, its address lists these *alternatives*
//! separated by `+`, for example `10.0.0.1:9990+a:9990`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// Maximum length of a DNS host name, in bytes.
const HOST_BYTES_MAX: usize = 253;

/// The listening address of a member: an optional host and a port.
///
/// An address is displayed as it was written, except that a bare port is displayed as `:9990`. It
/// may have [alternatives](Self::any_of), which are separated by `+`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// The host name or IP address, without brackets for IPv6. Empty for the local machine.
    host: String,
    port: u16,
    /// The remaining alternatives. Their own `others` are always empty.
    others: Vec<Self>,
}

/// The addresses of a cluster's members, in the order given. The list is never empty and contains
/// no duplicates.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{}", Vec::from_iter(_0.iter().map(Address::to_string)).join(","))]
pub struct AddressList(Vec<Address>);

/// An error in an address or a list of addresses. The message tells the user what is wrong and what
/// to write instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The address is empty.
    #[error("the address is empty; use a port such as 9990, or host:9990")]
    Empty,
    /// The port is not a number from 1 to 65535.
    #[error(
        "'{given}' is not a valid address: the port '{port}' is not a number from 1 to 65535; use \
         9990, :9990, host:9990 or [::1]:9990"
    )]
    Port {
        /// The address as given.
        given: String,
        /// The part that should be a port.
        port: String,
    },
    /// The address has a host but no port.
    #[error("'{given}' is not a valid address: the port is missing; try '{given}:9990'")]
    NoPort {
        /// The address as given.
        given: String,
    },
    /// An IPv6 address has no brackets, so its last group could be mistaken for the port.
    #[error("'{given}' is ambiguous; put the IPv6 address in brackets, as in [::1]:9990")]
    Unbracketed {
        /// The address as given.
        given: String,
    },
    /// Several addresses are separated by whitespace instead of commas.
    #[error(
        "'{given}' contains several addresses; in a list, separate them with commas, as in \
         ':9990,:9991'"
    )]
    SpaceSeparated {
        /// The text as given.
        given: String,
    },
    /// A comma-separated list was given where a single address is expected.
    #[error("'{given}' is a list of addresses; specify only one address here")]
    UnexpectedList {
        /// The text as given.
        given: String,
    },
    /// The host is neither a host name nor an IP address.
    #[error(
        "'{given}' is not a valid address: '{host}' is neither a host name nor an IP address; use \
         host:9990 or [::1]:9990"
    )]
    Host {
        /// The address as given.
        given: String,
        /// The part that should be a host.
        host: String,
    },
    /// The text is not an `http` or `https` URL with a host and a port.
    #[error(
        "'{given}' is not a valid address; use host:9990, http://host:9990 or https://host:9990"
    )]
    Url {
        /// The address as given.
        given: String,
    },
    /// The list is empty.
    #[error("the address list is empty; list the members of the cluster, as in ':9990,:9991'")]
    EmptyList,
    /// Two addresses in the list refer to the same host and port.
    #[error(
        "'{first}' and '{second}' are the same address; list each member once, with its own address"
    )]
    Duplicate {
        /// The first of the two addresses.
        first: Address,
        /// The second of the two addresses.
        second: Address,
    },
    /// The list mixes remote addresses with addresses that have no host. An address such as `:9990`
    /// would then mean a different machine to each member.
    #[error(
        "'{hostless}' has no host, so the remote member '{remote}' could not reach it; specify a \
         host for every member in the list, or for none"
    )]
    Mixed {
        /// An address without a host.
        hostless: Address,
        /// An address on another machine.
        remote: Address,
    },
}

impl Address {
    /// Creates an address without a host, which refers to a port on the local machine.
    #[must_use]
    pub const fn local(port: u16) -> Self {
        Self::at(String::new(), port)
    }

    const fn at(host: String, port: u16) -> Self {
        Self { host, port, others: Vec::new() }
    }

    /// Combines several addresses of one server into a single address with alternatives. Returns
    /// `None` if `addresses` is empty.
    ///
    /// The alternatives are sorted, so that all members format the address identically.
    /// [`Self::host`] and [`Self::port`] return the host and port of the first alternative.
    #[must_use]
    pub fn any_of(addresses: impl IntoIterator<Item = Self>) -> Option<Self> {
        let mut by_text = BTreeMap::new();
        for alternative in addresses.into_iter().flat_map(|address| address.alternatives()) {
            by_text.insert(alternative.to_string(), alternative);
        }
        let mut all = by_text.into_values();
        let first = all.next()?;
        Some(Self { others: all.collect(), ..first })
    }

    /// Returns each alternative as a separate address. The result has at least one element.
    #[must_use]
    pub fn alternatives(&self) -> Vec<Self> {
        let first = Self::at(self.host.clone(), self.port);
        [first].into_iter().chain(self.others.iter().cloned()).collect()
    }

    /// Parses an `http` or `https` URL that has a host and a port. Returns the address, and `true`
    /// if the scheme is `https`.
    pub fn parse_url(text: &str) -> Result<(Self, bool), AddressError> {
        let given = text.trim();
        let parse = || {
            let (scheme, rest) = given.split_once("://")?;
            let is_https = scheme.eq_ignore_ascii_case("https");
            // In a URL, the percent sign before an IPv6 zone is escaped as `%25`.
            let rest = rest.strip_suffix('/').unwrap_or(rest).replacen("%25", "%", 1);
            let address = parse_single(&rest).ok().filter(|address| !address.is_hostless())?;
            (is_https || scheme.eq_ignore_ascii_case("http")).then_some((address, is_https))
        };
        parse().ok_or_else(|| AddressError::Url { given: given.into() })
    }

    /// Returns a URL for each alternative. An address without a host becomes `127.0.0.1`, because a
    /// URL requires a host.
    #[must_use]
    pub fn urls(&self, is_https: bool) -> Vec<String> {
        let scheme = if is_https { "https" } else { "http" };
        let url = |one: &Self| {
            let host = if one.is_hostless() { "127.0.0.1" } else { "" };
            format!("{scheme}://{host}{}", one.to_string().replace('%', "%25"))
        };
        self.alternatives().iter().map(url).collect()
    }

    /// Parses an address or a URL that a user entered.
    ///
    /// The scheme of a URL is ignored, because the server's options determine whether encryption is
    /// used. Addresses received from other members are never URLs, and are parsed with [`FromStr`].
    pub fn parse_or_url(text: &str) -> Result<Self, AddressError> {
        if text.contains("://") { Ok(Self::parse_url(text)?.0) } else { text.parse() }
    }

    /// Returns the host, or `None` if the address has no host. An IPv6 address is returned without
    /// brackets.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        (!self.host.is_empty()).then_some(self.host.as_str())
    }

    /// Returns the port of the address.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns `true` if the address has no host, and therefore refers to the local machine.
    #[must_use]
    pub fn is_hostless(&self) -> bool {
        self.host.is_empty()
    }

    /// Returns `true` if every alternative is reachable only from the local machine: its host is
    /// empty, `localhost` or a loopback IP address. Host names are not resolved.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        let first_is_loopback = self.is_hostless()
            || self.host.eq_ignore_ascii_case("localhost")
            || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        first_is_loopback && self.others.iter().all(Self::is_loopback)
    }

    /// Returns `true` if the two addresses have an alternative in common. Host names are not
    /// resolved, so two different names for one machine are not detected.
    #[must_use]
    pub fn is_same_address(&self, other: &Self) -> bool {
        let is_same = |one: &Self, other: &Self| {
            one.port == other.port
                && (one.host.eq_ignore_ascii_case(&other.host)
                    || (one.is_own_loopback() && other.is_own_loopback()))
        };
        let theirs = other.alternatives();
        self.alternatives().iter().any(|own| theirs.iter().any(|their| is_same(own, their)))
    }

    /// Returns `true` if the host is empty, `localhost`, `127.0.0.1` or `::1`. A member whose
    /// address has no host listens on these loopback addresses.
    fn is_own_loopback(&self) -> bool {
        self.is_hostless()
            || self.host.eq_ignore_ascii_case("localhost")
            || self
                .host
                .parse::<IpAddr>()
                .is_ok_and(|ip| ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST)
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let parts = || text.split('+').map(parse_single);
        let has_alternatives =
            text.contains('+') && parts().all(|part| part.is_ok_and(|part| !part.is_hostless()));
        if has_alternatives {
            Self::any_of(parts().flatten()).ok_or(AddressError::Empty)
        } else {
            parse_single(text)
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)?;
        } else {
            write!(f, "{}:{}", self.host, self.port)?;
        }
        for other in &self.others {
            write!(f, "+{other}")?;
        }
        Ok(())
    }
}

impl AddressList {
    /// Creates a list of member addresses.
    ///
    /// # Errors
    /// Fails if the list is empty, contains the same address twice, or mixes remote addresses with
    /// addresses that have no host.
    pub fn new(addresses: Vec<Address>) -> Result<Self, AddressError> {
        if addresses.is_empty() {
            return Err(AddressError::EmptyList);
        }
        for (position, second) in addresses.iter().enumerate() {
            if let Some(first) = addresses.iter().take(position).find(|a| a.is_same_address(second))
            {
                return Err(AddressError::Duplicate {
                    first: first.clone(),
                    second: second.clone(),
                });
            }
        }
        let hostless = addresses.iter().find(|a| a.is_hostless());
        let remote = addresses.iter().find(|a| !a.is_loopback());
        if let (Some(hostless), Some(remote)) = (hostless, remote) {
            return Err(AddressError::Mixed { hostless: hostless.clone(), remote: remote.clone() });
        }
        Ok(Self(addresses))
    }

    /// Returns the members' addresses in the order given.
    #[must_use]
    pub fn as_slice(&self) -> &[Address] {
        &self.0
    }

    /// Converts the list into a vector.
    #[must_use]
    pub fn into_vec(self) -> Vec<Address> {
        self.0
    }
}

impl IntoIterator for AddressList {
    type Item = Address;
    type IntoIter = std::vec::IntoIter<Address>;

    fn into_iter(self) -> Self::IntoIter {
        self.into_vec().into_iter()
    }
}

impl FromStr for AddressList {
    type Err = AddressError;

    /// Parses comma-separated addresses, ignoring whitespace around each address.
    fn from_str(text: &str) -> Result<Self, AddressError> {
        if text.trim().is_empty() {
            return Err(AddressError::EmptyList);
        }
        Self::new(text.split(',').map(str::parse).collect::<Result<_, _>>()?)
    }
}

/// Parses an address without alternatives.
fn parse_single(text: &str) -> Result<Address, AddressError> {
    let given = text.trim();
    if given.is_empty() {
        return Err(AddressError::Empty);
    }
    // Check for a list first, because its colons would be mistaken for those of an IPv6 address.
    if let Some((first, rest)) = given.split_once(|c: char| c == ',' || c.is_whitespace())
        && !rest.is_empty()
        && parse_single(first).is_ok()
    {
        if given.contains(',') {
            return Err(AddressError::UnexpectedList { given: given.into() });
        }
        return Err(AddressError::SpaceSeparated { given: given.into() });
    }
    if let Some(rest) = given.strip_prefix('[') {
        return parse_bracketed(given, rest);
    }
    let Some((host, port)) = given.rsplit_once(':') else {
        // Without a colon, the text is a port if it consists of digits. Otherwise it is a host
        // whose port is missing.
        if given.bytes().all(|b| b.is_ascii_digit()) {
            return Ok(Address::local(parse_port(given, given)?));
        }
        return Err(AddressError::NoPort { given: given.into() });
    };
    if host.contains(':') {
        return Err(AddressError::Unbracketed { given: given.into() });
    }
    if !host.is_empty() && !is_host(host) {
        return Err(AddressError::Host { given: given.into(), host: host.into() });
    }
    Ok(Address::at(host.into(), parse_port(given, port)?))
}

/// Parses an address whose IPv6 host is in brackets. `rest` is the text after `[`.
fn parse_bracketed(given: &str, rest: &str) -> Result<Address, AddressError> {
    let Some((host, after)) = rest.split_once(']') else {
        return Err(AddressError::Host { given: given.into(), host: rest.into() });
    };
    let (ip, zone) = match host.split_once('%') {
        Some((ip, zone)) => (ip, Some(zone)),
        None => (host, None),
    };
    if ip.parse::<Ipv6Addr>().is_err() || !zone.is_none_or(is_host) {
        return Err(AddressError::Host { given: given.into(), host: host.into() });
    }
    let Some(port) = after.strip_prefix(':') else {
        return Err(AddressError::NoPort { given: given.into() });
    };
    Ok(Address::at(host.into(), parse_port(given, port)?))
}

/// Parses the port of an address. The digits are checked first, because `parse` would also accept
/// `+9990`.
fn parse_port(given: &str, port: &str) -> Result<u16, AddressError> {
    let number = if port.bytes().all(|b| b.is_ascii_digit()) { port.parse().ok() } else { None };
    match number {
        Some(number) if number != 0 => Ok(number),
        _ => Err(AddressError::Port { given: given.into(), port: port.into() }),
    }
}

/// Returns `true` if `host` is a valid host name or IPv4 address.
///
/// Underscores are accepted because many networks use them, although the standard does not allow
/// them. A trailing dot, which marks a fully qualified name, is accepted too.
fn is_host(host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    host.len() <= HOST_BYTES_MAX
        && host.split('.').all(|label| !label.is_empty() && !label.starts_with('-'))
        && host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'))
}

/// Calls `write` with the 4 or 16 bytes of an IP address, in network order.
pub fn with_ip_bytes<T>(address: IpAddr, write: impl FnOnce(&[u8]) -> T) -> T {
    match address {
        IpAddr::V4(address) => write(&address.octets()),
        IpAddr::V6(address) => write(&address.octets()),
    }
}

/// Decodes what [`with_ip_bytes`] has produced. Returns `None` for any other length.
#[must_use]
pub fn ip_from_bytes(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(octets) = <[u8; 4]>::try_from(bytes) {
        return Some(octets.into());
    }
    let Ok(octets) = <[u8; 16]>::try_from(bytes) else { return None };
    Some(octets.into())
}
