//! A cluster in its own network and mount namespaces, and the tools for injecting faults into one of
//! its members, the *victim*.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fs, thread};

use raftwright::client::{Client, ClientOptions};
use raftwright_testkit::e2e::corruption::Block;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Ca, Cluster, Pidfd, Server, Signal, Tracer, Wire, backup, free_ports, isolate_thread, raft,
    run, shell,
};

use super::surfaces;

/// The position of the member that gets the faults.
pub(super) const VICTIM: usize = 2;

/// The position of the member that also gets the faults that hit a majority.
pub(super) const SECOND_VICTIM: usize = 1;

/// The election timeout of all members.
pub(super) const ELECTION_TIMEOUT_MS: u64 = 2000;

/// The servers run with this group ID plus their position, by which the firewall recognizes them.
const FIRST_GROUP: u32 = 7000;

pub(super) struct Lab {
    pub(super) cluster: Cluster,
    /// The port of each member's health checks and metrics.
    pub(super) health: [u16; 3],
    /// The port of the first member's console.
    pub(super) console: u16,
    has_clock_library: bool,
    /// Environment variables for the servers.
    backup_settings: Vec<(&'static str, String)>,
    delay_ms: Arc<AtomicU64>,
    markers: u32,
    tracer: Option<Tracer>,
    /// Dropping the sender stops the thread that pauses the victim.
    pauser: Option<mpsc::Sender<()>>,
    idle_connections: Vec<Wire>,
}

impl Lab {
    /// Starts three members. Their data is in memory, because other tests slow down the disk.
    pub(super) fn start(prepare: fn(&mut Self)) -> Self {
        isolate_thread();
        let mut cluster = Cluster::new(3);
        let health: [u16; 3] = free_ports();
        let [console] = free_ports();
        for (at, health) in health.iter().enumerate() {
            let disk = cluster.test_dir.join(format!("disk-{at}"));
            let mount = format!("mkdir {0} && mount -t tmpfs -o size=4g none {0}", disk.display());
            run(&cluster.test_dir, shell(&mount)).exits(0);
            let mut server = Server::with_dir(&cluster.list, cluster.port(at), &disk.join("data"));
            server.set_election_timeout(&format!("{ELECTION_TIMEOUT_MS}ms"));
            server.add_arguments(&["--health", &format!(":{health}")]);
            cluster.servers[at] = server;
        }
        cluster.servers[0].add_arguments(&["--http", &format!(":{console}")]);

        let mut lab = Self {
            cluster,
            health,
            console,
            has_clock_library: false,
            backup_settings: Vec::new(),
            delay_ms: Arc::default(),
            markers: 0,
            tracer: None,
            pauser: None,
            idle_connections: Vec::new(),
        };
        prepare(&mut lab);
        (0..3).for_each(|at| lab.start_server(at));
        lab
    }

    fn start_server(&mut self, at: usize) {
        let Cluster { servers, test_dir, .. } = &mut self.cluster;
        let mut command = servers[at].command();
        command.gid(FIRST_GROUP + at as u32);
        if !self.backup_settings.is_empty() {
            command
                .envs(self.backup_settings.clone())
                .current_dir(test_dir.join(format!("disk-{at}")));
        }
        if at == VICTIM && self.has_clock_library {
            command.env("LD_PRELOAD", test_dir.join("clock.so"));
            command.env("CLOCK_IS_WRONG", test_dir.join("clock-is-wrong"));
        }
        servers[at].start_as(command, test_dir).wait_err("listening at");
    }

    pub(super) fn victim(&self) -> &Server {
        &self.cluster.servers[VICTIM]
    }

    /// Runs a script in the test's directory. `$DIR` is the victim's data directory, and `$PID` is
    /// its process ID.
    pub(super) fn shell(&self, script: &str) {
        let mut command = shell(script);
        command.current_dir(self.cluster.test_dir.path()).env("DIR", self.victim().dir());
        // Without a special capability, `prlimit` needs the same group as its target.
        command.gid(FIRST_GROUP + VICTIM as u32);
        if self.victim().is_running() {
            command.env("PID", self.victim().process().pid().to_string());
        }
        run(&self.cluster.test_dir, command).exits(0);
    }

    /// Runs a script on the disk of each of the two victims. Their data directories are named `data`.
    pub(super) fn shell_on_majority(&self, script: &str) {
        for at in [SECOND_VICTIM, VICTIM] {
            self.shell(&format!("cd disk-{at} && {script}"));
        }
    }

    // ---- requests -------------------------------------------------------------------------------

