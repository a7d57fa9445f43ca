//! Tests the budget of memory and connection slots that a node's clients share.

use std::io::stdin;
use std::iter;
use std::pin::pin;
use std::sync::Arc;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use raftwright::budget::{
    Account, Budget, Charge, ConnectionPermit, KEPT_FOR_MEMBERS, SMALL_CALL_BYTES,
};
use raftwright_protocol::report::host::Host;
use tokio::task::unconstrained;

const MIB: usize = 1 << 20;

/// Admits a connection from the IP address `10.0.0.{machine}`.
async fn admit(budget: &Arc<Budget>, machine: u8) -> ConnectionPermit {
    budget.admit(&stdin(), [10, 0, 0, machine].into()).await.expect("descriptors")
}

async fn client(budget: &Arc<Budget>, machine: u8) -> ConnectionPermit {
    let permit = admit(budget, machine).await;
    permit.authenticate().expect("room");
    permit
}

/// Starts work until the connection is rejected.
fn take_all(account: &Arc<Account>) -> Vec<Charge> {
    iter::from_fn(|| account.check_room(4096).is_ok().then(|| account.charge(4096))).collect()
}

fn waits(future: impl Future) -> bool {
    unconstrained(future).now_or_never().is_none()
}

#[test]
fn a_shared_value_counts_once_until_its_last_charge_is_dropped() {
    let budget = Budget::new(16 * MIB, 1024);
    let (value, copy) = (vec![0; 5000], vec![0; 5000]);
    let account = budget.account();
    let [mut first, mut second] = [account.charge(10), budget.account().charge_buffer(1)];
    first.share(&value);
    first.share(&copy);
    second.share(&value);
    second.share(&value);
    assert_eq!((budget.bytes(), account.bytes()), (10_011, 10_010));
    assert_eq!(second.account().bytes(), 5001);
    drop(first);
    assert_eq!((budget.bytes(), account.bytes()), (5001, 0));
    drop(second);
    assert_eq!(budget.bytes(), 0);
}

#[tokio::test]
async fn only_large_calls_wait_and_only_beyond_two_thirds_of_the_budget() {
    let budget = Budget::new(15 * MIB, 1024);
    let (account, mut held) = (budget.account(), budget.account().charge_buffer(10 * MIB - 1));
    assert!(!waits(account.admit(MIB)));
    held.grow(1);
    // This call is canceled while it is first in the queue.
    assert!(waits(account.admit(MIB / 16)));
    let mut large = pin!(account.admit(MIB));
    assert!(waits(&mut large) && !waits(account.admit(SMALL_CALL_BYTES)));
    drop(held);
    assert_eq!(large.await.bytes(), MIB);
    assert_eq!(budget.bytes(), 0);
}

#[tokio::test]
async fn waiting_connections_take_turns() {
    let budget = Budget::new(15 * MIB, 1024);
    let mut held = budget.account().charge_buffer(10 * MIB);
    let accounts = [budget.account(), budget.account()];
    let call = async |at: usize| (at, accounts[at].admit(MIB).await);
    let mut calls = [0, 0, 0, 1, 1].map(|at| Box::pin(call(at)));
    assert!(calls.iter_mut().all(waits));
    held.set(9 * MIB);
    let order: Vec<_> = FuturesUnordered::from_iter(calls).map(|(at, _)| at).collect().await;
    assert_eq!(order, [0, 1, 0, 1, 0]);
}

#[tokio::test]
async fn slow_clients_wait_for_their_own_buffers_and_leave_room_for_others() {
    for (clients, share) in [(1, 150), (9, 30)] {
        let budget = Budget::new(450 * MIB, 1024);
        let slow: Vec<_> = (0..clients).map(|_| budget.account()).collect();
        let admit = |account: &Arc<Account>| unconstrained(account.admit(MIB)).now_or_never();
        let _held: Vec<_> = slow.iter().cycle().map_while(admit).collect();
        assert!(slow.iter().all(|account| account.bytes() == share * MIB));

        let mut next = pin!(slow[0].admit(MIB));
        assert!(waits(&mut next) && !waits(budget.account().admit(16 * MIB)));
    }
}

