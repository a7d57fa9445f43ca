//! Checks that a state machine is deterministic.
//!
//! The check runs in rounds. In each round, one instance of the state machine applies random
//! entries, and a [`Script`] records the entries and their results. A second instance then replays
//! the script under one kind of [`Disturbance`], such as being restored from a snapshot. If its
//! results differ, further replays without the disturbance show whether the disturbance was the
//! cause.
//!
//! For example, suppose that a state machine leaves the field `next_id` out of its snapshots:
//!
//! 1. The first instance applies 100 entries. Its response to entry 14 is the ID 9.
//! 2. The second instance restores the snapshot taken after entry 12, which resets `next_id`. Its
//!    response to entry 14 is the ID 0.
//! 3. All undisturbed replays match the script, and another replay with restores differs again. The
//!    check therefore reports entry 14 with [`Cause::Restore`].

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;
use std::{env, io, thread};

use bytes::Bytes;
use raftwright_core::Random;

use super::entries::{Entries, INTERVAL};
use super::error::{Cause, CheckError, SEED_VARIABLE};
use super::replay::{
    Fault, Kind, Observation, Step, Subject, guarded, hashed_bytes, written_bytes,
};
use crate::{Codec, DiskStateMachine, Snapshot, State, StateMachine};

/// Number of entries in a round.
const ENTRIES: u64 = 100;

/// Number of undisturbed replays used to diagnose a difference. A few would not be enough, because
/// a `HashMap` with two keys has the same iteration order in about half of all replays.
const REPLAYS: usize = 32;

/// A pause that is long enough for a clock with a resolution of one second to advance.
const PAUSE: Duration = Duration::from_millis(1050);

/// Checks that a state is deterministic, which all members need in order to stay equal, and that it
/// keeps your invariants.
///
/// The check applies the same random commands and times to two instances, under the newest
/// [commands version](State::VERSION). It runs about 40 rounds of 100 entries. The second instance is
/// also restored from snapshots, and paused once for a second. After each entry, both instances must
/// have the same response, the same [`next_wake`](State::next_wake) and the same encoded state.
///
/// `command` generates a random command. Draw keys from a small set, so that commands often touch
/// keys that earlier commands have changed. The seed is random unless you set the environment
/// variable `RAFTWRIGHT_SEED`.
///
/// `invariants` is called after each entry, and should panic if the state is wrong, for example with
/// `assert!`. Pass `|_| {}` if there are none.
///
/// # Errors
/// Returns the first entry at which the instances differ, one of them fails, or an invariant does not
/// hold, with the likely cause.
pub fn check<S: State>(
    mut command: impl FnMut(&mut Random) -> <S as State>::Command,
    invariants: impl Fn(&S),
) -> Result<(), CheckError> {
    run_rounds(&Kind::in_memory(), &[Disturbance::Restore; 39], &mut command, &invariants)
}

/// Like [`check`], for a state machine that keeps its state in a database. It runs about 15 rounds.
///
/// `open` receives the directory for one instance's database. Both instances commit after about
/// every tenth entry, and their snapshots are compared at those points.
///
/// The second instance also makes additional commits, which must not change any result. It also
/// crashes, which means that it is dropped and opened again, and must then have the state of its
/// last commit. A snapshot must preserve the state at the time it was taken, even if it is written after
/// further entries. The check cannot verify that a commit survives a power failure.
///
/// # Errors
/// Returns the same errors as [`check`].
pub fn check_on_disk<M: DiskStateMachine>(
    open: impl Fn(&Path) -> io::Result<M>,
    mut command: impl FnMut(&mut Random) -> M::Command,
    invariants: impl Fn(&M),
) -> Result<(), CheckError> {
    let mut rounds = [Disturbance::Restore, Disturbance::Crash].repeat(4);
    rounds.extend([Disturbance::Commit; 3]);
    run_rounds(&Kind::on_disk(&open), &rounds, &mut command, &invariants)
}

/// What happens to the second instance between entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disturbance {
    None,
    /// The instance restores the first instance's next snapshot and skips the entries that it
    /// covers, like a lagging member.
    Restore,
    /// The instance loses all changes since its last commit, and applies those entries again.
    Crash,
    /// The instance makes additional commits that the first instance did not make.
    Commit,
    /// The instance delays writing each snapshot until it takes the next one.
    LateSnapshot,
    /// The instance sleeps once, halfway through the entries. This exposes code that reads the wall
    /// clock or measures the time since an earlier entry.
    Pause,
}

/// The entries of one round, each with the results that the first instance produced.
pub(super) struct Script<'a, M> {
    kind: &'a Kind<'a, M>,
    pub(super) steps: Vec<(Step, Observation)>,
    /// The snapshot after the last entry. Replays restore it to fill a database with a later state.
    last_snapshot: Bytes,
    /// The seed that places the disturbances, so that every replay has them at the same entries.
    seed: u64,
}

