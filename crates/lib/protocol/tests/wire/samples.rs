//! Sample frames of every kind and variant, for the golden file and the round-trip tests.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use raftwright_core::{
    AppendEntriesResponse, AppendResult, ChangeKind, ChangeOutcome, Index, LogId, Member,
    Membership, Message, NodeId, PendingChange, ReadIndex, ReadIndexResponse, ReadRejected,
    RequestId, RequestVote, Term, VoteRejection, VoteResponse,
};
use raftwright_log::{Lineage, SnapshotInfo};
use raftwright_protocol::backup::{BackupConfig, BackupReport, CheckResult, LocalBackup};
use raftwright_protocol::bootstrap::{AddressUse, Formed, InitialMember, Report, View};
use raftwright_protocol::diagnosis::{
    Asked, ChangeView, PastRejection, PeerView, RejectedItem, RejectedRequest, StateAtRejection,
};
use raftwright_protocol::hello::{ExpectedIdentity, Hello, PeerIdentity, Protocols, Role, Welcome};
use raftwright_protocol::rejected::{HelloReason, HelloRejected};
use raftwright_protocol::report::{RecentEvent, TailEntry, TailKind};
use raftwright_protocol::session::SessionPosition;
use raftwright_protocol::stats::{Stats, Usage};
use raftwright_protocol::users::{
    AdminCommand, AuditRecord, Permission, Scope, User, UserId, UsersView,
};
use raftwright_protocol::verification::{StateHash, Verification};
use raftwright_protocol::wire::{
    Admit, AppendHead, FRAME_BYTES_MAX, FitnessReport, Frame, FrameDecoder, PeerContent,
    PeerMessage, RawFrame, SnapshotAnswer, WireError,
};
use raftwright_protocol::{
    AddressClaim, Answer, Changed, ClientId, Consistency, Denial, IdempotencyKey, InitObstacle,
    KnownMember, MemberChange, MemberName, MemberProblem, MemberRow, MembersView, MembershipState,
    NodeStatus, ProblemKind, ReadAnswer, Reason, Rejection, Reply, Request, RequestName,
    RequestToken, Sections, ServerReport, ServerRole, WaitCondition, WriteResult, fill,
};

/// Stand-in bytes with the size of the smallest entry.
pub(crate) const ENTRY: [u8; 32] = [7; 32];

fn party(id: u64) -> PeerIdentity {
    PeerIdentity {
        cluster: Some(0xc1),
        id: Some(NodeId(id)),
        former_id: None,
        incarnation: 0x0011_2233 + u128::from(id),
        epoch: 3,
        nonce: 0x0123_4567_89ab_cdef,
        address: format!(":999{id}"),
        ..PeerIdentity::default()
    }
}

fn believed() -> ExpectedIdentity {
    ExpectedIdentity {
        id: Some(NodeId(2)),
        incarnation: Some(0x22),
        address: ":9992".into(),
        start: None,
    }
}

pub(crate) fn initial_members() -> Vec<InitialMember> {
    (1..=2).map(|n| InitialMember { address: format!(":999{n}"), incarnation: n }).collect()
}

pub(crate) fn whole(message: Message) -> Frame {
    let content = PeerContent::Whole(message);
    Frame::Message(PeerMessage {
        fitness: FitnessReport { free_log_bytes: 1 << 30, ..FitnessReport::default() },
        content,
        digest: None,
    })
}

pub(crate) fn vote_rejected(rejection: VoteRejection) -> Frame {
    let response = VoteResponse { term: Term(3), rejection: Some(rejection) };
    whole(Message::RequestVoteResponse(response))
}

pub(crate) fn append_response(result: AppendResult) -> Frame {
    append_response_in(0, result)
}

fn append_response_in(round: u64, result: AppendResult) -> Frame {
    whole(Message::AppendEntriesResponse(AppendEntriesResponse {
        term: Term(3),
        result,
        last_index: Index(9),
        commit_index: Index(8),
        round,
    }))
}

fn read_response(result: Result<Index, ReadRejected>) -> Frame {
    let response = ReadIndexResponse { term: Term(3), request: 5, result };
    whole(Message::ReadIndexResponse(response))
}

