//! Reads a snapshot, either as a stream to restore the state machine from, or in raw chunks to send
//! to a follower. Data for a restore is verified against its checksums before it is returned. Data
//! that is sent is verified by the receiver, and state files also by the sender.

use std::io::{self, Read};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftwright_core::LogId;

use super::file_list::{FileRow, ListedFile};
use super::section::{HEADER_BYTES, SectionKind, SectionReader};
use super::state_file::{RunningChecksum, Source, StateFile, StateFileId};
use super::{FileRemovalGuard, SnapshotDirectory, SnapshotInfo, locked};
use crate::error::SnapshotError;

/// An open snapshot. Its files are not removed while it is open.
#[derive(Debug)]
pub struct SnapshotReader {
    store: Arc<SnapshotDirectory>,
    info: SnapshotInfo,
    name: String,
    /// The snapshot's main file, positioned after the list of state files. It is kept open because
    /// another snapshot of the same entry may replace the file under the same name.
    pub(super) main: SectionReader,
    pub(super) file_rows: Vec<FileRow>,
    /// The files in the order in which they are sent, each with its start and end offset in the
    /// concatenation of all files.
    files: Vec<(SentFile, u64, u64)>,
    /// The name and running checksum of the state file that is being sent. The sender uses the
    /// checksum to find out if its own copy is corrupt.
    sending: Mutex<(u64, RunningChecksum)>,
    _hold: FileRemovalGuard,
}

/// One of the files that a snapshot transfer consists of.
#[derive(Clone, Copy, Debug)]
pub(super) enum SentFile {
    Main,
    State(StateFileId),
}

/// Reads the state machine's data from a snapshot, and verifies each section before returning it.
#[derive(Debug)]
pub struct StateReader {
    main: SectionReader,
    own: Vec<u8>,
    /// Bytes of the state machine in the sections that are still to be read.
    left: u64,
    /// Verified bytes that the caller has not read yet.
    ready: Bytes,
}

impl SnapshotReader {
    /// Opens the snapshot whose main file is `name`.
    pub(super) fn open(
        store: &Arc<SnapshotDirectory>,
        id: LogId,
        name: String,
    ) -> Result<Self, SnapshotError> {
        let mut hold = FileRemovalGuard::new(store);
        hold.add(name.clone());
        let mut main = SectionReader::open(&*store.disk, &name, store.snapshot_id(id))?;
        let file_rows = read_file_rows(&mut main)?;
        let mut files = vec![(SentFile::Main, 0, main.bytes())];
        let mut bytes = main.bytes();
        // Add the state files if they are stored separately, and not embedded in the main file.
        if main.embedded_bytes == Some(0) {
            for FileRow { id, .. } in &file_rows {
                hold.add(id.file_name());
                let Some(end) = bytes.checked_add(id.bytes) else {
                    return Err(main.corrupt(0, "the list of state files is invalid"));
                };
                files.push((SentFile::State(*id), bytes, end));
                bytes = end;
            }
        }
        let (file_bytes, checksum) = (main.bytes(), main.end.checksum);
        let info = SnapshotInfo { id, file_bytes, bytes, checksum };
        let (store, sending) = (Arc::clone(store), Mutex::default());
        Ok(Self { store, info, name, main, file_rows, files, sending, _hold: hold })
    }

    /// Returns `true` if the snapshot lists state files.
    #[must_use]
    pub const fn lists_files(&self) -> bool {
        !self.file_rows.is_empty()
    }

    /// Opens the state files that the snapshot lists, without reading them.
    pub fn state_files(&self) -> Result<Vec<ListedFile>, SnapshotError> {
        self.open_state_files(false)
    }

    /// Like [`Self::state_files`], but a missing file is only recorded as corrupt, and reads of it
    /// fail.
    pub fn state_files_despite_gaps(&self) -> Result<Vec<ListedFile>, SnapshotError> {
        self.open_state_files(true)
    }

