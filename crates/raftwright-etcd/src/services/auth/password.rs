//! Hashes of passwords. They are slow on purpose, so that few passwords can be tried, and nobody finds out those
//! in a stolen data directory.

use std::fmt::Display;
use std::sync::Arc;

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::status::{Code, Status};

/// Number of passwords that may wait for their turn. More are refused.
const WAITING_MAX: usize = 64;

/// Computes hashes on a thread of its own, one at a time: each takes a processor and 19 MiB.
#[derive(Debug)]
pub(crate) struct PasswordHashes {
    waiting: Semaphore,
    turn: Arc<Semaphore>,
}

impl Default for PasswordHashes {
    fn default() -> Self {
        Self { waiting: Semaphore::new(WAITING_MAX), turn: Arc::new(Semaphore::new(1)) }
    }
}

fn failed(error: impl Display) -> Status {
    Status::refusal(Code::Internal, format_args!("the password cannot be hashed: {error}"))
}

/// Returns a new salted hash of a password. This takes a while.
///
/// # Errors
/// The system has no random numbers, or the password is too long.
pub fn hash_password(password: &str) -> Result<String, impl Display + use<>> {
    let hash = Argon2::default().hash_password(password.as_bytes());
    hash.map(|hash: PasswordHash| hash.to_string())
}

impl PasswordHashes {
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let too_many = |_| Status::too_many_requests("many passwords wait to be checked");
        let _place = self.waiting.try_acquire().map_err(too_many)?;
        let turn = Arc::clone(&self.turn).acquire_owned().await.map_err(failed)?;
        // The work goes on if the client leaves. So the turn ends with it, not with this call.
        let work = spawn_blocking(move || {
            let result = work();
            drop(turn);
            result
        });
        work.await.map_err(failed)?
    }

    /// Returns a new salted hash of a password.
    pub(crate) async fn hash(&self, password: String) -> Result<String, Status> {
        self.run(move || hash_password(&password).map_err(failed)).await
    }

    /// Returns `true` if the password has this hash. Takes the same time if there is no hash.
    pub(crate) async fn verify(&self, password: String, expected: String) -> Result<bool, Status> {
        let verify = move || match PasswordHash::new(&expected) {
            Ok(expected) => {
                Ok(Argon2::default().verify_password(password.as_bytes(), &expected).is_ok())
            }
            Err(_) => hash_password(&password).map(|_| false).map_err(failed),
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
        let passwords = PasswordHashes::default();
        let hash = passwords.hash("beer".into()).await.unwrap();
        assert!(hash.starts_with("$argon2id$"), "{hash}");
        assert_ne!(hash, passwords.hash("beer".into()).await.unwrap(), "it has a salt");
        assert!(passwords.verify("beer".into(), hash.clone()).await.unwrap());
        assert!(!passwords.verify("wine".into(), hash).await.unwrap());
        assert!(!passwords.verify(String::new(), String::new()).await.unwrap());
    }

    #[tokio::test]
    async fn a_flood_of_passwords_is_refused() {
        let passwords = PasswordHashes::default();
        let turn = passwords.turn.acquire().await.unwrap();
        let mut tries: Vec<_> = (0..WAITING_MAX)
            .map(|_| Box::pin(passwords.verify("wine".into(), String::new())))
            .collect();
        // All of them wait for their turn.
        for waiting in &mut tries {
            assert!(waiting.as_mut().now_or_never().is_none());
        }
        let refused = passwords.verify("wine".into(), String::new()).await.unwrap_err();
        assert_eq!(refused.code, Code::ResourceExhausted);
        tries.truncate(1);
        drop(turn);
        assert_eq!(join_all(tries).await, [Ok(false)]);
    }
}
