//! Tests cluster bootstrap on a simulated network: connections in any order, lost connections,
//! restarts, lost data directories, and conflicting lists of initial members.

use std::collections::{BTreeMap, VecDeque};

use raftwright_core::Random;
use raftwright_protocol::bootstrap::{AddressUse, Formed, InitialMember, Report, View};
use raftwright_replica::notice::{Notice, Remedy};
use raftwright_replica::server::ConnectionId;
use raftwright_replica::server::bootstrap::{Bootstrap, Obstacle, Output, cluster_id};

/// A simulated server: the contents of its data directory, and its `Bootstrap` while it is running.
struct Server {
    list: Vec<String>,
    incarnation: u128,
    /// The cluster, if the server's `NODE` file says that it is a member.
    formed: Option<Formed>,
    running: Option<Bootstrap>,
    obstacles: Vec<Obstacle>,
}

/// One direction of a connection, with the queue of reports that are in transit.
struct Pipe {
    to: String,
    reports: VecDeque<Report>,
}

struct Network {
    servers: BTreeMap<String, Server>,
    /// Keyed by connection number and sender address. Both directions of a connection have the same
    /// number.
    pipes: BTreeMap<(u64, String), Pipe>,
    connections: u64,
    incarnations: u128,
    random: Random,
}

fn addresses(count: u64) -> Vec<String> {
    (0..count).map(|n| format!(":999{n}")).collect()
}

/// Returns a `Bootstrap` for a server that takes part if it is in its own list.
fn new_bootstrap(own: InitialMember, list: &[String], out: &mut Vec<Output>) -> Bootstrap {
    let takes_part = list.contains(&own.address);
    let mut bootstrap = Bootstrap::new(own, list);
    bootstrap.set_part(takes_part, false, out);
    bootstrap
}

/// Returns a `Bootstrap` for a server whose cluster already exists. Like a real member, it tells
/// initial members that start late about the cluster.
fn formed_bootstrap(own: InitialMember, formed: Formed) -> Bootstrap {
    let (connection, mut out) = (ConnectionId(0), Vec::new());
    let mut bootstrap = new_bootstrap(own, &[], &mut out);
    let (address, incarnation) = ("another member".to_owned(), 0);
    let member = InitialMember { address: address.clone(), incarnation };
    bootstrap.handle_connection(connection, member, &mut out);
    let report = Report { address, incarnation, view: View::Formed(formed, AddressUse::default()) };
    bootstrap.handle_report(connection, report, &mut out);
    bootstrap.handle_closed_connection(connection, &mut out);
    bootstrap
}

impl Network {
    fn new(lists: &[(&str, &[String])], seed: u64) -> Self {
        let mut network = Self {
            servers: BTreeMap::new(),
            pipes: BTreeMap::new(),
            connections: 0,
            incarnations: 0,
            random: Random::new(seed),
        };
        for (address, list) in lists {
            network.incarnations += 1;
            let server = Server {
                list: list.to_vec(),
                incarnation: network.incarnations,
                formed: None,
                running: None,
                obstacles: Vec::new(),
            };
            network.servers.insert((*address).into(), server);
        }
        network
    }

    fn same_list(count: u64, seed: u64) -> Self {
        let list = addresses(count);
        let lists: Vec<(&str, &[String])> =
            list.iter().map(|address| (address.as_str(), list.as_slice())).collect();
        Self::new(&lists, seed)
    }

    fn initial_member(&self, address: &str) -> InitialMember {
        InitialMember { address: address.into(), incarnation: self.servers[address].incarnation }
    }

    fn start(&mut self, address: &str) {
        let own = self.initial_member(address);
        let mut out = Vec::new();
        let server = self.servers.get_mut(address).expect("a server");
        server.running = Some(match &server.formed {
            Some(formed) => formed_bootstrap(own, formed.clone()),
            None => new_bootstrap(own, &server.list, &mut out),
        });
        self.carry_out(address, out);
    }

    fn stop(&mut self, address: &str) {
        self.servers.get_mut(address).expect("a server").running = None;
        let broken: Vec<u64> = self
            .pipes
            .iter()
            .filter(|((_, from), pipe)| from == address || pipe.to == address)
            .map(|((connection, _), _)| *connection)
            .collect();
        for connection in broken {
            self.disconnect(connection);
        }
    }

    /// Deletes the server's data directory, so that it restarts with a new one.
    fn wipe(&mut self, address: &str) {
        self.stop(address);
        self.incarnations += 1;
        let server = self.servers.get_mut(address).expect("a server");
        (server.incarnation, server.formed) = (self.incarnations, None);
    }

