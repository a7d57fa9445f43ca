//! Tests that drive a single member with handwritten inputs. They cover timeouts, rejections and
//! other rules that are hard to test in a whole cluster.

mod quorum;
mod rejections;

use std::sync::Arc;

use raftwright_core::{
    AppendEntries, AppendEntriesResponse, AppendResult, Change, Config, Direction, EntryKind,
    EntryMeta, HardState, Index, Input, LogId, Member, Membership, Message, NodeId, Output, Raft,
    Recovered, Rejected, RejectedRequest, RepeatedRejection, RequestId, RequestVote, Snapshot,
    SnapshotRejected, Term, Time, VoteRejection, VoteResponse, WriteId,
};

const T: u64 = 1000;
const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

struct One {
    raft: Raft,
    now: u64,
    write_id: WriteId,
    /// `true` if every write becomes durable immediately.
    syncs: bool,
}

fn member(n: u64) -> Member {
    Member { address: format!(":{n}"), incarnation: u128::from(n) }
}

impl One {
    fn of(count: u64, recovered: Recovered) -> Self {
        let members = (1..=count).map(|n| (NodeId(n), member(n))).collect();
        let bootstrap = Arc::new(Membership::bootstrap(members));
        let memberships = vec![(Index(0), bootstrap)];
        let recovered = Recovered { memberships, ..recovered };
        let raft = Raft::restore(Config::new(N1), recovered, 7, Time(0));
        let mut one = Self { raft, now: 0, write_id: WriteId(0), syncs: true };
        for n in 2..=count {
            one.link(NodeId(n), true);
        }
        one
    }

    /// Returns a member that has restarted in term 1.
    fn seasoned(count: u64) -> Self {
        let hard_state = HardState { term: Term(1), voted_for: None };
        Self::of(count, Recovered { hard_state, ..Recovered::default() })
    }

    fn leader(count: u64) -> Self {
        let mut one = Self::seasoned(count);
        one.time_out();
        for n in 2..=count {
            one.receive(
                NodeId(n),
                Message::PreVoteResponse(VoteResponse { term: Term(2), rejection: None }),
            );
        }
        for n in 2..=count {
            let granted = VoteResponse { term: Term(2), rejection: None };
            one.receive(NodeId(n), Message::RequestVoteResponse(granted));
        }
        assert!(one.raft.is_leader());
        one
    }

    fn step(&mut self, input: Input) -> Vec<Output> {
        let mut outputs = Vec::new();
        self.raft.step(Time(self.now), input, &mut outputs);
        while let Some(write_id) = newest(&outputs).filter(|&write_id| write_id > self.write_id) {
            self.write_id = write_id;
            if self.syncs {
                self.raft.step(Time(self.now), Input::Persisted(write_id), &mut outputs);
            }
        }
        outputs
    }

    fn receive(&mut self, from: NodeId, message: Message) -> Vec<Output> {
        self.step(Input::Receive { from, message })
    }

    fn link(&mut self, peer: NodeId, up: bool) -> Vec<Output> {
        self.step(Input::Link { peer, direction: Direction::Outbound, up })
    }

    fn wait(&mut self) -> u64 {
        self.raft.next_deadline().expect("a deadline").0 - self.now
    }

    fn time_out(&mut self) -> Vec<Output> {
        self.now = self.now.max(self.raft.next_deadline().expect("a deadline").0);
        self.step(Input::Timer)
    }

    /// Advances the clock and fires the timers that become due. The peers in `answering` respond to
    /// every `AppendEntries` immediately.
    fn pass(&mut self, millis: u64, answering: &[NodeId], matched: Index) -> Vec<Output> {
        let (end, mut all) = (self.now + millis, Vec::new());
        while self.raft.next_deadline().is_some_and(|at| at.0 <= end) {
            let outputs = self.time_out();
            for &peer in answering {
                if outputs.iter().any(|o| matches!(o, Output::Send { to, .. } if *to == peer)) {
                    let matched = matched.min(self.raft.last_log_id().index);
                    all.extend(self.answer(peer, matched));
                }
            }
            all.extend(outputs);
        }
        self.now = end;
        all
    }

    fn answer(&mut self, from: NodeId, matched: Index) -> Vec<Output> {
        let response = AppendEntriesResponse {
            term: self.raft.hard_state().term,
            result: AppendResult::Match(matched),
            last_index: matched,
            commit_index: matched,
            round: 0,
        };
        self.receive(from, Message::AppendEntriesResponse(response))
    }

