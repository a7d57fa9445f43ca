//! Membership changes: the requests, and the output of their results.

use raftwright::client::Served;
use raftwright::new_secret_advice;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{
    Address, Changed, MemberChange, MemberName, MembersView, NodeId, Outcome, Reason, Sections,
};
use serde_json::json;

use super::dry_run;
use crate::commands::ask::{self, Ask, Target, addresses_of};
use crate::commands::status::report::StatusReport;
use crate::commands::status::survey;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;
use crate::select::join_addresses;

const GOES_ON: &str =
    "interrupted: the cluster continues the change; for its state: raft member list";

/// Membership change, as given on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MemberJob {
    Add(Address),
    Remove(Target),
    Demote(Target),
    Replace { old: Target, new: Address },
    Update { member: Target, address: Address },
}

pub(crate) fn run(
    ask: &Ask,
    job: &MemberJob,
    dry_run: bool,
    output: &Printer,
) -> Result<(), Problem> {
    let members =
        ask.members_before_change(output).map_err(|problem| add_leader_hint(ask, problem))?;
    if let Some(id @ Target::Id(_)) = job.existing_member() {
        id.find(&members)?;
    }
    if dry_run {
        return dry_run::show_dry_run(ask, job, &members, output);
    }
    let client = ask.client(output)?;
    ask::exit_on_interrupt(GOES_ON, output)?;
    let reply = client.change_members(job.to_request()).wait();
    let reply = reply.map_err(|error| change_failed_problem(ask, job, &error, &members))?;
    show_changed_members(&reply, output)
}

/// Adds a hint to the error of a membership change. Without a leader no change is possible, so the
/// hint is how to get one.
fn add_leader_hint(ask: &Ask, problem: Problem) -> Problem {
    if problem.exit != Exit::NotSent {
        return problem;
    }
    let report = survey::survey_servers(ask, Sections::STATUS).ok().map(StatusReport::of);
    match report.and_then(|report| report.problem()?.hint) {
        Some(hint) => problem.hint(hint),
        None => problem,
    }
}

/// Describes a failed membership change. An earlier attempt may have succeeded before the new
/// server stopped answering: only the outcome proves that the cluster is unchanged.
fn change_failed_problem(
    ask: &Ask,
    job: &MemberJob,
    error: &ClientError,
    members: &MembersView,
) -> Problem {
    match (error.outcome, &error.reason) {
        (Outcome::NotApplied, Some(Reason::Unreachable { address, error })) => {
            unreachable_server_problem(address, error, members)
        }
        (Outcome::NotApplied, Some(Reason::AddressTaken { address }))
            if let MemberJob::Replace { old, .. } = job
                && let Ok(old) = old.find(members) =>
        {
            // A server that was started with a join token has joined by itself.
            ask.problem(error, job.effect_participle()).hint(format!(
                "{address} is a member already; remove the old one: raft member remove '{}' \
                 --endpoints '{}'",
                old.address,
                join_addresses(&ask.endpoints)
            ))
        }
        _ => ask.problem(error, job.effect_participle()),
    }
}

impl MemberJob {
    /// Returns the existing member that a membership change is about; `None` if a new one is added.
    pub(super) const fn existing_member(&self) -> Option<&Target> {
        match self {
            Self::Add(_) => None,
            Self::Remove(member)
            | Self::Demote(member)
            | Self::Replace { old: member, .. }
            | Self::Update { member, .. } => Some(member),
        }
    }

    fn to_request(&self) -> MemberChange {
        match self {
            Self::Add(address) => MemberChange::Add(address.to_string()),
            Self::Remove(member) => MemberChange::Remove(member_name(member)),
            Self::Demote(member) => MemberChange::Demote(member_name(member)),
            Self::Replace { old, new } => {
                MemberChange::Replace { old: member_name(old), new: new.to_string() }
            }
            Self::Update { member, address } => {
                MemberChange::Update { member: member_name(member), address: address.to_string() }
            }
        }
    }

    /// Returns the effect of a membership change, as the word that completes "it may have been
    /// ...".
    const fn effect_participle(&self) -> &'static str {
        match self {
            Self::Add(_) => "added",
            Self::Remove(_) => "removed",
            Self::Demote(_) => "demoted",
            Self::Replace { .. } => "replaced",
            Self::Update { .. } => "updated",
        }
    }
}

