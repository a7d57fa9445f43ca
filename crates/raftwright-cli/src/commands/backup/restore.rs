//! `raft backup restore`: creates the data directory of a new cluster from a continuous backup or a saved snapshot.

use std::path::PathBuf;

use bytes::Buf;
use clap::Args;
use jiff::Timestamp;
use raftwright::backup::{NewCluster, Restore, RestoreReport, Source};
use raftwright::frontend::FrontendBuilder;
use raftwright_etcd::Imported;
use raftwright_protocol::Address;
use raftwright_service::host::locate_host;
use raftwright_service::quota_on_disk;
use raftwright_service::recovery::{ItemCounts, describe_revisions};
use raftwright_store::{COMMANDS_VERSION, Store};
use serde_json::json;

use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::select::{MODERN, Selection, find_own_address};
use crate::offline::backup::{PointArgs, as_backup_target, describe_report, report_object};
use crate::offline::etcd_file::{open_etcd_file, read_etcd_file};
use crate::offline::revisions::RevisionArgs;
use crate::offline::storage::{offline_store, scratch_files};
use crate::output::Printer;
use crate::values::{Addresses, address, addresses, named, parse_byte_size};

#[derive(Debug, PartialEq, Args)]
pub(crate) struct RestoreArgs {
    /// The --backup of the servers (a directory or s3://BUCKET/PREFIX), a saved snapshot, or etcd's snapshot or
    /// member/snap/db
    #[arg(value_name = "SOURCE")]
    file: PathBuf,
    /// Data directory to restore into; it must have no member/
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Address of the server that will use the directory
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    listen: Address,
    /// Addresses of all members of the new cluster, including this one [default: this one alone]
    #[arg(long, value_name = "ADDRESSES", value_parser = named("--cluster", addresses))]
    cluster: Option<Addresses>,
    /// With --cluster: a new, unique word, the same for all members of the new cluster
    #[arg(long, value_name = "WORD", requires = "cluster")]
    token: Option<String>,
    /// For a file of etcd: the --quota of the servers; a file with more data is refused [default: that of a server]
    #[arg(long, value_name = "BYTES", value_parser = parse_byte_size, env = "RAFT_QUOTA")]
    quota: Option<u64>,
    #[command(flatten)]
    revisions: RevisionArgs,
    #[command(flatten)]
    backup: PointArgs,
}

pub(super) fn run(args: &RestoreArgs, output: &Printer) -> Result<(), Problem> {
    let (mut restore, report) =
        read(args, output).map_err(|problem| match (problem.exit, &problem.hint) {
            (Exit::Identity, None) => {
                problem.hint("a restored cluster needs an empty directory: --data-dir DIR")
            }
            _ => problem,
        })?;
    let rewind = |store: &mut Store| {
        // A backup has stopped at that revision, unless its entry has made several. Only a rewind ends a standby.
        let is_needed =
            |revision: &u64| report.is_none() || store.revision() > *revision || store.is_standby();
        let to_revision = args.revisions.to_revision.filter(is_needed);
        RevisionArgs { to_revision, ..args.revisions }.rewind(store, output)
    };
    restore.edit(rewind).transpose()?;
    let holding = ItemCounts::of(|query| restore.query(query));
    let new = restore.create()?;
    let object = json!({
        "directory": new.dir.display().to_string(),
        "cluster": format!("{:032x}", new.id),
        "id": new.member_id,
        "address": new.address,
        "members": new.members,
        "index": new.at.index.0,
        "term": new.at.term.0,
        "keeps_revisions": new.keeps_revisions,
        "to_revision": args.revisions.to_revision,
        "backup": report.as_ref().map(report_object),
    });
    let text = format!("restored {} into {}: {holding}, {new}", new.at, new.dir.display());
    output.write_line(&text, object)?;
    report.iter().flat_map(describe_report).for_each(|line| output.write_note(&line));
    output.write_note(&describe_revisions(&new, holding));
    let source = match (&report, args.revisions.to_revision) {
        (None, _) => "the same file".into(),
        (Some(_), Some(revision)) => format!("the same backup with --to-revision {revision}"),
        (Some(_), None) => {
            format!("the same backup, with --to-index {} instead of any --to-time,", new.at.index)
        }
    };
    write_next_steps(&new, &source, output);
    Ok(())
}

