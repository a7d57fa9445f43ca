//! Serialization of a state machine's commands, responses and state.
//!
//! If a value is encoded into bytes that do not decode to the same value, data is lost, and the
//! loss may only become visible much later, for example after a restart. [`Codec::encode`] can
//! therefore return an error, and the server handles that error safely in each case:
//!
//! | value | what happens if encoding fails |
//! |---|---|
//! | command | It is rejected before it is sent, so it is not applied. |
//! | response | The command stays applied. Every member stores the same marker instead of the response. |
//! | state | The snapshot fails. The member reports a problem and does not compact its log. |

use std::error::Error;
use std::io::{self, Read, Write};

use bytes::Bytes;
use raftwright_protocol::ErrorSource;

use super::digest::{self, Digest, Subject};

/// An encoding for values of type `T`. A state machine names one codec for its commands, its
/// responses and its state: usually [`Json`](super::Json) or [`MessagePack`](super::MessagePack).
///
/// Decoding the result of [`Self::encode`] must produce a value equal to the original. If the
/// format cannot represent a value exactly, `encode` must return an error. Equal values must have
/// equal bytes, because members compare their states by these bytes.
pub trait Codec<T> {
    /// Encodes the value.
    ///
    /// # Errors
    /// Fails if the format cannot represent this value. Whether encoding fails must depend only on
    /// the value, so that all members get the same result.
    fn encode(value: &T) -> Result<Bytes, CodecError>;

    /// Decodes a value. The bytes are untrusted input, so this function must not panic on invalid
    /// data.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid encoding of a `T`.
    fn decode(bytes: &Bytes) -> Result<T, CodecError>;

    /// Reads `from` to its end and decodes the bytes as one value.
    ///
    /// # Errors
    /// Returns any error from reading `from`. If the bytes cannot be decoded, returns an
    /// [`io::ErrorKind::InvalidData`] error that wraps the [`CodecError`].
    fn read_from(from: &mut dyn Read) -> io::Result<T> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        Ok(Self::decode(&bytes.into())?)
    }

    /// Writes the bytes of [`Self::encode`], if possible without holding or checking them. Hash maps may keep
    /// their order unless `is_sorted` is set, because sorting needs memory.
    #[doc(hidden)]
    fn write_unchecked(value: &T, _is_sorted: bool, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&Self::encode(value)?)
    }

    /// Reads what [`Self::write_unchecked`] has just written, if possible without holding the bytes.
    #[doc(hidden)]
    fn read_unchecked(from: &mut dyn Read) -> io::Result<T> {
        Self::read_from(from)
    }

    /// Hashes the value itself. Without that, members compare its bytes.
    #[doc(hidden)]
    fn digest(_value: &T, _subject: Subject) -> Option<Digest> {
        None
    }
}

/// The [`Codec`] for applications that encode their values themselves, for example with protobuf.
///
/// Bytes and strings are stored as they are, and numbers in little-endian order. Implement
/// `Codec<YourType>` for `Raw` to add your own types.
#[derive(Clone, Copy, Debug)]
pub enum Raw {}

/// An error from encoding or decoding a value. [`Error::source`] returns the underlying error, such
/// as a `serde_json::Error`, if there is one.
///
/// The `?` operator converts this error to an [`io::Error`] of kind [`io::ErrorKind::InvalidData`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CodecError {
    message: String,
    source: Option<ErrorSource>,
}

