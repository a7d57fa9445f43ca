//! `raft backup restore`: creates the data directory of a new cluster from a continuous backup, a
//! saved snapshot or an etcd snapshot.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use bytes::Buf;
use clap::Args;
use jiff::Timestamp;
use raftwright::Builder;
use raftwright::backup::{
    DEFAULT_REVISION_BUMP, NewCluster, Restore, RestoreReport, Source, mark_restore,
};
use raftwright::internal::ImportedState;
use raftwright_etcd_api::Imported;
use raftwright_log::layout;
use raftwright_protocol::Address;
use raftwright_server::host::locate_host;
use raftwright_server::recovery::{ItemCounts, describe_revisions};
use raftwright_store::Store;
use serde_json::json;

use super::salvage::salvage_backup;
use super::with_new_cluster;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::select::{MODERN, find_own_address};
use crate::offline::backup::{
    PointArgs, Selection, as_backup_target, describe_report, report_object,
};
use crate::offline::etcd_file::{open_etcd_file, read_etcd_file};
use crate::offline::revisions::RevisionArgs;
use crate::offline::storage::{offline_store, scratch_files};
use crate::output::Printer;
use crate::values::{Addresses, address, addresses, named, parse_byte_size};

#[derive(Debug, PartialEq, Args)]
pub(crate) struct RestoreArgs {
    /// Backup target, as in the servers' --backup (a directory or s3://BUCKET/PREFIX), saved
    /// snapshot, etcd snapshot or etcd's member/snap/db file
    #[arg(value_name = "SOURCE")]
    file: PathBuf,
    /// Data directory to restore into; it must not contain a member's data
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Address of the server that will use the directory
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    listen: Address,
    /// Addresses of all members of the new cluster, including this member [default: a single-member
    /// cluster]
    #[arg(long, value_name = "ADDRESSES", value_parser = named("--cluster", addresses))]
    cluster: Option<Addresses>,
    /// Unique token that identifies the new cluster; required with --cluster, and the same for all
    /// members
    #[arg(long, value_name = "WORD", requires = "cluster")]
    token: Option<String>,
    /// When restoring an etcd file: the servers' --quota; a file with more data is rejected
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_size, env = "RAFT_QUOTA")]
    quota: Option<u64>,
    /// Make members of the old cluster stop serving, until they are restarted, when they reach this
    /// member at a peer's address [default: both clusters serve, and report split brain]
    #[arg(long)]
    replace_old_cluster: bool,
    #[command(flatten)]
    revisions: RevisionArgs,
    #[command(flatten)]
    backup: PointArgs,
    /// For a continuous backup: skip objects that are missing or corrupt, and list what is lost.
    /// Exits with code 12 if anything is; the new directory is usable in that case too
    #[arg(long, conflicts_with_all = ["cluster", "keep_revisions"])]
    salvage: bool,
}

pub(super) fn run(args: &RestoreArgs, output: &Printer) -> Result<(), Problem> {
    // The library would mark the directory only after the source has been found.
    mark_restore(&args.data_dir)?;
    restore(args, output).map_err(|problem| match (problem.exit, &problem.hint) {
        (Exit::Identity, None) => problem.hint("restore into an empty directory: --data-dir DIR"),
        (Exit::Locked, None) => {
            explain_mark(problem.hint("stop that server, and repeat the restore"), &args.data_dir)
        }
        _ => explain_mark(problem, &args.data_dir),
    })
}

/// Marks the data directory if `words` are a restore that could not even be parsed. A script may go on to
/// start the server, whatever the reason for the failure.
pub(crate) fn mark_after_usage_error(problem: Problem, words: &[OsString]) -> Problem {
    let is_restore = words.array_windows().any(|[a, b]| a == "backup" && b == "restore");
    let separate = words.array_windows().filter(|[flag, _]| flag == "--data-dir");
    let separate = separate.filter_map(|[_, dir]| dir.to_str());
    let joined = words.iter().filter_map(|word| word.to_str()?.strip_prefix("--data-dir="));
    let dir =
        separate.chain(joined).find(|dir| is_restore && !dir.is_empty() && !dir.starts_with('-'));
    let Some(dir) = dir.map(Path::new) else { return problem };
    // The usage error is the one to report.
    let _marked = mark_restore(dir);
    explain_mark(problem, dir)
}

/// Adds how to go on to the error of a restore that has left its mark in `dir`.
pub(super) fn explain_mark(mut problem: Problem, dir: &Path) -> Problem {
    let Some(mark) = layout::unfinished_restore(dir) else { return problem };
    // The hint may end with a command, which must stay easy to copy.
    let next = problem.hint.take().map(|hint| format!(". Next: {hint}")).unwrap_or_default();
    problem.hint(format!(
        "no server starts in {} until a restore succeeds; to abandon the restore, delete {}{next}",
        dir.display(),
        mark.display()
    ))
}

