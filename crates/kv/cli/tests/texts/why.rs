//! Golden tests of the findings that `raft why` derives from the servers' responses. All scenarios
//! and their findings are collected in one file, `why.txt`, so that a changed message can be
//! compared with the others.
//!
//! Regenerate the file with `UPDATE_GOLDENFILES=1 cargo test -p raftwright-cli why`.

use std::fmt::Write as _;
use std::{env, fs};

use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::output::Format;
use raftwright_cli::why::{NoAnswer, SurveyedServer, explain};
use raftwright_protocol::diagnosis::{
    AppendResult, Asked, ChangeView, PastRejection, PeerView, RejectedItem, RejectedRequest,
    RequestVote, StateAtRejection, VoteRejection,
};
use raftwright_protocol::report::signals::{Contact, Dispute, Signals};
use raftwright_protocol::stats::{Stats, complete_status};
use raftwright_protocol::{
    Address, AddressClaim, Index, KnownMember, LogId, MemberProblem, MembershipState, NodeId,
    NodeStatus, ProblemKind, Reason, Rejection, Sections, ServerReport, ServerRole,
    SnapshotTransfer, Term, fill,
};
use serde_json::Value;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/texts/why.txt");

const HANGS: &str = "a write to the log has been in progress for 4.2 s";

const OURS: u128 = 0xc1 << 64;

type Heard = Vec<SurveyedServer>;

fn example_member(id: u64) -> KnownMember {
    let address = format!(":{}", 9989 + id);
    fill!(KnownMember { id: Some(NodeId(id)), address, voter: true })
}

/// Returns an example status for one of three members. n1 is the leader in term 7.
fn example_status(id: u64) -> NodeStatus {
    fill!(NodeStatus {
        id: Some(NodeId(id)),
        address: example_member(id).address,
        cluster: Some(OURS),
        membership_state: MembershipState::Member,
        role: if id == 1 { ServerRole::Leader } else { ServerRole::Follower },
        term: Term(7),
        leader: Some((NodeId(1), ":9990".into())),
        last_log_id: LogId::new(12, 7),
        durable_index: Index(12),
        commit_index: Index(12),
        applied_index: Index(12),
        snapshots: Box::default(),
        version: "0.1.0".into(),
        format: 2,
        newest_format: 2,
        diverged_at: None,
        state_differs_at: None,
        awaits_init: false,
        awaits_backup: None,
        claims: Vec::new(),
        stats: Box::new(fill!(Stats { data_dir: format!("/var/lib/raft/n{id}") })),
        members: vec![example_member(1), example_member(2), example_member(3)],
        signals: Box::new(fill!(Signals {
            election_timeout_ms: 1000,
            contacts: (1..=3).filter(|other| *other != id).map(example_contact).collect(),
        })),
    })
}

fn example_contact(id: u64) -> Contact {
    fill!(Contact { id: NodeId(id), connected: true })
}

fn contact_with(said: &mut ServerReport, id: u64) -> &mut Contact {
    said.status.signals.contacts.iter_mut().find(|it| it.id == NodeId(id)).expect("a peer")
}

/// Changes a report so that its member has had no connection to these peers for 8 s.
fn cut_from(mut said: ServerReport, peers: &[u64]) -> ServerReport {
    for &id in peers {
        *contact_with(&mut said, id) = fill!(Contact { id: NodeId(id), silent_ms: 8_000 });
        said.peers.retain(|peer| peer.id != NodeId(id));
        if said.status.role == ServerRole::Leader {
            said.peers.push(fill!(PeerView { connected: false, ..example_peer_view(id) }));
        }
    }
    with_own_problems(said)
}

/// Lets the member derive its own problems from its status.
fn with_own_problems(mut said: ServerReport) -> ServerReport {
    said.status.stats.problems.clear();
    let stats = (*said.status.stats).clone();
    complete_status(&mut said.status, stats, 1000);
    said
}

