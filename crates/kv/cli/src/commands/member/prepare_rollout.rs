//! `raft member prepare-rollout`: gets the membership ready for a deployment tool that is about to
//! restart some servers and delete the others.
//!
//! Kubernetes does both without looking at the quorum. For example, suppose that a cluster of five is
//! scaled to three while its first member is down. The two other members that stay are a majority of
//! three, but the first restart would stop the cluster. This command then fails before it has removed
//! anyone, and the deployment does not start.
//!
//! Only a change of the list adds a server. One that is listed but is no member may have been removed
//! on purpose, or may have started without its volume. The change is recorded in the log as an
//! invitation, so `raft member finish-rollout` can run at any time without guessing.

use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use raftwright_protocol::health::Absence;
use raftwright_protocol::{
    Address, MemberChange, MemberName, MembersView, MembershipState, NodeStatus, Sections,
    ServerRole,
};
use serde_json::json;

use super::{effect_participle, show_change};
use crate::client::{ClientArgs, ClientConfig};
use crate::commands::status::survey::{SurveyedServer, survey_servers};
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::Printer;
use crate::values::{Addresses, addresses, duration, join_addresses, named};

/// Delay between two attempts.
const RETRY: Duration = Duration::from_secs(2);

#[derive(Debug, PartialEq, Args)]
pub(crate) struct PrepareRolloutArgs {
    /// Addresses of the servers that will run afterwards
    #[arg(value_name = "ADDRESSES", value_parser = named("ADDRESSES", addresses))]
    wanted: Addresses,
    /// Addresses of the servers that have been deployed so far [default: ADDRESSES]
    #[arg(long, env = "RAFT_PREVIOUS", value_name = "ADDRESSES")]
    previous: Option<String>,
    /// How long to wait for the cluster to become healthy enough
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = duration)]
    wait: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct FinishRolloutArgs {
    /// How long to wait for the invited servers
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    wait: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

impl PrepareRolloutArgs {
    pub(super) fn run(self, context: &Context) -> Result<(), Problem> {
        let (config, output) = (&self.client.load(context)?, &context.output);
        let previous = match self.previous.as_deref() {
            None | Some("") => self.wanted.clone(),
            Some(list) => addresses(list)
                .map_err(|why| Problem::usage(format!("invalid --previous: {why}")))?,
        };
        repeat(self.wait, output, || prepare(config, &previous, &self.wanted, output))
    }
}

impl FinishRolloutArgs {
    pub(super) fn run(self, context: &Context) -> Result<(), Problem> {
        let (config, output) = (&self.client.load(context)?, &context.output);
        repeat(self.wait, output, || finish(config, output))
    }
}

/// Repeats `attempt` until it returns the message for its success, or `wait` has passed.
fn repeat(
    wait: Duration,
    output: &Printer,
    attempt: impl Fn() -> Result<&'static str, Problem>,
) -> Result<(), Problem> {
    let deadline = Instant::now() + wait;
    let mut shown = String::new();
    loop {
        match attempt() {
            Ok(text) => return output.write_line(text, json!({ "done": text })),
            Err(problem) if Instant::now() >= deadline => return Err(problem),
            Err(problem) if problem.what != shown => {
                output.write_note(&format!("waiting: {}", problem.what));
                shown = problem.what;
            }
            // This problem has been shown.
            Err(_) => {}
        }
        thread::sleep(RETRY);
    }
}

fn prepare(
    config: &ClientConfig,
    previous: &[Address],
    wanted: &[Address],
    output: &Printer,
) -> Result<&'static str, Problem> {
    let endpoints = config.endpoints.iter().chain(wanted).cloned().collect();
    let servers = survey_servers(&config.with_endpoints(endpoints), Sections::STATUS)?;
    let is_member = |status: &&NodeStatus| status.membership_state == MembershipState::Member;
    let members: Vec<&NodeStatus> =
        servers.iter().filter_map(SurveyedServer::status).filter(is_member).collect();
    if members.is_empty() {
        check_all_stopped(&servers)?;
        // Fewer servers could create an empty cluster beside the others' data. More could bring back
        // the cluster from before a restore.
        if previous.len() != wanted.len() || wanted.iter().any(|it| !previous.contains(it)) {
            let what = "the members cannot change while none of them is running";
            let (count, list) = (previous.len(), join_addresses(previous));
            return Err(Problem::new(Exit::Rejected, what).hint(format!(
                "first start {list} (with Helm: replicas={count}), and then scale"
            )));
        }
        return Ok("no cluster is running, so there is nothing to prepare");
    }
    let rejected = |what: String| {
        Problem::new(Exit::Rejected, format!("the rollout is not safe: {what}"))
            .hint("repair the cluster first; raft status shows how")
    };

    if let Some(other) = members.iter().find(|status| status.cluster != members[0].cluster) {
        let (first, other) = (&members[0].address, &other.address);
        return Err(rejected(format!("{first} and {other} belong to different clusters"))
            .hint("delete the data of the servers that belong to the obsolete cluster"));
    }
    let mut added = wanted.to_vec();
    added.retain(|address| !previous.iter().any(|old| old.is_same_address(address)));
    let Some((_, leader)) = members.iter().find_map(|status| status.leader.as_ref()) else {
        // A rollout cannot harm a cluster that is down, and may be what repairs it.
        let known = || members.iter().flat_map(|status| &status.members);
        if known().any(|it| !it.invited && position(wanted, &it.address).is_none())
            || added.iter().any(|new| !known().any(|it| is_at(new, &it.address)))
        {
            return Err(rejected("the members cannot change without a leader".into()));
        }
        return Ok("the cluster has no leader, and its members do not have to change");
    };
    let config = &config.with_endpoints(addresses(leader).map_err(Problem::usage)?);
    let view = config.wait(config.client(output)?.members(), READ)?;
    let unwanted = members_to_remove(wanted, &view).map_err(rejected)?;

    // The leader itself may be removed, so the client must know the members that stay.
    let config = &config.with_endpoints(config.endpoints.iter().chain(wanted).cloned().collect());
    for member in unwanted {
        change_members(config, MemberChange::Remove(member), output)?;
    }
    for new in added.iter().filter(|new| !view.members.iter().any(|it| is_at(new, &it.address))) {
        let invitation = MemberChange::Invite { address: new.to_string(), is_learner: false };
        config.wait(config.client(output)?.change_members(invitation), "added")?;
        output.write_note(&format!("invited {new}"));
    }
    Ok("the cluster is ready for the rollout")
}

