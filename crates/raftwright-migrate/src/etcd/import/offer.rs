//! Reads etcd's database and WAL, to tell the other members what this one has.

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

/// Opens etcd's database and takes its lock. While the file is open, neither etcd nor another import can start.
pub(super) fn lock_database(path: &Path) -> Result<File, ImportError> {
    let file = File::open(path).map_err(|error| ImportError::of_file(path, error))?;
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        return Err(ImportError::Locked { database: path.into() });
    }
    Ok(file)
}

/// Returns the address at which etcd's members dial the one with this data directory; `None` if it cannot be read.
#[must_use]
pub fn etcd_member_address(dir: &Path, wal_dir: Option<&Path>) -> Option<Address> {
    let database = open_database(dir)?;
    let (wal, _) = read_wal(&choose_wal_dir(dir, wal_dir)).ok()?;
    let id = wal.ids?.member_id;
    let listed = Database::open(database, &mut |_, _| {}).ok()?.members().ok()?;
    let own = members(wal, listed).into_iter().find(|member| member.id == id)?;
    Address::any_of(own.peer_urls.iter().filter_map(|url| peer_address(url)))
}

impl Import<'_> {
    /// Reads etcd's files, which must be in their place.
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

/// Returns the address that members dial for one of etcd's peer URLs; `None` for a unix socket. A URL without a host, or with
/// a wildcard, stands for this machine.
fn peer_address(url: &str) -> Option<Address> {
    let (address, _is_https) =
        Address::parse_url(&url.replacen("://:", "://localhost:", 1)).ok()?;
    match address.host()?.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => format!("localhost:{}", address.port()).parse().ok(),
        _ => Some(address),
    }
}

/// Returns the members of etcd's cluster. A restore by etcd 3.4 leaves those of the old cluster in the database.
fn members(wal: WalSummary, of_database: Vec<StoredMember>) -> Vec<StoredMember> {
    if wal.is_restored() { wal.founders } else { of_database }
}

/// Returns the place of etcd's WAL. A restore may have been made without the `--wal-dir` of the server.
fn choose_wal_dir(dir: &Path, named: Option<&Path>) -> PathBuf {
    let named = named.filter(|named| !wal_files(named).is_empty());
    named.map_or_else(|| dir.join(MEMBER_DIR).join("wal"), Path::to_owned)
}

/// Reads etcd's WAL as far as possible. Also returns `true` if that is its end.
fn read_wal(dir: &Path) -> io::Result<(WalSummary, bool)> {
    let mut wal = WalSummary::default();
    let read = |path: &PathBuf| wal.read_file(BufReader::new(File::open(path)?));
    match wal_files(dir).iter().try_for_each(read) {
        Err(error) if error.kind() == ErrorKind::InvalidData => Ok((wal, false)),
        read => read.map(|()| (wal, true)),
    }
}

/// Returns the files of etcd's WAL in a directory, the oldest first.
fn wal_files(dir: &Path) -> Vec<PathBuf> {
    let names = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let paths = names.unwrap_or_default().into_iter().map(|file| file.path());
    let mut files: Vec<_> = paths.filter(|path| path.extension() == Some("wal".as_ref())).collect();
    files.sort();
    files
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
}
