//! Collects the status of all members of a cluster, including members that are not listed in
//! `--endpoints`.
//!
//! The survey runs in rounds. The first round queries the endpoints in parallel, and each later
//! round queries the members that the responses so far have revealed.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use raftwright::client::{Client, ClientOptions};
pub use raftwright_protocol::health::NoAnswer;
use raftwright_protocol::{Address, NodeStatus, Sections, ServerReport, ServerRole, fill, health};

use crate::client::ClientConfig;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::route::Route;
use crate::values::address;

/// Default timeout per server. It is short so that a member that is down does not delay the result
/// for long, but allows for the five round trips that a request takes.
const TIMEOUT: Duration = Duration::from_millis(2500);

/// Default timeout at a client URL. It has to cover about seven round trips, a password hash, and
/// the time for which a server without a leader waits for one.
const URL_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of rounds, including the first.
const ROUNDS_MAX: usize = 4;

/// A server that was queried for its status, and the result.
#[derive(Clone, Debug)]
pub struct SurveyedServer {
    /// The address at which the server was queried.
    pub address: Address,
    /// The server's report, or the reason why there is none.
    pub answer: Result<ServerReport, NoAnswer>,
    /// When the answer arrived. The ages in a report refer to this time.
    pub answered: Instant,
}

impl SurveyedServer {
    /// Describes a server that has just answered, or failed to.
    #[must_use]
    pub fn new(address: Address, answer: Result<ServerReport, NoAnswer>) -> Self {
        Self { address, answer, answered: Instant::now() }
    }

    /// Returns the server's status, if it responded.
    pub(in crate::commands) fn status(&self) -> Option<&NodeStatus> {
        self.answer.as_ref().ok().map(|report| &report.status)
    }
}

/// Queries the configured endpoints, and then all other members that they report.
pub(in crate::commands) fn survey_servers(
    config: &ClientConfig,
    sections: Sections,
) -> Result<Vec<SurveyedServer>, Problem> {
    let mut named = ask_servers(config, &config.endpoints, sections)?;
    // A removed server keeps running, but is no fault of its former cluster. It is reported only if the
    // user asks for it, or if there is nothing else.
    let is_removed =
        |server: &SurveyedServer| server.status().is_some_and(|it| it.role == ServerRole::Removed);
    if config.has_default_endpoints && !named.iter().all(is_removed) {
        named.retain(|server| !is_removed(server));
    }
    survey_others(config, named, sections)
}

/// Extends `seen` with the responses of all members that the servers in `seen` report, directly or
/// indirectly.
pub(in crate::commands) fn survey_others(
    config: &ClientConfig,
    mut seen: Vec<SurveyedServer>,
    sections: Sections,
) -> Result<Vec<SurveyedServer>, Problem> {
    name_by_member_address(&mut seen, &config.route);
    for _ in 1..ROUNDS_MAX {
        seen.extend(ask_servers(config, &members_not_asked(&seen), sections)?);
    }
    if !config.route.uses_client_urls() {
        ask_again_by_ip(config, &mut seen, sections)?;
    }
    Ok(seen)
}

/// Queries the members that were not found by name at the IP addresses at which their peers reach
/// them. After a member has moved, this machine's DNS may return a stale answer for a while.
fn ask_again_by_ip(
    config: &ClientConfig,
    seen: &mut [SurveyedServer],
    sections: Sections,
) -> Result<(), Problem> {
    let mut found: Vec<(usize, Address)> = Vec::new();
    for (position, server) in seen.iter().enumerate() {
        let name = server.address.to_string();
        let socket_at = |peer: &NodeStatus| {
            let id = peer.members.iter().find(|member| member.address == name)?.id?;
            let contact = peer.signals.contacts.iter().find(|contact| contact.id == id)?;
            // An address that cannot be parsed cannot be queried either.
            let remote: SocketAddr = contact.socket.as_ref()?.parse().ok()?;
            // If the member has opened the connection, the remote port is not the one it listens on.
            address(&SocketAddr::new(remote.ip(), server.address.port()).to_string()).ok()
        };
        if server.answer.is_err()
            && server.address.host().is_some()
            && let Some(socket) = seen.iter().filter_map(SurveyedServer::status).find_map(socket_at)
            && socket != server.address
        {
            found.push((position, socket));
        }
    }
    let (positions, sockets): (Vec<_>, Vec<_>) = found.into_iter().unzip();
    for (position, again) in positions.into_iter().zip(ask_servers(config, &sockets, sections)?) {
        let server = &mut seen[position];
        if again.status().is_some_and(|status| status.address == server.address.to_string()) {
            (server.answer, server.answered) = (again.answer, again.answered);
        }
    }
    Ok(())
}

