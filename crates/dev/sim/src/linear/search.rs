//! Searches for a linearization: a sequential order of a history's operations that respects real
//! time and explains every response.
//!
//! This is the backtracking algorithm of Wing and Gong, with Lowe's memoization of visited
//! configurations. The search builds the order one operation at a time. An operation is a candidate
//! for the next position if it was invoked before the earliest response among the operations that
//! are not placed yet. For example:
//!
//! ```text
//! A  [----w(1)----]
//! B     [----w(2)----]
//! C                     [-r = 1-]
//! ```
//!
//! 1. The candidates are A and B. The search places A and then B, so the register holds 2.
//! 2. The only candidate is now C, but the model rejects a read that returns 1.
//! 3. The search undoes B. It cannot place C instead, because C was invoked after B's response, so
//!    it undoes A as well.
//! 4. The search places B, A and C, which explains every response.
//!
//! The unplaced operations are kept in linked lists, so that placing an operation and undoing that
//! both take constant time. A *configuration* consists of the set of placed operations and the
//! model's state. The search remembers the configurations that it has visited and skips them.
//!
//! An operation with an unknown outcome does not have to be placed at all. Such operations are
//! tried last, and if several have the same input, only the first unplaced one is tried. The search
//! also skips a configuration if it has already visited one that differs only in using a subset of
//! these operations, because that configuration had at least the same options.

use std::collections::{BTreeMap, BTreeSet};

use super::history::OperationOutcome;
use super::models::{HistoryOf, Model};

/// Limits for the time and memory of a linearizability check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SearchLimits {
    /// Maximum number of steps. When the search reaches it, the result is undecided.
    pub steps: u64,
    /// Maximum number of configurations to remember. Beyond this limit the search becomes slower,
    /// but remains correct.
    pub configurations: usize,
}

/// Result of the search for a linearization.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchOutcome {
    /// An order that explains all responses, as a list of operation numbers. Operations with an
    /// unknown outcome are included only if the search used them.
    Order(Vec<usize>),
    /// No order explains all responses.
    Nothing,
    /// The search reached its step limit.
    Undecided,
}

impl Default for SearchLimits {
    fn default() -> Self {
        Self { steps: 10_000_000, configurations: 2_000_000 }
    }
}

/// Searches for an order in which each operation takes effect between its invocation and its
/// response. Returns the outcome and the number of steps taken.
pub fn search<M: Model>(
    model: &M,
    history: &HistoryOf<M>,
    limits: SearchLimits,
) -> (SearchOutcome, u64) {
    let mut search = OrderSearch::new(model, history, limits);
    let found = search.run();
    (found, search.steps)
}

struct OrderSearch<'h, M: Model> {
    model: M,
    items: Vec<Item<'h, M>>,
    calls: CallLists,
    /// All responses in history order, each as its position and the index of its item.
    answers: Vec<(u64, usize)>,
    now: Configuration<M::State>,
    /// Whether each item is placed in the current order.
    placed: Vec<bool>,
    /// Steps from the start to the current configuration.
    path: Vec<SearchStep<M::State>>,
    /// The visited configurations. The key is `(answers, early, state)`, and the value lists the
    /// `used` sets that were visited with that key.
    seen: BTreeMap<(usize, Bits, M::State), Vec<Bits>>,
    remembered: usize,
    limits: SearchLimits,
    steps: u64,
}

/// An operation that the search may place in the order.
struct Item<'h, M: Model> {
    number: usize,
    input: &'h M::Input,
    output: Option<&'h M::Output>,
    called: u64,
    /// The item's bit in `Configuration::early`, or in `Configuration::used` if its outcome is
    /// unknown.
    bit: usize,
    /// The previous item with the same input, if both have an unknown outcome.
    twin: Option<usize>,
}

/// A node of the search: the set of placed operations, in a compact form, and the model's state.
#[derive(Clone)]
struct Configuration<S> {
    /// Length of the longest prefix of `OrderSearch::answers` whose items are all placed.
    answers: usize,
    /// Placed items whose responses come after that prefix.
    early: Bits,
    /// Placed items with an unknown outcome.
    used: Bits,
    state: S,
}

struct SearchStep<S> {
    item: usize,
    before: Configuration<S>,
    /// `true` if no other position can be better for this item, as for a read. Backtracking then
    /// does not try any alternative to this step.
    is_sure: bool,
}

