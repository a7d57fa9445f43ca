//! Transactions on the key-value store, with their validation and encoding.
//!
//! As in etcd, a transaction is an atomic if/then/else: a list of compares selects one of two lists
//! of operations. For example, this is a compare-and-swap:
//!
//! ```text
//! if    value of "lock" = "free"
//! then  put "lock" = "mine"
//! else  get "lock"
//! ```
//!
//! The operations run in order, and each sees the effects of the earlier operations. All changes of
//! a transaction share one new revision, which every put stores as its `mod_revision`. A
//! transaction that changes nothing does not create a revision.
//!
//! Also as in etcd, a key that does not exist compares as if its version and revisions were 0, and
//! every compare of its value is false.

use bytes::{BufMut, Bytes};
use raftwright_replica::end_of_prefix;

use crate::command::answer::Found;
use crate::command::codec::{Reader, put_list, put_piece};
use crate::command::compare::{Compare, CompareOp, Test};
use crate::command::conflicts::{Overlap, check_branch};
use crate::command::rejection::StoreRejection;
use crate::command::{OVERLAPPING_TXN_FORMAT, TXN_FORMAT};
use crate::mvcc::RECORD_BYTES;

/// Maximum number of compares in a client's transaction, and also of operations in each branch.
pub const OPS_MAX: usize = 128;
/// The limit that corresponds to [`OPS_MAX`] for an encoded command. It is twice as high, because
/// one operation of an etcd client may translate into two.
pub const COMMAND_OPS_MAX: usize = 2 * OPS_MAX;
/// Maximum nesting depth of transactions.
pub const NESTING_MAX: usize = 16;
/// Maximum total number of compares and operations in a transaction, including nested transactions.
pub const NESTED_OPS_MAX: usize = 4096;
/// Maximum total number of compares and operations in a large transaction. A transaction is large
/// if it exceeds [`COMMAND_OPS_MAX`] or [`NESTED_OPS_MAX`].
pub const LARGE_OPS_MAX: usize = 128 * 1024;
/// Maximum length of a key in bytes. This is more than fits into a request of etcd's API.
pub const KEY_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Maximum number of bytes that one transaction may put, including [`crate::RECORD_BYTES`] per key.
pub const CHANGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum size in bytes of the records that the reads with [`Range::omits_large`] return, in total
/// for one transaction.
pub const SMALL_READS_BYTES_MAX: u64 = 64 * 1024;

/// The bit for [`Range::omits_large`] in the byte that encodes [`Range::only`].
const OMITS_LARGE: u8 = 0x80;

/// [`Keys::ALL`], for iterators that borrow their range.
pub(crate) static ALL: Keys = Keys::ALL;

/// A single key or a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Keys {
    /// A single key.
    One(Bytes),
    /// The keys from the first bound (inclusive) to the second bound (exclusive), in byte order.
    Between(Bytes, Bytes),
    /// This key and all greater keys.
    From(Bytes),
}

/// A request to read a range of keys at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    /// Keys to read.
    pub keys: Keys,
    /// Revision to read at, or 0 for the current revision.
    pub revision: u64,
    /// Maximum number of keys to return, or 0 for as many as fit into one response.
    pub limit: u64,
    /// Which parts of the records to return.
    pub only: Only,
    /// Whether the read stops before a record that exceeds [`SMALL_READS_BYTES_MAX`], even if that
    /// is its first record. It then sets [`Found::more`], and does not load the record.
    ///
    /// Use this in a transaction if the rest can be read from the history afterward. Otherwise,
    /// every member loads the records, and stores them in the client's session.
    pub omits_large: bool,
}

/// Selects what a range read returns: whole records, only the keys, or only the number of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Only {
    /// Keys and values.
    #[default]
    All,
    /// Keys without values.
    Keys,
    /// Only the number of keys.
    Count,
}

/// An atomic transaction on the key-value store: a list of conditions, the operations to run if all
/// conditions hold, and the operations to run otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions, all of which must hold for the transaction to succeed.
    pub compares: Vec<Compare>,
    /// The operations to run if all conditions hold.
    pub success: Vec<TxnOp>,
    /// The operations to run otherwise.
    pub failure: Vec<TxnOp>,
}

