//! The `--dry-run` option of membership changes. It shows which majorities a change needs, and
//! which single crash would block it. It only reads the state of the servers.
//!
//! A change passes through a joint configuration, which needs a majority of the old voters and a
//! majority of the new voters (section 6 of the Raft paper). For example, removing `:3` from a
//! healthy cluster of three gives:
//!
//! ```text
//! phase   voters    majority           up       blocked by a crash of
//! before  :1 :2 :3  2 of 3             3        none
//! during  both      2 of 3 and 2 of 2  3 and 2  :1 or :2
//! after   :1 :2     2 of 2             2        :1 or :2
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use raftwright_protocol::{MemberChange, MemberRow, MembersView, MembershipState, Reason};
use serde_json::{Value, json};

use crate::client::{ClientConfig, addresses_of, find_member};
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::{Printer, Table};
use crate::route::Route;
use crate::values::{self, named};

/// Maximum time to wait for the new server. It can be short, because a running server responds
/// immediately.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A voter in one phase of the change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Voter {
    name: String,
    is_up: bool,
}

/// One phase of a membership change: before, during or after.
#[derive(Debug, PartialEq, Eq)]
struct Phase {
    name: &'static str,
    /// The voters: one set, or the old and the new set in a joint configuration.
    halves: Vec<BTreeSet<Voter>>,
}

/// Prints the phases of `change`, and fails if the change would be rejected.
pub(super) fn show_dry_run(
    config: &ClientConfig,
    change: &MemberChange,
    members: &MembersView,
    output: &Printer,
) -> Result<(), Problem> {
    if let Some(running) = &members.job {
        let what = format!("another membership change is in progress: {running}");
        return Err(Problem::new(Exit::Rejected, what).hint("wait until it is finished"));
    }
    let new_server = match change {
        MemberChange::Add(address) if find_member_at(members, address).is_none() => Some(address),
        MemberChange::Replace { new, .. } => Some(new),
        _ => None,
    };
    if let Some(address) = new_server {
        check_new_server(config, address, members)?;
    }

    let phases = change_phases(change, members)?;
    let mut table = Table::new(&["phase", "voters", "majority", "up", "blocked by a crash of"]);
    for phase in &phases {
        table.add_row(phase.phase_cells());
    }
    let objects = phases.iter().map(Phase::object).collect();
    output.write_table(&table, "phases", objects, json!({ "dry_run": true }))?;

    let Some(phase) = phases.iter().find(|phase| !phase.has_majority_without(None)) else {
        return Ok(());
    };
    let what = format!("the change would be rejected: no quorum {} the change", phase.name);
    let down: Vec<&str> = phase.names(|voter| !voter.is_up);
    Err(Problem::failed_check(Exit::Rejected, what)
        .hint(format!("first repair or remove {}; see raft status", down.join(", "))))
}

/// Returns the error for a server that cannot be added because it does not respond. Forgetting to
/// start the server is the most common mistake, so the hint says how to start it.
pub(super) fn unreachable_server_problem(
    address: &str,
    error: &str,
    members: &MembersView,
    route: &Route,
) -> Problem {
    let what = format!("{address} does not respond ({error}); the cluster is unchanged");
    let hint = if route.uses_client_urls() {
        "start it first. A server with etcd's flags does not wait to be added, so use etcdctl member \
         remove and etcdctl member add, and then start it with --initial-cluster-state existing"
            .into()
    } else {
        format!("start it first: raft -c '{}' -p '{address}'", addresses_of(members))
    };
    Problem::new(Exit::Rejected, what).hint(hint)
}

/// Checks that the server to be added is running and can become a member.
fn check_new_server(
    config: &ClientConfig,
    address: &str,
    members: &MembersView,
) -> Result<(), Problem> {
    let timeout = config.timeout.map_or(TIMEOUT, |timeout| timeout.min(TIMEOUT));
    let endpoint = named("ADDRESS", values::address)(address)?;
    let direct = config.with_endpoints(vec![endpoint]).with_timeout(timeout);
    let status = direct.client_without_notices()?.status().wait();
    let status = status.map_err(|error| match error.reason {
        Some(Reason::Denied { .. }) => direct.problem(&error, READ),
        _ => unreachable_server_problem(address, "no response", members, &config.route),
    })?;

    let known = members.members.iter().find(|row| Some(row.id) == status.id);
    let what = match (status.membership_state, status.id, known) {
        (MembershipState::New | MembershipState::Removed { .. }, ..) => return Ok(()),
        // Adding a learner promotes it to a voter.
        (MembershipState::Member, _, Some(row)) if !row.voter => return Ok(()),
        (MembershipState::Member, Some(id), _) => {
            format!("{address} is already running as member {id}")
        }
        (MembershipState::Member, None, _) => format!("{address} is already a member"),
    };
    Err(Problem::new(Exit::Rejected, what).hint("start that server with an empty data directory"))
}

