//! Locks that expire. This example shows how a state uses time. Run these commands in three terminals,
//! and kill the member that holds the lock:
//!
//! ```console
//! $ cargo run -p raftwright --example lock -- :9990
//! $ cargo run -p raftwright --example lock -- :9991
//! $ cargo run -p raftwright --example lock -- :9992
//! ```

#![expect(clippy::print_stdout, reason = "an example prints its results")]

use std::collections::BTreeMap;
use std::error::Error;
use std::thread;
use std::time::{Duration, Instant};

use raftwright::{Address, AddressList, Entry, Json, State};
use serde::{Deserialize, Serialize};

const TTL: Duration = Duration::from_secs(8);

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Locks(BTreeMap<String, Lease>);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Lease {
    holder: String,
    /// The cluster time at which the lock becomes free, in milliseconds.
    ends_ms: u64,
}

/// Takes a free lock, or renews the lease of its holder.
#[derive(PartialEq, Serialize, Deserialize)]
struct Acquire {
    lock: String,
    holder: String,
    ttl_ms: u64,
}

impl State for Locks {
    const NAME: &str = "locks";
    type Codec = Json;
    type Command = Acquire;
    /// The error names the current holder.
    type Response = Result<(), String>;

    fn apply(&mut self, entry: Entry<Acquire>) -> Result<(), String> {
        let Acquire { lock, holder, ttl_ms } = entry.command;
        if let Some(lease) = self.0.get(&lock).filter(|lease| lease.holder != holder) {
            return Err(lease.holder.clone());
        }
        self.0.insert(lock, Lease { holder, ends_ms: entry.time_ms.saturating_add(ttl_ms) });
        Ok(())
    }

    fn next_wake(&self) -> Option<u64> {
        self.0.values().map(|lease| lease.ends_ms).min()
    }

    fn wake(&mut self, entry: Entry<()>) {
        self.0.retain(|_, lease| lease.ends_ms > entry.time_ms);
    }
}

fn acquire(holder: &str, ttl: Duration) -> Acquire {
    Acquire { lock: "printer".into(), holder: holder.into(), ttl_ms: ttl.as_millis() as u64 }
}

fn main() -> Result<(), Box<dyn Error>> {
    let me = std::env::args().nth(1).ok_or("specify this member: :9990, :9991 or :9992")?;
    let address: Address = me.parse()?;
    let node = raftwright::node(format!("target/lock-{}", address.port()))
        .listen(address)
        .cluster(":9990,:9991,:9992".parse::<AddressList>()?)
        .start::<Locks>()?;
    while !node.has_ended() {
        // The lease may begin at any moment after the command is sent, so count from now.
        let sent = Instant::now();
        match node.write(acquire(&me, TTL)).wait() {
            Ok(Ok(())) => {
                println!("the lock is mine for {:.1?}", TTL.saturating_sub(sent.elapsed()))
            }
            Ok(Err(holder)) => println!("{holder} has the lock"),
            Err(error) => println!("trying again after an error: {error}"),
        }
        thread::sleep(TTL / 4);
    }
    Ok(raftwright::block_on(node.ended())?)
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use raftwright::testing::Cluster;

    use super::*;

    #[test]
    fn a_lock_becomes_free_when_its_lease_ends() -> Result<(), Box<dyn Error>> {
        let (cluster, hour) = (Cluster::<Locks>::start(), Duration::from_secs(3600));
        assert_eq!(cluster.node(0).write(acquire("ann", hour)).wait()?, Ok(()));
        assert_eq!(cluster.node(1).write(acquire("bob", hour)).wait()?, Err("ann".into()));
        cluster.advance_time(hour);
        assert_eq!(cluster.node(1).write(acquire("bob", hour)).wait()?, Ok(()));
        Ok(())
    }
}