/// An operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnOp {
    /// Sets a key to a value, and detaches the key from its lease, if any.
    Put(Bytes, Bytes),
    /// Deletes keys.
    Delete(Keys),
    /// Reads keys. The read sees the effects of the transaction's earlier operations.
    Get(Range),
    /// Sets the value and the lease of a key. A field that is `None` keeps its current content, in
    /// which case the key must exist.
    Update {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Option<Bytes>,
        /// ID of the new lease, which must exist, or 0 for no lease.
        lease: Option<u64>,
    },
    /// Runs a nested transaction. Its conditions are evaluated before any operation of the outer
    /// transaction runs.
    Txn(Box<Txn>),
}

impl Keys {
    /// Selects all keys.
    pub const ALL: Self = Self::From(Bytes::new());

    /// Returns the first key of the range, and the key after it unless the range is open-ended.
    pub fn bounds(&self) -> (Bytes, Option<Bytes>) {
        match self {
            Self::One(key) => (key.clone(), Some([key, &b"\0"[..]].concat().into())),
            Self::Between(first, end) => (first.clone(), Some(end.clone())),
            Self::From(first) => (first.clone(), None),
        }
    }

    /// Selects all keys that start with `prefix`. An empty prefix selects all keys.
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let prefix = prefix.into();
        match end_of_prefix(&prefix) {
            Some(end) => Self::Between(prefix, end),
            None => Self::From(prefix),
        }
    }

    /// Returns `true` if the key is selected.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.first() <= key && !self.is_before(key)
    }

    /// Returns `true` for a range that does not end after its start.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Between(first, end) if end <= first)
    }

    /// Returns the lower bound of the selected keys.
    #[must_use]
    pub fn first(&self) -> &[u8] {
        let (Self::One(key) | Self::Between(key, _) | Self::From(key)) = self;
        key
    }

    /// Returns the same selection with its lower bound moved to `first`, which must be a selected
    /// key.
    #[must_use]
    pub fn starting_at(&self, first: Bytes) -> Self {
        match self {
            Self::One(_) => Self::One(first),
            Self::Between(_, end) => Self::Between(first, end.clone()),
            Self::From(_) => Self::From(first),
        }
    }

    /// Returns `true` if all selected keys are less than this key.
    pub(crate) fn is_before(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => &**one < key,
            Self::Between(_, end) => &**end <= key,
            Self::From(_) => false,
        }
    }

    pub(super) fn check(&self) -> Result<(), StoreRejection> {
        match self {
            Self::One(key) => check_key(key),
            Self::From(key) => check_length(key),
            Self::Between(key, end) => check_length(key).and(check_length(end)),
        }
    }

    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        let kind = match self {
            Self::One(_) => 0,
            Self::Between(..) => 1,
            Self::From(_) => 2,
        };
        to.put_u8(kind);
        put_piece(to, self.first());
        if let Self::Between(_, end) = self {
            put_piece(to, end);
        }
    }

    pub(crate) fn decode(from: &mut Reader) -> Result<Self, StoreRejection> {
        let keys = match from.u8()? {
            0 => Self::One(from.piece()?),
            1 => Self::Between(from.piece()?, from.piece()?),
            2 => Self::From(from.piece()?),
            _ => return Err(StoreRejection::Malformed),
        };
        keys.check()?;
        Ok(keys)
    }
}

/// Returns the smallest valid key that is greater than `key`, if there is one.
#[must_use]
pub fn key_after(key: &[u8]) -> Option<Bytes> {
    if key.len() < KEY_BYTES_MAX { Some([key, b"\0"].concat().into()) } else { end_of_prefix(key) }
}

pub(super) fn check_key(key: &[u8]) -> Result<(), StoreRejection> {
    if key.is_empty() { Err(StoreRejection::EmptyKey) } else { check_length(key) }
}

fn check_length(key: &[u8]) -> Result<(), StoreRejection> {
    if key.len() > KEY_BYTES_MAX { Err(StoreRejection::KeyTooLong) } else { Ok(()) }
}

impl Range {
    /// Creates a request for these keys and their values at the current revision.
    #[must_use]
    pub const fn of(keys: Keys) -> Self {
        Self { keys, revision: 0, limit: 0, only: Only::All, omits_large: false }
    }

