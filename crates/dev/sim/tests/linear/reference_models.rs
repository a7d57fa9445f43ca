//! Checks that our search, the brute-force checker and the third-party checker agree on random
//! legal and illegal histories.

use raftwright_core::Random;
use raftwright_sim::linear::{
    HistoryOf, List, Model, Register, SearchLimits, SearchOutcome, Timeline, minimal, search,
};

use crate::map::Map;
use crate::world::{Thing, history, mutated};
use crate::{naive, other};

/// Returns the seeds to test. Set `RAFT_LINEAR_SEED` to run a single seed.
fn seeds(count: u64) -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse().expect("a number"));
    let long = std::env::var_os("RAFT_TEST_LONG").is_some();
    let one: Option<u64> = number("RAFT_LINEAR_SEED");
    let first = number("RAFT_TEST_SEED").unwrap_or(0);
    one.map_or(first..first + if long { 20 * count } else { count }, |seed| seed..seed + 1)
}

fn replay(seed: u64, test: &str) -> String {
    format!(
        "seed {seed}; replay with: RAFT_LINEAR_SEED={seed} cargo test -p raftwright-sim --test linear \
         reference_models::{test}"
    )
}

/// Generates a random history. If the seed is odd, the history is then mutated and may be illegal.
fn draw<T: Thing>(seed: u64, clients: u64, count: u64) -> HistoryOf<T> {
    let mut random = Random::new(seed);
    let (clients, count) = (1 + random.below(clients), 1 + random.below(count));
    let history = history::<T>(&mut random, clients, count);
    if seed.is_multiple_of(2) { history } else { mutated::<T>(&mut random, &history) }
}

/// Returns whether the search finds the history legal. If it does, also verifies the order that it
/// found.
fn verdict<M: Model>(model: &M, history: &HistoryOf<M>, why: &str) -> bool {
    match search(model, history, SearchLimits::default()).0 {
        SearchOutcome::Order(order) => {
            assert!(naive::proves(&model.foreseeing(history), history, &order), "{order:?}; {why}");
            true
        }
        SearchOutcome::Nothing => false,
        SearchOutcome::Undecided => panic!("undecided; {why}"),
    }
}

/// Compares the search with brute force on small histories. `reference_model` is a simpler model of
/// the same object.
fn agree<T, N>(reference_model: &N, count: u64, test: &str)
where
    T: Thing,
    N: Model<Input = T::Input, Output = T::Output>,
{
    let mut legal = [0_u64; 2];
    for seed in seeds(count) {
        let why = replay(seed, test);
        let whole = draw::<T>(seed, 4, 7);
        for part in T::parts(&whole) {
            let ours = verdict(&T::default(), &part, &why);
            assert_eq!(
                ours,
                naive::is_legal(reference_model, &part),
                "the verdict of brute force differs; {why}"
            );
            assert!(ours || seed % 2 == 1, "an unchanged history is illegal; {why}");
            legal[usize::from(ours)] += 1;
        }
    }
    println!("{} legal and {} illegal histories", legal[1], legal[0]);
    let few = legal[0].min(legal[1]);
    assert!(
        few > count / 100 || legal[0] + legal[1] < 10,
        "nearly all histories have the same verdict"
    );
}

#[test]
fn register_verdicts_match_a_naive_checker() {
    agree::<Register<u64>, _>(
        &Register::default(),
        6000,
        "register_verdicts_match_a_naive_checker",
    );
}

#[test]
fn list_verdicts_match_a_naive_checker() {
    agree::<List<u64>, _>(&naive::WholeList, 6000, "list_verdicts_match_a_naive_checker");
}

#[test]
fn map_verdicts_match_a_naive_checker() {
    agree::<Map<u64, u64>, _>(&naive::WholeMap, 4000, "map_verdicts_match_a_naive_checker");
}

