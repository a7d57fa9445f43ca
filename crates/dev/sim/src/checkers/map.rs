//! A simple reference model of the key-value store that keeps the full history of every key.
//!
//! The model applies the committed commands in log order and computes the expected response to each
//! command and query. Comparing the store with the model checks these rules:
//!
//! - A transaction is atomic. Its conditions are evaluated on the state just before it, and all its
//!   changes share one new revision.
//! - A range query returns the state as of a single log entry.
//! - A read at an older revision returns the state at that revision, or an error if a client or the
//!   leader has compacted the revision.
//! - A leader never compacts a revision that its retention policy keeps, and never compacts the
//!   same revision twice. It may compact early only if its disk has been full in its term.
//! - A `PutBack` changes exactly those keys that have had no change since its revision.
//! - A lease that the leader times expires only by a command. The next leader extends it once, and
//!   later leaders do not, so a dead client's lease expires even if leaders keep changing.
//! - Any other lease expires, with its keys, at the first entry whose cluster time has reached
//!   the lease's expiry time. Cluster time is the clock that the leader records in log entries.
//! - A client that requests changes receives each change once and in order.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftwright_core::{Index, Term};
use raftwright_store::{
    Attribution, Author, Cause, Command, Compare, CompareOp, Done, Found, Keys, Only, Query, Range,
    Record, RecordMeta, Retention, Revert, SMALL_READS_BYTES_MAX, StoreAnswer, StoreRejection,
    TIMER_FORMAT, Test, Txn, TxnOp,
};

use super::CheckResult;
use super::applied::is_text_message;
use crate::host::observed_store::{AppliedCommand, LEASES_ENDED};
use crate::probes::Probe;

/// The revision of an empty store.
const EMPTY: u64 = 1;

/// What a new leader adds to the TTL of a lease, in milliseconds.
pub(super) const GRACE: u64 = 2000;

/// Reference model of the key-value store. It keeps every revision, even after a compaction.
#[derive(Debug, Default)]
pub(super) struct MapModel {
    /// The retention policy of the leaders, or `None` if clients compact the history instead.
    pub(super) retention: Option<Retention>,
    /// The terms whose leaders have had a full disk.
    pub(super) full_terms: BTreeSet<Term>,
    /// The date and the author of each revision that has them.
    pub(super) attributions: BTreeMap<u64, Attribution>,
    /// Every note of a revert, with its log index.
    reverts: Vec<(Index, Revert)>,
    /// The probes that commands have reached, until they are counted.
    pub(super) reached: Vec<Probe>,
    /// The log index and cluster time at which each revision after [`EMPTY`] was created.
    revisions: Vec<(Index, u64)>,
    /// All versions of each key, in revision order. A deletion is a record with version 0.
    keys: BTreeMap<Bytes, Vec<Record>>,
    /// The same records as in `keys`, in the order in which they were written.
    changes: Vec<Record>,
    /// The TTL and expiry time of each lease, in milliseconds of cluster time.
    leases: BTreeMap<u64, (u64, u64)>,
    /// The leases that a leader times, with the term of that leader.
    pub(super) timed: BTreeMap<u64, Term>,
    /// Revisions that deleted the keys of a lease.
    lease_revisions: BTreeSet<u64>,
    /// The revision of each history compaction, by log index.
    compactions: BTreeMap<Index, u64>,
    /// Cluster time of the last command.
    time_ms: u64,
}

impl MapModel {
    /// Returns the newest revision.
    pub(super) fn revision(&self) -> u64 {
        EMPTY + self.revisions.len() as u64
    }

    /// Returns the newest revision as of a log index.
    pub(super) fn revision_at(&self, applied: Index) -> u64 {
        EMPTY + self.revisions.partition_point(|(at, _)| *at <= applied) as u64
    }

    /// Returns the log index of the entry that created a revision, or 0 if there is none.
    pub(super) fn index_of(&self, revision: u64) -> Index {
        let position = revision.checked_sub(EMPTY + 1);
        position.and_then(|it| self.revisions.get(it as usize)).map_or(Index(0), |(at, _)| *at)
    }