fn append() -> Frame {
    append_in(0)
}

fn append_in(round: u64) -> Frame {
    let head = AppendHead {
        term: Term(3),
        prev_log_id: LogId::new(5, 2),
        commit_index: Index(4),
        round,
        count: 1,
    };
    let content = PeerContent::Append(head, Bytes::from_static(&ENTRY));
    Frame::Message(PeerMessage {
        fitness: FitnessReport { free_log_bytes: 1 << 30, ..FitnessReport::default() },
        content,
        digest: None,
    })
}

fn hello_reasons() -> Vec<HelloReason> {
    let protocols = Protocols { min: 1, max: 1 };
    vec![
        HelloReason::Unsupported { ours: protocols, theirs: Protocols { min: 2, max: 3 } },
        HelloReason::WrongCluster,
        HelloReason::WrongNode { believed: believed() },
        HelloReason::Itself,
        HelloReason::Removed { at: Index(7) },
        HelloReason::IncarnationMismatch { known: 5 },
        HelloReason::New,
        HelloReason::AcceptorRemoved { at: Index(7) },
        HelloReason::Invalid("why".into()),
        HelloReason::RolledBack { start: 5 },
        HelloReason::NotAtAddress("why".into()),
        HelloReason::Replaced { by: 0xc2 },
        HelloReason::NoKey,
        HelloReason::OtherStateMachine,
        HelloReason::Denied("why".into()),
    ]
}

fn handshakes() -> Vec<(&'static str, Frame)> {
    let hello = Hello {
        protocol: Protocols { min: 1, max: 1 },
        role: Role::Peer,
        from: party(1),
        to: believed(),
    };
    let welcome = Welcome {
        protocol: 1,
        from: party(2),
        membership_state: MembershipState::Member,
        has_start: None,
    };
    let client = Hello { role: Role::Client, from: PeerIdentity::default(), ..hello.clone() };
    let data = [("http".into(), ":80".into())].into();
    let from = PeerIdentity { state_machine: "counter".into(), data, ..party(1) };
    let corrupt = PeerIdentity { id: None, former_id: Some(NodeId(2)), ..party(2) };
    let named = Hello { from, ..hello.clone() };
    let lineage =
        Lineage { predecessors: vec![0xc0, 0xbf], replaced: vec![0xc0], ..Lineage::default() };
    let from = PeerIdentity {
        recorded_at: Index(4),
        lineage: lineage.clone(),
        has_quorum: true,
        ..party(1)
    };
    let restored = Hello { from, ..hello.clone() };
    let mut frames = vec![
        ("hello", Frame::Hello(hello)),
        ("hello of a client", Frame::Hello(client)),
        ("hello with a state machine", Frame::Hello(named)),
        ("hello of a restored member", Frame::Hello(restored)),
        ("welcome", Frame::Welcome(welcome.clone())),
        ("welcome of a damaged member", Frame::Welcome(Welcome { from: corrupt, ..welcome })),
    ];
    for reason in hello_reasons() {
        let rejected = HelloRejected { reason, rejecter: party(2), rejected: party(1) };
        frames.push(("refused", Frame::Rejected(Box::new(rejected))));
    }
    let list = BTreeMap::from([(":9991".into(), Some(1)), (":9992".into(), None)]);
    let views = [
        View::Gathering { revision: 2, seen: 1, initial_members: list, awaits_backup: false },
        View::Formed(
            Formed { cluster: 0xc1, initial_members: initial_members() },
            AddressUse { is_taken: true, at: Index(7) },
        ),
        View::Joining,
    ];
    for view in views {
        let report = Report { address: ":9991".into(), incarnation: 1, view };
        frames.push(("founding", Frame::Bootstrap(report)));
    }
    let admit = Admit {
        cluster: 0xc1,
        id: NodeId(9),
        incarnation: 9,
        address: ":9993".into(),
        initial_members: initial_members(),
        at: Index(7),
        lineage: Default::default(),
    };
    frames.push(("admit", Frame::Admit(admit.clone())));
    frames.push(("admit to a restored cluster", Frame::Admit(Admit { lineage, ..admit })));
    let (target, key) = ("s3://backups/shop".into(), "0b".into());
    let config = BackupConfig { target, key, retention_ms: 60_000, interval_ms: 1000 };
    let on = LocalBackup::On { config, is_plain_text_wanted: true };
    for (name, local, check) in [
        ("backup on", on, CheckResult::Passed { age_ms: 0 }),
        ("backup off", LocalBackup::Off, CheckResult::Failed),
        ("backup unset", LocalBackup::Unset, CheckResult::Pending),
    ] {
        frames.push((name, Frame::BackupReport(Box::new(BackupReport { local, check }))));
    }
    frames
}

