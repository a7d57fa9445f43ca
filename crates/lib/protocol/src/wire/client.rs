//! Encodes and decodes client requests and replies.
//!
//! Clients and servers exchange `Request` and `Reply` frames. When a follower forwards a request to
//! the leader, it uses `Forward` and `ForwardReply` frames, which have the same bodies.
//!
//! State machine commands, queries and responses are sent in the frame's trailer, and their CRC32C
//! is sent in the body.

use bytes::Bytes;
use serde::Serialize;

use super::Frame;
use super::body::{Decoded, Fields, encode_u128, unknown};
use super::frame::{EncodedFrame, Kind};
use super::pb::reply::Answer as AnswerVariant;
use super::pb::request::Ask;
use super::pb::{self, Empty};
use super::users::{decode_admin_command, decode_users, encode_admin_command, encode_users};
use crate::CertificateName;
use crate::address::ip_from_bytes;
use crate::idempotency::IdempotencyKey;
use crate::report::Sections;
use crate::request::{
    Answer, Consistency, MemberChange, ReadAnswer, Reply, Request, WaitCondition,
};
use crate::session::{ClientId, SessionPosition, WriteResult};
use crate::users::UserId;

const CORRUPT_COMMAND: &str = "the command does not match its checksum";
pub(super) const CORRUPT_RESPONSE: &str = "the response does not match its checksum";

/// Encodes a request as a `Request` or `Forward` frame. `body` must already contain the request ID
/// and, for a forwarded request, the original sender. A large command is not copied.
pub(super) fn encode_request(kind: Kind, body: pb::Request, request: &Request) -> EncodedFrame {
    let mut trailer = Bytes::new();
    let ask = match request {
        Request::Register { one_shot } => Ask::Register(pb::Register { one_shot: *one_shot }),
        &Request::Write { position, follows, key, ref command } => {
            let [session, sequence, lowest_unacknowledged] = SessionPosition::to_numbers(position);
            let command_crc = attach(command.clone(), &mut trailer);
            let key = key.map(pb::IdempotencyKey::from);
            Ask::Write(pb::Write {
                session,
                sequence,
                lowest_unacknowledged,
                command_crc,
                key,
                follows,
            })
        }
        Request::EndSession { session } => Ask::EndSession(*session),
        Request::Read { query, consistency, wait } => {
            Ask::Read(pb::Read::of(attach(query.clone(), &mut trailer), *consistency, *wait))
        }
        // A barrier is never forwarded. To another process, it is a read without a query.
        Request::Barrier(consistency) => {
            Ask::Read(pb::Read::of(attach(Bytes::new(), &mut trailer), *consistency, None))
        }
        Request::Members => Ask::Members(Empty {}),
        Request::Change { request, change } => {
            let body = pb::Change::of(*request, change);
            match change {
                MemberChange::Add(_) => Ask::AddMember(body),
                MemberChange::AddLearner(_) => Ask::AddLearner(body),
                MemberChange::Invite { is_learner: false, .. } => Ask::InviteVoter(body),
                MemberChange::Invite { .. } => Ask::InviteLearner(body),
                MemberChange::Remove(_) => Ask::RemoveMember(body),
                MemberChange::Demote(_) => Ask::DemoteMember(body),
                MemberChange::Replace { .. } => Ask::ReplaceMember(body),
                MemberChange::Update { .. } => Ask::UpdateMember(body),
            }
        }
        Request::Transfer { to } => Ask::Transfer(pb::Transfer { to: to.clone() }),
        Request::Snapshot => Ask::Snapshot(Empty {}),
        &Request::Report(Sections { events_after, tail, diagnosis, top_seconds }) => {
            Ask::Report(pb::Sections { events_after, tail, diagnosis, top_seconds })
        }
        Request::Init => Ask::Init(Empty {}),
        Request::AcceptLoss => Ask::AcceptLoss(Empty {}),
        Request::Verify => Ask::Verify(Empty {}),
        Request::Hash { at } => Ask::Hash(at.0),
        Request::Fetch { checkpoint, request } => {
            let request_crc = attach(request.clone(), &mut trailer);
            Ask::Fetch(pb::Fetch { checkpoint: checkpoint.0, request_crc })
        }
        Request::Resync { member } => Ask::Resync(member.clone()),
        Request::ChooseState { member } => Ask::ChooseState(member.clone()),
        Request::Result(request) => Ask::Result((*request).into()),
        Request::FinishUpgrade => Ask::FinishUpgrade(Empty {}),
        &Request::Administer { session, sequence, lowest_unacknowledged, ref command } => {
            let command_crc = attach(encode_admin_command(command), &mut trailer);
            Ask::Administer(pb::Write {
                session,
                sequence,
                lowest_unacknowledged,
                command_crc,
                key: None,
                follows: None,
            })
        }
        Request::Users { audit_records } => Ask::Users(*audit_records),
    };
    EncodedFrame::seal_small(kind, &pb::Request { ask: Some(ask), ..body }, trailer)
}

