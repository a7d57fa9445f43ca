//! Decides what a revert does with each key.
//!
//! A key goes back to its state before the last unbroken run of selected changes. For example, if Alice's
//! changes are selected:
//!
//! ```text
//! changes, oldest first                            result
//! a = 1 (Bob)     a = 2 (Alice)                    a = 1
//! b = 1 (Alice)   b = 2 (Bob)                      skipped, because Bob has changed it since
//! c = 1 (Alice)   c = 2 (Bob)     c = 3 (Alice)    c = 2
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_store::{
    Command, Compare, CompareOp, Keys, Position, Record, StoreRejection, Test, Txn, TxnOp,
};

use crate::{Change, History, Source, Value};

/// Selects the changes to undo.
#[derive(Clone, Copy, Debug)]
pub struct Period<'a> {
    /// The changes after this revision.
    pub after: u64,
    /// The changes up to and including this revision.
    pub through: u64,
    /// If set, only the changes [by this author](Change::is_by).
    pub author: Option<&'a str>,
}

/// A key that has a selected change.
#[derive(Debug)]
pub struct Candidate {
    /// The oldest change to undo.
    pub first: Change,
    /// The key's newest change.
    pub last: Change,
    /// Why the key must not be changed, as far as its changes tell.
    pub obstacle: Option<Obstacle>,
}

/// Why a key is left as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Obstacle {
    /// A later change would be overwritten.
    #[display("it was changed in the meantime")]
    Changed,
    /// The key has a lease, or had one. It may be a lock, or a sign that its client is alive.
    #[display("it has or had a lease")]
    Leased,
    /// The earlier value has expired.
    #[display("its earlier value is no longer kept")]
    ValueUnknown,
    /// A change may or may not be the selected author's.
    #[display("the author of a change is not known")]
    AuthorUnknown,
}

/// What a user has allowed a revert to do.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rules {
    /// Only create keys.
    pub only_missing: bool,
    /// Also change keys that have or had a lease.
    pub with_leases: bool,
}

/// The decision on one key.
#[derive(Debug)]
pub enum Verdict {
    /// There is nothing to do.
    Same,
    /// The key differs, but stays.
    Skip(Obstacle),
    /// The key is changed.
    Take(Step),
}

/// The change of one key.
#[derive(Clone, Debug)]
pub struct Step {
    /// The key.
    pub key: Bytes,
    /// The revision of the key's last change, or 0 if it does not exist now.
    pub seen: u64,
    /// The value and the lease to put back, or `None` to delete the key.
    pub wanted: Option<(Bytes, u64)>,
}

/// What is known of one key while its changes are read, newest first.
struct Progress {
    last: Change,
    first: Option<Change>,
    obstacle: Option<Obstacle>,
    /// Whether the run of selected changes has ended.
    is_settled: bool,
}

impl<S: Source> History<'_, S> {
    /// Returns the keys that `selects` accepts and that have a change in `period`, in key order. Later changes
    /// count up to the revision `newest`.
    pub fn candidates(
        &self,
        period: Period<'_>,
        newest: u64,
        selects: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<Candidate>, S::Error> {
        if !self.reaches(period.after)? {
            return Err(StoreRejection::Compacted { oldest: self.bounds().reach }.into());
        }
        let mut keys: BTreeMap<Vec<u8>, Progress> = BTreeMap::new();
        let mut changes = self.changes(Position::after(newest), period.after);
        while let Some(mut page) = changes.next_page()? {
            page.retain(|change| selects(change.record.key()));
            if period.author.is_some() {
                self.attribute(&mut page)?;
            }
            for mut change in page {
                let is_in_period = change.revision() <= period.through;
                let is_doubtful =
                    is_in_period && period.author.is_some() && change.author().is_none();
                let is_selected =
                    is_doubtful || is_in_period && period.author.is_none_or(|it| change.is_by(it));
                change.attribution = None;
                let key = keys.entry(change.record.key().to_vec()).or_insert_with(|| Progress {
                    last: change.clone(),
                    first: None,
                    obstacle: (!is_selected).then_some(Obstacle::Changed),
                    is_settled: false,
                });
                key.is_settled |= !is_selected && key.first.is_some();
                if is_selected && !key.is_settled {
                    key.obstacle = key.obstacle.or(is_doubtful.then_some(Obstacle::AuthorUnknown));
                    key.first = Some(change);
                }
            }
        }
        changes.check_complete()?;
        let candidate = |Progress { last, first, obstacle, .. }| {
            Some(Candidate { first: first?, last, obstacle })
        };
        Ok(keys.into_values().filter_map(candidate).collect())
    }
}

