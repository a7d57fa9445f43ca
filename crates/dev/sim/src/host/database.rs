//! A minimal database, with which the simulator tests state machines that keep their own state on
//! disk (`DiskStateMachine`).
//!
//! The database is a single file on the simulated disk:
//!
//! ```text
//! | record length (u64, little-endian) | commit record | snapshot of the store |
//! ```
//!
//! Each commit atomically replaces the file. The process may crash at any step of the replacement.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_log::Disk;
use raftwright_replica::replica::{CommitRecord, Halt};
use raftwright_replica::{DiskStateMachine, StateMachine};

use super::observed_store::ObservedStore;

/// Name of the database file. The name of the temporary file starts with it too.
pub(crate) const DATABASE: &str = "DATABASE";
/// Name of the temporary file that a commit writes and then renames.
const NEXT: &str = "DATABASE.next";

/// An open database: its disk, and the commit record that it currently contains.
#[derive(Debug)]
pub(super) struct Database {
    disk: Arc<dyn Disk>,
    record: Option<Bytes>,
}

impl ObservedStore {
    /// Opens the database on `disk`. If the database file exists, restores the store from it.
    pub(super) fn open_database(&mut self, disk: Arc<dyn Disk>) -> io::Result<()> {
        let found = read_database(&*disk)?;
        if let Some((_, state)) = &found {
            self.restore(&mut &state[..])?;
        }
        let record = found.map(|(record, _)| record);
        self.database = Some(Database { disk, record });
        Ok(())
    }
}

impl DiskStateMachine for ObservedStore {
    fn committed(&self) -> io::Result<Option<Bytes>> {
        Ok(self.database.as_ref().and_then(|database| database.record.clone()))
    }

    fn commit(&mut self, record: &[u8]) -> io::Result<()> {
        let mut bytes = [&(record.len() as u64).to_le_bytes(), record].concat();
        let state = self.snapshot()?;
        state.write(&mut bytes)?;
        let Some(database) = &mut self.database else { return Ok(()) };
        replace_file(&*database.disk, &bytes)
            .map_err(|error| io::Error::other(format!("the simulated database: {error}")))?;
        database.record = Some(Bytes::copy_from_slice(record));
        Ok(())
    }
}

/// Atomically replaces the database file with `bytes`.
fn replace_file(disk: &dyn Disk, bytes: &[u8]) -> io::Result<()> {
    if let Err(error) = disk.remove(NEXT)
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error);
    }
    let file = disk.create(NEXT)?;
    file.write_at(&[bytes], 0)?;
    file.sync_all()?;
    disk.rename(NEXT, DATABASE)?;
    disk.sync_dir(".")
}

/// Reads the commit record and the snapshot from the database. Returns `None` if the file does not
/// exist.
fn read_database(disk: &dyn Disk) -> io::Result<Option<(Bytes, Bytes)>> {
    let file = match disk.open(DATABASE) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut bytes = vec![0; file.bytes()? as usize];
    file.read_at(&mut bytes, 0)?;
    let length =
        u64::from_le_bytes(*bytes.first_chunk().expect("the database starts with a length"));
    let mut state = Bytes::from(bytes).split_off(8);
    Ok(Some((state.split_to(length as usize), state)))
}

/// Returns the ID of the last log entry that the database covers, or `0@0` if there is no database.
/// `disk` must be a copy without injected faults.
pub(crate) fn entry_in_database(disk: &dyn Disk) -> LogId {
    match read_database(disk).expect("a disk copy has no injected faults") {
        Some((record, _)) => CommitRecord::decode(record).expect("a valid commit record").at,
        None => LogId::default(),
    }
}

/// Returns `true` if an injected disk fault caused the member to halt. The error messages of
/// injected faults contain the word "simulated".
pub(super) fn is_disk_fault(why: &Halt) -> bool {
    matches!(why, Halt::StateMachine(what, _) if what.contains("simulated"))
}
