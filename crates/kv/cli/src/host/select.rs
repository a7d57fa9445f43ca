//! Finds this server's own entry in the list of initial members.
//!
//! Every member is started with the same list, and often with only a port as its own address. Its
//! entry is the one that has this port and whose host is the local machine. For example, on host
//! `b`:
//!
//! ```text
//! -c a:9990,b:9990  -p 9990     initial member b:9990
//! -c a:9990,c:9990  -p b:9990   not in the list, so it waits to be added
//! -c a:9990,x:9990  -p 9990     error if x does not resolve, because x might be this machine
//! ```
//!
//! If the answer is ambiguous, the server refuses to start. Otherwise it could take on another
//! member's identity, or wait to be added although it is an initial member.

use raftwright_protocol::Address;
use raftwright_server::host::{HostLocation, is_wildcard};

use crate::errors::Problem;
use crate::values::join_addresses;

/// The names of the flags for the member list and for the server's own address. Error messages use
/// them to match the syntax that the user chose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FlagNames {
    pub(crate) cluster: &'static str,
    pub(crate) listen: &'static str,
}

pub(crate) const CLASSIC: FlagNames = FlagNames { cluster: "-c", listen: "-p" };
pub(crate) const MODERN: FlagNames = FlagNames { cluster: "--cluster", listen: "--listen" };

/// Returns the address by which the other members reach this server: its entry in `cluster`, or
/// `listen` if it is not listed and joins later.
///
/// `locate` reports whether a host name refers to this machine.
pub(crate) fn find_own_address(
    cluster: &[Address],
    listen: &Address,
    flags: FlagNames,
    locate: impl Fn(&str) -> HostLocation,
) -> Result<Address, Problem> {
    check_initial_members(cluster, flags.cluster)?;
    let FlagNames { cluster: cluster_flag, listen: listen_flag } = flags;
    let port = listen.port();
    if !listen.is_hostless() && cluster.contains(listen) {
        return Ok(listen.clone());
    }

    let mut here = Vec::new();
    let mut unresolved = Vec::new();
    for entry in cluster.iter().filter(|entry| entry.port() == port) {
        match locate(entry.host().unwrap_or_default()) {
            HostLocation::Here => here.push(entry),
            HostLocation::Unknown(why) => unresolved.push(format!("{entry} ({why})")),
            HostLocation::Elsewhere => {}
        }
    }

    let (what, hint) = match here.as_slice() {
        [entry] => return Ok((*entry).clone()),
        [] if unresolved.is_empty() => return select_joining_server(cluster, listen, flags),
        [] => (
            format!(
                "cannot tell whether {listen_flag} '{listen}' is listed in {cluster_flag}: {}",
                unresolved.join(", ")
            ),
            format!("use the exact address from {cluster_flag}: {listen_flag} HOST:{port}"),
        ),
        [first, ..] => {
            let names: Vec<String> = here.iter().map(ToString::to_string).collect();
            let entries =
                format!("{} entries of {cluster_flag}: {}", names.len(), names.join(", "));
            let hint = format!("include the host to choose one of them: {listen_flag} {first}");
            (format!("{listen_flag} '{listen}' matches {entries}"), hint)
        }
    };
    Err(Problem::usage(what).hint(hint))
}

/// Checks that the members in `cluster` can reach a server at `listen`, which is not in the list
/// and will be added later.
fn select_joining_server(
    cluster: &[Address],
    listen: &Address,
    flags: FlagNames,
) -> Result<Address, Problem> {
    let given = format!("{} '{listen}'", flags.listen);
    let with_host = format!("{} HOST:{}", flags.listen, listen.port());
    if listen.host().is_some_and(is_wildcard) {
        let what = format!("{given} is not an address that other members can connect to");
        return Err(Problem::usage(what).hint(format!(
            "give the address that other members connect to, and use --bind for the local \
             address: {with_host} --bind {listen}"
        )));
    }
    let local_cluster = cluster.iter().all(Address::is_loopback);
    if local_cluster == listen.is_loopback() {
        return Ok(listen.clone());
    }
    let list = join_addresses(cluster);
    if local_cluster {
        return Err(Problem::usage(format!(
            "{given} cannot join: the members in {} ({list}) are reachable only on their own \
             machine",
            flags.cluster
        ))
        .hint("in a cluster on several machines, every address needs a host"));
    }
    let what = format!(
        "{given} is not listed in {list}; to join them, it needs a host that they can connect to"
    );
    Err(Problem::usage(what).hint(format!("include this machine's host name: {with_host}")))
}

