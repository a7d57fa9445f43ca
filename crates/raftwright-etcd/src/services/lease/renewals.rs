//! Batches lease renewals. Every renewal is a write to the Raft log, so the renewals of all clients
//! are combined into shared commands.
//!
//! Batching delays a renewal, and the leader could expire the lease in the meantime. A renewal
//! therefore waits for a batch only while its lease is certain to stay alive. After that, it is
//! sent as a separate command.
//!
//! For example, suppose that this member sent the last renewal of a lease with a TTL of 5 s at
//! time 0. The lease cannot expire before 5 s, and [`RESERVE`] is 1 s:
//!
//! - A renewal that arrives at 2 s joins a batch. If the batch has not completed by 4 s, the
//!   renewal is also sent separately.
//! - A renewal that arrives at 4.5 s is sent separately right away.
//!
//! A renewal is also sent separately if this member has no record of the lease, for example because
//! the client used another member before.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use raftwright::frontend::Frontend;
use raftwright::{Node, UserId};
use raftwright_protocol::Consistency;
use raftwright_store::{Answer, Command, RENEWED_MAX, Refusal, Store};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::locked;
use crate::services::REQUEST_TIMEOUT;
use crate::status::{Code, Status};

/// Maximum number of leases in a request.
pub(crate) const REQUEST_IDS_MAX: usize = 1000;

/// If a batch has at least this many requests, the next batch is delayed to collect more. With only
/// a few clients, renewals are never delayed.
const BUSY_REQUESTS: usize = 4;

/// How long the next batch is delayed after a batch with at least [`BUSY_REQUESTS`] requests.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// The time allowed for a renewal to reach the leader. A renewal stops waiting for a batch this
/// long before its lease could expire.
const RESERVE: Duration = Duration::from_secs(1);

/// Maximum number of leases in [`EarliestExpiries`]. At this size it is cleared, because most
/// of its leases may no longer exist.
const TRACKED_LEASES_MAX: usize = 200_000;

/// How often [`open_session`] checks whether the cluster has any leases.
const LEASES_INTERVAL: Duration = Duration::from_millis(250);

/// The store's latest revision, and the TTL of each renewed lease in milliseconds. The TTL is 0 for
/// a lease that does not exist.
type Renewed = (u64, Vec<u64>);

/// Forwards the renewals that this member receives to the leader.
#[derive(Clone, Debug)]
pub(crate) struct Renewals {
    node: Node<Store>,
    /// Requests that are waiting for the next batch.
    queue: mpsc::Sender<Request>,
    expiries: Arc<Mutex<EarliestExpiries>>,
}

/// A lower bound on the expiry time of each lease, by lease ID.
///
/// Leases expire according to cluster time, which never runs faster than a real clock. A lease
/// therefore lives for at least its TTL after this member sent its grant or a renewal.
#[derive(Debug, Default)]
struct EarliestExpiries(HashMap<u64, Instant>);

#[derive(Debug)]
struct Request {
    user: UserId,
    ids: Vec<u64>,
    answer: oneshot::Sender<Result<Renewed, Status>>,
}

impl Renewals {
    /// Starts the background tasks that send renewals. The tasks finish once the node has stopped
    /// and the last clone of this value has been dropped.
    pub(crate) fn start(node: Node<Store>) -> Self {
        let node = node.urgent();
        let (queue, requests) = mpsc::channel(RENEWED_MAX);
        tokio::spawn(send_commands(node.clone(), requests));
        tokio::spawn(open_session(node.clone()));
        Self { node, queue, expiries: Arc::default() }
    }

    /// Records a new lease. `sent` is the time at which the grant was sent to the leader.
    pub(crate) fn note_grant(&self, id: u64, sent: Instant, ttl_ms: u64) {
        locked(&self.expiries).record(id, sent, ttl_ms);
    }

    /// Renews up to [`REQUEST_IDS_MAX`] leases on behalf of `user`.
    pub(crate) async fn renew(&self, user: UserId, ids: Vec<u64>) -> Result<Renewed, Status> {
        let sent = Instant::now();
        let renewed = timeout(REQUEST_TIMEOUT, self.send_in_time(user, &ids, sent)).await;
        let (revision, ttls_ms) = renewed.unwrap_or_else(|_| Err(Status::timed_out()))?;
        let mut expiries = locked(&self.expiries);
        for (id, ttl_ms) in ids.iter().zip(&ttls_ms) {
            expiries.record(*id, sent, *ttl_ms);
        }
        Ok((revision, ttls_ms))
    }

    /// Sends the renewals in a batch, and falls back to a separate command if the batch takes too
    /// long. It is harmless if both commands are applied.
    async fn send_in_time(
        &self,
        user: UserId,
        ids: &[u64],
        now: Instant,
    ) -> Result<Renewed, Status> {
        let shared = async {
            let (answer, answered) = oneshot::channel();
            self.queue.send(Request { user, ids: ids.to_vec(), answer }).await.ok()?;
            // If the shared renewal is dropped, the leases are renewed separately below.
            answered.await.ok()
        };
        let limit = locked(&self.expiries).wait_limit(ids, now);
        if let Some(limit) = limit
            && let Ok(Some(result)) = timeout_at(limit, shared).await
        {
            return result;
        }
        write(&self.node.as_user(user), ids.to_vec()).await
    }
}

