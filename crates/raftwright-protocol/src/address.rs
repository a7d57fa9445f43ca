//! Addresses as users write them: `9990`, `:9990`, `host:9990`, `[::1]:9990`, and lists of them.
//!
//! A member is known by its address as given, and the name is resolved at every dial. An address
//! without a host means this machine, for listening too. The members of such a cluster all run on
//! one machine, so a list may not mix host-less addresses with remote ones.
//!
//! A member with several places to dial has one address with alternatives: `10.0.0.1:9990+a:9990`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// Maximum length of a host name in the domain name system, in bytes.
const HOST_BYTES_MAX: usize = 253;

/// Listening address of a member: an optional host and a port. Displayed as given; without a host,
/// as `:9990`. It may have [alternatives](Self::any_of), with `+` between them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// Empty for this machine; an IPv6 address without its brackets.
    host: String,
    port: u16,
    /// The alternatives after the first, which have none of their own.
    others: Vec<Self>,
}

/// Addresses of a cluster's members, in the order given. There is at least one, and no two of them
/// are the same place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressList(Vec<Address>);

/// Error in an address or in a list of addresses. The text tells the user what is wrong, why, and
/// what to write instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The text is empty.
    #[error("an empty address: write a port like 9990, or host:9990")]
    Empty,
    /// The port is not a number from 1 to 65535.
    #[error(
        "'{given}' is no address: its port '{port}' is not a number from 1 to 65535; \
         write 9990, :9990, host:9990 or [::1]:9990"
    )]
    Port {
        /// The address as given.
        given: String,
        /// The part that should be a port.
        port: String,
    },
    /// The address has a host but no port.
    #[error("'{given}' is no address: it names a host but no port; write '{given}:9990'")]
    NoPort {
        /// The address as given.
        given: String,
    },
    /// An IPv6 address has no brackets, so its last group could be the port.
    #[error(
        "'{given}' can be read in two ways: put an IPv6 address into brackets, as in [::1]:9990"
    )]
    Unbracketed {
        /// The address as given.
        given: String,
    },
    /// The host is neither a host name nor an IP address.
    #[error(
        "'{given}' is no address: '{host}' is neither a host name nor an IP address; \
         write host:9990 or [::1]:9990"
    )]
    Host {
        /// The address as given.
        given: String,
        /// The part that should be a host.
        host: String,
    },
    /// The text looks like a URL, but not like that of a server.
    #[error("'{given}' is no address: write host:9990, http://host:9990 or https://host:9990")]
    Url {
        /// The address as given.
        given: String,
    },
    /// The list is empty.
    #[error("an empty list of addresses: name the members of the cluster, as in ':9990,:9991'")]
    EmptyList,
    /// The list contains one place twice.
    #[error(
        "'{first}' and '{second}' are the same place: every member of a cluster needs an \
         address of its own; name each of them once"
    )]
    Duplicate {
        /// The first of the two addresses.
        first: Address,
        /// The second of the two addresses.
        second: Address,
    },
    /// Some addresses have no host, and others are on remote machines. `:9990` would mean a
    /// different machine to each member.
    #[error(
        "'{hostless}' has no host and means this machine, which '{remote}' could not reach by \
         that name: give every member of the list a host, or none of them"
    )]
    Mixed {
        /// An address without a host.
        hostless: Address,
        /// An address of another machine.
        remote: Address,
    },
}

impl Address {
    /// Creates an address without a host: a port of this machine.
    #[must_use]
    pub const fn local(port: u16) -> Self {
        Self::at(String::new(), port)
    }

    const fn at(host: String, port: u16) -> Self {
        Self { host, port, others: Vec::new() }
    }

    /// Creates the address of a server that can be reached at any of these; `None` if there is none. They are sorted,
    /// so that all members write the address alike. [`Self::host`] and [`Self::port`] are those of the first.
    #[must_use]
    pub fn any_of(addresses: impl IntoIterator<Item = Self>) -> Option<Self> {
        let mut by_text = BTreeMap::new();
        for one in addresses.into_iter().flat_map(|address| address.alternatives()) {
            by_text.insert(one.to_string(), one);
        }
        let mut all = by_text.into_values();
        let first = all.next()?;
        Some(Self { others: all.collect(), ..first })
    }

    /// Returns each host and port of this address; at least one.
    #[must_use]
    pub fn alternatives(&self) -> Vec<Self> {
        let first = Self::at(self.host.clone(), self.port);
        [first].into_iter().chain(self.others.iter().cloned()).collect()
    }

    /// Parses an `http` or `https` URL with a host and a port. Also returns `true` for `https`.
    pub fn parse_url(text: &str) -> Result<(Self, bool), AddressError> {
        let given = text.trim();
        let parse = || {
            let (scheme, rest) = given.split_once("://")?;
            let is_https = scheme.eq_ignore_ascii_case("https");
            // A URL escapes the percent sign before a zone.
            let rest = rest.strip_suffix('/').unwrap_or(rest).replacen("%25", "%", 1);
            let address = parse_single(&rest).ok().filter(|address| !address.is_hostless())?;
            (is_https || scheme.eq_ignore_ascii_case("http")).then_some((address, is_https))
        };
        parse().ok_or_else(|| AddressError::Url { given: given.into() })
    }

