//! Tests how new servers with a backup target agree on their initial state. Frames, jobs, crashes
//! and late uploads are interleaved at random.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raftwright_core::{NodeId, Random, Time};
use raftwright_log::{InitialMember, MemberIdentity, NodeState};
use raftwright_protocol::bootstrap::RestorePoint;
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Answer, Reason, Request};
use raftwright_server::replica::Origin;
use raftwright_server::server::binding::ConnectionId;
use raftwright_server::server::bootstrap::cluster_id;
use raftwright_server::server::{
    Action, BackupJob, BackupResult, ClusterState, Downloaded, End, Joining, LOCAL, NoConnection,
    Server, Settings, WriteStatus,
};

use super::net::{NO_KEY, decoded, member, settings, step, take};

const ALL: [&str; 5] = ["a:1", "b:1", "c:1", "d:1", "e:1"];

/// The contents of a data directory.
#[derive(Clone, Debug)]
enum Dir {
    /// The incarnation, and the points that were proposed.
    New(u128, BTreeSet<RestorePoint>),
    /// A member, and the point from which it was restored.
    Member(MemberIdentity, Option<RestorePoint>),
}

struct Host {
    settings: Settings,
    dir: Dir,
    server: Option<Server>,
    job: Option<BackupJob>,
    /// The point that the running process has downloaded last.
    downloaded: Option<RestorePoint>,
}

/// What an examination of the backup target finds.
#[derive(Clone, Copy)]
enum Target {
    Unreachable,
    Empty,
    /// A backup that ends at this index, of a cluster that consisted of the first `members` hosts.
    Backup {
        end: u64,
        members: usize,
    },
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
    /// How often a server had to restore another point than the one it had downloaded.
    late_restores: usize,
    answers: Vec<Answer>,
}

