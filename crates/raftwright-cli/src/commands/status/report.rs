//! Builds the report of `raft status` from the servers' responses. It sends no requests.
//!
//! The report lists the problems of each server, explains why there is no leader, and suggests the
//! operator's next step. Responses can be missing, stale or from a different cluster, so the report
//! first chooses the cluster that most servers belong to and its latest known configuration. It
//! then checks each response against that configuration.
//!
//! For example, suppose that `:9990` reports three voters and no leader, `:9991` does not respond,
//! and `:9992` has restarted with an empty data directory:
//!
//! ```text
//! :9990   member, available   counts toward the quorum
//! :9991   no response         IssueKind::Silent
//! :9992   new directory       IssueKind::Foreign
//! ```
//!
//! Only one of the two required voters is available, which explains the missing leader. The hint
//! says to start `:9991`, because it would restore the quorum. A recovery from `:9990` can lose
//! writes, so the hint offers it only for the case that the disk of `:9991` is permanently lost.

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

/// A member is reported as behind if it lacks more than this many committed entries.
const LAG_HIGH: u64 = 10_000;

/// The state of a cluster, as far as it can be determined from the servers that responded.
#[derive(Debug)]
pub(in crate::commands) struct StatusReport {
    /// The ID of the cluster, or `None` if no responding server belongs to a cluster.
    pub(in crate::commands) cluster: Option<u128>,
    /// The ID and address of the leader in the latest term for which any member knows a leader.
    pub(in crate::commands) leader: Option<(NodeId, String)>,
    /// Why there is no leader, or `None` if there is a leader.
    pub(in crate::commands) why: Option<String>,
    /// The members in ID order, followed by any other servers that were queried.
    pub(in crate::commands) rows: Vec<ServerRow>,
    pub(super) store: StoreState,
    /// How the servers are reached, which determines the options of the commands in hints.
    route: Route,
}

/// One server in the report of `raft status`.
#[derive(Debug)]
pub(in crate::commands) struct ServerRow {
    pub(in crate::commands) id: Option<NodeId>,
    pub(in crate::commands) address: String,
    /// The server's voting rights in the cluster's configuration, or `None` if it is not a member.
    pub(in crate::commands) voter: Option<VotingRights>,
    pub(in crate::commands) answer: Result<NodeStatus, NoAnswer>,
    /// Number of committed entries that are not yet durable on this member.
    pub(in crate::commands) lag: Option<u64>,
    pub(in crate::commands) issues: Vec<ServerIssue>,
}

/// The voting rights of a member. A joint configuration has an old and a new set of voters, and the
/// member can be in either set or in both. A learner is in neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::commands) struct VotingRights {
    /// Whether the member is a voter, or in the new set of a joint configuration.
    pub(in crate::commands) new: bool,
    /// Whether the member is in the old set of a joint configuration.
    pub(in crate::commands) old: bool,
}

/// A problem of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::commands) struct ServerIssue {
    pub(in crate::commands) kind: IssueKind,
    /// Short text for the table's `health` column.
    pub(in crate::commands) short: String,
    /// Full text for the list below the table.
    pub(in crate::commands) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::commands) enum IssueKind {
    /// The server does not respond.
    Silent,
    /// The server denies access to this client.
    Denied,
    /// Two clusters have a member at this address.
    TwoClusters,
    /// The server has not joined a cluster yet.
    New,
    /// The server was removed from its cluster.
    Removed,
    /// The server is not the member that the configuration expects, or is not in the configuration.
    Foreign,
    /// The server does not know a leader.
    NoLeader,
    /// The member lacks more than [`LAG_HIGH`] committed entries.
    Behind,
    Other,
}

