//! Refuses a data directory that depends on [a standby of version 0.5.0](former_standby).
//!
//! The store would refuse the data too, but only after the node has written to the directory. Only
//! a cluster with format version 3 can have such data. Once the newest snapshot or the first log
//! entry has a later version, the check reads nothing else.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use raftwright::StateMachine;
use raftwright_log::{
    Disk, InspectedEntry, RealDisk, first_entry, inspect, is_data_dir, snapshots_of,
};
use raftwright_protocol::format::has_format_4;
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
    if !may_have_standby_commands(&disk)? {
        return Ok(());
    }
    let inspection = inspect(&disk, &mut |_| {})?;
    if inspection.state_machine.as_deref() != Some(Store::NAME) {
        return Ok(());
    }
    // Until the log is first compacted, a leader may send all of it to a follower.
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

/// Returns `true` if the log must be searched for a standby's commands. Fails if the newest snapshot
/// is that of a standby.
fn may_have_standby_commands(disk: &Arc<dyn Disk>) -> Result<bool, Box<dyn Error>> {
    let (_, snapshots) = snapshots_of(disk)?;
    if let Some(newest) = snapshots.list()?.into_iter().max_by_key(|id| id.index) {
        let mut contents = snapshots.open(newest)?.contents()?;
        return Ok(former_standby::check_checkpoint(&contents.take_server_bytes(), &mut contents)?);
    }
    let Some(first) = first_entry(&**disk)? else { return Ok(false) };
    let payload = Payload::decode(first.kind, &first.payload)?;
    Ok(!matches!(payload, Payload::Format(change) if has_format_4(change.version)))
}
