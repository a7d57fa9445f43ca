//! Tests of reads in a replica: linearizable reads, local reads, and reads that wait for changes.

use bytes::Bytes;
use raftwright_core::{
    Config, Direction, HardState, Index, LogId, Message, NodeId, ReadIndexResponse, Recovered,
    Term, Time,
};
use raftwright_log::{Kind, decode_entries, encode_entry};
use raftwright_protocol::{Consistency, Reason, Rejection, Request, ServerRole, WaitCondition};
use raftwright_replica::replica::{Chunk, LOCAL, Limits, Origin, Ready, Replica};

use super::fixture::{
    Call, Fixture, N1, N2, N3, asked_by, call, counter_machine, read, timer, told, wait, write,
};

#[test]
fn a_leader_answers_a_read_when_a_majority_confirmed_that_it_still_leads() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let origin = fixture.ask(read(Consistency::Linearizable));
    assert_eq!(fixture.answer(origin), None);
    fixture.confirmed(N2, 2, 0);
    assert_eq!(fixture.answer(origin), None, "this confirmation is older than the read");
    assert!(fixture.replica.has_unanswered_requests());
    fixture.confirmed(N3, 2, 1);
    assert_eq!(fixture.answer(origin), told(0, 2, false));
    fixture.ask(write(session, 1, b"a"));
    fixture.persisted();
    fixture.matched(N2, 3);
    let origin = fixture.ask(read(Consistency::Linearizable));
    fixture.confirmed(N2, 3, 2);
    assert_eq!(fixture.answer(origin), told(1, 3, false));
    assert!(!fixture.replica.has_unanswered_requests());
}

#[test]
fn reads_of_one_call_share_a_round() {
    let mut fixture = Fixture::leading();
    let (events, origins): (Vec<_>, Vec<_>) =
        (0..20).map(|_| fixture.asked(read(Consistency::Linearizable))).unzip();
    fixture.step(events);
    let appends = fixture.messages_to(N2).count();
    assert_eq!(appends, 1);
    fixture.confirmed(N2, 1, 1);
    assert!(origins.into_iter().all(|origin| fixture.answer(origin) == told(0, 1, false)));
}

#[test]
fn without_a_leader_only_local_reads_are_answered() {
    let mut fixture = Fixture::new();
    let origin = fixture.ask(read(Consistency::Linearizable));
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::NoLeader));
    let origin = fixture.ask(read(Consistency::Local));
    assert_eq!(fixture.answer(origin), told(0, 0, true));
}

/// Restarts a member whose log has four entries of term 1. It knows that the first `commit` are committed,
/// and replays them when the test makes the returned call.
fn restart(commit: u64) -> (Fixture, Call) {
    let log = Recovered {
        hard_state: HardState { term: Term(1), voted_for: None },
        last_index: Index(4),
        term_starts: vec![(Index(1), Term(1))],
        commit_index: Index(commit),
        ..Recovered::default()
    };
    let mut fixture = Fixture::start(N1, log, counter_machine(Index(0)), Limits::default());
    fixture.step(vec![]);
    let replay = answer_log_read(&fixture);
    (fixture, replay)
}

/// Returns the call that delivers the entries of term 1 for which the last step has asked.
fn answer_log_read(fixture: &Fixture) -> Call {
    let asked = |ready: &Ready| ready.log_reads.first().map(|it| (it.request, it.first, it.last));
    let (request, first, last) = fixture.find(asked).expect("a read of the log");
    let encode = |index| encode_entry(Index(index), Term(1), Kind::NOOP, &[b""]);
    let bytes = Bytes::from_iter((first.0..=last.0).flat_map(encode));
    let chunk = Chunk { entries: decode_entries(&bytes).expect("entries"), bytes: vec![bytes] };
    call(move |replica, now| replica.handle_log_read(now, request, Some(chunk)))
}

fn assert_is_replaying(fixture: &mut Fixture, progress: &str) {
    for request in [read(Consistency::Local), Request::Barrier(Consistency::Local)] {
        let origin = fixture.ask(request);
        let reason = fixture.rejection(origin).reason;
        assert!(reason.retryable() && reason.to_string().contains(progress), "{reason}");
    }
}

fn assert_reads_locally(fixture: &mut Fixture, applied: u64) {
    let origin = fixture.ask(read(Consistency::Local));
    assert_eq!(fixture.answer(origin), told(0, applied, true));
}

#[test]
fn a_local_read_is_refused_until_the_log_is_replayed() {
    let (mut fixture, replay) = restart(4);
    assert_is_replaying(&mut fixture, "0 of 4 entries");
    fixture.step(vec![replay]);
    assert_reads_locally(&mut fixture, 4);
}

#[test]
fn without_a_leader_the_replay_ends_with_the_entries_that_are_known_to_be_committed() {
    let until = 2 * Config::new(N1).election_timeout;
    let (mut fixture, replay) = restart(3);
    fixture.step(vec![replay]);
    fixture.now = until - 1;
    assert_is_replaying(&mut fixture, "3 of 4 entries");
    fixture.now = until;
    assert_reads_locally(&mut fixture, 3);

    let (mut slow, _) = restart(3);
    slow.now = until;
    assert_is_replaying(&mut slow, "0 of 4 entries");
}

