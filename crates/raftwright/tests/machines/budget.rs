//! Tests the budget of memory and connection slots that a node's clients share.

use std::io::stdin;
use std::iter;
use std::sync::Arc;

use raftwright::budget::{Account, Budget, Charge, ConnectionPermit, KEPT_FOR_MEMBERS};

fn take_all(account: &Arc<Account>) -> Vec<Charge> {
    iter::from_fn(|| account.charge(1000).ok()).collect()
}

#[test]
fn greedy_clients_leave_room_for_others() {
    let budget = Budget::new(1_000_000, 1024);
    let account = budget.account();
    let first = take_all(&account);
    assert_eq!(budget.bytes(), 500_000);
    assert!(account.charge(512).is_ok(), "a small charge has a reserve");
    let others: Vec<_> = (0..5).map(|_| take_all(&budget.account())).collect();
    assert!(budget.bytes() < budget.bytes_max() && budget.account().charge(1000).is_ok());
    drop((first, others));
    assert_eq!(budget.bytes(), 0);
}

#[tokio::test]
async fn a_stranger_gets_very_little() {
    let budget = Budget::new(1 << 30, 1024);
    assert_eq!(take_all(admit(&budget, 1).await.account()).len(), 64 * 1024 / 1000);
}

#[test]
fn a_refused_charge_stays_as_it_is() {
    let budget = Budget::new(1000, 1024);
    let mut charge = budget.account().charge(100).unwrap();
    assert!(charge.grow(usize::MAX).is_err() && charge.resize(501).is_err());
    assert_eq!((charge.bytes(), budget.bytes()), (100, 100));
}

/// Admits a connection from the IP address `10.0.0.{machine}`.
async fn admit(budget: &Arc<Budget>, machine: u8) -> ConnectionPermit {
    budget.admit(&stdin(), [10, 0, 0, machine].into(), 1000).await.expect("descriptors")
}

#[tokio::test]
async fn a_new_stranger_displaces_the_oldest_of_the_largest_crowd() {
    // This budget has eight slots for unauthenticated connections, and they may borrow four more.
    let budget = Budget::new(1 << 20, 1024);
    let lone = admit(&budget, 1).await;
    let oldest = admit(&budget, 2).await;
    let mut crowd = Vec::new();
    while budget.connection_counts().1 < 12 {
        crowd.push(admit(&budget, 2).await);
    }
    let leave = async move { oldest.displaced().await };
    let (newest, ()) = tokio::join!(admit(&budget, 3), leave);
    assert!(crowd.iter().chain([&lone, &newest]).all(|place| place.authenticate().is_ok()));
    drop((lone, crowd, newest));
    assert_eq!((budget.connection_counts(), budget.bytes()), ((0, 0), 0));
}

#[tokio::test]
async fn clients_leave_descriptors_for_the_log_and_places_for_other_machines() {
    let budget = Budget::new(1 << 30, 1024);
    let mut clients = Vec::new();
    for machine in [1, 2, 3] {
        let before = clients.len();
        while let place = admit(&budget, machine).await
            && place.authenticate().is_ok()
        {
            clients.push(place);
        }
        assert!(clients.len() > before, "machine {machine} is locked out");
    }
    let (for_strangers, for_the_log) = (1024 / 8, 128);
    assert!(clients.len() + for_strangers + for_the_log + KEPT_FOR_MEMBERS <= 1024);
}
