//! Remembers the result of the client's last attempt at each endpoint.
//!
//! When an operation times out, its error message is built from the results of all endpoints. The
//! last endpoint alone could be misleading: it might be down, while the other endpoints report that
//! the cluster has no leader.

use crate::join_words;
use crate::request::Reason;

/// Each endpoint's address, with the result of the last attempt to use it.
#[derive(Debug)]
pub(super) struct EndpointResults(Vec<(String, EndpointResult)>);

/// The result of the last attempt to use an endpoint.
#[derive(Debug)]
pub(super) enum EndpointResult {
    /// The endpoint has not been contacted since the last successful request.
    Untried,
    /// The connection failed or was lost. The string is the error message.
    Unreachable(String),
    /// The server did not respond to a read in time.
    Silent,
    /// The server rejected the request with a retryable error, or rejected the connection.
    Rejected(Reason),
}

impl EndpointResults {
    pub(super) fn new(endpoints: &[String]) -> Self {
        Self(endpoints.iter().map(|name| (name.clone(), EndpointResult::Untried)).collect())
    }

    /// Returns `true` if every server has denied this client access.
    pub(super) fn are_all_denied(&self) -> bool {
        self.0.iter().all(
            |(_, result)| matches!(result, EndpointResult::Rejected(reason) if is_denial(reason)),
        )
    }

    /// Forgets all recorded failures. Called after a successful request, which makes them
    /// irrelevant.
    pub(super) fn clear_failures(&mut self) {
        for (_, result) in &mut self.0 {
            *result = EndpointResult::Untried;
        }
    }

    pub(super) fn set(&mut self, endpoint: usize, result: EndpointResult) {
        if let Some((_, last)) = self.0.get_mut(endpoint) {
            *last = result;
        }
    }

    /// Returns the most informative rejection and a message that describes it, or `None` if no
    /// server rejected a request.
    pub(super) fn rejection(&self) -> Option<(Reason, String)> {
        let rejections = self.0.iter().filter_map(|(name, contact)| match contact {
            EndpointResult::Rejected(reason) => Some((name, reason)),
            _ => None,
        });
        // Iterate in reverse so that the first endpoint wins a tie, because `max_by_key` returns
        // the last of several equal elements.
        let (name, reason) = rejections.rev().max_by_key(|(_, reason)| rejection_rank(reason))?;
        let text = match reason {
            _ if rejection_rank(reason) == NO_LEADER => {
                return Some((Reason::NoLeader, self.describe_missing_leader()));
            }
            _ if self.0.len() > 1 => format!("{name}: {reason}"),
            _ => reason.to_string(),
        };
        Some((reason.clone(), text))
    }

    /// Describes the endpoints that were unreachable or did not respond, grouped by error, for
    /// example `:9990 and :9991: the connection was lost`. Returns `None` if there are no such
    /// endpoints.
    pub(super) fn describe_failures(&self) -> Option<String> {
        let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
        for (name, contact) in &self.0 {
            let why = match contact {
                EndpointResult::Unreachable(error) => error,
                EndpointResult::Silent => "no answer in time",
                EndpointResult::Untried | EndpointResult::Rejected(_) => continue,
            };
            match groups.iter_mut().find(|(other, _)| *other == why) {
                Some((_, names)) => names.push(name),
                None => groups.push((why, vec![name])),
            }
        }
        let groups = groups.iter().map(|(why, names)| format!("{}: {why}", join_words(names)));
        let text = groups.collect::<Vec<_>>().join(", ");
        (!text.is_empty()).then_some(text)
    }

    /// Builds the error message for the case that no leader was found.
    ///
    /// The message claims that the cluster has no leader only if there are several endpoints and
    /// most of them were contacted. Otherwise it only says that the servers that responded do not
    /// know of a leader.
    fn describe_missing_leader(&self) -> String {
        let named = |wanted: fn(&EndpointResult) -> bool| -> Vec<&str> {
            let found = self.0.iter().filter(|(_, contact)| wanted(contact));
            found.map(|(name, _)| name.as_str()).collect()
        };
        let answering = named(|contact| matches!(contact, EndpointResult::Rejected(_)));
        let silent = named(|contact| {
            matches!(contact, EndpointResult::Unreachable(_) | EndpointResult::Silent)
        });
        let responded = join_words(&answering);

        if self.0.len() == 1 || (answering.len() + silent.len()) * 2 <= self.0.len() {
            return format!("no leader is known to {responded}");
        }
        if silent.is_empty() {
            return format!(
                "the cluster has no leader: {responded} responded, but none of them is the leader"
            );
        }
        let silent = join_words(&silent);
        format!("the cluster has no leader: {responded} responded, but {silent} did not")
    }
}

/// Returns `true` if this reason means that the server denies the client access altogether.
pub(super) const fn is_denial(reason: &Reason) -> bool {
    matches!(reason, Reason::Denied { .. } | Reason::OtherStateMachine { .. } | Reason::Invalid(_))
}

/// The [`rejection_rank`] of the reasons which indicate that there is no leader.
const NO_LEADER: u8 = 2;

/// Ranks a rejection by how much it reveals about the cluster as a whole. A higher rank is more
/// informative.
const fn rejection_rank(reason: &Reason) -> u8 {
    match reason {
        // These reasons apply only to the contacted server.
        Reason::NotReady | Reason::Removed { .. } | Reason::ShuttingDown | Reason::FilesLost => 0,
        Reason::NotLeader { leader: Some(_) } => 1,
        Reason::NoLeader | Reason::NotLeader { leader: None } | Reason::LeaderLost => NO_LEADER,
        // The remaining reasons come from the leader itself.
        _ => 3,
    }
}
