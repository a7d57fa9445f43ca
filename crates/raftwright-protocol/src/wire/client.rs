//! Messages between clients and servers: `Request` and `Reply`, and their counterparts between a
//! follower and the leader, `Forward` and `ForwardReply`.
//!
//! Commands, queries and responses of the state machine are the frame's trailer. Their CRC32C is in
//! the body.

use bytes::Bytes;

use super::WireError;
use super::body::{Empty, Fields, LogIdBody, Sender, encode_u128};
use super::change::{ChangeBody, ChangedBody};
use super::diagnosis::DiagnosisBody;
use super::frame::{EncodedFrame, Kind};
use super::reason::RefusalBody;
use super::stats::RecentBody;
use super::users::{decode_admin_command, decode_users, encode_admin_command, encode_users};
use super::view::{MembersBody, StatusBody};
use super::write_result::{RequestNameBody, WriteResultBody};
use crate::request::{
    Answer, Consistency, MemberChange, ReadAnswer, Reply, Request, WaitCondition,
};
use crate::session::{ClientId, WriteResult};
use crate::users::UserId;

#[derive(Clone, PartialEq, prost::Message)]
struct RequestBody {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(
        oneof = "RequestVariant",
        tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 20, 21, 22, 23, 24, 25"
    )]
    ask: Option<RequestVariant>,
    /// Only in a forward: the follower's number for its client.
    #[prost(uint64, tag = "30")]
    client: u64,
    /// Only in a forward: id of the client, the hash of its secret.
    #[prost(bytes = "bytes", optional, tag = "31")]
    owner: Option<Bytes>,
    /// Only in a forward: the user, unless it is root.
    #[prost(bytes = "bytes", optional, tag = "32")]
    user: Option<Bytes>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum RequestVariant {
    #[prost(message, tag = "2")]
    Register(RegisterBody),
    #[prost(message, tag = "3")]
    Write(WriteBody),
    #[prost(uint64, tag = "4")]
    EndSession(u64),
    #[prost(message, tag = "5")]
    Members(Empty),
    #[prost(message, tag = "6")]
    AddMember(ChangeBody),
    #[prost(message, tag = "7")]
    RemoveMember(ChangeBody),
    #[prost(message, tag = "8")]
    Transfer(TransferBody),
    #[prost(message, tag = "9")]
    Status(Empty),
    #[prost(message, tag = "10")]
    Recent(AskRecentBody),
    #[prost(message, tag = "11")]
    Read(ReadBody),
    #[prost(message, tag = "12")]
    Snapshot(Empty),
    #[prost(message, tag = "13")]
    DemoteMember(ChangeBody),
    #[prost(message, tag = "14")]
    ReplaceMember(ChangeBody),
    #[prost(message, tag = "15")]
    UpdateMember(ChangeBody),
    #[prost(message, tag = "20")]
    Why(Empty),
    #[prost(message, tag = "21")]
    Result(RequestNameBody),
    #[prost(message, tag = "22")]
    FinishUpgrade(Empty),
    /// The trailer contains the command.
    #[prost(message, tag = "23")]
    Administer(WriteBody),
    /// Maximum number of audit records to return.
    #[prost(uint32, tag = "24")]
    Users(u32),
    #[prost(message, tag = "25")]
    Init(Empty),
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct ReadBody {
    /// 1 linearizable, 2 local.
    #[prost(uint32, tag = "1")]
    consistency: u32,
    #[prost(fixed32, tag = "2")]
    query_crc: u32,
    #[prost(message, optional, tag = "3")]
    wait: Option<WaitBody>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct WaitBody {
    #[prost(uint64, tag = "1")]
    after: u64,
    #[prost(uint32, tag = "2")]
    within: u32,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct AskRecentBody {
    #[prost(uint64, tag = "1")]
    after: u64,
    #[prost(uint32, tag = "2")]
    tail: u32,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct RegisterBody {
    #[prost(bool, tag = "1")]
    one_shot: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct WriteBody {
    #[prost(uint64, tag = "1")]
    session: u64,
    #[prost(uint64, tag = "2")]
    sequence: u64,
    #[prost(uint64, tag = "3")]
    lowest_unacknowledged: u64,
    #[prost(fixed32, tag = "4")]
    command_crc: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TransferBody {
    #[prost(string, optional, tag = "1")]
    to: Option<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReplyBody {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, optional, tag = "2")]
    forwarded_to: Option<String>,
    #[prost(
        oneof = "AnswerVariant",
        tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 20, 21, 22, 24, 25"
    )]
    answer: Option<AnswerVariant>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum AnswerVariant {
    #[prost(uint64, tag = "3")]
    Registered(u64),
    #[prost(message, tag = "4")]
    Written(WrittenBody),
    #[prost(message, tag = "5")]
    SessionEnded(Empty),
    #[prost(message, tag = "6")]
    Members(MembersBody),
    #[prost(message, tag = "7")]
    Changed(ChangedBody),
    #[prost(string, tag = "8")]
    Transferred(String),
    #[prost(message, tag = "9")]
    Status(StatusBody),
    #[prost(message, tag = "10")]
    Refused(RefusalBody),
    #[prost(message, tag = "11")]
    Recent(RecentBody),
    #[prost(message, tag = "12")]
    Read(ReadAnswerBody),
    #[prost(message, tag = "13")]
    Snapshot(SnapshotBody),
    #[prost(message, tag = "20")]
    Why(DiagnosisBody),
    #[prost(message, tag = "21")]
    WriteResult(WriteResultBody),
    #[prost(uint32, tag = "22")]
    UpgradeFinished(u32),
    /// Checksum of the trailer, which contains the users.
    #[prost(fixed32, tag = "24")]
    Users(u32),
    #[prost(bytes = "bytes", tag = "25")]
    Initialized(Bytes),
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct SnapshotBody {
    #[prost(message, optional, tag = "1")]
    at: Option<LogIdBody>,
    #[prost(uint64, tag = "2")]
    bytes: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct ReadAnswerBody {
    #[prost(uint64, tag = "1")]
    applied: u64,
    #[prost(uint64, tag = "2")]
    version: u64,
    #[prost(bool, tag = "3")]
    stale: bool,
    #[prost(fixed32, tag = "4")]
    response_crc: u32,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct WrittenBody {
    #[prost(message, optional, tag = "1")]
    at: Option<LogIdBody>,
    #[prost(fixed32, tag = "2")]
    response_crc: u32,
}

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
            RequestVariant::Register(RegisterBody { one_shot: *one_shot })
        }
        Request::Write { session, sequence, lowest_unacknowledged, command } => {
            trailer = command.clone();
            RequestVariant::Write(WriteBody {
                session: *session,
                sequence: *sequence,
                lowest_unacknowledged: *lowest_unacknowledged,
                command_crc: crc32c::crc32c(command),
            })
        }
        Request::EndSession { session } => RequestVariant::EndSession(*session),
        Request::Read { query, consistency, wait } => {
            trailer = query.clone();
            RequestVariant::Read(ReadBody::of(query, *consistency, *wait))
        }
        Request::Members => RequestVariant::Members(Empty {}),
        Request::Change { request, change } => {
            let body = ChangeBody::of(*request, change);
            match change {
                MemberChange::Add(_) => RequestVariant::AddMember(body),
                MemberChange::Remove(_) => RequestVariant::RemoveMember(body),
                MemberChange::Demote(_) => RequestVariant::DemoteMember(body),
                MemberChange::Replace { .. } => RequestVariant::ReplaceMember(body),
                MemberChange::Update { .. } => RequestVariant::UpdateMember(body),
            }
        }
        Request::Transfer { to } => RequestVariant::Transfer(TransferBody { to: to.clone() }),
        Request::Snapshot => RequestVariant::Snapshot(Empty {}),
        Request::Status => RequestVariant::Status(Empty {}),
        Request::Why => RequestVariant::Why(Empty {}),
        Request::Init => RequestVariant::Init(Empty {}),
        Request::Result(request) => RequestVariant::Result((*request).into()),
        Request::FinishUpgrade => RequestVariant::FinishUpgrade(Empty {}),
        Request::Administer { session, sequence, lowest_unacknowledged, command } => {
            trailer = encode_admin_command(command);
            RequestVariant::Administer(WriteBody {
                session: *session,
                sequence: *sequence,
                lowest_unacknowledged: *lowest_unacknowledged,
                command_crc: crc32c::crc32c(&trailer),
            })
        }
        Request::Users { audit_records } => RequestVariant::Users(*audit_records),
        Request::Recent { after, tail } => {
            RequestVariant::Recent(AskRecentBody { after: *after, tail: *tail })
        }
    };
    let owner = owner.is_known().then(|| encode_u128(owner.0));
    let user = (!user.is_root()).then(|| encode_u128(user.0));
    let body = RequestBody { id, ask: Some(ask), client, owner, user };
    EncodedFrame::seal_small(kind, &body, trailer)
}

pub(super) fn decode_request(
    fields: Fields,
    body: Bytes,
    trailer: Bytes,
) -> Result<(u64, Sender, Request), WireError> {
    let body: RequestBody = fields.decode(body)?;
    let owner = body.owner.map(|owner| fields.decode_u128(&owner)).transpose()?;
    let user = body.user.map(|user| fields.decode_u128(&user)).transpose()?;
    let ask = fields.require_known(body.ask, "a request")?;
    let has_trailer = matches!(
        ask,
        RequestVariant::Write(_) | RequestVariant::Read(_) | RequestVariant::Administer(_)
    );
    if !has_trailer {
        fields.no_trailer(&trailer)?;
    }
    let request = match ask {
        RequestVariant::Register(RegisterBody { one_shot }) => Request::Register { one_shot },
        RequestVariant::Write(write) => {
            if write.command_crc != crc32c::crc32c(&trailer) {
                return Err(fields.invalid("a command that was damaged on the way"));
            }
            Request::Write {
                session: write.session,
                sequence: write.sequence,
                lowest_unacknowledged: write.lowest_unacknowledged,
                command: trailer,
            }
        }
        RequestVariant::EndSession(session) => Request::EndSession { session },
        RequestVariant::Read(read) => read.validate(fields, trailer)?,
        RequestVariant::Members(Empty {}) => Request::Members,
        RequestVariant::AddMember(body) => body.into_add_request(fields)?,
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
        RequestVariant::Transfer(TransferBody { to }) => {
            Request::Transfer { to: to.map(|to| fields.client_given_address(to)).transpose()? }
        }
        RequestVariant::Snapshot(Empty {}) => Request::Snapshot,
        RequestVariant::Status(Empty {}) => Request::Status,
        RequestVariant::Why(Empty {}) => Request::Why,
        RequestVariant::Init(Empty {}) => Request::Init,
        RequestVariant::Result(name) => Request::Result(name.into()),
        RequestVariant::FinishUpgrade(Empty {}) => Request::FinishUpgrade,
        RequestVariant::Administer(write) => {
            if write.command_crc != crc32c::crc32c(&trailer) {
                return Err(fields.invalid("a command that was damaged on the way"));
            }
            let command = decode_admin_command(&trailer);
            Request::Administer {
                session: write.session,
                sequence: write.sequence,
                lowest_unacknowledged: write.lowest_unacknowledged,
                command: fields.require_known(command, "a command for users and roles")?,
            }
        }
        RequestVariant::Users(audit_records) => Request::Users { audit_records },
        RequestVariant::Recent(AskRecentBody { after, tail }) => Request::Recent { after, tail },
    };
    let owner = owner.map_or_else(ClientId::default, ClientId);
    let user = user.map_or(UserId::ROOT, UserId);
    Ok((body.id, Sender { client: body.client, owner, user }, request))
}

/// Encodes a server's reply to a client as a frame of this kind. A large response is not copied.
pub(super) fn encode_reply(kind: Kind, id: u64, reply: &Reply) -> EncodedFrame {
    let mut trailer = Bytes::new();
    let answer = match &reply.answer {
        Answer::Registered { session } => AnswerVariant::Registered(*session),
        Answer::Written { at, response } => {
            trailer = response.clone();
            let response_crc = crc32c::crc32c(response);
            AnswerVariant::Written(WrittenBody { at: Some((*at).into()), response_crc })
        }
        Answer::SessionEnded => AnswerVariant::SessionEnded(Empty {}),
        Answer::Read(answer) => {
            trailer = answer.response.clone();
            AnswerVariant::Read(answer.into())
        }
        Answer::Members(view) => AnswerVariant::Members((&**view).into()),
        Answer::Changed(changed) => AnswerVariant::Changed(changed.into()),
        Answer::Transferred { to } => AnswerVariant::Transferred(to.clone()),
        Answer::Snapshot { at, bytes } => {
            AnswerVariant::Snapshot(SnapshotBody { at: Some((*at).into()), bytes: *bytes })
        }
        Answer::Status(status) => AnswerVariant::Status(status.as_ref().into()),
        Answer::WriteResult(write_result) => {
            if let WriteResult::Applied { response, .. } = write_result {
                trailer = response.clone();
            }
            AnswerVariant::WriteResult(write_result.into())
        }
        Answer::Why(diagnosis) => AnswerVariant::Why(diagnosis.as_ref().into()),
        Answer::UpgradeFinished { format } => AnswerVariant::UpgradeFinished(*format),
        Answer::Recent(recent) => AnswerVariant::Recent(recent.as_ref().into()),
        Answer::Users(view) => {
            trailer = encode_users(view);
            AnswerVariant::Users(crc32c::crc32c(&trailer))
        }
        Answer::Initialized { cluster } => AnswerVariant::Initialized(encode_u128(*cluster)),
        Answer::Refused(refusal) => AnswerVariant::Refused(refusal.into()),
    };
    let forwarded_to = reply.forwarded_to.clone();
    EncodedFrame::seal_small(kind, &ReplyBody { id, forwarded_to, answer: Some(answer) }, trailer)
}

pub(super) fn decode_reply(
    fields: Fields,
    body: Bytes,
    trailer: Bytes,
) -> Result<(u64, Reply), WireError> {
    let body: ReplyBody = fields.decode(body)?;
    let answer = fields.require_known(body.answer, "an answer")?;
    if !matches!(
        answer,
        AnswerVariant::Written(_)
            | AnswerVariant::Read(_)
            | AnswerVariant::WriteResult(_)
            | AnswerVariant::Users(_)
    ) {
        fields.no_trailer(&trailer)?;
    }
    let answer = match answer {
        AnswerVariant::Registered(session) => Answer::Registered { session },
        AnswerVariant::Written(written) => {
            if written.response_crc != crc32c::crc32c(&trailer) {
                return Err(fields.invalid("a response that was damaged on the way"));
            }
            Answer::Written { at: fields.log_id(written.at)?, response: trailer }
        }
        AnswerVariant::SessionEnded(Empty {}) => Answer::SessionEnded,
        AnswerVariant::Read(answer) => Answer::Read(answer.validate(fields, trailer)?),
        AnswerVariant::Members(view) => Answer::Members(Box::new(view.validate(fields)?)),
        AnswerVariant::Changed(changed) => Answer::Changed(changed.validate(fields)?),
        AnswerVariant::Transferred(to) => Answer::Transferred { to },
        AnswerVariant::Snapshot(SnapshotBody { at, bytes }) => {
            Answer::Snapshot { at: fields.log_id(at)?, bytes }
        }
        AnswerVariant::Status(status) => Answer::Status(Box::new(status.validate(fields)?)),
        AnswerVariant::WriteResult(write_result) => {
            Answer::WriteResult(write_result.validate(fields, trailer)?)
        }
        AnswerVariant::Why(body) => Answer::Why(Box::new(body.validate(fields)?)),
        AnswerVariant::UpgradeFinished(format) => Answer::UpgradeFinished { format },
        AnswerVariant::Recent(recent) => Answer::Recent(Box::new(recent.validate(fields)?)),
        AnswerVariant::Users(crc) => {
            if crc != crc32c::crc32c(&trailer) {
                return Err(fields.invalid("a list of users that was damaged on the way"));
            }
            let view = fields.require_known(decode_users(&trailer), "a list of users")?;
            Answer::Users(Box::new(view))
        }
        AnswerVariant::Initialized(cluster) => {
            Answer::Initialized { cluster: fields.decode_u128(&cluster)? }
        }
        AnswerVariant::Refused(refusal) => Answer::Refused(refusal.validate(fields)?),
    };
    Ok((body.id, Reply { answer, forwarded_to: body.forwarded_to }))
}

impl ReadBody {
    fn of(query: &Bytes, consistency: Consistency, wait: Option<WaitCondition>) -> Self {
        Self {
            consistency: match consistency {
                Consistency::Linearizable => 1,
                Consistency::Local => 2,
            },
            query_crc: crc32c::crc32c(query),
            wait: wait.map(|WaitCondition { after, within }| WaitBody { after, within }),
        }
    }

    fn validate(self, fields: Fields, query: Bytes) -> Result<Request, WireError> {
        if self.query_crc != crc32c::crc32c(&query) {
            return Err(fields.invalid("a question that was damaged on the way"));
        }
        let consistency = match self.consistency {
            1 => Consistency::Linearizable,
            2 => Consistency::Local,
            other => {
                let value = u64::from(other);
                return Err(WireError::Unsupported { what: "a read of consistency", value });
            }
        };
        let wait = self.wait.map(|WaitBody { after, within }| WaitCondition { after, within });
        Ok(Request::Read { query, consistency, wait })
    }
}

impl From<&ReadAnswer> for ReadAnswerBody {
    fn from(answer: &ReadAnswer) -> Self {
        Self {
            applied: answer.applied.0,
            version: answer.version,
            stale: answer.stale,
            response_crc: crc32c::crc32c(&answer.response),
        }
    }
}

impl ReadAnswerBody {
    fn validate(self, fields: Fields, response: Bytes) -> Result<ReadAnswer, WireError> {
        if self.response_crc != crc32c::crc32c(&response) {
            return Err(fields.invalid("a response that was damaged on the way"));
        }
        let Self { version, stale, .. } = self;
        Ok(ReadAnswer { response, applied: fields.index(self.applied)?, version, stale })
    }
}
