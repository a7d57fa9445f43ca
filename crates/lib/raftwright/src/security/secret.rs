//! The cluster secret, which all servers and clients of a cluster share.
//!
//! A secret file holds one secret per line. The first line is used to authenticate, and every line
//! is accepted from others. This allows a secret to be rotated without downtime, by applying each
//! step on all machines before starting the next:
//!
//! ```text
//! step  lines in the file  effect
//! 1     OLD, NEW           everyone accepts NEW
//! 2     NEW, OLD           everyone uses NEW
//! 3     NEW                OLD is rejected, and all connections are closed
//! ```

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fs, mem};

use raftwright_replica::notice::Notice;
use rand::RngExt;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::notice;
use crate::threads::lock;

/// How often the secret file is checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum length of a secret in bytes. A shorter secret could be found by brute force.
const SECRET_BYTES_MIN: usize = 16;

/// A marker that appears in every PEM file.
pub(super) const PEM_BEGIN: &str = "-----BEGIN ";

/// A shared secret with which servers and clients on different machines authenticate each other.
/// The secret is never sent over the network, except in exchange for a join token.
///
/// Clones share their contents, so they all see changes to the file given to
/// [`Builder::secret_file`](crate::Builder::secret_file).
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Secret(…)")]
pub struct Secret {
    /// The first secret is used to authenticate. All of them are accepted from others.
    texts: Arc<Mutex<Vec<String>>>,
}

/// SHA-256 hash of a public key.
pub(crate) type KeyHash = [u8; 32];

/// An HMAC that proves that the owner of a particular key knows the secret.
pub(crate) type Proof = [u8; 32];

impl Secret {
    /// Parses the contents of a secret file, which holds one secret per line. The first secret is
    /// used to authenticate, and all of them are accepted from others.
    ///
    /// # Errors
    /// Fails if the text is empty, if a secret is shorter than 16 bytes, looks like a comment, or has the
    /// reserved form `user-<number>-<64 hex digits>`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let lines: Vec<&str> = text
            .trim_start_matches('\u{feff}')
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .collect();
        if lines.is_empty() {
            return Err("the secret is empty".into());
        }
        if lines.iter().any(|line| line.starts_with('#') && line.contains(' ')) {
            return Err(
                "a line looks like a comment, but every line is accepted as a secret".into()
            );
        }
        if lines.iter().any(|line| line.len() < SECRET_BYTES_MIN) {
            return Err(format!("a secret must have at least {SECRET_BYTES_MIN} characters"));
        }
        if lines.iter().any(|line| is_per_user_secret(line)) {
            let why = "it has the reserved form of a per-user secret, which must not grant full \
                       access; remove it, and use a password or a client certificate instead (a \
                       server needs the cluster secret)";
            return Err(why.into());
        }
        Ok(Self::new(lines.into_iter().map(str::to_owned).collect()))
    }

    /// Reads a secret from a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or with `InvalidData` if it [cannot be
    /// parsed](Self::parse).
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

    /// Writes this secret to a new file that only the current user can read. Missing parent
    /// directories are created.
    ///
    /// # Errors
    /// Fails if the file cannot be written. Fails with `AlreadyExists` if the file exists, because
    /// a cluster may depend on the secret in it.
    pub fn save(&self, file: impl AsRef<Path>) -> io::Result<()> {
        let file = file.as_ref();
        let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        DirBuilder::new().recursive(true).mode(0o700).create(parent)?;

        // Write to a temporary file first, so that a partial secret is never visible.
        let next = file.with_extension(format!("new-{:x}", rand::random::<u64>()));
        let mut created =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&next)?;
        let written = writeln!(created, "{}", self.text()).and_then(|()| created.sync_all());
        // Unlike a rename, a hard link never replaces an existing secret.
        let linked = written.and_then(|()| fs::hard_link(&next, file));
        fs::remove_file(&next)?;
        linked?;
        File::open(parent)?.sync_all()
    }

    fn new(texts: Vec<String>) -> Self {
        Self { texts: Arc::new(Mutex::new(texts)) }
    }

    pub(super) fn texts(&self) -> MutexGuard<'_, Vec<String>> {
        lock(&self.texts)
    }

    /// Reloads the cluster secret whenever its file changes, and calls `on_withdrawal` if a
    /// previously accepted secret was removed. If the new file is unusable, the old secret remains
    /// in use.
    pub(crate) async fn reload_on_change(self, file: PathBuf, on_withdrawal: impl Fn()) {
        let mut last = Ok(self.clone());
        loop {
            sleep(RELOAD_INTERVAL).await;
            let path = file.clone();
            let Ok(read) = spawn_blocking(move || Self::read_for_server(&path)).await else {
                return;
            };
            if read == last {
                continue;
            }
            let file = file.display();
            let outcome = match &read {
                Ok(newer) => {
                    if self.replace_texts(newer) {
                        on_withdrawal();
                    }
                    Notice::Fact(format!("reloaded the secret from {file}"))
                }
                Err(why) => Notice::Warning(format!(
                    "cannot use {file}: {why}; the old secret stays in use"
                )),
            };
            notice::emit(&outcome);
            last = read;
        }
    }

    /// Reads a cluster secret from a file. Rejects a client certificate.
    pub(crate) fn read_for_server(file: &Path) -> Result<Self, String> {
        let text = &fs::read_to_string(file).map_err(|error| error.to_string())?;
        let secret = Self::parse(text)?;
        if text.contains(PEM_BEGIN) {
            return Err("it contains a certificate, not the cluster secret".into());
        }
        Ok(secret)
    }

    /// Replaces the secrets with those of `newer`. Returns `true` if this withdraws a secret that
    /// was accepted before.
    pub(crate) fn replace_texts(&self, newer: &Self) -> bool {
        let newer = newer.texts().clone();
        let older = mem::replace(&mut *self.texts(), newer.clone());
        older.iter().any(|text| !newer.contains(text))
    }

    /// Returns `true` if the secret that `other` authenticates with is one of the accepted secrets.
    pub(crate) fn accepts(&self, other: &Self) -> bool {
        let used = other.texts().first().cloned();
        used.is_some_and(|used| self.texts().contains(&used))
    }

    /// Generates a random 128-bit secret and returns it as text for [`Self::parse`].
    #[must_use]
    pub fn create() -> String {
        format!("{:032x}", rand::rng().random::<u128>())
    }

    /// Wraps one secret, such as the output of [`Self::create`], without validating it.
    pub(crate) fn single(text: &str) -> Self {
        Self::new(vec![text.to_owned()])
    }

    /// Returns only the secret that is used to authenticate, or `None` if there is no secret.
    pub(crate) fn first(&self) -> Option<Self> {
        self.texts().first().map(|secret| Self::single(secret))
    }

    /// Returns all accepted secrets in the format that [`Self::parse`] reads.
    pub(crate) fn text(&self) -> String {
        self.texts().join("\n")
    }

    /// Returns `true` if there is no secret.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.texts().is_empty()
    }
}