fn messages() -> Vec<(&'static str, Frame)> {
    let vote = RequestVote { term: Term(3), last_log_id: LogId::new(9, 2), transfer: true };
    let granted = VoteResponse { term: Term(3), rejection: None };
    let conflict = AppendResult::Conflict { prev_index: Index(5), hint: LogId::new(4, 1) };
    let behind = VoteRejection::LogBehind { last_log_id: LogId::new(9, 2) };
    vec![
        ("pre-vote", whole(Message::PreVote(vote))),
        ("pre-vote response", whole(Message::PreVoteResponse(granted))),
        ("request vote", whole(Message::RequestVote(vote))),
        ("vote granted", whole(Message::RequestVoteResponse(granted))),
        ("vote refused", vote_rejected(VoteRejection::StaleTerm)),
        ("vote refused", vote_rejected(VoteRejection::AlreadyVoted { candidate: NodeId(2) })),
        ("vote refused", vote_rejected(behind)),
        ("vote refused", vote_rejected(VoteRejection::LeaderAlive { leader: NodeId(2) })),
        ("append entries", append()),
        ("append response", append_response(AppendResult::Match(Index(9)))),
        ("append response", append_response(conflict)),
        ("append response", append_response(AppendResult::StaleTerm)),
        ("timeout now", whole(Message::TimeoutNow { term: Term(3) })),
        ("append of a round", append_in(7)),
        ("append response of a round", append_response_in(7, AppendResult::Match(Index(9)))),
        ("read index", whole(Message::ReadIndex(ReadIndex { term: Term(3), request: 5 }))),
        ("read response", read_response(Ok(Index(9)))),
        ("read response", read_response(Err(ReadRejected::NotLeader { leader: None }))),
        ("read response", read_response(Err(ReadRejected::NotLeader { leader: Some(NodeId(2)) }))),
        ("read response", read_response(Err(ReadRejected::HandingOver { to: NodeId(3) }))),
        ("ping", Frame::Ping { nonce: 5 }),
        ("pong", Frame::Pong { nonce: 5, date_ms: 0 }),
    ]
}

fn snapshots() -> Vec<(&'static str, Frame)> {
    let (id, file_bytes, bytes, checksum) = (LogId::new(9, 3), 4096, 1 << 20, 0xc0_ffee);
    let info = SnapshotInfo { id, file_bytes, bytes, checksum };
    let hello = Hello {
        protocol: Protocols { min: 1, max: 1 },
        role: Role::Snapshot,
        from: party(1),
        to: believed(),
    };
    let mut frames = vec![
        ("hello for a snapshot", Frame::Hello(hello)),
        ("snapshot offer", Frame::SnapshotOffer { term: Term(3), info }),
        ("snapshot want", Frame::SnapshotWant { offset: 4096 }),
        (
            "snapshot chunk",
            Frame::SnapshotChunk { offset: 4096, bytes: Bytes::from_static(&ENTRY) },
        ),
    ];
    let answers = [
        SnapshotAnswer::Installed,
        SnapshotAnswer::NotNewer { commit_index: Index(9) },
        SnapshotAnswer::StaleTerm { term: Term(4) },
        SnapshotAnswer::Useless("why".into()),
        SnapshotAnswer::NoRoom("why".into()),
    ];
    frames.extend(answers.map(|answer| ("snapshot answer", Frame::SnapshotAnswer(answer))));
    frames.push(("request", Frame::Request { id: 1, request: Request::Snapshot }));
    for users in [users(), users_with_passwords()] {
        let answer = Answer::Users(Box::new(users));
        frames.push(("reply", Frame::Reply { id: 1, reply: Reply { answer, forwarded_to: None } }));
    }
    let state = fill!(StateHash { program: "0.2.0/1".into(), hash: "00000000000000a1".into() });
    let answers = [(NodeId(1), ":9990".into(), Ok(state.clone()))];
    let mut alone = membership();
    alone.members.retain(|id, _| *id == NodeId(1));
    (alone.voters, alone.old_voters) = ([NodeId(1)].into(), None);
    for answer in [
        Answer::UpgradeFinished { format: 2 },
        Answer::Initialized { cluster: 0xc1 },
        Answer::Verified(Box::new(Verification::of(Index(7), &answers, &alone, None))),
        Answer::Hash(state),
        Answer::Resynced { at: LogId::new(9, 3) },
        Answer::LossAccepted,
        Answer::Fetched(Bytes::from_static(b"records")),
    ] {
        frames.push(("reply", Frame::Reply { id: 1, reply: Reply { answer, forwarded_to: None } }));
    }
    let answer = Answer::Snapshot { at: LogId::new(9, 3), bytes: 1 << 20 };
    frames.push(("reply", Frame::Reply { id: 1, reply: Reply { answer, forwarded_to: None } }));
    frames
}

