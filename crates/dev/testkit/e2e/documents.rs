//! Runs the commands in a document, and compares their output with the output that the document
//! shows.

use std::collections::BTreeMap;
use std::fs;

use super::leases::wait_until;
use super::{Ended, Process, TIMEOUT, TestDir, free_ports, run, search_path, shell, unstamped};

/// The ports that documents may use.
const PORTS: [u16; 6] = [2379, 2380, 9990, 9991, 9992, 9993];

/// A code block of a document.
struct Block {
    language: String,
    line: usize,
    text: String,
}

fn blocks(document: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut open: Option<Block> = None;
    for (number, line) in document.lines().enumerate() {
        match (line.strip_prefix("```"), open.take()) {
            (Some(language), None) => {
                let (language, text) = (language.to_owned(), String::new());
                open = Some(Block { language, line: number + 1, text });
            }
            (Some(_), Some(block)) => blocks.push(block),
            (None, Some(mut block)) => {
                block.text += line;
                block.text.push('\n');
                open = Some(block);
            }
            (None, None) => {}
        }
    }
    blocks
}

/// Returns the commands in a block with their expected output. `cargo run` is replaced with the
/// binary that is already built.
fn commands(block: &Block) -> Vec<(String, String)> {
    let mut commands: Vec<(String, String)> = Vec::new();
    for line in block.text.lines() {
        match (line.strip_prefix("$ "), commands.last_mut()) {
            (Some(command), _) => {
                let command = command.replace("cargo run -- ", "raft ");
                commands.push((command, String::new()));
            }
            (None, Some((command, _))) if command.ends_with('\\') => {
                *command += &format!("\n{line}");
            }
            (None, Some((_, shown))) => *shown += &format!("{line}\n"),
            (None, None) => panic!("line {}: output without a command", block.line),
        }
    }
    let done = ["cargo ", "export PATH="];
    commands.retain(|(command, _)| !done.iter().any(|start| command.starts_with(start)));
    commands
}

/// Replaces numbers that vary between runs, such as indexes, terms and member IDs, with `N`. Ports
/// are replaced only if `any_port` is set.
fn normalized(out: &str, any_port: bool) -> String {
    let mut text = String::new();
    let (mut in_number, mut is_kept) = (false, false);
    // Stop before the ID of a restored cluster, because the ID is random.
    for char in out.split(" of the new cluster ").next().unwrap_or_default().chars() {
        let is_digit = char.is_ascii_digit();
        if is_digit && !in_number {
            is_kept = text.ends_with(':') && !any_port;
            if !is_kept {
                text.push('N');
            }
        }
        if !is_digit || is_kept {
            text.push(char);
        }
        in_number = is_digit;
    }
    // A size may be printed in B or in KiB, depending on its value.
    text.replace("N KiB", "N B")
}

/// The state of a reader's terminals: the servers that the document has started, keyed by port, and
/// the variables that it has exported.
struct Terminals {
    servers: BTreeMap<u16, Process>,
    dev: Option<Process>,
    /// Background jobs, keyed by the shell variable that holds their process ID.
    jobs: BTreeMap<String, Process>,
    /// Maps each port in the document to the free port that the test uses instead.
    ports: BTreeMap<u16, u16>,
    exported: Vec<(String, String)>,
    // This field is last, so that the processes are killed before their directory is removed.
    test_dir: TestDir,
}

impl Terminals {
    fn new() -> Self {
        Self {
            test_dir: TestDir::new(),
            servers: BTreeMap::new(),
            dev: None,
            jobs: BTreeMap::new(),
            ports: PORTS.into_iter().zip(free_ports::<6>()).collect(),
            exported: Vec::new(),
        }
    }

