//! Model of an append-only list, such as a log that returns the index of each appended entry.

use std::collections::BTreeSet;
use std::fmt::Display;

use super::{HistoryOf, Model, keep, marks};
use crate::linear::history::{Operation, OperationOutcome};

/// An append-only list that is initially empty.
#[derive(Clone, Debug)]
pub struct List<V> {
    /// The longest list in any response of the history.
    ///
    /// Every state of the list up to that length must be a prefix of this one, and no response
    /// reveals the contents beyond it. The search therefore needs to track only the list's length,
    /// not its contents.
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

/// The output of a list operation: whatever the response reveals about the list just after the
/// operation took effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place<V> {
    /// Position of an append, such as its log index. Positions increase with each append, but may
    /// have gaps. A read has no position.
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

/// The state of a list: its length, and the last position that an append reported.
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

    /// Removes the operations in `gone`. If one of them appended a value, also removes all other
    /// appends of that value, and removes the value from every list that was read.
    ///
    /// Each count is reduced by the number of removed appends that preceded it. If that number is
    /// uncertain, the count is dropped.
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

/// Returns `count` minus the number of appends in `lost` that precede position `at`, or `None` if
/// that number is uncertain.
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
    // A count below `less` already violates linearizability in the original history. Shrinking a
    // counterexample does not need its exact value, so saturate at 0.
    Some(count.saturating_sub(less))
}
