//! The client inside a node. It sends the program's requests to the node's own server, without a
//! socket, and repeats them like any other client.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use raftwright_core::Time;
use raftwright_protocol::client_core::{ClientCore, ClientError, OpId, Output, Settings, Success};
use raftwright_protocol::wire::COMMAND_BYTES_MAX;
use raftwright_protocol::{ClientId, Reply, Request, UserId};
use raftwright_server::replica::{Origin, URGENT};
use raftwright_server::server::LOCAL;
use rand::RngExt;
use tokio::sync::oneshot;

use crate::clients::driver::Submission;

/// Time limit of an operation that has none of its own.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT: u64 = DEFAULT_TIMEOUT.as_millis() as u64;

/// Runs the operations of the program that embeds a node.
#[derive(Debug)]
pub(crate) struct LocalClient {
    /// Ordinary operations, and urgent ones. The server sees even request numbers from the first, and odd
    /// ones from the second.
    lanes: [Lane; 2],
}

/// A client with its own session, so that its writes do not wait for room in the window of another one.
#[derive(Debug)]
struct Lane {
    core: ClientCore,
    owner: ClientId,
    /// Open operations, with their users.
    waiting: BTreeMap<OpId, (UserId, oneshot::Sender<Result<Success, ClientError>>)>,
    last_op: u64,
    outputs: Vec<Output>,
    /// Requests for the server, with their numbers and users.
    requests: Vec<(u64, UserId, Request)>,
}

impl LocalClient {
    /// Creates the client of the server at `address`.
    pub(crate) fn new(address: String) -> Self {
        Self { lanes: [Lane::new(address.clone()), Lane::new(address)] }
    }

    /// Begins an operation.
    pub(crate) fn submit(&mut self, now: Time, submission: Submission) {
        self.lanes[usize::from(submission.is_urgent)].submit(now, submission);
    }

    /// Handles the server's reply to a request.
    pub(crate) fn handle_reply(&mut self, now: Time, request: u64, reply: Reply) {
        let lane = &mut self.lanes[(request % 2) as usize];
        lane.core.reply(now, request / 2, reply, &mut lane.outputs);
        lane.carry_out(now);
    }

    /// Handles the timeouts that have passed.
    pub(crate) fn handle_timeouts(&mut self, now: Time) {
        for lane in &mut self.lanes {
            if lane.core.next_deadline().is_some_and(|deadline| deadline <= now) {
                lane.core.timer(now, &mut lane.outputs);
                lane.carry_out(now);
            }
        }
    }

    /// Repeats the open requests, because a new server does not know them.
    pub(crate) fn handle_new_server(&mut self, now: Time) {
        for lane in &mut self.lanes {
            lane.requests.clear();
            if lane.core.pending() > 0 {
                lane.core.disconnected(now, &mut lane.outputs);
                lane.carry_out(now);
            }
        }
    }

    /// Repeats the refused requests at once, because the cluster time is about to run again.
    pub(crate) fn handle_new_leader(&mut self, now: Time) {
        for lane in &mut self.lanes {
            lane.core.retry_now(now, &mut lane.outputs);
            lane.carry_out(now);
        }
    }

    /// Returns the time at which [`Self::handle_timeouts`] must be called.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.lanes.iter().filter_map(|lane| lane.core.next_deadline()).min()
    }

    /// Returns `true` if there are requests for the server.
    pub(crate) fn has_requests(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.requests.is_empty())
    }

    /// Removes and returns the requests for the server, the urgent ones first.
    pub(crate) fn take_requests(&mut self, since_us: u64) -> Vec<(Origin, Request)> {
        let mut requests = Vec::new();
        for (place, client) in [(1, URGENT), (0, 0)] {
            let lane = &mut self.lanes[place];
            let (connection, owner) = (LOCAL, lane.owner);
            let origin = Origin { connection, client, since_us, owner, ..Origin::default() };
            requests.extend(lane.requests.drain(..).map(|(number, user, request)| {
                (Origin { request: 2 * number + place as u64, user, ..origin }, request)
            }));
        }
        requests
    }
}

