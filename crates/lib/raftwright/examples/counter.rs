//! A counter that is replicated across three members on one machine. Each member adds one to the
//! counter when it starts. Run these commands in three terminals:
//!
//! ```console
//! $ cargo run -p raftwright --example counter -- :9990
//! $ cargo run -p raftwright --example counter -- :9991
//! $ cargo run -p raftwright --example counter -- :9992
//! ```

#![expect(clippy::print_stdout, reason = "an example prints its results")]

use std::error::Error;
use std::time::Duration;

use raftwright::{Address, AddressList, Consistency, Entry, Json, State, block_on};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Counter(u64);

impl State for Counter {
    const NAME: &str = "counter";
    type Codec = Json;
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, entry: Entry<u64>) -> u64 {
        self.0 = self.0.wrapping_add(entry.command);
        self.0
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let me: Address = std::env::args()
        .nth(1)
        .ok_or("specify the address of this member: :9990, :9991 or :9992")?
        .parse()?;
    let members: AddressList = ":9990,:9991,:9992".parse()?;
    let node = raftwright::node(format!("target/counter-{}", me.port()))
        .listen(me)
        .cluster(members.into_vec())
        .start::<Counter>()?;
    // The other members have a minute to start.
    let count = node.with_timeout(Duration::from_secs(60)).write(1).wait()?;
    println!("this member incremented the counter to {count}");
    let count = node.read(Consistency::Linearizable, |counter| counter.0).wait()?;
    println!("the counter is {count} now");
    Ok(block_on(node.ended())?)
}