/// Returns advice about rotating the secret, for an operator who has removed or replaced the member
/// at `address`.
#[must_use]
pub fn new_secret_advice(address: &str) -> String {
    format!(
        "if the cluster uses a secret, anyone who has the secret from the machine of {address} can \
         still access the cluster; unless you trust that machine, put a new secret into the file \
         on every server and client (no restart is needed)"
    )
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.text() == other.text()
    }
}

impl Eq for Secret {}

/// Returns `true` for the form `user-<ID>-<64 hex digits>`. A server that took such a line for a
/// cluster secret would give that user full access.
fn is_per_user_secret(line: &str) -> bool {
    let Some(rest) = line.strip_prefix("user-") else { return false };
    let Some((id, digits)) = rest.split_once('-') else { return false };
    id.parse::<u128>().is_ok()
        && digits.len() == 64
        && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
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
    fn a_per_user_secret_is_rejected_on_any_line() {
        let line = format!("user-17-{}", "5a".repeat(32));
        for text in [format!("{}\n{line}", Secret::create()), line] {
            assert!(Secret::parse(&text).unwrap_err().contains("per-user secret"));
        }
        assert!(Secret::parse("user-17-chose-this-cluster-secret").is_ok());
    }

    #[test]
    fn an_empty_secret_accepts_no_proof() {
        let none = Secret::default();
        assert!(none.proven_by(&none.proof(&[1; 32]), &[1; 32]).is_none());
        assert!(Secret::parse(" \n").is_err() && Secret::parse("too short").is_err());
        assert!(Secret::parse(&format!("# Managed by Ansible\n{}", Secret::create())).is_err());
        assert_eq!(format!("{:?}", Secret::parse(&Secret::create()).unwrap()), "Secret(…)");
    }
}
