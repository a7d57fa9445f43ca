//! Checks that two releases of a state machine can be members of one cluster.
//!
//! During a rolling upgrade, both releases apply the same entries under the old commands version, send
//! each other snapshots and commands, and may be rolled back. The old release records a script, as in
//! `check.rs`, and the new release follows it.
//!
//! The two states have different types, so they are compared through their snapshots. For example, the
//! new release has a further field `frozen`. It restores the old release's snapshot, in which `frozen`
//! gets its default. The result must equal its own state, so old commands must leave `frozen` alone.
//!
//! The upgrade is then finished. Two instances of the new release apply further entries under the new
//! version: the one that has followed the script, and one that has restored the old release's last
//! snapshot. This runs the new code on data that the old code has left, which `check` never does.

use std::io;
use std::path::Path;

use bytes::Bytes;
use raftwright_core::Random;

use super::check::{Script, choose_seed, compare, describe};
use super::entries::Entries;
use super::error::{Cause, CheckError};
use super::replay::{Fault, Kind, Observation, Step, Subject, guarded, written_bytes};
use crate::{Codec, CodecError, DiskStateMachine, State, StateMachine};

/// The labels for [`compare`].
const RELEASES: [&str; 3] = ["the two releases", "old:", "new:"];
const AFTER_UPGRADE: [&str; 3] =
    ["two upgraded members", "from all entries:     ", "from the old snapshot:"];

/// Number of entries in a round after the upgrade is finished.
const ENTRIES_AFTER: u64 = 50;

/// Checks that the release `New` can replace the release `Old` one member at a time, and be rolled back
/// before the upgrade is finished. Keep a copy of the old release's state in your tests for this.
///
/// Both apply the same random commands under [`Old::VERSION`](State::VERSION), in 40 rounds of 100
/// entries. After each entry:
///
/// - their responses must have the same bytes, and their states and timers must be equal;
/// - each must restore the other's snapshot to the same state;
/// - the old release must understand the command as the new release encodes it.
///
/// A variant that was renamed with `#[serde(alias)]` therefore fails the check, because the new release
/// writes a name that the old release cannot read. Use `#[serde(rename)]` to keep the old name.
///
/// Each round then finishes the upgrade, and continues with 50 entries under
/// [`New::VERSION`](State::VERSION). The new release applies them to its own state, and to the state
/// from the old release's last snapshot. It must not fail, and the results must be equal.
///
/// `command` generates a random command of the old release, as for [`check`](super::check). It must
/// reach the cases that the new release changes, such as amounts on both sides of a new limit. Commands
/// that only the new release has are never sent, so test those with [`check`](super::check).
///
/// # Errors
/// Returns the first entry at which the releases differ or one of them fails, with the likely cause.
///
/// # Panics
/// Panics if the releases have different names, if `New` has a lower version, or if its
/// [`OLDEST_VERSION`](State::OLDEST_VERSION) excludes `Old`.
pub fn check_upgrade<Old: State, New: State>(
    mut command: impl FnMut(&mut Random) -> <Old as State>::Command,
) -> Result<(), CheckError> {
    run_rounds::<Old, New>(&Kind::in_memory(), &Kind::in_memory(), 40, &mut command)
}

/// Like [`check_upgrade`], for a state in a database. `open_old` and `open_new` receive the directory for
/// one instance's database. The check runs 8 rounds, and compares the states at about every tenth entry.
///
/// It does not open a database that the other release has written, so test schema migrations separately.
///
/// # Errors
/// Returns the same errors as [`check_upgrade`].
///
/// # Panics
/// Panics in the same cases as [`check_upgrade`].
pub fn check_upgrade_on_disk<Old: DiskStateMachine, New: DiskStateMachine>(
    open_old: impl Fn(&Path) -> io::Result<Old>,
    open_new: impl Fn(&Path) -> io::Result<New>,
    mut command: impl FnMut(&mut Random) -> Old::Command,
) -> Result<(), CheckError> {
    run_rounds(&Kind::on_disk(&open_old), &Kind::on_disk(&open_new), 8, &mut command)
}

/// A difference between the releases, and its description.
type Difference = (Cause, String);

fn run_rounds<Old: StateMachine, New: StateMachine>(
    old: &Kind<'_, Old>,
    new: &Kind<'_, New>,
    rounds: usize,
    command: &mut dyn FnMut(&mut Random) -> Old::Command,
) -> Result<(), CheckError> {
    assert_eq!(Old::NAME, New::NAME, "all releases must have the same NAME");
    assert!(Old::VERSION <= New::VERSION, "the new release must not have a lower VERSION");
    assert!(
        New::OLDEST_VERSION <= Old::VERSION,
        "the new release must apply the old one's entries"
    );
    let seed = choose_seed();
    let mut random = Random::new(seed);
    for _ in 0..rounds {
        let script = Script::generate(old, seed, &mut random, command, &|_| {})?;
        // The entry that is being applied. It is kept here, so that it can be read after a panic.
        let mut current = script.steps[0].0.clone();
        let round = || {
            let mut upgraded = Subject::new(new)?;
            for (step, expected) in &script.steps {
                current = step.clone();
                if let Some(difference) = compare_step(old, &mut upgraded, step, expected)? {
                    return Ok(Some(difference));
                }
            }
            let mut command = |random: &mut Random| Old::Codec::encode(&command(random));
            finish_upgrade(upgraded, &mut current, &mut random, &mut command)
        };
        let (cause, what) = match guarded(round) {
            Ok(None) => continue,
            Ok(Some(difference)) => difference,
            Err(fault) => describe_fault(&fault, current.version > Old::VERSION),
        };
        let what = format!("{what}{}\n  commands version: {}", describe(&current), current.version);
        return Err(CheckError { seed, entry: current.index, cause, what });
    }
    Ok(())
}