    fn heartbeat(&mut self, from: NodeId, term: u64) -> Vec<Output> {
        let append = AppendEntries {
            term: Term(term),
            prev_log_id: LogId::default(),
            entries: vec![],
            commit_index: Index(0),
            round: 0,
        };
        self.receive(from, Message::AppendEntries(append))
    }

    fn change(&mut self, request: u128, change: Change) -> Vec<String> {
        lines(&self.step(Input::ChangeMembership { request: RequestId(request), change }))
    }
}

fn lines(outputs: &[Output]) -> Vec<String> {
    outputs.iter().map(ToString::to_string).collect()
}

fn has(outputs: &[Output], text: &str) -> bool {
    lines(outputs).iter().any(|line| line.contains(text))
}

fn newest(outputs: &[Output]) -> Option<WriteId> {
    let pending_writes = outputs.iter().filter_map(|output| match output {
        Output::Persist(persist) => Some(persist.write_id),
        _ => None,
    });
    pending_writes.max()
}

fn request_vote(term: u64, transfer: bool) -> RequestVote {
    RequestVote { term: Term(term), last_log_id: LogId::new(9, 1), transfer }
}

#[test]
fn a_bootstrapped_cluster_campaigns_within_a_fifth_of_the_election_timeout() {
    let mut one = One::of(3, Recovered::default());
    assert!(one.wait() <= T / 5);
    assert!(has(&one.time_out(), "PreVote term=1 last=0@0"));
}

#[test]
fn a_single_voter_becomes_leader_at_once() {
    let mut one = One::of(1, Recovered::default());
    assert_eq!(one.wait(), 0);
    one.time_out();
    assert!(one.raft.is_leader());
    assert_eq!(one.raft.commit_index(), Index(1));
}

#[test]
fn a_vote_is_rejected_while_the_leader_is_alive_except_in_a_transfer() {
    let mut one = One::seasoned(3);
    one.heartbeat(N2, 1);
    one.now += T - 1;
    let rejected = one.receive(N3, Message::RequestVote(request_vote(5, false)));
    assert!(has(&rejected, "term=1 refused: leader n2 is alive"));
    assert_eq!(one.raft.hard_state().term, Term(1));
    let rejected = one.receive(N3, Message::PreVote(request_vote(5, false)));
    assert!(has(&rejected, "leader n2 is alive"));
    let granted = one.receive(N3, Message::RequestVote(request_vote(5, true)));
    assert!(has(&granted, "term=5 granted"));
    let rejected = one.receive(N2, Message::RequestVote(request_vote(5, true)));
    assert!(has(&rejected, "already voted for n3"));
}

#[test]
fn the_first_election_timeouts_after_a_lost_leader_are_short() {
    let mut one = One::seasoned(3);
    one.heartbeat(N2, 1);
    one.step(Input::ConnectionRefused { peer: N2 });
    assert!(one.wait() >= T, "the dial was refused, but no connection had broken before");
    one.link(N2, false);
    one.step(Input::ConnectionRefused { peer: N2 });
    assert_eq!(one.raft.leader(), None);
    assert!(one.wait() <= T / 5);
    assert!(has(&one.time_out(), "→ n3  PreVote"));
    for _ in 0..5 {
        let rejection = Some(VoteRejection::LeaderAlive { leader: N2 });
        let response = VoteResponse { term: Term(1), rejection };
        one.receive(N3, Message::PreVoteResponse(response));
        assert!(one.wait() <= T / 5);
        assert!(has(&one.time_out(), "→ n3  PreVote"));
    }
    assert!(one.wait() >= T);
}

#[test]
fn a_vote_waits_for_the_disk_and_is_dropped_with_its_connection() {
    let mut one = One::seasoned(3);
    one.syncs = false;
    let asked = one.receive(N3, Message::RequestVote(request_vote(2, false)));
    assert!(!has(&asked, "RequestVoteResponse") && has(&asked, "persist #1 vote=n3@2"));
    one.step(Input::Link { peer: N3, direction: Direction::Inbound, up: false });
    assert!(one.step(Input::Persisted(WriteId(1))).is_empty());
    let again = one.receive(N3, Message::RequestVote(request_vote(2, false)));
    assert!(has(&again, "term=2 granted"));
}