/// Returns users, roles and an audit record of each kind.
fn users() -> UsersView {
    let (alice, reader) = (String::from("alice"), String::from("reader"));
    let roles = BTreeSet::from([reader.clone()]);
    let permission = |scope, write| Permission { scope, read: true, write };
    let permissions = vec![
        permission(Scope::Log, false),
        permission(Scope::key(b"beer"), true),
        permission(Scope::all_keys(), false),
    ];
    let commands = [
        AdminCommand::SetUser { name: alice.clone(), roles: roles.clone() },
        AdminCommand::RemoveUser { name: alice.clone() },
        AdminCommand::SetRole { name: reader.clone(), permissions: permissions.clone() },
        AdminCommand::RemoveRole { name: reader.clone() },
        AdminCommand::Note("remove member :9992".into()),
    ];
    let record = |command| AuditRecord::new(Index(9), 5, "root".into(), command);
    fill!(UsersView {
        users: BTreeMap::from([(
            alice,
            fill!(User { number: 9, roles, password_hash: String::new() })
        )]),
        roles: BTreeMap::from([(reader, permissions)]),
        audit_records: commands.map(record).to_vec()
    })
}

/// Returns a user with a password, and audit records about passwords and enabling authentication.
fn users_with_passwords() -> UsersView {
    let alice = String::from("alice");
    let commands = [
        AdminCommand::SetPassword { name: alice.clone(), hash: "$hash".into() },
        AdminCommand::SetAuthEnabled(true),
        AdminCommand::SetAuthEnabled(false),
        AdminCommand::AddUser { name: alice.clone(), hash: "$hash".into() },
        AdminCommand::AddRole { name: "r".into() },
        AdminCommand::ChangeUser {
            name: alice.clone(),
            granted: vec!["r".into()],
            revoked: vec!["s".into()],
        },
        AdminCommand::AddTokens([([7; 16], 600)].into()),
        AdminCommand::IfUnchanged {
            since: Index(8),
            commands: vec![AdminCommand::RemoveUser { name: alice.clone() }],
        },
    ];
    let record = |command| AuditRecord::new(Index(9), 5, "root".into(), command);
    let user = fill!(User { number: 9, password_hash: "$hash".into() });
    fill!(UsersView {
        users: BTreeMap::from([(alice, user)]),
        audit_records: commands.map(record).to_vec(),
        auth_enabled_at: Some(Index(9)),
        tokens: [([7; 16], 600)].into()
    })
}