    fn disconnect(&mut self, connection: u64) {
        self.pipes.retain(|(number, _), _| *number != connection);
        for address in Vec::from_iter(self.servers.keys().cloned()) {
            let mut out = Vec::new();
            if let Some(bootstrap) = &mut self.servers.get_mut(&address).expect("a server").running
            {
                bootstrap.handle_closed_connection(ConnectionId(connection), &mut out);
            }
            self.carry_out(&address, out);
        }
    }

    fn connect(&mut self, from: &str, to: &str) {
        if self.servers[from].running.is_none() || self.servers[to].running.is_none() {
            return;
        }
        self.connections += 1;
        let connection = self.connections;
        for (near, far) in [(from, to), (to, from)] {
            let pipe = Pipe { to: far.into(), reports: VecDeque::new() };
            self.pipes.insert((connection, near.into()), pipe);
        }
        for (near, far) in [(from, to), (to, from)] {
            let peer = self.initial_member(far);
            let mut out = Vec::new();
            let bootstrap = self.servers.get_mut(near).expect("a server").running.as_mut();
            bootstrap.expect("a running server").handle_connection(
                ConnectionId(connection),
                peer,
                &mut out,
            );
            self.carry_out(near, out);
        }
    }

    fn carry_out(&mut self, address: &str, out: Vec<Output>) {
        for output in out {
            let server = self.servers.get_mut(address).expect("a server");
            match output {
                Output::Formed(formed) => server.formed = Some(formed),
                Output::Obstacle(obstacle) => server.obstacles.push(obstacle),
                Output::Send(ConnectionId(connection), report) => {
                    if let Some(pipe) = self.pipes.get_mut(&(connection, address.into())) {
                        pipe.reports.push_back(report);
                    }
                }
            }
        }
    }

    /// Delivers the next report on a random connection. Returns false if no report is in transit.
    fn deliver_one(&mut self) -> bool {
        let busy: Vec<_> = self
            .pipes
            .iter()
            .filter(|(_, pipe)| !pipe.reports.is_empty())
            .map(|(key, _)| key.clone())
            .collect();
        let pick = self.random.below(busy.len() as u64) as usize;
        let Some(key) = busy.get(pick) else { return false };
        let pipe = self.pipes.get_mut(key).expect("a pipe");
        let report = pipe.reports.pop_front().expect("a report");
        let to = pipe.to.clone();
        let mut out = Vec::new();
        if let Some(bootstrap) = &mut self.servers.get_mut(&to).expect("a server").running {
            bootstrap.handle_report(ConnectionId(key.0), report, &mut out);
        }
        self.carry_out(&to, out);
        self.check();
        true
    }

    fn settle(&mut self) {
        while self.deliver_one() {}
    }

    /// Connects all running servers to each other.
    fn connect_all(&mut self) {
        let all: Vec<String> = self.servers.keys().cloned().collect();
        for from in &all {
            for to in &all {
                if from < to {
                    self.connect(from, to);
                }
            }
        }
        self.settle();
    }

    /// Restarts all servers and connects them.
    fn restart_all(&mut self) {
        for address in self.servers.keys().cloned().collect::<Vec<_>>() {
            self.stop(&address);
            self.start(&address);
        }
        self.connect_all();
    }

    /// Checks that all members belong to the same cluster, and that the cluster lists each of them
    /// with its current data directory.
    fn check(&self) {
        let mut formed = self.servers.iter().filter_map(|(a, s)| Some((a, s.formed.as_ref()?)));
        let first = formed.clone().next();
        for (address, cluster) in &mut formed {
            assert_eq!(Some(cluster), first.map(|f| f.1), "two clusters");
            assert!(
                cluster.initial_members.contains(&self.initial_member(address)),
                "the cluster does not contain this member"
            );
        }
    }

    fn formed_count(&self) -> usize {
        self.servers.values().filter(|server| server.formed.is_some()).count()
    }
}

#[test]
fn clusters_of_every_size_form_in_every_order_of_arrival() {
    for count in [1, 2, 3, 5, 7] {
        for seed in 0..20 {
            let mut network = Network::same_list(count, seed);
            let mut order = addresses(count);
            for last in (1..order.len()).rev() {
                order.swap(last, network.random.below(last as u64 + 1) as usize);
            }
            let mut met: Vec<String> = Vec::new();
            for address in order {
                assert_eq!(
                    network.formed_count(),
                    0,
                    "a cluster forms only if all initial members are connected"
                );
                network.start(&address);
                for other in &met {
                    network.connect(&address, other);
                    for _ in 0..network.random.below(4) {
                        network.deliver_one();
                    }
                }
                met.push(address);
            }
            network.settle();
            assert_eq!(network.formed_count() as u64, count, "{count} servers, seed {seed}");
        }
    }
}

