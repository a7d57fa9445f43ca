//! Tests of the rules that depend on time. They backdate a client's progress instead of waiting.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use raftwright_protocol::report::host::Host;

use super::*;
use crate::budget::ConnectionPermit;
use crate::budget::pressure::PAUSED_MS_MAX;

const MIB: usize = 1 << 20;

fn old_budget() -> Arc<Budget> {
    let mut budget = Budget::new(16 * MIB, 1024);
    Arc::get_mut(&mut budget).unwrap().created -= Duration::from_secs(60);
    budget
}

/// Connects a client that has left `bytes` unread for `ms`.
async fn unread(budget: &Arc<Budget>, bytes: usize, ms: u64) -> (ConnectionPermit, Charge) {
    let permit = budget.admit(&0, [10, 0, 0, 1].into()).await.unwrap();
    permit.authenticate().unwrap();
    let mut charge = permit.account().charge_buffer(bytes);
    charge.await_client(true);
    permit.account().progress_ms.fetch_sub(ms, Relaxed);
    (permit, charge)
}

fn is_evicted((permit, _): &(ConnectionPermit, Charge)) -> bool {
    permit.account().is_evicted()
}

fn describe(budget: &Budget) -> Host {
    let mut host = Host::default();
    budget.describe(&mut host);
    host
}

#[tokio::test]
async fn a_waiting_call_evicts_only_the_clients_that_have_stalled() {
    let budget = old_budget();
    let frozen = unread(&budget, MIB / 4, 3000).await;
    let trickling = unread(&budget, MIB / 4, 3000).await;
    trickling.1.count_transferred(PROGRESS_BYTES - 1);
    for (permit, _) in [&frozen, &trickling] {
        permit.account().set_client("alice".into());
    }
    let mut reading = unread(&budget, 3 * MIB, 3000).await;
    reading.1.count_transferred(PROGRESS_BYTES);
    let mut idle = unread(&budget, 2 * MIB, 3000).await;
    idle.1.await_client(false);
    let mut resumed = unread(&budget, 2 * MIB, 3000).await;
    resumed.1.await_client(false);
    resumed.1.await_client(true);

    let account = budget.account();
    drop(account.admit(MIB / 4).await);
    assert_eq!(budget.evictions(), 0, "nobody needs the memory");
    reading.1.grow(13 * MIB / 4);
    let mut call = pin!(account.admit(MIB / 2));
    assert!(call.as_mut().now_or_never().is_none());
    assert!(is_evicted(&frozen) && is_evicted(&trickling));
    drop((frozen, trickling));
    drop(call.await);
    assert_eq!([&reading, &idle, &resumed].map(is_evicted), [false; 3]);
    assert_eq!(
        describe(&budget).evictions.unwrap().to_string(),
        "alice held 1 MiB on 2 connections, and all clients held 11 of 16 MiB (--client-memory, RAFT_CLIENT_MEMORY)"
    );
}

/// Connects a client that keeps reading, but has left a response of `bytes` partly read for `ms`.
async fn paused(budget: &Arc<Budget>, bytes: usize, ms: u64) -> (ConnectionPermit, Charge) {
    let (permit, mut charge) = unread(budget, bytes, 0).await;
    charge.set_partly_read(Some(budget.now_ms() - ms));
    (permit, charge)
}

#[tokio::test]
async fn a_client_that_leaves_one_response_unread_has_stalled_although_it_reads_others() {
    let budget = old_budget();
    let leaking = paused(&budget, MIB / 2, PAUSED_MS_MAX).await;
    let mut other_stream = leaking.0.account().charge_buffer(1);
    other_stream.await_client(true);
    other_stream.note_partly_read();
    let slow = paused(&budget, 4 * MIB, PAUSED_MS_MAX / 2).await;
    let mut resumed = paused(&budget, 4 * MIB, PAUSED_MS_MAX).await;
    resumed.1.note_partly_read();
    let mut finished = paused(&budget, MIB, PAUSED_MS_MAX).await;
    finished.1.await_client(false);

    let account = budget.account();
    drop(account.admit(MIB).await);
    assert_eq!(budget.evictions(), 0, "nobody needs the memory");
    resumed.1.grow(2 * MIB);
    assert!(account.admit(MIB).now_or_never().is_none());
    assert_eq!([&leaking, &slow, &resumed, &finished].map(is_evicted), [true, false, false, false]);
}

#[tokio::test]
async fn a_full_budget_evicts_by_size_and_time_without_progress() {
    let budget = old_budget();
    let small = unread(&budget, MIB / 16, 500).await;
    let slow = unread(&budget, 2 * MIB, 1000).await;
    let mut healthy = unread(&budget, 13 * MIB, 0).await;
    healthy.1.await_client(false);
    assert_eq!(budget.evictions(), 0);
    healthy.1.grow(MIB);
    assert_eq!([&small, &slow, &healthy].map(is_evicted), [false, true, false]);
}

#[tokio::test]
async fn a_flood_of_new_connections_is_evicted_before_a_large_client() {
    let budget = old_budget();
    let mut flood = Vec::new();
    for _ in 0..160 {
        let anonymous = budget.admit(&0, [10, 0, 0, 2].into()).await.unwrap();
        let charge = anonymous.account().charge(12 * 1024);
        flood.push((anonymous, charge));
    }
    let healthy = unread(&budget, 14 * MIB, 0).await;
    assert!(!is_evicted(&healthy) && flood.iter().any(is_evicted));
}

#[tokio::test]
async fn a_stalled_client_that_delays_only_itself_stays_connected() {
    let budget = old_budget();
    let frozen = unread(&budget, 6 * MIB, 3000).await;
    assert!(frozen.0.account().admit(MIB).now_or_never().is_none());
    assert!(!is_evicted(&frozen));
}

#[tokio::test]
async fn a_long_wait_is_reported_with_the_client_that_holds_the_most() {
    let budget = old_budget();
    let (large, _small) = (unread(&budget, 6 * MIB, 0).await, unread(&budget, 2 * MIB, 0).await);
    large.0.account().set_client("alice".into());
    budget.note_wait(Instant::now());
    assert_eq!(describe(&budget).memory_waits, None);
    budget.note_wait(budget.created);
    assert_eq!(describe(&budget).memory_waits.unwrap().client, "alice");
}

#[tokio::test]
async fn an_idle_health_check_outlasts_the_client_that_fills_the_budget() {
    let budget = old_budget();
    let probe = budget.admit(&0, [10, 0, 0, 2].into()).await.unwrap();
    probe.account().progress_ms.fetch_sub(3000, Relaxed);
    let large = unread(&budget, 16 * MIB, 0).await;
    assert!(is_evicted(&large) && !probe.account().is_evicted());
}
