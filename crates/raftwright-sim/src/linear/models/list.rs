//! List that grows at its end, such as a log whose answers are places.

use std::collections::BTreeSet;
use std::fmt::Display;

use super::{HistoryOf, Model, keep, marks};
use crate::linear::history::{Operation, OperationOutcome};

/// List that is empty at first.
#[derive(Clone, Debug)]
pub struct List<V> {
    /// Longest list that any answer contains. As long as the current list is not longer, it must be
    /// a prefix of this one, so its length identifies it. No answer contains a longer list.
    longest: Vec<V>,
}

/// Operation on a list.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListInput<V> {
    /// Appends a value.
    Append(V),
    /// Reads the list.
    Read,
}

/// Answer of a list: the known properties of the place where the operation took effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place<V> {
    /// Number of the place. It rises from append to append, perhaps with gaps. A read has none.
    pub at: Option<u64>,
    /// Number of values in the list.
    pub count: Option<u64>,
    /// All values in the list.
    pub list: Option<Vec<V>>,
}

use ListInput::{Append, Read};

impl<V> Default for List<V> {
    fn default() -> Self {
        Self { longest: Vec::new() }
    }
}

impl<V> Default for Place<V> {
    fn default() -> Self {
        Self { at: None, count: None, list: None }
    }
}

/// End of a list: the number of values, and the place of the last one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListEnd {
    count: u64,
    last: u64,
}

impl<V: Ord + Clone + Display> Model for List<V> {
    type State = ListEnd;
    type Input = ListInput<V>;
    type Output = Place<V>;

    fn initial(&self) -> ListEnd {
        ListEnd::default()
    }

    fn step(
        &self,
        state: &ListEnd,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<ListEnd> {
        let mut end = *state;
        if let Append(value) = input {
            let foreseen = usize::try_from(end.count).ok().and_then(|at| self.longest.get(at));
            if foreseen.is_some_and(|foreseen| foreseen != value) {
                return None;
            }
            end.count += 1;
        }
        if let Some(Place { at, count, list }) = output {
            if at.is_some_and(|at| at <= end.last || self.is_read(input))
                || count.is_some_and(|count| count != end.count)
                || list.as_ref().is_some_and(|list| !self.is_expected_list(list, end.count))
            {
                return None;
            }
            end.last = at.unwrap_or(end.last);
        }
        Some(end)
    }

    fn is_read(&self, input: &Self::Input) -> bool {
        matches!(input, Read)
    }

    /// Removes a value from all appends and from every list that was read. Reduces each count by
    /// the removed appends that surely came before it. Drops a count if their number is not
    /// certain.
    fn without(&self, history: &HistoryOf<Self>, gone: &[usize]) -> HistoryOf<Self> {
        let operations = history.operations();
        let mut gone = marks(operations.len(), gone);
        let erased: BTreeSet<&V> = operations
            .iter()
            .zip(&gone)
            .filter_map(|(one, gone)| appended_value(one).filter(|_| *gone))
            .collect();
        for (one, gone) in operations.iter().zip(&mut gone) {
            *gone |= appended_value(one).is_some_and(|value| erased.contains(value));
        }
        let lost = operations.iter().zip(&gone).filter(|(_, gone)| **gone);
        let lost: Vec<&Operation<_, _>> = lost.map(|(one, _)| one).collect();
        let mut left = keep(history, &gone).operations().to_vec();
        for one in &mut left {
            if let OperationOutcome::Ok { output: place, .. } = &mut one.outcome {
                place.count = place.count.and_then(|count| count_without(count, place.at, &lost));
                if let Some(list) = &mut place.list {
                    list.retain(|value| !erased.contains(value));
                }
            }
        }
        HistoryOf::<Self>::of(left)
    }

    fn describe(&self, input: &Self::Input, output: Option<&Self::Output>) -> String {
        let mut text = match input {
            Append(value) => format!("append({value})"),
            Read => "read".into(),
        };
        let Some(place) = output else { return text };
        if let Some(at) = place.at {
            text += &format!(" @{at}");
        }
        if let Some(count) = place.count {
            text += &format!(" count {count}");
        }
        if let Some(list) = &place.list {
            let values: Vec<String> = list.iter().map(ToString::to_string).collect();
            text += &format!(" = [{}]", values.join(" "));
        }
        text
    }

    fn foreseeing(&self, history: &HistoryOf<Self>) -> Self {
        let lists = history.operations().iter().filter_map(|one| one.answer()?.1.list.as_ref());
        Self { longest: lists.max_by_key(|list| list.len()).cloned().unwrap_or_default() }
    }
}

impl<V: Ord> List<V> {
    /// Returns `true` if `list` is the expected list of `count` values.
    fn is_expected_list(&self, list: &[V], count: u64) -> bool {
        list.len() as u64 == count && self.longest.get(..list.len()) == Some(list)
    }
}

/// Returns the value that an operation appends to the list, if any.
const fn appended_value<V>(one: &Operation<ListInput<V>, Place<V>>) -> Option<&V> {
    match &one.input {
        Append(value) => Some(value),
        Read => None,
    }
}

/// Returns the number of list values without the appends in `lost` that came before place `at`, or
/// `None` if their number is not certain.
fn count_without<V>(
    count: u64,
    at: Option<u64>,
    lost: &[&Operation<ListInput<V>, Place<V>>],
) -> Option<u64> {
    let mut less = 0;
    for one in lost {
        if one.has_failed() || appended_value(one).is_none() {
            continue;
        }
        less += u64::from(one.answer()?.1.at? < at?);
    }
    // A count that is too small already is wrong, and stays wrong.
    Some(count.saturating_sub(less))
}
