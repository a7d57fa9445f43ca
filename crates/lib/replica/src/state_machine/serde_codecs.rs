//! The codecs for types that implement the serde traits.
//!
//! A serde format serializes some values that it then fails to deserialize, or deserializes as a
//! different value. For example, `Some(None)` is written as `null` and read back as `None`. A
//! serializer cannot detect all of these cases: it does not see a skipped field, or which variant
//! of an untagged enum will match.
//!
//! These codecs therefore decode everything that they encode and compare the result with the
//! original. They also sort every `HashMap` and `HashSet`, so that equal values have equal bytes.
//! Decoding fails if it would drop a field (`dropped.rs`).

use std::any::type_name;
use std::error::Error;
use std::io::{self, BufReader, BufWriter, Read, Write};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_transcode::Transcoder;

use super::digest::{Digest, Subject};
use super::dropped::dropped_field;
use super::sorted::Sorted;
use super::{Codec, CodecError};

/// The nesting limit of `serde_json`. It keeps untrusted input from overflowing the stack.
const DEPTH_MAX: usize = 128;

/// The [`Codec`] that encodes any serde type as JSON, which `raft log dump` shows as text.
///
/// A value either survives the round trip unchanged or is not encoded at all. Prefer a derived
/// `PartialEq`, because this check does not cover fields that a hand-written `==` ignores.
///
/// Decoding fails if the input has a field that the type would ignore, unless that field is empty: null, false,
/// zero, an empty string or list, or an object of such values.
///
/// The entries of a `HashMap` or `HashSet` are written in sorted order. The exception is a map that
/// serde merges into its parent, as with `#[serde(flatten)]`: use a `BTreeMap` there.
///
/// Encoding fails for the following values:
/// - a map whose keys are tuples, structs or other values that JSON cannot use as keys;
/// - a float that is NaN or infinite;
/// - `Some(None)`, `Some(())` and `Some(Value::Null)`, which JSON cannot distinguish from `None`;
/// - arrays and objects that are nested 128 or more levels deep;
/// - a variant of an untagged enum that an earlier variant also matches;
/// - a skipped field that does not have its default value, unless [`State::rebuild`](super::State::rebuild)
///   restores it;
/// - a 128-bit integer in an untagged or internally tagged enum, or in a flattened field.
#[derive(Clone, Copy, Debug)]
pub enum Json {}

/// The [`Codec`] that encodes any serde type as [MessagePack](https://msgpack.org), which is smaller
/// and faster than [`Json`]. Fields are stored with their names, so types can evolve by the same rules.
///
/// It has the limits of [`Json`], except that maps may have any key and floats may be infinite. For
/// binary data, use [`Bytes`], because serde treats a `Vec<u8>` as a list of numbers.
#[derive(Clone, Copy, Debug)]
pub enum MessagePack {}

type FormatError = Box<dyn Error + Send + Sync>;

/// A serde format, without any checks.
pub(super) trait Format {
    const NAME: &str;

    fn write(value: &impl Serialize, to: impl Write) -> Result<(), FormatError>;
    fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, FormatError>;
    fn read<T: DeserializeOwned>(from: impl Read) -> Result<T, FormatError>;

    /// Returns the loose digest of whatever `bytes` encode.
    fn untyped_digest(bytes: &[u8]) -> Option<u64>;

    fn to_vec(value: &impl Serialize) -> Result<Vec<u8>, FormatError> {
        let mut bytes = Vec::with_capacity(128);
        Self::write(value, &mut bytes).map(|()| bytes)
    }
}

impl Format for Json {
    const NAME: &str = "JSON";

    fn write(value: &impl Serialize, to: impl Write) -> Result<(), FormatError> {
        Ok(serde_json::to_writer(to, value)?)
    }

    fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, FormatError> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn read<T: DeserializeOwned>(from: impl Read) -> Result<T, FormatError> {
        Ok(serde_json::from_reader(from)?)
    }

    fn untyped_digest(bytes: &[u8]) -> Option<u64> {
        let mut from = serde_json::Deserializer::from_slice(bytes);
        Some(Digest::of(&Transcoder::new(&mut from), Subject::Other)?.loose)
    }
}

impl Format for MessagePack {
    const NAME: &str = "MessagePack";

    fn write(value: &impl Serialize, mut to: impl Write) -> Result<(), FormatError> {
        Ok(rmp_serde::encode::write_named(&mut to, value)?)
    }

    fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, FormatError> {
        let mut from = rmp_serde::Deserializer::from_read_ref(bytes);
        from.set_max_depth(DEPTH_MAX);
        Ok(T::deserialize(&mut from)?)
    }

