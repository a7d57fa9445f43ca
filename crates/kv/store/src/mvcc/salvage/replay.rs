//! Applies the log after the checkpoint to a store that lacks some data.
//!
//! Most commands have the same effect as they had originally. A put replaces a lost value, and a
//! comparison of revisions needs only the metadata, which the index has kept. But take "if `a` is
//! `free`, then put `b`", where the value of `a` is lost. It is unknown whether `b` was written, so
//! the transaction is skipped and `b` is reported. From then on `b` is uncertain too, and so are
//! the revision numbers, because the transaction may have used one.

use std::io;
use std::ops::Bound::{Included, Unbounded};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use raftwright_replica::{Access, Entry, Permissions, Scope, StateMachine};

use super::Salvage;
use crate::lsm::ReadMode;
use crate::mvcc::layers::NEWEST;
use crate::mvcc::record::NO_LEASE;
use crate::permissions::leases_of;
use crate::{Command, Compare, CompareOp, Keys, Test, Txn, TxnOp};

/// The response that is stored if the original response is unknown. A client that retries the
/// request cannot decode it, and so gets an error instead of wrong data.
const UNKNOWN_RESPONSE: Bytes = Bytes::new();

impl Salvage {
    /// Applies a command, unless its effect depends on lost data.
    pub(super) fn replay(&mut self, entry: Entry) -> io::Result<Bytes> {
        let is_permission_unknown = self.is_permission_unknown.swap(false, Ordering::Relaxed);
        let is_writable = !self.store.is_fenced();
        match Command::decode(&entry.command) {
            Ok(Command::Txn(txn)) if is_writable => {
                return self.replay_txn(&txn, entry, is_permission_unknown);
            }
            Ok(Command::PutBack { mut txn, .. }) if is_writable => {
                // Each operation depends on the last change of its key.
                let keys = txn.success.iter().filter_map(TxnOp::changed_key).cloned();
                let test = Test::Modified(CompareOp::Equal, 0);
                txn.compares = keys.map(|key| Compare { key, test: test.clone() }).collect();
                return self.replay_txn(&txn, entry, is_permission_unknown);
            }
            Ok(Command::NoteRevert(_)) => {}
            Ok(_) if is_permission_unknown => self.doubt_all_keys(
                "it is unknown whether a user was permitted to renew or revoke a lease",
            ),
            Ok(Command::RevokeLease(id)) => self.check_end_of_lease(id)?,
            Ok(Command::ExpireLeases(ids)) => {
                ids.into_iter().try_for_each(|id| self.check_end_of_lease(id))?
            }
            _ => {}
        }
        self.store.apply(entry)
    }

    fn replay_txn(
        &mut self,
        txn: &Txn,
        entry: Entry,
        is_permission_unknown: bool,
    ) -> io::Result<Bytes> {
        let (mut compares, mut ops) = (Vec::new(), Vec::new());
        flatten(txn, &mut compares, &mut ops);
        if is_permission_unknown || self.is_outcome_unknown(&compares, &ops)? {
            self.skip(&ops);
            return Ok(UNKNOWN_RESPONSE);
        }

        let mut is_response_known = true;
        for op in ops {
            match op {
                // A deletion takes a revision only if it finds a key.
                TxnOp::Delete(keys) if self.is_uncertain(keys)? => {
                    self.doubt_revisions();
                    is_response_known = false;
                }
                TxnOp::Get(range) => {
                    is_response_known &= range.revision == 0
                        && !self.is_uncertain(&range.keys)?
                        && !self.has_lost_value(&range.keys)?;
                }
                _ => {}
            }
        }
        let response = self.store.apply(entry)?;
        Ok(if is_response_known { response } else { UNKNOWN_RESPONSE })
    }