impl StatusReport {
    /// Builds the report from the surveyed servers.
    pub(in crate::commands) fn of(mut seen: Vec<SurveyedServer>, route: &Route) -> Self {
        let cluster = survey::choose_cluster(&seen);
        let members = latest_members(&seen, cluster);
        let leader = known_leader(&seen, cluster);
        let leader_id = leader.as_ref().map(|(id, _)| *id);
        let commit = leader_id.and_then(|id| {
            let status = member_answers(&seen, cluster).find(|status| status.id == Some(id))?;
            Some(status.commit_index.0)
        });

        // Match each member to a response by its ID, or else by its address.
        let mut rows: Vec<ServerRow> = Vec::new();
        for member in &members {
            let by_id = seen.iter().position(|seen| is_answer_of(seen, member, cluster));
            // While one member replaces another, both can have the same address. Do not take the
            // response that belongs to the other member.
            let is_free = |seen| !members.iter().any(|other| is_answer_of(seen, other, cluster));
            let position = by_id.or_else(|| {
                seen.iter().position(|seen| is_same_address(seen, member) && is_free(seen))
            });
            let answer = match position {
                Some(position) => seen.remove(position).answer.map(|report| report.status),
                None => Err(NoAnswer::silence("not queried")),
            };
            let mut row = ServerRow::new(member.address.clone(), answer);
            row.id = member.id;
            row.voter = Some(VotingRights { new: member.voter, old: member.old_voter });
            rows.push(row);
        }

        // Add the servers that are not members. Skip a response that only duplicates a member's,
        // because the member was also queried under a second address.
        seen.retain(|seen| !rows.iter().any(|row| row.is_answer(seen)));
        rows.extend(seen.into_iter().map(|seen| {
            ServerRow::new(seen.address.to_string(), seen.answer.map(|report| report.status))
        }));

        let contact = member_for_changes(&rows, cluster, leader_id).map(str::to_owned);
        for row in &mut rows {
            row.find_issues(cluster, commit, contact.as_deref(), route);
            row.note_replacement(&members);
        }
        note_leader_without_backup(&mut rows, leader_id);

        let why = leader.is_none().then(|| {
            explain_missing_majority(&rows, cluster)
                .unwrap_or_else(|| describe_undecided(&rows, cluster))
        });
        Self { cluster, leader, why, rows, store: StoreState::default(), route: route.clone() }
    }

