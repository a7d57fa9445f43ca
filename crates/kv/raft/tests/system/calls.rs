//! Injects faults into system calls, during startup and while clients write. Each call that
//! modifies the disk either fails once, or the server is killed during it. Acknowledged data must
//! survive. Without `RAFT_TEST_FULL`, the fault hits only every third call.

use std::fs;
use std::time::{Duration, Instant};

use raftwright_testkit::e2e::{
    Cluster, Load, Process, Seen, Server, TIMEOUT, TestDir, Tracer, address_list, agree, append,
    free_ports, require,
};
use raftwright_testkit::every;

/// System calls that change the disk.
const WRITES: &str = "pwritev,pwrite64";
const SYNCS: &str = "fdatasync,fsync";
const NAMES: &str = "renameat,renameat2,unlinkat,mkdirat";

/// An upper bound on the number of calls of one kind. A startup and a short load need far fewer.
const CALLS_MAX: u32 = 300;

/// Number of messages in a short load.
const MESSAGES: u64 = 12;

/// The effect of a fault on the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Made {
    /// The server was killed.
    Killed,
    /// The server exited with code 8 because of a disk error.
    Ended,
    /// The server continued.
    WentOn,
}

#[test]
fn a_server_is_killed_at_every_write() {
    killed_everywhere(WRITES);
}

#[test]
fn a_server_is_killed_at_every_sync() {
    killed_everywhere(SYNCS);
}

#[test]
fn a_server_is_killed_at_every_rename_or_removal() {
    killed_everywhere(NAMES);
}

#[test]
fn a_server_exits_or_retries_when_any_system_call_fails() {
    for calls in [WRITES, SYNCS, NAMES] {
        let made = sweep(calls, "error=EIO");
        // If a write to the log fails, the server exits. If creating a new file fails, the server
        // retries.
        assert!(!made.contains(&Made::Killed), "{calls}: {made:?}");
        assert!(calls == NAMES || made.is_empty() || made.contains(&Made::Ended), "{calls}");
    }
}

#[test]
fn every_call_finds_the_disk_full() {
    for calls in [WRITES, SYNCS, NAMES] {
        let made = sweep(calls, "error=ENOSPC");
        assert!(!made.contains(&Made::Killed), "{calls}: {made:?}");
    }
}

#[test]
fn an_interrupted_call_is_repeated() {
    for calls in [WRITES, SYNCS] {
        let made = sweep(calls, "error=EINTR");
        assert!(made.iter().all(|made| *made == Made::WentOn), "{calls}: {made:?}");
    }
}

fn killed_everywhere(calls: &str) {
    first_starts(calls);
    let made = sweep(calls, "signal=KILL");
    assert!(made.iter().rev().skip(1).all(|made| *made == Made::Killed), "{calls}: {made:?}");
}

/// Restarts a server repeatedly on the same data directory, under load. Run N injects the fault
/// into the Nth of these calls, until a run makes fewer than N calls. Returns the effect of each
/// fault.
fn sweep(calls: &str, fault: &str) -> Vec<Made> {
    let mut made = Vec::new();
    require(&["strace"]);
    let mut cluster = Cluster::start(1);
    let load = Load::start(&cluster.running(), 2);
    for number in every(3, 1..CALLS_MAX) {
        load.wait_for_more(2);
        cluster.servers[0].kill();
        let record = cluster.test_dir.record("strace");
        let fault = format!("{calls}:{fault}:when={number}");
        let command = Tracer::command(&cluster.servers[0], &fault, &record);
        cluster.servers[0].start_as(command, &cluster.test_dir);
        let enough = load.acknowledged() + MESSAGES;
        let process = cluster.servers[0].process();
        let ended = ended_before(process, || load.acknowledged() >= enough);
        let seen = ended.clone().unwrap_or_else(|| process.kill());
        cluster.servers[0].ended(seen.clone());
        made.push(match (ended, seen.code()) {
            (None, _) => Made::WentOn,
            (Some(_), None) => Made::Killed,
            (Some(_), Some(8)) => Made::Ended,
            (Some(_), Some(code)) => panic!("{fault}: exit code {code}: {}", seen.story()),
        });
        cluster.start_all();
        let hit = fs::read_to_string(&record).is_ok_and(|text| text.contains("(INJECTED)"));
        if made.ends_with(&[Made::WentOn]) && !hit {
            break;
        }
    }
    eprintln!("{calls}, {fault}: {made:?}");
    assert!(made.len() > 1, "the {calls} calls were not found");
    load.wait_for_more(5);
    agree(&cluster, &load.finish());
    made
}

/// Kills new single-member clusters during their first startup, the Nth cluster at the Nth of these
/// calls. Restarting on the same data directory must succeed.
fn first_starts(calls: &str) {
    require(&["strace"]);
    let test_dir = TestDir::new();
    let [port] = free_ports();
    for number in every(3, 1..CALLS_MAX) {
        let dir = test_dir.join(format!("data-{number}"));
        let mut server = Server::with_dir(&address_list(&[port]), port, &dir);
        let fault = format!("{calls}:signal=KILL:when={number}");
        let command = Tracer::command(&server, &fault, &test_dir.record("strace"));
        let process = server.start_as(command, &test_dir);
        let leads =
            |seen: &Seen| seen.err.iter().any(|line| line.contains(" is the leader in term "));
        let ended = ended_before(process, || leads(&process.seen()));
        let is_over = ended.is_none();
        let seen = ended.unwrap_or_else(|| process.kill());
        server.ended(seen);
        server.start(&test_dir);
        append(&test_dir, format!("after-{number}"), port);
        server.kill();
        if is_over {
            assert!(number > 2, "the {calls} calls were not found");
            return;
        }
    }
}

/// Waits until the process exits or `other` returns `true`. Returns the process's output if it
/// exited.
fn ended_before(process: &Process, other: impl Fn() -> bool) -> Option<Seen> {
    let deadline = Instant::now() + TIMEOUT;
    while !other() {
        if let Some(seen) = process.ends_within(Duration::from_millis(10)) {
            return Some(seen);
        }
        assert!(
            Instant::now() < deadline,
            "the process neither ends nor makes progress; {}",
            process.seen().story()
        );
    }
    None
}
