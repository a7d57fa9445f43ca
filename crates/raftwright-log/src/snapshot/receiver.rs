//! Receives a snapshot in pieces, over any number of connections. Received bytes stay in a
//! temporary file, named after the snapshot and its checksum, so that a later start or another
//! sender of the same snapshot can continue. The snapshot is valid once all of it was verified.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use raftwright_core::LogId;

use super::file_list::{FileRow, substitute_own_files};
use super::reader::{SnapshotReader, read_file_rows};
use super::section::{SECTION_BYTES_MAX, SectionReader};
use super::state_file::{RunningChecksum, StateFile, StateFileId};
use super::writer::TemporaryFile;
use super::{
    FileRemovalGuard, SNAPSHOT_DIR, SnapshotDirectory, SnapshotInfo, Snapshots, file_name, locked,
};
use crate::disk::DiskFile;
use crate::error::SnapshotError;

/// Bytes after which a file is synced while it arrives: one sync at the end would delay the syncs of the log.
const UNSYNCED_MAX: usize = 4 * 1024 * 1024;

/// Receives a snapshot from a leader, and writes it to the disk piece by piece.
#[derive(Debug)]
pub struct SnapshotReceiver {
    store: Arc<SnapshotDirectory>,
    info: SnapshotInfo,
    hold: FileRemovalGuard,
    /// Temporary name of the snapshot's own file.
    temporary: String,
    /// State files still to be received, the next one last.
    awaited: Vec<ExpectedFile>,
    /// State files of this member that may serve the snapshot. Once the snapshot's own file is here, all that serve it.
    file_rows: Vec<FileRow>,
    /// File that is being received; `None` once all are complete.
    now: Option<IncomingFile>,
}

/// A snapshot file to be received, and its place in the concatenation of all files.
#[derive(Clone, Debug)]
struct ExpectedFile {
    kind: ExpectedKind,
    begin: u64,
    bytes: u64,
}

#[derive(Clone, Copy, Debug)]
enum ExpectedKind {
    Main,
    State(StateFileId),
}

#[derive(Debug)]
struct IncomingFile {
    piece: ExpectedFile,
    name: String,
    file: Arc<dyn DiskFile>,
    have: u64,
    unsynced: usize,
    /// Checksum of a state file, which is so not read again.
    checksum: RunningChecksum,
}

impl IncomingFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(&[bytes], self.have)?;
        if self.checksum.offset == self.have {
            self.checksum.add(bytes);
        }
        self.have += bytes.len() as u64;
        self.unsynced += bytes.len();
        if self.unsynced >= UNSYNCED_MAX {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(())
    }
}

impl SnapshotReceiver {
    pub(super) fn begin(
        store: &Arc<SnapshotDirectory>,
        info: SnapshotInfo,
        mut file_rows: Vec<FileRow>,
    ) -> Result<Self, SnapshotError> {
        store.make_dir()?;
        let temporary = temporary_name(&info);
        let mut hold = FileRemovalGuard::new(store);
        hold.add(temporary.clone());
        let present = intact_state_files(store)?;
        file_rows.retain(|row| present(row.id));
        file_rows.iter().for_each(|row| hold.add(row.id.file_name()));

        let kind = ExpectedKind::Main;
        let piece = ExpectedFile { kind, begin: 0, bytes: info.file_bytes };
        let (store, now, awaited) = (Arc::clone(store), None, Vec::new());
        let mut receiver = Self { store, info, hold, temporary, awaited, file_rows, now };
        receiver.open_incoming_file(piece)?;
        receiver.finish_incoming_file()?;
        Ok(receiver)
    }

    /// Returns the offset of the next snapshot byte that the leader must send; `None` if the
    /// snapshot is complete.
    #[must_use]
    pub fn next_wanted_offset(&self) -> Option<u64> {
        self.now.as_ref().map(|incoming| incoming.piece.begin + incoming.have)
    }

    /// Writes received snapshot bytes, which the leader sent from `offset` on; ignores those that
    /// are not needed. If a file turns out to be damaged, it is removed, and must be sent again.
    pub fn add(&mut self, offset: u64, bytes: &[u8]) -> Result<(), SnapshotError> {
        while let Some(incoming) = &mut self.now {
            let wanted = incoming.piece.begin + incoming.have;
            let skip = wanted.checked_sub(offset).and_then(|skip| usize::try_from(skip).ok());
            let rest = skip.and_then(|skip| bytes.get(skip..)).unwrap_or_default();
            if rest.is_empty() {
                return Ok(());
            }
            let left = usize::try_from(incoming.piece.bytes - incoming.have).unwrap_or(usize::MAX);
            if let Err(source) = incoming.append(rest.get(..left).unwrap_or(rest)) {
                let error = self.store.error(&incoming.name, "write", source);
                self.remove_incomplete_files();
                return Err(error);
            }
            self.finish_incoming_file()?;
        }
        Ok(())
    }

