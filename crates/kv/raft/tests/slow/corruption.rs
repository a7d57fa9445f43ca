//! Tests of a three-member cluster with one faulty disk. No acknowledged write may be lost, and the
//! affected member must be repaired.

use std::fs;
use std::io::read_to_string;

use raftwright_testkit::e2e::corruption::Block;
use raftwright_testkit::e2e::health::{get, metric};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::logins::{post, require_logins};
use raftwright_testkit::e2e::{Cluster, Ended, Server, free_ports, raft, run, shell};

/// The positions of the members. `GOOD` has all writes, `BAD` has the faulty disk, and `BEHIND` may
/// have missed a write.
const GOOD: usize = 0;
const BAD: usize = 1;
const BEHIND: usize = 2;

struct Three {
    cluster: Cluster,
    http: Vec<u16>,
}

impl Three {
    fn start() -> Self {
        let mut cluster = Cluster::new(3);
        let http = cluster.add_http_addresses();
        cluster.start_all();
        let three = Self { cluster, http };
        three.put("first");
        three
    }

    /// Returns a stopped cluster in which only `GOOD` and `BAD` have acknowledged the key
    /// `precious`.
    fn after_a_write_to_two() -> Self {
        let mut three = Self::start();
        three.cluster.servers[BEHIND].kill();
        three.put("precious");
        for member in [BAD, GOOD] {
            three.cluster.servers[member].kill();
        }
        three
    }

    /// Writes a key, and waits until each running member has applied it and has it on disk.
    fn put(&self, key: &str) {
        self.ask(self.cluster.leader(), &format!("put {key} {}", "x".repeat(2000))).exits(0);
        for member in (0..3).filter(|member| self.cluster.servers[*member].is_running()) {
            assert!(self.has(member, key));
            self.cluster.servers[member].wait_until_durable();
        }
    }

    fn has(&self, member: usize, key: &str) -> bool {
        self.cluster.servers[member].process().wait_err("listening at");
        wait_until("it serves", || get(self.http[member], "/readyz").0 == 200);
        self.ask(member, &format!("get {key}")).out.contains("xxx")
    }

    fn ask(&self, member: usize, line: &str) -> Ended {
        let line = format!("{line} --endpoints {}", self.address(member));
        run(&self.cluster.test_dir, raft(line.split(' ')))
    }

    fn wait_for_answer(&self, member: usize, line: &str, text: &str) -> String {
        let mut all = String::new();
        wait_until(&format!("`{line}` says `{text}`"), || {
            let Ended { out, err, .. } = self.ask(member, line);
            all = out + &err;
            all.contains(text)
        });
        all
    }

    /// Returns the member ID from the header of an etcd API response.
    fn member_id(&self, member: usize) -> String {
        let answer = read_to_string(post(self.http[member], "", "maintenance/status", "{}"));
        let answer = answer.expect("an answer");
        let (_, rest) = answer.split_once("member_id").expect("a header");
        rest.split(',').take(1).collect()
    }

    fn address(&self, member: usize) -> String {
        self.cluster.servers[member].address()
    }

    fn block(&self, member: usize, key: &str) -> Block {
        Block::with(key, self.cluster.servers[member].dir())
    }

    fn restart(&mut self, member: usize, says: &str) {
        self.cluster.servers[member].start(&self.cluster.test_dir).wait_err(says);
    }

    fn wait_for_repair(&self, member: usize, count: u64) {
        self.cluster.servers[member].process().wait_err("the leader is repairing this member");
        wait_until("the new id has replaced the old one", || {
            let list = self.cluster.members(&[self.cluster.port(member)]);
            list["members"].as_array().is_some_and(|members| members.len() == 3)
        });
        assert!(self.has(member, "first"));
        assert_eq!(metric(self.http[member], "raft_repairs"), count);
    }
}

