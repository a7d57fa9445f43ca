//! The name in a client's certificate, as a label for the client's writes.

use std::fmt;
use std::num::NonZeroU8;

/// The name in a client's verified certificate. It says who has sent a write, and has no effect on
/// permissions.
///
/// The name is stored inline, because it is copied with every request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CertificateName {
    length: NonZeroU8,
    bytes: [u8; Self::BYTES_MAX],
}

impl CertificateName {
    /// Maximum length in bytes. It is part of the log format. RFC 5280 limits a common name to 64
    /// characters.
    pub const BYTES_MAX: usize = 64;

    /// Returns the label for `name`, or `None` if the name is empty. A name that is too long is cut,
    /// and ends with `…`.
    #[must_use]
    pub fn new(name: &str) -> Option<Self> {
        if name.len() <= Self::BYTES_MAX {
            return Self::decode(name.as_bytes());
        }
        let kept = &name[..name.floor_char_boundary(Self::BYTES_MAX - '…'.len_utf8())];
        Self::decode(format!("{kept}…").as_bytes())
    }

    /// Returns `None` unless `encoded` is 1 to [`Self::BYTES_MAX`] bytes of UTF-8.
    #[must_use]
    pub fn decode(encoded: &[u8]) -> Option<Self> {
        let mut bytes = [0; Self::BYTES_MAX];
        bytes.get_mut(..encoded.len())?.copy_from_slice(encoded);
        let length = NonZeroU8::new(encoded.len() as u8)?;
        str::from_utf8(encoded).is_ok().then_some(Self { length, bytes })
    }

    /// Returns the name as it is encoded.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length.get())]
    }

    /// Returns the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        str::from_utf8(self.as_bytes()).expect("the name was validated")
    }
}

impl fmt::Debug for CertificateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_name_is_cut_between_characters_and_invalid_bytes_are_no_name() {
        let label = |name: &str| CertificateName::new(name).map(|it| it.as_str().to_owned());
        assert_eq!(label(&"ä".repeat(32)), Some("ä".repeat(32)));
        assert_eq!(label(&"ä".repeat(33)), Some("ä".repeat(30) + "…"));
        for invalid in [&[][..], &[0xff], &[b'a'; 65]] {
            assert_eq!(CertificateName::decode(invalid), None);
        }
    }
}