    /// Verifies the whole snapshot, and gives it its final name, durably. The previous snapshot
    /// must be kept until the log was reset to this one.
    ///
    /// # Panics
    /// If bytes are still wanted.
    pub fn finish(mut self) -> Result<SnapshotInfo, SnapshotError> {
        assert!(self.now.is_none(), "a snapshot counts once all of it came");
        let reader = SnapshotReader::open(&self.store, self.info.id, self.temporary.clone());
        let verified = reader.and_then(|reader| {
            reader.verify_own_file(&mut |_| {})?;
            if reader.info() == self.info { Ok(reader) } else { Err(self.other_snapshot_error()) }
        });
        if let Err(error @ SnapshotError::Damaged { .. }) = verified {
            self.store.remove(&self.temporary)?;
            return Err(error);
        }
        let reader = verified?;
        let relisted = match reader.file_rows == self.file_rows {
            true => None,
            false => Some(self.write_with_own_list(reader.main)?),
        };
        let name = relisted.as_ref().map_or(&self.temporary, |relisted| &relisted.name);
        // The names of new state files must be durable before that of the snapshot that lists them.
        self.store.sync_names()?;
        self.store.rename(name, &file_name(self.info.id))?;
        self.store.sync_names()?;
        // The snapshot has none of the files that were known to be damaged.
        locked(&self.store.damaged).clear();
        Ok(self.info)
    }

    /// Copies the sections of the received file, after a list of the state files that serve it here.
    fn write_with_own_list(
        &mut self,
        mut received: SectionReader,
    ) -> Result<TemporaryFile, SnapshotError> {
        let store = &self.store;
        let header = store.listing_id(self.info.id, &self.file_rows);
        let (temporary, mut file) =
            TemporaryFile::create(store, file_name(self.info.id), header, &mut self.hold)?;
        let failed = |source| store.error(&temporary.name, "write", source);
        file.add_file_list(&self.file_rows).map_err(failed)?;
        while let Some((section, body)) = received.next()? {
            file.add(section.kind, &body).map_err(failed)?;
            file.flush(section.kind).map_err(failed)?;
        }
        file.finish(received.end.own_bytes, received.end.state_bytes).map_err(failed)?;
        Ok(temporary)
    }

    fn other_snapshot_error(&self) -> SnapshotError {
        let file = self.store.disk.path(&self.temporary);
        SnapshotError::Damaged { file, offset: 0, what: "not the snapshot that was offered".into() }
    }

    /// Opens or creates the next snapshot file to be received.
    fn open_incoming_file(&mut self, piece: ExpectedFile) -> Result<(), SnapshotError> {
        let name = incoming_name(&piece, &self.temporary);
        self.hold.add(name.clone());
        let disk = &self.store.disk;
        let file = match disk.open(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(&name),
            opened => opened,
        };
        let file = file.map_err(|source| self.store.error(&name, "make", source))?;
        let have = file.bytes().map_err(|source| self.store.error(&name, "measure", source))?;
        let have = have.min(piece.bytes);
        let checksum = RunningChecksum::default();
        self.now = Some(IncomingFile { piece, name, file, have, unsynced: 0, checksum });
        Ok(())
    }

    /// Verifies the snapshot file that is being received if it is complete, and continues with the
    /// next one.
    fn finish_incoming_file(&mut self) -> Result<(), SnapshotError> {
        while let Some(incoming) = self.now.take_if(|now| now.have == now.piece.bytes) {
            if let Err(error) = self.accept_file(&incoming) {
                // Best effort. After a failed sync another one would succeed without writing the
                // bytes.
                drop(self.store.remove(&incoming.name));
                return Err(error);
            }
            if let Some(piece) = self.awaited.pop() {
                self.open_incoming_file(piece)?;
            }
        }
        Ok(())
    }

    fn accept_file(&mut self, incoming: &IncomingFile) -> Result<(), SnapshotError> {
        let synced = incoming.file.sync_all();
        synced.map_err(|source| self.store.error(&incoming.name, "sync", source))?;
        let IncomingFile { name, piece, .. } = incoming;
        let is_intact = match piece.kind {
            ExpectedKind::Main => self.is_main_file_intact()?,
            ExpectedKind::State(id) => self.is_state_file_intact(incoming, id),
        };
        if !is_intact {
            return Err(self.other_snapshot_error());
        }
        match piece.kind {
            ExpectedKind::Main => self.plan_other_files(),
            ExpectedKind::State(id) => self.store.rename(name, &id.file_name()),
        }
    }

