//! A record is one version of a key: the key, its value and its metadata. The same encoding is used
//! in memory, in responses and in snapshots.

use std::fmt;

use triomphe::ThinArc;

/// Size in bytes of the header that precedes a record's key and value. Its fields are
/// little-endian:
///
/// ```text
/// create_revision u64 | mod_revision u64 | version u64 | lease u64 | key length u32
/// ```
pub const RECORD_BYTES: usize = 36;

/// The lease ID of a key that has no lease.
pub(crate) const NO_LEASE: u64 = 0;

/// Capacity in bytes that the scratch buffer keeps between records. The extra memory for a larger
/// record is requested from the operating system and returned afterwards, page by page.
const SCRATCH_BYTES: usize = 256 * 1024;

/// One version of a key. The record of a deletion is a tombstone: its version and `create_revision`
/// are 0, and its value is empty.
// The tree and the history hold three pointers per put, so thin pointers save 24 bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Record(ThinArc<(), u8>);

/// The revisions, version and lease of a [`Record`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordMeta {
    /// Revision that created the key, or 0 for a tombstone.
    pub create_revision: u64,
    /// Revision that last changed the key.
    pub mod_revision: u64,
    /// Number of puts since the key was created, or 0 for a tombstone.
    pub version: u64,
    /// ID of the key's lease, or 0 if it has none.
    pub lease: u64,
}

impl RecordMeta {
    /// Returns the metadata of a key that is created at `revision`, without a lease.
    #[must_use]
    pub const fn created_at(revision: u64) -> Self {
        Self { create_revision: revision, mod_revision: revision, version: 1, lease: NO_LEASE }
    }

    /// Returns the metadata of the tombstone for a key that is deleted at `revision`.
    #[must_use]
    pub const fn deleted_at(revision: u64) -> Self {
        Self { create_revision: 0, mod_revision: revision, version: 0, lease: NO_LEASE }
    }
}

fn header(key: &[u8], meta: RecordMeta) -> [u8; RECORD_BYTES] {
    let numbers = [meta.create_revision, meta.mod_revision, meta.version, meta.lease];
    let mut header = [0; RECORD_BYTES];
    header[..32].copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
    header[32..].copy_from_slice(&(key.len() as u32).to_le_bytes());
    header
}

impl Record {
    fn copy_of(bytes: &[u8]) -> Self {
        Self(ThinArc::from_header_and_slice((), bytes))
    }

    /// Creates a record. It is assembled in `scratch`, which must be empty, so that only one
    /// allocation is needed.
    pub(crate) fn new(scratch: &mut Vec<u8>, key: &[u8], value: &[u8], meta: RecordMeta) -> Self {
        assert!(scratch.is_empty(), "the scratch buffer still holds another record");
        scratch.extend_from_slice(&header(key, meta));
        scratch.extend_from_slice(key);
        scratch.extend_from_slice(value);
        let record = Self::copy_of(scratch);
        scratch.clear();
        // Large records are rare, so do not hold on to their memory.
        scratch.shrink_to(SCRATCH_BYTES);
        record
    }

    /// Creates a record. Returns `None` if the key is empty, or if no sequence of puts and
    /// deletions could produce `meta`.
    #[must_use]
    pub fn checked(key: &[u8], value: &[u8], meta: RecordMeta) -> Option<Self> {
        let scratch = &mut Vec::with_capacity(RECORD_BYTES + key.len() + value.len());
        Some(Self::new(scratch, key, value, meta)).filter(Self::is_plausible)
    }

    /// Creates the tombstone for a key that is deleted at the revision `modified`.
    pub(crate) fn deleted(key: &[u8], modified: u64) -> Self {
        Self::without_value(key, RecordMeta::deleted_at(modified))
    }

    /// Creates a record with an empty value.
    pub(crate) fn without_value(key: &[u8], meta: RecordMeta) -> Self {
        // A scan of the index calls this for every key, so assemble a short record on the stack.
        let mut buffer = [0; 256];
        let Some(bytes) = buffer.get_mut(..RECORD_BYTES + key.len()) else {
            return Self::new(&mut Vec::with_capacity(RECORD_BYTES + key.len()), key, b"", meta);
        };
        bytes[..RECORD_BYTES].copy_from_slice(&header(key, meta));
        bytes[RECORD_BYTES..].copy_from_slice(key);
        Self::copy_of(bytes)
    }

