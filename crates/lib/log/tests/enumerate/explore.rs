//! Simulates a crash at every moment of a script, and runs recovery on each disk state that can
//! result. For some of these states, it also simulates a second crash during or after recovery.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::str::FromStr;
use std::sync::{Mutex, MutexGuard};

use crate::disk::{GARBAGE, Image, Kept, Moment, Recorder};
use crate::life::{Part, Promise, Step, Story, Workload, live, live_on};
use crate::picks::{Effort, picks};
use crate::recover::{Outcome, compare, start};
use raftwright_testkit::log::Random;

/// A test case: the script and the failures that produce one disk state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Case {
    pub workload: String,
    pub failing: Option<(u64, Kept)>,
    /// The crashes, in order. The first interrupts the script, and a later one interrupts the
    /// process that recovers from it.
    pub ends: Vec<End>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The process is killed at the given moment, and a new process starts.
    Kill(usize),
    /// The power fails at the given moment. The digits select the state of each unsynced change.
    Cut(usize, Vec<u8>),
}

/// Statistics about the exploration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub moments: u64,
    /// The number of disk states that were built, including duplicates.
    pub built: u64,
    pub ambiguous: u64,
}

/// A case in which recovery violates a promise.
#[derive(Debug)]
pub struct Failure {
    pub case: Case,
    pub what: String,
}

/// The hash of a disk state, and the segment size with which the log is opened on it.
type Key = (u64, u64);

/// A cache of recovery results. Each disk state is recovered only once, even if several scripts
/// produce it.
#[derive(Debug, Default)]
pub struct Known {
    first: Mutex<HashMap<Key, Outcome>>,
    /// The results of opening the log a second time, right after recovery. Many disk states are
    /// identical at that point.
    second: Mutex<HashMap<Key, Outcome>>,
}

impl Known {
    /// Returns the number of distinct disk states that were recovered.
    pub fn disks(&self) -> usize {
        lock(&self.first).len()
    }
}

fn lock(outcomes: &Mutex<HashMap<Key, Outcome>>) -> MutexGuard<'_, HashMap<Key, Outcome>> {
    outcomes.lock().unwrap()
}

/// Explores one script.
pub struct Explorer<'a> {
    workload: &'a Workload,
    effort: Effort,
    known: &'a Known,
    /// The hashes of the disk states that this script has produced.
    seen: HashSet<u64>,
    pub tally: Tally,
}

const FIRST_START: u64 = 1001;
const SECOND_START: u64 = 1002;
const NEXT_START: u64 = 2001;

impl<'a> Explorer<'a> {
    pub fn new(workload: &'a Workload, effort: Effort, known: &'a Known) -> Self {
        Self { workload, effort, known, seen: HashSet::new(), tally: Tally::default() }
    }

    /// Simulates a crash at every moment of the script. If `failing` makes an fsync fail, only the
    /// moments after that fsync are tried. Returns the script's number of fsyncs.
    pub fn explore(&mut self, failing: Option<(u64, Kept)>) -> Result<u64, Failure> {
        let name = self.workload.name.clone();
        let case = Case { workload: name, failing, ends: Vec::new() };
        let story = self.story(failing)?;
        for (at, moment) in story.moments.iter().enumerate().skip(story.failed_at.unwrap_or(0)) {
            let promise = &story.promises[moment.promise];
            self.cut(&case, at, moment, &mut |explorer, case, image| {
                let hash = image.hash();
                let is_new = !explorer.seen.contains(&hash);
                let outcome = explorer.outcome(case, image, promise, FIRST_START)?;
                if is_new && hash.is_multiple_of(explorer.effort.again_one_in) {
                    let disk = Recorder::new(image, true);
                    explorer.go_on(case, (&disk, hash), Some(&outcome), promise)?;
                }
                Ok(())
            })?;
            if at % self.effort.kill_one_in == 0 {
                let mut case = case.clone();
                case.ends.push(End::Kill(at));
                let disk = Recorder::after_kill(moment);
                self.go_on(&case, (&disk, at as u64), None, promise)?;
            }
        }
        Ok(story.syncs)
    }

