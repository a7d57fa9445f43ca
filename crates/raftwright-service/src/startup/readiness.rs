//! The lines in the log that say that a server is ready.

use std::time::Duration;

use raftwright::frontend::Frontend;
use raftwright::{Consistency, Node};
use raftwright_store::Store;
use tokio::time::sleep;
use tracing::info;

/// Pause before the next attempt of a server that is not a member yet, or is a standby.
const READY_RETRY: Duration = Duration::from_millis(50);

/// Logs the line for which programs that start etcd wait, once this server can answer a read and is no standby.
pub(super) async fn log_when_ready(node: &Node<Store>) {
    // A standby may wait for days, and a local read sends no message.
    while !(serves(node, Consistency::Local).await && serves(node, Consistency::Linearizable).await)
    {
        sleep(READY_RETRY).await;
    }
    if node.membership().next().await.is_some_and(|now| now.members.len() > 1) {
        // Bitnami's entry script waits for these words, which tell it that this is still a member.
        info!(target: "raft", "established TCP streaming connection with remote peer");
    }
    info!(target: "raft", "ready to serve client requests");
}

async fn serves(node: &Node<Store>, consistency: Consistency) -> bool {
    matches!(node.read_inline_for_any_user(consistency, Store::is_standby).await, Ok(false))
}