fn example_peer_view(id: u64) -> PeerView {
    fill!(PeerView {
        id: NodeId(id),
        match_index: Index(12),
        next_index: Index(13),
        installing: false,
        connected: true,
        answered_ms: Some(80),
    })
}

fn diagnosis(id: u64) -> ServerReport {
    let others = || (1..=3).filter(move |other| *other != id);
    fill!(ServerReport {
        peers: if id == 1 { others().map(example_peer_view).collect() } else { Vec::new() },
        reaches: others().map(NodeId).collect(),
        ..ServerReport::of(example_status(id), Sections::DIAGNOSIS)
    })
}

/// Returns an example report from a member that knows no leader.
fn leaderless(id: u64) -> ServerReport {
    let mut said = diagnosis(id);
    said.peers.clear();
    (said.status.role, said.status.leader) = (ServerRole::PreCandidate, None);
    said.status.stats.problems = vec![MemberProblem::new(ProblemKind::NoLeader, "no leader", "")];
    said
}

fn answer(said: ServerReport) -> SurveyedServer {
    let address = said.status.address.parse().expect("an address");
    SurveyedServer::new(address, Ok(said))
}

fn silent(id: u64) -> SurveyedServer {
    let port = u16::try_from(9989 + id).expect("a port");
    SurveyedServer::new(Address::local(port), Err(NoAnswer::silence("connection refused")))
}

fn past_rejection(what: RejectedItem, count: u64, last_ms: u64) -> PastRejection {
    let knew =
        fill!(StateAtRejection { term: Term(7), last_log_id: LogId::new(12, 6), leader: None });
    fill!(PastRejection { count, first_ms: 60_000, last_ms, ..PastRejection::of(what, knew) })
}

fn rejected_vote(from: u64, why: VoteRejection, last_ms: u64) -> PastRejection {
    let request = RequestVote { term: Term(7), last_log_id: LogId::new(9, 5), transfer: false };
    let request = RejectedRequest::Vote { pre: false, request, why };
    past_rejection(RejectedItem::Peer { from: NodeId(from), request }, 4, last_ms)
}

fn rejected_client_request(asked: Asked, reason: Reason, last_ms: u64) -> PastRejection {
    let rejection = Rejection::not_applied(reason);
    past_rejection(RejectedItem::Client { asked, rejection }, 12, last_ms)
}

/// Returns example reports from the leader and from n3, which has lacked entries 4 to 12 for 5 s.
fn leader_and_lagging_member() -> (ServerReport, ServerReport) {
    let (mut leader, mut follower) = (diagnosis(1), diagnosis(3));
    follower.status.last_log_id = LogId::new(3, 7);
    (follower.status.durable_index, leader.peers[1].match_index) = (Index(3), Index(3));
    contact_with(&mut leader, 3).behind_ms = Some(5_000);
    (leader, follower)
}

fn change_that_adds_member(joint: bool) -> ChangeView {
    fill!(ChangeView {
        what: "adding n16".into(),
        about: NodeId(16),
        index: Index(12),
        joint,
        stuck_ms: (!joint).then_some(14_000),
    })
}

/// Adds n16 at :10005 to a report, as a member that is being added.
fn with_joining_member(mut said: ServerReport, joint: bool) -> ServerReport {
    said.status.members.push(fill!(KnownMember { voter: joint, ..example_member(16) }));
    said.change = Some(change_that_adds_member(joint));
    said
}

// ---- the situations -----------------------------------------------------------------------------

fn healthy_clusters() -> Vec<(&'static str, Heard)> {
    let mut noted = diagnosis(2);
    noted.rejected = vec![
        rejected_vote(3, VoteRejection::LeaderAlive { leader: NodeId(1) }, 7_500_000),
        rejected_client_request(Asked::Write, Reason::TooLarge { limit: 16, size: 17 }, 300),
        rejected_client_request(Asked::Write, Reason::DiskFull, 180_000),
    ];
    let mut alone = diagnosis(1);
    alone.status.members.truncate(1);
    alone.peers.clear();
    let on_its_way = {
        let (mut leader, follower) = leader_and_lagging_member();
        leader.status.commit_index = Index(500_000);
        contact_with(&mut leader, 3).behind_ms = Some(900);
        vec![answer(leader), answer(diagnosis(2)), answer(follower)]
    };
    vec![
        ("all is well", vec![answer(diagnosis(1)), answer(diagnosis(2)), answer(diagnosis(3))]),
        (
            "all is well, and was not always",
            vec![answer(diagnosis(1)), answer(noted), answer(diagnosis(3))],
        ),
        ("a cluster of one", vec![answer(alone)]),
        ("entries on their way are no lag", on_its_way),
    ]
}

