//! Finds the events that matter in the steps of members, and the rule behind each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftwright_core::{
    AppendResult, Index, LogId, Membership, Message, NodeId, RoleKind, Status, Term, Time,
    VoteRefusal,
};
use raftwright_log::{Entry, Write, decode_entries};
use raftwright_protocol::Answer;
use raftwright_protocol::payload::Payload;
use raftwright_server::replica::{OutgoingMessage, Ready, Replica};
use raftwright_server::server::LOCAL;

use super::flights::Flights;
use super::sentences::{self, Names, entries};
use super::{LogEntry, Rule, Sentence};
use crate::trace::{TraceEvent, TraceLine};

/// Writes the sentences of a run.
#[derive(Debug, Default)]
pub(crate) struct Narrator {
    pub(super) names: Names,
    pub(crate) flights: Flights,
    /// Time of the answer to each request of a lesson, and `true` if it confirms a command.
    pub(super) answers: BTreeMap<u64, (u64, bool)>,
    /// Contents of every entry that a leader has appended.
    pub(super) entries: BTreeMap<(Index, Term), LogEntry>,
    /// Status and configuration of each host after its last step.
    members: BTreeMap<usize, (Status, Arc<Membership>)>,
    hosts: BTreeMap<NodeId, usize>,
    /// Last entry of each member when it last asked for votes.
    candidate_logs: BTreeMap<NodeId, LogId>,
    /// Voters of each candidate in each term.
    votes: BTreeMap<(Term, NodeId), BTreeSet<NodeId>>,
    /// Term of each committed entry.
    committed: BTreeMap<Index, Term>,
    /// Entries that the leader of a term had on a majority, and could not commit.
    held_back: BTreeSet<(Term, Index)>,
    /// Commands by the text that announced them.
    appended: BTreeMap<String, LogId>,
    /// Sentences that are not repeated, with the term of their member.
    pub(super) said: BTreeSet<(Term, String)>,
}

/// A step of a member, and the sentences about it.
struct Step<'a> {
    replica: &'a Replica,
    status: &'a Status,
    before: &'a Status,
    name: String,
    sentences: Vec<(Rule, String)>,
}

impl Narrator {
    /// Returns the sentence about the start of a member, unless it is the first one.
    pub(crate) fn start(
        &mut self,
        host: usize,
        id: NodeId,
        term: Term,
        last: Index,
    ) -> Option<Sentence> {
        self.members.remove(&host);
        self.hosts.insert(id, host)?;
        let name = self.names.of(id);
        let text = format!(
            "{name} starts again, as a follower. Its disk has term {term}, its vote, and its log up to entry {last}."
        );
        Some(Sentence { host: Some(host), rule: Some(Rule::Persistence), text })
    }

    /// Returns the sentence about the end of a member's process.
    pub(crate) fn stop(&mut self, host: usize, has_lost_power: bool) -> Option<Sentence> {
        let (status, _) = self.members.remove(&host)?;
        let role = if status.role == RoleKind::Leader { ", the leader," } else { "" };
        let verb = if has_lost_power { "crashes" } else { "stops" };
        let text = format!("{}{role} {verb}.", self.names.of(status.id));
        Some(Sentence { host: Some(host), rule: None, text })
    }

    /// Returns the sentences about a step of a member.
    pub(crate) fn step(
        &mut self,
        now: Time,
        host: usize,
        replica: &Replica,
        ready: &Ready,
    ) -> Vec<Sentence> {
        let (status, membership) = (replica.raft().status(), replica.raft().membership());
        let known = self.members.insert(host, (status.clone(), Arc::clone(membership)));
        let (before, old_membership) =
            known.unwrap_or_else(|| (status.clone(), Arc::clone(membership)));
        self.names.learn(membership);
        let name = self.names.of(status.id);
        let step =
            &mut Step { replica, status: &status, before: &before, name, sentences: Vec::new() };
        self.role_change(step);
        for OutgoingMessage { to, message, .. } in &ready.messages {
            if let Some(receiver) = self.hosts.get(to) {
                self.flights.send(now, (host, *receiver), status.term, message);
            }
            self.sent_message(step, *to, message);
        }
        if status.role == RoleKind::Leader {
            self.commit(step, &old_membership);
            step.sentences.extend(sentences::configuration(
                &self.names,
                &step.name,
                &old_membership,
                membership,
            ));
        }
        if let Some(snapshot) = &ready.installed {
            let text = format!(
                "{} installs the leader's snapshot of the entries up to {}.",
                step.name, snapshot.at.index
            );
            step.sentences.push((Rule::Snapshot, text));
        }
        if let Some((_, write)) = &ready.write {
            self.log_write(step, write);
        }
        for (origin, reply) in ready.replies.iter().filter(|(origin, _)| origin.connection == LOCAL)
        {
            let is_confirmed = matches!(reply.answer, Answer::Written { .. });
            self.answers.insert(origin.request, (now.0, is_confirmed));
            step.sentences.extend(
                sentences::answer(&step.name, &reply.answer).map(|text| (Rule::Answer, text)),
            );
        }
        let sentence = |(rule, text)| Sentence { host: Some(host), rule: Some(rule), text };
        std::mem::take(&mut step.sentences).into_iter().map(sentence).collect()
    }

