//! Recognizes data from before the previous release, and refuses it with
//! [`io::ErrorKind::Unsupported`].
//!
//! Such data has the same format numbers as current data. It differs only in values that no
//! supported release writes, and that must not be reused.

use std::io::{self, BufReader, Read};
use std::sync::Arc;

use raftwright_replica::replica::decode_configuration;
use raftwright_replica::{ListedFile, TOO_OLD};

use crate::LEASE_FORMAT;
use crate::snapshot::{CHECKPOINT_FORMAT, read_after_messages};
use crate::snapshot_codec::SnapshotReader;

/// Checks an encoded command.
///
/// # Errors
/// The command is too old.
pub fn check_command(command: &[u8]) -> io::Result<()> {
    reject_if(is_retired(command))
}

/// Checks a checkpoint without opening its files. `own` is the replica's part of the checkpoint.
///
/// # Errors
/// The checkpoint is unreadable or too old.
pub fn check_checkpoint(own: &[u8], from: &mut dyn Read) -> io::Result<()> {
    decode_configuration(own)?;
    let from = &mut SnapshotReader::new(BufReader::new(from));
    if from.array()? != [CHECKPOINT_FORMAT] {
        return Ok(());
    }
    let _messages_in_files = from.u64()?;
    for _ in 0..from.u64()? {
        from.piece()?;
    }
    read_after_messages(from, CHECKPOINT_FORMAT, Vec::new(), &Arc::default()).map(drop)
}

/// Returns `true` if a command has a retired format or kind.
pub(crate) const fn is_retired(command: &[u8]) -> bool {
    matches!(command, [4, ..] | [LEASE_FORMAT, 0 | 1, ..])
}

/// Fails if a file has the retired kind, which would otherwise be reported as corruption.
pub(crate) fn check_files(map_files: &[ListedFile]) -> io::Result<()> {
    reject_if(map_files.iter().any(|file| file.label.first() == Some(&3)))
}

pub(crate) fn reject_if(is_too_old: bool) -> io::Result<()> {
    if is_too_old { Err(io::Error::new(io::ErrorKind::Unsupported, TOO_OLD)) } else { Ok(()) }
}