fn find_member_at<'a>(members: &'a MembersView, address: &str) -> Option<&'a MemberRow> {
    members.members.iter().find(|row| row.address == address)
}

/// Returns the configurations before, during and after a membership change.
fn change_phases(change: &MemberChange, members: &MembersView) -> Result<Vec<Phase>, Problem> {
    let voter = |row: &MemberRow| Voter { name: row.address.clone(), is_up: row.up };
    let rows = || members.members.iter().filter(|row| row.voter);
    let before: BTreeSet<Voter> = rows().map(voter).collect();
    let mut after = before.clone();
    if let MemberChange::Remove(target)
    | MemberChange::Demote(target)
    | MemberChange::Replace { old: target, .. } = change
    {
        let gone = find_member(members, target)?;
        if matches!(change, MemberChange::Replace { .. }) && !gone.voter {
            let what = format!("{} is a learner, and only a voter can be replaced", gone.address);
            return Err(Problem::new(Exit::Rejected, what)
                .hint("remove the learner, then add the new server"));
        }
        after.remove(&voter(gone));
    }
    if let MemberChange::Add(address) | MemberChange::Replace { new: address, .. } = change {
        let known = find_member_at(members, address);
        if known.is_some_and(|row| !row.voter && !row.up) {
            let what = format!("the learner {address} cannot append to the log");
            return Err(Problem::new(Exit::Rejected, what)
                .hint("wait until it has caught up, or repair it; see raft status"));
        }
        if !known.is_some_and(|row| row.voter) {
            after.insert(Voter { name: address.clone(), is_up: true });
        } else if matches!(change, MemberChange::Replace { .. }) {
            after.insert(Voter { name: format!("{address} (new)"), is_up: true });
        }
    }
    if after.is_empty() {
        let what = "cannot remove or demote the last voter";
        return Err(Problem::new(Exit::Rejected, what).hint("add another voter first"));
    }

    let mut phases = vec![Phase { name: "before", halves: vec![before.clone()] }];
    if after != before {
        phases.push(Phase { name: "during", halves: vec![before, after.clone()] });
    }
    phases.push(Phase { name: "after", halves: vec![after] });
    Ok(phases)
}

impl Phase {
    /// Returns `true` if each set of voters has a majority that is up, not counting the voter named
    /// `without`.
    fn has_majority_without(&self, without: Option<&str>) -> bool {
        self.halves.iter().all(|half| {
            let counts = |voter: &&Voter| voter.is_up && Some(voter.name.as_str()) != without;
            half.iter().filter(counts).count() >= majority_size(half)
        })
    }

    /// Returns the voters whose crash alone would cause quorum loss.
    fn indispensable_voters(&self) -> Vec<&str> {
        self.names(|voter| voter.is_up && !self.has_majority_without(Some(&voter.name)))
    }

    /// Returns the names of the voters that match `wanted`, sorted and without duplicates.
    fn names(&self, wanted: impl Fn(&&Voter) -> bool) -> Vec<&str> {
        let names = self.halves.iter().flatten().filter(wanted).map(|voter| voter.name.as_str());
        names.collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn format_halves(&self, cell: impl Fn(&BTreeSet<Voter>) -> String) -> String {
        self.halves.iter().map(cell).collect::<Vec<_>>().join(" and ")
    }

    fn phase_cells(&self) -> Vec<String> {
        let voters = match self.halves.as_slice() {
            [half] => half.iter().map(|voter| voter.name.as_str()).collect::<Vec<_>>().join(" "),
            _ => "both".into(),
        };
        let stopped = match (self.has_majority_without(None), self.indispensable_voters()) {
            (false, _) => "already no quorum".into(),
            (true, indispensable) if indispensable.is_empty() => "none".into(),
            (true, indispensable) => indispensable.join(" or "),
        };
        vec![
            self.name.into(),
            voters,
            self.format_halves(|half| format!("{} of {}", majority_size(half), half.len())),
            self.format_halves(|half| count_up(half).to_string()),
            stopped,
        ]
    }

    fn object(&self) -> Value {
        let half = |half: &BTreeSet<Voter>| {
            json!({
                "voters": half.iter().map(|voter| voter.name.as_str()).collect::<Vec<_>>(),
                "majority": majority_size(half),
                "up": count_up(half),
            })
        };
        json!({
            "phase": self.name,
            "sets": self.halves.iter().map(half).collect::<Vec<_>>(),
            "has_majority": self.has_majority_without(None),
            "stopped_by_a_crash_of": self.indispensable_voters(),
        })
    }
}

fn majority_size(half: &BTreeSet<Voter>) -> usize {
    half.len() / 2 + 1
}

fn count_up(half: &BTreeSet<Voter>) -> usize {
    half.iter().filter(|voter| voter.is_up).count()
}

#[cfg(test)]
mod tests {
    use raftwright_protocol::{MemberName, NodeId, fill};

