//! Receives a snapshot from the leader in chunks, and can resume an interrupted transfer.
//!
//! The sender presents the snapshot as one byte stream: the main file, followed by the state files.
//! The receiver always says which offset it wants next, and skips the state files that it already
//! has. For example, with a main file of 1000 bytes and the state files A and B of 5000 bytes each:
//!
//! 1. The receiver downloads the offsets 0 to 999, verifies the main file, and reads its file list.
//! 2. It already has A, so it asks for offset 6000 next, and downloads and verifies B.
//! 3. It renames the main file to its final name. Only then does the snapshot exist.
//!
//! Partly received files are kept under temporary names. The main file's temporary name includes
//! the snapshot's ID and checksum, so a transfer can resume after a reconnect or a restart, even
//! from another sender of the same snapshot.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use raftwright_core::LogId;

use super::file_list::{FileRow, substitute_own_files};
use super::reader::{SentFile, SnapshotReader, read_file_rows};
use super::section::{SECTION_BYTES_MAX, SectionReader};
use super::state_file::{RunningChecksum, Source, StateFile, StateFileId};
use super::writer::TemporaryFile;
use super::{
    FileRemovalGuard, SNAPSHOT_DIR, SnapshotDirectory, SnapshotInfo, Snapshots, file_name, locked,
};
use crate::disk::DiskFile;
use crate::error::SnapshotError;

/// A file is synced whenever this many bytes have arrived, because a single large fsync at the end
/// would delay the log's fsyncs.
const UNSYNCED_MAX: usize = 4 * 1024 * 1024;

/// Receives a snapshot from the leader, and writes it to disk chunk by chunk.
#[derive(Debug)]
pub struct SnapshotReceiver {
    store: Arc<SnapshotDirectory>,
    info: SnapshotInfo,
    hold: FileRemovalGuard,
    /// Temporary name of the snapshot's main file.
    temporary: String,
    /// The state files that are still to be received, in reverse order.
    awaited: Vec<ExpectedFile>,
    /// Before the main file has arrived: this member's own state files that may be reused.
    /// Afterwards: the complete file list of the new snapshot.
    file_rows: Vec<FileRow>,
    /// The file that is being received, or `None` once all files are complete.
    current: Option<IncomingFile>,
}

/// A file to be received, with its offset and size in the concatenation of all files.
#[derive(Clone, Debug)]
struct ExpectedFile {
    kind: SentFile,
    begin: u64,
    bytes: u64,
}

/// The file that is being received.
#[derive(Debug)]
struct IncomingFile {
    piece: ExpectedFile,
    name: String,
    file: Arc<dyn DiskFile>,
    /// Number of bytes that the file has so far.
    have: u64,
    unsynced: usize,
    /// Running checksum of the received bytes, so that a state file need not be read again to
    /// verify it.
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
    /// Starts or resumes a transfer. `file_rows` are this member's own state files that may be
    /// reused.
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
        for row in &file_rows {
            hold.add(row.id.file_name());
        }