fn restore(args: &RestoreArgs, output: &Printer) -> Result<(), Problem> {
    let keep = args.revisions.keep_revisions;
    let mut builder = raftwright::node(&args.data_dir)
        .listen(own_address(args)?)
        .cluster(args.cluster.iter().flat_map(|cluster| cluster.iter().cloned()))
        .optional_bump(args.revisions.amount());
    if args.replace_old_cluster {
        builder = builder.replace_old_cluster([]);
    }
    let to_revision = args.revisions.to_revision;

    // The revision becomes part of the token, and therefore of the cluster ID. Members that were
    // restored to different revisions then reject each other.
    let given_token = token(args)?;
    let token = &match to_revision {
        Some(revision) => format!("{given_token}\0{revision}"),
        None => given_token.to_owned(),
    };

    let Some(location) = as_backup_target(&args.file) else {
        return create(args, read_file(args, &builder, token, output)?, None, output);
    };
    let target = args.backup.access.open(location, output)?;
    let selection = args.backup.select(target, to_revision, output)?;
    if args.replace_old_cluster {
        builder = builder.replace_old_cluster(selection.clusters.iter().copied());
    }
    // A salvage drops the history of the keys, so it is the second choice even if it was requested.
    let (restore, report) = match selection.read(&builder, token, output) {
        Err(problem) if args.salvage && problem.exit == Exit::Corrupt => {
            check_revision_reuse(args, &selection, DEFAULT_REVISION_BUMP, output)?;
            output.write_note(&format!("salvaging, because {}", problem.what));
            return salvage_backup(&selection, &builder, &args.data_dir, output);
        }
        read => read?,
    };
    let default_amount = restore.new.revision_bump + restore.new.revision_bump_for_age;
    check_revision_reuse(args, &selection, default_amount, output)?;
    if keep && (!report.is_newest || report.is_end_uncertain) {
        return Err(Problem::usage(
            "cannot use --keep-revisions when later points may exist, because the revision \
             numbers after the restored point would be reused",
        )
        .hint("omit --keep-revisions; nothing was changed"));
    }
    create(args, restore, Some((selection.backup.id(), &report)), output)
}

/// Fails if the new cluster could repeat revisions of a cluster that has replaced the backup's. Only
/// warns if the user has chosen the amount.
fn check_revision_reuse(
    args: &RestoreArgs,
    selection: &Selection,
    default_amount: u64,
    output: &Printer,
) -> Result<(), Problem> {
    let Some(used) = &selection.used_revisions else { return Ok(()) };
    let (lowest, highest) = (*used.start(), *used.end());
    if lowest.saturating_add(args.revisions.amount().unwrap_or(default_amount)) > highest {
        return Ok(());
    }
    let what = format!(
        "a later backup has reached revision {highest}, so a new cluster would reuse revisions and \
         clients could silently miss changes"
    );
    // The members that were restored first may have started, and written that later backup.
    let may_be_late_member = args.cluster.is_some() && args.backup.backup_id.is_some();
    if args.revisions.bump.bump_revision.is_some() || may_be_late_member {
        output.write_note(&format!(
            "warning: {what}. Ignore this if that backup is from other members of this same restore"
        ));
        return Ok(());
    }
    let amount = (highest - lowest).saturating_add(DEFAULT_REVISION_BUMP);
    Err(Problem::usage(what).hint(format!("use --bump-revision {amount} for every member")))
}

