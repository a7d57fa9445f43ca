//! Scans etcd's write-ahead log (WAL) to find out whether it contains changes that are missing from
//! etcd's database.
//!
//! An import reads its data only from the database and never replays the WAL. But etcd acknowledges
//! a write before the write is durable in the database, so after a crash the database alone may be
//! incomplete. For example, suppose that the database has applied the log up to index 7, and that
//! the WAL ends like this:
//!
//! ```text
//! index 7   put a=1
//! index 8   put b=2            missing from the database
//! index 9   lease checkpoint   changes nothing that is imported
//! ```
//!
//! [`WalSummary::last_change`] returns 8. That is greater than 7, so importing this database could
//! lose an acknowledged write.
//!
//! A WAL file is a sequence of frames. Each frame has an 8-byte length field, a `WalRecord` and
//! padding. The rest of the file is filled with zeros.

use std::io::{self, ErrorKind, Read};

use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::damaged;
use super::import::StoredMember;
use crate::messages::wal_record::Type;
use crate::messages::{WalConfChange, WalEntry, WalMetadata, WalRecord, WalSnapshot};

/// The field numbers of etcd's `InternalRaftRequest` that do not change any key, lease, user, role
/// or alarm. They are the request ID and header, reads, authentication, lease checkpoints, and
/// updates of cluster versions and member names.
const HARMLESS_FIELDS: [u32; 13] =
    [1, 3, 11, 100, 1012, 1013, 1102, 1106, 1107, 1202, 1300, 1301, 1302];

/// The field number that identifies a v2 API request. etcd 3.4 and 3.5 use such requests to publish
/// a member's name.
const V2_FIELD: u32 = 2;

/// What an import needs to know of etcd's WAL.
#[derive(Debug, Default)]
pub struct WalSummary {
    /// The member ID and cluster ID, or `None` if no file has been read yet.
    pub ids: Option<WalMetadata>,
    /// Index of the last entry, or of the last snapshot if that is higher.
    pub last_index: u64,
    /// The initial members: those added before the first request in the log. In a freshly restored
    /// WAL, this is the complete member list.
    pub initial_members: Vec<StoredMember>,
    /// Ascending indexes of the entries that may change the data or the membership, whether or not
    /// they are committed.
    changes: Vec<u64>,
    /// Index of the newest snapshot.
    snapshot: u64,
    /// Whether a leader has appended an entry. `etcdutl snapshot restore` writes only membership
    /// changes, so this is false after a restore.
    has_requests: bool,
    /// The running CRC of the records read so far, or `None` before the first record.
    crc: Option<u32>,
}

impl WalSummary {
    /// Reads one WAL file. Call this for each file, in the order of the file names.
    ///
    /// # Errors
    /// Returns `InvalidData` if a record is corrupt or truncated, for example after a power
    /// failure.
    pub fn read_file(&mut self, mut file: impl Read) -> io::Result<()> {
        while let Some(record) = read_record(&mut file)? {
            self.add(record)?;
        }
        Ok(())
    }

    /// Returns the index of the last change or snapshot in the WAL. A database is missing nothing
    /// from this WAL if it has applied the log up to this index.
    #[must_use]
    pub fn last_change(&self) -> u64 {
        let last_entry = self.changes.last().copied().unwrap_or(0);
        last_entry.max(self.snapshot)
    }

    /// Returns `true` if this WAL was created by a snapshot restore and the cluster has not run
    /// since.
    #[must_use]
    pub const fn is_restored(&self) -> bool {
        self.snapshot > 0 && !self.has_requests
    }

