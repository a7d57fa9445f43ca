//! Recognizes the data of a *standby*, a read-only replica of another cluster in version 0.5.0.
//!
//! A standby that was promoted is an ordinary store. Its snapshots keep a *promotion record*, which
//! is copied unchanged because it is part of the state hashes in logs and backups. The state of any
//! other standby, and the commands that changed it, cause [`io::ErrorKind::Unsupported`].

use std::io::{self, BufReader, Read};
use std::sync::Arc;

use raftwright_replica::ListedFile;
use raftwright_replica::replica::predates_format_4;

use crate::snapshot::{CHECKPOINT_FORMAT, read_after_messages};
use crate::snapshot_codec::SnapshotReader;

/// The first bytes of a standby's commands, of the labels of its unfinished imports, and of its
/// record after the promotion. These values must not be reused.
const COMMAND_FORMAT: u8 = 4;
const FILE_KIND: u8 = 3;
const PROMOTED: u8 = 4;

const REJECTION: &str = "the data was written by a standby, which only version 0.5.0 supports. With \
    0.5.0, restore the data if it is a backup, start the cluster, and finish the cutover if \
    necessary. Then stop the clients, run raft backup snapshot and raft backup save, and create \
    new data directories with raft backup restore --keep-revisions";

/// Checks an encoded command.
///
/// # Errors
/// The command is a standby's.
pub fn check_command(command: &[u8]) -> io::Result<()> {
    reject_if(command.first() == Some(&COMMAND_FORMAT))
}

/// Checks a checkpoint without opening its files. `own` is the replica's part of the checkpoint.
///
/// Returns `false` if the log needs no check: only an empty store could become a standby, and only in
/// a cluster with format version 3.
///
/// # Errors
/// The checkpoint is unreadable, or belongs to a standby that was not promoted.
pub fn check_checkpoint(own: &[u8], from: &mut dyn Read) -> io::Result<bool> {
    if !predates_format_4(own)? {
        return Ok(false);
    }
    let from = &mut SnapshotReader::new(BufReader::new(from));
    if from.array()? != [CHECKPOINT_FORMAT] {
        return Ok(true);
    }
    let _messages_in_files = from.u64()?;
    for _ in 0..from.u64()? {
        from.piece()?;
    }
    let store = read_after_messages(from, CHECKPOINT_FORMAT, Vec::new(), &Arc::default())?;
    Ok(store.revision() == 1 || !store.promotion_record.is_empty())
}

pub(crate) fn check_files(map_files: &[ListedFile]) -> io::Result<()> {
    reject_if(map_files.iter().any(|file| file.label.first() == Some(&FILE_KIND)))
}

pub(crate) fn check_record(record: &[u8]) -> io::Result<()> {
    reject_if(record.first().is_some_and(|phase| *phase != PROMOTED))
}

fn reject_if(is_standby: bool) -> io::Result<()> {
    if is_standby { Err(io::Error::new(io::ErrorKind::Unsupported, REJECTION)) } else { Ok(()) }
}