    /// Rebuilds the disk state of `case`, and prints the operations that precede each crash.
    pub fn replay(&mut self, case: &Case) -> Result<Outcome, Failure> {
        let fail = |what: String| Failure { case: case.clone(), what };
        let mut story = self.story(case.failing)?;
        for (depth, end) in case.ends.iter().enumerate() {
            let (End::Kill(at) | End::Cut(at, _)) = end;
            let moment = story.moments.get(*at).ok_or_else(|| fail("no such moment".into()))?;
            for (number, moment) in story.moments[..=*at].iter().enumerate() {
                println!("{depth}.{number}: {}", moment.next);
            }
            let promise = &story.promises[moment.promise];
            let (disk, number) = match end {
                End::Kill(at) => (Recorder::after_kill(moment), *at as u64),
                End::Cut(_, picks) => {
                    let choices = moment.state.choices();
                    for (choice, pick) in choices.iter().zip(picks) {
                        println!("{depth}: {choice:?} = {pick}");
                    }
                    let image = moment.state.after_power_cut(&choices, picks);
                    (Recorder::new(&image, true), image.hash())
                }
            };
            if depth + 1 == case.ends.len() {
                let seed = if depth == 0 { FIRST_START } else { SECOND_START };
                return self.start(&disk, seed, promise).map_err(fail);
            }
            story = self.story_on(&disk, promise, &follow_up(number)).map_err(fail)?;
        }
        Err(fail("the case has no end".into()))
    }

    fn story(&self, failing: Option<(u64, Kept)>) -> Result<Story, Failure> {
        let lived = catch_unwind(AssertUnwindSafe(|| live(self.workload, failing)));
        lived.unwrap_or_else(|panic| Err(text(&*panic))).map_err(|what| {
            let workload = self.workload.name.clone();
            Failure { case: Case { workload, failing, ends: Vec::new() }, what }
        })
    }

    fn cut(
        &mut self,
        case: &Case,
        at: usize,
        moment: &Moment,
        visit: &mut dyn FnMut(&mut Self, &Case, &Image) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.tally.moments += 1;
        let choices = moment.state.choices();
        let mut random = Random(at as u64 + 77 * case.ends.len() as u64);
        let mut case = case.clone();
        case.ends.push(End::Cut(at, Vec::new()));
        for picked in picks(&choices, &self.effort, &mut random) {
            let image = moment.state.after_power_cut(&choices, &picked);
            self.tally.built += 1;
            case.ends.pop();
            case.ends.push(End::Cut(at, picked));
            visit(self, &case, &image)?;
        }
        Ok(())
    }

    /// Returns the result of recovering `image`. Checks that the result satisfies `promise`, and
    /// that a second startup finds the same state.
    fn outcome(
        &mut self,
        case: &Case,
        image: &Image,
        promise: &Promise,
        seed: u64,
    ) -> Result<Outcome, Failure> {
        let fail = |what| Failure { case: case.clone(), what };
        let key = (image.hash(), self.workload.segment_bytes);
        let is_new = self.seen.insert(key.0);
        let known = lock(&self.known.first).get(&key).cloned();
        let outcome = if let Some(outcome) = known {
            outcome.keeps(promise).map_err(fail)?;
            outcome
        } else {
            let disk = Recorder::new(image, false);
            let outcome = self.start(&disk, seed, promise).map_err(fail)?;
            lock(&self.known.first).insert(key, outcome.clone());
            outcome
        };
        self.tally.ambiguous += u64::from(is_new && outcome.ambiguous);
        Ok(outcome)
    }