fn clusters_without_leader() -> Vec<(&'static str, Heard)> {
    let mut rejects = leaderless(1);
    rejects.rejected = vec![
        rejected_vote(3, VoteRejection::AlreadyVoted { candidate: NodeId(1) }, 200),
        rejected_vote(2, VoteRejection::LogBehind { last_log_id: LogId::new(12, 6) }, 2_300),
    ];
    let mut split = leaderless(2);
    split.rejected =
        vec![rejected_vote(1, VoteRejection::AlreadyVoted { candidate: NodeId(2) }, 1_200)];
    let mut old = leaderless(2);
    old.rejected = vec![rejected_vote(1, VoteRejection::StaleTerm, 3_600_000)];
    let apart = |id| cut_from(leaderless(id), &[id % 3 + 1, (id + 1) % 3 + 1]);
    let mut hangs = leaderless(2);
    hangs.status.stats.problems.push(MemberProblem::new(
        ProblemKind::DiskHangs,
        "disk hangs",
        HANGS,
    ));
    let [half, deaf] = [1, 2].map(|id| cut_from(leaderless(id), &[3]));
    let mut joint = leaderless(1);
    for known in &mut joint.status.members {
        known.old_voter = known.id != Some(NodeId(3));
    }
    let mut third = leaderless(3);
    third.status.members.clone_from(&joint.status.members);
    vec![
        ("nobody answers", vec![silent(1), silent(2), silent(3)]),
        ("two of three are stopped", vec![answer(leaderless(1)), silent(2), silent(3)]),
        (
            "one is stopped, the rest elects",
            vec![answer(leaderless(1)), answer(leaderless(2)), silent(3)],
        ),
        ("a log is behind", vec![answer(rejects), answer(leaderless(2)), silent(3)]),
        ("votes are split", vec![answer(leaderless(1)), answer(split), silent(3)]),
        (
            "old refusals explain nothing",
            vec![answer(leaderless(1)), answer(old), answer(leaderless(3))],
        ),
        ("the net is cut", vec![answer(apart(1)), answer(apart(2)), answer(apart(3))]),
        ("two that meet are enough", vec![answer(half), answer(deaf), answer(apart(3))]),
        ("a disk hangs", vec![answer(leaderless(1)), answer(hangs), silent(3)]),
        ("the old half is not there", vec![answer(joint), silent(2), answer(third)]),
    ]
}

fn clusters_with_contradictions() -> Vec<(&'static str, Heard)> {
    let mut later = leaderless(2);
    later.status.term = Term(9);
    let mut rival = diagnosis(2);
    (rival.status.role, rival.status.leader) =
        (ServerRole::Leader, Some((NodeId(2), ":9991".into())));
    let mut stale = rival.clone();
    stale.status.term = Term(6);
    let unknown_peer = {
        let mut said = diagnosis(3);
        said.status.cluster = Some(0xbeef << 64);
        said
    };
    let new = {
        let mut said = ServerReport::of(example_status(3), Sections::DIAGNOSIS);
        (said.status.id, said.status.cluster) = (None, None);
        (said.status.membership_state, said.status.leader) = (MembershipState::New, None);
        said
    };
    vec![
        (
            "the others speak for a leader that does not answer",
            vec![silent(1), answer(diagnosis(2)), answer(diagnosis(3))],
        ),
        (
            "a later term has no leader",
            vec![answer(diagnosis(1)), answer(later), answer(diagnosis(3))],
        ),
        ("two lead one term", vec![answer(diagnosis(1)), answer(rival), answer(diagnosis(3))]),
        ("one still leads", vec![answer(diagnosis(1)), answer(stale), answer(diagnosis(3))]),
        (
            "another cluster answers",
            vec![answer(diagnosis(1)), answer(diagnosis(2)), answer(unknown_peer)],
        ),
        ("an empty directory", vec![answer(diagnosis(1)), answer(diagnosis(2)), answer(new)]),
    ]
}

