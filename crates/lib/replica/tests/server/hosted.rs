//! Tests `Hosted`, which wraps a running state machine, and the `StateView` through which the state
//! is read.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_protocol::UserId;
use raftwright_replica::state_machine::{ApplyContext, NotApplied};
use raftwright_replica::users::Users;
use raftwright_replica::{
    Codec, DynStateMachine, Entry, Hosted, Index, NotAdmitted, Output, Raw, StateView,
};

use crate::Counter;

pub(crate) fn add(counter: &mut dyn DynStateMachine, bytes: &Bytes) -> Result<Bytes, NotApplied> {
    let (users, output) = (&Users::default(), &mut Output::default());
    let context = ApplyContext {
        responses: None,
        user: UserId::ROOT,
        address: None,
        certificate: None,
        users,
        previous: Index(0),
        output,
    };
    counter.apply(&Entry::new(LogId::new(1, 1), bytes.clone()), context)
}

#[test]
fn a_snapshot_is_restored_into_a_new_state_machine() {
    let mut counter = Hosted::new(Counter::default);
    let view = counter.view();
    assert_eq!(
        add(&mut counter, &Raw::encode(&2_u64).unwrap()).unwrap(),
        Raw::encode(&2_u64).unwrap()
    );
    let snapshot = counter.snapshot().unwrap();
    assert_eq!(
        add(&mut counter, &Raw::encode(&1_u64).unwrap()).unwrap(),
        Raw::encode(&3_u64).unwrap()
    );
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes).unwrap();
    let mut other = counter.machine_type().create();
    other.restore(&mut &bytes[..], Vec::new()).unwrap();
    assert!(matches!(view.try_read(|counter, _| counter.0), Ok(3)));
    other.publish(&Arc::default(), Index(0), false);
    assert!(matches!(view.try_read(|counter, _| counter.0), Ok(2)));
    assert!(other.restore(&mut &bytes[1..], Vec::new()).is_err());
}

#[test]
fn an_unknown_command_is_neither_admitted_nor_applied() {
    let mut counter = Hosted::new(Counter::default);
    let beer = Bytes::from_static(b"beer");
    assert!(matches!(counter.admit(&beer, 0, 0), Err(NotAdmitted::Invalid(_))));
    assert!(matches!(add(&mut counter, &beer), Err(NotApplied::Unknown(_))));
}

#[test]
fn a_state_is_not_read_before_it_is_loaded_and_bumped() {
    let mut counter = Hosted::new(Counter::default);
    let view = counter.view();
    let is_readable = || view.try_read(|counter, _| counter.0).is_ok();
    counter.machine_type().hide();
    assert!(!is_readable());
    let mut loaded = counter.machine_type().create();
    loaded.publish(&Arc::default(), Index(0), true);
    counter.bump_counters(1);
    assert!(!is_readable(), "that was the replaced state");
    loaded.bump_counters(1);
    assert!(is_readable());
}

/// Supplies the bytes of a counter snapshot, and checks that the state is unreadable while it is
/// being restored.
struct Spy(StateView<Counter>, &'static [u8]);

impl Read for Spy {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        assert!(self.0.try_read(|counter, _| counter.0).is_err());
        self.1.read(to)
    }
}

#[test]
fn a_state_machine_cannot_be_read_while_it_is_being_restored() {
    let mut counter = Hosted::new(Counter::default);
    let view = counter.view();
    counter.restore(&mut Spy(view.clone(), &[0; 8]), Vec::new()).unwrap();
    assert!(view.try_read(|counter, _| counter.0).is_ok());
}