/// The first entry at which the results of a replay differ from the script.
#[derive(Debug, PartialEq, Eq)]
struct Difference {
    /// Position of the entry in the script.
    at: usize,
    /// The results of the second instance, or its error.
    seen: Result<Observation, Fault>,
    /// Position of the entry that directly followed the last disturbance.
    disturbed_at: Option<usize>,
}

/// Runs one round for each disturbance in `rounds`, then a round with late snapshots and a round
/// with a pause. Stops at the first difference.
fn run_rounds<M: StateMachine>(
    kind: &Kind<'_, M>,
    rounds: &[Disturbance],
    command: &mut dyn FnMut(&mut Random) -> M::Command,
    invariants: &dyn Fn(&M),
) -> Result<(), CheckError> {
    let seed = choose_seed();
    let mut random = Random::new(seed);
    for &disturbance in rounds.iter().chain(&[Disturbance::LateSnapshot, Disturbance::Pause]) {
        let mut script = Script::generate(kind, seed, &mut random, command, invariants)?;
        if let Some(difference) = script.replay(disturbance) {
            let what = script.describe(&difference, disturbance);
            // The diagnosis needs the entries only up to the difference or the last disturbance,
            // whichever is later. The disturbance can be later because a crash rewinds the instance
            // to its last commit.
            script.steps.truncate(difference.at.max(difference.disturbed_at.unwrap_or(0)) + 1);
            let cause = match &difference.seen {
                Err(Fault { cause: Cause::Codec, .. }) => Cause::Codec,
                _ => script.find_cause(disturbance),
            };
            return Err(CheckError { seed, entry: difference.at as u64 + 1, cause, what });
        }
    }
    Ok(())
}

/// Returns the seed from the environment, or else a random one.
pub(super) fn choose_seed() -> u64 {
    let seed = env::var(SEED_VARIABLE).ok().and_then(|seed| seed.parse().ok());
    seed.unwrap_or_else(rand::random)
}

impl<'a, M: StateMachine> Script<'a, M> {
    /// Records the script of one round. `seed` is that of the whole check, for its error.
    pub(super) fn generate(
        kind: &'a Kind<'a, M>,
        seed: u64,
        random: &mut Random,
        command: &mut dyn FnMut(&mut Random) -> M::Command,
        invariants: &dyn Fn(&M),
    ) -> Result<Self, CheckError> {
        let mut script = Script {
            kind,
            steps: Vec::new(),
            last_snapshot: Bytes::new(),
            seed: random.next_u64(),
        };
        let is_checking = Cell::new(false);
        let invariants = |machine: &M| {
            is_checking.set(true);
            invariants(machine);
            is_checking.set(false);
        };
        let Err(error) = guarded(|| script.record(random, command, &invariants)) else {
            return Ok(script);
        };
        let (cause, what) = match is_checking.get() {
            true => (Cause::Invariant, "the check of the invariants failed"),
            false => (error.cause, "the state machine failed"),
        };
        let step = script.steps.last().map(|(step, _)| step);
        let what = format!("{what}: {error}{}", step.map_or_else(String::new, describe));
        Err(CheckError { seed, entry: step.map_or(1, |step| step.index), cause, what })
    }

    /// Applies random entries to the first instance, and records them. After an error, the last
    /// recorded step is the one that failed.
    fn record(
        &mut self,
        random: &mut Random,
        command: &mut dyn FnMut(&mut Random) -> M::Command,
        invariants: &dyn Fn(&M),
    ) -> io::Result<()> {
        let mut first = Subject::new(self.kind)?;
        let mut entries = Entries::new(ENTRIES, None, random);
        let mut command = |random: &mut Random| M::Codec::encode(&command(random));
        while let Some(step) = entries.next(&first, random, &mut command)? {
            // Store the step before it is applied, so that the caller can describe it after an
            // error or a panic.
            let (step, seen) = self.steps.push_mut((step, Observation::default()));
            *seen = first.apply(step)?;
            invariants(&first.machine);
            if step.is_saved {
                step.snapshot = written_bytes(&*first.machine.snapshot()?)?;
                self.last_snapshot = step.snapshot.clone();
            }
        }
        Ok(())
    }

    /// Applies the entries to a new instance. Returns the first difference from the script, if
    /// there is one.
    fn replay(&self, disturbance: Disturbance) -> Option<Difference> {
        let mut at = 0;
        let mut disturbed_at = None;
        let follow = || match disturbance {
            Disturbance::LateSnapshot => {
                self.follow_with_late_snapshots(&mut at, &mut disturbed_at)
            }
            _ => self.follow(disturbance, &mut at, &mut disturbed_at),
        };
        let seen = match guarded(follow) {
            Ok(None) => return None,
            Ok(Some(observation)) => Ok(observation),
            Err(fault) => Err(fault),
        };
        Some(Difference { at, seen, disturbed_at })
    }