    /// Creates the placeholder that a snapshot stores for a key that did not exist. All of its
    /// metadata is zero.
    pub(crate) fn missing_key(key: &[u8]) -> Self {
        Self::deleted(key, 0)
    }

    /// Decodes a record. Returns `None` if the bytes are not a valid record.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::encoded_key(bytes)?;
        Some(Self::copy_of(bytes)).filter(Self::is_plausible)
    }

    /// Returns the key of an encoded record without copying the record, or `None` if the bytes are
    /// too short.
    pub(crate) fn encoded_key(bytes: &[u8]) -> Option<&[u8]> {
        let length = u32::from_le_bytes(bytes.get(32..RECORD_BYTES)?.try_into().ok()?);
        bytes[RECORD_BYTES..].get(..length as usize)
    }

    /// Returns `true` if the key is not empty and some sequence of puts and deletions could have
    /// produced this record.
    pub(crate) fn is_plausible(&self) -> bool {
        if self.key().is_empty() {
            return false;
        }
        let created = self.create_revision();
        let modified = self.mod_revision();
        match self.version() {
            0 => created == 0 && self.lease() == NO_LEASE && self.value().is_empty(),
            // Each put after the first needs a revision of its own.
            version => (1..=modified).contains(&created) && version - 1 <= modified - created,
        }
    }

    /// Returns `true` if a single put or deletion could have replaced `before` with this record.
    /// `before` is `None` if the key did not exist.
    #[must_use]
    pub fn follows(&self, before: Option<RecordMeta>) -> bool {
        let after_put = match before {
            Some(old) => (old.create_revision, old.version + 1),
            None => (self.mod_revision(), 1),
        };
        let is_put = (self.create_revision(), self.version()) == after_put;
        let is_deletion = self.is_deleted() && before.is_some();
        is_put || is_deletion
    }

    /// Returns the encoded record.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0.slice
    }

    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.as_bytes()[RECORD_BYTES..self.value_offset()]
    }

    /// Returns the value.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        &self.as_bytes()[self.value_offset()..]
    }

    /// Returns the revisions, version and lease.
    #[must_use]
    pub fn meta(&self) -> RecordMeta {
        RecordMeta {
            create_revision: self.create_revision(),
            mod_revision: self.mod_revision(),
            version: self.version(),
            lease: self.lease(),
        }
    }

    /// Returns the revision that created the key, or 0 for a tombstone.
    #[must_use]
    pub fn create_revision(&self) -> u64 {
        self.u64_at(0)
    }

    /// Returns the revision that last changed the key.
    #[must_use]
    pub fn mod_revision(&self) -> u64 {
        self.u64_at(8)
    }

    /// Returns the number of puts since the key was created, or 0 for a tombstone.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.u64_at(16)
    }

    /// Returns the ID of the key's lease, or 0 if it has none.
    #[must_use]
    pub fn lease(&self) -> u64 {
        self.u64_at(24)
    }

    /// Returns `true` if the record is a tombstone.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.version() == 0
    }

    /// Returns `true` if `bytes` are an encoded tombstone, without decoding them.
    pub(crate) fn is_encoded_tombstone(bytes: &[u8]) -> bool {
        bytes.get(16..24) == Some(&[0; 8])
    }

    /// Returns the encoded size in bytes, which is what quotas and limits count.
    pub(crate) fn size(&self) -> u64 {
        self.as_bytes().len() as u64
    }

    fn value_offset(&self) -> usize {
        let bytes = self.as_bytes();
        let length = [bytes[32], bytes[33], bytes[34], bytes[35]];
        RECORD_BYTES + u32::from_le_bytes(length) as usize
    }

    fn u64_at(&self, at: usize) -> u64 {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&self.as_bytes()[at..at + 8]);
        u64::from_le_bytes(bytes)
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let created = self.create_revision();
        let modified = self.mod_revision();
        let version = self.version();
        write!(f, "{}={} ", text(self.key()), text(self.value()))?;
        write!(f, "(created {created}, modified {modified}, version {version})")
    }
}
