//! The files of an import. Each stage is reached by one rename, so the process may be killed at any time.
//!
//! | stage | `member/` | `member.new/` |
//! |---|---|---|
//! | offered | etcd's | |
//! | prepared | etcd's | ours, with the file `IMPORT` |
//! | moved | ours, with the file `IMPORT` | etcd's |
//! | done | ours, with etcd's in `etcd/` | |

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use raftwright::backup::AsOwner;
use raftwright_log::layout::{MEMBER_DIR, NEW_MEMBER_DIR, swap_member_dir};
use raftwright_log::{RealDisk, set_forced};
use serde::{Deserialize, Serialize};

use crate::import::{Offer, Plan};

/// Place of etcd's database below `member/`.
const DATABASE: &str = "snap/db";
const AGREEMENT: &str = "IMPORT";
/// Takes the download and the new files until they are complete.
const SCRATCH_DIR: &str = "member.importing";
/// Place of etcd's files after the import. It is below `member/`, so that whoever deletes that has an empty directory.
const KEPT_DIR: &str = "etcd";

/// What a member has agreed to.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Agreement {
    pub(super) own: Offer,
    pub(super) plan: Plan,
    /// Id of the new cluster.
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

    /// Returns the place of etcd's files after the import.
    pub(super) fn kept_dir(self) -> PathBuf {
        self.0.join(MEMBER_DIR).join(KEPT_DIR)
    }

    pub(super) fn prepared(self) -> io::Result<Option<Agreement>> {
        read_agreement(&self.0.join(NEW_MEMBER_DIR))
    }

    pub(super) fn moved(self) -> io::Result<Option<Agreement>> {
        read_agreement(&self.0.join(MEMBER_DIR))
    }

    /// Removes all that an earlier attempt has left, and returns an empty directory for the next.
    pub(super) fn begin_again(self) -> io::Result<PathBuf> {
        let scratch = self.0.join(SCRATCH_DIR);
        remove_if_exists(&scratch)?;
        let new = self.0.join(NEW_MEMBER_DIR);
        if self.prepared()?.is_some() {
            // The rename takes back the agreement in one step.
            fs::rename(new, &scratch)?;
            sync(self.0)?;
            fs::remove_dir_all(&scratch)?;
        } else if new.exists() {
            let what = format!("{} has older data; move it away, or delete it", new.display());
            return Err(io::Error::new(ErrorKind::AlreadyExists, what));
        }
        DirBuilder::new().mode(0o700).create(&scratch)?;
        // If root imports, the new files belong to the owner of etcd's.
        AsOwner::of(&self.0.join(MEMBER_DIR), Some(&scratch))?;
        Ok(scratch)
    }

    /// Makes the data directory that was created in the place from [`Self::begin_again`] the prepared one.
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

    /// Goes from the stage *prepared* to *moved*, or back.
    pub(super) fn swap(self) -> io::Result<()> {
        swap_member_dir(self.0)
    }

    /// Records in the moved directory that `--force-new-cluster` has had its effect, so that the start does not repeat it.
    pub(super) fn record_forced(self) -> io::Result<()> {
        set_forced(&RealDisk::open(self.0.join(MEMBER_DIR))?.keeping_owner()?, true)
    }

    /// Makes what was read durable. The last process may have been killed between a rename and its sync.
    pub(super) fn sync(self) -> io::Result<()> {
        sync(self.0)
    }

    /// Goes from the stage *moved* to the end. Once [`Self::kept_dir`] exists, a later start must complete this.
    pub(super) fn finish(self) -> io::Result<()> {
        let member = self.0.join(MEMBER_DIR);
        let of_etcd = self.0.join(NEW_MEMBER_DIR);
        if of_etcd.exists() {
            fs::rename(of_etcd, self.kept_dir())?;
        }
        remove_if_exists(&self.0.join(SCRATCH_DIR))?;
        sync(self.0)?;
        sync(&member)?;
        fs::remove_file(member.join(AGREEMENT))?;
        sync(&member)
    }
}

fn read_agreement(dir: &Path) -> io::Result<Option<Agreement>> {
    let path = dir.join(AGREEMENT);
    // A directory that cannot be read is reported when the node opens it.
    if !path.exists() {
        return Ok(None);
    }
    Ok(Some(serde_json::from_slice(&fs::read(path)?)?))
}

fn remove_if_exists(dir: &Path) -> io::Result<()> {
    if dir.exists() { fs::remove_dir_all(dir) } else { Ok(()) }
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
