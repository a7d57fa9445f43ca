//! `raft member prepare-rollout`: gets the membership ready for a deployment tool that is about to
//! restart some servers and delete the others.
//!
//! Kubernetes does both without looking at the quorum. For example, suppose that a cluster of five is
//! scaled to three while its first member is down. The two other members that stay are a majority of
//! three, but the first restart would stop the cluster. This command then fails before it has removed
//! anyone, and the deployment does not start.

use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use raftwright_protocol::health::Absence;
use raftwright_protocol::{
    Address, MemberChange, MemberName, MembersView, MembershipState, NodeStatus, Sections,
};
use serde_json::json;

use super::show_change;
use crate::client::{ClientArgs, ClientConfig};
use crate::commands::status::survey::{SurveyedServer, survey_servers};
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::Printer;
use crate::values::{Addresses, addresses, duration, named};

/// Delay between two attempts.
const RETRY: Duration = Duration::from_secs(2);

#[derive(Debug, PartialEq, Args)]
pub(crate) struct PrepareRolloutArgs {
    /// Addresses of the servers that will run afterwards
    #[arg(value_name = "ADDRESSES", value_parser = named("ADDRESSES", addresses))]
    wanted: Addresses,
    /// How long to wait for the cluster to become healthy enough
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = duration)]
    wait: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

impl PrepareRolloutArgs {
    pub(super) fn run(self, context: &Context) -> Result<(), Problem> {
        let (config, output) = (&self.client.load(context)?, &context.output);
        let deadline = Instant::now() + self.wait;
        let mut shown = String::new();
        loop {
            match prepare(config, &self.wanted, output) {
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
}

/// Makes one attempt, and returns the message for its success.
fn prepare(
    config: &ClientConfig,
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
        return Ok("no cluster is running, so there is nothing to prepare");
    }
    let refused = |what: String| {
        Problem::new(Exit::Refused, format!("the rollout is not safe: {what}"))
            .hint("repair the cluster first; raft status shows how")
    };

    if let Some(other) = members.iter().find(|status| status.cluster != members[0].cluster) {
        let (first, other) = (&members[0].address, &other.address);
        return Err(refused(format!("{first} and {other} belong to different clusters"))
            .hint("delete the data of the servers that belong to the obsolete cluster"));
    }
    let Some((_, leader)) = members.iter().find_map(|status| status.leader.as_ref()) else {
        // A rollout cannot harm a cluster that is down, and may be what repairs it.
        let mut known = members.iter().flat_map(|status| &status.members);
        return match known.find(|member| position(wanted, &member.address).is_none()) {
            Some(member) => {
                Err(refused(format!("{} cannot be removed without a leader", member.address)))
            }
            None => Ok("the cluster has no leader, and no member has to be removed"),
        };
    };
    let config = &config.with_endpoints(addresses(leader).map_err(Problem::usage)?);
    let view = config.wait(config.client(output)?.members(), READ)?;
    for member in members_to_remove(wanted, &view).map_err(refused)? {
        // The leader itself may be removed, so the client must know the members that stay.
        let endpoints = config.endpoints.iter().chain(wanted).cloned().collect();
        let config = &config.with_endpoints(endpoints);
        let client = config.client(output)?;
        let removal = client.change_members(MemberChange::Remove(member));
        let (changed, served) = config.wait(removal, "removed")?;
        show_change(&changed, &served, config, output)?;
    }
    Ok("the cluster is ready for the rollout")
}

/// Fails if a server may be running although it did not report its status.
fn check_all_stopped(servers: &[SurveyedServer]) -> Result<(), Problem> {
    for SurveyedServer { address, answer } in servers {
        let Err(error) = answer else { continue };
        let is_stopped = ["refused", "does not resolve"].iter().any(|it| error.what.contains(it));
        if error.absence != Absence::Silent || !is_stopped {
            let what = format!("cannot tell whether a member is running at {address}: {error}");
            return Err(Problem::new(Exit::NotSent, what)
                .hint("check the cluster secret, and that the network allows this connection"));
        }
    }
    Ok(())
}

fn position(wanted: &[Address], address: &str) -> Option<usize> {
    let address = address.parse().ok()?;
    wanted.iter().position(|listed| listed.is_same_address(&address))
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
