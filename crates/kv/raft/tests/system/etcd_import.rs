//! Tests of the in-place import: the server starts on the data directories of a real etcd, with the
//! same flags.

use std::fs;
use std::process::Command;

use raftwright_testkit::e2e::as_etcd::READY;
use raftwright_testkit::e2e::{
    Process, Signal, TestDir, binary, clean, free_ports, health, require, run,
};

use crate::etcd_snapshot::{add_users, etcdctl, fill, state};

/// The ports and directories of a cluster that can run either etcd or this server.
struct Fixture {
    test_dir: TestDir,
    /// The client port and the peer port of each member.
    ports: Vec<[u16; 2]>,
}

impl Fixture {
    fn new(members: usize) -> Self {
        require(&["etcd", "etcdctl", "etcdutl"]);
        Self { test_dir: TestDir::new(), ports: (0..members).map(|_| free_ports()).collect() }
    }

    fn peer_url(&self, member: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports[member][1])
    }

    fn member_flags(&self, member: usize) -> String {
        let all = (0..self.ports.len()).map(|other| format!("m{other}={}", self.peer_url(other)));
        format!(
            "--name m{member} --data-dir m{member} --initial-cluster {} --initial-advertise-peer-urls {}",
            all.collect::<Vec<_>>().join(","),
            self.peer_url(member)
        )
    }

    fn spawn(&self, mut command: Command, member: usize) -> Process {
        command.args(self.member_flags(member).split(' '));
        self.spawn_with_urls(command, member)
    }

    fn spawn_with_urls(&self, mut command: Command, member: usize) -> Process {
        let client = format!("http://127.0.0.1:{}", self.ports[member][0]);
        command.current_dir(self.test_dir.path());
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &self.peer_url(member)]);
        let name = format!("m{member}");
        Process::spawn(command, &name, &self.test_dir.record(&name))
    }

    fn etcd(&self, member: usize) -> Process {
        self.spawn(clean("etcd"), member)
    }

    fn raft(&self, member: usize) -> Process {
        self.raft_with(member, "")
    }

    fn raft_with(&self, member: usize, flags: &str) -> Process {
        let mut command = clean(binary());
        command.args(["etcd", "--election-timeout", "200"]).args(flags.split_whitespace());
        self.spawn(command, member)
    }

    /// Returns the report of a dry run, as an error if the dry run has failed.
    fn dry_run(&self, member: usize, flags: &str) -> Result<String, String> {
        let seen = self.raft_with(member, &format!("--dry-run {flags}")).wait_end();
        if seen.code() == Some(0) { Ok(seen.story()) } else { Err(seen.story()) }
    }

    /// Starts all members with [`Self::etcd`] or [`Self::raft`], and waits until they serve.
    fn start_all(&self, start: fn(&Self, usize) -> Process) -> Vec<Process> {
        let all: Vec<_> = (0..self.ports.len()).map(|member| start(self, member)).collect();
        all.iter().for_each(|process| drop(process.wait_err(READY)));
        all
    }

    fn etcdctl(&self, member: usize, line: &str) -> String {
        etcdctl(&self.test_dir, self.ports[member][0], &Vec::from_iter(line.split(' ')))
    }

    fn shell(&self, line: &str) -> String {
        let mut command = clean("sh");
        command.args(["-ec", line]).current_dir(self.test_dir.path());
        run(&self.test_dir, command).exits(0).out
    }

    fn back_up(&self, file: &str) {
        self.etcdctl(0, &format!("snapshot save {}", self.test_dir.join(file).display()));
    }

    fn restore(&self, member: usize, file: &str) {
        let flags = self.member_flags(member);
        self.shell(&format!("rm -r m{member}/member; etcdutl snapshot restore {file} {flags}"));
    }

    /// Returns the names and checksums of all files of a member.
    fn files(&self, member: usize) -> String {
        self.shell(&format!("find m{member} | sort; find m{member} -type f | sort | xargs cksum"))
    }
}

fn stop(processes: impl IntoIterator<Item = Process>) {
    for process in processes {
        process.signal(Signal::TERM);
        process.wait_end();
    }
}

