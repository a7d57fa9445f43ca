//! Hashes a serde value so that two correct members always get the same result.
//!
//! The bytes of an encoding cannot do that. They depend on the order of hash maps, and change when a release
//! adds a field. A digest is instead the *sum* of one hash for each leaf and its path, so order does not matter:
//!
//! ```text
//! { "jobs": { "7": { "owner": "ann", "tries": 0 } } }
//!
//! leaf                      exact  loose  field
//! jobs has the key 7        yes    yes    jobs
//! jobs, 7, owner is "ann"   yes    yes    jobs.owner
//! jobs, 7, tries is 0       yes    no     jobs.tries
//! ```

use std::any::type_name;
use std::collections::BTreeMap;

use serde::ser::{self, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64;

/// A state with more fields is compared across releases by a sample of this many.
const FIELDS_MAX: usize = 256;

/// The hashes of one value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// Covers everything, including the order of each `Vec`. Only one build can compare it.
    pub(crate) exact: u64,
    /// Leaves out all order, and empty values such as those of new fields.
    pub(crate) loose: u64,
    /// The parts of `loose`, by a hash of the field's name and its parents' names. Two releases compare the
    /// fields that both have.
    pub(crate) fields: BTreeMap<u64, u64>,
    subject: Subject,
}

/// What is hashed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Subject {
    /// A state, for which all hashes are computed.
    #[default]
    State,
    /// Any other value, for which only the loose hash is needed. A map then counts as a struct, which is how it
    /// looks when it is encoded, so a key with an empty value does not count.
    Other,
}

/// The serializer for one place in a value.
struct Place<'a> {
    digest: &'a mut Digest,
    path: Path,
    /// The Rust type at this place.
    kind: &'static str,
}

#[derive(Clone, Copy, Default)]
struct Path {
    exact: u64,
    loose: u64,
    field: u64,
    /// Whether a type is serialized as another one, which may have been filled from a hash map.
    is_converted: bool,
}

/// The serializer for the contents of a sequence, a map or a struct.
struct Parts<'a> {
    digest: &'a mut Digest,
    path: Path,
    is_ordered: bool,
    /// Whether this is a map whose keys are fields, as with `#[serde(flatten)]`.
    has_fields: bool,
    count: u64,
    /// The exact and the loose hash of the last key.
    key: (u64, u64),
}

type Error = serde::de::value::Error;
type Name = &'static str;

/// Combines two hashes.
pub(crate) fn mix(first: u64, second: u64) -> u64 {
    let product =
        u128::from(first ^ 0x9e37_79b9_7f4a_7c15) * u128::from(second ^ 0xd6e8_feb8_6659_fd93);
    (product >> 64) as u64 ^ product as u64
}

/// Hashes bytes of an unknown format, in which the entries of a hash map may have any order.
pub(super) fn of_bytes(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |sum, byte| sum.wrapping_add(mix(0, u64::from(*byte))))
}

/// Returns `true` for a `Vec`, a `VecDeque` or a persistent `Vector`, and for a pointer to one.
fn is_ordered(kind: &str) -> bool {
    let mut names = kind.split('<').filter_map(|path| path.rsplit("::").next());
    names.find(|name| !["Arc", "Box"].contains(name)).is_some_and(|name| name.starts_with("Vec"))
}

impl Digest {
    /// Returns `None` if the value cannot be serialized.
    pub(super) fn of<T: Serialize + ?Sized>(value: &T, subject: Subject) -> Option<Self> {
        let mut digest = Self { subject, ..Self::default() };
        digest.add_to_field(0, 0);
        digest.add(Path::default(), value).ok()?;
        Some(digest)
    }

    fn add<T: Serialize + ?Sized>(&mut self, path: Path, value: &T) -> Result<(), Error> {
        value.serialize(Place { digest: self, path, kind: type_name::<T>() })
    }

    /// Adds a leaf, whose hash is 0 if it is empty.
    fn add_leaf(&mut self, path: Path, leaf: u64) {
        self.exact = self.exact.wrapping_add(mix(path.exact, leaf));
        if leaf != 0 {
            let hash = mix(path.loose, leaf);
            self.loose = self.loose.wrapping_add(hash);
            self.add_to_field(path.field, hash);
        }
    }

    fn add_to_field(&mut self, field: u64, hash: u64) {
        if self.subject == Subject::State {
            let sum = self.fields.entry(field).or_default();
            *sum = sum.wrapping_add(hash);
            // The limit only falls, so a field that stays has never been left out.
            if self.fields.len() > FIELDS_MAX {
                self.fields.pop_last();
            }
        }
    }

    /// Returns the path of a field, which counts as present even if it has no leaves.
    fn enter_field(&mut self, path: Path, name: u64) -> Path {
        let field = mix(path.field, name);
        self.add_to_field(field, 0);
        Path { field, ..path.join(name) }
    }
}

impl Path {
    fn join(self, step: u64) -> Self {
        Self { exact: mix(self.exact, step), loose: mix(self.loose, step), ..self }
    }
}

