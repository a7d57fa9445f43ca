//! Encodes and decodes Raft messages, which are sent as frames of kind `Message`.

use bytes::Bytes;
use raftwright_core::{
    AppendEntries, AppendEntriesResponse, AppendResult, Message, ReadIndex, ReadIndexResponse,
    ReadRejected, RequestVote, VoteRejection, VoteResponse,
};
use raftwright_log::ENTRY_HEADER_BYTES;

use super::body::{Decoded, Fields, unknown};
use super::frame::{EncodedFrame, Kind};
use super::pb::append_entries_response::Result as ResultBody;
use super::pb::peer_message::Content;
use super::pb::read_index_response::Result as ReadResultBody;
use super::pb::vote_response::Rejection as VoteRejectionBody;
use super::pb::{self, Empty};
use super::{AppendHead, FitnessReport, LogDigest, PeerContent, PeerMessage};

/// Encodes a Raft message as a frame.
///
/// For an `AppendEntries`, `entries` must contain exactly the message's encoded entries, split into
/// any number of slices. The slices are not copied.
#[must_use]
pub fn encode_message(
    message: &Message,
    entries: &[Bytes],
    fitness: FitnessReport,
    digest: Option<LogDigest>,
) -> EncodedFrame {
    let content = match message {
        Message::AppendEntries(append) => {
            let AppendEntries { term, prev_log_id, commit_index, round, .. } = *append;
            let count = u32::try_from(append.entries.len()).unwrap_or(u32::MAX);
            let head = AppendHead { term, prev_log_id, commit_index, count, round };
            return seal_append(head, entries, fitness, digest);
        }
        Message::PreVote(vote) => Content::PreVote(vote.into()),
        Message::PreVoteResponse(response) => Content::PreVoteResponse(response.into()),
        Message::RequestVote(vote) => Content::RequestVote(vote.into()),
        Message::RequestVoteResponse(response) => Content::RequestVoteResponse(response.into()),
        Message::AppendEntriesResponse(response) => Content::AppendEntriesResponse(response.into()),
        Message::TimeoutNow { term } => Content::TimeoutNow(pb::TimeoutNow { term: term.0 }),
        Message::ReadIndex(ReadIndex { term, request }) => {
            Content::ReadIndex(pb::ReadIndex { term: term.0, request: *request })
        }
        Message::ReadIndexResponse(response) => Content::ReadIndexResponse(response.into()),
    };
    EncodedFrame::seal(Kind::Message, &body(content, fitness, None), Vec::new())
}

const fn body(
    content: Content,
    fitness: FitnessReport,
    digest: Option<pb::LogDigest>,
) -> pb::PeerMessage {
    pb::PeerMessage {
        free_log_bytes: fitness.free_log_bytes,
        is_full: fitness.is_full,
        is_stuck: fitness.is_stuck,
        is_corrupt: fitness.is_corrupt,
        has_lost_entries: fitness.has_lost_entries,
        needs_comparison: fitness.needs_comparison,
        is_suspicious: fitness.is_suspicious,
        has_accepted_loss: fitness.has_accepted_loss,
        content: Some(content),
        digest,
    }
}

/// Encodes a Raft message from its decoded form, [`PeerMessage`].
pub(super) fn reencode_message(message: &PeerMessage) -> EncodedFrame {
    let PeerMessage { fitness, digest, .. } = *message;
    match &message.content {
        PeerContent::Whole(whole) => encode_message(whole, &[], fitness, digest),
        PeerContent::Append(head, entries) => {
            seal_append(*head, std::slice::from_ref(entries), fitness, digest)
        }
    }
}

/// Encodes an `AppendEntries` frame whose trailer consists of `entries`.
fn seal_append(
    head: AppendHead,
    entries: &[Bytes],
    fitness: FitnessReport,
    digest: Option<LogDigest>,
) -> EncodedFrame {
    let append = pb::AppendEntries {
        term: head.term.0,
        prev_log_id: Some(head.prev_log_id.into()),
        commit_index: head.commit_index.0,
        count: head.count,
        bytes: entries.iter().map(|slice| slice.len() as u64).sum(),
        round: head.round,
    };
    let digest = digest.map(|LogDigest { through, value, responses, time }| pb::LogDigest {
        through: through.0,
        value,
        time,
        responses,
    });
    let body = body(Content::AppendEntries(append), fitness, digest);
    EncodedFrame::seal(Kind::Message, &body, entries.to_vec())
}

