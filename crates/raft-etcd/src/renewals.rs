//! Renewals of leases. Each is a write, so those of all clients share commands.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use raft_node::{Node, UserId};
use raft_store::{Answer, Command, RENEWED_MAX, Refusal, Store};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::service::REQUEST_TIMEOUT;
use crate::status::{Code, Status};

/// Maximum number of leases in a request.
pub(crate) const REQUEST_IDS_MAX: usize = 1000;

/// Number of requests in a command at or above which the next one waits for more. A few clients never wait.
const BUSY_REQUESTS: usize = 4;

/// Time for which a command waits for more requests.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// The newest revision, and the time of each lease in milliseconds; 0 if it does not exist.
type Renewed = (u64, Vec<u64>);

/// Queue of requests for renewals.
#[derive(Clone, Debug)]
pub(crate) struct Renewals(mpsc::Sender<Request>);

#[derive(Debug)]
struct Request {
    user: UserId,
    ids: Vec<u64>,
    answer: oneshot::Sender<Result<Renewed, Status>>,
}

impl Renewals {
    /// Starts the task that sends the commands. It ends with the last clone of the queue.
    pub(crate) fn start(node: Node<Store>) -> Self {
        let (sender, requests) = mpsc::channel(RENEWED_MAX);
        tokio::spawn(send_commands(node, requests));
        Self(sender)
    }

    /// Renews at most [`REQUEST_IDS_MAX`] leases.
    pub(crate) async fn renew(&self, user: UserId, ids: Vec<u64>) -> Result<Renewed, Status> {
        let (answer, answered) = oneshot::channel();
        let renewed = async {
            self.0.send(Request { user, ids, answer }).await.ok()?;
            answered.await.ok()
        };
        let renewed = timeout(REQUEST_TIMEOUT, renewed).await.ok().flatten();
        renewed.unwrap_or_else(|| Err(Status::timed_out()))
    }
}

async fn send_commands(node: Node<Store>, mut queue: mpsc::Receiver<Request>) {
    while let Some(first) = queue.recv().await {
        let (mut count, mut requests) = (first.ids.len(), vec![first]);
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
