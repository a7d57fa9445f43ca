//! Status report of a cluster, derived from its members' answers: the problems, the reason for a missing
//! leader, and the next step for an operator. Sends no requests.

use raftwright_protocol::report::backup::BackupStatus;
use raftwright_protocol::{
    KnownMember, LostEntries, MembershipState, NodeId, NodeStatus, ProblemKind, ServerRole,
    SnapshotsView, join_words,
};

use super::store::StoreState;
use super::survey::{self, NoAnswer, SurveyedServer};
use crate::commands::backup::recover;
use crate::errors::{
    Problem, accept_loss_command, add_command, how_to_join, init_or_join, other_program,
    replace_command, resync_command,
};
use crate::exit::Exit;
use crate::output::text::{format_date, format_seconds, format_size_or_dash};
use crate::route::Route;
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
    pub(super) store: StoreState,
    /// The route that the commands in hints take.
    route: Route,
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
    pub(in crate::commands) fn of(mut seen: Vec<SurveyedServer>, route: &Route) -> Self {
        let cluster = survey::choose_cluster(&seen);
        let members = latest_members(&seen, cluster);
        let leader = known_leader(&seen, cluster);
        let commit = leader.as_ref().and_then(|(id, _)| {
            let own = |status: &&NodeStatus| status.id == Some(*id);
            member_answers(&seen, cluster).find(own).map(|status| status.commit_index.0)
        });
        let mut rows: Vec<ServerRow> = Vec::new();
        for member in &members {
            let place = seen.iter().position(|seen| is_answer_of(seen, member, cluster));
            // Two members share an address while one replaces the other.
            let is_free = |seen| !members.iter().any(|other| is_answer_of(seen, other, cluster));
            let place = place.or_else(|| {
                seen.iter().position(|seen| is_same_address(seen, member) && is_free(seen))
            });
            let answer = match place {
                Some(place) => seen.remove(place).answer.map(|report| report.status),
                None => Err(NoAnswer::silence("not asked")),
            };
            let mut row = ServerRow::new(member.address.clone(), answer);
            row.id = member.id;
            row.voter = Some(VotingRights { new: member.voter, old: member.old_voter });
            rows.push(row);
        }
        // A server that answered under a second address is listed once.
        seen.retain(|seen| !rows.iter().any(|row| row.is_answer(seen)));
        rows.extend(seen.into_iter().map(|seen| {
            ServerRow::new(seen.address.to_string(), seen.answer.map(|report| report.status))
        }));
        let contact = member_for_changes(&rows, cluster, leader.as_ref().map(|(id, _)| *id));
        let contact = contact.map(str::to_owned);
        for row in &mut rows {
            row.find_issues(cluster, commit, contact.as_deref(), route);
            row.note_replacement(&members);
        }
        note_leader_without_backup(&mut rows, leader.as_ref().map(|(id, _)| *id));
        let why = leader.is_none().then(|| {
            explain_missing_majority(&rows, cluster)
                .unwrap_or_else(|| describe_undecided(&rows, cluster))
        });
        Self { cluster, leader, why, rows, store: StoreState::default(), route: route.clone() }
    }

    /// Returns the line about the continuous backup, if the leader writes one.
    pub(in crate::commands) fn describe_backup(&self) -> Option<String> {
        let (backup, lag_ms) = self.backup()?;
        let BackupStatus { target, id, index, .. } = backup;
        let encrypted = if backup.is_encrypted { ", encrypted" } else { "" };
        let state = match &*backup.awaits_checkpoint {
            _ if !backup.error.is_empty() => "fails".into(),
            "" if *index == 0 => "not checked yet".into(),
            "" => format!(
                "up to entry {index}, newest checkpoint {}",
                format_date(backup.checkpoint_date_ms)
            ),
            why => format!("needs a checkpoint: {why}"),
        };
        Some(format!(
            "backup {id} in {target}{encrypted}: {} behind, {state}",
            format_seconds(lag_ms)
        ))
    }

    /// Returns the backup that the leader writes, and its lag in milliseconds.
    pub(in crate::commands) fn backup(&self) -> Option<(&BackupStatus, u64)> {
        let (leader, _) = self.leader.as_ref()?;
        let row = self.rows.iter().find(|row| row.id == Some(*leader))?;
        let backup = row.status()?.stats.backup.as_ref()?;
        Some((backup, backup.lag_ms?))
    }

    pub(in crate::commands) fn has_no_problem(&self) -> bool {
        self.are_servers_well() && self.store.problem().is_none()
    }

    fn are_servers_well(&self) -> bool {
        self.why.is_none() && self.rows.iter().all(|row| row.issues.is_empty())
    }

    /// Returns the format version of the cluster, as reported by the member with the highest
    /// applied index.
    pub(super) fn format(&self) -> Option<u32> {
        let statuses = self.rows.iter().filter_map(ServerRow::status);
        let members = statuses.filter(|status| is_member_of_cluster(status, self.cluster));
        members.max_by_key(|status| status.applied_index).map(|status| status.format)
    }

    /// Returns the overall problem of the cluster in one line, with the first step to fix it;
    /// `None` if all is well.
    pub(in crate::commands) fn problem(&self) -> Option<Problem> {
        if self.are_servers_well() {
            let what = self.store.problem()?;
            return Some(Problem::failed_check(Exit::NotFound, what));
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
        problem.hint = first_step_hint(self);
        Some(problem)
    }

    /// Returns the problem that makes everything else in the report doubtful, if there is one: two
    /// clusters, or servers whose state is unknown to this client.
    pub(in crate::commands) fn overriding_problem(&self) -> Option<Problem> {
        let mut issues = self.rows.iter().flat_map(|row| &row.issues);
        if issues.any(|issue| issue.kind == IssueKind::TwoClusters) {
            let what = "two clusters claim one address, and both may accept writes";
            return Some(Problem::failed_check(Exit::NotFound, what).hint(END_ONE_CLUSTER));
        }
        let denied: Vec<&ServerRow> = self.rows.iter().filter(|row| row.is_denied()).collect();
        let is_answered = self.rows.iter().any(|row| row.answer.is_ok());
        if !denied.is_empty() {
            let what = format!("access denied by {}", join_names(&denied));
            let hint = hint_after_denial(is_answered, &self.route);
            return Some(Problem::failed_check(Exit::Denied, what).hint(hint));
        }
        let what = match self.cluster {
            None if is_answered => "there is no cluster yet",
            None => "no server answers",
            Some(_) => return None,
        };
        let mut problem = Problem::failed_check(Exit::NotFound, what);
        problem.hint = match self.route.uses_client_urls() && !is_answered {
            true => Some(NO_ANSWER_AT_URLS.into()),
            false => first_step_hint(self),
        };
        Some(problem)
    }
}

