//! Simulated clients of etcd's API, and the production handlers that serve them.
//!
//! Each member runs the handlers of `raftwright-handlers` (`member.rs`). A client connects to one
//! member, on which it makes one call at a time (`calls.rs`) and keeps a watch stream open
//! (`watchers.rs`). It receives the encoded chunks that HTTP/2 would carry, and decodes them. If its
//! member stops or has no leader, it moves to another one and resumes its watchers.
//!
//! Besides the faults of the cluster, the handlers meet these:
//!
//! - clients that take seconds to read each chunk, or disconnect in the middle of a call;
//! - a budget of a few KiB, with which an ordinary result counts as large, and which other clients use
//!   up at times;
//! - compactions, revoked permissions and expired tokens.

mod calls;
mod member;
mod task;
mod watchers;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftwright_core::{Random, Time};
use raftwright_protocol::UserId;

use crate::client::workload::USER;
use crate::cluster::Cluster;
use crate::host::Host;
use crate::probes::Probe;
use crate::world::World;
use crate::world::random::{pick, random_stream};
use calls::Call;
use member::{ApiServer, Connection};
use task::Timers;
use watchers::Watchers;

/// The number of clients in a run that has some.
const CLIENTS: usize = 3;

/// A budget in bytes that the clients of a run never come close to.
const PLENTY: usize = 1 << 30;

/// Identifies a running member by its host index and its start number.
type MemberStart = (usize, u64);

/// The etcd clients of a run, and the API of each member.
#[derive(Debug)]
pub(crate) struct EtcdClients {
    random: Random,
    /// Each member's budget for clients, in bytes.
    memory: usize,
    clients: Vec<Client>,
    servers: BTreeMap<MemberStart, ApiServer>,
    /// Set at the end of the run: the revision that all watchers must reach.
    last_revision: Option<u64>,
    /// Once the clients are gone: the members whose stores no longer hold history for them.
    released: Option<BTreeSet<MemberStart>>,
    /// Dropped last, because the futures above have timers.
    timers: Timers,
}

#[derive(Debug)]
struct Client {
    user: UserId,
    pace: Pace,
    /// The true time of the client's next action.
    due: Time,
    link: Option<Link>,
    call: Option<Call>,
    watchers: Watchers,
}

/// A client's connection to a member.
#[derive(Debug)]
struct Link {
    member: MemberStart,
    connection: Arc<Connection>,
    /// The revision of the last write that the member has acknowledged on this connection.
    written: u64,
}

/// The milliseconds for which a client leaves each chunk unread.
#[derive(Clone, Debug, Default)]
struct Pace(Rc<Cell<u64>>);

impl Pace {
    async fn wait(&self) {
        if self.0.get() > 0 {
            tokio::time::sleep(Duration::from_millis(self.0.get())).await;
        }
    }
}

impl EtcdClients {
    /// Creates the clients. If the run has a user with limited permissions, the first acts as that user.
    pub(crate) fn new(world: &World) -> Self {
        let mut random = random_stream(world.plan.seed, "etcd clients", 0);
        let client = |index| Client {
            user: if world.is_limited(index) { UserId::of_certificate(USER) } else { UserId::ROOT },
            pace: Pace::default(),
            due: Time(0),
            link: None,
            call: None,
            watchers: Watchers::default(),
        };
        Self {
            memory: pick(&mut random, [16 << 10, 64 << 10, 256 << 10, PLENTY]),
            random,
            clients: (0..CLIENTS).map(client).collect(),
            servers: BTreeMap::new(),
            last_revision: None,
            released: None,
            timers: Timers::new(),
        }
    }

    /// Lets the handlers and the clients react to the last event of the cluster.
    fn take_turn(&mut self, cluster: &mut Cluster) {
        self.timers.advance_to(cluster.world.time());
        let runtime = self.timers.runtime.handle().clone();
        let _entered = runtime.enter();
        self.follow_members(cluster);

        let now = cluster.world.time();
        for ((index, _), server) in &mut self.servers {
            let host = &mut cluster.hosts[*index];
            if host.paused_until <= now {
                server.receive(&mut cluster.world, host);
            }
        }
        for index in 0..CLIENTS {
            if self.clients[index].due <= now {
                self.act(index, cluster);
            }
            let Client { link: Some(link), call, watchers, .. } = &mut self.clients[index] else {
                continue;
            };
            let host = &cluster.hosts[link.member.0];
            if host.paused_until <= now {
                let checkers = &mut cluster.world.checkers;
                call.take_if(|call| call.step(link, checkers));
                watchers.step(checkers, host, &mut self.random);
            }
        }
        for ((index, _), server) in &mut self.servers {
            server.send(&mut cluster.world, &mut cluster.hosts[*index]);
        }
    }

    /// Starts the API on each new member, and ends it with its connections if the member is gone.
    fn follow_members(&mut self, Cluster { world, hosts, .. }: &mut Cluster) {
        let is_gone = |member: &MemberStart| hosts[member.0].member_start() != Some(*member);
        for client in &mut self.clients {
            if client.link.as_ref().is_some_and(|link| is_gone(&link.member)) {
                client.disconnect(world, Probe::WatcherLostMember);
            }
        }
        let gone: Vec<_> = self.servers.extract_if(.., |member, _| is_gone(member)).collect();
        for ((index, _), server) in gone {
            server.close(world, &mut hosts[index]);
        }
        for host in hosts {
            if let (Some(member), Some(observer)) = (host.member_start(), host.store_observer()) {
                let start = || ApiServer::new(observer.view(), self.memory);
                self.servers.entry(member).or_insert_with(start);
            }
        }
    }

