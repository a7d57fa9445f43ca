//! Tests of a replica with little disk space: refused writes, refused entries, and a transfer of
//! leadership.

use raftwright_core::{Index, LogId};
use raftwright_log::{Kind, encoded_len};
use raftwright_protocol::{Answer, Reason, Refusal, Request};
use raftwright_server::replica::Limits;

use super::bench::{Bench, N1, N2, N3, space, write};

#[test]
fn a_leader_accepts_only_writes_that_a_quorum_can_store() {
    let mut bench = Bench::leading();
    let session = bench.session();
    bench.step(vec![space(10)]);
    let origin = bench.ask(write(session, 1, b"a"));
    assert_eq!(bench.refusal(origin), Refusal::not_applied(Reason::DiskFull));
    bench.step(vec![space(u64::MAX)]);
    bench.peers_have(10, 10);
    let origin = bench.ask(write(session, 2, b"a"));
    assert_eq!(bench.refusal(origin), Refusal::not_applied(Reason::DiskFull));
}

#[test]
fn a_full_leader_transfers_leadership_to_the_voter_with_the_most_space() {
    let (little, enough) = (10, 1 << 30);
    for (own, n2, n3, to) in [
        (little, enough, enough + 1, Some(N3)),
        (little, enough, enough, Some(N2)),
        // The new leader could not commit entries either.
        (little, little, enough, None),
        (enough, little, little, None),
    ] {
        let mut bench = Bench::leading();
        let session = bench.session();
        bench.peers_have(n2, n3);
        bench.step(vec![space(own)]);
        assert_eq!(bench.replica.raft().handing_over(), None, "there is no write yet");
        let origin = bench.ask(write(session, 1, b"a"));
        let reason = to.map_or(Reason::DiskFull, |target| Reason::HandingOver {
            to: bench.replica.address_of(target).unwrap().to_owned(),
        });
        assert_eq!(bench.refusal(origin), Refusal::not_applied(reason));
        assert_eq!(bench.replica.raft().handing_over(), to, "{own}, {n2}, {n3}");
    }
}

#[test]
fn a_follower_reserves_space_for_votes() {
    let mut bench = Bench::new();
    bench.follow(LogId::default(), &[(Kind::NOOP, b"")], 0);
    let payload = vec![0; 20_000];
    let size = encoded_len(payload.len()) as u64;
    let votes = 64 * 1024;
    let last = |bench: &Bench| bench.replica.raft().last_log_id().index;
    // The first entry, which is not written yet, also needs space.
    bench.step(vec![space(size + votes)]);
    bench.follow(LogId::new(1, 2), &[(Kind::NOOP, &payload)], 0);
    assert_eq!(last(&bench), Index(1));
    bench.persisted();
    bench.follow(LogId::new(1, 2), &[(Kind::NOOP, &payload)], 0);
    assert_eq!(last(&bench), Index(2));
    // A message without entries is still accepted.
    bench.persisted();
    bench.step(vec![space(0)]);
    bench.follow(LogId::new(2, 2), &[], 2);
    assert_eq!(bench.replica.raft().commit_index(), Index(2));
}

#[test]
fn accepted_writes_reserve_their_space() {
    let mut bench = Bench::leading();
    let session = bench.session();
    let free_log_bytes = Limits::default().reserved_log_bytes + Limits::default().entry_room_min;
    bench.step(vec![space(free_log_bytes)]);
    let (one, first) = bench.asked(write(session, 1, b"a"));
    let (two, second) = bench.asked(write(session, 2, b"a"));
    bench.step(vec![one, two]);
    assert_eq!(bench.answer(first), None);
    assert_eq!(bench.refusal(second), Refusal::not_applied(Reason::DiskFull));
}

#[test]
fn the_reserve_is_only_for_ending_sessions() {
    let mut bench = Bench::leading();
    let session = bench.session();
    let reserve = Limits::default().reserved_log_bytes;
    bench.step(vec![space(reserve)]);
    bench.peers_have(reserve, reserve);
    let begin = bench.ask(Request::Register { one_shot: true });
    assert_eq!(bench.refusal(begin), Refusal::not_applied(Reason::DiskFull));
    let end = bench.ask(Request::EndSession { session });
    bench.persisted();
    bench.matched(N2, 3);
    assert_eq!(bench.answer(end), Some(Answer::SessionEnded));
}

#[test]
fn the_leader_names_the_full_disks_exactly_while_it_refuses_writes() {
    // This has room for a small entry and the reserve, but not for every renewal.
    let (little, enough) = (Limits::default().reserved_log_bytes + 1000, 1 << 30);
    for (own, n2, n3, full) in [
        (enough, enough, little, vec![]),
        (little, enough, enough, vec![]),
        (little, little, enough, vec![N1, N2]),
        (enough, little, little, vec![N2, N3]),
    ] {
        let mut bench = Bench::leading();
        let session = bench.session();
        bench.peers_have(n2, n3);
        bench.step(vec![space(own)]);
        let origin = bench.ask(Request::Members);
        let Some(Answer::Members(view)) = bench.answer(origin) else { panic!("no members") };
        assert_eq!(view.out_of_space, full);
        let origin = bench.ask(write(session, 1, b"a"));
        let is_refused =
            bench.answer(origin) == Some(Refusal::not_applied(Reason::DiskFull).into());
        assert_eq!(is_refused, !full.is_empty());
    }
}