    /// Describes the continuous backup in one line, if the leader writes a backup.
    pub(in crate::commands) fn describe_backup(&self) -> Option<String> {
        let (backup, lag_ms) = self.backup()?;
        let BackupStatus { target, id, index, .. } = backup;
        let encrypted = if backup.is_encrypted { ", encrypted" } else { "" };
        let state = match &*backup.awaits_checkpoint {
            _ if !backup.error.is_empty() => "failing".into(),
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

    /// Returns the status of the leader's continuous backup, and its lag in milliseconds.
    pub(in crate::commands) fn backup(&self) -> Option<(&BackupStatus, u64)> {
        let (leader, _) = self.leader.as_ref()?;
        let row = self.rows.iter().find(|row| row.id == Some(*leader))?;
        let backup = row.status()?.stats.backup.as_ref()?;
        Some((backup, backup.lag_ms?))
    }

    pub(in crate::commands) fn has_no_problem(&self) -> bool {
        self.are_servers_healthy() && self.store.problem().is_none()
    }

    fn are_servers_healthy(&self) -> bool {
        self.why.is_none() && self.rows.iter().all(|row| row.issues.is_empty())
    }

    /// Returns the format version of the cluster, as reported by the member with the highest
    /// applied index.
    pub(super) fn format(&self) -> Option<u32> {
        let statuses = self.rows.iter().filter_map(ServerRow::status);
        let members = statuses.filter(|status| is_member_of_cluster(status, self.cluster));
        members.max_by_key(|status| status.applied_index).map(|status| status.format)
    }

    /// Returns a one-line summary of what is wrong, with the first step to fix it. Returns `None`
    /// if the cluster is healthy.
    pub(in crate::commands) fn problem(&self) -> Option<Problem> {
        if self.are_servers_healthy() {
            let what = self.store.problem()?;
            return Some(Problem::failed_check(Exit::NotFound, what));
        }
        if let Some(problem) = self.overriding_problem() {
            return Some(problem);
        }

        let unhealthy = self.rows.iter().filter(|row| !row.issues.is_empty()).count();
        let what = match (&self.why, unhealthy) {
            (Some(_), _) => "the cluster has no leader".into(),
            (None, 1) => format!("1 of {} servers is unhealthy", self.rows.len()),
            (None, _) => format!("{unhealthy} of {} servers are unhealthy", self.rows.len()),
        };
        let mut problem = Problem::failed_check(Exit::NotFound, what);
        problem.hint = first_step_hint(self);
        Some(problem)
    }

    /// Returns a problem that makes the rest of the report unreliable: split brain, denied access,
    /// or no responding server that belongs to a cluster.
    pub(in crate::commands) fn overriding_problem(&self) -> Option<Problem> {
        let mut issues = self.rows.iter().flat_map(|row| &row.issues);
        if issues.any(|issue| issue.kind == IssueKind::TwoClusters) {
            let what = "split brain: two clusters claim one address, and both may accept writes";
            return Some(Problem::failed_check(Exit::NotFound, what).hint(SPLIT_BRAIN_HINT));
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
            None => "no server responds",
            Some(_) => return None,
        };
        let mut problem = Problem::failed_check(Exit::NotFound, what);
        problem.hint = if self.route.uses_client_urls() && !is_answered {
            Some(NO_ANSWER_AT_URLS.into())
        } else {
            first_step_hint(self)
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

    /// Returns `true` if the server is a voter, in either set of a joint configuration.
    pub(in crate::commands) fn votes(&self) -> bool {
        self.voter.is_some_and(|vote| vote.new || vote.old)
    }

    /// Returns `true` if `seen` is a response from the same server as this row.
    fn is_answer(&self, seen: &SurveyedServer) -> bool {
        match (&self.answer, seen.status()) {
            (Ok(ours), Some(other)) => {
                (ours.id, ours.cluster, &ours.address) == (other.id, other.cluster, &other.address)
            }
            _ => false,
        }
    }

    /// Returns `true` if the server reports that it is a member of `cluster`.
    pub(in crate::commands) fn is_member(&self, cluster: Option<u128>) -> bool {
        self.status().is_some_and(|status| is_member_of_cluster(status, cluster))
    }

    /// Returns `true` if the server reports that it has diverged, so that it neither serves nor
    /// votes.
    pub(in crate::commands) fn has_diverged(&self) -> bool {
        self.answer.as_ref().is_ok_and(|status| status.diverged_at.is_some())
    }

    /// Returns `true` if the server is a responding member of `cluster` that takes part in
    /// consensus.
    pub(in crate::commands) fn is_available(&self, cluster: Option<u128>) -> bool {
        self.is_member(cluster) && !self.status().is_some_and(NodeStatus::is_out_of_service)
    }

    /// Marks the member as "being replaced" if it does not respond and a newer member has the same
    /// address.
    fn note_replacement(&mut self, members: &[KnownMember]) {
        let newer = members.iter().find(|it| it.address == self.address && it.id > self.id);
        if let Some(old) = self.id
            && let Some(new) = newer.and_then(|member| member.id)
            && self.answer.is_err()
        {
            let text = format!("{new} replaces {old} as soon as it has caught up");
            self.issues = vec![ServerIssue::new(IssueKind::Other, "being replaced", text)];
        }
    }

    /// Returns `true` if a server with an empty data directory responds at this member's address,
    /// which means that the member's data is missing.
    pub(in crate::commands) fn is_emptied(&self) -> bool {
        let is_new = |status: &NodeStatus| status.membership_state == MembershipState::New;
        self.id.is_some() && self.voter.is_some() && self.answer.as_ref().is_ok_and(is_new)
    }

    /// Returns `true` if the server is running but denies access to this client.
    pub(in crate::commands) fn is_denied(&self) -> bool {
        self.answer.as_ref().is_err_and(|error| error.is_denied)
    }

    /// Fills in `issues` and `lag`. `commit` is the leader's commit index, and `contact` is the
    /// member that suggested membership changes should be sent to.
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
                let (kind, short) = if error.is_denied {
                    (IssueKind::Denied, "access denied")
                } else {
                    (IssueKind::Silent, "no response")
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
        if let Some(lag) = self.lag
            && lag > LAG_HIGH
            && self.is_available(cluster)
        {
            let more = describe_incoming_snapshot(&status.snapshots)
                .map_or_else(String::new, |text| format!("; {text}"));
            let text = format!("behind the leader by {lag} entries{more}");
            self.issues.push(ServerIssue::new(IssueKind::Behind, "behind", text));
        }
    }

    /// Returns an issue if the server is not a member of `cluster`, or is not the member expected
    /// at this address. `contact` is the member that a suggested membership change should be sent
    /// to, or `None` if no change is currently possible.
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
                    "an existing cluster expects a member at this address, but the data directory \
                     is new; to rejoin that cluster, {}",
                    how_to_join(other_program(status))
                );
                (IssueKind::Foreign, "new directory", text)
            }
            MembershipState::New if cluster.is_none() => {
                (IssueKind::New, "no cluster", "not in a cluster yet".into())
            }
            MembershipState::New if self.voter.is_some() => {
                let name = self.id.map_or_else(|| self.address.clone(), |id| id.to_string());
                let mut text = "running with a new data directory, not the member's".to_owned();
                if let Some(contact) = contact {
                    let command = replace_command(&name, &self.address, contact, route);
                    text += &format!("; if the old directory is lost, run: {command}");
                }
                (IssueKind::Foreign, "new directory", text)
            }
            MembershipState::New => {
                (IssueKind::New, "no cluster", "not in a cluster; waiting to be added".into())
            }
            MembershipState::Member if status.cluster != cluster => {
                let other = status.cluster.unwrap_or_default();
                let text = format!("a member of another cluster ({other:032x})");
                let kind =
                    if self.voter.is_some() { IssueKind::TwoClusters } else { IssueKind::Foreign };
                (kind, "another cluster", text)
            }
            MembershipState::Member if self.voter.is_none() => {
                let text = "not in the cluster's configuration: either it was removed and has not \
                            noticed, or it was just added";
                (IssueKind::Foreign, "not a member", text.into())
            }
            MembershipState::Member if status.id != self.id => {
                let who = status.id.map_or_else(|| "nobody".into(), |id| id.to_string());
                (IssueKind::Foreign, "another member", format!("{who} responds at this address"))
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

/// Returns the statuses of the responding members of `cluster`.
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

/// Returns the members in the latest known configuration. That is the leader's configuration or,
/// without a leader, that of the member with the highest term and the most up-to-date log. Before
/// the cluster is bootstrapped, returns the initial members.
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

/// Describes the progress of the snapshot that a server is receiving, if any.
pub(in crate::commands) fn describe_incoming_snapshot(view: &SnapshotsView) -> Option<String> {
    let transfer = view.transfers.iter().find(|transfer| !transfer.outgoing)?;
    let percent = transfer.done * 100 / transfer.bytes.max(1);
    let size = format_size_or_dash(transfer.bytes);
    Some(format!("it has received {percent}% of a snapshot of {size}"))
}

/// Explains why no leader can be elected. Returns `None` if enough voters are available for an
/// election.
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
        return Some("no leader is known: no server responds".into());
    }
    if cluster.is_none() {
        return Some(describe_no_cluster(rows));
    }
    if rows.iter().all(|row| row.voter.is_none()) {
        let why = "no leader is known: the responding servers were removed from the cluster; \
                   contact a current member";
        return Some(why.into());
    }
    if let Some(why) = describe_wait_for_lost_entries(rows, cluster) {
        return Some(why);
    }

    let [old, new]: [fn(VotingRights) -> bool; 2] = [|vote| vote.old, |vote| vote.new];
    if !rows.iter().any(|row| row.voter.is_some_and(old)) {
        return describe_missing_majority("", rows, cluster, new);
    }
    // In a joint configuration, an election needs a majority of the old voters and of the new
    // voters.
    describe_missing_majority("old ", rows, cluster, old)
        .or_else(|| describe_missing_majority("new ", rows, cluster, new))
}

/// Returns the voters that block an election because they have lost log entries, together with
/// those entries.
///
/// A voter that has lost entries to disk corruption votes only for a candidate that has them. The
/// result is empty unless this is the only obstacle: a majority is available, but too few of its
/// voters would vote for the best available candidate.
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
    if !is_blocked {
        return Vec::new();
    }
    available().filter_map(|row| Some((row, loss(row)?))).collect()
}

/// Returns the addresses of the voters that do not respond.
pub(in crate::commands) fn silent_voters(rows: &[ServerRow]) -> Vec<&str> {
    addresses(rows.iter().filter(|row| row.votes() && row.answer.is_err()))
}

fn describe_wait_for_lost_entries(rows: &[ServerRow], cluster: Option<u128>) -> Option<String> {
    let (row, lost) = *blocking_losses(rows, cluster).first()?;
    let wait = match silent_voters(rows).as_slice() {
        [] => "no other member is known to have a copy".into(),
        silent => {
            format!("the cluster is waiting for {}, which may have a copy", join_words(silent))
        }
    };
    Some(format!(
        "no leader: {} has lost {lost}, which it may have acknowledged; {wait}",
        row.address
    ))
}

/// Describes the unavailable voters if the available voters are not a majority. `half` selects the
/// old or the new set of voters, and `name` is the word for that set in the message.
fn describe_missing_majority(
    name: &str,
    rows: &[ServerRow],
    cluster: Option<u128>,
    half: fn(VotingRights) -> bool,
) -> Option<String> {
    let voters = || rows.iter().filter(|row| row.voter.is_some_and(half));
    let count = voters().count();
    let needed = count / 2 + 1;
    let (available, unavailable): (Vec<_>, Vec<_>) =
        voters().partition(|row| row.is_available(cluster));
    if available.len() >= needed {
        return None;
    }

    // Group the unavailable voters by cause.
    let (out_of_service, absent): (Vec<_>, Vec<_>) =
        unavailable.into_iter().partition(|row| row.is_member(cluster));
    let (diverged, damaged): (Vec<_>, Vec<_>) =
        out_of_service.into_iter().partition(|row| row.has_diverged());
    let (emptied, silent): (Vec<_>, Vec<_>) = absent.into_iter().partition(|row| row.is_emptied());
    let describe = |rows: &[&ServerRow], singular: &str, plural: &str| {
        let what = if rows.len() == 1 { singular } else { plural };
        (!rows.is_empty()).then(|| format!("{} {what}", join_names(rows)))
    };
    let causes = [
        describe(&silent, "does not respond", "do not respond"),
        describe(&emptied, "has lost all data", "have lost all data"),
        describe(&damaged, "has corrupt data", "have corrupt data"),
        describe(&diverged, "has diverged", "have diverged"),
    ];

    Some(format!(
        "no leader: {needed} of {count} {name}voters {} needed, but {}; {}",
        if needed == 1 { "is" } else { "are" },
        match available.len() {
            0 => "none is available".into(),
            1 => format!("only {} is available", join_names(&available)),
            _ => format!("only {} are available", join_names(&available)),
        },
        causes.into_iter().flatten().collect::<Vec<_>>().join("; "),
    ))
}

/// Describes a cluster that has no leader although enough voters respond.
fn describe_undecided(rows: &[ServerRow], cluster: Option<u128>) -> String {
    let voters = rows.iter().filter(|row| row.votes());
    let count = voters.clone().count();
    let there = voters.filter(|row| row.is_available(cluster));
    format!(
        "no leader, although {} of {count} voters respond: an election is in progress, or the \
         voters cannot reach each other; try again in a moment",
        there.count()
    )
}

/// Describes the situation in which no responding server belongs to a cluster.
fn describe_no_cluster(rows: &[ServerRow]) -> String {
    let initial_members = || rows.iter().filter(|row| row.voter.is_some());
    let is_new = |row: &&ServerRow| {
        row.status().is_some_and(|status| status.membership_state == MembershipState::New)
    };
    let all: Vec<&ServerRow> = initial_members().collect();
    if rows.iter().any(|row| row.status().is_some_and(|status| status.awaits_init)) {
        return "no cluster: the responding servers are waiting to join one, or for raft member init"
            .into();
    }
    if all.is_empty() {
        return "no cluster: the responding servers are waiting to be added to a cluster, or were \
                removed from one"
            .into();
    }
    let absent: Vec<&ServerRow> = initial_members().filter(|row| !is_new(row)).collect();
    let bootstrap =
        format!("no cluster yet: {} must all be running to create it", join_names(&all));
    match absent.len() {
        0 => format!("{bootstrap}; all of them respond, so try again in a moment"),
        1 => format!("{bootstrap}; {} does not respond", join_names(&absent)),
        _ => format!("{bootstrap}; {} do not respond", join_names(&absent)),
    }
}

fn join_names(rows: &[&ServerRow]) -> String {
    join_words(&rows.iter().map(|row| row.address.as_str()).collect::<Vec<_>>())
}

/// Hint for when no client URL returns a report. The servers may be running but unable to
/// authenticate this client without a leader.
const NO_ANSWER_AT_URLS: &str = "check the client URLs, and start the members that are down. \
    While there is no leader, client URLs support only raft status, raft why and raft member \
    accept-loss, and password authentication does not work";

/// Hint for split brain, when two clusters claim the same address.
const SPLIT_BRAIN_HINT: &str = "decide which cluster has the correct data, and immediately stop \
    all servers of the other cluster. Keep their data directories, and move their secret files \
    away if the secrets differ. Then start them with empty directories, and run raft status again";

/// Returns the hint for servers that deny access. `is_answered` is `true` if other servers allow
/// access.
fn hint_after_denial(is_answered: bool, route: &Route) -> String {
    if route.uses_client_urls() {
        return "pass the credentials of a user with the role root, as for etcdctl: --cacert, \
                --cert and --key, or --user"
            .into();
    }
    let login = "to log in, run raft member join-token on a server's machine, then raft auth login \
                 TOKEN on this machine. If you are logged in, use a user with more permissions";
    if !is_answered {
        return login.into();
    }
    format!(
        "{login}. If your credentials are correct, these servers have a different cluster secret; \
         check their log output"
    )
}

/// Returns the address to send membership changes to: the leader if it responds, and otherwise any
/// available member. Returns `None` if there is no quorum, because no change is possible then.
fn member_for_changes(
    rows: &[ServerRow],
    cluster: Option<u128>,
    leader: Option<NodeId>,
) -> Option<&str> {
    let answering = || rows.iter().filter(|row| row.voter.is_some() && row.is_available(cluster));
    // If a leader exists, there is a quorum, even if this machine cannot reach the other members.
    if leader.is_none() && !has_majority(rows, |row| row.is_available(cluster)) {
        return None;
    }
    let leads = |row: &&ServerRow| leader.is_some() && row.id == leader;
    answering().find(leads).or_else(|| answering().next()).map(|row| row.address.as_str())
}

/// Adds an issue to the leader's row if the leader lacks the `--backup` setting that other members
/// have. Only the leader writes the backup, so electing such a member silently stops the backup.
fn note_leader_without_backup(rows: &mut [ServerRow], leader: Option<NodeId>) {
    let target_of = |row: &ServerRow| Some(row.status()?.stats.backup.as_ref()?.target.clone());
    let Some(target) = rows.iter().find_map(target_of) else { return };
    if let Some(row) = rows.iter_mut().find(|row| leader.is_some() && row.id == leader)
        && row.status().is_some()
        && target_of(row).is_none()
    {
        let text =
            format!("no backup: the leader lacks the --backup {target} that other members have");
        row.issues.push(ServerIssue::new(IssueKind::Other, "no backup", text));
    }
}

/// Returns the first step toward fixing the reported problems. The checks are in order of urgency.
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
            [] => format!("to continue without those entries: {command}"),
            silent => format!(
                "{}. Only if that data is permanently lost: {command}",
                describe_start_servers(silent)
            ),
        });
    }

    if rows.iter().any(|row| row.answer.as_ref().is_err_and(|error| error.is_wrong_address)) {
        let hint = "set --endpoints to the servers' --listen addresses, or to client URLs that \
                    start with http:// or https://";
        return Some(hint.into());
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
        // If an existing cluster claims one of the servers, do not suggest creating a second
        // cluster.
        let is_claimed = rows.iter().any(|row| has(&row, IssueKind::Foreign));
        return (!is_claimed).then(|| init_or_join(&row.address, other_program(status)));
    }
    Some(format!("to add {}: {}", row.address, add_command(&row.address, contact?, route)))
}

