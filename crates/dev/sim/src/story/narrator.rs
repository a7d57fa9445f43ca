//! Watches each step of each member, and describes the notable events with the Raft rule behind them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftwright_core::{
    AppendResult, Index, LogId, Membership, Message, NodeId, RoleKind, Status, Term, Time,
    VoteRejection,
};
use raftwright_log::{Entry, Write, decode_entries};
use raftwright_protocol::Answer;
use raftwright_protocol::payload::Payload;
use raftwright_protocol::wire::Frame;
use raftwright_replica::replica::{OutgoingMessage, Ready, Replica};
use raftwright_replica::server::LOCAL;

use super::flights::Flights;
use super::sentences::{self, Names, entries};
use super::{Flight, LogEntry, MessageKind, Rule, Sentence, fields};
use crate::trace::{TraceEvent, TraceLine};

/// Writes the sentences of a run.
#[derive(Debug, Default)]
pub(crate) struct Narrator {
    pub(super) names: Names,
    /// The minimum delay of a message in a lesson, in milliseconds.
    pub(super) latency: u64,
    pub(super) flights: Flights,
    /// The result of each successful read in a lesson, by request number.
    pub(super) values: BTreeMap<u64, String>,
    /// When each request of a lesson was answered, and `true` if the read or write succeeded.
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
    pub(super) committed: BTreeMap<Index, Term>,
    /// Entries of previous terms that a leader has replicated to a majority but may not commit yet.
    held_back: BTreeSet<(Term, Index)>,
    /// The log position of each command, keyed by the sentence that announced it.
    appended: BTreeMap<String, LogId>,
    /// Sentences that must not be repeated, each with the member's term at the time.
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
    /// Returns the sentence about a member's restart, or `None` at its first startup.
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
            "{name} restarts as a follower. From its disk it recovers term {term}, its vote, and \
             its log up to entry {last}."
        );
        Some(Sentence { host: Some(host), rule: Some(Rule::Persistence), text })
    }

    /// Returns the sentence about a member that crashes or stops.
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
        if self.is_lesson() {
            // This follows `log_write`, which records the contents of new entries.
            self.record_messages(now, host, step, &ready.messages);
        }
        for (origin, reply) in ready.replies.iter().filter(|(origin, _)| origin.connection == LOCAL)
        {
            let is_confirmed = matches!(reply.answer, Answer::Written { .. } | Answer::Read(_));
            self.answers.insert(origin.request, (now.0, is_confirmed));
            if self.is_lesson() {
                self.lesson_reply(step, origin.request, &reply.answer);
            }
            step.sentences.extend(
                sentences::answer(&step.name, &reply.answer).map(|text| (Rule::Answer, text)),
            );
        }
        let sentence = |(rule, text)| Sentence { host: Some(host), rule: Some(rule), text };
        std::mem::take(&mut step.sentences).into_iter().map(sentence).collect()
    }

    /// Records a frame that one server has received from another.
    pub(crate) fn deliver(&mut self, now: Time, hosts: (usize, usize), frame: &Frame) {
        if !self.is_lesson() {
            return;
        }
        self.flights.arrive(now, hosts, frame);

        // Snapshot transfers bypass the Raft core, so the narrator sees only their delivery. The
        // time of sending is estimated from the network latency.
        let Some((sender, _)) = self.members.get(&hosts.0) else { return };
        if let Some((kind, name, fields)) =
            fields::of_snapshot_frame(frame, &self.names.of(sender.id))
        {
            let (term, sent) = (sender.term, Time(now.0.saturating_sub(self.latency)));
            let flight = Flight { hosts, kind, term, sent, arrived: now, name, fields };
            self.flights.arrived.push(flight);
        }
    }

    const fn is_lesson(&self) -> bool {
        self.names.hosts > 0
    }

    /// Records the Raft messages that a member sends in a step.
    fn record_messages(
        &mut self,
        now: Time,
        host: usize,
        step: &Step<'_>,
        messages: &[OutgoingMessage],
    ) {
        for OutgoingMessage { to, message, .. } in messages {
            let (Some(receiver), Some(kind)) = (self.hosts.get(to), MessageKind::of(message))
            else {
                continue;
            };
            let (name, fields) =
                fields::of_message(message, &step.name, &self.names, &self.entries);
            let (hosts, term) = ((host, *receiver), step.status.term);
            self.flights
                .send(message, Flight { hosts, kind, term, sent: now, arrived: now, name, fields });
        }
    }

    /// Describes the response to a read or to a snapshot request in a lesson.
    fn lesson_reply(&mut self, step: &mut Step<'_>, request: u64, answer: &Answer) {
        let name = &step.name;
        match answer {
            Answer::Read(read) => {
                let value = self.value_at(read.applied);
                let text = if read.stale {
                    format!("{name} answers from its own state, without any check: {value}.")
                } else {
                    format!(
                        "A majority has confirmed the leader, so {name} answers the read: \
                         {value}."
                    )
                };
                step.sentences.push((Rule::Read, text));
                self.values.insert(request, value);
            }
            Answer::Snapshot { at, .. } => {
                let text = format!("{name} has a snapshot of the entries up to {}.", at.index);
                step.sentences.push((Rule::Compaction, text));
            }
            _ => {}
        }
    }

    /// Returns the last command that sets x among the entries up to `applied`, such as `x=1`.
    fn value_at(&self, applied: Index) -> String {
        for (index, term) in self.committed.range(..=applied).rev() {
            if let Some(entry) = self.entries.get(&(*index, *term))
                && entry.text.starts_with("x=")
            {
                return entry.text.clone();
            }
        }
        "no x".into()
    }

    /// Marks the commands in a trace that were lost because another entry was committed at their
    /// index.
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

    /// Adds a sentence, unless it was already added in the member's current term.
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
                    "The election timer of {name} expires. It asks the other servers whether they \
                     would vote for it (a pre-vote)."
                ),
            ),
            (Candidate, PreCandidate) => {
                let voters = self.names.list(self.voters_of(term, step.status.id));
                (
                    Rule::SplitVote,
                    format!(
                        "{name} has not won term {term}: it has only the votes of {voters}. Its \
                         election timer expires, and it tries again."
                    ),
                )
            }
            (before, Candidate) if before != Candidate || term > old_term => (
                Rule::Campaign,
                format!(
                    "{name} becomes a candidate in term {term}. It votes for itself and sends \
                     RequestVote to the other servers."
                ),
            ),
            (Follower | PreCandidate | Candidate, Leader) => {
                let voters = self.voters_of(term, step.status.id);
                let majority = self.names.majority(&voters, membership);
                (
                    Rule::Majority,
                    format!(
                        "{name} wins term {term} with the votes of {majority}. It appends a no-op \
                         entry."
                    ),
                )
            }
            (Leader, Follower) if term > old_term => (
                Rule::HigherTerm,
                format!(
                    "{name}, the leader of term {old_term}, hears of term {term} and becomes a \
                     follower."
                ),
            ),
            (Leader, Follower) if !membership.is_voter(step.status.id) => {
                (Rule::NewConfiguration, format!("{name} is no longer a voter, and steps down."))
            }
            (Leader, Follower) => (
                Rule::CheckQuorum,
                format!(
                    "{name} cannot make progress without a majority, so it steps down as the \
                     leader of term {term}."
                ),
            ),
            _ => return,
        };
        // An isolated server repeats its pre-vote indefinitely.
        self.say_once(step, rule, text);
    }

    fn sent_message(&mut self, step: &mut Step<'_>, to: NodeId, message: &Message) {
        let (name, other) = (step.name.clone(), self.names.of(to));
        let (rule, text) = match message {
            Message::PreVote(request) | Message::RequestVote(request) => {
                self.candidate_logs.insert(step.status.id, request.last_log_id);
                return;
            }
            Message::RequestVoteResponse(answer) if answer.rejection.is_none() => {
                self.votes.entry((answer.term, to)).or_default().insert(step.status.id);
                let why = format!(
                    "it has not voted yet, and the log of {other} is at least as up-to-date \
                         as its own"
                );
                (Rule::Vote, format!("{name} votes for {other} in term {}: {why}.", answer.term))
            }
            Message::RequestVoteResponse(answer) | Message::PreVoteResponse(answer) => {
                let Some(rejection) = answer.rejection else { return };
                let (rule, why) = self.rejection(step, to, rejection);
                (rule, format!("{name} denies its vote to {other}: {why}."))
            }
            Message::AppendEntriesResponse(answer) => match answer.result {
                AppendResult::Conflict { .. } => (
                    Rule::LogMatching,
                    format!(
                        "{name} rejects AppendEntries from {other}, because it has no entry that \
                         matches prevLogIndex and prevLogTerm."
                    ),
                ),
                AppendResult::StaleTerm => (
                    Rule::HigherTerm,
                    format!(
                        "{name} rejects AppendEntries from {other}, whose term is stale: {name} \
                         is in term {}.",
                        answer.term
                    ),
                ),
                AppendResult::Match(_) => return,
            },
            _ => return,
        };
        self.say_once(step, rule, text);
    }

    /// Returns the rule and the reason for a denied vote.
    fn rejection(
        &self,
        step: &Step<'_>,
        candidate: NodeId,
        rejection: VoteRejection,
    ) -> (Rule, String) {
        let term = step.status.term;
        match rejection {
            VoteRejection::StaleTerm => (Rule::HigherTerm, format!("it is already in term {term}")),
            VoteRejection::AlreadyVoted { candidate } if candidate == step.status.id => {
                (Rule::OneVote, format!("it has voted for itself in term {term}"))
            }
            VoteRejection::AlreadyVoted { candidate } => (
                Rule::OneVote,
                format!("it has voted for {} in term {term}", self.names.of(candidate)),
            ),
            VoteRejection::LeaderAlive { leader } if leader == step.status.id => {
                (Rule::LiveLeader, "it is the leader itself".into())
            }
            VoteRejection::LeaderAlive { leader } => (
                Rule::LiveLeader,
                format!("it heard from the leader {} a moment ago", self.names.of(leader)),
            ),
            VoteRejection::LogBehind { last_log_id } => {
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
            // A new leader's commit index may lag behind what earlier leaders have committed.
            let known = self.committed.keys().next_back().copied().unwrap_or_default();
            let (first, last) = (before.commit_index.max(known).next(), status.commit_index);
            let terms = (first.0..=last.0)
                .filter_map(|index| Some((Index(index), raft.term_at(Index(index)).ok()?)));
            self.committed.extend(terms);
            let majority = self.names.majority(&holders(last), membership);
            let mut text = format!("{name} commits entry {last}. It is stored on {majority}.");
            if first < last {
                text += &format!(" This commits {} too.", entries(first, last.previous()));
            }
            step.sentences.push((Rule::Commit, text));
        }
        let agreed =
            membership.highest_quorum_value(stored).filter(|index| *index > status.commit_index);
        // Earlier leaders may already have committed this entry.
        if let Some(index) = agreed.filter(|index| !self.committed.contains_key(index))
            && let Some(term) = raft.term_at(index).ok().filter(|term| *term < status.term)
            && self.held_back.insert((status.term, index))
        {
            let majority = self.names.majority(&holders(index), membership);
            let why = format!(
                "the entry is from term {term}, and {name} is the leader of term {}",
                status.term
            );
            let text = format!(
                "Entry {index} is now stored on {majority}. But {name} does not commit it: {why}."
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
                "{} deletes {removed}, where its log conflicts with the leader's. No committed \
                 entry is lost.",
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
