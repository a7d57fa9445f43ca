//! The on-disk stages of importing an etcd data directory.
//!
//! The import builds this server's files next to etcd's, and then swaps the two directories. Each
//! stage is entered by a single rename, so the process can be killed at any time and resume later.
//!
//! | stage | `member/` | `member.new/` |
//! |---|---|---|
//! | offered | etcd's files | |
//! | prepared | etcd's files | new files, including `IMPORT` |
//! | moved | new files, including `IMPORT` | etcd's files |
//! | done | new files, with etcd's files in `etcd/` | |
//!
//! The file `IMPORT` contains the [`Agreement`], and marks the import as unfinished.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use raftwright::backup::AsOwner;
use raftwright_log::layout::{MEMBER_DIR, NEW_MEMBER_DIR, swap_member_dir};
use raftwright_log::{RealDisk, set_forced};
use serde::{Deserialize, Serialize};

use crate::import::{Offer, Plan};

/// Path of etcd's database, relative to `member/`.
const DATABASE: &str = "snap/db";
/// Name of the file that contains the [`Agreement`].
const AGREEMENT: &str = "IMPORT";
/// Holds the downloaded database and the new files until they are complete.
const SCRATCH_DIR: &str = "member.importing";
/// Where etcd's files are kept after the import. This is inside `member/`, so that deleting
/// `member/` still leaves an empty data directory.
const KEPT_DIR: &str = "etcd";

/// The durable record of the plan that this member has prepared.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Agreement {
    /// This member's offer at the time when it prepared.
    pub(super) own: Offer,
    pub(super) plan: Plan,
    /// The ID of the new cluster.
    pub(super) cluster: u128,
}

/// A data directory in any stage of an import.
#[derive(Clone, Copy)]
pub(super) struct Files<'a>(pub(super) &'a Path);