fn finish(config: &ClientConfig, output: &Printer) -> Result<&'static str, Problem> {
    let unfinished =
        |what: String| Problem::new(Exit::Rejected, what).hint("raft status shows the reason");
    let servers = survey_servers(config, Sections::STATUS)?;
    let statuses = || servers.iter().filter_map(SurveyedServer::status);
    let Some(leader) = statuses().find(|status| status.role == ServerRole::Leader) else {
        return Err(unfinished("the cluster has no leader".into()));
    };
    let config = &config.with_endpoints(addresses(&leader.address).map_err(Problem::usage)?);
    let mut missing = Vec::new();
    for member in leader.members.iter().filter(|member| member.invited) {
        let server = statuses().find(|status| status.address == member.address);
        if server.is_some_and(|it| matches!(it.membership_state, MembershipState::Removed { .. })) {
            change_members(config, MemberChange::Add(member.address.clone()), output)?;
        } else {
            missing.push(&*member.address);
        }
    }
    if !missing.is_empty() {
        return Err(unfinished(format!("not joined yet: {}", missing.join(", "))));
    }
    Ok("all invited servers have joined")
}

fn change_members(
    config: &ClientConfig,
    change: MemberChange,
    output: &Printer,
) -> Result<(), Problem> {
    let (client, effect) = (config.client(output)?, effect_participle(&change));
    let (changed, served) = config.wait_served(client.change_members(change), effect)?;
    show_change(&changed, &served, config, output)
}

/// Fails if a server may be running although it did not report its status.
fn check_all_stopped(servers: &[SurveyedServer]) -> Result<(), Problem> {
    for SurveyedServer { address, answer, .. } in servers {
        if let Err(error) = answer
            && error.absence != Absence::Stopped
        {
            let what = format!("cannot tell whether a member is running at {address}: {error}");
            return Err(Problem::new(Exit::NotSent, what)
                .hint("check the cluster secret, and that the network allows this connection"));
        }
    }
    Ok(())
}

