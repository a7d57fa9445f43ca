//! The key of a backup, in the format of [age](https://age-encryption.org).

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use age::secrecy::ExposeSecret;
use age::{DecryptError, Decryptor, Encryptor, IdentityFile, NoCallbacks};

use crate::{Failure, FailureClass};

/// The first bytes of each encrypted object.
pub(super) const ENCRYPTED_MAGIC: &[u8] = b"age-encryption.org/";

/// A key that encrypts a backup. Without it, nobody can read or restore the backup. Keep its public half secret, too:
/// that suffices to forge objects.
#[derive(Clone, derive_more::Debug)]
#[debug("BackupKey")]
pub struct BackupKey(Arc<Identities>);

struct Identities {
    file: IdentityFile<NoCallbacks>,
    identities: Vec<Box<dyn age::Identity + Send + Sync>>,
    /// The public halves, as text.
    recipients: String,
}

impl BackupKey {
    /// Reads a file of [`Self::create_file`], or of `age-keygen`.
    ///
    /// # Errors
    /// [`FailureClass::Usage`] if the file cannot be read, or has no such key.
    pub fn read(file: impl AsRef<Path>) -> Result<Self, Failure> {
        let file = file.as_ref();
        let key = fs::read(file).and_then(|text| Self::parse(&text));
        key.map_err(|error| {
            Failure::usage(format!("{}: no key for a backup: {error}", file.display()))
        })
    }

    /// Creates a file with a new key, which only this user can read.
    ///
    /// # Errors
    /// [`FailureClass::Refused`] if the file exists; it cannot be written.
    pub fn create_file(file: impl AsRef<Path>) -> Result<(), Failure> {
        let file = file.as_ref();
        let write = |mut to: File| {
            let key = age::pq::Identity::generate().to_string();
            writeln!(to, "{}", key.expose_secret())?;
            to.sync_all()
        };
        let created = File::options().write(true).create_new(true).mode(0o600).open(file);
        created.and_then(write).map_err(|error| {
            let exists = error.kind() == io::ErrorKind::AlreadyExists;
            let class = if exists { FailureClass::Refused } else { FailureClass::SecretFile };
            Failure::new(class, format!("cannot create {}: {error}", file.display()))
                .with_source(error)
        })
    }

    fn parse(text: &[u8]) -> io::Result<Self> {
        let file = IdentityFile::from_buffer(text)?;
        let mut recipients = Vec::new();
        file.write_recipients_file(&mut recipients).map_err(io::Error::other)?;
        let recipients = String::from_utf8_lossy(&recipients).into_owned();
        let identities = IdentityFile::from_buffer(text)?.into_identities();
        let identities = identities.map_err(io::Error::other)?;
        let key = Self(Arc::new(Identities { file, identities, recipients }));
        // Some keys cannot be used together. That must show at the start, and not at the first upload.
        key.encrypt(b"").map(|_| key)
    }

    /// Returns a text that differs between keys.
    pub(crate) fn name(&self) -> &str {
        &self.0.recipients
    }

    pub(super) fn encrypt(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        let recipients = self.0.file.to_recipients().map_err(io::Error::other)?;
        let recipients = recipients.iter().map(|it| &**it as &dyn age::Recipient);
        let encryptor = Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
        let mut to =
            encryptor.wrap_output(Vec::with_capacity(plain.len() + plain.len() / 1000 + 4096))?;
        to.write_all(plain)?;
        to.finish()
    }

    /// Returns a reader of the plain bytes, which fails at any that were changed; `None` if they are for another key.
    pub(super) fn decrypt<'a>(
        &self,
        encrypted: &'a [u8],
    ) -> io::Result<Option<impl Read + use<'a>>> {
        let identities = self.0.identities.iter().map(|it| &**it as &dyn age::Identity);
        match Decryptor::new_buffered(encrypted).and_then(|it| it.decrypt(identities)) {
            Ok(plain) => Ok(Some(plain)),
            Err(DecryptError::NoMatchingKeys) => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}