        let kind = SentFile::Main;
        let piece = ExpectedFile { kind, begin: 0, bytes: info.file_bytes };
        let (store, current, awaited) = (Arc::clone(store), None, Vec::new());
        let mut receiver = Self { store, info, hold, temporary, awaited, file_rows, current };
        receiver.open_incoming_file(piece)?;
        receiver.finish_incoming_file()?;
        Ok(receiver)
    }

    /// Returns the offset of the next byte that the leader must send, or `None` if the snapshot is
    /// complete.
    #[must_use]
    pub fn next_wanted_offset(&self) -> Option<u64> {
        self.current.as_ref().map(|incoming| incoming.piece.begin + incoming.have)
    }

    /// Writes a chunk that starts at `offset` in the snapshot's byte stream. Bytes that are not
    /// wanted are ignored.
    ///
    /// # Errors
    /// If a write fails or a completed file is corrupt. That file is removed and must be sent
    /// again. Drop this receiver after an error, and start a new one.
    pub fn add(&mut self, offset: u64, bytes: &[u8]) -> Result<(), SnapshotError> {
        while let Some(incoming) = &mut self.current {
            let wanted = incoming.piece.begin + incoming.have;
            if wanted < offset || wanted - offset >= bytes.len() as u64 {
                return Ok(());
            }
            let rest = &bytes[(wanted - offset) as usize..];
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

    /// Verifies the snapshot, and durably renames it to its final name. The caller must keep the
    /// previous snapshot until the log has been reset to the new one.
    ///
    /// # Panics
    /// If [`Self::next_wanted_offset`] is not `None`.
    pub fn finish(mut self) -> Result<SnapshotInfo, SnapshotError> {
        assert!(self.current.is_none(), "the snapshot has not been received completely");
        let reader = SnapshotReader::open(&self.store, self.info.id, self.temporary.clone());
        let verified = reader.and_then(|reader| {
            reader.verify_own_file(&mut |_| {})?;
            if reader.info() == self.info { Ok(reader) } else { Err(self.other_snapshot_error()) }
        });
        if let Err(error @ SnapshotError::Corrupt { .. }) = verified {
            self.store.remove(&self.temporary)?;
            return Err(error);
        }
        let reader = verified?;

        let relisted = if reader.file_rows == self.file_rows {
            None
        } else {
            Some(self.write_with_own_list(reader.main)?)
        };
        let name = relisted.as_ref().map_or(&self.temporary, |relisted| &relisted.name);
        // The directory entries of new state files must be durable before the snapshot that lists
        // them.
        self.store.sync_names()?;
        self.store.rename(name, &file_name(self.info.id))?;
        self.store.sync_names()?;
        // The new snapshot lists none of the files that were known to be corrupt.
        locked(&self.store.corrupt).clear();
        Ok(self.info)
    }

    /// Writes a copy of the received main file with this member's own file list, which differs from
    /// the leader's if local files were reused.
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
        let what = "the received data does not match the offered snapshot".into();
        SnapshotError::Corrupt { file, offset: 0, what }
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
        let file = file.map_err(|source| self.store.error(&name, "create", source))?;
        let have =
            file.bytes().map_err(|source| self.store.error(&name, "get the file size", source))?;
        let have = have.min(piece.bytes);
        let checksum = RunningChecksum::default();
        self.current = Some(IncomingFile { piece, name, file, have, unsynced: 0, checksum });
        Ok(())
    }

    /// If the current file is complete, verifies it and opens the next one. Repeats this while the
    /// next file is already complete from an earlier transfer.
    fn finish_incoming_file(&mut self) -> Result<(), SnapshotError> {
        while let Some(incoming) =
            self.current.take_if(|current| current.have == current.piece.bytes)
        {
            if let Err(error) = self.accept_file(&incoming) {
                // Remove the file, on a best-effort basis. Retrying a failed fsync would not be
                // safe, because the retry could succeed without writing the data.
                let _removed = self.store.remove(&incoming.name);
                return Err(error);
            }
            if let Some(piece) = self.awaited.pop() {
                self.open_incoming_file(piece)?;
            }
        }
        Ok(())
    }

    /// Syncs and verifies a completely received file.
    fn accept_file(&mut self, incoming: &IncomingFile) -> Result<(), SnapshotError> {
        let synced = incoming.file.sync_all();
        synced.map_err(|source| self.store.error(&incoming.name, "sync", source))?;
        let IncomingFile { name, piece, .. } = incoming;
        let is_intact = match piece.kind {
            SentFile::Main => self.is_main_file_intact()?,
            SentFile::State(id) => self.is_state_file_intact(incoming, id),
        };
        if !is_intact {
            return Err(self.other_snapshot_error());
        }
        match piece.kind {
            SentFile::Main => self.plan_other_files(),
            SentFile::State(id) => {
                self.store.rename(name, &id.file_name())?;
                locked(&self.store.not_reusable).remove(&id.name);
                Ok(())
            }
        }
    }

    /// Returns `true` if a received state file matches its checksum. If part of the file is from an
    /// earlier transfer, the file is read from disk to compute the checksum.
    fn is_state_file_intact(&self, incoming: &IncomingFile, id: StateFileId) -> bool {
        let mut checksum = incoming.checksum;
        // Use a throwaway `SnapshotDirectory`, so that a corrupt download is not recorded as
        // corruption of this member's own files.
        let throwaway = Arc::new(SnapshotDirectory::new(Arc::clone(&self.store.disk), 0));
        let path = self.store.disk.path(&incoming.name);
        let source = Source::Open(Arc::clone(&incoming.file));
        let file = StateFile::new(&throwaway, id, source, 0, path);
        while checksum.offset < id.bytes {
            if file.read_next(&mut checksum, SECTION_BYTES_MAX).is_err() {
                return false;
            }
        }
        !checksum.contradicts(id)
    }

    /// Reads the file list from the received main file, and queues the state files that this member
    /// does not have.
    fn plan_other_files(&mut self) -> Result<(), SnapshotError> {
        let id = self.store.snapshot_id(self.info.id);
        let mut main = SectionReader::open(&*self.store.disk, &self.temporary, id)?;
        let mut begin = self.info.file_bytes;
        let offered = read_file_rows(&mut main)?;
        self.file_rows = substitute_own_files(&offered, &self.file_rows);
        for row in &self.file_rows {
            self.hold.add(row.id.file_name());
        }

        let present = intact_state_files(&self.store)?;
        let lacking = self.file_rows.iter().filter(|row| !present(row.id));
        let mut lacking: BTreeSet<u64> = lacking.map(|row| row.id.name).collect();
        for FileRow { id, .. } in offered {
            if lacking.remove(&id.name) {
                let kind = SentFile::State(id);
                self.awaited.push(ExpectedFile { kind, begin, bytes: id.bytes });
            }
            begin = begin.saturating_add(id.bytes);
        }
        // `lacking` is not empty if a local file chosen for reuse was found corrupt after the
        // transfer began. The next transfer will not try to reuse that file.
        if begin != self.info.bytes || !lacking.is_empty() {
            return Err(self.other_snapshot_error());
        }
        self.awaited.reverse();

        // Remove the leftovers of abandoned transfers, so that they do not fill the disk. Protect
        // the partial files that this transfer can resume.
        for piece in &self.awaited {
            self.hold.add(incoming_name(piece, &self.temporary));
        }
        Snapshots { store: Arc::clone(&self.store) }.prune(LogId::default())
    }

    /// Reads the whole main file. Returns `true` if it has the size and checksum that the leader
    /// offered, and an error if a section is corrupt.
    fn is_main_file_intact(&self) -> Result<bool, SnapshotError> {
        let id = self.store.snapshot_id(self.info.id);
        let mut reader = SectionReader::open(&*self.store.disk, &self.temporary, id)?;
        while reader.next()?.is_some() {}
        Ok(reader.bytes() == self.info.file_bytes && reader.end.checksum == self.info.checksum)
    }

    /// Removes the incompletely received snapshot files to free their space.
    fn remove_incomplete_files(&mut self) {
        if let Some(incoming) = self.current.take() {
            // Best effort, because everything can be received again.
            let _removed = self.store.remove(&incoming.name);
        }
        // Best effort: pruning after the next snapshot also removes the file.
        let _removed = self.store.remove(&self.temporary);
    }
}

/// Returns a predicate that is `true` for state files that exist in the directory and are not known
/// to be corrupt.
fn intact_state_files(
    store: &SnapshotDirectory,
) -> Result<impl Fn(StateFileId) -> bool + use<>, SnapshotError> {
    let names = store.full_names()?;
    let corrupt = locked(&store.not_reusable).clone();
    Ok(move |id: StateFileId| names.contains(&id.file_name()) && !corrupt.contains(&id.name))
}

/// Returns the temporary name of a main file that is being received, such as
/// `snap/120-3-0badcafe.recv`. The checksum distinguishes different snapshots of the same entry.
fn temporary_name(info: &SnapshotInfo) -> String {
    let (index, term) = (info.id.index.0, info.id.term.0);
    format!("{SNAPSHOT_DIR}/{index}-{term}-{:08x}.recv", info.checksum)
}

/// Returns the temporary name of a file that is being received. `main` is the temporary name of the
/// main file.
fn incoming_name(piece: &ExpectedFile, main: &str) -> String {
    match piece.kind {
        SentFile::Main => main.to_owned(),
        SentFile::State(id) => format!("{}.recv", id.file_name()),
    }
}
