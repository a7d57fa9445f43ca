//! Status requests to all members at once, including those that were not named.

use std::time::Duration;

use raftwright::client::{Client, ClientOptions};
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Address, NodeStatus, Reason, Sections, ServerReport, fill};

use crate::client::ClientConfig;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::route::Route;
use crate::values::address;

/// Timeout for each member, so that one that is down does not delay the result for long. An answer takes five round trips.
const TIMEOUT: Duration = Duration::from_millis(2500);

/// Maximum number of rounds. Each round asks the members that the previous one reported.
const ROUNDS_MAX: usize = 4;

/// A server whose status was requested, with its answer or the error instead of one.
#[derive(Clone, Debug)]
pub struct SurveyedServer {
    /// Address at which it was asked.
    pub address: Address,
    /// Its report.
    pub answer: Result<ServerReport, NoAnswer>,
}

/// Reason why a server did not give its status.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{what}")]
pub struct NoAnswer {
    pub(in crate::commands) what: String,
    /// The server runs, and does not let this user or machine in.
    pub(in crate::commands) is_denied: bool,
    /// Another protocol is spoken at the address.
    pub(super) is_wrong_address: bool,
}

impl NoAnswer {
    /// Creates the error for a server that was not reached.
    pub fn silence(what: impl Into<String>) -> Self {
        Self { what: what.into(), is_denied: false, is_wrong_address: false }
    }
}

impl From<ClientError> for NoAnswer {
    fn from(error: ClientError) -> Self {
        Self {
            is_denied: matches!(error.reason, Some(Reason::Denied { .. })),
            is_wrong_address: matches!(error.reason, Some(Reason::Invalid(_))),
            what: error.what,
        }
    }
}

impl SurveyedServer {
    /// Returns the status of the server, if it answered.
    pub(in crate::commands) fn status(&self) -> Option<&NodeStatus> {
        self.answer.as_ref().ok().map(|report| &report.status)
    }
}

/// Requests the status of the named servers, then of the members that they report, until all have
/// been asked.
pub(in crate::commands) fn survey_servers(
    config: &ClientConfig,
    sections: Sections,
) -> Result<Vec<SurveyedServer>, Problem> {
    let named = ask_servers(config, &config.endpoints, sections)?;
    survey_others(config, named, sections)
}

/// Adds the answers of all members that these servers lead to.
pub(in crate::commands) fn survey_others(
    config: &ClientConfig,
    mut seen: Vec<SurveyedServer>,
    sections: Sections,
) -> Result<Vec<SurveyedServer>, Problem> {
    name_by_member_address(&mut seen, &config.route);
    for _ in 1..ROUNDS_MAX {
        seen.extend(ask_servers(config, &members_not_asked(&seen), sections)?);
    }
    Ok(seen)
}

/// Gives the servers that were asked at client URLs the addresses by which the members know them.
fn name_by_member_address(seen: &mut Vec<SurveyedServer>, route: &Route) {
    let Some(tunnel) = route.tunnel() else { return };
    // A member that has not answered at its URL is asked again, through one that has.
    if seen.iter().any(|server| server.answer.is_ok()) {
        seen.retain(|server| server.answer.is_ok() || tunnel.member_at(&server.address).is_none());
    }
    for server in seen {
        if let Some(Ok(own)) = server.status().map(|status| address(&status.address)) {
            server.address = own;
        }
    }
}

/// Returns the id of the cluster that `raft status` reports on: the one in most answers, and among
/// equals the one that was named first.
pub(in crate::commands) fn choose_cluster(seen: &[SurveyedServer]) -> Option<u128> {
    let clusters = || seen.iter().filter_map(|seen| seen.status()?.cluster);
    let count = |cluster| clusters().filter(|other| *other == cluster).count();
    // `max_by_key` returns the last maximum, which is the first one in reversed order.
    clusters().collect::<Vec<_>>().into_iter().rev().max_by_key(|cluster| count(*cluster))
}

/// Returns the addresses of members or initial members of this cluster that have not been asked. A
/// server that has lost its data knows only the members that dial it.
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

/// Returns the addresses of the members that a server knows.
fn known_addresses(status: &NodeStatus) -> impl Iterator<Item = &String> {
    let claims = status.claims.iter().filter(|claim| claim.member.is_some());
    let diallers = claims.filter(|_| status.cluster.is_none()).map(|claim| &claim.by);
    status.members.iter().map(|member| &member.address).chain(diallers)
}

/// Requests the status of all servers at once. The answers are in the order of `targets`.
pub(in crate::commands) fn ask_servers(
    config: &ClientConfig,
    targets: &[Address],
    sections: Sections,
) -> Result<Vec<SurveyedServer>, Problem> {
    let mut asked = Vec::new();
    let timeout = config.timeout.unwrap_or(TIMEOUT);
    for address in targets {
        let options = fill!(ClientOptions { timeout, fail_fast: true, ..config.options() });
        let client = Client::new([address.clone()], options).map_err(|error| {
            Problem::new(Exit::NotSent, format!("cannot start a client: {error}"))
                .hint("check the limits on processes and open files of this user")
        })?;
        asked.push((address.clone(), client.report(sections), client));
    }
    let seen = asked.into_iter().map(|(address, answer, _client)| SurveyedServer {
        address,
        answer: answer.wait().map_err(NoAnswer::from),
    });
    Ok(seen.collect())
}