    use super::*;

    /// Returns a cluster with the voters `:1 :2 :3` and a learner at `:4`. The members in `down`
    /// are not up.
    fn members(down: &[u64]) -> MembersView {
        let row = |id: u64| {
            fill!(MemberRow {
                id: NodeId(id),
                address: format!(":{id}"),
                voter: id < 4,
                leader: id == 1,
                up: !down.contains(&id),
            })
        };
        fill!(MembersView { members: (1..=4).map(row).collect() })
    }

    /// Returns the dry run's table with one line per phase. The members in `down` are not up.
    fn dry_run_table(change: &MemberChange, down: &[u64]) -> Vec<String> {
        let phases = change_phases(change, &members(down)).expect("phases");
        phases.iter().map(|phase| phase.phase_cells().join(" | ")).collect()
    }

    #[test]
    fn adding_removing_and_demoting_a_voter() {
        assert_eq!(
            dry_run_table(&MemberChange::Add(":5".into()), &[]),
            [
                "before | :1 :2 :3 | 2 of 3 | 3 | none",
                "during | both | 2 of 3 and 3 of 4 | 3 and 4 | none",
                "after | :1 :2 :3 :5 | 3 of 4 | 4 | none",
            ]
        );
        assert_eq!(
            dry_run_table(&MemberChange::Remove(MemberName::Id(NodeId(3))), &[]),
            [
                "before | :1 :2 :3 | 2 of 3 | 3 | none",
                "during | both | 2 of 3 and 2 of 2 | 3 and 2 | :1 or :2",
                "after | :1 :2 | 2 of 2 | 2 | :1 or :2",
            ]
        );
        let demoted = dry_run_table(&MemberChange::Demote(MemberName::Id(NodeId(3))), &[2]);
        assert_eq!(demoted[0], "before | :1 :2 :3 | 2 of 3 | 2 | :1 or :3");
        assert_eq!(demoted[2], "after | :1 :2 | 2 of 2 | 1 | already no quorum");
    }

    #[test]
    fn a_member_is_replaced_at_the_same_or_another_address() {
        let replace =
            |new| MemberChange::Replace { old: MemberName::Id(NodeId(3)), new: String::from(new) };
        assert_eq!(
            dry_run_table(&replace(":3"), &[3]),
            [
                "before | :1 :2 :3 | 2 of 3 | 2 | :1 or :2",
                "during | both | 2 of 3 and 2 of 3 | 2 and 3 | :1 or :2",
                "after | :1 :2 :3 (new) | 2 of 3 | 3 | none",
            ]
        );
        // The replacement can also be an existing learner.
        assert_eq!(dry_run_table(&replace(":4"), &[3])[2], "after | :1 :2 :4 | 2 of 3 | 3 | none");
    }

    #[test]
    fn a_change_that_keeps_the_voters_has_no_joint_phase() {
        for change in
            [MemberChange::Remove(MemberName::Id(NodeId(4))), MemberChange::Add(":2".into())]
        {
            assert_eq!(dry_run_table(&change, &[]).len(), 2, "{change:?}");
        }
        let promoted = dry_run_table(&MemberChange::Add(":4".into()), &[]);
        assert_eq!(promoted[2], "after | :1 :2 :3 :4 | 3 of 4 | 4 | none");
    }

    #[test]
    fn invalid_changes_are_rejected() {
        let changes = [
            MemberChange::Replace { old: MemberName::Id(NodeId(4)), new: ":5".into() },
            MemberChange::Demote(MemberName::Id(NodeId(9))),
        ];
        for change in changes {
            assert!(change_phases(&change, &members(&[])).is_err(), "{change:?}");
        }
        assert!(change_phases(&MemberChange::Add(":4".into()), &members(&[4])).is_err());
    }
}
