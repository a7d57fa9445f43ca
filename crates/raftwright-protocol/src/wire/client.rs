//! Messages between clients and servers: `Request` and `Reply`, and their counterparts between a
//! follower and the leader, `Forward` and `ForwardReply`.
//!
//! Commands, queries and responses of the state machine are the frame's trailer. Their CRC32C is in
//! the body.

use bytes::Bytes;
use serde::Serialize;

use super::WireError;
use super::body::{Fields, Sender, encode_u128};
use super::frame::{EncodedFrame, Kind};
use super::pb::reply::Answer as AnswerVariant;
use super::pb::request::Ask as RequestVariant;
use super::pb::{self, Empty};
use super::users::{decode_admin_command, decode_users, encode_admin_command, encode_users};
use crate::report::Sections;
use crate::request::{
    Answer, Consistency, MemberChange, ReadAnswer, Reply, Request, WaitCondition,
};
use crate::session::{ClientId, WriteResult};
use crate::users::UserId;

const DAMAGED_COMMAND: &str = "a command that was damaged on the way";
pub(super) const DAMAGED_RESPONSE: &str = "a response that was damaged on the way";

/// Encodes a client's request as a frame of this kind. A follower that forwards the request adds its
/// sender. A large command is not copied.
pub(super) fn encode_request(
    kind: Kind,
    id: u64,
    Sender { client, owner, user }: Sender,
    request: &Request,
) -> EncodedFrame {
    let mut trailer = Bytes::new();
    let ask = match request {
        Request::Register { one_shot } => {
            RequestVariant::Register(pb::Register { one_shot: *one_shot })
        }
        Request::Write { session, sequence, lowest_unacknowledged, command } => {
            trailer = command.clone();
            RequestVariant::Write(pb::Write {
                session: *session,
                sequence: *sequence,
                lowest_unacknowledged: *lowest_unacknowledged,
                command_crc: crc32c::crc32c(command),
            })
        }
        Request::EndSession { session } => RequestVariant::EndSession(*session),
        Request::Read { query, consistency, wait } => {
            trailer = query.clone();
            RequestVariant::Read(pb::Read::of(query, *consistency, *wait))
        }
        Request::Members => RequestVariant::Members(Empty {}),
        Request::Change { request, change } => {
            let body = pb::Change::of(*request, change);
            match change {
                MemberChange::Add(_) => RequestVariant::AddMember(body),
                MemberChange::AddLearner(_) => RequestVariant::AddLearner(body),
                MemberChange::Invite { is_learner: false, .. } => RequestVariant::InviteVoter(body),
                MemberChange::Invite { .. } => RequestVariant::InviteLearner(body),
                MemberChange::Remove(_) => RequestVariant::RemoveMember(body),
                MemberChange::Demote(_) => RequestVariant::DemoteMember(body),
                MemberChange::Replace { .. } => RequestVariant::ReplaceMember(body),
                MemberChange::Update { .. } => RequestVariant::UpdateMember(body),
            }
        }
        Request::Transfer { to } => RequestVariant::Transfer(pb::Transfer { to: to.clone() }),
        Request::Snapshot => RequestVariant::Snapshot(Empty {}),
        &Request::Report(Sections { events_after, tail, diagnosis, top_seconds }) => {
            RequestVariant::Report(pb::Sections { events_after, tail, diagnosis, top_seconds })
        }
        Request::Init => RequestVariant::Init(Empty {}),
        Request::Verify => RequestVariant::Verify(Empty {}),
        Request::Hash { at } => RequestVariant::Hash(at.0),
        Request::Refill { member } => RequestVariant::Refill(member.clone()),
        Request::Result(request) => RequestVariant::Result((*request).into()),
        Request::FinishUpgrade => RequestVariant::FinishUpgrade(Empty {}),
        Request::Administer { session, sequence, lowest_unacknowledged, command } => {
            trailer = encode_admin_command(command);
            RequestVariant::Administer(pb::Write {
                session: *session,
                sequence: *sequence,
                lowest_unacknowledged: *lowest_unacknowledged,
                command_crc: crc32c::crc32c(&trailer),
            })
        }
        Request::Users { audit_records } => RequestVariant::Users(*audit_records),
    };
    let owner = owner.is_known().then(|| encode_u128(owner.0));
    let user = (!user.is_root()).then(|| encode_u128(user.0));
    let body = pb::Request { id, ask: Some(ask), client, owner, user };
    EncodedFrame::seal_small(kind, &body, trailer)
}

