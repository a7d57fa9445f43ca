//! The marker files that keep a forgotten `--force-new-cluster` from acting at some later startup.

use std::io;

use crate::disk::Disk;

/// What has become of `--force-new-cluster`. Each mark is an empty file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForceMark {
    /// The server was last started with the flag, which therefore has no effect. A restore of several
    /// members also sets this mark.
    Used,
    /// The last startup had the flag, and exited because the old cluster was serving.
    Refused,
}

impl ForceMark {
    const fn file_name(self) -> &'static str {
        match self {
            Self::Used => "FORCED",
            Self::Refused => "FORCE-REFUSED",
        }
    }

    /// Returns `true` if the data directory has this mark.
    pub fn is_set(self, disk: &dyn Disk) -> io::Result<bool> {
        Ok(disk.list(".")?.iter().any(|name| name == self.file_name()))
    }

    /// Durably sets or removes this mark. No other process may be using the data directory.
    pub fn set(self, disk: &dyn Disk, is_wanted: bool) -> io::Result<()> {
        match (self.is_set(disk)?, is_wanted) {
            (false, false) => return Ok(()),
            (false, true) => {
                disk.create(self.file_name())?;
            }
            (true, false) => disk.remove(self.file_name())?,
            // Still fsync, because the process that created the file may have been killed before it
            // did.
            (true, true) => {}
        }
        disk.sync_dir(".")
    }
}
