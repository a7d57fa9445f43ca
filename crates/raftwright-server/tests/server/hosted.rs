//! Tests `Hosted`, which wraps a running state machine, and the `StateView` through which the state
//! is read.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_server::state_machine::NotApplied;
use raftwright_server::{Codec, DynStateMachine, Entry, Hosted, NotAdmitted, Output, StateView};

use crate::Counter;

fn add(counter: &mut dyn DynStateMachine, bytes: &Bytes) -> Result<Bytes, NotApplied> {
    counter.apply(Entry::new(LogId::new(1, 1), bytes.clone(), &mut Output::default()))
}

#[test]
fn a_snapshot_is_restored_into_a_new_state_machine() {
    let mut counter = Hosted::new(Counter::default);
    let view = counter.view();
    assert_eq!(add(&mut counter, &2_u64.encode().unwrap()).unwrap(), 2_u64.encode().unwrap());
    let snapshot = counter.snapshot().unwrap();
    assert_eq!(add(&mut counter, &1_u64.encode().unwrap()).unwrap(), 3_u64.encode().unwrap());
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes).unwrap();
    let mut other = counter.fresh();
    other.restore(&mut &bytes[..], Vec::new()).unwrap();
    assert!(matches!(view.try_read(|counter| counter.0), Ok(3)));
    other.make_current(&Arc::default(), false);
    assert!(matches!(view.try_read(|counter| counter.0), Ok(2)));
    assert!(other.restore(&mut &bytes[1..], Vec::new()).is_err());
}

#[test]
fn an_unknown_command_is_neither_admitted_nor_applied() {
    let mut counter = Hosted::new(Counter::default);
    let beer = Bytes::from_static(b"beer");
    assert!(matches!(counter.admits(&beer, 0, 0), Err(NotAdmitted::Invalid(_))));
    assert!(matches!(add(&mut counter, &beer), Err(NotApplied::Unknown(_))));
}

#[test]
fn a_state_is_not_read_before_it_is_loaded_and_bumped() {
    let mut counter = Hosted::new(Counter::default);
    let view = counter.view();
    let is_readable = || view.try_read(|counter| counter.0).is_ok();
    counter.hide_until_loaded();
    assert!(!is_readable());
    let mut loaded = counter.fresh();
    loaded.make_current(&Arc::default(), true);
    counter.bump_revision(1);
    assert!(!is_readable(), "that was the replaced state");
    loaded.bump_revision(1);
    assert!(is_readable());
}

/// Supplies the bytes of a counter snapshot, and checks that the state is unreadable while it is
/// being restored.
struct Spy(StateView<Counter>, &'static [u8]);

impl Read for Spy {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        assert!(self.0.try_read(|counter| counter.0).is_err());
        self.1.read(to)
    }
}

#[test]
fn a_state_machine_cannot_be_read_while_it_is_being_restored() {
    let mut counter = Hosted::new(Counter::default);
    let view = counter.view();
    counter.restore(&mut Spy(view.clone(), &[0; 8]), Vec::new()).unwrap();
    assert!(view.try_read(|counter| counter.0).is_ok());
}
