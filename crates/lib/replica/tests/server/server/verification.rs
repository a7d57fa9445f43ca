//! Tests the comparison of state hashes between members, and the resync of a member.

use std::io::{self, Read};
use std::sync::Arc;

use raftwright_core::{LogId, Membership, NodeId, RequestId};
use raftwright_log::{
    DataDir, LockHolder, MemberIdentity, NewIdentity, NodeState, RealDisk, inspect,
};
use raftwright_protocol::format::newest_format;
use raftwright_protocol::verification::Verdict::{
    self, Agrees, Differs, HashMismatch, NoAnswer, NotCompared,
};
use raftwright_protocol::verification::{StateHash, Verification};
use raftwright_protocol::{
    Answer, Consistency, Index, MemberChange, MemberName, NodeStatus, Reason, Request, fill,
};
use raftwright_replica::replica::{Limits, Machine, Origin};
use raftwright_replica::server::LOCAL;
use raftwright_replica::storage::recovery::apply_whole_log;
use raftwright_replica::{Codec, Entry, Hosted, Raw, Snapshot, StateMachine, StateView};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;

use super::identity;
use super::net::{Net, T, settings};

const ADDRESSES: [&str; 5] = [":1", ":2", ":3", ":4", ":5"];

/// A state machine that holds one number. To simulate corruption, the tests give some members a
/// different initial number.
struct Number(u64);

impl StateMachine for Number {
    const NAME: &str = "echo";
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

struct Cluster {
    net: Net,
    states: Vec<StateView<Number>>,
    directories: Vec<TempDir>,
    numbers: Vec<u64>,
    limits: Limits,
}

impl Cluster {
    /// Starts one member for each initial number. The first member becomes the leader.
    fn start(numbers: &[u64], verify_interval: Option<u64>) -> Self {
        let mut cluster = Self {
            net: Net::default(),
            states: numbers.iter().map(|_| Hosted::new(|| Number(0)).view()).collect(),
            directories: numbers
                .iter()
                .map(|_| tempfile::tempdir().expect("a directory"))
                .collect(),
            numbers: numbers.to_vec(),
            limits: Limits { verify_interval, ..Limits::default() },
        };
        (1..=numbers.len()).for_each(|id| cluster.restart(id));
        cluster.net.run(5 * T);
        let answer = cluster.ask(":1", Request::Transfer { to: Some(":1".into()) });
        assert!(matches!(answer, Answer::Transferred { .. }), "{answer:?}");
        cluster
    }

    /// Starts the member with the given ID. If it is running, kills it first.
    fn restart(&mut self, id: usize) {
        let (list, address) = (&ADDRESSES[..self.numbers.len()], ADDRESSES[id - 1]);
        self.net.kill(address);
        let (incarnation, number) = (id as u128, self.numbers[id - 1]);
        let me = MemberIdentity {
            incarnation,
            id: NodeId(id as u64),
            address: address.into(),
            ..identity(list)
        };
        let (dir, machine) =
            (open(&self.directories[id - 1], me), Hosted::new(move || Number(number)));
        self.states[id - 1] = machine.view();
        self.net.start_from(dir, settings(address, list), (Box::new(machine), self.limits.clone()));
    }

    /// Sends a request to a server, and runs the cluster until five election timeouts after the
    /// response.
    fn ask(&mut self, address: &str, request: Request) -> Answer {
        let origin = Origin { connection: LOCAL, request: 1, ..Origin::default() };
        let server = self.net.servers.get_mut(address).expect("a server");
        server.handle_request(origin, request);
        for _ in 0..20 {
            self.net.run(T);
            if let Some(answer) = self.net.answers.pop() {
                self.net.run(5 * T);
                return answer;
            }
        }
        panic!("no answer");
    }

    fn verify(&mut self, address: &str) -> Vec<Verdict> {
        match self.ask(address, Request::Verify) {
            Answer::Verified(result) => result.members.iter().map(|it| it.verdict).collect(),
            other => panic!("{other:?}"),
        }
    }

    fn resync(&mut self, at: &str, member: &str) -> Answer {
        self.ask(at, Request::Resync { member: member.into() })
    }

    fn status(&self, address: &str) -> NodeStatus {
        self.net.servers[address].member().expect("a member").replica().status()
    }