    /// Returns the revision up to which the history was compacted as of a log index.
    pub(super) fn oldest_revision(&self, applied: Index) -> u64 {
        let compacted = self.compactions.range(..=applied).next_back();
        compacted.map_or(EMPTY, |(_, revision)| *revision)
    }

    /// Returns `true` if the command at this index compacted the history.
    pub(super) fn is_compaction(&self, at: Index) -> bool {
        self.compactions.contains_key(&at)
    }

    /// Returns `true` if any compaction has made `revision` the oldest one.
    pub(super) fn was_compacted_at(&self, revision: u64) -> bool {
        self.compactions.values().any(|oldest| oldest + 1 == revision)
    }

    /// Returns `true` if a revision deleted the keys of a lease.
    pub(super) fn is_end_of_lease(&self, revision: u64) -> bool {
        self.lease_revisions.contains(&revision)
    }

    pub(super) fn has_lease(&self, id: u64) -> bool {
        self.leases.contains_key(&id)
    }

    /// Returns the keys attached to a lease. The list is empty if the lease has expired by cluster
    /// time `now`.
    pub(super) fn keys_of_lease(&self, id: u64, now: u64) -> Vec<Bytes> {
        let exists =
            self.timed.contains_key(&id) || self.leases.get(&id).is_some_and(|(_, end)| *end > now);
        if exists { self.keys_of_lease_at(id, Index(u64::MAX)) } else { Vec::new() }
    }

    /// Returns the keys attached to a lease as of a log index.
    pub(super) fn keys_of_lease_at(&self, id: u64, applied: Index) -> Vec<Bytes> {
        let records = self.records_at(&Keys::prefix(""), self.revision_at(applied));
        let attached = records.iter().filter(|record| record.lease() == id);
        attached.map(|record| Bytes::copy_from_slice(record.key())).collect()
    }

    /// Returns the ID of the lease that expires next, and the milliseconds of cluster time from the
    /// last command until it expires. If the leader times the lease, that is an upper bound.
    pub(super) fn next_lease_end(&self) -> Option<(u64, u64)> {
        let (id, (ttl, end)) = self.leases.iter().min_by_key(|(_, (_, end))| *end)?;
        Some((*id, if self.timed.contains_key(id) { ttl + GRACE } else { end - self.time_ms }))
    }

    /// Returns the record that `change` replaced, if its key existed. One revision may delete a key
    /// and then put it again.
    pub(super) fn record_before(&self, change: &Record) -> Option<Record> {
        let order = |record: &Record| (record.mod_revision(), !record.is_deleted());
        let last = self.keys.get(change.key())?.iter().rfind(|old| order(old) < order(change));
        last.filter(|old| !old.is_deleted()).cloned()
    }

    /// Applies the next command of the log to the model, and compares the result with the store's
    /// response.
    pub(super) fn check_applied_command(&mut self, seen: &AppliedCommand) -> CheckResult {
        let before = self.revision();
        self.time_ms = seen.time_ms;
        self.end_leases(seen.at.index, seen.time_ms);
        self.attribute(before, seen, Cause::LeaseExpired);

        let before = self.revision();
        let checked = self.apply_command(seen);
        let cause = match Command::decode(&seen.command) {
            Ok(Command::ExpireLeases(_)) => Cause::LeaseExpired,
            Ok(Command::RevokeLease(_)) => Cause::LeaseRevoked,
            _ => Cause::Write,
        };
        self.attribute(before, seen, cause);
        checked
    }

    /// Returns the reverts that a store remembers as of a log index: the first note for each ID, because
    /// all go back to the same revision.
    pub(super) fn reverts_at(&self, applied: Index) -> Vec<Revert> {
        let notes = &self.reverts[..self.reverts.partition_point(|(at, _)| *at <= applied)];
        let is_first = |position: &usize| {
            notes[..*position].iter().all(|(_, it)| it.id != notes[*position].1.id)
        };
        let with_its_end = |first: Revert| {
            let is_finished = notes.iter().any(|(_, it)| it.id == first.id && it.is_finished);
            Revert { is_finished, ..first }
        };
        (0..notes.len()).filter(is_first).map(|position| with_its_end(notes[position].1)).collect()
    }

