//! Compares the members' state hashes at one log index, to detect a member whose state has
//! diverged.
//!
//! All members apply the same entries, so their states must be identical at the same index. Each
//! member hashes its state, and [`Verification::of`] gives each member a [`Verdict`]. For example,
//! with three voters:
//!
//! ```text
//! n1   n2         n3     verdicts
//! A    A          A      all agree
//! A    A          B      n1 and n2 agree; n3 is outvoted, and stops serving
//! A    B          none   n1 and n2 differ, so the cluster refuses writes
//! A    copy of A  B      all differ, because a copy does not show that its source is right
//! ```
//!
//! A member's state is a *copy* from the time that it receives a snapshot or repaired records, until a
//! comparison finds it in the majority.
//!
//! Two releases of an application encode the same state differently. They are compared by their responses, and by
//! the fields of the state that both have. A field that only some members have counts if those disagree on it.

use std::collections::BTreeMap;
use std::fmt;

use raftwright_core::{Index, Membership, NodeId};
use serde::{Deserialize, Serialize};

/// The result of comparing the members' state hashes. It is also stored as the payload of a log
/// entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Verification {
    /// Index of the last entry that had been applied to the compared states.
    pub index: Index,
    /// All voters and learners, sorted by ID.
    pub members: Vec<VerifiedMember>,
    /// `true` if no state has a majority. Such a result confirms no copy, and ends no alarm.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_inconclusive: bool,
    /// The member whose state an operator has chosen, because the states differed without a majority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chosen: Option<NodeId>,
}

/// One member in a [`Verification`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VerifiedMember {
    /// The member's ID.
    pub id: NodeId,
    /// The member's address.
    pub address: String,
    /// The result for this member.
    pub verdict: Verdict,
    /// The member's state hash, or `None` if it did not provide one.
    pub state: Option<StateHash>,
    /// If the member did not provide a hash, a human-readable reason.
    pub error: Option<String>,
}

/// A hash of everything that a snapshot of a member would contain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateHash {
    /// The library version and the newest format version of the binary that computed the hash.
    /// Different versions may have different hashes for the same state.
    pub program: String,
    /// The hash, in hexadecimal.
    pub hash: String,
    /// `true` if the member has copied its state, or a part of it, from another member, and no
    /// comparison has confirmed it since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_copy: bool,
    /// Identifies the build of the application, or is 0.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub release: u64,
    /// The digest of all responses, or 0. The hash covers it.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub responses: u64,
    /// A hash for each field of the state, if its codec provides them. The result of a comparison omits them.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "is_default")]
    pub fields: BTreeMap<u64, u64>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The result of a [`Verification`] for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
#[display(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Verdict {
    /// The member's hash matches that of a majority of the voters, or matches all hashes that it
    /// was compared with.
    Agrees,
    /// Another member has a different hash, and no hash has a majority. The cluster refuses writes.
    Differs,
    /// A majority of the voters agrees on a different hash, or an operator has chosen one. The member
    /// stops serving.
    #[serde(rename = "outvoted")]
    #[display("outvoted")]
    HashMismatch,
    /// No other member provided a hash that can be compared with this member's.
    NotCompared,
    /// The member did not provide a hash.
    NoAnswer,
}

/// A member's state hash, or the reason why it did not provide one.
pub type HashAnswer = Result<StateHash, String>;

impl StateHash {
    /// Returns `true` if both hashes come from the same version, and show the same state.
    fn agrees_with(&self, other: &Self) -> bool {
        self.program == other.program && self.hash == other.hash
    }

    fn differs_from(&self, other: &Self) -> bool {
        self.program == other.program && self.hash != other.hash
    }

    /// Reduces this hash to what `all` members can compare.
    fn in_common_with(&self, all: &[&Self]) -> Self {
        let is_one_program = all.iter().all(|it| it.program == self.program);
        let is_one_release = is_one_program && all.iter().all(|it| it.release == self.release);
        let is_common = |field: &u64| all.iter().all(|it| it.fields.contains_key(field));
        let is_compared = |(field, hash): &(&u64, &u64)| {
            let is_disputed =
                all.iter().any(|it| it.fields.get(field).is_some_and(|it| it != *hash));
            // An empty field agrees with a missing one.
            **hash != 0 && (is_common(field) || is_disputed)
        };
        let compared = Vec::from_iter(self.fields.iter().filter(is_compared));
        let has_fields = all.iter().all(|it| !it.fields.is_empty());
        let has_other_responses = all.iter().any(|it| it.responses != self.responses);
        if is_one_release || !has_fields && (is_one_program || !has_other_responses) {
            return self.clone();
        }
        let hash = format!("{} {:?}", self.responses, has_fields.then_some(compared));
        Self { program: String::new(), hash, ..self.clone() }
    }
}

