//! Tests of reads in a replica: linearizable reads, local reads, and reads that wait for changes.

use bytes::Bytes;
use raftwright_core::{Direction, Index, LogId, Message, ReadIndexResponse, Term, Time};
use raftwright_log::Kind;
use raftwright_protocol::{Consistency, Reason, Refusal, Request, ServerRole, WaitCondition};
use raftwright_server::replica::{Chunk, Limits, Origin, Replica};

use super::bench::{Bench, N2, N3, asked_by, call, read, timer, told, wait, write};

#[test]
fn a_leader_answers_a_read_when_a_majority_confirmed_that_it_still_leads() {
    let mut bench = Bench::leading();
    let session = bench.session();
    let origin = bench.ask(read(Consistency::Linearizable));
    assert_eq!(bench.answer(origin), None);
    bench.confirmed(N2, 2, 0);
    assert_eq!(bench.answer(origin), None, "this confirmation is older than the read");
    assert!(bench.replica.has_unanswered_requests());
    bench.confirmed(N3, 2, 1);
    assert_eq!(bench.answer(origin), told(0, 2, false));
    bench.ask(write(session, 1, b"a"));
    bench.persisted();
    bench.matched(N2, 3);
    let origin = bench.ask(read(Consistency::Linearizable));
    bench.confirmed(N2, 3, 2);
    assert_eq!(bench.answer(origin), told(1, 3, false));
    assert!(!bench.replica.has_unanswered_requests());
}

#[test]
fn reads_of_one_call_share_a_round() {
    let mut bench = Bench::leading();
    let (events, origins): (Vec<_>, Vec<_>) =
        (0..20).map(|_| bench.asked(read(Consistency::Linearizable))).unzip();
    bench.step(events);
    let appends = bench.messages_to(N2).count();
    assert_eq!(appends, 1);
    bench.confirmed(N2, 1, 1);
    assert!(origins.into_iter().all(|origin| bench.answer(origin) == told(0, 1, false)));
}

#[test]
fn without_a_leader_only_local_reads_are_answered() {
    let mut bench = Bench::new();
    let origin = bench.ask(read(Consistency::Linearizable));
    assert_eq!(bench.refusal(origin), Refusal::not_applied(Reason::NoLeader));
    let origin = bench.ask(read(Consistency::Local));
    assert_eq!(bench.answer(origin), told(0, 0, true));
}

#[test]
fn an_unconfirmed_read_is_refused_when_the_leadership_ends() {
    let mut bench = Bench::leading();
    let origin = bench.ask(read(Consistency::Linearizable));
    bench.follow(LogId::new(1, 1), &[], 0);
    let leader = Some(":9992".into());
    assert_eq!(bench.refusal(origin), Refusal::not_applied(Reason::NotLeader { leader }));
}

#[test]
fn a_follower_answers_a_read_after_it_applied_the_read_index() {
    let mut bench = Bench::new();
    for direction in [Direction::Outbound, Direction::Inbound] {
        bench.step(vec![call(move |replica, now| replica.handle_link(now, N2, direction, true))]);
    }
    bench.follow(LogId::default(), &[(Kind::NOOP, b""), (Kind::NOOP, b"")], 1);
    bench.persisted();
    let origin = bench.ask(read(Consistency::Linearizable));
    let asked = bench.messages_to(N2).find_map(|message| match message {
        Message::ReadIndex(asked) => Some(*asked),
        _ => None,
    });
    let request = asked.expect("a question to the leader").request;
    let response = ReadIndexResponse { term: Term(2), request, result: Ok(Index(3)) };
    bench.hear(N2, Message::ReadIndexResponse(response), Chunk::default());
    assert_eq!(bench.replica.applied_index(), Index(2), "only two entries are applied");
    assert_eq!(bench.answer(origin), None);
    bench.follow(LogId::new(2, 2), &[(Kind::NOOP, b"")], 3);
    bench.persisted();
    assert_eq!(bench.answer(origin), told(0, 3, false));
}

