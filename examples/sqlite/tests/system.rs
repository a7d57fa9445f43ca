//! Runs the commands in `docs/embed/` on machines that are connected by a network.
//!
//! The prompt of each command shows which machine runs it. The lines below a command must appear in
//! its output, where `…` matches any text. The test emulates the shell's job control, and fills in
//! `TOKEN` and `ID` as a reader would.

use std::fs;
use std::process::Command;
use std::time::Instant;

use raftwright_testkit::e2e::{Ended, Machines, Process, Signal, TIMEOUT, TestDir, require, run};
use raftwright_testkit::{in_project, profile_dir};

/// The names of the machines. A prompt without a name refers to the last one.
const NAMES: [&str; 4] = ["a", "b", "c", "laptop"];

#[derive(Default)]
struct Shell {
    /// The `export` commands so far.
    exports: String,
    job: Option<Process>,
    /// The address of a background server that has not yet been seen to become a voter.
    starting: Option<String>,
}

struct Guide {
    shells: [Shell; NAMES.len()],
    machines: Machines,
    test_dir: TestDir,
    join_token: String,
    cluster_id: String,
}

#[test]
fn the_commands_of_the_guide_work_as_shown() {
    require(&["curl"]);
    assert!(profile_dir().join("raft").exists(), "run `cargo test --workspace --test system`");
    let mut guide = Guide::new();
    let pages = ["docs/embed/service.md", "docs/embed/operate.md"];
    let text = pages.map(|page| fs::read_to_string(in_project(page)).expect(page)).concat();
    let blocks = text.split("\n```").filter_map(|block| block.strip_prefix("console\n"));
    let mut lines = blocks.flat_map(str::lines).peekable();
    let mut entered = 0;
    while let Some(line) = lines.next() {
        let (place, command) = parse_prompt(line).expect("a block begins with a command");
        let shown = std::iter::from_fn(|| lines.next_if(|line| parse_prompt(line).is_none()));
        guide.enter(place, command, &shown.collect::<Vec<_>>());
        entered += 1;
    }
    assert!(entered >= 40, "the guide contains only {entered} commands");
}

impl Guide {
    fn new() -> Self {
        let test_dir = TestDir::new();
        fs::write(test_dir.join("hosts"), Machines::hosts(&NAMES) + "127.0.0.1 localhost\n")
            .expect("written");
        NAMES.iter().for_each(|name| fs::create_dir(test_dir.join(name)).expect("created"));
        let (shells, machines) = (Default::default(), Machines::new(NAMES.len()));
        Self { shells, machines, test_dir, join_token: String::new(), cluster_id: String::new() }
    }

    fn enter(&mut self, place: usize, line: &str, shown: &[&str]) {
        let line = line.replace("TOKEN", &self.join_token);
        let line = line.replace(" ID", &format!(" {}", self.cluster_id));
        match line.split(' ').collect::<Vec<_>>()[..] {
            // Skip the installation, because the binaries are already built.
            ["cargo", "install", "--locked", "--path", path] => {
                assert!(in_project(path).join("Cargo.toml").exists(), "{line}");
            }
            ["export", ..] => self.shells[place].exports += &format!("{line}\n"),
            ["sqlite-service", address, .., "&"] => {
                let command = self.command(place, &format!("exec {}", line.trim_end_matches('&')));
                let job = Process::spawn(command, &line, &self.test_dir.record(NAMES[place]));
                job.wait("that it serves", |seen| seen.out.first().map(drop));
                self.shells[place].job = Some(job);
                self.shells[place].starting = Some(address.to_owned());
            }
            ["kill", .., "%sqlite-service;", "wait"] => self.kill(place, line.contains("-9")),
            // Do not wait for voters first, because a background server is waiting for these
            // commands.
            ["raft", "member", "init" | "replace", ..] => {
                self.expect(place, &line, shown);
            }
            _ => {
                self.wait_for_votes();
                self.expect(place, &line, shown);
            }
        }
    }

    fn kill(&mut self, place: usize, is_crash: bool) {
        self.wait_for_votes();
        let job = self.shells[place].job.take().expect("a job");
        job.signal(if is_crash { Signal::KILL } else { Signal::TERM });
        let end = job.wait_end();
        assert_eq!(end.code(), (!is_crash).then_some(0), "{}", end.story());
    }

    /// Runs a command and checks its output. Saves any join token or cluster ID for later commands.
    fn expect(&mut self, place: usize, line: &str, shown: &[&str]) {
        let fails = shown.iter().any(|line| line.starts_with("Error:"));
        let ended = self.execute(place, line).exits(fails.into());
        let printed = format!("{}{}", ended.out, ended.err);
        let mut lines = printed.lines();
        for pattern in shown {
            let is_printed = lines.any(|line| matches(pattern, line));
            assert!(is_printed, "`{line}` does not print `{pattern}`:\n{printed}");
        }
        for word in printed.split([' ', '\'', ',', '\n']) {
            match word.split_once('@') {
                Some((secret, _)) if is_id(secret) => word.clone_into(&mut self.join_token),
                None if is_id(word) => word.clone_into(&mut self.cluster_id),
                _ => {}
            }
        }
    }

    /// Waits until all background servers are voters. A reader does not have to wait, because this
    /// takes less time than typing the next command.
    fn wait_for_votes(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        for place in 0..NAMES.len() {
            let Some(address) = self.shells[place].starting.take() else { continue };
            let is_voter = |row: &str| {
                row.contains(&address) && (row.contains(" voter ") || row.contains(" leader "))
            };
            loop {
                let list = self.execute(place, &format!("raft member list --endpoints {address}"));
                if list.out.lines().any(is_voter) && !list.err.contains("in progress") {
                    break;
                }
                assert!(Instant::now() < deadline, "{address} does not vote: {list:#?}");
            }
        }
    }

    fn execute(&self, place: usize, line: &str) -> Ended {
        run(&self.test_dir, self.command(place, line))
    }

    fn command(&self, place: usize, line: &str) -> Command {
        let (hosts, home) = (self.test_dir.join("hosts"), self.test_dir.join(NAMES[place]));
        let script = format!("PATH=$PROGRAMS:$PATH\n{}{line}", self.shells[place].exports);
        let mut command = self.machines.command_with_hosts(place + 1, &hosts, "sh");
        command.args(["-ec", &script]).current_dir(&home).env("HOME", &home);
        command.env("PROGRAMS", profile_dir()).env("RAFT_TIMEOUT", "40s");
        command
    }
}

/// Parses a line with a prompt into the machine and the command.
fn parse_prompt(line: &str) -> Option<(usize, &str)> {
    let (name, command) = line.split_once("$ ")?;
    let name = if name.is_empty() { "laptop" } else { name };
    Some((NAMES.iter().position(|known| *known == name)?, command))
}

fn is_id(word: &str) -> bool {
    word.len() == 32 && word.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn matches(pattern: &str, line: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('…') else { return pattern == line };
    let Some(line) = line.strip_prefix(start) else { return false };
    (0..=line.len()).filter_map(|at| line.get(at..)).any(|end| matches(rest, end))
}