    /// Returns two values for each member: whether it knows of a state hash mismatch, and the
    /// number that its application reads, or `None` if reads are blocked.
    fn seen(&self) -> Vec<(bool, Option<u64>)> {
        let seen = |(address, state): (&str, &StateView<Number>)| {
            let (status, number) = (self.status(address), state.try_read(|it, _| it.0).ok());
            assert_eq!(status.diverged_at.is_some(), number.is_none(), "{address}");
            (status.state_differs_at.is_some(), number)
        };
        ADDRESSES.into_iter().zip(&self.states).map(seen).collect()
    }
}

pub(super) fn open(directory: &TempDir, me: MemberIdentity) -> DataDir {
    // Many tests at once need more than the 256 descriptors that macOS allows by default.
    let limit = getrlimit(Resource::Nofile);
    let current = limit.current.max(Some(limit.maximum.unwrap_or(u64::MAX).min(10_240)));
    setrlimit(Resource::Nofile, Rlimit { current, ..limit }).expect("a limit that is allowed");
    let disk = Arc::new(RealDisk::open(directory.path()).expect("a disk"));
    let holder = LockHolder { pid: 1, address: me.address.clone() };
    let new = NewIdentity { incarnation: me.incarnation, private_key: None, state_machine: None };
    let mut dir = DataDir::open_with(disk, holder, new).expect("a data directory");
    if matches!(dir.identity(), NodeState::New { .. }) {
        dir.set_identity(NodeState::Member(me)).expect("a member");
    }
    dir
}

fn reason(answer: Answer) -> Reason {
    match answer {
        Answer::Rejected(rejection) => rejection.reason,
        other => panic!("{other:?}"),
    }
}

const WELL: (bool, Option<u64>) = (false, Some(7));
const STOPPED: (bool, Option<u64>) = (true, None);

#[test]
fn equal_states_agree_and_are_not_resynced() {
    let mut cluster = Cluster::start(&[7, 7, 7], None);
    assert_eq!(cluster.verify(":2"), [Agrees; 3]);
    for member in [":1", ":3"] {
        let rejected = reason(cluster.resync(":2", member));
        assert!(rejected.to_string().contains("has not stopped"), "{rejected}");
    }
    assert!(matches!(reason(cluster.resync(":2", ":9")), Reason::NotMember { .. }));
    assert_eq!(cluster.seen(), [WELL; 3]);
    assert_eq!(Cluster::start(&[7], None).verify(":1"), [Agrees]);
}

#[test]
fn a_follower_with_a_hash_mismatch_stops_until_it_is_resynced() {
    let mut cluster = Cluster::start(&[7, 7, 8], None);
    assert_eq!(cluster.verify(":3"), [Agrees, Agrees, HashMismatch]);
    assert_eq!(cluster.seen(), [WELL, WELL, STOPPED]);
    assert!(matches!(reason(cluster.ask(":3", Request::Members)), Reason::Diverged { .. }));
    assert_eq!(cluster.verify(":1"), [Agrees, Agrees, NoAnswer]);
    let term = cluster.status(":1").term;

    assert!(matches!(cluster.resync(":2", ":3"), Answer::Resynced { .. }));
    assert_eq!(cluster.seen(), [WELL; 3]);
    assert_eq!(cluster.verify(":3"), [Agrees; 3]);
    assert_eq!(cluster.status(":3").term, term, "it has disturbed nobody");
}

#[test]
fn a_leader_with_a_hash_mismatch_stops_and_the_next_one_resyncs_it() {
    let mut cluster = Cluster::start(&[8, 7, 7], None);
    assert_eq!(cluster.verify(":2"), [HashMismatch, Agrees, Agrees]);
    assert_eq!(cluster.seen(), [STOPPED, WELL, WELL]);
    assert_eq!(cluster.net.leader(":1"), None);
    assert!(cluster.net.leader(":2").is_some_and(|leader| leader != NodeId(1)));

    assert!(matches!(cluster.resync(":2", ":1"), Answer::Resynced { .. }));
    assert_eq!(cluster.seen(), [WELL; 3]);
    assert_eq!(cluster.verify(":1"), [Agrees; 3]);
}

#[test]
fn a_member_with_a_hash_mismatch_neither_serves_nor_votes_after_a_restart() {
    let mut cluster = Cluster::start(&[7, 7, 8], None);
    assert_eq!(cluster.verify(":1"), [Agrees, Agrees, HashMismatch]);
    cluster.net.kill(":1");
    cluster.restart(3);
    assert_eq!(cluster.states[2].try_read(|it, _| it.0).ok(), None);
    let read = Request::Read { query: "?".into(), consistency: Consistency::Local, wait: None };
    assert!(matches!(reason(cluster.ask(":3", read)), Reason::Diverged { .. }));
    assert_eq!(cluster.status(":2").term, cluster.status(":3").term);
    assert_eq!(cluster.net.leader(":2"), None);

    cluster.restart(1);
    cluster.net.run(10 * T);
    assert_eq!(cluster.seen(), [WELL, WELL, STOPPED]);
    assert!(matches!(cluster.resync(":2", ":3"), Answer::Resynced { .. }));
    cluster.restart(3);
    assert_eq!(cluster.seen(), [WELL; 3]);
    cluster.net.run(10 * T);
    assert_eq!(cluster.verify(":3"), [Agrees; 3]);
}

#[test]
fn a_member_with_a_hash_mismatch_can_be_removed_although_it_applies_nothing() {
    let mut cluster = Cluster::start(&[7, 7, 8], None);
    assert_eq!(cluster.verify(":1"), [Agrees, Agrees, HashMismatch]);
    cluster.restart(3);
    let status = cluster.status(":3");
    assert!(status.applied_index < status.commit_index, "{status:?}");
    let change = MemberChange::Remove(MemberName::Id(NodeId(3)));
    let answer = cluster.ask(":1", Request::Change { request: RequestId(1), change });
    assert!(matches!(answer, Answer::Changed(_)), "{answer:?}");
    cluster.net.run(20 * T);
    assert_eq!(cluster.net.removed.first().map(String::as_str), Some(":3"));
}

#[test]
fn a_recovery_warns_of_a_state_with_a_hash_mismatch() {
    let mut cluster = Cluster::start(&[7, 7, 8], None);
    assert_eq!(cluster.verify(":1"), [Agrees, Agrees, HashMismatch]);
    let warns = |address: &str| {
        let (log, dir) = &cluster.net.logs[address];
        let inspection = inspect(dir.disk(), &mut |_| {}).expect("a log");
        let machine = Box::new(Hosted::new(|| Number(0)));
        let machine = Machine::new(machine, Index(0), Membership::default());
        let (_, notices) = apply_whole_log(&inspection, &log.snapshots, machine).expect("a state");
        notices.iter().any(|notice| notice.to_string().contains("member's state may be wrong"))
    };
    assert_eq!([":1", ":2", ":3"].map(warns), [false, false, true]);
}

#[test]
fn without_a_majority_hash_members_only_raise_an_alarm() {
    for numbers in [&[7, 8][..], &[7, 8, 9], &[7, 7, 8, 8]] {
        let mut cluster = Cluster::start(numbers, None);
        assert_eq!(cluster.verify(":1"), vec![Differs; numbers.len()]);
        let alarms: Vec<_> = numbers.iter().map(|number| (true, Some(*number))).collect();
        assert_eq!(cluster.seen(), alarms);
    }
}

#[test]
fn a_choice_also_overrules_a_member_that_is_down_and_survives_changes_of_members() {
    let mut cluster = Cluster::start(&[7, 8, 9, 6], None);
    assert_eq!(cluster.verify(":1"), [Differs; 4]);
    assert!(reason(cluster.resync(":1", ":2")).to_string().contains("--from"));
    cluster.net.kill(":4");
    let answer = cluster.ask(":1", Request::ChooseState { member: ":1".into() });
    assert!(matches!(&answer, Answer::Verified(it) if it.chosen == Some(NodeId(1))), "{answer:?}");
    let change = MemberChange::Demote(MemberName::Id(NodeId(4)));
    let answer = cluster.ask(":1", Request::Change { request: RequestId(1), change });
    assert!(matches!(answer, Answer::Changed(_)), "{answer:?}");

    cluster.restart(4);
    cluster.net.run(30 * T);
    assert_eq!(cluster.seen(), [WELL; 4]);
    let saved = |dir: &TempDir| {
        let mut files = std::fs::read_dir(dir.path()).expect("a directory").flatten();
        files.any(|it| it.file_name().to_string_lossy().starts_with("differing-"))
    };
    assert_eq!(Vec::from_iter(cluster.directories.iter().map(saved)), [false, true, true, true]);
}

#[test]
fn unresponsive_members_are_reported_and_do_not_count_toward_a_majority() {
    let mut cluster = Cluster::start(&[7, 7, 8, 7, 7], None);
    cluster.net.kill(":4");
    // Make the snapshot thread of member 5 hang.
    let worker = cluster.net.workers.remove(":5").expect("a worker");
    assert_eq!(cluster.verify(":1"), [Differs, Differs, Differs, NoAnswer, NoAnswer]);

    // Once member 5 answers again, the leader finds the majority by itself, and ends the alarm.
    cluster.net.workers.insert(":5".into(), worker);
    for job in std::mem::take(&mut cluster.net.jobs) {
        cluster.net.run_snapshot_job(":5", job);
    }
    cluster.net.run(100 * T);
    assert!(cluster.status(":3").diverged_at.is_some());
    assert_eq!(cluster.status(":1").state_differs_at, None);
}

#[test]
fn the_leader_verifies_state_hashes_periodically() {
    let mut cluster = Cluster::start(&[7, 8, 7], Some(30 * T));
    assert_eq!(cluster.seen(), [WELL, (false, Some(8)), WELL]);
    cluster.net.run(30 * T);
    assert_eq!(cluster.seen(), [WELL, STOPPED, WELL]);
}

#[test]
fn a_single_member_does_not_verify_periodically() {
    let mut cluster = Cluster::start(&[7], Some(30 * T));
    let before = cluster.status(":1").last_log_id;
    cluster.net.run(90 * T);
    assert_eq!(cluster.status(":1").last_log_id, before);
}

#[test]
fn the_alarm_of_the_last_member_ends_after_the_other_one_is_removed() {
    let mut cluster = Cluster::start(&[7, 8], Some(30 * T));
    assert_eq!(cluster.verify(":1"), [Differs; 2]);
    let change = MemberChange::Remove(MemberName::Id(NodeId(2)));
    let answer = cluster.ask(":1", Request::Change { request: RequestId(1), change });
    assert!(matches!(answer, Answer::Changed(_)), "{answer:?}");
    cluster.net.run(30 * T);
    assert_eq!(cluster.status(":1").state_differs_at, None);
}

fn three_voters() -> Membership {
    let member = |id| {
        (NodeId(id), raftwright_core::Member { address: String::new(), incarnation: id.into() })
    };
    let members = (1..=3).map(member).collect();
    Membership { members, voters: (1..=3).map(NodeId).collect(), ..Membership::default() }
}

#[test]
fn a_copy_is_no_vote_and_a_choice_cannot_overrule_a_majority() {
    // An upper-case letter is a copy, and a dash is a member that does not answer.
    let compare = |states: &str, choice: Option<u64>| {
        let answer = |(id, state): (u64, char)| {
            let (hash, is_copy) = (state.to_lowercase().to_string(), state.is_uppercase());
            (
                NodeId(id),
                String::new(),
                if state == '-' {
                    Err("down".into())
                } else {
                    Ok(fill!(StateHash { hash, is_copy }))
                },
            )
        };
        let answers: Vec<_> = (1..).zip(states.chars()).map(answer).collect();
        let result = Verification::of(Index(1), &answers, &three_voters(), choice.map(NodeId));
        (Vec::from_iter(result.members.iter().map(|it| it.verdict)), result.is_inconclusive)
    };
    assert_eq!(compare("aAb", None), (vec![Differs; 3], true));
    assert_eq!(compare("aAa", None), (vec![Agrees; 3], false));
    assert_eq!(compare("aAA", None), (vec![Agrees; 3], false));
    assert!(compare("aA-", None).1, "the silent member may know better");
    assert_eq!(compare("aAb", Some(3)), (vec![HashMismatch, HashMismatch, Agrees], false));
    assert_eq!(compare("aab", Some(3)), (vec![Agrees, Agrees, HashMismatch], false));
}

#[test]
fn only_equal_versions_are_compared_and_learners_do_not_count_toward_a_majority() {
    // Each member has a command version and a state hash. The first three members are the voters.
    let verdicts = |members: &[(u32, &str)]| {
        let answer = |(id, (version, hash)): (u64, &(u32, &str))| {
            let program = version.to_string();
            (NodeId(id), String::new(), Ok(fill!(StateHash { program, hash: (*hash).into() })))
        };
        let answers: Vec<_> = (1..).zip(members).map(answer).collect();
        let result = Verification::of(Index(1), &answers, &three_voters(), None);
        result.members.iter().map(|member| member.verdict).collect::<Vec<_>>()
    };
    assert_eq!(verdicts(&[(0, "a"), (0, "a"), (1, "b")]), [Agrees, Agrees, NotCompared]);
    assert_eq!(verdicts(&[(0, "a"), (0, "b"), (1, "a")]), [Differs, Differs, NotCompared]);
    assert_eq!(verdicts(&[(0, "a"), (0, "a"), (1, "b"), (1, "b")]), [Agrees; 4]);
    let with_learners = [(0, "a"), (0, "a"), (0, "b"), (0, "b"), (0, "b")];
    assert_eq!(
        verdicts(&with_learners),
        [Agrees, Agrees, HashMismatch, HashMismatch, HashMismatch]
    );
}

#[test]
fn the_hash_of_a_restored_state_does_not_depend_on_the_binary_version() {
    let hash = |number, version| {
        let machine = Box::new(Hosted::new(move || Number(number)));
        let machine = Machine::new(machine, Index(0), Membership::default())
            .with_newest_format(newest_format(version));
        let frozen = machine.freeze_for_new_cluster(
            LogId::new(1, 1),
            Membership::default(),
            Default::default(),
        );
        frozen.and_then(|frozen| frozen.hash()).expect("a hash")
    };
    assert_eq!(hash(7, 0), hash(7, 1));
    assert_ne!(hash(7, 0), hash(8, 0));
}
