//! Tests of `raft verify` and `raft member resync`.

use std::io::{self, Read};
use std::time::Instant;

use raftwright::backup::{BackupTarget, Source, Until};
use raftwright::{Address, Codec, Entry, Leadership, Raw, Snapshot, StateMachine, block_on};
use raftwright_store::MapImport;
use serde_json::Value;

use raftwright_testkit::e2e::health::get;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Ended, TIMEOUT, TestDir, append, free_ports, may_poll_again, raft, run,
};

/// A state machine that holds one number. Tests make members diverge by starting them with
/// different numbers.
struct Number(u64);

impl StateMachine for Number {
    const NAME: &str = "number";
    type Codec = Raw;
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: Entry<()>) -> io::Result<()> {
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Raw::encode(&self.0)?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.0 = Raw::read_from(from)?;
        Ok(())
    }
}

/// Repeats a command until its output satisfies `is_awaited`, because members learn of changes at
/// different times.
fn run_until(test_dir: &TestDir, line: &str, is_awaited: impl Fn(&Ended) -> bool) -> Ended {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let ended = run(test_dir, raft(line.split(' ')));
        if is_awaited(&ended) {
            return ended;
        }
        assert!(may_poll_again(deadline), "{ended:?}");
    }
}

#[test]
fn the_state_of_a_leader_with_a_hash_mismatch_is_replaced_in_the_backup() {
    let (test_dir, ports) = (TestDir::new(), free_ports::<3>());
    let addresses = ports.map(|port| format!(":{port}").parse::<Address>().expect("an address"));
    let target =
        BackupTarget::new(test_dir.join("target").to_str().expect("text")).expect("a target");
    let start = |member: usize, number: u64, target: Option<&BackupTarget>| {
        let builder = raftwright::node(test_dir.join(member.to_string()));
        let builder = builder.listen(addresses[member].clone()).cluster(addresses.clone());
        let builder = target.cloned().into_iter().fold(builder, raftwright::Builder::backup);
        builder.start_with(move || Number(number)).expect("a node")
    };
    let restored = || {
        let backup = target.backups().ok()?.pop()?;
        let builder = raftwright::node(test_dir.join("new")).listen(addresses[0].clone());
        let restored = builder.restore_with(Source::backup(&backup, Until::Newest), || Number(0));
        restored.ok()?.edit(|state: &mut Number| state.0)
    };
    let [_first, second, wrong] =
        [start(0, 7, None), start(1, 7, None), start(2, 8, Some(&target))];
    // The backup starts once a majority has its settings. By then, the wrong member must lead.
    wait_until("the wrong member leads", || {
        // A transfer fails until there is a leader, and is then repeated.
        drop(block_on(wrong.transfer(Some(&addresses[2]))));
        matches!(block_on(wrong.leadership().next()), Some(Leadership::Leader { .. }))
    });
    block_on(second.shutdown()).expect("stopped");
    let _second = start(1, 7, Some(&target));
    wait_until("the backup has the wrong state", || restored() == Some(8));

    let verify = format!("verify --endpoints {}", addresses[0]);
    run_until(&test_dir, &verify, |it| {
        it.err.contains("stopped serving") || it.err.contains("has diverged")
    });
    wait_until("the backup has the right state", || restored() == Some(7));
}

