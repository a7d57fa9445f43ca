//! Decides which of two related clusters serves when they meet at one address.
//!
//! A restore or a forced recovery creates a new cluster from the data of an old one, its
//! *predecessor*. If members of the predecessor still run, or come back, both clusters could accept
//! writes. They meet when an old member dials the address of a peer and reaches a member of the new
//! cluster. The new member alone calls [`judge`], so that the two cannot disagree.
//!
//! # Example
//!
//! The old cluster has the members `a`, `b` and `c`. A new cluster enters service on `a` at 12:00.
//!
//! ```text
//! b and c have served   what happened                                verdict
//! not since they booted  they had lost power                          NewServes
//! from 12:30 until now   they came back while a was down              NewServes
//! from 09:00 until now   a was restored by mistake behind a firewall  OldServes
//! ```

use raftwright_log::{Lineage, MemberIdentity};
use raftwright_protocol::hello::{Hello, PeerIdentity};

use super::is_same_address;

/// The outcome of a meeting between a member of a new cluster and a member of its predecessor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The old cluster has been serving all along, so the new cluster must not serve.
    OldServes,
    /// The old member is superseded.
    NewServes,
    /// The old member must not return to service yet, and will dial again.
    Undecided,
}

/// Returns `true` if `other`, a member of another cluster, belongs to a predecessor of `new`.
pub(super) fn is_predecessor(new: &Lineage, other: &PeerIdentity) -> bool {
    let knows = |cluster: &u128| new.predecessors.contains(cluster);
    // If one backup is restored twice, the second cluster replaces the first without knowing its ID.
    let is_sibling = other.lineage.predecessors.iter().any(knows);
    let entered = |lineage: &Lineage| lineage.since_ms.unwrap_or(u64::MAX);
    other.cluster.as_ref().is_some_and(knows)
        || is_sibling && entered(&other.lineage) < entered(new)
}

/// Judges the hello of a member of a predecessor of `new`.
///
/// `gap_ms` is the longest time without a leader that does not interrupt a cluster's service.
pub(super) fn judge(new: &MemberIdentity, hello: &Hello, gap_ms: u64) -> Verdict {
    let old = &hello.from;
    if let Some(since_ms) = new.lineage.since_ms {
        // The operator has put the new cluster in the old one's place only at its initial addresses. A
        // restore somewhere else is reached through stale DNS, or at an address that it has reused since.
        let is_in_place =
            new.initial_members.iter().any(|it| is_same_address(&it.address, &hello.to.address));
        if !is_in_place {
            return Verdict::Undecided;
        }
        // A cluster that has served all along did so while the new one was still listening. Requiring
        // half of that time tolerates a difference between the clocks in either direction.
        // The end of the period matters for a machine that was paused, and whose clock stood still.
        let has_served_all_along = old.service.is_some_and(|service| {
            service.from_ms.saturating_add(gap_ms / 2) <= since_ms
                && since_ms <= service.until_ms.saturating_add(gap_ms)
        });
        if !has_served_all_along {
            return Verdict::NewServes;
        }
    }
    match old.service {
        Some(service) if service.has_quorum => Verdict::OldServes,
        _ => Verdict::Undecided,
    }
}

/// Returns the IDs of the predecessors as they appear in a status.
pub(super) fn name_predecessors(own: &Lineage) -> Vec<String> {
    own.predecessors.iter().map(|cluster| format!("{cluster:032x}")).collect()
}

/// Explains why a member that `cluster` has superseded does not serve, and what to do about it.
pub(super) fn describe_superseded(me: &MemberIdentity, cluster: u128) -> String {
    let own = &me.lineage;
    let why = if cluster == me.cluster {
        format!("its data was rolled back to before cluster {cluster:032x} got more members")
    } else if own.predecessors.contains(&cluster) || own.awaits_service() {
        format!("it was restored or recovered while the old cluster {cluster:032x} was serving")
    } else {
        format!("after a restore or recovery, cluster {cluster:032x} serves instead of its own")
    };
    format!(
        "this member is superseded and keeps its files, because {why}; to join that cluster, move \
         the data directory aside and add or replace the member there; to serve this member's data \
         instead, stop all members of that cluster and restart this server with --force-new-cluster"
    )
}
