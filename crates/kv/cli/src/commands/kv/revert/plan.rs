//! The plan of a revert: a decision on each key, and a temporary file with the steps.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

use bytes::Bytes;
use raftwright_history::{History, Obstacle, Period, Rules, Step, Value, Verdict};
use raftwright_store::Record;

use super::Past;
use super::namespace::Namespace;
use super::summary::Summary;
use crate::commands::kv::past::KeyArgs;
use crate::commands::kv::source::{Records, Source};
use crate::errors::Problem;
use crate::exit::Exit;

/// A plan that is being made.
pub(super) struct Plan<'a> {
    keys: &'a KeyArgs,
    rules: Rules,
    pub(super) cluster: Past<'a>,
    /// The keys that the cluster has changed too recently to be reverted from a backup.
    pub(super) changed: BTreeSet<Vec<u8>>,
    /// Whether each lease that was asked about exists.
    leases: BTreeMap<u64, bool>,
    /// The objects of a namespace wait here until their order is known.
    namespace: Option<Namespace>,
    file: BufWriter<File>,
    summary: Summary<'a>,
}

/// The steps of a finished plan.
pub(super) struct Steps(BufReader<File>);

#[expect(clippy::needless_pass_by_value, reason = "it is the argument of `map_err`")]
pub(super) fn file_problem(error: io::Error) -> Problem {
    Problem::new(Exit::Io, format!("cannot keep the plan in a temporary file: {error}"))
        .hint("set TMPDIR to a directory with enough free space")
}

/// Returns a reader for what was written to a temporary file.
pub(super) fn reread(writer: BufWriter<File>) -> Result<BufReader<File>, Problem> {
    let mut file = writer.into_inner().map_err(|error| file_problem(error.into_error()))?;
    file.rewind().map_err(file_problem)?;
    Ok(BufReader::new(file))
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        keys: &'a KeyArgs,
        rules: Rules,
        cluster: Past<'a>,
        summary: Summary<'a>,
    ) -> Result<Self, Problem> {
        let open = |name: &String| Namespace::open(cluster.0, keys.registry(), name);
        Ok(Self {
            keys,
            rules,
            cluster,
            changed: BTreeSet::new(),
            leases: BTreeMap::new(),
            namespace: keys.namespace.as_ref().map(open).transpose()?,
            file: BufWriter::new(tempfile::tempfile().map_err(file_problem)?),
            summary,
        })
    }

    /// Adds the keys that `history` has changed in `period`, as of its revision `newest`. If that is the
    /// history of a backup, `current` has the records of the cluster.
    pub(super) fn add_changes(
        &mut self,
        history: &History<'_, Source>,
        period: Period<'_>,
        newest: u64,
        mut current: Option<&mut Records<'_>>,
    ) -> Result<(), Problem> {
        let candidates = history.candidates(period, newest, |key| self.keys.selects(key))?;
        let pairs = Vec::from_iter(candidates.iter().map(|it| [&it.first, &it.last]));
        history.read_values(&pairs, |at, earlier, mut last| {
            let (key, mut obstacle) = (candidates[at].last.record.key(), candidates[at].obstacle);
            if let Some(current) = &mut current {
                let now = Value::from(current.take(key)?);
                obstacle = obstacle.or((now != last).then_some(Obstacle::Changed));
                last = now;
            }
            self.add(key, [earlier, last], obstacle).map(|()| true)
        })
    }

    /// Decides on a key, given its earlier and its current state.
    pub(super) fn add(
        &mut self,
        key: &[u8],
        [earlier, current]: [Value; 2],
        obstacle: Option<Obstacle>,
    ) -> Result<(), Problem> {
        let has_lease = |id| match self.leases.entry(id) {
            Entry::Occupied(known) => Ok(*known.get()),
            Entry::Vacant(unknown) => self.cluster.1.has_lease(id).map(|it| *unknown.insert(it)),
        };
        let obstacle = obstacle.or(self.changed.contains(key).then_some(Obstacle::Changed));
        let verdict = self.rules.judge(key, [&earlier, &current], obstacle, has_lease)?;
        match (verdict, &mut self.namespace) {
            (Verdict::Same, _) => Ok(()),
            (Verdict::Skip(Obstacle::Leased), Some(namespace)) => {
                namespace.expiring += 1;
                Ok(())
            }
            (Verdict::Skip(obstacle), _) => {
                self.summary.has_leased |= obstacle == Obstacle::Leased;
                self.summary.skip(key, &obstacle.to_string())
            }
            (Verdict::Take(step), Some(namespace)) => {
                namespace.steps.push(step);
                Ok(())
            }
            (Verdict::Take(step), None) => {
                let leases =
                    (earlier.record().map(Record::lease), step.wanted.as_ref().map(|it| it.1));
                self.take(&step, current.bytes(), leases.0 != leases.1)
            }
        }
    }

    fn take(&mut self, step: &Step, current: &[u8], loses_lease: bool) -> Result<(), Problem> {
        self.summary.add(step, current, loses_lease)?;
        let (value, lease) = step.wanted.clone().unwrap_or_default();
        let has_value = u64::from(step.wanted.is_some());
        let numbers = [step.seen, has_value, lease, step.key.len() as u64, value.len() as u64];
        let header = numbers.map(u64::to_le_bytes);
        let parts = [header.as_flattened(), &step.key, &value];
        parts.into_iter().try_for_each(|part| self.file.write_all(part)).map_err(file_problem)
    }

    pub(super) fn finish(mut self) -> Result<(Steps, Summary<'a>), Problem> {
        if let Some(namespace) = self.namespace.take() {
            for step in namespace.finish(self.cluster.0, &mut self.summary)? {
                self.take(&step, b"", false)?;
            }
        }
        Ok((Steps(reread(self.file)?), self.summary))
    }
}

impl Steps {
    /// Returns the next step, of which there must be one.
    pub(super) fn read(&mut self) -> Result<Step, Problem> {
        let mut numbers = [[0; 8]; 5];
        self.0.read_exact(numbers.as_flattened_mut()).map_err(file_problem)?;
        let [seen, has_value, lease, key_length, value_length] = numbers.map(u64::from_le_bytes);
        let mut bytes = vec![0; (key_length + value_length) as usize];
        self.0.read_exact(&mut bytes).map_err(file_problem)?;
        let mut value = Bytes::from(bytes);
        let key = value.split_to(key_length as usize);
        Ok(Step { key, seen, wanted: (has_value == 1).then_some((value, lease)) })
    }
}
