//! A serde adapter that serializes every `HashMap` and `HashSet` in sorted order.
//!
//! Two equal hash maps iterate in different orders, so their encodings would differ, and with them
//! the members' state hashes. Sorting the finished JSON is not possible, because a set looks like a
//! `Vec` there. Serde passes whole collections to `collect_map` and `collect_seq`, so this adapter
//! sorts them in those methods. Other collections keep their order, which may be part of the state.

use std::any::type_name;

use serde::ser::{self, Serialize, Serializer};

/// Wraps a value, a serializer, or the serializer of a compound value.
pub(super) struct Sorted<T>(pub(super) T);

/// Returns `true` for the `HashMap` and `HashSet` of any crate. Serde does not say which type it passes,
/// and only its name can tell.
fn is_unordered<Collection>() -> bool {
    let path = type_name::<Collection>().split('<').next().unwrap_or_default();
    path.ends_with("::HashMap") || path.ends_with("::HashSet")
}

fn sort_key(value: &impl Serialize) -> Option<Vec<u8>> {
    // JSON has no maps with compound keys. Any other error occurs again when the value is serialized.
    serde_json::to_vec(&Sorted(value)).or_else(|_| rmp_serde::to_vec(&Sorted(value))).ok()
}

impl<T: Serialize> Serialize for Sorted<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Sorted(serializer))
    }
}

/// Defines methods that call the wrapped serializer, and wrap any nested value or serializer.
macro_rules! forward {
    (plain: $($method:ident($($name:ident: $type:ty),*))*) => {$(
        fn $method(self, $($name: $type),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($name),*)
        }
    )*};
    (nested: $($method:ident($($name:ident: $type:ty),*))*) => {$(
        fn $method<T>(self, $($name: $type,)* value: &T) -> Result<S::Ok, S::Error>
        where
            T: Serialize + ?Sized,
        {
            self.0.$method($($name,)* &Sorted(value))
        }
    )*};
    (compound: $($method:ident($($name:ident: $type:ty),*) -> $compound:ident)*) => {$(
        type $compound = Sorted<S::$compound>;

        fn $method(self, $($name: $type),*) -> Result<Self::$compound, S::Error> {
            self.0.$method($($name),*).map(Sorted)
        }
    )*};
    (parts: $($compound:ident { $($method:ident($($name:ident: $type:ty),*))* })*) => {$(
        impl<S: ser::$compound> ser::$compound for Sorted<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T>(&mut self, $($name: $type,)* value: &T) -> Result<(), S::Error>
            where
                T: Serialize + ?Sized,
            {
                self.0.$method($($name,)* &Sorted(value))
            })*

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    )*};
}

type Name = &'static str;

impl<S: Serializer> Serializer for Sorted<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<S::Ok, S::Error> {
        if !is_unordered::<I>() {
            return self.0.collect_seq(items.into_iter().map(Sorted));
        }
        let mut items: Vec<_> = items.into_iter().map(Sorted).collect();
        items.sort_by_cached_key(|item| sort_key(&item.0));
        self.0.collect_seq(items)
    }

    fn collect_map<K, V, I>(self, entries: I) -> Result<S::Ok, S::Error>
    where
        K: Serialize,
        V: Serialize,
        I: IntoIterator<Item = (K, V)>,
    {
        let entries = entries.into_iter().map(|(key, value)| (key, Sorted(value)));
        if !is_unordered::<I>() {
            return self.0.collect_map(entries);
        }
        let mut entries: Vec<_> = entries.collect();
        entries.sort_by_cached_key(|(key, _)| sort_key(key));
        self.0.collect_map(entries)
    }

    forward! { plain:
        serialize_bool(value: bool) serialize_char(value: char) serialize_str(value: &str)
        serialize_i8(value: i8) serialize_i16(value: i16) serialize_i32(value: i32)
        serialize_u8(value: u8) serialize_u16(value: u16) serialize_u32(value: u32)
        serialize_i64(value: i64) serialize_i128(value: i128) serialize_f32(value: f32)
        serialize_u64(value: u64) serialize_u128(value: u128) serialize_f64(value: f64)
        serialize_bytes(value: &[u8]) serialize_none() serialize_unit()
        serialize_unit_struct(name: Name)
        serialize_unit_variant(name: Name, index: u32, variant: Name)
    }
    forward! { nested:
        serialize_some()
        serialize_newtype_struct(name: Name)
        serialize_newtype_variant(name: Name, index: u32, variant: Name)
    }
    forward! { compound:
        serialize_seq(len: Option<usize>) -> SerializeSeq
        serialize_map(len: Option<usize>) -> SerializeMap
        serialize_tuple(len: usize) -> SerializeTuple
        serialize_struct(name: Name, len: usize) -> SerializeStruct
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeTupleVariant
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeStructVariant
    }
}

forward! { parts:
    SerializeSeq { serialize_element() }
    SerializeMap { serialize_key() serialize_value() }
    SerializeTuple { serialize_element() }
    SerializeStruct { serialize_field(key: Name) }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeStructVariant { serialize_field(key: Name) }
}

#[cfg(test)]
mod tests {
    use super::is_unordered;

    #[test]
    fn an_ordered_map_with_a_similar_name_keeps_its_order() {
        enum HashMap {}
        enum LinkedHashMap {}

        assert!(is_unordered::<&HashMap>());
        assert!(!is_unordered::<&LinkedHashMap>());
    }
}