fn clusters_with_member_problems() -> Vec<(&'static str, Heard)> {
    let with = |leader: ServerReport, third: ServerReport| {
        vec![answer(leader), answer(diagnosis(2)), answer(third)]
    };
    let (leader, follower) = leader_and_lagging_member();
    let unheard = with(cut_from(leader, &[3]), follower);
    let (leader, mut follower) = leader_and_lagging_member();
    let thing = RejectedItem::Entries { from: NodeId(1), bytes: 65_536, free: 4_096 };
    follower.rejected = vec![past_rejection(thing, 31, 150)];
    let full = with(leader, follower);
    let (leader, mut follower) = leader_and_lagging_member();
    follower.status.stats.problems =
        vec![MemberProblem::new(ProblemKind::DiskHangs, "disk hangs", HANGS)];
    let hanging = with(leader, follower);
    let (mut leader, mut follower) = leader_and_lagging_member();
    leader.peers[1].installing = true;
    let waits = with(leader.clone(), follower.clone());
    let (peer, bytes) = (":9990".into(), 64 << 20);
    let transfer = fill!(SnapshotTransfer { peer, outgoing: false, done: bytes / 4, bytes });
    follower.status.snapshots.transfers = vec![transfer];
    let installing = with(leader, follower);
    let (leader, follower) = leader_and_lagging_member();
    let far = with(leader, follower);
    let (mut leader, mut follower) = leader_and_lagging_member();
    leader.peers[1].answered_ms = Some(5_000);
    let result = AppendResult::Conflict { prev_index: Index(12), hint: LogId::new(3, 2) };
    let request = RejectedRequest::Append { term: Term(7), prev_log_id: LogId::new(12, 7), result };
    follower.rejected =
        vec![past_rejection(RejectedItem::Peer { from: NodeId(1), request }, 2, 1_500)];
    let conflict = with(leader, follower);
    let (mut leader, follower) = leader_and_lagging_member();
    leader.peers[1].connected = false;
    let why = "it does not answer at its recorded address: :9992: connection refused";
    contact_with(&mut leader, 3).rejected = Some(why.into());
    let hello = RejectedItem::Hello { from: NodeId(3), why: why.into() };
    leader.rejected =
        vec![past_rejection(hello.clone(), 9, 200), past_rejection(hello, 4, 3_600_000)];
    let twice = with(leader, follower);
    let mut gone = diagnosis(1);
    (gone.peers[1].connected, gone.peers[1].answered_ms) = (false, Some(12_000));
    vec![
        ("a member is stopped", vec![answer(gone), answer(diagnosis(2)), silent(3)]),
        (
            "one answers the leader, not us",
            vec![answer(diagnosis(1)), answer(diagnosis(2)), silent(3)],
        ),
        ("the leader does not reach one", unheard),
        ("a disk is full", full),
        ("a disk hangs, and its member lags", hanging),
        ("a snapshot is wanted", waits),
        ("a snapshot comes", installing),
        ("one catches up", far),
        ("one refuses what it is sent", conflict),
        ("the leader cannot dial one", twice),
    ]
}