#[test]
fn the_waiting_line_names_the_missing_servers() {
    let mut network = Network::same_list(3, 1);
    network.start(":9990");
    network.start(":9991");
    network.connect_all();
    let waiting = network.servers[":9990"].running.as_ref().expect("a running server");
    assert_eq!(
        waiting.waiting_notice().expect("a server that waits").to_string(),
        "waiting for :9992 (bootstrap needs all initial members; after that, any 2 of 3 are a \
         quorum)"
    );
    assert_eq!(waiting.addresses_to_dial().collect::<Vec<_>>(), [":9991", ":9992"]);
}

#[test]
fn crashes_and_lost_connections_only_delay_a_bootstrap() {
    for seed in 0..300 {
        let mut network = Network::same_list(3, seed);
        let all = addresses(3);
        for _ in 0..60 {
            let pick = |random: &mut Random| all[random.below(3) as usize].clone();
            let (one, other) = (pick(&mut network.random), pick(&mut network.random));
            match network.random.below(10) {
                0 => network.stop(&one),
                1 => {
                    let connection = 1 + network.random.below(network.connections + 1);
                    network.disconnect(connection);
                }
                2 | 3 if network.servers[&one].running.is_none() => network.start(&one),
                4 | 5 if one != other => network.connect(&one, &other),
                _ => {
                    network.deliver_one();
                }
            }
        }
        network.restart_all();
        assert_eq!(network.formed_count(), 3, "seed {seed}");
    }
}

#[test]
fn a_server_wiped_before_the_bootstrap_completes_still_becomes_a_member() {
    let mut network = Network::same_list(3, 1);
    network.start(":9990");
    network.start(":9991");
    network.connect_all();
    network.wipe(":9991");
    network.start(":9991");
    network.start(":9992");
    network.connect_all();
    assert_eq!(network.formed_count(), 3);
}

#[test]
fn directories_lost_during_a_bootstrap_never_make_two_clusters() {
    // A server with an empty directory has forgotten its cluster, so `check` compares only the
    // other servers.
    for seed in 0..300 {
        let mut network = Network::same_list(3, seed);
        let all = addresses(3);
        let mut wipes = 0;
        for _ in 0..80 {
            let one = all[network.random.below(3) as usize].clone();
            let other = all[network.random.below(3) as usize].clone();
            match network.random.below(12) {
                // A cluster of three tolerates one lost directory.
                0 if wipes == 0 => {
                    network.wipe(&one);
                    wipes += 1;
                }
                1..4 if network.servers[&one].running.is_none() => network.start(&one),
                4..6 if one != other => network.connect(&one, &other),
                _ => {
                    network.deliver_one();
                }
            }
        }
        network.restart_all();
        // Every server must be a member now, except possibly the one that lost its directory.
        assert!(network.formed_count() >= 2, "seed {seed}");
    }
}

#[test]
fn the_others_adopt_the_cluster_of_the_first_member() {
    // One initial member completes the bootstrap, but its reports to the other members are lost.
    let mut network = Network::same_list(3, 3);
    for address in addresses(3) {
        network.start(&address);
    }
    for (one, other) in [(":9990", ":9991"), (":9990", ":9992"), (":9991", ":9992")] {
        network.connect(one, other);
    }
    while network.formed_count() == 0 {
        assert!(network.deliver_one());
    }
    let (first, _) =
        network.servers.iter().find(|(_, s)| s.formed.is_some()).expect("the first one");
    let first = first.clone();
    // All other reports are lost. The first server restarts as a member.
    for address in addresses(3) {
        network.stop(&address);
        network.start(&address);
    }
    for address in addresses(3) {
        if address != first {
            network.connect(&first, &address);
        }
    }
    network.settle();
    assert_eq!(network.formed_count(), 3);
}

#[test]
fn a_server_with_a_lost_directory_cannot_vote_and_asks_to_be_replaced() {
    let mut network = Network::same_list(3, 1);
    for address in addresses(3) {
        network.start(&address);
    }
    network.connect_all();
    network.wipe(":9991");
    network.start(":9991");
    network.connect(":9990", ":9991");
    network.settle();
    network.connect_all();
    assert_eq!(network.formed_count(), 2);
    assert_eq!(
        network.servers[":9991"].obstacles.len(),
        1,
        "the answer of one member is sufficient"
    );
    let waiting =
        network.servers[":9991"].running.as_ref().expect("a running server").waiting_notice();
    let remedy = Remedy::replace(":9991", ":9991", ":9990");
    let text = "the cluster of :9990 already has a member at :9991, but this server does not have \
                that member's data directory and will not vote; restart with that directory if \
                it still exists; waiting to be replaced";
    assert_eq!(waiting, Some(Notice::ChangeNeeded { text: text.into(), remedy }));
}

