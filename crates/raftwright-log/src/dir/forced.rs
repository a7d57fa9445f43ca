//! The marker file `FORCED`, which records that the server was last started with
//! `--force-new-cluster`. While the file exists, a restart with the same flag does not force a new
//! cluster again. A restore of several members also creates it.

use std::io;

use crate::disk::Disk;

pub(super) const FORCED_NAME: &str = "FORCED";

/// Returns `true` if the data directory contains the file `FORCED`.
pub fn is_forced(disk: &dyn Disk) -> io::Result<bool> {
    Ok(disk.list(".")?.iter().any(|name| name == FORCED_NAME))
}

/// Durably creates or removes the file `FORCED`. No other process may be using the data directory.
pub fn set_forced(disk: &dyn Disk, forced: bool) -> io::Result<()> {
    match (is_forced(disk)?, forced) {
        (false, false) => return Ok(()),
        (false, true) => {
            disk.create(FORCED_NAME)?;
        }
        (true, false) => disk.remove(FORCED_NAME)?,
        // Still fsync, because the process that created the file may have been killed before it
        // did.
        (true, true) => {}
    }
    disk.sync_dir(".")
}
