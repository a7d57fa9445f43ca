//! Observes the protocol frames that servers and clients receive, and the results of client
//! operations. Counts the matching probes and formats the events for the trace.

use raftwright_core::{AppendResult, Index, Message, VoteRejection, VoteResponse};
use raftwright_protocol::client_core::Op;
use raftwright_protocol::hello::{HelloReason, Role};
use raftwright_protocol::wire::{AppendHead, Frame, PeerContent, SnapshotAnswer};
use raftwright_protocol::{Answer, Outcome, ReadAnswer, Reason, Rejection, Request, WriteResult};
use raftwright_store::MESSAGE_FORMAT;

use super::Observer;
use crate::client::ClientResult;
use crate::network::Participant;
use crate::probes::Probe;
use crate::trace::TraceEvent;

impl Observer {
    /// Records a frame that arrived at a server or client, and counts the probes that it reaches.
    pub(crate) fn record_frame(&mut self, from: Participant, to: Participant, frame: &Frame) {
        if self.trace.is_some() {
            let FrameDescription { text, brief, idle } = describe_frame(frame);
            self.record_event(|| TraceEvent::Frame { from, to, text, brief, idle });
            if let (Participant::Host(from), Participant::Host(to)) = (from, to) {
                self.narrator.deliver(self.now, (from, to), frame);
            }
        }
        match frame {
            Frame::Hello(hello) => self.probe(match hello.role {
                Role::Peer => Probe::HelloPeer,
                Role::Client => Probe::HelloClient,
                Role::InitialMember => Probe::HelloInitialMember,
                Role::Admission => Probe::HelloAdmission,
                Role::Snapshot => Probe::HelloSnapshot,
            }),
            Frame::Welcome(_) => self.probe(Probe::Welcomed),
            Frame::Rejected(rejected) => self.count_rejected_hello(&rejected.reason),
            Frame::Bootstrap(_) => self.probe(Probe::BootstrapReport),
            Frame::Admit(_) => self.probe(Probe::Admitted),
            Frame::Message(_) | Frame::BackupReport(_) => {}
            Frame::Request { request, .. } => self.count_request(request),
            Frame::Reply { reply, .. } => self.count_answer(&reply.answer),
            Frame::Forward { .. } => self.probe(Probe::Forwarded),
            Frame::ForwardReply { reply, .. } => self.count_forwarded_answer(&reply.answer),
            Frame::Ping { .. } => self.probe(Probe::Pinged),
            Frame::Pong { .. } => self.probe(Probe::Ponged),
            Frame::SnapshotOffer { .. } => self.probe(Probe::SnapshotOffered),
            Frame::SnapshotWant { offset: 0 } => self.probe(Probe::SnapshotBegun),
            Frame::SnapshotWant { .. } => self.probe(Probe::SnapshotGoesOn),
            Frame::SnapshotChunk { .. } => {}
            Frame::SnapshotAnswer(answer) => self.probe(match answer {
                SnapshotAnswer::Installed => Probe::SnapshotInstalled,
                SnapshotAnswer::NotNewer { .. } => Probe::SnapshotNotNewer,
                SnapshotAnswer::StaleTerm { .. } => Probe::SnapshotStale,
                SnapshotAnswer::NoRoom(_) => Probe::SnapshotNoRoom,
                SnapshotAnswer::Useless(_) => Probe::SnapshotUseless,
            }),
        }
    }

    /// Records the result of a client's operation.
    pub(crate) fn record_client_result(
        &mut self,
        client: usize,
        op: &Op,
        result: ClientResult<'_>,
    ) {
        // The request and its response are already hashed as frames. Hash the outcome as a number,
        // so that renaming a type does not change the trace hash.
        let outcome = match result.map_err(|error| error.outcome) {
            Ok(_) => 0,
            Err(Outcome::NotApplied) => 1,
            Err(Outcome::NotSent) => 2,
            Err(Outcome::Unknown) => 3,
            Err(Outcome::Applied) => 4,
        };
        self.hash.number(client as u64);
        self.hash.number(outcome);
        self.record_event(|| {
            let wanted = match op {
                Op::Write(command) | Op::KeyedWrite(_, command) => {
                    format!("for {}", start_of_command(command))
                }
                Op::Send(request) => format!("for {}", describe_request(request)),
                other => format!("for {other:?}"),
            };
            let text = match result {
                Ok(answer) => format!("{} {wanted}", describe_answer(answer)),
                Err(error) => format!("{:?} {wanted}: {}", error.outcome, error.what),
            };
            TraceEvent::Acted(Participant::Client(client), format!("gets {text}"))
        });
    }