    /// Repeats a `raft` command until it succeeds, because the cluster may be electing a leader.
    fn ask(&self, line: &str, endpoints: &str) {
        wait_until(line, || {
            let command = raft(line.split(' ').chain(["--endpoints", endpoints]));
            run(&self.cluster.test_dir, command).code == Some(0)
        });
    }

    pub(super) fn ask_victim(&self, line: &str) {
        self.ask(line, &self.victim().address());
    }

    pub(super) fn ask_others(&self, line: &str) {
        self.ask(line, &self.cluster.servers[0].address());
    }

    pub(super) fn move_leader(&self, to: usize) {
        let address = self.cluster.servers[to].address().parse().expect("an address");
        let client = Client::new(vec![Clone::clone(&address)], ClientOptions::default());
        let client = client.expect("a client");
        wait_until("the leader has moved", || {
            self.cluster.leader() == to || client.transfer(Some(&address)).wait().is_ok()
        });
    }

    /// Writes a key that the victim's files have not contained before, and returns it once the victim
    /// has applied it and has it on disk.
    pub(super) fn put_marker(&mut self) -> String {
        self.markers += 1;
        let marker = format!("marker-{}", self.markers);
        self.ask_victim(&format!("put {marker} {}", "x".repeat(2000)));
        self.ask_victim(&format!("get {marker}"));
        self.victim().wait_until_durable();
        marker
    }

    /// Writes until the victim reports a finding of this kind. An idle member does not use its disk,
    /// so it cannot notice that the disk has a problem.
    pub(super) fn write_until_reported(&self, kind: &str) {
        wait_until(kind, || {
            self.ask_others("put key value");
            surfaces::victim_reports(self, kind)
        });
    }

    /// Runs a `raft` command that may fail. Returns `true` if the victim then reports this kind.
    fn is_reported_after(&self, line: &str, kind: &str) -> bool {
        let endpoint = self.cluster.servers[0].address();
        run(&self.cluster.test_dir, raft(line.split(' ').chain(["--endpoints", &endpoint])));
        surfaces::victim_reports(self, kind)
    }

    pub(super) fn replace_member(&mut self) {
        let address = self.victim().address();
        self.ask_others(&format!("member replace {address} {address}"));
    }

    // ---- the process ----------------------------------------------------------------------------

    pub(super) fn signal(&self, signal: Signal) {
        self.victim().process().signal(signal);
    }

    pub(super) fn kill(&mut self) {
        if self.victim().is_running() {
            self.cluster.servers[VICTIM].kill();
        }
    }

    pub(super) fn restart(&mut self) {
        self.kill();
        self.start_server(VICTIM);
    }

    pub(super) fn stop(&mut self, members: &[usize]) {
        members.iter().for_each(|at| self.cluster.servers[*at].kill());
    }

    pub(super) fn start_again(&mut self, members: &[usize]) {
        members.iter().for_each(|at| self.start_server(*at));
    }

    /// Runs [`Self::shell_on_majority`] while the two victims are stopped.
    pub(super) fn restart_majority(&mut self, script: &str) {
        self.stop(&[SECOND_VICTIM, VICTIM]);
        self.shell_on_majority(script);
        self.start_again(&[SECOND_VICTIM, VICTIM]);
    }

    /// Makes a command wait for a value that the victim has to read from a disk that never responds.
    pub(super) fn stall_state_machine(&mut self) {
        self.ask_victim(&format!("put large {}", "x".repeat(100_000)));
        self.ask_victim("get large");
        self.ask_victim("backup snapshot");
        self.trace("pread64:delay_enter=600s");
        wait_until("the command is slow", || {
            self.is_reported_after("put large new --if-value old", "slow_state_machine")
        });
    }

    /// Flips a bit of a value in the victim's memory, and compares the state hashes. This is repeated
    /// if the victim has moved the value to its disk in the meantime.
    pub(super) fn corrupt_memory(&mut self) {
        let script = self.cluster.test_dir.join("flip_memory.py");
        fs::write(script, include_str!("flip_memory.py")).expect("written");
        wait_until("the hashes differ", || {
            self.markers += 1;
            let value = format!("value-in-memory-{}", self.markers);
            self.ask_others(&format!("put {} {value}", self.markers));
            // Only the state may change, so wait until no member needs the log entry any more.
            for server in &self.cluster.servers[..VICTIM] {
                self.ask(&format!("get {}", self.markers), &server.address());
            }
            // The previous round may have taken effect by now, and the victim then serves nothing.
            let get =
                raft(["get", &self.markers.to_string(), "--endpoints", &self.victim().address()]);
            run(&self.cluster.test_dir, get);
            self.shell(&format!("python3 flip_memory.py $PID {value}"));
            self.is_reported_after("verify", "diverged")
        });
    }

