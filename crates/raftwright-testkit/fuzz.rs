//! The fuzz harness for all crates. It replays a stored corpus, tries random mutations of it, and
//! limits memory use.
//!
//! A target is a function that takes arbitrary bytes, and panics if it finds a bug. Otherwise, it
//! returns whether the input was accepted, with a short description. The corpus is stored in the
//! crate's `tests/corpus/<target>.txt`. Each line holds one input: `+` (accepted) or `-`
//! (rejected), the bytes in hexadecimal, and a description.
//!
//! A normal run tries the whole corpus and a few thousand mutations. Mutation N is the same in
//! every run. These environment variables change the run:
//!
//! - `RAFT_FUZZ_SEED=N` runs only mutation N.
//! - `RAFT_TEST_LONG=1` runs many more mutations.
//! - `UPDATE_GOLDENFILES=1` adds new inputs to the corpus. It never removes any.

pub mod image;
mod mutate;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};

pub use mutate::mutate;
pub use raftwright_core::Random;

/// The result for an input: a description if it is accepted, or the reason why it is rejected.
pub type Verdict = Result<String, String>;

/// An input with its description.
pub type Named = (String, Vec<u8>);

/// Pairs an input with its description.
pub fn named(what: &str, bytes: impl Into<Vec<u8>>) -> Named {
    (what.into(), bytes.into())
}

/// A decoder under test.
pub struct Target {
    /// The name of the corpus file, without its extension.
    pub name: &'static str,
    /// A dictionary of byte sequences from the format, which are inserted into inputs at random.
    pub words: &'static [&'static [u8]],
    /// The maximum size of an input, in bytes.
    pub bytes_max: usize,
    /// Number of mutations in a normal run.
    pub runs: u64,
    /// Tries one input.
    pub check: fn(&[u8]) -> Verdict,
}

/// A memory limit that grows with the input: `base` bytes, plus `each` bytes per byte of input.
#[derive(Clone, Copy)]
pub struct Cap {
    pub base: u64,
    pub each: u64,
}

/// Runs a decoder and checks its peak memory use, its total allocated bytes and its number of
/// allocations. The number of allocations is a proxy for the running time.
pub fn within<T>(cap: Cap, length: usize, decode: impl FnOnce() -> T) -> T {
    let mut result = None;
    let used = allocation_counter::measure(|| result = Some(decode()));
    let most = cap.base + cap.each * length as u64;
    assert!(
        used.bytes_max <= most,
        "{} bytes in use at once, for an input of {length}: the limit is {most}",
        used.bytes_max
    );
    let all = most * 8;
    assert!(
        used.bytes_total <= all,
        "{} bytes in total, for an input of {length}: the limit is {all}",
        used.bytes_total
    );
    let steps = 256 + most / 8;
    assert!(
        used.count_total <= steps,
        "{} allocations, for an input of {length}: the limit is {steps}",
        used.count_total
    );
    result.expect("it was run")
}

/// Runs a target on all stored inputs, and then on mutations of them. `made` returns inputs from
/// the current encoder, which are used to update the corpus.
pub fn fuzz(target: &Target, made: impl FnOnce() -> Vec<Named>) {
    let mut corpus = Corpus::read_file(&Corpus::path(target.name));
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        corpus.update(target, made());
        corpus.write(target.name);
    }
    let alone = std::env::var("RAFT_FUZZ_SEED").ok();
    let alone = alone.map(|seed| seed.parse::<u64>().expect("RAFT_FUZZ_SEED is a number"));
    if alone.is_none() {
        corpus.replay(target);
    }
    let long = crate::is_long();
    let runs = if long { target.runs * 100 } else { target.runs };
    let seeds = alone.map_or(crate::seeds(runs), |seed| seed..seed + 1);
    let inputs: Vec<&[u8]> = corpus.lines.iter().map(|line| &*line.bytes).collect();
    for seed in seeds {
        let input = mutate(target, &inputs, &mut Random::new(seed));
        drop(attempt(target, &input, Some(seed)));
    }
}

/// Tries one input. If the target panics, prints the command that reproduces the failure.
#[expect(clippy::print_stderr, reason = "a failed test prints the command that repeats it")]
fn attempt(target: &Target, input: &[u8], seed: Option<u64>) -> Verdict {
    catch_unwind(AssertUnwindSafe(|| (target.check)(input))).unwrap_or_else(|panic| {
        let seed = seed.map_or(String::new(), |seed| format!("RAFT_FUZZ_SEED={seed} "));
        let thread = std::thread::current();
        let test = thread.name().unwrap_or_default();
        eprintln!("repeat with: {seed}cargo test --workspace -- --exact {test}");
        eprintln!("line for tests/corpus/{}.txt: - {} why", target.name, hex(input));
        resume_unwind(panic)
    })
}

/// A stored input.
struct Line {
    accepted: bool,
    bytes: Vec<u8>,
    what: String,
}

