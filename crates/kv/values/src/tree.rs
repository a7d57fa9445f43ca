//! The decoded form of a Kubernetes object, which is the same for protobuf and JSON.

use std::borrow::Cow;

/// Maximum nesting of a tree. It bounds the recursion of every function that visits one.
pub(crate) const DEPTH_MAX: usize = 100;

/// Maximum number of values in a tree, because a value of 2 bytes takes about 100 bytes once it is
/// decoded. An object of 1.5 MiB, which is etcd's default limit, typically has fewer than 100,000.
pub(crate) const NODES_MAX: usize = 500_000;

/// The fields of a map in display order. A name may occur more than once.
pub(crate) type Fields<'a> = Vec<(Cow<'a, str>, Node<'a>)>;

/// A value in a tree. Strings are borrowed from the encoded object where possible.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) enum Node<'a> {
    /// A number, a boolean or `null`, as it is written in JSON.
    Literal(Cow<'a, str>),
    String(Cow<'a, str>),
    List(Vec<Self>),
    Map(Fields<'a>),
}

impl Node<'_> {
    pub(crate) fn number(number: impl ToString) -> Self {
        Self::Literal(number.to_string().into())
    }

    /// Returns the first field of a map that has this name.
    pub(crate) fn get(&self, name: &str) -> Option<&Self> {
        let Self::Map(fields) = self else { return None };
        fields.iter().find(|field| field.0 == name).map(|field| &field.1)
    }

    /// Returns the field of a map, if it is a string that is not empty.
    pub(crate) fn string(&self, name: &str) -> Option<&str> {
        match self.get(name)? {
            Self::String(text) if !text.is_empty() => Some(text),
            _ => None,
        }
    }

    /// Returns the items of a map's field, or nothing if the field is not a list.
    pub(crate) fn items(&self, name: &str) -> &[Self] {
        match self.get(name) {
            Some(Self::List(items)) => items,
            _ => &[],
        }
    }
}
