//! Reads etcd's write-ahead log (WAL).
//!
//! A WAL file is a sequence of frames. Each frame has an 8-byte length field, a `WalRecord` and
//! padding. The rest of the file is filled with zeros. Records are only ever appended, so the log is
//! the result of replaying them:
//!
//! ```text
//! record                 log afterwards
//! entry 7 of term 2      .. 7
//! entry 8 of term 2      .. 7 8
//! entry 8 of term 3      .. 7 8'     a new leader has overwritten entry 8
//! snapshot 7 of term 2   .. 7 8'     the member's own snapshot changes nothing
//! snapshot 90 of term 3  90          a leader's snapshot replaces the log
//! ```

use std::io::{self, Read};

use bytes::Bytes;
use prost::Message;

use super::corrupt;
use super::request::{ENTRY_NORMAL, is_v2};
use crate::messages::wal_record::Type;
use crate::messages::{WalEntry, WalMetadata, WalRecord, WalSnapshot};

/// The unit in which a disk writes atomically. etcd assumes the same size.
const SECTOR_BYTES: u64 = 512;

/// Size of a frame's length field.
const LENGTH_BYTES: u64 = 8;

/// The parts of etcd's WAL that an import needs.
#[derive(Debug, Default)]
pub(super) struct Wal {
    /// The member ID and cluster ID, or `None` if no file has been read yet.
    pub(super) ids: Option<WalMetadata>,
    /// The entries after `applied`, and all entries that change the members or the v2 store.
    pub(super) entries: Vec<WalEntry>,
    /// Index of the last entry, or of the snapshot that has replaced the log.
    pub(super) last_index: u64,
    /// The newest snapshot. Its index is 0 if there is none.
    pub(super) snapshot: WalSnapshot,
    /// The index up to which the database has applied the log.
    applied: u64,
    /// The first index and the term of each run of entries with the same term.
    terms: Vec<(u64, u64)>,
    /// The running CRC of the records read so far, or `None` before the first record.
    crc: Option<u32>,
}

impl Wal {
    /// Creates an empty log for a database that has applied the entries up to `applied`.
    pub(super) fn new(applied: u64) -> Self {
        Self { applied, ..Self::default() }
    }

    /// Reads one WAL file. Call this for each file, in the order of the file names.
    ///
    /// The last file may end in a torn write. As in etcd, that write is ignored, because its fsync
    /// has never returned.
    ///
    /// # Errors
    /// Returns `InvalidData` if a record is corrupt.
    pub(super) fn read_file(&mut self, mut file: impl Read, is_last: bool) -> io::Result<()> {
        let mut offset = 0;
        loop {
            let mut head = Vec::new();
            file.by_ref().take(LENGTH_BYTES).read_to_end(&mut head)?;
            let head = head.try_into().map_or(0, u64::from_le_bytes);
            if head == 0 {
                return Ok(());
            }
            // The low 7 bytes hold the length of the record, and the highest byte holds the length
            // of the padding.
            let length = head & (u64::MAX >> 8);
            let padded = length + ((head >> 56) & 7);
            let mut frame = Vec::new();
            let is_complete = file.by_ref().take(padded).read_to_end(&mut frame)? as u64 == padded;
            let frame = Bytes::from(frame);

            let record =
                if is_complete { self.verify(frame.slice(..length as usize)) } else { None };
            match record {
                Some(record) => self.add(record)?,
                None if is_last && (!is_complete || has_unwritten_sector(&frame, offset)) => {
                    return Ok(());
                }
                None => return Err(corrupt(format!("the record at offset {offset} is corrupt"))),
            }
            offset += LENGTH_BYTES + padded;
        }
    }

    /// Returns the term of the last entry.
    pub(super) fn last_term(&self) -> u64 {
        self.terms.last().map_or(0, |(_, term)| *term)
    }

    /// Returns `true` if the WAL still has every entry since the cluster was created.
    pub(super) fn is_complete(&self) -> bool {
        self.terms.first().is_none_or(|(first, _)| *first == 1)
    }

    /// Returns `true` if this WAL was created by a snapshot restore and the cluster has not run
    /// since. A restore writes a snapshot of term 1, and the first leader is elected in term 2.
    pub(super) fn is_restored(&self) -> bool {
        self.snapshot.index > 0 && self.last_term() == 1
    }

    /// Decodes a record. Returns `None` if it is malformed or does not match its checksum.
    fn verify(&mut self, bytes: Bytes) -> Option<WalRecord> {
        let record = WalRecord::decode(bytes).ok()?;
        // The CRC is chained across files: each file starts with a record that holds the CRC so
        // far. If etcd has deleted the earlier files, that value cannot be verified and is accepted
        // as it is.
        let expected = match (record.r#type(), self.crc) {
            (Type::Unknown, _) => return None,
            (Type::Crc, known) => known.unwrap_or(record.crc),
            (_, known) => crc32c::crc32c_append(known.unwrap_or(0), &record.data),
        };
        self.crc = Some(expected);
        (record.crc == expected).then_some(record)
    }

