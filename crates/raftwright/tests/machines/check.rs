//! `testing::check` passes a correct state machine, and finds each flaw.

use raftwright::testing::{Cause, CheckError, check, check_on_disk};

use crate::leases::{Flaw, Leases, random_command};

fn find(flaw: Flaw) -> CheckError {
    check(|| Leases::correct().with(flaw), random_command).expect_err("the flaw is not found")
}

#[track_caller]
fn assert_cause(error: &CheckError, causes: &[Cause]) {
    assert!(causes.contains(&error.cause), "{error}");
}

#[test]
fn a_correct_state_machine_passes() -> Result<(), CheckError> {
    check(Leases::correct, random_command)
}

#[test]
fn a_correct_state_machine_on_disk_passes() -> Result<(), CheckError> {
    check_on_disk(Leases::open, random_command)
}

#[test]
fn iteration_over_a_hash_map_is_found() {
    assert_cause(&find(Flaw::HashMapInSnapshot), &[Cause::Order]);
    assert_cause(&find(Flaw::HashMapInApply), &[Cause::Chance]);
}

#[test]
fn a_wall_clock_is_found() {
    assert_cause(&find(Flaw::Nanoseconds), &[Cause::Chance, Cause::Clock]);
    assert_cause(&find(Flaw::Seconds), &[Cause::Clock]);
}

#[test]
fn a_measured_duration_is_found() {
    // A machine that stalls for a second shows the flaw in another round, with another likely cause.
    find(Flaw::Stopwatch);
}

#[test]
fn a_random_number_is_found() {
    assert_cause(&find(Flaw::RandomWake), &[Cause::Chance]);
    let error = find(Flaw::RandomNumber);
    assert_cause(&error, &[Cause::Chance]);
    let (text, seed) = (format!("{error:?}"), format!("RAFTWRIGHT_SEED={}", error.seed));
    for part in ["differ", "command: {\"", "cause: a random number", &seed] {
        assert!(text.contains(part), "{part} is missing from {text}");
    }
}

#[test]
fn a_field_that_is_missing_from_the_snapshot_is_found() {
    let error = find(Flaw::MissingField);
    assert_cause(&error, &[Cause::Restore]);
    assert!(error.to_string().contains("restored from a snapshot after entry"), "{error}");
}

#[test]
fn a_tidy_that_changes_the_state_is_found() {
    assert_cause(&find(Flaw::Reclaim), &[Cause::Reclaim]);
}

#[test]
fn a_panic_is_reported_with_its_entry() {
    let error = find(Flaw::Panic);
    assert_cause(&error, &[Cause::Failed]);
    assert!(error.entry >= 7, "{error}");
}

#[test]
fn the_flaws_of_a_database_are_found() {
    for (flaw, cause) in [
        (Flaw::RestoreKeepsKeys, Cause::Restore),
        (Flaw::RestoreKeepsHigherToken, Cause::Restore),
        (Flaw::RestoreStores, Cause::Reopen),
        (Flaw::ApplyStores, Cause::Reopen),
    ] {
        let checked = check_on_disk(|dir| Ok(Leases::open(dir)?.with(flaw)), random_command);
        assert_cause(&checked.expect_err("the flaw is not found"), &[cause]);
    }
}
