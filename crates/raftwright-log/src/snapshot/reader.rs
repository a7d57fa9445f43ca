//! Reads a snapshot: as a stream to restore from, and in pieces to send. Restored data is verified
//! by its checksums first; data that is sent is verified by the receiver.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::LogId;

use super::section::{
    HEADER_BYTES, SECTION_BYTES_MAX, SECTION_HEADER_BYTES, SectionKind, SectionReader,
};
use super::{
    FileRemovalGuard, PartRow, ROW_BYTES, SnapshotDirectory, SnapshotInfo, SnapshotPart,
    sealed_name,
};
use crate::error::SnapshotError;

/// An open snapshot. Its files are not removed while it is open.
#[derive(Debug)]
pub struct SnapshotReader {
    store: Arc<SnapshotDirectory>,
    info: SnapshotInfo,
    name: String,
    rows: Vec<PartRow>,
    /// Files in the order in which they are sent: name, begin and end in the stream of all files.
    files: Vec<(String, u64, u64)>,
    _hold: FileRemovalGuard,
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
        let main = SectionReader::open(&*store.disk, &name, store.snapshot_id(id))?;
        let rows = read_table(&main)?;
        let mut files = vec![(name.clone(), 0, main.bytes())];
        let mut bytes = main.bytes();
        let mut seen = BTreeSet::new();
        for row in &rows {
            let SnapshotPart::Sealed(part) = row.part else { continue };
            let file = sealed_name(part);
            hold.add(file.clone());
            let sealed = open_sealed(store, part, row)?;
            if seen.insert(part) {
                files.push((file, bytes, bytes + sealed.bytes()));
                bytes += sealed.bytes();
            }
        }
        let (file_bytes, checksum) = (main.bytes(), main.end.checksum);
        let info = SnapshotInfo { id, file_bytes, bytes, checksum };
        Ok(Self { store: Arc::clone(store), info, name, rows, files, _hold: hold })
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
        let id = self.store.snapshot_id(self.info.id);
        let main = SectionReader::open(&*self.store.disk, &self.name, id)?;
        if main.end.checksum != self.info.checksum {
            return Err(main.damaged(0, "another snapshot took its place"));
        }
        let mut reader = StateReader {
            snapshot: self,
            main,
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
        let (mut contents, mut done) = (self.contents()?, 0);
        while contents.load_next_section()? {
            done += std::mem::take(&mut contents.ready).len() as u64;
            progress(done);
        }
        Ok(())
    }

    /// Returns the size of each part of the state machine in this snapshot, in bytes.
    pub(super) fn part_bytes(&self) -> impl Iterator<Item = u64> {
        self.rows.iter().map(|row| row.bytes)
    }

    /// Reads bytes of the snapshot to send them to a follower, from `offset` in the concatenation
    /// of all files. Returns fewer than `bytes_max` where a file ends, and none at the end.
    pub fn read_at(&self, offset: u64, bytes_max: usize) -> Result<Bytes, SnapshotError> {
        let file = self.files.iter().find(|(_, begin, end)| (*begin..*end).contains(&offset));
        let Some((name, begin, end)) = file else { return Ok(Bytes::new()) };
        let error = |source| self.store.error(name, "read", source);
        let length = usize::try_from(end - offset).unwrap_or(usize::MAX).min(bytes_max);
        let mut bytes = vec![0; length];
        let file = self.store.disk.open(name).map_err(error)?;
        let read = file.read_at(&mut bytes, offset - begin).map_err(error)?;
        bytes.truncate(read);
        if bytes.is_empty() && bytes_max > 0 {
            return Err(error(io::ErrorKind::UnexpectedEof.into()));
        }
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
            let more = self.load_next_section().map_err(|error| match error {
                SnapshotError::Io { source, .. } => source,
                error => io::Error::new(io::ErrorKind::InvalidData, error),
            })?;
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
