//! Random commands and queries for the tests of the store.

use bytes::Bytes;
use raftwright_core::Random;
use raftwright_store::{Command, Compare, CompareOp, Keys, Only, Range, Test, Txn, TxnOp};

/// Generates random commands over a limited number of keys.
pub struct Chance {
    pub random: Random,
    pub keys: u64,
}

impl Chance {
    pub fn new(seed: u64, keys: u64) -> Self {
        Self { random: Random::new(seed), keys }
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    /// Returns a random key. The keys share prefixes, some end with 0xff, and some are a prefix of
    /// another key.
    pub fn key(&mut self) -> Bytes {
        let mut number = self.below(self.keys);
        let mut key = vec![b'k'];
        while number > 0 {
            key.push([0, b'a', b'b', u8::MAX][(number % 4) as usize]);
            number /= 4;
        }
        key.into()
    }

    pub fn some_keys(&mut self) -> Keys {
        match self.below(8) {
            0..4 => Keys::One(self.key()),
            4 => Keys::prefix(self.key()),
            5 => Keys::From(self.key()),
            6 if self.below(4) == 0 => Keys::prefix(Bytes::new()),
            _ => Keys::Between(self.key(), self.key()),
        }
    }

    pub fn value(&mut self) -> Bytes {
        let length = [0, 1, 8, 40, 300][self.below(5) as usize];
        vec![b'0' + self.below(4) as u8; length].into()
    }

    /// Returns a random operation. Most deletions affect a single key, so that the store grows.
    fn op(&mut self) -> TxnOp {
        match self.below(16) {
            0..10 => TxnOp::Put(self.key(), self.value()),
            10..13 => TxnOp::Delete(Keys::One(self.key())),
            13 => TxnOp::Delete(Keys::prefix(self.key())),
            _ => TxnOp::Get(self.range(0)),
        }
    }

    /// Sometimes returns a transaction that deletes a key and all later ones, and then puts that key
    /// and others again.
    fn replacement(&mut self) -> Option<Txn> {
        if self.below(32) > 0 {
            return None;
        }
        let mut keys: Vec<Bytes> = (0..6).map(|_| self.key()).collect();
        keys.sort_unstable();
        keys.dedup();
        let keys = keys.split_off(keys.len() - 1 - self.below(keys.len() as u64) as usize / 2);
        let mut success = vec![TxnOp::Delete(Keys::From(keys[0].clone()))];
        success.extend(keys.into_iter().map(|key| TxnOp::Put(key, self.value())));
        Some(Txn { success, ..Txn::default() })
    }

    fn compare(&mut self, revision: u64) -> Compare {
        let is = [CompareOp::Equal, CompareOp::NotEqual, CompareOp::Less, CompareOp::Greater]
            [self.below(4) as usize];
        let near = self.below(revision + 2);
        let test = match self.below(5) {
            0 => Test::Exists(self.below(2) == 0),
            1 => Test::Value(is, self.value()),
            2 => Test::Version(is, self.below(4)),
            3 => Test::Created(is, near),
            _ => Test::Modified(is, near),
        };
        Compare { key: self.key(), test }
    }

    /// Returns a valid transaction that may use every kind of operation, but no leases. It may read
    /// the revisions from `oldest` to `newest`.
    pub fn full_txn(&mut self, oldest: u64, newest: u64) -> Txn {
        if let Some(txn) = self.replacement() {
            return txn;
        }
        loop {
            let txn = self.full_parts(oldest, newest, 2);
            let encoded = Command::Txn(txn.clone()).encode();
            if Command::decode(&encoded).is_ok() {
                return txn;
            }
        }
    }

    fn full_parts(&mut self, oldest: u64, newest: u64, nesting: u64) -> Txn {
        let ops = |chance: &mut Self| -> Vec<TxnOp> {
            let one = |chance: &mut Self| match chance.below(8) {
                0 if nesting > 0 => {
                    TxnOp::Txn(Box::new(chance.full_parts(oldest, newest, nesting - 1)))
                }
                1 => {
                    let revision = oldest + chance.below(newest - oldest + 1);
                    TxnOp::Get(chance.range(revision))
                }
                2 => {
                    let (value, lease) = (Some(chance.value()), Some(0));
                    TxnOp::Update { key: chance.key(), value, lease }
                }
                _ => chance.op(),
            };
            (0..chance.below(4)).map(|_| one(chance)).collect()
        };
        let (success, failure) = (ops(self), ops(self));
        let mut compares: Vec<_> = (0..self.below(2)).map(|_| self.compare(newest)).collect();
        for compare in &mut compares {
            if self.below(2) == 0 {
                let end = (self.below(3) > 0).then(|| self.key());
                let test = Box::new(compare.test.clone());
                compare.test = Test::Range { end, test };
            }
        }
        Txn { compares, success, failure }
    }

    pub fn range(&mut self, revision: u64) -> Range {
        let only = [Only::All, Only::Keys, Only::Count][self.below(3) as usize];
        let limit = [0, 0, 1, 3][self.below(4) as usize];
        Range { revision, limit, only, ..Range::of(self.some_keys()) }
    }

    /// Returns a valid transaction. Most contain a single put or delete.
    pub fn txn(&mut self, revision: u64) -> Txn {
        if let Some(txn) = self.replacement() {
            return txn;
        }
        loop {
            let length = if self.below(2) == 0 { 1 } else { self.below(5) };
            let compares = (0..self.below(3)).map(|_| self.compare(revision)).collect();
            let success = (0..length).map(|_| self.op()).collect();
            let failure = (0..self.below(3)).map(|_| self.op()).collect();
            let txn = Txn { compares, success, failure };
            if txn.check_keys() == Ok(raftwright_store::TXN_FORMAT) {
                return txn;
            }
        }
    }
}