    /// Replaces the document's ports in `text` with the ports that the test uses.
    fn here(&self, text: &str) -> String {
        let mut replaced = String::new();
        for piece in text.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
            let piece = String::from_utf8_lossy(piece);
            let is_port = [":", "-p ", "_"].iter().any(|before| replaced.ends_with(before));
            match piece.parse().ok().filter(|_| is_port).and_then(|port| self.ports.get(&port)) {
                Some(used) => replaced += &used.to_string(),
                None => replaced += &piece,
            }
        }
        replaced
    }

    fn command(&self, line: &str) -> std::process::Command {
        let mut command = shell(&format!("exec env {line}"));
        let program = crate::profile_dir().display().to_string();
        let path = search_path();
        let here = self.test_dir.path();
        command.env("PATH", format!("{program}:{path}")).env("HOME", here).current_dir(here);
        command.env("TMPDIR", here).env("XDG_RUNTIME_DIR", here);
        // Give `etcdctl` enough time to reach a server that is still starting.
        command.env("ETCDCTL_DIAL_TIMEOUT", "40s").env("ETCDCTL_COMMAND_TIMEOUT", "40s");
        command.envs(self.jobs.iter().map(|(name, job)| (name, job.pid().to_string())));
        command.envs(self.exported.iter().map(|(name, value)| (name, self.here(value))));
        command
    }

    /// Executes one command from the document. A server is left running, and other commands run
    /// until they exit.
    fn enter(&mut self, place: &str, shown: &str, expected: &str) {
        if shown.starts_with("raft -c ")
            && let Some(dev) = self.dev.take()
        {
            // At this point, the document tells the reader to stop `raft dev` with Ctrl-C.
            stopped("raft dev", &dev);
            self.ports = PORTS.into_iter().zip(free_ports::<6>()).collect();
        }
        let line = self.here(shown);
        if let Some((name, value)) =
            shown.strip_prefix("export ").and_then(|set| set.split_once('='))
        {
            self.exported.push((name.to_owned(), value.trim_matches('\'').to_owned()));
        } else if let Some((line, name)) =
            line.strip_suffix("=$!").and_then(|line| line.rsplit_once(" & "))
        {
            let job = Process::spawn(self.command(line), line, &self.test_dir.record(name));
            self.jobs.insert(name.to_owned(), job);
            if line.starts_with("etcd ") {
                self.wait_for_etcd();
            }
        } else if let Some((_, name)) =
            shown.strip_prefix("kill $").and_then(|rest| rest.split_once("; wait $"))
        {
            let job = self.jobs.remove(name).unwrap_or_else(|| panic!("{place}: no job {name}"));
            job.signal(super::Signal::TERM);
            job.wait_end();
        } else if shown == "raft dev" {
            self.start_dev();
        } else if shown == "raft etcd" {
            self.start_etcd();
        } else if shown == "raft learn" {
            // Only check the printed address, because the browser tests cover the page. The process
            // is killed when it is dropped.
            let process =
                Process::spawn(self.command(&line), &line, &self.test_dir.record("learn"));
            let first = process.wait("the address", |seen| seen.out.first().cloned());
            let first = String::from_utf8_lossy(&first);
            assert_eq!(
                normalized(first.trim(), true),
                normalized(expected.trim(), true),
                "{place}"
            );
        } else if line.starts_with("raft -c ") {
            self.start_server(place, &line);
        } else {
            self.run(place, shown, &line, expected);
        }
    }

    fn run(&mut self, place: &str, shown: &str, line: &str, expected: &str) {
        let ended: Ended = run(&self.test_dir, self.command(line));
        let is_status = shown.starts_with("raft status");
        // Compare only the column headers, because the ports and therefore the column widths
        // differ.
        let is_table = shown == "raft member list" || shown.starts_with("raft history");
        if is_status || is_table || shown.ends_with(" --dry-run") {
            // `raft status` exits with code 3 if it reports a slow disk, which depends on the
            // machine.
            let well = ended.code == Some(0) || (is_status && ended.code == Some(3));
            assert!(well, "{place}: {line}: {ended:?}");
            let columns = |text: &str| -> Vec<String> {
                text.lines().next().unwrap_or_default().split_whitespace().map(Into::into).collect()
            };
            assert_eq!(columns(&ended.out), columns(expected), "{place}: {line}: {ended:?}");
            return;
        }
        // The rows of `raft top` depend on timing.
        if shown.starts_with("raft top") {
            return assert!(
                ended.code == Some(0) || ended.err.contains("no server responds"),
                "{place}: {ended:?}"
            );
        }
        let ended = ended.exits(0);
        // The leader and the ports of `raft dev` may differ.
        let any_port = shown.starts_with("raft dev ");
        let expected = normalized(&self.here(expected), any_port);
        assert_eq!(normalized(&ended.out, any_port), expected, "{place}: {line}: {ended:?}");
        if shown == "raft dev add" {
            let port = ended.out.trim_end().rsplit(':').next().and_then(|port| port.parse().ok());
            self.ports.insert(9993, port.unwrap_or_else(|| panic!("{place}: {ended:?}")));
        }
    }

    /// Waits until etcd's snapshots contain a storage version. `etcdctl snapshot save` prints this
    /// version, but etcd starts serving clients before it is set.
    fn wait_for_etcd(&self) {
        let probe = self.here("ETCDCTL_ENDPOINTS=127.0.0.1:2379 etcdctl snapshot save probe.db");
        wait_until("etcd has a storage version", || {
            run(&self.test_dir, self.command(&probe)).out.contains("Server version")
        });
    }

    /// Starts `raft etcd`. Environment variables make the server and `etcdctl` use free ports
    /// instead of the default ones.
    fn start_etcd(&mut self) {
        let (client_url, peer_url) = ("http://127.0.0.1:2379", "http://127.0.0.1:2380");
        let mut command = self.command("raft etcd");
        command.env("ETCD_LISTEN_CLIENT_URLS", self.here(client_url));
        command.env("ETCD_ADVERTISE_CLIENT_URLS", self.here(client_url));
        command.env("ETCD_LISTEN_PEER_URLS", self.here(peer_url));
        command.env("ETCD_INITIAL_ADVERTISE_PEER_URLS", self.here(peer_url));
        let process = Process::spawn(command, "raft etcd", &self.test_dir.record("etcd"));
        process.wait_err(super::as_etcd::READY);
        self.servers.insert(self.ports[&2380], process);
        self.exported.push(("ETCDCTL_ENDPOINTS".to_owned(), client_url.to_owned()));
    }

    fn start_dev(&mut self) {
        let record = self.test_dir.record("dev");
        let process = Process::spawn(self.command("raft dev"), "raft dev", &record);
        let rows = process.wait("the table of servers", |seen| {
            let lines: Vec<String> =
                seen.out.iter().map(|line| String::from_utf8_lossy(line).into_owned()).collect();
            let is_all = lines.iter().any(|line| line.starts_with("Ctrl-C"));
            is_all.then_some(lines)
        });
        let port = |row: &String| row.strip_prefix(':')?.split(' ').next()?.parse().ok();
        self.ports = (9990..).zip(rows.iter().filter_map(port)).collect();
        assert_eq!(self.ports.len(), 3, "{rows:?}");
        self.dev = Some(process);
    }

    fn start_server(&mut self, place: &str, line: &str) {
        let port = line.split(" -p ").nth(1).map(|rest| rest.trim_start_matches(['\'', ':']));
        let port = port.and_then(|rest| rest.split(['\'', ' ']).next()?.parse().ok());
        let port = port.unwrap_or_else(|| panic!("{place}: unknown server: {line}"));
        let again = self.servers.remove(&port).inspect(|old| stopped(line, old)).is_some();
        let record = self.test_dir.record(&format!("server-{port}"));
        let process = Process::spawn(self.command(line), line, &record);
        if again {
            process.wait_err("listening at ");
        } else if self.servers.len() == 3 {
            process.wait_err(" to be added");
        }
        self.servers.insert(port, process);
    }

    /// Waits until every server has printed `text`. A server does not have to print the line about
    /// its own removal.
    fn wait_everywhere(&self, place: &str, text: &str) {
        let is = |line: &Vec<u8>| {
            let line = String::from_utf8_lossy(line);
            unstamped(line.split_once("  ").map_or(&*line, |(_, line)| line))
                .or_else(|| unstamped(&line))
                .is_some_and(|line| line == text)
        };
        let what = format!("`{text}` ({place})");
        if let Some(dev) = &self.dev {
            dev.wait(&what, |seen| seen.out.iter().any(is).then_some(()));
        }
        for (port, server) in &self.servers {
            if text != format!("Removed peer :{port}") {
                let what = format!("{what} at :{port}");
                server.wait(&what, |seen| seen.out.iter().any(is).then_some(()));
            }
        }
    }
}

