//! `raft snapshot restore`: creates the data directory of a new cluster from a saved snapshot.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use jiff::Timestamp;
use raftwright_protocol::Address;
use raftwright_server::replica::Machine;
use raftwright_server::storage::recovery::{InitialMembers, Origin, Revisions};
use serde_json::json;

use crate::commands::server::default_quota;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::machine;
use crate::host::select::{MODERN, Selection, find_own_address};
use crate::offline::etcd_file::{into_machine, open_etcd_file, read_etcd_file};
use crate::offline::new_data_dir::{
    NewDataDir, RevisionArgs, describe_revisions, new_unique_token, sync_parent,
};
use crate::offline::open::{ItemCounts, load_state_machine, open_saved};
use crate::output::Printer;
use crate::values::{Addresses, address, addresses, named, parse_byte_size};

#[derive(Debug, PartialEq, Args)]
pub(crate) struct RestoreArgs {
    /// Saved snapshot, or etcd's snapshot or member/snap/db
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Data directory to create; it must not exist, or be empty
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
}

pub(super) fn run(args: &RestoreArgs, output: &Printer) -> Result<(), Problem> {
    let (dir, revisions) = (&args.data_dir, args.revisions.into());
    // The path may be `.`: the directory's own name and its parent are needed.
    let dir = &dir.canonicalize().unwrap_or_else(|_| dir.clone());
    let own = own_address(args)?;
    check_unused(dir)?;
    let (addresses, word) = addresses_and_word(args, &own)?;
    let (machine, origin) = load(args, output)?;
    let initial_members = InitialMembers::of(&own, &addresses, &word, &origin)
        .ok_or_else(|| not_an_initial_member_problem(&own))?;
    let id = origin.at;
    let making = NewDataDir::make(dir, &initial_members, &machine, id, id.term)?;
    put_in_place(making, dir)?;

    let me = initial_members.me();
    let members: Vec<&str> =
        me.initial_members.iter().map(|initial_member| &*initial_member.address).collect();
    let object = json!({
        "directory": dir.display().to_string(),
        "cluster": format!("{:032x}", me.cluster),
        "id": me.id.0,
        "address": own,
        "members": members,
        "index": id.index.0,
        "term": id.term.0,
        "keeps_revisions": machine.revisions_of_new_cluster(revisions) == Revisions::Keep,
    });
    let text = format!(
        "restored {id} into {}: {}, member {} {own} of the new cluster {:032x}",
        dir.display(),
        ItemCounts::of(&machine),
        me.id,
        me.cluster
    );
    output.write_line(&text, object)?;
    output.write_note(&describe_revisions(&machine, revisions));
    write_next_steps(dir, &own, &members, output);
    Ok(())
}

/// Reads and checks the whole file.
fn load(args: &RestoreArgs, output: &Printer) -> Result<(Machine, Origin), Problem> {
    let revisions = args.revisions.into();
    if let Some(file) = open_etcd_file(&args.file) {
        let quota = args.quota.unwrap_or_else(default_quota);
        let imported = read_etcd_file(file, &args.file, revisions, quota, output)?;
        return Ok(into_machine(imported, revisions));
    }
    let reader = open_saved(&args.file)?;
    Ok((load_state_machine(&reader)?, Origin::of(&reader, revisions)))
}

fn write_next_steps(dir: &Path, own: &str, members: &[&str], output: &Printer) {
    output
        .write_note(&format!("next: raft server --listen '{own}' --data-dir '{}'", dir.display()));
    output.write_note(&if members.len() == 1 {
        format!(
            "then add members with empty directories: raft member add ADDRESS --endpoints '{own}'"
        )
    } else {
        format!(
            "restore the same file for each of {}, changing only --listen and --data-dir, and start \
             them. The cluster works as soon as a majority runs",
            members.join(", ")
        )
    });
}

/// Returns the address by which the other members reach the server that is restored.
fn own_address(args: &RestoreArgs) -> Result<String, Problem> {
    let Some(cluster) = &args.cluster else { return Ok(args.listen.to_string()) };
    match find_own_address(cluster, &args.listen, MODERN, machine::locate_host)? {
        Selection::InitialMember(address) => Ok(address.to_string()),
        Selection::Joiner(address) => Err(not_an_initial_member_problem(&address.to_string())),
    }
}

fn not_an_initial_member_problem(address: &str) -> Problem {
    Problem::usage(format!("--listen '{address}' is not one of --cluster"))
        .hint("start it with an empty directory, and add it later: raft member add")
}

/// Returns the addresses of the initial members, and the word from which they derive the id of their cluster.
fn addresses_and_word(args: &RestoreArgs, own: &str) -> Result<(Vec<String>, String), Problem> {
    Ok(match &args.cluster {
        // No other member has to derive the same cluster id.
        None => (vec![own.to_owned()], new_unique_token()),
        Some(cluster) => {
            let token = args.token.clone().filter(|token| !token.is_empty());
            let token = token.ok_or_else(|| {
                let new = Timestamp::now().as_second();
                let what = "--cluster needs --token, which distinguishes this cluster from others \
                            that are restored from the same snapshot";
                let hint = "use a new, unique word, the same for all members";
                Problem::usage(what).hint(format!("{hint}: --token {new}"))
            })?;
            (cluster.iter().map(ToString::to_string).collect(), token)
        }
    })
}

/// Returns an error if the directory for the restored data exists and is not empty.
fn check_unused(dir: &Path) -> Result<(), Problem> {
    let used = match fs::read_dir(dir) {
        Ok(mut names) => names.next().is_some(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(cannot_create_problem(dir, &error)),
    };
    if !used {
        return Ok(());
    }
    let what = format!("{}: not empty; nothing was changed", dir.display());
    Err(Problem::new(Exit::Identity, what)
        .hint("a restored cluster needs an empty directory: --data-dir DIR"))
}

/// Renames the restored data directory to its final path, durably.
fn put_in_place(making: NewDataDir, dir: &Path) -> Result<(), Problem> {
    fs::rename(making.path(), dir).map_err(|error| cannot_create_problem(dir, &error))?;
    making.release();
    sync_parent(dir).map_err(|error| cannot_create_problem(dir, &error))
}

fn cannot_create_problem(dir: &Path, error: &io::Error) -> Problem {
    let what = format!("cannot create the data directory {}: {error}", dir.display());
    Problem::new(Exit::Io, what)
        .hint("use another with --data-dir, in a directory that you can write to")
}