    /// Returns `true` if lost data could change which branches of a transaction run, or whether it
    /// is rejected.
    fn is_outcome_unknown(&self, compares: &[&Compare], ops: &[&TxnOp]) -> io::Result<bool> {
        for compare in compares {
            let keys = compare.keys();
            let test =
                if let Test::Range { test, .. } = &compare.test { test } else { &compare.test };
            let reads_lost_data = match test {
                Test::Value(..) => self.has_lost_value(&keys)?,
                Test::Created(..) | Test::Modified(..) => self.may_be_renumbered(&keys)?,
                _ => false,
            };
            if reads_lost_data || self.is_uncertain(&keys)? {
                return Ok(true);
            }
        }
        for op in ops {
            let is_unknown = match op {
                // Such an update fails if the key does not exist, or if the kept value makes the
                // transaction too large.
                TxnOp::Update { key, value, lease } if value.is_none() || lease.is_none() => {
                    let key = Keys::One(key.clone());
                    self.is_uncertain(&key)? || value.is_none() && self.has_lost_value(&key)?
                }
                // Such a read fails if its revision is compacted or in the future.
                TxnOp::Get(range) => range.revision != 0 && self.summary.renumbered_after.is_some(),
                _ => false,
            };
            if is_unknown {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records that these operations may have run.
    fn skip(&mut self, ops: &[&TxnOp]) {
        self.summary.skipped_entries += 1;
        for op in ops {
            match op {
                TxnOp::Put(key, _) | TxnOp::Update { key, .. } | TxnOp::Delete(Keys::One(key)) => {
                    // Copy the key, so that it does not keep the whole command in memory.
                    self.skipped_keys.insert(Bytes::copy_from_slice(key));
                }
                TxnOp::Delete(keys) => self.skipped_ranges.push(keys.clone()),
                TxnOp::Get(_) | TxnOp::Txn(_) => continue,
            }
            self.doubt_revisions();
        }
    }

    /// Returns `true` if the permission for a command depends on which keys a lease has, and that
    /// is uncertain. The command must then be passed to [`Self::replay`], which reports it.
    pub(super) fn defers_permission(&self, permissions: &Permissions, command: &Bytes) -> bool {
        if !self.has_uncertain_keys() || permissions.allow(Access::Write, &Scope::all_keys()) {
            return false;
        }
        let uses_leases = match Command::decode(command) {
            Ok(
                Command::RenewLeases(_) | Command::RenewFixedLeases(_) | Command::RevokeLease(_),
            ) => true,
            Ok(Command::Txn(txn) | Command::PutBack { txn, .. }) => {
                leases_of(&txn).iter().any(|id| *id != NO_LEASE)
            }
            _ => false,
        };
        self.is_permission_unknown.store(uses_leases, Ordering::Relaxed);
        uses_leases
    }

    /// Calls [`Self::check_end_of_lease`] for each lease that has expired by `now`.
    pub(super) fn check_expiries(&mut self, now: u64) -> io::Result<()> {
        if self.has_uncertain_keys() && self.summary.renumbered_after.is_none() {
            let ended = self.store.leases().ended(now);
            for id in ended {
                self.check_end_of_lease(id)?;
            }
        }
        Ok(())
    }

    /// The end of a lease takes a revision only if the lease has a key. Records if that is unknown.
    fn check_end_of_lease(&mut self, id: u64) -> io::Result<()> {
        let lease = self.store.leases().get(id).cloned();
        let Some(lease) = lease.filter(|_| self.has_uncertain_keys()) else {
            return Ok(());
        };
        for key in &lease.keys {
            if !self.is_uncertain(&Keys::One(key.clone()))? {
                return Ok(());
            }
        }
        self.doubt_revisions();
        Ok(())
    }

    fn doubt_revisions(&mut self) {
        self.summary.renumbered_after.get_or_insert(self.store.revision());
    }

    fn has_uncertain_keys(&self) -> bool {
        !(self.uncertain_ranges.is_empty()
            && self.skipped_keys.is_empty()
            && self.skipped_ranges.is_empty())
    }

    /// Returns `true` if the existence or the metadata of any of the keys may be wrong.
    fn is_uncertain(&self, keys: &Keys) -> io::Result<bool> {
        if let Keys::One(key) = keys {
            let current = self.store.map.layers.get(key, NEWEST, ReadMode::Blocking)?;
            return Ok(self.doubt_about(key, current.map(|it| it.meta()))?.is_some());
        }
        let mut later = self.skipped_keys.range::<[u8], _>((Included(keys.first()), Unbounded));
        let mut ranges = self.uncertain_ranges.iter().chain(&self.skipped_ranges);
        Ok(later.next().is_some_and(|key| keys.contains(key))
            || ranges.any(|range| range.contains(keys.first()) || keys.contains(range.first())))
    }

    fn has_lost_value(&self, keys: &Keys) -> io::Result<bool> {
        if self.placeholder.is_some() {
            let layers = &self.store.map.layers;
            for version in layers.scan(keys, NEWEST, ReadMode::Blocking)?.existing() {
                if self.is_placeholder(layers, &version?)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns `true` if any of the keys may have other revision numbers than it had originally.
    fn may_be_renumbered(&self, keys: &Keys) -> io::Result<bool> {
        if let Some(exact_through) = self.summary.renumbered_after {
            for version in self.store.map.layers.scan(keys, NEWEST, ReadMode::Blocking)?.existing()
            {
                if version?.meta().mod_revision > exact_through {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

/// Collects the conditions and operations of both branches, including nested transactions.
fn flatten<'a>(txn: &'a Txn, compares: &mut Vec<&'a Compare>, ops: &mut Vec<&'a TxnOp>) {
    compares.extend(&txn.compares);
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            TxnOp::Txn(nested) => flatten(nested, compares, ops),
            _ => ops.push(op),
        }
    }
}
