//! Compares the members' state hashes at one log index, to detect a member whose state has
//! diverged.
//!
//! All members apply the same entries, so their states must be identical at the same index. Each
//! member hashes its state, and [`Verification::of`] gives each member a [`Verdict`]. For example,
//! with three voters:
//!
//! ```text
//! n1   n2   n3     verdicts
//! A    A    A      all agree
//! A    A    B      n1 and n2 agree; n3 differs and stops serving
//! A    B    none   n1 and n2 differ but keep serving, because no hash has a majority
//! ```

use std::fmt;

use raftwright_core::{Index, NodeId};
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
    /// Hashes are compared only if this field is equal, because different versions may encode the
    /// same state differently.
    pub program: String,
    /// The hash, in hexadecimal.
    pub hash: String,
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
    /// Another member has a different hash, and no hash has a majority. The member keeps serving.
    Differs,
    /// A majority of the voters agrees on a different hash. The member stops serving.
    #[serde(rename = "outvoted")]
    #[display("outvoted")]
    HashMismatch,
    /// No other member that runs the same version provided a hash.
    NotCompared,
    /// The member did not provide a hash.
    NoAnswer,
}

/// A member's state hash, or the reason why it did not provide one.
pub type HashAnswer = Result<StateHash, String>;

impl Verification {
    /// Compares the members' hashes and assigns a verdict to each member.
    ///
    /// `answers` contains the ID, address and response of each member. `is_quorum` returns whether
    /// the given members form a majority of the voters.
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
                Some(state) if differs(state) => Verdict::HashMismatch,
                _ if states().any(|(_, other)| differs(other)) => Verdict::Differs,
                _ if holders(own).len() > 1 => Verdict::Agrees,
                _ => Verdict::NotCompared,
            }
        };
        let member = |(id, address, said): &(NodeId, String, HashAnswer)| VerifiedMember {
            id: *id,
            address: address.clone(),
            verdict: said.as_ref().map_or(Verdict::NoAnswer, verdict),
            // The verdict shows that the member did not respond.
            state: said.clone().ok(),
            error: said.clone().err(),
        };
        Self { index, members: answers.iter().map(member).collect() }
    }

    /// Encodes the payload of a `Kind::VERIFICATION` entry.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a report always serializes to JSON")
    }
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
