//! etcd's `--force-new-cluster`: a start that first recovers the data directory, as `raft recover` does.
//!
//! The flag often stays in a unit or a manifest, and a second recovery would drop the members that were added since. So
//! each start records if it had the flag, and only the first of a series acts.
//!
//! The record is durable before the server serves clients. A kill between the recovery and the record only repeats the
//! recovery, of a cluster that has never run.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use raftwright::backup::{Restore, Source, Survivor};
use raftwright::client::{Client, ClientOptions};
use raftwright::{FailureClass, Node};
use raftwright_log::{RealDisk, is_data_dir, is_forced, member_dir, set_forced};
use raftwright_protocol::{Address, MembershipState, NodeStatus, fill};
use raftwright_store::{COMMANDS_VERSION, Storage, Store};

use super::config::ServerConfig;
use super::notices::Notices;
use super::storage_options;
use crate::commands::recover::{describe_recovery, survivor_problem};
use crate::errors::Problem;
use crate::exit::Exit;
use crate::secret;

/// Time for the former peers to tell their status.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts the node with `start`, after a recovery if the configuration asks for one.
pub(super) fn start_node(
    config: &ServerConfig,
    dir: &Path,
    notices: &Notices,
    start: impl FnOnce() -> Result<Node<Store>, Problem>,
) -> Result<Node<Store>, Problem> {
    if config.force_new_cluster && is_data_dir(dir) {
        if was_forced(dir)? {
            notices.note(
                "warning: --force-new-cluster is ignored, because the last start had it, too; it acts again \
                 after a start without it",
            );
        } else {
            recover(config, dir, notices)?;
        }
    }
    let node = start()?;
    record(dir, config.force_new_cluster)?;
    Ok(node)
}

fn was_forced(dir: &Path) -> Result<bool, Problem> {
    let found = RealDisk::open_data_dir_read_only(dir).and_then(|disk| is_forced(&disk));
    found.map_err(|error| directory_problem(dir, &error))
}

/// Records in the data directory whether this start has the flag.
pub(super) fn record(dir: &Path, forced: bool) -> Result<(), Problem> {
    let recorded = RealDisk::open(member_dir(dir))
        .and_then(RealDisk::keeping_owner)
        .and_then(|disk| set_forced(&disk, forced));
    recorded.map_err(|error| directory_problem(dir, &error))
}

fn directory_problem(dir: &Path, error: &io::Error) -> Problem {
    let what = format!("cannot use the data directory {}: {error}", dir.display());
    Problem::new(Exit::Io, what)
        .hint("check its permissions and its disk, and start again with the same flags")
}

/// Makes the member in `dir` the only one of a new cluster.
fn recover(config: &ServerConfig, dir: &Path, notices: &Notices) -> Result<(), Problem> {
    let builder =
        raftwright::node(dir).listen(config.listen.clone()).commands_version(COMMANDS_VERSION);
    let storage = Storage::new(storage_options(&config.options));
    let recovery = match builder
        .restore(Source::survivor(), move || Store::default().with_storage(&storage))
    {
        // The server has never been a member, so it starts like a new one.
        Err(failure) if failure.class == FailureClass::NotFound => return Ok(()),
        read => read.map_err(|failure| survivor_problem(failure, dir))?,
    };
    let survivor = recovery.survivor.clone().expect("the source is a survivor");
    refuse_serving_cluster(&ask_former_peers(config, &recovery, &survivor)?, config)?;
    for fact in describe_recovery(&recovery) {
        notices.note(format!("warning: --force-new-cluster: {fact}"));
    }

    let new = recovery.confirm(&format!("{:032x}", survivor.old_id))?.create()?;
    let kept = new.old_files.clone().expect("a survivor's files are kept");
    // If the start fails, for example at a port in use, the next one must not keep yet another old directory.
    record(dir, true)?;
    notices.note(format!("recovered {}: {new}; the old data is now in {}", new.at, kept.display()));
    Ok(())
}

