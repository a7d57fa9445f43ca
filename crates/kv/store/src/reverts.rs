//! Remembers the recent reverts. This is replicated state.
//!
//! A revert takes many transactions, so it can be interrupted, and people also repeat a command that has
//! finished. The repetition must not undo what clients have written since the first plan. It may run on
//! another machine, so the cluster remembers the revision of that plan.

use std::io::{self, Read, Write};
use std::sync::Arc;

use crate::snapshot_codec::{SnapshotReader, corruption_error};

/// Number of reverts that are remembered. A change needs a new commands version.
pub(crate) const REVERTS_MAX: usize = 1024;

/// One revert.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revert {
    /// A hash of what the user has asked for, with times as they were typed.
    pub id: u64,
    /// A hash of the part of that request that selects keys and authors.
    pub selection: u64,
    /// It undoes changes after this revision.
    pub to_revision: u64,
    /// It undoes no change after this revision.
    pub through: u64,
    /// The store's revision when it was first planned.
    pub planned_at: u64,
    /// Whether it has dealt with all keys.
    pub is_finished: bool,
}

/// The recent reverts, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reverts(pub(crate) Arc<Vec<Revert>>);

impl Revert {
    pub(crate) const fn to_numbers(self) -> [u64; 6] {
        let Self { id, selection, to_revision, through, planned_at, is_finished } = self;
        [id, selection, to_revision, through, planned_at, is_finished as u64]
    }

    /// Reads the numbers of [`Self::to_numbers`].
    pub(crate) fn read<E>(mut next: impl FnMut() -> Result<u64, E>) -> Result<Self, E> {
        let [id, selection, to_revision] = [next()?, next()?, next()?];
        let [through, planned_at, is_finished] = [next()?, next()?, next()?];
        Ok(Self { id, selection, to_revision, through, planned_at, is_finished: is_finished != 0 })
    }
}

impl Reverts {
    pub(crate) fn note(&mut self, new: Revert) {
        let all = Arc::make_mut(&mut self.0);
        // Nobody can move a first plan to a later revision.
        let is_same = |old: &&mut Revert| (old.id, old.to_revision) == (new.id, new.to_revision);
        if let Some(old) = all.iter_mut().find(is_same) {
            old.is_finished |= new.is_finished;
            return;
        }
        all.drain(..all.len().saturating_sub(REVERTS_MAX - 1));
        all.push(new);
    }

    /// Writes the number of reverts, and six numbers for each.
    pub(crate) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        let numbers = self.0.iter().flat_map(|revert| revert.to_numbers());
        [self.0.len() as u64]
            .into_iter()
            .chain(numbers)
            .try_for_each(|it| to.write_all(&it.to_le_bytes()))
    }

    pub(crate) fn read(from: &mut SnapshotReader<impl Read>) -> io::Result<Self> {
        let count = from.u64()?;
        if !(1..=REVERTS_MAX as u64).contains(&count) {
            return Err(corruption_error("the number of reverts is invalid"));
        }
        let mut read = || Revert::read(|| from.u64());
        Ok(Self(Arc::new((0..count).map(|_| read()).collect::<io::Result<_>>()?)))
    }
}
