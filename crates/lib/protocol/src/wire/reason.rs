//! Converts the rejection of a request ([`Rejection`]) to and from protobuf, as part of a `Reply`.

use super::body::{Decoded, Fields};
use super::frame::BODY_BYTES_MAX;
use super::pb::rejection::Reason as ReasonBody;
use super::pb::{self, Empty};
use crate::request::{Denial, InitObstacle, Outcome, Reason, Rejection};

/// Maximum length of a reason's text in bytes. A body has the text twice.
const TEXT_BYTES_MAX: usize = BODY_BYTES_MAX / 4;

impl From<&Rejection> for pb::Rejection {
    fn from(rejection: &Rejection) -> Self {
        let (mut reason, mut text) = (rejection.reason.clone(), rejection.reason.to_string());
        // A state machine's error may quote the client's command. An oversized body would make the
        // receiver close the connection, even if the receiver is another member.
        if text.len() > TEXT_BYTES_MAX {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
            reason = Reason::Invalid(text.clone());
        }
        Self {
            outcome: match rejection.outcome {
                Outcome::NotApplied | Outcome::NotSent => 1,
                Outcome::Unknown => 2,
                Outcome::Applied => 3,
            },
            text,
            reason: Some(reason.into()),
        }
    }
}

impl pb::Rejection {
    pub(super) fn validate(self, fields: Fields) -> Decoded<Rejection> {
        let outcome = match self.outcome {
            1 => Outcome::NotApplied,
            3 => Outcome::Applied,
            _ => Outcome::Unknown,
        };
        let reason = match self.reason {
            Some(reason) => reason.validate(fields)?,
            // The reason was introduced by a newer version, so fall back to its text.
            None => Reason::Invalid(self.text),
        };
        Ok(Rejection { outcome, reason })
    }
}

impl From<Reason> for ReasonBody {
    fn from(reason: Reason) -> Self {
        match reason {
            Reason::NoLeader => Self::NoLeader(Empty {}),
            Reason::NotLeader { leader } => Self::NotLeader(pb::NotLeader { leader }),
            Reason::LeaderLost => Self::LeaderLost(Empty {}),
            Reason::Busy { what } => Self::Busy(what),
            Reason::DiskFull => Self::DiskFull(Empty {}),
            Reason::Full { what } => Self::Full(what),
            Reason::TooLarge { limit, size } => Self::TooLarge(pb::TooLarge { limit, size }),
            Reason::SessionExpired { session } => Self::SessionExpired(session),
            Reason::AnswerForgotten { session, sequence } => {
                Self::AnswerForgotten(pb::AnswerForgotten { session, sequence })
            }
            Reason::Withdrawn { at } => Self::Withdrawn(at.0),
            Reason::IdempotencyKeyReused { at } => Self::IdempotencyKeyReused(at.0),
            Reason::IdempotencyKeysFull { limit } => Self::IdempotencyKeysFull(limit),
            Reason::OtherClient { session } => Self::OtherClient(session),
            Reason::Diverged { at } => Self::Diverged(at.0),
            Reason::StatesDiffer { at } => Self::StatesDiffer(at.0),
            Reason::OtherStateMachine { name } => Self::OtherStateMachine(name),
            Reason::ChangeInProgress => Self::ChangeInProgress(Empty {}),
            Reason::LeaderNotReady => Self::LeaderNotReady(Empty {}),
            Reason::HandingOver { to } => Self::HandingOver(to),
            Reason::NoNewQuorum { down } => Self::NoNewQuorum(pb::Addresses { addresses: down }),
            Reason::NotMember { address } => Self::NotMember(address),
            Reason::NotVoter { address } => Self::NotVoter(address),
            Reason::LastMember => Self::LastMember(Empty {}),
            Reason::AddressTaken { address } => Self::AddressTaken(address),
            Reason::HasData { address } => Self::HasData(address),
            Reason::Denied { what, cause: Denial::NoLogin } => Self::NoLogin(what),
            Reason::Denied { what, cause: Denial::TokenRevoked } => Self::TokenRevoked(what),
            Reason::Denied { what, .. } => Self::Denied(what),
            Reason::Unreachable { address, error } => {
                Self::Unreachable(pb::Unreachable { address, error })
            }
            Reason::HostlessCluster { address } => Self::HostlessCluster(address),
            Reason::Removed { at } => Self::Removed(at.0),
            Reason::NotReady => Self::NotReady(Empty {}),
            Reason::CannotInit(InitObstacle::HasCluster) => Self::HasCluster(Empty {}),
            Reason::CannotInit(InitObstacle::Joining) => Self::Joining(Empty {}),
            Reason::CannotInit(InitObstacle::Claimed { by }) => Self::Claimed(by),
            Reason::Invalid(what) => Self::Invalid(what),
            Reason::CannotApply { what } => Self::CannotApply(what),
            Reason::FilesLost => Self::FilesLost(Empty {}),
            Reason::ShuttingDown => Self::ShuttingDown(Empty {}),
        }
    }
}

