//! `raft recover`: creates a new cluster from one member of a cluster that lost its majority for
//! good.
//!
//! The new cluster keeps all entries in that member's log, even those not known to be committed,
//! because the members that could confirm them are gone. The new directory replaces the old one in
//! a single step, and the old one is kept next to it, unchanged.

use std::io::{self, BufRead, IsTerminal, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, process};

use clap::Args;
use raftwright_log::{
    DataDir, Disk, Inspection, LockHolder, NewIdentity, OpenError, RealDisk, snapshots_of,
};
use raftwright_protocol::Index;
use raftwright_protocol::format::newest_format;
use raftwright_server::replica::{Machine, initial_membership};
use raftwright_server::storage::recovery::{InitialMembers, Origin, Revisions, apply_whole_log};
use raftwright_server::{Hosted, StateMachine};
use raftwright_store::{COMMANDS_VERSION, Store};
use serde_json::json;

use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::owner::AsOwner;
use crate::offline::new_data_dir::{
    NewDataDir, RevisionArgs, creation_failed_problem, describe_revisions, new_unique_token,
    path_beside, sync_parent,
};
use crate::offline::open::{ItemCounts, inspect_log, missing_log_problem, open_dir_read_only};
use crate::output::Printer;
use crate::output::text::format_members;

/// Returns the command line of `raft recover` for this data directory.
pub(super) fn recover_command_line(dir: &str) -> String {
    format!("raft recover '{}' --force-new-cluster", dir.replace('\'', r"'\''"))
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct RecoverArgs {
    /// Data directory of the surviving member; its server must be stopped
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Confirm that this member becomes the only voter of a new cluster
    #[arg(long, required = true)]
    force_new_cluster: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    revisions: RevisionArgs,
}

impl RecoverArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let (revisions, output) = (self.revisions.into(), &context.output);
        // The path may be `.`: the directory's own name and its parent are needed.
        let dir = &self.dir.canonicalize().unwrap_or_else(|_| self.dir.clone());
        let absent = || {
            Problem::new(
                Exit::NotFound,
                format!("{}: not the data directory of a member", dir.display()),
            )
        };
        let (locked, as_owner) = lock_data_dir(dir)?;
        let snapshots = locked.snapshots().ok_or_else(absent)?;
        let inspection = inspect_member_log(dir, locked.disk())?;
        let old = &inspection.identity;
        let machine = Machine::new(
            Box::new(Hosted::new(Store::default)),
            Index(u64::MAX),
            initial_membership(old),
        )
        .with_newest_format(newest_format(COMMANDS_VERSION));
        let applied = apply_whole_log(&inspection, &snapshots, machine);
        let (machine, notices) = applied.map_err(|error| creation_failed_problem(&error))?;
        notices.iter().for_each(|notice| output.write_note(&notice.to_string()));
        recovery_warnings(&inspection, &machine, revisions)
            .iter()
            .for_each(|fact| output.write_note(fact));
        confirm_recovery(&self, output)?;
        let others = other_voters(&inspection, &machine);

        let (last, term) = (inspection.last(), inspection.log.hard_state.term);
        let revisions = machine.revisions_of_new_cluster(revisions);
        let origin = Origin { cluster: old.cluster, at: last, mark: old.incarnation, revisions };
        let addresses = [old.address.clone()];
        let initial_members =
            InitialMembers::of(&old.address, &addresses, &new_unique_token(), &origin);
        let initial_members = initial_members.ok_or_else(absent)?;
        // Only root may be allowed to write next to the directory.
        drop(as_owner);
        let making = NewDataDir::make(dir, &initial_members, &machine, last, term)?;
        let kept = replace_dir(making, dir).map_err(|error| {
            let what = format!("cannot replace {}: {error}", dir.display());
            Problem::new(Exit::Io, what).hint("check the permissions of the parent directory")
        })?;
        report_recovery(dir, &kept, &initial_members, &inspection, &others, output)
    }
}

/// Locks the data directory that `raft recover` replaces. Fails if a server uses it, or if it belongs
/// to another state machine. Only its owner can use it, so root acts as this user.
fn lock_data_dir(dir: &Path) -> Result<(DataDir, Option<AsOwner>), Problem> {
    // Opening for writing changes the directory: first make sure that it is a member's.
    let found = snapshots_of(&open_dir_read_only(dir)?);
    let (identity, _) = found.map_err(|error| missing_log_problem(dir, &error))?;
    let opened = RealDisk::open(dir).and_then(|disk| Ok((disk, AsOwner::of(dir, None)?)));
    let (disk, as_owner) = opened.map_err(|error| {
        let what = format!("cannot open {}: {error}", dir.display());
        Problem::new(Exit::Io, what).hint("check its owner and permissions")
    })?;
    let holder = LockHolder { pid: process::id(), address: identity.address };
    let expected = NewIdentity {
        incarnation: identity.incarnation,
        private_key: None,
        state_machine: Some(Store::NAME),
    };
    let locked = DataDir::open_with(Arc::new(disk), holder, expected);
    locked.map(|locked| (locked, as_owner)).map_err(|error| match error {
        OpenError::Locked { .. } => Problem::of_log(&error).hint(
            "stop its server first, but only if a majority of the members is permanently lost",
        ),
        _ => Problem::of_log(&error),
    })
}

fn inspect_member_log(dir: &Path, disk: &Arc<dyn Disk>) -> Result<Inspection, Problem> {
    let inspection = inspect_log(dir, disk)?;
    if let Some(at) = inspection.removed_at {
        let what = format!("{}: was removed from its cluster at index {at}", dir.display());
        return Err(Problem::new(Exit::Identity, what)
            .hint("its log lacks all later entries: recover from another member"));
    }
    if let Some(damage) = inspection.damages.first() {
        return Err(Problem::new(Exit::of_log(damage), damage.to_string()).hint(format!(
            "recover from another member, or restore the last snapshot of this one: raft snapshot \
             save '{}' FILE, then raft snapshot restore FILE",
            dir.display()
        )));
    }
    Ok(inspection)
}

