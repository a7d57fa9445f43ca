//! Last result of contacting each endpoint. The error of an operation that times out is derived
//! from all of them, not only from the endpoint that was asked last.

use crate::join_words;
use crate::request::Reason;

/// Last result of the client's attempts at each server address, to explain a failure to the user.
#[derive(Debug)]
pub(super) struct EndpointResults(Vec<(String, EndpointResult)>);

#[derive(Debug)]
pub(super) enum EndpointResult {
    /// Not contacted since the last success.
    Untried,
    /// No connection could be made, for this reason.
    Unreachable(String),
    /// It did not answer a request in time.
    Silent,
    /// The server refused the request for now.
    Refused(Reason),
}

impl EndpointResults {
    pub(super) fn new(endpoints: &[String]) -> Self {
        Self(endpoints.iter().map(|name| (name.clone(), EndpointResult::Untried)).collect())
    }

    /// Returns `true` if no server lets this client in.
    pub(super) fn are_all_denied(&self) -> bool {
        self.0.iter().all(
            |(_, result)| matches!(result, EndpointResult::Refused(reason) if is_denial(reason)),
        )
    }

    /// Clears the recorded failures of all servers after a success: they explain nothing any more.
    pub(super) fn clear_failures(&mut self) {
        self.0.iter_mut().for_each(|(_, contact)| *contact = EndpointResult::Untried);
    }

    pub(super) fn set(&mut self, endpoint: usize, result: EndpointResult) {
        if let Some((_, last)) = self.0.get_mut(endpoint) {
            *last = result;
        }
    }

    /// Returns the most informative refusal of a client's request and its description, if any
    /// server refused.
    pub(super) fn refusal(&self) -> Option<(Reason, String)> {
        let refusals = self.0.iter().filter_map(|(name, contact)| match contact {
            EndpointResult::Refused(reason) => Some((name, reason)),
            _ => None,
        });
        // `max_by_key` returns the last of equal elements, so the order is reversed to get the
        // first.
        let (name, reason) = refusals.rev().max_by_key(|(_, reason)| refusal_rank(reason))?;
        let text = match reason {
            _ if refusal_rank(reason) == NO_LEADER => {
                return Some((Reason::NoLeader, self.describe_missing_leader()));
            }
            _ if self.0.len() > 1 => format!("{name}: {reason}"),
            _ => reason.to_string(),
        };
        Some((reason.clone(), text))
    }

    /// Describes why servers did not answer the client, if known: `:9990 and :9991: nobody listens
    /// there`.
    pub(super) fn describe_failures(&self) -> Option<String> {
        let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
        for (name, contact) in &self.0 {
            let why = match contact {
                EndpointResult::Unreachable(error) => error,
                EndpointResult::Silent => "no answer in time",
                EndpointResult::Untried | EndpointResult::Refused(_) => continue,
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

    /// Describes to the client's user that no leader is known. The text says that the cluster has
    /// none only if most servers were contacted; otherwise it says only what the answering ones
    /// know.
    fn describe_missing_leader(&self) -> String {
        let named = |wanted: fn(&EndpointResult) -> bool| -> Vec<&str> {
            let found = self.0.iter().filter(|(_, contact)| wanted(contact));
            found.map(|(name, _)| name.as_str()).collect()
        };
        let answering = named(|contact| matches!(contact, EndpointResult::Refused(_)));
        let silent = named(|contact| {
            matches!(contact, EndpointResult::Unreachable(_) | EndpointResult::Silent)
        });
        let one = answering.len() == 1;
        let verb = if silent.len() == 1 { "does" } else { "do" };
        let answers =
            format!("{} {}", join_words(&answering), if one { "answers" } else { "answer" });
        if self.0.len() == 1 || (answering.len() + silent.len()) * 2 <= self.0.len() {
            return format!(
                "{} {} no leader",
                join_words(&answering),
                if one { "knows" } else { "know" }
            );
        }
        if silent.is_empty() {
            return format!("the cluster has no leader: {answers}, and none of them leads");
        }
        format!("the cluster has no leader: {answers}, {} {verb} not", join_words(&silent))
    }
}

/// Returns `true` if a server that refuses for this reason does not let the client in at all.
pub(super) const fn is_denial(reason: &Reason) -> bool {
    matches!(reason, Reason::Denied { .. } | Reason::OtherStateMachine { .. } | Reason::Invalid(_))
}

const NO_LEADER: u8 = 2;

/// Ranks the reason of a refusal by how much it says about the cluster as a whole; more is higher.
const fn refusal_rank(reason: &Reason) -> u8 {
    match reason {
        // These concern only this one server.
        Reason::NotReady | Reason::Removed { .. } | Reason::ShuttingDown => 0,
        Reason::NotLeader { leader: Some(_) } => 1,
        Reason::NoLeader | Reason::NotLeader { leader: None } | Reason::LeaderLost => NO_LEADER,
        // Refusals by the leader itself.
        _ => 3,
    }
}