/// Returns a cluster in which two members run but have no leader. Only the stopped member has an
/// intact copy of the key `precious`.
fn waiting_for_the_good_copy() -> Three {
    let mut three = Three::after_a_write_to_two();
    three.block(BAD, "precious").as_last_write().flip();
    let verify = format!("$RAFT log verify {}", three.cluster.servers[BAD].dir().display());
    run(&three.cluster.test_dir, shell(&verify)).exits(7).says(["may have been acknowledged"]);
    three.restart(BAD, "this member's last log write is corrupt");
    three.cluster.servers[BAD].kill();
    three.restart(BAD, "this member's last log write is corrupt");
    three.restart(BEHIND, "listening at");
    let why =
        three.wait_for_answer(BEHIND, "why", &format!("is waiting for {}", three.address(GOOD)));
    assert!(why.contains("raft member accept-loss"), "{why}");
    assert_eq!(metric(three.http[BAD], "raft_corrupt"), 1);
    let plan = three.ask(BEHIND, "member accept-loss --dry-run").exits(0);
    assert!(plan.out.contains("Nothing was changed"), "{plan:?}");
    assert_ne!(three.ask(BEHIND, "put early x --timeout 2s").code, Some(0));
    three
}

#[test]
fn a_flipped_bit_in_the_last_write_loses_nothing() {
    let mut three = waiting_for_the_good_copy();
    three.cluster.start_all();
    assert!((0..3).all(|member| three.has(member, "precious")));
    three.ask(BAD, "member accept-loss").says(["not applied"]);
}

#[test]
fn accept_loss_resumes_writes_without_the_only_intact_member() {
    let three = waiting_for_the_good_copy();
    let accepted = three.ask(BEHIND, "member accept-loss").exits(0);
    assert!(
        accepted.out.contains("may be lost") && accepted.out.contains("- entry "),
        "{accepted:?}"
    );
    three.put("later");
    assert!(three.has(BAD, "first") && !three.has(BAD, "precious"));
    let later = three.ask(BAD, "get later -o json").out;
    assert!(later.contains(":100000003"), "the revision of the lost write is used again: {later}");
}

#[test]
fn zeros_over_the_end_of_a_log_lose_nothing_after_a_stop_or_a_crash() {
    for is_killed in [false, true] {
        let mut three = Three::start();
        three.cluster.servers[BEHIND].kill();
        three.put("precious");
        let server = &mut three.cluster.servers[BAD];
        if is_killed {
            let last = metric(three.http[BAD], "raft_last_index").to_le_bytes();
            wait_until("the end of the log is recorded", || {
                let record = fs::read(server.dir().join("member/END")).unwrap_or_default();
                record.chunks(4096).any(|copy| copy.get(64..72) == Some(&last))
            });
            server.kill();
        } else {
            server.terminate();
        }
        three.cluster.servers[GOOD].kill();
        three.block(BAD, "precious").erase_to_end();
        let verify = format!("$RAFT log verify {}", three.cluster.servers[BAD].dir().display());
        run(&three.cluster.test_dir, shell(&verify)).exits(7).says(["may have been acknowledged"]);

        three.restart(BAD, "but it was durable up to entry");
        three.restart(BEHIND, "listening at");
        // A snapshot at shutdown may have saved the write. Otherwise, the two members must wait.
        wait_until("the members have the write, or wait for it", || {
            three.ask(BEHIND, "get precious --timeout 1s").out.contains("xxx")
                || three.ask(BEHIND, "why").out.contains("is waiting for")
        });
        three.cluster.start_all();
        assert!((0..3).all(|member| three.has(member, "precious")));
    }
}

