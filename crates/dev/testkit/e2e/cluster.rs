//! A cluster of real servers on this machine.

use std::time::Instant;

use serde_json::Value;

use super::ports::free_port;
use super::{Server, TIMEOUT, TestDir, may_poll_again, raft, run};

/// The servers of a test. Usually, they are members of the same cluster.
pub struct Cluster {
    pub servers: Vec<Server>,
    pub list: String,
    /// The disk image of each server. Empty unless the servers have separate disks.
    #[cfg(target_os = "linux")]
    pub images: Vec<super::Image>,
    // This field is last, so that the servers are killed before their directory is removed.
    pub test_dir: TestDir,
}

impl Cluster {
    /// Creates servers without starting them.
    pub fn new(size: usize) -> Self {
        Self::in_dir(TestDir::new(), size)
    }

    /// Creates servers in an existing directory.
    pub fn in_dir(test_dir: TestDir, size: usize) -> Self {
        let ports: Vec<u16> = (0..size).map(|_| free_port()).collect();
        let list = address_list(&ports);
        let servers = ports.iter().map(|&port| Server::new(&test_dir, &list, port)).collect();
        Self {
            servers,
            list,
            #[cfg(target_os = "linux")]
            images: Vec::new(),
            test_dir,
        }
    }

    /// Creates servers without starting them. Each has its own disk, which can simulate a power
    /// failure.
    #[cfg(target_os = "linux")]
    pub fn on_images(test_dir: TestDir, size: usize) -> Self {
        Self::on_images_of(test_dir, size, 512)
    }

    /// Like [`Self::on_images`], with disks of this size.
    #[cfg(target_os = "linux")]
    pub fn on_images_of(test_dir: TestDir, size: usize, mebibytes: u64) -> Self {
        let mut cluster = Self::in_dir(test_dir, size);
        for at in 0..size {
            let port = cluster.port(at);
            let image = super::Image::new(&cluster.test_dir, &format!("disk-{port}"), mebibytes);
            let dir = image.path().join("data");
            cluster.servers[at] = Server::with_dir(&cluster.list, port, &dir);
            cluster.images.push(image);
        }
        cluster
    }

    /// Starts a cluster and waits until it has a leader.
    pub fn start(size: usize) -> Self {
        let mut cluster = Self::new(size);
        cluster.start_all();
        cluster.leader();
        cluster
    }

    /// Gives each server a loopback HTTP address, and returns the ports. Call this before starting
    /// the servers.
    pub fn add_http_addresses(&mut self) -> Vec<u16> {
        let add = |server: &mut Server| {
            let port = free_port();
            server.add_arguments(&["--http", &format!(":{port}")]);
            port
        };
        self.servers.iter_mut().map(add).collect()
    }

    /// Starts a server that has an HTTP address, and waits until it serves the console.
    pub fn start_with_console(&mut self, position: usize) {
        self.servers[position].start(&self.test_dir).wait_err("the console is ");
    }

    /// Waits until each server has learned of a leader.
    pub fn wait_until_all_know_a_leader(&self) {
        for server in &self.servers {
            server.process().wait_err(" is the leader in term ");
        }
    }

    pub fn position_of(&self, address: &str) -> usize {
        self.servers.iter().position(|server| server.address() == address).expect("a server")
    }

    /// Starts all stopped servers.
    pub fn start_all(&mut self) {
        for server in self.servers.iter_mut().filter(|server| !server.is_running()) {
            server.start(&self.test_dir);
        }
    }

    /// Kills all servers. They are paused first, so that no server can react to the death of
    /// another.
    pub fn kill_all(&mut self) {
        let running = || self.servers.iter().filter(|server| server.is_running());
        running().for_each(|server| server.process().signal(super::Signal::STOP));
        self.servers.iter_mut().filter(|server| server.is_running()).for_each(Server::kill);
    }

    pub fn port(&self, position: usize) -> u16 {
        self.servers[position].port
    }

    /// Returns the ports of the running servers.
    pub fn running(&self) -> Vec<u16> {
        self.servers.iter().filter(|server| server.is_running()).map(|server| server.port).collect()
    }

    /// Waits until one of the running servers is the leader, and returns its position in `servers`.
    pub fn leader(&self) -> usize {
        self.leader_among(&self.running())
    }

    /// Like [`Self::leader`], but considers only the servers at these ports.
    pub fn leader_among(&self, ports: &[u16]) -> usize {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let members = self.members(ports);
            let led = |row: &&Value| row["id"].is_u64() && row["id"] == members["leader"];
            let rows = members["members"].as_array().expect("a list of members");
            let address = rows.iter().find(led).and_then(|row| row["address"].as_str());
            let leads = |server: &Server| Some(&*server.address()) == address;
            let position = self.servers.iter().position(leads);
            if let Some(position) = position.filter(|&at| ports.contains(&self.port(at))) {
                return position;
            }
            assert!(may_poll_again(deadline), "there is no leader: {members}");
        }
    }

    /// Returns the position of a running server that is not the leader.
    pub fn follower(&self) -> usize {
        let leader = self.leader();
        let follower = |&at: &usize| at != leader && self.servers[at].is_running();
        (0..self.servers.len()).find(follower).expect("a running follower")
    }

    /// Returns the output of `raft member list -o json`, with these ports as endpoints.
    pub fn members(&self, ports: &[u16]) -> Value {
        let list = address_list(ports);
        let listed =
            run(&self.test_dir, raft(["member", "list", "-o", "json", "--endpoints", &list]));
        let listed = listed.exits(0);
        serde_json::from_str(&listed.out).unwrap_or_else(|error| panic!("{error}: {listed:?}"))
    }

    /// Returns the ID of the member at this port, if there is one. Queries the leader, because
    /// other members may be behind.
    pub fn id_of(&self, port: u16) -> Option<u64> {
        let members = self.members(&[self.port(self.leader())]);
        let rows = members["members"].as_array().expect("a list of members");
        let row = rows.iter().find(|row| row["address"] == format!(":{port}"));
        row.map(|row| row["id"].as_u64().expect("an id"))
    }

    /// Creates a server that is not an initial member, without starting it. Returns its position.
    pub fn newcomer(&mut self) -> usize {
        let port = free_port();
        self.servers.push(Server::new(&self.test_dir, &self.list, port));
        self.servers.len() - 1
    }
}

/// Formats ports as an address list, such as `:9990,:9991,:9992`.
pub fn address_list(ports: &[u16]) -> String {
    ports.iter().map(|port| format!(":{port}")).collect::<Vec<_>>().join(",")
}