#[test]
fn a_small_message_is_accepted_by_a_full_budget() {
    let budget = Budget::new(16 * MIB, 1024);
    let _held = budget.account().charge(14 * MIB);
    let account = budget.account();
    let (mut small, mut large) = (account.charge(0), account.charge(15 * MIB));
    assert!(small.raise_to(SMALL_CALL_BYTES).is_ok() && small.raise_to(MIB).is_err());
    assert!(large.raise_to(MIB).is_ok(), "the message fits into the existing buffer");
    assert_eq!([small.bytes(), large.bytes()], [SMALL_CALL_BYTES, 15 * MIB]);
}

#[tokio::test]
async fn calls_proceed_beside_memory_that_is_never_released() {
    let budget = Budget::new(16 * MIB, 1024);
    let (account, other) = (budget.account(), budget.account());
    let _watchers = account.charge(13 * MIB);
    let first = account.admit(2 * MIB).now_or_never().expect("nothing to wait for");
    let mut second = pin!(other.admit(2 * MIB));
    assert!(waits(&mut second));
    drop(first);
    drop(second.await);
}

#[tokio::test]
async fn greedy_clients_leave_room_for_others() {
    let budget = Budget::new(16 * MIB, 1024);
    let (greedy, polite) = (client(&budget, 1).await, client(&budget, 2).await);
    let held = take_all(greedy.account());
    assert_eq!(budget.bytes(), 14 * MIB);
    assert!(polite.account().check_room(MIB).is_ok());
    let mut host = Host::default();
    budget.describe(&mut host);
    assert_eq!(
        host.memory_rejections.expect("a report").to_string(),
        "10.0.0.1 held 14 MiB on 1 connection, and all clients held 14 of 16 MiB (--client-memory)"
    );

    let more = polite.account().charge(3 * MIB);
    assert!(!waits(greedy.evicted()) && waits(polite.evicted()));
    drop((greedy, polite, held, more));
    assert_eq!((budget.evictions(), budget.bytes()), (1, 0));
}

#[tokio::test]
async fn unauthenticated_clients_get_very_little_beyond_spare_memory() {
    let budget = Budget::new(16 * MIB, 1024);
    let (first, second) = (admit(&budget, 1).await, admit(&budget, 1).await);
    let _spare = take_all(first.account());
    assert_eq!(budget.bytes(), 4 * MIB);
    let _little = take_all(second.account());
    assert_eq!(second.account().bytes(), 128 * 1024);
    let mut host = Host::default();
    budget.describe(&mut host);
    assert_eq!(host.memory_rejections, None, "the memory is not full");
}

#[tokio::test]
async fn idle_connections_cause_no_waits_while_descriptors_are_free() {
    let budget = Budget::new(32 * MIB, 8192);
    let connect = |_| unconstrained(admit(&budget, 1)).now_or_never().expect("no wait");
    let silent: Vec<_> = (0..4000).map(connect).collect();
    assert!(!waits(client(&budget, 1)));
    assert!(silent.iter().all(|permit| !permit.account().is_evicted()));
}

#[tokio::test]
async fn a_new_connection_evicts_the_oldest_of_the_host_with_the_most_connections() {
    let budget = Budget::new(16 * MIB, 256);
    let lone = admit(&budget, 1).await;
    let oldest = admit(&budget, 2).await;
    let mut crowd = Vec::new();
    while let Some(permit) = unconstrained(admit(&budget, 2)).now_or_never() {
        crowd.push(permit);
    }
    let leave = async move { oldest.evicted().await };
    let (newest, ()) = tokio::join!(admit(&budget, 3), leave);
    assert!(crowd.iter().chain([&lone, &newest]).all(|place| !place.account().is_evicted()));
    drop((lone, crowd, newest));
    assert_eq!((budget.connection_counts(), budget.bytes()), ((0, 0), 0));
}

#[tokio::test]
async fn clients_leave_descriptors_for_the_log_and_for_other_hosts() {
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
    let (for_logins, for_the_log) = (1024 / 8, 128);
    assert!(clients.len() + for_logins + for_the_log + KEPT_FOR_MEMBERS <= 1024);
}
