//! The format of a snapshot's main file: a header, followed by checksummed sections of at most 1
//! MiB each.
//!
//! ```text
//! header           the cluster ID, and the index and term of the snapshot
//! state files      their contents, only in a saved (exported) snapshot
//! FILES sections   the list of state files, if there are any
//! OWN sections     the server's data
//! STATE sections   the state machine's data
//! END section      the number of sections, their sizes, and an overall checksum
//! ```
//!
//! The end section is read when the file is opened, so a truncated file is detected immediately.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use raftwright_core::{LogId, NUMBER_MAX};

use super::file_list::FileRow;
use super::state_file::Writing;
use super::streamed::StreamedFile;
use crate::disk::{Disk, DiskFile};
use crate::error::SnapshotError;
use crate::format::{DISK_FORMAT, le};

/// Size of the file's header in bytes.
pub(super) const HEADER_BYTES: usize = 128;
/// Size of a section's header in bytes.
const SECTION_HEADER_BYTES: usize = 32;
/// Maximum size of a section's body in bytes.
pub(super) const SECTION_BYTES_MAX: usize = 1024 * 1024;
/// Size of the end section's body in bytes.
const END_BODY_BYTES: usize = 32;
const END_BYTES: usize = SECTION_HEADER_BYTES + END_BODY_BYTES;

const MAGIC: [u8; 8] = *b"RAFTSNAP";
/// Feature bit for a snapshot that lists state files.
const LISTS_FILES: u64 = 1;
const SECTION_MAGIC: u32 = u32::from_le_bytes(*b"RSEC");

/// Kind of the bytes in a section of a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SectionKind {
    /// The server's own data.
    Own = 1,
    /// The state machine's data.
    State = 2,
    /// The last section.
    End = 4,
    /// The list of state files. It precedes all other sections.
    Files = 5,
}

/// The contents of a snapshot file's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileId {
    pub(super) cluster: u128,
    /// Last entry that the snapshot covers.
    pub(super) at: LogId,
    /// Total size of the state files that are embedded after the header. This is `None` if the
    /// snapshot lists no state files, and `Some(0)` if the listed files are stored separately.
    pub(super) embedded_bytes: Option<u64>,
}

/// Contents of the last section of a snapshot file: sizes and a checksum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EndSection {
    /// Number of sections before this one.
    pub(super) sections: u64,
    /// Bytes in the sections of kind `Own`.
    pub(super) own_bytes: u64,
    /// Bytes in the sections of kind `State`.
    pub(super) state_bytes: u64,
    /// Checksum of the file's header and of all section headers before this one.
    pub(super) checksum: u32,
}

/// The header of a section, which is the unit in which a snapshot file is verified.
#[derive(Clone, Copy, Debug)]
pub(super) struct Section {
    pub(super) kind: SectionKind,
    length: usize,
    body_crc: u32,
    bytes: [u8; SECTION_HEADER_BYTES],
}

impl FileId {
    pub(super) fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        le::put(&mut bytes, 0, &MAGIC);
        le::put(&mut bytes, 8, &DISK_FORMAT.to_le_bytes());
        le::put_u128(&mut bytes, 32, self.cluster);
        le::put_u64(&mut bytes, 48, self.at.index.0);
        le::put_u64(&mut bytes, 56, self.at.term.0);
        if let Some(embedded_bytes) = self.embedded_bytes {
            le::put_u64(&mut bytes, 16, LISTS_FILES);
            le::put_u64(&mut bytes, 64, embedded_bytes);
        }
        let crc = le::crc_without(&bytes, 12);
        le::put_u32(&mut bytes, 12, crc);
        bytes
    }

    /// Decodes the header of a snapshot file. `of` supplies the path for error messages.
    fn decode(bytes: &[u8; HEADER_BYTES], of: &SectionReader) -> Result<Self, SnapshotError> {
        let corrupt = |what| Err(of.corrupt(0, what));
        if !bytes.starts_with(&MAGIC) {
            return corrupt("invalid magic number: the file is not a snapshot, or is corrupt");
        }
        if le::u32_at(bytes, 12) != le::crc_without(bytes, 12) {
            return corrupt("the header does not match its checksum");
        }
        let (major, features) = (le::u16_at(bytes, 8), le::u64_at(bytes, 16));
        if major != DISK_FORMAT || features & !LISTS_FILES != 0 {
            let minor = le::u16_at(bytes, 10);
            let version = format!("{major}.{minor} with features {features:#x}");
            return Err(SnapshotError::UnknownFormat { file: of.path.clone(), version });
        }
        let at = LogId::new(le::u64_at(bytes, 48), le::u64_at(bytes, 56));
        let embedded_bytes = (features == LISTS_FILES).then(|| le::u64_at(bytes, 64));
        Ok(Self { cluster: le::u128_at(bytes, 32), at, embedded_bytes })
    }
}

