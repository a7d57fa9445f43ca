//! Tests for the exact text of the status report.

use std::sync::mpsc;
use std::time::Duration;

use raftwright_protocol::report::signals::Contact;
use raftwright_protocol::stats::Stats;
use raftwright_protocol::{
    Address, Index, KnownMember, LogId, MemberProblem, MembershipState, NodeId, NodeStatus,
    ProblemKind, Sections, ServerReport, ServerRole, SnapshotTransfer, Term, fill,
};
use serde_json::Value;

use super::report::StatusReport;
use super::survey::{NoAnswer, SurveyedServer, members_not_asked};
use super::{view, watch};
use crate::exit::Exit;

const OURS: u128 = 0xc1 << 64;

fn address(text: &str) -> Address {
    text.parse().expect("an address")
}

fn example_member(id: u64) -> KnownMember {
    let address = format!(":{}", 9989 + id);
    fill!(KnownMember { id: Some(NodeId(id)), address, voter: true })
}

/// Returns the status of member `id` in a healthy cluster of three, in which n1 is the leader.
fn example_status(id: u64) -> NodeStatus {
    fill!(NodeStatus {
        id: Some(NodeId(id)),
        address: example_member(id).address,
        cluster: Some(OURS),
        membership_state: MembershipState::Member,
        role: if id == 1 { ServerRole::Leader } else { ServerRole::Follower },
        term: Term(2),
        leader: Some((NodeId(1), ":9990".into())),
        last_log_id: LogId::new(17, 2),
        durable_index: Index(17),
        commit_index: Index(17),
        applied_index: Index(17),
        version: "0.1.0".into(),
        format: 2,
        newest_format: 2,
        stats: Box::new(fill!(Stats {
            sync_p99_us: 1_250,
            disk_used: 64 << 20,
            disk_free: Some((12 << 30) + (512 << 20))
        })),
        members: vec![example_member(1), example_member(2), example_member(3)],
    })
}

fn status_without_leader(id: u64) -> NodeStatus {
    let mut status =
        fill!(NodeStatus { leader: None, role: ServerRole::Candidate, ..example_status(id) });
    status.stats.problems = vec![MemberProblem::new(ProblemKind::NoLeader, "no leader", "")];
    status
}

fn status_of_new_server(port: u16, initial_members: &[KnownMember]) -> NodeStatus {
    fill!(NodeStatus {
        address: format!(":{port}"),
        role: ServerRole::Waiting,
        members: initial_members.to_vec(),
        version: "0.1.0".into(),
        format: 2,
        newest_format: 2
    })
}

fn answered_server(status: NodeStatus) -> SurveyedServer {
    let address = address(&status.address);
    SurveyedServer::new(address, Ok(ServerReport::of(status, Sections::STATUS)))
}

fn healthy(id: u64) -> SurveyedServer {
    answered_server(example_status(id))
}

fn leaderless(id: u64) -> SurveyedServer {
    answered_server(status_without_leader(id))
}

fn new_server(port: u16) -> SurveyedServer {
    answered_server(status_of_new_server(port, &[]))
}

fn silent_server(port: u16) -> SurveyedServer {
    SurveyedServer::new(Address::local(port), Err(NoAnswer::silence("connection refused")))
}

fn report_of(seen: Vec<SurveyedServer>) -> StatusReport {
    StatusReport::of(&seen, &crate::Route::default())
}

fn report_text(report: &StatusReport) -> String {
    anstream::adapter::strip_str(&view::format_report(report)).to_string()
}

/// Returns the reason why there is no leader.
fn missing_leader_reason(seen: Vec<SurveyedServer>) -> String {
    let report = report_of(seen);
    assert_eq!(report.problem().expect("a problem").exit, Exit::NotFound);
    report.diagnosis.missing_leader().expect("a reason").cause.clone()
}

fn hint_for(seen: Vec<SurveyedServer>) -> String {
    report_of(seen).problem().expect("a problem").hint.expect("a hint")
}

