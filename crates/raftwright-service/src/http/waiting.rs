//! Takes over an HTTP address from the etcd that a standby replaces.
//!
//! A standby is a read-only copy of a running etcd, its source. If both run on the same machine
//! with the same client port, the port changes hands during the cutover:
//!
//! 1. Normally the standby leaves the port alone, so that the source can restart at any time.
//! 2. While the cutover is stopping the source (phase `Stopping`), the standby tries to bind the
//!    port every 10 ms. When it succeeds, it reports that to the cluster.
//! 3. The standby does not accept connections yet, so the kernel queues them.
//! 4. Once the standby has been promoted, it starts accepting connections.
//!
//! If the cutover is aborted, the standby releases the port again.

use std::time::Duration;

use raftwright::Node;
use raftwright::frontend::Frontend;
use raftwright_migrate::etcd::{StandbyCluster, covers};
use raftwright_migrate::{Error, apply_step, read_state};
use raftwright_protocol::Consistency;
use raftwright_store::Store;
use raftwright_store::standby::{Phase, Standby, Step};
use tokio::net::lookup_host;
use tokio::time::sleep;

use crate::http::listen::HttpListeners;

/// How often to check the standby's state and to retry binding the port.
const INTERVAL: Duration = Duration::from_millis(10);

/// The timeout for a request to the cluster. It is short because a promotion is not noticed while a
/// request is pending.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until the store is no longer a standby, and returns the opened address.
pub(crate) async fn open_when_promoted(
    node: &Node<Store>,
    closed: &HttpListeners,
) -> HttpListeners {
    let cluster = StandbyCluster::Node(node.with_timeout(TIMEOUT).without_request_tokens());
    let read = |store: &Store| (store.is_standby(), store.standby().map(|it| (it.phase, it.epoch)));
    let mut held = None;
    let mut reported_epoch = None;
    let mut has_warned = false;
    loop {
        match node.read_inline_for_any_user(Consistency::Local, read).await {
            Ok((false, _)) => match held.take().map_or_else(|| closed.open(), Ok) {
                Ok(open) => {
                    tracing::info!(target: "raft", "this server now serves {}", open.url());
                    return open;
                }
                Err(error) if !has_warned => {
                    has_warned = true;
                    tracing::warn!(target: "raft", "{error}; retrying until it can be opened");
                }
                // The first failure was logged.
                Err(_) => {}
            },
            Ok((_, Some((Phase::Stopping, epoch)))) if reported_epoch != Some(epoch) => {
                // After an error, the next iteration tries again.
                reported_epoch = hold(&cluster, closed, &mut held).await.ok().flatten();
            }
            // The next iteration repeats a failed read.
            Ok((_, Some((Phase::Stopping, _)))) | Err(_) => {}
            Ok(_) => held = None,
        }
        sleep(INTERVAL).await;
    }
}

/// Tries to bind the address, stores the sockets in `held`, and reports the address to the cluster.
///
/// If both steps succeed, returns the epoch, which identifies the current cutover attempt.
async fn hold(
    cluster: &StandbyCluster,
    closed: &HttpListeners,
    held: &mut Option<HttpListeners>,
) -> Result<Option<u64>, Error> {
    // Read the cluster's current state. After a restart, this member's local state may still show a
    // cutover that has since been aborted.
    let Standby { phase: Phase::Stopping, epoch, addresses, .. } = read_state(cluster).await?
    else {
        return Ok(None);
    };

    if held.is_none() {
        // Binding fails as long as the old server is listening, so the caller retries.
        *held = closed.open().ok();
    }
    let Some(bound) = held.as_ref().map(HttpListeners::sockets) else { return Ok(None) };
    for address in addresses.into_iter().map(|old| old.address) {
        let mut found = lookup_host(address.clone()).await.into_iter().flatten();
        if found.any(|old| bound.iter().any(|own| covers(*own, old))) {
            apply_step(cluster, Step::Hold { epoch, address }).await?;
        }
    }
    Ok(Some(epoch))
}
