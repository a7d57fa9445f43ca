//! Formats every input and output of the core as one line of text.
//!
//! The text appears in the golden scripts, in logs and in the flight recorder (a member's record of
//! recent events). The golden scripts compare it exactly.

use core::fmt;

use crate::interface::input::{Direction, Input};
use crate::interface::membership::{Change, ChangeKind, ChangeOutcome, ChangeRejected, Membership};
use crate::interface::message::{
    AppendResult, Message, ReadIndexResponse, ReadRejected, RequestVote, VoteRejection,
    VoteResponse,
};
use crate::interface::output::{Output, Persist, RoleKind, SnapshotRejected};
use crate::interface::types::{EntryKind, NodeId};

/// Displays an optional member ID, with "none" for `None`.
fn or_none(id: Option<NodeId>) -> impl fmt::Display {
    fmt::from_fn(move |f| match id {
        Some(id) => write!(f, "{id}"),
        None => f.write_str("none"),
    })
}

/// Displays a read round as ` round=3`. Displays nothing for zero, which means that no round has
/// started.
fn round(number: u64) -> impl fmt::Display {
    fmt::from_fn(move |f| if number == 0 { Ok(()) } else { write!(f, " round={number}") })
}

/// Displays member IDs as a list, such as `[n1 n2]`.
struct IdList<I>(I);

impl<I: Iterator<Item = NodeId> + Clone> fmt::Display for IdList<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        for (i, id) in self.0.clone().enumerate() {
            let gap = if i == 0 { "" } else { " " };
            write!(f, "{gap}{id}")?;
        }
        f.write_str("]")
    }
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Timer => f.write_str("timer"),
            Self::Receive { from, message } => write!(f, "← {from}  {message}"),
            Self::Persisted(write_id) => write!(f, "persisted {write_id}"),
            Self::Committed { from, at } => write!(f, "← {from}  committed {at}"),
            Self::Arriving { from } => write!(f, "arriving {from}"),
            Self::Applied(index) => write!(f, "applied ..{index}"),
            Self::Propose { sizes } => write!(f, "propose {}", sizes.len()),
            Self::Read { requests } => write!(f, "read {}", requests.len()),
            Self::ChangeMembership { request, change } => write!(f, "change {change} {request}"),
            Self::Resumed => f.write_str("resumed"),
            Self::AcceptLoss => f.write_str("accept loss"),
            Self::TransferLeadership { to } => write!(f, "transfer to {}", or_none(*to)),
            Self::Link { peer, direction, up } => {
                let direction =
                    if *direction == Direction::Outbound { "outbound" } else { "inbound" };
                write!(f, "link {peer} {direction} {}", if *up { "up" } else { "down" })
            }
            Self::ConnectionRefused { peer } => write!(f, "refused {peer}"),
            Self::Writable { peer, writable } => {
                write!(f, "{} {peer}", if *writable { "writable" } else { "full" })
            }
            Self::Room { member, room } => write!(f, "room {member} {room:?}"),
            Self::Sent { peer, through, bytes } => write!(f, "sent {peer} ..{through}+{bytes}"),
            Self::LogRead { request, entries } => write!(f, "read {request} {}", entries.len()),
            Self::Compacted { through } => write!(f, "compacted ..{through}"),
            Self::SnapshotProgress { peer } => write!(f, "snapshot taken {peer}"),
            Self::SnapshotSent { peer, through } => write!(f, "snapshot sent {peer} ..{through}"),
            Self::SnapshotFailed { peer, term: None } => write!(f, "snapshot failed {peer}"),
            Self::SnapshotFailed { peer, term: Some(term) } => {
                write!(f, "snapshot failed {peer} term={term}")
            }
            Self::InstallSnapshot { from, term, snapshot } => {
                write!(f, "← {from}  snapshot term={term} ..{}", snapshot.at)
            }
        }
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PreVote(request) => write!(f, "PreVote {request}"),
            Self::PreVoteResponse(response) => write!(f, "PreVoteResponse {response}"),
            Self::RequestVote(request) => write!(f, "RequestVote {request}"),
            Self::RequestVoteResponse(response) => write!(f, "RequestVoteResponse {response}"),
            Self::AppendEntries(append) => {
                let (term, prev) = (append.term, append.prev_log_id);
                write!(f, "AppendEntries term={term} prev={prev} [")?;
                for (i, entry) in append.entries.iter().enumerate() {
                    let index = prev.index.0 + 1 + i as u64;
                    write!(f, "{}{index}@{}", if i == 0 { "" } else { " " }, entry.term)?;
                }
                write!(f, "] commit={}{}", append.commit_index, round(append.round))
            }
            Self::AppendEntriesResponse(response) => write!(
                f,
                "AppendEntriesResponse term={} {} last={} commit={}{}",
                response.term,
                response.result,
                response.last_index,
                response.commit_index,
                round(response.round)
            ),
            Self::TimeoutNow { term } => write!(f, "TimeoutNow term={term}"),
            Self::ReadIndex(asked) => {
                write!(f, "ReadIndex term={} request={}", asked.term, asked.request)
            }
            Self::ReadIndexResponse(ReadIndexResponse { term, request, result }) => {
                write!(f, "ReadIndexResponse term={term} request={request} ")?;
                match result {
                    Ok(index) => write!(f, "index={index}"),
                    Err(rejected) => write!(f, "refused: {rejected}"),
                }
            }
        }
    }
}

