//! Transactions: compares, followed by one of two lists of operations, all at one revision.
//!
//! As in etcd, a missing key has the revisions and the version 0, and no compare of its value
//! holds. The operations run in order, and each sees the effects of those before it. Every put
//! stores the next revision as `mod_revision`. A transaction that changes nothing creates no
//! revision.

use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};

use bytes::{BufMut, Bytes};
use raftwright_server::end_of_prefix;

use crate::command::answer::Found;
use crate::command::codec::{Reader, put_list, put_piece};
use crate::command::compare::{Compare, Is, Test};
use crate::command::refusal::Refusal;
use crate::mvcc::RECORD_BYTES;

/// Maximum number of compares in a client's transaction, and of operations in each branch.
pub const OPS_MAX: usize = 128;
/// The same for a command, in which one operation of an etcd client may take two.
pub const COMMAND_OPS_MAX: usize = 2 * OPS_MAX;
/// Maximum number of transactions within each other.
pub const NESTING_MAX: usize = 16;
/// Maximum number of compares and operations in a transaction and all those within it.
pub const NESTED_OPS_MAX: usize = 4096;
/// Maximum number of compares and operations in a large transaction, which is one above [`COMMAND_OPS_MAX`] or
/// [`NESTED_OPS_MAX`].
pub const LARGE_OPS_MAX: usize = 128 * 1024;
/// Maximum bytes of a key: more than fit into a request of etcd's API.
pub const KEY_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Maximum bytes that one transaction may put, with [`crate::RECORD_BYTES`] for each key.
pub const CHANGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A selection of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Keys {
    /// A single key.
    One(Bytes),
    /// Keys from the first (included) to the second (excluded), in byte order.
    Between(Bytes, Bytes),
    /// This key and all above it.
    From(Bytes),
}

/// A read of some keys at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    /// Keys to read.
    pub keys: Keys,
    /// Revision to read at; 0 for the newest.
    pub revision: u64,
    /// Maximum number of keys; 0 for as many as an answer may hold.
    pub limit: u64,
    /// Parts of the records to return.
    pub only: Only,
}

/// Parts of the records that a range read returns: all, only the keys, or only their number.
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

/// A transaction on the key-value map: conditions, the operations to run if all of them hold, and
/// those to run otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// Conditions: if all of them hold, `success` runs, otherwise `failure`.
    pub compares: Vec<Compare>,
    /// Operations of the first branch.
    pub success: Vec<Op>,
    /// Operations of the second branch.
    pub failure: Vec<Op>,
}

/// An operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Sets a value. The key has no lease afterwards.
    Put(Bytes, Bytes),
    /// Deletes keys.
    Delete(Keys),
    /// Reads the state as the previous operations left it.
    Get(Range),
    /// Sets the value and the lease of a key. `None` keeps what an existing key has.
    Update {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Option<Bytes>,
        /// The new lease, which must exist; 0 for none.
        lease: Option<u64>,
    },
    /// Runs another transaction. Its conditions are evaluated before all operations.
    Txn(Box<Txn>),
}

impl Keys {
    /// Selects all keys with this prefix; all keys if it is empty.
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

    /// Returns the lower bound of the selected keys.
    #[must_use]
    pub fn first(&self) -> &[u8] {
        let (Self::One(key) | Self::Between(key, _) | Self::From(key)) = self;
        key
    }

    /// Returns the selected keys from this one on, which must be among them.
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

    fn check(&self) -> Result<(), Refusal> {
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

    pub(crate) fn decode(from: &mut Reader) -> Result<Self, Refusal> {
        let keys = match from.u8()? {
            0 => Self::One(from.piece()?),
            1 => Self::Between(from.piece()?, from.piece()?),
            2 => Self::From(from.piece()?),
            _ => return Err(Refusal::Malformed),
        };
        keys.check()?;
        Ok(keys)
    }
}

/// Returns the lowest key above this one, if there is one.
fn key_after(key: &[u8]) -> Option<Bytes> {
    if key.len() < KEY_BYTES_MAX { Some([key, b"\0"].concat().into()) } else { end_of_prefix(key) }
}

fn check_key(key: &[u8]) -> Result<(), Refusal> {
    if key.is_empty() { Err(Refusal::EmptyKey) } else { check_length(key) }
}

fn check_length(key: &[u8]) -> Result<(), Refusal> {
    if key.len() > KEY_BYTES_MAX { Err(Refusal::KeyTooLong) } else { Ok(()) }
}

impl Range {
    /// Reads these keys with their values at the newest revision.
    #[must_use]
    pub const fn of(keys: Keys) -> Self {
        Self { keys, revision: 0, limit: 0, only: Only::All }
    }