/// Decodes and validates a Raft message. The entries of an `AppendEntries` are left encoded.
pub(super) fn decode(fields: Fields, body: Bytes, trailer: Bytes) -> Decoded<PeerMessage> {
    let body: pb::PeerMessage = fields.decode(body)?;
    let fitness = FitnessReport {
        free_log_bytes: body.free_log_bytes,
        is_full: body.is_full,
        is_stuck: body.is_stuck,
        is_corrupt: body.is_corrupt,
        has_lost_entries: body.has_lost_entries,
        needs_comparison: body.needs_comparison,
        is_suspicious: body.is_suspicious,
        has_accepted_loss: body.has_accepted_loss,
    };
    let content = body.content.ok_or_else(|| unknown("Raft message type", 0))?;
    if !matches!(content, Content::AppendEntries(_)) {
        fields.no_trailer(&trailer)?;
    }
    let message = match content {
        Content::AppendEntries(append) => {
            let head = append.validate(fields, &trailer)?;
            let content = PeerContent::Append(head, trailer);
            let digest = body.digest.map(|digest| digest.validate(fields)).transpose()?;
            return Ok(PeerMessage { fitness, content, digest });
        }
        Content::PreVote(vote) => Message::PreVote(vote.validate(fields)?),
        Content::PreVoteResponse(response) => Message::PreVoteResponse(response.validate(fields)?),
        Content::RequestVote(vote) => Message::RequestVote(vote.validate(fields)?),
        Content::RequestVoteResponse(response) => {
            Message::RequestVoteResponse(response.validate(fields)?)
        }
        Content::AppendEntriesResponse(response) => {
            Message::AppendEntriesResponse(response.validate(fields)?)
        }
        Content::TimeoutNow(body) => Message::TimeoutNow { term: fields.term(body.term)? },
        Content::ReadIndex(body) => {
            let term = fields.term(body.term)?;
            let request = body.request;
            Message::ReadIndex(ReadIndex { term, request })
        }
        Content::ReadIndexResponse(body) => Message::ReadIndexResponse(body.validate(fields)?),
    };
    Ok(PeerMessage { fitness, content: PeerContent::Whole(message), digest: None })
}

impl pb::LogDigest {
    fn validate(self, fields: Fields) -> Decoded<LogDigest> {
        let Self { through, value, time, responses } = self;
        let (through, time) = (fields.index(through)?, fields.checked_number(time)?);
        Ok(LogDigest { through, value, responses, time })
    }
}

impl pb::AppendEntries {
    fn validate(self, fields: Fields, trailer: &Bytes) -> Decoded<AppendHead> {
        let head = AppendHead {
            term: fields.term(self.term)?,
            prev_log_id: fields.log_id(self.prev_log_id)?,
            commit_index: fields.index(self.commit_index)?,
            count: self.count,
            round: self.round,
        };
        if self.bytes != trailer.len() as u64 {
            return Err(fields.invalid("the entries do not have the stated size"));
        }
        if u64::from(self.count) * ENTRY_HEADER_BYTES as u64 > self.bytes {
            return Err(fields.invalid("the entry count is too large for the entries' size"));
        }
        if self.count == 0 && self.bytes > 0 {
            return Err(fields.invalid("the entry count is zero, but there is entry data"));
        }
        if head.prev_log_id.term > head.term {
            return Err(fields.invalid("the previous entry's term is higher than the leader's"));
        }
        Ok(head)
    }
}

impl From<&RequestVote> for pb::RequestVote {
    fn from(vote: &RequestVote) -> Self {
        Self {
            term: vote.term.0,
            last_log_id: Some(vote.last_log_id.into()),
            transfer: vote.transfer,
        }
    }
}

impl pb::RequestVote {
    fn validate(self, fields: Fields) -> Decoded<RequestVote> {
        Ok(RequestVote {
            term: fields.term(self.term)?,
            last_log_id: fields.log_id(self.last_log_id)?,
            transfer: self.transfer,
        })
    }
}

