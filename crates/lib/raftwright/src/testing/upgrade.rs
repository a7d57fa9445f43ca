//! Checks that two releases of a state machine can be members of one cluster.
//!
//! During a rolling upgrade, both releases apply the same entries under the old commands version, send
//! each other snapshots and commands, and may be rolled back. The old release records a script, as in
//! `check.rs`, and the new release follows it.
//!
//! The two states have different types, so they are compared through their snapshots. For example, the
//! new release has a further field `frozen`. It restores the old release's snapshot, in which `frozen`
//! gets its default. The result must equal its own state, so old commands must leave `frozen` alone.

use std::io;
use std::path::Path;

use bytes::Bytes;
use raftwright_core::Random;

use super::check::{Script, choose_seed, compare, describe};
use super::error::{Cause, CheckError};
use super::replay::{Kind, Observation, Step, Subject, guarded, written_bytes};
use crate::{Codec, DiskStateMachine, State, StateMachine};

/// The labels for [`compare`].
const RELEASES: [&str; 3] = ["the two releases", "old:", "new:"];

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
/// `command` generates a random command of the old release, as for [`check`](super::check). It must
/// reach the cases that the new release changes, such as amounts on both sides of a new limit.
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
        let mut at = 0;
        let follow = || {
            let mut upgraded = Subject::new(new)?;
            for (position, (step, expected)) in script.steps.iter().enumerate() {
                at = position;
                if let Err(difference) = compare_step(old, new, &mut upgraded, step, expected)? {
                    return Ok(Some(difference));
                }
            }
            Ok(None)
        };
        let (cause, what) = match guarded(follow) {
            Ok(None) => continue,
            Ok(Some(difference)) => difference,
            Err(fault) if fault.cause == Cause::Codec => {
                (Cause::ChangedEncoding, fault.to_string())
            }
            Err(fault) => (fault.cause, format!("the new release failed: {fault}")),
        };
        let (step, _) = &script.steps[at];
        return Err(CheckError { seed, entry: step.index, cause, what: what + &describe(step) });
    }
    Ok(())
}

/// Lets the new release apply `step`, and compares it with the old release's results in `expected`.
fn compare_step<Old: StateMachine, New: StateMachine>(
    old: &Kind<'_, Old>,
    new: &Kind<'_, New>,
    upgraded: &mut Subject<'_, New>,
    step: &Step,
    expected: &Observation,
) -> io::Result<Result<(), Difference>> {
    let mut pairs: Vec<(Cause, &str, Bytes, Bytes)> = Vec::new();
    if let Some(bytes) = &step.command {
        let command: New::Command = New::Codec::decode(bytes)?;
        if New::needed_version(&command) > Old::VERSION {
            let what = "the new release demands a newer version for a command of the old release";
            return Ok(Err((Cause::ChangedEffect, what.into())));
        }
        // The bytes themselves matter, because a retry with an idempotency key must have the same.
        pairs.push((
            Cause::ChangedEncoding,
            "commands",
            bytes.clone(),
            New::Codec::encode(&command)?,
        ));
    }

    let seen = upgraded.apply(step)?;
    if step.is_saved {
        let forward = restored_hash(new, &step.snapshot, step)?;
        pairs.push((Cause::ChangedEffect, "states", forward, seen.hashed.clone()));
        let back = restored_hash(old, &written_bytes(&*upgraded.machine.snapshot()?)?, step)?;
        pairs.push((Cause::ChangedEncoding, "snapshots", expected.hashed.clone(), back));
        // Members with the same version compare their states by these bytes.
        if Old::VERSION == New::VERSION {
            pairs.push((Cause::ChangedEncoding, "snapshots", expected.hashed.clone(), seen.hashed));
        }
    }
    let [old_wake, new_wake] =
        [expected.next_wake, seen.next_wake].map(|it| format!("{it:?}").into());
    pairs.push((Cause::ChangedEffect, "results of next_wake", old_wake, new_wake));
    pairs.push((Cause::ChangedResponse, "responses", expected.response.clone(), seen.response));

    Ok(match pairs.into_iter().find(|(_, _, old, new)| old != new) {
        Some((cause, what, old, new)) => Err((cause, compare(what, RELEASES, &old, &new))),
        None => Ok(()),
    })
}

/// Restores a snapshot into a new instance, and returns the bytes by which its state is compared.
fn restored_hash<M: StateMachine>(
    kind: &Kind<'_, M>,
    snapshot: &[u8],
    step: &Step,
) -> io::Result<Bytes> {
    let mut receiver = Subject::new(kind)?;
    receiver.restore(snapshot)?;
    Ok(receiver.observe(step)?.hashed)
}
