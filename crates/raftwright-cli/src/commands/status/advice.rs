//! Next steps for an operator. They depend on whether enough voters answer to change the
//! membership, and on which members are left.

use raftwright_protocol::{MembershipState, NodeId, NodeStatus};

use super::missing_leader::join_words;
use super::report::{IssueKind, ServerRow, StatusReport, VotingRights};
use crate::commands::recover;
use crate::errors::{add_command, init_or_join};

/// Next step if two clusters claim one address.
pub(super) const END_ONE_CLUSTER: &str = "decide which cluster has the right data, and stop all \
    servers of the other one now. Keep their directories, move their secret files away if they \
    differ, start them with empty directories, and run raft status again";

/// Returns the next step if servers deny access. `is_answered` is `true` if others allow it.
pub(super) fn hint_after_denial(is_answered: bool) -> String {
    let login = "log in: run raft join-token on the machine of a server, then raft login TOKEN here. \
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
pub(super) fn member_for_changes(
    rows: &[ServerRow],
    cluster: Option<u128>,
    leader: Option<NodeId>,
) -> Option<&str> {
    let answering = || rows.iter().filter(|row| row.voter.is_some() && row.is_member(cluster));
    // A leader has a majority, even if this machine cannot reach the others.
    if leader.is_none() && !has_majority(rows, |row| row.is_member(cluster)) {
        return None;
    }
    let leads = |row: &&ServerRow| leader.is_some() && row.id == leader;
    answering().find(leads).or_else(|| answering().next()).map(|row| row.address.as_str())
}

/// Returns the first step to fix the problems that `raft status` reports.
pub(super) fn first_step_hint(report: &StatusReport) -> Option<String> {
    let StatusReport { rows, cluster, leader, .. } = report;
    let has = |row: &&ServerRow, kind| row.issues.iter().any(|issue| issue.kind == kind);
    let contact = member_for_changes(rows, *cluster, leader.as_ref().map(|(id, _)| *id));
    if cluster.is_some() && contact.is_none() {
        return hint_without_majority(report);
    }
    let silent: Vec<&str> = addresses(rows.iter().filter(|row| has(row, IssueKind::Silent)));
    if !silent.is_empty() {
        return Some(describe_start_servers(&silent));
    }
    let outside = |row: &&ServerRow| has(row, IssueKind::New) || has(row, IssueKind::Removed);
    let row = rows.iter().find(outside)?;
    if cluster.is_none() && row.answer.as_ref().is_ok_and(|status| status.awaits_init) {
        // Another of these servers may belong to a cluster that exists.
        let is_claimed = rows.iter().any(|row| has(&row, IssueKind::Foreign));
        return (!is_claimed).then(|| init_or_join(&row.address));
    }
    Some(format!("to add {}: {}", row.address, add_command(&row.address, contact?)))
}

/// Returns the next step if no majority of the voters answers. Voters that are only down have to be
/// started. If their data is lost for good, the remaining member with the newest log starts a new
/// cluster.
fn hint_without_majority(report: &StatusReport) -> Option<String> {
    let StatusReport { rows, cluster, .. } = report;
    let voters = || rows.iter().filter(|row| row.voter.is_some_and(|vote| vote.new || vote.old));
    let silent = addresses(voters().filter(|row| row.answer.is_err()));
    let emptied = addresses(voters().filter(|row| row.is_emptied()));
    let left = voters().filter(|row| row.is_member(*cluster));
    let newest = left.max_by_key(|row| {
        let last = row.answer.as_ref().map(|status| status.last_log_id).unwrap_or_default();
        (last.term, last.index)
    });
    let Some((row, status)) = newest.and_then(|row| Some((row, row.answer.as_ref().ok()?))) else {
        return (!silent.is_empty()).then(|| describe_start_servers(&silent));
    };
    let others = addresses(voters().filter(|other| other.address != row.address));
    let recover = describe_recovery(&row.address, status, &others);
    if has_majority(rows, |row| row.is_member(*cluster) || row.answer.is_err()) {
        let disks = if silent.len() == 1 { "its disk is" } else { "their disks are" };
        return Some(format!(
            "{}. Only if {disks} permanently lost: {recover}",
            describe_start_servers(&silent)
        ));
    }
    if emptied.is_empty() {
        return None;
    }
    let first = match silent.as_slice() {
        [] => String::new(),
        silent => {
            format!(
                " First {}, and try again, because the newest log counts.",
                describe_start_servers(silent)
            )
        }
    };
    let (count, all) = (emptied.len(), voters().count());
    let (have, disks) =
        if count == 1 { ("has", "its old disk is") } else { ("have", "their old disks are") };
    Some(format!(
        "{count} of {all} members {have} lost their data.{first} If {disks} permanently lost: \
         {recover}"
    ))
}

/// Describes how to start a new cluster from the data of one member.
fn describe_recovery(own: &str, status: &NodeStatus, others: &[&str]) -> String {
    let recover = match status.stats.data_dir.as_str() {
        // A node in another program may not report its directory.
        "" => "run `raft recover` on its data directory".to_owned(),
        dir => format!("run `{}` on its machine", recover::recover_command_line(dir)),
    };
    let add = |other: &&str| format!("`raft member add '{other}' --endpoints '{own}'`");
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

impl ServerRow {
    /// Returns `true` for a member that answers with a new data directory, so that its stored data
    /// is missing.
    pub(in crate::commands) fn is_emptied(&self) -> bool {
        let is_new = |status: &NodeStatus| status.membership_state == MembershipState::New;
        self.id.is_some() && self.voter.is_some() && self.answer.as_ref().is_ok_and(is_new)
    }
}