/// Decodes and validates a `Request` or `Forward` frame.
pub(super) fn decode_request(fields: Fields, body: Bytes, trailer: Bytes) -> Decoded<Frame> {
    let body: pb::Request = fields.decode(body)?;
    let owner = fields.optional_u128(body.owner)?.map_or(ClientId::default(), ClientId);
    let user = fields.optional_u128(body.user)?.map_or(UserId::ROOT, UserId);
    // These are only labels, so an invalid one is no reason to close the connection.
    let address = body.address.as_deref().and_then(ip_from_bytes);
    let certificate = body.certificate.as_deref().and_then(CertificateName::decode);
    let ask = body.ask.ok_or_else(|| unknown("request type", 0))?;
    let request = decode_ask(fields, ask, trailer)?;

    Ok(match fields.0 {
        Kind::Forward => Frame::Forward {
            id: body.id,
            client: body.client,
            owner,
            user,
            address,
            certificate,
            request,
        },
        _ => Frame::Request { id: body.id, request },
    })
}

fn decode_ask(fields: Fields, ask: Ask, trailer: Bytes) -> Decoded<Request> {
    let has_trailer =
        matches!(ask, Ask::Write(_) | Ask::Read(_) | Ask::Administer(_) | Ask::Fetch(_));
    if !has_trailer {
        fields.no_trailer(&trailer)?;
    }
    Ok(match ask {
        Ask::Register(pb::Register { one_shot }) => Request::Register { one_shot },
        Ask::Write(write) => Request::Write {
            position: SessionPosition::from_numbers([
                write.session,
                write.sequence,
                write.lowest_unacknowledged,
            ]),
            follows: write.follows,
            key: write.key.map(|key| key.validate(fields)).transpose()?,
            command: fields.checked_trailer(trailer, write.command_crc, CORRUPT_COMMAND)?,
        },
        Ask::EndSession(session) => Request::EndSession { session },
        Ask::Read(read) => read.validate(fields, trailer)?,
        Ask::Members(Empty {}) => Request::Members,
        Ask::AddMember(body) => body.into_add_request(fields, MemberChange::Add)?,
        Ask::AddLearner(body) => body.into_add_request(fields, MemberChange::AddLearner)?,
        Ask::InviteVoter(body) => body.into_add_request(fields, invite(false))?,
        Ask::InviteLearner(body) => body.into_add_request(fields, invite(true))?,
        Ask::RemoveMember(body) => {
            body.into_member_request(fields, |name, _| MemberChange::Remove(name))?
        }
        Ask::DemoteMember(body) => {
            body.into_member_request(fields, |name, _| MemberChange::Demote(name))?
        }
        Ask::ReplaceMember(body) => {
            body.into_member_request(fields, |old, new| MemberChange::Replace { old, new })?
        }
        Ask::UpdateMember(body) => body.into_member_request(fields, |member, address| {
            MemberChange::Update { member, address }
        })?,
        Ask::Transfer(pb::Transfer { to }) => {
            Request::Transfer { to: to.map(|to| fields.client_given_address(to)).transpose()? }
        }
        Ask::Snapshot(Empty {}) => Request::Snapshot,
        Ask::Report(pb::Sections { events_after, tail, diagnosis, top_seconds }) => {
            Request::Report(Sections { events_after, tail, diagnosis, top_seconds })
        }
        Ask::Init(Empty {}) => Request::Init,
        Ask::AcceptLoss(Empty {}) => Request::AcceptLoss,
        Ask::Verify(Empty {}) => Request::Verify,
        Ask::Hash(at) => Request::Hash { at: fields.index(at)? },
        Ask::Fetch(pb::Fetch { checkpoint, request_crc }) => Request::Fetch {
            checkpoint: fields.index(checkpoint)?,
            request: fields.checked_trailer(trailer, request_crc, CORRUPT_COMMAND)?,
        },
        Ask::ChooseState(member) => {
            Request::ChooseState { member: fields.client_given_address(member)? }
        }
        Ask::Resync(member) => Request::Resync { member: fields.client_given_address(member)? },
        Ask::Result(token) => Request::Result(token.validate(fields)?),
        Ask::FinishUpgrade(Empty {}) => Request::FinishUpgrade,
        Ask::Administer(write) => {
            let trailer = fields.checked_trailer(trailer, write.command_crc, CORRUPT_COMMAND)?;
            let command = decode_admin_command(&trailer);
            Request::Administer {
                session: write.session,
                sequence: write.sequence,
                lowest_unacknowledged: write.lowest_unacknowledged,
                command: command.ok_or_else(|| unknown("admin command type", 0))?,
            }
        }
        Ask::Users(audit_records) => Request::Users { audit_records },
    })
}

