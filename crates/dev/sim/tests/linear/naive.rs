//! A brute-force linearizability checker, which tries every order of the operations.

use raftwright_sim::linear::{HistoryOf, ListInput, Model, OperationOutcome, Place};

use crate::map::{KeyOperation, MapInput, MapOutput};

/// Returns true if the history is linearizable. This is only fast enough for a few operations.
pub(crate) fn is_legal<M: Model>(model: &M, history: &HistoryOf<M>) -> bool {
    let left: Vec<usize> = (0..history.len()).collect();
    is_legal_from(model, history, &model.initial(), &left)
}

fn is_legal_from<M: Model>(
    model: &M,
    history: &HistoryOf<M>,
    state: &M::State,
    left: &[usize],
) -> bool {
    let operations = history.operations();
    let answered = |number: &usize| operations[*number].answer().map(|(at, _)| at);
    let Some(first) = left.iter().filter_map(answered).min() else { return true };
    left.iter().any(|number| {
        let one = &operations[*number];
        let output = match &one.outcome {
            OperationOutcome::Failed { .. } => return false,
            OperationOutcome::Unknown => None,
            OperationOutcome::Ok { output, .. } => Some(output),
        };
        let next = model.step(state, &one.input, output).filter(|_| one.called < first);
        let left: Vec<usize> = left.iter().copied().filter(|other| other != number).collect();
        next.is_some_and(|state| is_legal_from(model, history, &state, &left))
    })
}

/// Returns true if `order` is a valid linearization. It must contain every completed operation
/// exactly once, respect real-time order, and produce the recorded responses.
pub(crate) fn proves<M: Model>(model: &M, history: &HistoryOf<M>, order: &[usize]) -> bool {
    let operations = history.operations();
    let answered = |number: &usize| operations[*number].answer().is_some();
    let mut state = Some(model.initial());
    for (place, number) in order.iter().enumerate() {
        let one = &operations[*number];
        let late = order[place..].iter().filter_map(|later| operations[*later].answer());
        if late.clone().any(|(at, _)| at < one.called) || order[..place].contains(number) {
            return false;
        }
        let output = one.answer().map(|(_, output)| output);
        state = state.and_then(|state| model.step(&state, &one.input, output));
    }
    let missing = (0..operations.len()).filter(answered).find(|number| !order.contains(number));
    missing.is_none() && state.is_some() && !order.iter().any(|n| operations[*n].has_failed())
}

/// A naive model of a list. It stores the complete list, and does not look ahead at later reads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WholeList;

impl Model for WholeList {
    type State = (Vec<u64>, u64);
    type Input = ListInput<u64>;
    type Output = Place<u64>;

    fn initial(&self) -> Self::State {
        (Vec::new(), 0)
    }

    fn step(
        &self,
        (list, last): &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State> {
        let mut list = list.clone();
        if let ListInput::Append(value) = input {
            list.push(*value);
        }
        let told = output.cloned().unwrap_or_default();
        let fits = told.at.is_none_or(|at| at > *last && *input != ListInput::Read)
            && told.count.is_none_or(|count| count == list.len() as u64)
            && told.list.is_none_or(|told| told == list);
        fits.then_some((list, told.at.unwrap_or(*last)))
    }

    fn is_read(&self, _: &Self::Input) -> bool {
        false
    }

    fn without(&self, history: &HistoryOf<Self>, _: &[usize]) -> HistoryOf<Self> {
        history.clone()
    }

    fn describe(&self, input: &Self::Input, output: Option<&Self::Output>) -> String {
        format!("{input:?} {output:?}")
    }
}

/// A naive model of a single key of a map, which stores the complete value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WholeMap;

impl Model for WholeMap {
    type State = Vec<u64>;
    type Input = MapInput<u64, u64>;
    type Output = MapOutput<u64>;

    fn initial(&self) -> Vec<u64> {
        Vec::new()
    }

    fn step(
        &self,
        text: &Vec<u64>,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Vec<u64>> {
        let (right, text) = match &input.change {
            KeyOperation::Get => (MapOutput::Text(text.clone()), text.clone()),
            KeyOperation::Put(piece) => (MapOutput::Done, vec![*piece]),
            KeyOperation::Append(piece) => (MapOutput::Done, [&text[..], &[*piece]].concat()),
        };
        output.is_none_or(|output| *output == right).then_some(text)
    }

    fn is_read(&self, _: &Self::Input) -> bool {
        false
    }

    fn without(&self, history: &HistoryOf<Self>, _: &[usize]) -> HistoryOf<Self> {
        history.clone()
    }

    fn describe(&self, input: &Self::Input, output: Option<&Self::Output>) -> String {
        format!("{input:?} {output:?}")
    }
}