#[test]
fn verify_status_and_why_report_a_hash_mismatch_and_its_remedy() {
    let (test_dir, ports) = (TestDir::new(), free_ports::<3>());
    let addresses = ports.map(|port| format!(":{port}").parse::<Address>().expect("an address"));
    let nodes = [(0, 7), (1, 7), (2, 8)].map(|(member, number): (usize, u64)| {
        let builder = raftwright::node(test_dir.join(member.to_string()));
        let builder = builder.listen(addresses[member].clone()).cluster(addresses.clone());
        builder.start_with(move || Number(number)).expect("a node").with_timeout(TIMEOUT)
    });
    nodes.iter().for_each(|node| block_on(node.ready()).expect("a leader"));
    let [first, _, wrong] = &addresses;
    let ask = |command: &str, is_awaited: &dyn Fn(&Ended) -> bool| {
        run_until(&test_dir, &format!("{command} --endpoints {first}"), is_awaited)
    };
    let resync = format!("raft member resync '{wrong}' --endpoints ");

    let stopped =
        format!("error: {wrong} stopped serving: state hash differs from the majority's\n");
    let silent = format!("hint: {wrong}: this server has diverged from the other members");
    // If the leader changes, the command retries. By then, the diverged member may already have
    // stopped responding.
    let found = ask("verify", &|it| it.err.contains(&stopped) || it.err.contains(&silent)).exits(3);
    if found.err.contains(&stopped) {
        assert_eq!(cell(&found, wrong, 2), Some("outvoted"), "{found:?}");
        found.says([format!("hint: {resync}'{first}'")]);
    }
    let again = ask("verify", &|it| it.err.contains(&silent)).exits(3);
    assert_eq!(cell(&again, wrong, 2), Some("no_answer"), "{again:?}");
    again.says([format!("see raft why --endpoints '{first}'")]);

    let problem = format!(
        "{wrong}: state hash mismatch: the member has stopped serving because its state \
         differs from the majority's, or from the chosen one, at index "
    );
    let status = ask("status", &|it| it.err.contains(&resync)).exits(3);
    assert_eq!(cell(&status, wrong, 2), Some("follower"), "{status:?}");
    assert!(
        status.out.contains("  state hash mismatch\n") && status.out.contains(&problem),
        "{status:?}"
    );
    let why = ask("why", &|it| it.err.contains(&resync)).exits(3);
    assert!(why.out.contains(&problem), "{why:?}");
    assert!(!why.out.contains(&format!("{wrong}: behind")), "{why:?}");

    let serves = || nodes[2].status().wait().expect("a status").diverged_at.is_none();
    ask(&format!("member resync {wrong}"), &|_| serves());
    ask("verify", &|it| it.code == Some(0));
}

#[test]
fn a_copy_of_a_wrong_leader_outvotes_nobody_and_an_operator_chooses_the_right_state() {
    let (test_dir, ports) = (TestDir::new(), free_ports::<3>());
    let addresses = ports.map(|port| format!(":{port}").parse::<Address>().expect("an address"));
    let mut limits = raftwright::SnapshotLimits::default();
    limits.keep_bytes = 0;
    let start = |member: usize, number: u64| {
        let builder = raftwright::node(test_dir.join(member.to_string()));
        let builder = builder.listen(addresses[member].clone()).snapshots(limits);
        let builder = if member < 2 { builder.cluster(addresses[..2].to_vec()) } else { builder };
        builder.start_with(move || Number(number)).expect("a node").with_timeout(TIMEOUT)
    };
    let (wrong, right) = (start(0, 8), start(1, 7));
    wait_until("the wrong member leads, and has compacted its log", || {
        drop(block_on(wrong.transfer(Some(&addresses[0]))));
        drop((wrong.write(()).wait(), wrong.snapshot().wait()));
        let status = wrong.status().wait().expect("a status");
        status.leader.is_some_and(|(id, _)| Some(id) == status.id)
            && status.snapshots.log_start.0 > 0
    });
    let copy = start(2, 7);
    wrong.add_member(&addresses[2]).wait().expect("added");

    // The transfer alone starts the comparison.
    let nodes = [&wrong, &right, &copy];
    let differs = |node: &&raftwright::Node<Number>| {
        node.status().wait().expect("a status").state_differs_at.is_some()
    };
    wait_until("all members raise the alarm", || nodes.iter().all(differs));
    assert!(nodes.iter().all(|node| node.write(()).wait().is_err()));
    let ask = |line: &str| {
        run(
            &test_dir,
            raft(format!("{line} --endpoints {} --timeout 60s", addresses[1]).split(' ')),
        )
    };
    let found = ask("verify").exits(3).says(["member resync --from", "confirms nothing"]);
    assert_eq!(cell(&found, &addresses[1], 2), Some("differs"), "{found:?}");
    assert_ne!(ask(&format!("member resync {}", addresses[1])).code, Some(0));

    ask(&format!("member resync --from {}", addresses[1])).exits(0);
    for node in nodes {
        node.write(()).wait().expect("written");
        let number = node.read(raftwright::Consistency::Linearizable, |state| state.0);
        assert_eq!(block_on(number).expect("read"), 7);
    }
    let files = std::fs::read_dir(test_dir.join("0/member")).expect("a directory").flatten();
    let saved = files.map(|it| it.path()).find(|it| it.extension().is_some_and(|it| it == "snap"));
    let builder = raftwright::node(test_dir.join("new")).listen(addresses[0].clone());
    let restored = builder.restore_with(Source::file(&saved.expect("the old state")), || Number(0));
    assert_eq!(restored.expect("restorable").edit(|state: &mut Number| state.0), Some(8));
}