/// Checks the list of initial members for errors that do not depend on this server.
fn check_initial_members(cluster: &[Address], flag: &str) -> Result<(), Problem> {
    if let Some(entry) = cluster.iter().find(|entry| entry.host().is_some_and(is_wildcard)) {
        let what = format!("{flag} contains {entry}, which other members cannot connect to");
        let hint = format!("use the host that the other members connect to: HOST:{}", entry.port());
        return Err(Problem::usage(what).hint(hint));
    }
    let hostless = cluster.iter().find(|entry| entry.is_hostless());
    let remote = cluster.iter().find(|entry| !entry.is_loopback());
    if let (Some(hostless), Some(remote)) = (hostless, remote) {
        return Err(Problem::usage(format!(
            "{flag} mixes {hostless}, which is reachable only on its own machine, with {remote}"
        ))
        .hint(format!("add its host: HOST{hostless}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raftwright_server::host::is_loopback;

    use super::*;
    use crate::values::{address, addresses};

    /// Treats `a`, 10.0.0.1 and loopback addresses as this machine. `x` does not resolve, and any
    /// other host is remote.
    fn fake_host_location(host: &str) -> HostLocation {
        match host {
            "a" | "10.0.0.1" => HostLocation::Here,
            "x" => HostLocation::Unknown("no such name".into()),
            host if is_loopback(host) => HostLocation::Here,
            _ => HostLocation::Elsewhere,
        }
    }

    fn select_from_text(cluster: &str, listen: &str) -> Result<Address, Problem> {
        let cluster = addresses(cluster).expect("a list");
        let listen = address(listen).expect("an address");
        find_own_address(&cluster, &listen, CLASSIC, fake_host_location)
    }

    #[test]
    fn the_listen_address_selects_the_one_matching_initial_member() {
        let cases = [
            (":9990,:9991,:9992", "9990", ":9990"),
            (":9990, :9991 , 9992", ":9992", ":9992"),
            (":9990,:9991", "localhost:9991", ":9991"),
            ("localhost:9990,127.0.0.1:9991", "9991", "127.0.0.1:9991"),
            ("a:9990,b:9990,c:9990", "9990", "a:9990"),
            ("10.0.0.1:9990,10.0.0.2:9990", "9990", "10.0.0.1:9990"),
            ("b:9990,c:9990", "b:9990", "b:9990"),
            ("a:9990,x:9990", "9990", "a:9990"),
            ("127.0.0.1:9990,127.0.0.2:9990", "127.0.0.2:9990", "127.0.0.2:9990"),
            (":9990", "9990", ":9990"),
        ];
        for (cluster, listen, expected) in cases {
            let expected = address(expected).expect("an address");
            assert_eq!(select_from_text(cluster, listen), Ok(expected), "{cluster} {listen}");
        }
    }

    #[test]
    fn a_server_that_is_not_listed_joins_later() {
        let cases = [
            (":9990,:9991,:9992", "9993"),
            (":9990,:9991", "127.0.0.1:9993"),
            ("b:9990,c:9990", "a:9990"),
            ("a:9990,b:9990", "a:9991"),
        ];
        for (cluster, listen) in cases {
            let expected = address(listen).expect("an address");
            assert_eq!(select_from_text(cluster, listen), Ok(expected), "{cluster} {listen}");
        }
    }

    #[test]
    fn ambiguous_or_unreachable_addresses_are_named_in_the_error() {
        let cases = [
            ("127.0.0.1:9990,127.0.0.2:9990", "9990", "2 entries of -c: 127.0.0.1:9990, 127.0.0.2"),
            ("a:9990,10.0.0.1:9990,b:9990", "9990", "2 entries of -c: a:9990, 10.0.0.1:9990"),
            ("x:9990,b:9990", "9990", "x:9990 (no such name)"),
            ("b:9990,c:9990", "9990", "needs a host that they can connect to"),
            (":9990,:9991", "a:9993", "reachable only on their own machine"),
            (
                ":9990,b:9990",
                "9990",
                "-c mixes :9990, which is reachable only on its own machine, with b",
            ),
            ("b:9990,c:9990", "0.0.0.0:9990", "is not an address that other members"),
            ("0.0.0.0:9990,b:9990", "9990", "0.0.0.0:9990, which other members cannot"),
        ];
        for (cluster, listen, expected) in cases {
            let problem = select_from_text(cluster, listen).expect_err(cluster);
            assert_eq!(problem.exit.code(), 2, "{cluster} {listen}");
            assert!(problem.what.contains(expected), "{}", problem.what);
            assert!(problem.hint.is_some(), "{cluster} {listen}");
        }
    }
}
