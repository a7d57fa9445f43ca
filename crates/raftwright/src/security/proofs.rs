//! Values that are derived from a secret with HMAC-SHA256: the proof that a process knows the
//! secret, and the per-user secrets.

use aws_lc_rs::hmac;
use raftwright_protocol::UserId;

use crate::security::secret::{KeyHash, Proof, Secret, USER_PREFIX};

/// Domain separator for proofs. It precedes the key hash in the HMAC input.
const DOMAIN: &[u8] = b"raft shared secret, version 1\0";

/// Domain separator for per-user secrets. It precedes the user ID in the HMAC input.
const USER_DOMAIN: &[u8] = b"raft secret of a user, version 1\0";

impl Secret {
    /// Derives a user's secret from the cluster secret. Root's secret is the cluster secret itself.
    pub(crate) fn of_user(&self, user: UserId) -> Self {
        if user.is_root() {
            return self.clone();
        }
        let derive = |text: &String| {
            let tag = hmac::sign(&hmac_key(text), &[USER_DOMAIN, &user.0.to_le_bytes()].concat());
            let digits: String = tag.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
            format!("{USER_PREFIX}{}-{digits}", user.0)
        };
        Self::new(self.texts().iter().map(derive).collect(), user)
    }

    /// Returns the proof that the owner of `key` sends to show that it knows this secret. If the
    /// secret is empty, the proof is all zeros.
    pub(crate) fn proof(&self, key: &KeyHash) -> Proof {
        let mut proof = Proof::default();
        if let Some(secret) = self.texts().first() {
            proof.copy_from_slice(hmac::sign(&hmac_key(secret), &message(key)).as_ref());
        }
        proof
    }

    /// Verifies a proof from the owner of `key` against each accepted secret, and returns the
    /// secret that matches.
    pub(crate) fn proven_by(&self, proof: &Proof, key: &KeyHash) -> Option<Self> {
        let is_proven =
            |secret: &&String| hmac::verify(&hmac_key(secret), &message(key), proof).is_ok();
        let proven = self.texts().iter().find(is_proven).cloned()?;
        Some(Self::new(vec![proven], self.user()))
    }
}

fn hmac_key(secret: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
}

fn message(key: &KeyHash) -> Vec<u8> {
    [DOMAIN, key].concat()
}
