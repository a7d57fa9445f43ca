//! A model of a key-value map for the linearizability checker. Each value is a text that consists
//! of pieces. A put replaces the whole text, and an append adds one piece.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::marker::PhantomData;

use raftwright_sim::linear::{
    self, Checked, History, HistoryOf, Model, Operation, OperationOutcome, SearchLimits, Verdict,
};

/// The model of a single key, whose value is initially empty.
#[derive(Clone, Debug)]
pub(crate) struct Map<K, P> {
    /// A trie of all texts that reads have returned. For each node, it maps a piece to the node
    /// that results from appending that piece. Texts outside the trie need not be distinguished,
    /// because no read returns them or any extension of them.
    read: Vec<BTreeMap<P, usize>>,
    keys: PhantomData<K>,
}

/// The node of the empty text in the trie `Map::read`.
const EMPTY: usize = 0;

/// An operation on the map.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MapInput<K, P> {
    /// The key that the operation accesses.
    pub(crate) key: K,
    /// The operation on that key.
    pub(crate) change: KeyOperation<P>,
}

/// An operation on a single key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyOperation<P> {
    /// Reads the text.
    Get,
    /// Replaces the text with a single piece.
    Put(P),
    /// Appends a piece to the text.
    Append(P),
}

/// The response to an operation on the map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MapOutput<P> {
    /// The response to a get, with all pieces of the text.
    Text(Vec<P>),
    /// The response to a put or an append.
    Done,
}

use KeyOperation::{Append, Get, Put};
use MapOutput::{Done, Text};

impl<K, P> Default for Map<K, P> {
    fn default() -> Self {
        Self { read: Vec::new(), keys: PhantomData }
    }
}

impl<K: Ord + Clone + Debug, P: Ord + Clone + Display> Model for Map<K, P> {
    /// The current text's node in the trie `Map::read`, or `None` if the text is not in the trie.
    type State = Option<usize>;
    type Input = MapInput<K, P>;
    type Output = MapOutput<P>;

    fn initial(&self) -> Option<usize> {
        Some(EMPTY)
    }

    fn step(
        &self,
        state: &Option<usize>,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Option<usize>> {
        match (&input.change, output) {
            (Get, None) => Some(*state),
            (Get, Some(Text(text))) if state.is_some() && self.number_of_text(text) == *state => {
                Some(*state)
            }
            (Put(piece), None | Some(Done)) => Some(self.text_with_piece(Some(EMPTY), piece)),
            (Append(piece), None | Some(Done)) => Some(self.text_with_piece(*state, piece)),
            _ => None,
        }
    }

    fn is_read(&self, input: &Self::Input) -> bool {
        input.change == Get
    }

    /// Removes the operations in `gone` from the history. The piece of a removed append is also
    /// erased from all other appends and from every text that was read. A put is removed only if no
    /// remaining read begins with its piece.
    fn without(&self, history: &HistoryOf<Self>, gone: &[usize]) -> HistoryOf<Self> {
        let operations = history.operations();
        let mut gone: Vec<bool> =
            (0..operations.len()).map(|number| gone.contains(&number)).collect();
        let stays = |gone: &bool| !*gone;
        let begins = operations.iter().zip(&gone).filter(|(_, gone)| stays(gone));
        let begins: BTreeSet<P> =
            begins.filter_map(|(one, _)| text_read(one)?.first().cloned()).collect();
        let puts: BTreeSet<P> = operations.iter().filter_map(put_value).cloned().collect();
        let mut erased = BTreeSet::new();
        for (one, gone) in operations.iter().zip(&mut gone) {
            match &one.input.change {
                Put(piece) => *gone &= !begins.contains(piece),
                Append(piece) if *gone => {
                    *gone = !puts.contains(piece);
                    erased.extend(gone.then(|| piece.clone()));
                }
                Append(_) | Get => {}
            }
        }
        for (one, gone) in operations.iter().zip(&mut gone) {
            *gone |= matches!(&one.input.change, Append(piece) if erased.contains(piece));
        }
        let left = operations.iter().zip(&gone).filter(|(_, gone)| stays(gone));
        let mut left: Vec<_> = left.map(|(one, _)| one.clone()).collect();
        for one in &mut left {
            if let OperationOutcome::Ok { output: Text(text), .. } = &mut one.outcome {
                text.retain(|piece| !erased.contains(piece));
            }
        }
        HistoryOf::<Self>::of(left)
    }

    fn describe(&self, input: &Self::Input, output: Option<&Self::Output>) -> String {
        let key = &input.key;
        match (&input.change, output) {
            (Get, Some(Text(text))) => {
                let pieces: Vec<String> = text.iter().map(ToString::to_string).collect();
                format!("get({key:?}) = [{}]", pieces.join(" "))
            }
            (Get, _) => format!("get({key:?})"),
            (Put(piece), _) => format!("put({key:?}, {piece})"),
            (Append(piece), _) => format!("append({key:?}, {piece})"),
        }
    }

    fn foreseeing(&self, history: &HistoryOf<Self>) -> Self {
        let mut read = vec![BTreeMap::new()];
        for text in history.operations().iter().filter_map(text_read) {
            let mut at = EMPTY;
            for piece in text {
                let another = read.len();
                at = *read[at].entry(piece.clone()).or_insert(another);
                if at == another {
                    read.push(BTreeMap::new());
                }
            }
        }
        Self { read, keys: PhantomData }
    }
}

impl<K, P: Ord> Map<K, P> {
    /// Returns the trie node that results from appending `piece` to `text`, if there is one.
    fn text_with_piece(&self, text: Option<usize>, piece: &P) -> Option<usize> {
        self.read.get(text?)?.get(piece).copied()
    }

    /// Returns the trie node of `text`, if there is one.
    fn number_of_text(&self, text: &[P]) -> Option<usize> {
        text.iter().try_fold(EMPTY, |at, piece| self.text_with_piece(Some(at), piece))
    }
}

type MapOperation<K, P> = Operation<MapInput<K, P>, MapOutput<P>>;

/// Returns the text that a get returned, or `None` for any other operation.
const fn text_read<K, P>(one: &MapOperation<K, P>) -> Option<&Vec<P>> {
    match &one.outcome {
        OperationOutcome::Ok { output: Text(text), .. } => Some(text),
        _ => None,
    }
}

/// Returns the piece that a put writes, or `None` for any other operation.
const fn put_value<K, P>(one: &MapOperation<K, P>) -> Option<&P> {
    match &one.input.change {
        Put(piece) => Some(piece),
        Get | Append(_) => None,
    }
}

/// Splits a history by key. A history is linearizable if and only if the history of each key is
/// linearizable.
pub(crate) fn by_key<K: Ord + Clone, P: Clone>(
    history: &History<MapInput<K, P>, MapOutput<P>>,
) -> Vec<History<MapInput<K, P>, MapOutput<P>>> {
    let mut keys: BTreeMap<K, Vec<_>> = BTreeMap::new();
    for operation in history.operations() {
        keys.entry(operation.input.key.clone()).or_default().push(operation.clone());
    }
    keys.into_values().map(History::of).collect()
}

/// Checks each key separately, and stops at the first key that is not found to be linearizable.
pub(crate) fn check<P: Ord + Clone + Display>(history: &HistoryOf<Map<u64, P>>) -> Checked {
    let mut all = Checked { verdict: Verdict::Legal, steps: 0 };
    for part in by_key(history) {
        let one = linear::check(&Map::default(), &part, SearchLimits::default());
        all = Checked { verdict: one.verdict, steps: all.steps + one.steps };
        if all.verdict != Verdict::Legal {
            break;
        }
    }
    all
}
