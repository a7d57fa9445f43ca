//! Comparison of the members' states at one index.

use std::fmt;

use raftwright_core::{Index, NodeId};
use serde::{Deserialize, Serialize};

/// Result of a comparison of the members' states. It is also the payload of a log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Verification {
    /// Index of the last entry that the compared states contain.
    pub index: Index,
    /// All voters and learners, by id.
    pub members: Vec<VerifiedMember>,
}

/// One member of a [`Verification`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VerifiedMember {
    /// Its id.
    pub id: NodeId,
    /// Its address.
    pub address: String,
    /// Result for this member.
    pub verdict: Verdict,
    /// Hash of its state; `None` if it gave none.
    pub state: Option<StateHash>,
    /// Reason why it gave no hash, as text for people.
    pub error: Option<String>,
}

/// Hash of all that a snapshot of a member would contain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateHash {
    /// Version of the library and newest format version. Other programs may encode the same state in other bytes,
    /// so their hashes are not compared.
    pub program: String,
    /// The hash, in hexadecimal digits.
    pub hash: String,
}

/// Result of a [`Verification`] for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Verdict {
    /// It has the state of a majority of the voters, or of all that it was compared with.
    Agrees,
    /// Another member has another state, and no state has a majority. The member goes on serving.
    Differs,
    /// A majority of the voters agrees on another state. The member stops serving.
    Outvoted,
    /// No other member with the same program gave a hash.
    NotCompared,
    /// It gave no hash.
    NoAnswer,
}

/// The hash of a member, or the reason why it gave none.
pub type HashAnswer = Result<StateHash, String>;

impl Verification {
    /// Compares the answers of the members, each with its id and address. `is_quorum` tells if some members are a
    /// majority of the voters.
    #[must_use]
    pub fn of(
        index: Index,
        answers: &[(NodeId, String, HashAnswer)],
        is_quorum: impl Fn(&[NodeId]) -> bool,
    ) -> Self {
        let states = || answers.iter().filter_map(|(id, _, said)| Some((*id, said.as_ref().ok()?)));
        let holders = |state: &StateHash| -> Vec<NodeId> {
            states().filter(|(_, other)| *other == state).map(|(id, _)| id).collect()
        };
        let majority = states().map(|(_, state)| state).find(|state| is_quorum(&holders(state)));
        let verdict = |own: &StateHash| {
            let differs = |other: &StateHash| other.program == own.program && other != own;
            match majority {
                Some(state) if state == own => Verdict::Agrees,
                Some(state) if differs(state) => Verdict::Outvoted,
                _ if states().any(|(_, other)| differs(other)) => Verdict::Differs,
                _ if holders(own).len() > 1 => Verdict::Agrees,
                _ => Verdict::NotCompared,
            }
        };
        let member = |(id, address, said): &(NodeId, String, HashAnswer)| VerifiedMember {
            id: *id,
            address: address.clone(),
            verdict: said.as_ref().map_or(Verdict::NoAnswer, verdict),
            state: said.clone().ok(),
            error: said.clone().err(),
        };
        Self { index, members: answers.iter().map(member).collect() }
    }

    /// Encodes the payload of an entry of kind `Kind::VERIFICATION`.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all keys of a report are strings")
    }
}

impl fmt::Display for Verification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "states at index {}", self.index)?;
        self.members.iter().try_for_each(|member| write!(f, ", {} {}", member.id, member.verdict))
    }
}

/// Writes the same word as in JSON.
impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