/// Idle clusters, in which every member has every entry.
fn clusters_with_idle_faults() -> Vec<(&'static str, Heard)> {
    let all = |reports: [ServerReport; 3]| reports.map(answer).to_vec();
    let cut = |id, peers: &[u64]| cut_from(diagnosis(id), peers);
    let mut unanswered = diagnosis(1);
    unanswered.peers[0].answered_ms = Some(8_000);
    contact_with(&mut unanswered, 2).silent_ms = 8_000;
    let mut corrupt = diagnosis(2);
    corrupt.status.signals.corrupt_file = Some("7.sst is corrupt at offset 4096".into());
    let mut blocked = corrupt.clone();
    blocked.status.signals.awaits_repair = true;
    let mut stuck = diagnosis(2);
    (stuck.status.applied_index, stuck.status.signals.apply_wait_ms) = (Index(11), 6_000);
    let mut slow = diagnosis(2);
    slow.status.stats.sync_p50_us = 800_000;
    let second = |said| all([diagnosis(1), with_own_problems(said), diagnosis(3)]);
    vec![
        (
            "a follower is partitioned",
            all([cut(1, &[2]), cut_from(leaderless(2), &[1, 3]), cut(3, &[2])]),
        ),
        ("a follower's responses are lost", all([unanswered, diagnosis(2), diagnosis(3)])),
        ("two followers have no link", all([diagnosis(1), cut(2, &[3]), cut(3, &[2])])),
        ("one follower cannot dial another", all([diagnosis(1), diagnosis(2), cut(3, &[2])])),
        ("the scrub has found corruption", second(corrupt)),
        ("a corrupt file is being replaced", second(blocked)),
        ("a state machine is stuck", second(stuck)),
        ("a disk is too slow for a percentile", second(slow)),
        ("a member was not queried", vec![answer(diagnosis(1)), answer(diagnosis(2))]),
    ]
}

fn clusters_with_membership_changes() -> Vec<(&'static str, Heard)> {
    let all = |leader: ServerReport, new| {
        vec![answer(leader), answer(diagnosis(2)), answer(diagnosis(3)), new]
    };
    let newcomer = fill!(PeerView { match_index: Index(3), ..example_peer_view(16) });
    let gone = fill!(PeerView { connected: false, ..newcomer });
    let mut slow = with_joining_member(diagnosis(1), false);
    slow.peers.push(newcomer);
    slow.status
        .signals
        .contacts
        .push(fill!(Contact { behind_ms: Some(14_000), ..example_contact(16) }));
    let mut learner = fill!(ServerReport { reaches: Vec::new(), ..diagnosis(3) });
    (learner.status.id, learner.status.address) = (Some(NodeId(16)), example_member(16).address);
    let mut stopped = with_joining_member(diagnosis(1), false);
    stopped.peers.push(gone);
    let mut joint = with_joining_member(diagnosis(1), true);
    joint.peers.push(gone);
    let orphan = with_joining_member(leaderless(2), false);
    let mut rejected = diagnosis(1);
    let silent_ones = vec![":9992".into(), ":9993".into()];
    rejected.rejected = vec![
        rejected_client_request(Asked::Change, Reason::NoNewQuorum { down: silent_ones }, 5_000),
        rejected_client_request(Asked::Change, Reason::ChangeInProgress, 4_000),
    ];
    let three =
        |leader: ServerReport| vec![answer(leader), answer(diagnosis(2)), answer(diagnosis(3))];
    vec![
        ("a newcomer is slow", all(slow, answer(learner))),
        ("a newcomer is stopped", all(stopped, silent(16))),
        ("two majorities", all(joint, silent(16))),
        ("a change without a leader", vec![silent(1), answer(orphan), silent(3), silent(16)]),
        ("a change was refused", three(rejected)),
    ]
}

fn clusters_with_rejected_requests() -> Vec<(&'static str, Heard)> {
    let mut full = diagnosis(1);
    full.status.stats.disk_free = Some(12 << 20);
    full.status.signals.rejected_writes = Some(Reason::DiskFull.to_string());
    let mut full = with_own_problems(full);
    full.rejected = vec![rejected_client_request(Asked::Write, Reason::DiskFull, 400)];
    let mut busy = diagnosis(1);
    let what = "too much data is waiting to be committed".to_owned();
    busy.rejected = vec![rejected_client_request(Asked::Write, Reason::Busy { what }, 90)];
    let mut also = diagnosis(2);
    let what = "too many reads are pending".to_owned();
    also.rejected = vec![
        rejected_client_request(Asked::Read, Reason::Busy { what }, 1_900),
        rejected_client_request(Asked::Write, Reason::NoLeader, 100),
    ];
    vec![
        ("disks are full", vec![answer(full), answer(diagnosis(2)), answer(diagnosis(3))]),
        ("too much at once", vec![answer(busy), answer(also), answer(diagnosis(3))]),
    ]
}