pub(super) fn decode_request(
    fields: Fields,
    body: Bytes,
    trailer: Bytes,
) -> Result<(u64, Sender, Request), WireError> {
    let body: pb::Request = fields.decode(body)?;
    let owner = body.owner.map(|owner| fields.decode_u128(&owner)).transpose()?;
    let user = body.user.map(|user| fields.decode_u128(&user)).transpose()?;
    let ask = fields.require_known(body.ask, "a request")?;
    let request = decode_ask(fields, ask, trailer)?;
    let owner = owner.map_or_else(ClientId::default, ClientId);
    let user = user.map_or(UserId::ROOT, UserId);
    Ok((body.id, Sender { client: body.client, owner, user }, request))
}

fn decode_ask(fields: Fields, ask: RequestVariant, trailer: Bytes) -> Result<Request, WireError> {
    let has_trailer = matches!(
        ask,
        RequestVariant::Write(_) | RequestVariant::Read(_) | RequestVariant::Administer(_)
    );
    if !has_trailer {
        fields.no_trailer(&trailer)?;
    }
    Ok(match ask {
        RequestVariant::Register(pb::Register { one_shot }) => Request::Register { one_shot },
        RequestVariant::Write(write) => Request::Write {
            session: write.session,
            sequence: write.sequence,
            lowest_unacknowledged: write.lowest_unacknowledged,
            command: fields.checked_trailer(trailer, write.command_crc, DAMAGED_COMMAND)?,
        },
        RequestVariant::EndSession(session) => Request::EndSession { session },
        RequestVariant::Read(read) => read.validate(fields, trailer)?,
        RequestVariant::Members(Empty {}) => Request::Members,
        RequestVariant::AddMember(body) => body.into_add_request(fields, MemberChange::Add)?,
        RequestVariant::AddLearner(body) => {
            body.into_add_request(fields, MemberChange::AddLearner)?
        }
        RequestVariant::InviteVoter(body) => body.into_add_request(fields, invite(false))?,
        RequestVariant::InviteLearner(body) => body.into_add_request(fields, invite(true))?,
        RequestVariant::RemoveMember(body) => {
            body.into_member_request(fields, |name, _| MemberChange::Remove(name))?
        }
        RequestVariant::DemoteMember(body) => {
            body.into_member_request(fields, |name, _| MemberChange::Demote(name))?
        }
        RequestVariant::ReplaceMember(body) => {
            body.into_member_request(fields, |old, new| MemberChange::Replace { old, new })?
        }
        RequestVariant::UpdateMember(body) => {
            body.into_member_request(fields, |member, address| MemberChange::Update {
                member,
                address,
            })?
        }
        RequestVariant::Transfer(pb::Transfer { to }) => {
            Request::Transfer { to: to.map(|to| fields.client_given_address(to)).transpose()? }
        }
        RequestVariant::Snapshot(Empty {}) => Request::Snapshot,
        RequestVariant::Report(pb::Sections { events_after, tail, diagnosis, top_seconds }) => {
            Request::Report(Sections { events_after, tail, diagnosis, top_seconds })
        }
        RequestVariant::Init(Empty {}) => Request::Init,
        RequestVariant::Verify(Empty {}) => Request::Verify,
        RequestVariant::Hash(at) => Request::Hash { at: fields.index(at)? },
        RequestVariant::Refill(member) => {
            Request::Refill { member: fields.client_given_address(member)? }
        }
        RequestVariant::Result(token) => Request::Result(token.validate(fields)?),
        RequestVariant::FinishUpgrade(Empty {}) => Request::FinishUpgrade,
        RequestVariant::Administer(write) => {
            let trailer = fields.checked_trailer(trailer, write.command_crc, DAMAGED_COMMAND)?;
            let command = decode_admin_command(&trailer);
            Request::Administer {
                session: write.session,
                sequence: write.sequence,
                lowest_unacknowledged: write.lowest_unacknowledged,
                command: fields.require_known(command, "a command for users and roles")?,
            }
        }
        RequestVariant::Users(audit_records) => Request::Users { audit_records },
    })
}