    /// Records the date and the author of the revisions after `before`.
    fn attribute(&mut self, before: u64, seen: &AppliedCommand, cause: Cause) {
        let Some(Attribution { date_ms, author }) = &seen.sent else { return };
        for revision in before + 1..=self.revision() {
            let author = match cause {
                Cause::LeaseExpired => Some(Author { cause, user: String::new(), address: None }),
                _ => author.clone().map(|sender| Author { cause, ..sender }),
            };
            self.attributions.insert(revision, Attribution { date_ms: *date_ms, author });
        }
    }

    fn apply_command(&mut self, seen: &AppliedCommand) -> CheckResult {
        let (at, now) = (seen.at.index, seen.time_ms);
        if is_text_message(&seen.command) || seen.command == LEASES_ENDED {
            return Ok(());
        }
        if seen.command.first() == Some(&TIMER_FORMAT) {
            for (id, _) in self.timed.extract_if(.., |_, term| *term != seen.at.term) {
                self.leases.entry(id).and_modify(|(ttl, end)| *end = now + *ttl + GRACE);
            }
        }
        let expected = match Command::decode(&seen.command) {
            Ok(Command::Txn(txn)) => self.apply_transaction(at, &txn),
            Ok(Command::GrantFixedLease { .. } | Command::RenewFixedLeases(_)) => {
                return Err("a leader has admitted a lease command of version 0.5.0".into());
            }
            Ok(Command::PutBack { unchanged_since, txn }) => {
                self.put_back(at, unchanged_since, txn)
            }
            Ok(Command::NoteRevert(revert)) => {
                self.reverts.push((at, revert));
                StoreAnswer::Changed { revision: self.revision() }
            }
            Ok(Command::Message(_) | Command::SetFence { .. } | Command::TimeToLive(_)) => {
                return Ok(());
            }
            Ok(Command::GrantLease { id, ttl_ms }) => {
                self.leases.insert(id, (ttl_ms, now + ttl_ms));
                StoreAnswer::Changed { revision: self.revision() }
            }
            Ok(Command::RenewLeases(ids)) => {
                let ttls_ms = ids.iter().map(|id| self.renew_lease(*id, now)).collect();
                StoreAnswer::Renewed { revision: self.revision(), ttls_ms }
            }
            Ok(Command::ExpireLeases(ids)) => {
                for id in ids {
                    if self.leases.get(&id).is_some_and(|(_, end)| *end <= now) {
                        self.leases.remove(&id);
                        self.delete_leased_keys(at, id);
                    }
                }
                StoreAnswer::Changed { revision: self.revision() }
            }
            Ok(Command::RevokeLease(id)) => match self.leases.remove(&id) {
                Some(_) => {
                    self.delete_leased_keys(at, id);
                    StoreAnswer::Changed { revision: self.revision() }
                }
                None => StoreAnswer::Rejected(StoreRejection::LeaseNotFound),
            },
            Ok(Command::Compact(revision @ 3..))
                if !self.may_compact(at, revision - 1)
                    && !self.full_terms.contains(&seen.at.term) =>
            {
                return Err(format!(
                    "compaction {seen:?} violates the retention policy {:?}",
                    self.retention
                ));
            }
            Ok(Command::DiscardHistory(_)) if self.retention.is_some() => {
                return Err(format!("{seen:?} discards history although there is enough space"));
            }
            Ok(Command::Compact(revision @ 3..)) if revision > self.revision() => {
                StoreAnswer::Rejected(StoreRejection::Future { revision: self.revision() })
            }
            Ok(Command::Compact(revision @ 3..)) => self.compact(at, revision - 1),
            Ok(Command::DiscardHistory(revision)) => self.compact(at, revision),
            Ok(Command::Compact(_) | Command::SetAlarm { .. }) => {
                StoreAnswer::Changed { revision: self.revision() }
            }
            Err(rejection) => StoreAnswer::Rejected(rejection),
        };
        match Command::decode(&seen.command) {
            Ok(Command::GrantLease { id, .. }) => self.timed.extend([(id, seen.at.term)]),
            Ok(Command::RenewLeases(ids)) => {
                self.timed.extend(ids.iter().map(|id| (*id, seen.at.term)))
            }
            _ => {}
        }
        self.timed.retain(|id, _| self.leases.contains_key(id));
        match StoreAnswer::decode(&seen.response) {
            Ok(answer) if answer == expected => Ok(()),
            answer => Err(format!("{seen:?} returned {answer:?}, expected {expected:?}")),
        }
    }