impl ServerRow {
    fn new(address: String, answer: Result<NodeStatus, NoAnswer>) -> Self {
        let id = answer.as_ref().ok().and_then(|status| status.id);
        Self { id, address, voter: None, answer, lag: None, issues: Vec::new() }
    }

    pub(super) fn status(&self) -> Option<&NodeStatus> {
        self.answer.as_ref().ok()
    }

    /// Returns `true` for a voter in either half of the configuration.
    pub(in crate::commands) fn votes(&self) -> bool {
        self.voter.is_some_and(|vote| vote.new || vote.old)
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
        self.status().is_some_and(|status| is_member_of_cluster(status, cluster))
    }

    /// Returns `true` if the server answered that it has diverged, and neither serves nor votes.
    pub(in crate::commands) fn has_diverged(&self) -> bool {
        self.answer.as_ref().is_ok_and(|status| status.diverged_at.is_some())
    }

    /// Returns `true` for a member of this cluster that answered, and takes part in consensus.
    pub(in crate::commands) fn is_available(&self, cluster: Option<u128>) -> bool {
        self.is_member(cluster) && !self.status().is_some_and(NodeStatus::is_out_of_service)
    }

    /// Explains the silence of a member whose address belongs to another id, too.
    fn note_replacement(&mut self, members: &[KnownMember]) {
        let other = members.iter().find(|it| it.address == self.address && it.id > self.id);
        if let Some((old, new)) = self.id.zip(other.and_then(|it| it.id))
            && self.answer.is_err()
        {
            let text = format!("{new} replaces {old} as soon as it has caught up");
            self.issues = vec![ServerIssue::new(IssueKind::Other, "being replaced", text)];
        }
    }

