//! etcd's `--force-new-cluster`: a start that first recovers the data directory, as `raft backup recover` does.
//!
//! The flag often stays in a unit or a manifest, and a second recovery would drop the members that were added since. So
//! each start records if it had the flag, and only the first of a series acts.
//!
//! The record is durable before the server serves clients. A kill between the recovery and the record only repeats the
//! recovery, of a cluster that has never run.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use raftwright::FailureClass;
use raftwright::backup::{Restore, Source, Survivor};
use raftwright::client::{Client, ClientOptions};
use raftwright_log::{RealDisk, is_data_dir, is_forced, member_dir, set_forced};
use raftwright_protocol::{Address, MembershipState, NodeStatus, fill};
use raftwright_store::{COMMANDS_VERSION, Storage, Store};
use tracing::{info, warn};

use crate::recovery::describe_recovery;
use crate::{Config, Credentials, Error};

/// Time for the former peers to tell their status.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Recovers the data directory, if the configuration asks for that and the last start did not.
pub(super) fn recover_once(config: &Config, credentials: &Credentials) -> Result<(), Error> {
    if !config.force_new_cluster || !is_data_dir(&config.data_dir) {
        return Ok(());
    }
    if was_forced(&config.data_dir)? {
        warn!(
            target: "raft",
            "--force-new-cluster is ignored, because the last start had it, too; it acts again after a start without it"
        );
        return Ok(());
    }
    recover(config, credentials)
}

fn was_forced(dir: &Path) -> Result<bool, Error> {
    let found = RealDisk::open_data_dir_read_only(dir).and_then(|disk| is_forced(&disk));
    found.map_err(|source| Error::DataDir { dir: dir.into(), source })
}

/// Records in the data directory whether this start has the flag.
pub(super) fn record(dir: &Path, forced: bool) -> Result<(), Error> {
    let recorded = RealDisk::open(member_dir(dir))
        .and_then(RealDisk::keeping_owner)
        .and_then(|disk| set_forced(&disk, forced));
    recorded.map_err(|source| Error::DataDir { dir: dir.into(), source })
}

/// Makes the member in the data directory the only one of a new cluster.
fn recover(config: &Config, credentials: &Credentials) -> Result<(), Error> {
    let dir = &config.data_dir;
    let builder =
        raftwright::node(dir).listen(config.address.clone()).commands_version(COMMANDS_VERSION);
    let storage = Storage::new(config.storage_options());
    let store = move || Store::default().with_storage(&storage);
    let recovery = match builder.restore(Source::survivor(), store) {
        // The server has never been a member, so it starts like a new one.
        Err(failure) if failure.class == FailureClass::NotFound => return Ok(()),
        read => read.map_err(Error::Recovery)?,
    };
    let survivor = recovery.survivor.clone().expect("the source is a survivor");
    refuse_serving_cluster(&ask_former_peers(config, credentials, &recovery, &survivor)?, config)?;
    for fact in describe_recovery(&recovery, &survivor) {
        warn!(target: "raft", "--force-new-cluster: {fact}");
    }

    let confirmed = recovery.confirm(&format!("{:032x}", survivor.old_id));
    let new = confirmed.and_then(Restore::create).map_err(Error::Recovery)?;
    let kept = new.old_files.clone().expect("a survivor's files are kept");
    // If the start fails, for example at a port in use, the next one must not keep yet another old directory.
    record(dir, true)?;
    info!(target: "raft", "recovered {}: {new}; the old data is now in {}", new.at, kept.display());
    Ok(())
}

/// Returns the statuses of the former cluster's members that answer. The log may be old, so the servers in the
/// configuration are asked, too. So is the old address of this member, because the directory may be a copy.
fn ask_former_peers(
    config: &Config,
    credentials: &Credentials,
    recovery: &Restore,
    survivor: &Survivor,
) -> Result<Vec<NodeStatus>, Error> {
    let logged = survivor.other_voters.iter().chain([&recovery.new.address]).cloned();
    let configured = config.initial_members.iter().map(Address::to_string);
    let mut probes = Vec::new();
    for address in logged.chain(configured).collect::<BTreeSet<_>>() {
        let Ok(address) = address.parse::<Address>() else { continue };
        let options = credentials.client_options();
        let options = fill!(ClientOptions { timeout: PROBE_TIMEOUT, fail_fast: true, ..options });
        let client = Client::new([address], options).map_err(Error::Thread)?;
        probes.push((client.status(), client));
    }
    let statuses = probes.into_iter().filter_map(|(status, _client)| status.wait().ok());
    let is_member = |status: &NodeStatus| {
        status.cluster == Some(survivor.old_id)
            && status.membership_state == MembershipState::Member
    };
    Ok(statuses.filter(is_member).collect())
}

fn refuse_serving_cluster(peers: &[NodeStatus], config: &Config) -> Result<(), Error> {
    if !can_serve(peers, &config.address.to_string()) {
        return Ok(());
    }
    Err(Error::FormerClusterServes(peers.iter().map(|peer| peer.address.clone()).collect()))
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
