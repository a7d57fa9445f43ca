//! Tests fair queuing between clients, and the limits on a client's requests in progress and unread
//! responses.

use std::io::{self, Read};

use bytes::Bytes;
use raftwright_core::{NodeId, RequestId, Time, WriteId};
use raftwright_log::MemberIdentity;
use raftwright_protocol::client_core::{Op, OpId};
use raftwright_protocol::hello::{PeerIdentity, Role};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Answer, ClientId, Consistency, MemberChange, Outcome, Request, UserId};
use raftwright_replica::replica::{ClientLimits, Limits, Origin, Replica, URGENT};
use raftwright_replica::server::{
    Action, ConnectionId, End, LOCAL, LocalClients, NoHooks, Operation, ReplicaHooks, Server,
    UNIT_BYTES, WriteStatus,
};
use raftwright_replica::storage::snapshots::{SnapshotDone, SnapshotJob};
use raftwright_replica::{
    Admission, Entry, Extensions, Hosted, Queries, Raw, Snapshot, StateMachine,
};

use super::net::{NO_KEY, Net, ROOM, T, decoded, finish_job, member_with, settings, step, take};
use super::{LIST, connect_second_member, hello, identity};

/// The size of each response.
const ANSWER_BYTES: usize = 1 << 20;

const COSTLY: &str = "costly";
const DENIED: &str = "denied";

/// A state machine with large responses and one expensive command.
struct Talker;

impl StateMachine for Talker {
    const NAME: &str = "talker";
    const EXTENSIONS: Extensions<Self> = Extensions::NONE.with_admission().with_queries();
    type Codec = Raw;
    type Command = Bytes;
    type Response = ();

