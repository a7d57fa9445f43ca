//! Reads etcd's database and WAL to build this member's [`Offer`], the summary that the members
//! compare to choose which database to import.

use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader, ErrorKind};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use raftwright::Address;
use raftwright_etcd::{Database, StoredMember, WalSummary};
use raftwright_log::layout::MEMBER_DIR;

use super::{Import, ImportError, log_progress, open_database};
use crate::import::{Listed, Offer};

/// Opens and locks etcd's database. As long as the file stays open, neither etcd nor another import
/// can start on this directory.
pub(super) fn lock_database(path: &Path) -> Result<File, ImportError> {
    let file = File::open(path).map_err(|error| ImportError::of_file(path, error))?;
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        return Err(ImportError::Locked { database: path.into() });
    }
    Ok(file)
}

/// Returns the peer address of the etcd member that owns the data directory `dir`, or `None` if it
/// cannot be read from etcd's files.
#[must_use]
pub fn etcd_member_address(dir: &Path, wal_dir: Option<&Path>) -> Option<Address> {
    // The import reads the same files again, and reports any error.
    let database = open_database(dir).ok()??;
    let (wal, _) = read_wal(&choose_wal_dir(dir, wal_dir)).ok()?;
    let listed = Database::open(database, &mut |_, _| {}).ok()?.members().ok()?;
    let id = wal.ids?.member_id;
    let own = members(wal, listed).into_iter().find(|member| member.id == id)?;
    Address::any_of(own.peer_urls.iter().filter_map(|url| peer_address(url)))
}

impl Import<'_> {
    /// Builds this member's offer. etcd's files must not have been moved yet.
    pub(super) fn read_offer(&self, database: &File) -> Result<Offer, ImportError> {
        let path = self.files().database();
        let failed = |error| ImportError::of_file(&path, error);
        let mut progress = log_progress("checking etcd's database");
        let summary = Database::open(database, &mut progress).and_then(Database::summarize);
        let summary = summary.map_err(failed)?;
        let written_at = database.metadata().and_then(|file| file.modified()).map_err(failed)?;
        let written_at = written_at.duration_since(UNIX_EPOCH).unwrap_or_default();

        let wal_dir = choose_wal_dir(self.dir, self.wal_dir);
        let (wal, is_whole) =
            read_wal(&wal_dir).map_err(|error| ImportError::of_file(&wal_dir, error))?;
        let Some(ids) = wal.ids else {
            return Err(ImportError::MissingWal { wal_dir, member_dir: self.dir.join(MEMBER_DIR) });
        };
        let listed = |member: StoredMember| {
            let addresses = member.peer_urls.iter().filter_map(|url| peer_address(url));
            let addresses = addresses.map(|address| address.to_string()).collect();
            (member.id, Listed { addresses, is_learner: member.is_learner })
        };
        Ok(Offer {
            cluster: ids.cluster_id,
            member: ids.member_id,
            address: self.address.to_string(),
            written_at: written_at.as_nanos() as u64,
            consistent_index: summary.consistent_index,
            last_change: if is_whole { wal.last_change() } else { u64::MAX },
            last_index: wal.last_index,
            content: summary.content,
            is_restored: wal.is_restored(),
            has_corrupt_alarm: summary.has_corrupt_alarm,
            members: members(wal, summary.members).into_iter().map(listed).collect(),
        })
    }
}

/// Converts an etcd peer URL into an address to connect to. Returns `None` for a Unix socket. An
/// empty or wildcard host becomes `localhost`.
fn peer_address(url: &str) -> Option<Address> {
    let (address, _is_https) =
        Address::parse_url(&url.replacen("://:", "://localhost:", 1)).ok()?;
    match address.host()?.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => format!("localhost:{}", address.port()).parse().ok(),
        _ => Some(address),
    }
}

/// Returns the members of the etcd cluster. After a restore they are taken from the WAL, because
/// etcd 3.4 leaves the old cluster's members in a restored database.
fn members(wal: WalSummary, in_database: Vec<StoredMember>) -> Vec<StoredMember> {
    if wal.is_restored() { wal.initial_members } else { in_database }
}

/// Returns the directory of etcd's WAL: `named` if it contains WAL files, and the default location
/// otherwise. The fallback is needed because a restore may have been run without the server's
/// `--wal-dir`.
fn choose_wal_dir(dir: &Path, named: Option<&Path>) -> PathBuf {
    match named {
        // A directory that cannot be listed may contain the WAL. Reading it reports the error.
        Some(named) if !wal_files(named).is_ok_and(|files| files.is_empty()) => named.to_owned(),
        _ => dir.join(MEMBER_DIR).join("wal"),
    }
}

/// Reads etcd's WAL up to the first corrupt or truncated record. Also returns whether the whole WAL
/// could be read.
fn read_wal(dir: &Path) -> io::Result<(WalSummary, bool)> {
    let mut wal = WalSummary::default();
    for path in wal_files(dir)? {
        match wal.read_file(BufReader::new(File::open(path)?)) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::InvalidData => return Ok((wal, false)),
            Err(error) => return Err(error),
        }
    }
    Ok((wal, true))
}

/// Returns the WAL files in a directory, oldest first. A missing directory has none.
fn wal_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_url_gives_the_address_that_members_dial() {
        let address = |url| peer_address(url).map(|address| address.to_string());
        assert_eq!(address("https://etcd-1:2380/").as_deref(), Some("etcd-1:2380"));
        assert_eq!(address("http://[::1]:2380").as_deref(), Some("[::1]:2380"));
        for url in
            ["http://localhost:2380", "http://:2380", "http://0.0.0.0:2380", "http://[::]:2380"]
        {
            assert_eq!(address(url).as_deref(), Some("localhost:2380"), "{url}");
        }
        assert_eq!(address("unix://localhost:2380"), None);
    }

    #[test]
    fn a_wal_that_cannot_be_listed_is_not_replaced_by_the_default_one() {
        let temp = tempfile::tempdir().unwrap();
        let named = temp.path().join("named");
        assert_ne!(choose_wal_dir(temp.path(), Some(&named)), named);
        // A link to itself cannot be listed, even by root.
        std::os::unix::fs::symlink("named", &named).unwrap();
        assert_eq!(choose_wal_dir(temp.path(), Some(&named)), named);
        assert!(read_wal(&named).is_err());
    }
}