    /// Counts the probe for the reason why a server rejected a connection.
    fn count_rejected_hello(&mut self, reason: &HelloReason) {
        self.probe(match reason {
            HelloReason::WrongCluster | HelloReason::OtherStateMachine => Probe::RejectedCluster,
            HelloReason::WrongNode { .. } => Probe::RejectedNode,
            HelloReason::Removed { .. } => Probe::RejectedRemoved,
            HelloReason::IncarnationMismatch { .. } => Probe::RejectedIncarnation,
            HelloReason::RolledBack { .. } => Probe::RejectedRegressed,
            HelloReason::NotAtAddress(_) => Probe::RejectedElsewhere,
            HelloReason::NoKey => Probe::RejectedKey,
            HelloReason::New => Probe::RejectedNew,
            HelloReason::AcceptorRemoved { .. } => Probe::RejectedByRemoved,
            HelloReason::Unsupported { .. }
            | HelloReason::Itself
            | HelloReason::Replaced { .. }
            | HelloReason::Denied(_)
            | HelloReason::Invalid(_) => return,
        });
    }

    /// Counts the probe for a client request that reached a server, if the request is a retried
    /// write or opens a session for a single write.
    fn count_request(&mut self, request: &Request) {
        match request {
            Request::Write { position: Some(at), .. }
                if !self.writes.insert((at.session, at.sequence)) =>
            {
                self.probe(Probe::WriteRepeated);
            }
            Request::Register { one_shot: true } => self.probe(Probe::RegisteredOnce),
            _ => {}
        }
    }

    /// Counts the probe for the kind of response that a client received.
    fn count_answer(&mut self, answer: &Answer) {
        self.probe(match answer {
            Answer::Registered { .. } => Probe::Registered,
            Answer::Written { .. } => Probe::Written,
            Answer::SessionEnded => Probe::SessionEnded,
            Answer::Members(_) => Probe::MembersAsked,
            Answer::Read(ReadAnswer { stale: false, .. }) => Probe::ReadConfirmed,
            Answer::Read(ReadAnswer { stale: true, .. }) => Probe::ReadLocally,
            Answer::Snapshot { .. } => Probe::SnapshotAsked,
            Answer::Report(_) => Probe::StatusAsked,
            Answer::WriteResult(WriteResult::Applied { .. }) => Probe::ResultApplied,
            Answer::WriteResult(WriteResult::Withdrawn { .. }) => Probe::ResultWithdrawn,
            Answer::UpgradeFinished { .. } => Probe::UpgradeFinished,
            Answer::Rejected(rejection) => return self.count_rejected_request(&rejection.reason),
            // Membership changes and leadership transfers are counted by the simulated client.
            _ => return,
        });
    }

    /// Counts the response to a forwarded request.
    ///
    /// `AnswerForgotten` has to be counted here. A client that sends a write along two paths waits
    /// for only one response, so only the member that forwarded the late copy sees that rejection.
    fn count_forwarded_answer(&mut self, answer: &Answer) {
        self.probe(Probe::ForwardAnswered);
        if let Answer::Rejected(Rejection { reason: Reason::AnswerForgotten { .. }, .. }) = answer {
            self.probe(Probe::RejectedForgotten);
        }
    }

    /// Counts the probe for the reason why a client's request was rejected.
    fn count_rejected_request(&mut self, reason: &Reason) {
        self.probe(match reason {
            Reason::NoLeader => Probe::RejectedNoLeader,
            Reason::NotLeader { .. } => Probe::RejectedNotLeader,
            Reason::LeaderLost => Probe::RejectedLeaderLost,
            Reason::Busy { .. } => Probe::RejectedBusy,
            Reason::SessionExpired { .. } => Probe::RejectedExpired,
            Reason::AnswerForgotten { .. } => Probe::RejectedForgotten,
            Reason::ChangeInProgress => Probe::RejectedChanging,
            Reason::LeaderNotReady => Probe::RejectedYoung,
            Reason::HandingOver { .. } => Probe::RejectedHandingOver,
            Reason::NoNewQuorum { .. } => Probe::RejectedNoQuorum,
            Reason::NotMember { .. } => Probe::RejectedNotMember,
            Reason::LastMember => Probe::RejectedLastMember,
            Reason::NotVoter { .. } => Probe::RejectedNotVoter,
            Reason::AddressTaken { .. } => Probe::RejectedAddressTaken,
            Reason::Unreachable { .. } => Probe::RejectedUnreachable,
            Reason::Removed { .. } => Probe::RejectedServerRemoved,
            Reason::NotReady => Probe::RejectedNotReady,
            Reason::ShuttingDown => Probe::RejectedStopping,
            Reason::Full { .. } => Probe::RejectedFull,
            // `DiskFull` is counted by the simulated client. The other reasons have no probe.
            _ => return,
        });
    }
}

/// Text that describes a frame in the trace of a simulation run.
struct FrameDescription {
    text: String,
    brief: String,
    /// `true` for routine frames, such as pings, heartbeats and snapshot chunks.
    idle: bool,
}

