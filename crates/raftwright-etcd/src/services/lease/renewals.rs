//! Renewals of leases. Each is a write, so those of all clients share commands.
//!
//! The leader does not know of a renewal that waits here, and would end its lease. So a renewal waits for
//! a shared command only while its lease is certain to last. Otherwise it gets a command of its own.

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

/// Number of requests in a command at or above which the next one waits for more. A few clients never wait.
const BUSY_REQUESTS: usize = 4;

/// Time for which a command waits for more requests.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// Time reserved for a renewal to reach the leader. It does not wait for a batch if its lease may end sooner.
const RESERVE: Duration = Duration::from_secs(1);

/// Number of leases whose earliest ends are kept. Then all are forgotten, because most may be gone.
const KNOWN_MAX: usize = 200_000;

/// Interval at which a member without a session for renewals looks for leases.
const LEASES_INTERVAL: Duration = Duration::from_millis(250);

/// The newest revision, and the time of each lease in milliseconds; 0 if it does not exist.
type Renewed = (u64, Vec<u64>);

/// Sends the renewals that arrive at this member.
#[derive(Clone, Debug)]
pub(crate) struct Renewals {
    node: Node<Store>,
    /// Requests that wait for a shared command.
    queue: mpsc::Sender<Request>,
    ends: Arc<Mutex<EarliestEnds>>,
}

/// Times before which leases do not expire, by id. The cluster time is never faster than a clock, so a
/// lease lasts for its TTL after this member has sent its grant or a renewal.
#[derive(Debug, Default)]
struct EarliestEnds(HashMap<u64, Instant>);

#[derive(Debug)]
struct Request {
    user: UserId,
    ids: Vec<u64>,
    answer: oneshot::Sender<Result<Renewed, Status>>,
}

impl Renewals {
    /// Starts the tasks that send the commands. They end with the node and the last clone of this value.
    pub(crate) fn start(node: Node<Store>) -> Self {
        let node = node.urgent();
        let (queue, requests) = mpsc::channel(RENEWED_MAX);
        tokio::spawn(send_commands(node.clone(), requests));
        tokio::spawn(open_session(node.clone()));
        Self { node, queue, ends: Arc::default() }
    }

    /// Records a new lease, whose grant was sent at this time.
    pub(crate) fn note_grant(&self, id: u64, sent: Instant, ttl_ms: u64) {
        locked(&self.ends).record(id, sent, ttl_ms);
    }

    /// Renews at most [`REQUEST_IDS_MAX`] leases.
    pub(crate) async fn renew(&self, user: UserId, ids: Vec<u64>) -> Result<Renewed, Status> {
        let sent = Instant::now();
        let renewed = timeout(REQUEST_TIMEOUT, self.send_in_time(user, &ids, sent)).await;
        let (revision, ttls_ms) = renewed.unwrap_or_else(|_| Err(Status::timed_out()))?;
        let mut ends = locked(&self.ends);
        for (id, ttl_ms) in ids.iter().zip(&ttls_ms) {
            ends.record(*id, sent, *ttl_ms);
        }
        Ok((revision, ttls_ms))
    }

    /// Sends a request in a shared command, or alone if that takes too long. It does no harm if both arrive.
    async fn send_in_time(
        &self,
        user: UserId,
        ids: &[u64],
        now: Instant,
    ) -> Result<Renewed, Status> {
        let shared = async {
            let (answer, answered) = oneshot::channel();
            self.queue.send(Request { user, ids: ids.to_vec(), answer }).await.ok()?;
            answered.await.ok()
        };
        let limit = locked(&self.ends).wait_limit(ids, now);
        if let Some(limit) = limit
            && let Ok(Some(result)) = timeout_at(limit, shared).await
        {
            return result;
        }
        write(&self.node.as_user(user), ids.to_vec()).await
    }
}

impl EarliestEnds {
    /// Records that a lease has this TTL from `sent` on; 0 if it does not exist.
    fn record(&mut self, id: u64, sent: Instant, ttl_ms: u64) {
        if self.0.len() >= KNOWN_MAX {
            self.0.clear();
        }
        match sent.checked_add(Duration::from_millis(ttl_ms)).filter(|_| ttl_ms > 0) {
            Some(end) => self.0.insert(id, end),
            None => self.0.remove(&id),
        };
    }

    /// Returns the time until which the renewal of these leases may wait; `None` if it may not.
    fn wait_limit(&self, ids: &[u64], now: Instant) -> Option<Instant> {
        let limit = |id| self.0.get(id)?.checked_sub(RESERVE).filter(|limit| *limit > now);
        ids.iter().map(limit).min().flatten()
    }
}

/// Opens the client session for renewals as soon as the cluster has leases. Otherwise the first renewal at
/// this member would wait for that.
async fn open_session(node: Node<Store>) {
    while !node.has_ended() {
        let leases = node.read_inline_for_any_user(Consistency::Local, Store::lease_count).await;
        if leases.is_ok_and(|count| count > 0) && write(&node, Vec::new()).await.is_ok() {
            return;
        }
        sleep(LEASES_INTERVAL).await;
    }
}

async fn send_commands(node: Node<Store>, mut queue: mpsc::Receiver<Request>) {
    while let Some(first) = queue.recv().await {
        let mut count = first.ids.len();
        let mut requests = vec![first];
        // The size of the next request is unknown, so the largest one must still fit.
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

/// Sends the renewals of one user in one command. The store refuses all of them for one lease that the user may not
/// renew, so each request then gets a command of its own.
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

async fn write(node: &Node<Store>, ids: Vec<u64>) -> Result<Renewed, Status> {
    match Answer::decode(&node.write(Command::RenewLeases(ids).encode()).await?)? {
        Answer::Renewed { revision, ttls_ms } => Ok((revision, ttls_ms)),
        Answer::Refused(refusal) => Err(refusal.into()),
        _ => Err(Refusal::Malformed.into()),
    }
}

/// Gives each request its part of the result.
fn answer_all(requests: Vec<Request>, result: &Result<Renewed, Status>) {
    let mut first = 0;
    for Request { ids, answer, .. } in requests {
        let part = result.as_ref().map(|(revision, ttls_ms)| {
            (*revision, ttls_ms.iter().skip(first).take(ids.len()).copied().collect())
        });
        first += ids.len();
        // The client may be gone.
        let _sent = answer.send(part.map_err(Status::clone));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_waits_only_while_all_its_leases_are_certain_to_last() {
        let mut ends = EarliestEnds::default();
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        ends.record(1, start, 3000);
        ends.record(2, start, 60_000);
        assert_eq!(ends.wait_limit(&[2], after(1)), Some(after(59)));
        assert_eq!(ends.wait_limit(&[2, 1], after(1)), Some(after(2)));
        assert_eq!(ends.wait_limit(&[2, 1], after(2)), None);
        assert_eq!(ends.wait_limit(&[2, 3], after(1)), None, "another member has renewed it");
        ends.record(2, after(1), 0);
        assert_eq!(ends.wait_limit(&[2], after(1)), None);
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
