//! Tests that new servers with a backup target create no cluster while a restore may be needed.
//! Frames, jobs and crashes are interleaved at random.

use std::collections::{BTreeMap, VecDeque};

use raftwright_core::{NodeId, Random, Time};
use raftwright_log::{InitialMember, MemberIdentity, NodeState};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Answer, Reason, Request};
use raftwright_replica::replica::Origin;
use raftwright_replica::server::bootstrap::cluster_id;
use raftwright_replica::server::{
    Action, BackupJob, BackupResult, ClusterState, ConnectionId, End, Joining, LOCAL, NoConnection,
    Server, Settings, WriteStatus,
};

use super::net::{NO_KEY, decoded, member, settings, step, take};

const ALL: [&str; 5] = ["a:1", "b:1", "c:1", "d:1", "e:1"];

struct Host {
    settings: Settings,
    dir: NodeState,
    server: Option<Server>,
    job: Option<BackupJob>,
}

/// What an examination of the backup target finds.
#[derive(Clone, Copy)]
enum Target {
    Unreachable,
    Empty,
    Backup,
}

struct World {
    now: Time,
    random: Random,
    hosts: Vec<Host>,
    target: Target,
    /// For each open end of a connection, its host and the frames on their way to it. `None` closes
    /// the connection. The other end of the connection `id` is `id ^ 1`.
    ends: BTreeMap<u64, (usize, VecDeque<Option<Frame>>)>,
    last_connection: u64,
    jobs: usize,
    answers: Vec<Answer>,
}

impl World {
    /// Creates `size` stopped hosts, which are the initial members.
    fn new(seed: u64, size: usize, target: Target) -> Self {
        let host = |(at, address): (usize, &&str)| Host {
            settings: settings(address, &ALL[..size]),
            dir: NodeState::New { incarnation: at as u128 + 1 },
            server: None,
            job: None,
        };
        Self {
            now: Time(0),
            random: Random::new(seed),
            hosts: ALL[..size].iter().enumerate().map(host).collect(),
            target,
            ends: BTreeMap::new(),
            last_connection: 0,
            jobs: 0,
            answers: Vec::new(),
        }
    }

    /// Makes a host a member of an old cluster of all hosts.
    fn give_data(&mut self, at: usize) {
        let old = |(at, address): (usize, &&str)| InitialMember {
            address: (*address).into(),
            incarnation: 100 + at as u128,
        };
        let initial_members = Vec::from_iter(ALL[..self.hosts.len()].iter().enumerate().map(old));
        let InitialMember { address, incarnation } = initial_members[at].clone();
        let (cluster, id) = (cluster_id(&initial_members), NodeId(at as u64 + 1));
        let me = MemberIdentity {
            incarnation,
            cluster,
            id,
            address,
            initial_members,
            lineage: Default::default(),
        };
        self.hosts[at].dir = NodeState::Member(me);
    }

    fn start(&mut self, at: usize) {
        let (now, seed) = (self.now, self.random.next_u64());
        let Host { settings, dir, server, .. } = &mut self.hosts[at];
        server.get_or_insert_with(|| match dir.clone() {
            NodeState::New { incarnation } => {
                let new = Joining::with_backup(settings.clone(), incarnation, seed, now);
                Server::Joining(Box::new(new))
            }
            NodeState::Member(me) => member(settings, me, now),
            NodeState::Removed(..) => unreachable!("no member is removed"),
        });
    }

    fn start_all(&mut self) {
        (0..self.hosts.len()).for_each(|at| self.start(at));
    }

    fn kill(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        (host.server, host.job) = (None, None);
        let own = self.ends.iter().filter(|(_, (host, _))| *host == at).map(|(id, _)| *id);
        Vec::from_iter(own).into_iter().for_each(|id| self.close(id));
    }

    fn close(&mut self, id: u64) {
        self.ends.remove(&id);
        self.send(id, None);
    }

    fn send(&mut self, from: u64, frame: Option<Frame>) {
        if let Some((_, queue)) = self.ends.get_mut(&(from ^ 1)) {
            queue.push_back(frame);
        }
    }

    /// Passes an event to a server, steps the server, and executes its actions.
    fn with(&mut self, at: usize, event: impl FnOnce(&mut Server, Time)) {
        let (now, host) = (self.now, &mut self.hosts[at]);
        let Some(server) = &mut host.server else { return };
        event(server, now);
        step(server, now);
        if let Server::Joining(joining) = server
            && let Some(job) = joining.take_backup_job(now)
        {
            assert_eq!(host.job.replace(job), None, "two jobs at once");
            self.jobs += 1;
        }
        let (actions, end) = (take(server), server.take_end());
        actions.into_iter().for_each(|action| self.execute(at, action));
        if end == Some(End::Member) {
            self.kill(at);
            self.start(at);
        }
    }

    fn execute(&mut self, at: usize, action: Action) {
        let now = self.now;
        match action {
            Action::Push { to, frame, .. } => {
                self.send(to.0, Some(decoded(frame)));
                let server = self.hosts[at].server.as_mut().expect("it runs");
                server.handle_write_status(now, to, WriteStatus::default());
            }
            Action::Close(id) => self.close(id.0),
            Action::Dial { dial, address, .. } => {
                let other = ALL.iter().position(|it| *it == address).expect("a known address");
                let mut result = Err(NoConnection::Refused);
                if let Some(server) = self.hosts.get_mut(other).and_then(|it| it.server.as_mut()) {
                    self.last_connection += 2;
                    let id = self.last_connection;
                    self.ends.insert(id, (at, VecDeque::new()));
                    self.ends.insert(id ^ 1, (other, VecDeque::new()));
                    server.handle_inbound_connection(now, ConnectionId(id ^ 1), NO_KEY);
                    result = Ok((ConnectionId(id), NO_KEY));
                }
                let server = self.hosts[at].server.as_mut().expect("it runs");
                server.handle_dial_result(now, dial, result);
            }
            Action::Store(NodeState::Member(me)) => self.hosts[at].dir = NodeState::Member(me),
            Action::Answer { reply, .. } => self.answers.push(reply.answer),
            _ => {}
        }
    }

