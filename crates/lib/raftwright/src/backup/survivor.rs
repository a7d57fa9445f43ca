//! Recovers from permanent quorum loss by creating a new cluster from one surviving member.
//!
//! The new cluster keeps every entry in the survivor's log, including entries that the survivor
//! does not know to be committed. Those entries may have been acknowledged, and the members that
//! could tell are gone.
//!
//! For example, if the survivor's log ends at index 120 and it knows that index 118 is committed,
//! the new cluster starts with the state after entry 120. If the other members committed entry 121
//! without the survivor, that write is lost.

use std::path::Path;
use std::process;
use std::sync::Arc;

use raftwright_core::{Index, Term};
use raftwright_log::{
    DataDir, Inspection, LockHolder, NewIdentity, ReadProgress, RealDisk, inspect, layout,
};
use raftwright_replica::DynStateMachine;
use raftwright_replica::notice::Notice;
use raftwright_replica::replica::{Machine, initial_membership};
use raftwright_replica::storage::newer_snapshot::find_newer_snapshot;
use raftwright_replica::storage::recovery::{InitialMembers, Origin, apply_whole_log};

use super::save::open_member_dir;
use super::source::Progress;
use super::{NewCluster, Restore, random_token};
use crate::runtime::stopping;
use crate::{Address, Builder, Failure, FailureClass};

/// What a [survivor](super::Source::survivor) knows about its old cluster. `Display` prints the
/// warnings, one per line.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
#[display("{}", warnings.join("\n"))]
pub struct Survivor {
    /// The ID of the lost cluster.
    pub old_id: u128,
    /// The IDs of the other clusters that are known to have data of the same origin.
    pub related_ids: Vec<u128>,
    /// The addresses of the other voters of the lost cluster.
    pub other_voters: Vec<String>,
    /// The highest log index that is known to be committed.
    pub committed: Index,
    /// Whether this member's log has diverged, meaning that the other members contradicted one of
    /// its committed entries. If so, the old cluster may still be running.
    pub has_diverged: bool,
    /// What an operator must know before confirming the recovery: which member and cluster the data
    /// belongs to, what will be lost, and what to avoid afterwards.
    pub warnings: Vec<String>,
}

/// The data directory of a survivor, which stays locked until it is replaced.
#[derive(Debug)]
pub(super) struct OldDir {
    pub(super) cluster: u128,
    pub(super) is_confirmed: bool,
    pub(super) term: Term,
    _locked: DataDir,
}

impl Builder {
    /// Locks the data directory, and applies its whole log to `state`.
    pub(super) fn read_survivor(
        &self,
        state: impl DynStateMachine + 'static,
        progress: &dyn Fn(Progress),
    ) -> Result<Restore, Failure> {
        stopping::wait_for(&self.dir);
        let dir = self.canonical_dir();
        let locked = lock_member_dir(&dir, state.machine_type().name())?;
        let absent = || {
            let what = format!("{} does not contain a member's data", dir.display());
            Failure::new(FailureClass::NotFound, what)
        };
        let snapshots = locked.snapshots().ok_or_else(absent)?;
        let mut inspection =
            inspect_survivor(&dir, &locked, &mut |read| progress(Progress::Reading(read)))?;
        let machine = self.offline_machine(state, initial_membership(&inspection.identity));
        if let (Some(at), _) = find_newer_snapshot(&inspection.log, &snapshots, &machine)? {
            inspection.log.continue_after(at);
            inspection.segments.clear();
        }
        let (old, at) = (&inspection.identity, inspection.last());
        let applied = apply_whole_log(&inspection, &snapshots, machine);
        let (mut machine, notices) = applied.map_err(|error| {
            // A command that fails because it reads a corrupt file is not a bug in the command.
            if snapshots.state_files().corruption().is_some() {
                return Failure::from_error(FailureClass::Corrupt, error);
            }
            error.into()
        })?;

        let bump = machine.bump_of_new_cluster(self.bump);
        let origin = Origin { cluster: old.cluster, at, mark: old.incarnation, bump };
        let (_, membership) = machine.final_membership();
        // After an address change, the identity in the data directory keeps the old address until
        // the next startup. Prefer the address in the cluster's membership if it matches the
        // builder's listen address.
        let address = if let Some(member) = membership.members.get(&old.id)
            && let Ok(own) = self.own_address()
            && let Ok(listed) = member.address.parse::<Address>()
            && own.is_same_address(&listed)
        {
            &member.address
        } else {
            &old.address
        };
        let alone = std::slice::from_ref(address);
        let initial_members = InitialMembers::of(address, alone, &random_token(), &origin)
            .ok_or_else(absent)?
            .forced(&old.lineage);

        let others = membership
            .members
            .iter()
            .filter(|(id, _)| **id != old.id && membership.voters.contains(id));
        let survivor = Survivor {
            old_id: old.cluster,
            related_ids: old
                .lineage
                .predecessors
                .iter()
                .copied()
                .chain(old.lineage.superseded_by)
                .collect(),
            other_voters: others.map(|(_, member)| member.address.clone()).collect(),
            committed: inspection.log.commit_hint,
            has_diverged: inspection.log.diverged_at.is_some(),
            warnings: warnings(&inspection, &machine, &notices),
        };

        let new = NewCluster::from_members(&initial_members, at, dir);
        machine.mark_as_survivor(at);
        let mut restore = Restore::new(new, initial_members, machine);
        restore.survivor = Some(survivor);
        restore.old_dir = Some(OldDir {
            cluster: old.cluster,
            is_confirmed: false,
            term: inspection.log.hard_state.term,
            _locked: locked,
        });
        Ok(restore)
    }
}