    fn read<T: DeserializeOwned>(from: impl Read) -> Result<T, FormatError> {
        let mut from = rmp_serde::Deserializer::new(from);
        from.set_max_depth(DEPTH_MAX);
        Ok(T::deserialize(&mut from)?)
    }

    fn untyped_digest(bytes: &[u8]) -> Option<u64> {
        let mut from = rmp_serde::Deserializer::from_read_ref(bytes);
        from.set_max_depth(DEPTH_MAX);
        Some(Digest::of(&Transcoder::new(&mut from), Subject::Other)?.loose)
    }
}

/// A reader or writer that keeps its error, which a format would turn into one of its own.
struct Watched<'a, T>(T, &'a mut Option<io::Error>);

impl<T> Watched<'_, T> {
    fn keep(&mut self, error: io::Error) -> io::Error {
        self.1.insert(error).kind().into()
    }
}

impl<T: Read> Read for Watched<'_, T> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.0.read(bytes).map_err(|error| self.keep(error))
    }
}

impl<T: Write> Write for Watched<'_, T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(bytes).map(|()| bytes.len()).map_err(|error| self.keep(error))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn encoding_error<F: Format, T>(error: FormatError) -> CodecError {
    CodecError::with_source(&format!("cannot encode {} as {}", type_name::<T>(), F::NAME), error)
}

fn decoding_error<F: Format, T>(error: FormatError) -> CodecError {
    CodecError::with_source(&format!("cannot decode {} from {}", type_name::<T>(), F::NAME), error)
}

/// Implements [`Codec`] for each [`Format`].
macro_rules! serde_codec {
    ($($format:ty),*) => {$(
        impl<T: Serialize + DeserializeOwned + PartialEq> Codec<T> for $format {
            fn encode(value: &T) -> Result<Bytes, CodecError> {
                let bytes = Self::to_vec(&Sorted(value)).map_err(encoding_error::<Self, T>)?;
                let decoded = Self::parse(&bytes).map_err(decoding_error::<Self, T>);
                let context = || format!("cannot encode {} as {}", type_name::<T>(), Self::NAME);
                check_round_trip(decoded.map(|it: T| it == *value), context)?;
                Ok(bytes.into())
            }

            fn decode(bytes: &Bytes) -> Result<T, CodecError> {
                let value = Self::parse(bytes).map_err(decoding_error::<Self, T>)?;
                let Some(field) = dropped_field::<Self, T>(bytes, &value) else { return Ok(value) };
                let what = format!(
                    "the data in the field {field:?} would be lost, because this release does not know that \
                     field. Run a release that has it, or keep the old name with #[serde(rename = {field:?})]. \
                     After a rollback, you can instead replace this member"
                );
                Err(decoding_error::<Self, T>(what.into()))
            }

            fn write_unchecked(value: &T, is_sorted: bool, to: &mut dyn Write) -> io::Result<()> {
                let mut failure = None;
                let mut to = BufWriter::new(Watched(to, &mut failure));
                let written = match is_sorted {
                    true => Self::write(&Sorted(value), &mut to),
                    false => Self::write(value, &mut to),
                };
                let written = written.and_then(|()| Ok(to.flush()?));
                drop(to);
                written.map_err(|error| failure.unwrap_or(encoding_error::<Self, T>(error).into()))
            }

            fn read_unchecked(from: &mut dyn Read) -> io::Result<T> {
                let mut failure = None;
                let read = Self::read(BufReader::new(Watched(from, &mut failure)));
                read.map_err(|error| failure.unwrap_or(decoding_error::<Self, T>(error).into()))
            }

            fn digest(value: &T, subject: Subject) -> Option<Digest> {
                Digest::of(value, subject)
            }
        }
    )*};
}

serde_codec!(Json, MessagePack);

/// Fails unless an encoding was decoded as the same value. `context` is the beginning of the error message.
pub(super) fn check_round_trip(
    is_same: Result<bool, CodecError>,
    context: impl Fn() -> String,
) -> Result<(), CodecError> {
    match is_same {
        Ok(true) => Ok(()),
        Ok(false) => Err(CodecError::new(format!(
            "{}: it would be decoded as a different value; look for Some(None), Some(()) or \
             Some(Value::Null), a float that is NaN or infinite, a skipped field that `State::rebuild` \
             does not restore, or an ambiguous untagged enum",
            context()
        ))),
        Err(error) => Err(error.within(&format!("{}: the result could not be decoded", context()))),
    }
}