    /// Returns `true` for a member that answers with a new data directory, so that its stored data
    /// is missing.
    pub(in crate::commands) fn is_emptied(&self) -> bool {
        let is_new = |status: &NodeStatus| status.membership_state == MembershipState::New;
        self.id.is_some() && self.voter.is_some() && self.answer.as_ref().is_ok_and(is_new)
    }

    /// Returns `true` if the server runs, and does not let this client in.
    pub(in crate::commands) fn is_denied(&self) -> bool {
        self.answer.as_ref().is_err_and(|error| error.is_denied)
    }

    fn find_issues(
        &mut self,
        cluster: Option<u128>,
        commit: Option<u64>,
        contact: Option<&str>,
        route: &Route,
    ) {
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
        self.issues.extend(self.find_membership_issue(status, cluster, contact, route));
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
        if let Some(lag) = self.lag.filter(|lag| *lag > LAG_HIGH && self.is_available(cluster)) {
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
        route: &Route,
    ) -> Option<ServerIssue> {
        let (kind, short, text) = match status.membership_state {
            MembershipState::Removed { at } => {
                (IssueKind::Removed, "removed", format!("removed from its cluster at index {at}"))
            }
            MembershipState::New
                if cluster.is_none() && status.awaits_init && !status.claims.is_empty() =>
            {
                let text = format!(
                    "an existing cluster looks for a member here, and the data directory is a new \
                     one; to return to that cluster, {}",
                    how_to_join(other_program(status))
                );
                (IssueKind::Foreign, "new directory", text)
            }
            MembershipState::New if cluster.is_none() => {
                (IssueKind::New, "no cluster", "in no cluster yet".into())
            }
            MembershipState::New if self.voter.is_some() => {
                let name = self.id.map_or_else(|| self.address.clone(), |id| id.to_string());
                let resync = contact.map_or_else(String::new, |contact| {
                    let command = replace_command(&name, &self.address, contact, route);
                    format!("; if that is lost, resync it from the others: {command}")
                });
                let text = format!("its data directory is a new one, not the member's{resync}");
                (IssueKind::Foreign, "new directory", text)
            }
            MembershipState::New => {
                (IssueKind::New, "no cluster", "in no cluster: it waits to be added".into())
            }
            MembershipState::Member if status.cluster != cluster => {
                let other = status.cluster.unwrap_or_default();
                let text = format!("a member of another cluster ({other:032x})");
                let kind = self.voter.map_or(IssueKind::Foreign, |_| IssueKind::TwoClusters);
                (kind, "another cluster", text)
            }
            MembershipState::Member if self.voter.is_none() => {
                let text = "not in the configuration of the others: it was removed and does not \
                            know, or it has just been added";
                (IssueKind::Foreign, "no member", text.into())
            }
            MembershipState::Member if status.id != self.id => {
                let who = status.id.map_or_else(|| "nobody".into(), |id| id.to_string());
                (IssueKind::Foreign, "another member", format!("{who} answers there"))
            }
            MembershipState::Member => return None,
        };
        Some(ServerIssue::new(kind, short, text))
    }
}

impl ServerIssue {
    fn new(kind: IssueKind, short: &str, text: impl Into<String>) -> Self {
        Self { kind, short: short.into(), text: text.into() }
    }
}

pub(in crate::commands) fn is_member_of_cluster(
    status: &NodeStatus,
    cluster: Option<u128>,
) -> bool {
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
    let mut all = seen.iter().filter_map(SurveyedServer::status);
    let initial_member = || all.find(|status| cluster.is_none() && !status.members.is_empty());
    latest.or_else(initial_member).map(|status| status.members.clone()).unwrap_or_default()
}

fn known_leader(seen: &[SurveyedServer], cluster: Option<u128>) -> Option<(NodeId, String)> {
    let knowing = member_answers(seen, cluster).filter(|status| status.leader.is_some());
    knowing.max_by_key(|status| status.term)?.leader.clone()
}

/// Describes how much of a snapshot this server has received, if it is receiving one.
pub(in crate::commands) fn describe_incoming_snapshot(view: &SnapshotsView) -> Option<String> {
    let transfer = view.transfers.iter().find(|transfer| !transfer.outgoing)?;
    let percent = transfer.done * 100 / transfer.bytes.max(1);
    let size = format_size_or_dash(transfer.bytes);
    Some(format!("it has received {percent}% of a snapshot of {size}"))
}

/// Returns the reason why no leader can be elected. Returns `None` if enough voters answer.
pub(in crate::commands) fn explain_missing_majority(
    rows: &[ServerRow],
    cluster: Option<u128>,
) -> Option<String> {
    let denied: Vec<&ServerRow> = rows.iter().filter(|row| row.is_denied()).collect();
    if !denied.is_empty() {
        let by = join_names(&denied);
        return Some(format!("the state of the cluster is unknown: access denied by {by}"));
    }
    if rows.iter().all(|row| row.answer.is_err()) {
        return Some("no leader is known: no server answers".into());
    }
    if cluster.is_none() {
        return Some(describe_no_cluster(rows));
    }
    if rows.iter().all(|row| row.voter.is_none()) {
        let why = "no leader is known: the servers that answer were removed from the cluster; \
                   contact a member";
        return Some(why.into());
    }
    if let Some(why) = describe_wait_for_lost_entries(rows, cluster) {
        return Some(why);
    }
    let [old, new]: [fn(VotingRights) -> bool; 2] = [|vote| vote.old, |vote| vote.new];
    if !rows.iter().any(|row| row.voter.is_some_and(old)) {
        return describe_missing_majority("", rows, cluster, new);
    }
    // Both halves of a joint configuration have to elect.
    describe_missing_majority("old ", rows, cluster, old)
        .or_else(|| describe_missing_majority("new ", rows, cluster, new))
}

/// Returns the voters whose lost entries are all that prevents an election: nobody who answers is known to have them.
pub(in crate::commands) fn blocking_losses(
    rows: &[ServerRow],
    cluster: Option<u128>,
) -> Vec<(&ServerRow, LostEntries)> {
    let available = || rows.iter().filter(|row| row.votes() && row.is_available(cluster));
    let candidates =
        available().filter_map(ServerRow::status).filter(|it| it.lost_entries.is_none());
    let best = candidates.map(|status| status.last_log_id).max().unwrap_or_default();
    let loss = |row: &ServerRow| row.status()?.lost_entries.filter(|lost| !lost.allows(best));
    let is_blocked = has_majority(rows, |row| row.is_available(cluster))
        && !has_majority(rows, |row| row.is_available(cluster) && loss(row).is_none());
    available().filter(|_| is_blocked).filter_map(|row| Some((row, loss(row)?))).collect()
}

/// Returns the voters that do not answer.
pub(in crate::commands) fn silent_voters(rows: &[ServerRow]) -> Vec<&str> {
    addresses(rows.iter().filter(|row| row.votes() && row.answer.is_err()))
}

fn describe_wait_for_lost_entries(rows: &[ServerRow], cluster: Option<u128>) -> Option<String> {
    let (row, lost) = *blocking_losses(rows, cluster).first()?;
    let wait = match silent_voters(rows).as_slice() {
        [] => "no other member is known to have a copy".into(),
        silent => format!("the cluster waits for {}, which may have a copy", join_words(silent)),
    };
    Some(format!(
        "no leader: {} has lost {lost}, which it may have acknowledged; {wait}",
        row.address
    ))
}

/// Describes the voters that do not answer, if fewer answer than are needed for a majority.
fn describe_missing_majority(
    name: &str,
    rows: &[ServerRow],
    cluster: Option<u128>,
    half: fn(VotingRights) -> bool,
) -> Option<String> {
    let voters = || rows.iter().filter(|row| row.voter.is_some_and(half));
    let count = voters().count();
    let needed = voters().count() / 2 + 1;
    let (there, absent): (Vec<_>, Vec<_>) = voters().partition(|row| row.is_available(cluster));
    let (diverged, absent): (Vec<_>, Vec<_>) =
        absent.into_iter().partition(|row| row.is_member(cluster));
    let (diverged, damaged): (Vec<_>, Vec<_>) =
        diverged.into_iter().partition(|row| row.has_diverged());
    let (emptied, silent): (Vec<_>, Vec<_>) = absent.into_iter().partition(|row| row.is_emptied());
    let tell = |rows: &[&ServerRow], one: &str, many: &str| {
        let what = if rows.len() == 1 { one } else { many };
        (!rows.is_empty()).then(|| format!("{} {what}", join_names(rows)))
    };
    let causes = [
        tell(&silent, "does not answer", "do not answer"),
        tell(&emptied, "has lost all data", "have lost all data"),
        tell(&damaged, "is damaged", "are damaged"),
        tell(&diverged, "has diverged", "have diverged"),
    ];
    (there.len() < needed).then(|| {
        format!(
            "no leader: {needed} of {count} {name}voters {} needed, but {}; {}",
            if needed == 1 { "is" } else { "are" },
            match there.len() {
                0 => "none is available".into(),
                1 => format!("only {} is available", join_names(&there)),
                _ => format!("only {} are available", join_names(&there)),
            },
            causes.into_iter().flatten().collect::<Vec<_>>().join("; "),
        )
    })
}

/// Describes a cluster without a leader in which enough voters answer.
fn describe_undecided(rows: &[ServerRow], cluster: Option<u128>) -> String {
    let voters = rows.iter().filter(|row| row.votes());
    let count = voters.clone().count();
    let there = voters.filter(|row| row.is_available(cluster));
    format!(
        "no leader, although {} of {count} voters answer: an election is in progress, or the \
         voters cannot reach each other; try again in a moment",
        there.count()
    )
}

/// Describes the situation if no server that answers belongs to a cluster.
fn describe_no_cluster(rows: &[ServerRow]) -> String {
    let initial_members = || rows.iter().filter(|row| row.voter.is_some());
    let is_new = |row: &&ServerRow| {
        row.status().is_some_and(|status| status.membership_state == MembershipState::New)
    };
    let all: Vec<&ServerRow> = initial_members().collect();
    if rows.iter().any(|row| row.status().is_some_and(|status| status.awaits_init)) {
        return "no cluster: the servers that answer wait to join one, or for raft member init"
            .into();
    }
    if all.is_empty() {
        return "no cluster: the servers that answer wait to be added to one, or were removed from \
                it"
        .into();
    }
    let absent: Vec<&ServerRow> = initial_members().filter(|row| !is_new(row)).collect();
    let bootstrap = format!("no cluster yet: {} must all run to create it", join_names(&all));
    match absent.len() {
        0 => format!("{bootstrap}; all answer, try again in a moment"),
        1 => format!("{bootstrap}; {} does not answer", join_names(&absent)),
        _ => format!("{bootstrap}; {} do not answer", join_names(&absent)),
    }
}

fn join_names(rows: &[&ServerRow]) -> String {
    join_words(&rows.iter().map(|row| row.address.as_str()).collect::<Vec<_>>())
}

/// Next step if no client URL gives a report. The servers may run, and not know who may see it.
const NO_ANSWER_AT_URLS: &str = "check the client URLs, and start the members that are down. Without a leader, only \
    status, why and member accept-loss work there, and no login with a password";

/// Next step if two clusters claim one address.
const END_ONE_CLUSTER: &str = "decide which cluster has the right data, and stop all \
    servers of the other one now. Keep their directories, move their secret files away if they \
    differ, start them with empty directories, and run raft status again";

/// Returns the next step if servers deny access. `is_answered` is `true` if others allow it.
fn hint_after_denial(is_answered: bool, route: &Route) -> String {
    if route.uses_client_urls() {
        return "give the credentials of a user with the role root, as for etcdctl: --cacert, --cert and --key, or --user".into();
    }
    let login = "log in: run raft member join-token on the machine of a server, then raft auth login TOKEN here. \
                 Or use a login with more rights";
    match is_answered {
        true => format!(
            "{login}. If the login is right, those servers have another secret: read their output"
        ),
        false => login.into(),
    }
}

/// Returns the member that should receive a membership change: the leader if it answers, otherwise
/// another member that answers. Returns `None` without a majority, because then no change is
/// possible.
fn member_for_changes(
    rows: &[ServerRow],
    cluster: Option<u128>,
    leader: Option<NodeId>,
) -> Option<&str> {
    let answering = || rows.iter().filter(|row| row.voter.is_some() && row.is_available(cluster));
    // A leader has a majority, even if this machine cannot reach the others.
    if leader.is_none() && !has_majority(rows, |row| row.is_available(cluster)) {
        return None;
    }
    let leads = |row: &&ServerRow| leader.is_some() && row.id == leader;
    answering().find(leads).or_else(|| answering().next()).map(|row| row.address.as_str())
}

/// Only the leader writes the backup, so it would end in silence when a member without that setting is elected.
fn note_leader_without_backup(rows: &mut [ServerRow], leader: Option<NodeId>) {
    let target_of = |row: &ServerRow| Some(row.status()?.stats.backup.as_ref()?.target.clone());
    let Some(target) = rows.iter().find_map(target_of) else { return };
    let lacks_it = |row: &&mut ServerRow| row.status().is_some() && target_of(row).is_none();
    if let Some(row) =
        rows.iter_mut().find(|row| leader.is_some() && row.id == leader).filter(lacks_it)
    {
        let text =
            format!("no backup: it leads, and lacks the --backup {target} that other members have");
        row.issues.push(ServerIssue::new(IssueKind::Other, "no backup", text));
    }
}

/// Returns the first step to fix the problems that `raft status` reports.
fn first_step_hint(report: &StatusReport) -> Option<String> {
    let StatusReport { rows, cluster, leader, route, .. } = report;
    let has = |row: &&ServerRow, kind| row.issues.iter().any(|issue| issue.kind == kind);
    let contact = member_for_changes(rows, *cluster, leader.as_ref().map(|(id, _)| *id));
    if cluster.is_some() && contact.is_none() {
        return hint_without_majority(report);
    }
    if leader.is_none()
        && let Some((row, _)) = blocking_losses(rows, *cluster).first()
    {
        let command = accept_loss_command(&row.address, route);
        return Some(match silent_voters(rows).as_slice() {
            [] => format!("to go on without those entries: {command}"),
            silent => format!(
                "{}. Only if that data is permanently lost: {command}",
                describe_start_servers(silent)
            ),
        });
    }
    if rows.iter().any(|row| row.answer.as_ref().is_err_and(|error| error.is_wrong_address)) {
        return Some(
            "give --endpoints the addresses of --listen, or client URLs that begin with http:// or https://".into(),
        );
    }
    let silent: Vec<&str> = addresses(rows.iter().filter(|row| has(row, IssueKind::Silent)));
    if !silent.is_empty() {
        return Some(describe_start_servers(&silent));
    }
    let differs = |row: &&ServerRow| row.status().is_some_and(|it| it.state_differs_at.is_some());
    if let Some(row) = rows.iter().filter(differs).find(|row| row.has_diverged()) {
        return Some(resync_command(&row.address, contact?, route));
    }
    if let Some(hint) = rows.iter().find_map(hint_diverged) {
        return Some(hint);
    }
    let outside = |row: &&ServerRow| has(row, IssueKind::New) || has(row, IssueKind::Removed);
    let row = rows.iter().find(outside)?;
    if let Some(status) = row.status().filter(|status| cluster.is_none() && status.awaits_init) {
        // Another of these servers may belong to a cluster that exists.
        let is_claimed = rows.iter().any(|row| has(&row, IssueKind::Foreign));
        return (!is_claimed).then(|| init_or_join(&row.address, other_program(status)));
    }
    Some(format!("to add {}: {}", row.address, add_command(&row.address, contact?, route)))
}

/// Returns the next step for a member with another history.
fn hint_diverged(row: &ServerRow) -> Option<String> {
    row.status()?.diverged_at?;
    Some(format!(
        "stop {}, and keep its directory. To read its data, run `raft backup recover` on a copy of it, \
and start that copy where no client reaches it",
        row.address
    ))
}

/// Returns the next step if no majority of the voters answers. Voters that are only down have to be
/// started. If their data is lost for good, the remaining member with the newest log starts a new
/// cluster.
fn hint_without_majority(report: &StatusReport) -> Option<String> {
    let StatusReport { rows, cluster, .. } = report;
    let voters = || rows.iter().filter(|row| row.votes());
    let silent = silent_voters(rows);
    let is_damaged = |row: &ServerRow| row.status().is_some_and(|it| it.damage.is_some());
    let emptied = addresses(voters().filter(|row| row.is_emptied() || is_damaged(row)));
    let left = voters().filter(|row| row.is_available(*cluster));
    let left = left.filter_map(|row| Some((row, row.status()?)));
    let newest = left.max_by_key(|(_, status)| (status.last_log_id.term, status.last_log_id.index));
    let start = describe_start_servers(&silent);
    let Some((row, status)) = newest else {
        return (!silent.is_empty()).then_some(start);
    };
    let others = addresses(voters().filter(|other| other.address != row.address));
    let recover = describe_recovery(&row.address, status, &others, &report.route);
    if has_majority(rows, |row| row.is_available(*cluster) || row.answer.is_err()) {
        let disks = if silent.len() == 1 { "its disk is" } else { "their disks are" };
        return Some(format!("{start}. Only if {disks} permanently lost: {recover}"));
    }
    if emptied.is_empty() {
        return None;
    }
    let first = match silent.as_slice() {
        [] => String::new(),
        _ => format!(" First {start}, and try again, because the newest log counts."),
    };
    let count = emptied.len();
    let all = voters().count();
    let (have, disks) =
        if count == 1 { ("has", "its old disk is") } else { ("have", "their old disks are") };
    Some(format!(
        "{count} of {all} members {have} lost their data.{first} If {disks} permanently lost: \
         {recover}"
    ))
}

/// Describes how to start a new cluster from the data of one member.
fn describe_recovery(own: &str, status: &NodeStatus, others: &[&str], route: &Route) -> String {
    let recover = match (other_program(status), status.stats.data_dir.as_str()) {
        (Some(name), _) => format!("recover it with the program of `{name}`"),
        (None, "") => "run `raft backup recover` on its data directory".to_owned(),
        (None, dir) => format!("run `{}` on its machine", recover::recover_command_line(dir)),
    };
    let add = |other: &&str| format!("`raft member add '{other}' {}`", route.endpoints_option(own));
    let add: Vec<String> = others.iter().map(add).collect();
    format!(
        "stop {own}, {recover}, start it again, then add the others, with empty directories: {}",
        add.join(", ")
    )
}

fn describe_start_servers(silent: &[&str]) -> String {
    let them = if silent.len() == 1 { "it" } else { "them" };
    format!("start {}, or check the network to {them}", join_words(silent))
}

fn addresses<'a>(rows: impl Iterator<Item = &'a ServerRow>) -> Vec<&'a str> {
    rows.map(|row| row.address.as_str()).collect()
}

/// Returns `true` if a majority of the voters fulfils `is_there`. A joint configuration needs a
/// majority in both halves.
fn has_majority(rows: &[ServerRow], is_there: impl Fn(&ServerRow) -> bool) -> bool {
    let halves: [fn(VotingRights) -> bool; 2] = [|vote| vote.new, |vote| vote.old];
    halves.iter().all(|half| {
        let voters = || rows.iter().filter(|row| row.voter.is_some_and(half));
        let count = voters().count();
        count == 0 || voters().filter(|row| is_there(row)).count() > count / 2
    })
}
