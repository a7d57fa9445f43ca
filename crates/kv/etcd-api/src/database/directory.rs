//! Reads the `member/` directory of etcd 3.4 to 3.7, and finds the state that etcd would start with.
//!
//! ```text
//! snap/db                 the database, with the log applied up to its consistent index
//! snap/INDEX.snap.db      a leader's database, which has not replaced snap/db yet
//! snap/TERM-INDEX.snap    the v2 store, with the member list at that index
//! wal/*.wal               the log
//! ```

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind};
use std::path::{Path, PathBuf};

use super::corrupt;
use super::import::Database;
use super::members::{Members, StoredMember};
use super::replay::{Alarms, LogTail, in_entry};
use super::request::{ENTRY_NORMAL, Request, decode_request};
use super::v2_store::V2Store;
use super::wal::Wal;
use crate::messages::{AlarmType, WalSnapshot};

/// What an etcd member has stored, apart from the keys and leases in its database.
#[derive(Debug)]
pub struct Directory {
    /// The etcd cluster ID.
    pub cluster_id: u64,
    /// The ID of the member that owns the directory.
    pub member_id: u64,
    /// The path of the database that etcd would use.
    pub database: PathBuf,
    /// The oldest version among the members, such as `3.5.0`. Empty if the cluster has not run yet.
    pub version: String,
    /// Index of the last log entry that etcd has applied to the database.
    pub consistent_index: u64,
    /// The later log entries, whether or not they are committed.
    pub tail: LogTail,
    /// Term of the last log entry.
    pub last_term: u64,
    /// Index of the last log entry. It is at least `consistent_index`.
    pub last_index: u64,
    /// The members at the end of the log.
    pub members: Vec<StoredMember>,
    /// Whether a snapshot restore has created the directory, and etcd has not run on it since.
    pub is_restored: bool,
    /// Whether the `CORRUPT` alarm is active at the end of the log.
    pub has_corrupt_alarm: bool,
    /// The keys of the v2 API, and its users and roles as `/users/NAME` and `/roles/NAME`. The list
    /// may include keys that have expired or were deleted conditionally.
    pub v2_keys: Vec<String>,
}

/// The reason why an etcd data directory cannot be read.
#[derive(Debug)]
pub enum DirectoryError {
    /// There are no WAL files.
    MissingWal,
    /// This file or directory cannot be used. The kinds of error are those of [`Database::import`].
    File(PathBuf, io::Error),
}

/// The small buckets of a database.
struct Stored {
    consistent_index: u64,
    members: Members,
    alarms: Alarms,
    version: String,
}

fn in_file(path: &Path) -> impl Fn(io::Error) -> DirectoryError {
    |error| DirectoryError::File(path.into(), error)
}

impl Directory {
    /// Reads the directory without changing or locking it. While etcd runs, this can fail spuriously.
    ///
    /// # Errors
    /// Fails if a file is corrupt, if a log entry is missing or cannot be interpreted, or if a user
    /// or a role exceeds a limit.
    pub fn read(member_dir: &Path, wal_dir: &Path) -> Result<Self, DirectoryError> {
        let mut database = member_dir.join("snap/db");
        let mut stored = Stored::read(&database).map_err(in_file(&database))?;
        let wal = read_wal(wal_dir, stored.consistent_index)?;
        let ids = wal.ids.ok_or(DirectoryError::MissingWal)?;

        // A member that was killed while installing a leader's snapshot has not renamed it yet.
        let received = member_dir.join(format!("snap/{:016x}.snap.db", wal.snapshot.index));
        if stored.consistent_index < wal.snapshot.index
            && received.try_exists().map_err(in_file(&received))?
        {
            stored = Stored::read(&received).map_err(in_file(&received))?;
            database = received;
        }

        let consistent_index = stored.consistent_index;
        let tail = tail_after(&wal, consistent_index).map_err(in_file(wal_dir))?;
        let has_corrupt_alarm = tail.alarms_after(stored.alarms).has(AlarmType::Corrupt);
        let v2_store = read_v2_store(member_dir, &wal)?;
        let (members, v2_keys) = replay_v2_store(&wal, v2_store, stored.members, consistent_index)
            .map_err(in_file(wal_dir))?;
        Ok(Self {
            cluster_id: ids.cluster_id,
            member_id: ids.member_id,
            database,
            version: stored.version,
            consistent_index,
            tail,
            last_term: wal.last_term(),
            // etcd may apply a committed entry before its own WAL has it.
            last_index: wal.last_index.max(consistent_index),
            members: members.0.into_values().collect(),
            is_restored: wal.is_restored() && consistent_index <= wal.last_index,
            has_corrupt_alarm,
            v2_keys,
        })
    }
}

