//! The invariants that must hold in every state of the model: the safety properties in figure 3 of
//! the Raft paper, and the durability rules (R1, R2 and so on) in `docs/learn/paper-to-code.md`.
//! They are checked against the members' logs and disks, never against what a core reports about
//! itself.

use raftwright_core::{AppendResult, Message, NodeId, Term};
use raftwright_sim::is_quorum;

use super::member::{EntryCreator, EntryWithCreator, Envelope, MemberState, last_log_id};

type RuleResult = Result<(), String>;

/// The history of a run: its leaders and committed entries, which no later state may contradict,
/// and how often each bounded kind of event has happened.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Chronicle {
    /// The leader of each term, starting with term 1.
    pub(super) leaders: Vec<Option<EntryCreator>>,
    /// The committed entries, each with the term of the member that first committed it.
    pub(super) committed: Vec<(EntryWithCreator, Term)>,
    pub(super) campaigns: u8,
    pub(super) proposals: u8,
    pub(super) crashes: u8,
    pub(super) corruptions: u8,
    pub(super) reconnects: u8,
    pub(super) removals: u8,
}

/// Returns `what()` as an error if the rule does not hold.
fn check_rule(holds: bool, what: impl FnOnce() -> String) -> RuleResult {
    if holds { Ok(()) } else { Err(what()) }
}

impl Chronicle {
    pub(super) fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        self.leaders.iter_mut().flatten().for_each(|leader| leader.id = names(leader.id));
        self.committed.iter_mut().for_each(|(entry, _)| entry.rename(names));
    }

    /// Checks the rules that involve several members, after a step has changed one member from
    /// `before` to `members[at]`.
    pub(super) fn check_step(
        &mut self,
        members: &[&MemberState],
        at: usize,
        before: &MemberState,
        sent: &[&Envelope],
    ) -> RuleResult {
        let Some(&now) = members.get(at) else { return Ok(()) };
        self.election_safety(now)?;
        if now.log != before.log || now.disk.log != before.disk.log {
            log_matching(members)?;
        }
        self.check_commits(members, now, before)?;
        for leader in members.iter().filter(|member| member.leads) {
            self.leader_completeness(leader)?;
        }
        sent.iter().try_for_each(|envelope| check_acknowledged(members, now, envelope))
    }

    /// Checks that a term has at most one leader. A restarted member counts as a different leader.
    fn election_safety(&mut self, now: &MemberState) -> RuleResult {
        if !now.leads {
            return Ok(());
        }
        let (term, creator) = (now.term(), EntryCreator { id: now.id, start: now.start });
        let place = term.0 as usize - 1;
        if self.leaders.len() <= place {
            self.leaders.resize(place + 1, None);
        }
        let first = *self.leaders[place].get_or_insert(creator);
        check_rule(first == creator, || {
            format!("election safety: {} and {} lead term {term}", first.id, creator.id)
        })
    }

    /// Checks that a leader holds every entry that was committed in earlier terms.
    fn leader_completeness(&self, leader: &MemberState) -> RuleResult {
        let (id, term) = (leader.id, leader.term());
        let earlier = self.committed.iter().take_while(|(_, committed)| *committed < term);
        let held = earlier.enumerate().all(|(at, (entry, _))| leader.log.get(at) == Some(entry));
        check_rule(held, || {
            format!("leader completeness: {id} leads term {term} without all committed entries")
        })
    }

    /// Checks that a member has committed the same entries as all other members. For newly
    /// committed entries, it also checks that they are on a quorum of disks, and that the newest of
    /// them is from the leader's own term.
    fn check_commits(
        &mut self,
        members: &[&MemberState],
        now: &MemberState,
        before: &MemberState,
    ) -> RuleResult {
        let (id, commit) = (now.id, now.commit());
        let known = self.committed.iter().take(commit).enumerate();
        let same = known.into_iter().all(|(at, (entry, _))| now.log.get(at) == Some(entry));
        check_rule(same, || {
            format!("state machine safety: {id} commits other entries than before")
        })?;
        if commit <= self.committed.len() {
            return Ok(());
        }
        // A leader that commits its own removal has already stepped down by the end of the step.
        let leads = now.leads || before.leads && before.term() == now.term();
        check_rule(leads, || format!("{id} commits {commit}, which no leader committed"))?;
        let newest = now.log.get(commit - 1).map(|entry| entry.meta.term);
        check_rule(newest == Some(now.term()), || {
            format!("{id} commits {commit} of an older term by counting")
        })?;
        for at in self.committed.len()..commit {
            let Some(entry) = now.log.get(at) else { break };
            let holds = |id: NodeId| {
                let member = members.iter().find(|member| member.id == id);
                member.is_some_and(|member| member.disk.log.get(at) == Some(entry))
            };
            let safe = is_quorum(before.raft.membership(), holds)
                || is_quorum(now.raft.membership(), holds);
            check_rule(safe, || format!("{id} commits {} without a quorum of disks", at + 1))?;
            self.committed.push((entry.clone(), now.term()));
        }
        Ok(())
    }
}

