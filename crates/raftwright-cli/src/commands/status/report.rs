//! Status report of a cluster, derived from its members' answers. Sends no requests.

use raftwright_protocol::{
    KnownMember, MembershipState, NodeId, NodeStatus, ProblemKind, ServerRole,
};

use super::advice;
use super::missing_leader::{explain_missing_leader, join_names};
use super::survey::{self, NoAnswer, SurveyedServer};
use super::view::describe_incoming_snapshot;
use crate::errors::{HOW_TO_JOIN, Problem, replace_command};
use crate::exit::Exit;
use crate::values::address;

/// Number of missing entries above which a member is reported as behind.
const LAG_HIGH: u64 = 10_000;

/// Report of `raft status`: the state of a cluster, as far as its members answered.
#[derive(Debug)]
pub(in crate::commands) struct StatusReport {
    pub(in crate::commands) cluster: Option<u128>,
    /// Leader in the latest term for which any member knows one.
    pub(in crate::commands) leader: Option<(NodeId, String)>,
    /// Reason why there is no leader, as far as it is known.
    pub(in crate::commands) why: Option<String>,
    /// Members in the order of their ids, then other servers that were asked.
    pub(in crate::commands) rows: Vec<ServerRow>,
}

/// One server in the report of `raft status`.
#[derive(Debug)]
pub(in crate::commands) struct ServerRow {
    pub(in crate::commands) id: Option<NodeId>,
    pub(in crate::commands) address: String,
    /// Voting rights by the cluster's configuration; `None` if the server is not in it.
    pub(in crate::commands) voter: Option<VotingRights>,
    pub(in crate::commands) answer: Result<NodeStatus, NoAnswer>,
    /// Committed entries that are not yet durable on this member.
    pub(in crate::commands) lag: Option<u64>,
    pub(in crate::commands) issues: Vec<ServerIssue>,
}

/// Voting rights of a member. A joint configuration has two halves, and the member may vote in
/// each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::commands) struct VotingRights {
    /// Voter in the configuration, or in the new half of a joint one.
    pub(in crate::commands) new: bool,
    /// Voter in the old half of a joint configuration.
    pub(in crate::commands) old: bool,
}

/// A problem of one server in the report of `raft status`, as text for the table and for the list
/// below it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::commands) struct ServerIssue {
    pub(in crate::commands) kind: IssueKind,
    /// Short text for a table column.
    pub(in crate::commands) short: String,
    pub(in crate::commands) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::commands) enum IssueKind {
    Silent,
    Denied,
    TwoClusters,
    New,
    Removed,
    Foreign,
    NoLeader,
    Behind,
    Other,
}

impl StatusReport {
    pub(in crate::commands) fn of(mut seen: Vec<SurveyedServer>) -> Self {
        let cluster = survey::choose_cluster(&seen);
        let members = latest_members(&seen, cluster);
        let leader = known_leader(&seen, cluster);
        let commit = leader.as_ref().and_then(|(id, _)| {
            let own = |status: &&NodeStatus| status.id == Some(*id);
            member_answers(&seen, cluster).find(own).map(|status| status.commit_index.0)
        });
        let mut rows: Vec<ServerRow> = Vec::new();
        for member in members {
            let place = seen.iter().position(|seen| is_answer_of(seen, &member, cluster));
            let place =
                place.or_else(|| seen.iter().position(|seen| is_same_address(seen, &member)));
            let answer = match place {
                Some(place) => seen.remove(place).answer.map(|report| report.status),
                None => Err(NoAnswer::silence("not asked")),
            };
            let mut row = ServerRow::new(member.address.clone(), answer);
            (row.id, row.voter) = (member.id, Some(VotingRights::of(&member)));
            rows.push(row);
        }
        // A server that answered under a second address is listed once.
        seen.retain(|seen| !rows.iter().any(|row| row.is_answer(seen)));
        rows.extend(seen.into_iter().map(|seen| {
            ServerRow::new(seen.address.to_string(), seen.answer.map(|report| report.status))
        }));
        let contact =
            advice::member_for_changes(&rows, cluster, leader.as_ref().map(|(id, _)| *id));
        let contact = contact.map(str::to_owned);
        for row in &mut rows {
            row.find_issues(cluster, commit, contact.as_deref());
        }
        let why = leader.is_none().then(|| explain_missing_leader(&rows, cluster));
        Self { cluster, leader, why, rows }
    }

    pub(in crate::commands) fn has_no_problem(&self) -> bool {
        self.why.is_none() && self.rows.iter().all(|row| row.issues.is_empty())
    }

    /// Returns the format version of the cluster, as reported by the member with the highest
    /// applied index.
    pub(super) fn format(&self) -> Option<u32> {
        let statuses = self.rows.iter().filter_map(|row| row.answer.as_ref().ok());
        let members = statuses.filter(|status| is_member_of_cluster(status, self.cluster));
        members.max_by_key(|status| status.applied_index).map(|status| status.format)
    }