/// Encodes a reply as a `Reply` or `ForwardReply` frame. A large response is not copied.
pub(super) fn encode_reply(kind: Kind, id: u64, reply: &Reply) -> EncodedFrame {
    let mut trailer = Bytes::new();
    let answer = match &reply.answer {
        Answer::Registered { session } => AnswerVariant::Registered(*session),
        Answer::Written { at, response } => {
            let response_crc = attach(response.clone(), &mut trailer);
            AnswerVariant::Written(pb::Written { at: Some((*at).into()), response_crc })
        }
        Answer::LossAccepted => AnswerVariant::LossAccepted(Empty {}),
        Answer::SessionEnded => AnswerVariant::SessionEnded(Empty {}),
        &Answer::Read(ReadAnswer { ref response, applied, version, stale }) => {
            let applied = applied.0;
            let response_crc = attach(response.clone(), &mut trailer);
            AnswerVariant::Read(pb::ReadAnswer { applied, version, stale, response_crc })
        }
        Answer::Members(view) => AnswerVariant::Members(encode_report(view, &mut trailer)),
        Answer::Changed(changed) => AnswerVariant::Changed(changed.into()),
        Answer::Transferred { to } => AnswerVariant::Transferred(to.clone()),
        Answer::Snapshot { at, bytes } => {
            AnswerVariant::Snapshot(pb::SnapshotTaken { at: Some((*at).into()), bytes: *bytes })
        }
        Answer::Report(report) => AnswerVariant::Report(encode_report(report, &mut trailer)),
        Answer::WriteResult(write_result) => {
            if let WriteResult::Applied { response, .. } = write_result {
                trailer = response.clone();
            }
            AnswerVariant::WriteResult(write_result.into())
        }
        Answer::UpgradeFinished { format } => AnswerVariant::UpgradeFinished(*format),
        Answer::Users(view) => AnswerVariant::Users(attach(encode_users(view), &mut trailer)),
        Answer::Initialized { cluster } => AnswerVariant::Initialized(encode_u128(*cluster)),
        Answer::Verified(result) => AnswerVariant::Verified(encode_report(result, &mut trailer)),
        Answer::Hash(state) => AnswerVariant::Hash(encode_report(state, &mut trailer)),
        Answer::Fetched(data) => AnswerVariant::Fetched(attach(data.clone(), &mut trailer)),
        Answer::Resynced { at } => AnswerVariant::Resynced((*at).into()),
        Answer::Rejected(rejection) => AnswerVariant::Rejected(rejection.into()),
    };
    let forwarded_to = reply.forwarded_to.clone();
    EncodedFrame::seal_small(kind, &pb::Reply { id, forwarded_to, answer: Some(answer) }, trailer)
}

/// Serializes a report as JSON into the trailer, and returns its checksum.
fn encode_report(report: &impl Serialize, trailer: &mut Bytes) -> u32 {
    let json = serde_json::to_vec(report).expect("a report always serializes to JSON");
    attach(json.into(), trailer)
}

/// Stores `bytes` as the trailer, and returns their checksum.
fn attach(bytes: Bytes, trailer: &mut Bytes) -> u32 {
    *trailer = bytes;
    crc32c::crc32c(trailer)
}

