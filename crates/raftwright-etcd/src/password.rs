//! Password hashing and verification.
//!
//! Hashing is deliberately slow. This limits how fast an attacker can guess passwords, both online
//! and against a stolen data directory. The algorithm is bcrypt, as in etcd, so passwords keep
//! working after a migration in either direction.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bcrypt::HashParts;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::status::{Code, Status};

/// Maximum number of passwords that may be queued for hashing or verification. Further requests are
/// rejected.
const WAITING_MAX: usize = 64;

/// The default bcrypt cost for new hashes, as in etcd. Each increment doubles the hashing time.
pub const BCRYPT_COST: u32 = 10;

/// The range of accepted bcrypt costs. A hash at the highest cost takes about one second, during
/// which other logins have to wait.
pub const BCRYPT_COSTS: RangeInclusive<u32> = 4..=14;

/// Maximum length of a new password in bytes. bcrypt would ignore any further bytes.
const PASSWORD_BYTES_MAX: usize = 72;

/// Hashes and verifies passwords on a blocking thread. Only one hash is computed at a time, because
/// each one keeps a CPU core busy.
#[derive(Debug)]
pub(crate) struct PasswordHashes {
    /// Bounds the queue at [`WAITING_MAX`] requests.
    waiting: Semaphore,
    /// Has a single permit, which is held while a hash is being computed.
    running: Arc<Semaphore>,
    /// The bcrypt cost for new hashes.
    cost: u32,
}

fn failed(error: impl Display) -> Status {
    Status::refusal(Code::Internal, format_args!("cannot hash the password: {error}"))
}

fn invalid(why: String) -> Status {
    Status::refusal(Code::InvalidArgument, why)
}

/// Hashes a password with a new random salt at the default cost. This is deliberately slow and
/// blocks the calling thread.
///
/// # Errors
/// Fails if the password is longer than 72 bytes.
pub fn hash_password(password: &str) -> Result<String, String> {
    hash_at_cost(password, BCRYPT_COST)
}

/// Returns `true` if `hash` is a hash of `password`. This is as slow as [`hash_password`].
#[must_use]
pub fn is_hash_of(hash: &str, password: &str) -> bool {
    // An invalid hash matches no password.
    bcrypt::verify(password, hash).unwrap_or(false)
}

fn hash_at_cost(password: &str, cost: u32) -> Result<String, String> {
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(format!("a password may have at most {PASSWORD_BYTES_MAX} bytes"));
    }
    let hash = bcrypt::hash_with_salt(password, cost, rand::random());
    hash.map(|hash| hash.to_string()).map_err(|error| error.to_string())
}

/// Validates a hash that was computed elsewhere and returns it as text. It must be a bcrypt hash
/// with a cost within [`BCRYPT_COSTS`].
pub(crate) fn checked_hash(hash: &[u8]) -> Result<String, String> {
    let text = String::from_utf8_lossy(hash);
    match text.parse().as_ref().map(HashParts::get_cost) {
        Ok(cost) if BCRYPT_COSTS.contains(&cost) => Ok(text.into()),
        Ok(cost) => {
            let (min, max) = BCRYPT_COSTS.into_inner();
            Err(format!("the password hash has bcrypt cost {cost}; use a cost from {min} to {max}"))
        }
        Err(_) => Err("the password hash is not a bcrypt hash".into()),
    }
}

/// Decodes and validates the base64 `hashedPassword` field of a request.
pub(crate) fn decode_hash(field: &str) -> Result<String, Status> {
    let hash = BASE64_STANDARD.decode(field);
    let hash = hash.map_err(|_| invalid("hashedPassword is not base64; encode the hash".into()))?;
    checked_hash(&hash).map_err(invalid)
}

impl PasswordHashes {
    pub(crate) fn new(cost: u32) -> Self {
        Self { waiting: Semaphore::new(WAITING_MAX), running: Arc::new(Semaphore::new(1)), cost }
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let too_many = |_| Status::too_many_requests("too many password checks are queued");
        let _permit = self.waiting.try_acquire().map_err(too_many)?;
        let running = Arc::clone(&self.running).acquire_owned().await.map_err(failed)?;
        // The blocking task keeps running if the client disconnects and this future is dropped. The
        // task therefore owns the permit, so that the next hash cannot start early.
        let work = spawn_blocking(move || {
            let result = work();
            drop(running);
            result
        });
        work.await.map_err(failed)?
    }

    /// Hashes a password with a new random salt.
    pub(crate) async fn hash(&self, password: String) -> Result<String, Status> {
        let cost = self.cost;
        self.run(move || hash_at_cost(&password, cost).map_err(invalid)).await
    }

    /// Returns `true` if `password` matches the hash `expected`.
    ///
    /// If there is no valid hash, this computes a dummy hash anyway, so that the response time does
    /// not reveal the difference.
    pub(crate) async fn verify(&self, password: String, expected: String) -> Result<bool, Status> {
        let cost = self.cost;
        let verify = move || match checked_hash(expected.as_bytes()) {
            // etcd also stores a hash for an empty password, but this server never accepts an empty
            // password.
            Ok(hash) if !password.is_empty() => bcrypt::verify(password, &hash).map_err(failed),
            _ => hash_at_cost("", cost).map(|_| false).map_err(failed),
        };
        self.run(verify).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn only_the_right_password_has_the_hash() {
        let passwords = PasswordHashes::new(BCRYPT_COST);
        let hash = passwords.hash("beer".into()).await.unwrap();
        assert!(hash.starts_with("$2b$10$"), "{hash}");
        assert_ne!(
            hash,
            passwords.hash("beer".into()).await.unwrap(),
            "each hash has its own salt"
        );
        assert!(passwords.verify("beer".into(), hash.clone()).await.unwrap());
        assert!(!passwords.verify("wine".into(), hash).await.unwrap());
        assert!(!passwords.verify(String::new(), String::new()).await.unwrap());
        assert!(!passwords.verify("beer".into(), String::new()).await.unwrap());
    }

    #[tokio::test]
    async fn a_new_hash_has_the_chosen_cost() {
        let hash = PasswordHashes::new(4).hash("beer".into()).await.unwrap();
        assert!(hash.starts_with("$2b$04$"), "{hash}");
        assert!(PasswordHashes::new(5).verify("beer".into(), hash).await.unwrap());
    }

    #[tokio::test]
    async fn a_flood_of_passwords_is_refused() {
        let passwords = PasswordHashes::new(BCRYPT_COST);
        let running = passwords.running.acquire().await.unwrap();
        let mut tries: Vec<_> = (0..WAITING_MAX)
            .map(|_| Box::pin(passwords.verify("wine".into(), String::new())))
            .collect();
        // While the test holds the only permit, all of these requests stay queued.
        for waiting in &mut tries {
            assert!(waiting.as_mut().now_or_never().is_none());
        }
        let refused = passwords.verify("wine".into(), String::new()).await.unwrap_err();
        assert_eq!(refused.code, Code::ResourceExhausted);
        tries.truncate(1);
        drop(running);
        assert_eq!(join_all(tries).await, [Ok(false)]);
    }
}
