//! Tests disaster recovery, in which a new cluster starts from the log of a surviving member of the
//! old cluster.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{HardState, Index, LogId, NodeId, Term};
use raftwright_log::{
    DataDir, Disk, InitialMember, Kind, LockHolder, MemberIdentity, NodeState, Options, RealDisk,
    Write, decode_entries, encode_entry, inspect,
};
use raftwright_protocol::Answer;
use raftwright_replica::replica::{Bump, Machine, initial_membership, recovered};
use raftwright_replica::server::bootstrap::cluster_id;
use raftwright_replica::storage::database::load_state;
use raftwright_replica::storage::recovery::{
    FirstState, InitialMembers, Origin, apply_whole_log, create_member_directory,
};
use raftwright_replica::{Codec, Hosted, Output, Raw};

use crate::Counter;

const ORIGIN: Origin = Origin {
    cluster: 99,
    at: LogId { term: Term(3), index: Index(6) },
    mark: 7,
    bump: Bump::exactly(1000),
};

fn machine(me: &MemberIdentity) -> Machine {
    Machine::new(Box::new(Hosted::new(Counter::default)), Index(u64::MAX), initial_membership(me))
}

fn disk(path: &Path) -> Arc<dyn Disk> {
    Arc::new(RealDisk::open(path).expect("a disk"))
}

fn holder() -> LockHolder {
    LockHolder { pid: 1, address: ":1".into() }
}

fn entry(index: u64, term: u64, kind: Kind, payload: &[u8]) -> Bytes {
    encode_entry(Index(index), Term(term), kind, &[payload])
}

/// Encodes an entry in which session 1 adds `number` to the counter.
fn add(index: u64, term: u64, sequence: u64, number: u64) -> Bytes {
    let header: Vec<u8> =
        [1, sequence, 1, 0, 0].iter().flat_map(|n: &u64| n.to_le_bytes()).collect();
    entry(index, term, Kind::COMMAND, &[&header[..], &Raw::encode(&number).unwrap()].concat())
}

fn write(entries: Vec<Bytes>, first: u64) -> Write {
    let count = entries.len() as u64;
    Write { first: Index(first), entries, count, ..Write::default() }
}

/// Creates the data directory of one of three initial members. Its log contains a session that
/// added 5 and 2, a truncated command that added 100, and a vote.
fn survivor(path: &Path, more: Vec<Bytes>) -> DataDir {
    let mut dir = DataDir::open(disk(path), holder()).expect("a directory");
    let incarnation = dir.identity().incarnation();
    let initial_member = |place: u128| InitialMember {
        address: format!(":{place}"),
        incarnation: if place == 1 { incarnation } else { place },
    };
    let initial_members: Vec<InitialMember> = (1..=3).map(initial_member).collect();
    let me = MemberIdentity {
        incarnation,
        cluster: 99,
        id: NodeId(1),
        address: ":1".into(),
        initial_members,
        lineage: Default::default(),
    };
    dir.set_identity(NodeState::Member(me)).expect("a member");
    let mut log = dir.open_log(Options::default()).expect("a log");
    let register = entry(1, 1, Kind::SESSION, &[0]);
    let early = vec![register, add(2, 1, 1, 5), add(3, 1, 2, 100)];
    log.writer.write(&[write(early, 1)]).expect("written");
    let late = vec![entry(3, 3, Kind::NOOP, b""), add(4, 3, 2, 2)];
    let vote = HardState { term: Term(4), voted_for: Some(NodeId(2)) };
    let cut = Write {
        truncate_from: Some(Index(3)),
        hard_state: Some(vote),
        commit_hint: Index(2),
        ..write([late, more].concat(), 3)
    };
    log.writer.write(&[cut]).expect("written");
    dir
}

fn alone() -> InitialMembers {
    InitialMembers::of(":1", &[":1".into()], "word", &ORIGIN).expect("the address is in the list")
}

#[test]
fn a_new_cluster_starts_with_all_entries_of_the_old_log() {
    let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let dir = survivor(old.path(), Vec::new());
    let NodeState::Member(me) = dir.identity().clone() else { panic!("a member") };
    let inspection = inspect(dir.disk(), &mut |_| {}).expect("a log");
    assert_eq!(inspection.log.commit_hint, Index(2), "the last entries may be uncommitted");
    let (survived, _) =
        apply_whole_log(&inspection, &dir.snapshots().unwrap(), machine(&me)).expect("applied");
    assert_eq!((survived.applied(), survived.query(b"")), (Index(4), Raw::encode(&7_u64).unwrap()));
    let last = inspection.last();
    create_member_directory(
        disk(new.path()),
        holder(),
        &alone(),
        &survived,
        last,
        Term(4),
        FirstState::Snapshot,
    )
    .expect("begun");

    // Open the directory as a server does at startup.
    let mut dir = DataDir::open(disk(new.path()), holder()).expect("a directory");
    let NodeState::Member(me) = dir.identity().clone() else { panic!("a member") };
    assert_eq!(me, *alone().me());
    let mut log = dir.open_log(Options::default()).expect("a log");
    let mut machine = machine(&me);
    let notices = load_state(&mut log, &mut machine).expect("a snapshot");
    assert!(notices.is_empty(), "{notices:?}");
    assert_eq!((machine.applied(), machine.query(b"")), (Index(4), Raw::encode(&7_u64).unwrap()));
    let start = recovered(&me, &log.recovered, machine.restored_snapshot()).expect("a start");
    assert_eq!((start.last_index, start.log_start), (Index(4), LogId::new(4, 3)));
    assert_eq!(start.hard_state, HardState { term: Term(4), voted_for: None });
    let [(at, membership)] = &start.memberships[..] else { panic!("{:?}", start.memberships) };
    assert_eq!((*at, &**membership), (Index(0), &initial_membership(&me)));
    assert_eq!(membership.voters.len(), 1);

    // The session has survived, so a retried request gets the original response.
    let again = decode_entries(&add(5, 5, 1, 5)).expect("an entry");
    let answer = machine.apply_entry(&again[0], &mut Output::default()).expect("taken");
    let Some(Answer::Written { at, response }) = answer else { panic!("{answer:?}") };
    assert_eq!((at, response), (LogId::new(2, 1), Raw::encode(&5_u64).unwrap()));
    assert_eq!(machine.query(b""), Raw::encode(&7_u64).unwrap());
}