impl Section {
    pub(super) fn encode(kind: SectionKind, body: &[u8]) -> [u8; SECTION_HEADER_BYTES] {
        let mut bytes = [0; SECTION_HEADER_BYTES];
        le::put_u32(&mut bytes, 0, SECTION_MAGIC);
        le::put_u32(&mut bytes, 8, kind as u32);
        le::put_u64(&mut bytes, 16, body.len() as u64);
        le::put_u32(&mut bytes, 24, crc32c::crc32c(body));
        let crc = le::crc_without(&bytes, 4);
        le::put_u32(&mut bytes, 4, crc);
        bytes
    }

    fn decode(bytes: &[u8; SECTION_HEADER_BYTES]) -> Result<Self, &'static str> {
        if le::u32_at(bytes, 0) != SECTION_MAGIC
            || le::u32_at(bytes, 4) != le::crc_without(bytes, 4)
        {
            return Err("a section's header does not match its checksum");
        }
        let kind = match le::u32_at(bytes, 8) {
            1 => SectionKind::Own,
            2 => SectionKind::State,
            4 => SectionKind::End,
            5 => SectionKind::Files,
            _ => return Err("a section has an unknown kind"),
        };
        let length = match usize::try_from(le::u64_at(bytes, 16)) {
            Ok(length) if length <= SECTION_BYTES_MAX => length,
            _ => return Err("a section is longer than the limit of 1 MiB"),
        };
        let body_crc = le::u32_at(bytes, 24);
        Ok(Self { kind, length, body_crc, bytes: *bytes })
    }
}

impl EndSection {
    pub(super) fn encode(&self) -> [u8; END_BODY_BYTES] {
        let mut bytes = [0; END_BODY_BYTES];
        le::put_u64(&mut bytes, 0, self.sections);
        le::put_u64(&mut bytes, 8, self.own_bytes);
        le::put_u64(&mut bytes, 16, self.state_bytes);
        le::put_u32(&mut bytes, 24, self.checksum);
        bytes
    }

    fn decode(bytes: &[u8; END_BODY_BYTES]) -> Option<Self> {
        let at = |offset| le::u64_at(bytes, offset);
        let (sections, own_bytes, state_bytes) = (at(0), at(8), at(16));
        let highest = [sections, own_bytes, state_bytes].into_iter().max();
        let checksum = le::u32_at(bytes, 24);
        let end = Self { sections, own_bytes, state_bytes, checksum };
        (highest < Some(NUMBER_MAX)).then_some(end)
    }
}

/// Reads and verifies the sections of a snapshot file, one after another.
#[derive(Clone, Debug)]
pub(super) struct SectionReader {
    pub(super) file: Arc<dyn DiskFile>,
    /// See [`FileId::embedded_bytes`].
    pub(super) embedded_bytes: Option<u64>,
    path: PathBuf,
    bytes: u64,
    pub(super) end: EndSection,
    /// Offset of the next section, number of sections so far, and checksum so far.
    offset: u64,
    sections: u64,
    checksum: u32,
}

impl SectionReader {
    /// Opens a snapshot file, checks that its header matches `id`, and reads its end section.
    pub(super) fn open(disk: &dyn Disk, name: &str, id: FileId) -> Result<Self, SnapshotError> {
        let (reader, found) = Self::begin(disk, name)?;
        if found.cluster != id.cluster {
            let (found, ours) = (found.cluster, id.cluster);
            let what = format!(
                "the snapshot is from cluster {found:032x}, but this is cluster {ours:032x}"
            );
            return Err(SnapshotError::OtherCluster { file: reader.path, what });
        }
        if found.at != id.at {
            return Err(
                reader.corrupt(0, "the index and term in the header do not match the file name")
            );
        }
        reader.read_end()
    }