/// Checks the Log Matching property, in memory and on disk: if two logs share an entry, they are
/// equal up to that entry.
fn log_matching(members: &[&MemberState]) -> RuleResult {
    let logs = || members.iter().flat_map(|m| [(m.id, &m.log), (m.id, &m.disk.log)]);
    for (at, (a, left)) in logs().enumerate() {
        for (b, right) in logs().skip(at + 1) {
            let mut pairs = left.iter().zip(right.iter());
            let shared = pairs.rposition(|(l, r)| l.meta.term == r.meta.term);
            let same = shared.is_none_or(|shared| left[..=shared] == right[..=shared]);
            check_rule(same, || format!("log matching: the logs of {a} and {b} differ"))?;
        }
    }
    Ok(())
}

/// Checks rule R3: the entries that a follower acknowledges must equal those in the log of the
/// leader that receives the acknowledgment.
fn check_acknowledged(
    members: &[&MemberState],
    now: &MemberState,
    envelope: &Envelope,
) -> RuleResult {
    let Message::AppendEntriesResponse(answer) = envelope.message else { return Ok(()) };
    let AppendResult::Match(through) = answer.result else { return Ok(()) };
    let through = through.0 as usize;
    let leader = members
        .iter()
        .find(|member| member.id == envelope.to && member.leads && member.term() == answer.term);
    let same = leader.is_none_or(|leader| leader.log.get(..through) == now.log.get(..through));
    check_rule(same, || format!("R3: {} acknowledges {through} beyond what matches", now.id))
}

/// Checks rules R1 to R3: a message may be sent only if the state that it promises is durable.
pub(super) fn check_sent_message(
    member: &MemberState,
    to: NodeId,
    message: &Message,
) -> RuleResult {
    let (id, term, durable) = (member.id, message.term(), member.disk.hard_state);
    if matches!(message, Message::PreVote(_) | Message::PreVoteResponse(_)) {
        return Ok(());
    }
    check_rule(durable.term >= term, || {
        format!("R1: {id} speaks of term {term} before it is durable")
    })?;
    match message {
        Message::RequestVote(request) => {
            check_rule(durable.voted_for == Some(id), || {
                format!("R2: {id} asks, own vote unsafe")
            })?;
            let tail = last_log_id(&member.disk.log) == request.last_log_id;
            check_rule(tail && member.disk.log == member.log, || {
                format!("R2: {id} asks with a log whose tail is not durable")
            })
        }
        Message::RequestVoteResponse(answer) if answer.rejection.is_none() => {
            let safe = durable.term > term || durable.voted_for == Some(to);
            check_rule(safe, || format!("R2: {id} grants before its vote is durable"))
        }
        Message::AppendEntriesResponse(answer) => match answer.result {
            AppendResult::Match(through) => {
                let through = through.0 as usize;
                let durable = member.disk.log.get(..through);
                let same = durable.is_some() && durable == member.log.get(..through);
                check_rule(same, || format!("R3: {id} acknowledges {through}, not durable"))
            }
            AppendResult::Conflict { .. } | AppendResult::StaleTerm => Ok(()),
        },
        Message::RequestVoteResponse(_)
        | Message::AppendEntries(_)
        | Message::TimeoutNow { .. }
        | Message::ReadIndex(_)
        | Message::ReadIndexResponse(_)
        | Message::PreVote(_)
        | Message::PreVoteResponse(_) => Ok(()),
    }
}

/// Checks rule R6: a follower applies only committed entries that are on its own disk, and a leader
/// only committed entries.
pub(super) fn check_apply(member: &MemberState, through: raftwright_core::Index) -> RuleResult {
    let (id, through) = (member.id, through.0 as usize);
    check_rule(through <= member.commit(), || format!("{id} applies uncommitted {through}"))?;
    let durable = member.disk.log.len() >= through;
    check_rule(member.leads || durable, || format!("R6: {id} applies {through}, not durable"))
}

/// Checks rule R4: a new leader's term, and its vote for itself, are on its disk.
pub(super) fn check_new_leader(member: &MemberState) -> RuleResult {
    let (id, term, durable) = (member.id, member.term(), member.disk.hard_state);
    check_rule(durable.term == term && durable.voted_for == Some(id), || {
        format!("R4: {id} leads term {term} but its disk says {durable}")
    })
}

/// Checks that the core's view of the log equals the log that the driver built from its outputs,
/// and that the entries that the core considers durable are on the disk.
pub(super) fn check_core_log(member: &MemberState) -> RuleResult {
    let (id, raft) = (member.id, &member.raft);
    let mut entries = member.log.iter().zip(1..);
    let same = raft.last_log_id() == last_log_id(&member.log)
        && entries
            .all(|(entry, at)| raft.term_at(raftwright_core::Index(at)) == Ok(entry.meta.term));
    check_rule(same, || format!("the log of {id} is not what it told its driver"))?;
    let agreed = member.log.iter().zip(&member.disk.log).take_while(|(a, b)| a == b).count();
    check_rule(raft.durable_index().0 as usize <= agreed, || {
        format!("{id} believes {} durable, its disk holds {agreed}", raft.durable_index())
    })
}