impl ReasonBody {
    fn validate(self, fields: Fields) -> Decoded<Reason> {
        Ok(match self {
            Self::NoLeader(Empty {}) => Reason::NoLeader,
            Self::NotLeader(pb::NotLeader { leader }) => Reason::NotLeader { leader },
            Self::LeaderLost(Empty {}) => Reason::LeaderLost,
            Self::Busy(what) => Reason::Busy { what },
            Self::DiskFull(Empty {}) => Reason::DiskFull,
            Self::Full(what) => Reason::Full { what },
            Self::TooLarge(pb::TooLarge { limit, size }) => Reason::TooLarge { limit, size },
            Self::SessionExpired(session) => Reason::SessionExpired { session },
            Self::AnswerForgotten(pb::AnswerForgotten { session, sequence }) => {
                Reason::AnswerForgotten { session, sequence }
            }
            Self::Withdrawn(at) => Reason::Withdrawn { at: fields.index(at)? },
            Self::IdempotencyKeyReused(at) => {
                Reason::IdempotencyKeyReused { at: fields.index(at)? }
            }
            Self::IdempotencyKeysFull(limit) => Reason::IdempotencyKeysFull { limit },
            Self::OtherClient(session) => Reason::OtherClient { session },
            Self::StatesDiffer(at) => Reason::StatesDiffer { at: fields.index(at)? },
            Self::Diverged(at) => Reason::Diverged { at: fields.index(at)? },
            Self::OtherStateMachine(name) => Reason::OtherStateMachine { name },
            Self::ChangeInProgress(Empty {}) => Reason::ChangeInProgress,
            Self::LeaderNotReady(Empty {}) => Reason::LeaderNotReady,
            Self::HandingOver(to) => Reason::HandingOver { to },
            Self::NoNewQuorum(pb::Addresses { addresses }) => {
                Reason::NoNewQuorum { down: addresses }
            }
            Self::NotMember(address) => Reason::NotMember { address },
            Self::NotVoter(address) => Reason::NotVoter { address },
            Self::LastMember(Empty {}) => Reason::LastMember,
            Self::AddressTaken(address) => Reason::AddressTaken { address },
            Self::HasData(address) => Reason::HasData { address },
            Self::Denied(what) => Reason::denied(what),
            Self::NoLogin(what) => Reason::Denied { what, cause: Denial::NoLogin },
            Self::TokenRevoked(what) => Reason::Denied { what, cause: Denial::TokenRevoked },
            Self::Unreachable(pb::Unreachable { address, error }) => {
                Reason::Unreachable { address, error }
            }
            Self::HostlessCluster(address) => Reason::HostlessCluster { address },
            Self::Removed(at) => Reason::Removed { at: fields.index(at)? },
            Self::NotReady(Empty {}) => Reason::NotReady,
            Self::HasCluster(Empty {}) => Reason::CannotInit(InitObstacle::HasCluster),
            Self::Joining(Empty {}) => Reason::CannotInit(InitObstacle::Joining),
            Self::Claimed(by) => Reason::CannotInit(InitObstacle::Claimed { by }),
            Self::Invalid(what) => Reason::Invalid(what),
            Self::CannotApply(what) => Reason::CannotApply { what },
            Self::FilesLost(Empty {}) => Reason::FilesLost,
            Self::ShuttingDown(Empty {}) => Reason::ShuttingDown,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Reply;
    use crate::wire::Frame;

    #[test]
    fn a_long_reason_is_cut_to_fit_into_a_frame() {
        let answer = Rejection::not_applied(Reason::Invalid("€".repeat(BODY_BYTES_MAX))).into();
        let frame = Frame::ForwardReply { id: 1, reply: Reply { answer, forwarded_to: None } };
        assert!(Frame::from_bytes(&frame.to_bytes()).is_some());
    }
}
