//! Forges Raft messages for a Byzantine member, which occasionally sends its peers something other
//! than what its Raft core produced. Every forged message is well-formed enough to decode.
//!
//! Raft makes no guarantees about members that lie. This module therefore sends only forgeries that
//! a careful implementation can survive:
//!
//! - terms that are too low, too high, or extremely high;
//! - log positions that do not exist;
//! - vote and pre-vote requests that cannot succeed, and rejections in place of granted votes;
//! - commit indexes that are far ahead;
//! - acknowledgments of too few entries, or of entries that cannot exist;
//! - messages from a member that was never the leader, which contain nothing new, deny committed
//!   entries, or try to replace them.
//!
//! It does not send forgeries that the receiver cannot detect and that would break safety:
//!
//! - A vote that was never cast, or was cast for another candidate, could elect two leaders in one
//!   term.
//! - A candidate that claims a more up-to-date log than it has could become leader without all
//!   committed entries.
//! - An acknowledgment of entries that are not durable, or did not come from this leader, could
//!   commit them without a quorum.
//! - Entries or a truncation sent in a leader's name, above the receiver's commit index, could
//!   replace entries that were acknowledged to the real leader.
//! - A commit index sent along with an uncommitted entry, or with a successful `ReadIndex`
//!   response, could cause an uncommitted entry to be applied.
//! - Permission to read before the committed entries are applied could cause a stale read.

use bytes::Bytes;
use raftwright_core::{
    AppendEntries, AppendEntriesResponse, AppendResult, EntryKind, EntryMeta, Index, LogId,
    Message, NodeId, Random, ReadIndex, ReadIndexResponse, ReadRejected, RequestVote, Term,
    VoteRejection, VoteResponse,
};
use raftwright_log::{Kind, LogBuffer, encoded_len};
use raftwright_protocol::wire::{
    EncodedFrame, FitnessReport, Frame, FrameDecoder, PeerContent, PeerMessage, RawFrame,
    encode_message,
};

use crate::world::random::pick;

/// An index or term far above any that a run reaches.
const FAR: u64 = 1 << 40;

/// A term so high that no term is left for the next leader.
const LAST_TERM: u64 = (1 << 62) - 2;

/// The last log entry that the receiver of a forged message knows to be committed, and the entry
/// before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownCommit {
    /// Last committed entry.
    pub committed: LogId,
    /// Entry directly before `committed`.
    pub before: LogId,
}

/// Returns a forged Raft message to send in place of `frame`, or `None` if `frame` is not a Raft
/// message.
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
    let forged = match content {
        // Sometimes send a message that is unrelated to the original.
        _ if random.below(4) == 0 => unsolicited_message(term, known, random),
        PeerContent::Append(..) => false_append_request(term, known, random),
        PeerContent::Whole(message) => falsify_message(message, known, random),
    };
    let entries = match &forged {
        Message::AppendEntries(append) if !append.entries.is_empty() => encode_entries(append),
        _ => Vec::new(),
    };
    Some(encode_message(
        &forged,
        &entries,
        FitnessReport { free_log_bytes, ..FitnessReport::default() },
        None,
    ))
}

/// Decodes a frame that contains a Raft message. Returns `None` for any other frame.
fn decode_peer_message(frame: &EncodedFrame) -> Option<PeerMessage> {
    let mut decoder = FrameDecoder::default();
    decoder.set_frame_bytes_max(usize::MAX);
    for slice in frame.slices() {
        decoder.buffer().extend_from_slice(slice);
    }
    match RawFrame::decode(decoder.next_frame().ok()??).ok()? {
        Frame::Message(message) => Some(message),
        _ => None,
    }
}

/// Returns a random value for a field of a forged message: small, far too high, or `u64::MAX`.
fn any_number(random: &mut Random) -> u64 {
    let near = random.below(100);
    let far = if random.below(9) == 0 { u64::MAX } else { FAR };
    pick(random, [0, 1, near, near, FAR - near, far])
}

/// Returns a random log position that the message decoder accepts. The decoder requires the index
/// and the term to be either both zero or both nonzero.
fn any_log_position(random: &mut Random) -> LogId {
    let (index, term) = (any_number(random), any_number(random));
    if index == 0 || term == 0 { LogId::default() } else { LogId::new(index, term) }
}

/// Returns `term` or a random higher term.
fn raise_term(term: Term, random: &mut Random) -> Term {
    let near = random.below(5);
    Term(term.0.max(pick(random, [term.0 + near, term.0 + near, term.0 + near, LAST_TERM])))
}

/// Returns a random term, which may be lower or far higher than `term`. Any term is harmless in a
/// request or a rejection.
fn any_term(term: Term, random: &mut Random) -> Term {
    let lower = term.0.saturating_sub(random.below(4));
    let higher = raise_term(term, random);
    pick(random, [Term(lower), higher, Term(0), Term(u64::MAX)])
}

/// Replaces the contents of a Raft message with forged values that Raft must survive.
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
            rejection: (random.below(2) == 0).then(|| false_vote_rejection(random)),
        }),
        Message::RequestVoteResponse(response) => Message::RequestVoteResponse(VoteResponse {
            term: any_term(response.term, random),
            rejection: Some(false_vote_rejection(random)),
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
            let denial = pick(
                random,
                [ReadRejected::NotLeader { leader }, ReadRejected::HandingOver { to }],
            );
            let term = any_term(response.term, random);
            let request = response.request;
            Message::ReadIndexResponse(ReadIndexResponse { term, request, result: Err(denial) })
        }
    }
}

/// Returns a forged Raft message that is unrelated to the original.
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

/// Returns a forged `RequestVote`. It never claims a more up-to-date log than the sender has.
fn false_vote_request(term: Term, known: KnownCommit, random: &mut Random) -> Message {
    let last_log_id = pick(random, [LogId::default(), known.before]);
    let term = raise_term(term, random).next();
    Message::RequestVote(RequestVote { term, last_log_id, transfer: random.below(2) == 0 })
}

/// Returns a random reason for rejecting a vote request.
fn false_vote_rejection(random: &mut Random) -> VoteRejection {
    match random.below(4) {
        0 => VoteRejection::StaleTerm,
        1 => VoteRejection::AlreadyVoted { candidate: NodeId(any_number(random)) },
        2 => VoteRejection::LogBehind { last_log_id: any_log_position(random) },
        _ => VoteRejection::LeaderAlive { leader: NodeId(any_number(random)) },
    }
}

/// Returns a forged `AppendEntries` response. It acknowledges more entries than are durable only if
/// the leader can tell that the index is impossible.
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
    // Forged heartbeat rounds are safe. The leader detects a round that it never started, and an
    // old round confirms nothing.
    response.round = pick(random, [0, response.round, FAR]);
    Message::AppendEntriesResponse(response)
}

/// Returns a forged `AppendEntries`. The sender may or may not be the real leader.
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

/// Encodes a no-op log entry for each entry that a forged `AppendEntries` lists.
fn encode_entries(append: &AppendEntries) -> Vec<Bytes> {
    let at = append.prev_log_id.index.next();
    let mut buffer = LogBuffer::new(at);
    for meta in &append.entries {
        buffer.append(meta.term, Kind::NOOP, &[]);
    }
    buffer.slice(at, Index(at.0 + append.entries.len() as u64 - 1)).unwrap_or_default()
}