fn describe_fault(fault: &Fault, is_finished: bool) -> Difference {
    match fault.cause {
        cause if is_finished => {
            (cause, format!("the new release failed after the upgrade was finished: {fault}"))
        }
        Cause::Codec => (Cause::ChangedEncoding, fault.to_string()),
        cause => (cause, format!("the new release failed: {fault}")),
    }
}

/// Lets the new release apply `step`, and compares it with the old release's results in `expected`.
fn compare_step<Old: StateMachine, New: StateMachine>(
    old: &Kind<'_, Old>,
    upgraded: &mut Subject<'_, New>,
    step: &Step,
    expected: &Observation,
) -> io::Result<Option<Difference>> {
    let mut pairs: Vec<Pair> = Vec::new();
    if let Some(bytes) = &step.command {
        let command: New::Command = New::Codec::decode(bytes)?;
        if New::needed_version(&command) > Old::VERSION {
            let what = "the new release demands a newer version for a command of the old release";
            return Ok(Some((Cause::ChangedEffect, what.into())));
        }
        // The bytes themselves matter, because a retry with an idempotency key must have the same.
        let encoded = New::Codec::encode(&command)?;
        if encoded != *bytes {
            return Ok(Some((
                Cause::ChangedEncoding,
                compare("commands", RELEASES, bytes, &encoded),
            )));
        }
    }

    let seen = upgraded.apply(step)?;
    if step.is_saved {
        let forward = restored(upgraded.kind, &step.snapshot)?.observe(step)?.hashed;
        pairs.push((Cause::ChangedEffect, "states", forward, seen.hashed.clone()));
        let back = match restored(old, &written_bytes(&*upgraded.machine.snapshot()?)?) {
            Ok(mut rolled_back) => rolled_back.observe(step)?.hashed,
            Err(error) => {
                let what = format!("the old release cannot read the new one's snapshot: {error}");
                let unreadable = (Cause::ChangedEncoding, what);
                return Ok(first_difference(pairs, RELEASES).or(Some(unreadable)));
            }
        };
        pairs.push((Cause::ChangedEncoding, "snapshots", expected.hashed.clone(), back));
        // Members with the same version compare their states by these bytes.
        if Old::VERSION == New::VERSION {
            pairs.push((Cause::ChangedEncoding, "snapshots", expected.hashed.clone(), seen.hashed));
        }
    }
    pairs.push(wakes(Cause::ChangedEffect, expected.next_wake, seen.next_wake));
    if expected.response != seen.response {
        let cause = match is_renamed::<Old, New>(&expected.response, &seen.response) {
            true => Cause::ChangedEncoding,
            false => Cause::ChangedResponse,
        };
        pairs.push((cause, "responses", expected.response.clone(), seen.response));
    }
    Ok(first_difference(pairs, RELEASES))
}

/// Returns whether two responses are the same to the new release, while the old release cannot read
/// the new one's.
fn is_renamed<Old: StateMachine, New: StateMachine>(old: &Bytes, new: &Bytes) -> bool {
    let same = New::Codec::decode(old).and_then(|it: New::Response| New::Codec::encode(&it));
    same.is_ok_and(|same| same == *new)
        && <Old::Codec as Codec<Old::Response>>::decode(new).is_err()
}

/// Continues under the new version after `current`, the old release's last entry. Compares `upgraded`
/// with an instance that starts from the old release's snapshot.
fn finish_upgrade<New: StateMachine>(
    mut upgraded: Subject<'_, New>,
    current: &mut Step,
    random: &mut Random,
    command: &mut dyn FnMut(&mut Random) -> Result<Bytes, CodecError>,
) -> io::Result<Option<Difference>> {
    let mut joined = restored(upgraded.kind, &current.snapshot)?;
    joined.commit(current.index)?;
    let mut entries = Entries::new(ENTRIES_AFTER, Some(current), random);
    while let Some(step) = entries.next(&upgraded, random, command)? {
        *current = step;
        let (one, other) = (upgraded.apply(current)?, joined.apply(current)?);
        let pairs = vec![
            (Cause::AfterUpgrade, "responses", one.response, other.response),
            (Cause::AfterUpgrade, "states", one.hashed, other.hashed),
            wakes(Cause::AfterUpgrade, one.next_wake, other.next_wake),
        ];
        if let Some(difference) = first_difference(pairs, AFTER_UPGRADE) {
            return Ok(Some(difference));
        }
    }
    Ok(None)
}

/// Two values that must be equal, after the cause and the name to report if they are not.
type Pair = (Cause, &'static str, Bytes, Bytes);

fn wakes(cause: Cause, one: Option<u64>, other: Option<u64>) -> Pair {
    (cause, "results of next_wake", format!("{one:?}").into(), format!("{other:?}").into())
}

fn first_difference(pairs: Vec<Pair>, labels: [&str; 3]) -> Option<Difference> {
    let (cause, what, one, other) = pairs.into_iter().find(|(_, _, one, other)| one != other)?;
    Some((cause, compare(what, labels, &one, &other)))
}

/// Restores a snapshot into a new instance.
fn restored<'a, M: StateMachine>(
    kind: &'a Kind<'a, M>,
    snapshot: &[u8],
) -> io::Result<Subject<'a, M>> {
    let mut receiver = Subject::new(kind)?;
    receiver.restore(snapshot)?;
    Ok(receiver)
}
