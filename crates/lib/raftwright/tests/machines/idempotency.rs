//! Tests idempotency keys with real nodes. Writes are repeated at other members, from other
//! processes, and after failures.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use raftwright::client::{ClientOptions, Reason, TypedClient};
use raftwright::internal::MetricsPage;
use raftwright::internal::budget::Budget;
use raftwright::testing::Cluster;
use raftwright::{Bytes, Consistency, IdempotencyKey, IdempotencyKeyError, block_on};
use raftwright_protocol::ProblemKind;

use crate::TIMEOUT;
use crate::leases::{Command, Leases};
use crate::on_disk::{self, Tally};

const HOUR: Duration = Duration::from_secs(3600);

fn key(name: &str) -> IdempotencyKey {
    IdempotencyKey::new(name, HOUR).expect("a valid key")
}

fn add(cluster: &Cluster<Tally>, member: usize, name: &str) -> u64 {
    cluster.node(member).write_idempotent(key(name), Bytes::new()).wait().expect("written")
}

#[test]
fn a_write_is_applied_once_at_any_member_and_after_any_failure() {
    let (mut cluster, _) = on_disk::cluster(3);
    let calls = cluster.nodes().map(|node| node.write_idempotent(key("first"), Bytes::new()));
    for call in Vec::from_iter(calls) {
        assert_eq!(call.wait().expect("written"), 1);
    }

    // Member 2 is down during a keyed write, and can then learn the key only from a snapshot.
    cluster.crash(2);
    assert_eq!(add(&cluster, 0, "second"), 2);
    on_disk::compact(&cluster);
    cluster.restart(2);
    let (count, (_, restores)) = on_disk::look(cluster.node(2));
    assert!(restores > 0, "the member has not installed a snapshot");
    (0..3).for_each(|member| cluster.crash(member));
    (0..3).for_each(|member| cluster.restart(member));
    for member in 0..3 {
        let to = cluster.address(member);
        cluster.node(member).transfer(Some(to)).wait().expect("it leads");
        assert_eq!((add(&cluster, member, "first"), add(&cluster, member, "second")), (1, 2));
    }

    let leader = cluster.leader();
    cluster.crash(leader);
    assert_eq!(add(&cluster, (leader + 1) % 3, "first"), 1);
    cluster.restart(leader);

    let mut options = ClientOptions::default();
    options.timeout = TIMEOUT;
    let client =
        TypedClient::<Tally>::new([cluster.address(0).clone()], options).expect("a client");
    assert_eq!(client.write_idempotent(key("second"), Bytes::new()).wait().expect("written"), 2);
    let error = client.write_idempotent(key("second"), "other".into()).wait().expect_err("reused");
    assert!(matches!(error.reason, Some(Reason::IdempotencyKeyReused { .. })), "{error}");
    assert_eq!(on_disk::look(cluster.node(0)).0, count);
}

#[test]
fn a_key_can_be_used_again_after_its_retention() {
    let cluster = Cluster::start_with(3, |builder, _| builder.start_with(Leases::correct));
    let take = |lease| {
        let command = Command::Take { key: lease, for_ms: 100 * HOUR.as_millis() as u64 };
        cluster.node(0).write_idempotent(key("k"), command).wait()
    };
    assert_eq!(take(1).expect("written"), 1);
    cluster.advance_time(HOUR / 2);
    let error = take(2).expect_err("the key is in use");
    assert!(matches!(error.reason, Some(Reason::IdempotencyKeyReused { .. })), "{error}");
    cluster.advance_time(HOUR);
    assert_eq!(take(2).expect("written"), 2);
}

#[test]
fn a_full_table_is_reported_and_only_the_setting_of_the_leader_applies() {
    // Member 0 has room for one key, and member 1 for many.
    let bytes = AtomicU32::new(256);
    let cluster = Cluster::start_with(2, move |builder, _| {
        let bytes = bytes.swap(1 << 30, Ordering::Relaxed);
        builder.idempotency_table_bytes(bytes).start_with(Leases::correct)
    });
    // The result is that of a write under this leader, because no election has come between.
    let take_under = |leader: usize, name: &str| loop {
        let node = cluster.node(leader);
        node.transfer(Some(cluster.address(leader))).wait().expect("it leads");
        let before = node.status().wait().expect("a status");
        let name = format!("{name} in term {}", before.term);
        let command = Command::Take { key: 1, for_ms: 1 };
        let result = cluster.node(1 - leader).write_idempotent(key(&name), command).wait();
        if before.role == raftwright::ServerRole::Leader
            && node.status().wait().expect("a status").term == before.term
        {
            break result.err().and_then(|error| error.reason);
        }
    };
    assert_eq!(take_under(1, "first"), None);
    assert_eq!(take_under(1, "second"), None);
    assert_eq!(take_under(0, "third"), Some(Reason::IdempotencyKeysFull { limit: 256 }));

    let [small, large] = [0, 1].map(|member| {
        block_on(cluster.node(member).read(Consistency::Linearizable, |_| ())).expect("read");
        cluster.node(member).status().wait().expect("a status")
    });
    assert_eq!(small.stats.usage[0].bytes, large.stats.usage[0].bytes);
    assert!(large.stats.problem(ProblemKind::StateNearlyFull).is_none());
    let problem = small.stats.problem(ProblemKind::StateNearlyFull).expect("a finding");
    assert_eq!(problem.summary, "idempotency keys nearly full");
    let page = String::from(MetricsPage::default().with_node(&small, &Budget::new(1 << 20, 1024)));
    assert!(page.contains("raft_state_max_bytes{what=\"idempotency keys\"} 256\n"), "{page}");
}

#[test]
fn a_key_needs_a_name_and_a_limited_retention() {
    assert_eq!(IdempotencyKey::new("", HOUR), Err(IdempotencyKeyError::Empty));
    for wrong in [Duration::from_micros(999), 25 * HOUR, Duration::MAX] {
        assert_eq!(IdempotencyKey::new("k", wrong), Err(IdempotencyKeyError::Retention(wrong)));
    }
    assert!(IdempotencyKey::new(vec![0; 1 << 20], IdempotencyKey::RETENTION_MAX).is_ok());
}
