//! Tests the budget of memory and connection slots that a node's clients share.

use std::io::stdin;
use std::iter;
use std::pin::pin;
use std::sync::Arc;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use raftwright::internal::budget::{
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

fn describe(budget: &Budget) -> Host {
    let mut host = Host::default();
    budget.describe(&mut host);
    host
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
    assert_eq!(
        describe(&budget).memory_rejections.expect("a report").to_string(),
        "10.0.0.1 held 14 MiB on 1 connection, and all clients held 14 of 16 MiB (--client-memory, RAFT_CLIENT_MEMORY)"
    );

    let more = polite.account().charge(3 * MIB);
    assert!(!waits(greedy.evicted()) && waits(polite.evicted()));
    drop((greedy, polite, held, more));
    assert_eq!((budget.evictions(), budget.bytes()), (1, 0));
}

#[tokio::test]
async fn unauthenticated_clients_get_little_even_of_a_large_budget() {
    for (bytes_max, larger_ones) in [(16 * MIB, 2), (4096 * MIB, 8)] {
        let (budget, mut held) = (Budget::new(bytes_max, 1024), Vec::new());
        for number in 0..=larger_ones {
            let permit = admit(&budget, 1).await;
            let charges = take_all(permit.account());
            let expected = if number < larger_ones { 2 * MIB } else { 128 * 1024 };
            assert_eq!(permit.account().bytes(), expected);
            held.push((permit, charges));
        }
        assert_eq!(describe(&budget).memory_rejections, None, "the memory is not full");
    }
}

#[tokio::test]
async fn unauthenticated_connections_give_way_before_a_client_is_rejected() {
    let budget = Budget::new(16 * MIB, 1024);
    let (client, mut flood) = (client(&budget, 1).await, Vec::new());
    for _ in 0..125 {
        let permit = admit(&budget, 2).await;
        flood.push((permit.account().charge_lasting(76 * 1024), permit));
    }
    assert_eq!(budget.evictions(), 0, "nobody needs the memory");
    let _held = client.account().charge(4 * MIB);
    assert!(client.account().check_room(MIB).is_ok());
    flood.retain(|(_, permit)| !permit.account().is_evicted());
    assert!(budget.free_bytes() > 0 && !client.account().is_evicted());
}

#[tokio::test]
async fn a_quiet_fleet_is_reported_and_then_stops_growing_without_harm_to_its_clients() {
    // This is the default on a member with 1 GiB, and each client takes 58 KiB, as with TLS.
    let budget = Budget::new(448 * MIB, 1 << 20);
    let (application, mut fleet) = (client(&budget, 1).await, Vec::new());
    let account = application.account();
    let _watchers = account.charge_lasting(4 * MIB);
    loop {
        let permit = admit(&budget, 2).await;
        let connection = permit.account().charge_lasting(32 * 1024);
        if permit.authenticate().is_err() {
            break;
        }
        permit.account().check_lasting_room(22 * 1024).expect("room for its streams");
        fleet.push((connection, permit.account().charge_lasting(22 * 1024), permit));
        if fleet.len() == 6000 {
            let host = describe(&budget);
            assert!(
                host.connections.expect("a count").percent() >= 80 && !host.rejects_connections
            );
        }
    }
    assert!(fleet.len() >= 7000, "{}", fleet.len());
    assert!(describe(&budget).connection_limit.contains("--client-memory"));
    assert!(account.check_lasting_room(MIB).is_ok() && !account.may_wait(2 * MIB));
    let _of_another_host = client(&budget, 3).await;

    // If the clients themselves keep growing, their streams are refused, but calls still fit.
    let mut streams = Vec::new();
    for (.., permit) in &fleet {
        if permit.account().check_lasting_room(8192).is_ok() {
            streams.push(permit.account().charge_lasting(8192));
        }
    }
    assert!(streams.len() < fleet.len() && account.check_room(2 * MIB).is_ok());
    assert_eq!(budget.evictions(), 0);
    drop((streams, fleet));
    assert!(budget.spare_bytes() > 110 * MIB);
}

#[tokio::test]
async fn a_fleet_that_waits_for_locks_stops_growing_before_calls_are_rejected() {
    let (budget, mut fleet) = (Budget::new(64 * MIB, 1 << 20), Vec::new());
    while let permit = admit(&budget, 1).await
        && permit.authenticate().is_ok()
    {
        let account = permit.account();
        fleet.push((account.charge_lasting(22 * 1024), account.charge(16 * 1024), permit));
    }
    assert!(fleet.len() > 1000 && !budget.is_nearly_full());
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