/// Returns the corpus of a target in another crate.
pub fn kept(krate: &str, name: &str) -> Vec<Vec<u8>> {
    let corpus =
        Corpus::read_file(&crate::in_project(&format!("crates/{krate}")).join(Corpus::path(name)));
    corpus.lines.into_iter().map(|line| line.bytes).collect()
}

struct Corpus {
    lines: Vec<Line>,
}

/// Limits on the inputs that one corpus update adds: their number, their total size, and how many
/// may have the same result.
const FOUND_MAX: usize = 40;
const FOUND_BYTES_MAX: usize = 16 << 10;
const ALIKE_MAX: usize = 3;

impl Corpus {
    fn path(name: &str) -> PathBuf {
        // Cargo runs a test in the directory of its crate.
        PathBuf::from(format!("tests/corpus/{name}.txt"))
    }

    fn read_file(path: &Path) -> Self {
        let text = fs::read_to_string(path).unwrap_or_default();
        let line = |line: &str| {
            let mut parts = line.splitn(3, ' ');
            let (sign, bytes) = (parts.next(), parts.next().and_then(unhex));
            let (Some(sign @ ("+" | "-")), Some(bytes)) = (sign, bytes) else {
                panic!("{}: invalid line: {line}", path.display());
            };
            let what = parts.next().unwrap_or_default().to_owned();
            Line { accepted: sign == "+", bytes, what }
        };
        Self { lines: text.lines().map(line).collect() }
    }

    fn write(&self, name: &str) {
        let mut text = String::new();
        for Line { accepted, bytes, what } in &self.lines {
            let sign = if *accepted { '+' } else { '-' };
            writeln!(text, "{sign} {} {what}", hex(bytes)).expect("a string takes all");
        }
        fs::write(Self::path(name), text).expect("a writable corpus file");
    }

    /// Checks that every stored input is still accepted or rejected as recorded. The corpus must
    /// contain inputs of both kinds.
    fn replay(&self, target: &Target) {
        for Line { accepted, bytes, what } in &self.lines {
            let verdict = attempt(target, bytes, None);
            let line = hex(bytes);
            assert_eq!(verdict.is_ok(), *accepted, "{}: {what}: {verdict:?}: {line}", target.name);
        }
        let accepted = self.lines.iter().filter(|line| line.accepted).count();
        let refused = self.lines.len() - accepted;
        assert!(accepted > 0 && refused > 0, "{}: +{accepted} -{refused}", target.name);
    }

    /// Adds the inputs from the current encoder, and any mutations that produce new results.
    fn update(&mut self, target: &Target, made: Vec<Named>) {
        let mut known: BTreeSet<Vec<u8>> = self.lines.iter().map(|l| l.bytes.clone()).collect();
        let mut ends: BTreeMap<String, usize> = BTreeMap::new();
        for line in &mut self.lines {
            let verdict = attempt(target, &line.bytes, None);
            line.accepted = verdict.is_ok();
            *ends.entry(ending(&verdict)).or_default() += 1;
        }
        let fresh = known.is_empty();
        for (what, bytes) in made {
            if known.insert(bytes.clone()) {
                let verdict = attempt(target, &bytes, None);
                *ends.entry(ending(&verdict)).or_default() += 1;
                self.lines.push(Line { accepted: verdict.is_ok(), bytes, what });
            }
        }
        let seeds: Vec<Vec<u8>> = self.lines.iter().map(|line| line.bytes.clone()).collect();
        let seeds: Vec<&[u8]> = seeds.iter().map(|bytes| &**bytes).collect();
        let (mut found, mut room) = (if fresh { 0 } else { FOUND_MAX }, FOUND_BYTES_MAX);
        for seed in 0..20 * target.runs {
            if found >= FOUND_MAX {
                break;
            }
            let bytes = mutate(target, &seeds, &mut Random::new(!seed));
            let verdict = attempt(target, &bytes, None);
            let alike = ends.entry(ending(&verdict)).or_default();
            if *alike < ALIKE_MAX && bytes.len() < room.min(2048) && known.insert(bytes.clone()) {
                *alike += 1;
                room -= bytes.len();
                found += 1;
                let what = format!("changed: {}", ending(&verdict));
                self.lines.push(Line { accepted: verdict.is_ok(), bytes, what });
            }
        }
    }
}

/// Reduces a result to its letters and basic punctuation. Different strings approximate different
/// code paths through the decoder.
fn ending(verdict: &Verdict) -> String {
    let (Ok(text) | Err(text)) = verdict;
    let plain = |c: &char| c.is_ascii_alphabetic() || matches!(c, ' ' | ':' | ',');
    let text: String = text.chars().filter(plain).take(90).collect();
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Formats bytes as hexadecimal, or as a dot if there are none.
pub fn hex(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return ".".into();
    }
    bytes.iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"))
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    if text == "." {
        return Some(Vec::new());
    }
    let digits = text.as_bytes().chunks(2);
    digits.map(|two| u8::from_str_radix(std::str::from_utf8(two).ok()?, 16).ok()).collect()
}
