//! Logs etcd's readiness messages, which some tools wait for after they start etcd.

use std::time::Duration;

use raftwright::{Consistency, Node};
use raftwright_store::Store;
use tokio::time::sleep;
use tracing::info;

/// How long to wait before checking again, while the server is not a member yet.
const READY_RETRY: Duration = Duration::from_millis(50);

/// Waits until this server can serve a read, then logs etcd's readiness lines.
pub(super) async fn log_when_ready(node: &Node<Store>) {
    while node.read_inline_for_any_user(Consistency::Linearizable, |_| ()).await.is_err() {
        sleep(READY_RETRY).await;
    }
    if node.membership().next().await.is_some_and(|now| now.members.len() > 1) {
        // Bitnami's entrypoint script waits for this exact line from etcd to confirm that the
        // server is still a member.
        info!(target: "raft", "established TCP streaming connection with remote peer");
    }
    info!(target: "raft", "ready to serve client requests");
}