fn hash_text(text: &str) -> u64 {
    if text.is_empty() { 0 } else { xxh3_64(text.as_bytes()) }
}

/// Returns the hash that the name has as a key of a map.
fn hash_name(name: Name) -> u64 {
    mix(0, hash_text(name))
}

impl<'a> Place<'a> {
    fn leaf(self, leaf: u64) {
        self.digest.add_leaf(self.path, leaf);
    }

    fn parts(self, is_ordered: bool) -> Parts<'a> {
        Parts {
            digest: self.digest,
            path: self.path,
            is_ordered,
            has_fields: false,
            count: 0,
            key: (0, 0),
        }
    }

    fn variant(mut self, name: Name) -> Self {
        let name = hash_text(name);
        self.digest.add_leaf(self.path, name);
        self.path = self.digest.enter_field(self.path, name);
        self
    }

    /// Notes the name under which the type is serialized.
    fn named(mut self, name: Name) -> Self {
        self.path.is_converted |=
            self.digest.subject == Subject::State && !self.kind.contains(name);
        self
    }
}

/// Defines the methods for leaves. Each names the function that computes the leaf's hash.
macro_rules! leaves {
    ($($method:ident($type:ty) $hash:expr;)*) => {$(
        fn $method(self, value: $type) -> Result<(), Error> {
            self.leaf($hash(value));
            Ok(())
        }
    )*};
}

fn hash_number(number: impl Into<i128>) -> u64 {
    let number: i128 = number.into();
    if number == 0 { 0 } else { mix((number >> 64) as u64, number.cast_unsigned() as u64) }
}

fn hash_float(number: impl Into<f64>) -> u64 {
    // The sum turns -0.0 into 0.0, which it equals.
    (number.into() + 0.0).to_bits()
}

impl<'a> Serializer for Place<'a> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Parts<'a>;
    type SerializeMap = Parts<'a>;
    type SerializeTuple = Parts<'a>;
    type SerializeStruct = Parts<'a>;
    type SerializeTupleStruct = Parts<'a>;
    type SerializeTupleVariant = Parts<'a>;
    type SerializeStructVariant = Parts<'a>;

    leaves! {
        serialize_bool(bool) hash_number;
        serialize_i8(i8) hash_number; serialize_i16(i16) hash_number; serialize_i32(i32) hash_number;
        serialize_u8(u8) hash_number; serialize_u16(u16) hash_number; serialize_u32(u32) hash_number;
        serialize_i64(i64) hash_number; serialize_u64(u64) hash_number; serialize_i128(i128) hash_number;
        serialize_f32(f32) hash_float; serialize_f64(f64) hash_float;
        serialize_str(&str) hash_text;
    }

    fn serialize_u128(self, value: u128) -> Result<(), Error> {
        self.serialize_i128(value.cast_signed())
    }

    fn serialize_char(self, value: char) -> Result<(), Error> {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    /// A release may replace a `Vec<u8>` by `Bytes`, so the two get the same hashes.
    fn serialize_bytes(self, value: &[u8]) -> Result<(), Error> {
        Self { kind: "Vec", ..self }.collect_seq(value)
    }

    fn serialize_unit(self) -> Result<(), Error> {
        self.serialize_bool(false)
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        self.digest.add(Path { exact: mix(self.path.exact, 1), ..self.path }, value)
    }

    fn serialize_unit_struct(self, _: Name) -> Result<(), Error> {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: Name, _: u32, variant: Name) -> Result<(), Error> {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T>(self, name: Name, value: &T) -> Result<(), Error>
    where
        T: Serialize + ?Sized,
    {
        let Self { digest, path, .. } = self.named(name);
        digest.add(path, value)
    }

    fn serialize_newtype_variant<T>(
        self,
        name: Name,
        _: u32,
        variant: Name,
        value: &T,
    ) -> Result<(), Error>
    where
        T: Serialize + ?Sized,
    {
        self.variant(variant).serialize_newtype_struct(name, value)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Parts<'a>, Error> {
        let is_ordered = self.digest.subject == Subject::State
            && !self.path.is_converted
            && is_ordered(self.kind);
        Ok(self.parts(is_ordered))
    }

    fn serialize_tuple(self, _: usize) -> Result<Parts<'a>, Error> {
        Ok(self.parts(true))
    }

    fn serialize_tuple_struct(self, name: Name, _: usize) -> Result<Parts<'a>, Error> {
        Ok(self.named(name).parts(true))
    }

    fn serialize_tuple_variant(
        self,
        name: Name,
        _: u32,
        variant: Name,
        len: usize,
    ) -> Result<Parts<'a>, Error> {
        self.variant(variant).serialize_tuple_struct(name, len)
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Parts<'a>, Error> {
        let has_fields = len.is_none() || self.digest.subject == Subject::Other;
        Ok(Parts { has_fields, ..self.parts(false) })
    }

    fn serialize_struct(self, name: Name, _: usize) -> Result<Parts<'a>, Error> {
        Ok(self.named(name).parts(false))
    }

    fn serialize_struct_variant(
        self,
        name: Name,
        _: u32,
        variant: Name,
        len: usize,
    ) -> Result<Parts<'a>, Error> {
        self.variant(variant).serialize_struct(name, len)
    }
}