/// Writes the data directory, and prints the result. `backup` is the ID and the report of a
/// continuous backup.
fn create(
    args: &RestoreArgs,
    mut restore: Restore,
    backup: Option<(&str, &RestoreReport)>,
    output: &Printer,
) -> Result<(), Problem> {
    let rewind = |store: &mut Store| {
        // Replaying a continuous backup already stops at the requested revision, unless a single
        // log entry created several revisions.
        let is_needed = |revision: &u64| backup.is_none() || store.revision() > *revision;
        let to_revision = args.revisions.to_revision.filter(is_needed);
        RevisionArgs { to_revision, ..args.revisions }.rewind(store, output)?;
        if args.revisions.amount() == Some(0) && store.is_newest_revision_compacted() {
            raftwright::StateMachine::bump_counters(store, 1);
        }
        Ok::<_, Problem>(())
    };
    restore.edit(rewind).transpose()?;

    let counts = ItemCounts::of(|query| restore.query(query));
    // A `--force-new-cluster` that an earlier recovery has left in the server's settings would split
    // this member off from the others.
    restore.uses_up_force_flag = restore.new.members.len() > 1;
    super::note_upgrade(&restore, output);
    let new = restore.create()?;
    let object = json!({
        "members": new.members,
        "bump_revision": new.revision_bump,
        "to_revision": args.revisions.to_revision,
        "backup": backup.map(|(id, report)| report_object(id, report)),
    });
    let text = format!("restored {} into {}: {counts}, {new}", new.at, new.dir.display());
    output.write_line(&text, with_new_cluster(&new, object))?;
    if let Some((_, report)) = backup {
        output.write_notes(describe_report(report));
    }
    output.write_note(&describe_revisions(&new, counts));
    if args.replace_old_cluster {
        let ids: Vec<String> = new.replaced.iter().map(|id| format!("{id:032x}")).collect();
        output.write_note(&format!(
            "it replaces the cluster {}, but no other, not even one that was restored from the same \
             source; raft status shows the ID of a cluster",
            ids.join(" and the cluster ")
        ));
    }

    // The ID matters, because the first members that start supersede the backup.
    let source = match (backup, args.revisions.to_revision) {
        (None, _) => "the same file".into(),
        (Some((id, _)), Some(revision)) => {
            format!("with --backup-id {id} --to-revision {revision}")
        }
        (Some((id, _)), None) => {
            format!("with --backup-id {id} --to-index {} instead of any --to-time,", new.at.index)
        }
    };
    write_next_steps(&new, &source, output);
    Ok(())
}

/// Reads and verifies a saved snapshot or a file from etcd.
fn read_file(
    args: &RestoreArgs,
    builder: &Builder,
    token: &str,
    output: &Printer,
) -> Result<Restore, Problem> {
    let keeps_history = args.revisions.amount() == Some(0) || args.revisions.to_revision.is_some();
    args.backup.reject_for_file(&args.file)?;
    if args.salvage {
        let what = format!(
            "--salvage requires a continuous backup, but {} is not one",
            args.file.display()
        );
        return Err(Problem::usage(what).hint("for a data directory, use raft backup salvage"));
    }
    let Some(file) = open_etcd_file(&args.file) else {
        return Ok(builder.restore_with(Source::file(&args.file).token(token), offline_store)?);
    };
    builder.import(token, || {
        // The servers' quota may be above the default, and they start even if the data exceeds it.
        let quota = args.quota.unwrap_or(u64::MAX);
        let scratch = scratch_files(&args.data_dir)?;
        // Without a date, the bump is only its fixed part.
        let modified = file.metadata().and_then(|it| it.modified()).ok();
        let Imported { store, users, mut file, cluster, saved_at, .. } =
            read_etcd_file(file, &args.file, keeps_history, quota, scratch, output)?;
        let (hash, saved_at) = (file.hash.get_u128(), saved_at.or(modified));
        Ok::<_, Problem>(ImportedState { state: store, users, hash, cluster, saved_at })
    })
}

/// Tells the user how to start the new cluster. `source` describes what the other members must be
/// restored from.
fn write_next_steps(new: &NewCluster, source: &str, output: &Printer) {
    let NewCluster { dir, address: own, members, .. } = new;
    output.write_note(&format!(
        "next: raft server --listen '{own}' --data-dir '{}'; or start the server with its usual \
         etcd flags",
        dir.display()
    ));
    output.write_note(&if members.len() == 1 {
        format!(
            "then add members with empty directories: raft member add ADDRESS --endpoints '{own}'"
        )
    } else {
        format!(
            "restore {source} for each of {}, changing only --listen and --data-dir, and start \
             them. The cluster is available as soon as a majority is running",
            members.join(", ")
        )
    });
}

/// Returns the address at which the other members will reach the restored server.
fn own_address(args: &RestoreArgs) -> Result<Address, Problem> {
    let Some(cluster) = &args.cluster else { return Ok(args.listen.clone()) };
    let address = find_own_address(cluster, &args.listen, MODERN, locate_host)?;
    if cluster.contains(&address) {
        return Ok(address);
    }
    Err(Problem::usage(format!("--listen '{address}' is not one of --cluster"))
        .hint("start that server with an empty directory, and add it later: raft member add"))
}

/// Returns the token from which the members derive their cluster ID. Fails if `--cluster` is given
/// without `--token`.
fn token(args: &RestoreArgs) -> Result<&str, Problem> {
    let token = args.token.as_deref().unwrap_or_default();
    if args.cluster.is_none() || !token.is_empty() {
        return Ok(token);
    }
    let what = "--cluster needs --token, which distinguishes this cluster from other clusters \
                restored from the same snapshot";
    let new = Timestamp::now().as_second();
    Err(Problem::usage(what)
        .hint(format!("use the same new, unique token for all members, such as --token {new}")))
}