impl<'h, M: Model> OrderSearch<'h, M> {
    fn new(model: &M, history: &'h HistoryOf<M>, limits: SearchLimits) -> Self {
        let model = model.foreseeing(history);
        let mut items = Vec::new();
        let mut answers = Vec::new();
        for (number, operation) in history.operations().iter().enumerate() {
            let (input, called) = (&operation.input, operation.called.position);
            let output = match &operation.outcome {
                OperationOutcome::Failed { .. } => continue,
                OperationOutcome::Unknown if model.is_read(input) => continue,
                OperationOutcome::Unknown => None,
                OperationOutcome::Ok { at, output } => {
                    answers.push((at.position, items.len()));
                    Some(output)
                }
            };
            items.push(Item { number, input, output, called, bit: 0, twin: None });
        }
        answers.sort_unstable();
        assign_bits(&mut items, &answers);
        let mut twins = BTreeMap::new();
        for (place, item) in items.iter_mut().enumerate().filter(|(_, it)| it.output.is_none()) {
            item.twin = twins.insert(item.input, place);
        }
        let must: Vec<bool> = items.iter().map(|item| item.output.is_some()).collect();
        let state = model.initial();
        Self {
            model,
            calls: CallLists::new(&must),
            answers,
            now: Configuration { answers: 0, early: Bits::default(), used: Bits::default(), state },
            placed: vec![false; items.len()],
            items,
            path: Vec::new(),
            seen: BTreeMap::new(),
            remembered: 0,
            limits,
            steps: 0,
        }
    }

    fn run(&mut self) -> SearchOutcome {
        let mut tried = None;
        while let Some((answered_at, _)) = self.answers.get(self.now.answers) {
            let Some(item) = self.next_candidate(tried, *answered_at) else {
                let Some(item) = self.backtrack() else { return SearchOutcome::Nothing };
                tried = Some(item);
                continue;
            };
            if self.steps == self.limits.steps {
                return SearchOutcome::Undecided;
            }
            self.steps += 1;
            let Item { input, output, .. } = self.items[item];
            let next = self.model.step(&self.now.state, input, output);
            // Placing an operation with an unknown outcome is pointless if it changes nothing.
            let next = next.filter(|state| output.is_some() || *state != self.now.state);
            if let Some(state) = next
                && self.place_operation(item, state)
            {
                tried = None;
            } else {
                tried = Some(item);
            }
        }
        SearchOutcome::Order(self.path.iter().map(|step| self.items[step.item].number).collect())
    }

    /// Returns the next candidate after `tried` for the current position. Candidates must have been
    /// invoked before `answered_at`. Operations with a response come first, then those with an
    /// unknown outcome.
    fn next_candidate(&self, tried: Option<usize>, answered_at: u64) -> Option<usize> {
        let tried = tried.unwrap_or(self.calls.answered());
        let called = |item: &usize| self.items.get(*item).is_some_and(|it| it.called < answered_at);
        let is_unknown = self.items.get(tried).is_some_and(|item| item.output.is_none());
        let mut next = self.calls.next[tried];
        if !is_unknown {
            if called(&next) {
                return Some(next);
            }
            next = self.calls.next[self.calls.unknown()];
        }
        let is_first = |item: usize| self.items[item].twin.is_none_or(|twin| self.placed[twin]);
        while called(&next) {
            if is_first(next) {
                return Some(next);
            }
            next = self.calls.next[next];
        }
        None
    }

    /// Appends an operation to the order. If that leads to a configuration that need not be
    /// explored, undoes the step and returns `false`.
    fn place_operation(&mut self, item: usize, state: M::State) -> bool {
        let before = self.now.clone();
        self.now.state = state;
        self.calls.unlink(item);
        self.placed[item] = true;
        let Item { input, output, bit, .. } = self.items[item];
        if output.is_none() {
            self.now.used.set(bit, true);
        } else {
            self.now.early.set(bit, true);
            self.pass_answers();
        }
        if !self.is_new() {
            self.undo(item, before);
            return false;
        }
        self.path.push(SearchStep { item, before, is_sure: self.model.is_read(input) });
        true
    }

    /// Advances past all responses whose items are placed.
    fn pass_answers(&mut self) {
        while let Some((_, item)) = self.answers.get(self.now.answers)
            && self.placed[*item]
        {
            self.now.early.set(self.items[*item].bit, false);
            self.now.answers += 1;
        }
    }