#[test]
fn without_a_leader_the_hint_says_to_save_the_state_of_members_that_lost_files() {
    let lost = |id| {
        let mut status = status_without_leader(id);
        status.lost_files = Some("wal was deleted".into());
        status.stats.problems = vec![MemberProblem::new(ProblemKind::FilesLost, "files lost", "")];
        answered_server(status)
    };
    let advice = raftwright_protocol::LOST_FILES_ADVICE;
    assert_eq!(hint_for(vec![lost(1), lost(2), lost(3)]), advice);
    assert!(hint_for(vec![lost(1), lost(2), silent_server(9992)]).ends_with(advice));
    assert!(hint_for(vec![lost(1), lost(2), leaderless(3)]).ends_with(advice));
}

#[test]
fn a_corrupt_majority_is_salvaged_before_a_possibly_stale_member_is_recovered() {
    let corrupt = |port| {
        let absence = raftwright_protocol::health::Absence::OutOfService(ProblemKind::Corrupt);
        let answer = Err(NoAnswer { absence, what: "block 9 is invalid".into() });
        SurveyedServer::new(Address::local(port), answer)
    };
    let seen = || vec![leaderless(1), corrupt(9991), corrupt(9992)];
    assert!(missing_leader_reason(seen()).ends_with(":9991 and :9992 have corrupt data"));
    let hint = hint_for(seen());
    let (before, _) = hint.split_once("raft backup recover").expect("the last resort");
    assert!(before.contains("stop :9991 and :9992, and run `raft backup salvage`"), "{hint}");
    assert!(!before.contains("start "), "{hint}");
}

#[test]
fn clones_of_a_leader_are_reported_but_a_second_address_of_one_server_is_not() {
    let report = |run_id, term| {
        let mut leader = example_status(1);
        leader.members.truncate(1);
        let mut other = fill!(NodeStatus { term: Term(term), ..leader.clone() });
        other.stats.run_id = run_id;
        let other = SurveyedServer { address: Address::local(7000), ..answered_server(other) };
        report_of(vec![answered_server(leader), other])
    };
    assert!(report(0, 2).problem().is_none());
    for term in [2, 5] {
        assert!(report(1, term).problem().is_some());
        assert!(report_text(&report(1, term)).contains("run on copies of one data directory"));
    }
}

#[test]
fn a_server_that_runs_but_gives_no_status_gets_a_hint_for_the_cause() {
    let failing = |error| SurveyedServer::new(Address::local(9992), Err(error));
    let mut leader = example_status(1);
    leader.signals.contacts = vec![fill!(Contact { id: NodeId(3), connected: true })];
    let hint = |error| hint_for(vec![answered_server(leader.clone()), healthy(2), failing(error)]);

    let absence = raftwright_protocol::health::Absence::Closed;
    assert!(hint(NoAnswer { absence, what: "end of file".into() }).contains("connection limit"));
    assert!(!hint(NoAnswer::silence("the port is closed")).contains("connection limit"));
    let absence = raftwright_protocol::health::Absence::Untrusted;
    assert!(hint(NoAnswer { absence, what: "expired".into() }).contains("server's certificate"));
}

#[test]
fn a_healthy_cluster() {
    let mut behind = example_status(3);
    behind.durable_index = Index(14);
    behind.stats.sync_p99_us = 0;
    // A server that was queried at two addresses gets only one row.
    let mut duplicate = healthy(2);
    duplicate.address = address("host:9991");
    let report = report_of(vec![healthy(2), duplicate, healthy(1), answered_server(behind)]);
    assert_eq!(
        report_text(&report),
        "\
id  address  role      term  last  commit  applied  lag  sync p99  disk used    free  version  health
n1  :9990    leader       2    17      17       17    0    1.2 ms     64 MiB  12 GiB  0.1.0    ok
n2  :9991    follower     2    17      17       17    0    1.2 ms     64 MiB  12 GiB  0.1.0    ok
n3  :9992    follower     2    17      17       17    3         -     64 MiB  12 GiB  0.1.0    ok
"
    );
    assert_eq!(report.problem(), None);
    let plain = view::member_table(&report).format_plain();
    let first = "n1\t:9990\tleader\t2\t17\t17\t17\t0\t1.2 ms\t64 MiB\t12 GiB\t0.1.0\tok\n";
    assert!(plain.starts_with(first), "{plain}");
}