impl fmt::Display for RequestVote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "term={} last={}", self.term, self.last_log_id)?;
        f.write_str(if self.transfer { " transfer" } else { "" })
    }
}

impl fmt::Display for VoteResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.rejection {
            None => write!(f, "term={} granted", self.term),
            Some(rejection) => write!(f, "term={} refused: {rejection}", self.term),
        }
    }
}

impl fmt::Display for VoteRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StaleTerm => f.write_str("stale term"),
            Self::AlreadyVoted { candidate } => write!(f, "already voted for {candidate}"),
            Self::LogBehind { last_log_id } => write!(f, "log behind {last_log_id}"),
            Self::LeaderAlive { leader } => write!(f, "leader {leader} is alive"),
        }
    }
}

impl fmt::Display for AppendResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Match(index) => write!(f, "match={index}"),
            Self::Conflict { prev_index, hint } => write!(f, "conflict={prev_index} hint={hint}"),
            Self::StaleTerm => f.write_str("stale term"),
        }
    }
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Send { to, message } => write!(f, "→ {to}  {message}"),
            Self::Persist(persist) => persist.fmt(f),
            Self::Proposed { first, count } => write!(f, "proposed {first} count={count}"),
            Self::ProposeRejected(rejected) => write!(f, "propose refused: {rejected}"),
            Self::ReadReady { request, index } => write!(f, "read {request} ready at {index}"),
            Self::ReadRejected { request, why } => write!(f, "read {request} refused: {why}"),
            Self::Appended { at, entry } => write!(f, "append {at} {}", entry.kind),
            Self::Received { first, last } => write!(f, "receive {first}..{last}"),
            Self::Apply { through } => write!(f, "apply ..{through}"),
            Self::ReadLog { request, peer, first, last, .. } => {
                write!(f, "read log {request} for {peer} {first}..{last}")
            }
            Self::SendSnapshot { peer, at_least, term } => {
                write!(f, "→ {peer}  snapshot term={term} at least {at_least}")
            }
            Self::SnapshotInstalled { at, kept } => {
                write!(f, "installed {at}{}", if *kept { ", log kept" } else { "" })
            }
            Self::SnapshotRejected { at, why } => write!(f, "snapshot {at} refused: {why}"),
            Self::RoleChanged { role, term, leader, .. } => {
                write!(f, "{role} term={term} leader={}", or_none(*leader))
            }
            Self::MembershipChanged { index, membership } => {
                write!(f, "membership {index} {membership}")
            }
            Self::ChangeEnded { request, result: Ok(outcome) } => {
                write!(f, "change ended {request}: {outcome}")
            }
            Self::ChangeEnded { request, result: Err(rejected) } => {
                write!(f, "change refused {request}: {rejected}")
            }
            Self::ChangeUnknown { request, leader } => {
                write!(f, "change unknown {request} leader={}", or_none(*leader))
            }
            Self::TransferEnded { to, told } => {
                write!(f, "transfer ended to={}{}", or_none(*to), if *told { " told" } else { "" })
            }
            Self::Removed { at } => write!(f, "removed at {at}"),
            Self::Contradicted { at } => write!(f, "contradicted at {at}"),
            Self::Alarm { peer, what } => write!(f, "alarm {peer} {what}"),
        }
    }
}

