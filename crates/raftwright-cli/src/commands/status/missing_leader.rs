//! Reason why a cluster has no leader, as far as the answers show it.

use raftwright_protocol::MembershipState;

use super::report::{ServerRow, VotingRights};

/// Explains in one line why the cluster has no leader. `rows` are all servers of the status report.
pub(super) fn explain_missing_leader(rows: &[ServerRow], cluster: Option<u128>) -> String {
    explain_missing_majority(rows, cluster).unwrap_or_else(|| describe_undecided(rows, cluster))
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
    let halves =
        [("old ", votes_in_old_half as fn(VotingRights) -> bool), ("new ", votes_in_new_half)];
    let joint = rows.iter().any(|row| row.voter.is_some_and(votes_in_old_half));
    if !joint {
        return describe_missing_majority("", rows, cluster, votes_in_new_half);
    }
    // Both halves of a joint configuration have to elect.
    halves.iter().find_map(|(name, half)| describe_missing_majority(name, rows, cluster, *half))
}

const fn votes_in_new_half(vote: VotingRights) -> bool {
    vote.new
}

const fn votes_in_old_half(vote: VotingRights) -> bool {
    vote.old
}

/// Describes the voters that do not answer, if fewer answer than are needed for a majority.
fn describe_missing_majority(
    name: &str,
    rows: &[ServerRow],
    cluster: Option<u128>,
    half: fn(VotingRights) -> bool,
) -> Option<String> {
    let voters = || rows.iter().filter(|row| row.voter.is_some_and(half));
    let (count, needed) = (voters().count(), voters().count() / 2 + 1);
    let (there, absent): (Vec<&ServerRow>, Vec<&ServerRow>) =
        voters().partition(|row| row.is_member(cluster));
    let (emptied, silent): (Vec<&ServerRow>, Vec<&ServerRow>) =
        absent.into_iter().partition(|row| row.is_emptied());
    let verb = |rows: &[&ServerRow], one, many| if rows.len() == 1 { one } else { many };
    let silent = (!silent.is_empty())
        .then(|| format!("{} {} not answer", join_names(&silent), verb(&silent, "does", "do")));
    let emptied = (!emptied.is_empty()).then(|| {
        format!("{} {} lost all data", join_names(&emptied), verb(&emptied, "has", "have"))
    });
    (there.len() < needed).then(|| {
        format!(
            "no leader: {needed} of {count} {name}voters {} needed, but {}; {}",
            if needed == 1 { "is" } else { "are" },
            match there.len() {
                0 => "none is available".into(),
                1 => format!("only {} is available", join_names(&there)),
                _ => format!("only {} are available", join_names(&there)),
            },
            [silent, emptied].into_iter().flatten().collect::<Vec<_>>().join("; "),
        )
    })
}

/// Describes a cluster without a leader in which enough voters answer.
fn describe_undecided(rows: &[ServerRow], cluster: Option<u128>) -> String {
    let voters = rows.iter().filter(|row| row.voter.is_some_and(|vote| vote.new || vote.old));
    let (count, there) = (voters.clone().count(), voters.filter(|row| row.is_member(cluster)));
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
        row.answer.as_ref().is_ok_and(|status| status.membership_state == MembershipState::New)
    };
    let all: Vec<&ServerRow> = initial_members().collect();
    if rows.iter().any(|row| row.answer.as_ref().is_ok_and(|status| status.awaits_init)) {
        return "no cluster: the servers that answer wait to join one, or for raft init".into();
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

pub(super) fn join_names(rows: &[&ServerRow]) -> String {
    join_words(&rows.iter().map(|row| row.address.as_str()).collect::<Vec<_>>())
}

/// Joins words, as in `a, b and c`.
pub(in crate::commands) fn join_words(words: &[&str]) -> String {
    match words {
        [] => String::new(),
        [only] => (*only).into(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}