impl Stored {
    fn read(path: &Path) -> io::Result<Self> {
        let no_progress = &mut |_, _| {};
        let mut database = Database::open_with_wal(File::open(path)?, no_progress)?;
        // The users are only validated here.
        database.users()?;
        Ok(Self {
            consistent_index: database.meta.consistent_index,
            members: Members::of(database.members()?),
            alarms: database.alarms()?,
            version: database.cluster_version()?,
        })
    }
}

/// Returns the WAL files in a directory, oldest first. A missing directory has none.
///
/// # Errors
/// Fails if the directory cannot be listed.
pub fn wal_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.extension() == Some("wal".as_ref()) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

fn read_wal(dir: &Path, applied: u64) -> Result<Wal, DirectoryError> {
    let mut wal = Wal::new(applied);
    let files = wal_files(dir).map_err(in_file(dir))?;
    for path in &files {
        let file = BufReader::new(File::open(path).map_err(in_file(path))?);
        wal.read_file(file, Some(path) == files.last()).map_err(in_file(path))?;
    }
    Ok(wal)
}

/// Returns the entries after the index `applied`, and checks that none is missing.
fn tail_after(wal: &Wal, applied: u64) -> io::Result<LogTail> {
    let entries = Vec::from_iter(wal.entries.iter().filter(|it| it.index > applied).cloned());
    // The indexes ascend, so counting them is enough.
    if entries.len() as u64 != wal.last_index.saturating_sub(applied) {
        return Err(corrupt(format!(
            "the database ends at log index {applied}, but the WAL lacks some of the entries from \
             there to index {}",
            wal.last_index
        )));
    }
    LogTail::new(entries)
}

/// Returns the v2 store at the WAL's newest snapshot, or `None` if its file is missing.
fn read_v2_store(member_dir: &Path, wal: &Wal) -> Result<Option<V2Store>, DirectoryError> {
    let WalSnapshot { index, term } = wal.snapshot;
    if index == 0 {
        return Ok(wal.is_complete().then(V2Store::default));
    }
    let path = member_dir.join(format!("snap/{term:016x}-{index:016x}.snap"));
    match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        file => {
            file.and_then(|file| V2Store::decode(file.into())).map(Some).map_err(in_file(&path))
        }
    }
}

/// Returns the members and the v2 keys at the end of the log. `in_database` are the members according
/// to the database, which has applied the log up to the index `applied`.
fn replay_v2_store(
    wal: &Wal,
    saved: Option<V2Store>,
    in_database: Members,
    applied: u64,
) -> io::Result<(Members, Vec<String>)> {
    let stored_ids = Vec::from_iter(in_database.0.keys().copied());
    let (mut members, members_index) = match &saved {
        Some(store) => (Members::of(store.members.clone()), wal.snapshot.index),
        None => (in_database, applied),
    };
    let mut store = saved.unwrap_or_default();
    for entry in &wal.entries {
        if entry.r#type != ENTRY_NORMAL && entry.index > members_index {
            let is_accepted = |id| entry.index > applied || stored_ids.contains(&id);
            members.apply(entry, is_accepted).map_err(in_entry(entry))?;
        } else if entry.index > wal.snapshot.index
            && let (_, Request::V2(request)) = decode_request(entry).map_err(in_entry(entry))?
        {
            store.apply(&request);
        }
    }
    // Remove the number of the namespace, which clients do not see.
    Ok((members, store.client_paths.iter().map(|path| path[2..].to_owned()).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::WalEntry;

    #[test]
    fn a_gap_between_the_database_and_the_log_is_an_error() {
        let mut wal = Wal::new(5);
        wal.entries = [8, 9].map(|index| WalEntry { index, ..WalEntry::default() }).into();
        wal.last_index = 9;
        assert!(tail_after(&wal, 7).is_ok());
        assert!(tail_after(&wal, 6).unwrap_err().to_string().contains("lacks some of the entries"));
    }
}
