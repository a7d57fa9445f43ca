//! The secret that all servers and clients of a cluster share, and the secrets of its users.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fs, mem};

use raftwright_protocol::UserId;
use raftwright_server::notice::Notice;
use rand::RngExt;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::notice;
use crate::threads::lock;

/// Interval at which the file of the secret is checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Shortest secret, in bytes. An attacker could find out a shorter one by trying.
const SECRET_BYTES_MIN: usize = 16;

/// First part of the text of a user's secret. Its number and 64 digits follow, with `-` between them.
pub(super) const USER_PREFIX: &str = "user-";

/// Text in every file with certificates.
pub(super) const PEM_BEGIN: &str = "-----BEGIN ";

/// Secret that proves to the servers of a cluster, and to its clients, that a process on another
/// machine belongs to them. Only a join token sends it to another machine.
///
/// Clones share their contents, so all of them follow the file of [`Builder::secret_file`](crate::Builder::secret_file).
///
/// A user with fewer rights has a secret that is derived from it. Servers can check it without a list of
/// secrets, and nobody can find out the other one.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Secret(…)")]
pub struct Secret {
    /// The first is used, and the others are accepted too.
    texts: Arc<Mutex<Vec<String>>>,
    user: UserId,
}

/// SHA-256 hash of a public key.
pub(crate) type KeyHash = [u8; 32];

/// Proof that the owner of a key knows the secret.
pub(crate) type Proof = [u8; 32];

impl Secret {
    /// Reads a secret from the contents of a file. Each line is one: the first is used, and the
    /// others are accepted too.
    ///
    /// # Errors
    /// There is no secret in it, or one is shorter than 16 bytes.
    pub fn parse(text: &str) -> Result<Self, String> {
        let lines: Vec<&str> = text
            .trim_start_matches('\u{feff}')
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .collect();
        if lines.is_empty() {
            return Err("it is empty".into());
        }
        if lines.iter().any(|line| line.len() < SECRET_BYTES_MIN) {
            return Err(format!("a secret needs at least {SECRET_BYTES_MIN} characters"));
        }
        let user = user_of(lines[0]);
        if lines.iter().any(|line| user_of(line) != user) {
            return Err("it has the secrets of several users".into());
        }
        Ok(Self::new(lines.into_iter().map(str::to_owned).collect(), user))
    }

    /// Reads the secret in a file.
    ///
    /// # Errors
    /// The file cannot be read, or [has no secret](Self::parse) (`InvalidData`).
    pub fn read(file: impl AsRef<Path>) -> io::Result<Self> {
        Self::parse(&fs::read_to_string(file)?)
            .map_err(|why| io::Error::new(ErrorKind::InvalidData, why))
    }

    /// Creates a file with a new random secret.
    ///
    /// # Errors
    /// The same as for [`Self::save`].
    pub fn create_file(file: impl AsRef<Path>) -> io::Result<()> {
        Self::single(&Self::create()).save(file)
    }

    /// Creates a file with this secret that only this user can read, and the directories above it.
    ///
    /// # Errors
    /// The file cannot be written, or exists (`AlreadyExists`): a cluster may use the secret in it.
    pub fn save(&self, file: impl AsRef<Path>) -> io::Result<()> {
        let file = file.as_ref();
        let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        DirBuilder::new().recursive(true).mode(0o700).create(parent)?;

        // It gets its name when it is complete.
        let next = file.with_extension(format!("new-{:x}", rand::random::<u64>()));
        let mut created =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&next)?;
        let written = writeln!(created, "{}", self.text()).and_then(|()| created.sync_all());
        // Unlike a rename, a link never replaces an existing secret.
        let linked = written.and_then(|()| fs::hard_link(&next, file));
        fs::remove_file(&next)?;
        linked?;
        File::open(parent)?.sync_all()
    }

    pub(super) fn new(texts: Vec<String>, user: UserId) -> Self {
        Self { texts: Arc::new(Mutex::new(texts)), user }
    }

    pub(super) fn texts(&self) -> MutexGuard<'_, Vec<String>> {
        lock(&self.texts)
    }

    /// Reads the cluster's secret again whenever its file changes. Calls `on_withdrawal` if a secret is no longer
    /// accepted. If the file cannot be used, the old secret stays.
    pub(crate) async fn reload_on_change(self, file: PathBuf, on_withdrawal: impl Fn()) {
        let mut last = Ok(self.clone());
        loop {
            sleep(RELOAD_INTERVAL).await;
            let path = file.clone();
            let Ok(read) = spawn_blocking(move || Self::read_root(&path)).await else { return };
            if read == last {
                continue;
            }
            let file = file.display();
            let outcome = match &read {
                Ok(newer) => {
                    if self.replace_texts(newer) {
                        on_withdrawal();
                    }
                    Notice::Fact(format!("the secret in {file} was read again"))
                }
                Err(why) => Notice::Warning(format!(
                    "cannot use {file}: {why}; the old secret stays in use"
                )),
            };
            notice::emit(&outcome);
            last = read;
        }
    }

    /// Reads the secret of a cluster.
    pub(crate) fn read_root(file: &Path) -> Result<Self, String> {
        let text = &fs::read_to_string(file).map_err(|error| error.to_string())?;
        let secret = Self::parse(text)?;
        if !secret.user.is_root() || text.contains(PEM_BEGIN) {
            return Err("it is the login of a user".into());
        }
        Ok(secret)
    }

    /// Takes over the secrets of another one. Returns `true` if one of the present ones is not among them.
    pub(crate) fn replace_texts(&self, newer: &Self) -> bool {
        let newer = newer.texts().clone();
        let older = mem::replace(&mut *self.texts(), newer.clone());
        older.iter().any(|text| !newer.contains(text))
    }

    /// Returns `true` if the secret that `other` uses is one of these.
    pub(crate) fn accepts(&self, other: &Self) -> bool {
        let used = other.texts().first().cloned();
        used.is_some_and(|used| self.texts().contains(&used))
    }

    /// Creates a new random secret, as text for [`Self::parse`].
    #[must_use]
    pub fn create() -> String {
        format!("{:032x}", rand::rng().random::<u128>())
    }

    /// Returns a secret that [`Self::create`] created.
    pub(crate) fn single(text: &str) -> Self {
        Self::new(vec![text.to_owned()], UserId::ROOT)
    }

    /// Returns the user whose secret this is. [`UserId::ROOT`] stands for the secret of the cluster.
    #[must_use]
    pub const fn user(&self) -> UserId {
        self.user
    }

    /// Returns the secret in use, if there is one.
    pub(crate) fn first(&self) -> Option<Self> {
        self.texts().first().map(|secret| Self::single(secret))
    }

    /// Returns the text of all secrets, for [`Self::parse`].
    pub(crate) fn text(&self) -> String {
        self.texts().join("\n")
    }

    /// Returns `true` if there is no secret.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.texts().is_empty()
    }
}

