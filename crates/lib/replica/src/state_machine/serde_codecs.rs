//! The codecs for types that implement the serde traits.
//!
//! A serde format serializes some values that it then fails to deserialize, or deserializes as a
//! different value. For example, `Some(None)` is written as `null` and read back as `None`. A
//! serializer cannot detect all of these cases: it does not see a skipped field, or which variant
//! of an untagged enum will match.
//!
//! These codecs therefore decode everything that they encode and compare the result with the
//! original. They also sort every `HashMap` and `HashSet`, so that equal values have equal bytes.

use std::any::type_name;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::sorted::Sorted;
use super::{Codec, CodecError};

/// The nesting limit of `serde_json`. It keeps untrusted input from overflowing the stack.
const DEPTH_MAX: usize = 128;

/// The [`Codec`] that encodes any serde type as JSON, which `raft log dump` shows as text.
///
/// A value either survives the round trip unchanged or is not encoded at all. Prefer a derived
/// `PartialEq`, because this check does not cover fields that a hand-written `==` ignores.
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
/// - a skipped field that does not have its default value;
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

impl<T: Serialize + DeserializeOwned + PartialEq> Codec<T> for Json {
    fn encode(value: &T) -> Result<Bytes, CodecError> {
        let context = || format!("cannot encode {} as JSON", type_name::<T>());
        let bytes = serde_json::to_vec(&Sorted(value))
            .map_err(|error| CodecError::with_source(&context(), error))?;
        check_round_trip::<Self, T>(value, bytes.into(), context)
    }

    fn decode(bytes: &Bytes) -> Result<T, CodecError> {
        serde_json::from_slice(bytes).map_err(|error| {
            CodecError::with_source(&format!("cannot decode {} from JSON", type_name::<T>()), error)
        })
    }
}

impl<T: Serialize + DeserializeOwned + PartialEq> Codec<T> for MessagePack {
    fn encode(value: &T) -> Result<Bytes, CodecError> {
        let context = || format!("cannot encode {} as MessagePack", type_name::<T>());
        let bytes = rmp_serde::to_vec_named(&Sorted(value))
            .map_err(|error| CodecError::with_source(&context(), error))?;
        check_round_trip::<Self, T>(value, bytes.into(), context)
    }

    fn decode(bytes: &Bytes) -> Result<T, CodecError> {
        let mut deserializer = rmp_serde::Deserializer::from_read_ref(&bytes[..]);
        deserializer.set_max_depth(DEPTH_MAX);
        T::deserialize(&mut deserializer).map_err(|error| {
            let context = format!("cannot decode {} from MessagePack", type_name::<T>());
            CodecError::with_source(&context, error)
        })
    }
}

/// Returns `bytes` if they decode to `value`. `context` is the beginning of the error message.
pub(super) fn check_round_trip<C: Codec<T>, T: PartialEq>(
    value: &T,
    bytes: Bytes,
    context: impl Fn() -> String,
) -> Result<Bytes, CodecError> {
    match C::decode(&bytes) {
        Ok(decoded) if decoded == *value => Ok(bytes),
        Ok(_) => Err(CodecError::new(format!(
            "{}: it would be decoded as a different value; look for Some(None), Some(()) or \
             Some(Value::Null), a float that is NaN or infinite, a skipped field, or an ambiguous \
             untagged enum",
            context()
        ))),
        Err(error) => Err(error.within(&format!("{}: the result could not be decoded", context()))),
    }
}
