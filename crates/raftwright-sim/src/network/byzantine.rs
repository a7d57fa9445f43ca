//! A faulty member: now and then it sends its peers other messages than its core produced. All of
//! them can be decoded.
//!
//! Raft promises nothing about members that lie. This module only sends lies that Raft survives all
//! the same: terms that are too low, too high or far too high, positions that do not exist, futile
//! requests for votes and pre-votes, revoked grants, commit indexes far ahead, acknowledgements of
//! fewer entries than there are or of impossible ones, and messages of leaders that never were,
//! which contain nothing new, deny committed entries or try to replace them. It leaves out lies
//! that make members accept something false that they cannot check:
//! - a vote that was not cast, or cast for another candidate: two leaders of one term;
//! - a log in an election that is better than the real one: a leader without committed entries;
//! - an acknowledgement of entries that are not durable, or not from that leader: a commit without
//!   a quorum;
//! - entries or a truncation in the name of a leader, above the entries that the receiver knows to
//!   be committed: they replace entries that were acknowledged to the true leader;
//! - a commit index together with an entry that is not committed, or with permission to read: the
//!   entry is applied;
//! - permission to read before the committed entries are applied: old state is shown.

use bytes::Bytes;
use raftwright_core::{
    AppendEntries, AppendEntriesResponse, AppendResult, EntryKind, EntryMeta, Index, LogId,
    Message, NodeId, Random, ReadIndex, ReadIndexResponse, ReadRefused, RequestVote, Term,
    VoteRefusal, VoteResponse,
};
use raftwright_log::{Kind, LogBuffer, encoded_len};
use raftwright_protocol::wire::{
    EncodedFrame, Frame, FrameDecoder, PeerContent, PeerMessage, RawFrame, encode_message,
};

use crate::world::random::pick;

/// Index or term that is far too high.
const FAR: u64 = 1 << 40;

/// Term so high that none is left for the next leader.
const LAST_TERM: u64 = (1 << 62) - 2;

/// Last log entry that the receiver of a false message knows to be committed, and the entry before
/// it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownCommit {
    /// Last committed entry.
    pub committed: LogId,
    /// Entry directly before `committed`.
    pub before: LogId,
}

/// Returns a false Raft message, which a byzantine member sends instead of this frame. Returns
/// `None` if the frame is no message between members.
pub(crate) fn false_message_for(
    frame: &EncodedFrame,
    known: KnownCommit,
    random: &mut Random,
) -> Option<EncodedFrame> {
    let PeerMessage { content, .. } = decode_peer_message(frame)?;
    let term = match &content {
        PeerContent::Whole(message) => message.term(),
        PeerContent::Append(head, _) => head.term,
    };
    let free_log_bytes = pick(random, [0, 1, 1 << 20, u64::MAX]);
    let said = match content {
        // Sometimes a message that does not correspond to the original one.
        _ if random.below(4) == 0 => unsolicited_message(term, known, random),
        PeerContent::Append(..) => false_append_request(term, known, random),
        PeerContent::Whole(message) => falsify_message(message, known, random),
    };
    let entries = match &said {
        Message::AppendEntries(append) if !append.entries.is_empty() => encode_entries(append),
        _ => Vec::new(),
    };
    Some(encode_message(&said, &entries, free_log_bytes, None))
}

/// Decodes a frame that contains a message between cluster members; returns `None` for other
/// frames.
fn decode_peer_message(frame: &EncodedFrame) -> Option<PeerMessage> {
    let mut decoder = FrameDecoder::new();
    decoder.set_frame_bytes_max(usize::MAX);
    frame.slices().for_each(|slice| decoder.buffer().extend_from_slice(slice));
    match RawFrame::decode(decoder.next_frame().ok()??).ok()? {
        Frame::Message(message) => Some(message),
        _ => None,
    }
}

/// Returns a random number for a field of a false message: small, far too high, or the maximum.
fn any_number(random: &mut Random) -> u64 {
    let near = random.below(100);
    let far = if random.below(9) == 0 { u64::MAX } else { FAR };
    pick(random, [0, 1, near, near, FAR - near, far])
}

/// Returns a random log position that the message decoder accepts: with an index and a term, or
/// with neither.
fn any_log_position(random: &mut Random) -> LogId {
    let (index, term) = (any_number(random), any_number(random));
    if index == 0 || term == 0 { LogId::default() } else { LogId::new(index, term) }
}

/// Returns the term, or a higher one at random.
fn raise_term(term: Term, random: &mut Random) -> Term {
    let near = random.below(5);
    Term(term.0.max(pick(random, [term.0 + near, term.0 + near, term.0 + near, LAST_TERM])))
}

/// Returns a random term, lower or far higher than this one. In a request or a refusal all are
/// harmless.
fn any_term(term: Term, random: &mut Random) -> Term {
    let lower = term.0.saturating_sub(random.below(4));
    let higher = raise_term(term, random);
    pick(random, [Term(lower), higher, Term(0), Term(u64::MAX)])
}

