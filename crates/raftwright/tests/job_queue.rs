//! Runs the example `job_queue` as real processes: members are killed and upgraded while jobs are
//! added. Also checks that docs/embedding.md shows the example as it is.

mod support;

use std::io::{BufRead, BufReader, Lines, Write};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use raftwright::Address;
use raftwright::client::{Client, ClientOptions};
use tempfile::TempDir;

use support::free_port;

const EXAMPLE: &str = include_str!("../examples/job_queue.rs");
const GUIDE: &str = include_str!("../../../docs/embedding.md");

/// Limit for a whole test. After it, all processes are killed, so no answer can be waited for.
const LIMIT: Duration = Duration::from_secs(60);

/// Three members, each in a process of its own.
struct Cluster {
    addresses: Vec<String>,
    members: Vec<Member>,
    processes: Processes,
    directory: TempDir,
    /// Ends the watchdog when it is dropped.
    _watched: mpsc::Sender<()>,
}

/// Standard input and output of a member, and the place of its process in the list.
struct Member {
    process: usize,
    input: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
}

/// All processes that a test has started. The watchdog has a clone.
#[derive(Clone, Default)]
struct Processes(Arc<Mutex<Vec<Child>>>);

impl Processes {
    fn lock(&self) -> MutexGuard<'_, Vec<Child>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn kill_all(&self) {
        for process in self.lock().iter_mut() {
            // It may have ended before.
            let _killed = process.kill();
            let _ended = process.wait();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.processes.kill_all();
    }
}

/// Returns the path of the example, which `cargo test` builds beside the tests.
fn program() -> PathBuf {
    let test = std::env::current_exe().expect("the path of this test");
    let folder = test.ancestors().nth(2).expect("the folder of the profile");
    let program = folder.join("examples/job_queue");
    assert!(program.exists(), "first run `cargo build -p raftwright --example job_queue`");
    program
}

impl Cluster {
    /// Starts a cluster. `salt` differs between tests, so that they use different ports.
    fn start(salt: u16) -> Self {
        let (ports, held): (Vec<u16>, Vec<_>) = (salt..salt + 3).map(free_port).unzip();
        let (watched, test) = mpsc::channel();
        let mut cluster = Self {
            addresses: ports.iter().map(|port| format!(":{port}")).collect(),
            members: Vec::new(),
            processes: Processes::default(),
            directory: tempfile::tempdir().expect("a directory"),
            _watched: watched,
        };
        let processes = cluster.processes.clone();
        thread::spawn(move || {
            if test.recv_timeout(LIMIT) == Err(RecvTimeoutError::Timeout) {
                processes.kill_all();
            }
        });
        drop(held);
        cluster.members = (0..3).map(|at| cluster.start_member(at)).collect();
        cluster
    }

    fn start_member(&self, at: usize) -> Member {
        let mut process = Command::new(program())
            .args([&self.addresses[at], &self.addresses.join(",")])
            .current_dir(self.directory.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a process");
        let input = process.stdin.take().expect("a pipe");
        let answers = BufReader::new(process.stdout.take().expect("a pipe")).lines();
        let mut processes = self.processes.lock();
        processes.push(process);
        Member { process: processes.len() - 1, input, answers }
    }

    /// Returns the place of the leader.
    fn leader(&self) -> usize {
        let address: Address = self.addresses[0].parse().expect("an address");
        let client = Client::new([address], ClientOptions::default()).expect("a client");
        // The leader answers.
        let leader = client.members().wait().expect("the members").answered_by;
        self.addresses.iter().position(|address| *address == leader).expect("a member")
    }

    /// Kills a member with SIGKILL.
    fn kill(&self, at: usize) {
        let mut processes = self.processes.lock();
        let process = &mut processes[self.members[at].process];
        process.kill().expect("a running process");
        process.wait().expect("its end");
    }

    /// Stops a member by the end of its input, waits until it has ended, and starts it again.
    fn restart(&mut self, at: usize) {
        let Member { process, input, answers } = self.members.remove(at);
        drop(input);
        assert_eq!(answers.count(), 0, "answers without a question");
        let ended = self.processes.lock()[process].wait().expect("its end");
        assert!(ended.success(), "{ended}");
        let member = self.start_member(at);
        self.members.insert(at, member);
    }

    /// Enters a line at a member, and returns the answer.
    fn ask(&mut self, at: usize, line: &str) -> String {
        self.members[at].enter(line);
        self.members[at].answer()
    }

    /// Checks that all members have exactly these jobs.
    fn expect_everywhere(&mut self, jobs: RangeInclusive<usize>) {
        let jobs: Vec<_> = jobs.map(|job| format!("{job} task {job}")).collect();
        for at in 0..3 {
            assert_eq!(self.ask(at, "list"), jobs.join(", "), "member {at}");
        }
    }
}

impl Member {
    fn enter(&mut self, line: &str) {
        writeln!(self.input, "{line}").expect("a running member");
    }