    /// Delivers one frame on a random connection, if any is in transit.
    fn deliver(&mut self) {
        let mut busy = Vec::from_iter(self.ends.iter_mut().filter(|(_, (_, it))| !it.is_empty()));
        if busy.is_empty() {
            return;
        }
        let (&id, (at, queue)) = busy.swap_remove(self.random.below(busy.len() as u64) as usize);
        let (at, connection) = (*at, ConnectionId(id));
        if let Some(frame) = queue.pop_front().flatten() {
            self.with(at, |server, now| server.handle_frames(now, connection, vec![frame], 0));
        } else {
            self.ends.remove(&id);
            self.with(at, |server, now| server.handle_closed_connection(now, connection, None));
        }
    }

    fn finish_job(&mut self, at: usize) {
        if self.hosts[at].job.take().is_none() {
            return;
        }
        let result = match self.target {
            Target::Unreachable => BackupResult::Wait("unreachable".into()),
            Target::Empty => BackupResult::Empty,
            Target::Backup => BackupResult::Wait("a backup".into()),
        };
        self.with(at, |server, now| match server {
            Server::Joining(joining) => joining.handle_backup_result(now, result),
            Server::Member(_) => unreachable!("a member has no job"),
        });
    }

    fn pick_host(&mut self) -> usize {
        self.random.below(self.hosts.len() as u64) as usize
    }

    /// Runs one random event that is not a fault.
    fn advance(&mut self) {
        match self.random.below(12) {
            0 => {
                self.now = self.now + 100;
                (0..self.hosts.len()).for_each(|at| self.with(at, |_, _| {}));
            }
            1 => {
                let at = self.pick_host();
                self.finish_job(at);
            }
            _ => self.deliver(),
        }
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now + seconds * 1000;
        while self.now < end && self.members().len() < self.hosts.len() {
            self.advance();
        }
    }

    /// Returns the cluster ID of each host that has data.
    fn members(&self) -> Vec<u128> {
        self.hosts.iter().filter_map(|host| host.dir.cluster()).collect()
    }

    fn init(&mut self) -> Answer {
        let origin = Origin { connection: LOCAL, request: 1, ..Origin::default() };
        self.with(0, |server, _| server.handle_request(origin, Request::Init));
        self.run(10);
        self.answers.pop().expect("an answer")
    }
}

#[test]
fn the_members_form_one_cluster_despite_crashes_and_a_failing_target() {
    for seed in 0..45 {
        let size = 2 + seed as usize % 3;
        let mut world = World::new(seed, size, Target::Unreachable);
        for _ in 0..1000 {
            let at = world.pick_host();
            match world.random.below(150) {
                0 => world.kill(at),
                1 => world.target = Target::Empty,
                2 => world.target = Target::Unreachable,
                3..12 => world.start(at),
                _ => world.advance(),
            }
        }
        world.target = Target::Empty;
        world.start_all();
        world.run(60);
        let members = world.members();
        assert_eq!(members, vec![members[0]; size], "seed {seed}");
    }
}

#[test]
fn the_target_is_not_needed_while_an_initial_member_has_data_or_is_absent() {
    for (seed, is_absent) in (0..10).zip([false, true].into_iter().cycle()) {
        let mut world = World::new(seed, 3, Target::Backup);
        world.give_data(2);
        (0..if is_absent { 2 } else { 3 }).for_each(|at| world.start(at));
        world.run(20);
        assert_eq!((world.members().len(), world.jobs), (1, 0));
    }
}

#[test]
fn no_bootstrap_path_creates_a_cluster_before_the_backup_target_is_known_to_be_empty() {
    for (size, state) in [(3, None), (1, Some(ClusterState::New)), (1, None)] {
        for target in [Target::Empty, Target::Backup] {
            let mut world = World::new(1, size, Target::Unreachable);
            world.hosts.iter_mut().for_each(|host| host.settings.cluster_state = state);
            world.start_all();
            world.run(10);
            let needs_init = world.hosts[0].settings.needs_init();
            if needs_init {
                let Answer::Rejected(rejection) = world.init() else { panic!("it was created") };
                assert_eq!(rejection.reason, Reason::Invalid("unreachable".into()));
            }
            assert!(world.members().is_empty());

            world.target = target;
            world.run(10);
            if let Target::Empty = target {
                assert!(!needs_init || matches!(world.init(), Answer::Initialized { .. }));
                assert_eq!(world.members().len(), size);
            } else {
                assert!(world.members().is_empty());
            }
        }
    }
}

#[test]
fn an_outdated_view_of_the_target_does_not_count() {
    let mut world = World::new(1, 2, Target::Empty);
    world.start_all();
    while world.hosts[0].job.is_none() {
        world.deliver();
        (0..2).for_each(|at| world.with(at, |_, _| {}));
    }
    world.finish_job(0);
    world.kill(1);
    world.run(10);

    // The second server has another target, which is empty. The first one's has a backup by now.
    world.start(1);
    for _ in 0..100 {
        world.now = world.now + 100;
        (0..2).for_each(|at| world.with(at, |_, _| {}));
        (0..10).for_each(|_| world.deliver());
        world.finish_job(1);
    }
    assert!(world.members().is_empty());
}
