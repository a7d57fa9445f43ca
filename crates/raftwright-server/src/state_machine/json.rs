//! A [`Codec`](super::Codec) for serde types.
//!
//! `serde_json` writes many values that it cannot read back, or reads back as other values. Some of those losses, such
//! as a skipped field or the variant of an untagged enum, are invisible to a serializer. So each encoding is decoded
//! again, and the result is compared with `==`. That also ignores the order of a `HashMap` or `HashSet`.

use std::any::type_name;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::CodecError;

/// Encodes a value as JSON, for [`json_codec`](crate::json_codec).
///
/// # Errors
/// The value cannot be written as JSON, or that JSON does not decode to an equal value.
pub fn to_json<T: Serialize + DeserializeOwned + PartialEq>(
    value: &T,
) -> Result<Bytes, CodecError> {
    let context = || format!("cannot encode {} as JSON", type_name::<T>());
    let json =
        serde_json::to_vec(value).map_err(|error| CodecError::with_source(&context(), error))?;

    match serde_json::from_slice::<T>(&json) {
        Ok(decoded) if decoded == *value => Ok(json.into()),
        Ok(_) => Err(CodecError::new(format!(
            "{}: it would be decoded as a different value; look for Some(None), Some(()) or Some(Value::Null), \
             a float that is NaN or infinite, a skipped field, or an ambiguous untagged enum",
            context()
        ))),
        Err(error) => {
            let context = format!("{}: the result could not be decoded", context());
            Err(CodecError::with_source(&context, error))
        }
    }
}

/// Decodes a value from JSON, for [`json_codec`](crate::json_codec).
///
/// # Errors
/// The bytes are not the JSON of a `T`.
pub fn from_json<T: DeserializeOwned>(bytes: &Bytes) -> Result<T, CodecError> {
    serde_json::from_slice(bytes).map_err(|error| {
        CodecError::with_source(&format!("cannot decode {} from JSON", type_name::<T>()), error)
    })
}

/// Implements [`Codec`](crate::Codec) for types that implement `Serialize`, `Deserialize` and `PartialEq`. The encoding
/// is JSON, so a field with a default value may be added later.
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
/// `encode` decodes its result, and returns an error unless that equals the value. So a value either comes back as it
/// was, or is not encoded at all. Derive `PartialEq`: a field that `==` ignores, such as a cache, is not protected.
///
/// These values are errors:
/// - a map whose keys are tuples, structs or other values that JSON cannot use as keys;
/// - a float that is NaN or infinite;
/// - `Some(None)`, `Some(())` and `Some(Value::Null)`, which JSON cannot tell from `None`;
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
