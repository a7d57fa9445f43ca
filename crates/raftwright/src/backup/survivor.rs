//! A new cluster from one member of a cluster that lost its majority for good.
//!
//! The new cluster keeps all entries in that member's log, even those not known to be committed, because the members
//! that could confirm them are gone.

use std::path::{Path, PathBuf};
use std::process;
use std::sync::Arc;

use raftwright_core::{Index, Term};
use raftwright_log::{DataDir, Inspection, LockHolder, NewIdentity, RealDisk, inspect, layout};
use raftwright_server::DynStateMachine;
use raftwright_server::notice::Notice;
use raftwright_server::replica::{Machine, initial_membership};
use raftwright_server::storage::recovery::{FirstState, InitialMembers, Origin, apply_whole_log};

use super::new_dir::NewDataDir;
use super::save::open_member_dir;
use super::{NewCluster, Progress, ReadProgress, Restore, random_token};
use crate::runtime::stopping;
use crate::{Builder, Failure, FailureClass};

/// What the [survivor](super::Source::survivor) of a cluster knows. It is displayed as its warnings.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
#[display("{}", warnings.join("\n"))]
pub struct Survivor {
    /// Id of the lost cluster.
    pub old_id: u128,
    /// Addresses of its other voters.
    pub other_voters: Vec<String>,
    /// Index up to which the entries are known to be committed.
    pub committed: Index,
    /// The other members have contradicted a committed entry of this one, so their cluster may still run.
    pub has_diverged: bool,
    /// What an operator must know before the confirmation: whose data this is, what is lost, and what must not be done.
    pub warnings: Vec<String>,
}

/// The data directory of a survivor, which stays locked until it is replaced.
#[derive(Debug)]
pub(super) struct OldDir {
    pub(super) cluster: u128,
    pub(super) is_confirmed: bool,
    term: Term,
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
        let locked = lock_member_dir(&dir, state.name())?;
        let absent =
            || Failure::new(FailureClass::NotFound, format!("{}: no member", dir.display()));
        let snapshots = locked.snapshots().ok_or_else(absent)?;
        let inspection =
            inspect_survivor(&dir, &locked, &mut |read| progress(Progress::Reading(read)))?;
        let old = &inspection.identity;
        let at = inspection.last();
        let machine = self.offline_machine(state, initial_membership(old));
        let (machine, notices) = apply_whole_log(&inspection, &snapshots, machine)?;

        let revisions = machine.revisions_of_new_cluster(self.revisions);
        let origin = Origin { cluster: old.cluster, at, mark: old.incarnation, revisions };
        let (_, membership) = machine.final_membership();
        // The directory learns of a new address only at the start after the change. The caller may know it already.
        let listed = membership.members.get(&old.id).map(|member| &member.address);
        let is_named = |listed: &&String| {
            let named = self.own_address().ok().zip(listed.parse().ok());
            named.is_some_and(|(own, listed)| own.is_same_address(&listed))
        };
        let address = listed.filter(is_named).unwrap_or(&old.address);
        let alone = std::slice::from_ref(address);
        let initial_members = InitialMembers::of(address, alone, &random_token(), &origin);
        let initial_members = initial_members.ok_or_else(absent)?;
        let others = membership.members.iter();
        let others = others.filter(|(id, _)| **id != old.id && membership.voters.contains(id));
        let survivor = Survivor {
            old_id: old.cluster,
            other_voters: others.map(|(_, member)| member.address.clone()).collect(),
            committed: inspection.log.commit_hint,
            has_diverged: inspection.log.diverged_at.is_some(),
            warnings: warnings(&inspection, &machine, &notices),
        };

        let new = NewCluster::from_members(&initial_members, at, dir);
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

impl OldDir {
    /// Replaces the directory with that of the new cluster. Returns the path where the old files are kept.
    pub(super) fn replace(
        self,
        new: &NewCluster,
        initial_members: &InitialMembers,
        machine: &Machine,
    ) -> Result<PathBuf, Failure> {
        if !self.is_confirmed {
            let what = format!(
                "{}: the recovery is not confirmed, so nothing was changed; call Restore::confirm with the id \
                 of the lost cluster",
                new.dir.display()
            );
            return Err(Failure::new(FailureClass::Refused, what));
        }
        NewDataDir::create(new, initial_members, machine, self.term, FirstState::Snapshot)?
            .replace_old()
    }
}

/// Locks a member's directory.
fn lock_member_dir(dir: &Path, name: &'static str) -> Result<DataDir, Failure> {
    layout::settle(dir)?;
    // Opening for writing changes the directory: first make sure that it is a member's.
    let (me, _) = open_member_dir(dir)?;
    if layout::member_dir(dir) == dir {
        let what = format!(
            "{} has the files of a member, but a recovery needs them in a directory named `member`; nothing was \
             changed. Move it to DIR/member, and recover DIR",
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

/// Reads a log, and checks that it is fit to begin a cluster.
fn inspect_survivor(
    dir: &Path,
    locked: &DataDir,
    progress: &mut dyn FnMut(ReadProgress),
) -> Result<Inspection, Failure> {
    let mut inspection = inspect(locked.disk(), progress)?;
    inspection.log.diverged_at =
        locked.diverged_at().map_err(|error| Failure::of_directory("read", dir, error))?;
    // A contradicted member may have the only copy of some writes, also after its removal.
    if let (Some(at), None) = (inspection.removed_at, inspection.log.diverged_at) {
        let what = format!(
            "{}: was removed from its cluster at index {at}, and lacks all later entries",
            dir.display()
        );
        return Err(Failure::new(FailureClass::Identity, what));
    }
    if let Some(damage) = inspection.damages.drain(..).next() {
        return Err(damage.into());
    }
    Ok(inspection)
}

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
        format!("lost: all writes that the other members acknowledged after index {last}"),
    ];
    if !membership.voters.contains(&me.id) {
        facts.push("it is a learner, which may lack more writes than a voter".into());
    } else if membership.members.len() == 1 {
        facts.push(
            "it is the only member, so it can start as usual; it may be recovered already".into(),
        );
    }
    facts.extend(notices.iter().map(Notice::to_string));
    facts.push(match inspection.log.diverged_at {
        Some(at) => format!(
            "the other members have another history since entry {at}, and may run on. Recover only a \
             copy of this directory, to read its data"
        ),
        None => "continue only if a majority of the members is permanently lost. Never start the other \
                 members again with their old data directories: a majority of them would continue the \
                 old cluster"
            .into(),
    });
    facts
}

/// Describes the entries that are not known to be committed. Their clients may have received no
/// answer, or one that the outcome is unknown.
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
    fn what_may_not_be_committed_is_named_by_index() {
        let told = [(120, 120), (119, 120), (118, 120), (0, 2)];
        let told =
            told.map(|(committed, last)| describe_uncertain_entries(Index(committed), Index(last)));
        assert_eq!(
            told,
            [
                "all its entries are known to be committed",
                "not known to be committed: entry 120. The new cluster keeps it",
                "not known to be committed: entries 119 to 120. The new cluster keeps them",
                "not known to be committed: entries 1 to 2. The new cluster keeps them",
            ]
        );
    }
}
