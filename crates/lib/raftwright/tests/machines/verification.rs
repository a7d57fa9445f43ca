//! Tests that a member with a different state is detected, stops serving, and can be resynced.

use std::collections::HashMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use raftwright::internal::MetricsPage;
use raftwright::testing::{Cluster, check};
use raftwright::{
    Builder, Bytes, Codec, Consistency, DiskStateMachine, Entry, Node, Raw, Snapshot, StateMachine,
    Verdict, block_on,
};

/// A state machine that adds up numbers. On a faulty member, it also adds `error`. The on-disk
/// variant stores the sum and the commit record in a file.
struct Sum {
    sum: u64,
    error: u64,
    file: PathBuf,
}

impl StateMachine for Sum {
    const NAME: &str = "sum";
    type Codec = Raw;
    type Command = u64;
    type Response = ();

    fn apply(&mut self, entry: Entry<u64>) -> io::Result<()> {
        self.sum += entry.command + self.error;
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Raw::encode(&self.sum)?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.sum = Raw::read_from(from)?;
        Ok(())
    }
}

impl DiskStateMachine for Sum {
    fn committed(&self) -> io::Result<Option<Bytes>> {
        Ok(fs::read(&self.file).ok().map(|bytes| Bytes::from(bytes).slice(8..)))
    }

    fn commit(&mut self, record: &[u8]) -> io::Result<()> {
        fs::write(&self.file, [&self.sum.to_le_bytes(), record].concat())
    }
}

/// Polls `is_reached` until it returns `true`. Polling is needed because followers learn later than
/// the leader that an entry is committed.
fn wait_until(mut is_reached: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_reached() {
        assert!(Instant::now() < deadline, "not within a minute");
        thread::yield_now();
    }
}

fn has_stopped(node: &Node<Sum>) -> bool {
    node.status().wait().expect("a status").diverged_at.is_some()
}

fn sum(node: &Node<Sum>, consistency: Consistency) -> Option<u64> {
    block_on(node.read(consistency, |state| state.sum)).ok()
}

fn a_wrong_state_stops_until_its_resync(start: fn(Builder, &Path, u64) -> Node<Sum>) {
    // The third start and all later ones are faulty. They all belong to the third member, because
    // no other member is restarted.
    let starts = AtomicUsize::new(0);
    let mut cluster = Cluster::start_with(3, move |builder, dir| {
        let error = u64::from(starts.fetch_add(1, Ordering::Relaxed) >= 2);
        io::Result::Ok(start(builder.verify_interval(Duration::from_millis(200)), dir, error))
    });
    cluster.node(0).write(7).wait().expect("written");
    wait_until(|| has_stopped(cluster.node(2)));
    let short_timeout = cluster.node(2).with_timeout(Duration::from_millis(50));
    assert_eq!(sum(&short_timeout, Consistency::Local), None);
    let status = cluster.node(2).status().wait().expect("a status");
    let problems = &status.stats.problems;
    assert!(
        problems.iter().any(|it| it.to_string().contains("; resync the member")),
        "{problems:?}"
    );
    let metrics = String::from(MetricsPage::default().with_node(&status, cluster.node(2).budget()));
    assert!(metrics.contains("\nraft_diverged 1\n"), "{metrics}");

    // A member may apply an entry before its own copy is durable, so wait for the fsync.
    let is_durable = |node: &Node<Sum>| {
        node.status().wait().expect("a status").durable_index >= status.applied_index
    };
    wait_until(|| is_durable(cluster.node(2)));
    cluster.restart(2);
    let short_timeout = cluster.node(2).with_timeout(Duration::from_millis(50));
    assert_eq!(sum(&short_timeout, Consistency::Local), None);
    assert!(has_stopped(cluster.node(2)));

    // The leader may not be connected to the member yet.
    wait_until(|| {
        cluster.node(0).resync(cluster.address(2)).wait().is_ok() || !has_stopped(cluster.node(2))
    });
    assert_eq!(sum(cluster.node(2), Consistency::Linearizable), Some(7));

    cluster.restart(2);
    assert_eq!(sum(cluster.node(2), Consistency::Linearizable), Some(7));
    wait_until(|| {
        let result = cluster.node(2).verify().wait().expect("a result");
        result.members.iter().all(|member| member.verdict == Verdict::Agrees)
    });
}

#[test]
fn a_wrong_state_in_memory_is_resynced() {
    a_wrong_state_stops_until_its_resync(|builder, _, error| {
        builder.start_with(move || Sum { sum: 0, error, file: PathBuf::new() }).expect("a node")
    });
}

#[test]
fn a_wrong_state_on_disk_is_resynced() {
    a_wrong_state_stops_until_its_resync(|builder, dir, error| {
        let file = dir.join("sum");
        let stored = fs::read(&file).ok().and_then(|bytes| bytes.first_chunk().copied());
        let sum = stored.map_or(0, u64::from_le_bytes);
        builder.start_on_disk(Sum { sum, error, file }).expect("a node")
    });
}

#[test]
fn a_difference_without_a_majority_is_reported_across_restarts_until_it_ends() {
    let starts = AtomicUsize::new(0);
    let mut cluster = Cluster::start_with(2, move |builder, _| {
        let error = u64::from(starts.fetch_add(1, Ordering::Relaxed) == 1);
        builder.start_with(move || Sum { sum: 0, error, file: PathBuf::new() })
    });
    let differs = |node: &Node<Sum>| node.status().wait().expect("a status").state_differs_at;
    cluster.node(0).write(7).wait().expect("written");
    let index = cluster.node(0).verify().wait().expect("a result").index;
    for at in 0..2 {
        wait_until(|| differs(cluster.node(at)).is_some());
    }
    for at in 0..2 {
        // After the snapshot, a restart does not apply the result again.
        cluster.node(at).snapshot().wait().expect("a snapshot");
    }
    for at in 0..2 {
        cluster.restart(at);
        assert_eq!(differs(cluster.node(at)), Some(index));
    }

    let other = cluster.address(1).clone();
    wait_until(|| {
        let _may_be_repeated = cluster.node(0).remove_member(&other).wait();
        cluster.node(0).status().wait().expect("a status").members.len() == 1
    });
    wait_until(|| cluster.node(0).verify().wait().is_ok());
    cluster.node(0).snapshot().wait().expect("a snapshot");
    cluster.restart(0);
    assert_eq!(differs(cluster.node(0)), None);
}

/// Every instance iterates over its map in a different order.
#[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
struct Counts(HashMap<u64, f64>);

impl raftwright::State for Counts {
    const NAME: &str = "counts";
    type Codec = raftwright::Json;
    type Command = u64;
    type Response = ();

    fn apply(&mut self, entry: Entry<u64>) {
        *self.0.entry(entry.command).or_default() += 0.1;
    }
}

#[test]
fn a_hash_map_passes_every_comparison_of_states() {
    check::<Counts>(|random| random.below(20), |_| {}).expect("deterministic");

    let cluster = Cluster::<Counts>::start();
    let node = cluster.node(0);
    for key in 0..20 {
        node.write(key).wait().expect("written");
    }
    node.snapshot().wait().expect("a snapshot");
    let result = node.verify().wait().expect("a result");
    assert!(result.members.iter().all(|member| member.verdict == Verdict::Agrees), "{result:?}");
}