    /// Changes the victim's data directory while the victim is stopped, and starts it without a
    /// connection to its peers.
    pub(super) fn restart_isolated(&mut self, change: impl FnOnce(&Path)) {
        self.kill();
        change(self.victim().dir());
        self.drop_packets(1.0);
        self.restart();
    }

    /// Lets the victim run only for 0.8 s in every 2 s.
    pub(super) fn pause_repeatedly(&mut self) {
        let process = Pidfd::of(self.victim().process().pid()).expect("a running process");
        let (pauser, stopped) = mpsc::channel::<()>();
        let lasts = move |ms| {
            stopped.recv_timeout(Duration::from_millis(ms)) == Err(mpsc::RecvTimeoutError::Timeout)
        };
        thread::spawn(move || {
            while lasts(800) {
                process.signal(Signal::STOP);
                lasts(1200);
                process.signal(Signal::CONT);
            }
        });
        self.pauser = Some(pauser);
    }

    pub(super) fn stop_pausing(&mut self) {
        self.pauser = None;
    }

    /// Injects a fault into the victim's system calls, in the syntax of `strace --inject`.
    pub(super) fn trace(&mut self, fault: &str) {
        self.tracer = Some(Tracer::attach(&self.cluster.test_dir, self.victim(), fault));
    }

    pub(super) fn stop_tracing(&mut self) {
        self.tracer.take().expect("a tracer").detach();
    }

    /// Occupies most of the victim's file descriptors with clients that send nothing.
    pub(super) fn use_up_descriptors(&mut self) {
        let port = self.victim().port;
        let connect = |_| Wire::dial(port);
        self.idle_connections = (0..).filter_map(connect).take(100).collect();
        self.shell("prlimit --pid $PID --nofile=$(($(ls /proc/$PID/fd | wc -l) + 20)):");
    }

    pub(super) fn release_descriptors(&mut self) {
        self.shell("prlimit --pid $PID --nofile=1024:");
        self.idle_connections.clear();
    }

    pub(super) fn preload_clock(&mut self) {
        fs::write(self.cluster.test_dir.join("clock.c"), include_str!("clock.c")).expect("written");
        self.shell("cc -shared -fPIC -o clock.so clock.c -ldl");
        self.has_clock_library = true;
    }

    // ---- files ----------------------------------------------------------------------------------

    /// Flips a bit in each of the victim's store files that contains the last marker.
    pub(super) fn corrupt_store_files(&self) {
        let marker = format!("marker-{}", self.markers);
        for entry in fs::read_dir(self.victim().dir().join("member/snap")).expect("a directory") {
            let path = entry.expect("an entry").path();
            let bytes = fs::read(&path).expect("a file");
            if let Some(at) = bytes.windows(marker.len()).position(|it| it == marker.as_bytes()) {
                let file = fs::File::options().write(true).open(path).expect("a file");
                file.write_all_at(&[bytes[at] ^ 1], at as u64).expect("written");
            }
        }
    }

    /// Commits a write on the victim and on one peer, whose disk then silently loses it. The two peers
    /// continue without the write.
    pub(super) fn lose_write_that_victim_has(&mut self) {
        self.stop(&[1]);
        let marker = self.put_marker();
        // This write records on disk that the previous one is committed.
        self.put_marker();
        self.stop(&[0, VICTIM]);
        Block::with(&marker, self.cluster.servers[0].dir()).forget();
        self.start_again(&[0, 1]);
        self.ask_others("put key value");
        self.start_again(&[VICTIM]);
    }

    /// Gives all members an encrypted backup. The target is the same path for all, but it leads
    /// through each member's working directory to its own mount of the shared directory, as it would
    /// on separate machines.
    pub(super) fn add_backup(&mut self) {
        self.shell("mkdir backup && $RAFT backup keygen backup.key");
        self.shell("for d in disk-*; do mkdir $d/backup && mount --bind backup $d/backup; done");
        // The short retention makes the members check their access every second.
        let key = self.cluster.test_dir.join("backup.key").display().to_string();
        self.backup_settings = vec![
            ("RAFT_BACKUP", "/proc/self/cwd/backup".into()),
            ("RAFT_BACKUP_KEY", key),
            ("RAFT_BACKUP_RETENTION", "4s".into()),
        ];
    }