    /// Opens a snapshot file whose cluster and last entry are not known in advance, and returns its
    /// header too.
    pub(super) fn open_unidentified(
        disk: &dyn Disk,
        name: &str,
    ) -> Result<(Self, FileId), SnapshotError> {
        let (reader, id) = Self::begin(disk, name)?;
        let (index, term) = (id.at.index.0, id.at.term.0);
        if index == 0 || index.max(term) >= NUMBER_MAX {
            return Err(reader.corrupt(0, "the snapshot's index or term is out of range"));
        }
        Ok((reader.read_end()?, id))
    }

    fn begin(disk: &dyn Disk, name: &str) -> Result<(Self, FileId), SnapshotError> {
        let path = disk.path(name);
        let io = |source| SnapshotError::Io { doing: "read", path: disk.path(name), source };
        let file = disk.open(name).map_err(io)?;
        let bytes = file.bytes().map_err(io)?;
        let (end, offset) = (EndSection::default(), HEADER_BYTES as u64);
        let mut reader =
            Self { file, embedded_bytes: None, path, bytes, end, offset, sections: 0, checksum: 0 };
        if bytes < (HEADER_BYTES + END_BYTES) as u64 {
            return Err(reader.corrupt(0, "the file is truncated"));
        }
        let mut header = [0; HEADER_BYTES];
        reader.read_exact(&mut header, 0)?;
        reader.checksum = crc32c::crc32c(&header);
        let id = FileId::decode(&header, &reader)?;
        reader.embedded_bytes = id.embedded_bytes;
        reader.offset = reader.offset.saturating_add(id.embedded_bytes.unwrap_or(0));
        if reader.offset > reader.end_section_offset() {
            return Err(reader.corrupt(0, "the file is truncated"));
        }
        Ok((reader, id))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the offset of the last section in the snapshot file.
    fn end_section_offset(&self) -> u64 {
        self.bytes - END_BYTES as u64
    }

    /// Reads and verifies the next section. At the end of the file, checks the end section against
    /// all sections read and returns `None`.
    pub(super) fn next(&mut self) -> Result<Option<(Section, Vec<u8>)>, SnapshotError> {
        let at = self.offset;
        if at == self.end_section_offset() {
            if self.end.sections != self.sections || self.end.checksum != self.checksum {
                return Err(
                    self.corrupt(at, "the end section does not match the sections before it")
                );
            }
            return Ok(None);
        }
        let (section, body) = self.read_section_at(at)?;
        self.checksum = crc32c::crc32c_append(self.checksum, &section.bytes);
        self.sections += 1;
        self.offset += (SECTION_HEADER_BYTES + section.length) as u64;
        Ok(Some((section, body)))
    }

    /// Reads the FILES sections at the start of the file, and returns their concatenated bodies.
    pub(super) fn read_file_list(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let mut list = Vec::new();
        while self.embedded_bytes.is_some() && self.offset < self.end_section_offset() {
            let mut head = [0; SECTION_HEADER_BYTES];
            self.read_exact(&mut head, self.offset)?;
            let section = Section::decode(&head).map_err(|what| self.corrupt(self.offset, what))?;
            if section.kind != SectionKind::Files {
                break;
            }
            if let Some((_, body)) = self.next()? {
                list.extend(body);
            }
        }
        Ok(list)
    }

    /// Reads and verifies the section of the snapshot file at the offset `at`.
    fn read_section_at(&self, at: u64) -> Result<(Section, Vec<u8>), SnapshotError> {
        let mut head = [0; SECTION_HEADER_BYTES];
        self.read_exact(&mut head, at)?;
        let section = Section::decode(&head).map_err(|what| self.corrupt(at, what))?;
        let body_at = at + SECTION_HEADER_BYTES as u64;
        if body_at + section.length as u64 > self.end_section_offset() {
            return Err(self.corrupt(at, "a section extends into the end section"));
        }
        let mut body = vec![0; section.length];
        self.read_exact(&mut body, body_at)?;
        if crc32c::crc32c(&body) != section.body_crc {
            return Err(self.corrupt(at, "a section does not match its checksum"));
        }
        Ok((section, body))
    }

    pub(super) fn corrupt(&self, offset: u64, what: &str) -> SnapshotError {
        SnapshotError::Corrupt { file: self.path.clone(), offset, what: what.into() }
    }

    fn read_end(self) -> Result<Self, SnapshotError> {
        let at = self.end_section_offset();
        let (mut head, mut body) = ([0; SECTION_HEADER_BYTES], [0; END_BODY_BYTES]);
        self.read_exact(&mut head, at)?;
        self.read_exact(&mut body, at + SECTION_HEADER_BYTES as u64)?;
        if let Ok(section) = Section::decode(&head)
            && (section.kind, section.length) == (SectionKind::End, END_BODY_BYTES)
            && section.body_crc == crc32c::crc32c(&body)
            && let Some(end) = EndSection::decode(&body)
        {
            return Ok(Self { end, ..self });
        }
        Err(self.corrupt(at, "the end section is missing or invalid; the file may be truncated"))
    }

    fn read_exact(&self, buffer: &mut [u8], offset: u64) -> Result<(), SnapshotError> {
        let read = self.file.read_at(buffer, offset).map_err(|source| SnapshotError::Io {
            doing: "read",
            path: self.path.clone(),
            source,
        })?;
        if read < buffer.len() {
            return Err(self.corrupt(offset, "the file is truncated"));
        }
        Ok(())
    }
}

/// Writes a snapshot file from beginning to end, in sections with checksums.
#[derive(Debug)]
pub(super) struct SectionWriter {
    file: StreamedFile,
    sections: u64,
    checksum: u32,
    /// Size of the current section's body so far. In the write buffer, the body is preceded by a
    /// placeholder for the section header.
    body: usize,
}

impl SectionWriter {
    pub(super) fn create(disk: &dyn Disk, name: &str, id: FileId) -> io::Result<Self> {
        let mut file = StreamedFile::new(disk.create(name)?, Writing::Background);
        let header = id.encode();
        file.add(&header);
        Ok(Self { file, sections: 0, checksum: crc32c::crc32c(&header), body: 0 })
    }

