//! Refusal of a connection: `Refused`.

use bytes::Bytes;

use super::WireError;
use super::body::{Empty, Fields, encode_u128};
use super::peer::{
    ExpectedIdentityBody, PeerIdentityBody, ProtocolsBody, decode_expected_identity,
    decode_peer_identity, decode_protocols,
};
use crate::hello::{HelloReason, HelloRefused};

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RefusedBody {
    #[prost(message, optional, tag = "1")]
    refuser: Option<PeerIdentityBody>,
    #[prost(message, optional, tag = "2")]
    refused: Option<PeerIdentityBody>,
    /// Text of the reason, for receivers that do not know it.
    #[prost(string, tag = "3")]
    text: String,
    #[prost(
        oneof = "HelloReasonBody",
        tags = "10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25"
    )]
    reason: Option<HelloReasonBody>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum HelloReasonBody {
    #[prost(message, tag = "10")]
    Unsupported(UnsupportedBody),
    #[prost(message, tag = "11")]
    WrongCluster(Empty),
    #[prost(message, tag = "12")]
    WrongNode(ExpectedIdentityBody),
    #[prost(message, tag = "13")]
    Itself(Empty),
    #[prost(uint64, tag = "14")]
    Removed(u64),
    #[prost(bytes = "bytes", tag = "15")]
    IncarnationMismatch(Bytes),
    #[prost(uint64, tag = "16")]
    EpochRegressed(u64),
    #[prost(message, tag = "17")]
    DuplicateIdentity(DuplicateBody),
    #[prost(message, tag = "18")]
    New(Empty),
    #[prost(uint64, tag = "19")]
    AcceptorRemoved(u64),
    #[prost(string, tag = "20")]
    Invalid(String),
    #[prost(uint64, tag = "21")]
    Copied(u64),
    #[prost(uint64, tag = "22")]
    StartNotNamed(u64),
    #[prost(message, tag = "23")]
    NoKey(Empty),
    #[prost(string, tag = "24")]
    Denied(String),
    #[prost(message, tag = "25")]
    OtherStateMachine(Empty),
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct UnsupportedBody {
    #[prost(message, optional, tag = "1")]
    ours: Option<ProtocolsBody>,
    #[prost(message, optional, tag = "2")]
    theirs: Option<ProtocolsBody>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct DuplicateBody {
    #[prost(uint64, tag = "1")]
    epoch: u64,
    #[prost(fixed64, tag = "2")]
    nonce: u64,
}

impl From<&HelloRefused> for RefusedBody {
    fn from(refused: &HelloRefused) -> Self {
        let reason = match &refused.reason {
            HelloReason::Unsupported { ours, theirs } => {
                HelloReasonBody::Unsupported(UnsupportedBody {
                    ours: Some((*ours).into()),
                    theirs: Some((*theirs).into()),
                })
            }
            HelloReason::WrongCluster => HelloReasonBody::WrongCluster(Empty {}),
            HelloReason::WrongNode { believed } => HelloReasonBody::WrongNode(believed.into()),
            HelloReason::Itself => HelloReasonBody::Itself(Empty {}),
            HelloReason::Removed { at } => HelloReasonBody::Removed(at.0),
            HelloReason::IncarnationMismatch { known } => {
                HelloReasonBody::IncarnationMismatch(encode_u128(*known))
            }
            HelloReason::EpochRegressed { known } => HelloReasonBody::EpochRegressed(*known),
            HelloReason::DuplicateIdentity { epoch, nonce } => {
                HelloReasonBody::DuplicateIdentity(DuplicateBody { epoch: *epoch, nonce: *nonce })
            }
            HelloReason::New => HelloReasonBody::New(Empty {}),
            HelloReason::AcceptorRemoved { at } => HelloReasonBody::AcceptorRemoved(at.0),
            HelloReason::Invalid(what) => HelloReasonBody::Invalid(what.clone()),
            HelloReason::Copied { start } => HelloReasonBody::Copied(*start),
            HelloReason::StartNotNamed { start } => HelloReasonBody::StartNotNamed(*start),
            HelloReason::OtherStateMachine => HelloReasonBody::OtherStateMachine(Empty {}),
            HelloReason::NoKey => HelloReasonBody::NoKey(Empty {}),
            HelloReason::Denied(what) => HelloReasonBody::Denied(what.clone()),
        };
        Self {
            refuser: Some((&refused.refuser).into()),
            refused: Some((&refused.refused).into()),
            text: refused.why(),
            reason: Some(reason),
        }
    }
}

pub(super) fn decode_refused(fields: Fields, body: Bytes) -> Result<HelloRefused, WireError> {
    let body: RefusedBody = fields.decode(body)?;
    let reason = match body.reason {
        Some(HelloReasonBody::Unsupported(range)) => HelloReason::Unsupported {
            ours: decode_protocols(fields, range.ours)?,
            theirs: decode_protocols(fields, range.theirs)?,
        },
        Some(HelloReasonBody::WrongCluster(Empty {})) => HelloReason::WrongCluster,
        Some(HelloReasonBody::WrongNode(body)) => {
            HelloReason::WrongNode { believed: decode_expected_identity(fields, body)? }
        }
        Some(HelloReasonBody::Itself(Empty {})) => HelloReason::Itself,
        Some(HelloReasonBody::Removed(at)) => HelloReason::Removed { at: fields.index(at)? },
        Some(HelloReasonBody::IncarnationMismatch(known)) => {
            HelloReason::IncarnationMismatch { known: fields.decode_u128(&known)? }
        }
        Some(HelloReasonBody::EpochRegressed(known)) => HelloReason::EpochRegressed { known },
        Some(HelloReasonBody::DuplicateIdentity(DuplicateBody { epoch, nonce })) => {
            HelloReason::DuplicateIdentity { epoch, nonce }
        }
        Some(HelloReasonBody::New(Empty {})) => HelloReason::New,
        Some(HelloReasonBody::AcceptorRemoved(at)) => {
            HelloReason::AcceptorRemoved { at: fields.index(at)? }
        }
        Some(HelloReasonBody::Invalid(what)) => HelloReason::Invalid(what),
        Some(HelloReasonBody::Copied(start)) => HelloReason::Copied { start },
        Some(HelloReasonBody::StartNotNamed(start)) => HelloReason::StartNotNamed { start },
        Some(HelloReasonBody::OtherStateMachine(Empty {})) => HelloReason::OtherStateMachine,
        Some(HelloReasonBody::NoKey(Empty {})) => HelloReason::NoKey,
        Some(HelloReasonBody::Denied(what)) => HelloReason::Denied(what),
        // Only a newer version knows this reason: use its text instead.
        None => HelloReason::Invalid(body.text),
    };
    Ok(HelloRefused {
        reason,
        refuser: decode_peer_identity(fields, body.refuser)?,
        refused: decode_peer_identity(fields, body.refused)?,
    })
}