fn requests() -> Vec<(&'static str, Frame)> {
    let command = Bytes::from_static(b"I like beer.");
    let write = Request::write(7, 2, 1, command);
    let (request, address) = (RequestId(5), String::from(":9993"));
    let (query, wait) =
        (Bytes::from_static(b"how many?"), Some(WaitCondition { after: 41, within: 30_000 }));
    let forward = |client, owner, user| {
        let (owner, user, request) = (ClientId(owner), UserId(user), write.clone());
        (
            "forward",
            Frame::Forward {
                id: 1,
                client,
                owner,
                user,
                address: None,
                certificate: None,
                request,
            },
        )
    };
    let mut frames =
        vec![forward(0, 0, 0), forward(9, 0, 0), forward(9, 0xc1, 0), forward(9, 0, 7)];
    let requests = [
        Request::FinishUpgrade,
        Request::Verify,
        Request::Hash { at: Index(7) },
        Request::Resync { member: address.clone() },
        Request::Fetch { checkpoint: Index(7), request: Bytes::from_static(b"revisions") },
        Request::AcceptLoss,
        Request::Init,
        Request::Register { one_shot: true },
        write,
        Request::EndSession { session: 7 },
        Request::Members,
        Request::Transfer { to: None },
        Request::Transfer { to: Some(address.clone()) },
        Request::STATUS,
        Request::Report(fill!(Sections { events_after: Some(3), tail: 20, diagnosis: false })),
        Request::Report(fill!(Sections { top_seconds: 10 })),
        Request::Users { audit_records: 5 },
        Request::Administer {
            session: 7,
            sequence: 3,
            lowest_unacknowledged: 1,
            command: AdminCommand::RemoveUser { name: "alice".into() },
        },
        Request::Read { query: query.clone(), consistency: Consistency::Linearizable, wait: None },
        Request::Read { query, consistency: Consistency::Local, wait },
    ];
    let (named, id) = (MemberName::Address(address.clone()), MemberName::Id(NodeId(3)));
    let changes = [
        MemberChange::Add(address.clone()),
        MemberChange::Remove(named.clone()),
        MemberChange::Remove(id.clone()),
        MemberChange::Demote(named.clone()),
        MemberChange::Replace { old: id, new: address.clone() },
        MemberChange::Update { member: named, address: address.clone() },
        MemberChange::Invite { address: address.clone(), is_learner: false },
        MemberChange::Invite { address: address.clone(), is_learner: true },
        MemberChange::AddLearner(address),
    ];
    let changes = changes.map(|change| Request::Change { request, change });
    for request in requests.into_iter().chain(changes) {
        frames.push(("request", Frame::Request { id: 1, request }));
    }
    frames
}

fn reasons() -> Vec<Reason> {
    let text = || String::from(":9990");
    vec![
        Reason::NoLeader,
        Reason::NotLeader { leader: Some(text()) },
        Reason::LeaderLost,
        Reason::Busy { what: text() },
        Reason::DiskFull,
        Reason::TooLarge { limit: 1, size: 2 },
        Reason::SessionExpired { session: 7 },
        Reason::AnswerForgotten { session: 7, sequence: 1 },
        Reason::OtherClient { session: 7 },
        Reason::Diverged { at: Index(7) },
        Reason::OtherStateMachine { name: "counter".into() },
        Reason::ChangeInProgress,
        Reason::LeaderNotReady,
        Reason::HandingOver { to: text() },
        Reason::NoNewQuorum { down: vec![text()] },
        Reason::NotMember { address: text() },
        Reason::NotVoter { address: text() },
        Reason::LastMember,
        Reason::AddressTaken { address: text() },
        Reason::HasData { address: text() },
        Reason::denied(text()),
        Reason::Unreachable { address: text(), error: "refused".into() },
        Reason::HostlessCluster { address: text() },
        Reason::Removed { at: Index(7) },
        Reason::NotReady,
        Reason::CannotInit(InitObstacle::HasCluster),
        Reason::CannotInit(InitObstacle::Joining),
        Reason::CannotInit(InitObstacle::Claimed { by: ":9991".into() }),
        Reason::Invalid("why".into()),
        Reason::ShuttingDown,
        Reason::Full { what: text() },
        Reason::FilesLost,
        Reason::CannotApply { what: text() },
        Reason::Denied { what: text(), cause: Denial::NoLogin },
        Reason::Denied { what: text(), cause: Denial::TokenRevoked },
    ]
}

