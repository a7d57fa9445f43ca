//! Reads etcd's files to build this member's [`Offer`], the summary that the members compare to
//! choose whose data to import.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use raftwright::Address;
use raftwright_etcd_api::{Database, Directory, DirectoryError, StoredMember, wal_files};
use raftwright_log::layout::MEMBER_DIR;

use super::files::Files;
use super::{Import, ImportError, has_etcd_data, log_progress};
use crate::import::{Listed, Offer};

/// Number of v2 keys that a message names.
const V2_KEYS_SHOWN: usize = 3;

/// How often to read the files of a running etcd before believing an error. etcd reuses a page of
/// its database two transactions after it has replaced that page, and deletes old WAL files.
const READ_ATTEMPTS: usize = 20;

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
    let directory = has_etcd_data(dir).then(|| read_unlocked(dir, wal_dir))?.ok()?;
    let own = directory.members.iter().find(|member| member.id == directory.member_id)?;
    Address::any_of(peer_addresses(own))
}

pub(super) fn is_in_use(dir: &Path) -> bool {
    matches!(lock_database(&Files(dir).database()), Err(ImportError::Locked { .. }))
}

/// Like [`read_directory`], for a directory on which etcd may be running.
pub(super) fn read_unlocked(dir: &Path, wal_dir: Option<&Path>) -> Result<Directory, ImportError> {
    for _ in 1..READ_ATTEMPTS {
        let read = read_directory(dir, wal_dir);
        if read.is_ok() || !is_in_use(dir) {
            return read;
        }
    }
    read_directory(dir, wal_dir)
}

/// Reads etcd's files in the data directory `dir`, except for the keys and leases.
pub(super) fn read_directory(dir: &Path, wal_dir: Option<&Path>) -> Result<Directory, ImportError> {
    let (member_dir, wal_dir) = (dir.join(MEMBER_DIR), choose_wal_dir(dir, wal_dir));
    // After a restore without `--wal-dir`, that directory still has a log from before the restore.
    let default = member_dir.join("wal");
    if wal_dir != default
        && let Ok(directory) = Directory::read(&member_dir, &default)
        && directory.is_restored
    {
        return Ok(directory);
    }
    Directory::read(&member_dir, &wal_dir).map_err(|error| match error {
        DirectoryError::MissingWal => ImportError::MissingWal { wal_dir, member_dir },
        DirectoryError::File(path, source) => ImportError::File { path, source },
    })
}

/// Reads a whole database and returns the hash of its content.
pub(super) fn hash_database(file: &File, path: &Path) -> Result<u128, ImportError> {
    let mut progress = log_progress("checking etcd's database");
    let hash = Database::open_with_wal(file, &mut progress).and_then(Database::content_hash);
    hash.map_err(|error| ImportError::of_file(path, error))
}

impl Import<'_> {
    /// Builds this member's offer. `content` is the hash of its database.
    pub(super) fn offer_of(&self, directory: &Directory, content: u128) -> Offer {
        Offer {
            cluster: directory.cluster_id,
            member: directory.member_id,
            address: self.address.to_string(),
            attempt: rand::random(),
            consistent_index: directory.consistent_index,
            last_term: directory.last_term,
            last_index: directory.last_index,
            content,
            tail: directory.tail.hash(),
            is_restored: directory.is_restored,
            has_corrupt_alarm: directory.has_corrupt_alarm,
            members: listed_members(directory),
        }
    }

    /// Checks that the directory can be imported, and returns the warnings about it.
    pub(super) fn check_directory(
        &self,
        directory: &Directory,
    ) -> Result<Vec<String>, ImportError> {
        Ok(self.check_v2_keys(directory)?.into_iter().chain(self.check_volumes()?).collect())
    }

    /// Returns a warning if some of etcd's files are on another volume than the new files will be.
    ///
    /// # Errors
    /// Fails if `member/` is a mount point.
    fn check_volumes(&self) -> Result<Option<String>, ImportError> {
        let device = |path: &Path| fs::metadata(path).map(|it| it.dev());
        let own = device(self.dir).map_err(self.failed())?;
        let member = self.dir.join(MEMBER_DIR);
        let is_elsewhere = |path: &Path| device(path).is_ok_and(|device| device != own);
        if !member.is_symlink() && (is_elsewhere(&member) || is_mount_point(&member)) {
            return Err(ImportError::MemberIsMounted(member));
        }
        let paths = [member.join("snap"), choose_wal_dir(self.dir, self.wal_dir)];
        Ok(paths.iter().find(|path| is_elsewhere(path)).map(|path| {
            format!(
                "{} is on another volume, but all new files will be on the volume of {}",
                path.display(),
                self.dir.display()
            )
        }))
    }

    /// Returns a warning if the import leaves data of etcd's v2 API behind.
    ///
    /// # Errors
    /// Fails instead if etcd was serving that data, because its clients still depend on it.
    fn check_v2_keys(&self, directory: &Directory) -> Result<Option<String>, ImportError> {
        let keys = &directory.v2_keys;
        if keys.is_empty() {
            return Ok(None);
        }
        let shown = keys.iter().take(V2_KEYS_SHOWN).map(|key| key.escape_debug().to_string());
        let mut names = shown.collect::<Vec<_>>().join(", ");
        if keys.len() > V2_KEYS_SHOWN {
            names += &format!(" and {} more", keys.len() - V2_KEYS_SHOWN);
        }
        if self.etcd_serves_v2 {
            return Err(ImportError::V2Keys(names));
        }
        Ok(Some(format!(
            "etcd has v2 keys, which are not imported and exist only in its files: {names}"
        )))
    }
}

/// Recognizes a bind mount, which can have the same device as its parent directory.
#[cfg(target_os = "linux")]
fn is_mount_point(path: &Path) -> bool {
    use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    found.is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

#[cfg(not(target_os = "linux"))]
const fn is_mount_point(_: &Path) -> bool {
    false
}

fn listed_members(directory: &Directory) -> BTreeMap<u64, Listed> {
    let listed = |member: &StoredMember| {
        let addresses = peer_addresses(member).map(|address| address.to_string()).collect();
        (member.id, Listed { addresses, is_learner: member.is_learner })
    };
    directory.members.iter().map(listed).collect()
}

fn peer_addresses(member: &StoredMember) -> impl Iterator<Item = Address> {
    member.peer_urls().iter().filter_map(|url| peer_address(url))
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
    }
}
