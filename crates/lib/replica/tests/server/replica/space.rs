//! Tests a replica that is low on disk space: it rejects writes and entries, and transfers its
//! leadership.

use raftwright_core::{Index, LogId};
use raftwright_log::{Kind, encoded_len};
use raftwright_protocol::{Answer, Reason, Rejection, Request};
use raftwright_replica::replica::Limits;

use super::fixture::{Fixture, N1, N2, N3, link, space, write};

#[test]
fn a_leader_accepts_only_writes_that_a_quorum_can_store() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    fixture.step(vec![space(10)]);
    let origin = fixture.ask(write(session, 1, b"a"));
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::DiskFull));
    fixture.step(vec![space(u64::MAX)]);
    fixture.peers_have(10, 10);
    let origin = fixture.ask(write(session, 2, b"a"));
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::DiskFull));
}

#[test]
fn a_full_leader_transfers_leadership_to_the_voter_with_the_most_space() {
    let (little, enough) = (10, 1 << 30);
    for (own, n2, n3, to) in [
        (little, enough, enough + 1, Some(N3)),
        (little, enough, enough, Some(N2)),
        // A transfer would not help, because the new leader could not commit entries either.
        (little, little, enough, None),
        (enough, little, little, None),
    ] {
        let mut fixture = Fixture::leading();
        let session = fixture.session();
        fixture.peers_have(n2, n3);
        fixture.step(vec![space(own)]);
        assert_eq!(fixture.replica.raft().handing_over(), None, "there is no write yet");
        let origin = fixture.ask(write(session, 1, b"a"));
        let reason = to.map_or(Reason::DiskFull, |target| Reason::HandingOver {
            to: fixture.replica.address_of(target).unwrap().to_owned(),
        });
        assert_eq!(fixture.rejection(origin), Rejection::not_applied(reason));
        assert_eq!(fixture.replica.raft().handing_over(), to, "{own}, {n2}, {n3}");
    }
}

#[test]
fn a_follower_reserves_space_for_votes() {
    let mut fixture = Fixture::new();
    fixture.follow(LogId::default(), &[(Kind::NOOP, b"")], 0);
    let payload = vec![0; 20_000];
    let size = encoded_len(payload.len()) as u64;
    let votes = 64 * 1024;
    let last = |fixture: &Fixture| fixture.replica.raft().last_log_id().index;
    // The first entry has not been written yet, so it also counts against the free space.
    fixture.step(vec![space(size + votes)]);
    fixture.follow(LogId::new(1, 2), &[(Kind::NOOP, &payload)], 0);
    assert_eq!(last(&fixture), Index(1));
    fixture.persisted();
    fixture.follow(LogId::new(1, 2), &[(Kind::NOOP, &payload)], 0);
    assert_eq!(last(&fixture), Index(2));
    // A message without entries is still accepted.
    fixture.persisted();
    fixture.step(vec![space(0)]);
    fixture.follow(LogId::new(2, 2), &[], 2);
    assert_eq!(fixture.replica.raft().commit_index(), Index(2));
}

#[test]
fn accepted_writes_reserve_their_space() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let free_log_bytes = Limits::default().reserved_log_bytes + Limits::default().entry_room_min;
    fixture.step(vec![space(free_log_bytes)]);
    let (one, first) = fixture.asked(write(session, 1, b"a"));
    let (two, second) = fixture.asked(write(session, 2, b"a"));
    fixture.step(vec![one, two]);
    assert_eq!(fixture.answer(first), None);
    assert_eq!(fixture.rejection(second), Rejection::not_applied(Reason::DiskFull));
}

#[test]
fn the_reserve_is_only_for_ending_sessions() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    let reserve = Limits::default().reserved_log_bytes;
    fixture.step(vec![space(reserve)]);
    fixture.peers_have(reserve, reserve);
    let begin = fixture.ask(Request::Register { one_shot: true });
    assert_eq!(fixture.rejection(begin), Rejection::not_applied(Reason::DiskFull));
    let end = fixture.ask(Request::EndSession { session });
    fixture.persisted();
    fixture.matched(N2, 3);
    assert_eq!(fixture.answer(end), Some(Answer::SessionEnded));
}

#[test]
fn the_leader_reports_full_disks_exactly_while_it_rejects_writes() {
    // `little` is enough for the reserve and a small entry, but not for every possible lease
    // renewal.
    let (little, enough) = (Limits::default().reserved_log_bytes + 1000, 1 << 30);
    for (own, n2, n3, full) in [
        (enough, enough, little, vec![]),
        (little, enough, enough, vec![]),
        (little, little, enough, vec![N1, N2]),
        (enough, little, little, vec![N2, N3]),
    ] {
        let mut fixture = Fixture::leading();
        let session = fixture.session();
        fixture.peers_have(n2, n3);
        fixture.step(vec![space(own)]);
        let origin = fixture.ask(Request::Members);
        let Some(Answer::Members(view)) = fixture.answer(origin) else { panic!("no members") };
        assert_eq!(view.out_of_space, full);
        let origin = fixture.ask(write(session, 1, b"a"));
        let is_rejected =
            fixture.answer(origin) == Some(Rejection::not_applied(Reason::DiskFull).into());
        assert_eq!(is_rejected, !full.is_empty());
    }
}

#[test]
fn a_disconnected_peer_stays_full_but_is_no_successor() {
    let mut fixture = Fixture::leading();
    let session = fixture.session();
    fixture.peers_have(10, 10);
    fixture.step(vec![link(N3, false)]);
    let origin = fixture.ask(write(session, 1, b"a"));
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::DiskFull));

    fixture.peers_have(1 << 30, 1 << 30);
    fixture.step(vec![link(N3, false), space(10)]);
    assert_eq!(fixture.replica.fitness_report().free_log_bytes, 10);
    let origin = fixture.ask(write(session, 2, b"a"));
    assert_eq!(fixture.rejection(origin), Rejection::not_applied(Reason::DiskFull));
}