#[test]
fn a_cluster_moves_by_a_restart_with_the_newest_database() {
    let fixture = Fixture::new(3);
    let mut etcd = fixture.start_all(Fixture::etcd);
    stop([etcd.remove(0)]);
    // etcd loses a write that it forwards to the stopped member. A read waits for the new leader.
    fixture.etcdctl(1, "get leader");
    fill(fixture.ports[1][0]);
    add_users(&fixture.test_dir, fixture.ports[1][0]);
    let before = state(&fixture.test_dir, fixture.ports[1][0]);

    let files = fixture.files(0);
    let alone = fixture.raft(0);
    assert!(alone.wait_err("it still runs etcd").contains("etcdctl member remove"));
    alone.kill();
    assert_eq!(fixture.files(0), files);

    stop(etcd);
    let raft = fixture.start_all(Fixture::raft);
    raft[0].wait_err("downloading the newest etcd database from");
    for [client, _] in &fixture.ports {
        assert!(state(&fixture.test_dir, *client) == before, "the states differ");
    }
    stop(raft);
    assert_eq!(fixture.shell("ls m0"), "member\n");
    assert_ne!(fixture.etcd(0).wait_end().code(), Some(0), "etcd refuses the directory");
    let _raft = fixture.start_all(Fixture::raft);
    assert!(fixture.etcdctl(0, "--user root:pw put a b -w json").contains(r#""revision":66,"#));
}

#[test]
fn changes_that_only_the_wal_has_are_applied() {
    let fixture = Fixture::new(1);
    stop(fixture.start_all(Fixture::etcd));
    fixture.shell("cp m0/member/snap/db older");
    let etcd = fixture.start_all(Fixture::etcd);
    fill(fixture.ports[0][0]);
    add_users(&fixture.test_dir, fixture.ports[0][0]);
    let before = state(&fixture.test_dir, fixture.ports[0][0]);
    fixture.raft(0).wait_err("etcd or another import is using it");
    drop(etcd);
    fixture.shell("cp older m0/member/snap/db");

    let _raft = fixture.start_all(Fixture::raft);
    assert!(state(&fixture.test_dir, fixture.ports[0][0]) == before, "the states differ");
}

#[test]
fn a_torn_write_is_dropped_but_a_corrupt_wal_changes_nothing() {
    let fixture = Fixture::new(1);
    let etcd = fixture.start_all(Fixture::etcd);
    fixture.etcdctl(0, "put beer cold");
    fixture.etcdctl(0, "put last write");
    drop(etcd);
    let path = fixture.test_dir.join("m0/member/wal/0000000000000000-0000000000000000.wal");
    let mut wal = fs::read(&path).expect("read");
    wal.truncate(1 << 16);
    let beer = wal.windows(4).position(|it| it == b"cold").expect("the value is logged");

    wal[beer] ^= 1;
    fs::write(&path, &wal).expect("written");
    let files = fixture.files(0);
    let rejected = fixture.raft(0);
    rejected.wait_err("nothing was changed");
    assert_ne!(rejected.wait_end().code(), Some(0));
    assert_eq!(fixture.files(0), files);

    // Add the length of a record whose content has not reached the disk.
    wal[beer] ^= 1;
    let end = (wal.iter().rposition(|byte| *byte != 0).expect("records") + 1).next_multiple_of(8);
    wal[end..end + 8].copy_from_slice(&2048_u64.to_le_bytes());
    fs::write(&path, &wal).expect("written");
    let _raft = fixture.start_all(Fixture::raft);
    assert_eq!(fixture.etcdctl(0, "get last"), "last\nwrite\n");
}

#[test]
fn an_import_tells_operators_what_it_waits_for_and_disturbs_no_client() {
    let fixture = Fixture::new(3);
    let mut etcd = fixture.start_all(Fixture::etcd);
    stop([etcd.remove(0)]);
    // A read waits for the new leader.
    fixture.etcdctl(1, "get leader");
    let importing = fixture.raft(0);
    importing.wait_err("it still runs etcd");

    let [client, peer] = fixture.ports[0].map(|port| format!("127.0.0.1:{port}"));
    let all_say = |text: &str| {
        let raft = binary();
        for (line, code) in [
            (format!("{raft} status --timeout 30s --endpoints {peer}"), 3),
            (format!("{raft} why --timeout 30s --endpoints http://{client}"), 3),
            (format!("{raft} status --timeout 30s --endpoints {client} --user root:pw"), 3),
            (format!("etcdctl endpoint status --command-timeout 30s --endpoints {client}"), 1),
            (
                format!(
                    "etcdctl endpoint status --dial-timeout 4s --endpoints {client} --user a:b"
                ),
                2,
            ),
        ] {
            let shown = fixture.shell(&format!("{line} 2>&1 || echo exit $?"));
            assert!(shown.contains(text) && shown.ends_with(&format!("exit {code}\n")), "{shown}");
        }
    };
    all_say("it still runs etcd");

    // Each lock is held for longer than the server delays a connection, so some writes reach it.
    let all = Vec::from_iter(fixture.ports.iter().map(|[port, _]| format!("127.0.0.1:{port}")));
    let put = format!("etcdctl --command-timeout 30s --endpoints {} lock a sleep 1", all.join(","));
    fixture.shell(&format!("for round in 1 2 3 4 5; do {put}; done"));

    // A client that has no other endpoint waits for the import.
    let mut put = clean("etcdctl");
    put.args(["put", "beer", "cold", "--command-timeout", "60s", "--endpoints", &client]);
    let put = Process::spawn(put, "put", &fixture.test_dir.record("put"));
    stop(etcd);
    importing.wait_err("Connection refused");
    all_say("Connection refused");
    let _others = [fixture.raft(1), fixture.raft(2)];
    assert_eq!(put.wait_end().code(), Some(0));
}

#[test]
fn the_import_waits_for_a_dead_voter_until_etcd_has_removed_it() {
    let fixture = Fixture::new(3);
    let mut etcd = fixture.start_all(Fixture::etcd);
    fixture.etcdctl(0, "put beer cold");
    stop([etcd.remove(0)]);
    let first = fixture.raft(0);
    first.wait_err("it still runs etcd");
    let probe = |path| health::get(fixture.ports[0][0], path).0;
    assert_eq!([probe("/livez"), probe("/readyz"), probe("/health")], [200, 503, 503]);
    fixture.etcdctl(1, "put beer warm");

    let report = fixture.dry_run(1, "").expect("all voters listen");
    assert!(report.contains("proxy") && report.contains("both directions"), "{report}");
    let report = fixture.dry_run(1, "--force-new-cluster").expect_err("the others are running");
    assert!(report.contains("still running"), "{report}");
    let members = fixture.etcdctl(1, "member list");
    let (dead, _) = members.lines().find_map(|it| it.split_once(", started, m2,")).expect("listed");

    drop(etcd.pop());
    let report = fixture.dry_run(1, "").expect_err("a voter is dead");
    assert!(report.contains("remove a dead member first"), "{report}");
    drop(etcd);
    let files = [fixture.files(0), fixture.files(1)];
    let second = fixture.raft(1);
    second.wait_err(&format!("waiting for etcd member {}", dead.trim_start_matches('0')));
    // Patroni survives a member that is down, but not an unknown error.
    let url = format!("http://127.0.0.1:{}", fixture.ports[1][0]);
    let status = |path| {
        fixture.shell(&format!("curl -so /dev/null -w '%{{http_code}}\\n' {url}{path} || true"))
    };
    assert_eq!(
        ["/livez", "/readyz", "/version", "/v3/lease/keepalive"].map(status),
        ["200\n", "503\n", "000\n", "000\n"]
    );
    stop([first, second]);
    assert_eq!([fixture.files(0), fixture.files(1)], files);

    let etcd = [0, 1].map(|member| {
        let mut command = clean("etcd");
        // Otherwise etcd refuses membership changes in its first seconds.
        command.arg("--strict-reconfig-check=false");
        fixture.spawn(command, member)
    });
    etcd[1].wait_err(READY);
    fixture.etcdctl(1, &format!("member remove {dead}"));
    drop(etcd);
    let raft = [fixture.raft(0), fixture.raft(1)];
    raft[0].wait_err(READY);
    assert_eq!(fixture.etcdctl(0, "get beer"), "beer\nwarm\n");
    assert_eq!(fixture.etcdctl(0, "member list").lines().count(), 2);

    let files = fixture.files(2);
    fixture.raft(2).wait_err("a cluster that was created without this member");
    assert_eq!(fixture.files(2), files);
}

#[test]
fn only_the_last_survivor_can_force_a_new_cluster() {
    let fixture = Fixture::new(3);
    let mut etcd = fixture.start_all(Fixture::etcd);
    fixture.etcdctl(0, "put beer cold");
    drop(etcd.remove(0));
    let rejected = fixture.raft_with(0, "--force-new-cluster");
    rejected.wait_err("a majority of etcd's members are still running");
    rejected.wait_end();

    drop(etcd);
    let survivor = fixture.raft_with(0, "--force-new-cluster");
    survivor.wait_err(READY);
    assert_eq!(fixture.etcdctl(0, "get beer"), "beer\ncold\n");
    assert_eq!(fixture.etcdctl(0, "member list").lines().count(), 1);

    let returned = fixture.etcd(1);
    returned.wait_err("permanently removed from the cluster");
}

#[test]
fn an_old_wal_is_not_applied_to_a_later_restore() {
    let fixture = Fixture::new(1);
    let mut command = clean("etcd");
    command.args(["--wal-dir", "wal"]);
    let etcd = fixture.spawn(command, 0);
    etcd.wait_err(READY);
    fixture.etcdctl(0, "put beer cold");
    stop([etcd]);
    let start = |fixture: &Fixture, member| fixture.raft_with(member, "--wal-dir wal");
    let raft = fixture.start_all(start);
    fixture.etcdctl(0, "put beer warm");
    fixture.back_up("later");
    stop(raft);

    fixture.restore(0, "later");
    let _raft = fixture.start_all(start);
    assert_eq!(fixture.etcdctl(0, "get beer"), "beer\nwarm\n");
}

#[test]
fn a_dry_run_reports_obstacles_and_changes_nothing() {
    let fixture = Fixture::new(1);
    let fails = |why: &str| {
        let report = fixture.dry_run(0, "").expect_err(why);
        assert!(report.contains(why), "{report}");
    };
    fails("has no data");

    let etcd = fixture.start_all(Fixture::etcd);
    assert!(fixture.dry_run(0, "").expect("passes").contains("nothing was changed"));
    fixture.etcdctl(0, "put beer cold");
    stop(etcd);

    let files = fixture.files(0);
    fixture.dry_run(0, "").expect("passes");
    assert_eq!(fixture.files(0), files);

    // Change the key's `mod_revision`, which only the conversion of the keys notices.
    let path = fixture.test_dir.join("m0/member/snap/db");
    let mut database = fs::read(&path).expect("read");
    while let Some(at) = database.windows(8).position(|it| it == b"beer\x10\x02\x18\x02") {
        database[at + 7] = 9;
    }
    fs::write(&path, database).expect("written");
    fails("is malformed");

    fixture.shell("rm -r m0/member/wal");
    fails("WAL was not found");
}

#[test]
fn members_with_missing_or_outdated_initial_flags_keep_their_stored_addresses() {
    let fixture = Fixture::new(2);
    let etcd = fixture.start_all(Fixture::etcd);
    fixture.etcdctl(0, "put beer cold");
    stop(etcd);
    // The first round starts on etcd's files, and the second on the imported ones.
    for _ in 0..2 {
        let raft = fixture.start_all(|fixture, member| {
            let mut command = clean(binary());
            command.args(["etcd", "--election-timeout=200", &format!("--data-dir=m{member}")]);
            if member == 0 {
                command.arg("--initial-advertise-peer-urls=http://gone.invalid:1");
                command.arg("--initial-cluster=default=http://gone.invalid:1,b=http://localhost:1");
            }
            fixture.spawn_with_urls(command, member)
        });
        assert_eq!(fixture.etcdctl(1, "get beer"), "beer\ncold\n");
        assert!(fixture.etcdctl(1, "member list").contains(&fixture.peer_url(0)));
        let log = raft[0].seen().story();
        assert!(!log.contains("initial members is ignored"), "{log}");
    }
}

#[test]
fn a_majority_that_etcdutl_has_restored_from_one_snapshot_serves() {
    let fixture = Fixture::new(3);
    let raft = fixture.start_all(Fixture::raft);
    fixture.etcdctl(0, "put beer cold");
    fixture.back_up("first");
    fixture.etcdctl(0, "put beer warm");
    fixture.back_up("second");
    let old_id = fixture.shell("sed -n 's/^cluster //p' m0/member/NODE");
    stop(raft);

    fixture.restore(0, "first");
    fixture.restore(1, "first");
    let majority = [fixture.raft(0), fixture.raft(1)];
    majority.iter().for_each(|server| _ = server.wait_err(READY));
    assert_eq!(fixture.etcdctl(1, "get beer"), "beer\ncold\n");

    // A member with another snapshot belongs to another cluster.
    fixture.restore(2, "second");
    let wrong = fixture.raft(2);
    wrong.wait_err("two clusters");
    stop([wrong]);
    fixture.restore(2, "first");
    let late = fixture.raft(2);
    late.wait_err(READY);
    assert_eq!(fixture.etcdctl(2, "get beer"), "beer\ncold\n");
    assert_eq!(fixture.shell("sed -n 's/^predecessor //p' m1/member/NODE"), old_id);
    assert_eq!(old_id.trim().len(), 32);
    let put: serde_json::Value =
        serde_json::from_str(&fixture.etcdctl(1, "put beer new -w json")).expect("JSON");
    assert_eq!(put["header"]["revision"], 100_000_003);
}

#[test]
fn a_restored_directory_replaces_no_cluster_even_if_it_is_forced() {
    let fixture = Fixture::new(3);
    let mut raft = fixture.start_all(Fixture::raft);
    fixture.back_up("saved");
    stop([raft.remove(0)]);
    let own = fixture.peer_url(0);
    fixture.shell(&format!(
        "rm -r m0/member; etcdutl snapshot restore saved --data-dir m0 --name m0 --initial-cluster \
         m0={own} --initial-advertise-peer-urls {own}"
    ));
    let _forced = fixture.raft_with(0, "--force-new-cluster");
    raft.iter().for_each(|server| _ = server.wait_err("two clusters"));
    fixture.etcdctl(1, "get beer");
}

#[test]
fn a_restored_member_without_a_majority_is_diagnosed_with_a_password() {
    let fixture = Fixture::new(2);
    let raft = fixture.start_all(Fixture::raft);
    for line in ["user add root:beer", "user grant-role root root", "auth enable"] {
        fixture.etcdctl(0, line);
    }
    let saved = fixture.test_dir.join("saved");
    fixture.etcdctl(0, &format!("snapshot save {} --user root:beer", saved.display()));
    stop(raft);
    fixture.restore(0, "saved");
    let alone = fixture.raft(0);
    alone.wait_err("cannot reach");
    let mut why = clean(binary());
    let url = format!("http://127.0.0.1:{}", fixture.ports[0][0]);
    why.args(["why", "--user", "root:beer", "--endpoints", &url]);
    let why = run(&fixture.test_dir, why).exits(3);
    assert!(why.out.contains("2 of 2 voters are needed"), "{why:?}");
}

#[test]
fn the_bump_of_etcdutl_is_kept_exactly() {
    let fixture = Fixture::new(1);
    let raft = fixture.start_all(Fixture::raft);
    fixture.etcdctl(0, "put beer cold");
    fixture.back_up("saved");
    stop(raft);

    fixture.restore(0, "saved --bump-revision 1000 --mark-compacted");
    let _raft = fixture.start_all(Fixture::raft);
    let put: serde_json::Value =
        serde_json::from_str(&fixture.etcdctl(0, "put beer new -w json")).expect("JSON");
    assert_eq!(put["header"]["revision"], 1003);
    assert_eq!(fixture.etcdctl(0, "get beer --rev 1002"), "beer\ncold\n");
}

/// `etcdctl watch` gives up if it is told that there is no leader, or if its login fails.
#[test]
fn a_watch_resumes_after_a_planned_move() {
    let fixture = Fixture::new(1);
    let raft = fixture.start_all(Fixture::raft);
    fixture.etcdctl(0, "user add root:pw");
    fixture.etcdctl(0, "auth enable");
    let mut watch = clean("etcdctl");
    watch.args(["watch", "beer", "--rev", "1", "--user", "root:pw", "--endpoints"]);
    watch.arg(format!("127.0.0.1:{}", fixture.ports[0][0]));
    let watch = Process::spawn(watch, "watch", &fixture.test_dir.record("watch"));
    fixture.etcdctl(0, "--user root:pw put beer lukewarm");
    watch.wait("the first put", |seen| seen.story().contains("lukewarm").then_some(()));
    fixture.back_up("saved --user root:pw");
    stop(raft);

    let (raft, port) = (binary(), fixture.ports[0][1]);
    let options = format!("--data-dir m0 --listen 127.0.0.1:{port} --keep-revisions");
    fixture.shell(&format!("rm -r m0; {raft} backup restore saved {options}"));
    let _raft = fixture.start_all(Fixture::raft);
    fixture.etcdctl(0, "--user root:pw put beer chilled");
    watch.wait("the second put", |seen| seen.story().contains("chilled").then_some(()));
}

/// Patroni lists its keys, and then watches from the revision in the header.
#[test]
fn the_current_revision_can_be_watched_although_etcd_was_compacted_that_far() {
    for is_restored in [false, true] {
        let fixture = Fixture::new(1);
        let etcd = fixture.start_all(Fixture::etcd);
        fixture.etcdctl(0, "put beer warm");
        fixture.etcdctl(0, "put beer cold");
        fixture.etcdctl(0, "compact 3 --physical");
        fixture.back_up("saved");
        stop(etcd);
        if is_restored {
            let (raft, port) = (binary(), fixture.ports[0][1]);
            let options = format!("--data-dir m0 --listen 127.0.0.1:{port} --keep-revisions");
            fixture.shell(&format!("rm -r m0; {raft} backup restore saved {options}"));
        }

        let _raft = fixture.start_all(Fixture::raft);
        let got: serde_json::Value =
            serde_json::from_str(&fixture.etcdctl(0, "get beer -w json")).expect("JSON");
        let revision = got["header"]["revision"].to_string();
        fixture.etcdctl(0, "put beer new");
        let mut watch = clean("etcdctl");
        watch.args(["watch", "beer", "--rev", &revision, "--endpoints"]);
        watch.arg(format!("127.0.0.1:{}", fixture.ports[0][0]));
        let watch = Process::spawn(watch, "watch", &fixture.test_dir.record("watch"));
        watch.wait("the put", |seen| seen.story().contains("PUT").then_some(()));
    }
}

/// Kills the second of two members at each fsync of its import. The test also makes `renameat2`
/// fail, as on a file system that cannot exchange two names atomically.
#[test]
fn an_import_can_be_killed_at_any_step() {
    require(&["strace"]);
    let fixture = Fixture::new(2);
    let etcd = fixture.start_all(Fixture::etcd);
    fixture.etcdctl(0, "put beer cold");
    stop(etcd);
    // Remove the space that etcd has preallocated, because copying it would slow down each round.
    fixture
        .shell("rm -f m?/member/wal/*.tmp; truncate -s 1M m?/member/wal/*; mkdir kept; mv m? kept");
    for fsync in 1.. {
        fixture.shell("rm -rf m0 m1; cp -a kept/m0 kept/m1 .");
        let first = fixture.raft(0);
        let mut command = clean("strace");
        command.args(["-D", "-o", "/dev/null", "-e", "trace=fsync,renameat2"]);
        command.args(["-e", &format!("inject=fsync:signal=KILL:when={fsync}")]);
        command.args(["-e", "inject=renameat2:error=EINVAL"]).arg(binary()).arg("etcd");
        let killed = fixture.spawn(command, 1);
        let is_complete = killed.wait("its end, or that of the import", |seen| {
            let is_complete = seen.err.iter().any(|line| line.contains("the import is complete"));
            (is_complete || seen.exit.is_some()).then_some(is_complete)
        });
        killed.kill();
        if fs::exists(fixture.test_dir.join("m0/member/etcd")).expect("readable") {
            let database = fs::read(fixture.test_dir.join("m1/member/snap/db")).expect("read");
            assert!(database.starts_with(b"This is no database"), "one serves, and etcd can start");
        }

        let second = fixture.raft(1);
        first.wait_err(READY);
        second.wait_err(READY);
        assert_eq!(fixture.etcdctl(1, "get beer"), "beer\ncold\n");
        assert_eq!(fixture.shell("ls m1"), "member\n", "after fsync {fsync}");
        if is_complete {
            return assert!(fsync > 10, "only {fsync} steps");
        }
    }
}