/// Decodes and validates a `Reply` or `ForwardReply` frame.
pub(super) fn decode_reply(fields: Fields, body: Bytes, trailer: Bytes) -> Decoded<Frame> {
    let body: pb::Reply = fields.decode(body)?;
    let answer = body.answer.ok_or_else(|| unknown("response type", 0))?;
    if !matches!(
        answer,
        AnswerVariant::Written(_)
            | AnswerVariant::Read(_)
            | AnswerVariant::WriteResult(_)
            | AnswerVariant::Users(_)
            | AnswerVariant::Members(_)
            | AnswerVariant::Report(_)
            | AnswerVariant::Verified(_)
            | AnswerVariant::Hash(_)
            | AnswerVariant::Fetched(_)
    ) {
        fields.no_trailer(&trailer)?;
    }
    let answer = match answer {
        AnswerVariant::Registered(session) => Answer::Registered { session },
        AnswerVariant::Written(pb::Written { at, response_crc }) => Answer::Written {
            at: fields.log_id(at)?,
            response: fields.checked_trailer(trailer, response_crc, CORRUPT_RESPONSE)?,
        },
        AnswerVariant::SessionEnded(Empty {}) => Answer::SessionEnded,
        AnswerVariant::Read(pb::ReadAnswer { applied, version, stale, response_crc }) => {
            let response = fields.checked_trailer(trailer, response_crc, CORRUPT_RESPONSE)?;
            Answer::Read(ReadAnswer { response, applied: fields.index(applied)?, version, stale })
        }
        AnswerVariant::Members(crc) => Answer::Members(fields.report(trailer, crc)?),
        AnswerVariant::Changed(changed) => Answer::Changed(changed.validate(fields)?),
        AnswerVariant::Transferred(to) => Answer::Transferred { to },
        AnswerVariant::Snapshot(pb::SnapshotTaken { at, bytes }) => {
            Answer::Snapshot { at: fields.log_id(at)?, bytes }
        }
        AnswerVariant::Report(crc) => Answer::Report(fields.report(trailer, crc)?),
        AnswerVariant::WriteResult(write_result) => {
            Answer::WriteResult(write_result.validate(fields, trailer)?)
        }
        AnswerVariant::UpgradeFinished(format) => Answer::UpgradeFinished { format },
        AnswerVariant::Users(crc) => {
            let corrupt = "the user list does not match its checksum";
            let trailer = fields.checked_trailer(trailer, crc, corrupt)?;
            let view = decode_users(&trailer).ok_or_else(|| unknown("user list format", 0))?;
            Answer::Users(Box::new(view))
        }
        AnswerVariant::Initialized(cluster) => {
            Answer::Initialized { cluster: fields.decode_u128(&cluster)? }
        }
        AnswerVariant::Verified(crc) => Answer::Verified(fields.report(trailer, crc)?),
        AnswerVariant::Hash(crc) => Answer::Hash(fields.report(trailer, crc)?),
        AnswerVariant::Fetched(crc) => {
            Answer::Fetched(fields.checked_trailer(trailer, crc, CORRUPT_RESPONSE)?)
        }
        AnswerVariant::LossAccepted(Empty {}) => Answer::LossAccepted,
        AnswerVariant::Resynced(at) => Answer::Resynced { at: fields.log_id(Some(at))? },
        AnswerVariant::Rejected(rejection) => Answer::Rejected(rejection.validate(fields)?),
    };
    let id = body.id;
    let reply = Reply { answer, forwarded_to: body.forwarded_to };
    Ok(match fields.0 {
        Kind::ForwardReply => Frame::ForwardReply { id, reply },
        _ => Frame::Reply { id, reply },
    })
}

impl From<IdempotencyKey> for pb::IdempotencyKey {
    fn from(key: IdempotencyKey) -> Self {
        Self { hash: Bytes::copy_from_slice(&key.hash()), retention_ms: key.retention_ms() }
    }
}

impl pb::IdempotencyKey {
    fn validate(self, fields: Fields) -> Decoded<IdempotencyKey> {
        let hash = fields.decode_u128(&self.hash)?.to_be_bytes();
        IdempotencyKey::from_parts(hash, self.retention_ms)
            .ok_or_else(|| unknown("idempotency key retention (ms)", self.retention_ms))
    }
}

impl pb::Read {
    fn of(query_crc: u32, consistency: Consistency, wait: Option<WaitCondition>) -> Self {
        Self {
            consistency: match consistency {
                Consistency::Linearizable => 1,
                Consistency::Local => 2,
            },
            query_crc,
            wait: wait.map(|WaitCondition { after, within }| pb::WaitCondition { after, within }),
        }
    }

    fn validate(self, fields: Fields, query: Bytes) -> Decoded<Request> {
        let corrupt = "the query does not match its checksum";
        let query = fields.checked_trailer(query, self.query_crc, corrupt)?;
        let consistency = match self.consistency {
            1 => Consistency::Linearizable,
            2 => Consistency::Local,
            other => return Err(unknown("read consistency level", other)),
        };
        let wait =
            self.wait.map(|pb::WaitCondition { after, within }| WaitCondition { after, within });
        Ok(Request::Read { query, consistency, wait })
    }
}

fn invite(is_learner: bool) -> impl FnOnce(String) -> MemberChange {
    move |address| MemberChange::Invite { address, is_learner }
}