    /// Applies the entries under a disturbance, and returns the first results that differ from the
    /// script.
    ///
    /// The caller owns `at` and `disturbed_at`, so that it can still read them after a panic.
    fn follow(
        &self,
        disturbance: Disturbance,
        at: &mut usize,
        disturbed_at: &mut Option<usize>,
    ) -> io::Result<Option<Observation>> {
        let mut second = Subject::new(self.kind)?;
        let mut random = Random::new(self.seed);
        let is_saved = |at: &usize| self.steps[*at].0.is_saved;
        while *at < self.steps.len() {
            let is_due = match disturbance {
                Disturbance::None => false,
                Disturbance::Commit => random.below(3) == 0,
                Disturbance::Pause => *at == ENTRIES as usize / 2,
                // A crash moves `at` back. To guarantee progress, the next disturbance waits until
                // the replay has passed the previous one.
                _ => random.below(INTERVAL) == 0 && disturbed_at.is_none_or(|last| last < *at),
            };
            if is_due {
                *disturbed_at = Some(*at);
            }

            // Set if a restore or a crash moved the instance to the state after this entry, without
            // applying the entry.
            let mut jump = None;
            let current = if is_due { disturbance } else { Disturbance::None };
            match current {
                Disturbance::None | Disturbance::LateSnapshot => {}
                Disturbance::Commit => second.commit(*at as u64)?,
                Disturbance::Pause => thread::sleep(PAUSE),
                Disturbance::Restore => {
                    jump = (*at..self.steps.len()).find(is_saved);
                    if let Some(to) = jump {
                        *at = to;
                        let (step, _) = &self.steps[to];
                        if self.kind.disk.is_some() {
                            // `restore` must delete keys that are not in the snapshot. Commit a
                            // later state first, so that the database contains such keys even if no
                            // command ever deletes a key.
                            second.restore(&self.last_snapshot)?;
                            second.observe(step)?;
                        }
                        second.restore(&step.snapshot)?;
                    }
                }
                Disturbance::Crash => {
                    // A crash must also undo a restore that was not committed.
                    if random.below(2) == 0 {
                        second.restore(&self.last_snapshot)?;
                    }
                    jump = (0..*at).rfind(is_saved);
                    *at = jump.unwrap_or(0);
                    second = second.reopen(jump.map_or(0, |to| self.steps[to].0.index))?;
                }
            }

            let (step, expected) = &self.steps[*at];
            let seen = match jump {
                // The instance did not apply this entry, so there is no response to compare.
                Some(_) => {
                    Observation { response: expected.response.clone(), ..second.observe(step)? }
                }
                None => second.apply(step)?,
            };
            if seen != *expected {
                return Ok(Some(seen));
            }
            *at += 1;
        }
        Ok(None)
    }

    /// Like [`Self::follow`], but writes each snapshot only when the next one is due. This imitates
    /// a real member, which keeps applying entries while another thread writes its snapshot.
    fn follow_with_late_snapshots(
        &self,
        at: &mut usize,
        disturbed_at: &mut Option<usize>,
    ) -> io::Result<Option<Observation>> {
        let mut second = Subject::new(self.kind)?;
        let mut receiver = Subject::new(self.kind)?;
        let mut pending_snapshot: Option<(usize, Box<dyn Snapshot>)> = None;
        for (position, (step, _)) in self.steps.iter().enumerate() {
            *at = position;
            second.apply(step)?;
            if let Some((taken_at, snapshot)) = pending_snapshot.take_if(|_| step.is_saved) {
                *at = taken_at;
                *disturbed_at = Some(position + 1);
                let (taken, expected) = &self.steps[taken_at];
                // Equal states may serialize to different bytes, so restore the snapshot to find
                // out what it contains.
                receiver.restore(&written_bytes(&*snapshot)?)?;
                let both = [hashed_bytes(&*snapshot)?, receiver.observe(taken)?.hashed];
                if let Some(hashed) = both.into_iter().find(|hashed| *hashed != expected.hashed) {
                    return Ok(Some(Observation { hashed, ..expected.clone() }));
                }
            }
            if step.is_saved {
                pending_snapshot = Some((position, second.machine.snapshot()?));
            }
        }
        Ok(None)
    }