/// Sends SIGINT, as Ctrl-C does, and checks that the process exits with code 0.
fn stopped(what: &str, process: &Process) {
    process.signal(super::Signal::INT);
    let seen = process.ends_within(TIMEOUT).expect("the process ends after Ctrl-C");
    assert_eq!(seen.code(), Some(0), "{what}: {}", seen.story());
}

/// Runs all commands in a document, and returns how many it ran.
pub fn follow(name: &str) -> usize {
    follow_in_order(&[name])
}

/// Like [`follow`], for a sequence of documents in which each one uses the servers that the earlier
/// ones started.
pub fn follow_in_order(names: &[&str]) -> usize {
    follow_selected(names, |_| true)
}

/// Like [`follow`], but skips the commands that run `program`.
pub fn follow_without(name: &str, program: &str) -> usize {
    follow_selected(&[name], |command| command.split(' ').next() != Some(program))
}

fn follow_selected(names: &[&str], is_selected: impl Fn(&str) -> bool) -> usize {
    let blocks = names.iter().flat_map(|&name| {
        let document = fs::read_to_string(crate::in_project(name)).expect(name);
        blocks(&document).into_iter().map(move |block| (name, block))
    });
    let mut terminals = Terminals::new();
    let _dev_ports = super::share_dev_ports();
    let mut entered = 0;
    for (name, block) in blocks {
        let place = format!("{name}:{}", block.line);
        match &*block.language {
            "console" => {
                for (command, expected) in commands(&block) {
                    if is_selected(&command) {
                        terminals.enter(&place, &command, &expected);
                        entered += 1;
                    }
                }
            }
            "text" => {
                for line in block.text.lines() {
                    let line = terminals.here(line);
                    let bare = line.split_once("  ").filter(|(who, _)| who.starts_with(':'));
                    match unstamped(bare.map_or(&*line, |(_, line)| line)) {
                        Some(text) => terminals.wait_everywhere(&place, text),
                        None => assert_ne!(name, "README.md", "{place}: no line of a server"),
                    }
                }
            }
            _ => {}
        }
    }
    for (port, server) in terminals.servers {
        stopped(&format!(":{port}"), &server);
    }
    terminals.dev.iter().for_each(|dev| stopped("raft dev", dev));
    entered
}
