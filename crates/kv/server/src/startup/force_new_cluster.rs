//! Implements etcd's `--force-new-cluster`, which recovers the data directory at startup, like
//! `raft backup recover`.
//!
//! Operators often leave the flag in a systemd unit or a manifest, and a second recovery would drop
//! all members that were added since the first. Each run therefore records in the data directory
//! whether it had the flag, and the flag acts only if the previous run did not have it:
//!
//! ```text
//! run 1, without the flag:  normal startup
//! run 2, with the flag:     recovers; this member is now the only member
//! run 3, with the flag:     the flag is ignored, with a warning
//! run 4, without the flag:  normal startup; the flag would act again next time
//! ```
//!
//! A recovery writes the record together with the new files, so a crash cannot make it act twice.
//!
//! While the old cluster serves, the recovery is refused and the server exits. A supervisor would keep
//! trying, and succeed days later, when the other members happen to restart. So if the next run is
//! refused too, it ignores the flag and runs as the member that it was.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use std::{io, process};

use raftwright::FailureClass;
use raftwright::backup::{Restore, Source, Survivor};
use raftwright_log::{DataDir, ForceMark, LockHolder, RealDisk, is_data_dir, layout, member_dir};
use raftwright_protocol::health::NoAnswer;
use raftwright_protocol::{Address, MembershipState, NodeStatus};
use raftwright_store::{Storage, Store};
use tracing::{info, warn};

use crate::recovery::describe_recovery;
use crate::{Config, Credentials, Error};

/// The timeout for a status request to a former peer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Recovers the data directory if the configuration forces a new cluster and the previous run did
/// not.
pub(super) fn recover_once(config: &Config, credentials: &Credentials) -> Result<(), Error> {
    if !config.force_new_cluster || !is_data_dir(&config.data_dir) {
        return Ok(());
    }
    let mark = with_mark(config, |dir| dir.force_mark())?;
    if mark == Some(ForceMark::Used) {
        warn!(
            target: "raft",
            "--force-new-cluster is ignored because the previous run also had it, or the member \
             was just restored; to force a new cluster, first start the server once without the \
             flag"
        );
        return Ok(());
    }
    recover(config, credentials, mark == Some(ForceMark::Refused))
}

/// Locks a data directory that a server has used, and reads or changes its mark.
fn with_mark<T>(
    config: &Config,
    act: impl FnOnce(&mut DataDir) -> io::Result<T>,
) -> Result<T, Error> {
    let dir = &config.data_dir;
    let failed = |source| Error::DataDir { dir: dir.clone(), source };
    layout::settle(dir).map_err(|error| Error::Node(error.into()))?;
    let disk = RealDisk::open(member_dir(dir)).and_then(RealDisk::keeping_owner).map_err(failed)?;
    let holder = LockHolder { pid: process::id(), address: config.address.to_string() };
    let mut locked =
        DataDir::open(Arc::new(disk), holder).map_err(|error| Error::Node(error.into()))?;
    act(&mut locked).map_err(failed)
}

/// Makes the member in the data directory the only member of a new cluster.
fn recover(config: &Config, credentials: &Credentials, was_refused: bool) -> Result<(), Error> {
    let dir = &config.data_dir;
    let builder =
        raftwright::node(dir).listen(config.address.clone()).optional_bump(config.bump_revision);
    let storage = Storage::new(config.storage_options());
    let store = move || Store::default().with_storage(&storage);
    let mut recovery = match builder.restore_with(Source::survivor(), store) {
        // The server has never been a member, so there is nothing to recover. It starts as a new
        // server.
        Err(failure) if failure.class == FailureClass::NotFound => return Ok(()),
        read => read.map_err(Error::Recovery)?,
    };
    let survivor = recovery.survivor.clone().expect("a restore from a survivor describes it");
    // The log may be outdated, so the configured members are asked too.
    let listed = config.ignored_members.iter().map(|(_, address)| address);
    let listed = config.initial_members.iter().chain(listed);
    match check_former_peers(&recovery, &survivor, listed, credentials) {
        Ok(()) => {}
        Err(error @ Error::Thread(_)) => return Err(error),
        Err(refusal) if was_refused => {
            warn!(
                target: "raft",
                "{refusal}. --force-new-cluster is ignored from now on, and the server runs as the \
                 member that it was; remove the flag"
            );
            // The node sets the mark when it starts.
            return Ok(());
        }
        Err(refusal) => {
            // The recovery holds the lock.
            drop(recovery);
            with_mark(config, |dir| dir.set_force_mark(Some(ForceMark::Refused)))?;
            return Err(refusal);
        }
    }
    for fact in describe_recovery(&recovery, &survivor) {
        warn!(target: "raft", "--force-new-cluster: {fact}");
    }

    recovery.uses_up_force_flag = true;
    let confirmed = recovery.confirm(&format!("{:032x}", survivor.old_id));
    let new = confirmed.and_then(Restore::create).map_err(Error::Recovery)?;
    let kept = new.old_files.clone().expect("a survivor's files are kept");
    info!(target: "raft", "recovered {}: {new}; the old data is now in {}", new.at, kept.display());
    Ok(())
}