#[test]
fn a_candidate_asks_once_its_vote_is_durable() {
    let mut one = One::seasoned(3);
    one.syncs = false;
    one.time_out();
    let won =
        one.receive(N2, Message::PreVoteResponse(VoteResponse { term: Term(2), rejection: None }));
    assert!(has(&won, "candidate term=2") && !has(&won, "RequestVote term"));
    let synced = one.step(Input::Persisted(WriteId(1)));
    assert!(has(&synced, "→ n2  RequestVote term=2") && has(&synced, "→ n3  RequestVote term=2"));
}

#[test]
fn a_leader_without_a_quorum_steps_down() {
    let mut one = One::leader(3);
    assert!(has(&one.pass(T, &[], Index(0)), "follower term=2 leader=none"));
    let mut one = One::leader(3);
    one.pass(5 * T, &[N2], Index(9));
    assert!(one.raft.is_leader());
}

#[test]
fn a_leader_without_progress_steps_down() {
    let mut one = One::leader(3);
    one.pass(T, &[N2], Index(9));
    one.step(Input::Propose { sizes: vec![10] });
    one.pass(3 * T - 200, &[N2, N3], Index(1));
    assert!(one.raft.is_leader());
    one.step(Input::Sent { peer: N2, through: Index(1), bytes: 5 });
    one.pass(3 * T - 200, &[N2, N3], Index(1));
    assert!(one.raft.is_leader(), "a socket that accepts data counts as progress");
    one.step(Input::Sent { peer: N2, through: Index(1), bytes: 5 });
    one.pass(300, &[N2, N3], Index(1));
    assert!(!one.raft.is_leader(), "the same bytes do not count twice");
}

#[test]
fn a_leader_with_a_hanging_disk_transfers_leadership_or_steps_down() {
    let mut one = One::leader(3);
    one.answer(N2, Index(1));
    one.syncs = false;
    one.step(Input::Propose { sizes: vec![10] });
    let handed = one.pass(T, &[N2, N3], Index(9));
    assert!(has(&handed, "→ n2  TimeoutNow term=2"));
    assert!(one.raft.is_leader());
    let ended = one.pass(T, &[N2, N3], Index(9));
    assert!(has(&ended, "follower term=2"));
    let idle = one.pass(3 * T, &[], Index(0));
    assert!(!has(&idle, "PreVote"), "the member starts no election while its disk hangs");
    one.step(Input::Persisted(one.write_id));
    assert!(has(&one.pass(3 * T, &[], Index(0)), "PreVote"));
}

#[test]
fn proposals_are_rejected_during_a_transfer() {
    let mut one = One::leader(3);
    one.answer(N3, Index(1));
    let told = one.step(Input::TransferLeadership { to: None });
    assert!(has(&told, "→ n3  TimeoutNow term=2"));
    let rejected = one.step(Input::Propose { sizes: vec![1] });
    assert!(has(&rejected, "handing over to n3"));
    assert!(has(&one.pass(T, &[N2, N3], Index(1)), "transfer ended to=none"));
    assert!(has(&one.step(Input::Propose { sizes: vec![1] }), "proposed 2@2 count=1"));
    let mut alone = One::leader(1);
    assert!(has(&alone.step(Input::TransferLeadership { to: None }), "transfer ended to=none"));
}

#[test]
fn rejected_changes_have_a_reason() {
    let mut one = One::seasoned(3);
    assert_eq!(
        one.change(1, Change::Remove(N2)),
        ["change refused 00000000000000000000000000000001: not leader, leader=none"]
    );
    let mut one = One::leader(3);
    assert!(one.change(1, Change::Remove(N2))[0].contains("leader not ready"));
    one.answer(N2, Index(1));
    assert!(one.change(1, Change::Remove(NodeId(9)))[0].contains("not a member"));
    assert!(one.change(1, Change::Add(member(2)))[0].contains("already member n2"));
    let unknown_peer = Member { incarnation: 99, ..member(2) };
    assert!(one.change(1, Change::Add(unknown_peer))[0].contains("address taken by n2"));
    let young = &one.change(1, Change::Remove(N2))[0];
    assert!(young.contains("leader not ready"), "n3 may still answer: {young}");
    one.pass(T, &[N2], Index(1));
    assert!(one.change(1, Change::Remove(N2))[0].contains("no new quorum, down=[n3]"));
    assert!(one.change(1, Change::Remove(N1))[0].contains("no new quorum, down=[n3]"));
    one.answer(N3, Index(1));
    assert!(one.change(1, Change::Remove(N1)).join(";").contains("handing over to n2"));
    assert!(One::leader(1).change(1, Change::Remove(N1))[0].contains("last member"));
}