    fn open_state_files(&self, allows_gaps: bool) -> Result<Vec<ListedFile>, SnapshotError> {
        let is_embedded = self.main.embedded_bytes > Some(0);
        let mut base = HEADER_BYTES as u64;
        // Files that do not fit into the descriptor cache must keep their names.
        let must_reopen = !is_embedded && self.file_rows.len() > self.store.descriptors.capacity();
        let protection = if must_reopen { self.store.disk.protect(&self.name) } else { None };
        let open = |FileRow { id, span, label }: &FileRow| {
            let mut file = if is_embedded {
                let source = Source::Open(Arc::clone(&self.main.file));
                let file = StateFile::new(&self.store, *id, source, base, self.path());
                base += id.bytes;
                file
            } else {
                match StateFile::open(&self.store, *id) {
                    Err(SnapshotError::Corrupt { .. }) if allows_gaps => {
                        StateFile::unopened(&self.store, *id)
                    }
                    opened => opened?,
                }
            };
            file.protection.clone_from(&protection);
            Ok(ListedFile { file: Arc::new(file), span: *span, label: label.clone() })
        };
        self.file_rows.iter().map(open).collect()
    }

    /// Returns the identity, size and checksum of the snapshot.
    #[must_use]
    pub fn info(&self) -> SnapshotInfo {
        self.info
    }

