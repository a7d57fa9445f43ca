//! Tests slow queries, which the replica hands over to another thread.

use bytes::Bytes;
use raftwright_core::{Index, LogId, Term};
use raftwright_log::Kind;
use raftwright_protocol::format::{FormatChange, newest_format};
use raftwright_protocol::wire::LogDigest;
use raftwright_protocol::{Answer, Consistency, Reason, Request};
use raftwright_replica::replica::{Origin, SlowQuery};
use raftwright_replica::storage::snapshots::SnapshotJob;

use super::fixture::{Fixture, N2, call, told, write};

fn slow(query: &'static str) -> Request {
    Request::Read { query: Bytes::from(query), consistency: Consistency::Local, wait: None }
}

/// Takes the slow queries that the last step started.
fn begun(fixture: &mut Fixture) -> Vec<SlowQuery> {
    let jobs = fixture.results.iter_mut().flat_map(|ready| ready.file_jobs.drain(..));
    jobs.filter_map(|job| if let SnapshotJob::Query(it) = job { Some(it) } else { None }).collect()
}

fn finish(fixture: &mut Fixture, query: SlowQuery) {
    fixture.step(vec![call(|replica, now| replica.handle_slow_answer(now, query.run()))]);
}

/// Sends four slow queries. Two of them start, and the other two wait.
fn ask_many(fixture: &mut Fixture) -> (Vec<Origin>, Vec<SlowQuery>) {
    let (calls, origins) = (0..4).map(|_| fixture.asked(slow("slow"))).unzip();
    fixture.step(calls);
    let running = begun(fixture);
    assert_eq!(running.len(), 2);
    (origins, running)
}

#[test]
fn a_slow_query_does_not_block_commands_and_reports_the_index_of_its_view() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let origin = fixture.ask(slow("slow"));
    let query = begun(&mut fixture).remove(0);
    fixture.ask(write(session, 1, b"a"));
    fixture.persisted();
    fixture.matched(N2, 3);
    assert_eq!(fixture.replica.applied_index().0, 3);
    assert!(fixture.replica.has_unanswered_requests());
    finish(&mut fixture, query);
    assert_eq!(fixture.answer(origin), told(0, 2, true));
    assert!(!fixture.replica.has_unanswered_requests());
}

#[test]
fn further_queries_wait_in_their_order() {
    let mut fixture = Fixture::new();
    let (origins, mut running) = ask_many(&mut fixture);
    assert!(!fixture.replica.has_backlog());

    // A thread becomes free while a state machine job is handling a newer query.
    fixture.is_slow = true;
    let newer = fixture.ask(slow("slow"));
    finish(&mut fixture, running.remove(0));
    fixture.finish_job();
    assert!(begun(&mut fixture).is_empty() && fixture.replica.has_backlog());

    fixture.is_slow = false;
    fixture.step(vec![]);
    for origin in [origins[2], origins[3], newer] {
        let [query] = begun(&mut fixture).try_into().expect("one query");
        finish(&mut fixture, query);
        assert_eq!(fixture.answer(origin), told(0, 0, true));
    }
}

#[test]
fn queries_of_a_closed_connection_get_no_answer_and_hold_their_threads_until_done() {
    let mut fixture = Fixture::new();
    let (origins, mut running) = ask_many(&mut fixture);
    fixture.step(vec![call(|replica, now| replica.drop_requests_of_connection(now, 7))]);
    assert!(!fixture.replica.has_unanswered_requests());
    fixture.ask(slow("slow"));
    assert!(begun(&mut fixture).is_empty());
    finish(&mut fixture, running.remove(0));
    assert_eq!(fixture.answer(origins[0]), None);
    assert_eq!(begun(&mut fixture).len(), 1);
}

#[test]
fn a_client_that_does_not_read_gets_its_answer_later() {
    let mut fixture = Fixture::new();
    let origin = fixture.ask(slow("slow"));
    let query = begun(&mut fixture).remove(0);
    fixture.replica.hold_answers(7, true);
    finish(&mut fixture, query);
    assert_eq!(fixture.answer(origin), None);
    fixture.step(vec![call(|replica, _| replica.hold_answers(7, false))]);
    let query = begun(&mut fixture).remove(0);
    finish(&mut fixture, query);
    assert_eq!(fixture.answer(origin), told(0, 0, true));
}

#[test]
fn a_panic_rejects_only_its_query() {
    let mut fixture = Fixture::new();
    let origin = fixture.ask(slow("slow panic"));
    let query = begun(&mut fixture).remove(0);
    finish(&mut fixture, query);
    let Some(Answer::Rejected(rejection)) = fixture.answer(origin) else { panic!("a refusal") };
    assert!(matches!(rejection.reason, Reason::Invalid(_)));
}

#[test]
fn a_member_that_diverges_sends_no_answer_from_its_views() {
    let mut fixture = Fixture::new();
    fixture.follow(
        LogId::default(),
        &[(Kind::NOOP, &FormatChange::to(newest_format(0)).encode())],
        1,
    );
    fixture.persisted();
    let (origins, mut running) = ask_many(&mut fixture);
    let other = LogDigest { through: Index(1), value: 7, responses: 0, time: 0 };
    fixture.step(vec![call(move |replica, now| replica.receive_digest(now, Term(2), other))]);
    for origin in &origins {
        assert_eq!(fixture.rejection(*origin).reason, Reason::Diverged { at: Index(1) });
    }
    finish(&mut fixture, running.remove(0));
    assert_eq!(fixture.answer(origins[0]), None);
}