    /// Returns `true` if the retention policy, if there is one, allows compacting up to this
    /// revision.
    fn may_compact(&self, at: Index, revision: u64) -> bool {
        self.retention.is_none_or(|kept| {
            revision > self.oldest_revision(at)
                && revision + kept.revisions <= self.revision()
                && self.revisions[(revision - EMPTY - 1) as usize].1 + kept.age_ms <= self.time_ms
        })
    }

    /// Completes the next revision if any key has changed in it. Returns `true` if a revision was
    /// created.
    fn end_revision(&mut self, at: Index) -> bool {
        let is_new = self.changes.last().is_some_and(|last| last.mod_revision() > self.revision());
        if is_new {
            self.revisions.push((at, self.time_ms));
        }
        is_new
    }

    /// Compacts the history up to a revision. Returns the expected response.
    fn compact(&mut self, at: Index, revision: u64) -> StoreAnswer {
        let (oldest, newest) = (self.oldest_revision(at), self.revision());
        if revision > newest {
            return StoreAnswer::Rejected(StoreRejection::Future { revision: newest });
        }
        if revision <= oldest {
            return StoreAnswer::Rejected(StoreRejection::Compacted { oldest });
        }
        self.compactions.insert(at, revision);
        StoreAnswer::Changed { revision: newest }
    }

    /// Removes all expired leases and deletes their keys, in order of expiry.
    fn end_leases(&mut self, at: Index, now: u64) {
        let ended =
            self.leases.extract_if(.., |id, (_, end)| *end <= now && !self.timed.contains_key(id));
        for (_, id) in BTreeSet::from_iter(ended.map(|(id, (_, end))| (end, id))) {
            self.delete_leased_keys(at, id);
        }
    }

    /// Renews a lease and returns its TTL, or 0 if the lease does not exist.
    fn renew_lease(&mut self, id: u64, now: u64) -> u64 {
        let Some((ttl, end)) = self.leases.get_mut(&id) else { return 0 };
        *end = now + *ttl;
        *ttl
    }

    fn delete_leased_keys(&mut self, at: Index, lease: u64) {
        let next = self.revision() + 1;
        let mut gone = self.records_at(&Keys::prefix(""), next);
        gone.retain(|record| record.lease() == lease);
        for old in &gone {
            self.add_record(encode_record(old.key(), b"", RecordMeta::deleted_at(next)));
        }
        if self.end_revision(at) {
            self.lease_revisions.insert(next);
        }
    }

    /// Applies a transaction to the model. Returns the expected response.
    fn apply_transaction(&mut self, at: Index, txn: &Txn) -> StoreAnswer {
        let succeeded = txn.compares.iter().all(|compare| self.condition_holds(compare));
        let ops = if succeeded { &txn.success } else { &txn.failure };
        for (position, op) in ops.iter().enumerate() {
            let (TxnOp::Put(key, _) | TxnOp::Update { key, .. }) = op else { continue };
            let deletes_it =
                |later: &TxnOp| matches!(later, TxnOp::Delete(keys) if keys.contains(key));
            if ops[position..].iter().any(deletes_it) {
                return StoreAnswer::Rejected(StoreRejection::DuplicateKey);
            }
        }
        let has_lease = |op: &TxnOp| match op {
            TxnOp::Update { lease: Some(lease @ 1..), .. } => self.leases.contains_key(lease),
            _ => true,
        };
        if !ops.iter().all(has_lease) {
            return StoreAnswer::Rejected(StoreRejection::LeaseNotFound);
        }
        let next = self.revision() + 1;
        let mut done = Vec::new();
        let mut small_bytes = SMALL_READS_BYTES_MAX;
        for op in ops {
            done.push(match op {
                TxnOp::Put(key, value) => {
                    self.put_key(key, value, next, 0);
                    Done::Put
                }
                TxnOp::Update { key, value: Some(value), lease: Some(lease) } => {
                    self.put_key(key, value, next, *lease);
                    Done::Put
                }
                TxnOp::Delete(keys) => {
                    let gone = self.records_at(keys, next);
                    for old in &gone {
                        self.add_record(encode_record(
                            old.key(),
                            b"",
                            RecordMeta::deleted_at(next),
                        ));
                    }
                    Done::Deleted(gone.len() as u64)
                }
                TxnOp::Get(range) => {
                    let mut found = select_records(range, self.records_at(&range.keys, next));
                    if range.omits_large {
                        omit_large_records(&mut found, &mut small_bytes);
                    }
                    Done::Got(found)
                }
                // The workload does not generate these operations.
                TxnOp::Update { .. } | TxnOp::Txn(_) => continue,
            });
        }
        self.end_revision(at);
        StoreAnswer::Txn { revision: self.revision(), succeeded, done }
    }