impl Lane {
    fn new(address: String) -> Self {
        let secret = rand::rng().random();
        let settings = Settings {
            endpoints: vec![address],
            timeout: TIMEOUT,
            one_shot: false,
            command_bytes_max: COMMAND_BYTES_MAX,
            seed: rand::rng().random(),
            secret,
        };
        Self {
            core: ClientCore::new(settings),
            owner: ClientId::of_secret(secret),
            waiting: BTreeMap::new(),
            last_op: 0,
            outputs: Vec::new(),
            requests: Vec::new(),
        }
    }

    fn submit(&mut self, now: Time, submission: Submission) {
        let Submission { op, user, timeout, done, .. } = submission;
        self.last_op += 1;
        let id = OpId(self.last_op);
        self.waiting.insert(id, (user, done));
        self.core.submit_within(now, timeout.unwrap_or(TIMEOUT), id, op, &mut self.outputs);
        self.carry_out(now);
    }

    /// Carries out the outputs of the client logic. The server is always reachable.
    fn carry_out(&mut self, now: Time) {
        while !self.outputs.is_empty() {
            for output in mem::take(&mut self.outputs) {
                match output {
                    Output::Dial(_) => self.core.connected(now, &mut self.outputs),
                    Output::Ping(_) => self.core.heard(now, &mut self.outputs),
                    Output::Send { request, body, op } => {
                        let waiting = op.and_then(|op| self.waiting.get(&op));
                        // Sessions belong to this client, whoever writes in them.
                        let user = waiting.map_or(UserId::ROOT, |(user, _)| *user);
                        self.requests.push((request, user, body));
                    }
                    Output::Done(id, result) => {
                        if let Some((_, done)) = self.waiting.remove(&id) {
                            // The requester may have stopped waiting.
                            let _told = done.send(result.map(|success| *success));
                        }
                    }
                    Output::Close | Output::Notice(_) => {}
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftwright_protocol::client_core::Op;
    use raftwright_protocol::{Answer, Reason, Refusal};

    use super::*;

    fn submit(client: &mut LocalClient, is_urgent: bool) {
        let (op, done) = (Op::Write(Bytes::from_static(b"beer")), oneshot::channel().0);
        let user = UserId::ROOT;
        client.submit(Time(0), Submission { op, user, timeout: None, is_urgent, done });
    }

    /// Answers the only request, and returns it.
    fn answer(client: &mut LocalClient, answer: Answer) -> (Origin, Request) {
        let [(origin, request)] = client.take_requests(0).try_into().expect("one request");
        client.handle_reply(Time(0), origin.request, Reply { answer, forwarded_to: None });
        (origin, request)
    }

    #[test]
    fn an_urgent_write_does_not_wait_for_the_window_of_the_others() {
        let mut client = LocalClient::new(":1".into());
        (0..2000).for_each(|_| submit(&mut client, false));
        answer(&mut client, Answer::Registered { session: 2 });
        assert!(client.take_requests(0).len() < 2000);
        submit(&mut client, true);
        answer(&mut client, Answer::Registered { session: 3 });
        let (origin, request) = answer(&mut client, Refusal::not_applied(Reason::NoLeader).into());
        assert!(matches!(request, Request::Write { session: 3, .. }));
        assert_eq!(origin.client, URGENT);
    }

    #[test]
    fn a_new_leader_ends_the_pause_after_a_refusal() {
        let mut client = LocalClient::new(":1".into());
        submit(&mut client, true);
        // First the registration is refused, and then the write.
        for _ in 0..2 {
            answer(&mut client, Refusal::not_applied(Reason::NoLeader).into());
            assert!(!client.has_requests());
            client.handle_new_leader(Time(0));
            answer(&mut client, Answer::Registered { session: 2 });
        }
    }
}