#[test]
fn problems_are_listed_below_the_table() {
    let mut slow = example_status(1);
    slow.stats.problems = vec![
        MemberProblem::new(
            ProblemKind::SlowDisk,
            "slow disk",
            "the 99th percentile of fsync latency is 120 ms",
        ),
        MemberProblem::new(ProblemKind::DiskNearlyFull, "disk nearly full", "12 MiB left"),
    ];
    let mut far = example_status(2);
    far.stats.sync_p99_us = 85;
    let peer = ":9990".into();
    let bytes = 64 << 20;
    let transfer = fill!(SnapshotTransfer { peer, outgoing: false, done: bytes / 4, bytes });
    far.snapshots.transfers = vec![transfer];
    slow.commit_index = Index(20_018);
    slow.durable_index = Index(20_018);
    slow.signals.election_timeout_ms = 1000;
    slow.signals.contacts = vec![fill!(Contact { id: NodeId(2), behind_ms: Some(4_200) })];
    far.members[2].voter = false;
    let mut learner = example_status(3);
    slow.members[2].voter = false;
    learner.durable_index = Index(20_017);
    let unknown_peer = fill!(NodeStatus { cluster: Some(0xbeef << 64), ..example_status(4) });
    let removed = fill!(NodeStatus {
        membership_state: MembershipState::Removed { at: Index(9) },
        role: ServerRole::Removed,
        ..example_status(5)
    });
    let report = report_of(vec![
        answered_server(slow),
        answered_server(far),
        answered_server(learner),
        answered_server(unknown_peer),
        answered_server(removed),
        new_server(9995),
        answered_server(fill!(NodeStatus { leader: None, ..example_status(7) })),
    ]);
    assert_eq!(
        report_text(&report),
        "\
id  address  role      term  last  commit  applied    lag  sync p99  disk used    free  version  health
n1  :9990    leader       2    17   20018       17      0    1.2 ms     64 MiB  12 GiB  0.1.0    disk nearly full
n2  :9991    follower     2    17      17       17  20001     85 µs     64 MiB  12 GiB  0.1.0    behind
n3  :9992    learner      2    17      17       17      1    1.2 ms     64 MiB  12 GiB  0.1.0    ok
n4  :9993    follower     2    17      17       17      -    1.2 ms     64 MiB  12 GiB  0.1.0    another cluster
n5  :9994    removed      2    17      17       17      -    1.2 ms     64 MiB  12 GiB  0.1.0    removed
-   :9995    waiting      0     0       0        0      -         -          -       -  0.1.0    no cluster
n7  :9996    follower     2    17      17       17      -    1.2 ms     64 MiB  12 GiB  0.1.0    not a member

:9990: disk nearly full: 12 MiB left
:9990: slow disk: the 99th percentile of fsync latency is 120 ms
:9991: behind: it lacks entries that were committed at least 4.2 s ago; it has received 25% of a snapshot of 64 MiB
:9993: a member of another cluster (000000000000beef0000000000000000)
:9994: removed from its cluster at index 9
:9995: not in a cluster; waiting to be added
:9996: not in the cluster's configuration: either it was removed and has not noticed, or it was just added
"
    );
    let problem = report.problem().expect("a problem");
    assert_eq!(
        (problem.exit, problem.what.as_str()),
        (Exit::NotFound, "6 of 7 servers are unhealthy")
    );
    assert_eq!(problem.object()["error"]["outcome"], Value::Null, "a question");
    let hint = "to add :9994: raft -C addserver -m ':9994' -S ':9990'";
    assert_eq!(problem.hint.as_deref(), Some(hint));
}

#[test]
fn a_member_that_does_not_respond() {
    let report = report_of(vec![healthy(1), silent_server(9991), healthy(3)]);
    assert_eq!(
        report_text(&report),
        "\
id  address  role      term  last  commit  applied  lag  sync p99  disk used    free  version  health
n1  :9990    leader       2    17      17       17    0    1.2 ms     64 MiB  12 GiB  0.1.0    ok
n2  :9991    -            -     -       -        -    -         -          -       -  -        no response
n3  :9992    follower     2    17      17       17    0    1.2 ms     64 MiB  12 GiB  0.1.0    ok

:9991: no response (connection refused)
"
    );
    let problem = report.problem().expect("a problem");
    assert_eq!(problem.what, "1 of 3 servers is unhealthy");
    let hint = "start :9991, or check the network connection to it";
    assert_eq!(problem.hint.as_deref(), Some(hint));
}

