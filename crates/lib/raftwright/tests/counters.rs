//! Measures the cost of a write in a three-member cluster: fsyncs, log writes, socket calls, thread
//! wake-ups, and the memory allocations of the servers and the client.
//!
//! The cost per write falls as more requests are in flight, because they share fsyncs and socket
//! calls. With one request in flight, the limit is the unavoidable cost. With more, batch sizes
//! vary, so the limits leave a margin: they are 3 times the counts and 1.5 times the allocations
//! measured on an idle machine.

mod support;

use std::alloc::System;
use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use raftwright::client::{Client, ClientOptions};
use raftwright::{Builder, Node, testing};
use raftwright_protocol::fill;
use raftwright_protocol::stats::Stats;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

use support::{Echo, TIMEOUT};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The allocations of an idle cluster, divided by the number of probes that it sends in the same
/// time. They come from all periodic work, not only from the probes.
const IDLE_ALLOCATIONS: u64 = 110;

/// Average counts per write. Each array holds the leader's count, followed by the higher of the two
/// followers' counts.
#[derive(Debug)]
struct Costs {
    syncs: [f64; 2],
    log_writes: [f64; 2],
    socket_reads: [f64; 2],
    socket_writes: [f64; 2],
    wakeups: [f64; 2],
    allocations: f64,
}

struct Cluster {
    /// The members, with the leader first.
    nodes: Vec<Node<Echo>>,
    client: Client,
    _running: testing::Cluster<Echo>,
}

impl Cluster {
    fn start() -> Self {
        let start = |builder: Builder, _: &Path| {
            builder
                .election_timeout(Duration::from_secs(1))
                .local_users(support::plain_users())
                .start_with(|| Echo)
        };
        let running = testing::Cluster::start_with(3, start);
        let (mut nodes, leader) = (Vec::from_iter(running.nodes().cloned()), running.leader());
        nodes.swap(0, leader);
        let leader = running.address(leader).clone();
        let options = fill!(ClientOptions { timeout: TIMEOUT });
        let client = Client::new([leader], options).expect("a client");
        Self { nodes, client, _running: running }
    }

    fn write(&self, in_flight: usize, writes: usize) {
        let command = Bytes::from(vec![b'.'; 256]);
        let mut pending = VecDeque::with_capacity(in_flight);
        for _ in 0..writes {
            if pending.len() == in_flight {
                pending.pop_front().map(raftwright::Pending::wait).expect("one").expect("written");
            }
            pending.push_back(self.client.write(command.clone()));
        }
        pending.into_iter().for_each(|write| _ = write.wait().expect("written"));
    }

    fn look(&self) -> Vec<Stats> {
        let status = |node: &Node<Echo>| *node.status().wait().expect("a running server").stats;
        self.nodes.iter().map(status).collect()
    }

    fn costs(&self, in_flight: usize, writes: usize) -> Costs {
        self.write(in_flight, writes / 4);
        let (before, region) = (self.look(), Region::new(ALLOCATOR));
        self.write(in_flight, writes);
        let allocated = region.change();
        let after = self.look();

        // Probes are sent on a timer, so a slow machine has more of them per write. Subtract their
        // costs. For each probe that a member sends, it also answers one.
        let probes = |stats: &Stats| -> u64 {
            stats.probes.values().flat_map(|probes| probes.round_trips.buckets).sum()
        };
        let members = || after.iter().zip(&before);
        let each = |counter: fn(&Stats) -> u64, per_probe: u64| {
            let mut counts = members().map(|(after, before)| {
                let of_probes = per_probe * (probes(after) - probes(before));
                (counter(after) - counter(before)).saturating_sub(of_probes) as f64 / writes as f64
            });
            let leader = counts.next().unwrap_or_default();
            [leader, counts.fold(0.0, f64::max)]
        };
        let all_probes: u64 = members().map(|(after, before)| probes(after) - probes(before)).sum();
        let allocations = (allocated.allocations + allocated.reallocations) as u64;
        let of_writes = allocations.saturating_sub(IDLE_ALLOCATIONS * all_probes);
        Costs {
            syncs: each(|stats| stats.syncs, 0),
            log_writes: each(|stats| stats.counters.log_writes, 0),
            socket_reads: each(|stats| stats.counters.socket_reads, 2),
            socket_writes: each(|stats| stats.counters.socket_writes, 2),
            wakeups: each(|stats| stats.counters.wakeups, 2),
            allocations: of_writes as f64 / writes as f64,
        }
    }
}

impl Costs {
    /// Returns the names of the counts that exceed `bound`.
    fn beyond(&self, bound: &Self) -> Vec<&'static str> {
        let most = |[leader, follower]: [f64; 2], [for_leader, for_follower]: [f64; 2]| {
            leader > for_leader || follower > for_follower
        };
        let beyond = [
            ("syncs", most(self.syncs, bound.syncs)),
            ("log writes", most(self.log_writes, bound.log_writes)),
            ("socket reads", most(self.socket_reads, bound.socket_reads)),
            ("socket writes", most(self.socket_writes, bound.socket_writes)),
            ("wake-ups", most(self.wakeups, bound.wakeups)),
            ("allocations", self.allocations > bound.allocations),
        ];
        beyond.into_iter().filter_map(|(what, beyond)| beyond.then_some(what)).collect()
    }
}

#[test]
fn the_costs_of_a_write_stay_below_the_limits() {
    let cluster = Cluster::start();
    let bounds = [
        (
            1,
            500,
            Costs {
                syncs: [1.1, 1.1],
                log_writes: [1.1, 1.1],
                socket_reads: [3.3, 1.3],
                socket_writes: [3.3, 1.3],
                wakeups: [4.5, 2.6],
                allocations: 93.0,
            },
        ),
        (
            64,
            10_000,
            Costs {
                syncs: [0.1, 0.1],
                log_writes: [0.1, 0.1],
                socket_reads: [0.27, 0.13],
                socket_writes: [0.33, 0.1],
                wakeups: [0.3, 0.18],
                allocations: 14.0,
            },
        ),
        (
            1000,
            50_000,
            Costs {
                syncs: [0.02, 0.02],
                log_writes: [0.02, 0.02],
                socket_reads: [0.08, 0.07],
                socket_writes: [0.12, 0.02],
                wakeups: [0.08, 0.06],
                allocations: 10.0,
            },
        ),
    ];
    for (in_flight, writes, bound) in bounds {
        let costs = cluster.costs(in_flight, writes);
        let beyond = costs.beyond(&bound);
        assert!(beyond.is_empty(), "{in_flight} in flight: {beyond:?} exceed the limit: {costs:?}");
    }
}