/// Checks that the cluster of `survivor` is gone, as far as this machine can see.
///
/// This queries the voters in the survivor's log, the servers in `listed`, and the survivor's own
/// address, because its data directory may be a copy.
///
/// # Errors
/// Returns [`Error::FormerClusterServes`] or [`Error::RelatedClusterServes`] if the servers that
/// respond can accept writes, and [`Error::FormerClusterMayServe`] if a majority of the voters is
/// running but does not accept `credentials`.
pub fn check_former_peers<'a>(
    recovery: &Restore,
    survivor: &Survivor,
    listed: impl Iterator<Item = &'a Address>,
    credentials: &Credentials,
) -> Result<(), Error> {
    let logged = survivor.other_voters.iter().chain([&recovery.new.address]).cloned();
    let configured = listed.map(Address::to_string);
    let mut probes = Vec::new();
    for name in logged.chain(configured).collect::<BTreeSet<_>>() {
        let Ok(address) = name.parse::<Address>() else { continue };
        let client = credentials.probe(address, PROBE_TIMEOUT).map_err(Error::Thread)?;
        probes.push((name, client.status(), client));
    }
    let (mut statuses, mut unverified) = (Vec::new(), Vec::new());
    for (name, status, _client) in probes {
        match status.wait().map_err(NoAnswer::from) {
            Ok(status) => statuses.push(status),
            // Servers are expected to be down.
            Err(error) if error.absence.is_silent() => {}
            // The server runs, so why it gives no status makes no difference.
            Err(_) if survivor.other_voters.contains(&name) => unverified.push(name),
            // Only voters can form a quorum.
            Err(_) => {}
        }
    }
    if 2 * unverified.len() > survivor.other_voters.len() + 1 {
        return Err(Error::FormerClusterMayServe(unverified));
    }

    let ids = || survivor.related_ids.iter().chain([&survivor.old_id]);
    let is_member = |status: &NodeStatus| {
        ids().any(|id| {
            status.cluster == Some(*id) || status.predecessors.contains(&format!("{id:032x}"))
        }) && status.membership_state == MembershipState::Member
    };
    reject_serving_cluster(
        statuses.into_iter().filter(is_member).collect(),
        survivor.old_id,
        &recovery.new.address,
    )
}

/// Fails if the old cluster or a related one can accept writes, because forcing a new one would then
/// cause split brain.
fn reject_serving_cluster(
    mut peers: Vec<NodeStatus>,
    old_id: u128,
    own: &str,
) -> Result<(), Error> {
    peers.sort_by_key(|peer| peer.cluster);
    for members in peers.chunk_by(|one, other| one.cluster == other.cluster) {
        if can_serve(members, own) {
            let addresses = members.iter().map(|peer| peer.address.clone()).collect();
            if members[0].cluster == Some(old_id) {
                return Err(Error::FormerClusterServes(addresses));
            }
            return Err(Error::RelatedClusterServes(addresses));
        }
    }
    Ok(())
}

/// Returns `true` if `peers` can serve without the member at address `own`. That is the case if
/// they have another leader, or if they form a quorum and can elect one.
fn can_serve(peers: &[NodeStatus], own: &str) -> bool {
    let is_active = |peer: &&NodeStatus| !peer.is_out_of_service();
    peers.iter().filter(is_active).any(|peer| {
        let accepts = |other: &NodeStatus| {
            peer.dispute_with(other.id).is_none() && other.dispute_with(peer.id).is_none()
        };
        let votes = |id| peers.iter().filter(is_active).any(|it| it.id == id && accepts(it));
        let voters = || peer.members.iter().filter(|member| member.voter);
        let has_quorum = voters().filter(|voter| votes(voter.id)).count() > voters().count() / 2;
        has_quorum || peer.leader.as_ref().is_some_and(|(_, leader)| leader != own)
    })
}

#[cfg(test)]
mod tests {
    use raftwright::NodeId;
    use raftwright_protocol::KnownMember;
    use raftwright_protocol::fill;
    use raftwright_protocol::report::signals::{Contact, Dispute};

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
        assert!(
            !serves(&[status(2, None), status(2, None)]),
            "one server answers at two addresses"
        );
        let corrupt = fill!(NodeStatus { corruption: Some("its log".into()), ..status(3, None) });
        assert!(!serves(&[status(2, None), corrupt]));
        let rejected_by = |id| {
            let mut third = status(3, None);
            let dispute = Some(Dispute::RolledBack);
            third.signals.contacts = vec![fill!(Contact { id: NodeId(id), dispute })];
            serves(&[status(2, None), third])
        };
        assert!(!rejected_by(2));
        assert!(rejected_by(1), "only the stopped server knows of the rollback");
    }

    #[test]
    fn a_related_cluster_prevents_a_recovery_while_it_serves() {
        let rejects = |peer: NodeStatus| {
            let old = fill!(NodeStatus { cluster: Some(1), ..status(3, None) });
            let peers = vec![old, fill!(NodeStatus { cluster: Some(2), ..peer })];
            reject_serving_cluster(peers, 1, ":1").is_err()
        };
        assert!(rejects(status(2, Some(2))));
        assert!(!rejects(status(2, None)), "members of two clusters are no quorum");
    }
}