#[test]
fn a_new_directory_at_a_members_address() {
    let report = report_of(vec![healthy(1), new_server(9991), healthy(3)]);
    let line = ":9991: running with a new data directory, not the member's; if the old directory \
                is lost, run: raft member replace 'n2' ':9991' --endpoints ':9990'";
    assert_eq!(view::problem_lines(&report), [line]);
    // If this machine cannot reach the leader, the hint uses another member, which forwards the
    // command.
    let report = report_of(vec![silent_server(9990), new_server(9991), healthy(3)]);
    let lines = view::problem_lines(&report);
    assert!(lines[1].ends_with("--endpoints ':9992'"), "{lines:?}");
}

#[test]
fn hints_for_an_embedding_application_use_no_options_of_the_binary() {
    let mut left = status_without_leader(1);
    let mut waiting = status_of_new_server(9990, &[]);
    left.stats.state_machine = "notes".into();
    waiting.stats.state_machine = "notes".into();
    waiting.awaits_init = true;
    let hint = |seen| report_of(seen).problem().expect("a problem").hint.expect("a hint");
    let [second, third] = [9991, 9992].map(new_server);
    let recover = hint(vec![answered_server(left), second, third]);
    assert!(recover.contains("stop :9990, recover it with the `notes` application,"), "{recover}");
    let join = hint(vec![answered_server(waiting)]);
    assert!(join.contains("restart this one with that token;"), "{join}");
}

#[test]
fn without_a_majority_the_advice_is_to_recover() {
    let mut left = status_without_leader(1);
    left.stats.data_dir = "/var/lib/it's here".into();
    let hint = |seen| report_of(seen).problem().expect("a problem").hint.expect("a hint");
    let recover = "stop :9990, run `raft backup recover '/var/lib/it'\\''s here' \
                   --force-new-cluster` on its machine, start it again, then add the other servers \
                   with empty directories: `raft member add ':9991' --endpoints ':9990'`, \
                   `raft member add ':9992' --endpoints ':9990'`";
    let [second, third] = [9991, 9992].map(new_server);
    let emptied = report_of(vec![answered_server(left.clone()), second.clone(), third]);
    assert_eq!(
        emptied.problem().expect("a problem").hint.expect("a hint"),
        format!(
            "2 of 3 members have lost their data. If their old disks are permanently lost: \
             {recover}"
        )
    );
    let lines = view::problem_lines(&emptied);
    assert!(lines.iter().all(|line| !line.contains("member replace")), "{lines:?}");
    assert!(lines[0].ends_with("; :9991 and :9992 have lost all data"), "{lines:?}");
    assert_eq!(
        hint(vec![answered_server(left.clone()), silent_server(9991), silent_server(9992)]),
        format!(
            "start :9991 and :9992, or check the network connection to them. Only if their disks \
             are permanently lost, recover from :9990, which has the newest log of those that \
             respond, but may lack acknowledged writes: {recover}"
        )
    );
    // The member that does not respond may come back and form a quorum with the survivor.
    let one = hint(vec![answered_server(left.clone()), second, silent_server(9992)]);
    assert!(one.starts_with("start :9992, or check"), "{one}");
    // The member with the newest log starts the new cluster.
    let newer = fill!(NodeStatus { last_log_id: LogId::new(18, 2), ..status_without_leader(2) });
    let five = |mut status: NodeStatus| {
        status.members = (1..=5).map(example_member).collect();
        answered_server(status)
    };
    let others = [9992, 9993, 9994].map(new_server);
    let all = [five(left), five(newer)].into_iter().chain(others).collect();
    let five = hint(all);
    assert!(five.starts_with("3 of 5 members have lost") && five.contains("stop :9991"), "{five}");
}

