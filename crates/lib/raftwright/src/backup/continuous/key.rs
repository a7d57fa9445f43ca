//! Encryption for the continuous backup.
//!
//! A backup key is 32 random bytes. A backup writes an object every second, for years and from
//! several machines, so reusing a nonce under one key would be a real risk. Each object is
//! therefore encrypted with AES-256-GCM under its own key, which HKDF-SHA256 derives from the
//! backup key and a random salt. An encrypted object has this layout:
//!
//! ```text
//! "raftaes1" | key fingerprint (8 bytes) | salt (32 bytes) | ciphertext | tag (16 bytes)
//! ```
//!
//! The fingerprint makes it possible to tell a wrong key from a corrupt object.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::{hkdf, hmac};

use crate::{Failure, FailureClass};

/// The first bytes of each encrypted object.
pub(super) const ENCRYPTED_MAGIC: &[u8] = b"raftaes1";

/// A key file consists of this prefix, followed by the key in hexadecimal.
const KEY_PREFIX: &str = "raft-backup-key-";

/// Maximum number of bytes to read from a key file, so that a wrong path cannot exhaust memory.
const KEY_FILE_BYTES_MAX: u64 = 4096;

const KEY_BYTES: usize = 32;
const FINGERPRINT_BYTES: usize = 8;
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = ENCRYPTED_MAGIC.len() + FINGERPRINT_BYTES + SALT_BYTES;

/// A secret key that encrypts and authenticates a backup with AES-256-GCM. Without the key, nobody
/// can read or restore the backup, or forge an object in it.
#[derive(Clone, derive_more::Debug)]
#[debug("BackupKey")]
pub struct BackupKey {
    secret: Arc<[u8; KEY_BYTES]>,
    fingerprint: [u8; FINGERPRINT_BYTES],
}

/// The reason why an object cannot be decrypted.
#[derive(Debug, PartialEq)]
pub(super) enum DecryptError {
    OtherKey,
    Corrupt,
}

impl BackupKey {
    /// Reads a key file that [`Self::create_file`] wrote. The file contains `raft-backup-key-`
    /// followed by 64 hexadecimal digits.
    ///
    /// # Errors
    /// Fails with [`FailureClass::Usage`] if the file cannot be read or does not contain a backup
    /// key.
    pub fn read(file: impl AsRef<Path>) -> Result<Self, Failure> {
        let file = file.as_ref();
        let mut text = Vec::new();
        File::open(file)
            .and_then(|opened| opened.take(KEY_FILE_BYTES_MAX).read_to_end(&mut text))
            .map_err(|error| {
                Failure::usage(format!("cannot read the backup key {}: {error}", file.display()))
            })?;
        match parse(&text) {
            Some(secret) => Ok(Self::new(secret)),
            None => Err(Failure::usage(format!(
                "{} is not a backup key: expected '{KEY_PREFIX}' and 64 hexadecimal digits",
                file.display()
            ))),
        }
    }

    /// Creates a file with a new random key. Only the current user can read the file.
    ///
    /// # Errors
    /// Fails with [`FailureClass::Rejected`] if the file already exists, and with
    /// [`FailureClass::SecretFile`] if it cannot be written.
    pub fn create_file(file: impl AsRef<Path>) -> Result<(), Failure> {
        let file = file.as_ref();
        let write = |mut to: File| {
            writeln!(to, "{KEY_PREFIX}{}", hex(&rand::random::<[u8; KEY_BYTES]>()))?;
            to.sync_all()
        };
        let created = File::options().write(true).create_new(true).mode(0o600).open(file);
        created.and_then(write).map_err(|error| {
            let exists = error.kind() == io::ErrorKind::AlreadyExists;
            let class = if exists { FailureClass::Rejected } else { FailureClass::SecretFile };
            Failure::new(class, format!("cannot create {}: {error}", file.display()))
                .with_source(error)
        })
    }