#[test]
fn a_member_with_a_hash_mismatch_serves_no_status_page_because_permissions_may_be_stale() {
    let (mut cluster, [http]) = (Cluster::new(3), free_ports());
    let addresses =
        [0, 1, 2].map(|at| cluster.servers[at].address().parse::<Address>().expect("an address"));
    let with_a_lease = || {
        let mut store = MapImport::new(1, true, u64::MAX).expect("a store");
        store.add_lease(7, 3_600_000, 3_600_000).expect("a lease");
        store.finish().expect("a store")
    };
    let _majority = [1, 2].map(|member: usize| {
        let builder = raftwright::node(cluster.test_dir.join(format!("other-{member}")));
        let builder = builder.listen(addresses[member].clone()).cluster(addresses.clone());
        builder.start_with(with_a_lease).expect("a node")
    });
    cluster.servers[0].add_arguments(&["--http", &format!(":{http}")]);
    cluster.servers[0].start(&cluster.test_dir).wait_err("is the leader in term");
    wait_until("the page answers", || get(http, "/v1/status").0 == 200);
    let verify = format!("verify --endpoints {}", addresses[1]);
    run_until(&cluster.test_dir, &verify, |it| it.err.contains("has diverged"));
    let (code, text) = get(http, "/v1/status");
    assert!(code == 503 && text.contains("permissions may be out of date"), "{code} {text}");
}

/// Returns a cell in the row of a member.
fn cell<'a>(table: &'a Ended, member: &Address, column: usize) -> Option<&'a str> {
    let cells = |line: &'a str, column| line.split_whitespace().nth(column);
    cells(table.out.lines().find(|line| cells(line, 1) == Some(&member.to_string()))?, column)
}

#[test]
fn verify_shows_one_hash_for_equal_states() {
    let cluster = Cluster::start(1);
    drop(append(&cluster.test_dir, "beer", cluster.running()[0]));
    let (list, member) = (cluster.list.clone(), cluster.servers[0].address());
    let ask = |words: &[&str]| {
        let flags = ["--timeout", "20s", "--endpoints", &list];
        run(&cluster.test_dir, raft(words.iter().chain(&flags).copied()))
    };
    let table = ask(&["verify"]);
    assert!(table.code == Some(0) && table.out.contains("agrees"), "{table:?}");
    let json = ask(&["verify", "-o", "json"]);
    let result: Value = serde_json::from_str(&json.out).expect("JSON");
    assert_eq!(result["members"][0]["verdict"], "agrees", "{json:?}");
    assert!(result["index"].is_u64() && result["members"][0]["state"]["hash"].is_string());

    let resync = ask(&["member", "resync", &member.to_string()]);
    assert!(resync.code == Some(1) && resync.err.contains("has not stopped"), "{resync:?}");
}
