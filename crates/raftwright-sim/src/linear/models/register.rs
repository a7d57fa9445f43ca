//! Register with one value: read, write, compare and swap.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::marker::PhantomData;

use super::{HistoryOf, Model, keep, marks};
use crate::linear::history::{Operation, OperationOutcome};

/// Register that is empty at first.
#[derive(Clone, Copy, Debug, Default)]
pub struct Register<V>(PhantomData<V>);

/// Operation on a register.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RegisterInput<V> {
    /// Reads the value.
    Read,
    /// Writes a value.
    Write(V),
    /// Compares and swaps: writes `to` if the value is `from`.
    Cas {
        /// Expected value.
        from: V,
        /// New value.
        to: V,
    },
}

/// Answer of a register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterOutput<V> {
    /// Value that a read returned.
    Value(Option<V>),
    /// Answer to a write.
    Written,
    /// Answer to a compare and swap: `true` if the register had the expected value.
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

    /// Removes a write only if no operation saw its value: then no operation saw the register until
    /// the next write either. A write whose value was seen stays even if it surely failed, because
    /// it explains the counter-example.
    fn without(&self, history: &HistoryOf<Self>, gone: &[usize]) -> HistoryOf<Self> {
        let operations = history.operations();
        let mut gone = marks(operations.len(), gone);
        loop {
            let stays = || operations.iter().zip(&gone).filter(|(_, gone)| !**gone);
            let seen: BTreeSet<&V> = stays().filter_map(|(one, _)| value_seen(one)).collect();
            let unequal = stays().any(|(one, _)| is_failed_swap(one));
            let missed = |one: &Operation<_, _>| {
                !one.has_failed() && unequal
                    || value_written(&one.input).is_some_and(|v| seen.contains(v))
            };
            let missed = |(number, gone): (usize, &bool)| {
                let one = &operations[number];
                (*gone && !is_failed_swap(one) && one.input != Read && missed(one))
                    .then_some(number)
            };
            let back: Vec<usize> = gone.iter().enumerate().filter_map(missed).collect();
            if back.is_empty() {
                return keep(history, &gone);
            }
            for number in back {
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

/// Returns the register value that an operation found, or needs to find.
fn value_seen<V>(one: &RegisterOperation<V>) -> Option<&V> {
    match (&one.input, &one.outcome) {
        (Read, OperationOutcome::Ok { output: Value(value), .. }) => value.as_ref(),
        (Cas { from, .. }, OperationOutcome::Ok { .. } | OperationOutcome::Unknown) => Some(from),
        _ => None,
    }
}

/// Returns `true` for a compare and swap that found another value than expected.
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