impl Rules {
    /// Decides on a key whose state is `current`, and should be `earlier`. A key whose earlier lease no longer
    /// exists comes back without a lease.
    pub fn judge<E>(
        self,
        key: &[u8],
        [earlier, current]: [&Value; 2],
        obstacle: Option<Obstacle>,
        has_lease: impl FnOnce(u64) -> Result<bool, E>,
    ) -> Result<Verdict, E> {
        if self.only_missing && *current != Value::Absent {
            return Ok(Verdict::Same);
        }
        if [earlier, current].contains(&&Value::Unknown) {
            return Ok(Verdict::Skip(obstacle.unwrap_or(Obstacle::ValueUnknown)));
        }
        let (earlier, current) = (earlier.record(), current.record());
        let [mut lease, current_lease] = [earlier, current].map(|it| it.map_or(0, Record::lease));
        if self.with_leases && lease != 0 && !has_lease(lease)? {
            lease = 0;
        }
        if (earlier.map(Record::value), lease) == (current.map(Record::value), current_lease) {
            return Ok(Verdict::Same);
        }
        let is_leased = !self.with_leases && (lease != 0 || current_lease != 0);
        if let Some(obstacle) = obstacle.or(is_leased.then_some(Obstacle::Leased)) {
            return Ok(Verdict::Skip(obstacle));
        }
        Ok(Verdict::Take(Step {
            key: Bytes::copy_from_slice(key),
            seen: current.map_or(0, Record::mod_revision),
            wanted: earlier.map(|it| (Bytes::copy_from_slice(it.value()), lease)),
        }))
    }
}

impl Step {
    /// Returns `create`, `update` or `delete`.
    #[must_use]
    pub const fn verb(&self) -> &'static str {
        match (&self.wanted, self.seen) {
            (None, _) => "delete",
            (Some(_), 0) => "create",
            (Some(_), _) => "update",
        }
    }

    /// Returns the command that takes each of `steps` unless its key has changed after a revision. Each step
    /// has the result of a nested transaction.
    ///
    /// A cluster whose upgrade is not finished can only compare the current records. It misses a key that is
    /// created and deleted again between that revision and the command.
    #[must_use]
    pub fn command(steps: &[Self], unchanged_since: u64, is_upgraded: bool) -> Command {
        let op = |Self { key, wanted, .. }: &Self| match (key.clone(), wanted.clone()) {
            (key, Some((value, 0))) => TxnOp::Put(key, value),
            (key, Some((value, lease))) => {
                TxnOp::Update { key, value: Some(value), lease: Some(lease) }
            }
            (key, None) => TxnOp::Delete(Keys::One(key)),
        };
        if is_upgraded {
            let txn = Txn { success: steps.iter().map(op).collect(), ..Txn::default() };
            return Command::PutBack { unchanged_since, txn };
        }
        let guarded = |step: &Self| {
            let test = Test::Modified(CompareOp::Equal, step.seen);
            let compares = vec![Compare { key: step.key.clone(), test }];
            TxnOp::Txn(Box::new(Txn { compares, success: vec![op(step)], failure: Vec::new() }))
        };
        Txn { success: steps.iter().map(guarded).collect(), ..Txn::default() }.into()
    }
}