    /// Returns a URL for each alternative. A URL needs a host, so this machine is `127.0.0.1`.
    #[must_use]
    pub fn urls(&self, is_https: bool) -> Vec<String> {
        let scheme = if is_https { "https" } else { "http" };
        let url = |one: &Self| {
            let host = if one.is_hostless() { "127.0.0.1" } else { "" };
            format!("{scheme}://{host}{}", one.to_string().replace('%', "%25"))
        };
        self.alternatives().iter().map(url).collect()
    }

    /// Parses an address that a user wrote, which may also be a URL. Its scheme is dropped, because the options
    /// of a server decide about encryption. Members send each other no URLs, and use [`FromStr`].
    pub fn parse_or_url(text: &str) -> Result<Self, AddressError> {
        if text.contains("://") { Ok(Self::parse_url(text)?.0) } else { text.parse() }
    }

    /// Returns the host of the address, if one was given; an IPv6 address has no brackets.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        (!self.host.is_empty()).then_some(self.host.as_str())
    }

    /// Returns the port of the address.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns `true` if the address has no host, which means this machine.
    #[must_use]
    pub fn is_hostless(&self) -> bool {
        self.host.is_empty()
    }

    /// Returns `true` if the text shows that only this machine can reach the address: it has no
    /// host, `localhost`, or a loopback address.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        let is_first = self.is_hostless()
            || self.host.eq_ignore_ascii_case("localhost")
            || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        is_first && self.others.iter().all(Self::is_loopback)
    }

    /// Returns `true` if both addresses are certainly the same place, or have one in common. No name is resolved.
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

    /// Returns `true` for the loopback addresses on which a host-less member listens.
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
        match has_alternatives {
            true => Self::any_of(parts().flatten()).ok_or(AddressError::Empty),
            false => parse_single(text),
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
        self.others.iter().try_for_each(|other| write!(f, "+{other}"))
    }
}

impl AddressList {
    /// Checks a list of members' addresses: it must not be empty, contain a place twice, or mix
    /// host-less and remote addresses.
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

    /// Converts the list of members' addresses into a vector.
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

    /// Parses addresses separated by commas. Spaces around them are ignored.
    fn from_str(text: &str) -> Result<Self, AddressError> {
        if text.trim().is_empty() {
            return Err(AddressError::EmptyList);
        }
        Self::new(text.split(',').map(str::parse).collect::<Result<_, _>>()?)
    }
}

impl fmt::Display for AddressList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, address) in self.0.iter().enumerate() {
            let comma = if position == 0 { "" } else { "," };
            write!(f, "{comma}{address}")?;
        }
        Ok(())
    }
}

/// Parses an address without alternatives.
fn parse_single(text: &str) -> Result<Address, AddressError> {
    let given = text.trim();
    if given.is_empty() {
        return Err(AddressError::Empty);
    }
    if let Some(rest) = given.strip_prefix('[') {
        return parse_bracketed(given, rest);
    }
    let Some((host, port)) = given.rsplit_once(':') else {
        // Without a colon, digits are a port; anything else is a host without a port.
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

/// Parses an address with an IPv6 host in brackets; `rest` is the part after `[`.
fn parse_bracketed(given: &str, rest: &str) -> Result<Address, AddressError> {
    let Some((host, after)) = rest.split_once(']') else {
        return Err(AddressError::Host { given: given.into(), host: rest.into() });
    };
    let (ip, zone) = host.split_once('%').map_or((host, None), |(ip, zone)| (ip, Some(zone)));
    if ip.parse::<Ipv6Addr>().is_err() || !zone.is_none_or(is_host) {
        return Err(AddressError::Host { given: given.into(), host: host.into() });
    }
    let Some(port) = after.strip_prefix(':') else {
        return Err(AddressError::NoPort { given: given.into() });
    };
    Ok(Address::at(host.into(), parse_port(given, port)?))
}

/// Parses the port of an address. Only digits are allowed, because `parse` would accept `+9990`.
fn parse_port(given: &str, port: &str) -> Result<u16, AddressError> {
    let number = if port.bytes().all(|b| b.is_ascii_digit()) { port.parse().ok() } else { None };
    match number {
        Some(number) if number != 0 => Ok(number),
        _ => Err(AddressError::Port { given: given.into(), port: port.into() }),
    }
}

/// Returns `true` if the text is a valid host name or IPv4 address. Underscores are not allowed in
/// host names, but many networks use them. A final dot marks a name as complete.
fn is_host(host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    host.len() <= HOST_BYTES_MAX
        && host.split('.').all(|label| !label.is_empty() && !label.starts_with('-'))
        && host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'))
}