fn clusters_with_a_hash_mismatch() -> Vec<(&'static str, Heard)> {
    // The diverged member has the longest log, but must not be recommended for recovery.
    let mut mismatched = leaderless(3);
    let status = &mut mismatched.status;
    (status.role, status.last_log_id) = (ServerRole::Follower, LogId::new(13, 7));
    (status.diverged_at, status.state_differs_at) = (Some(Index(11)), Some(Index(11)));
    status.stats.problems.clear();
    let stats = (*status.stats).clone();
    complete_status(status, stats, 1000);
    let mut leader = diagnosis(1);
    (leader.status.commit_index, leader.peers[1].answered_ms) = (Index(20_000), Some(60_000));
    let mut follower = diagnosis(2);
    follower.status.durable_index = Index(20_000);
    vec![
        ("one is outvoted", vec![answer(leader), answer(follower), answer(mismatched.clone())]),
        (
            "one is outvoted, one is stopped",
            vec![answer(leaderless(1)), silent(2), answer(mismatched)],
        ),
    ]
}

fn clusters_with_copies() -> Vec<(&'static str, Heard)> {
    let disputing = |said, peers: &[u64], dispute: Dispute| {
        let mut said = cut_from(said, peers);
        for &id in peers {
            contact_with(&mut said, id).dispute = Some(dispute.clone());
        }
        answer(with_own_problems(said))
    };
    let old = |said, peers: &[u64]| disputing(said, peers, Dispute::RolledBack);
    let witness = |said, peers: &[u64]| disputing(said, peers, Dispute::PeerRolledBack);
    let third = || witness(leaderless(3), &[1, 2]);
    let mut newest = leaderless(2);
    newest.status.last_log_id = LogId::new(13, 7);
    let found = ":9992: another process is running there as that member".into();
    let clone = disputing(leaderless(3), &[1, 2], Dispute::NotAtAddress(found));
    vec![
        (
            "one is rolled back",
            vec![
                witness(diagnosis(1), &[3]),
                witness(diagnosis(2), &[3]),
                old(leaderless(3), &[1, 2]),
            ],
        ),
        ("two are rolled back", vec![old(leaderless(1), &[2, 3]), old(newest, &[3]), third()]),
        ("only the witness of two rollbacks answers", vec![silent(1), silent(2), third()]),
        (
            "rolled-back members have a leader",
            vec![old(diagnosis(1), &[3]), old(diagnosis(2), &[3]), third()],
        ),
        ("a clone answers", vec![answer(diagnosis(1)), answer(diagnosis(2)), clone]),
    ]
}

fn clusters_that_meet_another() -> Vec<(&'static str, Heard)> {
    let claimed = |is_related: bool| {
        let mut said = diagnosis(1);
        let (address, by) = (":9990".to_owned(), ":9995".to_owned());
        said.status.claims = vec![fill!(AddressClaim { address, by, cluster: 7, is_related })];
        vec![answer(with_own_problems(said)), answer(diagnosis(2)), answer(diagnosis(3))]
    };
    let replaced = |id| {
        let mut said = leaderless(id);
        let why = MemberProblem::new(ProblemKind::Replaced, "replaced", "the server's explanation");
        said.status.dismissal = Some(Box::new(why));
        said.status.members.clear();
        answer(with_own_problems(said))
    };
    let mut dialed = leaderless(1);
    for id in [2, 3] {
        let rejected = Some("it does not answer at its recorded address".into());
        dialed.status.signals.contacts.push(fill!(Contact { id: NodeId(id), rejected }));
    }
    let mut successor = diagnosis(1);
    successor.status.cluster = Some(7);
    successor.status.members.truncate(1);
    successor.peers.clear();
    vec![
        ("an unrelated cluster dials", claimed(false)),
        ("a related cluster dials", claimed(true)),
        ("only a replaced member is queried", vec![replaced(2)]),
        ("two are replaced", vec![replaced(2), replaced(3), answer(successor)]),
        ("DNS is stale for a majority", vec![answer(dialed), silent(2), silent(3)]),
    ]
}