    /// Runs the operations whose keys have not changed after the revision `since`. Returns the expected
    /// response.
    fn put_back(&mut self, at: Index, since: u64, mut txn: Txn) -> StoreAnswer {
        let (oldest, newest) = (self.oldest_revision(at), self.revision());
        if since < oldest {
            self.reached.push(Probe::PutBackCompacted);
            return StoreAnswer::Rejected(StoreRejection::Compacted { oldest });
        }
        if since > newest {
            return StoreAnswer::Rejected(StoreRejection::Future { revision: newest });
        }
        let mut runs = Vec::new();
        for op in std::mem::take(&mut txn.success) {
            let (TxnOp::Put(key, _) | TxnOp::Delete(Keys::One(key))) = &op else {
                unreachable!("the workload puts back nothing else")
            };
            let keys = Keys::One(key.clone());
            let is_unchanged = self.expected_events(&keys, since, newest).is_empty();
            runs.push(is_unchanged);
            if is_unchanged {
                self.reached.push(Probe::KeyPutBack);
                txn.success.push(op);
            } else if [since, newest].iter().all(|it| self.records_at(&keys, *it).is_empty()) {
                self.reached.push(Probe::PutBackMeetsTombstone);
            }
        }
        let mut answer = self.apply_transaction(at, &txn);
        if let StoreAnswer::Txn { done, .. } = &mut answer {
            let mut results = std::mem::take(done).into_iter();
            done.extend(runs.into_iter().map(|succeeded| Done::Txn {
                succeeded,
                done: results.by_ref().take(succeeded.into()).collect(),
            }));
        }
        answer
    }

    /// Sets the value and the lease of a key.
    fn put_key(&mut self, key: &Bytes, value: &[u8], revision: u64, lease: u64) {
        let old = self.records_at(&Keys::One(key.clone()), revision).pop();
        let (created, version) =
            old.map_or((revision, 0), |old| (old.create_revision(), old.version()));
        let meta = RecordMeta {
            create_revision: created,
            mod_revision: revision,
            version: version + 1,
            lease,
        };
        self.add_record(encode_record(key, value, meta));
    }

    /// Adds a record to the history of its key.
    fn add_record(&mut self, record: Record) {
        let key = Bytes::copy_from_slice(record.key());
        self.changes.push(record.clone());
        self.keys.entry(key).or_default().push(record);
    }

    /// Returns the records of these keys at a revision, without deleted ones.
    pub(super) fn records_at(&self, keys: &Keys, revision: u64) -> Vec<Record> {
        let at = |states: &Vec<Record>| {
            let last = states.iter().rfind(|record| record.mod_revision() <= revision);
            last.filter(|record| !record.is_deleted()).cloned()
        };
        let selected = self.keys.iter().filter(|(key, _)| selects_key(keys, key));
        selected.filter_map(|(_, states)| at(states)).collect()
    }

    /// Returns `true` if a transaction's condition holds in the newest state.
    fn condition_holds(&self, Compare { key, test }: &Compare) -> bool {
        let record = self.records_at(&Keys::One(key.clone()), self.revision()).pop();
        let number = |of: fn(&Record) -> u64| record.as_ref().map_or(0, of);
        match test {
            Test::Exists(exists) => record.is_some() == *exists,
            Test::Value(is, value) => {
                record.is_some_and(|record| compare_values(record.value(), *is, value))
            }
            Test::Version(is, version) => compare_values(&number(Record::version), *is, version),
            Test::Created(is, revision) => {
                compare_values(&number(Record::create_revision), *is, revision)
            }
            Test::Modified(is, revision) => {
                compare_values(&number(Record::mod_revision), *is, revision)
            }
            Test::Lease(..) | Test::Range { .. } => false,
        }
    }