/// Returns the advice for an operator who has removed or replaced the member at this address.
#[must_use]
pub fn new_secret_advice(address: &str) -> String {
    format!(
        "whoever has the secret from the machine of {address} can still use the cluster; unless you trust it, \
         put a new secret into the file of each server and client (no restart is needed)"
    )
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.user == other.user && self.text() == other.text()
    }
}

impl Eq for Secret {}

/// Returns the user of a line with a secret.
fn user_of(line: &str) -> UserId {
    let parts = line.strip_prefix(USER_PREFIX).and_then(|rest| rest.split_once('-'));
    let is_digits =
        |text: &str| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let number =
        parts.filter(|(_, digits)| is_digits(digits)).and_then(|(user, _)| user.parse().ok());
    number.map_or(UserId::ROOT, UserId)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_is_valid_for_one_key_and_one_secret() {
        let old = Secret::create();
        let new = Secret::create();
        let [ours, theirs] = [&old, &new].map(|text| Secret::parse(text).unwrap());
        let key = [1; 32];
        let other = [2; 32];
        let proof = ours.proof(&key);
        assert!(ours.proven_by(&proof, &key).is_some());
        assert!(ours.proven_by(&proof, &other).is_none(), "another key");
        assert!(theirs.proven_by(&proof, &key).is_none(), "another secret");
        let both = Secret::parse(&format!("{new}\n\n {old} \n")).unwrap();
        assert!(theirs.proven_by(&both.proof(&key), &key).is_some(), "the first one is used");
        let answer = both.proven_by(&proof, &key).unwrap().proof(&other);
        assert!(ours.proven_by(&answer, &other).is_some(), "the answer uses the same secret");
    }

    #[test]
    fn a_user_knows_only_the_own_secret() {
        let [old, new] = [(); 2].map(|()| Secret::create());
        let cluster = Secret::parse(&format!("{new}\n{old}")).unwrap();
        let alice = UserId::of_number(17);
        let bob = UserId::of_number(18);
        let hers = Secret::parse(&Secret::parse(&old).unwrap().of_user(alice).text()).unwrap();
        assert_eq!((hers.user(), cluster.user()), (alice, UserId::ROOT));
        let proof = hers.proof(&[1; 32]);
        assert!(cluster.of_user(alice).proven_by(&proof, &[1; 32]).is_some(), "the old secret");
        assert!(cluster.of_user(bob).proven_by(&proof, &[1; 32]).is_none());
        assert!(cluster.proven_by(&proof, &[1; 32]).is_none());
        let both = format!("{}\n{old}", hers.text());
        assert!(Secret::parse(&both).unwrap_err().contains("several users"));
    }

    #[test]
    fn nothing_proves_an_absent_secret() {
        let none = Secret::default();
        assert!(none.proven_by(&none.proof(&[1; 32]), &[1; 32]).is_none());
        assert!(Secret::parse(" \n").is_err() && Secret::parse("too short").is_err());
        assert_eq!(format!("{:?}", Secret::parse(&Secret::create()).unwrap()), "Secret(…)");
    }
}