fn all_test_clusters() -> Vec<(&'static str, Heard)> {
    [
        healthy_clusters(),
        clusters_without_leader(),
        clusters_with_contradictions(),
        clusters_with_member_problems(),
        clusters_with_idle_faults(),
        clusters_with_membership_changes(),
        clusters_with_rejected_requests(),
        clusters_with_a_hash_mismatch(),
        clusters_with_copies(),
        clusters_that_meet_another(),
    ]
    .concat()
}

#[test]
fn the_text_output_matches_the_golden_file() {
    let mut table = String::new();
    for (name, heard) in all_test_clusters() {
        let (text, problem) = explain(&heard, Format::Table);
        writeln!(table, "# {name}: exit {}", exit_code_of(problem.as_ref())).expect("written");
        table.push_str(&text);
        if let Some(problem) = &problem {
            writeln!(table, "error: {}", problem.what).expect("written");
            let hint = problem.hint.as_ref().map(|hint| format!("hint: {hint}\n"));
            table.push_str(&hint.unwrap_or_default());
        }
        table.push('\n');
    }
    if env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(GOLDEN, &table).expect("written");
    }
    let golden = fs::read_to_string(GOLDEN).expect("the table");
    assert!(table == golden, "{GOLDEN} says otherwise; look at the difference:\n{table}");
}

fn exit_code_of(problem: Option<&Problem>) -> u8 {
    problem.map_or(0, |problem| problem.exit.code())
}

/// The findings depend neither on the order of the responses nor on which server is queried first.
#[test]
fn the_order_of_the_answers_does_not_matter() {
    for (name, heard) in all_test_clusters() {
        let mut sorted = finding_texts(&heard);
        sorted.sort();
        let mut turned = heard;
        turned.reverse();
        let mut other = finding_texts(&turned);
        other.sort();
        assert_eq!(sorted, other, "{name}");
    }
}

fn finding_texts(heard: &[SurveyedServer]) -> Vec<String> {
    let says = |line| {
        serde_json::from_str::<Value>(line).expect("JSON")["says"]
            .as_str()
            .expect("text")
            .to_owned()
    };
    explain(heard, Format::Jsonl).0.lines().map(says).collect()
}

#[test]
fn the_json_and_plain_outputs_contain_findings_and_rejections() {
    let (_, heard) = clusters_without_leader().swap_remove(3);
    let (line, problem) = explain(&heard, Format::Json);
    assert_eq!(exit_code_of(problem.as_ref()), Exit::NotFound.code());
    let document: Value = serde_json::from_str(&line).expect("one line of JSON");
    assert_eq!((&document["v"], &document["healthy"]), (&1.into(), &false.into()));
    assert_eq!(document["findings"][0]["about"], "leader");
    let [kind, severity] = ["kind", "severity"].map(|key| &document["findings"][0][key]);
    assert_eq!((kind, severity), (&"no_leader".into(), &"critical".into()));
    let rejected = &document["servers"][0]["refused"][1];
    assert_eq!(rejected["what"], "vote");
    assert_eq!(
        (&rejected["from"], &rejected["term"], &rejected["last_index"], &rejected["times"]),
        (&2.into(), &7.into(), &12.into(), &4.into())
    );
    assert_eq!(document["servers"][2]["error"], "connection refused");
    let (plain, _) = explain(&heard, Format::Plain);
    assert!(plain.starts_with("leader\t\t\t\tno leader, although 2 of 3 voters"), "{plain}");
    assert!(plain.contains("\t4\trefused to vote for :9991"), "{plain}");
}