    /// Returns the expected response to a query on a member whose applied index is `applied`, or
    /// `None` if the model does not cover this kind of query.
    pub(super) fn expected_answer(&self, query: &Query, applied: Index) -> Option<StoreAnswer> {
        let (oldest, newest) = (self.oldest_revision(applied), self.revision_at(applied));
        let compacted = StoreAnswer::Rejected(StoreRejection::Compacted { oldest });
        Some(match query {
            Query::Count | Query::Attributions { .. } | Query::Past { .. } => return None,
            Query::Events { skip: 1.., .. } => return None,
            Query::Range(range) => match range.revision {
                revision if revision > newest => {
                    StoreAnswer::Rejected(StoreRejection::Future { revision: newest })
                }
                revision @ 1.. if oldest > EMPTY && revision <= oldest && revision < newest => {
                    compacted
                }
                revision => {
                    let revision = if revision == 0 { newest } else { revision };
                    let found = select_records(range, self.records_at(&range.keys, revision));
                    StoreAnswer::Range { revision: newest, found }
                }
            },
            Query::Events { after, .. } if *after < oldest => compacted,
            Query::Events { keys, after, .. } => {
                let events = self.expected_events(keys, *after, newest);
                StoreAnswer::Events { revision: newest, through: newest.max(*after), events }
            }
        })
    }

    /// Returns all changes to these keys after revision `after`, up to and including `through`.
    pub(super) fn expected_events(&self, keys: &Keys, after: u64, through: u64) -> Vec<Record> {
        let first = self.changes.partition_point(|record| record.mod_revision() <= after);
        let changes = self.changes.iter().skip(first);
        let changes = changes.take_while(|record| record.mod_revision() <= through);
        let wanted = changes.filter(|record| keys.contains(record.key()));
        wanted.cloned().collect()
    }
}

/// Returns `true` if the selection contains the key.
pub(super) fn selects_key(keys: &Keys, key: &[u8]) -> bool {
    match keys {
        Keys::One(one) => key == &one[..],
        Keys::Between(first, end) => &first[..] <= key && key < &end[..],
        Keys::From(first) => &first[..] <= key,
    }
}

/// Returns `true` if the comparison holds between the two values.
fn compare_values<T: Ord + ?Sized>(left: &T, is: CompareOp, right: &T) -> bool {
    match is {
        CompareOp::Equal => left == right,
        CompareOp::NotEqual => left != right,
        CompareOp::Less => left < right,
        CompareOp::Greater => left > right,
    }
}

/// Applies the limit and the count-only and keys-only options of a range query to the records.
fn select_records(range: &Range, mut records: Vec<Record>) -> Found {
    let count = records.len();
    match (range.only, range.limit) {
        (Only::Count, _) => records.clear(),
        (_, 0) => {}
        (_, limit) => records.truncate(limit as usize),
    }
    let more = range.only != Only::Count && records.len() < count;
    if range.only == Only::Keys {
        for one in &mut records {
            *one = encode_record(one.key(), b"", one.meta());
        }
    }
    Found { records, count: count as u64, more }
}

/// Keeps the first records that fit into the `bytes` that are left for the reads of a transaction.
fn omit_large_records(found: &mut Found, bytes: &mut u64) {
    for (position, record) in found.records.iter().enumerate() {
        let Some(left) = bytes.checked_sub(record.as_bytes().len() as u64) else {
            found.records.truncate(position);
            found.more = true;
            return;
        };
        *bytes = left;
    }
}

/// Encodes a record of the key-value store as specified in `docs/reference/store-format.md`.
pub(super) fn encode_record(key: &[u8], value: &[u8], meta: RecordMeta) -> Record {
    let numbers = [meta.create_revision, meta.mod_revision, meta.version, meta.lease];
    let numbers = numbers.map(u64::to_le_bytes).concat();
    let length = (key.len() as u32).to_le_bytes();
    let bytes = [&numbers[..], &length, key, value].concat();
    Record::from_bytes(&bytes).expect("the model encodes valid records")
}