    /// Returns the next range to read if `found` is incomplete, because an answer holds a limited
    /// number of bytes. The next range has the same revision, so that all answers together are one
    /// state. `revision` is that of the answer.
    #[must_use]
    pub fn rest(&self, revision: u64, found: &Found) -> Option<Self> {
        let last = found.records.last().filter(|_| found.more)?;
        let limit = match self.limit {
            0 => 0,
            limit => limit.checked_sub(found.records.len() as u64).filter(|left| *left > 0)?,
        };
        let next = key_after(last.key())?;
        let keys = match &self.keys {
            Keys::One(_) => return None,
            Keys::Between(_, end) => Keys::Between(next, end.clone()),
            Keys::From(_) => Keys::From(next),
        };
        let revision = if self.revision == 0 { revision } else { self.revision };
        Some(Self { keys, revision, limit, only: self.only })
    }

    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        self.keys.encode(to);
        to.put_u64_le(self.revision);
        to.put_u64_le(self.limit);
        to.put_u8(self.only as u8);
    }

    pub(crate) fn decode(from: &mut Reader) -> Result<Self, Refusal> {
        let keys = Keys::decode(from)?;
        let revision = from.u64()?;
        let limit = from.u64()?;
        let only = from.one_of(&[Only::All, Only::Keys, Only::Count])?;
        Ok(Self { keys, revision, limit, only })
    }
}

impl Txn {
    /// Sets a value.
    #[must_use]
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { success: vec![Op::Put(key.into(), value.into())], ..Self::default() }
    }

    /// Deletes keys.
    #[must_use]
    pub fn delete(keys: Keys) -> Self {
        Self { success: vec![Op::Delete(keys)], ..Self::default() }
    }

    /// Sets a value if the present value equals `old`; otherwise reads the present record. With
    /// `None`, the key must not exist.
    #[must_use]
    pub fn cas(key: impl Into<Bytes>, old: Option<Bytes>, new: impl Into<Bytes>) -> Self {
        let key = key.into();
        let test = old.map_or(Test::Exists(false), |old| Test::Value(Is::Equal, old));
        Self {
            compares: vec![Compare { key: key.clone(), test }],
            success: vec![Op::Put(key.clone(), new.into())],
            failure: vec![Op::Get(Range::of(Keys::One(key)))],
        }
    }

    /// Returns the maximum number of bytes that the transaction may add to the map.
    pub(crate) fn max_added_bytes(&self) -> u64 {
        let bytes = |ops: &[Op]| -> u64 {
            let put = |op: &Op| match op {
                Op::Put(key, value) => (RECORD_BYTES + key.len() + value.len()) as u64,
                Op::Update { key, value, .. } => {
                    (RECORD_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len)) as u64
                }
                Op::Txn(txn) => txn.max_added_bytes(),
                Op::Delete(_) | Op::Get(_) => 0,
            };
            ops.iter().map(put).sum()
        };
        bytes(&self.success).max(bytes(&self.failure))
    }

    /// Checks a client's transaction before it is sent.
    ///
    /// # Errors
    /// Returns a [`Refusal`] for the first rule that the transaction breaks.
    pub fn check(&self) -> Result<(), Refusal> {
        if self.lengths().iter().any(|length| *length > OPS_MAX) || self.is_large() {
            return Err(Refusal::TooManyOps);
        }
        self.check_keys()
    }

    /// Checks the keys of a transaction of any size.
    ///
    /// # Errors
    /// A key is empty or too long, or a branch changes one twice.
    pub fn check_keys(&self) -> Result<(), Refusal> {
        self.compares.iter().try_for_each(|compare| check_key(&compare.key))?;
        check_branch(&self.success)?;
        check_branch(&self.failure)
    }

    const fn lengths(&self) -> [usize; 3] {
        [self.compares.len(), self.success.len(), self.failure.len()]
    }

    /// Returns `true` if the transaction is above [`COMMAND_OPS_MAX`] or [`NESTED_OPS_MAX`].
    pub(crate) fn is_large(&self) -> bool {
        self.count_if_short().is_none_or(|count| count > NESTED_OPS_MAX)
    }

    /// Returns the number of compares and operations with the inner ones, unless a list is above [`COMMAND_OPS_MAX`].
    fn count_if_short(&self) -> Option<usize> {
        let lengths = self.lengths();
        if lengths.iter().any(|length| *length > COMMAND_OPS_MAX) {
            return None;
        }
        let inner = |op: &Op| if let Op::Txn(txn) = op { txn.count_if_short() } else { Some(0) };
        let inner = self.success.iter().chain(&self.failure).map(inner).sum::<Option<usize>>()?;
        Some(inner + lengths.iter().sum::<usize>())
    }

    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        put_list(to, &self.compares, Compare::encode);
        put_list(to, &self.success, Op::encode);
        put_list(to, &self.failure, Op::encode);
    }

    pub(crate) fn decode(from: &mut Reader) -> Result<Self, Refusal> {
        // The memory for the parts, and the time of their checks, grow faster than their bytes.
        from.limit_items(LARGE_OPS_MAX);
        let txn = Self::decode_parts(from, NESTING_MAX)?;
        txn.check_keys()?;
        Ok(txn)
    }

    fn decode_parts(from: &mut Reader, nesting: usize) -> Result<Self, Refusal> {
        let op = |from: &mut Reader| Op::decode(from, nesting);
        Ok(Self {
            compares: from.list(LARGE_OPS_MAX, Compare::decode)?,
            success: from.list(LARGE_OPS_MAX, op)?,
            failure: from.list(LARGE_OPS_MAX, op)?,
        })
    }
}