    fn start(&self, disk: &Recorder, seed: u64, promise: &Promise) -> Result<Outcome, String> {
        let segment_bytes = self.workload.segment_bytes;
        let work = || {
            let outcome = start(disk, segment_bytes, seed)?;
            outcome.keeps(promise)?;
            compare(&outcome, &self.start_again(disk)?)?;
            Ok(outcome)
        };
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| Err(text(&*panic)))
    }

    fn start_again(&self, disk: &Recorder) -> Result<Outcome, String> {
        let key = (disk.image().hash(), self.workload.segment_bytes);
        if let Some(outcome) = lock(&self.known.second).get(&key) {
            return Ok(outcome.clone());
        }
        let outcome = start(disk, key.1, NEXT_START);
        let outcome = outcome.map_err(|error| format!("second start: {error}"))?;
        lock(&self.known.second).insert(key, outcome.clone());
        Ok(outcome)
    }

    /// Restarts on `disk`, runs a few more steps, and simulates a second crash at every moment.
    ///
    /// `first` is the result of an uninterrupted recovery, and is given if the disk has no unsynced
    /// data. In that case, a crash during the restart must not change the state that recovery
    /// finds.
    fn go_on(
        &mut self,
        case: &Case,
        (disk, number): (&Recorder, u64),
        first: Option<&Outcome>,
        promise: &Promise,
    ) -> Result<(), Failure> {
        let story = self.story_on(disk, promise, &follow_up(number));
        let story = story.map_err(|what| Failure { case: case.clone(), what })?;
        let whole = self.effort;
        self.effort = whole.second();
        for (at, moment) in story.moments.iter().enumerate() {
            let now = &story.promises[moment.promise];
            let first = first.filter(|first| now.epoch == promise.epoch && first.log.is_some());
            self.cut(case, at, moment, &mut |explorer, case, image| {
                let second = explorer.outcome(case, image, now, SECOND_START)?;
                let Some(first) = first.filter(|first| !second.same_state(first)) else {
                    return Ok(());
                };
                let what =
                    format!("the interrupted start found {first:?}, the next one {second:?}");
                Err(Failure { case: case.clone(), what })
            })?;
        }
        self.effort = whole;
        Ok(())
    }

    fn story_on(
        &self,
        disk: &Recorder,
        promise: &Promise,
        steps: &[Step],
    ) -> Result<Story, String> {
        let lived = AssertUnwindSafe(|| live_on(disk, self.workload, promise, steps));
        catch_unwind(lived).unwrap_or_else(|panic| Err(text(&*panic)))
    }
}

/// Returns the steps to run after a crash: a startup, sometimes followed by more commits and
/// restarts.
fn follow_up(number: u64) -> Vec<Step> {
    let mut steps = vec![Step::Start];
    if (number / 7).is_multiple_of(8) {
        for sizes in [vec![100], vec![9000, 3000]] {
            steps.push(Step::Commit(vec![Part::Vote, Part::Entries(sizes)]));
        }
        steps.extend([Step::Spare, Step::Stop, Step::Start, Step::Stop, Step::Start]);
    }
    steps
}

fn text(panic: &(dyn std::any::Any + Send)) -> String {
    let words = panic.downcast_ref::<String>().cloned();
    words
        .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_default()
}

const DIGITS: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyz";

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.workload)?;
        if let Some((number, kept)) = self.failing {
            write!(f, " fail={number}:{kept:?}")?;
        }
        for end in &self.ends {
            match end {
                End::Kill(at) => write!(f, " kill={at}")?,
                End::Cut(at, picks) => {
                    let digit = |pick: &u8| match DIGITS.get(usize::from(*pick)) {
                        Some(digit) => char::from(*digit),
                        None => '!',
                    };
                    write!(f, " cut={at}:{}", picks.iter().map(digit).collect::<String>())?;
                }
            }
        }
        Ok(())
    }
}

impl FromStr for Case {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut words = text.split_whitespace();
        let workload = words.next().ok_or("name a workload")?.to_owned();
        let mut case = Self { workload, ..Self::default() };
        for word in words {
            let (key, value) = word.split_once('=').ok_or("a word without =")?;
            let (number, rest) = value.split_once(':').unwrap_or((value, ""));
            let at: usize = number.parse().map_err(|_| "not a number")?;
            match key {
                "fail" => {
                    let kept = [Kept::Nothing, Kept::Some, Kept::All]
                        .into_iter()
                        .find(|kept| format!("{kept:?}") == rest)
                        .ok_or("Nothing, Some or All is kept")?;
                    case.failing = Some((at as u64, kept));
                }
                "kill" => case.ends.push(End::Kill(at)),
                "cut" => {
                    let pick = |digit: u8| match DIGITS.iter().position(|d| *d == digit) {
                        Some(pick) => u8::try_from(pick).unwrap_or(GARBAGE),
                        None => GARBAGE,
                    };
                    case.ends.push(End::Cut(at, rest.bytes().map(pick).collect()));
                }
                _ => return Err("only fail, kill and cut are known"),
            }
        }
        Ok(case)
    }
}