    /// Returns the overall problem of the cluster in one line, with the first step to fix it;
    /// `None` if all is well.
    pub(in crate::commands) fn problem(&self) -> Option<Problem> {
        if self.has_no_problem() {
            return None;
        }
        if let Some(problem) = self.overriding_problem() {
            return Some(problem);
        }
        let ill = self.rows.iter().filter(|row| !row.issues.is_empty()).count();
        let what = match (&self.why, ill) {
            (Some(_), _) => "the cluster has no leader".into(),
            (None, 1) => format!("1 of {} servers is not well", self.rows.len()),
            (None, ill) => format!("{ill} of {} servers are not well", self.rows.len()),
        };
        let mut problem = Problem::failed_check(Exit::NotFound, what);
        problem.hint = advice::first_step_hint(self);
        Some(problem)
    }

    /// Returns the problem that makes everything else in the report doubtful, if there is one: two
    /// clusters, or servers whose state is unknown to this client.
    pub(in crate::commands) fn overriding_problem(&self) -> Option<Problem> {
        let mut issues = self.rows.iter().flat_map(|row| &row.issues);
        if issues.any(|issue| issue.kind == IssueKind::TwoClusters) {
            let what = "two clusters claim one address, and both may accept writes";
            return Some(Problem::failed_check(Exit::NotFound, what).hint(advice::END_ONE_CLUSTER));
        }
        let denied: Vec<&ServerRow> = self.rows.iter().filter(|row| row.is_denied()).collect();
        let is_answered = self.rows.iter().any(|row| row.answer.is_ok());
        if !denied.is_empty() {
            let what = format!("access denied by {}", join_names(&denied));
            let hint = advice::hint_after_denial(is_answered);
            return Some(Problem::failed_check(Exit::Denied, what).hint(hint));
        }
        let what = match self.cluster {
            None if is_answered => "there is no cluster yet",
            None => "no server answers",
            Some(_) => return None,
        };
        let mut problem = Problem::failed_check(Exit::NotFound, what);
        problem.hint = advice::first_step_hint(self);
        Some(problem)
    }
}

impl ServerRow {
    fn new(address: String, answer: Result<NodeStatus, NoAnswer>) -> Self {
        let id = answer.as_ref().ok().and_then(|status| status.id);
        Self { id, address, voter: None, answer, lag: None, issues: Vec::new() }
    }

    /// Returns `true` if `seen` is an answer of the server in this row.
    fn is_answer(&self, seen: &SurveyedServer) -> bool {
        match (&self.answer, seen.status()) {
            (Ok(ours), Some(other)) => {
                (ours.id, ours.cluster, &ours.address) == (other.id, other.cluster, &other.address)
            }
            _ => false,
        }
    }

    /// Returns `true` if the server answered and reports itself as a member of this cluster.
    pub(in crate::commands) fn is_member(&self, cluster: Option<u128>) -> bool {
        let member = |status: &NodeStatus| is_member_of_cluster(status, cluster);
        self.answer.as_ref().is_ok_and(member)
    }

    /// Returns `true` if the server runs, and does not let this client in.
    pub(in crate::commands) fn is_denied(&self) -> bool {
        self.answer.as_ref().is_err_and(|error| error.is_denied)
    }

    fn find_issues(&mut self, cluster: Option<u128>, commit: Option<u64>, contact: Option<&str>) {
        let status = match &self.answer {
            Ok(status) => status,
            Err(error) => {
                let (kind, short) = match error.is_denied {
                    true => (IssueKind::Denied, "access denied"),
                    false => (IssueKind::Silent, "no answer"),
                };
                self.issues = vec![ServerIssue::new(kind, short, format!("{short} ({error})"))];
                return;
            }
        };
        self.issues.extend(self.find_membership_issue(status, cluster, contact));
        for problem in &status.stats.problems {
            let kind = match problem.kind {
                ProblemKind::NoLeader => IssueKind::NoLeader,
                ProblemKind::TwoClusters => IssueKind::TwoClusters,
                _ => IssueKind::Other,
            };
            self.issues.push(ServerIssue::new(kind, &problem.summary, problem.to_string()));
        }
        if self.voter.is_some() && is_member_of_cluster(status, cluster) {
            let durable = status.durable_index.0;
            self.lag = commit.map(|commit| commit.saturating_sub(durable));
        }
        if let Some(lag) = self.lag.filter(|lag| *lag > LAG_HIGH) {
            let more = describe_incoming_snapshot(&status.snapshots)
                .map_or_else(String::new, |text| format!("; {text}"));
            let text = format!("behind the leader by {lag} entries{more}");
            self.issues.push(ServerIssue::new(IssueKind::Behind, "behind", text));
        }
    }

