//! The database of a store that runs as a state machine on disk: one file on the simulated disk, with the commit record
//! and a snapshot of the store. Each commit replaces it, and a process may end at any step of that.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_log::Disk;
use raftwright_server::replica::{CommitRecord, Halt};
use raftwright_server::{DiskStateMachine, StateMachine};

use super::observed_store::ObservedStore;

/// Name of the file. That of the next commit begins with it.
pub(crate) const DATABASE: &str = "DATABASE";
const NEXT: &str = "DATABASE.next";

/// The disk with the database of a store, and the commit record in it.
#[derive(Debug)]
pub(super) struct Database {
    disk: Arc<dyn Disk>,
    record: Option<Bytes>,
}

impl ObservedStore {
    /// Continues with the database on this disk, if there is one.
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

fn replace_file(disk: &dyn Disk, bytes: &[u8]) -> io::Result<()> {
    match disk.remove(NEXT) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = disk.create(NEXT)?;
    file.write_at(&[bytes], 0)?;
    file.sync_all()?;
    disk.rename(NEXT, DATABASE)?;
    disk.sync_dir(".")
}

/// Returns the commit record and the state in the database on a disk.
fn read_database(disk: &dyn Disk) -> io::Result<Option<(Bytes, Bytes)>> {
    let file = match disk.open(DATABASE) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut bytes = vec![0; file.bytes()? as usize];
    file.read_at(&mut bytes, 0)?;
    let length = u64::from_le_bytes(*bytes.first_chunk().expect("a whole database"));
    let mut state = Bytes::from(bytes).split_off(8);
    Ok(Some((state.split_to(length as usize), state)))
}

/// Returns the last entry in the database on a copy of a disk; `0@0` if there is none.
pub(crate) fn entry_in_database(disk: &dyn Disk) -> LogId {
    let found = read_database(disk).expect("a copy has no faults");
    let at = |(record, _)| CommitRecord::decode(record).expect("a commit record").at;
    found.map_or_else(LogId::default, at)
}

/// Returns `true` if a member stops because of a fault of its simulated disk, which the error then names.
pub(super) fn is_disk_fault(why: &Halt) -> bool {
    matches!(why, Halt::StateMachine(what, _) | Halt::Damaged(what) if what.contains("simulated"))
}