/// Implements the traits for sequences and for structs.
macro_rules! parts {
    (elements: $($trait:ident $method:ident)*) => {$(
        impl ser::$trait for Parts<'_> {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                self.count += 1;
                let exact = mix(self.path.exact, if self.is_ordered { self.count } else { 0 });
                self.digest.add(Path { exact, ..self.path.join(0) }, value)
            }

            fn end(self) -> Result<(), Error> {
                self.digest.add_leaf(self.path, self.count);
                Ok(())
            }
        }
    )*};
    (fields: $($trait:ident)*) => {$(
        impl ser::$trait for Parts<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T>(&mut self, name: Name, value: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                let path = self.digest.enter_field(self.path, hash_name(name));
                self.digest.add(path, value)
            }

            fn skip_field(&mut self, name: Name) -> Result<(), Error> {
                self.digest.enter_field(self.path, hash_name(name));
                Ok(())
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

parts! { elements:
    SerializeSeq serialize_element
    SerializeTuple serialize_element
    SerializeTupleStruct serialize_field
    SerializeTupleVariant serialize_field
}
parts! { fields: SerializeStruct SerializeStructVariant }

impl ser::SerializeMap for Parts<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        let mut digest = Digest { subject: Subject::Other, ..Digest::default() };
        digest.add(Path::default(), key)?;
        self.key = (digest.exact, digest.loose);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let (exact, key) = self.key;
        let mut path = self.path.join(key);
        if self.has_fields {
            path = self.digest.enter_field(self.path, key);
        } else {
            self.digest.add_leaf(path, 1);
        }
        self.digest.add(Path { exact: mix(path.exact, exact), ..path }, value)
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_types, reason = "the order of hash maps is under test")]
mod tests {
    use std::collections::{BTreeSet, HashMap, HashSet};

    use serde::Serialize;

    use super::*;

    fn of(value: &impl Serialize) -> Digest {
        Digest::of(value, Subject::State).unwrap()
    }

    #[test]
    fn no_kind_of_hash_map_has_an_order() {
        #[derive(Clone, Serialize)]
        #[serde(into = "Listed")]
        struct Converted(HashSet<u32>);
        #[derive(Serialize)]
        struct Listed(Vec<u32>);
        impl From<Converted> for Listed {
            fn from(set: Converted) -> Self {
                Self(Vec::from_iter(set.0))
            }
        }
        #[derive(Serialize)]
        struct Maps {
            #[serde(flatten)]
            flat: HashMap<String, u32>,
            sets: Vec<HashSet<u32>>,
            converted: Converted,
        }
        let new = || Maps {
            flat: (0..900).map(|n| (n.to_string(), n)).collect(),
            sets: vec![(0..50).collect()],
            converted: Converted((0..50).collect()),
        };
        assert_eq!(of(&new()), of(&new()));
    }

    #[test]
    fn only_the_exact_hash_has_order_and_empty_values() {
        let pairs = [
            [of(&vec![1, 2]), of(&vec![2, 1])],
            [of(&Some(None::<u8>)), of(&None::<Option<u8>>)],
            [of(&vec![1_u8, 2]), of(&BTreeSet::from([1_u64, 2]))],
        ];
        for [first, second] in pairs {
            assert!(first.exact != second.exact && first.fields == second.fields);
        }
    }

    #[test]
    fn values_differ_by_their_keys_lengths_and_variants() {
        let map = |entries: &[(u8, u8)]| of(&BTreeMap::from_iter(entries.iter().copied()));
        let all = [
            map(&[]),
            map(&[(0, 0)]),
            map(&[(1, 0)]),
            map(&[(1, 2), (2, 1)]),
            map(&[(1, 1), (2, 2)]),
            of(&[0]),
            of(&[0, 0]),
            of(&Ok::<(), ()>(())),
            of(&Err::<(), ()>(())),
        ];
        assert_eq!(BTreeSet::from_iter(all.iter().map(|it| it.loose)).len(), all.len());
    }

    #[test]
    fn a_new_field_leaves_the_hashes_of_the_others_alone() {
        #[derive(Serialize)]
        struct Old(Vec<OldJob>);
        #[derive(Serialize)]
        struct OldJob {
            owner: &'static str,
        }
        #[derive(Serialize)]
        struct Job {
            priority: u8,
            owner: Option<&'static str>,
        }
        let old = of(&Old(vec![OldJob { owner: "ann" }]));
        let agrees = |owner| {
            let new = of(&[Job { priority: 5, owner }]);
            old.fields.iter().all(|(field, hash)| new.fields[field] == *hash)
        };
        assert_eq!([Some("ann"), Some("bob"), None].map(agrees), [true, false, false]);
    }
}
