//! Measures the write throughput and latency of a three-member cluster. The members run in one
//! process, communicate over TCP, and store their logs durably.
//!
//! `bench/library` alternates between this benchmark and an equivalent one for hashicorp/raft.
#![allow(clippy::print_stdout, reason = "the benchmark prints its results")]

use std::error::Error;
use std::io::{self, Read};
use std::time::{Duration, Instant};

use raftwright::{
    AddressList, Bytes, ClientError, Codec, Entry, Leadership, Node, Snapshot, StateMachine,
};

const COMMAND_BYTES: usize = 256;
const WARM_UP: Duration = Duration::from_millis(500);

/// A state machine that counts the total size of all commands, in bytes.
#[derive(Default)]
struct Total(u64);

impl StateMachine for Total {
    const NAME: &str = "total";
    type Command = Bytes;
    type Response = u64;

    fn apply(&mut self, entry: Entry<'_, Bytes>) -> io::Result<u64> {
        self.0 += entry.command.len() as u64;
        Ok(self.0)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.0.encode()?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.0 = u64::read_from(from)?;
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [home, addresses, callers, seconds] = words.as_slice() else {
        return Err("usage: throughput DIRECTORY ADDRESS,... CALLERS SECONDS".into());
    };
    let addresses = addresses.parse::<AddressList>()?.into_vec();
    let callers: usize = callers.parse()?;
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;

    let mut members = Vec::new();
    for (at, address) in addresses.iter().enumerate() {
        let member = raftwright::node(format!("{home}/{at}"))
            .listen(address.clone())
            .cluster(addresses.clone())
            .start(Total::default)?;
        members.push(member);
    }
    let leader = find_leader(&members).await?;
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

async fn find_leader(members: &[Node<Total>]) -> Result<&Node<Total>, Box<dyn Error>> {
    for member in members {
        // The write completes only after a leader has been elected.
        member.write(Bytes::new()).await?;
        if matches!(member.leadership().next().await, Some(Leadership::Leader { .. })) {
            return Ok(member);
        }
    }
    Err("no member is the leader".into())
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