impl Verification {
    /// Compares the members' hashes and assigns a verdict to each member.
    ///
    /// `answers` contains the ID, address and response of each member. If the states differ without a
    /// majority, the state of the member `choice` takes the majority's place.
    #[doc(hidden)]
    #[must_use]
    pub fn of(
        index: Index,
        answers: &[(NodeId, String, HashAnswer)],
        membership: &Membership,
        choice: Option<NodeId>,
    ) -> Self {
        let all = Vec::from_iter(answers.iter().filter_map(|(_, _, said)| said.as_ref().ok()));
        let reduce = |(id, _, said): &(NodeId, String, HashAnswer)| {
            Some((*id, said.as_ref().ok()?.in_common_with(&all)))
        };
        let reduced = BTreeMap::from_iter(answers.iter().filter_map(reduce));
        let states = Vec::from_iter(reduced.iter().map(|(id, state)| (*id, state)));
        let verdict = |own: &StateHash, winner: Option<&StateHash>| match winner {
            Some(state) if state.agrees_with(own) => Verdict::Agrees,
            Some(state) if state.differs_from(own) => Verdict::HashMismatch,
            _ if states.iter().any(|(_, other)| other.differs_from(own)) => Verdict::Differs,
            _ if states.iter().filter(|(_, other)| other.agrees_with(own)).count() > 1 => {
                Verdict::Agrees
            }
            _ => Verdict::NotCompared,
        };

        let majority = find_majority(&states, membership);
        let chosen = states.iter().find(|(id, state)| {
            Some(*id) == choice && verdict(state, majority) == Verdict::Differs
        });
        let winner = chosen.map(|(_, state)| *state).or(majority);
        let member = |(id, address, said): &(NodeId, String, HashAnswer)| VerifiedMember {
            id: *id,
            address: address.clone(),
            verdict: reduced.get(id).map_or(Verdict::NoAnswer, |own| verdict(own, winner)),
            // The verdict shows that the member did not respond.
            state: said.clone().ok().map(|it| StateHash { fields: BTreeMap::new(), ..it }),
            error: said.clone().err(),
        };
        Self {
            index,
            members: answers.iter().map(member).collect(),
            is_inconclusive: winner.is_none(),
            chosen: chosen.map(|(id, _)| *id),
        }
    }

    /// Returns `true` if any member has this verdict.
    #[must_use]
    pub fn has(&self, verdict: Verdict) -> bool {
        self.members.iter().any(|member| member.verdict == verdict)
    }

    /// Returns the result for the member `id`, if it was a member at the time.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&VerifiedMember> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Encodes the payload of a `Kind::VERIFICATION` entry.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a report always serializes to JSON")
    }
}

/// Returns the state that a quorum holds, if it also has most of the independent votes.
///
/// Each voter has one such vote, even if it is silent, except for a copy of another voter's state.
fn find_majority<'a>(
    states: &[(NodeId, &'a StateHash)],
    membership: &Membership,
) -> Option<&'a StateHash> {
    let mut voters = states.to_vec();
    voters.retain(|(id, _)| membership.is_voter(*id));
    let silent =
        membership.members.keys().filter(|id| membership.is_voter(**id)).count() - voters.len();
    // A state that only copies hold gets the vote of the first.
    voters.sort_by_key(|(_, state)| state.is_copy);
    let mut votes: Vec<&StateHash> = Vec::new();
    for (_, state) in &voters {
        if !state.is_copy || !votes.iter().any(|vote| vote.agrees_with(state)) {
            votes.push(state);
        }
    }

    votes.iter().copied().find(|state| {
        let holds = |id| voters.iter().any(|(voter, own)| *voter == id && own.agrees_with(state));
        let votes_for = votes.iter().filter(|vote| vote.agrees_with(state)).count();
        membership.is_quorum(holds) && 2 * votes_for > votes.len() + silent
    })
}

impl fmt::Display for Verification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "states at index {}", self.index)?;
        for member in &self.members {
            write!(f, ", {} {}", member.id, member.verdict)?;
        }
        Ok(())
    }
}