#[test]
fn a_snapshot_beyond_the_end_of_the_log_is_used() {
    let mut cluster = Cluster::start(1);
    let ask = |cluster: &Cluster, line: &str| {
        let line = format!("{line} --endpoints {} --timeout 60s", cluster.list);
        run(&cluster.test_dir, raft(line.split(' '))).exits(0).out
    };
    for line in ["put early x", "put precious 42", "backup snapshot"] {
        ask(&cluster, line);
    }
    cluster.servers[0].terminate();
    Block::with("precious", cluster.servers[0].dir()).erase_to_end();
    cluster.servers[0].start(&cluster.test_dir).wait_err("continuing from the snapshot");
    assert_eq!(ask(&cluster, "get precious"), "42\n");
    assert!(ask(&cluster, "put later x -o json").contains(r#""revision":4"#));
}

#[test]
fn the_leader_reports_a_follower_whose_disk_has_dropped_synced_writes() {
    let mut three = Three::start();
    let (leader, follower) = (three.cluster.leader(), three.cluster.follower());
    three.put("precious");
    three.put("more");
    three.cluster.servers[follower].kill();
    three.block(follower, "precious").forget();
    three.restart(follower, "listening at");

    three.cluster.servers[leader].process().wait_err("its disk dropped synced writes");
    assert!(three.has(follower, "precious"));
    let finding = format!("{}: dropped writes: it lost entries ", three.address(follower));
    for line in ["status", "why"] {
        three.wait_for_answer(follower, line, &finding);
    }
    assert!(get(three.http[leader], "/metrics").1.contains("dropped_writes"));
}

/// Neither running member accepts the token of the other one.
#[test]
fn accept_loss_works_with_a_password_at_a_client_url() {
    let mut three = Three::start();
    require_logins(three.http[GOOD], "app/");
    three.put("authenticated");
    // A snapshot makes sure that the users are known after a restart without a leader.
    (0..3).for_each(|member| drop(three.ask(member, "backup snapshot").exits(0)));
    three.cluster.servers[BEHIND].kill();
    three.put("precious");
    three.cluster.kill_all();
    three.block(BAD, "precious").as_last_write().flip();
    three.restart(BAD, "this member's last log write is corrupt");
    three.restart(BEHIND, "listening at");
    three.wait_for_answer(BEHIND, "why", "raft member accept-loss");

    let accept_as = |user: &str| {
        let url = format!("http://127.0.0.1:{}", three.http[BEHIND]);
        let line = format!("member accept-loss --endpoints {url} --user {user} --timeout 30s");
        run(&three.cluster.test_dir, raft(line.split(' ')))
    };
    accept_as("alice:pw").exits(6);
    accept_as("root:wrong").exits(6);
    accept_as("root:pw").exits(0);
    three.put("later");
}

#[test]
fn two_members_with_torn_writes_form_a_quorum_without_intervention() {
    let mut three = Three::start();
    three.put("unfinished");
    three.cluster.kill_all();
    for member in [BAD, BEHIND] {
        three.block(member, "unfinished").as_last_write().tear();
        three.restart(member, "never known to be durable");
    }
    three.put("later");
    assert!(three.has(BAD, "first"));
}

#[test]
fn a_member_with_a_diverged_log_stops_serving_and_its_data_stays_readable() {
    let mut three = Three::start();
    three.cluster.servers[BEHIND].kill();
    three.put("precious");
    // This write records on disk that the previous one is committed.
    three.put("more");
    for member in [BAD, GOOD] {
        three.cluster.servers[member].kill();
    }
    three.block(BAD, "precious").forget();
    three.restart(BAD, "listening at");
    three.restart(BEHIND, "listening at");
    three.put("later");

    three.restart(GOOD, "its log diverged from the leader's at committed index");
    for line in ["status", "why"] {
        let text = three.wait_for_answer(BEHIND, line, "diverged log");
        assert!(text.contains("raft backup recover"), "{text}");
    }
    // The member remembers the divergence after a restart, even without a leader.
    three.cluster.kill_all();
    three.restart(GOOD, "its log diverged from the leader's at committed index");
    assert_eq!(metric(three.http[GOOD], "raft_diverged"), 1);
    for path in ["/health?serializable=true", "/readyz"] {
        assert_eq!(get(three.http[GOOD], path).0, 503, "{path}");
    }
    three.cluster.servers[GOOD].kill();

    let test_dir = &three.cluster.test_dir;
    let copy = test_dir.join("copy");
    let [port] = free_ports();
    let dir = three.cluster.servers[GOOD].dir().display();
    let line = format!(
        "cp -a {dir} {0} && $RAFT backup recover {0} --force-new-cluster --yes",
        copy.display()
    );
    run(test_dir, shell(&line))
        .exits(0)
        .says(["log diverges from the other members", "no client or member knows"]);
    let (old, bind) = (three.cluster.port(GOOD), format!(":{port}"));
    let mut reader = Server::with_dir(&format!(":{old}"), old, &copy);
    reader.add_arguments(&["--bind", &bind]);
    reader.start(test_dir).wait_err("is the leader in term");
    run(test_dir, raft(["get", "precious", "--endpoints", &bind])).exits(0);

    three.block(GOOD, "first").flip();
    run(test_dir, three.cluster.servers[GOOD].command()).exits(7).says(["its log diverged"]);
}

#[test]
fn a_corrupt_member_keeps_its_files_until_the_other_members_have_a_quorum() {
    let mut three = Three::after_a_write_to_two();
    let block = three.block(BAD, "first");
    block.flip();
    let corrupt = fs::read(&block.file).expect("a segment");
    three.restart(BAD, "modify its files until a leader repairs it");
    three.restart(BEHIND, "listening at");
    three.wait_for_answer(BEHIND, "why", &format!("{} has corrupt data", three.address(BAD)));
    assert_ne!(three.ask(BEHIND, "put early x --timeout 2s").code, Some(0));
    assert_eq!(get(three.http[BAD], "/readyz").0, 503);
    assert_eq!(metric(three.http[BAD], "raft_corrupt"), 1);
    let list = read_to_string(post(three.http[BAD], "", "cluster/member/list", "{}"));
    assert!(!list.expect("an answer").contains("peerURLs"));
    let url = format!("http://127.0.0.1:{}", three.http[BAD]);
    for login in [&[][..], &["--user", "root:secret"]] {
        let mut status = raft(["status", "--endpoints", &url]);
        status.args(login);
        let Ended { out, err, .. } = run(&three.cluster.test_dir, status);
        assert!(out.contains("corrupt at byte") && !out.contains("no response"), "{out}{err}");
    }
    assert!(fs::read(&block.file).expect("a segment") == corrupt);

    three.restart(GOOD, "listening at");
    three.wait_for_repair(BAD, 1);
    let verify =
        format!("$RAFT log verify {}/member/damaged-*", three.cluster.servers[BAD].dir().display());
    run(&three.cluster.test_dir, shell(&verify)).exits(7).says(["the log is corrupt"]);
    // Check that the repaired member is a voter again.
    three.cluster.servers[GOOD].kill();
    three.put("later");
    assert!(three.has(BAD, "precious"));
}

#[test]
fn a_member_exits_after_three_repairs_and_can_be_replaced() {
    let mut three = Three::start();
    for count in 1..=4 {
        three.put("more");
        three.cluster.servers[BAD].kill();
        three.block(BAD, "first").flip();
        if count < 4 {
            three.restart(BAD, "listening at");
            three.wait_for_repair(BAD, count);
        }
    }
    let command = format!("member replace '{0}' '{0}' --endpoints ", three.address(BAD));
    let cluster = &mut three.cluster;
    let ended = run(&cluster.test_dir, cluster.servers[BAD].command()).exits(7);
    let ended = ended.says(["3 times already", "empty directory (--data-dir)", &command]);

    // Carry out both steps of the hint.
    cluster.servers[BAD] =
        Server::with_dir(&cluster.list, cluster.port(BAD), &cluster.test_dir.join("empty"));
    cluster.servers[BAD].start(&cluster.test_dir).wait_err("waiting to be ");
    let (_, rest) = ended.err.split_once(&command).expect("the command");
    let endpoints = rest.lines().next().expect("the endpoints");
    run(&cluster.test_dir, shell(&format!("$RAFT {command}{endpoints}"))).exits(0);
    three.ask(BAD, "get first").exits(0);
}

#[test]
fn a_leader_that_reads_corrupt_entries_sends_a_snapshot_and_keeps_serving() {
    let mut three = Three::after_a_write_to_two();
    // After a restart, the leader has to read the entries for the lagging member from disk.
    three.restart(BAD, "listening at");
    three.restart(GOOD, "listening at");
    three.put("more");
    let leader = three.cluster.leader();
    let old_id = three.member_id(leader);
    three.block(leader, "precious").flip();
    three.restart(BEHIND, "listening at");
    assert!(three.has(BEHIND, "precious"));

    // The corrupt member is needed for the quorum.
    let other = GOOD + BAD - leader;
    three.cluster.servers[other].kill();
    three.put("last");
    three.wait_for_answer(leader, "status", "corrupt file");
    let remove = format!("member remove {} --dry-run", three.address(other));
    three.wait_for_answer(leader, &remove, "may have the last intact copy");

    three.restart(other, "listening at");
    three.cluster.servers[leader].kill();
    three.restart(leader, "listening at");
    three.wait_for_repair(leader, 1);
    wait_until("etcd clients see the new id", || three.member_id(leader) != old_id);
    assert!((0..3).all(|member| three.has(member, "precious")));
}
