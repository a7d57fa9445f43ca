//! The check that a state machine is deterministic.
//!
//! In each round, a first machine applies random entries, and a [`Script`] records them with their results. A second
//! machine replays the script with one kind of [`Disturbance`]. If its results differ, replays without the disturbance
//! show whether the disturbance was the cause.

use std::path::Path;
use std::time::Duration;
use std::{env, io, thread};

use bytes::Bytes;
use raftwright_core::Random;

use super::error::{Cause, CheckError, SEED_VARIABLE};
use super::replay::{
    Disk, Fault, Kind, Observation, Step, Subject, guarded, hashed_bytes, written_bytes,
};
use crate::{Codec, DiskStateMachine, Snapshot, StateMachine};

/// Number of entries in a round.
const ENTRIES: u64 = 100;

/// Average number of entries between two disturbances, between two commits, and between two wakes without a command.
const INTERVAL: u64 = 10;

/// Number of undisturbed replays that look for the cause of a difference. A `HashMap` with two keys repeats its order
/// in about half of them, so a few would not be enough.
const REPLAYS: usize = 32;

/// A pause after which a clock that counts seconds has changed.
const PAUSE: Duration = Duration::from_millis(1050);

/// Latest wake to which a round jumps, in milliseconds of cluster time: about 35 years. A jump to a wake near
/// `u64::MAX` would overflow the times of the next entries.
const WAKE_MAX: u64 = 1 << 40;

/// Checks that a state machine is deterministic, so that all members reach the same state.
///
/// Two machines from `create` apply the same random commands and times, 100 in each of about 40 rounds. One of them is
/// also restored from snapshots, asked to reclaim memory, and once paused for a second. After each entry, their
/// responses, their [`next_wake`](StateMachine::next_wake) and the [hashes](Snapshot::hash) of their snapshots must be
/// equal. A snapshot must keep the state at which it was taken, even if it is written after further entries.
///
/// `command` makes a command from random numbers. Let it choose among few keys, so that commands use keys that
/// earlier ones have changed. The seed is random, unless the environment variable `RAFTWRIGHT_SEED` sets it.
///
/// # Errors
/// The first entry at which the machines differ or one fails, with the likely cause.
pub fn check<M: StateMachine>(
    create: impl Fn() -> M,
    mut command: impl FnMut(&mut Random) -> M::Command,
) -> Result<(), CheckError> {
    let kind = Kind { open: &|_| Ok(create()), disk: None };
    let rounds = [Disturbance::Restore, Disturbance::Restore, Disturbance::Reclaim].repeat(13);
    run_rounds(&kind, &rounds, &mut command)
}

/// Like [`check`], for a state on disk, in about 15 rounds. `open` gets a directory for the database of one machine.
///
/// The machines commit after about every tenth entry, and their snapshots are compared then. One of them also commits
/// in between, which must change no result. That machine also crashes: it is dropped and opened again, and must then
/// have the state of its last commit. The check cannot show that a commit survives a loss of power.
///
/// # Errors
/// The same as for [`check`].
pub fn check_on_disk<M: DiskStateMachine>(
    open: impl Fn(&Path) -> io::Result<M>,
    mut command: impl FnMut(&mut Random) -> M::Command,
) -> Result<(), CheckError> {
    let kind =
        Kind { open: &open, disk: Some(Disk { commit: M::commit, committed: M::committed }) };
    let mut rounds = [Disturbance::Restore, Disturbance::Crash].repeat(4);
    rounds.extend([Disturbance::Commit; 3]);
    rounds.push(Disturbance::Reclaim);
    run_rounds(&kind, &rounds, &mut command)
}

/// What happens to the second machine between its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disturbance {
    None,
    /// It restores the next snapshot of the first machine and skips the entries up to it, like a member that lags.
    Restore,
    Reclaim,
    /// It loses the changes since its last commit, and applies those entries again.
    Crash,
    /// It also commits after entries at which the first machine does not.
    Commit,
    /// It writes each snapshot only when it takes the next one.
    LateSnapshot,
    /// It sleeps once, halfway through the entries. That changes both the readings of a real clock and the time that
    /// has elapsed since an earlier entry.
    Pause,
}

/// The entries of a round, each with its results on the first machine.
struct Script<'a, M> {
    kind: &'a Kind<'a, M>,
    steps: Vec<(Step, Observation)>,
    /// The snapshot after the last entry. Replays restore it to put a later state into a database.
    last_snapshot: Bytes,
    /// Seed for the positions of disturbances, so that each replay has them at the same entries.
    seed: u64,
}

/// The first entry at which the results of a replay differ from the script.
#[derive(Debug, PartialEq, Eq)]
struct Difference {
    /// Position of the entry in the script.
    at: usize,
    /// The results on the second machine, or its error.
    seen: Result<Observation, Fault>,
    /// Position of the entry before which the last disturbance came.
    disturbed_at: Option<usize>,
}