#[test]
fn the_replay_ends_when_a_leader_has_replaced_the_rest_of_the_log() {
    let (mut fixture, replay) = restart(2);
    fixture.step(vec![replay]);
    fixture.follow(LogId::new(2, 1), &[(Kind::NOOP, b"")], 3);
    fixture.persisted();
    assert_reads_locally(&mut fixture, 3);
}

#[test]
fn a_new_member_refuses_local_reads_until_it_has_applied_its_addition() {
    let machine = counter_machine(Index(0));
    let mut fixture = Fixture::start(NodeId(9), Recovered::default(), machine, Limits::default());
    let origin = fixture.ask(read(Consistency::Local));
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::NotReady));
}

#[test]
fn an_unconfirmed_read_is_rejected_when_the_leadership_ends() {
    let mut fixture = Fixture::leading();
    let origin = fixture.ask(read(Consistency::Linearizable));
    fixture.follow(LogId::new(1, 1), &[], 0);
    let leader = Some(":9992".into());
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::NotLeader { leader }));
}

#[test]
fn a_follower_answers_a_read_after_it_applied_the_read_index() {
    let mut fixture = Fixture::new();
    for direction in [Direction::Outbound, Direction::Inbound] {
        fixture.step(vec![call(move |replica, now| replica.handle_link(now, N2, direction, true))]);
    }
    fixture.follow(LogId::default(), &[(Kind::NOOP, b""), (Kind::NOOP, b"")], 1);
    fixture.persisted();
    let origin = fixture.ask(read(Consistency::Linearizable));
    let asked = fixture.messages_to(N2).find_map(|message| match message {
        Message::ReadIndex(asked) => Some(*asked),
        _ => None,
    });
    let request = asked.expect("a question to the leader").request;
    let response = ReadIndexResponse { term: Term(2), request, result: Ok(Index(3)) };
    fixture.hear(N2, Message::ReadIndexResponse(response), Chunk::default());
    assert_eq!(fixture.replica.applied_index(), Index(2), "only two entries are applied");
    assert_eq!(fixture.answer(origin), None);
    fixture.follow(LogId::new(2, 2), &[(Kind::NOOP, b"")], 3);
    fixture.persisted();
    assert_eq!(fixture.answer(origin), told(0, 3, false));
}

#[test]
fn a_waiting_read_returns_on_a_change_or_at_its_timeout() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let origin = fixture.ask(wait(0));
    assert_eq!(fixture.answer(origin), None);
    assert!(
        !fixture.replica.has_unanswered_requests(),
        "a waiting read does not delay the end of the server"
    );
    fixture.ask(write(session, 1, b"a"));
    fixture.persisted();
    fixture.matched(N2, 3);
    fixture.step(vec![]);
    assert_eq!(fixture.answer(origin), told(1, 3, true));
    let origin = fixture.ask(wait(0));
    assert_eq!(fixture.answer(origin), told(1, 3, true), "there were changes already");
    let origin = fixture.ask(wait(1));
    fixture.now += 99;
    fixture.step(vec![timer()]);
    assert_eq!(fixture.answer(origin), None);
    assert!(
        fixture.replica.next_deadline().is_some_and(|deadline| deadline <= Time(fixture.now + 1))
    );
    fixture.now += 1;
    fixture.step(vec![timer()]);
    assert_eq!(fixture.answer(origin), told(1, 3, true), "there are no changes");
    let origin = fixture.ask(wait(1));
    fixture.step(vec![call(Replica::begin_stop)]);
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::ShuttingDown));
}

#[test]
fn a_waiting_read_that_ends_causes_no_election() {
    let mut fixture = Fixture::new();
    fixture.follow(LogId::default(), &[(Kind::NOOP, b"")], 0);
    let origin = fixture.ask(wait(7));
    fixture.now += 100;
    fixture.step(vec![timer()]);
    assert_eq!(fixture.answer(origin), told(0, 0, true));
    assert_eq!(fixture.replica.status().role, ServerRole::Follower, "no early election");
}

#[test]
fn waiting_reads_are_limited_and_removed_with_their_client() {
    let limits =
        Limits { waiting_query_bytes_max: 2 * 600, query_bytes_max: 9, ..Limits::default() };
    let mut fixture = Fixture::with(limits, Index(0));
    for _ in 0..2 {
        let origin = fixture.ask(wait(7));
        assert_eq!(fixture.answer(origin), None);
    }
    let origin = fixture.ask(wait(7));
    let Reason::Busy { .. } = fixture.rejection(origin).reason else {
        panic!("the refusal `busy`")
    };
    fixture.step(vec![call(|replica, now| replica.drop_requests_of_connection(now, 7))]);
    let origin = fixture.ask(wait(7));
    assert_eq!(fixture.answer(origin), None);
    let (query, consistency) = (Bytes::from_static(b"how many??"), Consistency::Local);
    let origin = fixture.ask(Request::Read { query, consistency, wait: None });
    let reason = Reason::TooLarge { limit: 9, size: 10 };
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(reason));
}