/// Describes a frame for the trace of a simulation run.
fn describe_frame(frame: &Frame) -> FrameDescription {
    let (text, idle) = match frame {
        Frame::Message(message) => {
            return match &message.content {
                PeerContent::Whole(message) => FrameDescription {
                    text: message.to_string(),
                    brief: describe_message_briefly(message),
                    idle: matches!(message, Message::AppendEntries(_)),
                },
                PeerContent::Append(head, _) => describe_append(head),
            };
        }
        Frame::Hello(hello) => (format!("Hello as {:?}", hello.role), true),
        Frame::Welcome(_) => ("Welcome".into(), true),
        Frame::Rejected(rejected) => (format!("Rejected {:?}", rejected.reason), false),
        Frame::Bootstrap(_) => ("Bootstrap".into(), false),
        Frame::Admit(admit) => (format!("Admit {}", admit.id), false),
        Frame::Request { request, .. } => (describe_request(request), false),
        Frame::Forward { request, .. } => (format!("Forward {}", describe_request(request)), false),
        Frame::Reply { reply, .. } => (describe_answer(&reply.answer), false),
        Frame::ForwardReply { reply, .. } => {
            (format!("ForwardReply {}", describe_answer(&reply.answer)), false)
        }
        Frame::SnapshotOffer { info, .. } => (format!("SnapshotOffer {}", info.id), false),
        Frame::SnapshotWant { offset } => (format!("SnapshotWant {offset}"), true),
        Frame::SnapshotChunk { offset, .. } => (format!("SnapshotChunk {offset}"), true),
        Frame::SnapshotAnswer(answer) => (format!("SnapshotAnswer {answer:?}"), false),
        Frame::BackupReport(report) => (format!("BackupReport {:?}", report.check), true),
        Frame::Ping { .. } => ("Ping".into(), true),
        Frame::Pong { .. } => ("Pong".into(), true),
    };
    FrameDescription { brief: text.clone(), text, idle }
}

/// Describes an `AppendEntries` message by its header.
fn describe_append(head: &AppendHead) -> FrameDescription {
    let first = head.prev_log_id.index.next();
    let last = Index(head.prev_log_id.index.0 + u64::from(head.count));
    let range = if first == last { first.to_string() } else { format!("{first}..{last}") };
    let (term, prev) = (head.term, head.prev_log_id);
    let text =
        format!("AppendEntries term={term} prev={prev} [{range}] commit={}", head.commit_index);
    FrameDescription { text, brief: format!("AppendEntries {range}@{term}"), idle: head.count == 0 }
}

/// Returns a label for a Raft message that is short enough for an arrow in a sequence diagram.
fn describe_message_briefly(message: &Message) -> String {
    let verdict = |what: &str, answer: &VoteResponse| match answer.rejection {
        None => format!("{what} granted, t{}", answer.term),
        Some(VoteRejection::StaleTerm) => format!("{what} refused: t{}", answer.term),
        Some(VoteRejection::AlreadyVoted { candidate }) => {
            format!("{what} refused: voted {candidate}")
        }
        Some(VoteRejection::LogBehind { last_log_id }) => {
            format!("{what} refused: {last_log_id}")
        }
        Some(VoteRejection::LeaderAlive { leader }) => format!("{what} refused: {leader} leads"),
    };
    match message {
        Message::PreVote(ask) => format!("PreVote t{} {}", ask.term, ask.last_log_id),
        Message::RequestVote(ask) => format!("RequestVote t{} {}", ask.term, ask.last_log_id),
        Message::PreVoteResponse(answer) => verdict("pre-vote", answer),
        Message::RequestVoteResponse(answer) => verdict("vote", answer),
        Message::AppendEntries(append) => format!("heartbeat t{}", append.term),
        Message::AppendEntriesResponse(answer) => match answer.result {
            AppendResult::Match(index) => format!("match {index}, t{}", answer.term),
            AppendResult::Conflict { prev_index, hint } => {
                format!("conflict {prev_index}, has {hint}")
            }
            AppendResult::StaleTerm => format!("stale term, t{}", answer.term),
        },
        Message::TimeoutNow { term } => format!("TimeoutNow t{term}"),
        Message::ReadIndex(_) | Message::ReadIndexResponse(_) => message.to_string(),
    }
}

/// Describes a client's request for the trace.
fn describe_request(request: &Request) -> String {
    match request {
        Request::Write { position, command, .. } => {
            let (session, sequence) = position.map_or((0, 0), |at| (at.session, at.sequence));
            format!("Write {session}/{sequence} {}", start_of_command(command))
        }
        Request::Register { .. } => "Register".into(),
        Request::Report(_) => "Status".into(),
        other => format!("{other:?}"),
    }
}

/// Returns the first 16 characters of a command, which is enough to recognize it in the trace.
fn start_of_command(command: &[u8]) -> String {
    let text = command.strip_prefix(&[MESSAGE_FORMAT]).unwrap_or(command);
    format!("{:?}", String::from_utf8_lossy(text).chars().take(16).collect::<String>())
}

/// Describes an answer to a client for the trace.
fn describe_answer(answer: &Answer) -> String {
    match answer {
        Answer::Written { at, .. } => format!("Written {at}"),
        Answer::Registered { session } => format!("Registered {session}"),
        Answer::Rejected(rejection) => {
            format!("Rejected {:?}, {:?}", rejection.reason, rejection.outcome)
        }
        Answer::Members(_) => "Members".into(),
        Answer::Report(_) => "Status".into(),
        other => format!("{other:?}"),
    }
}