/// Reads and checks the whole source. Only a continuous backup gives a report.
fn read(args: &RestoreArgs, output: &Printer) -> Result<(Restore, Option<RestoreReport>), Problem> {
    let keep = args.revisions.keep_revisions;
    let builder = raftwright::node(&args.data_dir)
        .listen(own_address(args)?)
        .cluster(args.cluster.iter().flat_map(|cluster| cluster.iter().cloned()))
        .commands_version(COMMANDS_VERSION)
        .keep_revisions(keep);
    let to_revision = args.revisions.to_revision;
    // Members that go back to different revisions must refuse each other.
    let token = token(args)?;
    let token =
        &to_revision.map_or_else(|| token.to_owned(), |revision| format!("{token}\0{revision}"));
    if let Some(target) = as_backup_target(&args.file) {
        let (restore, report) = args.backup.read(&builder, target, to_revision, token, output)?;
        if keep && !report.is_newest {
            return Err(Problem::usage(
                "--keep-revisions would use the revisions after that point a second time",
            )
            .hint("leave it out; nothing was changed"));
        }
        return Ok((restore, Some(report)));
    }
    args.backup.refuse_for_file(&args.file)?;
    let Some(file) = open_etcd_file(&args.file) else {
        return Ok((builder.restore(Source::file(&args.file).token(token), offline_store)?, None));
    };
    let restore = builder.import(token, || {
        let quota = quota_on_disk(args.quota, &args.data_dir);
        let scratch = scratch_files(&args.data_dir)?;
        let Imported { store, users, mut file, .. } = read_etcd_file(
            file,
            &args.file,
            keep || to_revision.is_some(),
            quota,
            scratch,
            output,
        )?;
        Ok::<_, Problem>((store, users, file.hash.get_u128()))
    });
    Ok((restore?, None))
}

fn write_next_steps(new: &NewCluster, source: &str, output: &Printer) {
    let NewCluster { dir, address: own, members, .. } = new;
    output.write_note(&format!(
        "next: raft server --listen '{own}' --data-dir '{}'; or start it with its usual etcd flags",
        dir.display()
    ));
    output.write_note(&if members.len() == 1 {
        format!(
            "then add members with empty directories: raft member add ADDRESS --endpoints '{own}'"
        )
    } else {
        format!(
            "restore {source} for each of {}, changing only --listen and --data-dir, and start \
             them. The cluster works as soon as a majority runs",
            members.join(", ")
        )
    });
}

/// Returns the address by which the other members reach the server that is restored.
fn own_address(args: &RestoreArgs) -> Result<Address, Problem> {
    let Some(cluster) = &args.cluster else { return Ok(args.listen.clone()) };
    match find_own_address(cluster, &args.listen, MODERN, locate_host)? {
        Selection::InitialMember(address) => Ok(address),
        Selection::Joiner(address) => {
            Err(Problem::usage(format!("--listen '{address}' is not one of --cluster"))
                .hint("start it with an empty directory, and add it later: raft member add"))
        }
    }
}

/// Returns the word from which the members derive the id of their cluster.
fn token(args: &RestoreArgs) -> Result<&str, Problem> {
    let token = args.token.as_deref().unwrap_or_default();
    if args.cluster.is_none() || !token.is_empty() {
        return Ok(token);
    }
    let what = "--cluster needs --token, which distinguishes this cluster from others that are \
                restored from the same snapshot";
    let new = Timestamp::now().as_second();
    Err(Problem::usage(what)
        .hint(format!("use a new, unique word, the same for all members: --token {new}")))
}