fn status() -> NodeStatus {
    fill!(NodeStatus {
        id: Some(NodeId(1)),
        address: ":9991".into(),
        cluster: Some(0xc1),
        membership_state: MembershipState::Removed { at: Index(3) },
        role: ServerRole::Leader,
        term: Term(2),
        leader: Some((NodeId(1), ":9991".into())),
        last_log_id: LogId::new(9, 2),
        durable_index: Index(8),
        commit_index: Index(7),
        applied_index: Index(6),
        snapshots: Box::default(),
        version: "0.1.0".into(),
        format: 2,
        newest_format: 2,
        diverged_at: None,
        state_differs_at: None,
        awaits_init: false,
        awaits_backup: None,
        claims: vec![fill!(AddressClaim {
            address: ":9990".into(),
            cluster: 0xc2,
            by: ":9991".into(),
            member: Some(NodeId(1)),
        })],
        stats: Box::new(fill!(Stats { syncs: 3, probes: [(2, Default::default())].into() })),
        members: vec![fill!(KnownMember {
            id: Some(NodeId(1)),
            address: ":9991".into(),
            voter: true,
            old_voter: true
        })],
    })
}

/// Returns a server report with recent events.
fn recent() -> ServerReport {
    let event = fill!(RecentEvent {
        number: 5,
        at_ms: 6,
        kind: "role".into(),
        text: "why".into(),
        voted_for: None,
        vote_term: None,
    });
    let entry = fill!(TailEntry {
        index: Index(9),
        term: Term(2),
        kind: TailKind::Command,
        text: b"beer".into(),
        size: 28,
    });
    let (events, tail) = (vec![event], vec![entry]);
    fill!(ServerReport { status: status(), events_after: Some(4), events, tail })
}

/// Like `recent`, but for a server that has voted and that serves HTTP.
fn voted() -> ServerReport {
    let mut recent = recent();
    recent.status.stats.member_data = [("http".into(), ":19991".into())].into();
    for event in &mut recent.events {
        (event.voted_for, event.vote_term) = (Some(3), Some(7));
    }
    recent
}

fn replies() -> Vec<(&'static str, Frame)> {
    let row = fill!(MemberRow {
        id: NodeId(1),
        address: ":9991".into(),
        voter: true,
        outgoing: true,
        leader: true,
        match_index: Some(Index(9)),
        connected: true,
        up: true,
    });
    let view = fill!(MembersView {
        leader: Some(NodeId(1)),
        joint: true,
        job: Some("adding :9993".into()),
        members: vec![row],
        index: Index(4),
        answered_by: ":9991".into(),
        is_leader: true,
        out_of_space: Vec::new(),
    });
    let status = status();
    let mut filled = status.clone();
    filled.stats.usage =
        vec![Usage { what: "text log".into(), bytes: 7, bytes_max: 9, evicts: false }];
    filled.stats.problems = vec![MemberProblem::new(ProblemKind::NoLeader, "no leader", "")];
    let (id, address) = (NodeId(9), String::from(":9993"));
    let response = Bytes::from_static(b"three");
    let mut answers = vec![
        Answer::Registered { session: 7 },
        Answer::Written { at: LogId::new(8, 2), response: Bytes::from_static(b"done") },
        Answer::SessionEnded,
        Answer::Members(Box::new(view)),
        Answer::Changed(Changed::Added { id, address: address.clone() }),
        Answer::Changed(Changed::AlreadyMember { id, address: address.clone() }),
        Answer::Changed(Changed::Removed { id, address: address.clone() }),
        Answer::Changed(Changed::Undone { id, address: address.clone() }),
        Answer::Changed(Changed::Demoted { id, address: address.clone() }),
        Answer::Changed(Changed::AlreadyLearner { id, address: address.clone() }),
        Answer::Changed(Changed::Replaced {
            id,
            address: address.clone(),
            old: NodeId(3),
            old_address: ":9992".into(),
        }),
        Answer::Changed(Changed::Updated { id, address: address.clone() }),
        Answer::Transferred { to: address.clone() },
        Answer::Report(Box::new(ServerReport::of(status, Sections::STATUS))),
        Answer::Report(Box::new(recent())),
        Answer::Read(fill!(ReadAnswer { response, applied: Index(9), version: 42, stale: true })),
        Answer::Rejected(Rejection::unknown(Reason::LeaderLost)),
    ];
    answers.extend(reasons().into_iter().map(|reason| Rejection::not_applied(reason).into()));
    answers.push(Answer::Report(Box::new(ServerReport::of(filled, Sections::STATUS))));
    answers.push(Answer::Report(Box::new(voted())));
    let mut frames = vec![];
    for answer in answers {
        frames.push(("reply", Frame::Reply { id: 1, reply: Reply { answer, forwarded_to: None } }));
    }
    let reply = Reply { answer: Answer::SessionEnded, forwarded_to: Some(address) };
    frames.push(("forward reply", Frame::ForwardReply { id: 1, reply }));
    frames
}

