//! Fetches the values before and after changes.
//!
//! The store's index knows which record a change has replaced, until that change is compacted. From then on,
//! it is the next older record of the same key. One pass finds those for any number of changes.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raftwright_store::{
    Keys, PastAnswer, PastQuery, Position, Record, Selection, WANTED_MAX, Wanted, key_after,
};

use crate::{Change, History, Source, malformed};

/// The bounds of a search are cut to this length, because two of the longest keys do not fit into a request.
const BOUND_BYTES_MAX: usize = 4096;

/// The state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// The key did not exist.
    Absent,
    /// The key had this record.
    Known(Record),
    /// The key existed, but its record is no longer kept.
    Unknown,
}

impl Value {
    /// Returns the record, if there is one.
    #[must_use]
    pub const fn record(&self) -> Option<&Record> {
        if let Self::Known(record) = self { Some(record) } else { None }
    }

    /// Returns the value, or nothing.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.record().map_or(&[], Record::value)
    }
}

impl From<Option<Record>> for Value {
    fn from(record: Option<Record>) -> Self {
        record.map_or(Self::Absent, Self::Known)
    }
}

/// How to get a value: by asking for it, or without a query.
type Lookup = Result<Wanted, Value>;

impl<S: Source> History<'_, S> {
    /// For each pair of changes, passes its number, the value before the first change and the value after the
    /// second to `visit`, until that returns `false`.
    pub fn read_values(
        &self,
        pairs: &[[&Change; 2]],
        mut visit: impl FnMut(usize, Value, Value) -> Result<bool, S::Error>,
    ) -> Result<(), S::Error> {
        let mut done = 0;
        'locating: while done < pairs.len() {
            let (compacted, located) = self.locate_replaced(&pairs[done..])?;
            let lookups = |&[first, last]: &[&Change; 2]| -> [Lookup; 2] {
                let before = match first.record.version() {
                    1 => Err(Value::Absent),
                    _ if first.revision() > compacted => Ok(Wanted::Replaced(first.at)),
                    _ => located.get(&first.at).map(|at| Wanted::Own(*at)).ok_or(Value::Unknown),
                };
                let is_deletion = last.record.is_deleted();
                [before, if is_deletion { Err(Value::Absent) } else { Ok(Wanted::Own(last.at)) }]
            };

            for batch in pairs[done..].chunks(WANTED_MAX / 2) {
                let mut wanted = VecDeque::from_iter(batch.iter().flat_map(lookups).flatten());
                let mut fetched = VecDeque::new();
                for pair @ [first, last] in batch {
                    let [before, after] = lookups(pair).map(|lookup| match lookup {
                        Ok(_) => self.next_record(&mut wanted, &mut fetched),
                        Err(value) => Ok(value),
                    });
                    let before =
                        checked(before?, |it| first.record.follows(Some(it.meta())), first);
                    let after = checked(after?, |it| it.meta() == last.record.meta(), last);
                    // The history has been compacted meanwhile.
                    if before == Value::Unknown
                        && (compacted + 1..=self.bounds().compacted).contains(&first.revision())
                    {
                        continue 'locating;
                    }
                    if !visit(done, before, after)? {
                        return Ok(());
                    }
                    done += 1;
                }
            }
        }
        Ok(())
    }

    /// Returns the next of the records that were `fetched` or are `wanted`.
    fn next_record(
        &self,
        wanted: &mut VecDeque<Wanted>,
        fetched: &mut VecDeque<Option<Record>>,
    ) -> Result<Value, S::Error> {
        if fetched.is_empty() {
            let query = PastQuery::Records(self.selection.keys.clone(), wanted.clone().into());
            let PastAnswer::Records(records) = self.ask(query)? else { return Err(malformed()) };
            wanted.drain(..records.len().min(wanted.len()));
            *fetched = records.into();
        }
        let record = fetched.pop_front().ok_or_else(malformed::<S::Error>)?;
        Ok(record.map_or(Value::Unknown, Value::Known))
    }

    /// Returns the revision at which the history is compacted. Also returns, for the first change of each
    /// pair that is not later, where the record is that it has replaced.
    fn locate_replaced(
        &self,
        pairs: &[[&Change; 2]],
    ) -> Result<(u64, BTreeMap<Position, Position>), S::Error> {
        let replacing =
            || pairs.iter().map(|[first, _]| *first).filter(|it| it.record.version() != 1);
        if let Some(oldest) = replacing().map(Change::revision).min() {
            self.reaches(oldest - 1)?;
        }
        let bounds = self.bounds();
        let is_compacted =
            |it: &&Change| (bounds.reach + 1..=bounds.compacted).contains(&it.revision());
        let mut changes = Vec::from_iter(replacing().filter(is_compacted));
        changes.sort_by_key(|change| change.at);
        // The changes of each key, with the newest last.
        let mut waiting: BTreeMap<&[u8], Vec<&Change>> = BTreeMap::new();
        for change in &changes {
            waiting.entry(change.record.key()).or_default().push(change);
        }

        let mut located = BTreeMap::new();
        let (Some(first), Some(last), Some(newest)) =
            (waiting.keys().next(), waiting.keys().next_back(), changes.last())
        else {
            return Ok((bounds.compacted, located));
        };
        let [first, last] =
            [first, last].map(|key| Bytes::copy_from_slice(&key[..key.len().min(BOUND_BYTES_MAX)]));
        let keys = match (key_after(&last), Keys::prefix(last.clone())) {
            (Some(end), _) if last.len() < BOUND_BYTES_MAX => Keys::Between(first, end),
            (_, Keys::Between(_, end)) => Keys::Between(first, end),
            _ => Keys::From(first),
        };
        let mut remains = self.remains(Selection { keys, ..self.selection.clone() }, newest.at);
        while !waiting.is_empty()
            && let Some(page) = remains.next_page()?
        {
            for Change { at, record, .. } in page {
                let Some(later) = waiting.get_mut(record.key()) else { continue };
                while let Some(change) = later.pop_if(|change| change.at > at) {
                    // Otherwise the replaced record may have expired, and this one is even older.
                    if change.revision() > self.bounds().reach {
                        located.insert(change.at, at);
                    }
                }
                if later.is_empty() {
                    waiting.remove(record.key());
                }
            }
        }
        Ok((bounds.compacted, located))
    }
}

/// Rejects a record that is not the expected one. Members that were set up from different kinds of snapshots
/// may number the records of one old revision differently.
fn checked(value: Value, is_expected: impl Fn(&Record) -> bool, change: &Change) -> Value {
    let is_wrong =
        |it: &Record| it.key() != change.record.key() || it.is_deleted() || !is_expected(it);
    if value.record().is_some_and(is_wrong) { Value::Unknown } else { value }
}