    /// Returns `true` if a received state file has its checksum. One of an earlier transfer is read for that.
    fn is_state_file_intact(&self, incoming: &IncomingFile, id: StateFileId) -> bool {
        let mut checksum = incoming.checksum;
        // The damage of a file that is not in use must not count as that of the directory.
        let nowhere = Arc::new(SnapshotDirectory::new(Arc::clone(&self.store.disk), 0));
        let path = self.store.disk.path(&incoming.name);
        let file = StateFile::new(&nowhere, id, Arc::clone(&incoming.file), 0, path);
        while checksum.offset < id.bytes {
            if file.read_next(&mut checksum, SECTION_BYTES_MAX).is_err() {
                return false;
            }
        }
        !checksum.contradicts(id)
    }

    /// Lists the state files of the snapshot that this member lacks.
    fn plan_other_files(&mut self) -> Result<(), SnapshotError> {
        let id = self.store.snapshot_id(self.info.id);
        let mut main = SectionReader::open(&*self.store.disk, &self.temporary, id)?;
        let mut begin = self.info.file_bytes;
        let offered = read_file_rows(&mut main)?;
        self.file_rows = substitute_own_files(&offered, &self.file_rows);
        self.file_rows.iter().for_each(|row| self.hold.add(row.id.file_name()));
        let present = intact_state_files(&self.store)?;
        let lacking = self.file_rows.iter().filter(|row| !present(row.id));
        let mut lacking: BTreeSet<u64> = lacking.map(|row| row.id.name).collect();
        for FileRow { id, .. } in offered {
            if lacking.remove(&id.name) {
                let kind = ExpectedKind::State(id);
                self.awaited.push(ExpectedFile { kind, begin, bytes: id.bytes });
            }
            begin = begin.saturating_add(id.bytes);
        }
        // An own file may have turned out to be damaged since the transfer began. The next one does without it.
        if begin != self.info.bytes || !lacking.is_empty() {
            return Err(self.other_snapshot_error());
        }
        self.awaited.reverse();
        // Transfers that were given up must not pile up until this one has no room.
        self.awaited.iter().for_each(|piece| self.hold.add(incoming_name(piece, &self.temporary)));
        Snapshots { store: Arc::clone(&self.store) }.prune(LogId::default())
    }

    /// Reads the snapshot's own file to its end; returns `true` if it is undamaged and the one that the leader offered.
    fn is_main_file_intact(&self) -> Result<bool, SnapshotError> {
        let id = self.store.snapshot_id(self.info.id);
        let mut reader = SectionReader::open(&*self.store.disk, &self.temporary, id)?;
        while reader.next()?.is_some() {}
        Ok(reader.bytes() == self.info.file_bytes && reader.end.checksum == self.info.checksum)
    }

    /// Removes the incompletely received snapshot files to free their space.
    fn remove_incomplete_files(&mut self) {
        if let Some(incoming) = self.now.take() {
            // Best effort, because everything can be received again.
            drop(self.store.remove(&incoming.name));
        }
        drop(self.store.remove(&self.temporary));
    }
}

/// Returns a test for the state files that the directory has, and in which no damage was found.
fn intact_state_files(
    store: &SnapshotDirectory,
) -> Result<impl Fn(StateFileId) -> bool + use<>, SnapshotError> {
    let names = store.full_names()?;
    let damaged = locked(&store.damaged).clone();
    Ok(move |id: StateFileId| names.contains(&id.file_name()) && !damaged.contains_key(&id.name))
}

/// Returns the temporary name of a snapshot file that is being received, such as
/// `snap/120-3-0badcafe.recv`. The checksum distinguishes snapshots of the same entry.
fn temporary_name(info: &SnapshotInfo) -> String {
    let (index, term) = (info.id.index.0, info.id.term.0);
    format!("{SNAPSHOT_DIR}/{index}-{term}-{:08x}.recv", info.checksum)
}

/// Returns the name that a file has while it is received. `main` is that of the snapshot's own file.
fn incoming_name(piece: &ExpectedFile, main: &str) -> String {
    match piece.kind {
        ExpectedKind::Main => main.to_owned(),
        ExpectedKind::State(id) => format!("{}.recv", id.file_name()),
    }
}
