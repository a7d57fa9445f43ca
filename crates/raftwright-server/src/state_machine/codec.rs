//! Encoding of commands and responses.

use std::io::{self, Read};

use bytes::Bytes;

/// A type that can be encoded as bytes, such as the commands and responses of a
/// [`StateMachine`](super::StateMachine).
pub trait Codec: Sized {
    /// Encodes the value.
    fn encode(&self) -> Bytes;

    /// Decodes a value; `None` if the bytes are not a valid one. The bytes may come from anywhere:
    /// they must not cause a panic.
    fn decode(bytes: &Bytes) -> Option<Self>;

    /// Reads a value that fills `from`, such as a snapshot that is an encoded value.
    ///
    /// # Errors
    /// Any error of `from`; [`io::ErrorKind::InvalidData`] if the bytes are not a valid value.
    fn read_from(from: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        let invalid = || io::Error::new(io::ErrorKind::InvalidData, "a value of another type");
        Self::decode(&bytes.into()).ok_or_else(invalid)
    }
}

impl Codec for Bytes {
    fn encode(&self) -> Bytes {
        self.clone()
    }
    fn decode(bytes: &Bytes) -> Option<Self> {
        Some(bytes.clone())
    }
}

impl Codec for String {
    fn encode(&self) -> Bytes {
        Bytes::copy_from_slice(self.as_bytes())
    }
    fn decode(bytes: &Bytes) -> Option<Self> {
        Self::from_utf8(bytes.to_vec()).ok()
    }
}

/// Implements [`Codec`] for numbers: little-endian, in their own size.
macro_rules! number_codec {
    ($($number:ty),+) => {
        $(impl Codec for $number {
            fn encode(&self) -> Bytes {
                Bytes::copy_from_slice(&self.to_le_bytes())
            }
            fn decode(bytes: &Bytes) -> Option<Self> {
                Some(Self::from_le_bytes(bytes.as_ref().try_into().ok()?))
            }
        })+
    };
}

number_codec!(i32, i64, u32, u64);

impl Codec for bool {
    fn encode(&self) -> Bytes {
        Bytes::from_static(if *self { &[1] } else { &[0] })
    }
    fn decode(bytes: &Bytes) -> Option<Self> {
        match bytes[..] {
            [value @ (0 | 1)] => Some(value == 1),
            _ => None,
        }
    }
}

impl Codec for () {
    fn encode(&self) -> Bytes {
        Bytes::new()
    }
    fn decode(_: &Bytes) -> Option<Self> {
        Some(())
    }
}

/// Encodes a value as JSON, for [`json_codec`](crate::json_codec). A value that cannot be encoded, such as a map
/// whose keys are not strings, gives empty bytes, and so an invalid command.
#[cfg(feature = "serde")]
pub fn to_json<T: serde::Serialize>(value: &T) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}

/// Decodes a value from JSON, for [`json_codec`](crate::json_codec).
#[cfg(feature = "serde")]
pub fn from_json<T: serde::de::DeserializeOwned>(bytes: &Bytes) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}

/// Implements [`Codec`] for types that implement the `serde` traits. The encoding is JSON, so a field
/// with a default value may be added later.
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize)]
/// enum Command {
///     Add { task: String },
///     Finish { task: u64 },
/// }
///
/// raftwright_server::json_codec!(Command);
/// ```
#[cfg(feature = "serde")]
#[macro_export]
macro_rules! json_codec {
    ($($value:ty),+ $(,)?) => {
        $(impl $crate::Codec for $value {
            fn encode(&self) -> $crate::Bytes {
                $crate::to_json(self)
            }

            fn decode(bytes: &$crate::Bytes) -> Option<Self> {
                $crate::from_json(bytes)
            }
        })+
    };
}