    /// Restarts the victim without the backup settings whose names start with `setting`.
    pub(super) fn restart_without(&mut self, setting: &str) {
        let all = self.backup_settings.clone();
        self.backup_settings.retain(|(name, _)| !name.starts_with(setting));
        self.restart();
        self.backup_settings = all;
    }

    /// Waits until the backup has a verified point.
    pub(super) fn wait_for_backup(&self) {
        wait_until("a point is verified", || backup::status(&self.cluster)["verified"].is_object());
    }

    pub(super) fn add_certificate(&mut self) {
        self.issue_certificate(90);
        let [port] = free_ports();
        let path = |name| self.cluster.test_dir.join(name).display().to_string();
        let (cert, key, http) = (path("server.pem"), path("server.key"), format!(":{port}"));
        let arguments = ["--cert", &cert, "--key", &key, "--http", &http];
        self.cluster.servers[VICTIM].add_arguments(&arguments);
    }

    pub(super) fn issue_certificate(&self, days: u32) {
        Ca::create(&self.cluster.test_dir).issue("server", "IP:127.0.0.1", days);
    }

    // ---- the network ----------------------------------------------------------------------------

    /// Returns `iptables` conditions for the packets on connections that a member has opened to or
    /// from the victim. Clients are not affected, so they can still query every member.
    fn links_of_victim(&self) -> Vec<(String, u16)> {
        let link = |from: usize, to: usize| {
            let (group, port) = (FIRST_GROUP + from as u32, self.cluster.port(to));
            (format!("-p tcp -m owner --gid-owner {group} --dport {port}"), port)
        };
        (0..VICTIM).flat_map(|peer| [link(peer, VICTIM), link(VICTIM, peer)]).collect()
    }

    /// Drops this share of the packets between the victim and its peers. They are dropped on arrival,
    /// because TCP would notice if they were dropped on departure.
    pub(super) fn drop_packets(&self, share: f64) {
        for (link, _) in self.links_of_victim() {
            self.shell(&format!("iptables -w -t mangle -A OUTPUT {link} -j MARK --set-mark 1"));
        }
        let random = format!("-m statistic --mode random --probability {share}");
        self.shell(&format!("iptables -w -A INPUT -m mark --mark 1 {random} -j DROP"));
    }

    pub(super) fn restore_network(&mut self) {
        self.shell("iptables -w -F INPUT");
    }

    /// Redirects the connections between the victim and its peers through proxies that can delay
    /// them. The kernel could do that too, but only with a module that many machines lack.
    pub(super) fn route_through_proxy(&mut self) {
        for (link, port) in self.links_of_victim() {
            let [proxy] = free_ports();
            let listener = TcpListener::bind(("127.0.0.1", proxy)).expect("a free port");
            let redirect = format!("-j REDIRECT --to-ports {proxy}");
            self.shell(&format!("iptables -w -t nat -A OUTPUT {link} {redirect}"));
            let delay_ms = Arc::clone(&self.delay_ms);
            thread::spawn(move || {
                for near in listener.incoming().flatten() {
                    // If the server is not listening yet, its peer dials again.
                    let Ok(far) = TcpStream::connect(("127.0.0.1", port)) else { continue };
                    let (near, far) = (Arc::new(near), Arc::new(far));
                    relay(Arc::clone(&near), Arc::clone(&far), Arc::clone(&delay_ms));
                    relay(far, near, Arc::clone(&delay_ms));
                }
            });
        }
    }

    /// Sets the delay of the proxies in each direction.
    pub(super) fn set_delay_ms(&self, delay_ms: u64) {
        self.delay_ms.store(delay_ms, Ordering::Relaxed);
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // The test's directory cannot be removed while it contains mount points.
        let mut command = shell("umount --lazy disk-*");
        let unmounted = command.current_dir(self.cluster.test_dir.path()).status();
        assert!(unmounted.is_ok_and(|status| status.success()) || thread::panicking());
    }
}

/// Copies bytes from one socket to another with a delay, until either of them is closed.
fn relay(from: Arc<TcpStream>, to: Arc<TcpStream>, delay_ms: Arc<AtomicU64>) {
    let (sender, in_transit) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = (&*from).read(&mut buffer) {
            let due = Instant::now() + Duration::from_millis(delay_ms.load(Ordering::Relaxed));
            if sender.send((due, buffer[..length].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || -> io::Result<()> {
        to.set_nodelay(true)?;
        for (due, bytes) in in_transit {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            (&*to).write_all(&bytes)?;
        }
        to.shutdown(Shutdown::Both)
    });
}