#[test]
fn a_missing_leader_is_explained() {
    let answers = vec![leaderless(1), silent_server(9991), silent_server(9992)];
    let report = report_of(answers.clone());
    let lines = view::problem_lines(&report);
    assert_eq!(
        lines,
        [
            "no leader: 2 of 3 voters are needed, but only :9990 is available; :9991 and :9992 do \
             not respond",
            ":9991: no response (connection refused)",
            ":9992: no response (connection refused)",
        ]
    );
    assert_eq!(missing_leader_reason(answers), lines[0]);
    assert_eq!(
        missing_leader_reason(vec![leaderless(1), leaderless(2), silent_server(9992)]),
        "no leader, although 2 of 3 voters respond: an election is in progress, or the voters \
         cannot reach each other; try again in a moment"
    );
    // No server responds.
    assert_eq!(
        missing_leader_reason(vec![silent_server(9990)]),
        "no leader is known: no server responds"
    );
    // A removed member reports no other members.
    let removed = fill!(NodeStatus {
        membership_state: MembershipState::Removed { at: Index(9) },
        role: ServerRole::Removed,
        ..status_without_leader(1)
    });
    let removed = fill!(NodeStatus { members: vec![], ..removed });
    assert_eq!(
        missing_leader_reason(vec![answered_server(removed)]),
        "no leader is known: the responding servers were removed from the cluster; contact a \
         current member"
    );
}

#[test]
fn both_halves_of_a_joint_configuration_have_to_elect() {
    let mut status =
        fill!(NodeStatus { last_log_id: LogId::new(18, 2), ..status_without_leader(1) });
    status.members = (1..=4).map(example_member).collect();
    for member in &mut status.members {
        member.old_voter = member.id != Some(NodeId(4));
        member.voter = member.id != Some(NodeId(2));
    }
    let answers = vec![
        answered_server(status.clone()),
        silent_server(9991),
        silent_server(9992),
        leaderless(4),
    ];
    assert_eq!(
        missing_leader_reason(answers),
        "no leader: 2 of 3 old voters are needed, but only :9990 is available; :9991 and :9992 do \
         not respond"
    );
    let answers =
        vec![answered_server(status), leaderless(2), silent_server(9992), silent_server(9993)];
    assert_eq!(
        missing_leader_reason(answers),
        "no leader: 2 of 3 new voters are needed, but only :9990 is available; :9992 and :9993 do \
         not respond"
    );
}

#[test]
fn a_cluster_that_is_not_bootstrapped_yet() {
    let initial_members: Vec<KnownMember> =
        (1..=3).map(|id| fill!(KnownMember { id: None, ..example_member(id) })).collect();
    let bootstrap = "no cluster yet: :9990, :9991 and :9992 must all be running to create it";
    let [first, second, third] = [9990, 9991, 9992]
        .map(|port| answered_server(status_of_new_server(port, &initial_members)));
    let wanted = members_not_asked(std::slice::from_ref(&first));
    assert_eq!(wanted, [Address::local(9991), Address::local(9992)]);
    assert_eq!(
        missing_leader_reason(vec![first.clone(), second.clone(), silent_server(9992)]),
        format!("{bootstrap}; :9992 does not respond")
    );
    assert_eq!(
        missing_leader_reason(vec![first, second, third]),
        format!("{bootstrap}; all of them respond, so try again in a moment")
    );
    assert_eq!(
        missing_leader_reason(vec![new_server(9995)]),
        "no cluster: the responding servers are waiting to be added to a cluster, or were removed \
         from one"
    );
}

#[test]
fn members_that_are_not_endpoints_are_queried() {
    let mut one = healthy(1);
    // The configuration lists this member under a different address.
    one.address = address("localhost:9990");
    assert_eq!(members_not_asked(&[one.clone()]), [Address::local(9991), Address::local(9992)]);
    assert_eq!(members_not_asked(&[one.clone(), silent_server(9991)]), [Address::local(9992)]);
    // Members of another cluster are not queried.
    let mut foreign = fill!(NodeStatus { cluster: Some(7), ..example_status(4) });
    foreign.members = vec![example_member(8)];
    assert_eq!(
        members_not_asked(&[
            one,
            silent_server(9991),
            silent_server(9992),
            answered_server(foreign)
        ]),
        []
    );
}