impl World {
    /// Creates `size` stopped hosts, of which the first `listed` are the initial members.
    fn new(seed: u64, size: usize, listed: usize, target: Target) -> Self {
        let host = |(at, address): (usize, &&str)| Host {
            settings: settings(address, &ALL[..listed]),
            dir: Dir::New(at as u128 + 1, BTreeSet::new()),
            server: None,
            job: None,
            downloaded: None,
        };
        Self {
            now: Time(0),
            random: Random::new(seed),
            hosts: ALL[..size].iter().enumerate().map(host).collect(),
            target,
            ends: BTreeMap::new(),
            last_connection: 0,
            jobs: 0,
            late_restores: 0,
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
        let me = MemberIdentity { incarnation, cluster, id, address, initial_members };
        self.hosts[at].dir = Dir::Member(me, None);
    }

    fn start(&mut self, at: usize) {
        let (now, seed) = (self.now, self.random.next_u64());
        let Host { settings, dir, server, .. } = &mut self.hosts[at];
        server.get_or_insert_with(|| match dir.clone() {
            Dir::New(incarnation, proposed) => {
                let new = Joining::with_backup(settings.clone(), incarnation, proposed, seed, now);
                Server::Joining(Box::new(new))
            }
            Dir::Member(me, _) => member(settings, me, now),
        });
    }

    fn start_all(&mut self) {
        (0..self.hosts.len()).for_each(|at| self.start(at));
    }

    fn kill(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        (host.server, host.job, host.downloaded) = (None, None, None);
        let own = self.ends.iter().filter(|(_, (host, _))| *host == at).map(|(id, _)| *id);
        Vec::from_iter(own).into_iter().for_each(|id| self.close(id));
    }

    fn wipe(&mut self, at: usize) {
        self.kill(at);
        self.hosts[at].dir = Dir::New(self.random.next_u64().into(), BTreeSet::new());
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
            Action::Store(NodeState::Member(me)) => self.hosts[at].dir = Dir::Member(me, None),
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
        let host = &mut self.hosts[at];
        let Some(job) = host.job.take() else { return };
        let Dir::New(_, proposed) = &mut host.dir else { return };
        let result = match (job, self.target) {
            (_, Target::Unreachable) => BackupResult::Wait("unreachable".into()),
            (BackupJob::Examine, Target::Empty) => BackupResult::Empty,
            (BackupJob::Examine, Target::Backup { end, members }) => {
                let point = RestorePoint { backup: 7, index: end, digest: !end };
                proposed.insert(point);
                host.downloaded = Some(point);
                let members = Vec::from_iter(ALL[..members].iter().map(|it| (*it).to_owned()));
                BackupResult::Downloaded(Downloaded { point, voters: members.clone(), members })
            }
            (BackupJob::Prepare(me, point), _) => {
                self.late_restores += usize::from(host.downloaded != Some(point));
                host.dir = Dir::Member(me, Some(point));
                BackupResult::Prepared
            }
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

    /// Returns the cluster ID and the restore point of each host that has data.
    fn members(&self) -> Vec<(u128, Option<RestorePoint>)> {
        let data = |host: &Host| match &host.dir {
            Dir::New(..) => None,
            Dir::Member(me, point) => Some((me.cluster, *point)),
        };
        self.hosts.iter().filter_map(data).collect()
    }

    fn assert_restored(&self, count: usize) {
        let members = self.members();
        assert_eq!(members.len(), count, "{members:?}");
        assert!(members.iter().all(|it| *it == members[0] && it.1.is_some()), "{members:?}");
    }

    fn init(&mut self) -> Answer {
        let origin = Origin { connection: LOCAL, request: 1, ..Origin::default() };
        self.with(0, |server, _| server.handle_request(origin, Request::Init));
        self.run(10);
        self.answers.pop().expect("an answer")
    }
}

#[test]
fn the_members_restore_one_point_despite_crashes_and_late_uploads() {
    let mut late_restores = 0;
    for seed in 0..45 {
        let size = 2 + seed as usize % 3;
        let mut end = 10;
        let mut world = World::new(seed, size, size, Target::Backup { end, members: size });
        for _ in 0..2500 {
            // Faults matter most while some servers have formed the cluster and others have not.
            let is_forming =
                world.hosts.iter().any(|it| matches!(it.job, Some(BackupJob::Prepare(..))));
            let at = world.pick_host();
            match world.random.below(if is_forming { 40 } else { 1500 }) {
                0 => world.kill(at),
                1..4 => {
                    end += 1;
                    world.target = Target::Backup { end, members: size };
                }
                4..30 if !is_forming => world.start(at),
                _ => world.advance(),
            }
        }
        world.start_all();
        world.run(60);
        world.assert_restored(size);
        late_restores += world.late_restores;

        // The volumes are lost again, one after the other.
        let first = world.members()[0];
        for at in 0..size {
            world.wipe(at);
            world.start(at);
            world.run(1);
        }
        world.run(60);
        world.assert_restored(size);
        assert_ne!(world.members()[0].0, first.0, "seed {seed}");
    }
    assert!(late_restores > 3, "only {late_restores} servers have missed the agreement");
}

#[test]
fn the_target_is_not_needed_while_an_initial_member_has_data_or_is_absent() {
    for (seed, is_absent) in (0..10).zip([false, true].into_iter().cycle()) {
        let mut world = World::new(seed, 3, 3, Target::Backup { end: 10, members: 3 });
        world.give_data(2);
        (0..if is_absent { 2 } else { 3 }).for_each(|at| world.start(at));
        world.run(20);
        assert_eq!((world.members().len(), world.jobs), (1, 0));
    }
}

#[test]
fn every_former_member_must_respond_without_data() {
    for seed in 0..10 {
        let mut world = World::new(seed, 4, 3, Target::Backup { end: 10, members: 4 });
        (0..3).for_each(|at| world.start(at));
        world.run(20);
        assert_eq!(world.members(), []);

        // This member has another cluster's data, so it does not dial the initial members.
        let own = InitialMember { address: ALL[3].into(), incarnation: 9 };
        let (cluster, initial_members) = (cluster_id(std::slice::from_ref(&own)), vec![own]);
        let address = ALL[3].into();
        let me =
            MemberIdentity { incarnation: 9, cluster, id: NodeId(1), address, initial_members };
        world.hosts[3].dir = Dir::Member(me, None);
        world.start(3);
        world.run(20);
        assert_eq!(world.members().len(), 1);

        world.wipe(3);
        world.start(3);
        world.run(20);
        world.assert_restored(3);
    }
}

#[test]
fn a_member_that_the_backup_does_not_list_prevents_the_restore() {
    let mut world = World::new(1, 4, 3, Target::Backup { end: 10, members: 3 });
    world.give_data(3);
    world.start_all();
    world.run(20);
    assert_eq!(world.members().len(), 1);
}

#[test]
fn two_halves_of_a_cluster_do_not_both_restore() {
    let mut world = World::new(1, 4, 2, Target::Backup { end: 10, members: 4 });
    for at in [2, 3] {
        world.hosts[at].settings = settings(ALL[at], &ALL[2..4]);
    }
    world.start_all();
    world.run(20);
    assert_eq!(world.members(), []);
}

#[test]
fn no_entrance_creates_a_cluster_before_the_target_is_known_to_be_empty() {
    for (size, state) in [(3, None), (1, Some(ClusterState::New)), (1, None)] {
        for target in [Target::Empty, Target::Backup { end: 10, members: size }] {
            let mut world = World::new(1, size, size, Target::Unreachable);
            world.hosts.iter_mut().for_each(|host| host.settings.cluster_state = state);
            world.start_all();
            world.run(10);
            let needs_init = world.hosts[0].settings.needs_init();
            if needs_init {
                let Answer::Refused(refusal) = world.init() else { panic!("it was created") };
                assert_eq!(refusal.reason, Reason::Invalid("unreachable".into()));
            }
            assert_eq!(world.members(), []);

            world.target = target;
            world.run(10);
            if let Target::Empty = target {
                assert!(!needs_init || matches!(world.init(), Answer::Initialized { .. }));
                assert_eq!(world.members().iter().filter(|it| it.1.is_none()).count(), size);
            } else {
                world.assert_restored(size);
            }
        }
    }
}

#[test]
fn an_outdated_view_of_the_target_does_not_count() {
    let mut world = World::new(1, 2, 2, Target::Empty);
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
    assert_eq!(world.members(), []);
}