/// Encodes a server's reply to a client as a frame of this kind. A large response is not copied.
pub(super) fn encode_reply(kind: Kind, id: u64, reply: &Reply) -> EncodedFrame {
    let mut trailer = Bytes::new();
    let answer = match &reply.answer {
        Answer::Registered { session } => AnswerVariant::Registered(*session),
        Answer::Written { at, response } => {
            trailer = response.clone();
            let response_crc = crc32c::crc32c(response);
            AnswerVariant::Written(pb::Written { at: Some((*at).into()), response_crc })
        }
        Answer::SessionEnded => AnswerVariant::SessionEnded(Empty {}),
        Answer::Read(answer) => {
            trailer = answer.response.clone();
            AnswerVariant::Read(answer.into())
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
        Answer::Users(view) => {
            trailer = encode_users(view);
            AnswerVariant::Users(crc32c::crc32c(&trailer))
        }
        Answer::Initialized { cluster } => AnswerVariant::Initialized(encode_u128(*cluster)),
        Answer::Verified(result) => AnswerVariant::Verified(encode_report(result, &mut trailer)),
        Answer::Hash(state) => AnswerVariant::Hash(encode_report(state, &mut trailer)),
        Answer::Refilled { at } => AnswerVariant::Refilled((*at).into()),
        Answer::Refused(refusal) => AnswerVariant::Refused(refusal.into()),
    };
    let forwarded_to = reply.forwarded_to.clone();
    EncodedFrame::seal_small(kind, &pb::Reply { id, forwarded_to, answer: Some(answer) }, trailer)
}

/// Writes a report into the trailer, and returns its checksum.
fn encode_report(report: &impl Serialize, trailer: &mut Bytes) -> u32 {
    *trailer = serde_json::to_vec(report).expect("all keys of a report are strings").into();
    crc32c::crc32c(trailer)
}

pub(super) fn decode_reply(
    fields: Fields,
    body: Bytes,
    trailer: Bytes,
) -> Result<(u64, Reply), WireError> {
    let body: pb::Reply = fields.decode(body)?;
    let answer = fields.require_known(body.answer, "an answer")?;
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
    ) {
        fields.no_trailer(&trailer)?;
    }
    let answer = match answer {
        AnswerVariant::Registered(session) => Answer::Registered { session },
        AnswerVariant::Written(pb::Written { at, response_crc }) => Answer::Written {
            at: fields.log_id(at)?,
            response: fields.checked_trailer(trailer, response_crc, DAMAGED_RESPONSE)?,
        },
        AnswerVariant::SessionEnded(Empty {}) => Answer::SessionEnded,
        AnswerVariant::Read(answer) => Answer::Read(answer.validate(fields, trailer)?),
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
            let damaged = "a list of users that was damaged on the way";
            let trailer = fields.checked_trailer(trailer, crc, damaged)?;
            let view = fields.require_known(decode_users(&trailer), "a list of users")?;
            Answer::Users(Box::new(view))
        }
        AnswerVariant::Initialized(cluster) => {
            Answer::Initialized { cluster: fields.decode_u128(&cluster)? }
        }
        AnswerVariant::Verified(crc) => Answer::Verified(fields.report(trailer, crc)?),
        AnswerVariant::Hash(crc) => Answer::Hash(fields.report(trailer, crc)?),
        AnswerVariant::Refilled(at) => Answer::Refilled { at: fields.log_id(Some(at))? },
        AnswerVariant::Refused(refusal) => Answer::Refused(refusal.validate(fields)?),
    };
    Ok((body.id, Reply { answer, forwarded_to: body.forwarded_to }))
}

impl pb::Read {
    fn of(query: &Bytes, consistency: Consistency, wait: Option<WaitCondition>) -> Self {
        Self {
            consistency: match consistency {
                Consistency::Linearizable => 1,
                Consistency::Local => 2,
            },
            query_crc: crc32c::crc32c(query),
            wait: wait.map(|WaitCondition { after, within }| pb::WaitCondition { after, within }),
        }
    }

    fn validate(self, fields: Fields, query: Bytes) -> Result<Request, WireError> {
        let damaged = "a question that was damaged on the way";
        let query = fields.checked_trailer(query, self.query_crc, damaged)?;
        let consistency = match self.consistency {
            1 => Consistency::Linearizable,
            2 => Consistency::Local,
            other => {
                let value = u64::from(other);
                return Err(WireError::Unsupported { what: "a read of consistency", value });
            }
        };
        let wait =
            self.wait.map(|pb::WaitCondition { after, within }| WaitCondition { after, within });
        Ok(Request::Read { query, consistency, wait })
    }
}

impl From<&ReadAnswer> for pb::ReadAnswer {
    fn from(answer: &ReadAnswer) -> Self {
        Self {
            applied: answer.applied.0,
            version: answer.version,
            stale: answer.stale,
            response_crc: crc32c::crc32c(&answer.response),
        }
    }
}

impl pb::ReadAnswer {
    fn validate(self, fields: Fields, response: Bytes) -> Result<ReadAnswer, WireError> {
        let response = fields.checked_trailer(response, self.response_crc, DAMAGED_RESPONSE)?;
        let Self { version, stale, .. } = self;
        Ok(ReadAnswer { response, applied: fields.index(self.applied)?, version, stale })
    }
}

fn invite(is_learner: bool) -> impl FnOnce(String) -> MemberChange {
    move |address| MemberChange::Invite { address, is_learner }
}
