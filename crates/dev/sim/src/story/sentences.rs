//! Names the members, and builds the longer sentences of the narrator.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{Index, LogId, Membership, NodeId};
use raftwright_protocol::Answer;

use super::{Rule, Sentence};
use crate::host::address;

/// Milliseconds within which similar events count as one.
const SIMILAR_MS: u64 = 20;

/// The names of the members. A member is normally named after its ID. A lesson uses the number of
/// its host instead, because a member that joins later gets a much higher ID.
#[derive(Debug, Default)]
pub(super) struct Names {
    /// Number of hosts in a lesson; 0 in other runs.
    pub(super) hosts: usize,
    numbers: BTreeMap<NodeId, u64>,
}

impl Names {
    /// Records the host of each member in a configuration.
    pub(super) fn learn(&mut self, membership: &Membership) {
        for (id, member) in &membership.members {
            let host = (0..self.hosts).find(|host| address(*host) == member.address);
            self.numbers.extend(host.map(|host| (*id, host as u64 + 1)));
        }
    }

    /// Returns the number in a member's name.
    pub(super) fn number_of(&self, id: NodeId) -> u64 {
        self.numbers.get(&id).copied().unwrap_or(id.0)
    }

    /// Returns the name of a member, such as `n2`.
    pub(super) fn of(&self, id: NodeId) -> String {
        format!("n{}", self.number_of(id))
    }

    /// Returns a list such as `n1, n2 and n3`.
    pub(super) fn list(&self, ids: impl IntoIterator<Item = NodeId>) -> String {
        let mut names: Vec<String> = ids.into_iter().map(|id| self.of(id)).collect();
        let last = names.pop().unwrap_or_default();
        if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
    }

    /// Returns the voters among some members, and their share: `n1 and n2: 2 of 3, a majority`.
    pub(super) fn majority(&self, ids: &BTreeSet<NodeId>, membership: &Membership) -> String {
        let share = |voters: &BTreeSet<NodeId>| {
            format!("{} of {}", voters.intersection(ids).count(), voters.len())
        };
        let voters = self.list(ids.iter().copied().filter(|id| membership.is_voter(*id)));
        match &membership.old_voters {
            None => format!("{voters}: {}, a majority", share(&membership.voters)),
            Some(old) => format!(
                "{voters}: {} old voters and {} new ones",
                share(old),
                share(&membership.voters)
            ),
        }
    }
}

/// Shortens a lesson. Drops a sentence that repeats a recent one, such as a denied vote right after
/// the denied pre-vote, and merges sentences that differ only in the server that acts.
pub(super) fn merge_similar(all: impl Iterator<Item = (u64, Sentence)>) -> Vec<(u64, Sentence)> {
    let predicate =
        |sentence: &Sentence| sentence.text.split_once(' ').map(|(_, rest)| rest.to_owned());
    let mut groups: Vec<Vec<(u64, Sentence)>> = Vec::new();
    for (at, sentence) in all {
        let is_similar = |(earlier, other): &(u64, Sentence)| {
            let has_same_rule =
                other.rule == sentence.rule && !matches!(other.rule, None | Some(Rule::Timeout));
            has_same_rule && at - earlier <= SIMILAR_MS && predicate(other) == predicate(&sentence)
        };
        if groups.iter().flatten().any(|told| is_similar(told) && told.1 == sentence) {
            continue;
        }
        match groups.last_mut().filter(|group| is_similar(&group[0])) {
            Some(group) => group.push((at, sentence)),
            None => groups.push(vec![(at, sentence)]),
        }
    }
    let join = |group: Vec<(u64, Sentence)>| {
        let ((_, first), (at, _)) = (group.first()?, group.last()?);
        let others =
            group[1..].iter().filter_map(|(_, sentence)| Some(NodeId(sentence.host? as u64 + 1)));
        let text = match (group.len(), Names::default().list(others)) {
            (1, _) => first.text.clone(),
            (2, other) => format!("{} So does {other}.", first.text),
            (_, others) => format!("{} So do {others}.", first.text),
        };
        Some((*at, Sentence { text, ..first.clone() }))
    };
    groups.into_iter().filter_map(join).collect()
}

/// Returns `entry 4`, `entries 4 and 5`, or `entries 4 to 6`.
pub(super) fn entries(first: Index, last: Index) -> String {
    match last.0.saturating_sub(first.0) {
        0 => format!("entry {first}"),
        1 => format!("entries {first} and {last}"),
        _ => format!("entries {first} to {last}"),
    }
}

/// Explains why a candidate's log is less up-to-date than the voter's.
pub(super) fn log_behind(own: LogId, candidate: &str, theirs: LogId) -> String {
    if own.term == theirs.term {
        let (term, own, theirs) = (own.term, own.index, theirs.index);
        format!(
            "both logs end in term {term}, but its own is longer: {own} entries instead of {theirs}"
        )
    } else {
        let length = if theirs.index >= own.index {
            ". The length matters only if the terms are equal"
        } else {
            ""
        };
        format!(
            "its own log ends in term {}, but the log of {candidate} ends in the older term \
             {}{length}",
            own.term, theirs.term
        )
    }
}

/// Describes the configuration that a leader has appended, if its members differ from those before.
pub(super) fn configuration(
    names: &Names,
    leader: &str,
    old: &Membership,
    new: &Membership,
) -> Option<(Rule, String)> {
    let voters = || names.list(new.voters.iter().copied());
    Some(match &new.old_voters {
        Some(old_voters) if !old.is_joint() => {
            let old_voters = names.list(old_voters.iter().copied());
            let text = format!(
                "{leader} appends a joint configuration: the old voters are {old_voters}, and the \
                 new voters are {}.",
                voters()
            );
            (Rule::Joint, text)
        }
        None if old.is_joint() => (
            Rule::NewConfiguration,
            format!("{leader} appends the new configuration. From now on, only {} vote.", voters()),
        ),
        _ => {
            let learner = new.members.keys().find(|id| !old.members.contains_key(id))?;
            (
                Rule::Learner,
                format!(
                    "{leader} adds {} as a learner: it receives the log but does not vote.",
                    names.of(*learner)
                ),
            )
        }
    })
}

/// Describes a server's response to the client of a lesson.
pub(super) fn answer(server: &str, answer: &Answer) -> Option<String> {
    Some(match answer {
        Answer::Written { at, .. } => {
            format!(
                "Entry {} is applied. {server} acknowledges the command to the client.",
                at.index
            )
        }
        Answer::Changed(_) => {
            format!("{server} tells the operator that the membership change has finished.")
        }
        Answer::Rejected(rejection) => format!(
            "{server} cannot complete the request. The client gets an error: {}.",
            rejection.reason
        ),
        _ => return None,
    })
}
