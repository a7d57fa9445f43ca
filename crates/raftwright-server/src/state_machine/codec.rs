//! Encoding of commands, responses and states.
//!
//! Bytes that cannot be decoded to the same value are lost data, and the loss shows only much later, at a restart. So
//! encoding can fail, and each use has a way to fail without harm:
//!
//! | value | if it cannot be encoded |
//! |---|---|
//! | command | it is refused before it is sent, so it is not applied |
//! | response | the command stays applied; every member stores the same marker in place of the response |
//! | state | the snapshot fails, the member reports a problem, and its log is not compacted |

use std::error::Error;
use std::io::{self, Read};

use bytes::Bytes;
use raftwright_protocol::ErrorSource;

/// A type that can be encoded as bytes, such as the commands and responses of a
/// [`StateMachine`](super::StateMachine).
///
/// Decoding the result of [`Self::encode`] must give an equal value. If the format cannot represent a value, return
/// an error instead of other bytes.
pub trait Codec: Sized {
    /// Encodes the value.
    ///
    /// # Errors
    /// The format cannot represent this value. That must depend only on the value, so that all members agree.
    fn encode(&self) -> Result<Bytes, CodecError>;

    /// Decodes a value. The bytes may come from anywhere: they must not cause a panic.
    ///
    /// # Errors
    /// The bytes are not a valid value of this type.
    fn decode(bytes: &Bytes) -> Result<Self, CodecError>;

    /// Reads a value that fills `from`, such as a snapshot that is an encoded value.
    ///
    /// # Errors
    /// Any error of `from`; [`io::ErrorKind::InvalidData`] with the [`CodecError`] if the bytes are not a valid value.
    fn read_from(from: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        Ok(Self::decode(&bytes.into())?)
    }
}

/// Reason why a value cannot be encoded or decoded. [`Error::source`] returns the error of the format, such as a
/// `serde_json::Error`, if there is one.
///
/// The operator `?` converts it to an [`io::Error`] of the kind [`io::ErrorKind::InvalidData`].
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

    /// Creates an error whose message is `context`, a colon, and the message of `source`.
    pub fn with_source(context: &str, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        let source = source.into();
        Self { message: format!("{context}: {source}"), source: Some(ErrorSource::new(source)) }
    }

    /// Returns the `CodecError` from which an I/O error was converted, if any.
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

impl Codec for Bytes {
    fn encode(&self) -> Result<Bytes, CodecError> {
        Ok(self.clone())
    }
    fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        Ok(bytes.clone())
    }
}

impl Codec for Vec<u8> {
    fn encode(&self) -> Result<Bytes, CodecError> {
        Ok(Bytes::copy_from_slice(self))
    }
    fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        Ok(bytes.to_vec())
    }
}

impl Codec for String {
    fn encode(&self) -> Result<Bytes, CodecError> {
        Ok(Bytes::copy_from_slice(self.as_bytes()))
    }
    fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        Self::from_utf8(bytes.to_vec())
            .map_err(|error| CodecError::with_source("cannot decode a String", error.utf8_error()))
    }
}

/// Implements [`Codec`] for numbers: little-endian, in their own size.
macro_rules! number_codec {
    ($($number:ty),+) => {
        $(impl Codec for $number {
            fn encode(&self) -> Result<Bytes, CodecError> {
                Ok(Bytes::copy_from_slice(&self.to_le_bytes()))
            }
            fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
                match bytes.as_ref().try_into() {
                    Ok(array) => Ok(Self::from_le_bytes(array)),
                    Err(_) => Err(CodecError::new(format!(
                        "cannot decode {}: expected {} bytes, found {}",
                        stringify!($number),
                        size_of::<Self>(),
                        bytes.len()
                    ))),
                }
            }
        })+
    };
}

number_codec!(i8, i16, i32, i64, i128, u8, u16, u32, u64, u128, f32, f64);

impl Codec for bool {
    fn encode(&self) -> Result<Bytes, CodecError> {
        Ok(Bytes::from_static(if *self { &[1] } else { &[0] }))
    }
    fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        match bytes[..] {
            [value @ (0 | 1)] => Ok(value == 1),
            _ => Err(CodecError::new("cannot decode bool: expected one byte, 0 or 1")),
        }
    }
}

impl Codec for () {
    fn encode(&self) -> Result<Bytes, CodecError> {
        Ok(Bytes::new())
    }
    fn decode(_: &Bytes) -> Result<Self, CodecError> {
        Ok(())
    }
}

/// Takes the place of a response that cannot be encoded. The message of the error may follow it.
///
/// It is neither UTF-8 nor as short as a number. A real response that begins with these bytes is reported as an error,
/// and never decoded to another value.
const NO_RESPONSE: &[u8] = b"\xff\0raftwright: no response\0\xff";

/// Encodes the response to a command, or the answer to a query. A failure is encoded too, because the command is
/// already applied and the member must go on.
pub(super) fn encode_response(response: &impl Codec) -> Bytes {
    match response.encode() {
        Ok(bytes) => bytes,
        Err(error) => no_response(&error.message),
    }
}

/// Returns bytes that [`decode_response`] reports as an error with this reason.
pub(super) fn no_response(reason: &str) -> Bytes {
    [NO_RESPONSE, reason.as_bytes()].concat().into()
}

/// Returns what the client sessions store of an encoded response. They are replicated state, so they must not contain
/// the message of an error: that may differ between members, for example in a position within a `HashMap`.
pub(crate) fn stored_response(response: &Bytes) -> Bytes {
    if response.starts_with(NO_RESPONSE) {
        Bytes::from_static(NO_RESPONSE)
    } else {
        response.clone()
    }
}

/// Decodes the bytes that a member has sent as the response to a command, or as the answer to a query.
///
/// # Errors
/// The member could not encode the response, or the bytes are not a valid `T`. The command is applied in both cases.
pub fn decode_response<T: Codec>(bytes: &Bytes) -> Result<T, CodecError> {
    const FAILED: &str = "the state machine could not encode it";
    match bytes.strip_prefix(NO_RESPONSE) {
        None => T::decode(bytes),
        Some([]) => Err(CodecError::new(FAILED)),
        Some(message) => Err(CodecError::with_source(FAILED, String::from_utf8_lossy(message))),
    }
}
