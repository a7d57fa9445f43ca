//! The openraft side of the `bench/library` benchmark. The Raftwright side is
//! `crates/lib/raftwright/examples/throughput.rs`.

mod network;
mod storage;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use std::{fmt, path::Path, sync::Arc};

use bytes::Bytes;
use openraft::{BasicNode, Config, ServerState, SnapshotPolicy};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

const COMMAND_BYTES: usize = 256;
const WARM_UP: Duration = Duration::from_millis(500);

openraft::declare_raft_types!(Types: D = Command, R = u64);
type Raft = openraft::Raft<Types, storage::Total>;
type Failure = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Command(Bytes);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

// With three members on one machine, the multi-threaded runtime makes openraft slower.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [dir, me, members, callers, seconds] = words.as_slice() else {
        return Err(
            "usage: openraft-throughput DIRECTORY ADDRESS MEMBER,... CALLERS SECONDS".into()
        );
    };
    let callers: usize = callers.parse()?;
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;
    let id = members.split(',').position(|it| it == me).ok_or("ADDRESS is not a member")? as u64;
    let members: BTreeMap<u64, _> = (0..).zip(members.split(',').map(BasicNode::new)).collect();

    let config = Config {
        // With the default timeouts, one slow sync can start an election.
        heartbeat_interval: 250,
        election_timeout_min: 1000,
        election_timeout_max: 2000,
        max_payload_entries: 4096,
        // The defaults would purge entries that a follower needs when it is only milliseconds behind.
        snapshot_policy: SnapshotPolicy::LogsSinceLast(20_000),
        max_in_snapshot_log_to_keep: 20_000,
        // Starts replication sooner, which lowers the latency of a single caller.
        broadcast_submitted_on_append: Some(true),
        ..Config::default()
    };
    let listener = TcpListener::bind(me).await?;
    let log = storage::Log::create(Path::new(dir))?;
    let raft = Raft::new(id, Arc::new(config), network::Peers, log, Default::default()).await?;
    tokio::spawn(network::serve(listener, raft.clone()));
    if id == 0 {
        raft.initialize(members).await?;
    }
    // Only the member that becomes the leader continues.
    raft.wait(None).state(ServerState::Leader, "election").await?;
    raft.wait(None).applied_index_at_least(Some(1), "first commit").await?;

    let warm_up = write(&raft, callers, WARM_UP).await?;
    let begun = Instant::now();
    let mut latencies = write(&raft, callers, duration).await?;
    let rate = latencies.len() as f64 / begun.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let p99 = latencies[latencies.len() * 99 / 100].as_micros();
    let writes = warm_up.len() + latencies.len();
    println!("{{\"writes\": {writes}, \"per_second\": {rate}, \"p99_us\": {p99}}}");
    Ok(())
}

/// Runs `callers` concurrent writers for `duration`, and returns the latency of every write.
async fn write(raft: &Raft, callers: usize, duration: Duration) -> Result<Vec<Duration>, Failure> {
    let end = Instant::now() + duration;
    let tasks: Vec<_> = (0..callers).map(|_| tokio::spawn(call(raft.clone(), end))).collect();
    let mut latencies = Vec::new();
    for task in tasks {
        latencies.extend(task.await??);
    }
    Ok(latencies)
}

/// Sends one write after another until `end`, and returns their latencies.
async fn call(leader: Raft, end: Instant) -> Result<Vec<Duration>, Failure> {
    let mut latencies = Vec::new();
    while Instant::now() < end {
        let sent = Instant::now();
        leader.client_write(Command(vec![0; COMMAND_BYTES].into())).await?;
        latencies.push(sent.elapsed());
    }
    Ok(latencies)
}
