//! A cluster of three real servers with consoles.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;

use tempfile::TempDir;

use super::{TIMEOUT, binary, free_ports};

pub struct Cluster {
    dir: TempDir,
    ports: [u16; 3],
    pages: [u16; 3],
    servers: [Option<Server>; 3],
}

struct Server {
    process: Child,
    /// The lines of standard error.
    facts: Receiver<String>,
}

impl Cluster {
    #[expect(clippy::new_without_default, reason = "it reserves ports")]
    pub fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        Self { dir, ports: free_ports(), pages: free_ports(), servers: [const { None }; 3] }
    }

    /// Starts a server and waits for its console.
    pub fn start(&mut self, place: usize) {
        let all: Vec<String> = (0..3).map(|place| self.address(place)).collect();
        let mut process = Command::new(binary())
            .args(["server", "--cluster", &all.join(",")])
            .args(["--listen", &self.address(place)])
            .args(["--http", &format!(":{}", self.pages[place])])
            .arg("--data-dir")
            .arg(self.dir.path().join(place.to_string()))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("started");
        let from = BufReader::new(process.stderr.take().expect("a pipe"));
        let (to, facts) = mpsc::channel();
        // The thread keeps reading after the test has lost interest, because a full pipe would
        // block the server.
        let read = move || from.lines().map_while(Result::ok).for_each(|line| drop(to.send(line)));
        thread::spawn(read);
        let server = Server { process, facts };
        server.says("the console is ");
        self.servers[place] = Some(server);
    }

    /// Kills a server.
    pub fn kill(&mut self, place: usize) {
        let mut server = self.servers[place].take().expect("a running server");
        server.process.kill().expect("killed");
        server.process.wait().expect("ended");
    }

    /// Waits until this server knows a leader.
    pub fn wait_for_leader(&self, place: usize) {
        self.servers[place].as_ref().expect("a running server").says(" leads in term ");
    }

    pub fn address(&self, place: usize) -> String {
        format!(":{}", self.ports[place])
    }

    pub fn place_of(&self, address: &str) -> usize {
        (0..3).find(|place| self.address(*place) == address).expect("the address of a member")
    }

    /// The port of the console.
    pub fn page(&self, place: usize) -> u16 {
        self.pages[place]
    }

    pub fn url(&self, place: usize) -> String {
        format!("http://localhost:{}/", self.pages[place])
    }
}

impl Server {
    /// Waits for a line that contains this text.
    fn says(&self, words: &str) {
        let mut said = Vec::new();
        loop {
            match self.facts.recv_timeout(TIMEOUT) {
                Ok(line) if line.contains(words) => return,
                Ok(line) => said.push(line),
                Err(_) => panic!("{words:?} was not printed, but:\n{}", said.join("\n")),
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for server in self.servers.iter_mut().flatten() {
            // The process may have ended already.
            let _ = server.process.kill();
            let _ = server.process.wait();
        }
    }
}