    /// Marks the commands in a trace at whose index another entry was committed.
    pub(crate) fn mark_lost_entries(&self, trace: &mut [TraceLine]) {
        for line in trace {
            if let TraceEvent::Story(Sentence { rule, text, .. }) = &mut line.what
                && let Some(entry) = self.appended.get(text)
                && self.committed.get(&entry.index).is_some_and(|term| *term != entry.term)
            {
                *rule = Some(Rule::LostEntry);
                text.push_str(" This entry will never be committed.");
            }
        }
    }

    /// Adds a sentence, unless the member has said it before in this term.
    fn say_once(&mut self, step: &mut Step<'_>, rule: Rule, text: String) {
        if self.said.insert((step.status.term, text.clone())) {
            step.sentences.push((rule, text));
        }
    }

    fn voters_of(&self, term: Term, candidate: NodeId) -> BTreeSet<NodeId> {
        let others = self.votes.get(&(term, candidate)).into_iter().flatten();
        others.copied().chain([candidate]).collect()
    }

    fn role_change(&mut self, step: &mut Step<'_>) {
        use RoleKind::{Candidate, Follower, Leader, PreCandidate};
        let (name, term, old_term) = (step.name.clone(), step.status.term, step.before.term);
        let membership = step.replica.raft().membership();
        let (rule, text) = match (step.before.role, step.status.role) {
            (Follower, PreCandidate) => (
                Rule::Timeout,
                format!(
                    "{name} hears from no leader, and its timer runs out. It asks the others if they would vote for it (a pre-vote)."
                ),
            ),
            (Candidate, PreCandidate) => {
                let voters = self.names.list(self.voters_of(term, step.status.id));
                (
                    Rule::SplitVote,
                    format!(
                        "{name} has not won term {term}: its votes came from {voters}. Its timer runs out, and it tries again."
                    ),
                )
            }
            (before, Candidate) if before != Candidate || term > old_term => (
                Rule::Campaign,
                format!(
                    "{name} becomes a candidate in term {term}. It votes for itself, and asks the others for their real votes."
                ),
            ),
            (Follower | PreCandidate | Candidate, Leader) => {
                let voters = self.voters_of(term, step.status.id);
                let majority = self.names.majority(&voters, membership);
                (
                    Rule::Majority,
                    format!(
                        "{name} wins term {term} with the votes of {majority}. It begins with an empty entry (a no-op)."
                    ),
                )
            }
            (Leader, Follower) if term > old_term => (
                Rule::HigherTerm,
                format!(
                    "{name}, the leader of term {old_term}, hears of term {term} and becomes a follower."
                ),
            ),
            (Leader, Follower) if !membership.is_voter(step.status.id) => {
                (Rule::NewConfiguration, format!("{name} is no longer a voter, and steps down."))
            }
            (Leader, Follower) => (
                Rule::CheckQuorum,
                format!(
                    "{name} cannot make progress with a majority, and steps down as the leader of term {term}."
                ),
            ),
            _ => return,
        };
        // A server that is cut off asks again and again.
        self.say_once(step, rule, text);
    }

    fn sent_message(&mut self, step: &mut Step<'_>, to: NodeId, message: &Message) {
        let (name, other) = (step.name.clone(), self.names.of(to));
        let (rule, text) = match message {
            Message::PreVote(request) | Message::RequestVote(request) => {
                self.candidate_logs.insert(step.status.id, request.last_log_id);
                return;
            }
            Message::RequestVoteResponse(answer) if answer.refusal.is_none() => {
                self.votes.entry((answer.term, to)).or_default().insert(step.status.id);
                let why =
                    format!("it has not voted yet, and the log of {other} is not behind its own");
                (Rule::Vote, format!("{name} votes for {other} in term {}: {why}.", answer.term))
            }
            Message::RequestVoteResponse(answer) | Message::PreVoteResponse(answer) => {
                let Some(refusal) = answer.refusal else { return };
                let (rule, why) = self.refusal(step, to, refusal);
                (rule, format!("{name} refuses {other}: {why}."))
            }
            Message::AppendEntriesResponse(answer) => match answer.result {
                AppendResult::Conflict { .. } => (
                    Rule::LogMatching,
                    format!(
                        "{name} rejects entries from {other}, because its log lacks the entry before them. {other} goes back to where their logs agree, and sends from there."
                    ),
                ),
                AppendResult::StaleTerm => (
                    Rule::HigherTerm,
                    format!(
                        "{name} rejects entries from {other}, whose term is over: {name} is in term {}.",
                        answer.term
                    ),
                ),
                AppendResult::Match(_) => return,
            },
            _ => return,
        };
        self.say_once(step, rule, text);
    }