impl Files<'_> {
    /// Returns the path of etcd's database before the move.
    pub(super) fn database(self) -> PathBuf {
        self.0.join(MEMBER_DIR).join(DATABASE)
    }

    /// Returns the path of etcd's database after the move.
    pub(super) fn moved_database(self) -> PathBuf {
        self.0.join(NEW_MEMBER_DIR).join(DATABASE)
    }

    /// Returns the directory that contains etcd's files after the import.
    pub(super) fn kept_dir(self) -> PathBuf {
        self.0.join(MEMBER_DIR).join(KEPT_DIR)
    }

    /// Returns the agreement if the import is in the stage *prepared*.
    pub(super) fn prepared(self) -> io::Result<Option<Agreement>> {
        read_agreement(&self.0.join(NEW_MEMBER_DIR).join(AGREEMENT))
    }

    /// Returns the agreement if the import is in the stage *moved*.
    pub(super) fn moved(self) -> io::Result<Option<Agreement>> {
        read_agreement(&self.0.join(MEMBER_DIR).join(AGREEMENT))
    }

    /// Returns to the stage *offered*, and removes whatever an earlier attempt left behind.
    pub(super) fn withdraw(self) -> io::Result<()> {
        let scratch = self.0.join(SCRATCH_DIR);
        remove_if_exists(&scratch)?;
        let new = self.0.join(NEW_MEMBER_DIR);
        if self.prepared()?.is_some() {
            // Rename before deleting, so that the agreement is withdrawn atomically.
            fs::rename(new, &scratch)?;
            sync(self.0)?;
            fs::remove_dir_all(&scratch)?;
        }
        self.check_no_leftovers()
    }

    /// Fails if the place for the prepared files is taken by something else.
    pub(super) fn check_no_leftovers(self) -> io::Result<()> {
        let new = self.0.join(NEW_MEMBER_DIR);
        if self.prepared()?.is_none() && new.try_exists()? {
            let what =
                format!("{} contains leftover data; move it away or delete it", new.display());
            return Err(io::Error::new(ErrorKind::AlreadyExists, what));
        }
        Ok(())
    }

    /// Creates the scratch directory for a new attempt. Call [`Self::withdraw`] first.
    pub(super) fn create_scratch(self) -> io::Result<PathBuf> {
        let scratch = self.0.join(SCRATCH_DIR);
        DirBuilder::new().mode(0o700).create(&scratch)?;
        // If the import runs as root, the new files must belong to the owner of etcd's files.
        AsOwner::of(&self.0.join(MEMBER_DIR), Some(&scratch))?;
        Ok(scratch)
    }

    /// Enters the stage *prepared*. The new files must already be in the scratch directory that
    /// [`Self::create_scratch`] returned.
    pub(super) fn prepare(self, agreement: &Agreement) -> io::Result<()> {
        let scratch = self.0.join(SCRATCH_DIR);
        let member = scratch.join(MEMBER_DIR);
        let mut file = File::create_new(member.join(AGREEMENT))?;
        file.write_all(&serde_json::to_vec(agreement)?)?;
        file.sync_all()?;
        sync(&member)?;
        fs::rename(member, self.0.join(NEW_MEMBER_DIR))?;
        sync(self.0)?;
        fs::remove_dir_all(scratch)
    }

    /// Switches from the stage *prepared* to *moved*, or back.
    pub(super) fn swap(self) -> io::Result<()> {
        swap_member_dir(self.0)
    }

    /// Returns the directory in which version 0.5.0 has set etcd's files aside, if it was stopped while
    /// it joined a cluster that had imported without this member.
    pub(super) fn unfinished_join(self) -> io::Result<Option<PathBuf>> {
        let etcd_files = self.0.join("member.etcd");
        Ok(is_present(&etcd_files.join("JOIN"))?.then_some(etcd_files))
    }

    /// Records in the new `member/` directory that `--force-new-cluster` has taken effect, so that
    /// the rest of the startup does not apply the flag again.
    pub(super) fn record_forced(self) -> io::Result<()> {
        set_forced(&RealDisk::open(self.0.join(MEMBER_DIR))?.keeping_owner()?, true)
    }

    /// Fsyncs the data directory, so that the stage found on disk is durable. The previous process
    /// may have been killed between a rename and its fsync.
    pub(super) fn sync(self) -> io::Result<()> {
        sync(self.0)
    }

    /// Switches from the stage *moved* to *done*. If the process is killed after [`Self::kept_dir`]
    /// was created, the next startup must call this again.
    pub(super) fn finish(self) -> io::Result<()> {
        let member = self.0.join(MEMBER_DIR);
        let etcd_files = self.0.join(NEW_MEMBER_DIR);
        if etcd_files.try_exists()? {
            fs::rename(etcd_files, self.kept_dir())?;
        }
        remove_if_exists(&self.0.join(SCRATCH_DIR))?;
        sync(self.0)?;
        sync(&member)?;
        fs::remove_file(member.join(AGREEMENT))?;
        sync(&member)
    }
}

fn read_agreement(path: &Path) -> io::Result<Option<Agreement>> {
    if !is_present(path)? {
        return Ok(None);
    }
    Ok(Some(serde_json::from_slice(&fs::read(path)?)?))
}

/// Returns `true` if a file exists. A file in a directory that this user cannot enter counts as
/// absent, because the node explains that problem better when it opens the directory.
pub(super) fn is_present(path: &Path) -> io::Result<bool> {
    match path.try_exists() {
        Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(false),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
        found => found,
    }
}

fn remove_if_exists(dir: &Path) -> io::Result<()> {
    if dir.try_exists()? { fs::remove_dir_all(dir) } else { Ok(()) }
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn an_offer_that_version_0_5_0_has_saved_is_readable() {
        let saved = r#"{"cluster":0,"member":0,"address":"","attempt":0,"consistent_index":0,
            "last_term":0,"last_index":0,"content":0,"tail":0,"is_restored":false,
            "has_corrupt_alarm":false,"members":{},"is_changing_members":true}"#;
        assert_eq!(serde_json::from_str::<Offer>(saved).unwrap(), Offer::default());
    }

    #[test]
    fn files_that_cannot_be_examined_do_not_count_as_absent() {
        let temp = tempfile::tempdir().unwrap();
        let (files, member) = (Files(temp.path()), temp.path().join(MEMBER_DIR));
        fs::create_dir(&member).unwrap();
        // A link to itself makes `stat` fail, even for root.
        symlink(AGREEMENT, member.join(AGREEMENT)).unwrap();
        assert!(files.moved().is_err());

        symlink(NEW_MEMBER_DIR, temp.path().join(NEW_MEMBER_DIR)).unwrap();
        assert!(files.finish().is_err(), "the import finished without keeping etcd's files");
    }
}