/// Runs a round for each of `rounds`, then one with late snapshots and one with a pause. Stops at the first difference.
fn run_rounds<M: StateMachine>(
    kind: &Kind<'_, M>,
    rounds: &[Disturbance],
    command: &mut dyn FnMut(&mut Random) -> M::Command,
) -> Result<(), CheckError> {
    let seed = env::var(SEED_VARIABLE).ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(rand::random);
    let mut random = Random::new(seed);
    for &disturbance in rounds.iter().chain(&[Disturbance::LateSnapshot, Disturbance::Pause]) {
        let mut script = Script {
            kind,
            steps: Vec::new(),
            last_snapshot: Bytes::new(),
            seed: random.next_u64(),
        };
        if let Err(error) = guarded(|| script.record(&mut random, command)) {
            let step = script.steps.last().map(|(step, _)| step);
            let entry = step.map_or(1, |step| step.index);
            let what = format!(
                "the state machine failed: {error}{}",
                step.map_or_else(String::new, describe)
            );
            return Err(CheckError { seed, entry, cause: error.cause, what });
        }
        if let Some(difference) = script.replay(disturbance) {
            let what = script.describe(&difference, disturbance);
            // The search for the cause needs only the entries up to the difference and the last disturbance. The
            // disturbance can be the later one, because a crash takes the machine back to its last commit.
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

impl<M: StateMachine> Script<'_, M> {
    /// Lets the first machine apply random entries. After an error, the last step is the one that failed.
    fn record(
        &mut self,
        random: &mut Random,
        command: &mut dyn FnMut(&mut Random) -> M::Command,
    ) -> io::Result<()> {
        let mut first = Subject::new(self.kind)?;
        let mut time_ms = 0;
        // Less than 2^`bits_max` ms pass between two entries. So in some rounds no time passes, and in others hours do.
        let bits_max = random.below(25);
        for index in 1..=ENTRIES {
            let bits = random.below(bits_max + 1);
            time_ms += random.below(1 << bits);
            let is_wake = random.below(INTERVAL) == 0;
            let wake = first.machine.next_wake().filter(|wake| is_wake && *wake <= WAKE_MAX);
            time_ms = time_ms.max(wake.unwrap_or(0));

            let command = match wake {
                Some(_) => None,
                None => Some(command(random).encode()?),
            };
            // A state in memory is compared after each entry. A database is compared only after a commit, and most
            // entries have none, so that a crash has changes to lose.
            let is_saved =
                self.kind.disk.is_none() || random.below(INTERVAL) == 0 || index == ENTRIES;
            // Store the step before it is applied, so that the caller can describe it after an error or a panic.
            let (step, seen) = self.steps.push_mut((
                Step { index, time_ms, command, is_saved, snapshot: Bytes::new() },
                Observation::default(),
            ));
            *seen = first.apply(step)?;
            if is_saved {
                step.snapshot = written_bytes(&*first.machine.snapshot()?)?;
                self.last_snapshot = step.snapshot.clone();
            }
        }
        Ok(())
    }

    /// Applies the entries to a new machine. Returns the first difference from the script, if there is one.
    fn replay(&self, disturbance: Disturbance) -> Option<Difference> {
        let mut at = 0;
        let mut disturbed_at = None;
        let follow = || match disturbance {
            Disturbance::LateSnapshot => {
                self.follow_with_late_snapshots(&mut at, &mut disturbed_at)
            }
            _ => self.follow(disturbance, &mut at, &mut disturbed_at),
        };
        let seen = guarded(follow).transpose()?;
        Some(Difference { at, seen, disturbed_at })
    }

    /// Applies the entries with a disturbance, and returns the first results that differ from the script. `at` and
    /// `disturbed_at` belong to the caller, so that it still has them after a panic.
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
                // A crash moves `at` back. The next one waits until the replay has passed it, which ensures progress.
                _ => random.below(INTERVAL) == 0 && disturbed_at.is_none_or(|last| last < *at),
            };
            if is_due {
                *disturbed_at = Some(*at);
            }

            // Position of the entry whose state the machine has got without applying it.
            let mut jump = None;
            match if is_due { disturbance } else { Disturbance::None } {
                Disturbance::None | Disturbance::LateSnapshot => {}
                Disturbance::Commit => second.commit(*at as u64)?,
                Disturbance::Pause => thread::sleep(PAUSE),
                Disturbance::Reclaim => _ = M::EXTENSIONS.reclaim(&mut second.machine),
                Disturbance::Restore => {
                    jump = (*at..self.steps.len()).find(is_saved);
                    if let Some(to) = jump {
                        *at = to;
                        let (step, _) = &self.steps[to];
                        if self.kind.disk.is_some() {
                            // `restore` must remove the keys that the snapshot lacks. Commit a later state first, so that
                            // the database has such keys even if no command deletes one.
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
                // The machine has not applied this entry, so it has no response to compare.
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

    /// Like [`Self::follow`], but writes each snapshot only when the next one is due. A member also applies further
    /// entries while another thread writes its snapshot.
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
                // The written bytes may differ between machines, so only a restore shows what they contain.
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
            // Undisturbed replays agree, so the disturbance is the cause if it produces a difference again.
            return match self.replay(disturbance).map(|_| disturbance) {
                Some(Disturbance::Restore) => Cause::Restore,
                Some(Disturbance::Reclaim) => Cause::Reclaim,
                Some(Disturbance::Crash) => Cause::Reopen,
                Some(Disturbance::Commit) => Cause::Commit,
                Some(Disturbance::LateSnapshot) => Cause::NotFrozen,
                Some(Disturbance::Pause) => Cause::Clock,
                Some(Disturbance::None) | None => Cause::Chance,
            };
        }

        let is_reordered = |Difference { at, seen, .. }: &Difference| {
            seen.as_ref().is_ok_and(|seen| seen.sorted() == self.steps[*at].1.sorted())
        };
        if replays.iter().flatten().all(is_reordered) {
            return Cause::Order;
        }
        // Tell a clock from random numbers. With a coarse clock, consecutive replays mostly agree, the result changes
        // after a pause, and no earlier result returns.
        thread::sleep(PAUSE);
        replays.push(self.replay(Disturbance::None));
        let has_changed = replays[REPLAYS] != replays[REPLAYS - 1];
        replays.dedup();
        let comes_back = (1..replays.len()).any(|at| replays[..at].contains(&replays[at]));
        match has_changed && !comes_back && replays.len() <= REPLAYS / 2 {
            true => Cause::Clock,
            false => Cause::Chance,
        }
    }

    /// Returns a line that names the first entry that may have caused a difference of the snapshots at `at`: the one
    /// after their last comparison. It is empty if that is the entry at `at` itself.
    fn describe_earliest_cause(&self, at: usize) -> String {
        match self.steps[..at].iter().rev().take_while(|(step, _)| !step.is_saved).count() {
            0 => String::new(),
            count => format!("\n  the cause may be any entry from {} on", at + 1 - count),
        }
    }

    /// Returns the text of the error: the values that differ, the entry, and the last disturbance.
    fn describe(&self, difference: &Difference, disturbance: Disturbance) -> String {
        let (step, first) = &self.steps[difference.at];
        let what = match &difference.seen {
            Err(error) => format!("only the second of two state machines failed: {error}"),
            Ok(second) if first.response != second.response => {
                compare("responses", &first.response, &second.response)
            }
            Ok(second) if first.next_wake != second.next_wake => {
                let [first, second] = [first, second].map(|seen| format!("{:?}", seen.next_wake));
                compare("results of next_wake", first.as_bytes(), second.as_bytes())
            }
            Ok(second) => {
                compare("snapshots", &first.hashed, &second.hashed)
                    + &self.describe_earliest_cause(difference.at)
            }
        };
        let event = match disturbance {
            Disturbance::Restore => "was restored from a snapshot",
            Disturbance::Reclaim => "reclaimed memory",
            Disturbance::Commit => "made an extra commit",
            Disturbance::LateSnapshot => "wrote that snapshot only",
            Disturbance::Crash => "crashed, and went back to its last commit,",
            Disturbance::Pause | Disturbance::None => "waited for a second",
        };
        let last =
            difference.disturbed_at.map(|at| format!("\n  the second {event} after entry {at}"));
        format!("{what}{}{}", describe(step), last.unwrap_or_default())
    }
}

/// Returns a line with the command and the time of an entry.
fn describe(step: &Step) -> String {
    let command =
        step.command.as_ref().map_or_else(|| "none, only a wake".into(), |it| show(it, 0));
    format!("\n  command: {command}\n  cluster time: {} ms", step.time_ms)
}

/// Returns lines that show two values near their first difference.
fn compare(what: &str, first: &[u8], second: &[u8]) -> String {
    let equal = first.iter().zip(second).take_while(|(first, second)| first == second).count();
    let [first, second] = [first, second].map(|bytes| show(bytes, equal.saturating_sub(40)));
    format!("the {what} of two state machines differ\n  first:  {first}\n  second: {second}")
}

/// Returns at most 160 bytes, starting at `from`, as escaped text. Dots mark the ends that are cut off.
fn show(bytes: &[u8], from: usize) -> String {
    let to = bytes.len().min(from + 160);
    // Most commands are JSON, which is hard to read with escaped quotes.
    let text = bytes[from..to].escape_ascii().to_string().replace("\\\"", "\"");
    let dots = |is_cut| if is_cut { "..." } else { "" };
    format!("{}{text}{}", dots(from > 0), dots(to < bytes.len()))
}
