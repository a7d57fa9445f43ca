//! The proof that a process knows a secret, which is computed with HMAC-SHA256.

use aws_lc_rs::hmac;

use crate::security::secret::{KeyHash, Proof, Secret};

/// Domain separator for proofs. It precedes the key hash in the HMAC input.
const DOMAIN: &[u8] = b"raft shared secret, version 1\0";

impl Secret {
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
        self.texts().iter().find(is_proven).map(|secret| Self::single(secret))
    }
}

fn hmac_key(secret: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
}

fn message(key: &KeyHash) -> Vec<u8> {
    [DOMAIN, key].concat()
}