    /// Appends the contents of a state file to a saved snapshot. Call it before adding any section.
    pub(super) fn embed(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.append(bytes)?;
        self.file.write()
    }

    /// Adds the list of state files, as the first sections.
    pub(super) fn add_file_list(&mut self, rows: &[FileRow]) -> io::Result<()> {
        let mut list = Vec::new();
        for row in rows {
            row.encode(&mut list);
        }
        self.add(SectionKind::Files, &list)?;
        self.flush(SectionKind::Files)
    }

    /// Appends bytes to the current section, and starts another section of the same kind whenever
    /// one is full.
    pub(super) fn add(&mut self, kind: SectionKind, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            if self.body == 0 {
                self.file.add(&[0; SECTION_HEADER_BYTES]);
            }
            let room = SECTION_BYTES_MAX - self.body;
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.file.add(now);
            self.body += now.len();
            bytes = later;
            if self.body == SECTION_BYTES_MAX {
                self.flush(kind)?;
            }
        }
        Ok(())
    }

    /// Completes the current section, if it is not empty. Call it before adding bytes of another
    /// kind.
    pub(super) fn flush(&mut self, kind: SectionKind) -> io::Result<()> {
        let body = std::mem::take(&mut self.body);
        if body == 0 {
            return Ok(());
        }
        let (head, body) =
            self.file.last_mut(SECTION_HEADER_BYTES + body).split_at_mut(SECTION_HEADER_BYTES);
        head.copy_from_slice(&Section::encode(kind, body));
        self.checksum = crc32c::crc32c_append(self.checksum, head);
        self.sections += 1;
        self.file.write()
    }

    /// Writes the end section and syncs the file. The caller must make its directory entry durable.
    pub(super) fn finish(mut self, own_bytes: u64, state_bytes: u64) -> io::Result<()> {
        let Self { sections, checksum, .. } = self;
        let end = EndSection { sections, own_bytes, state_bytes, checksum };
        let body = end.encode();
        self.file.add(&Section::encode(SectionKind::End, &body));
        self.file.add(&body);
        self.file.finish()
    }
}