#[test]
fn reads_beyond_the_budget_are_answered_in_the_next_calls() {
    let mut fixture = Fixture::with(Limits { answer_bytes_max: 1, ..Limits::default() }, Index(0));
    let (events, origins): (Vec<_>, Vec<_>) =
        (0..3).map(|_| fixture.asked(read(Consistency::Local))).unzip();
    fixture.step(events);
    for (place, origin) in origins.into_iter().enumerate() {
        assert_eq!(fixture.answer(origin), told(0, 0, true));
        assert_eq!(fixture.replica.has_backlog(), place < 2);
        fixture.step(vec![]);
    }
}

#[test]
fn a_read_barrier_does_not_wait_behind_large_responses() {
    // The job takes both reads, and the first response uses up its budget.
    let limits = Limits { answer_bytes_max: 257, ..Limits::default() };
    let mut fixture = Fixture::with(limits, Index(0));
    let (first, origin) = fixture.asked(read(Consistency::Local));
    let local = Origin { connection: LOCAL, ..origin };
    let barrier = Request::Barrier(Consistency::Local);
    fixture.step(vec![first, asked_by(local, barrier)]);
    assert!(fixture.answer(local).is_some());
}

#[test]
fn one_step_checks_only_a_few_waiting_reads() {
    let limits = Limits { change_checks_max: 10, ..Limits::default() };
    let mut fixture = Fixture::with(limits, Index(0));
    fixture.lead();
    let session = fixture.session();
    let waiting: Vec<_> = (0..95).map(|_| fixture.ask(wait(0))).collect();
    fixture.ask(write(session, 1, b"a"));
    fixture.persisted();
    fixture.matched(N2, 3);
    fixture.step(vec![]);
    let (mut answered, mut steps) = (0, 0);
    while answered < waiting.len() {
        let count = waiting.iter().filter(|origin| fixture.answer(**origin).is_some()).count();
        assert!(count <= 10, "{count} reads in one step");
        assert!(count > 0 && steps < 10, "{answered} after {steps} steps");
        assert_eq!(fixture.replica.has_backlog(), steps < 9);
        (answered, steps) = (answered + count, steps + 1);
        fixture.step(vec![]);
    }
}

#[test]
fn a_waiting_read_is_checked_only_after_relevant_writes() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let wait = Some(WaitCondition { after: 0, within: 100 });
    let query = Bytes::from_static(b"tens");
    let tens = fixture.ask(Request::Read { query, consistency: Consistency::Local, wait });
    for count in 1..=10 {
        fixture.ask(write(session, count, b"a"));
        fixture.persisted();
        assert_eq!(fixture.answer(tens), None, "{count}");
        fixture.matched(N2, 2 + count);
    }
    fixture.step(vec![]);
    assert_eq!(fixture.answer(tens), told(10, 12, true));
}

#[test]
fn a_panic_in_the_check_for_changes_rejects_only_that_read() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let panicking = fixture.ask(wait_for_first_change("panic", Consistency::Local));
    assert_eq!(fixture.answer(panicking), None);
    let other = fixture.ask(wait(0));
    fixture.ask(write(session, 1, b"a"));
    fixture.persisted();
    fixture.matched(N2, 3);
    fixture.step(vec![]);
    assert!(matches!(fixture.rejection(panicking).reason, Reason::Invalid(_)));
    assert_eq!(fixture.answer(other), told(1, 3, true));
}

#[test]
fn a_read_does_not_begin_to_wait_at_a_member_that_stops() {
    let mut fixture = Fixture::new();
    let (request, origin) = fixture.asked(wait(0));
    fixture.step(vec![request, call(Replica::begin_stop)]);
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::ShuttingDown));
}

#[test]
fn a_read_of_a_closed_connection_frees_its_memory_when_it_is_confirmed() {
    // The limit allows one waiting read.
    let limits = Limits { waiting_query_bytes_max: 2 * 300, ..Limits::default() };
    let mut fixture = Fixture::with(limits, Index(0));
    fixture.lead();
    let Origin { connection, .. } =
        fixture.ask(wait_for_first_change("", Consistency::Linearizable));
    let close = call(move |replica, now| replica.drop_requests_of_connection(now, connection));
    fixture.step(vec![close]);
    let origin = fixture.ask(wait(0));
    assert!(
        matches!(fixture.rejection(origin).reason, Reason::Busy { .. }),
        "the core has the read"
    );
    fixture.confirmed(N2, 1, 1);
    let origin = fixture.ask(wait(0));
    assert_eq!(fixture.answer(origin), None);
}

fn wait_for_first_change(query: &'static str, consistency: Consistency) -> Request {
    let wait = Some(WaitCondition { after: 0, within: 100 });
    Request::Read { query: query.into(), consistency, wait }
}
