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

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use raftwright::internal::AsOwner;
use raftwright_log::layout::{self, MEMBER_DIR, NEW_MEMBER_DIR, Staging};
use serde::{Deserialize, Serialize};

use crate::import::{Offer, Plan};

/// Path of etcd's database, relative to `member/`.
const DATABASE: &str = "snap/db";
/// Name of the file that contains the [`Agreement`].
const AGREEMENT: &str = "IMPORT";
/// Where etcd's files are kept after the import, relative to `member/`.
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

    /// Returns to the stage *offered*.
    pub(super) fn withdraw(self) -> io::Result<()> {
        if self.prepared()?.is_some() {
            layout::discard(self.0, NEW_MEMBER_DIR)?;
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

    /// Creates a directory for the downloaded database and the new files.
    pub(super) fn create_staging(self) -> io::Result<Staging> {
        let staging = Staging::create(self.0)?;
        // If the import runs as root, the new files must belong to the owner of etcd's files.
        AsOwner::of(&self.0.join(MEMBER_DIR), Some(staging.path()))?;
        Ok(staging)
    }

    /// Enters the stage *prepared*, with the member that was restored in `staging`.
    pub(super) fn prepare(self, staging: &Staging, agreement: &Agreement) -> io::Result<()> {
        let member = staging.path().join(MEMBER_DIR);
        let mut file = File::create_new(member.join(AGREEMENT))?;
        file.write_all(&serde_json::to_vec(agreement)?)?;
        file.sync_all()?;
        layout::sync(&member)?;
        layout::rename_durably(&member, self.0, NEW_MEMBER_DIR)
    }

    /// Switches from the stage *moved* to *done*. If the process is killed after [`Self::kept_dir`]
    /// was created, the next startup must call this again.
    pub(super) fn finish(self) -> io::Result<()> {
        let member = self.0.join(MEMBER_DIR);
        layout::keep_old_files(self.0, KEPT_DIR)?;
        fs::remove_file(member.join(AGREEMENT))?;
        layout::sync(&member)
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