#[test]
fn the_json_document_has_all_fields() {
    let mut leader = example_status(1);
    leader.stats.sync_durations.total_us = 3;
    leader.stats.problems = vec![MemberProblem::new(
        ProblemKind::SlowDisk,
        "slow disk",
        "the 99th percentile of fsync latency is 120 ms",
    )];
    let report = report_of(vec![answered_server(leader), silent_server(9991), healthy(3)]);
    let line = view::report_json_line(&report);
    assert_eq!(line.lines().count(), 1);
    let document: Value = serde_json::from_str(&line).expect("JSON");
    assert_eq!(document["v"], 1);
    assert_eq!(document["healthy"], false);
    assert_eq!(document["cluster"], "00000000000000c10000000000000000");
    assert_eq!((&document["leader"], &document["leader_address"]), (&1.into(), &":9990".into()));
    assert_eq!(document["no_leader"], Value::Null);
    let members = document["members"].as_array().expect("a list");
    let keys = |object: &Value| -> Vec<String> {
        object.as_object().expect("an object").keys().cloned().collect()
    };
    assert!(members.iter().all(|member| keys(member) == keys(&members[0])));
    assert_eq!(
        keys(&members[0]).join(" "),
        "address applied_index awaits_init claims cluster commit_index denied diverged_at durable_index error \
         format healthy id lag last_index last_term leader leader_address log_start membership_state \
         newest_commands_version newest_format problems removed_at role snapshot_index snapshot_term state_differs_at stats term transfers version voter"
    );
    assert_eq!(
        keys(&members[0]["stats"]).join(" "),
        "appends_received appends_sent apply_durations backup certificate_seconds cluster_time_ms data_dir delayed disk_free disk_used entries_sent \
         free_log_bytes gauges host insecure leader_changes log_bytes log_write_ms log_writes member_data \
         peer_bytes_received peer_bytes_sent probes problems processor_us refused repairs request_p50_us \
         request_p99_us requests run_id socket_reads socket_writes state_machine sync_durations sync_max_us sync_p50_us \
         sync_p99_us syncs uptime_ms usage wakeups"
    );
    assert_eq!(members[0]["stats"]["sync_durations"]["total_us"], 3);
    assert_eq!(
        members[0]["problems"][0],
        "slow disk: the 99th percentile of fsync latency is 120 ms"
    );
    assert_eq!(members[1]["error"], "connection refused");
    assert_eq!((&members[1]["id"], &members[1]["stats"]), (&2.into(), &Value::Null));
    assert_eq!((&members[2]["healthy"], &members[2]["lag"]), (&true.into(), &0.into()));
}

#[test]
fn the_leader_and_the_health_are_colored() {
    let text = view::format_report(&report_of(vec![healthy(1), silent_server(9991), healthy(3)]));
    for painted in ["\u{1b}[1m\u{1b}[36mleader\u{1b}[0m", "\u{1b}[32mok\u{1b}[0m"] {
        assert!(text.contains(painted), "{text:?}");
    }
    assert!(text.contains("\u{1b}[1m\u{1b}[31mno response\u{1b}[0m\n"), "{text:?}");
}

#[test]
fn watching_stops_on_request_or_when_the_output_is_closed() {
    let (stop, stopped) = mpsc::channel();
    let mut looked = 0;
    let mut drawn = 0;
    let look = || {
        looked += 1;
        if looked == 3 {
            stop.send(()).expect("the loop listens");
        }
        Ok(looked)
    };
    let draw = |_: &i32| {
        drawn += 1;
        Ok(true)
    };
    assert_eq!(watch::repeat_report(look, draw, &stopped, Duration::ZERO), Ok(3));
    assert_eq!(drawn, 3);
    let (_stop, stopped) = mpsc::channel();
    assert_eq!(watch::repeat_report(|| Ok(7), |_| Ok(false), &stopped, Duration::MAX), Ok(7));
    assert_eq!(watch::full_screen_text("a\n", "end"), "\x1b[H\x1b[2Ja\n\nend\n");
    assert_eq!(watch::format_interval(Duration::from_millis(1500)), "1.5 s");
}
