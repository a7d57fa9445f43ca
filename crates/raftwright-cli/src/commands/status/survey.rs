//! Status requests to all members at once, including those that were not named.

use std::time::Duration;
use std::{fmt, io};

use raftwright::Pending;
use raftwright::client::{Client, ClientOptions};
use raftwright_protocol::client_core::{ClientError, ClientNotice};
use raftwright_protocol::diagnosis::Diagnosis;
use raftwright_protocol::{Address, NodeStatus, Reason};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::args::address;
use crate::commands::ask::Ask;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::secret;

/// Timeout for each member, so that one that is down does not delay the result for long.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of rounds. Each round asks the members that the previous one reported.
const ROUNDS_MAX: usize = 4;

/// A server whose status was requested, with its answer or the error instead of one.
#[derive(Clone, Debug)]
pub(in crate::commands) struct SurveyedServer<T = NodeStatus> {
    pub(in crate::commands) address: Address,
    pub(in crate::commands) answer: Result<T, NoAnswer>,
}

/// Reason why a server did not give its status.
#[derive(Clone, Debug)]
pub(in crate::commands) struct NoAnswer {
    pub(in crate::commands) what: String,
    /// The server runs, and does not let this user or machine in.
    pub(in crate::commands) is_denied: bool,
}

impl NoAnswer {
    /// Creates the error for a server that was not reached.
    pub(in crate::commands) fn silence(what: impl Into<String>) -> Self {
        Self { what: what.into(), is_denied: false }
    }
}

impl From<ClientError> for NoAnswer {
    fn from(error: ClientError) -> Self {
        Self { is_denied: matches!(error.reason, Some(Reason::Denied { .. })), what: error.what }
    }
}

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

/// Answer to a status request, which every server can give: its status, or its status with more
/// details.
pub(in crate::commands) trait StatusAnswer: Sized + Send + 'static {
    fn ask(client: &Client) -> Pending<Self>;
    fn status(&self) -> &NodeStatus;
}

impl StatusAnswer for NodeStatus {
    fn ask(client: &Client) -> Pending<Self> {
        client.status()
    }

    fn status(&self) -> &NodeStatus {
        self
    }
}

impl StatusAnswer for Diagnosis {
    fn ask(client: &Client) -> Pending<Self> {
        client.why()
    }

    fn status(&self) -> &NodeStatus {
        &self.status
    }
}

/// Requests the status of the named servers, then of the members that they report, until all have
/// been asked.
pub(in crate::commands) fn survey_servers<T: StatusAnswer>(
    ask: &Ask,
) -> Result<Vec<SurveyedServer<T>>, Problem> {
    let timeout = ask.timeout.unwrap_or(TIMEOUT);
    let mut seen = Vec::new();
    let mut wanted = ask.endpoints.clone();
    for _ in 0..ROUNDS_MAX {
        let answers = ask_all_servers(&wanted, timeout).map_err(|error| {
            Problem::new(Exit::NotSent, format!("cannot start a client: {error}"))
                .hint("check the limits on processes and open files of this user")
        })?;
        seen.extend(answers);
        wanted = members_not_asked(&seen);
        if wanted.is_empty() {
            break;
        }
    }
    Ok(seen)
}

/// Returns the id of the cluster that `raft status` reports on: the one in most answers, and among
/// equals the one that was named first.
pub(super) fn choose_cluster<T: StatusAnswer>(seen: &[SurveyedServer<T>]) -> Option<u128> {
    let clusters = || seen.iter().filter_map(|seen| seen.answer.as_ref().ok()?.status().cluster);
    let count = |cluster| clusters().filter(|other| *other == cluster).count();
    // `max_by_key` returns the last maximum, which is the first one in reversed order.
    clusters().collect::<Vec<_>>().into_iter().rev().max_by_key(|cluster| count(*cluster))
}

/// Returns the addresses of members or initial members of this cluster that have not been asked. A
/// server that has lost its data knows only the members that dial it.
pub(super) fn members_not_asked<T: StatusAnswer>(seen: &[SurveyedServer<T>]) -> Vec<Address> {
    let cluster = choose_cluster(seen);
    let answers = || seen.iter().filter_map(|seen| seen.answer.as_ref().ok()).map(T::status);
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
fn ask_all_servers<T: StatusAnswer>(
    targets: &[Address],
    timeout: Duration,
) -> io::Result<Vec<SurveyedServer<T>>> {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    runtime.block_on(async {
        let mut asked = JoinSet::new();
        for (place, target) in targets.iter().cloned().enumerate() {
            asked.spawn(async move { (place, ask_server(target, timeout).await) });
        }
        let mut answers = asked.join_all().await;
        answers.sort_by_key(|(place, _)| *place);
        answers.into_iter().map(|(_, seen)| seen).collect()
    })
}

/// Requests the status of one server. The client would retry a failed connection, but here the
/// first failure is the answer.
async fn ask_server<T: StatusAnswer>(
    address: Address,
    timeout: Duration,
) -> io::Result<SurveyedServer<T>> {
    let (sender, failed) = oneshot::channel();
    let mut sender = Some(sender);
    let notices = Box::new(move |notice| {
        if let ClientNotice::Unreachable { error, .. } = notice
            && let Some(sender) = sender.take()
        {
            // The answer may have arrived in the meantime.
            let _told = sender.send(error);
        }
    });
    let options = ClientOptions {
        timeout,
        one_shot: true,
        notices: Some(notices),
        ..secret::client_options()
    };
    let client = Client::new([address.clone()], options)?;
    let answer = tokio::select! {
        biased;
        answer = T::ask(&client) => answer.map_err(NoAnswer::from),
        Ok(error) = failed => Err(NoAnswer::silence(error)),
    };
    Ok(SurveyedServer { address, answer })
}