/// Checks the operations in one branch of a transaction: all keys are valid, and no key is put twice or
/// both put and deleted.
fn check_branch(ops: &[Op]) -> Result<(), Refusal> {
    ops.iter().try_for_each(|op| match op {
        Op::Put(key, _) | Op::Update { key, .. } => check_key(key),
        Op::Delete(keys) => keys.check(),
        Op::Get(range) => range.keys.check(),
        Op::Txn(txn) => txn.check_keys(),
    })?;
    // A single operation, the usual case, needs no list.
    if ops.len() > 1 { ChangedKeys::of(ops).map(drop) } else { Ok(()) }
}

/// Keys that operations change.
#[derive(Default)]
struct ChangedKeys<'a> {
    put: BTreeSet<&'a [u8]>,
    deleted: Vec<&'a Keys>,
}

impl<'a> ChangedKeys<'a> {
    /// Returns the keys that some operations change, or an error if they change a key twice.
    fn of(ops: &'a [Op]) -> Result<Self, Refusal> {
        let each = ops.iter().map(Self::of_op).collect::<Result<Vec<_>, _>>()?;
        // Each delete is looked up among the later puts, and then among the earlier ones. To compare each put with
        // all deletes would take quadratic time.
        if each.iter().any(|changed| !changed.deleted.is_empty()) {
            let mut later = Self::default();
            for changed in each.iter().rev() {
                if later.puts_any(&changed.deleted) {
                    return Err(Refusal::DuplicateKey);
                }
                later.put.extend(&changed.put);
            }
        }
        let mut all = Self::default();
        for more in each {
            if !all.put.is_disjoint(&more.put) || all.puts_any(&more.deleted) {
                return Err(Refusal::DuplicateKey);
            }
            all.add(more);
        }
        Ok(all)
    }

    fn of_op(op: &'a Op) -> Result<Self, Refusal> {
        let mut changed = Self::default();
        match op {
            Op::Put(key, _) | Op::Update { key, .. } => {
                changed.put.insert(key);
            }
            Op::Delete(keys) => changed.deleted.push(keys),
            Op::Get(_) => {}
            // Only one of its branches runs, so both may change the same key.
            Op::Txn(txn) => {
                changed.add(Self::of(&txn.success)?);
                changed.add(Self::of(&txn.failure)?);
            }
        }
        Ok(changed)
    }

    /// Returns `true` if a key in one of these selections is put.
    fn puts_any(&self, selections: &[&Keys]) -> bool {
        selections.iter().any(|keys| {
            let mut from_first = self.put.range::<[u8], _>((Included(keys.first()), Unbounded));
            from_first.next().is_some_and(|key| keys.contains(key))
        })
    }

    fn add(&mut self, mut more: Self) {
        // `append` would rebuild the whole set for each operation.
        self.put.extend(more.put);
        self.deleted.append(&mut more.deleted);
    }
}

impl Op {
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

    /// Decodes an operation with at most `nesting` transactions within each other.
    pub(crate) fn decode(from: &mut Reader, nesting: usize) -> Result<Self, Refusal> {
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
            _ => Err(Refusal::Malformed),
        }
    }
}
