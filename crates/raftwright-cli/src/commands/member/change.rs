//! Membership changes: the requests, and the output of their results.

use raftwright::client::Served;
use raftwright::new_secret_advice;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{
    Changed, MemberChange, MemberName, MembersView, Outcome, Reason, Sections,
};
use serde_json::json;

use super::dry_run::{existing_member, show_dry_run, unreachable_server_problem};
use crate::client::{self, ClientConfig, find_member};
use crate::commands::status::report::StatusReport;
use crate::commands::status::survey;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;
use crate::values::join_addresses;

const GOES_ON: &str =
    "interrupted: the cluster continues the change; for its state: raft member list";

pub(super) fn run(
    config: &ClientConfig,
    change: &MemberChange,
    dry_run: bool,
    output: &Printer,
) -> Result<(), Problem> {
    let members =
        config.members_before_change(output).map_err(|problem| add_leader_hint(config, problem))?;
    if let Some(id @ MemberName::Id(_)) = existing_member(change) {
        find_member(&members, id)?;
    }
    if dry_run {
        return show_dry_run(config, change, &members, output);
    }
    let client = config.client(output)?;
    client::exit_on_interrupt(GOES_ON, output)?;
    let reply = client.change_members(change.clone()).wait();
    let reply = reply.map_err(|error| change_failed_problem(config, change, &error, &members))?;
    show_changed_members(&reply, output)
}

/// Adds a hint to the error of a membership change. Without a leader no change is possible, so the
/// hint is how to get one.
fn add_leader_hint(config: &ClientConfig, problem: Problem) -> Problem {
    if problem.exit != Exit::NotSent {
        return problem;
    }
    let report = survey::survey_servers(config, Sections::STATUS).ok().map(StatusReport::of);
    match report.and_then(|report| report.problem()?.hint) {
        Some(hint) => problem.hint(hint),
        None => problem,
    }
}

/// Describes a failed membership change. An earlier attempt may have succeeded before the new
/// server stopped answering: only the outcome proves that the cluster is unchanged.
fn change_failed_problem(
    config: &ClientConfig,
    change: &MemberChange,
    error: &ClientError,
    members: &MembersView,
) -> Problem {
    match (error.outcome, &error.reason) {
        (Outcome::NotApplied, Some(Reason::Unreachable { address, error })) => {
            unreachable_server_problem(address, error, members)
        }
        (Outcome::NotApplied, Some(Reason::AddressTaken { address }))
            if let MemberChange::Replace { old, .. } = change
                && let Ok(old) = find_member(members, old) =>
        {
            // A server that was started with a join token has joined by itself.
            config.problem(error, effect_participle(change)).hint(format!(
                "{address} is a member already; remove the old one: raft member remove '{}' \
                 --endpoints '{}'",
                old.address,
                join_addresses(&config.endpoints)
            ))
        }
        _ => config.problem(error, effect_participle(change)),
    }
}

/// Returns the effect of a membership change, as the word that completes "it may have been ...".
const fn effect_participle(change: &MemberChange) -> &'static str {
    match change {
        MemberChange::Add(_) => "added",
        MemberChange::Remove(_) => "removed",
        MemberChange::Demote(_) => "demoted",
        MemberChange::Replace { .. } => "replaced",
        MemberChange::Update { .. } => "updated",
    }
}

fn show_changed_members(
    (changed, served): &(Changed, Served),
    output: &Printer,
) -> Result<(), Problem> {
    client::note_forwarded(served, output);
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
        let config =
            ClientConfig { endpoints: vec![":9990".parse().expect("an address")], timeout: None };
        let change = MemberChange::Add(":9993".into());
        let members = MembersView::default();
        let told = |outcome| {
            let (address, error) = (":9993".into(), "connection refused".into());
            let reason = Some(Reason::Unreachable { address, error });
            let error = ClientError { outcome, reason, what: "it failed".into(), request: None };
            change_failed_problem(&config, &change, &error, &members)
        };
        let certain = told(Outcome::NotApplied);
        assert_eq!(certain.exit, Exit::Refused);
        assert!(certain.what.contains("the cluster is unchanged"), "{certain:?}");
        let unknown = told(Outcome::Unknown);
        assert_eq!(unknown.exit, Exit::Unknown);
        assert!(unknown.what.starts_with("outcome unknown"), "{unknown:?}");
    }
}