#[test]
fn both_servers_report_that_their_member_lists_differ() {
    let (two, three) = (addresses(2), addresses(3));
    let mut network = Network::new(&[(":9990", &three), (":9991", &two)], 1);
    network.start(":9990");
    network.start(":9991");
    network.connect_all();
    assert_eq!(network.formed_count(), 0);
    for (address, peer) in [(":9990", ":9991"), (":9991", ":9990")] {
        let obstacles = &network.servers[address].obstacles;
        assert!(
            matches!(obstacles.as_slice(), [Obstacle::DifferentLists { peer: p, .. }] if p == peer),
            "{obstacles:?}"
        );
    }
    assert_eq!(
        network.servers[":9990"].obstacles[0].to_string(),
        "the lists of initial members differ: :9991 was started with :9990,:9991 and this server \
         with :9990,:9991,:9992"
    );
}

#[test]
fn a_server_outside_the_list_asks_to_be_added() {
    let list = addresses(1);
    let mut network = Network::new(&[(":9990", &list), (":9993", &list)], 1);
    network.start(":9993");
    let waiting =
        network.servers[":9993"].running.as_ref().expect("a running server").waiting_notice();
    let remedy = Remedy::add(":9993", ":9990");
    assert_eq!(waiting, Some(Notice::AwaitsAddition(remedy)));
    network.start(":9990");
    network.connect_all();
    assert_eq!(network.formed_count(), 1);
    assert!(matches!(network.servers[":9993"].obstacles[..], [Obstacle::NotMember { .. }]));
}

#[test]
fn a_member_with_a_wrong_hash_is_ignored() {
    let own = InitialMember { address: ":9990".into(), incarnation: 1 };
    let peer = InitialMember { address: ":9991".into(), incarnation: 2 };
    let mut out = Vec::new();
    let list = [own.address.clone(), peer.address.clone()];
    let mut bootstrap = new_bootstrap(own.clone(), &list, &mut out);
    bootstrap.handle_connection(ConnectionId(1), peer.clone(), &mut out);
    out.clear();
    let initial_members = vec![own, peer.clone()];
    let view = View::Formed(
        Formed { cluster: cluster_id(&initial_members) + 1, initial_members },
        AddressUse::default(),
    );
    let report = Report { address: peer.address, incarnation: peer.incarnation, view };
    bootstrap.handle_report(ConnectionId(1), report, &mut out);
    assert_eq!(out, [Output::Obstacle(Obstacle::WrongHash { member: ":9991".into() })]);
    assert!(bootstrap.waiting_notice().is_some(), "the cluster is not formed");
}

#[test]
fn a_server_that_claimed_the_address_of_another_is_forgotten_when_it_stops() {
    let member =
        |address: &str, incarnation| InitialMember { address: address.into(), incarnation };
    let (own, peer) = (member(":9990", 1), member(":9991", 2));
    let mut out = Vec::new();
    let mut bootstrap = new_bootstrap(own, &[":9990".into(), ":9991".into()], &mut out);
    bootstrap.handle_connection(ConnectionId(1), peer.clone(), &mut out);
    bootstrap.handle_connection(ConnectionId(2), member(":9991", 3), &mut out);
    out.clear();

    bootstrap.handle_closed_connection(ConnectionId(2), &mut out);
    let Some(Output::Send(
        _,
        Report { view: View::Gathering { revision, initial_members, .. }, .. },
    )) = out.pop()
    else {
        panic!("the list was not sent again");
    };
    assert_eq!(initial_members[":9991"], Some(peer.incarnation));
    let view =
        View::Gathering { revision: 1, seen: revision, initial_members, awaits_backup: false };
    let report = Report { address: peer.address, incarnation: peer.incarnation, view };
    bootstrap.handle_report(ConnectionId(1), report, &mut out);
    assert!(out.iter().any(|output| matches!(output, Output::Formed(_))), "{out:?}");
}

#[test]
fn the_cluster_id_is_part_of_the_format() {
    let initial_member =
        |address: &str, incarnation| InitialMember { address: address.into(), incarnation };
    let initial_members = [initial_member(":9990", 1), initial_member(":9991", 2)];
    assert_eq!(
        format!("{:032x}", cluster_id(&initial_members)),
        "de79b75e50a102552381656c7afa5090"
    );
    let turned = [initial_member(":9991", 2), initial_member(":9990", 1)];
    assert_eq!(cluster_id(&initial_members), cluster_id(&turned));
    assert_ne!(
        cluster_id(&initial_members),
        cluster_id(&[initial_member(":9990", 1), initial_member(":9991", 3)])
    );
}
