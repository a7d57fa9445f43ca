//! Tests formatting a simulation plan as `raft sim` options, and parsing lists of fault numbers.

use raftwright_sim::plan::parse_fault_numbers;
use raftwright_sim::{Plan, Reach, Schedule, Storage};

#[test]
fn a_plan_is_formatted_as_a_command_line() {
    assert_eq!(Plan::of_seed(7).to_string(), "--seed 7");
    let plan = Plan {
        seed: 8,
        backup: false,
        schedule: Some(Schedule::Random),
        members: Some(3),
        storage: Some(Storage::Exceeded),
        network: Some(Reach::Wide),
        length: Some(900),
        short: false,
        without: [0, 1, 2, 5, 7, 8].into(),
    };
    assert_eq!(
        plan.to_string(),
        "--seed 8 --schedule random --members 3 --storage exceeded --network wide \
             --length 900ms --without 0-2,5,7-8"
    );
    let tolerated = Plan { storage: Some(Storage::Tolerated), ..Plan::of_seed(9) };
    assert_eq!(tolerated.to_string(), "--seed 9 --storage tolerated");
    let short = Plan { short: true, ..Plan::of_seed(9) };
    assert_eq!(short.to_string(), "--seed 9 --short");
}
#[test]
fn lists_of_fault_numbers_are_parsed() {
    assert_eq!(parse_fault_numbers("5, 3,9-11"), Ok([3, 5, 9, 10, 11].into()));
    for wrong in ["", "3,", "9-3", "-3", "0-4294967295"] {
        assert!(parse_fault_numbers(wrong).is_err(), "{wrong}");
    }
}