#[test]
fn a_partitioned_leader_answers_membership_changes_with_not_leader() {
    for change in [Change::Add(member(4)), Change::Remove(N1), Change::Remove(N2)] {
        let mut one = One::leader(3);
        one.pass(2 * T, &[N2, N3], Index(1));
        one.link(N2, false);
        one.link(N3, false);
        let answer = one.change(1, change).join(";");
        assert!(answer.contains("not leader, leader=none"), "{answer}");
    }
}

#[test]
fn a_removal_goes_through_a_joint_configuration_and_is_remembered() {
    let mut one = One::leader(3);
    one.answer(N2, Index(1));
    let begun = one.change(1, Change::Remove(N3)).join("\n");
    assert!(begun.contains("append 2@2 voters=[n1 n2] old=[n1 n2 n3] job=remove n3"), "{begun}");
    assert!(one.change(2, Change::Remove(N2))[0].contains("change in progress"));
    assert!(
        one.change(1, Change::Remove(N3)).is_empty(),
        "a repeated request joins the running change"
    );
    let last = one.answer(N2, Index(2));
    assert!(has(&last, "append 3@2 voters=[n1 n2]"));
    let ended = one.answer(N2, Index(3));
    assert!(has(&ended, "change ended 00000000000000000000000000000001: removed n3 :3"));
    assert!(
        one.change(1, Change::Remove(N3))[0].contains("removed n3 :3"),
        "a repeated request gets the first result"
    );
    assert!(
        has(&one.pass(T, &[N2], Index(3)), "→ n3  AppendEntries"),
        "the removed member receives entries until it knows about its removal"
    );
    one.answer(N3, Index(3));
    assert!(!has(&one.pass(T, &[N2], Index(3)), "→ n3"));
}

#[test]
fn a_learner_without_progress_is_removed() {
    let mut one = One::leader(1);
    let begun = one.change(1, Change::Add(member(9))).join("\n");
    assert!(begun.contains("append 2@2 voters=[n1] learners=[n3] job=promote n3"), "{begun}");
    assert!(!has(&one.pass(29_000, &[], Index(0)), "undone"));
    assert!(has(&one.pass(1_100, &[], Index(0)), "undone n3 :9"));
}

#[test]
fn a_learner_that_keeps_up_becomes_a_voter() {
    let mut one = One::leader(1);
    one.change(1, Change::Add(member(9)));
    let up = one.link(N3, true);
    assert!(has(&up, "→ n3  AppendEntries"));
    let joint = one.answer(N3, Index(2));
    assert!(has(&joint, "voters=[n1 n3] old=[n1]"), "{:?}", lines(&joint));
    let last = one.answer(N3, Index(3));
    assert!(has(&last, "append 4@2 voters=[n1 n3]"), "{:?}", lines(&last));
    assert!(has(&one.answer(N3, Index(4)), "added n3 :9"));
}

#[test]
fn a_membership_change_has_an_unknown_outcome_after_losing_leadership() {
    let mut one = One::leader(3);
    one.answer(N2, Index(1));
    one.change(1, Change::Remove(N3));
    assert!(has(
        &one.heartbeat(N2, 3),
        "change unknown 00000000000000000000000000000001 leader=n2"
    ));
}

#[test]
fn invalid_messages_are_rejected_without_a_panic() {
    let entry = |term| EntryMeta { term: Term(term), size: 1, kind: EntryKind::Command };
    let append = |prev: LogId, terms: &[u64], commit: u64| {
        Message::AppendEntries(AppendEntries {
            term: Term(2),
            prev_log_id: prev,
            entries: terms.iter().map(|&term| entry(term)).collect(),
            commit_index: Index(commit),
            round: 0,
        })
    };
    let mut one = One::seasoned(3);
    one.receive(N2, append(LogId::default(), &[1, 1, 2], 3));
    assert_eq!(one.raft.commit_index(), Index(3));
    for nonsense in [
        append(LogId::default(), &[1, 2], 0),
        append(LogId::new(2, 2), &[2], 0),
        append(LogId::new(3, 2), &[2, 1], 0),
        append(LogId::new(3, 2), &[3], 0),
        append(LogId::new(0, 2), &[2], 0),
        append(LogId { term: Term(2), index: Index(u64::MAX) }, &[2], 0),
        Message::TimeoutNow { term: Term(u64::MAX) },
        Message::RequestVote(RequestVote {
            last_log_id: LogId::new(1, 9),
            ..request_vote(2, true)
        }),
    ] {
        let outputs = one.receive(N2, nonsense.clone());
        assert!(has(&outputs, "alarm n2") || has(&outputs, "contradicted"), "{nonsense}");
        assert!(
            one.heartbeat(N2, 2).is_empty(),
            "messages of this peer are ignored until it connects again"
        );
        one.step(Input::Link { peer: N2, direction: Direction::Inbound, up: true });
    }
    assert_eq!(one.raft.last_log_id(), LogId::new(3, 2));
    let mut leader = One::leader(3);
    assert!(has(&leader.answer(N2, Index(7)), "alarm n2"));
}