    /// Returns the likely cause of a difference in a replay with this disturbance.
    fn find_cause(&self, disturbance: Disturbance) -> Cause {
        let mut replays: Vec<_> = (0..REPLAYS).map(|_| self.replay(Disturbance::None)).collect();
        if replays.iter().all(Option::is_none) {
            // All undisturbed replays match the script. If the disturbance produces a difference
            // again, it is the cause.
            if self.replay(disturbance).is_none() {
                return Cause::Chance;
            }
            return match disturbance {
                Disturbance::Restore => Cause::Restore,
                Disturbance::Crash => Cause::Reopen,
                Disturbance::Commit => Cause::Commit,
                Disturbance::LateSnapshot => Cause::NotFrozen,
                Disturbance::Pause => Cause::Clock,
                Disturbance::None => Cause::Chance,
            };
        }

        let is_reordered = |Difference { at, seen, .. }: &Difference| {
            seen.as_ref().is_ok_and(|seen| seen.sorted() == self.steps[*at].1.sorted())
        };
        if replays.iter().flatten().all(is_reordered) {
            return Cause::Order;
        }
        // Distinguish a clock from random numbers. With a coarse clock, consecutive replays mostly
        // agree, the result changes after a pause, and an earlier result never reappears.
        thread::sleep(PAUSE);
        replays.push(self.replay(Disturbance::None));
        let has_changed = replays[REPLAYS] != replays[REPLAYS - 1];
        replays.dedup();
        let reappears = (1..replays.len()).any(|at| replays[..at].contains(&replays[at]));
        if has_changed && !reappears && replays.len() <= REPLAYS / 2 {
            Cause::Clock
        } else {
            Cause::Chance
        }
    }

    /// Returns a line that names the earliest entry that could have caused the snapshots to differ
    /// at `at`. That is the first entry after the previous snapshot comparison.
    ///
    /// Returns an empty string if the entry at `at` is the only candidate.
    fn describe_earliest_cause(&self, at: usize) -> String {
        match self.steps[..at].iter().rev().take_while(|(step, _)| !step.is_saved).count() {
            0 => String::new(),
            count => format!("\n  the cause may be any entry from {} on", at + 1 - count),
        }
    }

    /// Builds the error message, which shows the differing values, the entry and the last
    /// disturbance.
    fn describe(&self, difference: &Difference, disturbance: Disturbance) -> String {
        let (step, first) = &self.steps[difference.at];
        let what = match &difference.seen {
            Err(error) => format!("only the second of two state machines failed: {error}"),
            Ok(second) if first.response != second.response => {
                compare("responses", TWO_INSTANCES, &first.response, &second.response)
            }
            Ok(second) if first.next_wake != second.next_wake => {
                let [first, second] = [first, second].map(|seen| format!("{:?}", seen.next_wake));
                compare("results of next_wake", TWO_INSTANCES, first.as_bytes(), second.as_bytes())
            }
            Ok(second) => {
                compare("snapshots", TWO_INSTANCES, &first.hashed, &second.hashed)
                    + &self.describe_earliest_cause(difference.at)
            }
        };
        let event = match disturbance {
            Disturbance::Restore => "was restored from a snapshot",
            Disturbance::Commit => "made an extra commit",
            Disturbance::LateSnapshot => "delayed writing that snapshot until",
            Disturbance::Crash => "crashed and reverted to its last commit",
            Disturbance::Pause | Disturbance::None => "waited for a second",
        };
        let last_disturbance = match difference.disturbed_at {
            Some(at) => format!("\n  the second state machine {event} after entry {at}"),
            None => String::new(),
        };
        format!("{what}{}{last_disturbance}", describe(step))
    }
}

/// Returns the lines that show an entry's command and time.
pub(super) fn describe(step: &Step) -> String {
    let command = match &step.command {
        Some(command) => show(command, 0),
        None => "none (the entry only triggers a wake)".to_owned(),
    };
    format!("\n  command: {command}\n  cluster time: {} ms", step.time_ms)
}

/// The labels for [`compare`].
const TWO_INSTANCES: [&str; 3] = ["two state machines", "first: ", "second:"];

/// Returns lines that show two values near their first difference.
pub(super) fn compare(
    what: &str,
    [whose, one, other]: [&str; 3],
    first: &[u8],
    second: &[u8],
) -> String {
    let equal = first.iter().zip(second).take_while(|(first, second)| first == second).count();
    let [first, second] = [first, second].map(|bytes| show(bytes, equal.saturating_sub(40)));
    format!("the {what} of {whose} differ\n  {one} {first}\n  {other} {second}")
}

/// Returns up to 160 bytes, starting at `from`, as escaped text. An ellipsis marks each truncated
/// end.
fn show(bytes: &[u8], from: usize) -> String {
    let to = bytes.len().min(from + 160);
    // Most commands are JSON, which is hard to read with escaped quotes.
    let text = bytes[from..to].escape_ascii().to_string().replace("\\\"", "\"");
    let dots = |is_cut| if is_cut { "..." } else { "" };
    format!("{}{text}{}", dots(from > 0), dots(to < bytes.len()))
}
