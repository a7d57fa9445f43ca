//! What a cluster records so that only its members can act as members, even without a cluster secret.
//!
//! A member normally recognizes a peer by the key in its configuration. That leaves two gaps:
//!
//! - The configuration has no key for a restored member. The leader therefore records the key that such a
//!   member has first proved at its address.
//! - A member that lags must accept peers that its configuration lacks. The leader therefore records a
//!   random *pass*, and each member shows a *badge*, the hash of the pass and its own key. A badge is
//!   public, but useless with another key.
//!
//! The record is the [member data](crate::member_data) of the ID [`KEYRING`]. It needs format version 5.

use std::collections::BTreeMap;

use raftwright_core::NodeId;
use sha2::{Digest, Sha256};

use crate::MemberData;
use crate::credential::{Credential, gets_key_later};
use crate::member_data::DataByMember;

/// The ID under which the keyring is recorded. No member has it.
pub const KEYRING: NodeId = NodeId(0);

const PASS: &str = "pass";
/// Domain separator for badges. It precedes the pass in the input of the hash.
const DOMAIN: &[u8] = b"raft badge of a member, version 1\0";

/// Removes the pass from recorded member data that is going to be printed.
pub fn hide_pass(members: &mut DataByMember) {
    if let Some(pass) = members.get_mut(&KEYRING).and_then(|keyring| keyring.get_mut(PASS)) {
        "(hidden)".clone_into(pass);
    }
}

/// The keys of a cluster's restored members, and its pass.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
#[debug("Keyring({keys:x?})")]
pub struct Keyring {
    /// For the incarnation of each restored member, the [key](Credential::key) that it must prove.
    pub keys: BTreeMap<u128, u128>,
    /// The number that only members know, if the cluster needs one.
    pub pass: Option<u128>,
}

impl Keyring {
    /// Decodes the result of [`Self::encode`].
    #[must_use]
    pub fn decode(data: &MemberData) -> Self {
        let number = |text: &String| u128::from_str_radix(text, 16).ok();
        let keys = data.iter().filter_map(|(of, key)| number(of).zip(number(key))).collect();
        Self { keys, pass: data.get(PASS).and_then(number) }
    }

    /// Returns the member data that records this keyring.
    #[must_use]
    pub fn encode(&self) -> MemberData {
        let keys = self.keys.iter().map(|(of, key)| (format!("{of:032x}"), format!("{key:032x}")));
        keys.chain(self.pass.map(|pass| (PASS.into(), format!("{pass:032x}")))).collect()
    }

    /// Like [`Credential::allows`], but also demands the recorded key of a restored member.
    #[must_use]
    pub fn allows(&self, credential: Credential, incarnation: u128) -> bool {
        credential.allows(incarnation)
            && self.keys.get(&incarnation).is_none_or(|key| credential.key == Some(*key))
    }

    /// Returns `true` if only its address distinguishes the member with this incarnation from a stranger,
    /// because it was restored and has not connected since.
    #[must_use]
    pub fn awaits_key(&self, incarnation: u128) -> bool {
        self.pass.is_some() && gets_key_later(incarnation) && !self.keys.contains_key(&incarnation)
    }

    /// Returns the badge of the member with this key, or `None` if the cluster has no pass.
    #[must_use]
    pub fn badge(&self, key: u128) -> Option<u128> {
        let input = [DOMAIN, &self.pass?.to_be_bytes(), &key.to_be_bytes()].concat();
        Sha256::digest(input).first_chunk().copied().map(u128::from_be_bytes)
    }

    /// Returns `true` if a server that the configuration lacks may be a member, given the badge that it
    /// shows.
    #[must_use]
    pub fn admits(&self, credential: Credential, badge: Option<u128>) -> bool {
        self.pass.is_none() || credential.key.is_some_and(|key| self.badge(key) == badge)
    }
}