/// Even if the old vote or the old entries have a term near the maximum, the new cluster must have
/// enough terms left.
#[test]
fn a_new_cluster_begins_in_a_low_term() {
    let last = (1 << 62) - 1;
    for (entry, vote, begins) in [(last - 1, last, 1), (3, last, 3), (3, 4, 4)] {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let more = if entry == 3 { vec![add(5, 3, 3, 1)] } else { vec![add(5, entry, 3, 1)] };
        let dir = survivor(old.path(), more);
        let NodeState::Member(me) = dir.identity().clone() else { panic!("a member") };
        let inspection = inspect(dir.disk(), &mut |_| {}).expect("a log");
        let snapshots = dir.snapshots().unwrap();
        let (survived, _) =
            apply_whole_log(&inspection, &snapshots, machine(&me)).expect("applied");
        let ends = (inspection.last(), Term(vote));
        assert_eq!(ends.0, LogId::new(5, entry));
        create_member_directory(
            disk(new.path()),
            holder(),
            &alone(),
            &survived,
            ends.0,
            ends.1,
            FirstState::Snapshot,
        )
        .expect("begun");

        let mut dir = DataDir::open(disk(new.path()), holder()).expect("a directory");
        let mut log = dir.open_log(Options::default()).expect("a log");
        let mut machine = machine(alone().me());
        let notices = load_state(&mut log, &mut machine).expect("a snapshot");
        assert!(
            notices.is_empty() && machine.query(b"") == Raw::encode(&8_u64).unwrap(),
            "{notices:?}"
        );
        assert_eq!(log.recovered.hard_state.term, Term(begins));
        assert_eq!(log.recovered.start, LogId::new(5, begins.min(3)));
    }
}

#[test]
fn recovery_rejects_an_unknown_entry() {
    let old = tempfile::tempdir().unwrap();
    let dir = survivor(old.path(), vec![entry(5, 3, Kind(9), b"?"), add(6, 3, 3, 1)]);
    let NodeState::Member(me) = dir.identity().clone() else { panic!("a member") };
    let inspection = inspect(dir.disk(), &mut |_| {}).expect("a log");
    let applied = apply_whole_log(&inspection, &dir.snapshots().unwrap(), machine(&me));
    let error = applied.expect_err("refused");
    let expected = "entry 5 of the log is an entry of kind 9, which this version does not know";
    assert_eq!(error.to_string(), expected);
}

#[test]
fn recovered_members_form_one_cluster_only_with_the_same_origin_list_and_token() {
    let list: Vec<String> = [":3", ":1", ":2"].map(str::to_owned).to_vec();
    let of = |own: &str, word: &str, origin: &Origin| InitialMembers::of(own, &list, word, origin);
    let one = of(":1", "word", &ORIGIN).unwrap();
    let (me, initial_members) = (one.me(), &one.me().initial_members);
    let addresses: Vec<&str> =
        initial_members.iter().map(|initial_member| &*initial_member.address).collect();
    assert_eq!((me.id, addresses), (NodeId(1), vec![":1", ":2", ":3"]));
    assert_eq!(
        me.cluster,
        cluster_id(initial_members),
        "the servers can see that they belong to the same recovery"
    );

    let two = of(":2", "word", &ORIGIN).unwrap();
    assert_eq!((two.me().id, &two.me().initial_members), (NodeId(2), initial_members));
    assert_eq!(two.me().cluster, me.cluster);
    assert_eq!(two.me().incarnation, initial_members[1].incarnation);
    let others = [
        Origin { cluster: 98, ..ORIGIN },
        Origin { at: LogId::new(7, 3), ..ORIGIN },
        Origin { at: LogId::new(6, 4), ..ORIGIN },
        Origin { mark: 8, ..ORIGIN },
        Origin { bump: Bump::exactly(0), ..ORIGIN },
        Origin { bump: Bump::exactly(1256), ..ORIGIN },
    ];
    let others = others.iter().map(|origin| of(":1", "word", origin));
    for other in others.chain([of(":1", "another", &ORIGIN), Some(alone())]).map(Option::unwrap) {
        assert_ne!(other.me().cluster, me.cluster, "{other:?}");
        assert_ne!(other.me().incarnation, me.incarnation);
    }
    assert_eq!(of(":4", "word", &ORIGIN), None);
}