#[test]
fn a_read_for_changes_waits_until_there_is_some_or_its_time_is_over() {
    let mut bench = Bench::leading();
    let session = bench.session();
    let origin = bench.ask(wait(0));
    assert_eq!(bench.answer(origin), None);
    assert!(
        !bench.replica.has_unanswered_requests(),
        "a waiting read does not delay the end of the server"
    );
    bench.ask(write(session, 1, b"a"));
    bench.persisted();
    bench.matched(N2, 3);
    bench.step(vec![]);
    assert_eq!(bench.answer(origin), told(1, 3, true));
    let origin = bench.ask(wait(0));
    assert_eq!(bench.answer(origin), told(1, 3, true), "there were changes already");
    let origin = bench.ask(wait(1));
    bench.now += 99;
    bench.step(vec![timer()]);
    assert_eq!(bench.answer(origin), None);
    assert!(bench.replica.next_deadline().is_some_and(|deadline| deadline <= Time(bench.now + 1)));
    bench.now += 1;
    bench.step(vec![timer()]);
    assert_eq!(bench.answer(origin), told(1, 3, true), "there are no changes");
    let origin = bench.ask(wait(1));
    bench.step(vec![call(Replica::hand_over)]);
    assert_eq!(bench.refusal(origin), Refusal::not_applied(Reason::ShuttingDown));
}

#[test]
fn a_waiting_read_that_ends_causes_no_election() {
    let mut bench = Bench::new();
    bench.follow(LogId::default(), &[(Kind::NOOP, b"")], 0);
    let origin = bench.ask(wait(7));
    bench.now += 100;
    bench.step(vec![timer()]);
    assert_eq!(bench.answer(origin), told(0, 0, true));
    assert_eq!(bench.replica.status().role, ServerRole::Follower, "no early election");
}

#[test]
fn waiting_reads_are_limited_and_removed_with_their_client() {
    let limits =
        Limits { waiting_query_bytes_max: 8 * 600, query_bytes_max: 9, ..Limits::default() };
    let mut bench = Bench::with(limits, Index(0));
    for _ in 0..2 {
        let origin = bench.ask(wait(7));
        assert_eq!(bench.answer(origin), None);
    }
    let origin = bench.ask(wait(7));
    let Reason::Busy { .. } = bench.refusal(origin).reason else { panic!("the refusal `busy`") };
    let other = Origin { connection: 8, ..origin };
    bench.step(vec![asked_by(other, wait(7))]);
    assert_eq!(bench.answer(other), None, "one client may use an eighth of the limit");
    bench.step(vec![call(|replica, now| replica.drop_requests_of_connection(now, 7))]);
    let origin = bench.ask(wait(7));
    assert_eq!(bench.answer(origin), None);
    let (query, consistency) = (Bytes::from_static(b"how many??"), Consistency::Local);
    let origin = bench.ask(Request::Read { query, consistency, wait: None });
    let reason = Reason::TooLarge { limit: 9, size: 10 };
    assert_eq!(bench.refusal(origin), Refusal::not_applied(reason));
}

#[test]
fn reads_beyond_the_budget_are_answered_in_the_next_calls() {
    let mut bench = Bench::with(Limits { answer_bytes_max: 1, ..Limits::default() }, Index(0));
    let (events, origins): (Vec<_>, Vec<_>) =
        (0..3).map(|_| bench.asked(read(Consistency::Local))).unzip();
    bench.step(events);
    for (place, origin) in origins.into_iter().enumerate() {
        assert_eq!(bench.answer(origin), told(0, 0, true));
        assert_eq!(bench.replica.has_backlog(), place < 2);
        bench.step(vec![]);
    }
}

#[test]
fn one_step_checks_only_a_few_waiting_reads() {
    let limits = Limits { change_checks_max: 10, ..Limits::default() };
    let mut bench = Bench::with(limits, Index(0));
    bench.lead();
    let session = bench.session();
    let waiting: Vec<_> = (0..95).map(|_| bench.ask(wait(0))).collect();
    bench.ask(write(session, 1, b"a"));
    bench.persisted();
    bench.matched(N2, 3);
    bench.step(vec![]);
    let (mut answered, mut steps) = (0, 0);
    while answered < waiting.len() {
        let count = waiting.iter().filter(|origin| bench.answer(**origin).is_some()).count();
        assert!(count <= 10, "{count} reads in one step");
        assert!(count > 0 && steps < 10, "{answered} after {steps} steps");
        assert_eq!(bench.replica.has_backlog(), steps < 9);
        (answered, steps) = (answered + count, steps + 1);
        bench.step(vec![]);
    }
}

#[test]
fn a_waiting_read_is_checked_only_after_relevant_writes() {
    let mut bench = Bench::leading();
    let session = bench.session();
    let wait = Some(WaitCondition { after: 0, within: 100 });
    let query = Bytes::from_static(b"tens");
    let tens = bench.ask(Request::Read { query, consistency: Consistency::Local, wait });
    for count in 1..=10 {
        bench.ask(write(session, count, b"a"));
        bench.persisted();
        assert_eq!(bench.answer(tens), None, "{count}");
        bench.matched(N2, 2 + count);
    }
    bench.step(vec![]);
    assert_eq!(bench.answer(tens), told(10, 12, true));
}