    fn new(secret: [u8; KEY_BYTES]) -> Self {
        let tag =
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), b"raft-backup-fingerprint");
        let mut fingerprint = [0; FINGERPRINT_BYTES];
        fingerprint.copy_from_slice(&tag.as_ref()[..FINGERPRINT_BYTES]);
        Self { secret: Arc::new(secret), fingerprint }
    }

    /// Returns 16 hexadecimal digits that identify the key without revealing it.
    pub(crate) fn fingerprint(&self) -> String {
        hex(&self.fingerprint)
    }

    pub(super) fn encrypt(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        // Get every salt from the operating system, so that salts differ even between clones of a
        // virtual machine.
        let mut salt = [0; SALT_BYTES];
        aws_lc_rs::rand::fill(&mut salt).map_err(io::Error::other)?;
        let mut object = Vec::with_capacity(HEADER_BYTES + plain.len() + AES_256_GCM.tag_len());
        for part in [ENCRYPTED_MAGIC, &self.fingerprint, &salt, plain] {
            object.extend_from_slice(part);
        }
        let tag = self
            .object_key(&salt)
            .seal_in_place_separate_tag(
                nonce(),
                Aad::from(ENCRYPTED_MAGIC),
                &mut object[HEADER_BYTES..],
            )
            .map_err(io::Error::other)?;
        object.extend_from_slice(tag.as_ref());
        Ok(object)
    }

    /// Decrypts and authenticates an object. Fails if any byte of the object was modified.
    pub(super) fn decrypt(&self, object: &[u8]) -> Result<Vec<u8>, DecryptError> {
        if object.len() < HEADER_BYTES || !object.starts_with(ENCRYPTED_MAGIC) {
            return Err(DecryptError::Corrupt);
        }
        let (header, sealed) = object.split_at(HEADER_BYTES);
        let (fingerprint, salt) = header[ENCRYPTED_MAGIC.len()..].split_at(FINGERPRINT_BYTES);

        let mut plain = sealed.to_vec();
        let opened =
            self.object_key(salt).open_in_place(nonce(), Aad::from(ENCRYPTED_MAGIC), &mut plain);
        // Look at the fingerprint only after trying to decrypt, so that a flipped bit in the
        // fingerprint is reported as corruption and not as a wrong key.
        match (opened, fingerprint == self.fingerprint) {
            (Ok(opened), true) => {
                let length = opened.len();
                plain.truncate(length);
                Ok(plain)
            }
            (Err(_), false) => Err(DecryptError::OtherKey),
            (Ok(_), false) | (Err(_), true) => Err(DecryptError::Corrupt),
        }
    }

    fn object_key(&self, salt: &[u8]) -> LessSafeKey {
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&*self.secret);
        let expanded = extracted.expand(&[b"raft-backup-object"], &AES_256_GCM);
        LessSafeKey::new(UnboundKey::from(expanded.expect("HKDF can produce 32 bytes")))
    }
}

/// Returns the nonce for all objects. It can be constant because each derived key encrypts only one
/// object.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn parse(text: &[u8]) -> Option<[u8; KEY_BYTES]> {
    let digits = text.trim_ascii().strip_prefix(KEY_PREFIX.as_bytes())?;
    if digits.len() != 2 * KEY_BYTES {
        return None;
    }
    let mut secret = [0; KEY_BYTES];
    for (byte, pair) in secret.iter_mut().zip(digits.chunks(2)) {
        let high = char::from(pair[0]).to_digit(16)?;
        let low = char::from(pair[1]).to_digit(16)?;
        *byte = (high * 16 + low) as u8;
    }
    Some(secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_key_decrypts_an_object() {
        let (key, other) = (BackupKey::new([1; KEY_BYTES]), BackupKey::new([2; KEY_BYTES]));
        for plain in [&b""[..], b"I like beer."] {
            let object = key.encrypt(plain).unwrap();
            assert_eq!(key.decrypt(&object).unwrap(), plain);
            assert_eq!(other.decrypt(&object), Err(DecryptError::OtherKey));
            // With a constant nonce, equal ciphertexts would mean that a key was used twice.
            assert_ne!(key.encrypt(plain).unwrap()[HEADER_BYTES..], object[HEADER_BYTES..]);
        }
    }

    #[test]
    fn each_flipped_bit_and_each_truncation_is_corruption() {
        let key = BackupKey::new([1; KEY_BYTES]);
        let object = key.encrypt(b"I like beer.").unwrap();
        for bit in 0..8 * object.len() {
            let mut changed = object.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(key.decrypt(&changed), Err(DecryptError::Corrupt), "bit {bit}");
        }
        for length in 0..object.len() {
            assert_eq!(
                key.decrypt(&object[..length]),
                Err(DecryptError::Corrupt),
                "{length} bytes"
            );
        }
    }

    #[test]
    fn a_key_file_has_exactly_one_key() {
        let text = format!("{KEY_PREFIX}{}", "a7".repeat(KEY_BYTES));
        assert_eq!(parse(format!("{text}\r\n").as_bytes()), Some([0xa7; KEY_BYTES]));
        for wrong in
            ["", &text[1..], &text[..text.len() - 1], &text.repeat(2), &text.replace('7', "g")]
        {
            assert_eq!(parse(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn a_file_without_a_key_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "beer").unwrap();
        assert_eq!(BackupKey::read(&file).unwrap_err().class, FailureClass::Usage);
    }
}
