//! Join tokens, which distribute the cluster secret. A token can be exchanged for the secret a
//! limited number of times, until it expires.
//!
//! A token is valid only on the server that created it, and only until that server stops. Its use
//! count therefore does not have to be replicated.

use std::io::{self, ErrorKind};
use std::str::FromStr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use raftwright_protocol::Address;

use crate::security::secret::{KeyHash, Proof, Secret};
use crate::threads::lock;

/// Maximum number of join tokens that are valid at once. Creating another token revokes the oldest.
const JOIN_TOKENS_MAX: usize = 100;

/// Maximum lifetime of a join token: one year.
const VALID_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A parsed join token: 32 hexadecimal digits and a server address, such as `7c0d…@a:9990`.
///
/// `Display` prints the full token, which must be kept secret.
#[derive(Clone, derive_more::Debug, derive_more::Display, PartialEq, Eq)]
#[display("{digits}@{server}")]
pub struct JoinToken {
    #[debug(skip)]
    digits: String,
    pub(crate) secret: Secret,
    server: Address,
}

impl JoinToken {
    /// Returns the address of the member that created the token.
    #[must_use]
    pub const fn server(&self) -> &Address {
        &self.server
    }
}

impl FromStr for JoinToken {
    type Err = io::Error;

    fn from_str(text: &str) -> io::Result<Self> {
        if let Some((digits, server)) = text.trim().split_once('@')
            && digits.len() == 32
            && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
            && let Ok(server) = server.parse()
        {
            return Ok(Self { digits: digits.into(), secret: Secret::single(digits), server });
        }
        let what = "a join token consists of 32 hex digits and an address, such as 7c0d…@a:9990";
        Err(io::Error::new(ErrorKind::InvalidInput, what))
    }
}

/// The join tokens that this server has issued.
#[derive(Debug, Default)]
pub(crate) struct JoinTokens(Mutex<Vec<IssuedToken>>);

#[derive(Debug)]
struct IssuedToken {
    secret: Secret,
    /// The secret that the token grants. It is fixed when the token is created, so that during a
    /// secret rotation, someone who knows only the old secret cannot use a token to obtain the new
    /// one.
    granted_secret: Secret,
    /// How many more times the token can be redeemed.
    uses: u16,
    expires_at: Instant,
}

impl JoinTokens {
    /// Issues a join token and returns its 32 digits.
    pub(crate) fn create(&self, granted_secret: Secret, uses: u16, valid: Duration) -> String {
        let text = Secret::create();
        let now = Instant::now();
        let mut join_tokens = lock(&self.0);
        join_tokens.retain(|join_token| join_token.expires_at > now && join_token.uses > 0);
        if join_tokens.len() >= JOIN_TOKENS_MAX {
            join_tokens.remove(0);
        }
        let expires_at = now + valid.min(VALID_MAX);
        join_tokens.push(IssuedToken {
            secret: Secret::single(&text),
            granted_secret,
            uses,
            expires_at,
        });
        text
    }

    /// Revokes all join tokens.
    pub(crate) fn clear(&self) {
        lock(&self.0).clear();
    }

    /// Finds the valid token that matches the proof from the owner of `key`, and consumes one of
    /// its uses. Returns the token's own secret and the secret that it grants.
    pub(crate) fn redeem(&self, proof: &Proof, key: &KeyHash) -> Option<(Secret, Secret)> {
        let mut join_tokens = lock(&self.0);
        let now = Instant::now();
        let mut valid = join_tokens.iter_mut().filter(|join_token| join_token.expires_at > now);
        let join_token =
            valid.find(|join_token| join_token.secret.proven_by(proof, key).is_some())?;
        join_token.uses = join_token.uses.checked_sub(1)?;
        Some((join_token.secret.clone(), join_token.granted_secret.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_token_can_be_redeemed_only_as_often_as_allowed() {
        let join_tokens = JoinTokens::default();
        let text = join_tokens.create(Secret::default(), 2, Duration::from_secs(3600));
        let secret = Secret::parse(&text).unwrap();
        let redeem = |key: u8| join_tokens.redeem(&secret.proof(&[key; 32]), &[key; 32]).is_some();
        assert!(redeem(1) && redeem(2) && !redeem(3) && !redeem(1));
        let other =
            Secret::parse(&join_tokens.create(Secret::default(), 1, Duration::from_secs(3600)))
                .unwrap();
        assert!(join_tokens.redeem(&other.proof(&[3; 32]), &[4; 32]).is_none(), "another key");
    }

    #[test]
    fn join_tokens_expire_and_their_number_is_bounded() {
        let join_tokens = JoinTokens::default();
        let secret =
            Secret::parse(&join_tokens.create(Secret::default(), 9, Duration::ZERO)).unwrap();
        assert!(join_tokens.redeem(&secret.proof(&[1; 32]), &[1; 32]).is_none());
        join_tokens.create(Secret::default(), 1, Duration::MAX);
        assert_eq!(lock(&join_tokens.0).len(), 1, "expired join tokens are removed");
        for _ in 0..200 {
            join_tokens.create(Secret::default(), 1, Duration::MAX);
        }
        assert_eq!(lock(&join_tokens.0).len(), JOIN_TOKENS_MAX);
    }
}