    /// Returns the ID of the cluster that the snapshot belongs to.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.store.cluster
    }

    /// Returns a reader for the state machine's data, positioned at its start.
    ///
    /// A snapshot also contains the server's own data, such as the configuration and the client
    /// sessions. This method reads that data, and [`StateReader::take_server_bytes`] returns it.
    pub fn contents(&self) -> Result<StateReader, SnapshotError> {
        let mut main = self.main.clone();
        let mut own = Vec::new();
        while (own.len() as u64) < main.end.own_bytes {
            match main.next()? {
                Some((section, body)) if section.kind == SectionKind::Own => own.extend(body),
                _ => break,
            }
        }
        if own.len() as u64 != main.end.own_bytes {
            let what = "the length of the OWN sections does not match the end section";
            return Err(main.corrupt(0, what));
        }
        Ok(StateReader { left: main.end.state_bytes, main, own, ready: Bytes::new() })
    }

    /// Converts an `io::Error` from reading or restoring this snapshot into a [`SnapshotError`].
    ///
    /// Corruption that this crate detected is returned as the original error. Other `InvalidData`
    /// errors, as well as `Unsupported` and `UnexpectedEof`, become [`SnapshotError::Unusable`].
    /// All remaining errors become [`SnapshotError::Io`].
    #[must_use]
    pub fn unusable(&self, error: io::Error) -> SnapshotError {
        let file = self.path();
        match error.kind() {
            io::ErrorKind::InvalidData => match error.downcast() {
                Ok(corruption) => corruption,
                Err(source) => SnapshotError::Unusable { file, source },
            },
            io::ErrorKind::Unsupported | io::ErrorKind::UnexpectedEof => {
                SnapshotError::Unusable { file, source: error }
            }
            _ => SnapshotError::Io { doing: "read", path: file, source: error },
        }
    }

    /// Returns the path of the snapshot's file.
    #[must_use]
    pub fn path(&self) -> std::path::PathBuf {
        self.store.disk.path(&self.name)
    }

    /// Reads the whole snapshot and verifies it.
    pub fn verify(&self) -> Result<(), SnapshotError> {
        self.verify_with_progress(&mut |_| {})
    }

    /// Reads and verifies the whole snapshot. Calls `progress` with the number of bytes of state
    /// machine data read so far.
    pub(super) fn verify_with_progress(
        &self,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), SnapshotError> {
        let mut done = 0;
        let mut count = |bytes: usize| {
            done += bytes as u64;
            progress(done);
        };
        let files = self.state_files()?;
        self.verify_own_file(&mut count)?;
        for listed in &files {
            listed.file.read_all(|bytes| {
                count(bytes.len());
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Verifies only the main file, without the state files. Calls `count` with the size of each
    /// section of state machine data.
    pub(super) fn verify_own_file(
        &self,
        count: &mut dyn FnMut(usize),
    ) -> Result<(), SnapshotError> {
        let mut contents = self.contents()?;
        while contents.load_next_section()? {
            count(std::mem::take(&mut contents.ready).len());
        }
        Ok(())
    }

    /// Returns the size in bytes of the state machine's data in the main file, which is what
    /// [`Self::contents`] yields.
    #[must_use]
    pub const fn state_bytes(&self) -> u64 {
        self.main.end.state_bytes
    }

    /// Reads up to `bytes_max` raw bytes to send to a follower. `offset` refers to the
    /// concatenation of the main file and all state files. A read stops at the end of a file, and
    /// returns no bytes at the end of the snapshot.
    pub fn read_at(&self, offset: u64, bytes_max: usize) -> Result<Bytes, SnapshotError> {
        let position = self.files.partition_point(|(_, _, end)| *end <= offset);
        let Some((file, begin, end)) = self.files.get(position) else { return Ok(Bytes::new()) };
        let length = usize::try_from(end - offset).unwrap_or(usize::MAX).min(bytes_max);
        if let SentFile::State(id) = file {
            return self.read_state_file(*id, offset - begin, length);
        }
        let error = |source| self.store.error(&self.name, "read", source);
        let mut bytes = vec![0; length];
        let read = self.main.file.read_at(&mut bytes, offset - begin).map_err(error)?;
        bytes.truncate(read);
        if bytes.is_empty() && bytes_max > 0 {
            return Err(error(io::ErrorKind::UnexpectedEof.into()));
        }
        Ok(bytes.into())
    }

    /// Reads a chunk of a state file. If the file is read sequentially from its start, its checksum
    /// is verified with the last chunk.
    fn read_state_file(
        &self,
        id: StateFileId,
        offset: u64,
        length: usize,
    ) -> Result<Bytes, SnapshotError> {
        let file = StateFile::open(&self.store, id)?;
        let (name, checksum) = &mut *locked(&self.sending);
        if offset == 0 {
            (*name, *checksum) = (id.name, RunningChecksum::default());
        }
        let is_sequential = *name == id.name && checksum.offset == offset;
        let bytes = if is_sequential {
            file.read_next(checksum, length)?
        } else {
            file.read_bytes(offset, length)?
        };
        Ok(bytes.into())
    }
}

impl StateReader {
    /// Takes the server's own data, such as the configuration and the client sessions. A second
    /// call returns an empty vector.
    #[must_use]
    pub fn take_server_bytes(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.own)
    }

    /// Reads and verifies the next section of the state machine's data. At the end of the file,
    /// verifies the end section and returns `false`.
    fn load_next_section(&mut self) -> Result<bool, SnapshotError> {
        match self.main.next()? {
            None if self.left == 0 => Ok(false),
            Some((section, body))
                if section.kind == SectionKind::State && body.len() as u64 <= self.left =>
            {
                self.left -= body.len() as u64;
                self.ready = body.into();
                Ok(true)
            }
            _ => {
                let what = "the length of the STATE sections does not match the end section";
                Err(self.main.corrupt(0, what))
            }
        }
    }
}

impl Read for StateReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.ready.is_empty() {
            let more = self.load_next_section().map_err(SnapshotError::into_io)?;
            if !more {
                return Ok(0);
            }
        }
        let count = buffer.len().min(self.ready.len());
        buffer[..count].copy_from_slice(&self.ready.split_to(count));
        Ok(count)
    }
}

/// Reads the list of state files from the first sections of a main file, and checks it against the
/// file's header.
pub(super) fn read_file_rows(main: &mut SectionReader) -> Result<Vec<FileRow>, SnapshotError> {
    let rows = FileRow::decode_all(main.read_file_list()?.into());
    let is_complete = |rows: &Vec<FileRow>| match main.embedded_bytes {
        None => true,
        Some(0) => !rows.is_empty(),
        embedded => {
            embedded == rows.iter().try_fold(0_u64, |sum, row| sum.checked_add(row.id.bytes))
        }
    };
    rows.filter(is_complete).ok_or_else(|| main.corrupt(0, "the list of state files is invalid"))
}