    /// Waits for the next answer.
    fn answer(&mut self) -> String {
        self.answers.next().expect("an answer before the end of the process").expect("a line")
    }

    /// Enters a command for each job, and does not wait for the answers.
    fn add(&mut self, jobs: RangeInclusive<usize>) {
        jobs.for_each(|job| self.enter(&format!("add task {job}")));
    }

    /// Waits until these jobs are added. Each command was applied once if the numbers have no gap.
    fn expect_added(&mut self, jobs: RangeInclusive<usize>) {
        jobs.for_each(|job| assert_eq!(self.answer(), format!("added job {job}")));
    }
}

#[test]
fn jobs_and_claims_survive_the_death_of_the_leader() {
    let mut cluster = Cluster::start(0);
    assert_eq!(cluster.ask(0, "add task 1"), "added job 1");
    let leader = cluster.leader();
    let other = (leader + 1) % 3;
    assert_eq!(cluster.ask(leader, "claim ann"), "claimed job 1: task 1");
    cluster.members[other].add(2..=40);
    cluster.members[other].expect_added(2..=3);
    cluster.kill(leader);
    cluster.members[other].expect_added(4..=40);
    assert_eq!(cluster.ask(other, "finish 1 ben"), "job 1 is not claimed by this worker");
    assert_eq!(cluster.ask(other, "finish 1 ann"), "finished job 1");
    // This lease ends at once.
    assert_eq!(cluster.ask(other, "claim ann 0"), "claimed job 2: task 2");
    assert_eq!(cluster.ask(other, "claim ben"), "claimed job 2: task 2");
    assert_eq!(cluster.ask(other, "finish 2 ben"), "finished job 2");
    cluster.members[leader] = cluster.start_member(leader);
    cluster.expect_everywhere(3..=40);
}

#[test]
fn jobs_are_added_during_an_upgrade() {
    let mut cluster = Cluster::start(5);
    assert_eq!(cluster.ask(0, "list"), "no jobs");
    for at in 0..3 {
        let (writer, jobs) = ((at + 1) % 3, 20 * at + 1..=20 * at + 20);
        cluster.members[writer].add(jobs.clone());
        cluster.restart(at);
        cluster.members[writer].expect_added(jobs);
    }
    cluster.expect_everywhere(1..=60);
}

/// Returns the code blocks of the guide in this language.
fn blocks(language: &str) -> Vec<&'static str> {
    let blocks = GUIDE.split("\n```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// Returns the text without indentation.
fn unindented(text: &str) -> String {
    text.lines().map(str::trim_start).collect::<Vec<_>>().join("\n")
}

#[test]
fn the_guide_shows_the_code_of_the_example() {
    let (example, shown) = (unindented(EXAMPLE), blocks("rust"));
    assert!(!shown.is_empty(), "docs/embedding.md shows no code");
    for block in shown {
        assert!(example.contains(&unindented(block)), "not in the example:\n{block}");
    }
}

#[test]
fn the_guide_shows_the_answers_of_the_example() {
    let mut cluster = Cluster::start(10);
    let session = blocks("text").into_iter().next().expect("a session in docs/embedding.md");
    let lines: Vec<&str> = session.lines().collect();
    for pair in lines.chunks(2) {
        assert_eq!(cluster.ask(0, pair[0]), pair[1]);
    }
}