    /// Returns the reason for a refused vote.
    fn refusal(&self, step: &Step<'_>, candidate: NodeId, refusal: VoteRefusal) -> (Rule, String) {
        let term = step.status.term;
        match refusal {
            VoteRefusal::StaleTerm => (Rule::HigherTerm, format!("it is in term {term} already")),
            VoteRefusal::AlreadyVoted { candidate } if candidate == step.status.id => {
                (Rule::OneVote, format!("it has voted for itself in term {term}"))
            }
            VoteRefusal::AlreadyVoted { candidate } => (
                Rule::OneVote,
                format!("it has voted for {} in term {term}", self.names.of(candidate)),
            ),
            VoteRefusal::LeaderAlive { leader } if leader == step.status.id => {
                (Rule::LiveLeader, "it is the leader itself".into())
            }
            VoteRefusal::LeaderAlive { leader } => (
                Rule::LiveLeader,
                format!("it heard from the leader {} a moment ago", self.names.of(leader)),
            ),
            VoteRefusal::LogBehind { last_log_id } => {
                let theirs = self.candidate_logs.get(&candidate).copied().unwrap_or_default();
                (
                    Rule::UpToDate,
                    sentences::log_behind(last_log_id, &self.names.of(candidate), theirs),
                )
            }
        }
    }

    /// Describes what a leader commits, and what it may not commit although a majority has it. `membership` is the
    /// configuration before the step.
    fn commit(&mut self, step: &mut Step<'_>, membership: &Membership) {
        let (Step { status, before, .. }, raft, name) =
            (&*step, step.replica.raft(), step.name.clone());
        let (status, before) = (*status, *before);
        let stored = |id| match status.peers.iter().find(|peer| peer.id == id) {
            Some(peer) => peer.match_index,
            None if id == status.id => status.durable_index,
            None => Index(0),
        };
        let holders =
            |index| membership.members.keys().copied().filter(|id| stored(*id) >= index).collect();
        if status.commit_index > before.commit_index {
            // A new leader may not know all that earlier leaders have committed.
            let known = self.committed.keys().next_back().copied().unwrap_or_default();
            let (first, last) = (before.commit_index.max(known).next(), status.commit_index);
            let terms = (first.0..=last.0)
                .filter_map(|index| Some((Index(index), raft.term_at(Index(index)).ok()?)));
            self.committed.extend(terms);
            let majority = self.names.majority(&holders(last), membership);
            let mut text =
                format!("{name} commits entry {last}. It is on the disks of {majority}.");
            if first < last {
                text += &format!(" This commits {} too.", entries(first, last.previous()));
            }
            step.sentences.push((Rule::Commit, text));
        }
        let agreed =
            membership.highest_quorum_value(stored).filter(|index| *index > status.commit_index);
        // Earlier leaders may have committed it.
        if let Some(index) = agreed.filter(|index| !self.committed.contains_key(index))
            && let Some(term) = raft.term_at(index).ok().filter(|term| *term < status.term)
            && self.held_back.insert((status.term, index))
        {
            let majority = self.names.majority(&holders(index), membership);
            let why =
                format!("the entry is from term {term}, and {name} leads term {}", status.term);
            let text = format!(
                "Entry {index} is now on the disks of {majority}. But {name} does not commit it: {why}."
            );
            step.sentences.push((Rule::OldTerm, text));
        }
    }

    fn log_write(&mut self, step: &mut Step<'_>, write: &Write) {
        if let Some(first) =
            write.truncate_from.filter(|first| *first <= step.before.last_log_id.index)
        {
            let removed = entries(first, step.before.last_log_id.index);
            let text = format!(
                "{} removes {removed}, where its log differs from the leader's. Nothing committed is lost.",
                step.name
            );
            step.sentences.push((Rule::Repair, text));
        }
        let written =
            write.entries.iter().flat_map(|bytes| decode_entries(bytes).unwrap_or_default());
        for Entry { index, term, kind, payload, .. } in written {
            if self.entries.contains_key(&(index, term)) {
                continue;
            }
            let entry = LogEntry::new(term, Payload::decode(kind, &payload).ok());
            if entry.kind == "command" {
                let text = format!(
                    "{} appends \"{}\" to its log, as entry {index} of term {term}.",
                    step.name, entry.text
                );
                self.appended.insert(text.clone(), LogId { index, term });
                step.sentences.push((Rule::Append, text));
            }
            self.entries.insert((index, term), entry);
        }
    }
}