/// Returns the member's name in the request for a membership change. An id always means the same
/// member, but an address may belong to another one when the request is handled.
fn member_name(target: &Target) -> MemberName {
    match target {
        Target::Id(id) => MemberName::Id(NodeId(*id)),
        Target::Address(address) => MemberName::Address(address.to_string()),
    }
}

/// Describes a server that cannot be added because it does not answer. This is the most common
/// mistake, so the hint is the complete command.
pub(super) fn unreachable_server_problem(
    address: &str,
    error: &str,
    members: &MembersView,
) -> Problem {
    let what = format!("{address} does not answer ({error}); the cluster is unchanged");
    Problem::new(Exit::Refused, what)
        .hint(format!("start it first: raft -c '{}' -p '{address}'", addresses_of(members)))
}

fn show_changed_members(
    (changed, served): &(Changed, Served),
    output: &Printer,
) -> Result<(), Problem> {
    ask::note_forwarded(served, output);
    let (word, text) = describe_outcome(changed)?;
    let (Changed::Added { id, address }
    | Changed::AlreadyMember { id, address }
    | Changed::Removed { id, address }
    | Changed::Demoted { id, address }
    | Changed::AlreadyLearner { id, address }
    | Changed::Replaced { id, address, .. }
    | Changed::Updated { id, address }
    | Changed::Undone { id, address }) = changed;
    let mut object = json!({
        "outcome": word,
        "id": id.0,
        "address": address,
        "contacted": served.contacted,
        "forwarded_to": served.forwarded_to,
    });
    if let Changed::Replaced { old, old_address, .. } = changed {
        object["old_id"] = old.0.into();
        object["old_address"] = old_address.as_str().into();
    }
    output.write_line(&text, object)?;
    if let Changed::Removed { address, .. } | Changed::Replaced { old_address: address, .. } =
        changed
    {
        output.write_note(&new_secret_advice(address));
    }
    if let Changed::Updated { address, .. } = changed {
        output.write_note(&format!(
            "if the server still runs at the old address, stop it and start it with -p '{address}' \
             and the same data directory"
        ));
    }
    Ok(())
}

/// Returns the outcome of a membership change as a word for programs and as a text for people.
fn describe_outcome(changed: &Changed) -> Result<(&'static str, String), Problem> {
    Ok(match changed {
        Changed::Added { id, address } => ("added", format!("added {address} as member {}", id.0)),
        Changed::AlreadyMember { id, address } => {
            ("already_member", format!("{address} is already member {}", id.0))
        }
        Changed::Removed { id, address } => {
            ("removed", format!("removed {address}, which was member {}", id.0))
        }
        Changed::Demoted { id, address } => {
            ("demoted", format!("demoted {address}, member {}, to a learner", id.0))
        }
        Changed::AlreadyLearner { id, address } => {
            ("already_learner", format!("{address}, member {}, is already a learner", id.0))
        }
        Changed::Replaced { id, address, old, old_address } => {
            let was = format!("{old_address}, which was member {}", old.0);
            ("replaced", format!("replaced {was}, by {address} as member {}", id.0))
        }
        Changed::Updated { id, address } => {
            ("updated", format!("member {} is at {address} now", id.0))
        }
        Changed::Undone { address, .. } => {
            let what = format!(
                "{address} could not become a voter: it did not catch up with the log; the members \
                 are unchanged"
            );
            return Err(Problem::new(Exit::Refused, what)
                .hint(format!("check the output of the server at {address}, then try again")));
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_is_called_unchanged_only_if_that_is_certain() {
        let [own, new]: [Address; 2] =
            [":9990", ":9993"].map(|text| text.parse().expect("an address"));
        let ask = Ask { endpoints: vec![own], timeout: None };
        let job = MemberJob::Add(new);
        let members = MembersView::default();
        let told = |outcome| {
            let (address, error) = (":9993".into(), "connection refused".into());
            let reason = Some(Reason::Unreachable { address, error });
            let error = ClientError { outcome, reason, what: "it failed".into(), request: None };
            change_failed_problem(&ask, &job, &error, &members)
        };
        let certain = told(Outcome::NotApplied);
        assert_eq!(certain.exit, Exit::Refused);
        assert!(certain.what.contains("the cluster is unchanged"), "{certain:?}");
        let unknown = told(Outcome::Unknown);
        assert_eq!(unknown.exit, Exit::Unknown);
        assert!(unknown.what.starts_with("outcome unknown"), "{unknown:?}");
    }
}