/// Replaces the contents of a Raft message by false ones that Raft must survive.
fn falsify_message(message: Message, known: KnownCommit, random: &mut Random) -> Message {
    match message {
        Message::PreVote(request) => Message::PreVote(RequestVote {
            term: any_term(request.term, random),
            last_log_id: any_log_position(random),
            transfer: random.below(2) == 0,
        }),
        Message::RequestVote(request) => false_vote_request(request.term, known, random),
        Message::PreVoteResponse(response) => Message::PreVoteResponse(VoteResponse {
            term: any_term(response.term, random),
            refusal: (random.below(2) == 0).then(|| false_vote_refusal(random)),
        }),
        Message::RequestVoteResponse(response) => Message::RequestVoteResponse(VoteResponse {
            term: any_term(response.term, random),
            refusal: Some(false_vote_refusal(random)),
        }),
        Message::AppendEntries(append) => false_append_request(append.term, known, random),
        Message::AppendEntriesResponse(response) => false_append_response(response, random),
        Message::TimeoutNow { term } => Message::TimeoutNow { term: any_term(term, random) },
        Message::ReadIndex(asked) => Message::ReadIndex(ReadIndex {
            term: any_term(asked.term, random),
            request: any_number(random),
        }),
        Message::ReadIndexResponse(response) => {
            let (leader, to) = (Some(NodeId(any_number(random))), NodeId(any_number(random)));
            let denial =
                pick(random, [ReadRefused::NotLeader { leader }, ReadRefused::HandingOver { to }]);
            let term = any_term(response.term, random);
            let request = response.request;
            Message::ReadIndexResponse(ReadIndexResponse { term, request, result: Err(denial) })
        }
    }
}

/// Returns a false Raft message that has nothing to do with the original one.
fn unsolicited_message(term: Term, known: KnownCommit, random: &mut Random) -> Message {
    match random.below(4) {
        0 => Message::TimeoutNow { term: any_term(term, random) },
        1 => false_vote_request(term, known, random),
        2 => false_append_request(term, known, random),
        _ => Message::PreVote(RequestVote {
            term: any_term(term, random),
            last_log_id: any_log_position(random),
            transfer: true,
        }),
    }
}

/// Returns a false `RequestVote`. It never claims a better log than the real one.
fn false_vote_request(term: Term, known: KnownCommit, random: &mut Random) -> Message {
    let last_log_id = pick(random, [LogId::default(), known.before]);
    let term = raise_term(term, random).next();
    Message::RequestVote(RequestVote { term, last_log_id, transfer: random.below(2) == 0 })
}

/// Returns a random reason to refuse a vote.
fn false_vote_refusal(random: &mut Random) -> VoteRefusal {
    match random.below(4) {
        0 => VoteRefusal::StaleTerm,
        1 => VoteRefusal::AlreadyVoted { candidate: NodeId(any_number(random)) },
        2 => VoteRefusal::LogBehind { last_log_id: any_log_position(random) },
        _ => VoteRefusal::LeaderAlive { leader: NodeId(any_number(random)) },
    }
}

/// Returns a false answer to `AppendEntries`. It never acknowledges more entries than are durable,
/// unless the leader can detect it.
fn false_append_response(mut response: AppendEntriesResponse, random: &mut Random) -> Message {
    response.result = match (random.below(4), response.result) {
        (0, AppendResult::Match(index)) => AppendResult::Match(Index(random.below(index.0 + 1))),
        (1, _) => AppendResult::Match(Index(FAR)),
        (2, _) => AppendResult::Conflict {
            prev_index: Index(any_number(random)),
            hint: any_log_position(random),
        },
        _ => AppendResult::StaleTerm,
    };
    if !matches!(response.result, AppendResult::Match(_)) {
        response.term = any_term(response.term, random);
    }
    response.last_index = Index(any_number(random));
    response.commit_index = Index(any_number(random));
    // The receiver detects a round that it never began, and an older round confirms nothing.
    response.round = pick(random, [0, response.round, FAR]);
    Message::AppendEntriesResponse(response)
}

/// Returns a false `AppendEntries` in the name of a leader, which the sender may even be.
fn false_append_request(term: Term, known: KnownCommit, random: &mut Random) -> Message {
    let KnownCommit { committed, before } = known;
    let other = committed.term.next();
    let mut append = AppendEntries {
        term: Term(raise_term(term, random).0.max(other.0)),
        prev_log_id: committed,
        entries: Vec::new(),
        commit_index: Index(any_number(random)),
        round: 0,
    };
    match random.below(4) {
        _ if committed.index.0 == 0 => {}
        0 => append.prev_log_id.term = other,
        1 => {
            let size = encoded_len(0) as u32;
            append.prev_log_id = before;
            append.entries = vec![EntryMeta { term: other, size, kind: EntryKind::Noop }];
        }
        2 => append.prev_log_id.term = Term(FAR + 1),
        _ => {}
    }
    Message::AppendEntries(append)
}

/// Encodes the log entries that a false `AppendEntries` names.
fn encode_entries(append: &AppendEntries) -> Vec<Bytes> {
    let at = append.prev_log_id.index.next();
    let mut buffer = LogBuffer::new(at);
    for meta in &append.entries {
        buffer.append(meta.term, Kind::NOOP, &[]);
    }
    buffer.slice(at, Index(at.0 + append.entries.len() as u64 - 1)).unwrap_or_default()
}