impl CodecError {
    /// Creates an error without an underlying cause.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), source: None }
    }

    /// Creates an error that wraps `source`. Its message is `"{context}: {source}"`.
    pub fn with_source(context: &str, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        let source = source.into();
        Self { message: format!("{context}: {source}"), source: Some(ErrorSource::new(source)) }
    }

    /// Puts `context` in front of the message, and keeps the source.
    pub(super) fn within(self, context: &str) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Returns the `CodecError` that an I/O error wraps, if any.
    #[must_use]
    pub fn inside(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

impl From<CodecError> for io::Error {
    fn from(error: CodecError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

impl Codec<Bytes> for Raw {
    fn encode(value: &Bytes) -> Result<Bytes, CodecError> {
        Ok(value.clone())
    }
    fn decode(bytes: &Bytes) -> Result<Bytes, CodecError> {
        Ok(bytes.clone())
    }
}

impl Codec<Vec<u8>> for Raw {
    fn encode(value: &Vec<u8>) -> Result<Bytes, CodecError> {
        Ok(Bytes::copy_from_slice(value))
    }
    fn decode(bytes: &Bytes) -> Result<Vec<u8>, CodecError> {
        Ok(bytes.to_vec())
    }
}

impl Codec<String> for Raw {
    fn encode(value: &String) -> Result<Bytes, CodecError> {
        Ok(Bytes::copy_from_slice(value.as_bytes()))
    }
    fn decode(bytes: &Bytes) -> Result<String, CodecError> {
        String::from_utf8(bytes.to_vec())
            .map_err(|error| CodecError::with_source("cannot decode a String", error.utf8_error()))
    }
}

/// Implements [`Codec`] for numeric types as fixed-width little-endian bytes.
macro_rules! number_codec {
    ($($number:ty),+) => {
        $(impl Codec<$number> for Raw {
            fn encode(value: &$number) -> Result<Bytes, CodecError> {
                Ok(Bytes::copy_from_slice(&value.to_le_bytes()))
            }
            fn decode(bytes: &Bytes) -> Result<$number, CodecError> {
                match bytes.as_ref().try_into() {
                    Ok(array) => Ok(<$number>::from_le_bytes(array)),
                    Err(_) => Err(CodecError::new(format!(
                        "cannot decode {}: expected {} bytes, found {}",
                        stringify!($number),
                        size_of::<$number>(),
                        bytes.len()
                    ))),
                }
            }
        })+
    };
}

number_codec!(i8, i16, i32, i64, i128, u8, u16, u32, u64, u128, f32, f64);

impl Codec<bool> for Raw {
    fn encode(value: &bool) -> Result<Bytes, CodecError> {
        Ok(Bytes::from_static(if *value { &[1] } else { &[0] }))
    }
    fn decode(bytes: &Bytes) -> Result<bool, CodecError> {
        match bytes[..] {
            [value @ (0 | 1)] => Ok(value == 1),
            _ => Err(CodecError::new("cannot decode bool: expected one byte, 0 or 1")),
        }
    }
}

impl Codec<()> for Raw {
    fn encode((): &()) -> Result<Bytes, CodecError> {
        Ok(Bytes::new())
    }
    fn decode(_: &Bytes) -> Result<(), CodecError> {
        Ok(())
    }
}

/// Marker that is sent and stored instead of a response that cannot be encoded. An error message
/// may follow it.
///
/// The marker is invalid UTF-8 and longer than any encoded number, so it cannot collide with those
/// encodings. If a real response begins with these bytes, it is reported as an error and never
/// decoded to a wrong value.
const NO_RESPONSE: &[u8] = b"\xff\0raftwright: no response\0\xff";

/// Encodes the response to a command or query. If encoding fails, returns the [`NO_RESPONSE`]
/// marker instead of an error, because the command has already been applied and the member must
/// keep running.
pub(super) fn encode_response<C: Codec<T>, T>(response: &T) -> Bytes {
    match C::encode(response) {
        Ok(bytes) => bytes,
        Err(error) => no_response(&error.message),
    }
}

/// Returns the hash by which members compare a response, whose encoding is `bytes`.
pub(super) fn response_digest<C: Codec<T>, T>(response: &T, bytes: &Bytes) -> u64 {
    C::digest(response, Subject::Other)
        .map_or_else(|| digest::of_bytes(&stored_response(bytes)), |it| it.loose)
}

/// Returns bytes that [`decode_response`] reports as an error with this reason.
pub(super) fn no_response(reason: &str) -> Bytes {
    [NO_RESPONSE, reason.as_bytes()].concat().into()
}

/// Returns the form of an encoded response that the client sessions store.
///
/// The error message after a [`NO_RESPONSE`] marker is removed. The size of the sessions must be the
/// same on all members, but the message can differ between members, for example if it
/// depends on the iteration order of a `HashMap`.
pub(crate) fn stored_response(response: &Bytes) -> Bytes {
    if response.starts_with(NO_RESPONSE) {
        Bytes::from_static(NO_RESPONSE)
    } else {
        response.clone()
    }
}

/// Decodes the response that a member sent for a command or query.
///
/// # Errors
/// Fails if the member could not encode the response, or if the bytes are not a valid `T`. In both
/// cases the command has been applied.
pub fn decode_response<C: Codec<T>, T>(bytes: &Bytes) -> Result<T, CodecError> {
    const FAILED: &str = "the state machine could not encode its response";
    match bytes.strip_prefix(NO_RESPONSE) {
        None => C::decode(bytes),
        Some([]) => Err(CodecError::new(FAILED)),
        Some(message) => Err(CodecError::with_source(FAILED, String::from_utf8_lossy(message))),
    }
}
