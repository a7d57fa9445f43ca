//! A replicated list of tasks, which the leader works off. Each member adds one task when it starts.
//! Run these commands in three terminals:
//!
//! ```console
//! $ cargo run -p raftwright --example worker -- :9990
//! $ cargo run -p raftwright --example worker -- :9991
//! $ cargo run -p raftwright --example worker -- :9992
//! ```

#![expect(clippy::print_stdout, reason = "an example prints its results")]

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use raftwright::{
    Address, AddressList, ClientError, Consistency, Entry, Json, Leadership, Node, State,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Tasks(BTreeSet<String>);

#[derive(PartialEq, Serialize, Deserialize)]
enum Command {
    Add(String),
    Finish(String),
}

impl State for Tasks {
    const NAME: &str = "tasks";
    type Codec = Json;
    type Command = Command;
    type Response = ();

    fn apply(&mut self, entry: Entry<Command>) {
        match entry.command {
            Command::Add(task) => self.0.insert(task),
            Command::Finish(task) => self.0.remove(&task),
        };
    }
}

/// Runs tasks until a request fails.
async fn work(node: &Node<Tasks>) -> Result<(), ClientError> {
    let mut version = 0;
    loop {
        let first = node.read(Consistency::Linearizable, |tasks| tasks.0.first().cloned()).await?;
        match first {
            Some(task) => {
                println!("running {task}");
                node.write(Command::Finish(task)).await?;
            }
            None => version = node.changed(version).await?,
        }
    }
}

/// Runs tasks whenever this node is the leader, until the node stops.
async fn work_while_leading(node: &Node<Tasks>) {
    let mut changes = node.leadership();
    let mut current = changes.next().await;
    while let Some(leadership) = &current {
        let is_leader = matches!(leadership, Leadership::Leader { .. });
        tokio::select! {
            biased;
            next = changes.next() => current = next,
            Err(error) = work(node), if is_leader => {
                println!("trying again after an error: {error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let me: Address = std::env::args()
        .nth(1)
        .ok_or("specify the address of this member: :9990, :9991 or :9992")?
        .parse()?;
    let members: AddressList = ":9990,:9991,:9992".parse()?;
    let task = format!("the task of {me}");
    let node = raftwright::node(format!("target/worker-{}", me.port()))
        .listen(me)
        .cluster(members.into_vec())
        .start::<Tasks>()?;
    // The other members have a minute to start.
    node.with_timeout(Duration::from_secs(60)).write(Command::Add(task)).await?;
    work_while_leading(&node).await;
    Ok(node.ended().await?)
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use raftwright::testing::Cluster;

    use super::*;

    /// Adds a task, and waits until a worker has finished it.
    async fn add_and_wait(node: &Node<Tasks>, task: &str) -> Result<(), ClientError> {
        node.write(Command::Add(task.into())).await?;
        let mut version = 0;
        while !node.read(Consistency::Linearizable, |tasks| tasks.0.is_empty()).await? {
            version = node.changed(version).await?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn the_next_leader_continues_the_work() -> Result<(), Box<dyn Error>> {
        let limit = Duration::from_secs(60);
        let mut cluster = Cluster::<Tasks>::start();
        for node in cluster.nodes() {
            let node = node.clone();
            tokio::spawn(async move { work_while_leading(&node).await });
        }
        let leader = cluster.leader();
        let follower = cluster.node((leader + 1) % 3).clone();
        tokio::time::timeout(limit, add_and_wait(&follower, "first")).await??;
        cluster.crash(leader);
        tokio::time::timeout(limit, add_and_wait(&follower, "second")).await??;
        Ok(())
    }
}
