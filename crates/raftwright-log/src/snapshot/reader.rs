//! Reads a snapshot: as a stream to restore from, and in pieces to send. Restored data is verified
//! by its checksums first; data that is sent is verified by the receiver.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftwright_core::LogId;

use super::file_list::{FileRow, ListedFile};
use super::section::{
    HEADER_BYTES, SECTION_BYTES_MAX, SECTION_HEADER_BYTES, SectionKind, SectionReader,
};
use super::state_file::{RunningChecksum, StateFile, StateFileId};
use super::{
    FileRemovalGuard, PartRow, ROW_BYTES, SnapshotDirectory, SnapshotInfo, SnapshotPart, locked,
    sealed_name,
};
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
    rows: Vec<PartRow>,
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
    Sealed(String),
    State(StateFileId),
}

/// Reads the state machine's data from a snapshot, and verifies it on the way.
#[derive(Debug)]
pub struct StateReader<'a> {
    snapshot: &'a SnapshotReader,
    main: SectionReader,
    own: Vec<u8>,
    /// Section of the main file that was read ahead.
    ahead: Option<(SectionKind, u32, Vec<u8>)>,
    /// Number of the current part, bytes left in it, and its file if it is sealed.
    part: usize,
    left: u64,
    sealed: Option<SectionReader>,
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
        let rows = read_table(&main)?;
        let file_rows = read_file_rows(&mut main)?;
        let mut files = vec![(SentFile::Main, 0, main.bytes())];
        let mut bytes = main.bytes();
        let mut seen = BTreeSet::new();
        for row in &rows {
            let SnapshotPart::Sealed(part) = row.part else { continue };
            let file = sealed_name(part);
            hold.add(file.clone());
            let sealed = open_sealed(store, part, row)?;
            if seen.insert(part) {
                files.push((SentFile::Sealed(file), bytes, bytes + sealed.bytes()));
                bytes += sealed.bytes();
            }
        }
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
        Ok(Self { store, info, name, main, rows, file_rows, files, sending, _hold: hold })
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

    /// Returns the parts of the state machine in this snapshot, in order.
    #[must_use]
    pub fn parts(&self) -> Vec<SnapshotPart> {
        self.rows.iter().map(|row| row.part).collect()
    }

    /// Begins to read the snapshot's data from the start. The returned reader has already read the
    /// bytes that the server added to those of the state machine.
    pub fn contents(&self) -> Result<StateReader<'_>, SnapshotError> {
        let mut reader = StateReader {
            snapshot: self,
            main: self.main.clone(),
            own: Vec::new(),
            ahead: None,
            part: 0,
            left: 0,
            sealed: None,
            ready: Bytes::new(),
        };
        reader.read_server_bytes()?;
        reader.enter_part()?;
        Ok(reader)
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
        self.verify_parts(&mut count)?;
        files.iter().try_for_each(|listed| {
            listed.file.read_all(|bytes| {
                count(bytes.len());
                Ok(())
            })
        })
    }

    /// Verifies the snapshot without its state files; `count` gets the size of each piece.
    pub(super) fn verify_parts(&self, count: &mut dyn FnMut(usize)) -> Result<(), SnapshotError> {
        let mut contents = self.contents()?;
        while contents.load_next_section()? {
            count(std::mem::take(&mut contents.ready).len());
        }
        Ok(())
    }

    /// Returns the size of each part of the state machine in this snapshot, in bytes.
    pub fn part_bytes(&self) -> impl Iterator<Item = u64> {
        self.rows.iter().map(|row| row.bytes)
    }

    /// Reads bytes of the snapshot to send them to a follower, from `offset` in the concatenation
    /// of all files. Returns fewer than `bytes_max` where a file ends, and none at the end.
    pub fn read_at(&self, offset: u64, bytes_max: usize) -> Result<Bytes, SnapshotError> {
        let position = self.files.partition_point(|(_, _, end)| *end <= offset);
        let Some((file, begin, end)) = self.files.get(position) else { return Ok(Bytes::new()) };
        let length = usize::try_from(end - offset).unwrap_or(usize::MAX).min(bytes_max);
        let (name, file) = match file {
            SentFile::Main => (&self.name, Ok(Arc::clone(&self.main.file))),
            SentFile::Sealed(name) => (name, self.store.disk.open(name)),
            SentFile::State(id) => return self.read_state_file(*id, offset - begin, length),
        };
        let error = |source| self.store.error(name, "read", source);
        let file = file.map_err(error)?;
        let mut bytes = vec![0; length];
        let read = file.read_at(&mut bytes, offset - begin).map_err(error)?;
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

impl StateReader<'_> {
    /// Takes the bytes in the snapshot that the server added to those of the state machine;
    /// afterwards none are left.
    #[must_use]
    pub fn take_server_bytes(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.own)
    }

    fn read_server_bytes(&mut self) -> Result<(), SnapshotError> {
        while let Some((section, body)) = self.main.next()? {
            if section.kind != SectionKind::Own {
                self.ahead = Some((section.kind, section.part, body));
                break;
            }
            self.own.extend_from_slice(&body);
        }
        if self.own.len() as u64 != self.main.end.own_bytes {
            return Err(self.main.damaged(
                0,
                "the OWN sections do not have the length that the last section names",
            ));
        }
        Ok(())
    }

    /// Begins to read the next part of the state machine from the snapshot.
    fn enter_part(&mut self) -> Result<(), SnapshotError> {
        self.sealed = None;
        if let Some(row) = self.snapshot.rows.get(self.part) {
            self.left = row.bytes;
            if let SnapshotPart::Sealed(name) = row.part {
                self.sealed = Some(open_sealed(&self.snapshot.store, name, row)?);
            }
        }
        Ok(())
    }

    /// Reads and verifies the next section of the snapshot's data; returns `false` at the end of
    /// all parts.
    fn load_next_section(&mut self) -> Result<bool, SnapshotError> {
        while self.part < self.snapshot.rows.len() {
            if let Some(sealed) = &mut self.sealed {
                // Reads on when all bytes have arrived, because the end of the file is verified
                // too.
                if let Some((section, body)) = sealed.next()? {
                    let long = body.len() as u64 > self.left;
                    if long || section.kind != SectionKind::Part {
                        return Err(sealed.damaged(0, "other sections than the part has"));
                    }
                    self.left -= body.len() as u64;
                    self.ready = body.into();
                    return Ok(true);
                }
                self.leave_part()?;
            } else if self.left > 0 {
                let next = self.next_main_section()?;
                let wanted = u32::try_from(self.part).unwrap_or(u32::MAX);
                let right = next.filter(|(kind, part, body)| {
                    *kind == SectionKind::Part && *part == wanted && body.len() as u64 <= self.left
                });
                let Some((_, _, body)) = right else {
                    return Err(self.main.damaged(0, "other sections than the list of parts says"));
                };
                self.left -= body.len() as u64;
                self.ready = body.into();
                return Ok(true);
            } else {
                self.leave_part()?;
            }
        }
        self.check_file_end().map(|()| false)
    }

    fn leave_part(&mut self) -> Result<(), SnapshotError> {
        if self.left > 0 {
            return Err(self.main.damaged(0, "a part is shorter than the list of parts says"));
        }
        let part = self.snapshot.rows.get(self.part).map(|row| row.part);
        if let Some(SnapshotPart::Sealed(name)) = part {
            self.snapshot.store.lock_proven().insert(name);
        }
        self.part += 1;
        self.enter_part()
    }

    /// Reads and verifies the rest of the snapshot file after the state machine's data: the list of
    /// parts, and the last section.
    fn check_file_end(&mut self) -> Result<(), SnapshotError> {
        while let Some((kind, ..)) = self.next_main_section()? {
            if kind != SectionKind::Table {
                return Err(self.main.damaged(0, "other sections than the list of parts says"));
            }
        }
        Ok(())
    }

    /// Returns the next section of the snapshot's own file, with its kind and its part's number.
    fn next_main_section(&mut self) -> Result<Option<(SectionKind, u32, Vec<u8>)>, SnapshotError> {
        match self.ahead.take() {
            None => Ok(self.main.next()?.map(|(head, body)| (head.kind, head.part, body))),
            ahead => Ok(ahead),
        }
    }
}