/// Returns the statuses of the former cluster's members that answer. The log may be old, so the servers in the
/// configuration are asked, too. So is the old address of this member, because the directory may be a copy.
fn ask_former_peers(
    config: &ServerConfig,
    recovery: &Restore,
    survivor: &Survivor,
) -> Result<Vec<NodeStatus>, Problem> {
    let logged = survivor.other_voters.iter().chain([&recovery.new.address]).cloned();
    let configured = config.cluster.iter().flatten().map(Address::to_string);
    let mut probes = Vec::new();
    for address in logged.chain(configured).collect::<BTreeSet<_>>() {
        let Ok(address) = address.parse::<Address>() else { continue };
        let options = secret::client_options();
        let options = fill!(ClientOptions { timeout: PROBE_TIMEOUT, fail_fast: true, ..options });
        let client = Client::new([address], options).map_err(|error| Problem::of_thread(&error))?;
        probes.push((client.status(), client));
    }
    let statuses = probes.into_iter().filter_map(|(status, _client)| status.wait().ok());
    let is_member = |status: &NodeStatus| {
        status.cluster == Some(survivor.old_id)
            && status.membership_state == MembershipState::Member
    };
    Ok(statuses.filter(is_member).collect())
}

fn refuse_serving_cluster(peers: &[NodeStatus], config: &ServerConfig) -> Result<(), Problem> {
    if !can_serve(peers, &config.listen.to_string()) {
        return Ok(());
    }
    let addresses = Vec::from_iter(peers.iter().map(|peer| peer.address.as_str())).join(", ");
    let what = format!(
        "--force-new-cluster is refused, because the former cluster still serves at {addresses}; nothing was changed"
    );
    Err(Problem::new(Exit::Refused, what).hint(
        "start without the flag to rejoin that cluster. To give it up, first stop all its other members",
    ))
}

/// Returns `true` if members with these statuses serve without the one at `own`: they have another leader, or they are
/// a quorum and will elect one.
fn can_serve(peers: &[NodeStatus], own: &str) -> bool {
    let votes = |id| peers.iter().any(|peer| peer.id == id && !peer.is_out_of_service());
    peers.iter().any(|peer| {
        let voters = || peer.members.iter().filter(|member| member.voter);
        let has_quorum = voters().filter(|voter| votes(voter.id)).count() > voters().count() / 2;
        has_quorum || peer.leader.as_ref().is_some_and(|(_, leader)| leader != own)
    })
}

#[cfg(test)]
mod tests {
    use raftwright::NodeId;
    use raftwright_protocol::KnownMember;

    use super::*;

    /// Returns the status of one of the voters `:1` to `:3`.
    fn status(id: u64, leader: Option<u64>) -> NodeStatus {
        let voter = |id| fill!(KnownMember { id: Some(NodeId(id)), voter: true });
        let leader = leader.map(|id| (NodeId(id), format!(":{id}")));
        fill!(NodeStatus { id: Some(NodeId(id)), leader, members: (1..=3).map(voter).collect() })
    }

    #[test]
    fn a_cluster_serves_if_it_has_another_leader_or_can_elect_one() {
        let serves = |peers: &[NodeStatus]| can_serve(peers, ":1");
        assert!(!serves(&[]));
        assert!(!serves(&[status(2, None)]));
        assert!(!serves(&[status(2, Some(1))]), "its leader is the stopped server");
        assert!(serves(&[status(2, Some(3))]), "it reaches a leader that this server does not");
        assert!(serves(&[status(2, Some(1)), status(3, None)]), "an election is under way");
        assert!(!serves(&[status(2, None), status(2, None)]), "one server has two names");
        let damaged = fill!(NodeStatus { damage: Some("its log".into()), ..status(3, None) });
        assert!(!serves(&[status(2, None), damaged]));
    }
}