    fn add(&mut self, record: WalRecord) -> io::Result<()> {
        // The CRC is chained across files: each file starts with a record that holds the CRC so
        // far. If etcd has deleted the earlier files, that value cannot be verified and is accepted
        // as it is.
        let expected = match (record.r#type(), self.crc) {
            (Type::Crc, known) => known.unwrap_or(record.crc),
            (_, known) => crc32c::crc32c_append(known.unwrap_or(0), &record.data),
        };
        if record.crc != expected {
            return Err(damaged("a WAL record does not match its checksum"));
        }
        self.crc = Some(expected);
        match record.r#type() {
            Type::Metadata => self.ids = Some(WalMetadata::decode(record.data)?),
            Type::Entry => self.add_entry(&WalEntry::decode(record.data)?),
            Type::Snapshot => {
                let WalSnapshot { index, term } = WalSnapshot::decode(record.data)?;
                self.snapshot = self.snapshot.max(index);
                self.last_index = self.last_index.max(index);
                // The first leader is elected in term 2. A snapshot from that term or later proves
                // that the cluster has run, even if the WAL files with the leader's entries were
                // deleted.
                self.has_requests |= term > 1;
            }
            Type::HardState | Type::Crc => {}
            Type::Unknown => return Err(damaged("a WAL record has an unknown type")),
        }
        Ok(())
    }

    fn add_entry(&mut self, entry: &WalEntry) {
        // As in any Raft log, a new entry overwrites the existing entries from its index onward.
        self.changes.truncate(self.changes.partition_point(|index| *index < entry.index));
        let is_request = entry.r#type == 0;
        self.has_requests |= is_request;
        self.last_index = entry.index;
        if !self.has_requests
            && let Ok(change) = WalConfChange::decode(entry.data.clone())
        {
            self.initial_members
                .extend(serde_json::from_slice::<StoredMember>(&change.context).ok());
        }
        if !is_request || !is_harmless(entry.data.clone()) {
            self.changes.push(entry.index);
        }
    }
}

/// Returns the next record, or `None` at the end of the file or of its used part.
fn read_record(file: &mut impl Read) -> io::Result<Option<WalRecord>> {
    let mut head = [0; 8];
    match file.read_exact(&mut head) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let head = u64::from_le_bytes(head);
    if head == 0 {
        return Ok(None);
    }
    // The low 7 bytes hold the length of the record, and the highest byte holds the length of the
    // padding.
    let length = head & (u64::MAX >> 8);
    let padding = (head >> 56) & 7;
    let mut frame = Vec::new();
    if file.take(length + padding).read_to_end(&mut frame)? as u64 != length + padding {
        return Err(damaged("the last WAL record is truncated"));
    }
    Ok(Some(WalRecord::decode(Bytes::from(frame).slice(..length as usize))?))
}

/// Returns `true` if a request is known not to change any imported data. Unknown or malformed
/// requests count as changes.
fn is_harmless(mut request: Bytes) -> bool {
    while !request.is_empty() {
        let Ok((field, wire_type)) = decode_key(&mut request) else { return false };
        if field == V2_FIELD {
            return true;
        }
        let skipped = skip_field(wire_type, field, &mut request, DecodeContext::default());
        if skipped.is_err() || !HARMLESS_FIELDS.contains(&field) {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUT: &[u8] = &[0x22, 0];
    const RANGE: &[u8] = &[0x1a, 0];
    const NO_OP: &[u8] = &[];

    fn file_with(entries: &[(u64, &'static [u8])]) -> Vec<u8> {
        let mut file = Vec::new();
        let mut crc = 0;
        for (index, request) in entries {
            let entry = WalEntry { r#type: 0, term: 2, index: *index, data: (*request).into() };
            let data = Bytes::from(entry.encode_to_vec());
            crc = crc32c::crc32c_append(crc, &data);
            let record = WalRecord { r#type: Type::Entry.into(), crc, data }.encode_to_vec();
            file.extend((record.len() as u64).to_le_bytes());
            file.extend(record);
        }
        file
    }

    fn last_change(file: &[u8]) -> io::Result<u64> {
        let mut summary = WalSummary::default();
        summary.read_file(file).map(|()| summary.last_change())
    }

    #[test]
    fn reads_and_overwritten_entries_are_not_changes() {
        let last = |entries| last_change(&file_with(entries)).unwrap();
        assert_eq!(last(&[(1, PUT), (2, RANGE), (3, NO_OP)]), 1);
        assert_eq!(last(&[(1, PUT), (2, RANGE), (3, PUT)]), 3);
        assert_eq!(last(&[(1, PUT), (2, PUT), (3, PUT), (2, NO_OP)]), 1);
        assert_eq!(last(&[(1, PUT), (2, &[0xff])]), 2, "an unknown request may change anything");
    }

    #[test]
    fn a_corrupt_or_truncated_record_is_an_error() {
        let mut file = file_with(&[(1, NO_OP), (2, PUT)]);
        let last = file.len() - 1;
        assert_eq!(last_change(&file[..last]).unwrap_err().kind(), ErrorKind::InvalidData);
        // Corrupt one byte, which turns the put into a range request.
        file[last - 1] = RANGE[0];
        assert_eq!(last_change(&file).unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