    /// Returns the request for the next page if the size limit of a response has cut `found` short,
    /// or `None` if the read is complete.
    ///
    /// `revision` is the revision of that response. All pages are read at the same revision, so
    /// together they form a consistent result.
    #[must_use]
    pub fn rest(&self, revision: u64, found: &Found) -> Option<Self> {
        if !found.more || matches!(self.keys, Keys::One(_)) {
            return None;
        }
        let last = found.records.last()?;
        let limit = match self.limit {
            0 => 0,
            limit => limit.checked_sub(found.records.len() as u64).filter(|left| *left > 0)?,
        };
        let keys = self.keys.starting_at(key_after(last.key())?);
        let revision = if self.revision == 0 { revision } else { self.revision };
        Some(Self { keys, revision, limit, ..*self })
    }

    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        self.keys.encode(to);
        to.put_u64_le(self.revision);
        to.put_u64_le(self.limit);
        to.put_u8(self.only as u8 | if self.omits_large { OMITS_LARGE } else { 0 });
    }

    pub(crate) fn decode(from: &mut Reader) -> Result<Self, StoreRejection> {
        let keys = Keys::decode(from)?;
        let revision = from.u64()?;
        let limit = from.u64()?;
        let byte = from.u8()?;
        let only = [Only::All, Only::Keys, Only::Count].get(usize::from(byte & !OMITS_LARGE));
        let only = *only.ok_or(StoreRejection::Malformed)?;
        Ok(Self { keys, revision, limit, only, omits_large: byte & OMITS_LARGE != 0 })
    }
}

impl Txn {
    /// Creates a transaction that sets a key to a value.
    #[must_use]
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { success: vec![TxnOp::Put(key.into(), value.into())], ..Self::default() }
    }

    /// Creates a transaction that deletes keys.
    #[must_use]
    pub fn delete(keys: Keys) -> Self {
        Self { success: vec![TxnOp::Delete(keys)], ..Self::default() }
    }

    /// Creates a compare-and-swap transaction, which sets the key to `new` if its current value
    /// equals `old`, and otherwise reads the key. If `old` is `None`, the condition is that the key
    /// does not exist.
    #[must_use]
    pub fn cas(key: impl Into<Bytes>, old: Option<Bytes>, new: impl Into<Bytes>) -> Self {
        let key = key.into();
        let test = match old {
            Some(old) => Test::Value(CompareOp::Equal, old),
            None => Test::Exists(false),
        };
        Self {
            compares: vec![Compare { key: key.clone(), test }],
            success: vec![TxnOp::Put(key.clone(), new.into())],
            failure: vec![TxnOp::Get(Range::of(Keys::One(key)))],
        }
    }

    /// Returns the maximum number of bytes that the transaction can add to the key-value store.
    pub(crate) fn max_added_bytes(&self) -> u64 {
        let success: u64 = self.success.iter().map(TxnOp::max_added_bytes).sum();
        let failure: u64 = self.failure.iter().map(TxnOp::max_added_bytes).sum();
        success.max(failure)
    }

    /// Validates the keys of a transaction, without limiting the number of operations. Returns the
    /// format of its command.
    ///
    /// # Errors
    /// Returns a [`StoreRejection`] if a key is empty or too long, or if etcd would report a duplicate
    /// key.
    pub fn check_keys(&self) -> Result<u8, StoreRejection> {
        match self.check(Overlap::Storable) {
            Err(StoreRejection::DuplicateKey) => {
                self.check(Overlap::AsInEtcd).map(|()| OVERLAPPING_TXN_FORMAT)
            }
            checked => checked.map(|()| TXN_FORMAT),
        }
    }

    fn check(&self, overlap: Overlap) -> Result<(), StoreRejection> {
        for compare in &self.compares {
            check_key(&compare.key)?;
        }
        check_branch(&self.success, overlap)?;
        check_branch(&self.failure, overlap)
    }

    /// Returns `true` if the transaction exceeds [`COMMAND_OPS_MAX`] or [`NESTED_OPS_MAX`].
    pub(crate) fn is_large(&self) -> bool {
        self.count_if_short().is_none_or(|count| count > NESTED_OPS_MAX)
    }

    /// Returns the total number of compares and operations, including nested transactions. Returns
    /// `None` if any single list is longer than [`COMMAND_OPS_MAX`].
    fn count_if_short(&self) -> Option<usize> {
        let lengths = [self.compares.len(), self.success.len(), self.failure.len()];
        if lengths.iter().any(|length| *length > COMMAND_OPS_MAX) {
            return None;
        }
        let mut count: usize = lengths.iter().sum();
        for op in self.success.iter().chain(&self.failure) {
            if let TxnOp::Txn(nested) = op {
                count += nested.count_if_short()?;
            }
        }
        Some(count)
    }

    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        put_list(to, &self.compares, Compare::encode);
        put_list(to, &self.success, TxnOp::encode);
        put_list(to, &self.failure, TxnOp::encode);
    }

    pub(crate) fn decode(from: &mut Reader, format: u8) -> Result<Self, StoreRejection> {
        let txn = Self::decode_unchecked(from)?;
        if format == TXN_FORMAT {
            txn.check(Overlap::Storable)?;
        } else if txn.check_keys()? != format {
            return Err(StoreRejection::Malformed);
        }
        Ok(txn)
    }

    /// Decodes a transaction without validating its keys.
    pub(crate) fn decode_unchecked(from: &mut Reader) -> Result<Self, StoreRejection> {
        // Limit the total number of items. A limit on the encoded size is not enough, because the
        // memory for the items and the time to validate them grow faster than that size.
        from.limit_items(LARGE_OPS_MAX);
        Self::decode_parts(from, NESTING_MAX)
    }

    /// `nesting` is the remaining nesting depth.
    fn decode_parts(from: &mut Reader, nesting: usize) -> Result<Self, StoreRejection> {
        let op = |from: &mut Reader| TxnOp::decode(from, nesting);
        Ok(Self {
            compares: from.list(LARGE_OPS_MAX, Compare::decode)?,
            success: from.list(LARGE_OPS_MAX, op)?,
            failure: from.list(LARGE_OPS_MAX, op)?,
        })
    }
}

