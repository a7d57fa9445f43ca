//! Texts of the protocol for people: the failure and its cause, in one line each. They name no
//! command or option, because each program has its own.

use std::fmt;

use super::{InitObstacle, Outcome, Reason, Refusal};

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotApplied => "not applied",
            Self::NotSent => "nothing was sent",
            Self::Unknown => "outcome unknown",
        })
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.outcome, self.reason)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoLeader => f.write_str("this server knows no leader at the moment"),
            Self::NotLeader { leader: Some(leader) } => {
                write!(f, "this server does not lead and cannot reach {leader}, which does")
            }
            Self::NotLeader { leader: None } => {
                f.write_str("this server does not lead and does not know who does")
            }
            Self::LeaderLost => f.write_str("the leader was lost while the request was under way"),
            Self::Busy { what } => write!(f, "too much is under way: {what}"),
            Self::DiskFull => {
                f.write_str("no room for the log on the disk of the leader or of a majority")
            }
            Self::Full { what } => write!(f, "the state machine does not take this: {what}"),
            Self::TooLarge { limit, size } => {
                write!(f, "the message has {size} bytes and the limit is {limit}")
            }
            Self::SessionExpired { session } => write!(
                f,
                "session {session} is not known any more: it was ended, or unused while many \
                 others were opened"
            ),
            Self::AnswerForgotten { session, sequence } => write!(
                f,
                "the answer to request {sequence} of session {session} is not kept any more, \
                 because the client declared that it does not need it"
            ),
            Self::Withdrawn { at } => write!(
                f,
                "a client asked for the outcome of this request before it was applied, which \
                 withdrew it at index {at}"
            ),
            Self::OtherClient { session } => {
                write!(f, "session {session} belongs to another client")
            }
            Self::Diverged { at } => write!(
                f,
                "this server has diverged from the other members at index {at}, and does not serve"
            ),
            Self::OtherStateMachine { name } => {
                write!(
                    f,
                    "the server runs the state machine {name:?}, and this client is made for another"
                )
            }
            Self::Invalid(what) => f.write_str(what),
            Self::ShuttingDown => f.write_str("this server is stopping"),
            Self::CannotInit(obstacle) => obstacle.fmt(f),
            other => other.fmt_about_members(f),
        }
    }
}

impl fmt::Display for InitObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HasCluster => {
                f.write_str("the data directory of this server already belongs to a cluster")
            }
            Self::Joining => f.write_str(
                "this server was started to join a cluster, or to create one with other servers",
            ),
            Self::Claimed { by } => write!(
                f,
                "a cluster exists already: {by} looks for one of its members at the address of \
                 this server"
            ),
        }
    }
}

impl Reason {
    /// Writes the text of those refusal reasons that concern the members of the cluster.
    fn fmt_about_members(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ChangeInProgress => f.write_str(
                "another membership change is under way, and only one is possible at a time",
            ),
            Self::LeaderNotReady => {
                f.write_str("the leader is new and cannot begin a membership change yet")
            }
            Self::HandingOver { to } => write!(f, "leadership is being handed over to {to}"),
            Self::NoNewQuorum { silent } => write!(
                f,
                "the changed cluster would have no majority, because {} did not answer",
                silent.join(", ")
            ),
            Self::NotMember { address } => write!(f, "the cluster has no member {address}"),
            Self::NotVoter { address } => write!(
                f,
                "{address} is a learner and has no vote that another server could take over"
            ),
            Self::LastMember => f.write_str("the last voter can be neither removed nor demoted"),
            Self::AddressTaken { address } => write!(
                f,
                "{address} is the address of a member, and the request means another server"
            ),
            Self::Denied { what } => f.write_str(what),
            Self::HasData { address } => write!(
                f,
                "the server at {address} has the data of a member, and only a server without data \
                 can be added"
            ),
            Self::Unreachable { address, error } => {
                write!(f, "{address} cannot be reached ({error})")
            }
            Self::HostlessCluster { address } => write!(
                f,
                "the members of this cluster have addresses without hosts, so {address}, which is \
                 on another machine, could not reach them"
            ),
            Self::Removed { at } => {
                write!(f, "this server was removed from its cluster at index {at}")
            }
            Self::NotReady => f.write_str(
                "this server belongs to no cluster yet: it waits until one is created, or adds it",
            ),
            // `Display` handles all others.
            _ => Ok(()),
        }
    }
}