#[test]
fn invalid_snapshots_are_rejected() {
    let bootstrap = |count: u64| {
        Arc::new(Membership::bootstrap((1..=count).map(|n| (NodeId(n), member(n))).collect()))
    };
    let good =
        Snapshot { at: LogId::new(5, 2), membership_index: Index(0), membership: bootstrap(3) };
    let senseless = [
        Snapshot { at: LogId::new(0, 0), ..good.clone() },
        Snapshot { at: LogId::new(5, 0), ..good.clone() },
        Snapshot { at: LogId::new(5, 4), ..good.clone() },
        Snapshot { at: LogId::new(u64::MAX, 2), ..good.clone() },
        Snapshot { membership_index: Index(6), ..good.clone() },
        Snapshot { membership: bootstrap(0), ..good.clone() },
    ];
    let install = |snapshot: &Snapshot, from| Input::InstallSnapshot {
        from,
        term: Term(3),
        snapshot: snapshot.clone(),
    };
    let is_rejected = |outputs: &Vec<Output>| {
        let why = SnapshotRejected::Invalid;
        outputs.iter().any(|o| matches!(o, Output::SnapshotRejected { why: w, .. } if *w == why))
    };
    for snapshot in &senseless {
        let mut one = One::seasoned(3);
        assert!(is_rejected(&one.step(install(snapshot, N2))), "{snapshot:?}");
        assert_eq!(one.raft.log_start(), LogId::default());
    }
    let mut one = One::seasoned(3);
    assert!(is_rejected(&one.step(install(&good, N1))), "a snapshot from itself");
    assert!(!is_rejected(&one.step(install(&good, N2))));
    assert_eq!(one.raft.log_start(), good.at);
    assert!(
        is_rejected(&one.step(install(&good, N3))),
        "a snapshot from another leader of the same term"
    );
}

#[test]
#[should_panic(expected = "is not applied and durable")]
fn entries_that_are_not_applied_cannot_be_compacted() {
    let mut one = One::leader(3);
    one.step(Input::Compacted { through: LogId::new(1, 2) });
}

#[test]
fn rejections_are_recorded_with_their_details() {
    let recovered = Recovered {
        hard_state: HardState { term: Term(3), voted_for: None },
        last_index: Index(2),
        term_starts: vec![(Index(1), Term(3))],
        ..Recovered::default()
    };
    let mut one = One::of(3, recovered);
    one.syncs = false;
    assert_eq!(one.raft.rejections().iter().count(), 0);
    let behind = LogId::new(9, 2);
    for term in [4, 5, 6] {
        one.now += 10;
        let request = RequestVote { term: Term(term), last_log_id: behind, transfer: false };
        one.receive(N2, Message::RequestVote(request));
    }
    one.now += 10;
    // The member rejects a heartbeat from the leader of an old term.
    one.heartbeat(N3, 2);
    let kept: Vec<_> = one.raft.rejections().iter().cloned().collect();
    let own = LogId::new(2, 3);
    let why = VoteRejection::LogBehind { last_log_id: own };
    let request = RequestVote { term: Term(6), last_log_id: behind, transfer: false };
    let rejected =
        |from, what| Rejected { from, term: Term(6), last_log_id: own, leader: None, what };
    let vote = RejectedRequest::Vote { pre: false, request, why };
    let append = RejectedRequest::Append {
        term: Term(2),
        prev_log_id: LogId::default(),
        result: AppendResult::StaleTerm,
    };
    let (first, last) = (Time(10), Time(30));
    assert_eq!(
        kept,
        [
            // The rejections are recorded immediately, although the responses still wait for the
            // disk.
            RepeatedRejection { what: rejected(N2, vote), count: 3, first, last },
            RepeatedRejection {
                what: rejected(N3, append),
                count: 1,
                first: Time(40),
                last: Time(40)
            },
        ]
    );
}
