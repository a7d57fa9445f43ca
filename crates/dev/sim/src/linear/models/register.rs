//! Model of a register that holds one value and supports read, write and compare-and-swap.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::marker::PhantomData;

use super::{HistoryOf, Model, keep, marks};
use crate::linear::history::{Operation, OperationOutcome};

/// A register that is initially empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Register<V>(PhantomData<V>);

/// Operation on a register.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RegisterInput<V> {
    /// Reads the value.
    Read,
    /// Writes a value.
    Write(V),
    /// Compare-and-swap: writes `to` if the current value is `from`.
    Cas {
        /// Expected value.
        from: V,
        /// New value.
        to: V,
    },
}

/// The response to a register operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterOutput<V> {
    /// The value that a read returned, or `None` if the register was empty.
    Value(Option<V>),
    /// The response to a write.
    Written,
    /// The response to a compare-and-swap: `true` if the register had the expected value.
    Swapped(bool),
}

use RegisterInput::{Cas, Read, Write};
use RegisterOutput::{Swapped, Value, Written};

impl<V: Ord + Clone + Display> Model for Register<V> {
    type State = Option<V>;
    type Input = RegisterInput<V>;
    type Output = RegisterOutput<V>;

    fn initial(&self) -> Option<V> {
        None
    }

    fn step(
        &self,
        state: &Option<V>,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Option<V>> {
        match (input, output) {
            (Read, None) => Some(state.clone()),
            (Read, Some(Value(value))) if value == state => Some(state.clone()),
            (Write(value), None | Some(Written)) => Some(Some(value.clone())),
            (Cas { from, to }, None | Some(Swapped(_))) => {
                let swaps = state.as_ref() == Some(from);
                let fits = output.is_none_or(|output| *output == Swapped(swaps));
                fits.then(|| if swaps { Some(to.clone()) } else { state.clone() })
            }
            _ => None,
        }
    }

    fn is_read(&self, input: &Self::Input) -> bool {
        *input == Read
    }

    /// Removes a write only if no remaining operation observed its value, because only then is the
    /// write invisible to the rest of the history. A write whose value was observed is kept even if
    /// it failed, because it explains the counterexample.
    fn without(&self, history: &HistoryOf<Self>, gone: &[usize]) -> HistoryOf<Self> {
        let operations = history.operations();
        let mut gone = marks(operations.len(), gone);
        // Keeping an operation can make further writes necessary, so repeat until nothing changes.
        loop {
            let stays = || operations.iter().zip(&gone).filter(|(_, gone)| !**gone);
            let seen: BTreeSet<&V> = stays().filter_map(|(one, _)| value_seen(one)).collect();
            // A failed comparison does not reveal the value that it saw, so it may depend on any
            // write that could have taken effect.
            let has_failed_swap = stays().any(|(one, _)| is_failed_swap(one));

            let mut needed = Vec::new();
            for (number, one) in operations.iter().enumerate() {
                let is_write = one.input != Read && !is_failed_swap(one);
                let may_be_observed = (has_failed_swap && !one.has_failed())
                    || value_written(&one.input).is_some_and(|value| seen.contains(value));
                if gone[number] && is_write && may_be_observed {
                    needed.push(number);
                }
            }
            if needed.is_empty() {
                return keep(history, &gone);
            }
            for number in needed {
                gone[number] = false;
            }
        }
    }

    fn describe(&self, input: &Self::Input, output: Option<&Self::Output>) -> String {
        match (input, output) {
            (Read, None) => "r".into(),
            (Read, Some(Value(Some(value)))) => format!("r = {value}"),
            (Read, Some(_)) => "r = nothing".into(),
            (Write(value), _) => format!("w({value})"),
            (Cas { from, to }, Some(Swapped(swapped))) => {
                format!("cas({from}, {to}) = {}", if *swapped { "ok" } else { "no" })
            }
            (Cas { from, to }, _) => format!("cas({from}, {to})"),
        }
    }
}

type RegisterOperation<V> = Operation<RegisterInput<V>, RegisterOutput<V>>;

/// Returns the value that an operation observed in the register, or that it depends on.
fn value_seen<V>(one: &RegisterOperation<V>) -> Option<&V> {
    match (&one.input, &one.outcome) {
        (Read, OperationOutcome::Ok { output: Value(value), .. }) => value.as_ref(),
        (Cas { from, .. }, OperationOutcome::Ok { .. } | OperationOutcome::Unknown) => Some(from),
        _ => None,
    }
}

/// Returns `true` for a compare-and-swap whose comparison failed.
const fn is_failed_swap<V>(one: &RegisterOperation<V>) -> bool {
    matches!(
        (&one.input, &one.outcome),
        (Cas { .. }, OperationOutcome::Ok { output: Swapped(false), .. })
    )
}

/// Returns the value that an operation writes to the register, if any.
const fn value_written<V>(input: &RegisterInput<V>) -> Option<&V> {
    match input {
        Read => None,
        Write(value) | Cas { to: value, .. } => Some(value),
    }
}
