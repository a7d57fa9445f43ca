//! An address at which the source of a standby still serves. The server binds it only while a cutover stops the source,
//! so that the source can restart at any other time. It accepts connections from the promotion on; until then the system
//! queues them.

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

/// Interval of the looks at the state, and of the attempts to bind.
const INTERVAL: Duration = Duration::from_millis(10);

/// Time limit for a request to the cluster, during which a promotion is not noticed.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the open address, once the store is no standby.
pub(crate) async fn open_when_promoted(
    node: &Node<Store>,
    closed: &HttpListeners,
) -> HttpListeners {
    let cluster = StandbyCluster::Node(node.with_timeout(TIMEOUT).without_request_tokens());
    let read = |store: &Store| (store.is_standby(), store.standby().map(|it| (it.phase, it.epoch)));
    let mut held = None;
    let mut told = None;
    let mut has_warned = false;
    loop {
        match node.read_inline_for_any_user(Consistency::Local, read).await {
            Ok((false, _)) => match held.take().map_or_else(|| closed.open(), Ok) {
                Ok(open) => {
                    tracing::info!(target: "raft", "this server now serves {}", open.url());
                    return open;
                }
                Err(error) if !std::mem::replace(&mut has_warned, true) => {
                    tracing::warn!(target: "raft", "{error}; the server opens it as soon as it can");
                }
                Err(_) => {}
            },
            Ok((_, Some((Phase::Stopping, epoch)))) if told != Some(epoch) => {
                told = hold(&cluster, closed, &mut held).await.ok().flatten();
            }
            Ok((_, Some((Phase::Stopping, _)))) | Err(_) => {}
            Ok(_) => held = None,
        }
        sleep(INTERVAL).await;
    }
}

/// Binds the address, and tells the cluster. Returns the epoch for which both are done.
async fn hold(
    cluster: &StandbyCluster,
    closed: &HttpListeners,
    held: &mut Option<HttpListeners>,
) -> Result<Option<u64>, Error> {
    // After a restart, this member's own state may be that of a cutover which was aborted.
    let Standby { phase: Phase::Stopping, epoch, addresses, .. } = read_state(cluster).await?
    else {
        return Ok(None);
    };
    *held = held.take().or_else(|| closed.open().ok());
    let Some(bound) = held.as_ref().map(HttpListeners::sockets) else { return Ok(None) };
    for address in addresses.into_iter().map(|old| old.address) {
        let mut found = lookup_host(address.clone()).await.into_iter().flatten();
        if found.any(|old| bound.iter().any(|own| covers(*own, old))) {
            apply_step(cluster, Step::Hold { epoch, address }).await?;
        }
    }
    Ok(Some(epoch))
}