    fn add(&mut self, record: WalRecord) -> io::Result<()> {
        match record.r#type() {
            Type::Metadata => self.ids = Some(WalMetadata::decode(record.data)?),
            Type::Entry => self.add_entry(WalEntry::decode(record.data)?),
            Type::Snapshot => self.add_snapshot(WalSnapshot::decode(record.data)?),
            Type::HardState | Type::Crc | Type::Unknown => {}
        }
        Ok(())
    }

    fn add_entry(&mut self, entry: WalEntry) {
        // As in any Raft log, a new entry overwrites the existing entries from its index onward.
        self.entries.truncate(self.entries.partition_point(|old| old.index < entry.index));
        self.terms.truncate(self.terms.partition_point(|(first, _)| *first < entry.index));
        if self.terms.is_empty() || self.last_term() != entry.term {
            self.terms.push((entry.index, entry.term));
        }
        self.last_index = entry.index;
        if entry.index > self.applied || entry.r#type != ENTRY_NORMAL || is_v2(&entry.data) {
            self.entries.push(entry);
        }
    }

    fn add_snapshot(&mut self, snapshot: WalSnapshot) {
        let WalSnapshot { index, term } = snapshot;
        if index <= self.snapshot.index {
            return;
        }
        self.snapshot = snapshot;
        // The file with the snapshot's entry may have been deleted, so the term can be unknown.
        let run = self.terms.iter().rfind(|(first, _)| *first <= index);
        if index > self.last_index || run.is_some_and(|(_, known)| *known != term) {
            self.entries.clear();
            self.terms = vec![(index, term)];
            self.last_index = index;
        }
    }
}

/// Returns `true` if the part of `record` in some sector consists of zeros, which is what a torn
/// write leaves behind. `offset` is the position of the record's frame in its file.
fn has_unwritten_sector(record: &[u8], offset: u64) -> bool {
    let in_first = SECTOR_BYTES - (offset + LENGTH_BYTES) % SECTOR_BYTES;
    let (first, rest) = record.split_at(record.len().min(in_first as usize));
    let mut parts = [first].into_iter().chain(rest.chunks(SECTOR_BYTES as usize));
    parts.any(|part| part.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    fn entry(index: u64, term: u64) -> (Type, Vec<u8>) {
        let data = vec![0xff; 1000].into();
        (Type::Entry, WalEntry { r#type: ENTRY_NORMAL, term, index, data }.encode_to_vec())
    }

    fn snapshot(index: u64, term: u64) -> (Type, Vec<u8>) {
        (Type::Snapshot, WalSnapshot { index, term }.encode_to_vec())
    }

    fn file_with(records: &[(Type, Vec<u8>)]) -> Vec<u8> {
        let mut file = Vec::new();
        let mut crc = 0;
        for (kind, data) in records {
            crc = crc32c::crc32c_append(crc, data);
            let record = WalRecord { r#type: (*kind).into(), crc, data: data.clone().into() };
            file.extend((record.encoded_len() as u64).to_le_bytes());
            file.extend(record.encode_to_vec());
        }
        file
    }

    /// Returns the term and index of the log's end, and the indexes of the entries after index 1.
    fn read(file: &[u8], is_last: bool) -> io::Result<(u64, u64, Vec<u64>)> {
        let mut wal = Wal::new(1);
        wal.read_file(file, is_last)?;
        Ok((wal.last_term(), wal.last_index, wal.entries.iter().map(|it| it.index).collect()))
    }

    #[test]
    fn later_records_overwrite_entries() {
        let after = |last| {
            let records = [entry(1, 2), entry(2, 2), entry(3, 4), entry(4, 4), last];
            read(&file_with(&records), true).unwrap()
        };
        assert_eq!(after(entry(5, 4)), (4, 5, vec![2, 3, 4, 5]));
        assert_eq!(after(entry(3, 3)), (3, 3, vec![2, 3]));
        assert_eq!(after(snapshot(3, 4)), (4, 4, vec![2, 3, 4]));
        assert_eq!(after(snapshot(3, 3)), (3, 3, vec![]));
        assert_eq!(after(snapshot(90, 5)), (5, 90, vec![]));
    }

    #[test]
    fn only_the_last_file_may_end_in_a_torn_write() {
        let file = file_with(&[entry(1, 2), entry(2, 2), entry(3, 2)]);
        let mut torn = file.clone();
        torn[2560..3072].fill(0);
        for file in [&torn[..], &file[..file.len() - 1]] {
            assert_eq!(read(file, true).unwrap(), (2, 2, vec![2]));
            assert_eq!(read(file, false).unwrap_err().kind(), ErrorKind::InvalidData);
        }

        let mut flipped = file;
        flipped[2600] ^= 1;
        assert_eq!(read(&flipped, true).unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
