//! Password hashing and verification.
//!
//! Hashing is deliberately slow. This limits how fast an attacker can guess passwords, both online
//! and against a stolen data directory. The algorithm is bcrypt, as in etcd, so passwords keep
//! working after a migration in either direction.
//!
//! A crowd of clients must nevertheless be able to log in, even beside clients with wrong passwords.
//! No login is rejected for lack of time. Each one waits in up to three FIFO queues:
//!
//! 1. The queue of its IP address and user, which serves one login at a time. If the same password
//!    was checked before, the remembered result ends the login here.
//! 2. The queue of its IP address, so that the users of an address take turns.
//! 3. The queue for a CPU core, so that the addresses take turns.
//!
//! For example, while 100 clients guess the password of `root`, only one of them is ahead of `alice`.
//!
//! A guess that is not remembered always costs a full hash, and blocks its first queue until that
//! hash is done, even if its client disconnects. Otherwise an attacker could skip the hashes, and
//! only watch for a quick success.

use std::collections::HashMap;
use std::fmt::Display;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::num::NonZero;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};

use aws_lc_rs::hmac;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bcrypt::HashParts;
use raftwright_handlers::status::{Code, Status};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;

use crate::locked;

/// Maximum number of remembered results. When it is reached, all of them are forgotten.
const REMEMBERED_MAX: usize = 32_768;

/// The default bcrypt cost for new hashes, as in etcd. Each increment doubles the hashing time.
pub const BCRYPT_COST: u32 = 10;

/// The range of accepted bcrypt costs. A hash at the highest cost takes about one second.
pub const BCRYPT_COSTS: RangeInclusive<u32> = 4..=14;

/// Maximum length of a new password in bytes. bcrypt would ignore any further bytes.
const PASSWORD_BYTES_MAX: usize = 72;

/// Hashes and verifies passwords on blocking threads.
pub(crate) struct PasswordHashes {
    /// The bcrypt cost for new hashes.
    cost: u32,
    /// How many hashes are computed at once.
    core_count: usize,
    cores: Arc<Semaphore>,
    queues: Mutex<HashMap<Queue, Arc<Semaphore>>>,
    hasher: RandomState,
    /// Whether a password was right, by a keyed hash of the user name, the user's hash and the
    /// password.
    results: Arc<Mutex<HashMap<Vec<u8>, bool>>>,
    key: hmac::Key,
}

/// Identifies a queue. IP addresses are hashed to one byte, which bounds the number of queues.
#[derive(PartialEq, Eq, Hash)]
enum Queue {
    Address(u8),
    /// All unknown names share the name `None`, so that invented names get no additional turns.
    User(u8, Option<String>),
}

/// The turn of a login in its first queue.
struct Turn {
    _user: OwnedSemaphorePermit,
    address: Arc<Semaphore>,
}

fn failed(error: impl Display) -> Status {
    Status::rejection(Code::Internal, format_args!("cannot hash the password: {error}"))
}

