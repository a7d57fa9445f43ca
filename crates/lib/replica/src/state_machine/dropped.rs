//! Finds the data that decoding has dropped.
//!
//! Serde skips a field that it does not know, so a renamed field would silently lose its data. It cannot report
//! all such fields either, because it buffers tagged enums and flattened structs first. The decoded value is
//! therefore encoded again and compared with the input, in steps of rising cost:
//!
//! 1. The bytes are equal, unless another release has written them, or they contain a hash map.
//! 2. The [digests](super::digest) are equal if the releases differ only by empty fields and by order.
//! 3. Otherwise, each field that is missing now is replaced by nonsense in the input. If that changes nothing,
//!    the field was dropped. An alias or a conversion passes this test.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use rmpv::Value;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::serde_codecs::Format;

/// Each test decodes the whole input. A conversion may change the keys of a large map, so their number is limited.
const TESTS_MAX: usize = 64;

/// A writer that fails unless it is given these bytes.
struct Expecting<'a>(&'a [u8]);

/// A field that the input has and the output lacks.
struct Missing {
    name: String,
    /// The position in each map or array on the way to it.
    positions: Vec<usize>,
}

impl Write for Expecting<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = self.0.strip_prefix(bytes).ok_or(io::ErrorKind::InvalidData)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the name of a field that is not empty in `input`, and has had no effect on the decoded `value`.
pub(super) fn dropped_field<F, T>(input: &[u8], value: &T) -> Option<String>
where
    F: Format,
    T: Serialize + DeserializeOwned + PartialEq,
{
    if F::write(value, Expecting(input)).is_ok() {
        return None;
    }
    let output = F::to_vec(value).ok()?;
    if F::untyped_digest(input)? == F::untyped_digest(&output)? {
        return None;
    }

    let mut tree: Value = F::parse(input).ok()?;
    let mut missing = Vec::new();
    find_missing(
        &tree,
        &F::parse(&output).ok()?,
        &mut Vec::new(),
        &mut BTreeSet::new(),
        &mut missing,
    );
    let has_same_value = |tree: &Value| {
        F::to_vec(tree).and_then(|bytes| F::parse::<T>(&bytes)).is_ok_and(|it| it == *value)
    };
    // The tree cannot hold a 128-bit number. No field can then be shown to have an effect.
    let can_test = missing.is_empty() || has_same_value(&tree);
    let is_dropped = |field: &Missing| {
        let nonsense = Value::Map(vec![("?".into(), Value::Array(vec!["?".into()]))]);
        let original = std::mem::replace(part_at(&mut tree, &field.positions), nonsense);
        let is_dropped = !can_test || has_same_value(&tree);
        *part_at(&mut tree, &field.positions) = original;
        is_dropped
    };
    missing.into_iter().find(is_dropped).map(|field| field.name)
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Nil | Value::Boolean(false) => true,
        Value::Array(elements) => elements.is_empty(),
        Value::Map(entries) => entries.iter().all(|(_, value)| is_empty(value)),
        _ => value.as_f64() == Some(0.0) || value.as_slice().is_some_and(<[u8]>::is_empty),
    }
}

/// Adds one example of each name to `missing`.
fn find_missing(
    input: &Value,
    output: &Value,
    positions: &mut Vec<usize>,
    names: &mut BTreeSet<String>,
    missing: &mut Vec<Missing>,
) {
    let name_of = |key: &Value| key.as_str().map_or_else(|| key.to_string(), str::to_owned);
    let pairs: Vec<_> = match (input, output) {
        (Value::Array(input), Value::Array(output)) => {
            input.iter().zip(output).map(|(input, output)| (input, Ok(output))).collect()
        }
        (Value::Map(input), Value::Map(output)) => {
            let output = BTreeMap::from_iter(output.iter().map(|(key, it)| (name_of(key), it)));
            let find = |name| output.get(&name).copied().ok_or(name);
            input.iter().map(|(key, value)| (value, find(name_of(key)))).collect()
        }
        _ => return,
    };
    for (position, (input, output)) in pairs.into_iter().enumerate() {
        positions.push(position);
        match output {
            Ok(output) => find_missing(input, output, positions, names, missing),
            Err(name) => {
                if !is_empty(input) && missing.len() < TESTS_MAX && names.insert(name.clone()) {
                    missing.push(Missing { name, positions: positions.clone() });
                }
            }
        }
        positions.pop();
    }
}

fn part_at<'a>(tree: &'a mut Value, positions: &[usize]) -> &'a mut Value {
    positions.iter().fold(tree, |value, &position| match value {
        Value::Array(elements) => &mut elements[position],
        Value::Map(entries) => &mut entries[position].1,
        _ => unreachable!("the positions were found in this tree"),
    })
}