    /// Returns `true`, and remembers the current configuration, unless the search has already
    /// visited it or one with at least the same options.
    fn is_new(&mut self) -> bool {
        let Configuration { answers, early, used, state } = &self.now;
        let key = (*answers, early.clone(), state.clone());
        match self.seen.get_mut(&key) {
            Some(uses) if uses.iter().any(|earlier| earlier.is_subset_of(used)) => return false,
            _ if self.remembered >= self.limits.configurations => {}
            Some(uses) => {
                uses.push(used.clone());
                self.remembered += 1;
            }
            None => {
                self.seen.insert(key, vec![used.clone()]);
                self.remembered += 1;
            }
        }
        true
    }

    /// Undoes steps up to and including the last one that has alternatives, and returns that step's
    /// item. Returns `None` if no such step is left.
    fn backtrack(&mut self) -> Option<usize> {
        loop {
            let SearchStep { item, before, is_sure } = self.path.pop()?;
            self.undo(item, before);
            if !is_sure {
                return Some(item);
            }
        }
    }

    fn undo(&mut self, item: usize, before: Configuration<M::State>) {
        self.calls.link(item);
        self.placed[item] = false;
        self.now = before;
    }
}

/// Assigns each operation a bit for use in the sets of a configuration.
///
/// Concurrent operations get different bits. A bit is reused after its operation's response, so the
/// number of bits is the maximum number of concurrent operations. Operations with an unknown
/// outcome never complete, so they are numbered separately and their bits are never reused.
fn assign_bits<M: Model>(items: &mut [Item<'_, M>], answers: &[(u64, usize)]) {
    let mut free = BTreeSet::new();
    let (mut in_use, mut unknown) = (0, 0);
    let mut ended = answers.iter().peekable();
    for item in 0..items.len() {
        while let Some((_, other)) = ended.next_if(|(at, _)| *at < items[item].called) {
            free.insert(items[*other].bit);
        }
        if items[item].output.is_none() {
            items[item].bit = unknown;
            unknown += 1;
        } else if let Some(bit) = free.pop_first() {
            items[item].bit = bit;
        } else {
            items[item].bit = in_use;
            in_use += 1;
        }
    }
}

/// The unplaced operations in invocation order, as two circular doubly linked lists: one for
/// operations with a response, and one for operations with an unknown outcome.
///
/// A node is an index into the vectors. The last two indexes are the heads of the two lists.
struct CallLists {
    next: Vec<usize>,
    previous: Vec<usize>,
}

impl CallLists {
    fn new(is_answered: &[bool]) -> Self {
        let count = is_answered.len();
        let mut calls = Self { next: (0..count + 2).collect(), previous: (0..count + 2).collect() };
        for (item, is_answered) in is_answered.iter().enumerate() {
            let head = if *is_answered { calls.answered() } else { calls.unknown() };
            calls.next[item] = head;
            calls.previous[item] = calls.previous[head];
            calls.link(item);
        }
        calls
    }

    const fn answered(&self) -> usize {
        self.next.len() - 2
    }

    const fn unknown(&self) -> usize {
        self.next.len() - 1
    }

    fn unlink(&mut self, item: usize) {
        let (previous, next) = (self.previous[item], self.next[item]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    /// Reinserts an item at its old position. Items must be reinserted in the reverse order of
    /// their removal.
    fn link(&mut self, item: usize) {
        let (previous, next) = (self.previous[item], self.next[item]);
        self.next[previous] = item;
        self.previous[next] = item;
    }
}

/// A bit set. Trailing zero words are removed, so that equal sets compare as equal.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Bits {
    first: u64,
    more: Vec<u64>,
}

impl Bits {
    fn set(&mut self, bit: usize, on: bool) {
        let (word, mask) = (bit / 64, 1 << (bit % 64));
        if word > self.more.len() {
            self.more.resize(word, 0);
        }
        let word = match word {
            0 => &mut self.first,
            word => &mut self.more[word - 1],
        };
        *word = if on { *word | mask } else { *word & !mask };
        while self.more.pop_if(|word| *word == 0).is_some() {}
    }

    fn is_subset_of(&self, other: &Self) -> bool {
        self.first & !other.first == 0
            && self.more.len() <= other.more.len()
            && self.more.iter().zip(&other.more).all(|(own, other)| own & !other == 0)
    }
}