/// Locks a member's data directory.
fn lock_member_dir(dir: &Path, name: &'static str) -> Result<DataDir, Failure> {
    layout::settle(dir)?;
    // Opening the directory for writing modifies it, so first check read-only that it belongs to a
    // member.
    let (me, _) = open_member_dir(dir)?;
    if layout::member_dir(dir) == dir {
        let what = format!(
            "{} contains a member's files, but a recovery needs them in a directory named \
             `member`; nothing was changed. Move it to DIR/member, and recover DIR",
            dir.display()
        );
        return Err(Failure::usage(what));
    }
    let failed = |error| Failure::of_directory("open", dir, error);
    let disk = RealDisk::open(layout::member_dir(dir))
        .and_then(RealDisk::keeping_owner)
        .map_err(failed)?;

    let holder = LockHolder { pid: process::id(), address: me.address };
    let expected =
        NewIdentity { incarnation: me.incarnation, private_key: None, state_machine: Some(name) };
    Ok(DataDir::open_with(Arc::new(disk), holder, expected)?)
}

/// Reads the survivor's log, and checks that a new cluster can be created from it.
fn inspect_survivor(
    dir: &Path,
    locked: &DataDir,
    progress: &mut dyn FnMut(ReadProgress),
) -> Result<Inspection, Failure> {
    let mut inspection = inspect(locked.disk(), progress)?;
    inspection.log.diverged_at =
        locked.diverged_at().map_err(|error| Failure::of_directory("read", dir, error))?;
    // Reject a removed member, unless its log has diverged. In that case, it may hold the only copy
    // of some writes.
    if let (Some(at), None) = (inspection.removed_at, inspection.log.diverged_at) {
        let what = format!(
            "{}: this member was removed from its cluster at index {at}, and lacks all later \
             entries. If no other copy exists, save its data with raft backup salvage",
            dir.display()
        );
        return Err(Failure::new(FailureClass::Identity, what));
    }
    if let Some(corruption) = inspection.corruptions.drain(..).next() {
        return Err(corruption.into());
    }
    Ok(inspection)
}

/// Builds the text for [`Survivor::warnings`].
fn warnings(inspection: &Inspection, machine: &Machine, notices: &[Notice]) -> Vec<String> {
    let me = &inspection.identity;
    let (_, membership) = machine.final_membership();
    let last = inspection.last().index;
    let members = membership.members.iter().map(|(id, member)| {
        let role = if membership.voters.contains(id) { "" } else { " (no vote)" };
        format!("{id} {}{role}", member.address.escape_debug())
    });
    let members = members.collect::<Vec<_>>().join(", ");
    let mut facts = vec![
        format!("{} {} of cluster {:032x}, members: {members}", me.id, me.address, me.cluster),
        describe_uncertain_entries(inspection.log.commit_hint, last),
        format!("all writes that the other members acknowledged after index {last} will be lost"),
    ];
    if !membership.voters.contains(&me.id) {
        facts.push("this member is a learner, so it may lack more writes than a voter".into());
    } else if membership.members.len() == 1 {
        facts.push(
            "this is the only member of its cluster, so it can start without a recovery; it may \
             have been recovered already"
                .into(),
        );
    }
    facts.extend(notices.iter().map(Notice::to_string));
    facts.push(match inspection.log.diverged_at {
        Some(at) => format!(
            "this member's log diverges from the other members' logs at entry {at}, and their \
             cluster may still be running. To read its data, recover only a copy of this directory"
        ),
        None => {
            "continue only if a majority of the members is permanently lost. The other members \
                 stop serving when they reach this one. Never restart them with their old data \
                 directories, because a majority of them would revive the old cluster while they \
                 cannot reach this member"
                .into()
        }
    });
    facts
}

/// Describes the entries that are not known to be committed. The clients that wrote them may have
/// received no response, or an error with an unknown outcome.
fn describe_uncertain_entries(committed: Index, last: Index) -> String {
    match last.0.saturating_sub(committed.0) {
        0 => "all its entries are known to be committed".into(),
        1 => format!("not known to be committed: entry {last}. The new cluster keeps it"),
        _ => format!(
            "not known to be committed: entries {} to {last}. The new cluster keeps them",
            committed.next()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn possibly_uncommitted_entries_are_described_by_index() {
        let cases = [(120, 120), (119, 120), (118, 120), (0, 2)];
        let descriptions = cases
            .map(|(committed, last)| describe_uncertain_entries(Index(committed), Index(last)));
        assert_eq!(
            descriptions,
            [
                "all its entries are known to be committed",
                "not known to be committed: entry 120. The new cluster keeps it",
                "not known to be committed: entries 119 to 120. The new cluster keeps them",
                "not known to be committed: entries 1 to 2. The new cluster keeps them",
            ]
        );
    }
}