/// Returns the hint for a member whose log has diverged, or `None` for any other server.
fn hint_diverged(row: &ServerRow) -> Option<String> {
    row.status()?.diverged_at?;
    Some(format!(
        "stop {}, and keep its data directory. To read its data, run `raft backup recover` on a \
         copy of the directory, and start that copy where no client can reach it",
        row.address
    ))
}

/// Returns the hint for quorum loss.
///
/// Voters that are merely down should be started. If their data is permanently lost, the surviving
/// member with the most up-to-date log should start a new cluster.
fn hint_without_majority(report: &StatusReport) -> Option<String> {
    let StatusReport { rows, cluster, .. } = report;
    let voters = || rows.iter().filter(|row| row.votes());
    let silent = silent_voters(rows);
    let is_damaged = |row: &ServerRow| row.status().is_some_and(|it| it.damage.is_some());
    let emptied = addresses(voters().filter(|row| row.is_emptied() || is_damaged(row)));
    let available = voters().filter(|row| row.is_available(*cluster));
    let survivors = available.filter_map(|row| Some((row, row.status()?)));
    let newest =
        survivors.max_by_key(|(_, status)| (status.last_log_id.term, status.last_log_id.index));
    let start = describe_start_servers(&silent);
    let Some((row, status)) = newest else {
        return (!silent.is_empty()).then_some(start);
    };

    let others = addresses(voters().filter(|other| other.address != row.address));
    let recover = describe_recovery(&row.address, status, &others, &report.route);
    // Starting the voters that do not respond could restore the quorum, so suggest that first.
    if has_majority(rows, |row| row.is_available(*cluster) || row.answer.is_err()) {
        let disks = if silent.len() == 1 { "its disk is" } else { "their disks are" };
        return Some(format!("{start}. Only if {disks} permanently lost: {recover}"));
    }
    if emptied.is_empty() {
        return None;
    }

    let first = match silent.as_slice() {
        [] => String::new(),
        _ => format!(" First {start}, and check again in case there is a newer log."),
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

/// Describes how to start a new cluster from the data of the member at `own`.
fn describe_recovery(own: &str, status: &NodeStatus, others: &[&str], route: &Route) -> String {
    let recover = match (other_program(status), status.stats.data_dir.as_str()) {
        (Some(name), _) => format!("recover it with the `{name}` application"),
        (None, "") => "run `raft backup recover` on its data directory".to_owned(),
        (None, dir) => format!("run `{}` on its machine", recover::recover_command_line(dir)),
    };
    let add = |other: &&str| format!("`raft member add '{other}' {}`", route.endpoints_option(own));
    let add: Vec<String> = others.iter().map(add).collect();
    format!(
        "stop {own}, {recover}, start it again, then add the other servers with empty \
         directories: {}",
        add.join(", ")
    )
}

fn describe_start_servers(silent: &[&str]) -> String {
    let them = if silent.len() == 1 { "it" } else { "them" };
    format!("start {}, or check the network connection to {them}", join_words(silent))
}

fn addresses<'a>(rows: impl Iterator<Item = &'a ServerRow>) -> Vec<&'a str> {
    rows.map(|row| row.address.as_str()).collect()
}

/// Returns `true` if a majority of the voters satisfies `is_there`. A joint configuration needs a
/// majority of both the old and the new voters.
fn has_majority(rows: &[ServerRow], is_there: impl Fn(&ServerRow) -> bool) -> bool {
    let halves: [fn(VotingRights) -> bool; 2] = [|vote| vote.new, |vote| vote.old];
    halves.iter().all(|half| {
        let voters = || rows.iter().filter(|row| row.voter.is_some_and(half));
        let count = voters().count();
        count == 0 || voters().filter(|row| is_there(row)).count() > count / 2
    })
}