/// Replaces the client URL of each responding server with its member address, so that it can be
/// matched to the cluster's configuration.
fn name_by_member_address(seen: &mut Vec<SurveyedServer>, route: &Route) {
    let Some(tunnel) = route.tunnel() else { return };
    // Forget a member that did not respond at its client URL. A later round queries it again,
    // through a member that did respond.
    if seen.iter().any(|server| server.answer.is_ok()) {
        seen.retain(|server| server.answer.is_ok() || tunnel.member_at(&server.address).is_none());
    }
    for server in seen {
        if let Some(Ok(own)) = server.status().map(|status| address(&status.address)) {
            server.address = own;
        }
    }
}

/// Returns the ID of the cluster to report on.
pub(in crate::commands) fn choose_cluster(seen: &[SurveyedServer]) -> Option<u128> {
    health::choose_cluster(seen.iter().filter_map(SurveyedServer::status))
}

/// Returns the addresses of the chosen cluster's members, or initial members, that have not been
/// queried yet.
pub(super) fn members_not_asked(seen: &[SurveyedServer]) -> Vec<Address> {
    let cluster = choose_cluster(seen);
    let answers = || seen.iter().filter_map(SurveyedServer::status);
    let ours = answers().filter(|status| status.cluster.is_none() || status.cluster == cluster);
    let mut wanted: Vec<Address> = Vec::new();
    for member in ours.flat_map(known_addresses) {
        let Ok(address) = address(member) else { continue };
        let is_same = |other: &Address| other.is_same_address(&address);
        let asked = seen.iter().any(|seen| is_same(&seen.address))
            || answers().any(|status| status.address == *member);
        if !asked && !wanted.iter().any(is_same) {
            wanted.push(address);
        }
    }
    wanted
}

/// Returns the addresses of the members that a server knows about. A server that has lost its data
/// has no configuration, and knows only the members that connect to it.
fn known_addresses(status: &NodeStatus) -> impl Iterator<Item = &String> {
    let claims = status.claims.iter().filter(|claim| claim.member.is_some());
    let callers = claims.filter(|_| status.cluster.is_none()).map(|claim| &claim.by);
    status.members.iter().map(|member| &member.address).chain(callers)
}

/// Queries all `targets` in parallel. The results are in the same order as `targets`.
pub(in crate::commands) fn ask_servers(
    config: &ClientConfig,
    targets: &[Address],
    sections: Sections,
) -> Result<Vec<SurveyedServer>, Problem> {
    let mut asked = Vec::new();
    let default = if config.route.uses_client_urls() { URL_TIMEOUT } else { TIMEOUT };
    let timeout = config.timeout.unwrap_or(default);
    for address in targets {
        let options = fill!(ClientOptions { timeout, fail_fast: true, ..config.options() });
        let client = Client::new([address.clone()], options).map_err(|error| {
            Problem::new(Exit::NotSent, format!("cannot start a client: {error}"))
                .hint("check this user's limits on processes and open files")
        })?;
        asked.push((address.clone(), client.report(sections), client));
    }
    Ok(thread::scope(|scope| {
        let waiting = Vec::from_iter(asked.into_iter().map(|(address, answer, client)| {
            scope.spawn(move || {
                let answer = answer.wait().map_err(NoAnswer::from);
                drop(client);
                SurveyedServer::new(address, answer)
            })
        }));
        waiting.into_iter().map(|it| it.join().expect("waiting does not panic")).collect()
    }))
}
