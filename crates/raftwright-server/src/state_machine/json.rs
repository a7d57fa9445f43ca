//! A JSON [`Codec`](super::Codec) for types that implement the serde traits.
//!
//! `serde_json` serializes some values that it then fails to deserialize, or deserializes as a
//! different value. For example, `Some(None)` is written as `null` and read back as `None`. A
//! serializer cannot detect all of these cases: it does not see a skipped field, or which variant
//! of an untagged enum will match.
//!
//! This codec therefore decodes everything that it encodes and compares the result with the
//! original. It also sorts every `HashMap` and `HashSet`, so that equal values have equal bytes.

use std::any::type_name;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::CodecError;
use super::sorted::Sorted;

/// Encodes a value as JSON and verifies that it round-trips. Used by
/// [`json_codec`](crate::json_codec).
///
/// # Errors
/// Fails if the value cannot be serialized as JSON, or if the JSON does not decode to an equal
/// value.
pub fn to_json<T: Serialize + DeserializeOwned + PartialEq>(
    value: &T,
) -> Result<Bytes, CodecError> {
    let context = || format!("cannot encode {} as JSON", type_name::<T>());
    let json = serde_json::to_vec(&Sorted(value))
        .map_err(|error| CodecError::with_source(&context(), error))?;

    match serde_json::from_slice::<T>(&json) {
        Ok(decoded) if decoded == *value => Ok(json.into()),
        Ok(_) => Err(CodecError::new(format!(
            "{}: it would be decoded as a different value; look for Some(None), Some(()) or \
             Some(Value::Null), a float that is NaN or infinite, a skipped field, or an ambiguous \
             untagged enum",
            context()
        ))),
        Err(error) => {
            let context = format!("{}: the result could not be decoded", context());
            Err(CodecError::with_source(&context, error))
        }
    }
}

/// Decodes a value from JSON. Used by [`json_codec`](crate::json_codec).
///
/// # Errors
/// Fails if the bytes are not a valid JSON encoding of `T`.
pub fn from_json<T: DeserializeOwned>(bytes: &Bytes) -> Result<T, CodecError> {
    serde_json::from_slice(bytes).map_err(|error| {
        CodecError::with_source(&format!("cannot decode {} from JSON", type_name::<T>()), error)
    })
}

/// Implements [`Codec`](crate::Codec) for types that implement `Serialize`, `Deserialize` and
/// `PartialEq`. The encoding is JSON, so a later version of the type can add fields that have
/// default values.
///
/// ```
/// #[derive(PartialEq, serde::Serialize, serde::Deserialize)]
/// enum Command {
///     Add { task: String },
///     Finish { task: u64 },
/// }
///
/// raftwright_server::json_codec!(Command);
/// ```
///
/// The generated `encode` decodes its own output and returns an error unless the result equals the
/// original value. A value therefore either round-trips unchanged or is not encoded at all. Prefer
/// a derived `PartialEq`, because this check does not cover fields that a hand-written `==`
/// ignores, such as a cache.
///
/// The entries of a `HashMap` or `HashSet` are written in sorted order, so a state may contain them.
/// The exception is a map that serde merges into its parent, as with `#[serde(flatten)]`: use a
/// `BTreeMap` there.
///
/// Encoding fails for the following values:
/// - a map whose keys are tuples, structs or other values that JSON cannot use as keys;
/// - a float that is NaN or infinite;
/// - `Some(None)`, `Some(())` and `Some(Value::Null)`, which JSON cannot distinguish from `None`;
/// - arrays and objects that are nested 128 or more levels deep;
/// - a variant of an untagged enum that an earlier variant also matches;
/// - a skipped field that does not have its default value;
/// - a 128-bit integer in an untagged or internally tagged enum, or in a flattened field.
#[macro_export]
macro_rules! json_codec {
    ($($value:ty),+ $(,)?) => {
        $(impl $crate::Codec for $value {
            fn encode(&self) -> ::core::result::Result<$crate::Bytes, $crate::CodecError> {
                $crate::to_json(self)
            }

            fn decode(bytes: &$crate::Bytes) -> ::core::result::Result<Self, $crate::CodecError> {
                $crate::from_json(bytes)
            }
        })+
    };
}