/// Returns the facts that the user must confirm before `raft recover`: the member's identity,
/// possible losses, and what must not be done afterwards.
fn recovery_warnings(
    inspection: &Inspection,
    machine: &Machine,
    revisions: Revisions,
) -> Vec<String> {
    let (me, (_, membership)) = (&inspection.identity, machine.final_membership());
    let (last, committed) = (inspection.last(), inspection.log.commit_hint);
    let members = format_members(membership).join(", ");
    let mut facts = vec![
        format!("{} {} of cluster {:032x}, members: {members}", me.id, me.address, me.cluster),
        format!("it holds {}; its last entry is {last}", ItemCounts::of(machine)),
        describe_uncertain_entries(committed, last.index),
        format!("lost: all writes that the other members acknowledged after index {}", last.index),
        describe_revisions(machine, revisions),
    ];
    if !membership.voters.contains(&me.id) {
        facts.push("it is a learner, which may lack more writes than a voter".into());
    }
    facts.push(
        "continue only if a majority of the members is permanently lost. Never start the other \
         members again with their old data directories: a majority of them would continue the old \
         cluster"
            .into(),
    );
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

fn confirm_recovery(args: &RecoverArgs, output: &Printer) -> Result<(), Problem> {
    if args.yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() || output.format.is_json() {
        let keep = if Revisions::from(args.revisions) == Revisions::Keep {
            " --keep-revisions"
        } else {
            ""
        };
        return Err(Problem::usage("only a terminal can confirm this; nothing was changed").hint(
            format!(
                "to confirm it on the command line: {}{keep} --yes",
                recover_command_line(&args.dir.display().to_string())
            ),
        ));
    }
    let cannot = |error| Problem::new(Exit::Io, format!("cannot ask for confirmation: {error}"));
    let mut answer = String::new();
    write!(io::stderr(), "Start a new cluster from this member? Type yes: ").map_err(cannot)?;
    io::stdin().lock().read_line(&mut answer).map_err(cannot)?;
    if answer.trim() == "yes" {
        return Ok(());
    }
    Err(Problem::new(Exit::Refused, "not confirmed; nothing was changed")
        .hint("type yes to continue"))
}

/// Returns the addresses of the old cluster's other voters.
fn other_voters(inspection: &Inspection, machine: &Machine) -> Vec<String> {
    let (own, (_, membership)) = (inspection.identity.id, machine.final_membership());
    let others =
        membership.members.iter().filter(|(id, _)| **id != own && membership.voters.contains(id));
    others.map(|(_, member)| member.address.clone()).collect()
}

/// Returns an unused path to which the old data directory can be renamed.
fn free_path_for_old_dir(dir: &Path) -> PathBuf {
    let mut path = path_beside(dir, "before-recovery");
    let mut number = 1;
    while path.symlink_metadata().is_ok() {
        number += 1;
        path = path_beside(dir, &format!("before-recovery-{number}"));
    }
    path
}

/// Replaces the old data directory by the new one, and returns the path where the old one is kept.
/// On Linux this is a single step, because a server that found no directory would start as a new
/// one.
fn replace_dir(making: NewDataDir, dir: &Path) -> io::Result<PathBuf> {
    exchange_dirs(making.path(), dir)?;
    // From here on this is the only copy of the old data, and must never be removed.
    let old = making.release();
    let kept = free_path_for_old_dir(dir);
    let kept = if fs::rename(&old, &kept).is_ok() { kept } else { old };
    sync_parent(dir)?;
    Ok(kept)
}

#[cfg(target_os = "linux")]
fn exchange_dirs(one: &Path, other: &Path) -> io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
}

/// Exchanges two directories in several steps, because other systems have no single one.
#[cfg(not(target_os = "linux"))]
fn exchange_dirs(one: &Path, other: &Path) -> io::Result<()> {
    let aside = path_beside(one, "aside");
    fs::rename(other, &aside)?;
    fs::rename(one, other)?;
    fs::rename(aside, one)
}

fn report_recovery(
    dir: &Path,
    kept: &Path,
    initial_members: &InitialMembers,
    inspection: &Inspection,
    others: &[String],
    output: &Printer,
) -> Result<(), Problem> {
    let (me, last) = (initial_members.me(), inspection.last());
    let object = json!({
        "directory": dir.display().to_string(),
        "kept": kept.display().to_string(),
        "cluster": format!("{:032x}", me.cluster),
        "old_cluster": format!("{:032x}", inspection.identity.cluster),
        "id": me.id.0,
        "address": me.address,
        "index": last.index.0,
        "term": last.term.0,
        "keeps_revisions": initial_members.revisions() == Revisions::Keep,
        "commit_hint": inspection.log.commit_hint.0,
    });
    let text = format!(
        "recovered {last} in {}: member {} {} of the new cluster {:032x}",
        dir.display(),
        me.id,
        me.address,
        me.cluster
    );
    output.write_line(&text, object)?;
    output.write_note(&format!("the old directory is now {}", kept.display()));
    let address = &me.address;
    output.write_note(&format!(
        "next: raft server --listen '{address}' --data-dir '{}'",
        dir.display()
    ));
    for other in others {
        output.write_note(&format!(
            "then start {other} with an empty directory, and run: raft member add '{other}' \
             --endpoints '{address}'"
        ));
    }
    Ok(())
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