impl fmt::Display for Persist {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "persist {}", self.write_id)?;
        if let Some(state) = self.hard_state {
            write!(f, " {state}")?;
        }
        if let Some(at) = self.reset {
            write!(f, " reset {at}")?;
        }
        if let Some(from) = self.truncate_from {
            write!(f, " truncate {from}..")?;
        }
        if self.first <= self.last {
            write!(f, " entries {}..{}", self.first, self.last)?;
        }
        Ok(())
    }
}

impl fmt::Display for ReadRejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader { leader } => write!(f, "not leader, leader={}", or_none(*leader)),
            Self::HandingOver { to } => write!(f, "handing over to {to}"),
        }
    }
}

impl fmt::Display for SnapshotRejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotNewer { commit_index } => write!(f, "committed ..{commit_index}"),
            Self::StaleTerm { term } => write!(f, "stale term, now {term}"),
            Self::Invalid => f.write_str("invalid"),
        }
    }
}

impl fmt::Display for RoleKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        })
    }
}

impl fmt::Display for EntryKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Noop => f.write_str("noop"),
            Self::Command => f.write_str("command"),
            Self::Membership(membership) => membership.fmt(f),
        }
    }
}

impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "voters={}", IdList(self.voters.iter().copied()))?;
        if let Some(old) = &self.old_voters {
            write!(f, " old={}", IdList(old.iter().copied()))?;
        }
        let learners = self.members.keys().copied().filter(|&id| !self.is_voter(id));
        if learners.clone().next().is_some() {
            write!(f, " learners={}", IdList(learners))?;
        }
        match self.pending_change.as_ref().map(|pending| pending.kind) {
            Some(ChangeKind::Promote(id)) => write!(f, " job=promote {id}"),
            Some(ChangeKind::Remove(id)) => write!(f, " job=remove {id}"),
            Some(ChangeKind::Demote(id)) => write!(f, " job=demote {id}"),
            Some(ChangeKind::Replace { old, new }) => write!(f, " job=replace {old} by {new}"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add(member) => write!(f, "add {}", member.address),
            Self::Invite(member) => write!(f, "invite {}", member.address),
            Self::Remove(id) => write!(f, "remove {id}"),
            Self::Readmit(id) => write!(f, "readmit {id}"),
            Self::Demote(id) => write!(f, "demote {id}"),
            Self::Replace { old, new } => write!(f, "replace {old} by {}", new.address),
            Self::Update { id, member } => write!(f, "update {id} {}", member.address),
        }
    }
}

impl fmt::Display for ChangeOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Added { id, address } => write!(f, "added {id} {address}"),
            Self::Removed { id, address } => write!(f, "removed {id} {address}"),
            Self::Demoted { id, address } => write!(f, "demoted {id} {address}"),
            Self::Updated { id, address } => write!(f, "updated {id} {address}"),
            Self::Replaced { id, address, old, old_address } => {
                write!(f, "replaced {old} {old_address} by {id} {address}")
            }
            Self::Undone { id, address } => write!(f, "undone {id} {address}"),
        }
    }
}

impl fmt::Display for ChangeRejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader { leader } => write!(f, "not leader, leader={}", or_none(*leader)),
            Self::ChangeInProgress { request } => write!(f, "change in progress {request}"),
            Self::LeaderNotReady => f.write_str("leader not ready"),
            Self::HandingOver { to } => write!(f, "handing over to {to}"),
            Self::NoNewQuorum { down } => {
                write!(f, "no new quorum, down={}", IdList(down.iter().copied()))
            }
            Self::AlreadyMember { id } => write!(f, "already member {id}"),
            Self::AddressTaken { id } => write!(f, "address taken by {id}"),
            Self::NotMember => f.write_str("not a member"),
            Self::NotVoter => f.write_str("no voter"),
            Self::OtherIncarnation { id } => write!(f, "{id} has another incarnation"),
            Self::LastMember => f.write_str("last member"),
        }
    }
}
