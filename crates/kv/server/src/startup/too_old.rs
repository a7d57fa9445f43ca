//! Refuses a data directory that has [data from before the previous release](too_old).
//!
//! The store would refuse the data too, but only after the node has written to the directory, and
//! perhaps after it has joined a cluster that is being upgraded.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use raftwright::StateMachine;
use raftwright_log::{Disk, InspectedEntry, RealDisk, inspect, is_data_dir, snapshots_of};
use raftwright_protocol::payload::Payload;
use raftwright_store::{Store, too_old};

/// Checks the directory without changing it.
pub(super) fn check(dir: &Path) -> Result<(), crate::Error> {
    // Every other error is left to the node, which may be able to repair the directory.
    if is_data_dir(dir)
        && let Err(error) = read(dir)
        && let Ok(error) = error.downcast::<io::Error>()
        && error.kind() == ErrorKind::Unsupported
    {
        return Err(crate::Error::Unsupported { dir: dir.into(), source: *error });
    }
    Ok(())
}

fn read(dir: &Path) -> Result<(), Box<dyn Error>> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open_data_dir_read_only(dir)?);
    let (_, snapshots) = snapshots_of(&disk)?;
    if let Some(newest) = snapshots.list()?.into_iter().max_by_key(|id| id.index) {
        let mut contents = snapshots.open(newest)?.contents()?;
        too_old::check_checkpoint(&contents.take_server_bytes(), &mut contents)?;
    }

    let inspection = inspect(&disk, &mut |_| {})?;
    if inspection.state_machine.as_deref() != Some(Store::NAME) {
        return Ok(());
    }
    // Entries that a snapshot covers count too, because a leader may send them to a follower.
    for segment in &inspection.segments {
        let Some(mut contents) = inspection.contents(segment) else { continue };
        for block in &segment.blocks {
            for InspectedEntry { entry, void } in contents.entries(block)? {
                if !void
                    && entry.index > inspection.log.start.index
                    && let Payload::Command { bytes, .. } =
                        Payload::decode(entry.kind, &entry.payload)?
                {
                    too_old::check_command(&bytes)?;
                }
            }
        }
    }
    Ok(())
}