impl TxnOp {
    /// Returns the maximum number of bytes that the operation can add to the key-value store.
    fn max_added_bytes(&self) -> u64 {
        match self {
            Self::Put(key, value) => (RECORD_BYTES + key.len() + value.len()) as u64,
            Self::Update { key, value, .. } => {
                (RECORD_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len)) as u64
            }
            Self::Txn(txn) => txn.max_added_bytes(),
            Self::Delete(_) | Self::Get(_) => 0,
        }
    }

    fn encode(&self, to: &mut Vec<u8>) {
        match self {
            Self::Put(key, value) => {
                to.put_u8(0);
                put_piece(to, key);
                put_piece(to, value);
            }
            Self::Delete(keys) => {
                to.put_u8(1);
                keys.encode(to);
            }
            Self::Get(range) => {
                to.put_u8(2);
                range.encode(to);
            }
            Self::Update { key, value, lease } => {
                to.put_u8(3);
                put_piece(to, key);
                to.put_u8(u8::from(value.is_some()));
                if let Some(value) = value {
                    put_piece(to, value);
                }
                to.put_u8(u8::from(lease.is_some()));
                if let Some(lease) = lease {
                    to.put_u64_le(*lease);
                }
            }
            Self::Txn(txn) => {
                to.put_u8(4);
                txn.encode(to);
            }
        }
    }

    /// Decodes an operation, which may contain transactions up to `nesting` levels deep.
    pub(crate) fn decode(from: &mut Reader, nesting: usize) -> Result<Self, StoreRejection> {
        match from.u8()? {
            0 => Ok(Self::Put(from.piece()?, from.piece()?)),
            1 => Ok(Self::Delete(Keys::decode(from)?)),
            2 => Ok(Self::Get(Range::decode(from)?)),
            3 => {
                let key = from.piece()?;
                let value = from.optional(Reader::piece)?;
                Ok(Self::Update { key, value, lease: from.optional(Reader::u64)? })
            }
            4 if nesting > 0 => {
                Txn::decode_parts(from, nesting - 1).map(|txn| Self::Txn(Box::new(txn)))
            }
            _ => Err(StoreRejection::Malformed),
        }
    }
}