    fn apply(&mut self, _: Entry) -> io::Result<()> {
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

impl Admission for Talker {
    fn may_be_costly(command: &Bytes) -> bool {
        command == COSTLY
    }

    fn cost(&self, command: &Bytes) -> u32 {
        assert_ne!(command, DENIED, "the cost was estimated before the permission was checked");
        if command == COSTLY { u32::MAX } else { 0 }
    }
}

impl Queries for Talker {
    type Query = Bytes;
    type Answer = Bytes;

    fn query(&self, _: &Bytes) -> Bytes {
        vec![0; ANSWER_BYTES].into()
    }
}

/// The leader of a single-member cluster, with its pending disk write.
struct Leader {
    server: Server,
    now: Time,
    write_id: Option<WriteId>,
    /// The connection and the size in bytes of each frame that a client has not read yet.
    unread: Vec<(ConnectionId, usize)>,
    resumed: Vec<ConnectionId>,
}

/// Records the connection of each request that the replica receives, in order.
#[derive(Default)]
struct Asked(Vec<u64>);

impl ReplicaHooks for Asked {
    fn request(&mut self, _: &Replica, origin: &Origin, _: &Request) {
        self.0.push(origin.connection);
    }
}

impl Leader {
    fn leading(clients: ClientLimits) -> Self {
        let limits = Limits { clients, ..Limits::default() };
        let machine = (Box::new(Hosted::new(|| Talker)) as _, limits);
        let server = member_with(&settings(":1", &[":1"]), identity(&[":1"]), machine, Time(0));
        let (unread, resumed) = (Vec::new(), Vec::new());
        let mut leader = Self { server, now: Time(0), write_id: None, unread, resumed };
        let is_ready = |member: &raftwright_replica::server::Member| {
            let (replica, commit) = (member.replica(), member.replica().raft().commit_index());
            replica.raft().leader().is_some() && commit.0 > 0 && replica.applied_index() >= commit
        };
        while !leader.server.member().is_some_and(is_ready) {
            leader.now = leader.server.next_deadline().map_or(leader.now, |at| at.max(leader.now));
            leader.step();
            leader.persist();
        }
        leader
    }

    /// Runs one step, and returns the connection of each request that the replica received.
    fn step(&mut self) -> Vec<u64> {
        let mut asked = Asked::default();
        self.server.step(self.now, &mut asked);
        finish_job(&mut self.server, self.now);
        for action in take(&mut self.server) {
            match action {
                Action::Write { write_id: Some(write_id), .. } => self.write_id = Some(write_id),
                Action::Push { to, frame, .. } => self.unread.push((to, frame.byte_count())),
                Action::Resume(id) => self.resumed.push(id),
                // There is no disk. A shutdown must not wait for a snapshot that has failed.
                Action::Snapshot(SnapshotJob::Write(_)) => {
                    let failed = SnapshotDone::Written(Err("no disk".into()));
                    self.server
                        .member_mut()
                        .expect("a member")
                        .handle_snapshot_done(self.now, failed);
                }
                _ => {}
            }
        }
        asked.0
    }

    fn persist(&mut self) {
        if let (Some(write_id), Some(member)) = (self.write_id.take(), self.server.member_mut()) {
            member.handle_persisted(self.now, write_id, ROOM);
        }
    }

    /// Lets the clients read everything that was sent to them. Returns the number of bytes.
    fn read(&mut self) -> usize {
        let read = std::mem::take(&mut self.unread);
        for (id, _) in &read {
            self.server.handle_write_status(self.now, *id, WriteStatus::default());
        }
        read.into_iter().map(|(_, bytes)| bytes).sum()
    }

    fn connect(&mut self, id: u64) {
        let id = ConnectionId(id);
        self.server.handle_inbound_connection(self.now, id, NO_KEY);
        self.server.handle_frames(
            self.now,
            id,
            vec![hello(Role::Client, PeerIdentity::default())],
            0,
        );
    }

    fn ask(&mut self, id: u64, count: usize, request: &Request) {
        let ask = |id| Frame::Request { id, request: request.clone() };
        let frames = (0..count as u64).map(ask).collect();
        self.server.handle_frames(self.now, ConnectionId(id), frames, 0);
    }
}

/// Returns a request that appends an entry and needs no session.
fn write() -> Request {
    Request::Register { one_shot: true }
}

fn read() -> Request {
    Request::Read { query: Bytes::new(), consistency: Consistency::Local, wait: None }
}

#[test]
fn a_single_client_is_not_limited() {
    let mut leader = Leader::leading(ClientLimits::default());
    leader.connect(5);
    leader.ask(5, 1024, &write());
    assert_eq!(leader.step().len(), 1024);
}

#[test]
fn a_light_client_never_waits_and_greedy_ones_get_equal_shares() {
    let limits = ClientLimits { shared_max: 256, ..ClientLimits::default() };
    let mut leader = Leader::leading(limits);
    let (light, greedy) = (5, 10..18);
    leader.connect(light);
    for id in greedy.clone() {
        leader.connect(id);
        leader.ask(id, 500 * id as usize, &write());
    }
    leader.step();
    let mut begun = Vec::new();
    for round in 0..50 {
        leader.ask(light, 1, &write());
        let asked = leader.step();
        assert!(asked.contains(&light), "round {round}: the request has to wait");
        assert!(asked.len() as u32 <= limits.shared_max + 10 * limits.quantum);
        begun.extend(asked);
        leader.persist();
        leader.step();
        leader.read();
    }
    let shares = Vec::from_iter(greedy.map(|id| begun.iter().filter(|it| **it == id).count()));
    let is_fair = |share: &usize| share.abs_diff(shares[0]) <= limits.quantum as usize;
    assert!(shares[0] > 1000 && shares.iter().all(is_fair), "{shares:?}");
}

#[test]
fn batches_stay_full_beside_a_light_client_at_any_commit_latency() {
    let limits = ClientLimits::default();
    for commit_ms in [0, 5, 100] {
        let mut leader = Leader::leading(limits);
        (5..7).for_each(|id| leader.connect(id));
        leader.ask(6, 20_000, &write());
        for _ in 0..4 {
            leader.ask(5, 1, &write());
            assert!(leader.step().len() as u32 > limits.shared_max);
            leader.now = leader.now + commit_ms;
            leader.persist();
            leader.step();
            leader.read();
        }
    }
}

#[test]
fn fair_queuing_charges_requests_by_size() {
    let mut leader = Leader::leading(ClientLimits { shared_max: 4096, ..ClientLimits::default() });
    (5..8).for_each(|id| leader.connect(id));
    leader.ask(5, 4096 + 16, &write());
    leader.step();
    let command = vec![0; 99 * UNIT_BYTES].into();
    leader.ask(6, 100, &Request::write(1, 1, 1, command));
    leader.ask(7, 5000, &write());
    leader.persist();
    leader.step();
    let asked = leader.step();
    let count = |id| asked.iter().filter(|it| **it == id).count();
    assert!(count(6) > 10 && (100 * count(6)).abs_diff(count(7)) < 200, "{}", count(6));
}

#[test]
fn a_heavy_client_waits_while_entries_pile_up_before_the_disk_of_the_leader() {
    const REQUESTS: u64 = 4000;
    let clients = ClientLimits { shared_max: 64, ..ClientLimits::default() };
    let limits = Limits { clients, uncommitted_bytes_max: 64 * 1024, ..Limits::default() };
    let mut net = three_members(&limits);
    let leader = format!(":{}", net.leader(":1").expect("a leader").0);
    let committed = |net: &Net| {
        net.servers[&leader].member().expect("a member").replica().raft().commit_index().0
    };
    let before = committed(&net);

    net.hung_disk = Some((leader.clone(), None));
    let client = ConnectionId(1000);
    let server = net.servers.get_mut(&leader).expect("the leader");
    server.handle_inbound_connection(net.now, client, NO_KEY);
    server.handle_frames(net.now, client, vec![hello(Role::Client, PeerIdentity::default())], 0);
    let requests = (0..REQUESTS).map(|id| Frame::Request { id, request: write() }).collect();
    server.handle_frames(net.now, client, requests, 0);
    net.run(T / 2);
    let piled_up = committed(&net) - before;
    assert!((100..REQUESTS / 2).contains(&piled_up), "{piled_up}");

    net.resume_disk();
    net.run(T / 2);
    assert_eq!(committed(&net) - before, REQUESTS, "no request is refused");
}

fn connect_follower(leader: &mut Leader, id: u64) -> ConnectionId {
    // A learner leaves the leader a quorum by itself. Repeating the request has no effect.
    let change = MemberChange::Invite { address: ":2".into(), is_learner: true };
    let origin = Origin { connection: LOCAL, ..Origin::default() };
    leader.server.handle_request(origin, Request::Change { request: RequestId(1), change });
    leader.step();
    leader.persist();
    leader.step();
    let follower = ConnectionId(id);
    connect_second_member(&mut leader.server, leader.now, follower);
    follower
}

fn forward(client: u64) -> impl Fn(u64) -> Frame {
    let (owner, user) = (ClientId::default(), UserId::ROOT);
    move |id| Frame::Forward {
        id,
        client,
        owner,
        user,
        address: None,
        certificate: None,
        request: write(),
    }
}

#[test]
fn forwarded_requests_of_many_clients_share_one_limit() {
    let mut leader = Leader::leading(ClientLimits { shared_max: 48, ..ClientLimits::default() });
    let now = leader.now;
    // Connect twice, to check that the requests of a lost connection no longer count toward the
    // limit.
    for id in [5, 6] {
        let follower = connect_follower(&mut leader, id);
        leader.step();
        leader.read();
        let frames = (0..30_000).map(|id| forward(1 + id % 30)(id)).collect();
        leader.server.handle_frames(now, follower, frames, 0);
        let begun = leader.step().len();
        let rejected = leader.unread.iter().filter(|(to, _)| *to == follower).count();
        assert!((rejected..=rejected + begun).contains(&(30_000 - 16_384)), "{rejected} {begun}");
        leader.server.handle_frames(now, follower, vec![forward(99)(30_000)], 0);
        assert_eq!(leader.step().len(), 1, "a client with little work is served");
        leader.read();
        leader.server.handle_frames(now, follower, (40_000..40_200).map(forward(98)).collect(), 0);
        let begun = leader.step().len();
        let rejected = leader.unread.iter().filter(|(to, _)| *to == follower).count();
        assert_eq!(begun + rejected, 199, "one request of a new busy client waits for its turn");
        leader.server.handle_closed_connection(now, follower, None);
    }
}

#[test]
fn clients_whose_requests_are_forwarded_are_limited_separately() {
    let mut leader = Leader::leading(ClientLimits { shared_max: 48, ..ClientLimits::default() });
    let follower = connect_follower(&mut leader, 5);
    let now = leader.now;
    leader.server.handle_frames(now, follower, (0..1).map(forward(8)).collect(), 0);
    leader.server.handle_frames(now, follower, (1..1000).map(forward(7)).collect(), 0);
    assert_eq!(leader.step().len(), 1 + 64);
    leader.server.handle_frames(now, follower, (1000..1001).map(forward(8)).collect(), 0);
    assert_eq!(leader.step().len(), 1, "the other client of that member does not wait");
    leader.server.handle_frames(now, follower, (1001..1201).map(forward(URGENT)).collect(), 0);
    assert_eq!(leader.step().len(), 200, "urgent requests do not wait, although they are many");
    let mut count = 66;
    while count < 1001 {
        leader.now = leader.now + 1;
        leader.persist();
        count += leader.step().len();
    }
}

#[test]
fn a_client_that_reads_no_answers_receives_few() {
    let mut leader = Leader::leading(ClientLimits::default());
    leader.connect(5);
    leader.ask(5, 60, &read());
    let answers =
        |leader: &Leader| leader.unread.iter().filter(|(_, bytes)| *bytes > ANSWER_BYTES).count();
    (0..100).for_each(|_| drop(leader.step()));
    let most = (Limits::default().answer_bytes_max as usize).div_ceil(ANSWER_BYTES);
    assert_eq!(
        answers(&leader),
        most,
        "one step sends this many answers, and the next ones send none"
    );
    // Other clients still receive responses.
    leader.connect(6);
    leader.ask(6, 1, &read());
    leader.step();
    assert_eq!(answers(&leader), most + 1);
    let mut bytes = 0;
    for _ in 0..60 {
        bytes += leader.read();
        leader.step();
    }
    assert!(bytes > 61 * ANSWER_BYTES, "{bytes}");
}

#[test]
fn unread_answers_of_all_clients_are_limited() {
    let max = 20 * ANSWER_BYTES;
    let mut leader =
        Leader::leading(ClientLimits { unread_bytes_max: max, ..ClientLimits::default() });
    for id in 10..100 {
        leader.connect(id);
        leader.ask(id, 9, &read());
        leader.step();
    }
    let unread: usize = leader.unread.iter().map(|(_, bytes)| bytes).sum();
    assert!(unread > max - ANSWER_BYTES && unread < max + ANSWER_BYTES, "{unread}");
    leader.read();
    leader.ask(10, 1, &read());
    leader.step();
    assert!(leader.unread.iter().any(|(_, bytes)| *bytes > ANSWER_BYTES));
}

#[test]
fn a_ping_before_the_hello_does_not_skew_the_accounting_of_unread_responses() {
    let mut leader = Leader::leading(ClientLimits::default());
    let id = ConnectionId(10);
    leader.server.handle_inbound_connection(leader.now, id, NO_KEY);
    let frames = vec![Frame::Ping { nonce: 1 }, hello(Role::Client, PeerIdentity::default())];
    leader.server.handle_frames(leader.now, id, frames, 0);
    leader.step();
    leader.read();
    // If the server overestimated the unread bytes, it would reject this client's large read.
    leader.connect(11);
    leader.ask(11, 1, &read());
    assert_eq!(leader.step(), [11]);
    assert!(leader.unread.iter().any(|(_, bytes)| *bytes > ANSWER_BYTES));
}

#[test]
fn a_stopping_member_ends_with_the_answer_to_the_last_write() {
    let mut leader = Leader::leading(ClientLimits::default());
    leader.connect(5);
    leader.ask(5, 1, &write());
    leader.step();
    leader.server.stop(leader.now);
    leader.step();
    assert_eq!(leader.server.take_end(), None);
    leader.persist();
    leader.step();
    assert_eq!(leader.server.take_end(), None, "the state is not saved yet");
    for _ in 0..3 {
        leader.step();
    }
    assert_eq!(leader.server.take_end(), Some(End::Stopped));
}

#[test]
fn a_stopping_member_answers_all_requests_that_it_has_read() {
    let mut leader = Leader::leading(ClientLimits::default());
    leader.connect(5);
    leader.step();
    leader.unread.clear();
    leader.ask(5, 5000, &write());
    leader.step();
    leader.server.stop(leader.now);
    let mut answers = 0;
    while leader.server.take_end().is_none() {
        leader.persist();
        leader.step();
        answers += leader.unread.len();
        leader.read();
    }
    assert_eq!(answers, 5000);
}

/// A leader with in-process clients.
struct Inside {
    leader: Leader,
    clients: LocalClients<()>,
    last_op: u64,
}

/// Records the commands that the replica receives, in order.
#[derive(Default)]
struct Commands(Vec<Bytes>);

impl ReplicaHooks for Commands {
    fn request(&mut self, _: &Replica, _: &Origin, request: &Request) {
        if let Request::Write { command, .. } = request {
            self.0.push(command.clone());
        }
    }
}

impl Inside {
    /// Returns a leader whose in-process clients have opened two sessions.
    fn new() -> Self {
        let leader = Leader::leading(ClientLimits::default());
        let mut inside = Self { leader, clients: LocalClients::new(":1".into(), 7, 7), last_op: 0 };
        (1..=2).for_each(|client| _ = inside.write(client, "first"));
        assert_eq!(inside.finish().len(), 2);
        inside
    }

    fn write(&mut self, client: u64, command: &'static str) -> OpId {
        self.last_op += 1;
        let (id, op, user) = (OpId(self.last_op), Op::Write(command.into()), UserId::ROOT);
        let write = Operation {
            id,
            op,
            client: raftwright_replica::server::LocalClient::Requests(client),
            user,
            timeout: 60_000,
            address: None,
            certificate: None,
            wants_token: true,
            applies_locally: false,
            sharers: 0,
            relayed_for: None,
        };
        self.clients.submit(self.leader.now, write, ());
        id
    }

    /// Runs one step without completing any disk write. Returns the commands that the replica
    /// received.
    fn step(&mut self) -> Vec<Bytes> {
        let (Leader { server, now, write_id, .. }, mut taken) =
            (&mut self.leader, Commands::default());
        self.clients.send_requests(*now, 0, server);
        server.step(*now, &mut taken);
        finish_job(server, *now);
        for action in take(server) {
            match action {
                Action::Write { write_id: Some(id), .. } => *write_id = Some(id),
                Action::Answer { request, reply } => {
                    self.clients.handle_reply(*now, request, *reply)
                }
                _ => {}
            }
        }
        taken.0
    }

    /// Runs until all operations have finished. Returns the commands that the replica received.
    fn finish(&mut self) -> Vec<Bytes> {
        let mut taken = Vec::new();
        while self.clients.next_deadline().is_some() {
            taken.extend(self.step());
            self.leader.persist();
            self.leader.now = self.leader.now + 1;
        }
        taken
    }
}

#[test]
fn a_busy_local_client_does_not_delay_a_light_one() {
    let mut inside = Inside::new();
    (0..5000).for_each(|_| _ = inside.write(1, "greedy"));
    assert!(inside.step().len() < 5000);
    inside.write(2, "polite");
    assert_eq!(inside.step(), ["polite"]);
    inside.finish();
    assert_eq!(inside.clients.take_results().filter(|(_, result)| result.is_ok()).count(), 5003);
}

#[test]
fn a_withdrawn_write_that_waits_is_never_proposed() {
    let mut inside = Inside::new();
    inside.write(1, COSTLY);
    let withdrawn = inside.write(1, "withdrawn");
    inside.write(1, "kept");
    assert_eq!(inside.step(), [COSTLY]);
    inside.clients.cancel(inside.leader.now, withdrawn);
    assert_eq!(inside.finish(), ["kept"]);
}

#[test]
fn a_client_has_one_costly_command_in_the_log() {
    let mut inside = Inside::new();
    (0..50).for_each(|_| _ = inside.write(1, COSTLY));
    inside.write(2, "polite");
    assert_eq!(inside.step(), [COSTLY, "polite"]);
    assert_eq!(inside.finish().len(), 49);
}

#[test]
fn the_cost_of_a_denied_command_is_not_estimated() {
    let user = UserId::of_certificate("unknown");
    let origin = Origin { connection: LOCAL, client: 1, user, ..Origin::default() };
    Inside::new().leader.server.handle_request(origin, Request::without_session(DENIED.into()));
}

#[test]
fn costly_commands_of_a_client_are_limited_while_the_state_machine_is_busy() {
    let mut inside = Inside::new();
    inside.write(2, "slow");
    inside.step();
    inside.leader.persist();
    inside.leader.server.step(inside.leader.now, &mut NoHooks);
    let _job =
        inside.leader.server.member_mut().and_then(|member| member.take_job()).expect("a job");
    (0..50).for_each(|_| _ = inside.write(1, COSTLY));
    assert!((1..=6).contains(&inside.step().len()));
}

fn three_members(limits: &Limits) -> Net {
    let mut net = Net::default();
    for (id, address) in (1..).zip(LIST) {
        let me = MemberIdentity {
            id: NodeId(id),
            incarnation: id.into(),
            address: address.into(),
            ..identity(&LIST)
        };
        let machine = (Box::new(Hosted::new(|| Talker)) as _, limits.clone());
        let server = member_with(&settings(address, &LIST), me, machine, net.now);
        net.servers.insert(address.into(), server);
    }
    net.run(2 * T);
    net
}

#[test]
fn a_renewal_is_not_forwarded_behind_a_backlog_of_writes() {
    for is_lost in [false, true] {
        let mut net = three_members(&Limits::default());
        let raft = net.servers[":1"].member().unwrap().replica().raft();
        let (leader, now) = (raft.leader().expect("a leader"), net.now);
        let address = LIST[leader.0 as usize % 3];
        let follower = net.servers.get_mut(address).unwrap();
        let link = follower.member().unwrap().links().find(|(peer, _)| *peer == leader);
        let outbound = link.unwrap().1.expect("a connection");
        follower.handle_write_status(now, outbound, WriteStatus { waiting: 1 << 20, sent: None });

        let renewal = Request::without_session("renew".into());
        follower
            .handle_request(Origin { connection: LOCAL, client: 1, ..Origin::default() }, renewal);
        step(follower, now);
        let is_forward = |action: &Action| matches!(action, Action::Push { frame, .. } if matches!(decoded(frame.clone()), Frame::Forward { .. }));
        let push = take(follower).into_iter().find(is_forward).expect("it is forwarded");
        let Action::Push { to, .. } = push else { unreachable!() };
        assert_ne!(to, outbound);

        if is_lost {
            follower.handle_closed_connection(now, to, None);
        } else {
            net.carry_out(address, push);
        }
        net.run(100);
        match &net.answers[..] {
            [Answer::Rejected(rejection)] if is_lost => {
                assert_eq!(rejection.outcome, Outcome::Unknown)
            }
            [Answer::Written { .. }] if !is_lost => {}
            other => panic!("{other:?}"),
        }
    }
}