    /// Returns the reason why this server is not a member of this cluster, or not the expected one.
    /// The suggested command sends membership changes to `contact`, if any are possible.
    fn find_membership_issue(
        &self,
        status: &NodeStatus,
        cluster: Option<u128>,
        contact: Option<&str>,
    ) -> Option<ServerIssue> {
        let issue = match status.membership_state {
            MembershipState::Removed { at } => {
                let text = format!("removed from its cluster at index {at}");
                ServerIssue::new(IssueKind::Removed, "removed", text)
            }
            MembershipState::New
                if cluster.is_none() && status.awaits_init && !status.claims.is_empty() =>
            {
                let text = format!(
                    "an existing cluster looks for a member here, and the data directory is a new \
                     one; to return to that cluster, {HOW_TO_JOIN}"
                );
                ServerIssue::new(IssueKind::Foreign, "new directory", text)
            }
            MembershipState::New if cluster.is_none() => {
                ServerIssue::new(IssueKind::New, "no cluster", "in no cluster yet")
            }
            MembershipState::New if self.voter.is_some() => {
                let name = self.id.map_or_else(|| self.address.clone(), |id| id.to_string());
                let refill = contact.map_or_else(String::new, |contact| {
                    let command = replace_command(&name, &self.address, contact);
                    format!("; if that is lost, refill it from the others: {command}")
                });
                let text = format!("its data directory is a new one, not the member's{refill}");
                ServerIssue::new(IssueKind::Foreign, "new directory", text)
            }
            MembershipState::New => ServerIssue::new(
                IssueKind::New,
                "no cluster",
                "in no cluster: it waits to be added",
            ),
            MembershipState::Member if status.cluster != cluster => {
                let other = status.cluster.unwrap_or_default() >> 64;
                let text = format!("a member of another cluster ({other:016x})");
                let kind = self.voter.map_or(IssueKind::Foreign, |_| IssueKind::TwoClusters);
                ServerIssue::new(kind, "another cluster", text)
            }
            MembershipState::Member if self.voter.is_none() => {
                let text = "not in the configuration of the others: it was removed and does not \
                            know, or it has just been added";
                ServerIssue::new(IssueKind::Foreign, "no member", text)
            }
            MembershipState::Member if status.id != self.id => {
                let who = status.id.map_or_else(|| "nobody".into(), |id| id.to_string());
                ServerIssue::new(
                    IssueKind::Foreign,
                    "another member",
                    format!("{who} answers there"),
                )
            }
            MembershipState::Member => return None,
        };
        Some(issue)
    }
}

impl VotingRights {
    const fn of(member: &KnownMember) -> Self {
        Self { new: member.voter, old: member.old_voter }
    }
}

impl ServerIssue {
    fn new(kind: IssueKind, short: &str, text: impl Into<String>) -> Self {
        Self { kind, short: short.into(), text: text.into() }
    }
}

fn is_member_of_cluster(status: &NodeStatus, cluster: Option<u128>) -> bool {
    status.membership_state == MembershipState::Member && status.cluster == cluster
}

fn member_answers(
    seen: &[SurveyedServer],
    cluster: Option<u128>,
) -> impl Iterator<Item = &NodeStatus> {
    let answers = seen.iter().filter_map(SurveyedServer::status);
    answers.filter(move |status| is_member_of_cluster(status, cluster))
}

fn is_answer_of(seen: &SurveyedServer, member: &KnownMember, cluster: Option<u128>) -> bool {
    let own = |status: &NodeStatus| {
        member.id.is_some() && status.id == member.id && status.cluster == cluster
    };
    seen.status().is_some_and(own)
}

fn is_same_address(seen: &SurveyedServer, member: &KnownMember) -> bool {
    address(&member.address).is_ok_and(|address| seen.address.is_same_address(&address))
}

/// Returns the members in the latest known configuration: the leader's, or else that of the longest
/// log. Before the cluster is created, these are the initial members.
fn latest_members(seen: &[SurveyedServer], cluster: Option<u128>) -> Vec<KnownMember> {
    let latest = member_answers(seen, cluster).max_by_key(|status| {
        let log = status.last_log_id;
        (status.role == ServerRole::Leader, status.term, log.term, log.index)
    });
    let initial_member = || {
        let all = seen.iter().filter_map(SurveyedServer::status);
        all.into_iter().find(|status| cluster.is_none() && !status.members.is_empty())
    };
    latest.or_else(initial_member).map(|status| status.members.clone()).unwrap_or_default()
}

fn known_leader(seen: &[SurveyedServer], cluster: Option<u128>) -> Option<(NodeId, String)> {
    let knowing = member_answers(seen, cluster).filter(|status| status.leader.is_some());
    knowing.max_by_key(|status| status.term)?.leader.clone()
}
