//! `raft member`: lists and changes the members of a cluster. The classic forms `-C addserver` and
//! `-C removeserver` also run through this module.

mod accept_loss;
mod dry_run;
mod fence;
mod finish_upgrade;
mod init;
mod join_token;
mod move_leader;
mod prepare_rollout;
mod resync;

use clap::{Args, Subcommand};
use raftwright::client::Served;
use raftwright::internal::new_secret_advice;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{
    Address, Changed, MemberChange, MemberName, MemberRow, MembersView, Outcome, Reason, Sections,
};
use serde_json::{Value, json};

use crate::client::{self, ClientArgs, ClientConfig, EndpointArgs, find_member};
use crate::commands::status::report::StatusReport;
use crate::commands::status::survey;
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::{Printer, Table};
use crate::values::{address, join_addresses, named, parse_member};
use dry_run::{show_dry_run, unreachable_server_problem};

/// Printed on Ctrl-C, which stops only the command and not the membership change.
const INTERRUPTED: &str =
    "interrupted: the membership change continues; to follow it, run raft member list";

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the members
    List(ClientArgs),
    /// Create a new cluster on a waiting server, and print the command that lets other servers join
    ///
    /// Run this once on the machine of the first server, as root or as the user that runs the
    /// server. It is not needed for a server on a loopback address, or for servers that have two or
    /// more addresses in --cluster.
    Init(EndpointArgs),
    /// Create a join token, which gives the cluster secret to a new server or an administrator
    JoinToken(join_token::JoinTokenArgs),
    /// Add a running server to the cluster, or promote a learner to a voter
    Add {
        /// Address of the server
        #[arg(value_parser = named("ADDRESS", address))]
        address: Address,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Remove a member from the cluster
    Remove {
        /// Address or ID of the member (for example n3)
        #[arg(value_parser = parse_member)]
        member: MemberName,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Demote a voter to a learner, which receives the log but does not vote
    Demote {
        /// Address or ID of the member (for example n3)
        #[arg(value_parser = parse_member)]
        member: MemberName,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Replace a member with a new, running server in a single membership change
    Replace {
        /// Address or ID of the member to remove (for example n3)
        #[arg(value_parser = parse_member)]
        old: MemberName,
        /// Address of the new server; use the member's own address if only its disk was lost
        #[arg(value_parser = named("NEW", address))]
        new: Address,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Resync a member from the leader's snapshot after a state hash mismatch
    ///
    /// A member stops serving when its state hash differs from that of the majority. This command
    /// replaces its state with the leader's. The member keeps its old state as a file in its data
    /// directory.
    Resync {
        /// Address or ID of the member (for example n3)
        #[arg(value_parser = parse_member, required_unless_present = "from")]
        member: Option<MemberName>,
        /// If the states differ and none has a majority: resync all members whose state differs from
        /// that of this voter, so that the cluster accepts writes again
        #[arg(long, value_name = "MEMBER", value_parser = parse_member, conflicts_with = "member")]
        from: Option<MemberName>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Allow an election without the log entries lost to disk corruption; may lose acknowledged
    /// writes
    ///
    /// A member whose last write is corrupt votes only for candidates that have the lost entries.
    /// Use this command if `raft why` reports that the cluster is waiting for a member that will
    /// never come back.
    AcceptLoss {
        /// Show what could be lost, without changing anything
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Change the address of a member; afterwards, restart it at the new address with the same data
    /// directory
    Update {
        /// Current address or ID of the member (for example n3)
        #[arg(value_parser = parse_member)]
        member: MemberName,
        /// New address of the member
        #[arg(value_parser = named("ADDRESS", address))]
        address: Address,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Change the members to those listed, unless a rolling restart would then lose the quorum
    ///
    /// Run this before a deployment tool restarts the listed servers one at a time, from the last to
    /// the first, and deletes all others. It removes the members that are not listed, and invites
    /// the servers that are not in --previous, like `etcdctl member add`. Without a leader, it
    /// succeeds only if there is nothing to change. Give it endpoints that reach all current members.
    PrepareRollout(prepare_rollout::PrepareRolloutArgs),
    /// Wait until all invited servers have joined, and add those that were members before
    ///
    /// An invited server with an empty data directory joins when it starts. One that still has the
    /// directory of a removed member needs this command, or `raft member add`.
    FinishRollout(prepare_rollout::FinishRolloutArgs),
    /// Transfer leadership to another member
    MoveLeader(move_leader::MoveLeaderArgs),
    /// Finish a rolling upgrade: switch the cluster to the newest format version
    ///
    /// All members must be running the new binary. Afterwards, no server can be downgraded to the
    /// previous binary.
    FinishUpgrade(ClientArgs),
    /// Make the cluster reject all changes to keys and leases, for example before migrating back to
    /// etcd
    Fence(fence::FenceArgs),
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ChangeArgs {
    /// Show which majorities the change needs and whose crash would block it, without changing
    /// anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

impl MemberCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let (change, how) = match self {
            Self::List(client) => return list_members(&client.load(context)?, &context.output),
            Self::Init(client) => return init::run(client, context),
            Self::JoinToken(args) => return args.run(context),
            Self::PrepareRollout(args) => return args.run(context),
            Self::FinishRollout(args) => return args.run(context),
            Self::MoveLeader(args) => return args.run(context),
            Self::FinishUpgrade(client) => return finish_upgrade::run(client, context),
            Self::Fence(args) => return args.run(context),
            Self::Resync { member: Some(member), client, .. } => {
                return resync::run(&member, client, context);
            }
            Self::Resync { from, client, .. } => {
                let from = from.expect("clap requires a member or --from");
                return resync::choose(&from, client, context);
            }
            Self::AcceptLoss { dry_run, client } => {
                return accept_loss::run(dry_run, client, context);
            }
            Self::Add { address, how } => (MemberChange::Add(address.to_string()), how),
            Self::Remove { member, how } => (MemberChange::Remove(member), how),
            Self::Demote { member, how } => (MemberChange::Demote(member), how),
            Self::Replace { old, new, how } => {
                (MemberChange::Replace { old, new: new.to_string() }, how)
            }
            Self::Update { member, address, client } => {
                let how = ChangeArgs { dry_run: false, client };
                (MemberChange::Update { member, address: address.to_string() }, how)
            }
        };

        let config = &how.client.load(context)?;
        let output = &context.output;
        let members = config.members_before_change(output);
        let members = members.map_err(|problem| add_leader_hint(config, problem))?;
        if let id @ MemberName::Id(_) = change.subject() {
            find_member(&members, &id)?;
        }
        if let MemberChange::Remove(old) | MemberChange::Replace { old, .. } = &change {
            warn_of_corruption(config, &members, old, output);
        }
        if how.dry_run {
            return show_dry_run(config, &change, &members, output);
        }

        let client = config.client(output)?;
        client::exit_on_interrupt(INTERRUPTED, output)?;
        match raftwright::block_on(client.change_members(change.clone()).with_servers()) {
            Ok((changed, served)) => show_change(&changed, &served, config, output),
            Err(error) => Err(change_failed_problem(config, &change, &error, &members)),
        }
    }
}

/// Warns if a remaining member has corrupt data, because `leaving` may have the last intact copy. The
/// change is still allowed, since that member may be lost for good.
fn warn_of_corruption(
    config: &ClientConfig,
    members: &MembersView,
    leaving: &MemberName,
    output: &Printer,
) {
    // The change itself reports an unknown member, or a cluster that does not respond.
    let Ok(leaving) = find_member(members, leaving) else { return };
    let remaining = members.members.iter().filter(|row| row.connected && row.id != leaving.id);
    let remaining = Vec::from_iter(remaining.filter_map(|row| row.address.parse().ok()));
    let Ok(servers) = survey::ask_servers(config, &remaining, Sections::STATUS) else { return };
    for status in servers.iter().filter_map(survey::SurveyedServer::status) {
        if let Some(file) = &status.signals.corrupt_file {
            output.write_note(&format!(
                "warning: {} has a corrupt file ({file}). {} may have the last intact copy, so keep \
                 its data directory; raft backup salvage can read it",
                status.address, leaving.address
            ));
        }
    }
}

fn list_members(config: &ClientConfig, output: &Printer) -> Result<(), Problem> {
    let view = config.wait(config.client(output)?.members(), READ)?;
    let mut table = Table::new(&["id", "address", "role", "match", "up"]);
    for row in &view.members {
        table.add_row(vec![
            row.id.to_string(),
            row.address.clone(),
            member_role(row).into(),
            row.match_index.map_or("-".into(), |index| index.to_string()),
            if row.up { "yes" } else { "no" }.into(),
        ]);
    }
    if let Some(job) = &view.job {
        output.write_note(&format!("a membership change is in progress: {job}"));
    }
    let objects = view.members.iter().map(member_object).collect();
    output.write_table(&table, "members", objects, json!(view))
}

const fn member_role(row: &MemberRow) -> &'static str {
    match row {
        MemberRow { leader: true, .. } => "leader",
        MemberRow { outgoing: true, .. } => "leaving",
        MemberRow { voter: true, .. } => "voter",
        _ => "learner",
    }
}

fn member_object(row: &MemberRow) -> Value {
    let mut object = json!(row);
    object["role"] = member_role(row).into();
    object
}

/// Returns the JSON object that `raft member list` prints.
pub(crate) fn members_object(view: &MembersView) -> Value {
    let mut document = json!(view);
    document["members"] = view.members.iter().map(member_object).collect();
    document
}

/// If no leader could be reached, replaces the error's hint with the advice of `raft status`. A
/// membership change is impossible without a leader, so the user has to fix that first.
fn add_leader_hint(config: &ClientConfig, problem: Problem) -> Problem {
    if problem.exit != Exit::NotSent {
        return problem;
    }
    let Ok(servers) = survey::survey_servers(config, Sections::STATUS) else { return problem };
    let status_problem = StatusReport::of(&servers, &config.route).problem();
    match status_problem.and_then(|found| found.hint) {
        Some(hint) => problem.hint(hint),
        None => problem,
    }
}

/// Returns the error for a failed membership change.
///
/// The message says that the cluster is unchanged only if the outcome is `NotApplied`. An
/// unreachable server alone does not prove that, because an earlier attempt may have succeeded
/// before the server stopped responding.
fn change_failed_problem(
    config: &ClientConfig,
    change: &MemberChange,
    error: &ClientError,
    members: &MembersView,
) -> Problem {
    match (error.outcome, &error.reason) {
        (Outcome::NotApplied, Some(Reason::Unreachable { address, error })) => {
            unreachable_server_problem(address, error, members, &config.route)
        }
        (Outcome::NotApplied, Some(Reason::AddressTaken { address }))
            if let MemberChange::Replace { old, .. } = change
                && let Ok(old) = find_member(members, old) =>
        {
            // This happens if the new server was started with a join token, and has therefore
            // joined on its own.
            config.problem(error, effect_participle(change)).hint(format!(
                "{address} is already a member; remove the old member: raft member remove '{}' {}",
                old.address,
                config.route.endpoints_option(&join_addresses(&config.endpoints))
            ))
        }
        _ => config.problem(error, effect_participle(change)),
    }
}

/// Returns the word that completes the hint "it may have been ..." for a membership change.
const fn effect_participle(change: &MemberChange) -> &'static str {
    match change {
        MemberChange::Add(_) | MemberChange::AddLearner(_) | MemberChange::Invite { .. } => "added",
        MemberChange::Remove(_) => "removed",
        MemberChange::Demote(_) => "demoted",
        MemberChange::Replace { .. } => "replaced",
        MemberChange::Update { .. } => "updated",
    }
}

fn show_change(
    changed: &Changed,
    served: &Served,
    config: &ClientConfig,
    output: &Printer,
) -> Result<(), Problem> {
    client::note_forwarded(served, output);
    if let Changed::Undone { address, .. } = changed {
        let what = format!(
            "{address} could not become a voter because it did not catch up with the log; the \
             membership is unchanged"
        );
        return Err(Problem::new(Exit::Rejected, what)
            .hint(format!("check the output of the server at {address}, then try again")));
    }
    output.write_line(&changed.to_string(), client::with_servers(served, json!(changed)))?;
    if let Changed::Removed { address, .. } | Changed::Replaced { old_address: address, .. } =
        changed
    {
        // A cluster on loopback needs no secret. A cluster on several machines may use one even if
        // this client has authenticated in another way.
        let is_local = address.parse::<Address>().is_ok_and(|address| address.is_loopback());
        if !config.credentials.secret.is_empty() || !is_local {
            output.write_note(&new_secret_advice(address));
        }
    }
    if matches!(changed, Changed::Added { .. }) && !output.format.is_json() {
        output
            .write_note("member IDs have gaps: they come from the log index, and are never reused");
    }
    if let Changed::Updated { address, .. } = changed {
        output.write_note(&format!(
            "if the server is still running at the old address, stop it and start it at {address} \
             with the same data directory"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_is_called_unchanged_only_if_that_is_certain() {
        let config =
            ClientConfig::without_credentials(vec![":9990".parse().expect("an address")], None);
        let change = MemberChange::Add(":9993".into());
        let members = MembersView::default();
        let problem_for = |outcome| {
            let address = ":9993".into();
            let error = "connection refused".into();
            let reason = Some(Reason::Unreachable { address, error });
            let error = ClientError::new(outcome, reason, "it failed");
            change_failed_problem(&config, &change, &error, &members)
        };
        let certain = problem_for(Outcome::NotApplied);
        assert_eq!(certain.exit, Exit::Rejected);
        assert!(certain.what.contains("the cluster is unchanged"), "{certain:?}");
        let unknown = problem_for(Outcome::Unknown);
        assert_eq!(unknown.exit, Exit::Unknown);
        assert!(unknown.what.starts_with("outcome unknown"), "{unknown:?}");
    }
}
