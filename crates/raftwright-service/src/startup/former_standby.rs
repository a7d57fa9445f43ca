//! Refuses a data directory that depends on [a standby of version 0.5.0](former_standby).
//!
//! The store would refuse the data too, but only after the node has written to the directory.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use raftwright::StateMachine;
use raftwright_log::{Disk, InspectedEntry, RealDisk, inspect, is_data_dir, snapshots_of};
use raftwright_protocol::payload::Payload;
use raftwright_store::{Store, former_standby};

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
    if let Some(newest) = snapshots.list()?.into_iter().max_by_key(|id| id.index)
        && !former_standby::check_checkpoint(&mut snapshots.open(newest)?.contents()?)?
    {
        return Ok(());
    }

    let inspection = inspect(&disk, &mut |_| {})?;
    if inspection.state_machine.as_deref() != Some(Store::NAME) {
        return Ok(());
    }
    // Until the log is first compacted, a new member receives all of it instead of a snapshot.
    let replayed_after = match inspection.log.snapshot {
        Some(snapshot) if inspection.log.start.index.0 > 0 => snapshot.index,
        _ => inspection.log.start.index,
    };
    for segment in &inspection.segments {
        let Some(mut contents) = inspection.contents(segment) else { continue };
        for block in &segment.blocks {
            for InspectedEntry { entry, void } in contents.entries(block)? {
                if !void
                    && entry.index > replayed_after
                    && let Payload::Command { bytes, .. } =
                        Payload::decode(entry.kind, &entry.payload)?
                {
                    former_standby::check_command(&bytes)?;
                }
            }
        }
    }
    Ok(())
}