/// Returns diagnostic frames, which explain why a request or a change makes no progress.
fn reasons_asked_for() -> Vec<(&'static str, Frame)> {
    let from = NodeId(2);
    let last_log_id = LogId::new(9, 2);
    let request = RequestVote { term: Term(7), last_log_id, transfer: false };
    let why = VoteRejection::LogBehind { last_log_id: LogId::new(12, 6) };
    let result = AppendResult::Conflict { prev_index: Index(9), hint: LogId::new(3, 1) };
    let peer = |request| RejectedItem::Peer { from, request };
    let rejection = Rejection::not_applied(Reason::DiskFull);
    let things = [
        peer(RejectedRequest::Vote { pre: true, request, why }),
        peer(RejectedRequest::Append { term: Term(7), prev_log_id: last_log_id, result }),
        peer(RejectedRequest::Read { why: ReadRejected::HandingOver { to: from } }),
        RejectedItem::Entries { from, bytes: 4096, free: 64 },
        RejectedItem::Client { asked: Asked::Write, rejection },
        RejectedItem::Hello { from, why: "it is there twice".into() },
    ];
    let knew = fill!(StateAtRejection {
        term: Term(7),
        last_log_id: LogId::new(12, 6),
        leader: Some(from)
    });
    let past = |what| {
        fill!(PastRejection {
            count: 3,
            first_ms: 60_000,
            last_ms: 1_000,
            ..PastRejection::of(what, knew)
        })
    };
    let what = "adding n9".to_owned();
    let diagnosis = fill!(ServerReport {
        status: status(),
        rejected: things.map(past).into(),
        peers: vec![fill!(PeerView {
            id: from,
            match_index: Index(3),
            next_index: Index(4),
            installing: true,
            connected: true,
            answered_ms: Some(80),
        })],
        reaches: vec![from],
        change: Some(fill!(ChangeView {
            what,
            about: NodeId(9),
            index: Index(8),
            joint: true,
            stuck_ms: Some(40),
        })),
        write_out_ms: Some(5)
    });
    let answer = Answer::Report(Box::new(diagnosis));
    vec![
        ("request", Frame::Request { id: 1, request: Request::Report(Sections::DIAGNOSIS) }),
        ("reply", Frame::Reply { id: 1, reply: Reply { answer, forwarded_to: None } }),
    ]
}

/// Returns frames that query and report the result of a write.
fn fates() -> Vec<(&'static str, Frame)> {
    let name = RequestName { session: 7, sequence: 2 };
    let request = Request::Result(RequestToken { name, secret: 5 });
    let at = LogId::new(9, 2);
    let fates = [
        WriteResult::Applied { at, response: Bytes::from_static(b"done") },
        WriteResult::Withdrawn { at },
        WriteResult::Forgotten,
        WriteResult::Expired,
    ];
    let withdrawn = Rejection::not_applied(Reason::Withdrawn { at: Index(9) });
    let answers = fates.map(Answer::WriteResult).into_iter().chain([withdrawn.into()]);
    let reply = |answer| Frame::Reply { id: 1, reply: Reply { answer, forwarded_to: None } };
    let mut frames = vec![("request", Frame::Request { id: 1, request })];
    frames.extend(answers.map(|answer| ("reply", reply(answer))));
    frames
}

