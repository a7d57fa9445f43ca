//! Converts the rejection of a connection to and from the body of a `Rejected` frame.

use bytes::Bytes;

use super::body::{Decoded, Fields, encode_u128};
use super::pb::rejected::Reason as HelloReasonBody;
use super::pb::{self, Empty};
use super::peer::{decode_expected_identity, decode_peer_identity, decode_protocols};
use crate::hello::{HelloReason, HelloRejected};

impl From<&HelloRejected> for pb::Rejected {
    fn from(rejected: &HelloRejected) -> Self {
        let reason = match rejected.reason.clone() {
            HelloReason::Unsupported { ours, theirs } => {
                HelloReasonBody::Unsupported(pb::Unsupported {
                    ours: Some(ours.into()),
                    theirs: Some(theirs.into()),
                })
            }
            HelloReason::WrongCluster => HelloReasonBody::WrongCluster(Empty {}),
            HelloReason::WrongNode { believed } => HelloReasonBody::WrongNode((&believed).into()),
            HelloReason::Itself => HelloReasonBody::Itself(Empty {}),
            HelloReason::Removed { at } => HelloReasonBody::Removed(at.0),
            HelloReason::IncarnationMismatch { known } => {
                HelloReasonBody::IncarnationMismatch(encode_u128(known))
            }
            HelloReason::NotAtAddress(found) => HelloReasonBody::NotAtAddress(found),
            HelloReason::Replaced { by } => {
                HelloReasonBody::Replaced(pb::Replaced { by: encode_u128(by), is_explicit: true })
            }
            HelloReason::New => HelloReasonBody::New(Empty {}),
            HelloReason::AcceptorRemoved { at } => HelloReasonBody::AcceptorRemoved(at.0),
            HelloReason::Invalid(what) => HelloReasonBody::Invalid(what),
            HelloReason::RolledBack { start } => HelloReasonBody::RolledBack(start),
            HelloReason::OtherStateMachine => HelloReasonBody::OtherStateMachine(Empty {}),
            HelloReason::NoKey => HelloReasonBody::NoKey(Empty {}),
            HelloReason::Denied(what) => HelloReasonBody::Denied(what),
        };
        Self {
            rejecter: Some((&rejected.rejecter).into()),
            rejected: Some((&rejected.rejected).into()),
            text: rejected.why(),
            reason: Some(reason),
        }
    }
}

pub(super) fn decode_rejected(fields: Fields, body: Bytes) -> Decoded<HelloRejected> {
    let body: pb::Rejected = fields.decode(body)?;
    // If the reason was introduced by a newer version, fall back to its text.
    let reason = match body.reason.unwrap_or(HelloReasonBody::Invalid(body.text)) {
        HelloReasonBody::Unsupported(range) => HelloReason::Unsupported {
            ours: decode_protocols(fields, range.ours)?,
            theirs: decode_protocols(fields, range.theirs)?,
        },
        HelloReasonBody::WrongCluster(Empty {}) => HelloReason::WrongCluster,
        HelloReasonBody::WrongNode(body) => {
            HelloReason::WrongNode { believed: decode_expected_identity(fields, body)? }
        }
        HelloReasonBody::Itself(Empty {}) => HelloReason::Itself,
        HelloReasonBody::Removed(at) => HelloReason::Removed { at: fields.index(at)? },
        HelloReasonBody::IncarnationMismatch(known) => {
            HelloReason::IncarnationMismatch { known: fields.decode_u128(&known)? }
        }
        HelloReasonBody::NotAtAddress(found) => HelloReason::NotAtAddress(found),
        HelloReasonBody::Replaced(pb::Replaced { by, is_explicit: true }) => {
            HelloReason::Replaced { by: fields.decode_u128(&by)? }
        }
        HelloReasonBody::Replaced(_) => HelloReason::WrongCluster,
        HelloReasonBody::New(Empty {}) => HelloReason::New,
        HelloReasonBody::AcceptorRemoved(at) => {
            HelloReason::AcceptorRemoved { at: fields.index(at)? }
        }
        HelloReasonBody::Invalid(what) => HelloReason::Invalid(what),
        HelloReasonBody::RolledBack(start) => HelloReason::RolledBack { start },
        HelloReasonBody::OtherStateMachine(Empty {}) => HelloReason::OtherStateMachine,
        HelloReasonBody::NoKey(Empty {}) => HelloReason::NoKey,
        HelloReasonBody::Denied(what) => HelloReason::Denied(what),
    };
    Ok(HelloRejected {
        reason,
        rejecter: decode_peer_identity(fields, body.rejecter)?,
        rejected: decode_peer_identity(fields, body.rejected)?,
    })
}
