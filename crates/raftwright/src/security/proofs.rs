//! What is derived from a secret: the proof that a process knows it, and the secrets of users.

use aws_lc_rs::hmac;
use raftwright_protocol::UserId;

use crate::security::secret::{KeyHash, Proof, Secret, USER_PREFIX};

/// Text before the hash of the key: separates this use of the secret from others.
const DOMAIN: &[u8] = b"raft shared secret, version 1\0";

/// Text before the number of a user: separates this use of the secret from others.
const USER_DOMAIN: &[u8] = b"raft secret of a user, version 1\0";

impl Secret {
    /// Derives the secret of a user from that of the cluster.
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

    /// Returns the proof that the owner of a key sends. Without a secret it contains only zeros.
    pub(crate) fn proof(&self, key: &KeyHash) -> Proof {
        let mut proof = Proof::default();
        if let Some(secret) = self.texts().first() {
            proof.copy_from_slice(hmac::sign(&hmac_key(secret), &message(key)).as_ref());
        }
        proof
    }

    /// Returns the secret that the owner of this key proved to know with this proof, if it is one of
    /// these.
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
