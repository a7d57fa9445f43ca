//! Searches an order of operations: the algorithm of Wing and Gong, with Lowe's memory of
//! configurations.
//!
//! Calls are in a linked list. An operation that gets its place in the order is unlinked, and
//! linked again when the search backtracks. The next operation may be any that was called before
//! the first answer that is still outstanding. A configuration consists of that answer, the
//! operations under way that have their place, and the state. The search enters none twice.
//!
//! Operations with an unknown outcome need no place. They are tried last, and of those with the
//! same input only the first is tried. A configuration fails if another one failed that used only
//! some of the same unknown operations.

use std::collections::{BTreeMap, BTreeSet};

use super::history::OperationOutcome;
use super::models::{HistoryOf, Model};

/// Limits for the time and memory of a linearizability check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SearchLimits {
    /// Number of steps after which the search ends without a verdict.
    pub steps: u64,
    /// Number of configurations that are remembered. With more the search is slower, but still
    /// correct.
    pub configurations: usize,
}

/// Result of the search for an order of all operations that explains their answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchOutcome {
    /// Order of the operations, by their numbers, that explains all answers. Operations with an
    /// unknown outcome are in it only if they were needed.
    Order(Vec<usize>),
    /// No order explains all answers.
    Nothing,
    /// The search reached its limit of steps.
    Undecided,
}

impl Default for SearchLimits {
    fn default() -> Self {
        Self { steps: 10_000_000, configurations: 2_000_000 }
    }
}

/// Searches an order in which each operation takes effect between its call and its answer.
/// Also returns the number of steps.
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
    /// Answers in order: position and item.
    answers: Vec<(u64, usize)>,
    now: Configuration<M::State>,
    /// `true` for each item that has its place.
    placed: Vec<bool>,
    /// Steps from the start to the current configuration.
    path: Vec<SearchStep<M::State>>,
    seen: BTreeMap<(usize, Bits, M::State), Vec<Bits>>,
    remembered: usize,
    limits: SearchLimits,
    steps: u64,
}

struct Item<'h, M: Model> {
    number: usize,
    input: &'h M::Input,
    output: Option<&'h M::Output>,
    called: u64,
    /// Its bit in `Configuration::early` if it was answered, or in `Configuration::used` if its
    /// outcome is unknown.
    bit: usize,
    /// Previous item with the same input, if both outcomes are unknown.
    twin: Option<usize>,
}

/// Configuration of the search for a linearization: the operations that have their place in the
/// order, and the state of the model.
#[derive(Clone)]
struct Configuration<S> {
    /// Number of answers that are passed: the items of all of them have their place.
    answers: usize,
    /// Items that have their place, although their answers are not passed yet.
    early: Bits,
    /// Items with an unknown outcome that have their place.
    used: Bits,
    state: S,
}

struct SearchStep<S> {
    item: usize,
    before: Configuration<S>,
    /// `true` if no other place can be better for this item.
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
        while let Some((horizon, _)) = self.answers.get(self.now.answers) {
            let Some(item) = self.next_candidate(tried, *horizon) else {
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
            let next = next.filter(|state| output.is_some() || *state != self.now.state);
            let is_placed = next.is_some_and(|state| self.place_operation(item, state));
            tried = (!is_placed).then_some(item);
        }
        SearchOutcome::Order(self.path.iter().map(|step| self.items[step.item].number).collect())
    }

    /// Returns the next operation that may have its place here: first those with an answer, then
    /// those with an unknown outcome.
    fn next_candidate(&self, tried: Option<usize>, horizon: u64) -> Option<usize> {
        let tried = tried.unwrap_or(self.calls.answered());
        let called = |item: &usize| self.items.get(*item).is_some_and(|it| it.called < horizon);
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

    /// Gives an operation the next place in the order. Returns `false`, and undoes it, if that
    /// leads to no new configuration.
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

    fn pass_answers(&mut self) {
        while let Some((_, item)) = self.answers.get(self.now.answers)
            && self.placed[*item]
        {
            self.now.early.set(self.items[*item].bit, false);
            self.now.answers += 1;
        }
    }

    /// Returns `true` if the search has entered neither this configuration nor one that is as good.
    fn is_new(&mut self) -> bool {
        let Configuration { answers, early, used, state } = &self.now;
        let key = (*answers, early.clone(), state.clone());
        match self.seen.get_mut(&key) {
            Some(uses) if uses.iter().any(|use_| use_.is_within(used)) => return false,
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

    /// Takes back the last choice of the search, and returns its operation. Returns `None` if there is none.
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

/// Gives each operation a bit. Operations that are in progress at the same time have different
/// bits. Bits are reused, so their number is that of concurrent operations. Those with an unknown
/// outcome never end, and have bits of their own.
fn assign_bits<M: Model>(items: &mut [Item<'_, M>], answers: &[(u64, usize)]) {
    let mut free = BTreeSet::new();
    let (mut in_use, mut unknown) = (0, 0);
    let mut ended = answers.iter().peekable();
    for item in 0..items.len() {
        while let Some((_, other)) = ended.next_if(|(at, _)| *at < items[item].called) {
            free.insert(items[*other].bit);
        }
        let bits = if items[item].output.is_none() { &mut unknown } else { &mut in_use };
        let reused = items[item].output.and_then(|_| free.pop_first());
        items[item].bit = reused.unwrap_or_else(|| {
            *bits += 1;
            *bits - 1
        });
    }
}

/// Two linked lists of the operations without a place in the order, by the time of their calls:
/// those with an answer, and those with an unknown outcome. The heads of both lists come after all
/// items.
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

    /// Puts an item back where it was. The item that was unlinked last must be put back first.
    fn link(&mut self, item: usize) {
        let (previous, next) = (self.previous[item], self.next[item]);
        self.next[previous] = item;
        self.previous[next] = item;
    }
}

/// Set of small numbers. Zero words at the end are dropped, so that equal sets compare as equal.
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

    fn is_within(&self, other: &Self) -> bool {
        self.first & !other.first == 0
            && self.more.len() <= other.more.len()
            && self.more.iter().zip(&other.more).all(|(own, other)| own & !other == 0)
    }
}