impl From<&VoteResponse> for pb::VoteResponse {
    fn from(response: &VoteResponse) -> Self {
        let rejection = response.rejection.map(|rejection| match rejection {
            VoteRejection::StaleTerm => VoteRejectionBody::StaleTerm(Empty {}),
            VoteRejection::AlreadyVoted { candidate } => {
                VoteRejectionBody::AlreadyVoted(candidate.0)
            }
            VoteRejection::LogBehind { last_log_id } => {
                VoteRejectionBody::LogBehind(last_log_id.into())
            }
            VoteRejection::LeaderAlive { leader } => VoteRejectionBody::LeaderAlive(leader.0),
        });
        Self { term: response.term.0, granted: rejection.is_none(), rejection }
    }
}

impl pb::VoteResponse {
    fn validate(self, fields: Fields) -> Decoded<VoteResponse> {
        let rejection = match (self.granted, self.rejection) {
            (true, None) => None,
            (true, Some(_)) => return Err(fields.invalid("the vote is both granted and rejected")),
            (false, rejection) => {
                Some(match rejection.ok_or_else(|| unknown("vote rejection reason", 0))? {
                    VoteRejectionBody::StaleTerm(Empty {}) => VoteRejection::StaleTerm,
                    VoteRejectionBody::AlreadyVoted(id) => {
                        VoteRejection::AlreadyVoted { candidate: fields.node_id(id)? }
                    }
                    VoteRejectionBody::LogBehind(id) => {
                        VoteRejection::LogBehind { last_log_id: fields.log_id(Some(id))? }
                    }
                    VoteRejectionBody::LeaderAlive(id) => {
                        VoteRejection::LeaderAlive { leader: fields.node_id(id)? }
                    }
                })
            }
        };
        Ok(VoteResponse { term: fields.term(self.term)?, rejection })
    }
}

impl From<&AppendEntriesResponse> for pb::AppendEntriesResponse {
    fn from(response: &AppendEntriesResponse) -> Self {
        let result = match response.result {
            AppendResult::Match(index) => ResultBody::Match(index.0),
            AppendResult::Conflict { prev_index, hint } => ResultBody::Conflict(pb::Conflict {
                prev_index: prev_index.0,
                hint: Some(hint.into()),
            }),
            AppendResult::StaleTerm => ResultBody::StaleTerm(Empty {}),
        };
        Self {
            term: response.term.0,
            last_index: response.last_index.0,
            commit_index: response.commit_index.0,
            result: Some(result),
            round: response.round,
        }
    }
}

impl pb::AppendEntriesResponse {
    fn validate(self, fields: Fields) -> Decoded<AppendEntriesResponse> {
        let result = match self.result.ok_or_else(|| unknown("AppendEntries result", 0))? {
            ResultBody::Match(index) => AppendResult::Match(fields.index(index)?),
            ResultBody::Conflict(conflict) => AppendResult::Conflict {
                prev_index: fields.index(conflict.prev_index)?,
                hint: fields.log_id(conflict.hint)?,
            },
            ResultBody::StaleTerm(Empty {}) => AppendResult::StaleTerm,
        };
        Ok(AppendEntriesResponse {
            term: fields.term(self.term)?,
            result,
            last_index: fields.index(self.last_index)?,
            commit_index: fields.index(self.commit_index)?,
            round: self.round,
        })
    }
}

impl From<&ReadIndexResponse> for pb::ReadIndexResponse {
    fn from(response: &ReadIndexResponse) -> Self {
        let result = match response.result {
            Ok(index) => ReadResultBody::Index(index.0),
            Err(ReadRejected::NotLeader { leader }) => {
                ReadResultBody::NotLeader(leader.map_or(0, |id| id.0))
            }
            Err(ReadRejected::HandingOver { to }) => ReadResultBody::HandingOver(to.0),
        };
        Self { term: response.term.0, request: response.request, result: Some(result) }
    }
}

impl pb::ReadIndexResponse {
    fn validate(self, fields: Fields) -> Decoded<ReadIndexResponse> {
        let result = match self.result.ok_or_else(|| unknown("ReadIndex result", 0))? {
            ReadResultBody::Index(index) => Ok(fields.index(index)?),
            ReadResultBody::NotLeader(0) => Err(ReadRejected::NotLeader { leader: None }),
            ReadResultBody::NotLeader(id) => {
                Err(ReadRejected::NotLeader { leader: Some(fields.node_id(id)?) })
            }
            ReadResultBody::HandingOver(id) => {
                Err(ReadRejected::HandingOver { to: fields.node_id(id)? })
            }
        };
        Ok(ReadIndexResponse { term: fields.term(self.term)?, request: self.request, result })
    }
}