    /// Lets a client choose its member, make a call, and change its watchers.
    fn act(&mut self, index: usize, cluster: &mut Cluster) {
        let (t, is_calm) = (cluster.world.settings.t, cluster.world.faults_ended);
        self.choose_member(index, &mut cluster.world, &cluster.hosts);
        let (client, random) = (&mut self.clients[index], &mut self.random);
        client.due = cluster.world.time() + 1 + random.below(t / 6);
        if is_calm {
            client.pace.0.set(0);
            self.servers.values_mut().for_each(|server| server.other_clients.set(0));
        }
        let Some(link) = &client.link else { return };
        let host = &cluster.hosts[link.member.0];
        if !client.watchers.is_open() {
            // Only then is there no reason to cancel a watcher that has caught up once.
            let keeps_all = self.memory == PLENTY && !cluster.world.settings.has_files;
            client.watchers.open(link, host, client.pace.clone(), keeps_all, random);
        }
        if let Some(revision) = self.last_revision {
            return client.watchers.catch_up(link, host, revision);
        }
        client.watchers.act(link, host, random, cluster.world.checkers.map_revision());
        if is_calm || cluster.resting {
            return;
        }

        if client.call.is_none() {
            client.call = Some(Call::start(cluster, random, link, client.pace.clone()));
        }
        match (random.below(64), self.servers.get_mut(&link.member)) {
            (0..4, _) => client.pace.0.set(pick(random, [0, 0, t / 10, 2 * t])),
            (4, _) => link.connection.has_expired.store(true, Ordering::Relaxed),
            (5..9, Some(server)) if self.memory != PLENTY => {
                server.other_clients.set(self.memory / 8 * pick(random, [0, 0, 3, 6, 8]));
            }
            _ => {}
        }
    }

    /// Connects a client to a random member if it has none. At random, it also leaves a member that has
    /// no leader, or loses its connection.
    fn choose_member(&mut self, index: usize, world: &mut World, hosts: &[Host]) {
        let (client, random) = (&mut self.clients[index], &mut self.random);
        if let Some(link) = &client.link {
            let has_leader =
                hosts[link.member.0].raft().is_some_and(|raft| raft.leader().is_some());
            let roll = random.below(48);
            if roll < 6 && !has_leader {
                client.disconnect(world, Probe::WatcherWithoutLeader);
            } else if roll == 6 && !world.faults_ended || client.watchers.take_failure() {
                client.disconnect(world, Probe::WatcherReconnects);
            } else {
                return;
            }
        }
        let position = random.below(self.servers.len().max(1) as u64) as usize;
        if let Some((member, server)) = self.servers.iter_mut().nth(position) {
            let connection = server.connect(client.user);
            client.link = Some(Link { member: *member, connection, written: 0 });
        }
    }

    /// Returns `true` if no call is in progress, and all watchers have received `revision`.
    fn has_reached(&self, revision: u64) -> bool {
        self.clients.iter().all(|it| it.call.is_none() && it.watchers.has_reached(revision))
            && !self.servers.values().any(ApiServer::has_writes)
    }
}

impl Client {
    fn disconnect(&mut self, world: &mut World, probe: Probe) {
        world.checkers.probe_if(self.watchers.is_watching(), probe);
        self.watchers.close();
        (self.link, self.call) = (None, None);
    }
}

impl Cluster {
    /// Runs the handlers and clients of etcd's API, if the run has any.
    pub(crate) fn run_etcd_clients(&mut self) {
        let Some(mut etcd) = self.etcd.take() else { return };
        match &mut etcd.released {
            None => etcd.take_turn(self),
            // A blocked store is not accessible, and its hold outlasts the repair.
            Some(released) => {
                for host in &self.hosts {
                    let Some(member) = host.member_start().filter(|it| !released.contains(it))
                    else {
                        continue;
                    };
                    host.read_store(|state| {
                        state.store.release_changes(u64::MAX);
                        released.insert(member);
                    });
                }
            }
        }
        self.etcd = Some(etcd);
    }

    /// Checks that all calls end, and that each watcher receives all changes so far without a new
    /// connection. Then stops the handlers.
    pub(crate) fn finish_etcd_clients(&mut self) {
        let revision = self.world.checkers.map_revision();
        let Some(etcd) = self.etcd.as_mut().filter(|etcd| etcd.released.is_none()) else { return };
        etcd.last_revision = Some(revision);
        let give_up = self.world.time() + self.recovery_time_max() + 20 * self.world.settings.t;
        while let Some(etcd) = self.etcd.as_ref().filter(|etcd| !etcd.has_reached(revision)) {
            if self.world.time() >= give_up {
                let what = format!(
                    "clients are stuck before revision {revision}: {:?}",
                    etcd.clients
                        .iter()
                        .map(|it| (
                            it.link.as_ref().map(|link| link.member),
                            &it.call,
                            &it.watchers
                        ))
                        .collect::<Vec<_>>()
                );
                self.world.checkers.fail("watch liveness", what);
            }
            if !self.run_briefly() {
                return;
            }
            // Otherwise the handlers run only after an event, and an idle cluster has just a few per
            // second. A handler that yields after each piece of a response would starve.
            self.run_etcd_clients();
        }

        let Some(etcd) = &mut self.etcd else { return };
        etcd.clients.clear();
        for ((index, _), server) in std::mem::take(&mut etcd.servers) {
            server.close(&mut self.world, &mut self.hosts[index]);
        }
        etcd.released = Some(BTreeSet::new());
    }
}
