//! Reads a snapshot: as a stream to restore from, and in pieces to send. Restored data is verified
//! by its checksums first; data that is sent is verified by the receiver.

use std::io::{self, Read};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftwright_core::LogId;

use super::file_list::{FileRow, ListedFile};
use super::section::{HEADER_BYTES, SectionKind, SectionReader};
use super::state_file::{RunningChecksum, StateFile, StateFileId};
use super::{FileRemovalGuard, SnapshotDirectory, SnapshotInfo, locked};
use crate::error::SnapshotError;

/// An open snapshot. Its files are not removed while it is open.
#[derive(Debug)]
pub struct SnapshotReader {
    store: Arc<SnapshotDirectory>,
    info: SnapshotInfo,
    name: String,
    /// The snapshot's own file, after its list of state files. It stays open, because another snapshot of the same
    /// entry may take its name.
    pub(super) main: SectionReader,
    pub(super) file_rows: Vec<FileRow>,
    /// Files in the order in which they are sent, each with its begin and end in the stream of all files.
    files: Vec<(SentFile, u64, u64)>,
    /// Checksum of the state file that is being sent, and its name. The sender must learn if its own file is damaged.
    sending: Mutex<(u64, RunningChecksum)>,
    _hold: FileRemovalGuard,
}

#[derive(Debug)]
enum SentFile {
    Main,
    State(StateFileId),
}

/// Reads the state machine's data from a snapshot, and verifies it on the way.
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
    /// Opens a snapshot whose own file has this name.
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
        for FileRow { id, .. } in file_rows.iter().filter(|_| main.embedded_bytes == Some(0)) {
            hold.add(id.file_name());
            let end = bytes.checked_add(id.bytes);
            let end = end.ok_or_else(|| main.damaged(0, "the list of files is damaged"))?;
            files.push((SentFile::State(*id), bytes, end));
            bytes = end;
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
        let is_embedded = self.main.embedded_bytes > Some(0);
        let mut base = HEADER_BYTES as u64;
        let open = |FileRow { id, span, label }: &FileRow| {
            let file = if is_embedded {
                let file = Arc::clone(&self.main.file);
                let file = StateFile::new(&self.store, *id, file, base, self.path());
                base += id.bytes;
                file
            } else {
                StateFile::open(&self.store, *id)?
            };
            Ok(ListedFile { file: Arc::new(file), span: *span, label: label.clone() })
        };
        self.file_rows.iter().map(open).collect()
    }

    /// Returns the identity, size and checksum of the snapshot.
    #[must_use]
    pub fn info(&self) -> SnapshotInfo {
        self.info
    }

    /// Returns the id of the cluster that the snapshot belongs to.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.store.cluster
    }

    /// Begins to read the snapshot's data from the start. The returned reader has already read the
    /// bytes that the server added to those of the state machine.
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
            let what = "the OWN sections do not have the length that the last section names";
            return Err(main.damaged(0, what));
        }
        Ok(StateReader { left: main.end.state_bytes, main, own, ready: Bytes::new() })
    }

    /// Converts the error with which reading or using a snapshot's data failed.
    #[must_use]
    pub fn unusable(&self, error: io::Error) -> SnapshotError {
        let file = self.path();
        match error.kind() {
            io::ErrorKind::InvalidData => match error.downcast() {
                Ok(damage) => damage,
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

    /// Reads the whole snapshot and verifies it; `progress` gets the number of bytes of the state
    /// machine read so far.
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
        files.iter().try_for_each(|listed| {
            listed.file.read_all(|bytes| {
                count(bytes.len());
                Ok(())
            })
        })
    }

    /// Verifies the snapshot without its state files; `count` gets the size of each piece.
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

    /// Returns the number of bytes that [`Self::contents`] has for the state machine.
    #[must_use]
    pub const fn state_bytes(&self) -> u64 {
        self.main.end.state_bytes
    }

    /// Reads bytes of the snapshot to send them to a follower, from `offset` in the concatenation
    /// of all files. Returns fewer than `bytes_max` where a file ends, and none at the end.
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

    /// Reads bytes of a state file. If it is read in order from its beginning, it is verified at its end.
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
        let bytes = match (*name, checksum.offset) == (id.name, offset) {
            true => file.read_next(checksum, length)?,
            false => file.read_bytes(offset, length)?,
        };
        Ok(bytes.into())
    }
}

impl StateReader {
    /// Takes the bytes in the snapshot that the server added to those of the state machine;
    /// afterwards none are left.
    #[must_use]
    pub fn take_server_bytes(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.own)
    }

    /// Reads and verifies the next section of the state machine's data. Returns `false` at the end of the file, which is
    /// verified too.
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
                let what = "the STATE sections do not have the length that the last section names";
                Err(self.main.damaged(0, what))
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

/// Reads the list of state files, with which the sections of the snapshot file begin.
pub(super) fn read_file_rows(main: &mut SectionReader) -> Result<Vec<FileRow>, SnapshotError> {
    let rows = FileRow::decode_all(main.read_file_list()?.into());
    let is_complete = |rows: &Vec<FileRow>| match main.embedded_bytes {
        None => true,
        Some(0) => !rows.is_empty(),
        embedded => {
            embedded == rows.iter().try_fold(0_u64, |sum, row| sum.checked_add(row.id.bytes))
        }
    };
    rows.filter(is_complete).ok_or_else(|| main.damaged(0, "the list of files is damaged"))
}