/// Returns frames for a write with an idempotency key.
fn keyed_writes() -> Vec<(&'static str, Frame)> {
    let key = IdempotencyKey::new("order-17", std::time::Duration::from_secs(60)).ok();
    let command = Bytes::from_static(b"I like beer.");
    let request = Request::Write {
        position: SessionPosition::from_numbers([7, 2, 1]),
        follows: None,
        key,
        command,
    };
    let rejection = |reason| {
        let reply = Reply { answer: Rejection::not_applied(reason).into(), forwarded_to: None };
        ("reply", Frame::Reply { id: 1, reply })
    };
    vec![
        ("request", Frame::Request { id: 1, request }),
        rejection(Reason::IdempotencyKeyReused { at: Index(9) }),
        rejection(Reason::IdempotencyKeysFull { limit: 1000 }),
    ]
}

fn of_format_5() -> Vec<(&'static str, Frame)> {
    let from = PeerIdentity { badge: Some(0xba), ..party(1) };
    let hello =
        Hello { protocol: Protocols { min: 5, max: 5 }, role: Role::Peer, from, to: believed() };
    let request = Request::ChooseState { member: ":9991".into() };
    let answer = Rejection::not_applied(Reason::StatesDiffer { at: Index(7) }).into();
    vec![
        ("hello", Frame::Hello(hello)),
        ("request", Frame::Request { id: 1, request }),
        ("reply", Frame::Reply { id: 1, reply: Reply { answer, forwarded_to: None } }),
    ]
}

pub(crate) fn all_frames() -> Vec<(&'static str, Frame)> {
    [
        handshakes(),
        messages(),
        requests(),
        replies(),
        snapshots(),
        reasons_asked_for(),
        fates(),
        keyed_writes(),
        of_format_5(),
    ]
    .concat()
}

pub(crate) fn membership() -> Membership {
    let member = |n: u128| Member { address: format!(":999{n}"), incarnation: n };
    let (id, address) = (NodeId(9), String::from(":9993"));
    Membership {
        initial_members: 2,
        members: [(1, 1), (2, 2), (9, 3)].map(|(id, n)| (NodeId(id), member(n))).into(),
        voters: [NodeId(1), NodeId(2)].into(),
        old_voters: Some([NodeId(1)].into()),
        pending_change: Some(PendingChange {
            request: RequestId(5),
            kind: ChangeKind::Promote(NodeId(9)),
        }),
        outcomes: vec![
            (RequestId(1), ChangeOutcome::Added { id, address: address.clone() }),
            (RequestId(2), ChangeOutcome::Removed { id, address: address.clone() }),
            (RequestId(3), ChangeOutcome::Undone { id, address }),
        ],
    }
}

/// Returns a membership with the kinds of pending changes and outcomes that were added to the
/// format later. It is a separate sample so that the older golden bytes stay the same.
pub(crate) fn replacing() -> Membership {
    let (id, old) = (NodeId(9), NodeId(2));
    let (address, old_address) = (":9999".to_owned(), ":9992".to_owned());
    Membership {
        pending_change: Some(PendingChange {
            request: RequestId(6),
            kind: ChangeKind::Replace { old, new: id },
        }),
        outcomes: vec![
            (RequestId(4), ChangeOutcome::Demoted { id: old, address: old_address.clone() }),
            (RequestId(5), ChangeOutcome::Updated { id: old, address: old_address.clone() }),
            (RequestId(6), ChangeOutcome::Replaced { id, address, old, old_address }),
        ],
        ..membership()
    }
}

pub(crate) fn demoting() -> Membership {
    let kind = ChangeKind::Demote(NodeId(2));
    Membership {
        pending_change: Some(PendingChange { request: RequestId(7), kind }),
        ..membership()
    }
}

pub(crate) fn bytes_of(frame: &Frame) -> Bytes {
    let mut bytes = BytesMut::new();
    frame.encode().slices().for_each(|slice| bytes.put_slice(slice));
    bytes.freeze()
}

pub(crate) fn decoder() -> FrameDecoder {
    let mut decoder = FrameDecoder::default();
    decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
    decoder
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Option<Frame>, WireError> {
    let mut decoder = decoder();
    decoder.buffer().put_slice(bytes);
    decoder.next_frame()?.map(RawFrame::decode).transpose()
}