impl Read for StateReader<'_> {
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

/// Opens the file of a sealed part, and checks that it is the one that the snapshot lists.
fn open_sealed(
    store: &SnapshotDirectory,
    name: u64,
    row: &PartRow,
) -> Result<SectionReader, SnapshotError> {
    let file = SectionReader::open(&*store.disk, &sealed_name(name), store.sealed_id(name));
    let file = match file {
        Err(SnapshotError::Io { path, source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            let what = "a part of a snapshot is missing".into();
            return Err(SnapshotError::Damaged { file: path, offset: 0, what });
        }
        file => file?,
    };
    if (file.end.checksum, file.end.part_bytes) != (row.checksum, row.bytes) {
        return Err(file.damaged(0, "another part than the snapshot names"));
    }
    Ok(file)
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

/// Reads the list of the state machine's parts, which is near the end of the snapshot file.
pub(super) fn read_table(main: &SectionReader) -> Result<Vec<PartRow>, SnapshotError> {
    let damaged = || main.damaged(0, "the list of parts is damaged");
    let body_bytes = main.end.parts.checked_mul(ROW_BYTES as u64).ok_or_else(damaged)?;
    let sections = body_bytes.div_ceil(SECTION_BYTES_MAX as u64);
    let table_bytes = body_bytes.checked_add(sections * SECTION_HEADER_BYTES as u64);
    let begin = main.end_section_offset().checked_sub(table_bytes.ok_or_else(damaged)?);
    let begin = begin.filter(|at| *at >= HEADER_BYTES as u64);
    let mut at = begin.ok_or_else(damaged)?;
    let mut rest = Vec::new();
    for _ in 0..sections {
        let (section, body) = main.read_section_at(at)?;
        if section.kind != SectionKind::Table {
            return Err(damaged());
        }
        at += (SECTION_HEADER_BYTES + body.len()) as u64;
        rest.extend_from_slice(&body);
    }
    let (whole, cut) = rest.as_chunks::<ROW_BYTES>();
    let rows: Vec<_> =
        whole.iter().map(PartRow::decode).collect::<Option<_>>().ok_or_else(damaged)?;
    let bytes = rows.iter().try_fold(0_u64, |sum, row| sum.checked_add(row.bytes));
    if !cut.is_empty() || at != main.end_section_offset() || bytes != Some(main.end.part_bytes) {
        return Err(damaged());
    }
    Ok(rows)
}
