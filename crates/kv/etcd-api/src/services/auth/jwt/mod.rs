//! JSON Web Tokens (JWTs) with the same claims as in etcd.
//!
//! Anyone who holds the private key can issue tokens, including services outside the cluster.
//!
//! A token contains a user name and the auth revision (the version of the users and roles) at which
//! it was issued. It becomes invalid if that user is changed at a later revision. Unlike the
//! server's own tokens, a JWT is not extended when it is used.
//!
//! A restore takes the auth revision back, so it cannot show whether a user is still the same. The tokens
//! that this server issues therefore have one more claim, a digest of the user's password and roles.

mod keys;

use std::time::Duration;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use raftwright::internal::Users;
use raftwright_handlers::status::{Code, Status};
use raftwright_protocol::{Index, UserId};
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::date_ms;

/// The algorithm and the keys with which a server signs and verifies JSON Web Tokens.
#[derive(derive_more::Debug)]
#[debug("JwtKeys({algorithm:?})")]
pub struct JwtKeys {
    algorithm: Algorithm,
    /// `None` if the server only verifies tokens and cannot issue them.
    signing: Option<EncodingKey>,
    verifying: DecodingKey,
    validation: Validation,
    ttl: Duration,
}

#[derive(Deserialize)]
struct Claims {
    username: String,
    /// A float, because JWT libraries in other languages may encode any number as one.
    revision: f64,
    /// Absent if another service has issued the token.
    #[serde(rename = "raft_login")]
    login: Option<String>,
}

impl JwtKeys {
    /// Loads the keys for a signing algorithm such as `RS256`. New tokens are valid for `ttl`.
    ///
    /// `private` and `public` are the contents of the key files, in PEM format. The public key may
    /// be a certificate. For the HMAC algorithms, such as `HS256`, the private key is an arbitrary
    /// secret. Without a private key the server cannot issue tokens, so password authentication
    /// fails.
    ///
    /// # Errors
    /// Fails if the algorithm is unknown, no key is given, a key is not valid for the algorithm, or
    /// the two keys do not match.
    pub fn new(
        algorithm: &str,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
        ttl: Duration,
    ) -> Result<Self, String> {
        let algorithm = algorithm.parse().map_err(|_| {
            "sign-method must be one of RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, \
             EdDSA, HS256, HS384 and HS512"
        })?;
        let (signing, verifying) = keys::read(algorithm, private, public)?;
        // Accept only the configured algorithm, regardless of what a token's header says. As in
        // etcd, all registered claims are optional, and only the time claims are checked.
        let mut validation = Validation::new(algorithm);
        validation.required_spec_claims.clear();
        validation.leeway = 0;
        validation.validate_nbf = true;
        validation.validate_aud = false;
        Ok(Self { algorithm, signing, verifying, validation, ttl })
    }

    /// Issues a token for a user whose password has been verified. Signing with RSA takes
    /// milliseconds.
    pub(super) fn create_token(&self, users: &Users, name: &str) -> Result<String, Status> {
        let Some(key) = &self.signing else {
            let text = "auth: token signing attempted with verify-only key";
            let why = "this server cannot issue tokens because --auth-token has no priv-key; get a \
                       token from the service that holds the private key";
            return Err(Status::with_text(Code::Unknown, text.into()).because(why));
        };
        let expiry = (Duration::from_millis(date_ms()) + self.ttl).as_secs();
        let (revision, login) = (users.revision().0, login_digest(users, name));
        let claims =
            json!({ "username": name, "revision": revision, "exp": expiry, "raft_login": login });
        jsonwebtoken::encode(&Header::new(self.algorithm), &claims, key).map_err(|error| {
            Status::rejection(Code::Internal, format_args!("cannot sign the token: {error}"))
        })
    }

    /// Verifies a token and returns its user. Returns `None` if the token is invalid or has
    /// expired.
    pub(super) fn user_of(&self, users: &Users, token: &str) -> Option<UserId> {
        let verified = jsonwebtoken::decode(token, &self.verifying, &self.validation).ok()?;
        let Claims { username, revision, login } = verified.claims;
        let user = users.whole_view().users.get(&username)?;
        let revision = revision as u64;
        let is_current = revision > 0
            && !users.has_changed_after(&username, Index(revision))
            && login.is_none_or(|login| Some(login) == login_digest(users, &username));
        is_current.then(|| user.id(&username))
    }
}

/// Returns a text that changes with a user's password and roles. It reveals nothing about the password,
/// because the hash of that has a random salt.
fn login_digest(users: &Users, name: &str) -> Option<String> {
    let view = users.whole_view();
    let user = view.users.get(name)?;
    let enabled_at = view.auth_enabled_at.map(|index| index.0);
    let parts = json!([user.number, user.password_hash, user.roles, enabled_at]);
    let digest = Sha256::digest(parts.to_string());
    Some(format!("{:032x}", u128::from_be_bytes(*digest.first_chunk()?)))
}