fn invalid(why: String) -> Status {
    Status::rejection(Code::InvalidArgument, why)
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
        // Leave half of a larger machine to the clients that are logged in.
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let core_count = (cores / 2).clamp(2, 8).min(cores);
        Self {
            cost,
            core_count,
            cores: Arc::new(Semaphore::new(core_count)),
            queues: Mutex::default(),
            hasher: RandomState::new(),
            results: Arc::default(),
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
        }
    }

    fn queue(&self, queue: Queue, permits: usize) -> Arc<Semaphore> {
        let mut queues = locked(&self.queues);
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        }
        Arc::clone(queues.entry(queue).or_insert_with(|| Arc::new(Semaphore::new(permits))))
    }

    async fn wait_for_turn(&self, source: IpAddr, name: Option<&str>) -> Result<Turn, Status> {
        // One IPv6 host can use any address of its /64 network.
        let source = match source.to_canonical() {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => address.to_bits() >> 64,
        };
        let source = self.hasher.hash_one(source) as u8;
        let user = self.queue(Queue::User(source, name.map(Into::into)), 1).acquire_owned().await;
        let address = self.queue(Queue::Address(source), self.core_count);
        Ok(Turn { _user: user.map_err(failed)?, address })
    }

    /// Waits for a core and runs `work`. This continues if the future is dropped.
    async fn run<T: Send + 'static>(
        &self,
        turn: Turn,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let cores = Arc::clone(&self.cores);
        let task = tokio::spawn(async move {
            let Turn { _user, address } = turn;
            let _address = address.acquire().await;
            let _core = cores.acquire().await;
            spawn_blocking(work).await
        });
        task.await.map_err(failed)?.map_err(failed)?
    }

    /// Hashes the new password of the user `name` with a random salt, for a client at `source`.
    pub(crate) async fn hash(
        &self,
        source: IpAddr,
        name: &str,
        password: String,
    ) -> Result<String, Status> {
        let cost = self.cost;
        let turn = self.wait_for_turn(source, Some(name)).await?;
        self.run(turn, move || hash_at_cost(&password, cost).map_err(invalid)).await
    }

    /// Returns `true` if `password` matches `hash`, which is `None` if the user `name` does not
    /// exist. `source` is the client's address.
    ///
    /// If there is no valid hash, this computes a dummy hash anyway, so that an idle server's
    /// response time does not reveal the difference.
    pub(crate) async fn verify(
        &self,
        source: IpAddr,
        name: &str,
        hash: Option<&str>,
        password: &str,
    ) -> Result<bool, Status> {
        let turn = self.wait_for_turn(source, hash.map(|_| name)).await?;
        let hash = hash.unwrap_or_default();
        // bcrypt ignores any further bytes.
        let password = password.as_bytes()[..password.len().min(PASSWORD_BYTES_MAX)].to_vec();
        let input = [format!("{name:?}{hash:?}").as_bytes(), &password].concat();
        let key = hmac::sign(&self.key, &input).as_ref().to_vec();
        if let Some(is_right) = locked(&self.results).get(&key) {
            return Ok(*is_right);
        }

        let (hash, cost) = (checked_hash(hash.as_bytes()), self.cost);
        let results = Arc::clone(&self.results);
        let verify = move || {
            let is_right = match hash {
                // etcd also stores a hash for an empty password, but this server never accepts an
                // empty password.
                Ok(hash) if !password.is_empty() => {
                    bcrypt::verify(password, &hash).map_err(failed)?
                }
                _ => hash_at_cost("", cost).map(|_| false).map_err(failed)?,
            };
            let mut results = locked(&results);
            if results.len() >= REMEMBERED_MAX {
                results.clear();
            }
            results.insert(key, is_right);
            Ok(is_right)
        };
        self.run(turn, verify).await
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::pin::pin;

    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    #[tokio::test]
    async fn a_hash_verifies_only_the_right_password() {
        let passwords = PasswordHashes::new(4);
        let new_hash = async |password: &str| passwords.hash(HERE, "a", password.into()).await;
        let (hash, other) = (new_hash("beer").await.unwrap(), new_hash("wine").await.unwrap());
        assert!(hash.starts_with("$2b$04$"), "{hash}");
        assert_ne!(hash, new_hash("beer").await.unwrap(), "each hash has its own salt");
        // The second round gets the remembered results.
        for _ in 0..2 {
            for (hash, password, is_right) in [
                (Some(&*hash), "beer", true),
                (Some(&*hash), "wine", false),
                (Some(&*other), "beer", false),
                (Some(""), "", false),
                (None, "beer", false),
            ] {
                assert_eq!(passwords.verify(HERE, "a", hash, password).await, Ok(is_right));
            }
        }
    }

    #[tokio::test]
    async fn repeated_logins_with_one_password_compute_one_hash() {
        let (passwords, hash) = (PasswordHashes::new(4), hash_at_cost("beer", 4).unwrap());
        let log_in = || passwords.verify(HERE, "a", Some(&hash), "beer");
        assert_eq!(log_in().await, Ok(true));
        let _busy = passwords.cores.acquire_many(passwords.core_count as u32).await;
        assert!(join_all((0..1000).map(|_| log_in())).await.iter().all(|it| *it == Ok(true)));
    }

    #[tokio::test]
    async fn password_guessing_does_not_starve_other_users() {
        let (passwords, hash) = (PasswordHashes::new(4), hash_at_cost("beer", 4).unwrap());
        let guess = async |number: usize| {
            let (name, hash) = match number % 2 {
                0 => ("root".into(), Some(&*hash)),
                _ => (format!("invented{number}"), None),
            };
            passwords.verify(HERE, &name, hash, &number.to_string()).await
        };
        let mut guesses: Vec<_> = (0..200).map(|number| Box::pin(guess(number))).collect();
        for guess in &mut guesses {
            assert!(tokio::task::unconstrained(guess).now_or_never().is_none());
        }
        // The guesses keep their places, but are not polled again.
        assert_eq!(passwords.verify(HERE, "alice", Some(&hash), "beer").await, Ok(true));
        assert!(join_all(guesses).await.iter().all(|result| *result == Ok(false)));
    }

    #[tokio::test]
    async fn an_abandoned_guess_still_costs_a_hash() {
        let (passwords, hash) = (PasswordHashes::new(4), hash_at_cost("beer", 4).unwrap());
        let log_in = |password| passwords.verify(HERE, "a", Some(&hash), password);
        assert_eq!(log_in("beer").await, Ok(true));
        let busy = passwords.cores.acquire_many(passwords.core_count as u32).await;
        assert!(log_in("wine").now_or_never().is_none());
        tokio::task::yield_now().await;
        let mut next = pin!(log_in("beer"));
        assert!(next.as_mut().now_or_never().is_none(), "the guess has not been paid for");
        drop(busy);
        assert_eq!(next.await, Ok(true));
    }
}