impl EarliestExpiries {
    /// Records that a lease lives for `ttl_ms` from the time `sent`. A TTL of 0 means that the
    /// lease does not exist.
    fn record(&mut self, id: u64, sent: Instant, ttl_ms: u64) {
        if self.0.len() >= TRACKED_LEASES_MAX {
            self.0.clear();
        }
        match sent.checked_add(Duration::from_millis(ttl_ms)) {
            Some(expiry) if ttl_ms > 0 => self.0.insert(id, expiry),
            _ => self.0.remove(&id),
        };
    }

    /// Returns the deadline until which a renewal of these leases may wait for a batch. Returns
    /// `None` if it must not wait, because a lease is unknown or could expire soon.
    fn wait_limit(&self, ids: &[u64], now: Instant) -> Option<Instant> {
        let (first, rest) = ids.split_first()?;
        let mut earliest = *self.0.get(first)?;
        for id in rest {
            earliest = earliest.min(*self.0.get(id)?);
        }
        earliest.checked_sub(RESERVE).filter(|limit| *limit > now)
    }
}

/// Opens the client session that renewals use, as soon as the cluster has any leases. Otherwise the
/// first renewal on this member would be delayed by opening the session.
async fn open_session(node: Node<Store>) {
    while !node.has_ended() {
        let leases = node.read_inline_for_any_user(Consistency::Local, Store::lease_count).await;
        if leases.is_ok_and(|count| count > 0) && write(&node, Vec::new()).await.is_ok() {
            return;
        }
        sleep(LEASES_INTERVAL).await;
    }
}

/// Collects queued requests into batches, and sends each batch as one command per user.
async fn send_commands(node: Node<Store>, mut queue: mpsc::Receiver<Request>) {
    while let Some(first) = queue.recv().await {
        let mut count = first.ids.len();
        let mut requests = vec![first];
        // The size of the next request is not known in advance, so take it only if a request of the
        // maximum size would fit.
        while count + REQUEST_IDS_MAX <= RENEWED_MAX
            && let Ok(request) = queue.try_recv()
        {
            count += request.ids.len();
            requests.push(request);
        }

        let is_busy = requests.len() >= BUSY_REQUESTS;
        let mut by_user = BTreeMap::<UserId, Vec<Request>>::new();
        for request in requests {
            by_user.entry(request.user).or_default().push(request);
        }
        join_all(
            by_user.into_iter().map(|(user, requests)| renew_as(node.as_user(user), requests)),
        )
        .await;
        if is_busy {
            sleep(BUSY_PAUSE).await;
        }
    }
}

/// Sends one user's renewals in a single command.
///
/// The store rejects the whole command if the user may not renew one of the leases. In that case
/// each request is retried as a separate command, so that only the offending requests fail.
async fn renew_as(node: Node<Store>, requests: Vec<Request>) {
    let ids = requests.iter().flat_map(|request| &request.ids).copied().collect();
    match write(&node, ids).await {
        Err(status) if status.code == Code::PermissionDenied && requests.len() > 1 => {
            let alone = async |request: Request| {
                let result = write(&node, request.ids.clone()).await;
                answer_all(vec![request], &result);
            };
            join_all(requests.into_iter().map(alone)).await;
        }
        result => answer_all(requests, &result),
    }
}

/// Sends one `RenewLeases` command and decodes the result.
async fn write(node: &Node<Store>, ids: Vec<u64>) -> Result<Renewed, Status> {
    match Answer::decode(&node.write(Command::RenewLeases(ids).encode()).await?)? {
        Answer::Renewed { revision, ttls_ms } => Ok((revision, ttls_ms)),
        Answer::Refused(refusal) => Err(refusal.into()),
        _ => Err(Refusal::Malformed.into()),
    }
}

/// Splits the result of a batch, and sends each request the TTLs of its own leases.
fn answer_all(requests: Vec<Request>, result: &Result<Renewed, Status>) {
    let mut first = 0;
    for Request { ids, answer, .. } in requests {
        let part = match result {
            Ok((revision, ttls_ms)) => {
                Ok((*revision, ttls_ms.iter().skip(first).take(ids.len()).copied().collect()))
            }
            Err(status) => Err(status.clone()),
        };
        first += ids.len();
        // The client may have disconnected.
        let _sent = answer.send(part);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_waits_only_while_all_its_leases_are_certain_to_last() {
        let mut expiries = EarliestExpiries::default();
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        expiries.record(1, start, 3000);
        expiries.record(2, start, 60_000);
        assert_eq!(expiries.wait_limit(&[2], after(1)), Some(after(59)));
        assert_eq!(expiries.wait_limit(&[2, 1], after(1)), Some(after(2)));
        assert_eq!(expiries.wait_limit(&[2, 1], after(2)), None);
        assert_eq!(expiries.wait_limit(&[2, 3], after(1)), None, "lease 3 is unknown here");
        expiries.record(2, after(1), 0);
        assert_eq!(expiries.wait_limit(&[2], after(1)), None);
    }

    #[test]
    fn each_request_gets_the_times_of_its_leases() {
        let request = |ids: Vec<u64>| {
            let (answer, answered) = oneshot::channel();
            (Request { user: UserId::ROOT, ids, answer }, answered)
        };
        let (requests, answers): (Vec<_>, Vec<_>) =
            [vec![1, 2], vec![], vec![3]].map(request).into_iter().unzip();
        answer_all(requests, &Ok((7, vec![10, 0, 30])));
        let times = answers.into_iter().map(|mut answer| answer.try_recv().unwrap().unwrap());
        assert!(times.eq([(7, vec![10, 0]), (7, vec![]), (7, vec![30])]));
    }
}
