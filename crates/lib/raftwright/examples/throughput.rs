//! Measures the write throughput and latency of a three-member cluster. Each member is a process with a
//! durable log. The one that becomes the leader runs the callers, prints the result and exits.
//!
//! `bench/library` starts the processes, and alternates between this benchmark and equivalent ones for
//! hashicorp/raft and openraft.
#![allow(clippy::print_stdout, reason = "the benchmark prints its results")]

use std::error::Error;
use std::time::{Duration, Instant};

use raftwright::{
    Address, AddressList, Bytes, ClientError, Entry, Leadership, MessagePack, Node, State,
};
use serde::{Deserialize, Serialize};

const COMMAND_BYTES: usize = 256;
const WARM_UP: Duration = Duration::from_millis(500);

/// A state machine that counts the total size of all commands, in bytes.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Total(u64);

impl State for Total {
    const NAME: &str = "total";
    type Codec = MessagePack;
    type Command = Bytes;
    type Response = u64;

    fn apply(&mut self, entry: Entry<Bytes>) -> u64 {
        self.0 += entry.command.len() as u64;
        self.0
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [dir, me, members, callers, seconds] = words.as_slice() else {
        return Err("usage: throughput DIRECTORY ADDRESS MEMBER,... CALLERS SECONDS".into());
    };
    let callers: usize = callers.parse()?;
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;

    let leader = &raftwright::node(dir)
        .listen(me.parse::<Address>()?)
        .cluster(members.parse::<AddressList>()?)
        .start::<Total>()?;
    let mut changes = leader.leadership();
    while !matches!(changes.next().await.ok_or("the node has stopped")?, Leadership::Leader { .. })
    {
    }

    let warm_up = write(leader, callers, WARM_UP).await?;
    let begun = Instant::now();
    let mut latencies = write(leader, callers, duration).await?;
    let rate = latencies.len() as f64 / begun.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let p99 = latencies[latencies.len() * 99 / 100].as_micros();
    let writes = warm_up.len() + latencies.len();
    println!("{{\"writes\": {writes}, \"per_second\": {rate}, \"p99_us\": {p99}}}");
    Ok(())
}

/// Runs `callers` concurrent writers for `duration`, and returns the latency of every write.
async fn write(
    leader: &Node<Total>,
    callers: usize,
    duration: Duration,
) -> Result<Vec<Duration>, Box<dyn Error>> {
    let end = Instant::now() + duration;
    let tasks: Vec<_> = (0..callers).map(|_| tokio::spawn(call(leader.clone(), end))).collect();
    let mut latencies = Vec::new();
    for task in tasks {
        latencies.extend(task.await??);
    }
    Ok(latencies)
}

/// Sends one write after another until `end`, and returns their latencies.
async fn call(leader: Node<Total>, end: Instant) -> Result<Vec<Duration>, ClientError> {
    let mut latencies = Vec::new();
    while Instant::now() < end {
        let sent = Instant::now();
        leader.write(Bytes::from(vec![0; COMMAND_BYTES])).await?;
        latencies.push(sent.elapsed());
    }
    Ok(latencies)
}
