//! Receives a snapshot in pieces, over any number of connections. Received bytes stay in a
//! temporary file, named after the snapshot and its checksum, so that a later start or another
//! sender of the same snapshot can continue. The snapshot is valid once all of it was verified.

use std::io;
use std::sync::Arc;

use super::reader::SnapshotReader;
use super::section::{FileId, SectionReader};
use super::{
    FileRemovalGuard, SNAPSHOT_DIR, SnapshotDirectory, SnapshotInfo, SnapshotPart, file_name,
    sealed_name,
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
    /// Sealed parts still to be received, the next one last.
    parts: Vec<ExpectedFile>,
    /// File that is being received; `None` once all are complete.
    now: Option<IncomingFile>,
}

/// A snapshot file to be received, and its place in the concatenation of all files.
#[derive(Clone, Debug)]
struct ExpectedFile {
    part: Option<u64>,
    begin: u64,
    bytes: u64,
    checksum: u32,
}

#[derive(Debug)]
struct IncomingFile {
    piece: ExpectedFile,
    name: String,
    file: Arc<dyn DiskFile>,
    have: u64,
    unsynced: usize,
}

impl IncomingFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(&[bytes], self.have)?;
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
    ) -> Result<Self, SnapshotError> {
        store.make_dir()?;
        let temporary = temporary_name(&info);
        let mut hold = FileRemovalGuard::new(store);
        hold.add(temporary.clone());
        let piece =
            ExpectedFile { part: None, begin: 0, bytes: info.file_bytes, checksum: info.checksum };
        let (store, now, parts) = (Arc::clone(store), None, Vec::new());
        let mut receiver = Self { store, info, hold, temporary, parts, now };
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
    pub fn finish(self) -> Result<SnapshotInfo, SnapshotError> {
        assert!(self.now.is_none(), "a snapshot counts once all of it came");
        let reader = SnapshotReader::open(&self.store, self.info.id, self.temporary.clone());
        let verified = reader.and_then(|reader| reader.verify().map(|()| reader.info()));
        let verified = verified.and_then(|found| {
            if found == self.info { Ok(found) } else { Err(self.other_snapshot_error()) }
        });
        if let Err(error @ SnapshotError::Damaged { .. }) = verified {
            self.store.remove(&self.temporary)?;
            return Err(error);
        }
        let info = verified?;
        // The names of new sealed parts must be durable before that of the snapshot that uses them.
        self.store.sync_names()?;
        self.store.rename(&self.temporary, &file_name(info.id))?;
        self.store.sync_names()?;
        Ok(info)
    }

    fn other_snapshot_error(&self) -> SnapshotError {
        let file = self.store.disk.path(&self.temporary);
        SnapshotError::Damaged { file, offset: 0, what: "not the snapshot that was offered".into() }
    }

    /// Opens or creates the next snapshot file to be received.
    fn open_incoming_file(&mut self, piece: ExpectedFile) -> Result<(), SnapshotError> {
        let name = piece.part.map_or_else(|| self.temporary.clone(), receiving_name);
        self.hold.add(name.clone());
        let disk = &self.store.disk;
        let file = match disk.open(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(&name),
            opened => opened,
        };
        let file = file.map_err(|source| self.store.error(&name, "make", source))?;
        let have = file.bytes().map_err(|source| self.store.error(&name, "measure", source))?;
        let have = have.min(piece.bytes);
        self.now = Some(IncomingFile { piece, name, file, have, unsynced: 0 });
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
            while let Some(piece) = self.parts.pop() {
                if !self.has_sealed_part(&piece) {
                    self.open_incoming_file(piece)?;
                    break;
                }
            }
        }
        Ok(())
    }

    fn accept_file(&mut self, incoming: &IncomingFile) -> Result<(), SnapshotError> {
        let synced = incoming.file.sync_all();
        synced.map_err(|source| self.store.error(&incoming.name, "sync", source))?;
        let id = match incoming.piece.part {
            Some(part) => self.store.sealed_id(part),
            None => self.store.snapshot_id(self.info.id),
        };
        if !self.is_file_intact(&incoming.name, id, &incoming.piece)? {
            return Err(self.other_snapshot_error());
        }
        match incoming.piece.part {
            Some(part) => self.store.rename(&incoming.name, &sealed_name(part)),
            None => self.plan_sealed_parts(),
        }
    }

    /// Lists all sealed parts of the snapshot. Those that this member already has are skipped
    /// later.
    fn plan_sealed_parts(&mut self) -> Result<(), SnapshotError> {
        let id = self.store.snapshot_id(self.info.id);
        let main = SectionReader::open(&*self.store.disk, &self.temporary, id)?;
        let mut begin = self.info.file_bytes;
        let mut seen = std::collections::BTreeSet::new();
        for row in super::reader::read_table(&main)? {
            let SnapshotPart::Sealed(part) = row.part else { continue };
            if seen.insert(part) {
                let (bytes, checksum) = (super::section::sealed_bytes(row.bytes), row.checksum);
                self.hold.add(sealed_name(part));
                self.parts.push(ExpectedFile { part: Some(part), begin, bytes, checksum });
                begin = begin.saturating_add(bytes);
            }
        }
        if begin != self.info.bytes {
            return Err(self.other_snapshot_error());
        }
        self.parts.reverse();
        Ok(())
    }

    /// Returns `true` if this member already has a sealed part of the snapshot, from an earlier
    /// snapshot or transfer.
    fn has_sealed_part(&self, piece: &ExpectedFile) -> bool {
        let Some(part) = piece.part else { return false };
        // A part that cannot be read is received again, like a damaged one.
        self.is_file_intact(&sealed_name(part), self.store.sealed_id(part), piece).unwrap_or(false)
    }

    /// Reads a snapshot file to its end; returns `true` if it is undamaged and the one that the
    /// leader offered.
    fn is_file_intact(
        &self,
        name: &str,
        id: FileId,
        piece: &ExpectedFile,
    ) -> Result<bool, SnapshotError> {
        let mut reader = SectionReader::open(&*self.store.disk, name, id)?;
        while reader.next()?.is_some() {}
        Ok(reader.bytes() == piece.bytes && reader.end.checksum == piece.checksum)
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

/// Returns the temporary name of a snapshot file that is being received, such as
/// `snap/120-3-0badcafe.recv`. The checksum distinguishes snapshots of the same entry.
fn temporary_name(info: &SnapshotInfo) -> String {
    let (index, term) = (info.id.index.0, info.id.term.0);
    format!("{SNAPSHOT_DIR}/{index}-{term}-{:08x}.recv", info.checksum)
}

fn receiving_name(part: u64) -> String {
    sealed_name(part).replace(".part", ".recv")
}