fn position(wanted: &[Address], address: &str) -> Option<usize> {
    wanted.iter().position(|listed| is_at(listed, address))
}

fn is_at(listed: &Address, address: &str) -> bool {
    address.parse().is_ok_and(|address| listed.is_same_address(&address))
}

/// Returns the members that are not wanted, in a safe order for removing them. Fails if the others
/// would lose the quorum afterwards.
fn members_to_remove(wanted: &[Address], view: &MembersView) -> Result<Vec<MemberName>, String> {
    if let Some(job) = &view.job {
        return Err(format!("a membership change is in progress ({job})"));
    }
    let (mut voters, mut unwanted): (Vec<_>, Vec<_>) =
        view.members.iter().partition(|row| position(wanted, &row.address).is_some());
    voters.retain(|row| row.voter);
    voters.sort_by_key(|row| position(wanted, &row.address));
    if voters.is_empty() {
        return Err("none of the listed servers is a voter".into());
    }

    // The restarts go from the last server to the first, and each waits until the one before it is
    // up. So the worst moment is the restart of the last server that is up.
    let down = Vec::from_iter(voters.iter().filter(|row| !row.up).map(|row| &*row.address));
    let last_up = voters.iter().rposition(|row| row.up).unwrap_or(0);
    let down_then = voters[..last_up].iter().filter(|row| !row.up).count();
    let tolerated = (voters.len() - 1) / 2;
    if down.len() > tolerated || (down_then > 0 && down_then + 1 > tolerated) {
        let (down, voters) = (down.join(", "), voters.len());
        return Err(format!("{down} is down, so {voters} voters would lose their quorum"));
    }

    // Removing the members that are down first never reduces the share of those that are up.
    unwanted.sort_by_key(|row| (row.up, row.leader));
    Ok(unwanted.iter().map(|row| MemberName::Id(row.id)).collect())
}

#[cfg(test)]
mod tests {
    use raftwright_protocol::health::NoAnswer;
    use raftwright_protocol::{MemberRow, NodeId, fill};

    use super::*;

    /// Scales a cluster of the voters `:1` to `:from` to `to` members, and returns the removed IDs.
    fn scale(from: u64, to: u16, down: &[u64]) -> Option<String> {
        let row = |id| {
            let up = !down.contains(&id);
            fill!(MemberRow { id: NodeId(id), address: format!(":{id}"), voter: true, up })
        };
        let view = fill!(MembersView { members: (1..=from).map(row).collect() });
        let wanted = Vec::from_iter((1..=to).map(Address::local));
        let removed = members_to_remove(&wanted, &view).ok()?;
        Some(Vec::from_iter(removed.iter().map(ToString::to_string)).join(" "))
    }

    #[test]
    fn only_the_cause_of_an_error_shows_that_a_server_is_stopped() {
        let is_stopped = |absence, what: &str| {
            let answer = Err(NoAnswer { absence, what: what.into() });
            check_all_stopped(&[SurveyedServer::new(Address::local(1), answer)]).is_ok()
        };
        assert!(is_stopped(Absence::Stopped, "nobody listens"));
        assert!(!is_stopped(Absence::Silent, "the server has refused this client"));
    }

    #[test]
    fn a_rollout_is_allowed_if_it_keeps_the_quorum() {
        assert_eq!(scale(1, 1, &[]).as_deref(), Some(""));
        assert_eq!(scale(3, 5, &[]).as_deref(), Some(""));
        assert_eq!(scale(3, 3, &[3]).as_deref(), Some(""), "the last member restarts first");
        assert_eq!(scale(5, 5, &[1]).as_deref(), Some(""));
        assert_eq!(scale(5, 3, &[5]).as_deref(), Some("n5 n4"));
        assert_eq!(scale(3, 1, &[]).as_deref(), Some("n2 n3"));
        for (from, to, down) in [
            (3, 3, &[1][..]),
            (3, 3, &[2]),
            (5, 5, &[1, 2]),
            (5, 3, &[1]),
            (5, 3, &[2, 3]),
            (3, 1, &[1]),
        ] {
            assert_eq!(scale(from, to, down), None, "{from} to {to} without {down:?}");
        }
    }
}