#[test]
fn the_other_checker_agrees_on_registers() {
    let mut legal = [0; 2];
    for seed in seeds(4000) {
        let why = replay(seed, "the_other_checker_agrees_on_registers");
        let length = if seed % 10 < 8 { 12 } else { 50 };
        let history = draw::<Register<u64>>(seed, 6, length);
        let ours = verdict(&Register::default(), &history, &why);
        assert_eq!(
            ours,
            other::is_legal(&history),
            "the verdict of the other checker differs; {why}"
        );
        legal[usize::from(ours)] += 1;
    }
    println!("{} legal and {} illegal histories", legal[1], legal[0]);
}

fn drawn<T: Thing>(history: &HistoryOf<T>) -> Timeline {
    Timeline::of(&T::default(), history, None)
}

/// Checks that a legal history stays legal when operations are removed. Minimizing counterexamples
/// depends on this property.
fn stays_legal<T: Thing>(count: u64, test: &str) {
    for seed in seeds(count) {
        let why = replay(seed, test);
        let whole = draw::<T>(2 * seed, 5, 14);
        let mut random = Random::new(seed);
        for part in T::parts(&whole) {
            let gone: Vec<usize> = (0..part.len()).filter(|_| random.below(3) == 0).collect();
            let left = T::default().without(&part, &gone);
            let legal = verdict(&T::default(), &left, &why);
            assert!(legal, "{}without {gone:?}; {why}", drawn::<T>(&part));
        }
    }
}

/// Checks that a counterexample is minimal: it is illegal, but becomes legal if any operation is
/// removed.
fn is_minimal<T: Thing>(count: u64, test: &str) {
    let (mut illegal, mut from, mut to) = (0, 0, 0);
    for seed in seeds(count) {
        let why = replay(seed, test);
        let whole = draw::<T>(2 * seed + 1, 5, 20);
        for part in T::parts(&whole) {
            if verdict(&T::default(), &part, &why) {
                continue;
            }
            (illegal, from) = (illegal + 1, from + part.len());
            let few = minimal(&T::default(), part, SearchLimits::default());
            assert!(!verdict(&T::default(), &few, &why), "the counterexample is legal; {why}");
            for number in 0..few.len() {
                let fewer = T::default().without(&few, &[number]);
                let less = fewer.len() < few.len();
                let legal = !less || verdict(&T::default(), &fewer, &why);
                assert!(legal, "{}without {number}; {why}", drawn::<T>(&few));
            }
            to += few.len();
        }
    }
    println!("{illegal} illegal histories of {from} operations became {to} operations");
}

#[test]
fn register_histories_shrink_to_minimal_counterexamples() {
    stays_legal::<Register<u64>>(3000, "register_histories_shrink_to_minimal_counterexamples");
    is_minimal::<Register<u64>>(1000, "register_histories_shrink_to_minimal_counterexamples");
}

#[test]
fn list_histories_shrink_to_minimal_counterexamples() {
    stays_legal::<List<u64>>(3000, "list_histories_shrink_to_minimal_counterexamples");
    is_minimal::<List<u64>>(1000, "list_histories_shrink_to_minimal_counterexamples");
}

#[test]
fn map_histories_shrink_to_minimal_counterexamples() {
    stays_legal::<Map<u64, u64>>(3000, "map_histories_shrink_to_minimal_counterexamples");
    is_minimal::<Map<u64, u64>>(1000, "map_histories_shrink_to_minimal_counterexamples");
}

#[test]
fn a_search_that_reaches_its_limit_is_undecided() {
    for seed in seeds(200) {
        let why = replay(seed, "a_search_that_reaches_its_limit_is_undecided");
        let history = draw::<Register<u64>>(seed, 5, 40);
        let ours = verdict(&Register::default(), &history, &why);
        let forgetful = SearchLimits { configurations: 0, ..SearchLimits::default() };
        for (limits, steps) in [(forgetful, None), (SearchLimits::default(), Some(seed % 40))] {
            let limits = SearchLimits { steps: steps.unwrap_or(100_000), ..limits };
            let (found, took) = search(&Register::default(), &history, limits);
            assert!(took <= limits.steps, "{why}");
            match found {
                SearchOutcome::Order(_) => assert!(ours, "{why}"),
                SearchOutcome::Nothing => assert!(!ours, "{why}"),
                SearchOutcome::Undecided => assert_eq!(took, limits.steps, "{why}"),
            }
        }
    }
}
