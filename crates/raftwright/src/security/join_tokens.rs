//! Join tokens: each lets a few machines or people get the secret of the cluster, for a limited time.
//!
//! A join token is valid only at the server that created it, and until that server stops. So no other server
//! has to know how often it was used.

use std::io::{self, ErrorKind};
use std::str::FromStr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use raftwright_protocol::Address;

use crate::security::secret::{KeyHash, Proof, Secret};
use crate::threads::lock;

/// Number of join tokens that are valid at the same time. A further one replaces the oldest.
const JOIN_TOKENS_MAX: usize = 100;

/// Longest time for which a join token is valid: a year.
const VALID_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// A join token, parsed from its text: 32 digits and an address, such as `7c0d…@a:9990`. `Display` writes that
/// text, which is a secret.
#[derive(Clone, derive_more::Debug, derive_more::Display, PartialEq, Eq)]
#[display("{digits}@{server}")]
pub struct JoinToken {
    #[debug(skip)]
    digits: String,
    pub(crate) secret: Secret,
    server: Address,
}

impl JoinToken {
    /// Returns the address of the member that created it.
    #[must_use]
    pub const fn server(&self) -> &Address {
        &self.server
    }
}

impl FromStr for JoinToken {
    type Err = io::Error;

    fn from_str(text: &str) -> io::Result<Self> {
        let is_whole = |secret: &str| {
            secret.len() == 32 && secret.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        let parts = text.trim().split_once('@').filter(|(secret, _)| is_whole(secret));
        let parsed = parts.and_then(|(secret, server)| {
            Some(Self {
                digits: secret.into(),
                secret: Secret::single(secret),
                server: server.parse().ok()?,
            })
        });
        let what = "a join token has 32 digits and an address, such as 7c0d…@a:9990";
        parsed.ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, what))
    }
}

/// Join tokens that a server created.
#[derive(Debug, Default)]
pub(crate) struct JoinTokens(Mutex<Vec<IssuedToken>>);

#[derive(Debug)]
struct IssuedToken {
    secret: Secret,
    /// Secret of the cluster that its creator knows. While the secret is being changed, a join token must not
    /// lead from the old one to the new one.
    granted_secret: Secret,
    /// Number of machines or people that may still use it.
    uses: u16,
    expires_at: Instant,
}

impl JoinTokens {
    /// Creates a join token, and returns its secret.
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

    /// Ends all join tokens.
    pub(crate) fn clear(&self) {
        lock(&self.0).clear();
    }

    /// Returns the secret of the join token that the owner of this key has, and the secret of the cluster, if
    /// the join token is valid. This uses it once.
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
    fn a_join_token_lets_in_as_many_as_it_says() {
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
    fn a_join_token_ends() {
        let join_tokens = JoinTokens::default();
        let secret =
            Secret::parse(&join_tokens.create(Secret::default(), 9, Duration::ZERO)).unwrap();
        assert!(join_tokens.redeem(&secret.proof(&[1; 32]), &[1; 32]).is_none());
        join_tokens.create(Secret::default(), 1, Duration::MAX);
        assert_eq!(lock(&join_tokens.0).len(), 1, "ended join tokens are removed");
        (0..200).for_each(|_| drop(join_tokens.create(Secret::default(), 1, Duration::MAX)));
        assert_eq!(lock(&join_tokens.0).len(), JOIN_TOKENS_MAX);
    }
}
